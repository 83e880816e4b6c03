//! How a cursor finds its first frame and moves from segment to segment.
//!
//! Part of [`Cursor`]. A seek asks the chain (the log's ordered list of segments) for the segment, and the segment's
//! index for a frame at or before the target. [`SeekTarget`] then skips the records before the target.

use super::*;
use crate::log::format::{Fault, FrameHeader, position_in};

/// Lower bounds for the first record to return. Anything earlier is skipped.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SeekTarget {
    pub(super) id: u64,
    ts: u64,
    lsn: u64,
    /// Whether the first result must be `id`.
    pub(super) exact: bool,
}

impl SeekTarget {
    /// Returns the target position or time if the cursor has not reached it yet.
    pub(super) fn unreached(&self) -> Option<CursorStart> {
        let position = (self.lsn > 0).then_some(CursorStart::Lsn(Lsn(self.lsn)));
        position.or((self.ts > 0).then_some(CursorStart::Time(self.ts)))
    }
}

/// Maximum number of attempts when a seek races with truncation.
const SEEK_ATTEMPTS_MAX: u32 = 20;

/// The result of resolving a start position.
enum SeekOutcome {
    /// Start scanning in this segment.
    In(SegmentMeta, SegmentQuery),
    /// No record after this position is visible.
    Nothing(Lsn),
    /// The segment was dropped during the seek, which must be retried.
    Moved,
}

impl Cursor {
    /// Seeks to `from`. Returns `None` once the cursor is positioned, or `Next::Nothing` if nothing is visible yet.
    pub(super) fn find(&mut self, from: CursorStart) -> Result<Option<Next>> {
        for _ in 0..SEEK_ATTEMPTS_MAX {
            match self.resolve_start(from)? {
                SeekOutcome::Nothing(visible) => return Ok(Some(Next::Nothing(visible))),
                SeekOutcome::In(segment, inner) => return self.open_at(&segment, inner).map(|()| None),
                SeekOutcome::Moved => {}
            }
        }
        Err(self.truncated_error())
    }

    fn resolve_start(&mut self, from: CursorStart) -> Result<SeekOutcome> {
        let visible = self.chain.visible(self.visibility)?;
        let first = self.chain.first()?;
        let (at, wanted) = match from {
            CursorStart::First => {
                (SegmentQuery::Id(first.id), SeekTarget { id: first.id, exact: true, ..SeekTarget::default() })
            }
            CursorStart::Id(id) if id < first.id => return Err(LogError::Truncated { id, first: first.id }.into()),
            CursorStart::Id(id) => (SegmentQuery::Id(id), SeekTarget { id, exact: true, ..SeekTarget::default() }),
            CursorStart::Lsn(lsn) if lsn < first.lsn => {
                let what = format_args!("position {lsn} is gone; the oldest kept is {}", first.lsn);
                return Err(Error::not_found(what));
            }
            CursorStart::Lsn(lsn) => {
                (SegmentQuery::Lsn(lsn), SeekTarget { id: first.id, lsn: lsn.0, ..SeekTarget::default() })
            }
            CursorStart::Time(ts) => (self.at_time(ts)?, SeekTarget { id: first.id, ts, ..SeekTarget::default() }),
            CursorStart::TailMinus(back) => {
                let id = self.visible_next_id()?.saturating_sub(back).max(first.id);
                (SegmentQuery::Id(id), SeekTarget { id, exact: true, ..SeekTarget::default() })
            }
        };
        self.wanted = wanted;
        let Some(mut segment) = self.chain.locate(at)? else {
            // The number came from the chain, so the segment existed a moment ago.
            return Ok(if matches!(at, SegmentQuery::Number(_)) {
                SeekOutcome::Moved
            } else {
                SeekOutcome::Nothing(visible)
            });
        };

        let inner = match from {
            CursorStart::Lsn(lsn) => SegmentQuery::Lsn(lsn),
            CursorStart::Time(ts) => SegmentQuery::Time(ts),
            _ => SegmentQuery::Id(wanted.id),
        };

        // Records may have been dropped after `first` was read, so check the oldest segment.
        let was_dropped = match inner {
            SegmentQuery::Lsn(lsn) => segment.base_lsn > lsn,
            SegmentQuery::Id(id) => segment.base_id > id,
            _ => false,
        };
        if was_dropped {
            return Ok(SeekOutcome::Moved);
        }

        // A segment that begins at or after the visible end has no visible record.
        if segment.base_lsn > visible {
            match self.chain.locate(SegmentQuery::Lsn(visible))? {
                Some(earlier) => segment = earlier,
                None => return Ok(SeekOutcome::Nothing(visible)),
            }
        }
        Ok(SeekOutcome::In(segment, inner))
    }

