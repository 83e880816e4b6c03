//! [`DbIterator`]: the user's iterator over keys in order, with their values at one sequence number.
//!
//! Owned by one thread at a time. It remains usable after the engine is closed, because it holds the memtables and
//! tables that it reads. It does no I/O before the first step.
//!
//! - An entry is returned once, from the front or from the back. Deleted and hidden entries are never returned.
//! - After an error the iterator stays ended, in both directions.
//!
//! Each end has its own [`Cursor`], made when first used, so that a walk in one direction costs one cursor.
//!
//! The merge of the sources (`ranges`) already omits entries that range tombstones hide.
//!
//! A transaction's iterator reads its own writes as one more source, whose entries have the sequence number `OWN`. A
//! `ReadObserver` records the key ranges that it has read.

mod cursor;
mod keys;
mod narrow;

pub use cursor::Cursor;
pub use keys::KeyIterator;
pub(crate) use narrow::OwnedRange;

use super::skip_ranges::SkipRangeReader;
use crate::base::key::{SeqNum, Tag};
use crate::base::{Error, Result};
use crate::lsm::data::internal_iterator::MergingIterator;
use crate::lsm::data::ranges::{Edge, Limits};
use crate::lsm::data::table::TableInfo;
use crate::lsm::data::ttl::ReadPoint;
use crate::lsm::parts::merge::Merger;
use crate::lsm::parts::value::Value;
use std::cmp::Ordering;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

/// The sequence number of a transaction's own writes. No commit ever has it.
pub(in crate::lsm) const OWN: SeqNum = SeqNum::MAX;

/// One key and its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The key.
    pub key: Vec<u8>,
    /// The value.
    pub value: Value,
}

impl Entry {
    #[inline]
    fn at(cursor: &Cursor) -> Result<Entry> {
        Ok(Entry { key: cursor.key().to_vec(), value: cursor.value_owned()? })
    }
}

/// A key range: from `low` up to, but not including, `high`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Bounds {
    pub(crate) low: Vec<u8>,
    pub(crate) high: Option<Vec<u8>>,
}

impl Bounds {
    pub(crate) fn from_range<K: AsRef<[u8]>>(range: &impl RangeBounds<K>) -> Bounds {
        let successor = |key: &K| [key.as_ref(), b"\0"].concat();
        let low = match range.start_bound() {
            Bound::Included(key) => key.as_ref().to_vec(),
            Bound::Excluded(key) => successor(key),
            Bound::Unbounded => Vec::new(),
        };
        let high = match range.end_bound() {
            Bound::Included(key) => Some(successor(key)),
            Bound::Excluded(key) => Some(key.as_ref().to_vec()),
            Bound::Unbounded => None,
        };
        Bounds { low, high }
    }

    /// Returns the bounds of `key` alone.
    pub(in crate::lsm) fn of_key(key: &[u8]) -> Bounds {
        Bounds { low: key.to_vec(), high: Some([key, b"\0"].concat()) }
    }

    pub(crate) fn from_prefix(prefix: &[u8]) -> Bounds {
        // The first key after the prefix: the last byte that is not 0xff is incremented, and the bytes after it are
        // removed.
        let high = prefix.iter().rposition(|byte| *byte != 0xff).map(|at| {
            let mut high = prefix[..=at].to_vec();
            high[at] += 1;
            high
        });
        Bounds { low: prefix.to_vec(), high }
    }

    /// Returns true if the table may have keys within the bounds, or range tombstones that cover some of them.
    pub(in crate::lsm) fn overlaps(&self, table: &TableInfo) -> bool {
        table.reaches(&self.low) && self.contains_below_high(table.low())
    }

    /// Returns the lower bound.
    pub(in crate::lsm) fn low(&self) -> &[u8] {
        &self.low
    }

    /// Returns the upper bound.
    pub(in crate::lsm) fn edge(&self) -> Edge<'_> {
        self.high.as_deref().map_or(Edge::End, Edge::Below)
    }

    /// Returns the bounds for cursors that omit entries covered by range tombstones.
    pub(in crate::lsm) fn limits(&self) -> Limits {
        Limits { low: self.low.clone(), high: self.high.clone().unwrap_or_default() }
    }

    pub(super) fn contains_below_high(&self, key: &[u8]) -> bool {
        self.high.as_deref().is_none_or(|high| key < high)
    }
}

/// Records the key ranges that a cursor has read.
pub(in crate::lsm) trait ReadObserver: Send + Sync {
    /// Called when the cursor has read every key from `low` to `edge`; if this fails, so does the cursor.
    fn passed(&self, low: &[u8], edge: Edge<'_>) -> Result<()>;
}

/// Determines which entries an iterator sees, and how it reads them.
#[derive(Clone)]
pub(in crate::lsm) struct ReadView {
    pub(in crate::lsm) seq: SeqNum,
    /// Values that expire by this time are hidden.
    pub(in crate::lsm) time: u64,
    /// The source has entries at [`OWN`].
    pub(in crate::lsm) own: bool,
    pub(in crate::lsm) recorder: Option<Arc<dyn ReadObserver>>,
    pub(in crate::lsm) merger: Merger,
    /// Key ranges in which earlier readers have found nothing.
    pub(in crate::lsm) notes: Option<SkipRangeReader>,
    /// Blocks and blobs that are read from disk are added to the block cache.
    pub(in crate::lsm) fill_cache: bool,
    /// The reader never asks for a value, so merge operands need not be merged.
    pub(in crate::lsm) keys_only: bool,
}

impl ReadView {
    pub(in crate::lsm) fn at(ReadPoint { seq, time }: ReadPoint, merger: Merger) -> ReadView {
        ReadView { seq, time, own: false, recorder: None, merger, notes: None, fill_cache: true, keys_only: false }
    }

