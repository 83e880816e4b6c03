//! [`EntryIndex`]: maps each entry in a group's log to its position on disk, and caches the newest entries.
//!
//! The group's log owns the index and keeps it in sync. The state machine and nearly caught-up followers are served
//! from the cache, while older entries are read from disk.
//!
//! **Invariants:** terms never decrease along the log, and the cached entries are a contiguous suffix of it.
//! **Asserted in** `push`. **Checked by** `cache_holds_the_newest_entries`.
//!
//! **Limits:** 24 bytes of memory per entry, plus up to [`knobs::RECENT_BYTES_MAX`] of cached data. The state machine
//! may set a lower limit.

use super::members::is_change;
use super::types::{Entry, EntryId};
use crate::raft::knobs;
use ::bytes::Bytes;
use aidb_engine::log::Lsn;
use aidb_engine::log::format::FRAME_BYTES;
use std::collections::VecDeque;

/// Cache limit until the state machine sets one, needed because opening reads the whole log.
const INITIAL_CACHE_BYTES_MAX: usize = 1 << 20;
/// After truncation, the index keeps capacity for this multiple of its length or of [`CAPACITY_ENTRIES_MIN`], whichever
/// is larger.
const CAPACITY_FACTOR: usize = 4;
const CAPACITY_ENTRIES_MIN: usize = 1024;

/// An entry's location on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct EntryLocation {
    pub(super) term: u64,
    /// Log position of the frame that contains the entry.
    pub(super) frame: Lsn,
    /// Offset of the entry's data within the frame payload.
    pub(super) start: u32,
    pub(super) bytes: u32,
}

impl EntryLocation {
    /// Returns the log position at which the entry's data starts.
    pub(super) fn at(&self) -> Lsn {
        Lsn(self.frame.0 + FRAME_BYTES as u64 + u64::from(self.start))
    }
}

/// The disk positions of a group's entries, and a cache of the newest ones.
#[derive(Debug)]
pub(super) struct EntryIndex {
    /// The entry immediately before the first retained entry.
    base: EntryId,
    locations: VecDeque<EntryLocation>,
    recent: VecDeque<Bytes>,
    cache_bytes: usize,
    cache_bytes_max: usize,
    /// Indexes of the membership change entries.
    changes: VecDeque<u64>,
}

impl EntryIndex {
    pub(super) fn new(base: EntryId) -> EntryIndex {
        EntryIndex {
            base,
            locations: VecDeque::new(),
            recent: VecDeque::new(),
            cache_bytes: 0,
            cache_bytes_max: knobs::RECENT_BYTES_MAX.get().min(INITIAL_CACHE_BYTES_MAX),
            changes: VecDeque::new(),
        }
    }

