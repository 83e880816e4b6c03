//! The readers' view of a log as an ordered chain of segments: [`SegmentChain`], [`SegmentMeta`] and start positions.
//!
//! A cursor asks a [`SegmentChain`] which segment contains a position, then opens and reads it. [`LocalChain`] covers
//! the local segments of a log that is open for writing. The record store's chain prepends its archived segments, and
//! the read-only chain discovers segments by listing the directory.
//!
//! Called on any thread. Implementations hold a lock only during a search, never while frames are read.
//!
//! **Invariants**
//! - Segments are numbered consecutively, and each one except the last ends where the next begins.
//! - The visible end only grows, and truncated records stay truncated.
//!
//! **Tripped by** `aof_reader_past_durable`. **Checked by** `every_start_position_matches_the_model`.

use super::handle::Log;
use super::names::segment_name;
use super::notifier::Notifier;
use super::read::SegmentReader;
use super::segment::{SealedSegment, Segments};
use super::types::{Find, Lsn};
use crate::base::{Error, ErrorKind, Result};
use aidb_env::planted;
use std::sync::Arc;
use std::time::Duration;

/// Segment metadata that is available without opening the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentMeta {
    /// The segment number, starting at 1.
    pub number: u64,
    /// LSN of the first frame.
    pub base_lsn: Lsn,
    /// Where the next segment begins; `None` while this one is being written.
    pub end_lsn: Option<Lsn>,
    /// Expected ID of the first record.
    pub base_id: u64,
    /// Lower bound on the first frame's timestamp, in microseconds since 1970.
    pub base_ts: u64,
    /// The salt that identifies this generation of the file, or zeros if unknown.
    pub salt: [u8; 16],
}

/// The segment to search for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SegmentQuery {
    /// The oldest segment.
    First,
    /// The segment with this number.
    Number(u64),
    /// The last segment that begins at or before this position, else the oldest.
    Lsn(Lsn),
    /// The last segment whose base ID is at most this ID, or else the oldest.
    Id(u64),
    /// The last segment whose base timestamp is before this time (microseconds since 1970), or else the oldest.
    Time(u64),
}

impl SegmentQuery {
    /// Searches `count` segments, ordered oldest first, and returns the index of the match. `segment` maps an index to
    /// its metadata.
    pub fn index_in(self, count: usize, segment: impl Fn(usize) -> SegmentMeta) -> Option<usize> {
        let last_matching = |predicate: &dyn Fn(&SegmentMeta) -> bool| {
            let (mut low, mut high) = (0, count);
            while low < high {
                let middle = low + (high - low) / 2;
                if predicate(&segment(middle)) { low = middle + 1 } else { high = middle }
            }
            (count > 0).then(|| low.saturating_sub(1))
        };

        match self {
            SegmentQuery::First => (count > 0).then_some(0),
            SegmentQuery::Number(number) => {
                last_matching(&|segment| segment.number <= number).filter(|at| segment(*at).number == number)
            }
            SegmentQuery::Lsn(lsn) => last_matching(&|segment| segment.base_lsn <= lsn),
            SegmentQuery::Id(id) => last_matching(&|segment| segment.base_id <= id),
            SegmentQuery::Time(ts) => last_matching(&|segment| segment.base_ts < ts),
        }
    }
}

/// Controls which records a reader can see.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Visibility {
    /// Records that survive a power loss. A record that was read never disappears.
    #[default]
    Durable,
    /// Records written to the OS. They survive a process crash, but not necessarily a power loss.
    Written,
}

/// Where a log begins for its readers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogStart {
    /// Base LSN of the oldest retained segment.
    pub lsn: Lsn,
    /// The oldest retained record. Earlier records in the same segment are hidden.
    pub id: u64,
}

/// The result of waiting for more records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitOutcome {
    /// More records are visible.
    More,
    /// The log was closed and will not grow.
    Closed,
    /// The timeout expired.
    TimedOut,
}

