//! The physical log: [`Log`], which appends frames, makes them durable in groups, and drops old segments.
//!
//! Called from any number of threads; a clone is the same log. The caller holds the directory's lock.
//!
//! **Locking.** A frame passes through three stages, each with its own lock. It is staged in the `LogBuffer` under the
//! append lock (a copy and two checksums, no I/O), written to the OS under the I/O lock, and synced under the sync lock
//! while the other two are free. A fourth lock is held during a roll (segment rollover). The lock order is roll, I/O,
//! append or sync, and finally the segment list.
//!
//! **Group commit.** [`Log::sync_to`] makes one of the waiting threads the leader: it takes the staged frames, writes
//! them and syncs. Threads that arrive meanwhile form the next `SyncGroup`.
//!
//! **Invariants**
//! - `durable <= written <= end`, and none of them decreases. Appends are acknowledged in LSN order (rule R8 in `log`).
//! - A segment is durable before the next is renamed into place (R4), and the rename is durable before anything in the
//!   new segment is acknowledged (R5).
//! - A sync only counts if its file still has its name afterwards, because syncing a deleted file succeeds.
//! - Only one sync runs at a time. Some systems report a failure to one caller only, and every waiting thread must see
//!   it.
//! - After a failed write or sync, the log stops writing, syncing and acknowledging (R7), unless a write ran out of
//!   space or a file descriptor was unavailable.
//! - Bytes before `written` are not written again, except frames that a roll copies to the next segment.
//!
//! **Tripped by** `aof_ack_later_appends`, `aof_roll_without_sync`, `aof_no_dir_sync_on_roll`, `aof_sync_beside_roll`,
//! `aof_ignore_sync_error`, `aof_ack_into_deleted_file` and `aof_tail_after_failed_roll`.
//!
//! **Limits:** a frame holds at most [`BATCH_BYTES_MAX`](crate::base::limits::BATCH_BYTES_MAX), and positions are 63
//! bits wide.

use super::buffer::{FrameBatch, LogBuffer};
use super::chain::{SegmentMeta, SegmentQuery};
use super::compact::Layout;
use super::format::FrameKind;
use super::group_commit::{SyncGroup, Turn};
use super::knobs;
use super::metrics::{FlushCause, FlushStats};
use super::notifier::Notifier;
use super::read::SegmentReader;
use super::recovery::{self, Recovered};
use super::roll::{Next, PendingRoll};
use super::scrub::SegmentDamage;
use super::segment::{self, SegmentFile, Segments};
use super::types::{Append, Appended, Find, Frame, LogOptions, LogStats, Lsn, RecoveryReport, SegmentInfo};
use crate::base::checksum::{Crc64, crc32c};
use crate::base::logging;
use crate::base::{Error, ErrorKind, Result, report_panic};
use aidb_env::planted;
use aidb_env::{Env, Mutex};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// The physical log in one directory.
///
/// # Durability
/// Appended frames survive a process crash once [`write_out`](Log::write_out) returns, and a power loss once
/// [`sync_to`](Log::sync_to) returns. Some prefix of the later frames also survives. Dropping a log neither writes nor
/// syncs it.
#[derive(Clone)]
pub struct Log(pub(super) Arc<LogInner>);

pub(super) struct LogInner {
    pub(super) env: Env,
    pub(super) dir: PathBuf,
    /// Fork count of the process that opened the log.
    pub(super) forks: u64,
    pub(super) options: LogOptions,
    /// Held during each step of a roll. Contains the remaining work if a roll is unfinished.
    pub(super) rolling: Mutex<Option<PendingRoll>>,
    pub(super) stage: Mutex<LogBuffer>,
    pub(super) io: Mutex<ActiveSegment>,
    pub(super) syncing: Mutex<SyncTarget>,
    pub(super) segments: Mutex<Segments>,
    pub(super) group: SyncGroup,
    pub(super) poison: Mutex<Option<Error>>,
    pub(super) is_poisoned: AtomicBool,
    pub(super) damage: SegmentDamage,
    /// The out-of-space error that is keeping appended frames from being written.
    pub(super) full: Mutex<Option<Error>>,
    pub(super) is_full: AtomicBool,
    /// Set if a full disk has kept the reserve (spare files for recovery) incomplete ever since the log was opened.
    pub(super) lacks_reserve: AtomicBool,
    pub(super) is_closed: AtomicBool,
    pub(super) end: AtomicU64,
    pub(super) written: AtomicU64,
    pub(super) durable: AtomicU64,
    pub(super) watch: Notifier,
    pub(super) flushes: FlushStats,
    /// The end of the latest sync, and the number of records that were durable before it. Both are set before
    /// `flushes` counts the sync, which happens before the durable position advances.
    pub(super) last_sync_lsn: AtomicU64,
    pub(super) records_before_sync: AtomicU64,
    /// Approximate number of bytes covered by a recent sync.
    pub(super) sync_bytes: AtomicU64,
    /// The LSN at which to request a spare (a file for the next segment), or the maximum value once it has been
    /// requested.
    pub(super) spare_at: AtomicU64,
    pub(super) stats: Counters,
}

