//! [`PlannedKeys`]: the keys that a batch declares in its lock plan, hashed once before the locks are acquired.
//!
//! Commands usually access keys in plan order, so they can reuse the hash and position stored here. The batch also
//! prefetches the records into the CPU cache: lookups in a large keyspace are dominated by cache misses, and starting
//! several together overlaps those misses.
//!
//! **Invariant:** the plan includes the lock of every listed key. The list may be incomplete, in which case commands
//! hash the missing keys themselves. **No checker:** a command cannot distinguish a planned key from a locked one. A
//! violation shows only through its effects, in `sessions_on_many_threads_lose_no_update`.

use crate::command::db::batch::changed_records::Key;
use crate::command::db::batch::ctx::epoch_of;
use crate::command::db::batch::element_access::ELEMENT_KEY_CAPACITY;
use crate::command::db::{Batch, ElementIndex, records};
use aidb_engine::base::coding::get_u64;
use std::ops::Range;

/// Prefetching does not pay off below `KEYS_MIN` keys. Above `KEYS_MAX`, they evict each other from the CPU cache.
const KEYS_MIN: usize = 3;
const KEYS_MAX: usize = 1024;
/// The number of keys prefetched together.
const PREFETCH_BATCH: usize = 32;
/// Longer keys are not cached, because copying and comparing them costs as much as hashing them again.
const KEY_BYTES_MAX: usize = 128;

#[derive(Debug)]
struct PlannedKey {
    /// Where the record's store key lies in `bytes`. Its epoch (database generation) is a placeholder until the key is
    /// used.
    raw: Range<usize>,
    /// The [`tail_of`] the user key.
    tail: u64,
    hash: u64,
    position: u64,
}

/// Returns the last eight bytes of a key, where similar keys usually differ, or 0 if it is shorter.
#[inline]
fn tail_of(key: &[u8]) -> u64 {
    key.last_chunk::<8>().and_then(|tail| get_u64(tail, 0)).unwrap_or(0)
}

/// A plan's keys with their precomputed hashes and store keys.
#[derive(Debug, Default)]
pub(in crate::command::db) struct PlannedKeys {
    keys: Vec<PlannedKey>,
    bytes: Vec<u8>,
    /// Index of the most recent match.
    cursor: usize,
}

impl PlannedKeys {
    pub(in crate::command::db) fn clear(&mut self) {
        self.keys.clear();
        self.bytes.clear();
    }

    /// Returns whether the requests may name `key` more than once.
    pub(in crate::command::db) fn repeats(&self, key: &[u8]) -> bool {
        let is_unlisted = self.keys.len() == KEYS_MAX || key.len() > KEY_BYTES_MAX;
        is_unlisted || (0..self.keys.len()).filter(|at| self.is_at(*at, key)).count() > 1
    }

    /// Resets the lookup cursor for a new batch.
    pub(in crate::command::db) fn rewind(&mut self) {
        self.cursor = 0;
    }

    #[inline(always)]
    fn is_at(&self, at: usize, key: &[u8]) -> bool {
        let Some(planned) = self.keys.get(at) else { return false };
        planned.tail == tail_of(key) && self.bytes[planned.raw.clone()][records::RECORD_PREFIX_BYTES..] == *key
    }

    /// Adds a key and returns its hash.
    #[inline]
    pub(in crate::command::db) fn add(&mut self, key: &[u8]) -> u64 {
        if let Some(last) = self.keys.len().checked_sub(1)
            && self.is_at(last, key)
        {
            return self.keys[last].hash;
        }

        let hash = records::key_hash(key);
        let start = self.bytes.len();
        if self.keys.len() < KEYS_MAX && key.len() <= KEY_BYTES_MAX {
            let position = records::position(key, hash);
            records::put_record_key(&mut self.bytes, 0, position, key);
            self.keys.push(PlannedKey { raw: start..self.bytes.len(), tail: tail_of(key), hash, position });
        }
        hash
    }