    /// Opens `segment` and moves to the frame that its index returns for `at`.
    fn open_at(&mut self, segment: &SegmentMeta, at: SegmentQuery) -> Result<()> {
        let reader = self.open(segment)?;
        let hint = if segment.end_lsn.is_none() { self.chain.hint(at) } else { None };
        // Read the limit after the hint, because the hint belongs to the segment that was active at that moment.
        let (end, limit) = self.limit(segment)?;
        let base = segment.base_lsn.0;
        let from = match end {
            Some(end) => reader.lookup(end)?.find(at),
            None => hint.map(|lsn| lsn.0).filter(|lsn| *lsn >= base),
        };
        let from = from.unwrap_or(base).min(limit);
        self.state = CursorState::In(reader.frames(from, limit).probing());
        Ok(())
    }

    fn open(&self, segment: &SegmentMeta) -> Result<Arc<SegmentReader>> {
        self.chain.open(segment).map_err(|error| self.map_truncated(error))
    }

    /// Returns the segment's end, if it is sealed, and how far it can currently be read.
    fn limit(&self, segment: &SegmentMeta) -> Result<(Option<Lsn>, u64)> {
        let visible = self.chain.visible(self.visibility)?;
        let end = match segment.end_lsn {
            Some(end) => Some(end),
            // Locate the segment again after reading `visible`, which is in this segment if it is still active.
            None => {
                self.chain.locate(SegmentQuery::Number(segment.number))?.ok_or_else(|| self.truncated_error())?.end_lsn
            }
        };
        Ok((end, end.map_or(visible, |end| end.min(visible)).max(segment.base_lsn).0))
    }

    /// Returns the first segment that may hold a record with time `ts` or a later one.
    fn at_time(&self, ts: u64) -> Result<SegmentQuery> {
        let Some(mut segment) = self.chain.locate(SegmentQuery::Time(ts))? else { return Ok(SegmentQuery::First) };
        // After a crash a segment may be followed by one that begins with an earlier time.
        while let Some(previous) = self.chain.locate(SegmentQuery::Number(segment.number - 1))? {
            let Some(end) = previous.end_lsn else { break };
            if self.open(&previous)?.lookup(end)?.max_ts() < ts {
                break;
            }
            segment = previous;
        }
        Ok(SegmentQuery::Number(segment.number))
    }

    /// Returns the ID after the last visible record.
    pub(super) fn visible_next_id(&self) -> Result<u64> {
        for _ in 0..SEEK_ATTEMPTS_MAX {
            match self.try_visible_next_id() {
                // The last segment was sealed and dropped concurrently, so retry.
                Err(error) if matches!(LogError::of(&error), Some(LogError::Truncated { .. })) => {}
                found => return found,
            }
        }
        self.try_visible_next_id()
    }

    fn try_visible_next_id(&self) -> Result<u64> {
        let visible = self.chain.visible(self.visibility)?;
        let Some(segment) = self.chain.locate(SegmentQuery::Lsn(visible))? else { return Ok(self.chain.first()?.id) };
        let mut probe = Cursor::new(self.chain.clone(), CursorStart::First).visibility(self.visibility);
        probe.open_at(&segment, SegmentQuery::Lsn(visible))?;
        let CursorState::In(frames) = &mut probe.state else { unreachable!("the segment was just opened") };
        match self.next_id_after(frames)? {
            Some(next) => Ok(next),
            // No DATA frame follows the index entry, so scan the whole segment.
            None => {
                let mut frames = self.open(&segment)?.frames(segment.base_lsn.0, self.limit(&segment)?.1);
                Ok(self.next_id_after(&mut frames)?.unwrap_or(segment.base_id))
            }
        }
    }

