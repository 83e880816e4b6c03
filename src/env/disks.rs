//! [`StdDisk`]: the file system of the operating system, and directories [in memory](super::memory). The path determines which one is used.

use super::memory::{self, MemoryFile, MemoryLock};
use super::std::{SystemDisk, SystemFile, SystemLock};
use super::{DirEntry, Disk, DiskFile, OpenMode, SyncKind};
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

/// The file system of the operating system.
#[derive(Clone, Copy, Debug, Default)]
pub struct StdDisk;

/// Fails if only one of two paths is in memory.
fn check_same(from: &Path, to: &Path) -> io::Result<()> {
    if memory::holds(from) == memory::holds(to) { Ok(()) } else { Err(io::ErrorKind::CrossesDevices.into()) }
}

impl Disk for StdDisk {
    type File = StdFile;
    type DirLock = StdDirLock;

    fn absolute(&self, path: &Path) -> PathBuf {
        SystemDisk.absolute(path)
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<StdFile> {
        let file = match memory::holds(path) {
            true => Place::Memory(memory::open(path, mode)?),
            false => Place::System(SystemDisk.open(path, mode)?),
        };
        Ok(StdFile(file))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        check_same(from, to)?;
        if memory::holds(from) { memory::rename(from, to) } else { SystemDisk.rename(from, to) }
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        check_same(from, to)?;
        if memory::holds(from) { memory::link(from, to) } else { SystemDisk.link(from, to) }
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        if memory::holds(path) { memory::remove(path) } else { SystemDisk.remove(path) }
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<DirEntry>> {
        if memory::holds(dir) { memory::list(dir) } else { SystemDisk.list(dir) }
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        if memory::holds(dir) { memory::create_dir_all(dir) } else { SystemDisk.create_dir_all(dir) }
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        if memory::holds(dir) { Ok(()) } else { SystemDisk.sync_dir(dir) }
    }

    fn lock_dir(&self, dir: &Path) -> io::Result<StdDirLock> {
        let lock = match memory::holds(dir) {
            true => Place::Memory(memory::lock_dir(dir)?),
            false => Place::System(SystemDisk.lock_dir(dir)?),
        };
        Ok(StdDirLock { _lock: lock })
    }

    fn free_space(&self, dir: &Path) -> io::Result<u64> {
        if memory::holds(dir) { memory::free_space(dir) } else { SystemDisk.free_space(dir) }
    }
}

/// An item of the operating system, or one in memory.
#[derive(Debug)]
enum Place<S, M> {
    System(S),
    Memory(M),
}

/// A locked directory.
#[derive(Debug)]
pub struct StdDirLock {
    _lock: Place<SystemLock, MemoryLock>,
}

/// A file of the operating system.
pub struct StdFile(Place<SystemFile, MemoryFile>);

impl fmt::Debug for StdFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StdFile").finish_non_exhaustive()
    }
}

impl StdFile {
    #[inline]
    fn file(&self) -> &dyn DiskFile {
        match &self.0 {
            Place::System(file) => file,
            Place::Memory(file) => file,
        }
    }
}

impl DiskFile for StdFile {
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.file().write_at(bytes, offset)
    }

    fn write_over(&self, bytes: &mut Vec<u8>, offset: u64, end: u64) -> io::Result<()> {
        self.file().write_over(bytes, offset, end)
    }

    fn allocate(&self, from: u64, to: u64) -> io::Result<()> {
        self.file().allocate(from, to)
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        self.file().read_at(bytes, offset)
    }

    fn prefetch(&self, from: u64, to: u64) -> bool {
        self.file().prefetch(from, to)
    }

    fn begin_writeback(&self, from: u64, to: u64) {
        self.file().begin_writeback(from, to);
    }

    fn sync(&self, kind: SyncKind) -> io::Result<()> {
        self.file().sync(kind)
    }

    fn truncate(&self, bytes: u64) -> io::Result<()> {
        self.file().truncate(bytes)
    }

    fn len(&self) -> io::Result<u64> {
        self.file().len()
    }
}
