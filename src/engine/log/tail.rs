//! Reads the log tail frame by frame, using [`LogTail`] for a log open in this process or `ReadOnlyChain::replay` for
//! another process's log.
//!
//! Checkpoints and backups use this, on any thread, to copy the log from a given position while writes continue.
//!
//! **Invariants**
//! - A tail opens its segments when it is created, so truncation does not affect it (rule R11 in `log`).
//! - A tail ends at the last frame that had been written to the OS when it was created.
//!
//! **Checked by** `checkpoints_during_writes_hold_a_prefix` and `backups_during_writes_hold_a_prefix`.

use super::chain::{SegmentChain, SegmentMeta, SegmentQuery, Visibility};
use super::format::FrameHeader;
use super::handle::Log;
use super::read::{ReadAt, SegmentReader};
use super::types::{Frame, Lsn};
use super::view::ReadOnlyChain;
use crate::base::{Error, Result};
use std::ops::Range;
use std::sync::Arc;

/// The frames from a given position onward, pinned so that they stay readable.
pub struct LogTail {
    log: Log,
    from: Lsn,
    end: Lsn,
    /// Oldest first.
    segments: Vec<Arc<SegmentReader>>,
}

impl Log {
    /// Returns the frames starting at `from` that have been written to the OS; see [`write_out`](Log::write_out).
    ///
    /// # Errors
    /// [`NotFound`](crate::ErrorKind::NotFound) if any of them were dropped, or an error from finishing a roll or
    /// reading a segment header.
    pub fn tail(&self, from: Lsn) -> Result<LogTail> {
        // Frames written during a roll must be visible as well.
        self.finish_roll()?;
        let end = self.written();
        let mut segments: Vec<Arc<SegmentReader>> = Vec::new();
        let mut next = self.locate(SegmentQuery::Lsn(from));
        while let Some(segment) = next.filter(|segment| segments.is_empty() || segment.base_lsn < end) {
            if segments.is_empty() && segment.base_lsn > from {
                let begin = segment.base_lsn;
                return Err(Error::not_found(format_args!("the log begins at {begin}, but is needed from {from}")));
            }
            segments.push(self.open_segment(segment.number)?);
            next = self.locate(SegmentQuery::Number(segment.number + 1));
        }
        Ok(LogTail { log: self.clone(), from, end, segments })
    }
}

impl LogTail {
    /// Passes each user frame to `replay`, oldest first.
    ///
    /// # Errors
    /// [`Corruption`](crate::ErrorKind::Corruption) with the file and offset of a bad frame, or the failure that
    /// poisoned the log if it may have lost that frame. I/O and `replay` errors are propagated.
    pub fn replay(&self, replay: &mut dyn FnMut(Frame<'_>) -> Result<()>) -> Result<()> {
        for (at, reader) in self.segments.iter().enumerate() {
            let base = reader.header().base_lsn;
            let limit = self.segments.get(at + 1).map_or(self.end.0, |next| next.header().base_lsn);
            let mut frames = reader.frames(base, limit.max(base));
            loop {
                let lsn = frames.lsn();
                let header = match frames.advance()? {
                    Some(Ok(header)) => header,
                    Some(Err(fault)) => {
                        self.log.check_synced(Lsn(lsn))?;
                        return Err(Error::corruption(reader.name(), frames.offset(lsn), fault));
                    }
                    None => break,
                };
                if header.kind.is_callers() && frames.lsn() > self.from.0 {
                    replay(header.frame(lsn..frames.lsn(), frames.payload()))?;
                }
            }
        }
        Ok(())
    }
}

impl FrameHeader {
    /// Builds the public [`Frame`] for this header, whose frame occupies `range`.
    fn frame<'a>(&self, range: Range<u64>, payload: &'a [u8]) -> Frame<'a> {
        Frame {
            lsn: Lsn(range.start),
            end: Lsn(range.end),
            kind: self.kind,
            count: self.count,
            first_id: self.first_id,
            tag: self.tag,
            ts: self.ts,
            payload,
        }
    }
}

