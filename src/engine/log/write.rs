//! The write path of [`Log`](super::Log): staging frames, making space, writing, leading a group commit.
//!
//! Runs on the caller's thread. The locks, lock order and invariants are documented in `handle`.
//!
//! **Space.** A frame is staged only if its segment file is already allocated that far. Otherwise the appender first
//! extends the file with zeros or rolls to the next segment, whose file is allocated before the active segment changes.
//! If the disk is full or the file cannot be created, the append is rejected without side effects. `disk_full` handles
//! file systems where overwrites also need space. Any other failed write or sync poisons the log.
//!
//! **One write per group.** The frames are copied into a single buffer, which for small records is cheaper than
//! vectored I/O (`pwritev`).
//!
//! **During a roll** `roll` determines which segment is written.

use super::buffer::{LogBuffer, SpaceNeeded};
use super::format::{ALIGN, FRAME_BYTES};
use super::handle::{ActiveSegment, LogInner, SyncTarget, count};
use super::knobs;
use super::metrics::{FlushCause, FlushSample};
use super::segment::{BLOCK_BYTES, MARK_BYTES, SegmentFile, ahead_bytes_min};
use super::types::{Append, Appended};
use crate::base::{Error, ErrorKind, Result};
use aidb_env::hooks;
use aidb_env::planted;
use std::sync::atomic::Ordering;

/// Maximum number of bytes between two starts of writeback.
const WRITEBACK_BYTES_MAX: u64 = 2 << 20;

/// The payload of a frame that is written from the caller's memory, without a copy.
pub(super) struct Payload<'a> {
    append: &'a Append<'a>,
    /// Position of the first payload byte.
    pub(super) lsn: u64,
    /// Where the frame ends.
    pub(super) end: u64,
    padding: usize,
}

impl<'a> Payload<'a> {
    /// Wraps `append`'s payload, which is `len` bytes long.
    pub(super) fn new(append: &'a Append<'a>, appended: &Appended, len: usize) -> Payload<'a> {
        let lsn = appended.lsn.0 + FRAME_BYTES as u64;
        let end = appended.end.0;
        let padding = end - (lsn + len as u64);
        assert!(padding < ALIGN, "a frame ends with its padding");
        Payload { append, lsn, end, padding: padding as usize }
    }

    /// Returns the payload slices, followed by the frame's zero padding.
    pub(super) fn parts(&self) -> impl Iterator<Item = &'a [u8]> {
        self.append.parts.iter().copied().chain([&[0; ALIGN as usize][..self.padding]])
    }
}

impl LogInner {
    /// Returns true if this process is a fork of the one that opened the log.
    #[inline]
    pub(super) fn is_forked(&self) -> bool {
        aidb_env::forks() != self.forks
    }

    /// Fails if [`is_forked`](Self::is_forked), because the parent continues to write to the same files.
    #[inline]
    pub(super) fn check_process(&self) -> Result<()> {
        if self.is_forked() { Err(Error::forked(&self.dir)) } else { Ok(()) }
    }

    /// Fails if an earlier write or sync failed, or in a forked process.
    pub(super) fn check(&self) -> Result<()> {
        self.check_process()?;
        if !self.is_poisoned.load(Ordering::Acquire) {
            return Ok(());
        }
        match &*self.poison.lock() {
            Some(cause) if *cause.kind() == ErrorKind::Closed => Err(cause.clone()),
            Some(cause) => Err(Error::poisoned(cause)),
            None => unreachable!("the flag is set after the cause"),
        }
    }

    /// Poisons the log because of `error` and returns it.
    pub(super) fn fail(&self, error: Error) -> Error {
        hooks::reached("aof.poison");
        self.poison.lock().get_or_insert(error.clone());
        self.is_poisoned.store(true, Ordering::Release);
        self.watch.notify();
        error
    }

    pub(super) fn stage_mark(&self, stage: &mut LogBuffer) -> Result<u64> {
        let durable = self.durable.load(Ordering::Acquire);
        if !stage.needs_mark(durable) {
            return Ok(stage.end());
        }
        let Some(end) = stage.push_mark(&self.env, durable)? else { return Ok(stage.end()) };
        hooks::reached("aof.mark");
        count(&self.stats.marks, 1);
        self.end.store(end, Ordering::Release);
        Ok(end)
    }