    #[inline]
    fn is_visible(&self, tag: Tag) -> bool {
        tag.seq() <= self.seq || (self.own && tag.seq() == OWN)
    }

    /// Returns the tag that sorts before every visible version of a key.
    fn newest(&self) -> Tag {
        Tag::seek(if self.own { OWN } else { self.seq })
    }
}

/// Makes cursors over everything that an iterator reads.
pub(in crate::lsm) trait Source: Send + Sync {
    /// Entries that range tombstones hide from `view` are omitted. Entries outside of `bounds` may be omitted.
    fn open(&self, view: &ReadView, bounds: &Bounds) -> Result<MergingIterator>;
}

/// The source for an iterator of a closed engine or a dropped keyspace.
struct FailedSource(Error);

impl Source for FailedSource {
    fn open(&self, _view: &ReadView, _bounds: &Bounds) -> Result<MergingIterator> {
        Err(self.0.clone())
    }
}

/// One end of a [`DbIterator`].
#[derive(Default)]
struct End {
    /// Made when first used.
    cursor: Option<Cursor>,
    /// True if the cursor was positioned and its current entry was not returned yet.
    pending: bool,
}

/// A double-ended iterator over entries in key order; see [`Engine::iter`](crate::lsm::Engine::iter).
///
/// [`seek`](DbIterator::seek) moves the front, [`seek_for_prev`](DbIterator::seek_for_prev) the back. A [`Cursor`]
/// moves freely and returns keys and values by reference, without a copy.
pub struct DbIterator {
    source: Box<dyn Source>,
    view: ReadView,
    bounds: Bounds,
    front: End,
    back: End,
    ended: bool,
    failed: bool,
}

impl DbIterator {
    pub(in crate::lsm) fn new(source: Box<dyn Source>, view: ReadView, bounds: Bounds) -> DbIterator {
        let front = End::default();
        let back = End::default();
        DbIterator { source, view, bounds, front, back, ended: false, failed: false }
    }

    /// Returns an iterator whose only item is `error`.
    pub(in crate::lsm) fn failed(error: Error, bounds: Bounds) -> DbIterator {
        DbIterator::new(
            Box::new(FailedSource(error)),
            ReadView::at(ReadPoint { seq: SeqNum(0), time: 0 }, Merger::default()),
            bounds,
        )
    }

    /// Keeps the scan from filling the block cache, so that an export or a migration does not evict hot data.
    ///
    /// Blocks that are already cached are still used. Call this before the first step or seek, because an end of the
    /// iterator that has already moved keeps caching.
    #[must_use]
    pub fn without_caching(mut self) -> DbIterator {
        self.view.fill_cache = false;
        self
    }

    /// Turns this iterator into a cursor over the same entries, which has no position until a seek.
    ///
    /// # Errors
    /// The engine was closed before the iterator was created.
    pub fn into_cursor(self) -> Result<Cursor> {
        self.open_cursor()
    }

    /// Scans forward and returns the `dead_max`th deleted key, or `None` if it finds `live_max` live keys or reaches
    /// the end first. The answer is an estimate, for callers that bound their work: it counts versions that this
    /// iterator does not see.
    #[cfg(feature = "command")]
    pub(crate) fn horizon(&self, mut live_max: usize, mut dead_max: usize) -> Result<Option<Vec<u8>>> {
        use crate::base::key::ValueKind;
        use crate::lsm::data::internal_iterator::InternalIterator;

        let mut entries = self.source.open(&self.view, &self.bounds)?;
        let mut key = Vec::new();
        entries.seek(&self.bounds.low, self.view.newest())?;
        while live_max > 0 && entries.valid() && self.bounds.contains_below_high(entries.key()) {
            key.clear();
            key.extend_from_slice(entries.key());
            match entries.tag().kind() {
                ValueKind::Delete if dead_max <= 1 => return Ok(Some(key)),
                ValueKind::Delete => dead_max -= 1,
                _ => live_max -= 1,
            }

            let mut versions = 0;
            while entries.valid() && entries.key() == key {
                versions += 1;
                match versions == cursor::SKIPS_MAX {
                    true => entries.seek(&key, Tag::new(SeqNum(0), ValueKind::Delete))?,
                    false => entries.next()?,
                }
            }
        }
        Ok(None)
    }

