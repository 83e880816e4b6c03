//! TTL expiry, based on [cluster time](crate::replicated::leader::clock).
//!
//! The leader replicates each expiry as a delete, so all nodes, views and watches agree on it and readers never consult
//! a clock. A key with a TTL has a deadline record and an entry in the *schedule*, an index ordered by deadline (see
//! [`mod@format`]).
//!
//! The leader deletes expired keys in batches between calls. While it has a backlog, calls read through [`Unexpired`],
//! and writing an overdue key expires it first.
//!
//! A leader on an older release overwrites values without clearing their deadlines, so each deadline stores a hash of
//! its value and applies only to that value.
//!
//! **Invariants:**
//! - No key expires before the deadline of its last put. **Tripped by** `replicated_expiry_early`.
//! - No command sees a key whose deadline has passed. **Tripped by** `replicated_schedule_not_loaded` and
//!   `replicated_overdue_key_seen`.

use crate::replicated::knobs;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use super::staging::Staging;
use crate::replicated::format::{self, NEVER, PROVISIONAL_KEYS, SCHEDULE_KEYS, USER_KEYS};
use crate::replicated::format::{deadline_key, deadline_record, malformed, schedule_key, scheduled, successor};
use aidb_engine::base::Result;
use aidb_engine::base::coding::get_u64;
use aidb_engine::lsm::{Value, WriteBatch};
use aidb_engine::store::fixed::FixedStore;
use aidb_engine::store::{Store, Walk};
use aidb_env::planted;

/// Time jumps smaller than this leave provisional deadlines (those set while the node clocks disagreed) unchanged.
const JUMP_MS_MIN: u64 = 100;

/// Converts a duration to milliseconds, rounding up and saturating at [`NEVER`].
pub(crate) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_nanos().div_ceil(1_000_000)).unwrap_or(NEVER)
}

/// Adds `time_ms` to `from_ms`, saturating just below [`NEVER`] so that the result is still a deadline.
pub(crate) fn deadline_after(from_ms: u64, time_ms: u64) -> u64 {
    from_ms.saturating_add(time_ms).min(NEVER - 1)
}

pub(crate) fn system_time(time_ms: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_millis(time_ms)
}

/// Decodes the number at the start of a stored value.
pub(crate) fn leading_number(value: &[u8]) -> Result<u64> {
    get_u64(value, 0).ok_or_else(|| malformed("a record of the map"))
}

/// Reads the number at the start of a key's value.
pub(crate) fn stored_number(store: &dyn Store, key: &[u8]) -> Result<Option<u64>> {
    let Some(value) = store.get(key)? else { return Ok(None) };
    leading_number(&value).map(Some)
}

/// Returns the deadline of a key's current value.
pub(crate) fn deadline_of(store: &dyn Store, key: &[u8]) -> Result<Option<u64>> {
    let Some(record) = store.get(&deadline_key(key))? else { return Ok(None) };
    let deadline_ms = leading_number(&record)?;
    let Some(value) = store.get(key)? else { return Ok(None) };

    let matches_value = record == deadline_record(deadline_ms, &value);
    Ok(matches_value.then_some(deadline_ms))
}

/// Adds the deadline record and schedule entry that make `key` expire at `deadline_ms`.
pub(crate) fn put_deadline(batch: &mut WriteBatch, key: &[u8], value: &[u8], deadline_ms: u64) {
    batch.put(deadline_key(key), deadline_record(deadline_ms, value));
    batch.put(schedule_key(deadline_ms, key), []);
}

/// Returns the first key in `from..to`.
fn first_key(store: &dyn Store, from: &[u8], to: &[u8]) -> Result<Option<Vec<u8>>> {
    let walk = store.walk(from, to, false)?;
    Ok(walk.key().map(<[u8]>::to_vec))
}

/// A lower bound on the first key in the schedule, or `None` if it is empty.
#[derive(Default)]
pub(crate) struct ScheduleStart(Option<Vec<u8>>);

impl ScheduleStart {
    pub(crate) fn load(store: &dyn Store) -> Result<ScheduleStart> {
        planted!("replicated_schedule_not_loaded" => return Ok(ScheduleStart(None)));
        Ok(ScheduleStart(first_key(store, SCHEDULE_KEYS.0, SCHEDULE_KEYS.1)?))
    }

    /// Returns a lower bound on the next deadline.
    pub(crate) fn due_ms(&self) -> u64 {
        self.0.as_deref().and_then(scheduled).map_or(NEVER, |(deadline_ms, _)| deadline_ms)
    }

    /// Lowers the bound, if necessary, to cover a newly set deadline.
    pub(crate) fn note(&mut self, deadline_ms: u64) {
        if deadline_ms != NEVER && deadline_ms <= self.due_ms() {
            self.0 = Some(schedule_key(deadline_ms, &[]));
        }
    }

