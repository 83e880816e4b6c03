//! [`DiskBacklog`], the on-disk replication backlog, which allows a partial resync after a long disconnect or a
//! restart.
//!
//! | frame | payload | meaning |
//! |---|---|---|
//! | `Data` | offset u64, bytes | stream bytes after `offset`: whole commands, or empty for a pure rollback |
//! | `Meta` | offset u64 | all earlier frames belong to another stream; this one begins at `offset` |
//!
//! A `Data` frame's tag is a checksum of the replication ID. The backlog is discarded if its last frame matches none of
//! the dataset's IDs, which means that the data was restored from elsewhere or a server ran without this backlog.
//!
//! Integers are little-endian, and frames are contiguous. A frame that starts before the current end rolls back
//! everything after its offset, because the store rejected that data or lost it in a crash.
//!
//! The writer appends a frame before writing to the store. Both survive a process crash, and on restart `resume_at`
//! rolls back any frame whose data is missing. After a power loss the data may be ahead of the log, in which case the
//! backlog restarts at the data's offset.
//!
//! **Invariant:** the backlog and the dataset never disagree about the commands at an offset. A write that failed in
//! the store may reappear after a restart, or another write may reuse its offsets. Its frame is therefore durably
//! rolled back, and the next frame is appended only after the store has its data. A backlog that fails is deleted,
//! because it may have missed such a step. **Checked by** `bytes_survive_a_restart_unless_rolled_back`,
//! `next_write_reuses_rolled_back_offsets` and `a_backlog_that_cannot_roll_back_is_removed`.
//!
//! **Limits:** whole segments are dropped beyond `bytes_max`, unless the stream retains them for a reader. To leave room
//! for data, the backlog uses at most a quarter of the free space (counting its own files as free), and fails if that
//! cannot hold a few segments. Opening it reads the entire backlog.

use super::{History, ReplicationId};
use aidb_engine::base::coding::{get_u64, put_u64};
use aidb_engine::base::{Error, ErrorKind, Result};
use aidb_engine::log::format::FrameKind;
use aidb_engine::log::{Append, Frame, Log, LogOptions, Lsn};
use aidb_env::{Env, hooks};
use std::collections::VecDeque;
use std::path::{Path, PathBuf};

const HEADER_BYTES: usize = 8;
const SEGMENT_BYTES: u64 = 16 << 20;
/// Segments shrink to this size when space or the limit is tight. Each new segment costs extra syncs.
const SEGMENT_BYTES_TIGHT: u64 = 1 << 20;
/// Limits the backlog to a quarter of the available space.
const SPACE_DIVISOR: u64 = 4;
/// Overhead in segments: the partial first and last segments, and the log's spares.
const OVERHEAD_SEGMENTS: u64 = 4;
/// A new backlog requires room for this many segments, so that it does not fail again immediately.
const INITIAL_SEGMENTS: u64 = 8;
/// The minimum segment size that the log supports.
const SEGMENT_BYTES_MIN: u64 = 8 << 10;
/// The approximate distance between index entries, in stream bytes.
const INDEX_STEP_BYTES: u64 = 256 << 10;

/// Stores the replication stream in an on-disk log for partial resyncs.
pub struct DiskBacklog {
    log: Log,
    dir: PathBuf,
    frames: FrameIndex,
    bytes_max: u64,
    /// The offset from which bytes are kept despite `bytes_max`.
    retained_from: u64,
    segment_bytes: u64,
    /// Bytes appended since the last trim.
    untrimmed_bytes: u64,
}

/// A stream offset and the corresponding position in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FramePosition {
    offset: u64,
    lsn: Lsn,
}

/// An in-memory index over the current stream's frames.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct FrameIndex {
    /// The range of stream offsets that the backlog covers.
    start: u64,
    end: u64,
    /// The last data frame's tag.
    tag: u32,
    index: VecDeque<FramePosition>,
    index_step_bytes: u64,
    /// Rollbacks. Each cancels the frames that precede its LSN and start at or after its offset.
    rollbacks: Vec<FramePosition>,
}

