//! Locates a key's block, using either the table's filter and index or its top-level index and one index partition.
//!
//! These functions run on any thread and may read a partition from disk. Only those documented as doing no reads may be
//! called under the engine's state lock.

use super::Table;
use super::block::Block;
use super::format::BlockHandle;
use super::index::Index;
use super::partition::{TablePartition, TopIndex};
use crate::base::hash::hash64;
use crate::base::key::{SeqNum, Tag};
use crate::base::{Error, ErrorKind, Result};
use crate::lsm::data::values::reference_of;
use crate::lsm::reads::value::Value;
use bytes::Bytes;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Per-entry overhead in a block, in bytes.
const ENTRY_OVERHEAD_BYTES: usize = 12;

/// The index and filter data that stays in memory.
pub(super) enum Resident {
    Whole(TablePartition),
    Top(TopIndex),
}

impl Resident {
    /// Returns the in-memory index: the block index, or the top index if the table is partitioned.
    pub(super) fn index(&self) -> &Index {
        match self {
            Resident::Whole(whole) => whole.separator(0).0,
            Resident::Top(top) => &top.index,
        }
    }

    /// Returns the file range of the data blocks that entry `at` in the in-memory index covers.
    fn data(&self, at: usize) -> Range<u64> {
        match self {
            Resident::Whole(whole) => whole.block(at).offset..whole.block(at).end(),
            Resident::Top(top) => top.data(at),
        }
    }

    /// Locates the separator that precedes block `at` in `partition`, as an index and a position within it. `at` must
    /// not be the table's first block.
    #[inline]
    pub(super) fn separator_before<'a>(&'a self, partition: &'a TablePartition, at: usize) -> (&'a Index, usize) {
        match self {
            Resident::Top(top) if at == partition.blocks().start => (&top.index, top.partition_of_block(at - 1)),
            _ => partition.separator(at - 1),
        }
    }
}

/// The block that may hold an entry, and the tag to search for there.
#[derive(Clone, Copy)]
pub(in crate::lsm) struct EntryLocation {
    pub(in crate::lsm) block: BlockHandle,
    tag: Tag,
}

/// An entry that represents its block in an estimate.
pub(in crate::lsm) struct SampledEntry {
    pub(in crate::lsm) key: Vec<u8>,
    pub(in crate::lsm) seq: SeqNum,
    pub(in crate::lsm) block_entries: usize,
}

impl Table {
    /// Returns the newest entry for `key` that is visible at `seq`, which may be a tombstone.
    ///
    /// # Errors
    /// The block is unreadable or corrupt.
    pub fn get(&self, key: &[u8], seq: SeqNum) -> Result<Option<(Tag, Value)>> {
        let hash = hash64(key, 0);
        match self.find(key, hash, seq)? {
            Some(location) => self.get_at(location, key, hash),
            None => Ok(None),
        }
    }

    /// Locates the block that may hold `key` as of `seq`, or returns `None` if the filter or index rules it out. `hash`
    /// must be `hash64(key, 0)`.
    #[inline]
    pub(in crate::lsm) fn find(&self, key: &[u8], hash: u64, seq: SeqNum) -> Result<Option<EntryLocation>> {
        match self.resident() {
            Resident::Whole(whole) if !whole.may_contain(hash) => Ok(None),
            _ => self.find_after_filter(key, hash, seq, true),
        }
    }

    /// Like [`find`](Self::find), but skips the in-memory filter.
    fn find_after_filter(&self, key: &[u8], hash: u64, seq: SeqNum, fill_cache: bool) -> Result<Option<EntryLocation>> {
        let tag = match self.global_seq() {
            None => Tag::seek(seq),
            Some(global_seq) if global_seq > seq => return Ok(None),
            Some(_) => Tag::seek(SeqNum(0)),
        };
        // Range tombstones can extend the table below its first block, whose corruption must not fail such a key.
        if self.info().ranges.is_some() && key < self.info().smallest.0.as_slice() {
            return Ok(None);
        }
        let top = match self.resident() {
            Resident::Whole(whole) => {
                return Ok(whole.find(key, tag).map(|at| EntryLocation { block: whole.block(at), tag }));
            }
            Resident::Top(top) => top,
        };

        let Some(number) = top.index.find(key, tag) else { return Ok(None) };
        let partition = self.partition(top, number, fill_cache)?;
        if !partition.may_contain(hash) {
            return Ok(None);
        }
        let at = self.find_in(top, &partition, key, tag)?;
        Ok(Some(EntryLocation { block: partition.block(at), tag }))
    }