    /// Appends a frame through the write buffer.
    pub(super) fn append_staged(&self, append: &Append<'_>, len: usize, crc: Option<u32>) -> Result<Appended> {
        loop {
            let mut stage = self.stage.lock();
            if let Some(appended) = stage.push(&self.env, append, crc, self.durable.load(Ordering::Acquire))? {
                self.end.store(stage.end(), Ordering::Release);
                let full = knobs::BUFFER_BYTES.record(stage.len() >= self.options.buffer_bytes);
                drop(stage);
                if full && let Err(error) = self.relieve(appended.end.0) {
                    // If the disk is full, this append still succeeds because its frame is already staged. The next one
                    // will be rejected.
                    self.check().map_err(|_| error)?;
                }
                return Ok(appended);
            }

            drop(stage);
            // Other appends may take the new space first, so try again.
            self.make_room(len)?;
        }
    }

    /// Appends a large frame: writes the staged frames first, then the payload from the caller's memory.
    pub(super) fn append_direct(&self, append: &Append<'_>, len: usize, crc: u32) -> Result<Appended> {
        let (mut io, appended) = loop {
            self.make_room(len)?;
            let mut io = self.io.lock();
            self.check()?;
            if io.next.is_some() {
                drop(io);
                self.end_roll().map_err(|error| self.refuse(error))?;
                continue;
            }

            if let Err(error) = self.write_batch(&mut io) {
                drop(io);
                return Err(self.refuse(error));
            }

            let mut stage = self.stage.lock();
            let pushed = stage.push_direct(&self.env, append, crc, self.durable.load(Ordering::Acquire))?;
            if let Some(appended) = pushed {
                stage.take(&mut io.batch);
                self.end.store(appended.end.0, Ordering::Release);
                break (io, appended);
            }
        };

        hooks::reached("aof.direct");
        let payload = Payload::new(append, &appended, len);
        self.write_direct(&mut io, &payload)
            .or_else(|error| self.buffer_unwritten_payload(&mut io, &payload, error))?;
        io.records += u64::from(append.count);
        self.advance_written(&io);
        self.begin_writeback(&mut io);
        Ok(appended)
    }

    /// Returns whether a payload of `len` bytes is small enough to share a frame.
    #[inline]
    pub(super) fn is_joinable(&self, len: usize) -> bool {
        let joined_bytes = self.options.joined_bytes;
        knobs::JOINED_BYTES.record(joined_bytes > 0 && len >= joined_bytes);
        len < joined_bytes
    }

    /// Writes the batch, which ends with a frame's header, and then the `payload`.
    pub(super) fn write_direct(&self, io: &mut ActiveSegment, payload: &Payload<'_>) -> Result<()> {
        if let Some(crc) = &mut io.crc {
            crc.update(&io.batch.bytes);
            for part in payload.parts() {
                crc.update(part);
            }
        }

        self.write_batch(io)?;
        assert_eq!(io.written, payload.lsn, "a payload follows its header");
        let mut gathered = Vec::new();
        for part in payload.parts() {
            if !knobs::GATHER_BYTES.is_exceeded(gathered.len() + part.len()) {
                gathered.extend_from_slice(part);
                continue;
            }
            self.write_part(io, &gathered)?;
            gathered.clear();
            if knobs::GATHER_BYTES.is_reached(part.len()) {
                self.write_part(io, part)?;
            } else {
                gathered.extend_from_slice(part);
            }
        }

        self.write_part(io, &gathered)?;
        assert_eq!(io.written, payload.end, "every byte of the frame was written");
        Ok(())
    }

    fn write_part(&self, io: &mut ActiveSegment, part: &[u8]) -> Result<()> {
        if !part.is_empty() {
            count(&self.stats.writes, 1);
            let written = io.active.write(part, io.written, io.file_bytes);
            written.map_err(|error| self.fail_unless_full(error))?;
            io.written += part.len() as u64;
        }
        Ok(())
    }