/// The ordered segments of a log, local or archived.
pub trait SegmentChain: Send + Sync + 'static {
    /// Returns where the log begins.
    ///
    /// # Errors
    /// Fails if the chain needs to list a directory and cannot.
    fn first(&self) -> Result<LogStart>;

    /// Returns the end of the visible records, which is always a frame boundary.
    ///
    /// # Errors
    /// Same as [`first`](Self::first).
    fn visible(&self, visibility: Visibility) -> Result<Lsn>;

    /// Returns the segment that matches `at`, if any.
    ///
    /// # Errors
    /// Same as [`first`](Self::first).
    fn locate(&self, at: SegmentQuery) -> Result<Option<SegmentMeta>>;

    /// Opens a segment for reading. It stays readable while the reader is held, even if it is truncated.
    ///
    /// # Errors
    /// [`NotFound`](crate::ErrorKind::NotFound) if the segment was dropped, or any error from reading its header.
    fn open(&self, segment: &SegmentMeta) -> Result<Arc<SegmentReader>>;

    /// Returns a frame position in the active segment from which to scan for `at`. If this returns `None`, the caller
    /// scans from the start of the segment.
    fn hint(&self, _at: SegmentQuery) -> Option<Lsn> {
        None
    }

    /// Returns true if `reader`'s file still holds the same segment. Called after reading a bad frame, because another
    /// process may have recycled the file.
    ///
    /// # Errors
    /// Same as [`first`](Self::first).
    fn is_current(&self, _reader: &SegmentReader) -> Result<bool> {
        Ok(true)
    }

    /// Called after reading a bad frame at `lsn`. Fails if the cause is not corruption: the frame became visible before
    /// it was synced, and the log has since failed.
    ///
    /// # Errors
    /// The failure that poisoned the log.
    fn check_synced(&self, _lsn: Lsn) -> Result<()> {
        Ok(())
    }

    /// Returns true if another process writes the log. The writer may move or drop a segment between two listings, so
    /// an error should be reported only if it recurs on retry.
    fn is_foreign(&self) -> bool {
        false
    }

    /// Returns true if the log may still grow, false once it was closed.
    ///
    /// # Errors
    /// The failure that poisoned the log.
    fn is_open(&self) -> Result<bool>;

    /// Blocks until records after `seen` are visible, for at most `timeout`.
    ///
    /// # Errors
    /// Same as [`is_open`](Self::is_open).
    fn wait(&self, seen: Lsn, visibility: Visibility, timeout: Option<Duration>) -> Result<WaitOutcome>;

    /// Returns the notifier that wakes tasks waiting for more records, if the chain has one.
    fn watch(&self) -> Option<&Notifier> {
        None
    }
}

/// The local segments of a log that is being written.
pub struct LocalChain(pub Log);

impl SegmentChain for LocalChain {
    fn first(&self) -> Result<LogStart> {
        let first = self.0.locate(SegmentQuery::First);
        Ok(first.map_or(LogStart::default(), |segment| LogStart { lsn: segment.base_lsn, id: segment.base_id }))
    }

    fn visible(&self, visibility: Visibility) -> Result<Lsn> {
        planted!("aof_reader_past_durable" => return Ok(self.0.written()));
        Ok(match visibility {
            Visibility::Durable => self.0.durable(),
            Visibility::Written => self.0.written(),
        })
    }

    fn locate(&self, at: SegmentQuery) -> Result<Option<SegmentMeta>> {
        Ok(self.0.locate(at))
    }

    fn open(&self, segment: &SegmentMeta) -> Result<Arc<SegmentReader>> {
        self.0.open_segment(segment.number)
    }

    fn hint(&self, at: SegmentQuery) -> Option<Lsn> {
        match at {
            SegmentQuery::Id(id) => self.0.find(Find::Id(id)),
            SegmentQuery::Time(ts) => self.0.find(Find::Time(ts)),
            SegmentQuery::Lsn(lsn) => self.0.find(Find::Lsn(lsn)),
            SegmentQuery::First | SegmentQuery::Number(_) => None,
        }
    }

    fn check_synced(&self, lsn: Lsn) -> Result<()> {
        self.0.check_synced(lsn)
    }

