//! [`ChangedRecords`]: the keys that a batch has changed, each with its state in the store and its current state.
//!
//! The commit derives the counters and the expiry index from both states, once for each key.
//!
//! **Invariant:** `deltas` is the sum of (after - before) over all entries. **Checked by** `stores_agree`, which
//! compares the counters with a full scan.

use super::working_set::CHANGE_BYTES;
use crate::command::db::names::RecordKeys;
use crate::command::model::format::{Header, key_hash, position, put_record_key};
use aidb_engine::base::hash::Map;
use std::collections::BTreeMap;

/// Up to this many entries, a lookup is a linear search.
const LINEAR_MAX: usize = 16;
/// The number of value buffers kept for reuse, and the largest size kept.
const POOL_MAX: usize = 64;
const POOL_BYTES_MAX: usize = 4096;
/// A batch larger than this frees its memory.
const KEEP_BYTES_MAX: usize = 1 << 20;
/// An index with more entries than this is freed too.
const KEEP_INDEX_MAX: usize = KEEP_BYTES_MAX / 64;
/// Ends a chain of entries with the same hash.
const NONE: u32 = u32::MAX;

/// The state of a key in the batch.
#[derive(Debug)]
pub(in crate::command::db) enum KeyState {
    /// As in the store.
    Unchanged,
    /// Removed.
    Absent,
    /// Set to `record`, which begins with this header.
    Present { record: Vec<u8>, header: Header },
}

impl KeyState {
    pub(in crate::command::db) fn bytes(&self) -> usize {
        match self {
            KeyState::Present { record, .. } => size_of::<KeyState>() + record.capacity(),
            KeyState::Unchanged | KeyState::Absent => size_of::<KeyState>(),
        }
    }
}

/// A user key with its hash and position.
#[derive(Clone, Copy, Debug)]
pub(in crate::command::db) struct Key<'a> {
    pub(in crate::command::db) bytes: &'a [u8],
    pub(in crate::command::db) hash: u64,
    pub(in crate::command::db) position: u64,
}

impl Key<'_> {
    pub(in crate::command::db) fn of(bytes: &[u8]) -> Key<'_> {
        let hash = key_hash(bytes);
        Key { bytes, hash, position: position(bytes, hash) }
    }

    fn filter_bit(&self) -> u64 {
        1 << (self.hash % 64)
    }
}

#[derive(Debug)]
pub(in crate::command::db) struct TouchedKey {
    hash: u64,
    pub(in crate::command::db) position: u64,
    pub(in crate::command::db) epoch: u32,
    /// The next entry with the same hash.
    next: u32,
    key_start: usize,
    key_len: usize,
    /// The header in the store, if the key exists.
    pub(in crate::command::db) before: Option<Header>,
    pub(in crate::command::db) now: KeyState,
}

impl TouchedKey {
    #[inline]
    pub(in crate::command::db) fn key<'w>(&self, keys: &'w [u8]) -> &'w [u8] {
        &keys[self.key_start..self.key_start + self.key_len]
    }

    /// Returns the header that the key has in the batch.
    #[inline]
    pub(in crate::command::db) fn header(&self) -> Option<&Header> {
        match &self.now {
            KeyState::Unchanged => self.before.as_ref(),
            KeyState::Absent => None,
            KeyState::Present { header, .. } => Some(header),
        }
    }

    /// Returns how the counters have changed for this key since it had the [`counts`] `before`.
    #[inline]
    fn delta_from(&self, before: (i64, i64)) -> Delta {
        let now = counts(self.header());
        Delta { epoch: self.epoch, keys: now.0 - before.0, expires: now.1 - before.1 }
    }
}

/// Returns what a key with this header adds to the number of keys, and to the number of expiring keys.
#[inline]
fn counts(header: Option<&Header>) -> (i64, i64) {
    header.map_or((0, 0), |header| (1, header.expiry.is_some().into()))
}

/// A change to the key counts of one epoch (database generation).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::command::db) struct Delta {
    pub(in crate::command::db) epoch: u32,
    pub(in crate::command::db) keys: i64,
    pub(in crate::command::db) expires: i64,
}

impl Delta {
    pub(super) fn is_zero(self) -> bool {
        self.keys == 0 && self.expires == 0
    }

    /// Adds this delta to its epoch's total, and returns the new total.
    pub(in crate::command::db) fn add_to(self, sums: &mut Vec<Delta>) -> Delta {
        let Some(sum) = sums.iter_mut().find(|sum| sum.epoch == self.epoch) else {
            sums.push(self);
            return self;
        };
        sum.keys += self.keys;
        sum.expires += self.expires;
        *sum
    }
}

/// The keys that a batch has changed, with their stored and current states.
#[derive(Debug, Default)]
pub(in crate::command::db) struct ChangedRecords {
    pub(in crate::command::db) entries: Vec<TouchedKey>,
    pub(in crate::command::db) keys: Vec<u8>,
    index: Map<u64, u32>,
    /// A one-word Bloom filter over the hashes, which answers most lookups of unchanged keys in a small batch.
    filter: u64,
    /// Entry indexes, sorted by store key. Only commands that list keys extend it.
    ordered: BTreeMap<Vec<u8>, usize>,
    /// The entries whose keys were removed because they had expired.
    pub(in crate::command::db) expired: Vec<usize>,
    pub(in crate::command::db) deltas: Vec<Delta>,
    /// Store keys of records, with the LRU clock that each gets after the write.
    pub(in crate::command::db) touches: Vec<(Vec<u8>, u32)>,
    /// The keys that the commit adds to the name index.
    pub(super) created: RecordKeys,
    pool: Vec<Vec<u8>>,
    /// The approximate memory of the entries.
    pub(super) bytes: usize,
}

