//! [`StdDisk`] routes each path to either the real file system or an [in-memory](super::memory) one.

use super::held::HeldDirs;
use super::memory::{self, MemoryFile, MemoryLock};
use super::std::thread_locals::OPEN_HOOK;
use super::std::{SystemDisk, SystemFile, SystemLock};
use super::{DirEntry, Disk, DiskFile, OpenMode, SyncKind};
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

/// The operating system's file system. Like [`StdEnv`](super::StdEnv), the name is also a value.
#[derive(Clone, Debug, Default)]
pub struct StdDisk {
    system: SystemDisk,
}

#[doc(hidden)]
#[expect(non_upper_case_globals, reason = "stands for a unit struct")]
pub const StdDisk: StdDisk = StdDisk { system: SystemDisk(HeldDirs::NONE) };

impl StdDisk {
    /// See [`Env::hold_dir`](super::Env::hold_dir).
    pub(super) fn hold_dir(&self, dir: &Path) -> io::Result<StdDisk> {
        if memory::holds(dir) { Ok(self.clone()) } else { Ok(StdDisk { system: SystemDisk(self.system.0.with(dir)?) }) }
    }

    /// See [`Env::share_held_dirs`](super::Env::share_held_dirs).
    pub(super) fn share_held_dirs(&self) {
        self.system.0.share();
    }
}

/// Sets a function that receives the path of every store that the calling thread opens on the real file system. The
/// simulator uses it to detect tests that bypass the simulated disk.
pub fn set_open_hook(hook: Option<fn(&Path)>) {
    OPEN_HOOK.set(hook);
}

/// Fails if one path is in memory and the other is on disk.
fn check_same_backing(from: &Path, to: &Path) -> io::Result<()> {
    if memory::holds(from) == memory::holds(to) { Ok(()) } else { Err(io::ErrorKind::CrossesDevices.into()) }
}

impl Disk for StdDisk {
    type File = StdFile;
    type DirLock = StdDirLock;

    fn absolute(&self, path: &Path) -> PathBuf {
        if memory::holds(path) {
            return path.to_path_buf();
        }
        // Call the hook here because even an async open resolves its path on the caller's thread.
        if let Some(hook) = OPEN_HOOK.get() {
            hook(path);
        }
        self.system.absolute(path)
    }

    fn link_target(&self, path: &Path) -> io::Result<Option<PathBuf>> {
        if memory::holds(path) { Ok(None) } else { self.system.link_target(path) }
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<StdFile> {
        let file = match memory::holds(path) {
            true => Backing::Memory(memory::open(path, mode)?),
            false => Backing::System(self.system.open(path, mode)?),
        };
        Ok(StdFile(file))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        check_same_backing(from, to)?;
        if memory::holds(from) { memory::rename(from, to) } else { self.system.rename(from, to) }
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        check_same_backing(from, to)?;
        if memory::holds(from) { memory::link(from, to) } else { self.system.link(from, to) }
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        if memory::holds(path) { memory::remove(path) } else { self.system.remove(path) }
    }

    fn remove_empty_dir(&self, dir: &Path) -> io::Result<()> {
        if memory::holds(dir) { Ok(()) } else { self.system.remove_empty_dir(dir) }
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<DirEntry>> {
        if memory::holds(dir) { memory::list(dir) } else { self.system.list(dir) }
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        if memory::holds(dir) { memory::create_dir_all(dir) } else { self.system.create_dir_all(dir) }
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        if memory::holds(dir) { Ok(()) } else { self.system.sync_dir(dir) }
    }

    fn lock_dir(&self, dir: &Path) -> io::Result<StdDirLock> {
        let lock = match memory::holds(dir) {
            true => Backing::Memory(memory::lock_dir(dir)?),
            false => Backing::System(self.system.lock_dir(dir)?),
        };
        Ok(StdDirLock { _lock: lock })
    }

    fn free_space(&self, dir: &Path) -> io::Result<u64> {
        if memory::holds(dir) { memory::free_space(dir) } else { self.system.free_space(dir) }
    }

    fn check_dirs(&self) -> io::Result<()> {
        self.system.check_dirs()
    }

    fn check_file(&self, file: &StdFile, path: &Path, end: u64) -> io::Result<()> {
        match &file.0 {
            Backing::System(file) => self.system.check_file(file, path, end),
            Backing::Memory(_) => Ok(()),
        }
    }
}

/// Either a real or an in-memory resource.
#[derive(Debug)]
enum Backing<S, M> {
    System(S),
    Memory(M),
}

/// A locked directory.
#[derive(Debug)]
pub struct StdDirLock {
    _lock: Backing<SystemLock, MemoryLock>,
}

/// An open file, either on disk or in memory.
pub struct StdFile(Backing<SystemFile, MemoryFile>);

impl fmt::Debug for StdFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StdFile").finish_non_exhaustive()
    }
}