impl FrameIndex {
    /// Clears the index for a new stream that starts at `offset`.
    fn begin_at(&mut self, offset: u64) {
        *self =
            FrameIndex { start: offset, end: offset, index_step_bytes: self.index_step_bytes, ..FrameIndex::default() };
    }

    /// Adds a frame that begins at `lsn`.
    fn add(&mut self, offset: u64, bytes: u64, lsn: Lsn, tag: u32) {
        if offset != self.end {
            self.roll_back(offset, lsn);
        }
        if self.index.back().is_none_or(|last| offset >= last.offset + self.index_step_bytes) {
            self.index.push_back(FramePosition { offset, lsn });
        }
        self.end = offset + bytes;
        self.tag = tag;
    }

    /// Rolls back everything after `offset` that was logged before `lsn`.
    fn roll_back(&mut self, offset: u64, lsn: Lsn) {
        while self.index.back().is_some_and(|last| last.offset >= offset) {
            self.index.pop_back();
        }
        self.rollbacks.push(FramePosition { offset, lsn });
        self.start = self.start.min(offset);
        self.end = offset;
    }

    fn is_rolled_back(&self, offset: u64, lsn: Lsn) -> bool {
        self.rollbacks.iter().any(|rollback| offset >= rollback.offset && lsn < rollback.lsn)
    }

    /// Adds a frame to the index during recovery.
    fn replay(&mut self, frame: &Frame<'_>) -> Result<()> {
        let offset = get_u64(frame.payload, 0).ok_or_else(|| corruption_error("a frame without an offset"))?;
        if i64::try_from(offset).is_err() {
            return Err(corruption_error("replication offset out of range"));
        }
        if frame.kind == FrameKind::Meta {
            self.begin_at(offset);
            return Ok(());
        }

        if self.index.is_empty() && self.rollbacks.is_empty() {
            // This is the oldest surviving frame, so the backlog starts here.
            self.start = offset;
            self.end = offset;
        }

        if offset > self.end {
            return Err(corruption_error("gap in the replication stream"));
        }
        self.add(offset, (frame.payload.len() - HEADER_BYTES) as u64, frame.lsn, frame.tag);
        Ok(())
    }
}

/// Returns the frame tag for replication ID `id`.
fn tag_of(id: ReplicationId) -> u32 {
    crc32fast::hash(&id.0)
}

fn corruption_error(what: &str) -> Error {
    Error::corruption(Path::new("replication/backlog"), 0, what)
}

fn no_space(reason: &str) -> Error {
    Error::wrap(ErrorKind::NoSpace, std::io::Error::other(reason))
}

/// Returns the space budget for a backlog in `dir` that currently uses `used_bytes`. It is unlimited if the file system
/// does not report free space.
fn space_budget(env: &Env, dir: &Path, used_bytes: u64) -> u64 {
    env.disk().free_space(dir).map_or(u64::MAX, |free| free.saturating_add(used_bytes) / SPACE_DIVISOR)
}

/// Removes the backlog's files, newest segment first, so that the next open cannot find bytes that contradict the
/// dataset.
pub(crate) fn remove_files(env: &Env, dir: &Path) -> Result<()> {
    let disk = env.disk();
    let io_error = |error| Error::io("remove the files of", dir, error);
    for entry in disk.list(dir).map_err(io_error)?.iter().rev() {
        disk.remove(&dir.join(&entry.name)).map_err(io_error)?;
        disk.sync_dir(dir).map_err(io_error)?;
    }
    Ok(())
}