    /// Stages the removal of one batch of keys that are due by `now_ms`. Returns the new start.
    pub(crate) fn expire(&self, staging: &mut Staging<'_>, now_ms: u64, bytes_max: usize) -> Result<ScheduleStart> {
        let store = staging.store();
        let start = self.0.as_deref().unwrap_or(SCHEDULE_KEYS.0);
        let due_end = schedule_key(now_ms.saturating_add(1), &[]);
        let entries_max = knobs::EXPIRY_BATCH_ENTRIES.get();
        let tombstones_max = knobs::EXPIRY_BATCH_TOMBSTONES.get();
        let scan_limit = store.horizon(start, &due_end, entries_max + 1, tombstones_max)?;

        let mut walk = store.walk(start, scan_limit.as_ref().unwrap_or(&due_end), false)?;
        let mut scanned = 0;
        while let Some(entry_key) = walk.key() {
            if is_full(staging, scanned, bytes_max) {
                return Ok(ScheduleStart(Some(entry_key.to_vec())));
            }

            let (deadline_ms, key) = scheduled(entry_key).ok_or_else(|| malformed("a deadline"))?;
            staging.expire(&format::user_key(key), deadline_ms)?;
            scanned += 1;
            walk.next()?;
        }

        if knobs::EXPIRY_BATCH_TOMBSTONES.record(scan_limit.is_some()) {
            return Ok(ScheduleStart(scan_limit));
        }

        // Any number of tombstones may precede the next deadline, so leave them until they are due.
        let scan_limit = store.horizon(&due_end, SCHEDULE_KEYS.1, 1, knobs::SEARCH_TOMBSTONES.get())?;
        let next = first_key(store, &due_end, scan_limit.as_deref().unwrap_or(SCHEDULE_KEYS.1))?;
        knobs::SEARCH_TOMBSTONES.record(next.is_none() && scan_limit.is_some());
        Ok(ScheduleStart(next.or(scan_limit)))
    }
}

/// Returns whether a batch is complete after `scanned` entries.
fn is_full(staging: &Staging<'_>, scanned: usize, bytes_max: usize) -> bool {
    knobs::EXPIRY_BATCH_ENTRIES.is_reached(scanned)
        || knobs::EXPIRY_BATCH_BYTES.record(staging.batch.bytes() >= bytes_max)
}

/// Returns whether the store has provisional deadlines.
pub(crate) fn has_provisional(store: &dyn Store) -> Result<bool> {
    Ok(store.walk(PROVISIONAL_KEYS.0, PROVISIONAL_KEYS.1, false)?.key().is_some())
}

/// Shifts one batch of provisional deadlines by `jump_ms`. Returns whether more remain.
pub(crate) fn settle_provisional(staging: &mut Staging<'_>, jump_ms: u64, bytes_max: usize) -> Result<bool> {
    let store = staging.store();
    let mut end = PROVISIONAL_KEYS.1.to_vec();
    let mut walk = store.walk(PROVISIONAL_KEYS.0, PROVISIONAL_KEYS.1, false)?;
    let mut scanned = 0;

    while jump_ms >= JUMP_MS_MIN
        && let Some(record) = walk.key()
    {
        let key = format::user_key(format::without_prefix(record));
        let deadline_ms = leading_number(walk.value()?)?;
        if deadline_of(store, &key)? == Some(deadline_ms) {
            staging.postpone(&key, deadline_ms, deadline_after(deadline_ms, jump_ms))?;
        }

        scanned += 1;
        if is_full(staging, scanned, bytes_max) {
            end = successor(record);
            break;
        }
        walk.next()?;
    }

    staging.batch.delete_range(PROVISIONAL_KEYS.0..&end[..]);
    Ok(end != PROVISIONAL_KEYS.1)
}

/// A store wrapper that hides the user keys that have expired by a given time.
#[derive(Clone)]
pub(crate) struct Unexpired {
    store: Arc<dyn Store>,
    expired_ms: u64,
}

impl Unexpired {
    /// Hides the keys that have expired by `expired_ms`, if it is set.
    pub(crate) fn over(store: Arc<dyn Store>, expired_ms: Option<u64>) -> Arc<dyn Store> {
        match expired_ms {
            Some(expired_ms) => Arc::new(Unexpired { store, expired_ms }),
            None => store,
        }
    }

    /// Returns the key's deadline and deadline record, if the deadline has passed.
    fn overdue_record(&self, key: &[u8]) -> Result<Option<(u64, Value)>> {
        if !key.starts_with(USER_KEYS.0) {
            return Ok(None);
        }
        let Some(record) = self.store.get(&deadline_key(key))? else { return Ok(None) };
        let deadline_ms = leading_number(&record)?;
        Ok((deadline_ms <= self.expired_ms).then_some((deadline_ms, record)))
    }
}

/// Returns whether there is an overdue deadline record and it applies to `value`.
fn is_overdue(record: Option<&(u64, Value)>, value: &[u8]) -> bool {
    record.is_some_and(|(deadline_ms, record)| *record == deadline_record(*deadline_ms, value))
}

impl FixedStore for Unexpired {
    fn get(&self, key: &[u8]) -> Result<Option<Value>> {
        // Read the deadline before the value, because the leader may delete both between the two reads.
        let record = self.overdue_record(key)?;
        let value = self.store.get(key)?;
        Ok(value.filter(|value| !is_overdue(record.as_ref(), value)))
    }

