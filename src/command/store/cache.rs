//! [`RecordCache`]: the records of recently used keys, in the hash tables of storage in memory, in front of the engine.
//!
//! A hit saves the searches of memtables, filters and blocks. Positions scatter the hot keys, so a block would hold few of them.
//!
//! **Admission.** One in [`ADMITTED_ONE_IN`] misses keeps its record, so scattered reads pay little. A write changes a cached record, and adds
//! none: that made writes of new keys a sixth slower. **Eviction** is a clock: a hand passes the buckets in order, and drops the records
//! without a hit since its last pass.
//!
//! **Why writes still go to the memtable:** its insertions are an eighth of a `SET`, no more than those into these tables. A flush would have
//! to sort the dirty records, and scans, backups and replicas would all need them.
//!
//! **Invariant:** a cached record equals that of the engine, unless the lock of its key is held ([`stale_keys`](RecordCache::stale_keys)). A
//! write changes the cache first, and a failed one empties it. So callers must read and write a record only under that lock. **Tripped by**
//! `cmd_removed_record_cached` and `cmd_refused_record_cached`.

use super::garbage::{Garbage, GarbageQueue};
use super::memory::{Partition, SHARDS, warm};
use super::records::{Hand, RecordTable};
use crate::base::Result;
use crate::base::key::ValueKind;
use crate::env::{Env, Mutex, RwLock};
use crate::lsm::{Value, WriteBatch};
use crate::planted;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Longer records stay in their blocks, which readers share without a copy.
const RECORD_BYTES_MAX: usize = 2560;
const ADMITTED_ONE_IN: usize = 4;
/// The most buckets that the hand passes for one admission.
const SWEEPS_MAX: usize = 8;
/// The most admissions whose work a lower limit does at once. Later ones do the rest.
const ADJUSTMENT_ROUNDS_MAX: usize = 16 << 10;
/// The touches of records.
const UNUSED: u32 = 0;
const USED: u32 = 1;

/// See the module.
pub(super) struct RecordCache<E: Env> {
    env: E,
    pub(super) garbage: GarbageQueue<E>,
    shards: Vec<RwLock<E, RecordTable>>,
    held: AtomicUsize,
    bytes_max: AtomicUsize,
    misses: AtomicUsize,
    /// The shard that the hand is in, and its place there.
    hand: Mutex<E, (usize, Hand)>,
}

impl<E: Env> RecordCache<E> {
    /// Creates a cache without room.
    pub(super) fn new(env: E) -> RecordCache<E> {
        let seed = env.rand_u64();
        let shards = (0..SHARDS).map(|_| RwLock::<E, _>::new(RecordTable::new(seed))).collect();
        let [held, bytes_max, misses] = [0; 3].map(AtomicUsize::new);
        RecordCache {
            env,
            garbage: GarbageQueue::new(),
            shards,
            held,
            bytes_max,
            misses,
            hand: Mutex::<E, _>::default(),
        }
    }

    /// Returns the memory of the records in bytes, including overhead.
    pub(super) fn held_bytes(&self) -> usize {
        self.held.load(Ordering::Relaxed)
    }

    pub(super) fn bytes_max(&self) -> usize {
        self.bytes_max.load(Ordering::Relaxed)
    }

    /// Sets the limit. A cache beyond it begins anew.
    pub(super) fn resize(&self, bytes_max: usize) {
        if self.bytes_max.swap(bytes_max, Ordering::Relaxed) > bytes_max && self.held_bytes() > bytes_max {
            self.clear();
        }
    }

    /// As [`resize`](Self::resize), for a limit that changes often. After a small step down, it evicts records one by one.
    pub(super) fn adjust(&self, bytes_max: usize) {
        if self.held_bytes() > 2 * bytes_max {
            return self.resize(bytes_max);
        }
        if self.bytes_max.swap(bytes_max, Ordering::Relaxed) > bytes_max {
            for _ in 0..ADJUSTMENT_ROUNDS_MAX {
                if self.make_room() {
                    break;
                }
            }
        }
    }

    /// Returns a cached record, or else that which `read` finds.
    #[inline]
    pub(super) fn get_or(&self, key: &[u8], read: impl FnOnce() -> Result<Option<Value>>) -> Result<Option<Value>> {
        let shard = Partition::of(key).shard();
        if let Some(entry) = self.shards[shard].read().get(key) {
            entry.update_touch(&|_| USED);
            return Ok(Some(entry.kept_value()));
        }
        let found = read()?;
        if let Some(record) = found.as_ref().filter(|record| record.len() <= RECORD_BYTES_MAX && self.admits_miss()) {
            self.change(shard, |records| records.insert(key, record, UNUSED));
        }
        Ok(found)
    }

    pub(super) fn peek(&self, key: &[u8]) -> Option<Value> {
        Some(self.shards[Partition::of(key).shard()].read().get(key)?.kept_value())
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        self.shards[Partition::of(key).shard()].read().get(key).is_some()
    }

    /// As [`Store::warm`](super::Store::warm).
    pub(super) fn warm(&self, keys: &[&[u8]]) {
        warm::<E, _>(&self.shards, keys, |records| records);
    }

    /// Applies the changes of records in `writes`.
    pub(super) fn apply(&self, writes: &WriteBatch) {
        for operation in writes.iter() {
            let partition = Partition::of(operation.key);
            let key = operation.key;
            let record = operation.value;
            match operation.kind {
                ValueKind::RangeDelete => self.remove_range(key, Some(record).filter(|end| !end.is_empty())),
                _ if !partition.has_records() => {}
                ValueKind::Put if record.len() <= RECORD_BYTES_MAX => self.change(partition.shard(), |records| {
                    if records.get(key).is_some() {
                        records.insert(key, record, UNUSED);
                    }
                }),
                _ => {
                    planted!(self.env, "cmd_removed_record_cached" => continue);
                    self.change(partition.shard(), |records| records.remove(key));
                }
            }
        }

        // Cached records may have grown.
        self.make_room();
    }

