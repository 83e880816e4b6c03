//! [`RecordCache`]: a row cache in front of the engine, built on the in-memory store's hash tables.
//!
//! A hit avoids searching memtables, filters and blocks. The block cache is less effective here, because hashing
//! scatters hot keys and leaves few in each block.
//!
//! **Admission.** Only one in [`ADMITTED_ONE_IN`] misses is cached, which keeps the overhead of random reads low.
//! Writes update cached records but never insert, because inserting slows writes of new keys by a sixth. **Eviction**
//! uses CLOCK: a hand sweeps the buckets and drops the records that have had no hit since its last pass.
//!
//! **Why write-through?** Memtable insertion accounts for an eighth of a `SET`, no more than inserting into these
//! tables. With write-back, a flush would have to sort the dirty records, and scans, backups and replicas would all
//! need access to them.
//!
//! **Invariant:** a cached record matches the engine unless its key is locked
//! ([`stale_keys`](RecordCache::stale_keys)). A write updates the cache first and clears it on failure, so callers must
//! access a record only under its key lock. **Tripped by** `cmd_removed_record_cached` and `cmd_refused_record_cached`.

use super::garbage::{Garbage, GarbageQueue};
use super::memory::{Partition, SHARDS, shard_of, warm};
use super::records::{Hand, RecordTable};
use crate::base::Result;
use crate::base::key::ValueKind;
use crate::lsm::{Value, WriteBatch};
use aidb_env::planted;
use aidb_env::{Env, Mutex, RwLock};
use std::sync::atomic::{AtomicUsize, Ordering};

/// Longer records are not cached here, because readers can share their blocks without copying.
const RECORD_BYTES_MAX: usize = 2560;
const ADMITTED_ONE_IN: usize = 4;
/// Maximum buckets swept per admission.
const SWEEPS_MAX: usize = 8;
/// Maximum eviction rounds run immediately when the limit is lowered. Later admissions do the rest.
const ADJUSTMENT_ROUNDS_MAX: usize = 16 << 10;
/// Touch values, used as the CLOCK reference bit.
const UNREFERENCED: u32 = 0;
const REFERENCED: u32 = 1;

/// A write-through cache of recently read records, with CLOCK eviction.
pub(super) struct RecordCache {
    pub(super) garbage: GarbageQueue,
    shards: Vec<RwLock<RecordTable>>,
    used_bytes: AtomicUsize,
    bytes_max: AtomicUsize,
    misses: AtomicUsize,
    /// The clock hand's shard and its position within that shard.
    hand: Mutex<(usize, Hand)>,
}

impl RecordCache {
    /// Creates a cache with zero capacity.
    pub(super) fn new(env: Env) -> RecordCache {
        let seed = env.rand_u64();
        let shards = (0..SHARDS).map(|_| RwLock::new(RecordTable::new(seed))).collect();
        let [used_bytes, bytes_max, misses] = [0; 3].map(AtomicUsize::new);
        RecordCache { garbage: GarbageQueue::new(), shards, used_bytes, bytes_max, misses, hand: Mutex::default() }
    }

    /// Returns the memory used by the cached records in bytes, including overhead.
    pub(super) fn held_bytes(&self) -> usize {
        self.used_bytes.load(Ordering::Relaxed)
    }

    pub(super) fn bytes_max(&self) -> usize {
        self.bytes_max.load(Ordering::Relaxed)
    }

    /// Sets the size limit, clearing the cache if it is exceeded.
    pub(super) fn resize(&self, bytes_max: usize) {
        if self.bytes_max.swap(bytes_max, Ordering::Relaxed) > bytes_max && self.held_bytes() > bytes_max {
            self.clear();
        }
    }

    /// Like [`resize`](Self::resize), for a limit that changes often. A small decrease evicts incrementally.
    pub(super) fn adjust(&self, bytes_max: usize) {
        if self.held_bytes() > 2 * bytes_max {
            return self.resize(bytes_max);
        }
        if self.bytes_max.swap(bytes_max, Ordering::Relaxed) > bytes_max {
            for _ in 0..ADJUSTMENT_ROUNDS_MAX {
                if self.evict_to_fit() {
                    break;
                }
            }
        }
    }

