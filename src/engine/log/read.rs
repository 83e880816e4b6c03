//! Reads one local or archived segment, using a [`SegmentReader`] on top of a [`ReadAt`] source.
//!
//! The same code reads a local segment file and the decoded contents (*image*) of an archived one, through [`ReadAt`].
//! Readers are shared: [`Log::open_segment`](super::handle::Log::open_segment) returns the existing reader while any
//! caller holds it. The log does not overwrite a file that is being read (rule R11 in `log`). It unlinks the file, and
//! the reader keeps its bytes.
//!
//! Reads may run on any thread and take none of the writer's locks.
//!
//! **Invariant:** while a reader is held, the bytes of a sealed segment, and the written bytes of the active one, do
//! not change. **Tripped by** `aof_recycle_under_reader`.

use super::chain::SegmentMeta;
use super::crypt::{KeyRing, SegmentKey, segment_key};
use super::format::{Fault, FrameKind, HEADER_BYTES, SegmentHeader};
use super::index::format::{FOOTER_LEN_BYTES, Footer, footer_start};
use super::names::segment_name;
use super::rewrite::{SavedChunk, saved_chunk};
use super::scan::FrameReader;
use super::segment_lookup::SegmentLookup;
use super::types::Lsn;
use crate::base::{Error, Result};
use aidb_env::{Env, File, Mutex, OpenMode};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// A random-access byte source: a segment file or an archived segment image.
pub trait ReadAt: Send + Sync {
    /// Reads up to `buffer.len()` bytes at `offset`. A short read means end of file.
    ///
    /// # Errors
    /// Read errors, which name the file or object.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<usize>;

    /// Returns the length when the source was opened. An active segment may have grown since.
    fn bytes(&self) -> u64;

    /// Returns the file's path or the object's key, for errors.
    fn name(&self) -> &Path;
}

impl<R: ReadAt + ?Sized> ReadAt for &R {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<usize> {
        (**self).read_at(buffer, offset)
    }
    fn bytes(&self) -> u64 {
        (**self).bytes()
    }
    fn name(&self) -> &Path {
        (**self).name()
    }
}

impl<R: ReadAt + ?Sized> ReadAt for Arc<R> {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<usize> {
        (**self).read_at(buffer, offset)
    }
    fn bytes(&self) -> u64 {
        (**self).bytes()
    }
    fn name(&self) -> &Path {
        (**self).name()
    }
}

/// Reads from `offset` until `buffer` is full or the file ends, and returns the number of bytes read.
fn fill(file: &File, path: &Path, buffer: &mut [u8], offset: u64) -> Result<usize> {
    let mut done = 0;
    while done < buffer.len() {
        match file.read_at(&mut buffer[done..], offset + done as u64) {
            Ok(0) => break,
            Ok(count) => done += count,
            Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
            Err(error) => return Err(Error::read(path, error)),
        }
    }
    Ok(done)
}

/// Implements [`ReadAt`] for a borrowed file handle.
pub(super) struct BorrowedFile<'f> {
    pub(super) file: &'f File,
    pub(super) path: &'f Path,
    pub(super) bytes: u64,
}

impl ReadAt for BorrowedFile<'_> {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<usize> {
        fill(self.file, self.path, buffer, offset)
    }
    fn bytes(&self) -> u64 {
        self.bytes
    }
    fn name(&self) -> &Path {
        self.path
    }
}

/// A local file open for reading.
pub(crate) struct LocalFile {
    file: File,
    path: PathBuf,
    bytes: u64,
    /// A chunk saved by an interrupted rewrite, which overrides the file's contents.
    saved: Option<SavedChunk>,
}

impl LocalFile {
    pub(crate) fn open(env: &Env, path: PathBuf) -> Result<LocalFile> {
        let opened = env.disk().open(&path, OpenMode::Read).and_then(|file| Ok((file.len()?, file)));
        let (bytes, file) = opened.map_err(|error| match error.kind() {
            std::io::ErrorKind::NotFound => Error::not_found(format_args!("{} does not exist", path.display())),
            _ => Error::io("open", &path, error),
        })?;
        Ok(LocalFile { file, path, bytes, saved: None })
    }