/// The segment being written.
pub(super) struct ActiveSegment {
    pub(super) active: Arc<SegmentFile>,
    pub(super) file_bytes: u64,
    pub(super) written: u64,
    /// Writeback has been started up to this position.
    pub(super) writeback_end: u64,
    /// Number of records written since the log was opened.
    pub(super) records: u64,
    /// Running checksum of the active file up to `written`. Only kept if the segment will get a FOOTER.
    pub(super) crc: Option<Crc64>,
    /// Frames drained from the buffer, starting at `written`.
    pub(super) batch: FrameBatch,
    /// The last large frame that was only partially written because the disk was full. `written` may fall inside it.
    pub(super) partial: Range<u64>,
    /// The position where a rolled-back append may have left bytes in the active file.
    pub(super) refused: Option<u64>,
    /// The next segment, if the active one has ended.
    pub(super) next: Option<Next>,
}

impl ActiveSegment {
    /// Returns the written position, without a frame that may still be rolled back.
    pub(super) fn whole_frames_end(&self) -> u64 {
        if self.partial.contains(&self.written) { self.partial.start } else { self.written }
    }
}

/// The position that a sync makes durable, and the record count up to it since the log was opened.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SyncTarget {
    pub(super) lsn: u64,
    pub(super) records: u64,
}

#[derive(Default)]
pub(super) struct Counters {
    pub(super) writes: AtomicU64,
    pub(super) syncs: AtomicU64,
    pub(super) rolls: AtomicU64,
    pub(super) recycled: AtomicU64,
    pub(super) marks: AtomicU64,
}

pub(super) fn count(counter: &AtomicU64, by: u64) {
    counter.fetch_add(by, Ordering::Relaxed);
}

