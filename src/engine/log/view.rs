//! Read-only access to a log directory through [`ReadOnlyChain`], with or without a live writer.
//!
//! Any number of processes may read. Nothing is locked, created or written.
//!
//! **Visibility.** The writer's in-memory position is unknown, so [`Visibility::Durable`] ends at the highest durable
//! LSN recorded by frames and segments (rules R2 and R4 in `log`). That covers every durable frame once the writer goes
//! idle and writes a durability marker (MARK). Without a writer, synced frames past that LSN stay hidden until the log
//! is reopened. [`Visibility::Written`] includes all valid frames.
//!
//! **Concurrent changes.** When the writer rolls, even during a listing, the directory is listed again. Segments that
//! it drops disappear. It may recycle a dropped segment that is still open here. It first writes a header with a new
//! salt, so the new frames fail this reader's checksums, which use the old salt. A bad frame in a file that is no
//! longer the same segment is reported as truncated. After reopening, the writer may replace the last segment with one
//! that has the same number and a different salt.
//!
//! **Invariant:** the visible chain has no gaps, and was in the directory at one time. **Checked by**
//! `a_roll_during_a_refresh_hides_no_records` and `a_view_follows_a_writer_that_dies_and_comes_back`.

use super::chain::{LogStart, SegmentChain, SegmentMeta, SegmentQuery, Visibility, WaitOutcome};
use super::crypt::KeyRing;
use super::end_marker::{EndMarker, ends_early};
use super::format::{Fault, SegmentHeader};
use super::names::{Listing, segment_name};
use super::read::{LocalFile, ReadAt, SegmentReader, read_header};
use super::scan::scan_past_bad_frame;
use super::types::Lsn;
use crate::base::{Error, ErrorKind, Result};
use aidb_env::{Env, Mutex, OpenMode, SyncKind, threads};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of attempts to list a directory that is changing.
const ATTEMPTS: u32 = 20;
/// How often to check for new records while waiting.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How far to look for frames behind zeros. This covers a lost disk block without reading all the preallocated space.
const BLANK_SCAN_BYTES: u64 = 64 << 10;

/// The segments in a directory that this process does not write.
pub struct ReadOnlyChain {
    env: Env,
    dir: PathBuf,
    keys: Option<KeyRing>,
    seen: Mutex<ChainSnapshot>,
}

/// The result of the last listing.
struct ChainSnapshot {
    /// Oldest first.
    headers: Vec<SegmentHeader>,
    tail: Option<Tail>,
    end_marker: EndMarker,
}

/// How far the last segment has been read.
struct Tail {
    reader: Arc<SegmentReader>,
    /// End of the last valid frame.
    end: u64,
    /// The highest durable LSN recorded by any frame so far.
    durable: u64,
    /// Why there is no valid frame at `end`.
    fault: Fault,
}

impl std::fmt::Debug for ReadOnlyChain {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ViewChain({})", self.dir.display())
    }
}

impl ChainSnapshot {
    fn meta(&self, index: usize) -> SegmentMeta {
        let header = &self.headers[index];
        SegmentMeta {
            number: header.segment_no,
            base_lsn: Lsn(header.base_lsn),
            end_lsn: self.headers.get(index + 1).map(|next| Lsn(next.base_lsn)),
            base_id: header.base_id,
            base_ts: header.base_ts,
            salt: header.salt,
        }
    }