    /// Returns the approximate memory usage in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        let location_bytes = self.locations.capacity() * size_of::<EntryLocation>();
        location_bytes + self.recent.capacity() * size_of::<Bytes>() + self.cache_bytes
    }

    /// Sets the entry cache's size limit.
    pub(super) fn limit_recent(&mut self, bytes_max: usize) {
        self.cache_bytes_max = bytes_max.min(knobs::RECENT_BYTES_MAX.get());
        self.trim_cache();
    }

    /// Evicts the last entry too, if it exceeds the cache limit by itself.
    pub(super) fn evict_oversized(&mut self) {
        if self.cache_bytes > self.cache_bytes_max {
            self.evict_oldest();
        }
    }

    /// Returns the entry immediately before the first retained entry.
    pub(super) fn base(&self) -> EntryId {
        self.base
    }

    /// Returns the last entry, or the base if there is none.
    pub(super) fn last(&self) -> EntryId {
        let index = self.base.index + self.locations.len() as u64;
        EntryId { index, term: self.locations.back().map_or(self.base.term, |location| location.term) }
    }

    /// Returns the term at `index`, if it is known.
    pub(super) fn term(&self, index: u64) -> Option<u64> {
        if index == self.base.index {
            return Some(self.base.term);
        }
        self.location(index).map(|location| location.term)
    }

    /// Returns the position of the entry at `index`.
    pub(super) fn location(&self, index: u64) -> Option<EntryLocation> {
        let at = index.checked_sub(self.base.index)?.checked_sub(1)?;
        self.locations.get(usize::try_from(at).ok()?).copied()
    }

    /// Returns the distance in the log from entry `index` to the end of the last entry, or 0 if there is no such entry.
    pub(super) fn span_from(&self, index: u64) -> u64 {
        let Some((first, last)) = self.location(index).zip(self.locations.back()) else { return 0 };
        (last.at().0 + u64::from(last.bytes)).saturating_sub(first.at().0)
    }

    /// Returns the cached data for entry `index`, if any.
    pub(super) fn recent(&self, index: u64) -> Option<Bytes> {
        let from_end = usize::try_from(self.last().index.checked_sub(index)?).ok()?;
        let at = self.recent.len().checked_sub(from_end + 1)?;
        self.recent.get(at).cloned()
    }

    /// Returns the index of the first membership change after `index`.
    pub(super) fn next_change(&self, index: u64) -> Option<u64> {
        self.changes.iter().copied().find(|change| *change > index)
    }

    /// Removes the entries at and after `index`, which a leader has overwritten.
    pub(super) fn truncate_from(&mut self, index: u64) {
        assert!(index > self.base.index, "the base is committed");

        let kept = (index - self.base.index - 1) as usize;
        while self.locations.len() > kept {
            self.locations.pop_back();
            if let Some(data) = self.recent.pop_back() {
                self.cache_bytes -= data.len();
            }
        }
        self.changes.retain(|change| *change < index);
    }

    /// Moves the log base to `base`. Later entries are kept only if the log contains `base`, because otherwise they
    /// belong to a divergent history.
    pub(super) fn move_base(&mut self, base: EntryId) {
        if self.term(base.index) == Some(base.term) {
            self.compact(base.index);
        } else {
            *self = EntryIndex::new(base);
        }
    }

    /// Drops the entries up to `index`, which becomes the base.
    fn compact(&mut self, index: u64) {
        let term = self.term(index).expect("the new base is an entry");
        let count = (index - self.base.index) as usize;
        self.locations.drain(..count);
        // Release excess capacity, because the log may have grown long while a node was lagging.
        self.locations.shrink_to(CAPACITY_FACTOR * self.locations.len().max(CAPACITY_ENTRIES_MIN));

        while self.recent.len() > self.locations.len() {
            self.evict_oldest();
        }
        self.changes.retain(|change| *change > index);
        self.base = EntryId { index, term };
    }

    /// Appends an entry whose data is at offset `start` in the frame's payload.
    pub(super) fn push(&mut self, entry: &Entry, frame: Lsn, start: usize) {
        let last = self.last();
        assert!(
            entry.mark.index == last.index + 1 && entry.mark.term >= last.term,
            "{:?} cannot follow {last:?}",
            entry.mark
        );

        let start = u32::try_from(start).expect("a frame below 4 GiB");
        let bytes = u32::try_from(entry.data.len()).expect("a frame below 4 GiB");
        self.locations.push_back(EntryLocation { term: entry.mark.term, frame, start, bytes });
        if is_change(&entry.data) {
            self.changes.push_back(entry.mark.index);
        }

        self.cache_bytes += entry.data.len();
        self.recent.push_back(entry.data.clone());
        self.trim_cache();
        debug_assert!(self.recent.len() <= self.locations.len(), "every cached entry must be in the log");
    }

    fn trim_cache(&mut self) {
        while knobs::RECENT_BYTES_MAX.record(self.cache_bytes > self.cache_bytes_max && self.recent.len() > 1) {
            self.evict_oldest();
        }
    }

    fn evict_oldest(&mut self) {
        if let Some(data) = self.recent.pop_front() {
            self.cache_bytes -= data.len();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(index: u64, term: u64, bytes: usize) -> Entry {
        Entry { mark: EntryId { index, term }, data: Bytes::from(vec![index as u8; bytes]) }
    }

    #[test]
    fn truncated_suffix_can_be_overwritten() {
        let mut entries = EntryIndex::new(EntryId { index: 1, term: 1 });
        for index in 2..6 {
            entries.push(&entry(index, 1, 10), Lsn(index * 100), 7);
        }
        entries.truncate_from(4);
        assert_eq!(entries.last(), EntryId { index: 3, term: 1 });
        entries.push(&entry(4, 2, 5), Lsn(900), 7);
        assert_eq!([1, 3, 4, 5].map(|index| entries.term(index)), [Some(1), Some(1), Some(2), None]);
        assert_eq!(entries.location(4), Some(EntryLocation { term: 2, frame: Lsn(900), start: 7, bytes: 5 }));
        assert_eq!((entries.recent(4).unwrap().len(), entries.recent(2).unwrap().len()), (5, 10));
        assert_eq!(entries.cache_bytes, 25);
    }

    #[test]
    fn compaction_keeps_the_base_term() {
        let mut entries = EntryIndex::new(EntryId { index: 1, term: 1 });
        for index in 2..8 {
            entries.push(&entry(index, 1 + index / 6, 10), Lsn(index * 100), 7);
        }

        entries.compact(5);
        assert_eq!((entries.base(), entries.last()), (EntryId { index: 5, term: 1 }, EntryId { index: 7, term: 2 }));
        assert_eq!([4, 5, 6].map(|index| entries.term(index)), [None, Some(1), Some(2)]);
        assert_eq!((entries.location(5), entries.location(6).map(|location| location.frame)), (None, Some(Lsn(600))));
        assert_eq!(
            (entries.recent(5), entries.recent(6).map(|data| data.len()), entries.cache_bytes),
            (None, Some(10), 20)
        );
        entries.compact(7);
        assert_eq!((entries.last(), entries.cache_bytes), (EntryId { index: 7, term: 2 }, 0));
    }

    #[test]
    fn cache_holds_the_newest_entries() {
        let mut entries = EntryIndex::new(EntryId { index: 1, term: 1 });
        for index in 2..12 {
            entries.push(&entry(index, 1, 100), Lsn(0), 0);
        }
        assert_eq!([9, 10, 11].map(|index| entries.recent(index).is_some()), [false, true, true]);
        entries.push(&entry(12, 1, 1000), Lsn(0), 0);
        assert!(entries.recent(12).is_some() && entries.recent(11).is_none());
        entries.evict_oversized();
        assert!(entries.recent(12).is_none());
        entries.push(&entry(13, 1, 100), Lsn(0), 0);
        entries.evict_oversized();
        assert!(entries.recent(13).is_some());
        entries.truncate_from(5);
        assert!(entries.recent(4).is_none() && entries.recent.is_empty() && entries.cache_bytes == 0);
        assert_eq!(entries.last().index, 4);
    }
}