impl DiskBacklog {
    /// Opens or creates the backlog in `dir`. The caller must hold a lock on a parent directory. `options` supplies the
    /// encryption keys.
    ///
    /// # Errors
    /// Fails on an I/O error or corruption, and then deletes the backlog's files. Returns [`ErrorKind::NoSpace`] if no
    /// backlog exists yet and either `bytes_max` is 0 or the disk is nearly full.
    pub fn open(env: Env, dir: &Path, bytes_max: u64, options: LogOptions) -> Result<DiskBacklog> {
        env.disk().create_dir_all(dir).map_err(|error| Error::io("create", dir, error))?;
        let budget = space_budget(&env, dir, 0);
        let lacks_room = bytes_max == 0 || budget < INITIAL_SEGMENTS * SEGMENT_BYTES_TIGHT;
        if lacks_room && env.disk().list(dir).is_ok_and(|files| files.is_empty()) {
            return Err(no_space("there is no space for a backlog"));
        }

        let target_bytes = (budget.min(bytes_max) / INITIAL_SEGMENTS).clamp(SEGMENT_BYTES_TIGHT, SEGMENT_BYTES);
        let segment_bytes = hooks::limit("repl_segment_bytes", 1 << target_bytes.ilog2()).max(SEGMENT_BYTES_MIN);
        let options = LogOptions { segment_bytes, spare_segments: 0, ..options };
        let mut frames = FrameIndex {
            index_step_bytes: hooks::limit("repl_index_step_bytes", INDEX_STEP_BYTES),
            ..FrameIndex::default()
        };
        let no_frames = frames.clone();
        let mut opened = Log::open(env.clone(), dir, options.clone(), &mut |frame| frames.replay(&frame));
        // The backlog is only a cache, so losing its encryption key must not prevent a start.
        if opened.as_ref().is_err_and(|error| *error.kind() == ErrorKind::Key) {
            remove_files(&env, dir)?;
            frames = no_frames;
            opened = Log::open(env.clone(), dir, options, &mut |frame| frames.replay(&frame));
        }
        if opened.is_err() {
            // Cleanup is best effort, so report the original error.
            let _ = remove_files(&env, dir);
        }

        let (log, _) = opened?;
        Ok(DiskBacklog {
            log,
            dir: dir.to_path_buf(),
            frames,
            bytes_max,
            retained_from: u64::MAX,
            segment_bytes,
            untrimmed_bytes: 0,
        })
    }

    /// Sets the size limit, which takes effect at the next trim.
    pub(super) fn set_bytes_max(&mut self, bytes_max: u64) {
        self.bytes_max = bytes_max;
    }

    /// Keeps the bytes from `offset` beyond the size limit, as far as the space budget allows.
    pub(super) fn retain_from(&mut self, offset: Option<u64>) {
        self.retained_from = offset.unwrap_or(u64::MAX);
    }

    /// Returns the earliest offset that a replica can resume from.
    pub(super) fn start(&self) -> u64 {
        self.frames.start
    }

    /// Returns whether the bytes before `offset` belong to the stream that `history` describes.
    pub(super) fn belongs_to(&self, history: &History, offset: u64) -> bool {
        let mut ids = std::iter::once(history.id).chain(history.former.iter().map(|former| former.id));
        offset == self.frames.start || ids.any(|id| tag_of(id) == self.frames.tag && history.includes(id, offset))
    }

    /// Resumes at `offset`, the dataset's position, rolling back any later bytes. If earlier bytes are missing, the
    /// backlog restarts there.
    ///
    /// # Errors
    /// Any I/O error.
    pub(super) fn resume_at(&mut self, offset: u64) -> Result<()> {
        if !(self.frames.start..=self.frames.end).contains(&offset) {
            return self.clear(offset);
        }
        if offset < self.frames.end {
            self.frames.roll_back(offset, self.log.end());
        }
        Ok(())
    }

    /// Rolls back the bytes after `offset`, whose write failed in the store.
    ///
    /// # Durability
    /// The rollback survives a power loss.
    ///
    /// # Errors
    /// Fails on an I/O error or a full disk.
    pub(super) fn roll_back(&mut self, offset: u64) -> Result<()> {
        self.append_tagged(self.frames.tag, offset, &[])?;
        self.log.sync_to(self.log.end())
    }

