//! Segment rollover: switches to the next segment while appends and writes continue.
//!
//! 1. The staged frames and a FOOTER end the active segment. Later appends are staged for the next one.
//! 2. The old segment is synced (rule R4 in `log`), followed by the header of the next one. That file is still a
//!    *spare*, meaning that it has no segment name yet.
//! 3. The next segment is renamed into place and becomes active.
//! 4. The directory is synced (R5), and the end marker advances (R12).
//!
//! An append that finds the segment full performs only the first step, leaving the rest to the background thread, a
//! syncing caller or an append that runs out of room. The roll lock is held throughout, but the I/O lock is held only
//! for writes and the rename, never during a sync.
//!
//! **A sync waits** for the roll to finish, because nothing in the next segment can be acknowledged until then.
//!
//! **A write to the OS does not wait.** Between steps 1 and 3 its frames are *carried*, meaning written after the old
//! segment's FOOTER. Recovery finds them there, because it reads past the FOOTER of a segment that has no successor.
//! They are also written to the next segment before it is renamed. If the old segment has no room for them, or they are
//! encrypted, the write waits for step 3.
//!
//! **Frames that no caller waits for** are written *ahead*, to the next segment only. A later write to the operating
//! system then waits for step 3.
//!
//! **If a step fails** for lack of space or of a file descriptor, the roll stops there, and the next caller continues
//! it. A step that panics poisons the log, because nobody can tell how much of it was done.
//!
//! **Invariant:** every frame acknowledged as written is in a segment file, never only in a spare.
//! **Tripped by** `aof_carried_in_memory_only`.

use super::buffer::LogBuffer;
use super::compact::format::StoredHeader;
use super::format::{ALIGN, FrameHeader, FrameKind, SegmentHeader};
use super::handle::{ActiveSegment, LogInner, SyncTarget, count};
use super::index::SegmentIndex;
use super::index::format::Footer;
use super::knobs;
use super::metrics::FlushCause;
use super::segment::{SealedSegment, SegmentFile, Segments, SpareFile, frame_location};
use super::types::Lsn;
use crate::base::checksum::{Crc64, crc32c};
use crate::base::{Error, ErrorKind, Result, report_panic};
use aidb_env::planted;
use aidb_env::{MutexGuard, SyncKind, hooks};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The increment by which the old segment file grows to hold carried frames.
const CARRIED_STEP_BYTES: u64 = 64 << 10;

/// An unfinished roll: the old segment has ended, but its successor is not durable yet.
pub(super) struct PendingRoll {
    segment: Arc<SegmentFile>,
    sync_target: SyncTarget,
    next: Arc<SegmentFile>,
    /// Set once the next segment has been renamed into place, when only the directory sync remains.
    is_renamed: bool,
}

/// The next segment, while it is still a spare file.
pub(super) struct Next {
    pub(super) segment: Arc<SegmentFile>,
    pub(super) file_bytes: u64,
    recycled: bool,
    /// Running checksum up to [`ActiveSegment::written`]. Only kept if the segment will get a FOOTER.
    crc: Option<Crc64>,
    /// Frames that have so far been written only past the end of the old segment.
    carried: Vec<u8>,
    /// Set once new frames are written only to this file instead of being carried.
    ahead: bool,
}

impl LogInner {
    /// Rolls to a new segment if `should_roll` returns true, and returns the active segment's base LSN. The caller must
    /// not hold any log locks.
    ///
    /// # Errors
    /// If the log is not poisoned, there is no next segment yet, and the active one continues.
    pub(super) fn roll(&self, should_roll: impl FnOnce(&mut LogBuffer) -> bool) -> Result<Lsn> {
        let mut rolling = self.rolling.lock();
        self.end_segment_if(&mut rolling, should_roll)?;
        self.settle(&mut rolling)?;
        Ok(self.stage.lock().base_lsn())
    }

    /// Ends the active segment if `should_roll` returns true, and leaves the other steps of the roll to later callers.
    ///
    /// # Errors
    /// Same as [`roll`](Self::roll).
    pub(super) fn begin_roll(&self, should_roll: impl FnOnce(&mut LogBuffer) -> bool) -> Result<()> {
        self.end_segment_if(&mut self.rolling.lock(), should_roll)
    }

    /// Completes any roll in progress.
    ///
    /// # Errors
    /// Fails if a step fails. Unless that poisoned the log, the roll is still in progress.
    pub(super) fn end_roll(&self) -> Result<()> {
        self.settle(&mut self.rolling.lock())
    }

