//! The file system interface of an [`Env`](super::Env), with POSIX semantics.
//!
//! **What survives a power loss:** a file's contents and length once [`DiskFile::sync`] has returned, and a directory
//! change (create, rename, link, remove) once [`Disk::sync_dir`] has returned for that directory. Nothing else is
//! guaranteed, and writes may reach the disk in any order. **After a failed sync**, dirty pages may be marked clean
//! even though they were lost, so callers must stop writing rather than retry.
//!
//! Paths are used as given, so make a path [`absolute`](Disk::absolute) before storing it. [`Disk::lock_dir`] gives one
//! process exclusive ownership of a directory and its files, and [`Disk::hold_dir`] keeps paths
//! leading to that directory when it is moved.

use std::any::Any;
use std::ffi::OsString;
use std::fmt::Debug;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// How to open a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// An existing file, for reading.
    Read,
    /// An existing file, for reading and writing.
    ReadWrite,
    /// A file that must not exist yet, for reading and writing.
    CreateNew,
}

/// The data that a sync makes durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncKind {
    /// Bytes and the metadata needed to read them, such as a larger length (`fdatasync`).
    Data,
    /// Bytes and all metadata (`fsync`).
    All,
}

/// A directory entry.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DirEntry {
    /// The name within its directory.
    pub name: OsString,
    /// True for a directory.
    pub is_dir: bool,
    /// The file's length; 0 for a directory.
    pub bytes: u64,
}

/// An open file. Dropping it closes it without a sync.
pub type File = Box<dyn DiskFile>;

/// An exclusive directory lock, which is released on drop.
pub type DirLock = Box<dyn Debug + Send + Sync>;

/// A file system.
pub trait Disk: Any + Send + Sync {
    /// Makes `path` absolute, so that it still refers to the same file if the working directory changes.
    fn absolute(&self, path: &Path) -> PathBuf {
        path.to_path_buf()
    }

    /// Returns the path that `path` finally leads to, if it is a symbolic link to something that exists.
    ///
    /// # Errors
    /// Fails if `path` is a link that cannot be followed.
    fn link_target(&self, _path: &Path) -> io::Result<Option<PathBuf>> {
        Ok(None)
    }