impl ReadOnlyChain {
    /// Passes each user frame that ends after `from` to `replay`, oldest first, and returns the end of the last valid
    /// frame.
    ///
    /// The replay covers at least the frames written to the OS before the call. These survive a writer crash, but a
    /// power loss may drop the most recent ones. Frames still buffered by the writer are not visible.
    ///
    /// # Errors
    /// [`NotFound`](crate::ErrorKind::NotFound) if frames at or after `from` were dropped, before or during the call,
    /// or moved to the next segment. Frames already passed to `replay` are valid, and a retry will see the new state.
    /// [`Corruption`](crate::ErrorKind::Corruption) gives the file and offset of a bad frame before the last segment.
    /// I/O and `replay` errors are propagated.
    pub fn replay(&self, from: Lsn, replay: &mut dyn FnMut(Frame<'_>) -> Result<()>) -> Result<Lsn> {
        self.replay_segments(&self.list_segments()?, from, Lsn(0), replay)
    }

    /// Resumes a [`replay`](Self::replay) that stopped at `end`, without rereading earlier frames.
    ///
    /// # Errors
    /// Same as [`replay`](Self::replay). Also returns [`NotFound`](crate::ErrorKind::NotFound) if the writer has
    /// reopened the log, because recovery may have discarded frames.
    pub(crate) fn replay_after(&self, end: Lsn, replay: &mut dyn FnMut(Frame<'_>) -> Result<()>) -> Result<Lsn> {
        let before = self.log_id_and_epoch();
        let metas = self.list_segments()?;
        if self.log_id_and_epoch() != before {
            return Err(Error::not_found(format_args!("the log in {} was reopened", self.dir().display())));
        }
        self.replay_segments(&metas, end, end, replay)
    }

    /// Replays the frames that end after `from`. Reading starts no earlier than `first`, which must be a frame
    /// boundary.
    fn replay_segments(
        &self,
        metas: &[SegmentMeta],
        from: Lsn,
        first: Lsn,
        replay: &mut dyn FnMut(Frame<'_>) -> Result<()>,
    ) -> Result<Lsn> {
        if let Some(first) = metas.first().filter(|first| first.base_lsn > from) {
            let dir = self.dir().display();
            let first = first.base_lsn;
            return Err(Error::not_found(format_args!(
                "the log in {dir} begins at {first}, but is needed from {from}"
            )));
        }

        let written = self.seen_to(Visibility::Written);
        let mut end = Lsn(0);
        for segment in metas.iter().filter(|segment| segment.end_lsn.is_none_or(|end| end > from)) {
            end = self.replay_segment(segment, from, first, replay)?;
        }

        if end < written {
            let dir = self.dir().display();
            return Err(Error::not_found(format_args!("the log in {dir} continued in another segment from {end}")));
        }
        Ok(end)
    }

    fn replay_segment(
        &self,
        segment: &SegmentMeta,
        from: Lsn,
        first: Lsn,
        replay: &mut dyn FnMut(Frame<'_>) -> Result<()>,
    ) -> Result<Lsn> {
        let reader = self.open(segment)?;
        let replaced_error = || Error::not_found(format_args!("{} was replaced", reader.name().display()));
        let mut frames =
            reader.frames(segment.base_lsn.max(first).0, segment.end_lsn.map_or(u64::MAX / 2, |end| end.0));
        if first > segment.base_lsn {
            frames = frames.probing();
        }

        loop {
            let lsn = frames.lsn();
            let header = match frames.advance()? {
                Some(Ok(header)) => header,
                // Either the end of the written data or corruption. `check_tail` can tell which.
                Some(Err(_)) if segment.end_lsn.is_none() => break,
                Some(Err(_)) if !self.is_current(&reader)? => return Err(replaced_error()),
                Some(Err(fault)) => return Err(Error::corruption(reader.name(), frames.offset(lsn), fault)),
                None => break,
            };
            if header.kind.is_callers() && frames.lsn() > from.0 {
                replay(header.frame(lsn..frames.lsn(), frames.payload()))?;
            }
        }

        // A recycled file can look like an early end of the log, so check that this is still the same segment.
        if self.is_current(&reader)? { Ok(Lsn(frames.lsn())) } else { Err(replaced_error()) }
    }
}