    /// Makes room for a `len`-byte payload by growing the active segment or rolling to the next one.
    ///
    /// # Errors
    /// After [`ErrorKind::NoSpace`] the log is unchanged, and continues once there is space.
    pub(super) fn make_room(&self, len: usize) -> Result<()> {
        loop {
            let mut io = self.io.lock();
            self.check()?;
            let (room, limit) = {
                let mut stage = self.stage.lock();
                if stage.closed {
                    return Err(Error::closed());
                }
                (stage.wants(len), stage.limit())
            };

            let allocated = match room {
                SpaceNeeded::Enough => return Ok(()),
                SpaceNeeded::Until(lsn) => {
                    let grown = self.grow(&mut io, lsn, limit);
                    drop(io);
                    grown
                }
                SpaceNeeded::Next => {
                    drop(io);
                    let rolled = self.begin_roll(|stage| stage.wants(len) == SpaceNeeded::Next);
                    rolled.or_else(|error| self.lengthen(len, error))
                }
            };
            allocated.map_err(|error| self.refuse(error))?;
        }
    }

    /// Extends the active segment if `error` says that no file descriptor was available for the next one, since that is
    /// temporary. Otherwise returns `error`.
    fn lengthen(&self, len: usize, error: Error) -> Result<()> {
        if !error.is_out_of_descriptors() || self.check().is_err() {
            return Err(error);
        }
        self.stage.lock().lengthen(len);
        Ok(())
    }

    /// Passes through the error for a rejected append, running the simulator's hooks. The caller must not hold any log
    /// locks.
    pub(super) fn refuse(&self, error: Error) -> Error {
        if *error.kind() != ErrorKind::NoSpace || self.check().is_err() {
            return error;
        }
        hooks::reached("aof.refused");
        planted!("aof_refusal_drops_batch" => {
            let mut io = self.io.lock();
            io.batch.bytes.clear();
            self.stage.lock().take(&mut io.batch);
            io.batch.bytes.clear();
        });
        error
    }

    /// Grows the file that will receive the staged frames so that it reaches `lsn`.
    pub(super) fn grow(&self, io: &mut ActiveSegment, lsn: u64, limit: u64) -> Result<()> {
        let (segment, file_bytes) = match &mut io.next {
            Some(next) => (&next.segment, &mut next.file_bytes),
            None => (&io.active, &mut io.file_bytes),
        };
        let grown = if self.restore_reserve() {
            segment.grow(*file_bytes, segment.offset(lsn), segment.offset(limit), self.is_stream())
        } else {
            // The next open must be able to copy this segment, so grow a spare (unused) file to match.
            let bytes = (segment.offset(lsn) + MARK_BYTES).next_multiple_of(BLOCK_BYTES);
            self.segments.lock().lengthen_longest(bytes)?;
            segment.grow(*file_bytes, bytes, bytes, false).map(|bytes| bytes - MARK_BYTES)
        };
        *file_bytes =
            grown.map_err(|error| if *error.kind() == ErrorKind::NoSpace { error } else { self.fail(error) })?;
        self.stage.lock().set_room(*file_bytes);
        Ok(())
    }

    /// Tries to replenish the reserve (spare files for opening on a full disk) if recovery used it. Returns false if it
    /// is still incomplete.
    pub(super) fn restore_reserve(&self) -> bool {
        if !self.lacks_reserve.load(Ordering::Relaxed) {
            return true;
        }
        let mut segments = self.segments.lock();
        // A failure just leaves the reserve incomplete, which is checked below.
        let _ = segments.ensure_reserve();
        self.lacks_reserve.store(segments.is_short_of_reserve(), Ordering::Relaxed);
        !segments.is_short_of_reserve()
    }

    /// Like [`restore_reserve`](Self::restore_reserve), but fails if the reserve is still incomplete.
    pub(super) fn check_reserve(&self) -> Result<()> {
        match self.restore_reserve() {
            true => Ok(()),
            false => Err(Error::io("reserve disk space in", &self.dir, std::io::ErrorKind::StorageFull.into())),
        }
    }

