//! The active segment file, and management of the log's segment and spare files.
//!
//! [`SegmentFile`] is written under the log's I/O lock and synced outside it. [`Segments`] has its own lock, taken at
//! segment rollovers (*rolls*) and truncations only.
//!
//! **Creating a segment** (rules R4 and R5 in `log`): take a *spare* (an allocated file that holds no segment), write
//! and sync its header and any tail that recovery copied, rename it to the segment name, and sync the directory. The
//! segment appears atomically, so a bad segment header always means corruption rather than an interrupted creation.
//!
//! **Choosing the file.** A recycled segment is preferred, because its blocks are allocated and syncing an overwrite
//! costs a third as much as syncing a growing file. Otherwise a new file is zero-filled ahead of the writes. On a full
//! disk the log falls back to the *reserve*, two short spares kept only so that it can still be opened (rule R9). The
//! first such open takes one of them. Each later open copies the last segment to the other and keeps the replaced file
//! as the next spare.
//!
//! **Invariant:** while the reserve is incomplete, the last segment's file and a spare are each large enough for that
//! segment's frames plus a durability marker (MARK), so the log can be reopened repeatedly without allocating space.
//! **Tripped by** `aof_no_reserve`. **Checked by** `a_disk_that_stays_full_opens_any_number_of_times`.

use super::buffer::MARK_PAYLOAD;
use super::crypt::KeyRing;
use super::end_marker::EndMarker;
use super::format::{ALIGN, FrameLocation, HEADER_BYTES, SegmentHeader, frame_bytes};
use super::knobs;
use super::names::{segment_name, spare_name};
use super::read::{LocalFile, ReadAt, SegmentReader};
use super::types::{Lsn, SegmentInfo};
use crate::base::checksum::Crc64;
use crate::base::sort::SharedSort;
use crate::base::sorted_map::SortedMap;
use crate::base::{Error, ErrorKind, Result};
use aidb_env::planted;
use aidb_env::{Env, File, OpenMode, SyncKind, hooks, settle_full};
use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

/// Size of a reserve file, unless segments are smaller.
const RESERVE_BYTES: u64 = 64 << 10;
/// Fallback for [`knobs::NEXT_BLOCKS`] when the disk is nearly full.
const NEXT_BYTES_FULL: u64 = 8 << 10;
/// Files grow by multiples of this.
pub(super) const BLOCK_BYTES: u64 = 4096;
/// Number of spare files in the disk-full reserve.
const RESERVE_FILES: usize = 2;
/// Size of the MARK that recovery may append to a copied tail.
pub(super) const MARK_BYTES: u64 = frame_bytes(MARK_PAYLOAD.len() as u64);

/// Returns the location to checksum for the frame at `lsn`.
pub(crate) fn frame_location(header: &SegmentHeader, lsn: u64) -> FrameLocation {
    planted!("aof_no_lsn_in_crc" => return FrameLocation::default());
    header.location(lsn)
}

/// Returns sixteen random bytes.
pub(crate) fn random_bytes(env: &Env) -> [u8; 16] {
    let mut out = [0; 16];
    let words = [env.rand_u64(), env.rand_u64()];
    for (at, byte) in out.iter_mut().enumerate() {
        *byte = (words[at / 8] >> (at % 8 * 8)) as u8;
    }
    out
}

/// An open segment.
pub(super) struct SegmentFile {
    pub(super) file: Arc<File>,
    pub(super) path: PathBuf,
    pub(super) header: SegmentHeader,
}

impl SegmentFile {
    /// Returns the offset of `lsn` in the file.
    pub(super) fn offset(&self, lsn: u64) -> u64 {
        assert!(lsn >= self.header.base_lsn, "a position lies in its segment");
        HEADER_BYTES as u64 + (lsn - self.header.base_lsn)
    }

    /// Writes `bytes` at `lsn`, which must be within the allocated part of the file.
    ///
    /// # Errors
    /// [`ErrorKind::NoSpace`] means that the write is incomplete.
    pub(super) fn write(&self, bytes: &[u8], lsn: u64, file_bytes: u64) -> Result<()> {
        let offset = self.offset(lsn);
        assert!(offset + bytes.len() as u64 <= file_bytes, "frames are staged where there is space");
        self.check_write(bytes, offset, self.file.write_at(bytes, offset))
    }