    fn end_segment_if(
        &self,
        rolling: &mut Option<PendingRoll>,
        should_roll: impl FnOnce(&mut LogBuffer) -> bool,
    ) -> Result<()> {
        // Only one roll runs at a time.
        self.settle(rolling)?;
        self.check()?;
        {
            let mut stage = self.stage.lock();
            if stage.closed {
                return Err(Error::closed());
            }
            if !should_roll(&mut stage) {
                return Ok(());
            }
        }

        hooks::reached("aof.roll");
        // Do the steps that may run out of space first. The reserve must be complete before a new segment starts,
        // because no spare could hold a copy of that segment.
        self.check_reserve()?;
        let (spare, first_no) = {
            let mut segments = self.segments.lock();
            (segments.take_allocated_spare()?, segments.first_no())
        };

        match self.poison_on_panic(|| self.end_active(&spare, first_no)) {
            Ok(ended) => {
                *rolling = Some(ended);
                Ok(())
            }
            Err(error) => {
                self.segments.lock().put_back(spare);
                Err(error)
            }
        }
    }

    /// Runs one step of a roll, poisoning the log if it panics.
    fn poison_on_panic<T>(&self, body: impl FnOnce() -> T) -> T {
        report_panic(body, |panic| drop(self.fail(Error::panicked("the thread that rolled the log segment", panic))))
    }

    /// Runs the remaining steps of an unfinished roll.
    pub(super) fn settle(&self, rolling: &mut Option<PendingRoll>) -> Result<()> {
        let Some(mut ended) = rolling.take() else { return Ok(()) };
        let settled = self.poison_on_panic(|| self.switch_segment(&mut ended));
        if settled.is_err() && self.check().is_ok() {
            *rolling = Some(ended);
        }
        settled
    }

    fn switch_segment(&self, ended: &mut PendingRoll) -> Result<()> {
        self.check()?;
        let mut segments = if ended.is_renamed {
            self.segments.lock()
        } else {
            self.flush_old_segment(&mut self.io.lock())?;
            self.sync(&ended.segment, ended.sync_target, FlushCause::Roll)?;
            self.sync_next_header(&ended.next)?;
            self.activate_next(&ended.segment)?
        };

        ended.is_renamed = true;
        segments.sync_name().map_err(|error| self.fail_unless_out_of_fds(error))?;
        let marked = segments.advance_end_marker(ended.next.header.base_lsn);
        marked.map_err(|error| self.fail_unless_out_of_fds(error))?;
        segments.shorten_last(&ended.segment);
        Ok(())
    }

    /// Writes any frames that a full disk left pending for the old segment.
    fn flush_old_segment(&self, io: &mut ActiveSegment) -> Result<()> {
        if io.next.as_ref().is_some_and(Next::is_ahead) { Ok(()) } else { self.write_batch(io) }
    }

    /// Writes the header of `next` and makes it durable, together with the frames already written after it.
    fn sync_next_header(&self, next: &SegmentFile) -> Result<()> {
        let written = next.file.write_at(&next.header.encode(), 0);
        written.map_err(|error| self.fail_unless_full(Error::io("write", &next.path, error)))?;
        next.file.sync(SyncKind::All).map_err(|error| self.fail(Error::io("sync", &next.path, error)))
    }

    /// Ends the active segment and sets up `spare` as its successor.
    fn end_active(&self, spare: &SpareFile, first_no: Option<u64>) -> Result<PendingRoll> {
        let mut guard = self.io.lock();
        let io = &mut *guard;
        // A failed write may have left frames in the batch.
        self.check()?;
        self.write_batch(io)?;
        self.make_room_for_footer(io)?;
        let (next, index) = {
            let mut stage = self.stage.lock();
            let ended = stage.end_segment(&self.env, &mut io.batch, spare.file_bytes());
            self.end.store(stage.end(), Ordering::Release);
            ended
        };

        // The segment has already ended, so if the disk is full, leave the frames pending instead of failing.
        let ignore_full = |written: Result<()>| written.or_else(|error| self.check().map_err(|_| error));
        if let Some(crc) = &mut io.crc {
            crc.update(&io.batch.bytes);
        }

        ignore_full(self.write_batch(io))?;
        if let Some(index) = index {
            self.stage_footer(io, index, next.base_ts, next.base_lsn);
            ignore_full(self.write_batch(io))?;
        }

        let end = io.written + io.batch.bytes.len() as u64;
        assert_eq!(next.base_lsn, end, "a segment begins where the one before ends");
        assert_eq!(next.segment_no, io.active.header.segment_no + 1, "segments are numbered without a gap");
        self.advance_written(io);
        let first_no = first_no.unwrap_or(next.segment_no);
        let next = Arc::new(spare.segment(SegmentHeader { first_no, ..next }));
        let mut crc = self.options.index.then(Crc64::new);
        if let Some(crc) = &mut crc {
            crc.update(&next.header.encode());
        }

        io.next = Some(Next {
            segment: next.clone(),
            file_bytes: spare.file_bytes(),
            recycled: spare.recycled(),
            crc,
            carried: Vec::new(),
            ahead: false,
        });
        let sync_target = SyncTarget { lsn: end, records: io.records + io.batch.records };
        Ok(PendingRoll { segment: io.active.clone(), sync_target, next, is_renamed: false })
    }