    /// Finds the block for an internal key within `partition`, which the top index must have selected for that key.
    pub(super) fn find_in(&self, top: &TopIndex, partition: &TablePartition, key: &[u8], tag: Tag) -> Result<usize> {
        partition.find(key, tag).ok_or_else(|| {
            let number = top.partition_of_block(partition.blocks().start);
            self.damaged(top.index.block(number).offset, "the partition ends before its separator")
        })
    }

    /// Returns the entry of `key` at `location`, if there is one.
    #[inline]
    pub(in crate::lsm) fn get_at(
        &self,
        location: EntryLocation,
        key: &[u8],
        hash: u64,
    ) -> Result<Option<(Tag, Value)>> {
        let bytes = self.block(location.block, true)?;
        self.search(location, &bytes, key, hash)
    }

    /// Like [`get_at`](Self::get_at), but fails if the block is not cached.
    #[inline]
    pub(in crate::lsm) fn get_cached_at(
        &self,
        location: EntryLocation,
        key: &[u8],
        hash: u64,
    ) -> Result<Option<(Tag, Value)>> {
        let bytes = self.cache.get_if_cached(self.lane(), self.info().file_no, location.block.offset);
        self.search(location, &bytes.ok_or_else(not_cached)?, key, hash)
    }

    /// Fails if [`find`](Self::find) would have to read a partition from disk. The partition may still be evicted
    /// later.
    #[inline]
    pub(in crate::lsm) fn check_index_cached(&self, key: &[u8], seq: SeqNum) -> Result<()> {
        let Resident::Top(top) = self.resident() else { return Ok(()) };
        let tag = Tag::seek(if self.global_seq().is_some() { SeqNum(0) } else { seq });
        let Some(number) = top.index.find(key, tag) else { return Ok(()) };
        self.cached_partition(top.index.block(number)).map(drop).ok_or_else(not_cached)
    }

    /// Returns the partition that is `stored` there if it is cached, without counting the access.
    #[inline]
    pub(super) fn cached_partition(&self, stored: BlockHandle) -> Option<Arc<TablePartition>> {
        self.cache.partition(None, self.info().file_no, stored.offset)
    }

    /// Like [`get_at`](Self::get_at), but takes the block's already loaded `bytes`.
    #[inline]
    pub(super) fn search(
        &self,
        location: EntryLocation,
        bytes: &Bytes,
        key: &[u8],
        hash: u64,
    ) -> Result<Option<(Tag, Value)>> {
        let found = Block::decode(bytes).and_then(|block| block.get(key, hash, location.tag));
        let found = found.map_err(|damage| self.damaged(location.block.offset, damage))?;
        let with_global_seq = |tag: Tag| self.global_seq().map_or(tag, |global_seq| Tag::new(global_seq, tag.kind()));
        Ok(found.map(|(tag, range)| (with_global_seq(tag), Value::from_block(bytes, range))))
    }

    /// Returns false if the filter rules out `key`. A filter that cannot be read rules out nothing.
    pub fn may_contain(&self, key: &[u8]) -> bool {
        let hash = hash64(key, 0);
        match self.resident() {
            Resident::Whole(whole) => whole.may_contain(hash),
            Resident::Top(_) => !matches!(self.find(key, hash, SeqNum::MAX), Ok(None)),
        }
    }

    /// Prefetches the filter block for `hash` into the CPU cache. Does no I/O.
    #[inline]
    pub(in crate::lsm) fn warm_filter(&self, hash: u64) {
        if let Resident::Whole(whole) = self.resident() {
            whole.warm_filter(hash);
        }
    }

    /// Locates the block that may hold the newest entry for `key`, without filling the cache.
    pub(in crate::lsm) fn locate_uncached(&self, key: &[u8], hash: u64) -> Result<Option<EntryLocation>> {
        match self.resident() {
            Resident::Whole(whole) if !whole.may_contain(hash) => Ok(None),
            _ => self.find_after_filter(key, hash, SeqNum::MAX, false),
        }
    }

    /// Estimates the on-disk size of the entry for `key` at `location`, including its separated value. Does not fill
    /// the cache.
    pub(in crate::lsm) fn entry_bytes(&self, location: EntryLocation, key: &[u8], hash: u64) -> Result<Option<u64>> {
        let block = self.block(location.block, false)?;
        let Some((tag, value)) = self.search(location, &block, key, hash)? else { return Ok(None) };

        let raw_bytes = (key.len() + value.len() + ENTRY_OVERHEAD_BYTES).min(block.len()) as u64;
        let in_table = raw_bytes * location.block.bytes / block.len() as u64;
        let blob_bytes = if tag.kind().is_ref() { reference_of(tag, &value).map_or(0, |to| to.bytes) } else { 0 };
        Ok(Some(in_table + blob_bytes))
    }