    /// Returns the ID after the last record in `frames`, if there is one.
    fn next_id_after(&self, frames: &mut Frames) -> Result<Option<u64>> {
        let mut next = None;
        while let Some(step) = frames.advance()? {
            let header = step.map_err(|fault| self.bad_frame(frames, fault))?;
            if header.kind == FrameKind::Data {
                next = Some(header.first_id + u64::from(header.count));
            }
        }
        Ok(next)
    }

    /// Makes the DATA frame at `lsn` the current batch, skipping any records before the seek target.
    pub(super) fn enter(&mut self, lsn: u64, header: &FrameHeader) -> Result<()> {
        let CursorState::In(frames) = &self.state else { unreachable!("a cursor with a frame has an open segment") };
        let end = header.first_id.saturating_add(u64::from(header.count));
        if let Some(next) = self.next_id.filter(|next| *next != header.first_id) {
            let what = format_args!("frame begins with id {}, the next id is {next}", header.first_id);
            return Err(frames.damage(lsn, what));
        }
        if lsn + header.frame_bytes() <= self.wanted.lsn || header.ts < self.wanted.ts || end <= self.wanted.id {
            return Ok(());
        }

        if self.wanted.exact && header.first_id > self.wanted.id {
            let id = self.wanted.id;
            let first = self.chain.first()?.id;
            return Err(match id < first {
                true => LogError::Truncated { id, first }.into(),
                false => frames.damage(lsn, format_args!("frame begins after record {id}, which is missing")),
            });
        }

        let payload = frames.payload();
        if header.count == 0 && !payload.is_empty() {
            return Err(frames.damage(lsn, "the frame has a record count of zero"));
        }

        let mut decoder = Decoder::new(payload);
        let mut id = header.first_id;
        while id < self.wanted.id || position_in(lsn, decoder.position()) < self.wanted.lsn {
            if id == end {
                return Ok(());
            }
            if decoder.slice().is_none() {
                return Err(frames.damage(lsn, "the frame's records do not match its record count"));
            }
            id += 1;
        }

        self.wanted = SeekTarget::default();
        self.next_id = Some(id);
        let fast_path_end = self.stop.fast_path_end(id, header.ts, payload.len()).min(end.saturating_sub(1));
        let at = decoder.position();
        let left = (end - id) as u16;
        self.batch = Batch { at, left, id, fast_path_end, lsn, ts: header.ts, tag: header.tag };
        Ok(())
    }

    /// Returns true if the frame at `lsn` now belongs to a later segment, which happens to frames carried during a
    /// roll.
    #[cold]
    pub(super) fn continued_elsewhere(&self, lsn: u64) -> Result<bool> {
        let CursorState::In(frames) = &self.state else { unreachable!("only a segment has frames") };
        self.chain.visible(self.visibility)?;
        let holder = self.chain.locate(SegmentQuery::Lsn(Lsn(lsn)))?;
        Ok(holder
            .is_some_and(|segment| segment.number > frames.source().header().segment_no && segment.base_lsn.0 <= lsn))
    }

    /// Returns the error for `fault` at the position of `frames`: either corruption, or the failure that poisoned the
    /// log before the frame was synced.
    #[cold]
    pub(super) fn bad_frame(&self, frames: &Frames, fault: Fault) -> Error {
        let lsn = frames.lsn();
        let checked = self.chain.check_synced(Lsn(lsn));
        checked.err().unwrap_or_else(|| frames.damage(lsn, format_args!("frame {fault}")))
    }