    /// Overlays any chunk saved by an interrupted rewrite, so that the last segment reads as it will after recovery.
    pub(super) fn restored(self, env: &Env, dir: &Path, header: &SegmentHeader) -> Result<LocalFile> {
        Ok(LocalFile { saved: saved_chunk(env, dir, header)?, ..self })
    }
}

impl ReadAt for LocalFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<usize> {
        let read = fill(&self.file, &self.path, buffer, offset)?;
        if let Some(saved) = &self.saved {
            saved.overlay(&mut buffer[..read], offset);
        }
        Ok(read)
    }
    fn bytes(&self) -> u64 {
        self.bytes
    }
    fn name(&self) -> &Path {
        &self.path
    }
}

/// Sentinel for a segment whose end is not known yet.
const UNKNOWN_END: u64 = u64::MAX;

/// One segment, open for reading.
pub struct SegmentReader {
    source: Box<dyn ReadAt>,
    header: SegmentHeader,
    end: AtomicU64,
    lookup: Mutex<Option<Arc<SegmentLookup>>>,
    key: Option<Arc<SegmentKey>>,
}

impl SegmentReader {
    /// Opens segment `number` from `source`. `end` is `None` for the active segment. If the segment is encrypted,
    /// `keys` must contain its key.
    ///
    /// # Errors
    /// [`EncryptionError`](super::LogError::EncryptionError) if the key is missing or wrong,
    /// [`Corruption`](crate::ErrorKind::Corruption) if the header is invalid or belongs to another segment, or a read
    /// error.
    pub fn new(
        source: Box<dyn ReadAt>,
        number: u64,
        end: Option<Lsn>,
        keys: Option<&KeyRing>,
    ) -> Result<SegmentReader> {
        let header = read_header(&*source)?;
        let header =
            header.map_err(|fault| Error::corruption(source.name(), 0, format_args!("segment header {fault}")))?;
        if header.segment_no != number {
            let what = format_args!("segment header has number {}, expected {number}", header.segment_no);
            return Err(Error::corruption(source.name(), 0, what));
        }
        if end.is_some_and(|end| end.0 < header.base_lsn) {
            return Err(Error::corruption(source.name(), 0, "the segment begins after its end"));
        }

        let key = segment_key(keys, &header, source.name())?.map(Arc::new);
        let end = AtomicU64::new(end.map_or(UNKNOWN_END, |end| end.0));
        Ok(SegmentReader { source, header, end, lookup: Mutex::new(None), key })
    }

    /// Opens segment `number` in `dir`, which another process may be writing. `end` is `None` for the last segment.
    pub(super) fn open_external(
        env: &Env,
        dir: &Path,
        number: u64,
        end: Option<Lsn>,
        keys: Option<&KeyRing>,
    ) -> Result<SegmentReader> {
        let mut file = LocalFile::open(env, dir.join(segment_name(number)))?;
        if let Ok(header) = read_header(&file)?
            && end.is_none()
        {
            file = file.restored(env, dir, &header)?;
        }
        SegmentReader::new(Box::new(file), number, end, keys)
    }

    /// Opens the segment file `number` in `dir`.
    pub(crate) fn open_local(
        env: &Env,
        dir: &Path,
        number: u64,
        end: Option<Lsn>,
        keys: Option<&KeyRing>,
    ) -> Result<SegmentReader> {
        let file = LocalFile::open(env, dir.join(segment_name(number)))?;
        SegmentReader::new(Box::new(file), number, end, keys)
    }

    /// Returns the segment's header.
    pub fn header(&self) -> &SegmentHeader {
        &self.header
    }

    /// Returns true if this is the file that `meta` describes, not a replacement with the same number.
    pub(crate) fn is_of(&self, meta: &SegmentMeta) -> bool {
        meta.salt == [0; 16] || meta.salt == self.header.salt
    }

