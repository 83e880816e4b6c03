//! [`DbIterator`]: the public iterator, which yields keys in order with their values as of one sequence number.
//!
//! Owned by one thread at a time. It remains usable after the engine is closed, because it holds the memtables and
//! tables that it reads. It does no I/O before the first step.
//!
//! - An entry is returned once, from the front or from the back. Deleted and hidden entries are never returned.
//! - After an error the iterator stays ended, in both directions.
//!
//! Each end opens its [`Cursor`] lazily, so a scan in one direction only pays for one cursor.
//!
//! The merging iterator already skips range-deleted entries (see `ranges`).
//!
//! A transaction's iterator also merges in its uncommitted writes, which have the sequence number `TXN_SEQ`, and reports
//! the key ranges it reads to a `ReadObserver`.

pub mod bounds;
mod cursor;
mod keys;
mod narrow;

pub(crate) use bounds::Bounds;
pub use cursor::Cursor;
pub use keys::KeyIterator;
pub(crate) use narrow::OwnedRange;

use super::skip_ranges::SkipRangeReader;
use crate::base::key::{SeqNum, Tag};
use crate::base::{Error, Result};
use crate::lsm::config::knobs;
use crate::lsm::config::merge::Merger;
use crate::lsm::data::internal_iterator::MergingIterator;
use crate::lsm::data::ranges::Edge;
use crate::lsm::data::ttl::ReadPoint;
use crate::lsm::reads::value::Value;
use std::cmp::Ordering;
use std::ops::Range;
use std::sync::Arc;

/// Sequence number reserved for a transaction's uncommitted writes. It is never assigned to a commit.
pub(in crate::lsm) const TXN_SEQ: SeqNum = SeqNum::MAX;

/// A key-value pair.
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

/// Records the key ranges that a cursor has read.
pub(in crate::lsm) trait ReadObserver: Send + Sync {
    /// Records that the cursor has read every key from `low` to `edge`. An error here fails the cursor.
    fn record_range(&self, low: &[u8], edge: Edge<'_>) -> Result<()>;
}

/// Determines which entries an iterator sees, and how it reads them.
#[derive(Clone)]
pub(in crate::lsm) struct ReadView {
    pub(in crate::lsm) seq: SeqNum,
    /// Values that expire by this time are hidden.
    pub(in crate::lsm) time: u64,
    /// Whether the source includes a transaction's uncommitted writes, at sequence number [`TXN_SEQ`].
    pub(in crate::lsm) own: bool,
    pub(in crate::lsm) recorder: Option<Arc<dyn ReadObserver>>,
    pub(in crate::lsm) merger: Merger,
    /// Key ranges that earlier scans found to be empty.
    pub(in crate::lsm) skip_ranges: Option<SkipRangeReader>,
    /// Whether to cache blocks and blobs that are read from disk.
    pub(in crate::lsm) fill_cache: bool,
    /// Whether the caller only reads keys, in which case the merge operator is not called.
    pub(in crate::lsm) keys_only: bool,
}

impl ReadView {
    pub(in crate::lsm) fn at(ReadPoint { seq, time }: ReadPoint, merger: Merger) -> ReadView {
        ReadView {
            seq,
            time,
            own: false,
            recorder: None,
            merger,
            skip_ranges: None,
            fill_cache: true,
            keys_only: false,
        }
    }

    #[inline]
    fn is_visible(&self, tag: Tag) -> bool {
        tag.seq() <= self.seq || (self.own && tag.seq() == TXN_SEQ)
    }