impl ChangedRecords {
    /// Forgets all changes.
    pub(in crate::command::db) fn reset(&mut self) {
        while let Some(entry) = self.entries.pop() {
            self.recycle(entry.now);
        }

        if self.keys.capacity() > KEEP_BYTES_MAX || self.index.capacity() > KEEP_INDEX_MAX {
            *self = ChangedRecords::default();
        }
        if !self.index.is_empty() {
            self.index.clear();
        }
        if !self.ordered.is_empty() {
            self.ordered.clear();
        }

        self.bytes = 0;
        self.filter = 0;
        self.keys.clear();
        self.expired.clear();
        self.deltas.clear();
        self.touches.clear();
    }

    /// Frees the entries once the commit has copied them. Only the totals stay valid.
    #[cold]
    pub(super) fn free_entries(&mut self) {
        self.entries = Vec::new();
        self.keys = Vec::new();
        self.index = Map::default();
        self.ordered.clear();
    }

    /// Lists the changed keys and their new headers in store order, starting at `from`.
    pub(super) fn listed_from(&mut self, from: Vec<u8>) -> impl Iterator<Item = (Vec<u8>, Option<Header>)> {
        // Entries are only appended, so the map lacks just the latest ones.
        for (at, entry) in self.entries.iter().enumerate().skip(self.ordered.len()) {
            let mut raw = Vec::new();
            put_record_key(&mut raw, entry.epoch, entry.position, entry.key(&self.keys));
            self.ordered.insert(raw, at);
        }

        let entries = self.ordered.range(from..).map(|(raw, at)| (raw, &self.entries[*at]));
        entries
            .filter(|(_, entry)| !matches!(entry.now, KeyState::Unchanged))
            .map(|(raw, entry)| (raw.clone(), entry.header().copied()))
    }

    /// Finds the entry of a key.
    #[inline]
    pub(in crate::command::db) fn find(&self, epoch: u32, key: &Key<'_>) -> Option<usize> {
        if self.filter & key.filter_bit() == 0 { None } else { self.search(epoch, key) }
    }

    #[inline(never)]
    fn search(&self, epoch: u32, key: &Key<'_>) -> Option<usize> {
        let matches =
            |entry: &TouchedKey| entry.hash == key.hash && entry.epoch == epoch && entry.key(&self.keys) == key.bytes;
        if self.entries.len() <= LINEAR_MAX {
            return self.entries.iter().position(matches);
        }

        let mut at = *self.index.get(&key.hash)?;
        loop {
            let entry = &self.entries[at as usize];
            if matches(entry) {
                return Some(at as usize);
            }
            if entry.next == NONE {
                return None;
            }
            at = entry.next;
        }
    }

    /// Adds an entry for a key that has none.
    #[inline(always)]
    pub(in crate::command::db) fn insert(&mut self, epoch: u32, key: &Key<'_>, before: Option<Header>) -> usize {
        debug_assert!(self.find(epoch, key).is_none());
        let at = self.entries.len();
        let key_start = self.keys.len();
        self.keys.extend_from_slice(key.bytes);
        let entry = TouchedKey {
            hash: key.hash,
            position: key.position,
            epoch,
            next: NONE,
            key_start,
            key_len: key.bytes.len(),
            before,
            now: KeyState::Unchanged,
        };
        self.entries.push(entry);
        self.filter |= key.filter_bit();
        self.bytes += CHANGE_BYTES + key.bytes.len();

        // Build the index once there are too many entries for a linear search.
        if at == LINEAR_MAX {
            for at in 0..=at {
                self.index_entry(at);
            }
        } else if at > LINEAR_MAX {
            self.index_entry(at);
        }
        at
    }

    fn index_entry(&mut self, at: usize) {
        let number = u32::try_from(at).expect("a batch touches fewer than 2^32 keys");
        if let Some(next) = self.index.insert(self.entries[at].hash, number) {
            self.entries[at].next = next;
        }
    }

    /// Sets an entry's state and returns the previous one.
    #[inline(always)]
    pub(in crate::command::db) fn replace(&mut self, at: usize, now: KeyState) -> KeyState {
        let entry = &mut self.entries[at];
        let before = counts(entry.header());
        let old = std::mem::replace(&mut entry.now, now);
        let change = entry.delta_from(before);
        self.bytes = (self.bytes + entry.now.bytes()).saturating_sub(old.bytes());

        if !change.is_zero() {
            change.add_to(&mut self.deltas);
        }
        old
    }

    /// Returns whether `deltas` matches the totals recomputed from the entries.
    pub(super) fn deltas_match(&self) -> bool {
        let add = |(keys, expires): (i64, i64), delta: Delta| (keys + delta.keys, expires + delta.expires);
        let recomputed =
            self.entries.iter().map(|entry| entry.delta_from(counts(entry.before.as_ref()))).fold((0, 0), add);
        recomputed == self.deltas.iter().copied().fold((0, 0), add)
    }

    /// Returns an empty buffer for a record.
    pub(super) fn buffer(&mut self) -> Vec<u8> {
        self.pool.pop().unwrap_or_default()
    }

    /// Returns a discarded state's buffer to the pool.
    pub(super) fn recycle(&mut self, now: KeyState) {
        if let KeyState::Present { mut record, .. } = now
            && record.capacity() <= POOL_BYTES_MAX
            && self.pool.len() < POOL_MAX
        {
            record.clear();
            self.pool.push(record);
        }
    }
}