    /// Like [`write`](Self::write), but for sequential writes, so it may clobber whatever follows `bytes` in the file.
    ///
    /// # Errors
    /// Same as [`write`](Self::write).
    pub(super) fn write_next(&self, bytes: &mut Vec<u8>, lsn: u64, file_bytes: u64) -> Result<()> {
        let offset = self.offset(lsn);
        let len = bytes.len();
        assert!(offset + len as u64 <= file_bytes, "frames are staged where there is space");
        let written = self.file.write_over(bytes, offset, file_bytes);
        // The write may have padded the buffer with zeros.
        bytes.truncate(len);
        self.check_write(bytes, offset, written)
    }

    /// Converts a write result. Running out of space counts as success if all the bytes are in the file anyway.
    fn check_write(&self, bytes: &[u8], offset: u64, written: io::Result<()>) -> Result<()> {
        let failed = |error| Error::io("write", &self.path, error);
        planted!("aof_refused_frame_whole" => return written.map_err(failed));
        settle_full(&self.file, bytes, offset, written).map_err(failed)
    }

    /// Grows the file from `file_bytes` to at least `need`, preallocating up to `limit` if there is space, and returns
    /// the new length. Set `stream` for large writes with infrequent syncs.
    ///
    /// # Errors
    /// After [`ErrorKind::NoSpace`] the file is still usable.
    pub(super) fn grow(&self, file_bytes: u64, need: u64, limit: u64, stream: bool) -> Result<u64> {
        let need = need.next_multiple_of(BLOCK_BYTES);
        let step = preallocation_step(file_bytes, stream);
        let ahead = need.next_multiple_of(step).min(limit).max(need);
        let add = |to| {
            let added = if stream { self.file.allocate(file_bytes, to) } else { self.file.write_zeros(file_bytes, to) };
            added.map_err(|error| Error::io("write", &self.path, error))
        };
        match add(ahead) {
            Err(error) if *error.kind() == ErrorKind::NoSpace && need < ahead => add(need).map(|()| need),
            grown => grown.map(|()| ahead),
        }
    }
}

/// Returns the step by which a file of `file_bytes` grows.
fn preallocation_step(file_bytes: u64, stream: bool) -> u64 {
    if knobs::STREAM_AHEAD_BLOCKS.record(stream) {
        return knobs::STREAM_AHEAD_BLOCKS.get() * BLOCK_BYTES;
    }
    let step_min = knobs::AHEAD_BLOCKS_MIN.get() * BLOCK_BYTES;
    let step_max = knobs::AHEAD_BLOCKS_MAX.get() * BLOCK_BYTES;
    knobs::AHEAD_BLOCKS_MIN.record(file_bytes > step_min);
    knobs::AHEAD_BLOCKS_MAX.record(file_bytes > step_max);
    file_bytes.max(step_min).min(step_max)
}

/// Returns the maximum preallocation for an idle segment, given the full segment size `segment_bytes`.
pub(super) fn ahead_bytes_min(segment_bytes: u64) -> u64 {
    (segment_bytes / 8 / BLOCK_BYTES * BLOCK_BYTES).clamp(BLOCK_BYTES, knobs::AHEAD_BLOCKS_MIN.get() * BLOCK_BYTES)
}

/// Writes zeros over `from..to`.
fn zero(file: &File, path: &Path, from: u64, to: u64) -> Result<()> {
    file.write_zeros(from, to).map_err(|error| Error::io("write", path, error))
}

/// Creates and syncs a zero-filled file of size `bytes`, removing it on failure. If `stream` is set, the space is
/// allocated without writing zeros.
///
/// # Errors
/// Any I/O error.
pub(super) fn create_spare(env: &Env, path: &Path, bytes: u64, stream: bool) -> Result<()> {
    let fill = |file: &File| {
        if stream {
            let allocated = file.allocate(0, bytes).and_then(|()| file.sync(SyncKind::All));
            return allocated.map_err(|error| Error::io("allocate", path, error));
        }
        let step = knobs::SPARE_STEP_BYTES.cap(bytes).max(1);
        for from in (0..bytes).step_by(step as usize) {
            zero(file, path, from, bytes.min(from + step))?;
            file.sync(SyncKind::All).map_err(|error| Error::io("sync", path, error))?;
        }
        Ok(())
    };

    let opened = env.disk().open(path, OpenMode::CreateNew);
    let file = opened.map_err(|error| Error::io("create", path, error))?;
    fill(&file).inspect_err(|_| {
        let _ = env.disk().remove(path);
    })
}