    fn walk<'s>(&'s self, from: &[u8], to: &[u8], backward: bool) -> Result<Box<dyn Walk + 's>> {
        let mut walk = UnexpiredWalk { store: self, walk: self.store.walk(from, to, backward)? };
        walk.skip_overdue()?;
        Ok(Box::new(walk))
    }

    fn freeze(&self) -> Result<Arc<dyn Store>> {
        Ok(Unexpired::over(self.store.freeze()?, Some(self.expired_ms)))
    }
}

struct UnexpiredWalk<'s> {
    store: &'s Unexpired,
    walk: Box<dyn Walk + 's>,
}

impl UnexpiredWalk<'_> {
    fn skip_overdue(&mut self) -> Result<()> {
        while let Some(key) = self.walk.key() {
            let record = self.store.overdue_record(key)?;
            if record.is_none() || !is_overdue(record.as_ref(), self.walk.value()?) {
                break;
            }
            self.walk.next()?;
        }
        Ok(())
    }
}

impl Walk for UnexpiredWalk<'_> {
    fn key(&self) -> Option<&[u8]> {
        self.walk.key()
    }

    fn value(&self) -> Result<&[u8]> {
        self.walk.value()
    }

    fn next(&mut self) -> Result<()> {
        self.walk.next()?;
        self.skip_overdue()
    }

    fn seek(&mut self, key: &[u8]) -> Result<()> {
        self.walk.seek(key)?;
        self.skip_overdue()
    }
}

#[cfg(test)]
mod tests {
    use super::super::staging::StagingRules;
    use super::*;
    use aidb_engine::store::MemoryStore;

    const RULES: StagingRules = StagingRules { has_deadlines: true, ..StagingRules::PLAIN };

    fn write<T>(store: &dyn Store, rules: StagingRules, stage: impl FnOnce(&mut Staging<'_>) -> T) -> T {
        let mut staging = Staging::new(store, rules);
        let result = stage(&mut staging);
        store.write(&mut staging.batch).unwrap();
        result
    }

    #[test]
    fn last_put_determines_expiry() {
        let store = MemoryStore::new();
        let keys = [b"ka", b"kb", b"kc", b"kd", b"ke", b"kf"];
        write(&store, RULES, |staging| {
            for key in keys {
                staging.put(key, b"v", 10, 0).unwrap();
            }
            staging.put(b"kb", b"v", NEVER, 0).unwrap();
        });

        write(&store, RULES, |staging| {
            staging.put(b"kc", b"v", NEVER, 0).unwrap();
            staging.delete_range(b"kd", b"ke");
            staging.put(b"kd", b"v", NEVER, 0).unwrap();
            staging.put(b"ke", b"v", 11, 0).unwrap();
            staging.batch.put(b"kf", b"by an earlier release");
        });

        let start = write(&store, RULES, |staging| {
            ScheduleStart::default().expire(staging, 10, knobs::EXPIRY_BATCH_BYTES.get()).unwrap()
        });
        assert_eq!(keys.map(|key| store.get(key).unwrap().is_some()), [false, true, true, true, true, true]);
        write(&store, RULES, |staging| start.expire(staging, start.due_ms(), knobs::EXPIRY_BATCH_BYTES.get()).unwrap());
        assert_eq!(store.walk(b"d", b"f", false).unwrap().key(), None, "all deadline records must be removed");
    }

    #[test]
    fn overdue_keys_are_hidden_from_gets_and_walks() {
        let store: Arc<dyn Store> = Arc::new(MemoryStore::new());
        write(&*store, RULES, |staging| {
            for (key, deadline_ms) in [(b"ka", 10), (b"kb", 11), (b"kc", 9)] {
                staging.put(key, b"v", deadline_ms, 0).unwrap();
            }
        });

        let visible = Unexpired::over(store, Some(10));
        assert_eq!([b"ka", b"kb"].map(|key| visible.get(key).unwrap().is_some()), [false, true]);
        for backward in [false, true] {
            let mut walk = visible.walk(USER_KEYS.0, USER_KEYS.1, backward).unwrap();
            assert_eq!(walk.key(), Some(&b"kb"[..]));
            walk.next().unwrap();
            assert_eq!(walk.key(), None);
        }
    }

    #[test]
    fn time_jump_shifts_only_provisional_deadlines() {
        let store = MemoryStore::new();
        write(&store, StagingRules { is_provisional: true, ..RULES }, |staging| {
            for key in [b"ka", b"kb", b"kc"] {
                staging.put(key, b"v", 10, 0).unwrap();
            }
        });
        write(&store, RULES, |staging| staging.put(b"kc", b"v", 20, 0).unwrap());

        while write(&store, RULES, |staging| settle_provisional(staging, 1000, 1).unwrap()) {}
        let deadlines = [b"ka", b"kb", b"kc"].map(|key| deadline_of(&store, key).unwrap());
        assert_eq!(deadlines, [Some(1010), Some(1010), Some(20)]);
        assert!(!has_provisional(&store).unwrap());
    }
}