    /// Deletes the backlog from disk.
    ///
    /// # Errors
    /// Any I/O error.
    pub(super) fn remove(self) -> Result<()> {
        self.log.abandon();
        remove_files(self.log.env(), &self.dir)
    }

    /// Discards the backlog's contents and starts a new stream at `offset`.
    ///
    /// # Durability
    /// The discarded bytes cannot reappear after a power loss.
    ///
    /// # Errors
    /// Any I/O error.
    pub(super) fn clear(&mut self, offset: u64) -> Result<()> {
        let mut payload = Vec::with_capacity(HEADER_BYTES);
        put_u64(&mut payload, offset);
        let appended = self.append_frame(FrameKind::Meta, 0, &[&payload])?;
        self.log.sync_to(self.log.end())?;
        self.frames.begin_at(offset);
        self.log.truncate_before(appended)
    }

    /// Appends bytes from stream `id` at `offset`.
    ///
    /// # Durability
    /// The bytes survive a process crash.
    ///
    /// # Errors
    /// Fails on an I/O error or a full disk.
    pub(super) fn append(&mut self, id: ReplicationId, offset: u64, bytes: &[u8]) -> Result<()> {
        if self.untrimmed_bytes >= self.segment_bytes / 2 {
            self.trim()?;
        }
        self.untrimmed_bytes += bytes.len() as u64;
        self.append_tagged(tag_of(id), offset, bytes)
    }

    fn append_tagged(&mut self, tag: u32, offset: u64, bytes: &[u8]) -> Result<()> {
        let mut header = Vec::with_capacity(HEADER_BYTES);
        put_u64(&mut header, offset);
        let lsn = self.append_frame(FrameKind::Data, tag, &[&header, bytes])?;
        self.frames.add(offset, bytes.len() as u64, lsn, tag);
        Ok(())
    }

    fn append_frame(&self, kind: FrameKind, tag: u32, parts: &[&[u8]]) -> Result<Lsn> {
        let appended = self.log.append_through(&Append { kind, count: 0, first_id: Some(0), tag, parts })?;
        Ok(appended.lsn)
    }

    /// Drops the oldest bytes to stay within the size limit and the space budget.
    ///
    /// # Errors
    /// Any I/O error, or [`ErrorKind::NoSpace`] if the limits leave no room for a backlog.
    pub(super) fn trim(&mut self) -> Result<()> {
        self.untrimmed_bytes = 0;
        let overhead = OVERHEAD_SEGMENTS * self.segment_bytes;
        let budget = space_budget(self.log.env(), &self.dir, self.frames.end - self.frames.start + overhead);
        if self.bytes_max == 0 {
            return Err(no_space("the backlog size is set to 0"));
        }
        if budget < overhead + self.segment_bytes {
            return Err(no_space("the disk space is needed for data"));
        }

        let wanted_bytes = self.bytes_max.max(self.frames.end.saturating_sub(self.retained_from));
        let keep_from = self.frames.end.saturating_sub(wanted_bytes.min(budget - overhead));
        let count = self.frames.index.partition_point(|entry| entry.offset <= keep_from).saturating_sub(1);
        if count == 0 {
            return Ok(());
        }

        self.frames.index.drain(..count);
        let first = self.frames.index[0];
        self.frames.start = first.offset;
        self.frames.rollbacks.retain(|rollback| rollback.lsn > first.lsn);
        self.log.truncate_before(first.lsn)
    }

    /// Drops the segments that use another encryption key than new segments, or none, and all bytes before them.
    ///
    /// # Errors
    /// Any I/O error.
    pub(super) fn drop_old_keys(&mut self) -> Result<()> {
        let segments = self.log.segments();
        let current = segments.last().map(|active| active.key_id);
        let last_old = segments.iter().rfind(|segment| Some(segment.key_id) != current);
        let Some(end) = last_old.and_then(|segment| segment.end_lsn) else { return Ok(()) };

        self.frames.index.retain(|entry| entry.lsn >= end);
        self.frames.start = self.frames.index.front().map_or(self.frames.end, |first| first.offset);
        self.log.truncate_before(end)
    }

