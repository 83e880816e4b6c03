//! Disk-full handling, including on copy-on-write file systems (btrfs, ZFS), where overwrites also need space.
//!
//! Part of the log's write path. The locks and the lock order are documented in `handle`.
//!
//! **Retryable failures.** A write that runs out of space has stored some or none of its bytes, all of them past the
//! end of earlier writes. It is later retried with the same bytes at the same offset. Until then, any complete frame
//! there really was appended, and an incomplete one fails its checksum, which covers its position. The bytes can
//! therefore stay pending in the batch without poisoning the log. Likewise, a segment roll pauses at the failed step
//! and resumes later. Any other write error indicates a failing device, and a failed sync may have lost pages, so both
//! poison the log, even if the sync failed for lack of space.
//!
//! **Pending bytes are bounded.** An append first tries to write any pending bytes, and is rejected if that fails.
//!
//! **A write-through append**, which writes its frame to the OS immediately, is rolled back if its write fails. No
//! other thread has seen the frame, because the append lock is held during the write, and a crash cannot resurrect it,
//! because it is incomplete on disk. If the missing part is only padding, or bytes already in the file, the write
//! counts as successful. The frame's position is durably cleared before it is reused. Otherwise, matching bytes from
//! the next frame could complete the rejected one in a crash.

use super::compact::format as compact;
use super::format::{FRAME_BYTES, frame_bytes};
use super::handle::{ActiveSegment, LogInner};
use super::knobs;
use super::types::{Append, Appended};
use super::write::Payload;
use crate::base::checksum::crc32c;
use crate::base::limits::BATCH_BYTES_MAX;
use crate::base::{Error, ErrorKind, Result};
use aidb_env::{SyncKind, hooks};
use std::sync::atomic::Ordering;

/// The outcome of a write-through append.
enum PushOutcome {
    Done(Appended),
    /// There is no space for the frame.
    NoRoom,
    /// The frame must wait for a roll.
    Rolling,
}

impl LogInner {
    /// Returns true if new frames are encrypted.
    pub(super) fn encrypts(&self) -> bool {
        self.options.keys.as_ref().is_some_and(|keys| keys.current() != 0)
    }

    /// Returns the payload length of `append`, or an error if the append is invalid.
    #[inline]
    pub(super) fn admit(&self, append: &Append<'_>) -> Result<usize> {
        let len = append.payload_len();
        if len == 0 || len > BATCH_BYTES_MAX || !append.kind.is_callers() {
            let what = format_args!("frame of kind {:?} with {len} bytes (1..={BATCH_BYTES_MAX})", append.kind);
            return Err(Error::invalid_argument(what));
        }
        self.check()?;
        if self.is_full.load(Ordering::Relaxed) {
            self.write_pending()?;
        }
        Ok(len)
    }

    /// Handles the failure of a retryable write. Running out of space stalls the log, and any other error poisons it.
    pub(super) fn fail_unless_full(&self, error: Error) -> Error {
        if *error.kind() != ErrorKind::NoSpace {
            return self.fail(error);
        }
        hooks::reached("aof.held_up");
        *self.full.lock() = Some(error.clone());
        self.is_full.store(true, Ordering::Release);
        self.watch.notify();
        error
    }

    /// Handles the failure of an operation that needs a file descriptor. The log is poisoned unless descriptors ran
    /// out, because then the operation was not attempted.
    pub(super) fn fail_unless_out_of_fds(&self, error: Error) -> Error {
        if error.is_out_of_descriptors() { error } else { self.fail(error) }
    }

    /// Retries the bytes left pending by a full disk, so that appends can resume.
    #[cold]
    fn write_pending(&self) -> Result<()> {
        self.relieve(self.end.load(Ordering::Acquire)).map_err(|error| self.refuse(error))?;
        self.clear_disk_full();
        Ok(())
    }

    /// Clears the disk-full state once all pending bytes have been written.
    #[inline]
    pub(super) fn clear_disk_full(&self) {
        if self.is_full.load(Ordering::Relaxed) {
            *self.full.lock() = None;
            self.is_full.store(false, Ordering::Release);
        }
    }

    /// Copies the unwritten part of `payload` into the batch so that it can be retried. Returns `error` if the log is
    /// poisoned.
    pub(super) fn buffer_unwritten_payload(
        &self,
        io: &mut ActiveSegment,
        payload: &Payload<'_>,
        error: Error,
    ) -> Result<()> {
        self.check().map_err(|_| error)?;
        if io.batch.bytes.is_empty() {
            io.batch.start = io.written;
        }

        io.partial = payload.lsn - FRAME_BYTES as u64..payload.end;
        let mut written = io.written.saturating_sub(payload.lsn) as usize;
        for part in payload.parts() {
            let skipped = written.min(part.len());
            io.batch.bytes.extend_from_slice(&part[skipped..]);
            written -= skipped;
        }
        assert_eq!(io.batch.start + io.batch.bytes.len() as u64, payload.end, "the whole frame must still be buffered");
        Ok(())
    }