    /// Returns the end of the segment, or `None` while it is being written.
    pub fn end_lsn(&self) -> Option<Lsn> {
        let end = self.end.load(Ordering::Acquire);
        (end != UNKNOWN_END).then_some(Lsn(end))
    }

    /// Records that the segment ends at `end`. Panics if a different end was recorded earlier.
    pub(crate) fn seal(&self, end: Lsn) {
        let previous = self.end.swap(end.0, Ordering::AcqRel);
        assert!(previous == UNKNOWN_END || previous == end.0, "a segment ends once");
    }

    /// Returns the offset of `lsn` in the file or image.
    pub fn offset(&self, lsn: Lsn) -> u64 {
        assert!(lsn.0 >= self.header.base_lsn, "a position lies in its segment");
        HEADER_BYTES as u64 + (lsn.0 - self.header.base_lsn)
    }

    /// Returns a reader over the frames in `from..limit`. `from` must be a frame boundary.
    pub fn frames(self: &Arc<Self>, from: u64, limit: u64) -> FrameReader<Arc<SegmentReader>> {
        FrameReader::new(self.clone(), &self.header, u64::MAX, from, limit).with_key(self.key.clone())
    }

    /// Reads the footer that ends at `end` and returns it with its LSN, or `None` if it is missing or invalid.
    ///
    /// # Errors
    /// Same as [`ReadAt::read_at`].
    pub(super) fn footer(self: &Arc<Self>, end: Lsn) -> Result<Option<(Lsn, Footer)>> {
        let mut last = [0; FOOTER_LEN_BYTES];
        let end_offset = self.offset(end);
        if self.source.read_at(&mut last, end_offset.saturating_sub(FOOTER_LEN_BYTES as u64))? < last.len() {
            return Ok(None);
        }

        let start = footer_start(last, end_offset).filter(|start| *start >= HEADER_BYTES as u64);
        let Some(start) = start else { return Ok(None) };
        let from = self.header.base_lsn + (start - HEADER_BYTES as u64);
        let mut frames = self.frames(from, end.0);
        Ok(match frames.advance()? {
            Some(Ok(header)) if header.kind == FrameKind::Footer => {
                Footer::decode(frames.payload(), self.header.base_lsn).ok().map(|footer| (Lsn(from), footer))
            }
            _ => None,
        })
    }

    /// Returns the sparse index of the segment, which ends at `end`.
    ///
    /// # Errors
    /// Same as [`ReadAt::read_at`], plus any corruption found while scanning.
    pub(crate) fn lookup(self: &Arc<Self>, end: Lsn) -> Result<Arc<SegmentLookup>> {
        if let Some(lookup) = &*self.lookup.lock() {
            return Ok(lookup.clone());
        }
        let from_footer = self.footer(end)?.map(|(_, footer)| SegmentLookup::new(footer.index));
        let built = match from_footer {
            Some(lookup) => lookup,
            None => SegmentLookup::scan(&mut self.frames(self.header.base_lsn, end.0))?,
        };
        let built = Arc::new(built);
        // Another thread may have won the race, but its index is identical.
        Ok(self.lookup.lock().get_or_insert(built).clone())
    }
}

impl ReadAt for SegmentReader {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<usize> {
        self.source.read_at(buffer, offset)
    }
    fn bytes(&self) -> u64 {
        self.source.bytes()
    }
    fn name(&self) -> &Path {
        self.source.name()
    }
}

impl std::fmt::Debug for SegmentReader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "SegmentReader({}, {:?})", self.name().display(), self.end_lsn())
    }
}

/// Reads the segment header at the start of `source`.
pub(super) fn read_header(source: &dyn ReadAt) -> Result<Result<SegmentHeader, Fault>> {
    let mut bytes = vec![0; HEADER_BYTES];
    let bytes_read = source.read_at(&mut bytes, 0)?;
    Ok(if bytes_read < HEADER_BYTES { Err(Fault::Short) } else { SegmentHeader::decode(&bytes) })
}
