//! [`Faulty`]: the operating system with a disk that fails on demand, to test how a log reacts.

use crate::env::{DirEntry, Disk, DiskFile, Env, Mono, Mutex, OpenMode, StdDisk, StdEnv, StdFile, SyncKind, Wall};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The active faults.
#[derive(Default)]
pub(super) struct Faults {
    /// Syncs of files fail.
    pub(super) syncs: AtomicBool,
    /// Writes fail because the disk is full.
    pub(super) writes: AtomicBool,
    /// The syncs and truncations of files so far: `s` and `c`.
    pub(super) steps: Mutex<StdEnv, String>,
}

impl std::fmt::Debug for Faults {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Faults").finish_non_exhaustive()
    }
}

/// Clones share their faults.
#[derive(Clone, Debug, Default)]
pub(super) struct Faulty(FaultyDisk);

#[derive(Clone, Debug, Default)]
pub(super) struct FaultyDisk(Arc<Faults>);

#[derive(Debug)]
pub(super) struct FaultyFile(StdFile, Arc<Faults>);

impl Faulty {
    pub(super) fn faults(&self) -> &Faults {
        &self.0.0
    }
}

impl Env for Faulty {
    type RawMutex = <StdEnv as Env>::RawMutex;
    type RawRwLock = <StdEnv as Env>::RawRwLock;
    type Condvar = <StdEnv as Env>::Condvar;
    type Join = <StdEnv as Env>::Join;
    type Disk = FaultyDisk;

    fn disk(&self) -> &FaultyDisk {
        &self.0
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

impl Disk for FaultyDisk {
    type File = FaultyFile;
    type DirLock = <StdDisk as Disk>::DirLock;

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<FaultyFile> {
        Ok(FaultyFile(StdEnv.disk().open(path, mode)?, self.0.clone()))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        StdEnv.disk().rename(from, to)
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        StdEnv.disk().link(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        StdEnv.disk().remove(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<DirEntry>> {
        StdEnv.disk().list(dir)
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        StdEnv.disk().create_dir_all(dir)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        StdEnv.disk().sync_dir(dir)
    }

    fn lock_dir(&self, dir: &Path) -> io::Result<Self::DirLock> {
        StdEnv.disk().lock_dir(dir)
    }

    fn free_space(&self, dir: &Path) -> io::Result<u64> {
        StdEnv.disk().free_space(dir)
    }
}

impl DiskFile for FaultyFile {
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        if self.1.writes.load(Ordering::SeqCst) {
            // Write as much as fits.
            self.0.write_at(&bytes[..bytes.len() / 2], offset)?;
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.0.write_at(bytes, offset)
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        self.0.read_at(bytes, offset)
    }

    fn sync(&self, kind: SyncKind) -> io::Result<()> {
        if self.1.syncs.load(Ordering::SeqCst) {
            return Err(io::Error::other("the device is gone"));
        }
        self.1.steps.lock().push('s');
        self.0.sync(kind)
    }

    fn truncate(&self, bytes: u64) -> io::Result<()> {
        self.1.steps.lock().push('c');
        self.0.truncate(bytes)
    }

    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }
}
