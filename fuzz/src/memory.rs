//! [`MemoryEnv`]: the operating system's threads and locks over a disk in memory, for targets that open whole files.
//!
//! It has no faults, which are the simulator's task. The disk is one of the library's directories in memory, so every input has its own.

use aidb::env::{DirEntry, Disk, Env, Mono, Mutex, OpenMode, StdDirLock, StdDisk, StdEnv, StdFile, Wall};
use aidb::env::{new_dir_in_memory, read_file, write_file_atomic};
use std::io::Result;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// An environment with files in memory; clones share them, and the time that was [skipped](Self::skip).
#[derive(Clone, Default)]
pub struct MemoryEnv(MemoryDisk, Arc<Mutex<StdEnv, Duration>>);

/// A directory in memory, as the root of all paths. Its files go with the last clone.
#[derive(Clone)]
pub struct MemoryDisk {
    root: PathBuf,
    _lock: Arc<StdDirLock>,
}

impl MemoryEnv {
    /// Advances the monotonic clock.
    pub fn skip(&self, time: Duration) {
        *self.1.lock() += time;
    }

    /// Returns the content of the file `path`.
    pub fn get(&self, path: &Path) -> Result<Vec<u8>> {
        read_file(&self.0, path)
    }

    /// Sets the content of the file `path` to `bytes`, and creates its directory.
    pub fn put(&self, path: &Path, bytes: Vec<u8>) {
        self.0.create_dir_all(path.parent().expect("a file")).expect("in memory");
        write_file_atomic(&self.0, path, &bytes).expect("in memory");
    }
}

impl Env for MemoryEnv {
    type RawMutex = <StdEnv as Env>::RawMutex;
    type RawRwLock = <StdEnv as Env>::RawRwLock;
    type Condvar = <StdEnv as Env>::Condvar;
    type Join = <StdEnv as Env>::Join;
    type Disk = MemoryDisk;

    fn disk(&self) -> &MemoryDisk {
        &self.0
    }

    fn now(&self) -> Mono {
        StdEnv.now().after(*self.1.lock())
    }

    fn wall(&self) -> Wall {
        Wall(1_700_000_000_000_000)
    }

    fn sleep(&self, duration: Duration) {
        StdEnv.sleep(duration);
    }

    fn rand_u64(&self) -> u64 {
        4
    }

    fn spawn(&self, name: &'static str, body: impl FnOnce() + Send + 'static) -> Result<Self::Join> {
        StdEnv.spawn(name, body)
    }
}

impl Default for MemoryDisk {
    fn default() -> MemoryDisk {
        let root = new_dir_in_memory();
        StdDisk.create_dir_all(&root).expect("in memory");
        MemoryDisk { _lock: Arc::new(StdDisk.lock_dir(&root).expect("a new directory")), root }
    }
}

impl MemoryDisk {
    fn at(&self, path: &Path) -> PathBuf {
        self.root.join(path.strip_prefix("/").unwrap_or(path))
    }
}

impl Disk for MemoryDisk {
    type File = StdFile;
    type DirLock = ();

    fn open(&self, path: &Path, mode: OpenMode) -> Result<StdFile> {
        StdDisk.open(&self.at(path), mode)
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        StdDisk.rename(&self.at(from), &self.at(to))
    }

    fn link(&self, from: &Path, to: &Path) -> Result<()> {
        StdDisk.link(&self.at(from), &self.at(to))
    }

    fn remove(&self, path: &Path) -> Result<()> {
        StdDisk.remove(&self.at(path))
    }

    fn list(&self, dir: &Path) -> Result<Vec<DirEntry>> {
        StdDisk.list(&self.at(dir))
    }

    fn create_dir_all(&self, dir: &Path) -> Result<()> {
        StdDisk.create_dir_all(&self.at(dir))
    }

    fn sync_dir(&self, _: &Path) -> Result<()> {
        Ok(())
    }

    /// Takes no lock: its release would remove the files, and targets open a directory again.
    fn lock_dir(&self, _: &Path) -> Result<()> {
        Ok(())
    }

    fn free_space(&self, _: &Path) -> Result<u64> {
        Ok(1 << 40)
    }
}
