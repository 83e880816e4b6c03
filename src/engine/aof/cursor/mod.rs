//! Reading a log in order: [`Cursor`] starts at any record, crosses segments up to the visible end, and can follow the
//! log as it grows.
//!
//! A cursor belongs to one thread or task at a time, and any number can run concurrently with each other and the
//! writer. Each keeps one segment open and buffers 256 KiB of it, or one frame if that is larger. It uses reads rather
//! than mmap, because mapping a page costs as much as copying it.
//!
//! ```text
//! Seek(from) -> locate a segment -> its index -> frames -> records -> end of the segment -> the next one -> ...
//!                                                  `-> end of what is visible -> none, or wait and go on
//! ```
//!
//! **Invariants**
//! - Records come in the order of their ids, each once, and a gap is an error.
//! - Bytes beyond the visible end are never read (rule R8 in `log`).
//! - A frame's records are returned only if its checksums are good.
//! - After an error a cursor yields nothing until [`seek`](Cursor::seek) is called.
//!
//! **Tripped by** `aof_reader_past_durable` and `aof_no_crc`. **Checked by** `every_start_position_matches_the_model`
//! and `corruption_is_reported_and_ends_the_cursor`.

mod record;
mod seek;
mod stream;
#[cfg(test)]
mod tests;

pub use record::{Record, RecordRef};
pub use stream::CursorStream;

use super::reader_pool::CursorPermit;
use crate::base::coding::Decoder;
use crate::base::{Error, Result};
use crate::log::chain::{SegmentChain, SegmentMeta, SegmentQuery, Visibility, WaitOutcome};
use crate::log::error::LogError;
use crate::log::format::{FrameKind, position_in};
use crate::log::read::{ReadAt, SegmentReader};
use crate::log::scan::FrameReader;
use crate::log::types::Lsn;
use seek::SeekTarget;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of consecutive retries when a segment is moved or dropped during a read.
const RETRIES_MAX: u32 = 3;

/// Where a cursor starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CursorStart {
    /// The oldest retained record.
    First,
    /// The record with this ID. Reading fails if it has been truncated. If it does not exist yet, a following cursor
    /// waits for it.
    Id(u64),
    /// The first frame that begins at or after this position. A truncated position is an error.
    Lsn(Lsn),
    /// The first record at or after this time, in microseconds since 1970.
    Time(u64),
    /// This many records before the visible end, or the oldest one if there are fewer.
    TailMinus(u64),
}

/// A cursor's stop condition. If several are set, it stops at the first one reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Until {
    /// Before the record with this ID.
    Id(u64),
    /// Before the first record at or after this time, in microseconds since 1970.
    Time(u64),
    /// After this many records.
    Count(u64),
    /// Before the record that would bring the total size above this many bytes.
    Bytes(u64),
}

/// A cursor's stop conditions, and the records and bytes returned so far.
#[derive(Clone, Copy, Debug)]
struct StopConditions {
    id: u64,
    ts: u64,
    count: u64,
    bytes: u64,
    returned: u64,
    returned_bytes: u64,
}

impl Default for StopConditions {
    fn default() -> StopConditions {
        StopConditions { id: u64::MAX, ts: u64::MAX, count: u64::MAX, bytes: u64::MAX, returned: 0, returned_bytes: 0 }
    }
}

impl StopConditions {
    /// Returns an ID below which no stop condition can trigger, for a frame whose records begin at `id` and total at
    /// most `bytes`.
    fn fast_path_end(&self, id: u64, ts: u64, bytes: usize) -> u64 {
        if self.reached_at(id, ts) || self.returned_bytes.saturating_add(bytes as u64) > self.bytes {
            return id;
        }
        self.id.min(id.saturating_add(self.count - self.returned))
    }

    fn reached_at(&self, id: u64, ts: u64) -> bool {
        self.returned >= self.count || id >= self.id || (ts >= self.ts && self.ts != u64::MAX)
    }
}

/// The frame whose records are being returned.
#[derive(Clone, Copy, Debug, Default)]
struct Batch {
    /// Offset of the next record in the payload.
    at: usize,
    left: u16,
    id: u64,
    /// Records below this ID take the fast path, because they neither end the frame nor trigger a stop condition.
    fast_path_end: u64,
    lsn: u64,
    ts: u64,
    tag: u32,
}

