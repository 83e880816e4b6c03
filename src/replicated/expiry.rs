//! The time of the cluster, and keys that expire by it.
//!
//! An expiry is a delete that the leader writes. So all nodes, views and watches agree on it, and no reader consults a clock. A key has its
//! deadline beside it, and a place in the *schedule*, which is ordered by deadlines. See [`mod@format`].
//!
//! The time follows the median of the nodes' clocks, and is stored with each write. When the median falls behind, the time goes on by the
//! leader's monotonic clock, a sixteenth slower, until the two meet. So keys still expire after clocks were set back.
//!
//! A leader of an earlier release replaces values, and leaves their deadlines. So a deadline has the hash of its value, and counts for no
//! other one.
//!
//! **Invariants:**
//! - No write has an earlier time than the one before it. **Tripped by** `replicated_time_not_stored`.
//! - No key expires before the deadline of its last put. **Tripped by** `replicated_expiry_early`.
//! - No command sees a key whose deadline has come. **Tripped by** `replicated_schedule_not_loaded`.

use std::time::{Duration, SystemTime};

use super::format::{self, NEVER, SCHEDULE_KEYS, deadline_key, deadline_record, malformed, schedule_key, scheduled};
use crate::base::Result;
use crate::base::coding::get_u64;
use crate::command::store::Store;
use crate::env::{Env, Mono};
use crate::lsm::WriteBatch;
use crate::planted;

/// One batch removes no further expired key beyond so many bytes.
pub(super) const EXPIRY_BYTES: usize = 64 << 10;
/// A time that is ahead of the clocks loses one part in so many.
const SLEW: u32 = 16;

/// Returns a duration in milliseconds, rounded up. One that is too long for that is [`NEVER`].
pub(super) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_nanos().div_ceil(1_000_000)).unwrap_or(NEVER)
}

pub(super) fn system_time(time_ms: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_millis(time_ms)
}

/// Reads the number with which the value of a key begins.
pub(super) fn stored_number(store: &dyn Store, key: &[u8]) -> Result<Option<u64>> {
    store.get(key)?.map(|value| get_u64(&value, 0).ok_or_else(|| malformed("a record of the map"))).transpose()
}

/// Returns the deadline of a key's present value.
pub(super) fn deadline_of(store: &dyn Store, key: &[u8]) -> Result<Option<u64>> {
    let Some(record) = store.get(&deadline_key(key))? else { return Ok(None) };
    let deadline_ms = get_u64(&record, 0).ok_or_else(|| malformed("a deadline"))?;
    Ok(store.get(key)?.is_some_and(|value| record == deadline_record(deadline_ms, &value)).then_some(deadline_ms))
}

/// Adds the records by which a key with `value` expires.
pub(super) fn put_deadline(batch: &mut WriteBatch, key: &[u8], value: &[u8], deadline_ms: u64) {
    batch.put(deadline_key(key), deadline_record(deadline_ms, value));
    batch.put(schedule_key(deadline_ms, key), []);
}

/// The time of the cluster under one leadership.
#[derive(Default)]
pub(super) struct LeaderClock {
    /// The last time that came from the store or from the nodes' clocks, and its moment.
    base: (u64, Mono),
}

impl LeaderClock {
    pub(super) fn after(stored_ms: u64, now: Mono) -> LeaderClock {
        LeaderClock { base: (stored_ms, now) }
    }

    pub(super) fn read(&mut self, median_ms: u64, now: Mono) -> u64 {
        let passed = now.since(self.base.1);
        let slewed_ms = self.base.0.saturating_add((passed - passed / SLEW).as_millis() as u64);
        if median_ms > slewed_ms {
            self.base = (median_ms, now);
        }
        median_ms.max(slewed_ms)
    }
}

/// Fills a batch with writes of the user, and with those that keep the deadlines of their keys.
pub(super) struct Staging<'s> {
    store: &'s dyn Store,
    /// The store may have deadlines. Otherwise no write needs a read.
    has_deadlines: bool,
    pub(super) batch: WriteBatch,
    /// The earliest deadline that the batch sets.
    pub(super) deadline_ms_min: u64,
}