    /// Grows the active file, if necessary, so that the FOOTER fits.
    fn make_room_for_footer(&self, io: &mut ActiveSegment) -> Result<()> {
        loop {
            let end = self.stage.lock().sealed_end();
            if io.active.offset(end) <= io.file_bytes {
                return Ok(());
            }
            self.grow(io, end, end)?;
        }
    }

    /// Adds the active segment's FOOTER, which must end at `end`, to the batch.
    fn stage_footer(&self, io: &mut ActiveSegment, index: SegmentIndex, ts: u64, end: u64) {
        let Some(crc) = &io.crc else { unreachable!("always present when the log keeps an index") };
        if io.batch.bytes.is_empty() {
            io.batch.start = io.written;
        }

        let lsn = io.batch.start + io.batch.bytes.len() as u64;
        let base_lsn = io.active.header.base_lsn;
        let footer = Footer { index, crc64: crc.value() };
        let payload = footer.encode(base_lsn);
        let header = FrameHeader {
            payload_crc: crc32c(&[], &[&payload]),
            len: payload.len() as u32,
            count: 0,
            kind: FrameKind::Footer,
            tagged: false,
            first_id: footer.index.next_id,
            ts,
            durable_back: ((lsn - self.durable.load(Ordering::Acquire)) / ALIGN) as u32,
            tag: 0,
        };
        assert_eq!(lsn + header.frame_bytes(), end, "the FOOTER must fit its reserved space");
        let batch = &mut io.batch;
        batch.bytes.extend_from_slice(&header.encode(&frame_location(&io.active.header, lsn)));
        batch.bytes.extend_from_slice(&payload);
        batch.bytes.resize((end - batch.start) as usize, 0);
    }

    /// Carries the staged frames, unless everything before `target` is already written. Returns false if they cannot be
    /// carried.
    pub(super) fn carry(&self, io: &mut ActiveSegment, target: u64) -> Result<bool> {
        self.flush_old_segment(io)?;
        if io.next.as_ref().is_some_and(Next::is_ahead) {
            return Ok(false);
        }
        if io.written >= target {
            return Ok(true);
        }

        let mut stage = self.stage.lock();
        if !self.may_carry(io, &stage, 0)? {
            return Ok(false);
        }

        stage.take(&mut io.batch);
        drop(stage);
        self.carry_batch(io)?;
        Ok(true)
    }

    /// Returns true if the staged frames plus `extra_bytes` can be carried, growing the old segment file if necessary.
    pub(super) fn may_carry(&self, io: &mut ActiveSegment, stage: &LogBuffer, extra_bytes: u64) -> Result<bool> {
        let Some(next) = &io.next else { unreachable!("a roll is in progress") };
        let end = stage.end() + extra_bytes;
        let is_small = !knobs::CARRIED_BYTES_MAX.is_exceeded(end - next.segment.header.base_lsn);
        if next.ahead || !is_small || stage.encrypts() {
            return Ok(false);
        }

        let need = io.active.offset(end);
        if need > io.file_bytes {
            match io.active.grow(io.file_bytes, need, need.next_multiple_of(CARRIED_STEP_BYTES), true) {
                Err(error) if *error.kind() == ErrorKind::NoSpace => return Ok(false),
                grown => io.file_bytes = grown.map_err(|error| self.fail(error))?,
            }
        }
        Ok(true)
    }

    /// Writes the batch past the end of the old segment, and keeps a copy for the next segment.
    pub(super) fn carry_batch(&self, io: &mut ActiveSegment) -> Result<()> {
        let Some(next) = &mut io.next else { unreachable!("a roll is in progress") };
        hooks::reached("aof.carried");
        if let Some(crc) = &mut next.crc {
            crc.update(&io.batch.bytes);
        }

        next.carried.extend_from_slice(&io.batch.bytes);
        planted!("aof_carried_in_memory_only" => {
            io.records += std::mem::take(&mut io.batch.records);
            io.written += io.batch.bytes.len() as u64;
            io.batch.bytes.clear();
            return Ok(());
        });
        move_headers(&mut io.batch.bytes, io.written, &next.segment.header, &io.active.header);
        self.write_batch(io)
    }