/// Buffers frames and writes them in large chunks when copying a recovered tail.
pub(super) struct TailWriter<'s> {
    segment: &'s SegmentFile,
    buffer: Vec<u8>,
    lsn: u64,
    crc: Crc64,
}

impl TailWriter<'_> {
    /// Appends `bytes` to the tail.
    pub(super) fn push(&mut self, bytes: &[u8]) -> Result<()> {
        // A frame may be so large that another copy of it does not fit in memory.
        for chunk in bytes.chunks(knobs::COPY_BYTES.get()) {
            self.buffer.extend_from_slice(chunk);
            if knobs::COPY_BYTES.is_reached(self.buffer.len()) {
                self.flush()?;
            }
        }
        Ok(())
    }

    /// Pads the current frame to the alignment boundary.
    pub(super) fn pad(&mut self) {
        let padding = self.lsn().next_multiple_of(ALIGN) - self.lsn();
        self.buffer.resize(self.buffer.len() + padding as usize, 0);
    }

    /// Returns the header of the segment.
    pub(super) fn header(&self) -> &SegmentHeader {
        &self.segment.header
    }

    /// Returns the position of the next byte.
    pub(super) fn lsn(&self) -> u64 {
        self.lsn + self.buffer.len() as u64
    }

    fn flush(&mut self) -> Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let file = &self.segment.file;
        file.write_at(&self.buffer, self.segment.offset(self.lsn))
            .map_err(|error| Error::io("write", &self.segment.path, error))?;
        self.lsn += self.buffer.len() as u64;
        self.crc.update(&self.buffer);
        self.buffer.clear();
        Ok(())
    }
}

/// Metadata for a segment that is no longer written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SealedSegment {
    pub(super) header: SegmentHeader,
    pub(super) number: u64,
    pub(super) base_lsn: u64,
    pub(super) end_lsn: u64,
    pub(super) file_bytes: u64,
}

/// An open spare file that is about to become a segment.
pub(super) struct SpareFile {
    file: Arc<File>,
    path: PathBuf,
    number: u64,
    file_bytes: u64,
    recycled: bool,
}

impl SpareFile {
    pub(super) fn file_bytes(&self) -> u64 {
        self.file_bytes
    }

    /// Returns true if this is an existing spare rather than a newly created file.
    pub(super) fn recycled(&self) -> bool {
        self.recycled
    }

    /// Wraps the file as a segment with `header`. It joins the log only once it is [renamed](Segments::name).
    pub(super) fn segment(&self, header: SegmentHeader) -> SegmentFile {
        SegmentFile { file: self.file.clone(), path: self.path.clone(), header }
    }
}

/// A newly created segment that is ready for appends.
pub(super) struct PreparedSegment {
    pub(super) segment: SegmentFile,
    pub(super) file_bytes: u64,
    pub(super) end_lsn: u64,
    /// Running checksum of the bytes written so far.
    pub(super) crc: Crc64,
}