    /// Called at the frame reader's limit to extend it or move on to the next segment. Returns `Next::Nothing` if no
    /// more records are visible.
    pub(super) fn advance_segment(&mut self) -> Result<Option<Next>> {
        let CursorState::In(frames) = &mut self.state else { unreachable!("only a segment has an end") };
        let lsn = frames.lsn();
        let number = frames.source().header().segment_no;
        let visible = self.chain.visible(self.visibility)?;
        let end = match frames.source().end_lsn() {
            Some(end) => Some(end),
            // The segment was sealed, replaced or dropped. Its end is then the start of the next segment, unless that
            // is gone too.
            None => match self.chain.locate(SegmentQuery::Number(number))? {
                Some(segment) if !frames.source().is_of(&segment) => return self.continue_in(&segment, lsn, visible),
                Some(segment) => segment.end_lsn,
                None => match self.chain.locate(SegmentQuery::First)? {
                    Some(next) if next.number == number + 1 => Some(next.base_lsn),
                    _ => return self.seek_again(),
                },
            },
        };
        let limit = end.map_or(visible, |end| end.min(visible)).0;
        if limit > lsn {
            frames.extend(limit);
            return Ok(None);
        }

        if end.is_none_or(|end| end.0 > lsn) {
            return match self.chain.locate(SegmentQuery::Number(number))? {
                Some(_) => Ok(Some(Next::Nothing(visible))),
                // The segment ended and was dropped after `visible` was read. Its file is still open here, and is read
                // to its end.
                None if self.chain.visible(self.visibility)? > visible => Ok(None),
                None => self.seek_again(),
            };
        }

        match self.chain.locate(SegmentQuery::Number(number + 1))? {
            // Recovery copies the unconfirmed tail into a new segment, so the next segment may overlap this one with
            // identical frames.
            Some(next) if next.base_lsn.0 <= lsn => self.continue_in(&next, lsn, visible),
            Some(next) => {
                let what =
                    format_args!("segment begins at position {}, but the previous one ends at {lsn}", next.base_lsn);
                Err(Error::corruption(self.open(&next)?.name(), 0, what))
            }
            // The roll to the next segment has failed, so there are no more records at the moment.
            None if self.chain.locate(SegmentQuery::Number(number))?.is_some() => Ok(Some(Next::Nothing(visible))),
            None => self.seek_again(),
        }
    }

    /// Seeks to the next record ID after a segment has disappeared. Fails if that record was truncated.
    fn seek_again(&mut self) -> Result<Option<Next>> {
        let first = self.chain.first()?.id;
        let Some(id) = self.next_id.filter(|id| *id >= first) else { return Err(self.truncated_error()) };
        self.next_id = None;
        self.state = CursorState::Seek(CursorStart::Id(id));
        Ok(None)
    }

    /// Continues at `lsn` in `segment`.
    fn continue_in(&mut self, segment: &SegmentMeta, lsn: u64, visible: Lsn) -> Result<Option<Next>> {
        let reader = self.open(segment)?;
        // The segment may have ended after it was located.
        let (end, limit) = self.limit(segment)?;
        if limit <= lsn && (limit < lsn || end.is_none()) {
            return Ok(Some(Next::Nothing(visible)));
        }
        self.state = CursorState::In(reader.frames(lsn, limit));
        Ok(None)
    }

    /// Returns the error for a missing next segment.
    fn truncated_error(&self) -> Error {
        match self.chain.first() {
            Ok(first) => {
                let id = self.next_id.unwrap_or(self.wanted.id);
                LogError::Truncated { id, first: first.id.max(id.saturating_add(1)) }.into()
            }
            Err(error) => error,
        }
    }

    /// Turns `error` into [`LogError::Truncated`] if the file is no longer that segment.
    pub(super) fn map_truncated(&self, error: Error) -> Error {
        if *error.kind() == crate::ErrorKind::NotFound && LogError::of(&error).is_none() {
            return self.truncated_error();
        }
        match &self.state {
            CursorState::In(frames) if error.is_corruption() => match self.chain.is_current(frames.source()) {
                Ok(true) => error,
                Ok(false) => self.truncated_error(),
                Err(error) => error,
            },
            _ => error,
        }
    }
}