impl StdFile {
    #[inline]
    fn file(&self) -> &dyn DiskFile {
        match &self.0 {
            Backing::System(file) => file,
            Backing::Memory(file) => file,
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

    fn evict(&self, from: u64, to: u64) {
        self.file().evict(from, to);
    }

    fn begin_writeback(&self, from: u64, to: u64) {
        self.file().begin_writeback(from, to);
    }

    fn sync(&self, kind: SyncKind) -> io::Result<()> {
        self.file().sync(kind)
    }

    fn sync_before(&self, end: u64) -> io::Result<()> {
        self.file().sync_before(end)
    }

    fn truncate(&self, bytes: u64) -> io::Result<()> {
        self.file().truncate(bytes)
    }

    fn len(&self) -> io::Result<u64> {
        self.file().len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::read_file;

    fn create(path: &Path, bytes: &[u8]) -> StdFile {
        let file = StdDisk.open(path, OpenMode::CreateNew).unwrap();
        file.write_at(bytes, 0).unwrap();
        file
    }

    fn names_and_sizes(dir: &Path) -> Vec<(String, u64)> {
        let entries = StdDisk.list(dir).unwrap().into_iter();
        entries.map(|entry| (entry.name.into_string().unwrap(), entry.bytes)).collect()
    }

    #[test]
    fn removed_name_is_reusable_while_file_is_open() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("table");
        let writer = create(&path, b"old");
        let reader = StdDisk.open(&path, OpenMode::Read).unwrap();
        StdDisk.remove(&path).unwrap();
        assert_eq!(names_and_sizes(dir.path()), []);
        assert_eq!(StdDisk.remove(&path).unwrap_err().kind(), io::ErrorKind::NotFound);
        create(&path, b"newer");
        writer.write_at(b"O", 0).unwrap();
        let mut bytes = [0; 3];
        reader.read_exact_at(&mut bytes, 0).unwrap();
        assert_eq!((&bytes, &*read_file(&StdDisk, &path).unwrap()), (b"Old", &b"newer"[..]));
        drop((writer, reader));
        StdDisk.remove(dir.path()).unwrap_err();
        assert_eq!(names_and_sizes(dir.path()), [("table".into(), 5)]);
    }

    #[test]
    fn open_files_can_be_replaced_and_synced_through_any_handle() {
        let dir = tempfile::tempdir().unwrap();
        let spare = dir.path().join("spare");
        let segment = dir.path().join("segment");
        let writer = create(&spare, b"head");
        let replaced = create(&segment, b"replaced");
        StdDisk.rename(&spare, &segment).unwrap();
        assert_eq!(replaced.len().unwrap(), 8);
        let reader = StdDisk.open(&segment, OpenMode::Read).unwrap();
        writer.allocate(4, 9000).unwrap();
        assert_eq!(names_and_sizes(dir.path()), [("segment".into(), 9000)]);
        reader.sync(SyncKind::Data).unwrap();
        StdDisk.sync_dir(dir.path()).unwrap();
        assert_eq!(read_file(&StdDisk, &segment).unwrap(), [&b"head"[..], &[0; 8996]].concat());
        assert_eq!(reader.read_at(&mut [0], 20_000).unwrap(), 0);
        assert!(StdDisk.free_space(dir.path()).unwrap() > 0);
    }
}