impl<'s> Staging<'s> {
    pub(super) fn new(store: &'s dyn Store, has_deadlines: bool) -> Staging<'s> {
        Staging { store, has_deadlines, batch: WriteBatch::new(), deadline_ms_min: NEVER }
    }

    pub(super) fn put(&mut self, key: &[u8], value: &[u8], deadline_ms: u64) -> Result<()> {
        self.batch.put(key, value);
        if deadline_ms == NEVER {
            return self.clear_deadline(key);
        }
        self.unschedule(key)?;
        put_deadline(&mut self.batch, key, value, deadline_ms);
        self.deadline_ms_min = self.deadline_ms_min.min(deadline_ms);
        Ok(())
    }

    pub(super) fn delete(&mut self, key: &[u8]) -> Result<()> {
        self.batch.delete(key);
        self.clear_deadline(key)
    }

    /// The keys keep their places in the schedule until their deadlines, unless the range is the whole map.
    pub(super) fn delete_range(&mut self, low: &[u8], high: &[u8]) {
        self.batch.delete_range(low..high);
        if self.has_deadlines || self.deadline_ms_min != NEVER {
            let end = if (low, high) == format::USER_KEYS { SCHEDULE_KEYS.1.to_vec() } else { deadline_key(high) };
            self.batch.delete_range(deadline_key(low)..end);
        }
    }

    /// Removes a key from the stored schedule. Returns whether it was there.
    fn unschedule(&mut self, key: &[u8]) -> Result<bool> {
        let stored = if self.has_deadlines { stored_number(self.store, &deadline_key(key))? } else { None };
        Ok(stored.map(|deadline_ms| self.batch.delete(schedule_key(deadline_ms, key))).is_some())
    }

    fn clear_deadline(&mut self, key: &[u8]) -> Result<()> {
        // An earlier write of this batch may have set one.
        if self.unschedule(key)? || self.deadline_ms_min != NEVER {
            self.batch.delete(deadline_key(key));
        }
        Ok(())
    }
}

/// A key that is not after the first one of the schedule; none if that is empty.
#[derive(Default)]
pub(super) struct ScheduleStart(Option<Vec<u8>>);

impl ScheduleStart {
    pub(super) fn load(env: &impl Env, store: &dyn Store) -> Result<ScheduleStart> {
        planted!(env, "replicated_schedule_not_loaded" => return Ok(ScheduleStart(None)));
        Ok(ScheduleStart(store.walk(SCHEDULE_KEYS.0, SCHEDULE_KEYS.1, false)?.key().map(<[u8]>::to_vec)))
    }

    /// Returns a time before which no key expires.
    pub(super) fn due_ms(&self) -> u64 {
        self.0.as_deref().and_then(scheduled).map_or(NEVER, |(deadline_ms, _)| deadline_ms)
    }

    /// Records that a key has got a deadline.
    pub(super) fn note(&mut self, deadline_ms: u64) {
        if deadline_ms != NEVER && deadline_ms <= self.due_ms() {
            self.0 = Some(schedule_key(deadline_ms, &[]));
        }
    }

    /// Returns a batch that removes the first keys that expire until `now_ms`, and the start after that batch.
    pub(super) fn expire(&self, store: &dyn Store, now_ms: u64) -> Result<(WriteBatch, ScheduleStart)> {
        let mut walk = store.walk(self.0.as_deref().unwrap_or(SCHEDULE_KEYS.0), SCHEDULE_KEYS.1, false)?;
        let mut batch = WriteBatch::new();
        while let Some(place) = walk.key().filter(|_| batch.bytes() < EXPIRY_BYTES) {
            let (deadline_ms, key) = scheduled(place).ok_or_else(|| malformed("a deadline"))?;
            if deadline_ms > now_ms {
                break;
            }
            let key = format::user_key(key);
            let is_current = stored_number(store, &deadline_key(&key))? == Some(deadline_ms);
            batch.delete(place);
            if is_current {
                deadline_of(store, &key)?.iter().for_each(|_| batch.delete(&key));
                batch.delete(deadline_key(&key));
            }
            walk.next()?;
        }
        Ok((batch, ScheduleStart(walk.key().map(<[u8]>::to_vec))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::MemoryStore;
    use crate::env::StdEnv;

    #[test]
    fn the_time_goes_on_slowly_until_the_clocks_have_caught_up() {
        let mut clock = LeaderClock::after(10_000, Mono(0));
        let times = [0, 1600, 16_000, 32_000].map(|ms| clock.read(9000 + ms, Mono(ms * 1_000_000)));
        assert_eq!(times, [10_000, 11_500, 25_000, 41_000]);
    }

    #[test]
    fn only_the_last_put_of_a_key_decides_its_expiry() {
        let store = MemoryStore::<StdEnv>::new();
        let mut staging = Staging::new(&store, true);
        let keys = [b"ka", b"kb", b"kc", b"kd", b"ke", b"kf"];
        keys.iter().for_each(|key| staging.put(*key, b"v", 10).unwrap());
        staging.put(b"kb", b"v", NEVER).unwrap();
        store.write(&mut staging.batch).unwrap();
        let mut staging = Staging::new(&store, true);
        staging.put(b"kc", b"v", NEVER).unwrap();
        staging.delete_range(b"kd", b"ke");
        staging.put(b"kd", b"v", NEVER).unwrap();
        staging.put(b"ke", b"v", 11).unwrap();
        staging.batch.put(b"kf", b"by an earlier release");
        store.write(&mut staging.batch).unwrap();

        let (mut batch, start) = ScheduleStart::default().expire(&store, 10).unwrap();
        store.write(&mut batch).unwrap();
        assert_eq!(keys.map(|key| store.get(key).unwrap().is_some()), [false, true, true, true, true, true]);
        store.write(&mut start.expire(&store, start.due_ms()).unwrap().0).unwrap();
        assert_eq!(store.walk(b"d", b"f", false).unwrap().key(), None, "no record stays");
    }
}