    /// Reads any frames added to the last segment since the previous call.
    fn advance_tail(&mut self, chain: &ReadOnlyChain) -> Result<()> {
        let Some(last) = self.headers.last() else { return Ok(()) };
        if self.tail.as_ref().is_none_or(|tail| tail.reader.header() != last) {
            let reader =
                SegmentReader::open_external(&chain.env, &chain.dir, last.segment_no, None, chain.keys.as_ref())?;
            if reader.header() != last {
                return Err(Error::not_found(format_args!("{} was replaced", reader.name().display())));
            }
            self.tail = Some(Tail {
                reader: Arc::new(reader),
                end: last.base_lsn,
                durable: last.base_lsn,
                fault: Fault::Blank,
            });
        }

        let Some(tail) = &mut self.tail else { return Ok(()) };
        let mut frames = tail.reader.frames(tail.end, u64::MAX / 2).probing();
        tail.fault = loop {
            let lsn = frames.lsn();
            match frames.advance()? {
                Some(Ok(header)) => tail.durable = tail.durable.max(header.durable(lsn).unwrap_or(0)),
                // Either the end of the written data or corruption. `check_tail` can tell which.
                Some(Err(fault)) => break fault,
                None => break Fault::Blank,
            }
        };

        tail.end = frames.lsn();
        // During a roll, the writer carries frames past the end of the old segment. They stop belonging to it once the
        // next segment is renamed into place, so check whether that has happened.
        match chain.file(&chain.dir.join(segment_name(last.segment_no + 1))) {
            Ok(_) => {
                Err(Error::not_found(format_args!("{} is no longer the last segment", tail.reader.name().display())))
            }
            Err(error) if *error.kind() == ErrorKind::NotFound => Ok(()),
            Err(error) => Err(error),
        }
    }
}

impl ReadOnlyChain {
    /// Opens a view of the log in `dir`, with `keys` if it is encrypted.
    ///
    /// # Errors
    /// [`Corruption`](crate::ErrorKind::Corruption) for a bad segment header or a missing segment, or an I/O error.
    pub fn open(env: Env, dir: &Path, keys: Option<KeyRing>) -> Result<ReadOnlyChain> {
        let seen = Mutex::new(ChainSnapshot { headers: Vec::new(), tail: None, end_marker: EndMarker::default() });
        let chain = ReadOnlyChain { dir: env.disk().absolute(dir), env, keys, seen };
        chain.refresh()?;
        Ok(chain)
    }

    /// Returns each segment's key ID, oldest first, with 0 for an unencrypted segment.
    pub fn key_ids(&self) -> Vec<u32> {
        self.seen.lock().headers.iter().map(|header| header.key_id).collect()
    }

    /// Returns the directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the log ID and epoch as of the last listing.
    pub(super) fn log_id_and_epoch(&self) -> Option<([u8; 16], u64)> {
        self.seen.lock().headers.last().map(|last| (last.log_id, last.epoch))
    }

    /// Lists the directory again and returns the segments, oldest first.
    pub(super) fn list_segments(&self) -> Result<Vec<SegmentMeta>> {
        self.refresh()?;
        let seen = self.seen.lock();
        Ok((0..seen.headers.len()).map(|index| seen.meta(index)).collect())
    }

    /// Returns the end of the visible records at the last listing.
    pub(super) fn seen_to(&self, visibility: Visibility) -> Lsn {
        let seen = self.seen.lock();
        let tail = seen.tail.as_ref();
        Lsn(tail.map_or(0, |tail| match visibility {
            Visibility::Durable => tail.durable,
            Visibility::Written => tail.end,
        }))
    }

    /// Makes the frames before `end` durable on the writer's behalf, unless the log records that they are.
    ///
    /// # Errors
    /// The sync failed. Linux reports that to the writer too.
    pub(crate) fn sync_to(&self, end: Lsn) -> Result<()> {
        let durable = self.seen_to(Visibility::Durable);
        let seen = self.seen.lock();
        let marker = seen.end_marker;
        let last = seen.headers.last().map_or(0, |last| last.segment_no);
        drop(seen);
        if end <= durable.max(Lsn(marker.lsn)) {
            return Ok(());
        }

        let disk = self.env.disk();
        let path = self.dir.join(segment_name(last));
        let mut synced = disk.open(&path, OpenMode::Read).and_then(|file| file.sync(SyncKind::Data));
        if marker.segment < last {
            synced = synced.and_then(|()| disk.sync_dir(&self.dir));
        }

        use io::ErrorKind::{InvalidInput, NotFound, PermissionDenied, ReadOnlyFilesystem};
        match synced {
            // The writer syncs a segment before it drops it, and read-only media have nothing to sync.
            Err(error) if matches!(error.kind(), NotFound | InvalidInput | PermissionDenied | ReadOnlyFilesystem) => {
                Ok(())
            }
            synced => synced.map_err(|error| Error::io("sync", &path, error)),
        }
    }