    /// Returns the tag that sorts before every visible version of a key.
    fn newest(&self) -> Tag {
        Tag::seek(if self.own { TXN_SEQ } else { self.seq })
    }
}

/// The data behind an iterator.
pub(in crate::lsm) trait Source: Send + Sync {
    /// Opens a merging iterator that skips entries that are range-deleted in `view`. It may also skip entries outside
    /// `bounds`.
    fn open(&self, view: &ReadView, bounds: &Bounds) -> Result<MergingIterator>;
}

/// A source that always fails, used when the engine is closed or the keyspace has been dropped.
struct FailedSource(Error);

impl Source for FailedSource {
    fn open(&self, _view: &ReadView, _bounds: &Bounds) -> Result<MergingIterator> {
        Err(self.0.clone())
    }
}

/// One end of a [`DbIterator`].
#[derive(Default)]
struct End {
    /// Opened on first use.
    cursor: Option<Cursor>,
    /// Whether a seek left the cursor on an entry that has not been returned yet.
    pending: bool,
}

/// A double-ended iterator over entries in key order; see [`DB::iter`](crate::lsm::DB::iter).
///
/// [`seek`](DbIterator::seek) repositions the front, and [`seek_for_prev`](DbIterator::seek_for_prev) repositions the
/// back. Use a [`Cursor`] to change direction freely or to borrow keys and values instead of copying them.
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
    pub(crate) fn failed(error: Error, bounds: Bounds) -> DbIterator {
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

    /// Also shows the expired values that are still stored, unless the keyspace has merges, whose results would change.
    pub(crate) fn including_expired(mut self) -> DbIterator {
        if self.view.merger.name.is_none() {
            self.view.time = 0;
            self.view.skip_ranges = None;
        }
        self
    }

    /// Converts this iterator into a cursor over the same entries. The cursor is invalid until the first seek.
    ///
    /// # Errors
    /// The engine was closed before the iterator was created.
    #[inline]
    pub fn into_cursor(self) -> Result<Cursor> {
        self.open_cursor()
    }

    /// Finds where a forward scan should stop to avoid stepping over too many tombstones.
    ///
    /// Returns the key at which `dead_max` tombstones have been seen, or `None` if `live_max` live keys or the end of
    /// the range come first. This is only an estimate, because it also counts versions that are invisible to the
    /// iterator.
    #[doc(hidden)]
    pub fn horizon(&self, mut live_max: usize, mut dead_max: usize) -> Result<Option<Vec<u8>>> {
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
                match versions == knobs::SKIPS_MAX.get() {
                    true => entries.seek(&key, Tag::new(SeqNum(0), ValueKind::Delete))?,
                    false => entries.next()?,
                }
            }
        }
        Ok(None)
    }

    /// Returns the values of the entries that the front or the back will reach after `steps` more steps, where 0 is the
    /// next one. Stops at an error, and returns nothing before that end has moved.
    ///
    /// This uses a separate cursor, so the entries do not count as read by a transaction.
    pub(crate) fn upcoming_values(&self, at_front: bool, steps: Range<usize>) -> Vec<Value> {
        let mut values = Vec::with_capacity(steps.len());
        let mut collect = |current: &[u8]| -> Result<()> {
            let view = ReadView { recorder: None, ..self.view.clone() };
            let mut scout = Cursor::new(self.source.open(&view, &self.bounds)?, view, self.bounds.clone());
            if at_front {
                scout.seek(current)?
            } else {
                scout.seek_for_prev(current)?
            }

            for step in 0..steps.end {
                if at_front {
                    scout.next()?
                } else {
                    scout.prev()?
                }
                if !scout.valid() {
                    break;
                }
                if step >= steps.start {
                    values.push(scout.value_owned()?);
                }
            }
            Ok(())
        };

        let end = if at_front { &self.front } else { &self.back };
        if let Some(cursor) = end.cursor.as_ref().filter(|cursor| cursor.valid()) {
            // The iterator reports the error when it gets there.
            let _ = collect(cursor.key());
        }
        values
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
    /// Same as [`seek`](DbIterator::seek).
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

    /// Advances the front or the back, and calls `read` on the entry that it reaches.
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
                // With nothing to read, a cursor is only needed if a transaction must record that the range was empty.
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
    /// Returns true if this end has already moved past `key`. `at_front` says which end it is.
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
    use std::ops::Bound;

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