/// The frames of a segment.
type Frames = FrameReader<Arc<SegmentReader>>;

/// The state of a cursor.
#[expect(clippy::large_enum_variant, reason = "a cursor is nearly always in a segment")]
enum CursorState {
    /// The start position has not been resolved yet.
    Seek(CursorStart),
    /// Reading frames from a segment.
    In(Frames),
    /// An error occurred, so the cursor yields nothing until the next seek.
    Failed,
}

/// The outcome of advancing a cursor.
enum Next {
    /// A record, at this range of the payload.
    Record(Range<usize>),
    /// No further record is visible.
    Nothing(Lsn),
    /// A stop condition was reached.
    Ended,
}

/// Reads records in ID order across segments, optionally tailing the log as it grows.
///
/// Without [`follow`](Self::follow) it returns `None` at the visible end. A later call continues from there.
///
/// # Durability
/// By default all returned records survive a power loss.
pub struct Cursor {
    chain: Arc<dyn SegmentChain>,
    state: CursorState,
    wanted: SeekTarget,
    batch: Batch,
    /// The next record's ID, once the cursor has found a record.
    next_id: Option<u64>,
    stop: StopConditions,
    visibility: Visibility,
    follow: bool,
    _permit: Option<CursorPermit>,
}

impl Cursor {
    /// Returns a cursor over `chain`. It seeks to `from` when the first record is requested.
    pub fn new(chain: Arc<dyn SegmentChain>, from: CursorStart) -> Cursor {
        Cursor {
            chain,
            state: CursorState::Seek(from),
            wanted: SeekTarget::default(),
            batch: Batch::default(),
            next_id: None,
            stop: StopConditions::default(),
            visibility: Visibility::default(),
            follow: false,
            _permit: None,
        }
    }

    pub(super) fn with_permit(self, permit: CursorPermit) -> Cursor {
        Cursor { _permit: Some(permit), ..self }
    }

    /// Adds the stop condition `until`.
    pub fn until(mut self, until: Until) -> Cursor {
        match until {
            Until::Id(id) => self.stop.id = self.stop.id.min(id),
            Until::Time(ts) => self.stop.ts = self.stop.ts.min(ts),
            Until::Count(count) => self.stop.count = self.stop.count.min(count),
            Until::Bytes(bytes) => self.stop.bytes = self.stop.bytes.min(bytes),
        }
        self.batch.fast_path_end = 0;
        self
    }

    /// Sets whether to block at the visible end until more records are visible. Default false.
    ///
    /// A following cursor ends when the log is closed, and fails when the log is poisoned.
    pub fn follow(mut self, follow: bool) -> Cursor {
        self.follow = follow;
        self
    }

    /// Sets which records are visible. Default [`Visibility::Durable`].
    pub fn visibility(mut self, visibility: Visibility) -> Cursor {
        self.visibility = visibility;
        self
    }

    /// Restarts at `from`. Stop conditions are kept, but their record and byte counts are reset.
    pub fn seek(&mut self, from: CursorStart) {
        self.state = CursorState::Seek(from);
        self.wanted = SeekTarget::default();
        self.batch = Batch::default();
        self.next_id = None;
        self.stop.returned = 0;
        self.stop.returned_bytes = 0;
    }