    /// Drops all records.
    pub(super) fn clear(&self) {
        self.remove_range(&[], None);
    }

    /// Lists the keys whose cached records differ from those that `read` finds. No thread may write meanwhile.
    pub(super) fn stale_keys(&self, read: impl Fn(&[u8]) -> Result<Option<Value>>) -> Result<Vec<Vec<u8>>> {
        let mut stale = Vec::new();
        for shard in &self.shards {
            let mut cursor = shard.read().cursor();
            cursor.seek(&[]);
            while let Some(key) = cursor.key() {
                if read(key)?.as_deref() != Some(cursor.value()) {
                    stale.push(key.to_vec());
                }
                cursor.next();
            }
        }
        Ok(stale)
    }

    fn remove_range(&self, from: &[u8], to: Option<&[u8]>) {
        // Ranges of elements are frequent, and lie behind all records.
        if Partition::of(from).is_behind_records() || self.held_bytes() == 0 {
            return;
        }
        let mut removed = Garbage::default();
        for shard in 0..SHARDS {
            self.change(shard, |records| records.remove_range(from, to, &mut removed.records));
        }
        self.garbage.dispose(removed);
    }

    fn admits_miss(&self) -> bool {
        let is_turn = self.misses.fetch_add(1, Ordering::Relaxed).is_multiple_of(ADMITTED_ONE_IN);
        is_turn && self.bytes_max() > 0 && self.make_room()
    }

    /// Moves the hand while the cache is beyond its limit. Returns whether it is within.
    #[inline]
    fn make_room(&self) -> bool {
        let fits = || self.held_bytes() <= self.bytes_max();
        if !fits()
            && let Some((shard, hand)) = self.hand.try_lock().as_deref_mut()
        {
            let mut sweeps = 0;
            while !fits() && sweeps < SWEEPS_MAX {
                if self.change(*shard, |records| records.sweep(hand, UNUSED)) {
                    sweeps += 1;
                } else {
                    *shard = (*shard + 1) % SHARDS;
                    *hand = Hand::default();
                    sweeps += usize::from(*shard == 0);
                }
            }
        }
        fits()
    }

    #[inline]
    fn change<R>(&self, shard: usize, change: impl FnOnce(&mut RecordTable) -> R) -> R {
        let mut records = self.shards[shard].write();
        let before = records.held_bytes();
        let result = change(&mut records);
        if records.held_bytes() != before {
            // In two's complement, adding a wrapped difference also subtracts.
            self.held.fetch_add(records.held_bytes().wrapping_sub(before), Ordering::Relaxed);
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::model::format::{key_hash, position, put_record_key};
    use crate::env::StdEnv;
    use std::cell::Cell;

    const BYTES_MAX: usize = 256 << 10;

    fn key(number: usize) -> Vec<u8> {
        let name = number.to_string().into_bytes();
        let mut raw = Vec::new();
        put_record_key(&mut raw, 0, position(&name, key_hash(&name)), &name);
        raw
    }

    fn cache() -> RecordCache<StdEnv> {
        let cache = RecordCache::new(StdEnv);
        cache.resize(BYTES_MAX);
        cache
    }

    /// Reads a key until it is cached.
    fn admit(cache: &RecordCache<StdEnv>, number: usize, bytes: usize) {
        for _ in 0..ADMITTED_ONE_IN {
            cache.get_or(&key(number), || Ok(Some(Value::from(vec![0; bytes])))).unwrap();
        }
    }

    fn write(cache: &RecordCache<StdEnv>, number: usize, bytes: usize) {
        let mut writes = WriteBatch::new();
        writes.put(key(number), vec![0; bytes]);
        cache.apply(&writes);
    }

    #[test]
    fn hot_records_enter_a_full_cache_and_outlast_cold_ones() {
        let cache = cache();
        let misses = Cell::new(0);
        let read = |number| {
            let stored = || {
                misses.set(misses.get() + usize::from(number < 50));
                Ok(Some(Value::from(vec![0; 100])))
            };
            cache.get_or(&key(number), stored).unwrap();
        };

        for number in 100..5000 {
            admit(&cache, number, 100);
        }
        for round in 0..600 {
            for hot in 0..50 {
                read(hot);
            }
            for at in 0..51 {
                read(5000 + round * 51 + at);
            }
            assert!(cache.held_bytes() < BYTES_MAX + BYTES_MAX / 16);
        }
        assert!(misses.get() < 50 * 3 * ADMITTED_ONE_IN, "{} misses of hot records", misses.get());
        assert!(!(100..5000).any(|number| cache.contains(&key(number))));
    }

    #[test]
    fn growing_records_stay_within_the_limit() {
        let cache = cache();
        for number in 0..2000 {
            write(&cache, number, 10);
        }

        assert_eq!(cache.held_bytes(), 0, "a write adds no record");
        for number in 0..2000 {
            admit(&cache, number, 10);
        }

        for number in 0..2000 {
            write(&cache, number, RECORD_BYTES_MAX);
        }
        assert!((BYTES_MAX / 2..=BYTES_MAX).contains(&cache.held_bytes()));
        for number in 0..2000 {
            write(&cache, number, RECORD_BYTES_MAX + 1);
        }
        assert_eq!(cache.held_bytes(), 0);
    }
}