    /// Opens `path`.
    ///
    /// # Errors
    /// [`io::ErrorKind::ResourceBusy`] if no file descriptor is free at the moment.
    #[cfg_attr(feature = "simulation", track_caller)]
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<File>;
    /// Renames a file, atomically replacing `to` if it exists.
    #[cfg_attr(feature = "simulation", track_caller)]
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Creates `to` as a hard link to `from`. `to` must not exist.
    #[cfg_attr(feature = "simulation", track_caller)]
    fn link(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Unlinks a file. Open handles remain usable.
    #[cfg_attr(feature = "simulation", track_caller)]
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Removes an empty directory. The default implementation does nothing.
    #[doc(hidden)]
    fn remove_empty_dir(&self, _dir: &Path) -> io::Result<()> {
        Ok(())
    }
    /// Lists a directory, sorted by name.
    fn list(&self, dir: &Path) -> io::Result<Vec<DirEntry>>;
    /// Durably creates a directory and any missing parents. Syncs the parent of each new directory, and also of the
    /// deepest existing one, whose creation may have been interrupted. If a sync fails, the new directory is removed.
    #[cfg_attr(feature = "simulation", track_caller)]
    fn create_dir_all(&self, dir: &Path) -> io::Result<()>;
    /// Renames `from` to `to`, which must not exist. If `to` exists, `from` is unchanged.
    ///
    /// On a file system without hard links, `to` briefly exists as an empty file, which a crash can leave behind.
    fn rename_new(&self, from: &Path, to: &Path) -> io::Result<()> {
        match self.link(from, to) {
            Ok(()) => return self.remove(from),
            Err(error) if !LINK_UNSUPPORTED_ERRORS.contains(&error.kind()) => return Err(error),
            Err(_) => {
                // Reserve the name first, so that the rename cannot overwrite someone else's file.
                self.open(to, OpenMode::CreateNew)?;
            }
        }

        let renamed = self.rename(from, to);
        if renamed.is_err() {
            let _ = self.remove(to);
        }
        renamed
    }

    /// Makes the entries of `dir` durable, as far as its file system supports that.
    ///
    /// # Errors
    /// [`io::ErrorKind::ResourceBusy`] if no file descriptor was free: nothing was attempted, and a later call covers
    /// the same entries.
    #[cfg_attr(feature = "simulation", track_caller)]
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
    /// Takes an exclusive lock on the `LOCK` file in `dir`. Fails with [`io::ErrorKind::WouldBlock`] if it is already
    /// locked. The error says so if this process holds the lock.
    #[cfg_attr(feature = "simulation", track_caller)]
    fn lock_dir(&self, dir: &Path) -> io::Result<DirLock>;
    /// Returns the number of bytes that can still be written below `dir`.
    fn free_space(&self, dir: &Path) -> io::Result<u64>;

    /// Returns a disk that *holds* the directory that is now at the [absolute](Self::absolute) path `dir`, as well as
    /// those that this one holds. By default, a disk cannot hold directories and returns `None`.
    ///
    /// Paths that start with `dir` keep leading into that directory, even if it is renamed or another takes its place.
    /// If it is deleted, or loses its `LOCK` file after [`lock_dir`](Self::lock_dir), they fail with
    /// [`io::ErrorKind::StaleNetworkFileHandle`].
    ///
    /// # Errors
    /// Fails if `dir` cannot be opened.
    fn hold_dir(&self, _dir: &Path) -> io::Result<Option<Arc<dyn Disk>>> {
        Ok(None)
    }

    /// Makes every disk of this process hold the directories that this one holds. This is for a server that has the
    /// process to itself, and only the first call has an effect.
    #[doc(hidden)]
    fn share_held_dirs(&self) {}

    /// Checks that the [held](Self::hold_dir) directories still exist.
    ///
    /// # Errors
    /// [`io::ErrorKind::StaleNetworkFileHandle`] if one was deleted or emptied. There is no other error.
    fn check_dirs(&self) -> io::Result<()> {
        Ok(())
    }

    /// Like [`check_dirs`](Self::check_dirs), but also checks that `path` still leads to `file`. Writes and syncs of a
    /// deleted file succeed, so call this after a sync and before relying on it.
    ///
    /// The caller will not change the bytes before `end` while the file has this name. If another process overwrites
    /// them, later calls may fail too.
    ///
    /// # Errors
    /// Same as [`check_dirs`](Self::check_dirs).
    fn check_file(&self, _file: &File, _path: &Path, _end: u64) -> io::Result<()> {
        self.check_dirs()
    }
}

/// Returns whether `error` proves that there is nothing at the path.
pub fn is_absent(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
}

/// Returns the error for a directory or file that was taken away while it was in use. Its kind is not `NotFound`,
/// because callers answer that by creating what is missing.
pub fn deleted_error(path: &Path) -> io::Error {
    let message = format!(
        "{} was deleted, emptied or replaced while in use: copy out any data that you need before this process stops",
        path.display()
    );
    io::Error::new(io::ErrorKind::StaleNetworkFileHandle, message)
}

impl DirEntry {
    /// Returns whether this is an entry that file systems create at a volume's root. A directory that contains nothing
    /// else counts as empty.
    #[doc(hidden)]
    pub fn belongs_to_volume(&self) -> bool {
        self.is_dir && ["lost+found", ".snapshot", ".snapshots", ".zfs"].iter().any(|name| self.name == *name)
    }
}

/// Errors that indicate that the file system does not support hard links.
const LINK_UNSUPPORTED_ERRORS: [io::ErrorKind; 4] = [
    io::ErrorKind::PermissionDenied,
    io::ErrorKind::Unsupported,
    io::ErrorKind::InvalidInput,
    io::ErrorKind::TooManyLinks,
];

/// Checks the result of writing `bytes` at `offset`, treating an out-of-space error as success if all of the bytes
/// reached the file anyway.
///
/// This happens when the part that did not fit was padding or matched the file's existing contents, such as zeros. The
/// data could then survive a crash, so the caller must not report the record as rejected.
///
/// # Errors
/// Returns [`io::ErrorKind::StorageFull`] if some of `bytes` are missing. Other errors from the write, or from reading
/// the bytes back, are passed through.
pub fn settle_full(file: &File, bytes: &[u8], offset: u64, written: io::Result<()>) -> io::Result<()> {
    let Err(error) = written else { return Ok(()) };
    let is_full = matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded);
    if is_full && contains_at(file, bytes, offset)? { Ok(()) } else { Err(error) }
}