    /// Atomically appends a frame and writes it to the OS. If `allow_carry` is set, the frame may be carried (written
    /// past the old segment's footer) during a roll in progress (see `roll`). Otherwise the roll is finished first.
    pub(super) fn append_through(&self, append: &Append<'_>, allow_carry: bool) -> Result<Appended> {
        let len = self.admit(append)?;
        // Checksum a large payload before taking the locks. What a small one's checksum covers depends on its layout.
        let crc = (!self.encrypts() && len > compact::PAYLOAD_BYTES_MAX).then(|| crc32c(&[], append.parts));
        assert!(!self.options.index, "an indexed append cannot be undone");
        loop {
            let mut io = self.io.lock();
            self.check()?;
            let pushed =
                self.write_batch(&mut io).and_then(|()| self.push_through(&mut io, append, len, crc, allow_carry));
            drop(io);
            match pushed {
                Ok(PushOutcome::Done(appended)) => return Ok(appended),
                Ok(PushOutcome::NoRoom) => self.make_room(len)?,
                Ok(PushOutcome::Rolling) => self.end_roll().map_err(|error| self.refuse(error))?,
                Err(error) => return Err(self.refuse(error)),
            }
        }
    }

    /// Durably zeroes a rolled-back frame's header so that its position can be reused.
    #[cold]
    pub(super) fn erase_rejected_frame(&self, io: &mut ActiveSegment, lsn: u64) -> Result<()> {
        let cleared = io.active.write(&[0; FRAME_BYTES], lsn, io.file_bytes);
        cleared.map_err(|error| self.fail_unless_full(error))?;
        let synced = io.active.file.sync(SyncKind::Data);
        synced.map_err(|error| self.fail(Error::io("sync", &io.active.path, error)))?;
        io.refused = None;
        Ok(())
    }

    fn push_through(
        &self,
        io: &mut ActiveSegment,
        append: &Append<'_>,
        len: usize,
        crc: Option<u32>,
        allow_carry: bool,
    ) -> Result<PushOutcome> {
        let direct = !self.encrypts() && knobs::DIRECT_BYTES.is_reached(len);
        let mut stage = self.stage.lock();
        if io.next.is_some() && (direct || !allow_carry || !self.may_carry(io, &stage, frame_bytes(len as u64))?) {
            return Ok(PushOutcome::Rolling);
        }

        let undo = stage.undo();
        let durable = self.durable.load(Ordering::Acquire);
        let crc = || crc.unwrap_or_else(|| if self.encrypts() { 0 } else { crc32c(&[], append.parts) });
        let pushed = if direct {
            stage.push_direct(&self.env, append, crc(), durable)?
        } else if let Some(appended) = stage.push_compact(&self.env, append, durable) {
            Some(appended)
        } else {
            stage.push(&self.env, append, Some(crc()), durable)?
        };
        let Some(appended) = pushed else { return Ok(PushOutcome::NoRoom) };
        stage.take(&mut io.batch);

        // A payload that is written from the caller's memory is not in the batch.
        let (batched, direct_records) = if direct { (0, append.count) } else { (append.count, 0) };
        let written = if direct {
            self.write_direct(io, &Payload::new(append, &appended, len))
        } else if io.next.is_some() {
            self.carry_batch(io)
        } else {
            self.write_batch(io)
        };

        if let Err(error) = written {
            if self.check().is_ok() {
                stage.undo_append(undo);
                self.roll_back(io, appended.lsn.0, batched.into());
            } else {
                // The log is poisoned: it ends here, and nothing after this is acknowledged as durable.
                self.end.store(stage.end(), Ordering::Release);
            }
            return Err(error);
        }

        io.records += u64::from(direct_records);
        self.end.store(stage.end(), Ordering::Release);
        drop(stage);
        if io.next.is_none() {
            self.advance_written(io);
        }
        Ok(PushOutcome::Done(appended))
    }

    /// Removes the last, unwritten frame, which starts at `lsn`, from the pending bytes. It contributed `records`
    /// records to the batch.
    fn roll_back(&self, io: &mut ActiveSegment, lsn: u64, records: u64) {
        hooks::reached("aof.taken_back");
        io.refused = Some(io.refused.map_or(lsn, |before| before.min(lsn)));
        if io.written > lsn {
            // The frame's header was written with the batch.
            io.written = lsn;
        }
        io.batch.bytes.truncate(lsn.saturating_sub(io.batch.start) as usize);
        io.batch.records -= records;
        if let Some(next) = &mut io.next {
            next.roll_back(lsn);
        }
    }
}