    /// Looks up a key, checking only the most recent match and the two entries after it.
    #[inline(always)]
    pub(in crate::command::db) fn find<'k>(&mut self, bytes: &'k [u8]) -> Option<Key<'k>> {
        // The next key is the most likely one.
        if self.is_at(self.cursor + 1, bytes) {
            self.cursor += 1;
        } else if !self.is_at(self.cursor, bytes) {
            self.cursor = self.is_at(self.cursor + 2, bytes).then_some(self.cursor + 2)?;
        }

        let PlannedKey { hash, position, .. } = self.keys[self.cursor];
        Some(Key { bytes, hash, position })
    }

    /// Returns the store key in `epoch` of the most recent [match](Self::find).
    #[inline]
    pub(in crate::command::db) fn record_key(&mut self, epoch: u32) -> &[u8] {
        let raw = &mut self.bytes[self.keys[self.cursor].raw.clone()];
        records::set_epoch(raw, epoch);
        raw
    }
}

/// Where a collection's elements are in the in-memory store, as of the last commit.
pub(in crate::command) struct InPlaceElements<'c> {
    pub(in crate::command) index: ElementIndex<'c>,
    pub(in crate::command) prefix: [u8; records::ELEMENT_PREFIX_BYTES],
    pub(in crate::command) len: u64,
}

impl Batch<'_> {
    /// Locates `key`'s elements for prefetching, unless it has none or they are on disk.
    pub(in crate::command) fn elements_in_place(&mut self, db: usize, key: &[u8]) -> Option<InPlaceElements<'_>> {
        let databases = self.databases;
        let ctx = self.ctx(db);
        if !ctx.is_in_place() {
            return None;
        }

        let mut raw = Vec::new();
        records::put_record_key(&mut raw, ctx.epoch, Key::of(key).position, key);
        let (prefix, len) = databases.peek_element_prefix(&raw)?;
        Some(InPlaceElements { index: ctx.element_index(), prefix, len })
    }

    /// Prefetches some of `key`'s elements if they are in memory. `append_suffix` completes each element's store key.
    pub(in crate::command) fn warm_elements<T>(
        &mut self,
        db: usize,
        key: &[u8],
        elements: impl Iterator<Item = T>,
        append_suffix: impl Fn(&mut Vec<u8>, T),
    ) {
        let Some(InPlaceElements { index, prefix, .. }) = self.elements_in_place(db, key) else { return };

        let mut bytes = Vec::with_capacity(PREFETCH_BATCH * ELEMENT_KEY_CAPACITY);
        let mut bounds = [0; PREFETCH_BATCH + 1];
        let mut count = 0;
        for element in elements.take(PREFETCH_BATCH) {
            bytes.extend_from_slice(&prefix);
            append_suffix(&mut bytes, element);
            count += 1;
            bounds[count] = bytes.len();
        }
        let keys: Vec<_> = bounds[..=count].windows(2).map(|key| &bytes[key[0]..key[1]]).collect();
        index.warm(&keys);
    }

    /// Prefetches the planned keys of database `db` into the CPU cache, without changing any data.
    pub fn warm(&mut self, db: usize) {
        if self.plan.work.locks.planned.keys.len() < KEYS_MIN {
            return;
        }

        let epoch = epoch_of(self.locks.access.state(), &self.plan.work, db);
        let PlannedKeys { keys, bytes, .. } = &mut self.plan.work.locks.planned;
        for keys in keys.chunks(PREFETCH_BATCH) {
            for key in keys {
                records::set_epoch(&mut bytes[key.raw.clone()], epoch);
            }

            let mut raw: [&[u8]; PREFETCH_BATCH] = [&[]; PREFETCH_BATCH];
            for (raw, key) in raw.iter_mut().zip(keys) {
                *raw = &bytes[key.raw.clone()];
            }
            self.databases.store.warm(&raw[..keys.len()]);
        }
    }
}