    /// Returns the cached record, falling back to `read`.
    #[inline]
    pub(super) fn get_or(&self, key: &[u8], read: impl FnOnce() -> Result<Option<Value>>) -> Result<Option<Value>> {
        let shard = shard_of(key);
        if let Some(entry) = self.shards[shard].read().get(key) {
            entry.update_touch(&|_| REFERENCED);
            return Ok(Some(entry.owned_value()));
        }
        let found = read()?;
        if let Some(record) = found.as_ref().filter(|record| record.len() <= RECORD_BYTES_MAX && self.admits_miss()) {
            self.change(shard, |records| records.insert(key, record, UNREFERENCED));
        }
        Ok(found)
    }

    pub(super) fn peek(&self, key: &[u8]) -> Option<Value> {
        Some(self.shards[shard_of(key)].read().get(key)?.owned_value())
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        self.shards[shard_of(key)].read().get(key).is_some()
    }

    /// See [`Store::warm`](super::Store::warm).
    pub(super) fn warm(&self, keys: &[&[u8]]) {
        warm(&self.shards, keys, |records| records);
    }

    /// Updates or invalidates the cached records that `writes` modifies.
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
                        records.insert(key, record, UNREFERENCED);
                    }
                }),
                _ => {
                    planted!("cmd_removed_record_cached" => continue);
                    self.change(partition.shard(), |records| records.remove(key));
                }
            }
        }

        // Cached records may have grown.
        self.evict_to_fit();
    }

    /// Drops all records.
    pub(super) fn clear(&self) {
        self.remove_range(&[], None);
    }

    /// Returns the keys whose cached record differs from what `read` returns. Must not run concurrently with writes.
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
        // Element ranges are common, and sort after all records.
        if Partition::of(from).is_after_records() || self.held_bytes() == 0 {
            return;
        }
        let mut removed = Garbage::default();
        for shard in 0..SHARDS {
            self.change(shard, |records| records.remove_range(from, to, &mut removed.records));
        }
        self.garbage.dispose(removed);
    }

    fn admits_miss(&self) -> bool {
        let is_sampled = self.misses.fetch_add(1, Ordering::Relaxed).is_multiple_of(ADMITTED_ONE_IN);
        is_sampled && self.bytes_max() > 0 && self.evict_to_fit()
    }

    /// Advances the clock hand while the cache exceeds its limit. Returns whether it now fits.
    #[inline]
    fn evict_to_fit(&self) -> bool {
        let fits = || self.held_bytes() <= self.bytes_max();
        if !fits()
            && let Some((shard, hand)) = self.hand.try_lock().as_deref_mut()
        {
            let mut sweeps = 0;
            while !fits() && sweeps < SWEEPS_MAX {
                if self.change(*shard, |records| records.sweep(hand, UNREFERENCED)) {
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
            // If the shard shrank, the difference wraps and the addition subtracts.
            self.used_bytes.fetch_add(records.held_bytes().wrapping_sub(before), Ordering::Relaxed);
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::hash::hash64;
    use crate::store::key_layout::{SLOTS, Zone};
    use std::cell::Cell;

    const BYTES_MAX: usize = 256 << 10;

    fn crc16(bytes: &[u8]) -> u16 {
        let shift = |crc: u16, _| (crc << 1) ^ ((crc >> 15) * 0x1021);
        bytes.iter().fold(0, |crc, byte| (0..8).fold(crc ^ (u16::from(*byte) << 8), shift))
    }

    /// Returns the record key that the databases use for the user key `number`.
    fn key(number: usize) -> Vec<u8> {
        let name = number.to_string().into_bytes();
        let hash = hash64(&name, 0);
        let slot = crc16(&name) % SLOTS;
        [&[Zone::Record as u8, 0, 0, 0, 0][..], &slot.to_be_bytes(), &hash.to_be_bytes()[..4], &name].concat()
    }

    fn cache() -> RecordCache {
        let cache = RecordCache::new(Env::current());
        cache.resize(BYTES_MAX);
        cache
    }

    /// Reads a key until it is cached.
    fn admit(cache: &RecordCache, number: usize, bytes: usize) {
        for _ in 0..ADMITTED_ONE_IN {
            cache.get_or(&key(number), || Ok(Some(Value::from(vec![0; bytes])))).unwrap();
        }
    }

    fn write(cache: &RecordCache, number: usize, bytes: usize) {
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

        assert_eq!(cache.held_bytes(), 0, "writes must not populate the cache");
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
