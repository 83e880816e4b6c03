//! Reads a segment's bytes from either a segment file or an archived object.

use super::location::error_text;
use aidb_engine::aof::archive::object::ObjectReader;
use aidb_engine::aof::archive::{ArchiveStorage, ObjectInfo, ObjectSource, PutOutcome};
use aidb_engine::log::KeyRing;
use aidb_engine::log::read::ReadAt;
use std::cell::RefCell;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Offset of the magic number, in both segment files and archived objects.
const MAGIC_OFFSET: u64 = 4;
const OBJECT_MAGIC: &[u8] = b"AiDbObj";
const WINDOW_BYTES: usize = 1 << 20;

/// A buffered segment reader, optimized for sequential access.
pub(super) struct Image {
    source: Box<dyn ReadAt>,
    /// The read-ahead buffer and its offset in the segment.
    window: RefCell<(u64, Vec<u8>)>,
}

impl Image {
    /// Opens a segment file or an archived object. `keys` is used to decrypt the object's blocks.
    pub(super) fn open(path: &Path, keys: Option<&KeyRing>) -> Result<Image, String> {
        let opened = File::open(path).and_then(|file| Ok((file.metadata()?.len(), file)));
        let (bytes, file) = opened.map_err(|error| format!("{}: {error}", path.display()))?;
        let file = LocalFile { file, path: path.to_path_buf(), bytes };
        let mut magic = [0; OBJECT_MAGIC.len()];
        let read = file.read_at(&mut magic, MAGIC_OFFSET).map_err(error_text)?;
        let source: Box<dyn ReadAt> = if magic[..read] == *OBJECT_MAGIC {
            let key = path.to_string_lossy();
            Box::new(ObjectReader::open(Arc::new(SingleFileArchive(file)), &key, bytes, keys).map_err(error_text)?)
        } else {
            Box::new(file)
        };
        Ok(Image { source, window: RefCell::default() })
    }

    /// Reads `len` bytes at `offset`, or fewer if the segment ends first.
    pub(super) fn read(&self, offset: u64, len: usize) -> Result<Vec<u8>, String> {
        // Clamp the length to the end of the segment.
        let len = len.min(usize::try_from(self.bytes().saturating_sub(offset)).unwrap_or(usize::MAX));
        let (start, window) = &mut *self.window.borrow_mut();
        let read_buffered = |start: u64, window: &[u8]| {
            let at = usize::try_from(offset.checked_sub(start)?).ok()?;
            window.get(at..at.checked_add(len)?).map(<[u8]>::to_vec)
        };
        if let Some(bytes) = read_buffered(*start, window) {
            return Ok(bytes);
        }

        let mut new_window = std::mem::take(window);
        new_window.resize(len.max(WINDOW_BYTES), 0);
        let read = self.source.read_at(&mut new_window, offset).map_err(error_text)?;
        new_window.truncate(read);
        *start = offset;
        *window = new_window;
        Ok(window[..len.min(read)].to_vec())
    }

    /// Returns the segment size in bytes.
    pub(super) fn bytes(&self) -> u64 {
        self.source.bytes()
    }
}

#[derive(Debug)]
struct LocalFile {
    file: File,
    path: PathBuf,
    bytes: u64,
}

impl ReadAt for LocalFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> aidb_engine::Result<usize> {
        let mut filled = 0;
        while filled < buffer.len() {
            match self.file.read_at(&mut buffer[filled..], offset + filled as u64) {
                Ok(0) => break,
                Ok(count) => filled += count,
                Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
                Err(error) => return Err(aidb_engine::Error::io("read", &self.path, error)),
            }
        }
        Ok(filled)
    }

    fn bytes(&self) -> u64 {
        self.bytes
    }

    fn name(&self) -> &Path {
        &self.path
    }
}

/// Presents a local file as a read-only archive that returns this file for every key.
#[derive(Debug)]
struct SingleFileArchive(LocalFile);

impl SingleFileArchive {
    fn unsupported<T>(&self) -> aidb_engine::Result<T> {
        let error = std::io::Error::from(std::io::ErrorKind::Unsupported);
        Err(aidb_engine::Error::io("change", &self.0.path, error))
    }
}

impl ArchiveStorage for SingleFileArchive {
    fn put_new(&self, _key: &str, _source: &dyn ObjectSource) -> aidb_engine::Result<PutOutcome> {
        self.unsupported()
    }

    fn head(&self, _key: &str) -> aidb_engine::Result<Option<u64>> {
        Ok(Some(self.0.bytes))
    }

    fn read(&self, _key: &str, range: Range<u64>) -> aidb_engine::Result<Vec<u8>> {
        let end = range.end.min(self.0.bytes);
        let mut bytes = vec![0; usize::try_from(end.saturating_sub(range.start)).unwrap_or(0)];
        let read = self.0.read_at(&mut bytes, range.start)?;
        bytes.truncate(read);
        Ok(bytes)
    }

    fn list(&self, _prefix: &str) -> aidb_engine::Result<Vec<ObjectInfo>> {
        self.unsupported()
    }

    fn delete(&self, _key: &str) -> aidb_engine::Result<()> {
        self.unsupported()
    }
}