    /// Frees all spares except the reserve, and the active segment's preallocated space, keeping a small margin unless
    /// the log is closed. A failure only wastes space.
    pub(super) fn trim(&self) {
        let mut rolling = self.rolling.lock();
        // While the reserve is incomplete, the active segment's preallocated space stands in for it.
        if self.settle(&mut rolling).is_err() || !self.restore_reserve() {
            return;
        }

        let mut io = self.io.lock();
        let file_bytes = {
            let mut stage = self.stage.lock();
            let end = io.active.offset(stage.end());
            let kept =
                if stage.closed { end } else { end.next_multiple_of(ahead_bytes_min(self.options.segment_bytes)) };
            // Lower the limit before the file is truncated, so that no frame is staged in the removed part.
            if kept < io.file_bytes {
                stage.set_room(kept);
            }
            kept.min(io.file_bytes)
        };

        if file_bytes < io.file_bytes {
            // A failure only wastes space.
            let _ = io.active.file.truncate(file_bytes);
            io.file_bytes = file_bytes;
        }

        // Deleting files can take long, so let writes continue. The roll lock keeps the segment active.
        drop(io);
        let mut segments = self.segments.lock();
        segments.active_bytes = file_bytes;
        segments.release_spares();
    }

    /// Returns true if many bytes are written between syncs.
    pub(super) fn is_stream(&self) -> bool {
        // Load `durable` first so that the subtraction cannot underflow.
        let durable = self.durable.load(Ordering::Acquire);
        let unsynced = self.end.load(Ordering::Acquire) - durable;
        knobs::STREAM_BYTES.is_reached(unsynced.max(self.sync_bytes.load(Ordering::Relaxed)))
    }

    /// Requests a spare once a quarter of the segment that begins at `base_lsn` is filled.
    pub(super) fn set_spare_at(&self, base_lsn: u64) {
        self.spare_at.store(base_lsn + self.options.segment_bytes / 4, Ordering::Relaxed);
    }

    /// Publishes the end of the last fully written frame and wakes readers.
    pub(super) fn advance_written(&self, io: &ActiveSegment) {
        let written = io.whole_frames_end();
        planted!("aof_written_inside_frame" => let written = io.written);
        if self.written.fetch_max(written, Ordering::AcqRel) < written {
            self.watch.notify();
        }
    }

    /// Writes everything before `target` to the OS so that it survives a process crash.
    pub(super) fn write_to(&self, target: u64) -> Result<()> {
        loop {
            let mut io = self.io.lock();
            self.check()?;
            if io.next.is_none() {
                return self.drain(&mut io, target);
            }
            if self.carry(&mut io, target)? {
                return Ok(());
            }
            drop(io);
            self.end_roll()?;
        }
    }

    /// Writes everything before `target` to drain a full buffer, even though no caller is waiting.
    pub(super) fn relieve(&self, target: u64) -> Result<()> {
        let mut io = self.io.lock();
        self.check()?;
        if io.next.is_some() {
            self.write_ahead(&mut io)?
        } else {
            self.drain(&mut io, target)?
        }
        self.begin_writeback(&mut io);
        Ok(())
    }

    /// Starts background writeback so that the next sync has less to do.
    fn begin_writeback(&self, io: &mut ActiveSegment) {
        let segment = io.next.as_ref().map_or(&io.active, |next| &next.segment);
        let durable = self.durable.load(Ordering::Acquire);
        let from = io.writeback_end.max(durable).max(segment.header.base_lsn);
        let step_min = knobs::WRITEBACK_BYTES_MIN.get();
        let step = (io.written.saturating_sub(durable) / 2).clamp(step_min, WRITEBACK_BYTES_MAX);
        if knobs::WRITEBACK_BYTES_MIN.record(io.written >= from + step) {
            segment.file.begin_writeback(segment.offset(from), segment.offset(io.written));
            io.writeback_end = io.written;
        }
    }

    pub(super) fn drain(&self, io: &mut ActiveSegment, target: u64) -> Result<()> {
        // After a failed roll, frames may be in a file that never became a segment.
        let healthy = self.check();
        planted!("aof_drain_after_failed_roll" => let healthy = Ok(()));
        healthy?;
        assert!(io.next.is_none(), "a roll has ended before its frames count as written");
        while io.written < target {
            self.check()?;
            self.write_batch(io)?;
            self.stage.lock().take(&mut io.batch);
            if let Some(crc) = &mut io.crc {
                crc.update(&io.batch.bytes);
            }
            self.write_batch(io)?;
        }

        self.clear_disk_full();
        self.advance_written(io);
        Ok(())
    }