impl Log {
    /// Opens the log in `dir`, creating it if necessary, and passes every retained frame to `replay`, oldest first.
    ///
    /// Frames passed to `replay` are durable. A torn tail is discarded and reported. The caller must hold the lock on
    /// `dir` or a parent directory.
    ///
    /// # Errors
    /// [`Corruption`](crate::ErrorKind::Corruption) gives the file and offset of missing or corrupt data. Errors from
    /// `replay` are propagated. A failed open loses nothing and can be retried.
    pub fn open(
        env: Env,
        dir: &Path,
        options: LogOptions,
        replay: &mut dyn FnMut(Frame<'_>) -> Result<()>,
    ) -> Result<(Log, RecoveryReport)> {
        Log::open_with_layout(env, dir, options, Layout::Full, replay)
    }

    /// Like [`open`](Self::open), but appends in the given `layout`. Frames of both layouts are always read.
    #[inline(never)]
    pub(crate) fn open_with_layout(
        env: Env,
        dir: &Path,
        options: LogOptions,
        layout: Layout,
        replay: &mut dyn FnMut(Frame<'_>) -> Result<()>,
    ) -> Result<(Log, RecoveryReport)> {
        options.validate()?;
        let dir = env.disk().absolute(dir);
        let Recovered { segments, active, position, index, report } =
            recovery::recover(&env, &dir, &options, layout, replay)?;
        let stage = LogBuffer::new(position, active.file_bytes, &options, index);
        let io = ActiveSegment {
            active: Arc::new(active.segment),
            file_bytes: active.file_bytes,
            written: position.end,
            writeback_end: position.end,
            records: 0,
            crc: options.index.then_some(active.crc),
            batch: FrameBatch::default(),
            partial: 0..0,
            refused: None,
            next: None,
        };

        let inner = LogInner {
            dir,
            forks: aidb_env::forks(),
            options,
            rolling: Mutex::new(None),
            stage: Mutex::new(stage),
            io: Mutex::new(io),
            syncing: Mutex::new(SyncTarget { lsn: position.end, records: 0 }),
            lacks_reserve: AtomicBool::new(segments.is_short_of_reserve()),
            segments: Mutex::new(segments),
            group: SyncGroup::default(),
            poison: Mutex::new(None),
            is_poisoned: AtomicBool::new(false),
            damage: SegmentDamage::default(),
            full: Mutex::new(None),
            is_full: AtomicBool::new(false),
            is_closed: AtomicBool::new(false),
            end: AtomicU64::new(position.end),
            written: AtomicU64::new(position.end),
            durable: AtomicU64::new(position.end),
            watch: Notifier::default(),
            flushes: FlushStats::default(),
            last_sync_lsn: AtomicU64::new(0),
            records_before_sync: AtomicU64::new(0),
            sync_bytes: AtomicU64::new(0),
            spare_at: AtomicU64::new(0),
            stats: Counters::default(),
            env,
        };
        inner.set_spare_at(position.segment.base_lsn);
        Ok((Log(Arc::new(inner)), report))
    }

    /// Stages a frame and returns its position.
    ///
    /// The frame is written to the OS by the next [`write_out`](Self::write_out) or `sync_to`, or once the buffer holds
    /// [`buffer_bytes`](LogOptions::buffer_bytes). Frames of 256 KiB or more are written immediately, unless the log is
    /// encrypted.
    ///
    /// # Errors
    /// [`InvalidArgument`](crate::ErrorKind::InvalidArgument) if the payload is empty or too long, or the frame kind is
    /// internal. [`LogError::NextId`](super::LogError::NextId) if the ID is out of sequence.
    /// [`NoSpace`](crate::ErrorKind::NoSpace) if the disk is full, in which case nothing is appended and the log stays
    /// usable. May also return [`Poisoned`](crate::ErrorKind::Poisoned), [`Closed`](crate::ErrorKind::Closed) or a
    /// write error.
    #[inline(never)]
    pub fn append(&self, append: &Append<'_>) -> Result<Appended> {
        let inner = &*self.0;
        let len = inner.admit(append)?;
        match inner.encrypts() {
            // The real checksum is computed later, over the ciphertext.
            true => inner.append_staged(append, len, Some(0)),
            false if append.kind == FrameKind::Data && inner.is_joinable(len) => inner.append_staged(append, len, None),
            false if !knobs::DIRECT_BYTES.is_reached(len) => {
                inner.append_staged(append, len, Some(crc32c(&[], append.parts)))
            }
            false => inner.append_direct(append, len, crc32c(&[], append.parts)),
        }
    }

    /// Like [`append`](Self::append), but also writes the frame to the OS so that it survives a process crash.
    ///
    /// # Errors
    /// Same as [`append`](Self::append). If the device is full, nothing was appended.
    ///
    /// # Panics
    /// If the log [has an index](LogOptions::index).
    pub fn append_through(&self, append: &Append<'_>) -> Result<Appended> {
        self.0.append_through(append, true)
    }

    /// Like [`append_through`](Self::append_through), but first finishes any roll in progress, so that the next sync
    /// has no other work to do.
    ///
    /// # Errors
    /// Same as [`append_through`](Self::append_through).
    ///
    /// # Panics
    /// Same as [`append_through`](Self::append_through).
    pub fn append_alone(&self, append: &Append<'_>) -> Result<Appended> {
        self.0.append_through(append, false)
    }

    /// Reserves space for frames with `len` payload bytes. The reservation holds only on file systems that overwrite in
    /// place.
    ///
    /// # Errors
    /// After [`NoSpace`](crate::ErrorKind::NoSpace) nothing has changed. Otherwise as [`append`](Self::append).
    pub fn reserve(&self, len: usize) -> Result<()> {
        self.0.make_room(len)
    }

    /// Writes all staged frames to the OS so that they survive a process crash.
    ///
    /// # Errors
    /// After [`NoSpace`](crate::ErrorKind::NoSpace), the frames stay staged and are written once there is space. Any
    /// other write error poisons the log.
    pub fn write_out(&self) -> Result<()> {
        self.0.write_to(self.0.end.load(Ordering::Acquire))
    }

    /// Blocks until everything before `end` is durable. Concurrent callers share a single sync.
    ///
    /// # Errors
    /// Returns a write or sync error, or [`Poisoned`](crate::ErrorKind::Poisoned), in which case the frames may or may
    /// not be present after reopening. If the error is [`NoSpace`](crate::ErrorKind::NoSpace) and the log is not
    /// poisoned, the frames are still staged and the call can be retried once there is space.
    ///
    /// # Panics
    /// If `end` is past the end of the log.
    pub fn sync_to(&self, end: Lsn) -> Result<()> {
        self.sync_for(end, FlushCause::Forced)
    }

    /// Like [`sync_to`](Self::sync_to), but attributes the flush to `cause` if this thread performs it.
    ///
    /// # Errors
    /// Same as [`sync_to`](Self::sync_to).
    ///
    /// # Panics
    /// If `end` is past the end of the log.
    #[inline(never)]
    pub fn sync_for(&self, end: Lsn, cause: FlushCause) -> Result<()> {
        let inner = &*self.0;
        assert!(end.0 <= inner.end.load(Ordering::Acquire), "sync_to({end}) is past the end of the log");
        while inner.durable.load(Ordering::Acquire) < end.0 {
            inner.check()?;
            if inner.group.join(&inner.env) == Turn::Lead {
                let on_panic = |panic: &str| {
                    self.poison_after_panic("the group commit leader", panic);
                };
                report_panic(|| inner.lead(cause), on_panic)?;
            }
        }
        Ok(())
    }

    /// Writes a MARK (durability marker) if everything is durable and no frame records that yet. Call it when the log
    /// is idle.
    ///
    /// The MARK lets recovery distinguish corruption in the last frames from a torn write. It is not synced.
    ///
    /// # Errors
    /// Any error from the write.
    pub fn mark(&self) -> Result<()> {
        let inner = &*self.0;
        inner.check()?;
        let end = {
            let mut stage = inner.stage.lock();
            if stage.closed {
                return Ok(());
            }
            inner.stage_mark(&mut stage)?
        };
        inner.write_to(end)
    }

    /// Returns the end of the last frame. The next append may be merged into that frame, so use
    /// [`position`](Self::position) to find where it will start.
    pub fn end(&self) -> Lsn {
        Lsn(self.0.end.load(Ordering::Acquire))
    }

    /// Returns a lower bound on the next append's position, and its first record ID. Both are read under the append
    /// lock, so completed appends precede this position and later appends observe everything the caller did before this
    /// call.
    pub fn position(&self) -> (Lsn, u64) {
        let stage = self.0.stage.lock();
        (Lsn(stage.next_lsn()), stage.next_id())
    }

    /// Returns the ID of the next record, if IDs are contiguous.
    pub fn next_id(&self) -> u64 {
        self.0.stage.lock().next_id()
    }

    /// Returns the random log ID, which is stored in every segment.
    pub fn log_id(&self) -> [u8; 16] {
        self.0.stage.lock().log_id()
    }

    /// Returns the timestamp that the next frame would get, in microseconds since 1970.
    pub(crate) fn time(&self) -> u64 {
        self.0.stage.lock().time(&self.0.env)
    }

    /// Returns the last frame's timestamp, in microseconds since 1970.
    pub fn last_ts(&self) -> u64 {
        self.0.stage.lock().ts()
    }

    /// Returns the end of the records that have been written to the OS and are visible to readers. They survive a
    /// process crash. During a roll this stays at the end of the old segment, even if later frames have been written.
    pub fn written(&self) -> Lsn {
        Lsn(self.0.written.load(Ordering::Acquire))
    }

    /// Returns the notifier that fires when [`written`](Self::written) or [`durable`](Self::durable) advances, or the
    /// log is poisoned or closed.
    pub fn watch(&self) -> &Notifier {
        &self.0.watch
    }

    /// Returns how many of the records that were appended since the log was opened precede the durable position.
    pub(crate) fn durable_records(&self) -> u64 {
        let counted = self.0.flushes.records();
        let is_published = self.0.last_sync_lsn.load(Ordering::Acquire) <= self.durable().0;
        if is_published { counted } else { self.0.records_before_sync.load(Ordering::Acquire) }
    }

    /// Returns the flush statistics.
    pub fn flushes(&self) -> &FlushStats {
        &self.0.flushes
    }

    /// Returns the segments in the directory, oldest first; the last one is being written.
    pub fn segments(&self) -> Vec<SegmentInfo> {
        self.0.segments.lock().infos()
    }

    /// Seals the active segment if it contains a user frame. Returns the start of the segment that is active
    /// afterwards.
    ///
    /// # Durability
    /// Everything before the returned position survives a power loss.
    ///
    /// # Errors
    /// [`NoSpace`](crate::ErrorKind::NoSpace) if the next segment has no space: nothing has changed.
    /// [`Closed`](crate::ErrorKind::Closed), or as [`sync_to`](Self::sync_to).
    #[inline(never)]
    pub fn seal(&self) -> Result<Lsn> {
        self.0.roll(|stage| stage.has_content()).map_err(|error| self.0.refuse(error))
    }

    /// Switches to [`Layout::Compact`], starting with the next segment. The log must not be encrypted.
    pub(crate) fn enable_compact_frames(&self) {
        assert!(!self.0.encrypts(), "encrypted frames are never compact");
        self.0.stage.lock().enable_compact_frames();
    }

    /// Like [`seal`](Self::seal), but keeps a segment that is already compact, because an append has rolled the log.
    pub(crate) fn seal_unless_compact(&self) -> Result<Lsn> {
        self.0.roll(|stage| stage.has_content() && !stage.is_compact()).map_err(|error| self.0.refuse(error))
    }

    /// Returns the layout of future segments.
    pub(crate) fn layout(&self) -> Layout {
        if self.0.stage.lock().is_next_compact() { Layout::Compact } else { Layout::Full }
    }

    /// Returns true if the log has a segment of version 3, which releases up to 0.4.0 cannot read.
    pub(crate) fn has_compact_segments(&self) -> bool {
        self.0.segments.lock().any_is_compact()
    }

    /// Seals the active segment if less than an eighth of it is free. Call this in the background so that appends do
    /// not have to roll the segment themselves. Appends can proceed concurrently.
    ///
    /// # Errors
    /// Same as [`seal`](Self::seal).
    #[inline(never)]
    pub fn roll_ahead(&self) -> Result<()> {
        let rolled = self.0.roll(|stage| stage.has_content() && stage.ends_soon());
        rolled.map(|_| ()).map_err(|error| self.0.refuse(error))
    }

    /// Returns the start of a frame in the active segment from which a forward search finds `what`, or `None` if an
    /// older segment holds it.
    pub fn find(&self, what: Find) -> Option<Lsn> {
        self.0.stage.lock().find(what)
    }

    /// Returns the end of the records that survive a power loss.
    ///
    /// Never persist a higher position elsewhere. After a power loss the log resumes from its durable end, so higher
    /// positions are reused and the other store would mistake new frames for old ones.
    pub fn durable(&self) -> Lsn {
        Lsn(self.0.durable.load(Ordering::Acquire))
    }

    /// Like [`durable`](Self::durable), but excludes trailing MARKs, whose loss would lose no data.
    pub(crate) fn durable_content_end(&self) -> Lsn {
        self.durable().min(Lsn(self.0.stage.lock().content_end()))
    }

    /// Drops whole segments that end at or before `lsn`; the active segment stays.
    ///
    /// The change is durable when the call returns. Each dropped segment costs a directory sync.
    ///
    /// # Errors
    /// Fails, and poisons the log, if a directory operation fails.
    #[inline(never)]
    pub fn truncate_before(&self, lsn: Lsn) -> Result<()> {
        let inner = &*self.0;
        loop {
            // Release the lock between segments, because an append may need it to roll.
            let mut segments = inner.segments.lock();
            // Check under the lock, because a failed roll can leave the log without an active segment.
            inner.check()?;
            let dropped = segments.drop_oldest_before(lsn.0);
            if let Ok(false) = dropped
                && let Err(error) = segments.ensure_reserve()
            {
                // A missing reserve file is harmless until the next roll.
                logging::warn!(%error, "failed to replenish the disk-full reserve");
            }

            drop(segments);
            if !dropped.map_err(|error| inner.fail_unless_out_of_fds(error))? {
                return Ok(());
            }
        }
    }

    /// Returns the segment that matches `at`, if any.
    pub fn locate(&self, at: SegmentQuery) -> Option<SegmentMeta> {
        self.0.segments.lock().locate(at)
    }

    /// Opens segment `number` for reading. Its file is not recycled while the reader is held.
    ///
    /// # Errors
    /// [`NotFound`](crate::ErrorKind::NotFound) if the segment was dropped, or any error from reading its header.
    pub fn open_segment(&self, number: u64) -> Result<Arc<SegmentReader>> {
        self.0.segments.lock().open_reader(number)
    }

    /// Returns true, once per segment, when `end` is far enough into the active segment to preallocate the next file.
    /// The caller must then schedule [`prepare_spare`](Self::prepare_spare) promptly.
    #[inline]
    pub fn tell_spare(&self, end: Lsn) -> bool {
        let at = &self.0.spare_at;
        end.0 >= at.load(Ordering::Relaxed) && at.swap(u64::MAX, Ordering::Relaxed) != u64::MAX
    }

    /// Returns true if the active segment is full enough to preallocate the next file.
    pub fn wants_spare(&self) -> bool {
        let at = self.0.spare_at.load(Ordering::Relaxed);
        at == u64::MAX || self.0.end.load(Ordering::Acquire) >= at
    }

    /// Creates a durable, zero-filled, segment-sized spare file unless one exists, and returns whether it did. With a
    /// spare, the next roll and subsequent appends need no new space and sync quickly. Call this in the background: it
    /// writes a whole segment of zeros, although it does not block appends. If syncs are rare it only allocates the
    /// space, because zeroing would cost as much as the later writes.
    ///
    /// # Errors
    /// [`NoSpace`](crate::ErrorKind::NoSpace) if the disk is full, in which case nothing has changed. If zeroing fails,
    /// the log continues without the spare.
    pub fn prepare_spare(&self) -> Result<bool> {
        let inner = &*self.0;
        inner.check()?;
        let Some((number, path)) = inner.segments.lock().begin_spare() else { return Ok(false) };
        let created = segment::create_spare(&inner.env, &path, inner.options.segment_bytes, inner.is_stream());
        inner.segments.lock().finish_spare(number, created.is_ok());
        created.map(|()| true)
    }

    /// Returns true if the active segment contains a user frame.
    pub fn has_content(&self) -> bool {
        self.0.stage.lock().has_content()
    }

    /// Ends future segments at `bytes_max`, a multiple of 4 KiB, if that is below the configured size.
    pub(crate) fn limit_segments(&self, bytes_max: u64) {
        let bytes = self.0.options.segment_bytes.min(bytes_max);
        self.0.stage.lock().segment_bytes = bytes;
        self.0.segments.lock().next_segment_bytes = bytes;
    }

    /// Frees preallocated space, except for the reserve (R9) and a small margin. Call this when the log has been idle
    /// for a while. Later appends allocate space again, and a new spare is created once a quarter of a segment is
    /// filled.
    pub fn release_space(&self) {
        let inner = &*self.0;
        if inner.check().is_ok() {
            inner.trim();
        }
    }

    /// Fails until there is space to replenish the reserve that recovery used.
    pub fn check_reserve(&self) -> Result<()> {
        self.0.check_reserve()
    }

    /// Returns the error that is keeping appended frames from being written, if any.
    pub(crate) fn stall_reason(&self) -> Option<Error> {
        if self.0.is_full.load(Ordering::Acquire) { self.0.full.lock().clone() } else { None }
    }

    /// Fails if a bad frame at `lsn` is explained by a later write or sync failure, which may have lost unsynced
    /// frames, rather than by corruption.
    #[cold]
    pub(crate) fn check_synced(&self, lsn: Lsn) -> Result<()> {
        let inner = &*self.0;
        // A failing thread holds one of these locks until it has poisoned the log, so wait for both.
        drop(inner.io.lock());
        drop(inner.syncing.lock());
        if lsn < self.durable() {
            return Ok(());
        }
        match inner.check() {
            // The log did not fail; its last handle was dropped.
            Err(error) if *error.kind() == ErrorKind::Closed => Ok(()),
            checked => checked,
        }
    }

    /// Poisons the log if its active segment or a [held](Env::hold_dir) directory has been deleted or overwritten.
    /// Every sync checks this too, so it is only needed for writes that are not synced, and for a log that is idle.
    pub fn check_files(&self) -> Result<()> {
        let inner = &*self.0;
        // Leave the check to the next call rather than wait for a write, which may hang.
        let Some(io) = inner.io.try_lock() else { return Ok(()) };
        let active = Arc::clone(&io.active);
        let end = if io.next.is_some() { 0 } else { active.offset(io.whole_frames_end()) };
        drop(io);
        let Err(error) = inner.env.disk().check_file(&active.file, &active.path, end) else { return Ok(()) };

        // The log itself may have dropped the segment since, and after closing it no longer owns its files.
        let is_in_use = Arc::ptr_eq(&active, &inner.io.lock().active) && !inner.is_closed.load(Ordering::Acquire);
        if is_in_use { Err(inner.fail(Error::io("write", &active.path, error))) } else { Ok(()) }
    }

    /// Returns the error that poisoned the log, if any.
    pub fn poisoned(&self) -> Option<Error> {
        self.0.check().err()
    }

    /// Poisons the log and wakes all waiters after a thread that they depend on has panicked.
    pub(crate) fn poison_after_panic(&self, thread_name: &str, message: &str) -> Error {
        let error = self.0.fail(Error::panicked(thread_name, message));
        self.0.group.release_all();
        error
    }

    /// Returns the number of segment rolls. See [`LogStats::rolls`].
    pub fn rolls(&self) -> u64 {
        self.0.stats.rolls.load(Ordering::Relaxed)
    }

    /// Returns the counters.
    pub fn stats(&self) -> LogStats {
        let stats = &self.0.stats;
        let appended = self.0.stage.lock().counts();
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        LogStats {
            appends: appended.appends,
            bytes: appended.bytes,
            writes: read(&stats.writes),
            syncs: read(&stats.syncs),
            rolls: read(&stats.rolls),
            recycled: read(&stats.recycled),
            marks: read(&stats.marks),
        }
    }

    /// Poisons the log and waits for in-flight writes and syncs, after which it is safe to release the directory lock.
    /// Unsynced frames may be lost, as in a crash.
    pub fn abandon(&self) {
        let inner = &*self.0;
        let _no_roll = inner.rolling.lock();
        let _no_write = inner.io.lock();
        let _no_sync = inner.syncing.lock();
        let _no_drop = inner.segments.lock();
        inner.poison.lock().get_or_insert(Error::closed());
        inner.is_poisoned.store(true, Ordering::Release);
        inner.watch.notify();
    }

    /// Rejects further appends, syncs the log, records its end, and frees all preallocated space except the disk-full
    /// reserve. This is idempotent.
    ///
    /// # Errors
    /// Same as [`sync_to`](Self::sync_to).
    #[inline(never)]
    pub fn close(&self) -> Result<()> {
        let inner = &*self.0;
        let end = {
            let mut stage = inner.stage.lock();
            stage.closed = true;
            stage.end()
        };
        inner.watch.notify();
        self.sync_for(Lsn(end), FlushCause::Close)?;
        let end = inner.stage_mark(&mut inner.stage.lock())?;
        self.sync_for(Lsn(end), FlushCause::Close)?;
        self.check_files()?;
        inner.is_closed.store(true, Ordering::Release);
        inner.watch.notify();
        inner.trim();
        self.advance_end_marker()
    }

    /// Records the durable position in the end marker, unless the log is poisoned or in the middle of a roll.
    fn advance_end_marker(&self) -> Result<()> {
        let inner = &*self.0;
        let rolling = inner.rolling.lock();
        let end = self.durable_content_end();
        let mut segments = inner.segments.lock();
        if rolling.is_some() || inner.check().is_err() {
            return Ok(());
        }
        segments.advance_end_marker(end.0).map_err(|error| inner.fail_unless_out_of_fds(error))
    }

    /// Returns true once the log will not grow: it was closed, is poisoned, or belongs to the parent process. Takes no
    /// lock.
    pub(super) fn has_stopped(&self) -> bool {
        let inner = &*self.0;
        inner.is_closed.load(Ordering::Acquire) || inner.is_poisoned.load(Ordering::Acquire) || inner.is_forked()
    }

    /// Fails if this process is a fork of the one that opened the log.
    #[inline]
    pub(crate) fn check_process(&self) -> Result<()> {
        self.0.check_process()
    }

    /// Completes any roll in progress.
    ///
    /// # Errors
    /// Fails if the roll failed on any thread. Frames written during that roll never become visible to readers.
    pub(super) fn finish_roll(&self) -> Result<()> {
        self.0.end_roll()?;
        let Some(failure) = self.poisoned() else { return Ok(()) };
        if self.0.io.lock().next.is_none() {
            return Ok(());
        }

        planted!("aof_tail_after_failed_roll" => return Ok(()));
        Err(failure)
    }

    /// Returns the environment.
    pub fn env(&self) -> &Env {
        &self.0.env
    }
}
