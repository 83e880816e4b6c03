//! [`TestDisk`] adds counters and fault injection to every kind of [`Files`]. Only in-memory disk images are really
//! synced, since only they can crash.

use super::State;
use super::image::ImageDisk;
use aidb_env::{DirEntry, DirLock, Disk, DiskFile, Env, File, OpenMode, SyncKind, new_dir_in_memory};
use parking_lot::Mutex;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

#[derive(Clone)]
pub(super) struct TestDisk {
    pub(super) state: Arc<Mutex<State>>,
    pub(super) files: Files,
}

#[derive(Clone)]
pub(super) enum Files {
    Images,
    System,
    /// The in-memory root directory, and the lock that keeps its files alive.
    Memory(Arc<(PathBuf, DirLock)>),
}

struct TestFile {
    file: File,
    #[cfg(test)]
    path: Arc<Path>,
    disk: TestDisk,
}

impl Files {
    pub(super) fn in_memory() -> Files {
        let root = new_dir_in_memory();
        let lock = Env::os()
            .disk()
            .create_dir_all(&root)
            .and_then(|()| Env::os().disk().lock_dir(&root))
            .expect("a new directory");
        Files::Memory(Arc::new((root, lock)))
    }
}

impl TestDisk {
    pub(super) fn uses_real_time(&self) -> bool {
        !matches!(self.files, Files::Images)
    }

    fn images(&self) -> ImageDisk {
        ImageDisk(Arc::clone(&self.state))
    }

    /// Maps a test path to the path to pass to the real disk.
    fn resolve(&self, path: &Path) -> PathBuf {
        match &self.files {
            Files::Memory(root) => root.0.join(path.strip_prefix("/").unwrap_or(path)),
            _ => path.to_path_buf(),
        }
    }
}

impl Disk for TestDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<File> {
        self.state.lock().reads += 1;
        let file = match self.files {
            Files::Images => self.images().open(path, mode)?,
            _ => Env::os().disk().open(&self.resolve(path), mode)?,
        };
        Ok(Box::new(TestFile {
            file,
            #[cfg(test)]
            path: path.into(),
            disk: self.clone(),
        }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        match self.files {
            Files::Images => self.images().rename(from, to),
            _ => Env::os().disk().rename(&self.resolve(from), &self.resolve(to)),
        }
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        match self.files {
            Files::Images => self.images().link(from, to),
            _ => Env::os().disk().link(&self.resolve(from), &self.resolve(to)),
        }
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        match self.files {
            Files::Images => self.images().remove(path),
            _ => Env::os().disk().remove(&self.resolve(path)),
        }
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<DirEntry>> {
        let entries = match self.files {
            Files::Images => self.images().list(dir)?,
            _ => Env::os().disk().list(&self.resolve(dir))?,
        };
        self.state.lock().reads += entries.len() as u64;
        Ok(entries)
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        match self.files {
            Files::Images => self.images().create_dir_all(dir),
            _ => Env::os().disk().create_dir_all(&self.resolve(dir)),
        }
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        match self.files {
            Files::Images => self.images().sync_dir(dir),
            _ => Ok(()),
        }
    }

    /// In-memory directories are not locked, because unlocking would delete files that the test wants to reopen.
    fn lock_dir(&self, dir: &Path) -> io::Result<DirLock> {
        if matches!(self.files, Files::System) { Env::os().disk().lock_dir(dir) } else { Ok(Box::new(())) }
    }

    fn free_space(&self, dir: &Path) -> io::Result<u64> {
        match self.files {
            Files::Images => self.images().free_space(dir),
            Files::System => Env::os().disk().free_space(dir),
            Files::Memory(_) => Ok(1 << 40),
        }
    }
}

impl TestFile {
    fn sync_with(&self, sync: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        if self.disk.state.lock().syncs_fail {
            return Err(io::Error::other("the device is gone"));
        }
        self.disk.state.lock().steps.push('s');
        if matches!(self.disk.files, Files::Images) { sync() } else { Ok(()) }
    }

    fn check_write(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        if !self.disk.state.lock().writes_fail {
            return Ok(());
        }
        self.file.write_at(&bytes[..bytes.len() / 2], offset)?;
        Err(io::ErrorKind::StorageFull.into())
    }
}

impl DiskFile for TestFile {
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.check_write(bytes, offset)?;
        self.file.write_at(bytes, offset)
    }

    fn write_over(&self, bytes: &mut Vec<u8>, offset: u64, end: u64) -> io::Result<()> {
        self.check_write(bytes, offset)?;
        self.file.write_over(bytes, offset, end)
    }

    fn allocate(&self, from: u64, to: u64) -> io::Result<()> {
        self.check_write(&[], from)?;
        self.file.allocate(from, to)
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        let count = self.file.read_at(bytes, offset)?;
        let mut state = self.disk.state.lock();
        state.reads += 1;
        state.bytes_read += count as u64;
        if state.garbled_reads > 0 && count > 0 {
            bytes[0] ^= 1 << (state.garbled_reads % 8);
            state.garbled_reads -= 1;
        }
        #[cfg(test)]
        if let Some(cache) = &mut state.page_cache {
            cache.read(&self.path, offset..offset + count as u64);
        }
        Ok(count)
    }

    #[cfg(test)]
    fn prefetch(&self, from: u64, to: u64) -> bool {
        self.disk.state.lock().page_cache.as_mut().is_none_or(|cache| cache.prefetch(&self.path, from..to))
    }

    fn begin_writeback(&self, from: u64, to: u64) {
        self.disk.state.lock().begun.push(from..to);
    }

    fn sync(&self, kind: SyncKind) -> io::Result<()> {
        self.sync_with(|| self.file.sync(kind))
    }

    fn sync_before(&self, end: u64) -> io::Result<()> {
        self.sync_with(|| self.file.sync_before(end))
    }

    fn truncate(&self, bytes: u64) -> io::Result<()> {
        self.disk.state.lock().steps.push('t');
        self.file.truncate(bytes)
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }
}