    /// Writes the staged frames directly to the next segment, before it becomes active.
    pub(super) fn write_ahead(&self, io: &mut ActiveSegment) -> Result<()> {
        // First write any pending batch, which may belong to either segment.
        self.write_batch(io)?;
        let Some(next) = &mut io.next else { unreachable!("a roll is in progress") };
        next.write_carried().map_err(|error| self.fail_unless_full(error))?;
        next.ahead = true;
        next.carried = Vec::new();
        hooks::reached("aof.ahead");
        self.stage.lock().take(&mut io.batch);
        if let Some(crc) = &mut next.crc {
            crc.update(&io.batch.bytes);
        }
        self.write_batch(io)
    }

    /// Replaces `ended` with the next segment as the active one. Returns the segment list's guard, which keeps earlier
    /// segments from being dropped until the rename is durable.
    fn activate_next(&self, ended: &SegmentFile) -> Result<MutexGuard<'_, Segments>> {
        let (mut io, mut segments) = loop {
            let io = self.io.lock();
            if let Some(segments) = self.segments.try_lock() {
                break (io, segments);
            }
            // A truncation holds the list while it syncs the directory. Wait for that without blocking writes.
            drop(io);
            drop(self.segments.lock());
        };

        let Some(next) = &mut io.next else { unreachable!("a roll is in progress") };
        next.write_carried().map_err(|error| self.fail_unless_full(error))?;
        let segment = next.segment.clone();
        let file_bytes = next.file_bytes;
        let base_lsn = next.segment.header.base_lsn;
        segments.closed.push_back(SealedSegment {
            header: ended.header,
            number: ended.header.segment_no,
            base_lsn: ended.header.base_lsn,
            end_lsn: base_lsn,
            file_bytes: io.file_bytes,
        });

        let renamed = segments.name(&segment, file_bytes);
        let path = renamed.map_err(|error| {
            // Undo the push, so that the rename can be retried if it ran out of space.
            segments.closed.pop_back();
            self.fail_unless_full(error)
        })?;
        let Some(Next { recycled, crc, ahead, .. }) = io.next.take() else { unreachable!("seen above") };
        if !ahead {
            // The next segment now holds every carried frame, so any still pending for the old file can be discarded.
            let ActiveSegment { batch, written, records, .. } = &mut *io;
            *written += batch.bytes.len() as u64;
            *records += std::mem::take(&mut batch.records);
            batch.bytes.clear();
        }

        count(&self.stats.rolls, 1);
        count(&self.stats.recycled, u64::from(recycled));
        io.crc = crc;
        io.refused = None;
        io.active = Arc::new(SegmentFile { file: segment.file.clone(), path, header: segment.header });
        io.file_bytes = file_bytes;
        self.set_spare_at(base_lsn);
        let has_staged_frames = {
            let mut stage = self.stage.lock();
            stage.finish_roll(file_bytes);
            stage.end() > io.written
        };
        if has_staged_frames {
            hooks::reached("aof.staged_over_roll");
        }

        self.advance_written(&io);
        drop(io);
        Ok(segments)
    }
}

impl Next {
    /// Returns true if later frames are written only to this segment.
    pub(super) fn is_ahead(&self) -> bool {
        self.ahead
    }

    /// Writes the carried frames to this segment.
    fn write_carried(&mut self) -> Result<()> {
        let base_lsn = self.segment.header.base_lsn;
        let file_bytes = self.file_bytes;
        match self.carried.is_empty() {
            true => Ok(()),
            false => self.segment.write_next(&mut self.carried, base_lsn, file_bytes),
        }
    }

    /// Discards the carried frames at and after `lsn`.
    pub(super) fn roll_back(&mut self, lsn: u64) {
        assert!(self.crc.is_none(), "an indexed append cannot be undone");
        self.carried.truncate((lsn - self.segment.header.base_lsn) as usize);
    }
}

/// Re-encodes the frame headers in `bytes`, which starts at `lsn` and was staged for segment `from`, for segment `to`.
fn move_headers(bytes: &mut [u8], lsn: u64, from: &SegmentHeader, to: &SegmentHeader) {
    let mut at = 0;
    while at < bytes.len() {
        let Ok(header) = StoredHeader::decode_unchecked(&bytes[at..], from) else {
            unreachable!("the frame was just staged")
        };
        header.encode(to, &frame_location(to, lsn + at as u64), &mut bytes[at..]);
        at += header.frame_bytes() as usize;
    }
}