    fn is_open(&self) -> Result<bool> {
        let Some(error) = self.0.poisoned() else { return Ok(!self.0.has_stopped()) };
        // Dropping the last handle poisons the log with `Closed`, which readers treat as a normal close.
        if *error.kind() == ErrorKind::Closed { Ok(false) } else { Err(error) }
    }

    fn wait(&self, seen: Lsn, visibility: Visibility, timeout: Option<Duration>) -> Result<WaitOutcome> {
        let log = &self.0;
        let has_more = || match visibility {
            Visibility::Durable => log.durable() > seen,
            Visibility::Written => log.written() > seen,
        };
        let done = log.watch().wait(log.env(), timeout, || has_more() || log.has_stopped());
        match done {
            false => Ok(WaitOutcome::TimedOut),
            // The last flush may have made records visible just before the close.
            true if has_more() => Ok(WaitOutcome::More),
            true => self.is_open().map(|is_open| if is_open { WaitOutcome::More } else { WaitOutcome::Closed }),
        }
    }

    fn watch(&self) -> Option<&Notifier> {
        Some(self.0.watch())
    }
}

impl SealedSegment {
    fn meta(&self) -> SegmentMeta {
        SegmentMeta {
            number: self.number,
            base_lsn: Lsn(self.base_lsn),
            end_lsn: Some(Lsn(self.end_lsn)),
            base_id: self.header.base_id,
            base_ts: self.header.base_ts,
            salt: self.header.salt,
        }
    }
}

impl Segments {
    /// Returns the segment that matches `at`, if any.
    pub(super) fn locate(&self, at: SegmentQuery) -> Option<SegmentMeta> {
        let closed = self.closed.len();
        // During a roll the last closed segment is still the active one.
        let is_new = |number: u64| self.closed.back().is_none_or(|last| last.number < number);
        let active = self.active.filter(|active| is_new(active.segment_no)).map(|active| SegmentMeta {
            number: active.segment_no,
            base_lsn: Lsn(active.base_lsn),
            end_lsn: None,
            base_id: active.base_id,
            base_ts: active.base_ts,
            salt: active.salt,
        });

        let segment = |index: usize| match (self.closed.get(index), active) {
            (Some(closed), _) => closed.meta(),
            (None, Some(active)) => active,
            (None, None) => unreachable!("the index is below the count"),
        };
        at.index_in(closed + usize::from(active.is_some()), segment).map(segment)
    }

    /// Opens segment `number` for reading, or returns the existing reader.
    ///
    /// The caller holds the segment lock, so the file cannot be dropped while it is being opened.
    pub(super) fn open_reader(&mut self, number: u64) -> Result<Arc<SegmentReader>> {
        let Some(segment) = self.locate(SegmentQuery::Number(number)) else {
            return Err(Error::not_found(format_args!("segment {number} of {} is gone", self.dir.display())));
        };
        let existing = self.readers.get(&number).and_then(std::sync::Weak::upgrade);
        let reader = match existing {
            Some(reader) => reader,
            None => {
                let opened =
                    SegmentReader::open_local(&self.env, &self.dir, number, segment.end_lsn, self.keys.as_ref());
                let reader = Arc::new(opened.map_err(|error| match error.kind() {
                    // The lock is held, so the segment cannot have been dropped.
                    ErrorKind::NotFound => Error::corruption(
                        &self.dir.join(segment_name(number)),
                        0,
                        "the segment is missing: it was removed externally",
                    ),
                    _ => error,
                })?);
                self.readers.retain(|_, reader| reader.strong_count() > 0);
                self.readers.insert(number, Arc::downgrade(&reader));
                reader
            }
        };
        if let Some(end) = segment.end_lsn {
            reader.seal(end);
        }
        Ok(reader)
    }

    /// Returns true if a dropped segment's file can be recycled, which requires that no reader has it open (rule R11 in
    /// `log`).
    pub(super) fn may_recycle(&mut self, number: u64) -> bool {
        let has_reader = self.readers.remove(&number).is_some_and(|reader| reader.strong_count() > 0);
        planted!("aof_recycle_under_reader" => return true);
        !has_reader
    }
}