    /// Picks an entry from block `at`, using `random` to choose it.
    pub(in crate::lsm) fn sample(&self, at: usize, random: u64) -> Result<SampledEntry> {
        let handle = match self.resident() {
            Resident::Whole(whole) => whole.block(at),
            Resident::Top(top) => self.partition(top, top.partition_of_block(at), true)?.block(at),
        };
        let bytes = self.block(handle, true)?;
        let damaged = |damage| self.damaged(handle.offset, damage);
        let block = Block::decode(&bytes).map_err(damaged)?;

        let mut key = Vec::new();
        let (tag, _) = block.read(random as usize % block.len(), &mut key).map_err(damaged)?;
        Ok(SampledEntry { key, seq: self.global_seq().unwrap_or(tag.seq()), block_entries: block.len() })
    }

    /// Starts the next read that looking up `key` will need. Returns whether the lookup can proceed without blocking,
    /// or `None` if the key is not in this table. Errors are left for the lookup to report.
    pub(in crate::lsm) fn prefetch(&self, key: &[u8], hash: u64) -> Option<bool> {
        if let Resident::Top(top) = self.resident() {
            let stored = top.index.block(top.index.find(key, Tag::seek(SeqNum::MAX))?);
            if self.cached_partition(stored).is_none() && !self.extent(stored).prefetch() {
                return Some(false);
            }
        }

        let Ok(location) = self.find(key, hash, SeqNum::MAX) else { return Some(true) };
        let block = location?.block;
        Some(self.cached(block, false).is_some() || self.extent(block).prefetch())
    }

    /// Returns partition `number` from the cache or the file. With `fill_cache` the access is counted and the partition
    /// is cached.
    #[inline]
    pub(super) fn partition(&self, top: &TopIndex, number: usize, fill_cache: bool) -> Result<Arc<TablePartition>> {
        let lane = fill_cache.then(|| self.lane());
        match self.cache.partition(lane, self.info().file_no, top.index.block(number).offset) {
            Some(partition) => Ok(partition),
            None => self.read_partition(top, number, fill_cache),
        }
    }

    fn read_partition(&self, top: &TopIndex, number: usize, fill_cache: bool) -> Result<Arc<TablePartition>> {
        let stored = top.index.block(number);
        let payload = self.read_part(stored)?;
        let decoded = top.decode_partition(number, &payload);
        let mut partition = decoded.map_err(|damage| self.damaged(stored.offset, damage))?;

        let bytes = partition.loaded_bytes();
        partition.charge = Some(self.cache.charge_partition(bytes as u64));
        let partition = Arc::new(partition);
        if fill_cache {
            let key = (self.info().file_no, stored.offset);
            self.cache.insert_partition(key, partition.clone(), bytes, self.is_lowest.load(Ordering::Relaxed));
        }
        Ok(partition)
    }

    /// Returns the total length of the blocks that hold only keys from `begin` up to but not including `end`. An empty
    /// `end` means no upper bound. Does no I/O, so a partitioned table is measured in whole partitions.
    pub(in crate::lsm) fn bytes_between(&self, begin: &[u8], end: &[u8]) -> u64 {
        let first = match begin <= self.info().smallest.0.as_slice() {
            true => 0,
            false => self.position_of(begin) + 1,
        };
        self.bytes_from(first, end)
    }

    /// Like [`bytes_between`](Self::bytes_between), but includes the block or partition where the range starts, so that
    /// many short ranges add up to about their real size.
    pub(in crate::lsm) fn bytes_across(&self, begin: &[u8], end: &[u8]) -> u64 {
        self.bytes_from(self.position_of(begin), end)
    }

    /// Returns the size of the data from in-memory index entry `first` up to, but excluding, the one that contains
    /// `end`.
    fn bytes_from(&self, first: usize, end: &[u8]) -> u64 {
        let resident = self.resident();
        let end_at = if end.is_empty() { resident.index().len() } else { self.position_of(end) };
        if first >= end_at {
            return 0;
        }
        resident.data(end_at - 1).end - resident.data(first).start
    }

    /// Returns the position of `key` in the resident index, or the index length if it is past the end.
    fn position_of(&self, key: &[u8]) -> usize {
        let index = self.resident().index();
        index.find(key, Tag::seek(SeqNum::MAX)).unwrap_or(index.len())
    }
}

#[cold]
fn not_cached() -> Error {
    Error::new(ErrorKind::WouldBlock, "the block is not cached".into())
}