    /// Checks that the log really ends where the last listing stopped reading.
    ///
    /// # Errors
    /// [`Corruption`](crate::ErrorKind::Corruption) if a later frame (rule R2) or the end marker (R12) records that
    /// position as durable.
    pub(crate) fn check_tail(&self) -> Result<()> {
        self.find_corrupt_tail()?.map_or(Ok(()), |(error, _)| Err(error))
    }

    /// Moves the end past any frame that [`check_tail`](Self::check_tail) would reject, so that cursors return the
    /// records before it and then fail.
    pub(crate) fn include_corrupt_tail(&mut self) -> Result<()> {
        if let Some((_, durable)) = self.find_corrupt_tail()?
            && let Some(tail) = &mut self.seen.lock().tail
        {
            tail.end = durable;
            tail.durable = durable;
        }
        Ok(())
    }

    /// If reading stopped at a corrupt frame, describes it and returns the durable LSN that later frames record.
    fn find_corrupt_tail(&self) -> Result<Option<(Error, u64)>> {
        let tail = self.seen.lock().tail.as_ref().map(|tail| (Arc::clone(&tail.reader), tail.end, tail.fault));
        let Some((reader, end, fault)) = tail else { return Ok(None) };
        let offset = reader.offset(Lsn(end));
        let known_end = self.seen.lock().end_marker.lsn;
        if end < known_end && self.is_current(&reader)? {
            return Ok(Some((Error::corruption(reader.name(), offset, ends_early(end, known_end)), known_end)));
        }

        let limit = if fault == Fault::Blank { reader.bytes().min(offset + BLANK_SCAN_BYTES) } else { reader.bytes() };
        let trailing = scan_past_bad_frame(Arc::clone(&reader), reader.header(), limit, end)?;
        if trailing.durable <= end {
            return Ok(None);
        }

        // A live writer may have completed the frame since it was read, or recycled the file.
        let is_valid_now = matches!(reader.frames(end, u64::MAX / 2).advance()?, Some(Ok(_)));
        if is_valid_now || !self.is_current(&reader)? {
            return Ok(None);
        }
        let witness = reader.offset(Lsn(trailing.witness));
        let what = format_args!("frame {fault}, and the one at offset {witness} says that it was durable");
        Ok(Some((Error::corruption(reader.name(), offset, what), trailing.durable)))
    }

    /// Reads the directory and the last segment again.
    fn refresh(&self) -> Result<()> {
        if self.try_refresh_tail() {
            return Ok(());
        }
        let mut attempt = 0;
        loop {
            let mut seen = self.seen.lock();
            let refreshed = self.list().and_then(|listing| {
                seen.headers = self.headers(&listing, &seen.headers)?;
                seen.end_marker = listing.known_end();
                seen.advance_tail(self)
            });
            drop(seen);
            attempt += 1;
            match refreshed {
                Err(error) if attempt < ATTEMPTS && (*error.kind() == ErrorKind::NotFound || error.is_corruption()) => {
                    // The directory changed during the listing.
                    threads::relax();
                }
                refreshed => return refreshed,
            }
        }
    }

    /// Reads new frames in the last segment without listing the directory. Returns false if the chain may have changed,
    /// which can only happen at either end.
    fn try_refresh_tail(&self) -> bool {
        let mut seen = self.seen.lock();
        let exists = |known: Option<&SegmentHeader>| {
            known.is_some_and(|known| self.header(known.segment_no).is_ok_and(|found| found == *known))
        };
        exists(seen.headers.first()) && exists(seen.headers.last()) && seen.advance_tail(self).is_ok()
    }

    fn list(&self) -> Result<Listing> {
        let listed = self.env.disk().list(&self.dir).map_err(|error| Error::io("list", &self.dir, error))?;
        Ok(Listing::classify(listed))
    }