    /// Returns a reader that starts after `offset`, or `None` if that is outside the backlog.
    pub(super) fn reader(&self, offset: u64) -> Option<DiskReader> {
        if offset < self.frames.start || offset > self.frames.end {
            return None;
        }
        let at = self.frames.index.partition_point(|entry| entry.offset <= offset).checked_sub(1)?;
        let from = self.frames.index[at].lsn;
        Some(DiskReader {
            log: self.log.clone(),
            from,
            frames: FrameIndex { index: VecDeque::new(), ..self.frames.clone() },
        })
    }

    /// Returns a function that syncs everything appended so far, without blocking appends.
    pub(super) fn syncer(&self) -> impl FnOnce() -> Result<()> + use<> {
        let log = self.log.clone();
        let end = self.log.end();
        move || log.sync_to(end)
    }
}

/// Reads the backlog concurrently with appends.
pub(super) struct DiskReader {
    log: Log,
    from: Lsn,
    frames: FrameIndex,
}

impl DiskReader {
    /// Copies the bytes between `offset` and `to` into `out`, stopping once it holds at least `bytes_max`. Returns the
    /// offset reached.
    ///
    /// # Errors
    /// Fails on an I/O error, or if the bytes have since been trimmed.
    pub(super) fn read(&self, offset: u64, to: u64, bytes_max: usize, out: &mut Vec<u8>) -> Result<u64> {
        let mut at = offset;
        let read = self.log.tail(self.from)?.replay(&mut |frame| {
            let start = get_u64(frame.payload, 0).ok_or_else(|| corruption_error("a frame without an offset"))?;
            let bytes = &frame.payload[HEADER_BYTES..];
            if frame.kind == FrameKind::Meta || self.frames.is_rolled_back(start, frame.lsn) {
                return Ok(());
            }
            if at >= to || out.len() >= bytes_max {
                return Err(Error::closed());
            }

            let end = (start + bytes.len() as u64).min(to);
            if start <= at && end > at {
                out.extend_from_slice(&bytes[(at - start) as usize..(end - start) as usize]);
                at = end;
            }
            Ok(())
        });

        match read {
            Err(error) if at == offset || *error.kind() != ErrorKind::Closed => Err(error),
            _ => Ok(at),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: ReplicationId = ReplicationId([1; 20]);

    fn open(dir: &Path) -> DiskBacklog {
        DiskBacklog::open(Env::current(), dir, 1 << 30, LogOptions::default()).unwrap()
    }

    fn read(backlog: &DiskBacklog, from: u64) -> Option<String> {
        let reader = backlog.reader(from)?;
        let mut out = Vec::new();
        let end = reader.read(from, backlog.frames.end, usize::MAX, &mut out).unwrap();
        assert_eq!(end, backlog.frames.end);
        Some(String::from_utf8(out).unwrap())
    }

    #[test]
    fn bytes_survive_a_restart_unless_rolled_back() {
        let dir = tempfile::tempdir().unwrap();
        let mut backlog = open(dir.path());
        backlog.resume_at(10).unwrap();
        backlog.append(ID, 10, b"SET").unwrap();
        backlog.append(ID, 13, b"refused").unwrap();
        backlog.resume_at(13).unwrap();
        backlog.append(ID, 13, b"DEL").unwrap();
        backlog.append(ID, 16, b"lost").unwrap();
        assert_eq!(read(&backlog, 10).as_deref(), Some("SETDELlost"));
        drop(backlog);
        let mut backlog = open(dir.path());
        backlog.resume_at(16).unwrap();
        backlog.append(ID, 16, b"INCR").unwrap();
        for backlog in [backlog, open(dir.path())] {
            assert_eq!(read(&backlog, 11).as_deref(), Some("ETDELINCR"));
            assert_eq!((read(&backlog, 9), read(&backlog, 21)), (None, None));
        }
    }

    #[test]
    fn a_backlog_starts_over_once_its_encryption_key_is_retired() {
        let dir = tempfile::tempdir().unwrap();
        for (key, offset) in [(1, 10), (2, 13)] {
            let keys = aidb_engine::KeyRing::new(key, [(key, [key as u8; 32])]).ok();
            let options = LogOptions { keys, ..LogOptions::default() };
            let mut backlog = DiskBacklog::open(Env::current(), dir.path(), 1 << 30, options).unwrap();
            backlog.resume_at(offset).unwrap();
            backlog.append(ID, offset, b"SET").unwrap();
            assert_eq!((backlog.start(), read(&backlog, offset).as_deref()), (offset, Some("SET")));
        }
    }

    #[test]
    fn bytes_under_an_old_key_are_served_until_they_are_dropped() {
        let dir = tempfile::tempdir().unwrap();
        for (key, offset) in [(0, 10), (1, 13), (2, 16)] {
            let keys = aidb_engine::KeyRing::new(key, [(1, [1; 32]), (2, [2; 32])]).ok();
            let options = LogOptions { keys, ..LogOptions::default() };
            let mut backlog = DiskBacklog::open(Env::current(), dir.path(), 1 << 30, options).unwrap();
            backlog.resume_at(offset).unwrap();
            assert_eq!(backlog.start(), 10.max(offset - 3));

            backlog.drop_old_keys().unwrap();
            backlog.append(ID, offset, b"SET").unwrap();
            assert_eq!((backlog.start(), read(&backlog, offset).as_deref()), (offset, Some("SET")));
            assert!(backlog.log.segments().iter().all(|segment| segment.key_id == key));
            backlog.log.close().unwrap();
        }
    }

    #[test]
    fn clear_discards_the_previous_stream() {
        let dir = tempfile::tempdir().unwrap();
        let mut backlog = open(dir.path());
        backlog.resume_at(1).unwrap();
        backlog.append(ID, 1, b"old bytes").unwrap();
        backlog.clear(5).unwrap();
        backlog.append(ID, 5, b"new").unwrap();
        drop(backlog);
        let mut backlog = open(dir.path());
        assert_eq!((backlog.start(), read(&backlog, 5).as_deref()), (5, Some("new")));
        // After a power loss, the dataset may be ahead of the backlog.
        backlog.resume_at(100).unwrap();
        assert_eq!(backlog.start(), 100);
    }

    #[test]
    fn detects_bytes_from_another_stream() {
        let dir = tempfile::tempdir().unwrap();
        let mut backlog = open(dir.path());
        backlog.resume_at(1).unwrap();
        backlog.append(ID, 1, b"old bytes").unwrap();
        drop(backlog);
        let backlog = open(dir.path());
        let mut history = History::new(ID);
        assert!(backlog.belongs_to(&history, 10) && !backlog.belongs_to(&History::new(ReplicationId([2; 20])), 10));
        history.succeed(ReplicationId([2; 20]), 5);
        assert!(backlog.belongs_to(&history, 5) && !backlog.belongs_to(&history, 6));
    }

    #[test]
    fn frames_have_golden_bytes() {
        let dir = tempfile::tempdir().unwrap();
        let mut backlog = open(dir.path());
        backlog.clear(0x0102).unwrap();
        backlog.append(ID, 0x0102, b"PING").unwrap();
        drop(backlog);
        let mut payloads = Vec::new();
        let opened = Log::open(Env::current(), dir.path(), LogOptions::default(), &mut |frame| {
            payloads.push((frame.kind, frame.payload.to_vec()));
            Ok(())
        });
        assert!(opened.is_ok());
        let expected =
            [(FrameKind::Meta, &b"\x02\x01\0\0\0\0\0\0"[..]), (FrameKind::Data, b"\x02\x01\0\0\0\0\0\0PING")];
        assert_eq!(payloads, expected.map(|(kind, payload)| (kind, payload.to_vec())));
    }
}