    /// Writes the drained batch, if any, to the active segment or ahead to the next one. Frames that do not fit on disk
    /// stay in the batch.
    pub(super) fn write_batch(&self, io: &mut ActiveSegment) -> Result<()> {
        if io.batch.bytes.is_empty() {
            return Ok(());
        }
        if let Some(lsn) = io.refused {
            self.erase_rejected_frame(io, lsn)?;
        }

        let ActiveSegment { active, file_bytes, written, records, batch, next, .. } = io;
        assert_eq!(batch.start, *written, "batches must be contiguous");
        let (segment, file_bytes) = match next {
            Some(next) if next.is_ahead() => (&next.segment, next.file_bytes),
            _ => (&*active, *file_bytes),
        };
        count(&self.stats.writes, 1);
        let done = segment.write_next(&mut batch.bytes, *written, file_bytes);
        done.map_err(|error| self.fail_unless_full(error))?;
        *written += batch.bytes.len() as u64;
        *records += std::mem::take(&mut batch.records);
        batch.bytes.clear();
        Ok(())
    }

    /// Leads a group: writes and syncs everything appended so far.
    pub(super) fn lead(&self, cause: FlushCause) -> Result<()> {
        planted!("aof_sync_beside_roll" => if self.io.lock().next.is_none() {
            // The roll looks complete because the next segment is active, but its rename may not be durable.
            return self.lead_after_roll((), Ok(()), cause);
        });
        let mut rolling = self.rolling.lock();
        let settled = self.settle(&mut rolling);
        self.lead_after_roll(rolling, settled, cause)
    }

    /// Writes and syncs the group. `settled` is the result of finishing any pending roll, and the `rolling` guard is
    /// held until the write completes.
    fn lead_after_roll(&self, rolling: impl Sized, settled: Result<()>, cause: FlushCause) -> Result<()> {
        let mut io = self.io.lock();
        let served = self.group.close();
        let target = self.end.load(Ordering::Acquire);
        let drained = settled.and_then(|()| self.drain(&mut io, target));
        let active = io.active.clone();
        let target = SyncTarget { lsn: io.written, records: io.records };
        drop((io, rolling));
        if served > 1 {
            hooks::reached("aof.group");
        }

        let start = self.env.now();
        let result = drained.and_then(|()| self.sync(&active, target, cause));
        self.group.end(served, self.env.now().since(start));
        result
    }

    /// Syncs `file`, the segment that contains `target`, and advances the durable position to `target`.
    pub(super) fn sync(&self, file: &SegmentFile, target: SyncTarget, cause: FlushCause) -> Result<()> {
        let mut reached = self.syncing.lock();
        self.check()?;
        if reached.lsn >= target.lsn {
            // A roll has already synced this group.
            hooks::reached("aof.sync_overtaken");
            return Ok(());
        }

        let sync = || {
            planted!("aof_ack_before_sync" => if cause != FlushCause::Roll { return Ok(()) });
            planted!("aof_roll_without_sync" => if cause == FlushCause::Roll { return Ok(()) });
            count(&self.stats.syncs, 1);
            let end = file.offset(target.lsn);
            planted!("aof_sync_range_short" => let end = end - 1);
            file.file.sync_before(end)?;
            planted!("aof_ack_into_deleted_file" => return Ok(()));
            self.env.disk().check_file(&file.file, &file.path, end)
        };

        let start = self.env.now();
        let synced = sync();
        planted!("aof_ignore_sync_error" => let synced = Ok(()));
        self.records_before_sync.store(self.flushes.records(), Ordering::Release);
        self.last_sync_lsn.store(target.lsn, Ordering::Release);
        self.flushes.record(&FlushSample {
            cause,
            ok: synced.is_ok(),
            records: target.records - reached.records,
            bytes: target.lsn - reached.lsn,
            time: self.env.now().since(start),
        });

        if let Err(error) = synced {
            return Err(self.fail(Error::io("sync", &file.path, error)));
        }
        let bytes = target.lsn - reached.lsn;
        self.sync_bytes.store((3 * self.sync_bytes.load(Ordering::Relaxed) + bytes) / 4, Ordering::Relaxed);
        *reached = target;
        let durable = target.lsn;
        planted!("aof_ack_later_appends" => let durable = self.end.load(Ordering::Acquire));
        let before = self.durable.fetch_max(durable, Ordering::AcqRel);
        assert!(
            before <= durable && durable <= self.end.load(Ordering::Acquire),
            "the durable position must not pass the appended position"
        );
        self.watch.notify();
        Ok(())
    }
}