    /// Returns the next record, borrowed until the next call, without allocation or copy.
    ///
    /// # Errors
    /// [`LogError::Truncated`] if the record was truncated, [`Corruption`](crate::ErrorKind::Corruption) with the file
    /// and offset, or a read error. A following cursor also returns the failure that poisoned the log.
    #[inline]
    pub fn next_ref(&mut self) -> Option<Result<RecordRef<'_>>> {
        if let Some(record) = self.buffered_record() {
            return Some(Ok(self.consume(record)));
        }
        self.next_slow()
    }

    /// The slow path of [`next_ref`](Self::next_ref), which handles frame boundaries and stop conditions.
    #[inline(never)]
    fn next_slow(&mut self) -> Option<Result<RecordRef<'_>>> {
        loop {
            match self.prepare() {
                Ok(Next::Record(record)) => return Some(Ok(self.consume(record))),
                Ok(Next::Ended) => return None,
                Ok(Next::Nothing(_)) if !self.follow => return None,
                Ok(Next::Nothing(seen)) => match self.chain.wait(seen, self.visibility, None) {
                    Ok(WaitOutcome::More | WaitOutcome::TimedOut) => {}
                    Ok(WaitOutcome::Closed) => return None,
                    Err(error) => return Some(Err(self.failed(error))),
                },
                Err(error) => return Some(Err(error)),
            }
        }
    }

    /// Like [`next_ref`](Self::next_ref), but waits up to `timeout` for a record even if the cursor is not following.
    /// Returns `None` on timeout.
    ///
    /// # Errors
    /// Same as [`next_ref`](Self::next_ref).
    #[inline(never)]
    pub fn next_within(&mut self, timeout: Duration) -> Option<Result<RecordRef<'_>>> {
        loop {
            match self.prepare() {
                Ok(Next::Record(record)) => return Some(Ok(self.consume(record))),
                Ok(Next::Ended) => return None,
                Ok(Next::Nothing(seen)) => match self.chain.wait(seen, self.visibility, Some(timeout)) {
                    Ok(WaitOutcome::More) => {}
                    Ok(WaitOutcome::Closed | WaitOutcome::TimedOut) => return None,
                    Err(error) => return Some(Err(self.failed(error))),
                },
                Err(error) => return Some(Err(error)),
            }
        }
    }

    /// Returns the cursor as a stream of records. A following stream waits without blocking the thread.
    pub fn into_stream(self) -> CursorStream {
        CursorStream::new(self)
    }

    /// Returns the ID of the next record, once the cursor has found a record.
    pub fn next_id(&self) -> Option<u64> {
        self.next_id
    }

    /// The fast path, which returns the next record's payload range if no I/O or stop check is needed.
    #[inline]
    fn buffered_record(&self) -> Option<Range<usize>> {
        let CursorState::In(frames) = &self.state else { return None };
        if self.batch.id >= self.batch.fast_path_end {
            return None;
        }
        let mut decoder = Decoder::new(frames.payload().get(self.batch.at..)?);
        let len = decoder.slice()?.len();
        let end = self.batch.at + decoder.position();
        Some(end - len..end)
    }

    /// Finds the next record.
    fn prepare(&mut self) -> Result<Next> {
        for _ in 0..RETRIES_MAX {
            match self.prepare_unfused() {
                Err(error) if self.should_retry(&error) => {}
                prepared => return prepared.map_err(|error| self.failed(error)),
            }
        }
        self.prepare_unfused().map_err(|error| self.failed(error))
    }

    /// Returns true if retrying after `error` may succeed. A relative start, such as the first record, can be resolved
    /// again after a truncation.
    ///
    /// The file may also be gone without any record being missing, if the segment was archived or only records before
    /// the next one were truncated. A writer in another process may drop the segment during a seek. Real corruption
    /// will recur on retry.
    fn should_retry(&mut self, error: &Error) -> bool {
        let truncated = LogError::of(error);
        if matches!(
            self.state,
            CursorState::Seek(CursorStart::First | CursorStart::Time(_) | CursorStart::TailMinus(_))
        ) && matches!(truncated, Some(LogError::Truncated { .. }))
        {
            return true;
        }

        if self.chain.is_foreign() && error.is_corruption() && matches!(self.state, CursorState::Seek(_)) {
            return true;
        }
        let Some(LogError::Truncated { id, .. }) = truncated else { return false };

        // The dropped segment may precede the target position or time, so seek again to find out whether the target
        // itself was truncated.
        if let Some(start) = self.wanted.unreached() {
            self.seek(start);
            return true;
        }
        let Some(next) = self.next_id.or(self.wanted.exact.then_some(self.wanted.id)) else { return false };
        let is_kept = || {
            self.chain.visible(self.visibility)?;
            Ok::<_, Error>(self.chain.first()?.id <= next)
        };
        if *id != next || !is_kept().unwrap_or(false) {
            return false;
        }

        self.state = CursorState::Seek(CursorStart::Id(next));
        self.batch = Batch::default();
        self.next_id = None;
        true
    }

    /// Marks the cursor as failed and returns `error`.
    fn failed(&mut self, error: Error) -> Error {
        self.state = CursorState::Failed;
        self.batch = Batch::default();
        error
    }

    fn prepare_unfused(&mut self) -> Result<Next> {
        while self.batch.left == 0 {
            if self.stop.returned >= self.stop.count {
                return Ok(Next::Ended);
            }
            match &mut self.state {
                CursorState::Failed => return Ok(Next::Ended),
                CursorState::Seek(from) => {
                    let from = *from;
                    if let Some(nothing) = self.find(from)? {
                        return Ok(nothing);
                    }
                }
                CursorState::In(frames) => {
                    let lsn = frames.lsn();
                    match frames.advance() {
                        Err(error) => return Err(self.map_truncated(error)),
                        Ok(Some(Ok(header))) if header.kind == FrameKind::Data => self.enter(lsn, &header)?,
                        Ok(Some(Ok(_))) => {}
                        Ok(Some(Err(fault))) => {
                            if !self.continued_elsewhere(lsn)? {
                                let CursorState::In(frames) = &self.state else { unreachable!("seen above") };
                                return Err(self.map_truncated(self.bad_frame(frames, fault)));
                            }
                            if let Some(nothing) = self.advance_segment()? {
                                return Ok(nothing);
                            }
                        }
                        Ok(None) => {
                            if let Some(nothing) = self.advance_segment()? {
                                return Ok(nothing);
                            }
                        }
                    }
                }
            }
        }
        self.decode()
    }

    /// Decodes the next record in the current frame.
    fn decode(&self) -> Result<Next> {
        let CursorState::In(frames) = &self.state else { unreachable!("a cursor with a record has an open segment") };
        let batch = &self.batch;
        if self.stop.reached_at(batch.id, batch.ts) {
            return Ok(Next::Ended);
        }

        let mut decoder = Decoder::new(frames.payload().get(batch.at..).unwrap_or_default());
        let bytes = match decoder.slice() {
            // The last record must end exactly at the end of the payload.
            Some(bytes) if batch.left > 1 || decoder.is_empty() => bytes,
            _ => return Err(frames.damage(batch.lsn, "the frame's records do not match its record count")),
        };
        if self.stop.returned_bytes.saturating_add(bytes.len() as u64) > self.stop.bytes {
            return Ok(Next::Ended);
        }
        let end = batch.at + decoder.position();
        Ok(Next::Record(end - bytes.len()..end))
    }

    /// Advances past the record at payload range `record` and returns it.
    #[inline(always)]
    fn consume(&mut self, record: Range<usize>) -> RecordRef<'_> {
        let CursorState::In(frames) = &self.state else { unreachable!("a cursor with a record has an open segment") };
        let batch = self.batch;
        assert!(batch.left > 0 && record.start > batch.at, "a record must be returned only once");
        let bytes = &frames.payload()[record.clone()];
        let lsn = Lsn(position_in(batch.lsn, batch.at));
        self.batch.at = record.end;
        self.batch.left -= 1;
        self.batch.id += 1;
        self.next_id = Some(self.batch.id);
        self.stop.returned += 1;
        self.stop.returned_bytes += bytes.len() as u64;
        RecordRef { id: batch.id, lsn, ts: batch.ts, tag: batch.tag, bytes }
    }
}

impl Iterator for Cursor {
    type Item = Result<Record>;

    fn next(&mut self) -> Option<Result<Record>> {
        Some(self.next_ref()?.map(|record| record.to_record()))
    }
}

impl std::fmt::Debug for Cursor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let at: &dyn std::fmt::Debug = match &self.state {
            CursorState::Seek(from) => from,
            CursorState::In(frames) => frames.source(),
            CursorState::Failed => &"failed",
        };
        f.debug_struct("Cursor").field("at", at).field("next_id", &self.next_id).finish_non_exhaustive()
    }
}

/// Reads record `id` from `chain`.
///
/// # Errors
/// [`LogError::Truncated`], [`LogError::NotYet`], or as [`Cursor::next_ref`].
pub(super) fn read_one(chain: &Arc<dyn SegmentChain>, id: u64) -> Result<Record> {
    let mut cursor = Cursor::new(chain.clone(), CursorStart::Id(id));
    match cursor.next_ref() {
        Some(record) => record.map(|record| record.to_record()),
        None => Err(LogError::NotYet { id, next: cursor.visible_next_id()? }.into()),
    }
}