/// Returns true if `file` has `bytes` at `offset`.
fn contains_at(file: &File, bytes: &[u8], offset: u64) -> io::Result<bool> {
    if file.len()? < offset + bytes.len() as u64 {
        return Ok(false);
    }
    let mut actual = vec![0; bytes.len().min(64 << 10)];
    for (part, at) in bytes.chunks(64 << 10).zip((offset..).step_by(64 << 10)) {
        let actual = &mut actual[..part.len()];
        file.read_exact_at(actual, at)?;
        if actual != part {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Block size. Partially overwriting an uncached block makes the kernel read it first.
const BLOCK_BYTES: u64 = 4096;

/// Pads `bytes`, which will be written at `offset`, with zeros up to the next block boundary, but not past `end`.
///
/// A recycled file may not be in the page cache, in which case a partial block write would have to wait for a read.
pub(super) fn fill_block(bytes: &mut Vec<u8>, offset: u64, end: u64) {
    let bytes_end = offset + bytes.len() as u64;
    let last_block = bytes_end / BLOCK_BYTES * BLOCK_BYTES;
    if last_block >= offset && last_block < bytes_end {
        let to = (last_block + BLOCK_BYTES).min(end).max(bytes_end);
        bytes.resize((to - offset) as usize, 0);
    }
}

/// An open file that supports positional I/O from multiple threads.
pub trait DiskFile: Any + Send + Sync {
    /// Writes all of `bytes` at `offset`. If `offset` is beyond the end, the file grows with zeros in between.
    ///
    /// # Errors
    /// After an error any part of `bytes` may have been written.
    #[cfg_attr(feature = "simulation", track_caller)]
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;

    /// Writes `bytes` at `offset`, optimized for small sequential writes. The file must already extend to `end`. The
    /// implementation may zero anything between the written bytes and `end`, and may append padding to `bytes`.
    ///
    /// # Errors
    /// Same as [`write_at`](Self::write_at).
    fn write_over(&self, bytes: &mut Vec<u8>, offset: u64, end: u64) -> io::Result<()> {
        fill_block(bytes, offset, end);
        self.write_at(bytes, offset)
    }

    /// Preallocates zeroed space from `from`, the current length, to `to`. Intended for large writes: small synced
    /// writes may be slower here than over explicitly written zeros.
    ///
    /// # Errors
    /// On error, some of the space may already have been allocated.
    fn allocate(&self, from: u64, to: u64) -> io::Result<()> {
        self.write_zeros(from, to)
    }

    /// Writes zeros over `from..to`.
    ///
    /// # Errors
    /// Same as [`write_at`](Self::write_at).
    fn write_zeros(&self, from: u64, to: u64) -> io::Result<()> {
        const ZEROS: &[u8] = &[0; 64 << 10];
        let mut at = from;
        while at < to {
            let count = (to - at).min(ZEROS.len() as u64);
            self.write_at(&ZEROS[..count as usize], at)?;
            at += count;
        }
        Ok(())
    }

    /// Reads up to `bytes.len()` bytes at `offset`. Returns fewer at the end of the file or after a short read, and 0
    /// only at the end.
    #[cfg_attr(feature = "simulation", track_caller)]
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize>;

    /// Starts reading `from..to` in the background. Returns false if reading the range now is known to block on the
    /// device. I/O errors are reported by the eventual read.
    ///
    /// The engine calls this before a small sample of its reads. While it keeps returning false, `multi_get` and scans
    /// call it for all blocks that they are about to read.
    fn prefetch(&self, _from: u64, _to: u64) -> bool {
        true
    }

    /// Evicts `from..to` from the page cache if possible, so that the next read goes to the device.
    #[doc(hidden)]
    fn evict(&self, _from: u64, _to: u64) {}

    /// Starts writeback of `from..to` without waiting, which shortens the next sync. Only that sync guarantees
    /// durability and reports errors. Works best on consecutive ranges.
    fn begin_writeback(&self, _from: u64, _to: u64) {}

    /// Makes earlier writes through any handle of this file durable.
    #[cfg_attr(feature = "simulation", track_caller)]
    fn sync(&self, kind: SyncKind) -> io::Result<()>;

    /// Like [`sync`](Self::sync) with [`SyncKind::Data`], but only the bytes before `end` have to become durable.
    #[doc(hidden)]
    #[cfg_attr(feature = "simulation", track_caller)]
    fn sync_before(&self, _end: u64) -> io::Result<()> {
        self.sync(SyncKind::Data)
    }

    /// Truncates the file to `bytes`, or extends it with zeros.
    #[cfg_attr(feature = "simulation", track_caller)]
    fn truncate(&self, bytes: u64) -> io::Result<()>;

    /// Returns the file's length.
    fn len(&self) -> io::Result<u64>;

    /// Returns true if the file holds no bytes.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Fills `bytes` from `offset`, continuing after short reads.
    ///
    /// # Errors
    /// [`io::ErrorKind::UnexpectedEof`] if the file ends first.
    fn read_exact_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        let mut done = 0;
        while done < bytes.len() {
            match self.read_at(&mut bytes[done..], offset + done as u64) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(count) => done += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

impl Debug for dyn DiskFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("File").finish_non_exhaustive()
    }
}

/// Reads the whole file at `path`.
pub fn read_file(disk: &dyn Disk, path: &Path) -> io::Result<Vec<u8>> {
    let file = disk.open(path, OpenMode::Read)?;
    let mut bytes = vec![0; usize::try_from(file.len()?).map_err(io::Error::other)?];
    file.read_exact_at(&mut bytes, 0)?;
    Ok(bytes)
}

/// How many times [`insist`] attempts a read.
const READ_ATTEMPTS: u32 = 3;

/// Calls `read`, retrying in case an error is transient. Used where unreadable data would be treated as lost.
pub fn insist<T, E>(mut read: impl FnMut() -> Result<T, E>) -> Result<T, E> {
    for _ in 1..READ_ATTEMPTS {
        if let Ok(done) = read() {
            return Ok(done);
        }
    }
    read()
}

/// Atomically and durably replaces the contents of `path`. A crash leaves either the old or the new contents.
///
/// Writes `path` with the suffix `.tmp`, syncs it, renames it and syncs the directory.
pub fn write_file_atomic(disk: &dyn Disk, path: &Path, bytes: &[u8]) -> io::Result<()> {
    write_file_atomic_as(disk, path, bytes, |_| Ok(()))
}

/// Like [`write_file_atomic`], but calls `prepare` on the empty temporary file to set its owner and permissions.
pub fn write_file_atomic_as(
    disk: &dyn Disk,
    path: &Path,
    bytes: &[u8],
    prepare: impl FnOnce(&Path) -> io::Result<()>,
) -> io::Result<()> {
    let temporary = write_beside(disk, path, bytes, prepare)?;
    disk.rename(&temporary, path)?;
    disk.sync_dir(path.parent().ok_or(io::ErrorKind::InvalidInput)?)
}

/// Writes and syncs a replacement for `path` with the suffix `.tmp` and returns its path, leaving `path` untouched.
/// `prepare` is called while the temporary file is still empty.
pub fn write_beside(
    disk: &dyn Disk,
    path: &Path,
    bytes: &[u8],
    prepare: impl FnOnce(&Path) -> io::Result<()>,
) -> io::Result<PathBuf> {
    let mut name = path.file_name().ok_or(io::ErrorKind::InvalidInput)?.to_os_string();
    name.push(".tmp");
    let temporary = path.with_file_name(name);
    match disk.remove(&temporary) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let file = disk.open(&temporary, OpenMode::CreateNew)?;
    prepare(&temporary)?;
    file.write_at(bytes, 0)?;
    file.sync(SyncKind::All)?;
    Ok(temporary)
}
