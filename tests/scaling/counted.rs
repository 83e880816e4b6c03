//! [`Counted`]: the operating system as an environment that counts the reads of its disk.

use super::EVENT_BYTES;
use aidb::env::{DirEntry, Disk, DiskFile, Env, Mono, OpenMode, StdDirLock, StdDisk, StdEnv, StdFile, SyncKind, Wall};
use allocation_counter::measure;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// Counts opened files, listed names, reads and their bytes, of all threads. It syncs nothing, because no test here crashes.
#[derive(Clone, Default)]
pub(crate) struct Counted(Arc<AtomicU64>);

pub(crate) struct CountedFile(StdFile, Counted);

impl Counted {
    /// Returns the events of the disk during `work`, and the allocations of the calling thread.
    pub(crate) fn events(&self, work: impl FnOnce()) -> u64 {
        let (before, allocated) = (self.0.load(Relaxed), measure(work));
        self.0.load(Relaxed) - before + allocated.count_total + allocated.bytes_total / EVENT_BYTES
    }

    fn add(&self, events: u64) {
        self.0.fetch_add(events, Relaxed);
    }
}

impl Env for Counted {
    type RawMutex = <StdEnv as Env>::RawMutex;
    type RawRwLock = <StdEnv as Env>::RawRwLock;
    type Condvar = <StdEnv as Env>::Condvar;
    type Join = <StdEnv as Env>::Join;
    type Disk = Counted;

    fn disk(&self) -> &Counted {
        self
    }

    fn now(&self) -> Mono {
        StdEnv.now()
    }

    fn wall(&self) -> Wall {
        StdEnv.wall()
    }

    fn sleep(&self, duration: Duration) {
        StdEnv.sleep(duration);
    }

    fn rand_u64(&self) -> u64 {
        StdEnv.rand_u64()
    }

    fn spawn(&self, name: &'static str, body: impl FnOnce() + Send + 'static) -> io::Result<Self::Join> {
        StdEnv.spawn(name, body)
    }
}

impl Disk for Counted {
    type File = CountedFile;
    type DirLock = StdDirLock;

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<CountedFile> {
        self.add(1);
        Ok(CountedFile(StdDisk.open(path, mode)?, self.clone()))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        StdDisk.rename(from, to)
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        StdDisk.link(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        StdDisk.remove(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<DirEntry>> {
        StdDisk.list(dir).inspect(|entries| self.add(entries.len() as u64))
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        std::fs::create_dir_all(dir)
    }

    fn sync_dir(&self, _dir: &Path) -> io::Result<()> {
        Ok(())
    }

    fn lock_dir(&self, dir: &Path) -> io::Result<StdDirLock> {
        StdDisk.lock_dir(dir)
    }

    fn free_space(&self, dir: &Path) -> io::Result<u64> {
        StdDisk.free_space(dir)
    }
}

impl DiskFile for CountedFile {
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.0.write_at(bytes, offset)
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        self.0.read_at(bytes, offset).inspect(|read| self.1.add(1 + *read as u64 / EVENT_BYTES))
    }

    fn sync(&self, _kind: SyncKind) -> io::Result<()> {
        Ok(())
    }

    fn truncate(&self, bytes: u64) -> io::Result<()> {
        self.0.truncate(bytes)
    }

    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }
}