    /// Returns the headers of the listed segments, reusing those in `known` that cannot have changed.
    fn headers(&self, listing: &Listing, known: &[SegmentHeader]) -> Result<Vec<SegmentHeader>> {
        listing.check_newest(&self.dir)?;
        let mut headers: Vec<SegmentHeader> = Vec::new();
        for (number, _) in listing.segments.iter().rev() {
            let last = headers.first();
            if last.is_some_and(|last| *number < last.first_no) {
                break;
            }

            // Only the last known segment can have been replaced.
            let is_immutable = |index: &usize| index + 1 < known.len() && headers.len() > 1;
            let at = known.binary_search_by_key(number, |header| header.segment_no).ok().filter(is_immutable);
            let header = match at {
                Some(index) => known[index],
                None => self.header(*number)?,
            };

            if let Some(after) = headers.last() {
                let path = self.dir.join(segment_name(after.segment_no - 1));
                if after.segment_no != number + 1 {
                    return Err(Error::corruption(&path, 0, "the segment is missing, and a later one exists"));
                }
                if after.log_id != header.log_id || after.base_lsn < header.base_lsn {
                    return Err(Error::corruption(&path, 0, "the next segment does not continue this one"));
                }
            }
            headers.push(header);
        }
        headers.reverse();
        Ok(headers)
    }

    fn header(&self, number: u64) -> Result<SegmentHeader> {
        let path = self.dir.join(segment_name(number));
        let header = read_header(&self.file(&path)?)?;
        let header = header.map_err(|fault| Error::corruption(&path, 0, format_args!("segment header {fault}")))?;
        if header.segment_no != number {
            return Err(Error::corruption(&path, 0, format_args!("segment header has number {}", header.segment_no)));
        }
        Ok(header)
    }

    fn file(&self, path: &Path) -> Result<LocalFile> {
        LocalFile::open(&self.env, path.to_owned())
    }
}

impl SegmentChain for ReadOnlyChain {
    fn first(&self) -> Result<LogStart> {
        let first = self.locate(SegmentQuery::First)?;
        Ok(first.map_or(LogStart::default(), |meta| LogStart { lsn: meta.base_lsn, id: meta.base_id }))
    }

    fn visible(&self, visibility: Visibility) -> Result<Lsn> {
        self.refresh()?;
        Ok(self.seen_to(visibility))
    }

    fn locate(&self, at: SegmentQuery) -> Result<Option<SegmentMeta>> {
        let seen = self.seen.lock();
        let meta = |index: usize| seen.meta(index);
        Ok(at.index_in(seen.headers.len(), meta).map(meta))
    }

    fn open(&self, meta: &SegmentMeta) -> Result<Arc<SegmentReader>> {
        let end = meta.end_lsn;
        let reader = SegmentReader::open_external(&self.env, &self.dir, meta.number, end, self.keys.as_ref());
        let not_found_error =
            || Error::not_found(format_args!("segment {} of {} is gone", meta.number, self.dir.display()));
        match reader {
            Ok(reader) if reader.header().salt == meta.salt => Ok(Arc::new(reader)),
            Ok(_) => Err(not_found_error()),
            // The segment may have been dropped and its file recycled.
            Err(error) if *error.kind() == ErrorKind::NotFound || error.is_corruption() => {
                let exists = self.list()?.segments.iter().any(|(number, _)| *number == meta.number);
                Err(if exists { error } else { not_found_error() })
            }
            Err(error) => Err(error),
        }
    }

    fn is_current(&self, reader: &SegmentReader) -> Result<bool> {
        let path = self.dir.join(segment_name(reader.header().segment_no));
        match self.file(&path).and_then(|file| read_header(&file)) {
            Ok(Ok(header)) => Ok(header == *reader.header()),
            // A segment file's header is never partial, so it is either valid or corrupt.
            Ok(Err(_)) => Ok(true),
            Err(error) if *error.kind() == ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }

    fn is_foreign(&self) -> bool {
        true
    }

    fn is_open(&self) -> Result<bool> {
        Ok(true)
    }

    fn wait(&self, seen: Lsn, visibility: Visibility, timeout: Option<Duration>) -> Result<WaitOutcome> {
        let start = self.env.now();
        loop {
            if self.visible(visibility)? > seen {
                return Ok(WaitOutcome::More);
            }
            if timeout.is_some_and(|timeout| self.env.now().since(start) >= timeout) {
                return Ok(WaitOutcome::TimedOut);
            }
            // The writer is in another process and cannot notify us, so poll.
            self.env.sleep(POLL_INTERVAL);
        }
    }
}