    /// Moves the front, so that `next` returns the first entry at or after `key` that the back has not passed.
    ///
    /// # Errors
    /// Corruption or an I/O error in a table, which ends the iteration.
    pub fn seek(&mut self, key: impl AsRef<[u8]>) -> Result<()> {
        self.seek_end(true, key.as_ref())
    }

    /// Moves the back, so that `next_back` returns the last entry at or before `key` that the front has not passed.
    ///
    /// # Errors
    /// As [`seek`](DbIterator::seek).
    pub fn seek_for_prev(&mut self, key: impl AsRef<[u8]>) -> Result<()> {
        self.seek_end(false, key.as_ref())
    }

    fn seek_end(&mut self, at_front: bool, key: &[u8]) -> Result<()> {
        let result = self.try_seek_end(at_front, key);
        self.ended = result.is_err();
        self.failed |= result.is_err();
        result
    }

    fn try_seek_end(&mut self, at_front: bool, key: &[u8]) -> Result<()> {
        let new = if self.end_mut(at_front).cursor.is_none() { Some(self.open_cursor()?) } else { None };
        let end = self.end_mut(at_front);
        let cursor = end.cursor.get_or_insert_with(|| new.expect("a missing cursor was opened above"));
        end.pending = true;
        if at_front { cursor.seek(key) } else { cursor.seek_for_prev(key) }
    }

    fn open_cursor(&self) -> Result<Cursor> {
        Ok(Cursor::new(self.source.open(&self.view, &self.bounds)?, self.view.clone(), self.bounds.clone()))
    }

    fn end_mut(&mut self, at_front: bool) -> &mut End {
        if at_front { &mut self.front } else { &mut self.back }
    }

    /// Advances one end, and returns what `read` takes from its entry.
    pub(crate) fn step<T>(&mut self, at_front: bool, read: impl FnOnce(&Cursor) -> Result<T>) -> Option<Result<T>> {
        if self.ended || self.failed {
            return None;
        }
        match self.try_step(at_front, read) {
            Ok(Some(entry)) => Some(Ok(entry)),
            Ok(None) => {
                self.ended = true;
                None
            }
            Err(error) => {
                self.failed = true;
                Some(Err(error))
            }
        }
    }

    fn try_step<T>(&mut self, at_front: bool, read: impl FnOnce(&Cursor) -> Result<T>) -> Result<Option<T>> {
        let (end, other) = if at_front { (&mut self.front, &self.back) } else { (&mut self.back, &self.front) };
        match &mut end.cursor {
            Some(_) if end.pending => {}
            Some(cursor) if at_front => cursor.next()?,
            Some(cursor) => cursor.prev()?,
            None => {
                let entries = self.source.open(&self.view, &self.bounds)?;
                // A scan without sources needs no cursor, unless a transaction has to record that the range was empty.
                if !entries.has_children() && self.view.recorder.is_none() {
                    return Ok(None);
                }

                let cursor = end.cursor.insert(Cursor::new(entries, self.view.clone(), self.bounds.clone()));
                if at_front { cursor.seek_to_first()? } else { cursor.seek_to_last()? }
            }
        }

        end.pending = false;
        let cursor = end.cursor.as_ref().expect("the cursor was opened above");
        if !cursor.valid() || other.is_past(cursor.key(), !at_front) {
            return Ok(None);
        }
        read(cursor).map(Some)
    }
}

impl End {
    /// Returns true if this end, the front or the back, has already passed `key`.
    fn is_past(&self, key: &[u8], at_front: bool) -> bool {
        let Some(cursor) = &self.cursor else { return false };
        if !cursor.valid() {
            return true;
        }
        match key.cmp(cursor.key()) {
            Ordering::Equal => !self.pending,
            Ordering::Less => at_front,
            Ordering::Greater => !at_front,
        }
    }
}

impl Iterator for DbIterator {
    type Item = Result<Entry>;

    fn next(&mut self) -> Option<Result<Entry>> {
        self.step(true, Entry::at)
    }
}

impl DoubleEndedIterator for DbIterator {
    fn next_back(&mut self) -> Option<Result<Entry>> {
        self.step(false, Entry::at)
    }
}

impl std::iter::FusedIterator for DbIterator {}

impl std::fmt::Debug for DbIterator {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DbIterator").field("seq", &self.view.seq).field("bounds", &self.bounds).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_bounds_end_after_the_prefix() {
        assert_eq!(Bounds::from_prefix(b"ab").high.as_deref(), Some(&b"ac"[..]));
        assert_eq!(Bounds::from_prefix(b"a\xff\xff").high.as_deref(), Some(&b"b"[..]));
        assert_eq!(Bounds::from_prefix(b"\xff").high, None);
        assert_eq!(Bounds::from_prefix(b""), Bounds::default());
    }

    #[test]
    fn inclusive_and_exclusive_ends_become_half_open() {
        let bounds = Bounds::from_range::<&[u8]>(&(Bound::Excluded(&b"a"[..]), Bound::Included(&b"b"[..])));
        assert_eq!(bounds, Bounds { low: b"a\0".to_vec(), high: Some(b"b\0".to_vec()) });
    }
}