/// A callback that writes a new segment's initial frames before it is renamed into place.
pub(super) type Fill<'a> = &'a mut dyn FnMut(&mut TailWriter<'_>) -> Result<()>;

/// Tracks a log's segments and spare files.
pub(super) struct Segments {
    pub(super) env: Env,
    pub(super) dir: PathBuf,
    pub(super) segment_bytes: u64,
    /// The size of new segments, which is `segment_bytes` unless it was lowered at runtime.
    pub(super) next_segment_bytes: u64,
    pub(super) spares_max: usize,
    /// Whether sealed segments end with an index, as those of a record log do.
    pub(super) has_footers: bool,
    /// Keys for readers.
    pub(super) keys: Option<KeyRing>,
    /// The sealed segments, oldest first. They are contiguous and fully durable.
    pub(super) closed: VecDeque<SealedSegment>,
    /// Spare files as `(number, length)`. The shortest ones form the reserve.
    pub(super) spares: Vec<(u64, u64)>,
    pub(super) spare_next: u64,
    /// Set while a thread is creating a spare outside the segment lock.
    pub(super) making_spare: bool,
    /// The active segment, once there is one.
    pub(super) active: Option<SegmentHeader>,
    /// The active file's length when it became active.
    pub(super) active_bytes: u64,
    /// The end marker in the directory, if there is one.
    pub(super) end_marker: Option<EndMarker>,
    /// The directory has unsynced changes, because no file descriptor was available to sync it.
    pub(super) is_unsynced: bool,
    /// Segments that are open for reading, by number.
    pub(super) readers: SortedMap<u64, Weak<SegmentReader>>,
}

impl Segments {
    fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Returns the public metadata of the segments, oldest first.
    pub(super) fn infos(&self) -> Vec<SegmentInfo> {
        let info = |header: &SegmentHeader, end_lsn: Option<u64>, file_bytes| SegmentInfo {
            number: header.segment_no,
            base_lsn: Lsn(header.base_lsn),
            end_lsn: end_lsn.map(Lsn),
            base_id: header.base_id,
            base_ts: header.base_ts,
            epoch: header.epoch,
            salt: header.salt,
            key_id: header.key_id,
            file_bytes,
            path: self.path(&segment_name(header.segment_no)),
        };
        let closed = self.closed.iter().map(|closed| info(&closed.header, Some(closed.end_lsn), closed.file_bytes));
        let is_new = |number: u64| self.closed.back().is_none_or(|last| last.number < number);
        let active = self.active.as_ref().filter(|active| is_new(active.segment_no));
        closed.chain(active.map(|active| info(active, None, self.active_bytes))).collect()
    }

    /// Returns true if a segment may hold compact frames.
    pub(super) fn any_is_compact(&self) -> bool {
        self.closed.iter().map(|closed| &closed.header).chain(&self.active).any(SegmentHeader::is_compact)
    }

    /// Creates a segment with `header` and the frames written by `fill`, and syncs both the file and its directory
    /// entry.
    ///
    /// # Errors
    /// After [`ErrorKind::NoSpace`], it is safe to retry or to reopen the log.
    pub(super) fn make(
        &mut self,
        header: &SegmentHeader,
        use_reserve: bool,
        fill: Fill<'_>,
    ) -> Result<PreparedSegment> {
        let spare_file = self.take_spare(use_reserve)?;
        let header = SegmentHeader { first_no: self.first_no().unwrap_or(header.segment_no), ..*header };
        let mut segment = spare_file.segment(header);
        let (file_bytes, end_lsn, crc) = match self.fill(&segment, spare_file.file_bytes, use_reserve, fill) {
            Ok(filled) => filled,
            Err(error) => {
                self.put_back(spare_file);
                return Err(error);
            }
        };
        segment.path = self.name(&segment, file_bytes)?;
        self.sync_name()?;
        Ok(PreparedSegment { segment, file_bytes, end_lsn, crc })
    }

    /// Takes a spare file for a new segment, or creates one if none is available.
    ///
    /// # Errors
    /// After [`ErrorKind::NoSpace`] nothing has changed.
    fn take_spare(&mut self, use_reserve: bool) -> Result<SpareFile> {
        let keep = if use_reserve { 0 } else { RESERVE_FILES };
        // Take the longest spare, leaving the short ones as the reserve.
        self.spares.order_by_key(|(number, bytes)| (*bytes, *number));
        let spare = if self.spares.len() > keep { self.spares.pop() } else { None };
        let recycled = spare.is_some();
        let (number, file_bytes) = spare.unwrap_or((self.spare_next, 0));
        let path = self.path(&spare_name(number));
        let mode = if recycled { OpenMode::ReadWrite } else { OpenMode::CreateNew };

        match self.env.disk().open(&path, mode) {
            Ok(file) => {
                self.spare_next = self.spare_next.max(number + 1);
                let spare_file = SpareFile { file: Arc::new(file), path, number, file_bytes, recycled };
                match if recycled { self.may_lack_current_key(number) } else { Ok(false) } {
                    Ok(false) => Ok(spare_file),
                    Ok(true) => self.wiped(spare_file),
                    Err(error) => {
                        self.put_back(spare_file);
                        Err(error)
                    }
                }
            }
            Err(error) => {
                self.spares.extend(spare);
                Err(Error::io("open", &path, error))
            }
        }
    }

    /// Returns true if the log is encrypted and spare `number` may still contain frames that the current key does not
    /// protect, meaning that its header is unencrypted, names another key or is torn.
    fn may_lack_current_key(&self, number: u64) -> Result<bool> {
        if !self.encrypts() {
            return Ok(false);
        }
        let file = LocalFile::open(&self.env, self.path(&spare_name(number)))?;
        let mut header = vec![0; HEADER_BYTES];
        file.read_at(&mut header, 0)?;
        let is_new = header.iter().all(|byte| *byte == 0);
        Ok(!is_new && !SegmentHeader::decode(&header).is_ok_and(|header| header.key_id == self.key_id()))
    }

    fn encrypts(&self) -> bool {
        self.key_id() != 0
    }

    fn key_id(&self) -> u32 {
        self.keys.as_ref().map_or(0, |keys| keys.current())
    }

    /// Zeroes the old contents of `spare_file`. The header is left intact, so that an interrupted wipe is detected and
    /// redone.
    fn wiped(&mut self, spare_file: SpareFile) -> Result<SpareFile> {
        let wiped = zero(
            &spare_file.file,
            &spare_file.path,
            HEADER_BYTES as u64,
            spare_file.file_bytes.max(HEADER_BYTES as u64),
        )
        .and_then(|()| spare_file.file.sync(SyncKind::All).map_err(|error| Error::io("sync", &spare_file.path, error)));
        match wiped {
            Ok(()) => Ok(spare_file),
            Err(error) => {
                self.put_back(spare_file);
                Err(error)
            }
        }
    }

    /// Takes a file for a new segment and allocates space for appends that arrive during the roll. The allocation is
    /// not synced, because an append may be waiting.
    ///
    /// # Errors
    /// After [`ErrorKind::NoSpace`] nothing has changed.
    pub(super) fn take_allocated_spare(&mut self) -> Result<SpareFile> {
        let blocks = knobs::NEXT_BLOCKS.cap(self.next_segment_bytes.div_ceil(BLOCK_BYTES));
        match self.take_spare_of_size((blocks * BLOCK_BYTES).min(self.next_segment_bytes)) {
            Err(error) if *error.kind() == ErrorKind::NoSpace => {
                self.take_spare_of_size(NEXT_BYTES_FULL.min(self.segment_bytes))
            }
            made => made,
        }
    }

    fn take_spare_of_size(&mut self, bytes: u64) -> Result<SpareFile> {
        let mut spare_file = self.take_spare(false)?;
        if spare_file.file_bytes >= bytes {
            return Ok(spare_file);
        }

        match spare_file.file.allocate(spare_file.file_bytes, bytes) {
            Ok(()) => {
                spare_file.file_bytes = bytes;
                Ok(spare_file)
            }
            Err(error) => {
                let error = Error::io("allocate", &spare_file.path, error);
                // The length of the file is unknown, so it is not reused.
                self.put_back(SpareFile { recycled: false, ..spare_file });
                Err(error)
            }
        }
    }

    /// Puts an unused file back among the spares, or removes it if it was newly created.
    pub(super) fn put_back(&mut self, spare_file: SpareFile) {
        if spare_file.recycled {
            self.spares.push((spare_file.number, spare_file.file_bytes));
        } else {
            // Ignore a failure, because the next open will pick the file up as a spare.
            let _ = self.env.disk().remove(&spare_file.path);
        }
    }

    /// Returns the number of the oldest segment.
    pub(super) fn first_no(&self) -> Option<u64> {
        let oldest = self.closed.front().map(|oldest| oldest.number);
        oldest.or(self.active.map(|active| active.segment_no))
    }

    /// Writes and syncs the header and tail, and preallocates more space unless `is_full` is set. Returns the new file
    /// length, the end LSN and the checksum of the bytes written.
    fn fill(&self, segment: &SegmentFile, file_bytes: u64, is_full: bool, fill: Fill<'_>) -> Result<(u64, u64, Crc64)> {
        let write_error = |error| Error::io("write", &segment.path, error);
        let header = segment.header.encode();
        segment.file.write_at(&header, 0).map_err(write_error)?;
        let base_lsn = segment.header.base_lsn;
        let mut writer = TailWriter { segment, buffer: Vec::new(), lsn: base_lsn, crc: Crc64::new() };
        writer.crc.update(&header);
        fill(&mut writer)?;
        writer.flush()?;
        let TailWriter { lsn: end_lsn, crc, .. } = writer;
        let end = segment.offset(end_lsn);
        let step = knobs::AHEAD_BLOCKS_MIN.get() * BLOCK_BYTES;
        let ahead = if is_full { end } else { (end + 1).next_multiple_of(step).min(self.segment_bytes) };
        let ahead = ahead.max(end).max(file_bytes);
        zero(&segment.file, &segment.path, end.max(file_bytes), ahead)?;
        segment.file.sync(SyncKind::All).map_err(|error| Error::io("sync", &segment.path, error))?;
        assert!(end_lsn.is_multiple_of(ALIGN), "a tail consists of whole frames");
        Ok((ahead, end_lsn, crc))
    }

    /// Renames a complete file of `file_bytes` to its segment name, replacing any obsolete segment with that number,
    /// and returns the path. Other threads may write to it immediately, but nothing is durable until
    /// [`sync_name`](Self::sync_name).
    pub(super) fn name(&mut self, segment: &SegmentFile, file_bytes: u64) -> Result<PathBuf> {
        let number = segment.header.segment_no;
        assert!(self.closed.back().is_none_or(|last| last.number + 1 == number), "the chain has no gap");
        let path = self.path(&segment_name(number));
        self.env.disk().rename(&segment.path, &path).map_err(|error| Error::io("rename", &segment.path, error))?;
        self.active = Some(segment.header);
        self.active_bytes = file_bytes;
        Ok(path)
    }

    /// Syncs the directory so that the rename of a new segment or of the end marker is durable.
    pub(super) fn sync_name(&mut self) -> Result<()> {
        planted!("aof_no_dir_sync_on_roll" => return Ok(()));
        self.sync_dir()
    }

    /// Trims the last closed segment after a roll, including any frames that were written past its footer.
    ///
    /// A segment keeps its preallocated space for recycling, unless it ended early, either at the switch to compact
    /// frames or [mostly unused](Self::is_mostly_unused).
    pub(super) fn shorten_last(&mut self, file: &SegmentFile) {
        let Some(last) = self.closed.back() else { return };
        let used = file.offset(last.end_lsn).next_multiple_of(BLOCK_BYTES);
        let is_switching = !last.header.is_compact() && self.active.as_ref().is_some_and(SegmentHeader::is_compact);
        let has_ended_early = is_switching || self.is_mostly_unused(last, used);
        self.truncate_closed(file, if has_ended_early { used } else { used.max(self.segment_bytes) });
    }

    /// Trims the segment that recovery has read up to `end`, if it is now closed and mostly unused.
    pub(super) fn shorten_recovered(&mut self, file: &SegmentFile, end: u64) {
        let used = file.offset(end).next_multiple_of(BLOCK_BYTES);
        if self.closed.iter().rev().any(|closed| closed.header == file.header && self.is_mostly_unused(closed, used)) {
            self.truncate_closed(file, used);
        }
    }

    /// Returns true if a record log's segment has far more space than the `used` bytes, because it was preallocated for
    /// streaming. Unlike the segments of other logs, it may be kept forever.
    fn is_mostly_unused(&self, segment: &SealedSegment, used: u64) -> bool {
        self.has_footers
            && segment.file_bytes > 2 * used
            && knobs::AHEAD_BLOCKS_MAX.is_exceeded((segment.file_bytes - used) / BLOCK_BYTES)
    }

    /// Truncates a closed segment to at most `bytes`. Errors are ignored, because they only waste space.
    fn truncate_closed(&mut self, file: &SegmentFile, bytes: u64) {
        if let Some(closed) = self.closed.iter_mut().rfind(|closed| closed.number == file.header.segment_no)
            && closed.file_bytes > bytes
            && file.file.truncate(bytes).is_ok()
        {
            closed.file_bytes = bytes;
        }
    }

    /// Returns the size of each reserve file.
    fn reserve_bytes(&self) -> u64 {
        RESERVE_BYTES.min(self.segment_bytes)
    }

    /// Returns true if there are spares, but too few full-size ones to form the reserve.
    pub(super) fn is_short_of_reserve(&self) -> bool {
        let full_size = self.spares.iter().filter(|(_, bytes)| *bytes >= self.reserve_bytes());
        !self.spares.is_empty() && full_size.count() < RESERVE_FILES
    }

    /// Returns the size of the largest segment file that can be copied into a spare.
    pub(super) fn copy_bytes_max(&self) -> u64 {
        self.spares.iter().map(|(_, bytes)| *bytes).max().unwrap_or(0).saturating_sub(MARK_BYTES)
    }

    /// Extends the longest spare to at least `bytes`.
    ///
    /// # Errors
    /// I/O errors, after which the spare is still usable.
    pub(super) fn lengthen_longest(&mut self, bytes: u64) -> Result<()> {
        let longest = (0..self.spares.len()).max_by_key(|at| self.spares[*at].1);
        longest.map_or(Ok(()), |at| self.lengthen(at, bytes))
    }

    fn lengthen(&mut self, at: usize, bytes: u64) -> Result<()> {
        let (number, before) = self.spares[at];
        if before < bytes {
            let path = self.path(&spare_name(number));
            let opened = self.env.disk().open(&path, OpenMode::ReadWrite);
            zero(&opened.map_err(|error| Error::io("open", &path, error))?, &path, before, bytes)?;
            self.spares[at].1 = bytes;
        }
        Ok(())
    }

    /// Hard-links the segment at `path` as a spare, so that the log keeps its space when a copy replaces it. Returns
    /// the spare's number, or `None` if the file system lacks hard links, in which case the space will be freed.
    pub(super) fn link_as_spare(&mut self, path: &Path) -> Option<u64> {
        let number = self.spare_next;
        self.spare_next += 1;
        self.env.disk().link(path, &self.path(&spare_name(number))).ok().map(|()| number)
    }

    /// Replenishes the reserve by extending short spares and creating missing ones. A full disk is not an error.
    pub(super) fn ensure_reserve(&mut self) -> Result<()> {
        for at in 0..self.spares.len() {
            match self.lengthen(at, self.reserve_bytes()) {
                Err(error) if *error.kind() == ErrorKind::NoSpace => return Ok(()),
                lengthened => lengthened?,
            }
        }

        planted!("aof_no_reserve" => return Ok(()));
        while self.spares.len() < RESERVE_FILES {
            if !self.add_reserve()? {
                break;
            }
        }
        Ok(())
    }

    fn add_reserve(&mut self) -> Result<bool> {
        let number = self.spare_next;
        let bytes = self.reserve_bytes();
        let path = self.path(&spare_name(number));
        match create_spare(&self.env, &path, bytes, false) {
            Ok(()) => {
                self.spares.push((number, bytes));
                self.spare_next += 1;
                Ok(true)
            }
            Err(error) if *error.kind() == ErrorKind::NoSpace => {
                hooks::reached("aof.no_reserve");
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    /// Returns the number and path for a new full-size spare, unless one already exists outside the reserve or is being
    /// created.
    pub(super) fn begin_spare(&mut self) -> Option<(u64, PathBuf)> {
        let full = self.spares.iter().filter(|(_, bytes)| *bytes >= self.segment_bytes).count();
        // Exclude the reserve files, which are also full-size if segments are small.
        let outside_reserve = self.spares.len().saturating_sub(RESERVE_FILES);
        if self.making_spare || full.min(outside_reserve) > 0 {
            return None;
        }
        self.making_spare = true;
        let number = self.spare_next;
        self.spare_next += 1;
        Some((number, self.path(&spare_name(number))))
    }

    /// Records that the attempt to create spare `number` has finished, and adds it if it succeeded.
    pub(super) fn finish_spare(&mut self, number: u64, made: bool) {
        self.making_spare = false;
        if made {
            self.spares.push((number, self.segment_bytes));
        }
    }

    /// Drops or recycles the oldest segment if it ends at or before `lsn`; returns true if it did.
    ///
    /// Each drop syncs the directory. Otherwise a power loss could leave a hole in the chain, or an old name on a file
    /// that is already being overwritten.
    pub(super) fn drop_oldest_before(&mut self, lsn: u64) -> Result<bool> {
        if self.is_unsynced {
            self.sync_dir()?;
        }
        let Some(oldest) = self.closed.front() else { return Ok(false) };
        let end = oldest.end_lsn;
        planted!("aof_truncate_too_far" => let end = oldest.base_lsn + 1);
        if end > lsn {
            return Ok(false);
        }

        let next = self.closed.get(1).map_or(oldest.end_lsn, |next| next.base_lsn);
        assert_eq!(next, oldest.end_lsn, "closed segments must be contiguous");
        let number = oldest.number;
        let file_bytes = oldest.file_bytes;
        let path = self.path(&segment_name(number));

        // The reserve is kept in addition to the spares.
        let should_recycle =
            self.spares.len() < self.spares_max + RESERVE_FILES && file_bytes <= 2 * self.segment_bytes;
        let should_recycle = should_recycle && !(self.encrypts() && oldest.header.key_id != self.key_id());
        // Do not let a large file join the reserve, where it would hold on to its space.
        let should_recycle = should_recycle && (file_bytes <= 2 * self.reserve_bytes() || !self.is_short_of_reserve());
        if self.may_recycle(number) && should_recycle {
            hooks::reached("aof.recycle");
            let spare = (self.spare_next, file_bytes);
            let to = self.path(&spare_name(spare.0));
            self.env.disk().rename(&path, &to).map_err(|error| Error::io("rename", &path, error))?;
            // Hide the segment from readers even if the sync fails, but only offer its file for reuse after the sync.
            self.closed.pop_front();
            self.spare_next += 1;
            self.sync_dropped()?;
            self.spares.push(spare);
        } else {
            self.env.disk().remove(&path).map_err(|error| Error::io("remove", &path, error))?;
            self.closed.pop_front();
            self.sync_dropped()?;
        }
        Ok(true)
    }

    fn sync_dropped(&mut self) -> Result<()> {
        planted!("aof_recycle_before_dir_sync" => return Ok(()));
        self.sync_dir()
    }

    /// Removes surplus spares, which crashes can leave. Once a log is encrypted, also removes spares of segments
    /// without the current key.
    pub(super) fn drop_spares(&mut self) -> Result<()> {
        for at in (0..self.spares.len()).rev() {
            let (number, _) = self.spares[at];
            if self.may_lack_current_key(number)? {
                self.spares.remove(at);
                self.remove_spare(number)?;
            }
        }

        self.spares.order_by_key(|(number, bytes)| (*bytes, *number));
        while self.spares.len() > self.spares_max + RESERVE_FILES {
            let Some((number, _)) = self.spares.pop() else { break };
            self.remove_spare(number)?;
        }
        Ok(())
    }

    /// Removes all spares except the reserve. If a spare cannot be removed, the next open finds it.
    pub(super) fn release_spares(&mut self) {
        self.spares.order_by_key(|(number, bytes)| (*bytes, *number));
        while self.spares.len() > RESERVE_FILES {
            let Some((number, bytes)) = self.spares.pop() else { return };
            if self.remove_spare(number).is_err() {
                self.spares.push((number, bytes));
                return;
            }
        }
    }

    /// Deletes dropped segments that reappeared after a failed directory sync.
    pub(super) fn remove_stale(&self, numbers: &[u64]) -> Result<()> {
        for number in numbers {
            // This coverage point is not declared, because it needs a file system that loses directory updates, and the
            // simulated one journals them.
            hooks::reached("aof.stale_name");
            let path = self.path(&segment_name(*number));
            self.env.disk().remove(&path).map_err(|error| Error::io("remove", &path, error))?;
        }
        Ok(())
    }

    /// Unlinks spare `number`.
    pub(super) fn remove_spare(&self, number: u64) -> Result<()> {
        let path = self.path(&spare_name(number));
        self.env.disk().remove(&path).map_err(|error| Error::io("remove", &path, error))
    }

    /// Syncs the directory.
    pub(super) fn sync_dir(&mut self) -> Result<()> {
        let synced = self.env.disk().sync_dir(&self.dir).map_err(|error| Error::io("sync", &self.dir, error));
        self.is_unsynced = synced.is_err();
        synced
    }
}
