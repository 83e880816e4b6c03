//! [`SystemDisk`]: the operating system's file system.
//!
//! On Unix, I/O uses `pread`, `pwrite` and `fdatasync`. A directory is locked with `flock` on its `LOCK` file, which
//! the kernel releases when the process dies. Platform-specific calls are in `unix.rs` and `windows.rs`.
#![expect(clippy::disallowed_methods, reason = "this file implements the replacements for the disallowed calls")]

use crate::disk::{self, deleted_error, fill_block};
use crate::held::{At, HeldDir, HeldDirs, Identity, is_gone};
use crate::pool::{POOL, PooledFile};
use crate::window::{self, Window};
use crate::witness::Witness;
use crate::{DirEntry, DirLock, Disk, DiskFile, OpenMode, SyncKind, system, wait_hook};
use std::any::Any;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The real file system, and the directories that it holds.
#[derive(Debug, Default)]
pub(crate) struct SystemDisk(HeldDirs);

impl Disk for SystemDisk {
    fn absolute(&self, path: &Path) -> PathBuf {
        if path.is_absolute() {
            return path.to_path_buf();
        }
        // The working directory may no longer be accessible.
        let cwd = std::env::current_dir().ok().filter(|cwd| fs::metadata(cwd).is_ok());
        let resolved = cwd.and_then(|cwd| std::path::absolute(cwd.join(path)).ok());
        resolved.unwrap_or_else(|| path.to_path_buf())
    }

    fn link_target(&self, path: &Path) -> io::Result<Option<PathBuf>> {
        let link = self.0.resolve(path)?;
        if !system::is_symlink(link.at()) {
            return Ok(None);
        }
        let file = match system::identity_at(link.at()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => file?,
        };
        match path.canonicalize() {
            Ok(target) if !is_gone(At { dir: None, path: &target }, file) => Ok(Some(target)),
            // A link such as `/dev/stdin` may lead to a file that has no name any more.
            Err(error) if error.kind() == io::ErrorKind::NotFound && link.held.is_none() => Ok(None),
            Ok(_) => Err(io::Error::other("the link cannot be followed, because its directory has moved")),
            Err(error) => Err(error),
        }
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<disk::File> {
        let location = self.0.resolve(path)?;
        let file = if mode == OpenMode::Read {
            POOL.open(&location).map(Handle::Pooled)
        } else {
            POOL.with_room(|| system::open(location.at(), mode)).map(Handle::Owned)
        };
        let file = file.map_err(map_fd_exhaustion)?;
        let window = parking_lot::Mutex::default();
        let witness = Witness::default();
        Ok(Box::new(SystemFile { file, window, witness, dir: location.held, dir_checked_ms: AtomicU64::new(0) }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let from = self.0.resolve(from)?;
        let to = self.0.resolve(to)?;
        POOL.keep_open(&from);
        POOL.keep_open(&to);
        system::rename(from.at(), to.at())
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        system::link(self.0.resolve(from)?.at(), self.0.resolve(to)?.at())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let location = self.0.resolve(path)?;
        POOL.keep_open(&location);
        system::remove(location.at())
    }

    fn remove_empty_dir(&self, dir: &Path) -> io::Result<()> {
        system::remove_dir(self.0.resolve(dir)?.at())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<DirEntry>> {
        let location = self.0.resolve(dir)?;
        let mut entries = POOL.with_room(|| system::list(location.at()))?;
        entries.sort();
        Ok(entries)
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        if dir.as_os_str().is_empty() {
            return Ok(());
        }
        let location = self.0.resolve(dir)?;
        if system::is_dir(location.at()) {
            return match sync_dir(location.parent()) {
                // We may have access to the directory without permission to read its parent.
                Err(error) if error.kind() != io::ErrorKind::PermissionDenied => Err(error),
                _ => Ok(()),
            };
        }

        // Stop recursing at the root, which may not exist on Windows, and at a held directory.
        if let Some(parent) = dir.parent()
            && !location.is_held_dir()
        {
            self.create_dir_all(parent)?;
        }

        match system::create_dir(location.at()) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists || !system::is_dir(location.at()) => {
                return Err(error);
            }
            _ => {}
        }

        let synced = sync_dir(location.parent());
        if synced.is_err() {
            let _ = system::remove_dir(location.at());
        }
        synced
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let dir = if dir.as_os_str().is_empty() { Path::new(".") } else { dir };
        sync_dir(self.0.resolve(dir)?.at())
    }

    fn lock_dir(&self, dir: &Path) -> io::Result<DirLock> {
        let path = dir.join("LOCK");
        let location = self.0.resolve(&path)?;
        let file = POOL.with_room(|| system::open_or_create(location.at()))?;
        let id = LockId { file: system::identity(&file)?, forks: crate::forks() };
        match file.try_lock() {
            Ok(()) => {
                with_held_locks(|held| held.push(id));
                location.note_locked(id.file);
                Ok(Box::new(SystemLock { file, id }))
            }
            Err(fs::TryLockError::WouldBlock) if with_held_locks(|held| held.contains(&id)) == Some(true) => {
                Err(io::Error::new(io::ErrorKind::WouldBlock, "this process has it open already"))
            }
            Err(fs::TryLockError::WouldBlock) => Err(io::ErrorKind::WouldBlock.into()),
            Err(fs::TryLockError::Error(error)) => Err(error),
        }
    }

    fn free_space(&self, dir: &Path) -> io::Result<u64> {
        system::free_space(self.0.locate(dir).at())
    }

    fn hold_dir(&self, dir: &Path) -> io::Result<Option<Arc<dyn Disk>>> {
        Ok(Some(Arc::new(SystemDisk(self.0.with(dir)?))))
    }

    fn share_held_dirs(&self) {
        self.0.share();
    }

    fn check_dirs(&self) -> io::Result<()> {
        self.0.check()
    }

    fn check_file(&self, file: &disk::File, path: &Path, end: u64) -> io::Result<()> {
        let file: &SystemFile = (&**file as &dyn Any).downcast_ref().ok_or(io::ErrorKind::CrossesDevices)?;
        self.0.check()?;
        let read_at = |bytes: &mut [u8], offset| file.file.with(|file| system::read_at(file, bytes, offset));
        let is_deleted = file.file.identity().is_ok_and(|file| is_gone(self.0.locate(path).at(), file))
            || file.witness.is_overwritten(path, end, read_at);
        if is_deleted { Err(deleted_error(path)) } else { Ok(()) }
    }
}

fn sync_dir(dir: At<'_>) -> io::Result<()> {
    let opened = POOL.with_room(|| system::open_dir(dir));
    match system::sync(&opened.map_err(map_fd_exhaustion)?, File::sync_all) {
        // This file system cannot sync directories, so the entries are as durable as possible.
        Err(error) if system::lacks_dir_sync(&error) => Ok(()),
        synced => synced,
    }
}

/// Maps file descriptor exhaustion to `ResourceBusy`, so that callers can tell that it is transient.
fn map_fd_exhaustion(error: io::Error) -> io::Error {
    if system::is_out_of_files(&error) { io::Error::new(io::ErrorKind::ResourceBusy, error) } else { error }
}

/// Identifies a `LOCK` file and the process that holds it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct LockId {
    /// The identity of the file.
    file: Identity,
    /// The holder's fork count.
    forks: u64,
}

/// The directory locks held by this process, used to detect an attempt to lock the same directory twice.
static HELD_LOCKS: parking_lot::Mutex<Vec<LockId>> = parking_lot::Mutex::new(Vec::new());

/// Calls `access` with [`HELD_LOCKS`] locked. Returns `None` if this process was forked while another thread held the
/// lock.
fn with_held_locks<R>(access: impl FnOnce(&mut Vec<LockId>) -> R) -> Option<R> {
    HELD_LOCKS.try_lock_for(Duration::from_secs(1)).map(|mut held| access(&mut held))
}

/// A locked directory.
#[derive(Debug)]
struct SystemLock {
    file: File,
    id: LockId,
}

impl Drop for SystemLock {
    fn drop(&mut self) {
        // A forked child inherits the parent's file, and the lock belongs to the parent.
        if self.id.forks == crate::forks() {
            with_held_locks(|held| held.retain(|other| *other != self.id));
            // Unlock explicitly, because a child that another thread just forked keeps the file open until it calls
            // `exec`.
            let _ = self.file.unlock();
        }
    }
}

/// An owned or pooled file descriptor.
enum Handle {
    Owned(File),
    /// A read-only file, which the pool may close between reads.
    Pooled(Arc<PooledFile>),
}

impl Handle {
    fn identity(&self) -> io::Result<Identity> {
        match self {
            Handle::Owned(file) => system::identity(file),
            Handle::Pooled(pooled) => Ok(pooled.identity),
        }
    }

    fn with<T>(&self, operation: impl FnOnce(&File) -> io::Result<T>) -> io::Result<T> {
        match self {
            Handle::Owned(file) => operation(file),
            Handle::Pooled(pooled) => pooled.with(operation),
        }
    }
}

/// An open file on the real file system.
struct SystemFile {
    file: Handle,
    window: parking_lot::Mutex<Window>,
    witness: Witness,
    /// The held directory that contains the file, and the coarse time in milliseconds when a write last checked it.
    dir: Option<Arc<HeldDir>>,
    dir_checked_ms: AtomicU64,
}

/// How often the writes to a log check that its directory exists, so that they fail promptly even without syncs.
const DIR_CHECK_INTERVAL_MS: u64 = 10;

/// Maximum bytes per write call. Larger writes make the page cache search for long runs of free pages, which can be up
/// to four times slower.
const WRITE_CHUNK_BYTES: usize = 256 << 10;
/// The smallest page size. Actual pages may be a multiple of this.
#[cfg(target_os = "linux")]
const PAGE_BYTES: u64 = 4096;

impl SystemFile {
    /// Fails if the file's directory was deleted, unless it was checked very recently.
    #[inline]
    fn check_dir(&self, now: Duration) -> io::Result<()> {
        let now_ms = now.as_millis() as u64;
        if now_ms < self.dir_checked_ms.load(Ordering::Relaxed) + DIR_CHECK_INTERVAL_MS {
            return Ok(());
        }
        self.dir_checked_ms.store(now_ms, Ordering::Relaxed);
        self.dir.as_ref().map_or(Ok(()), |dir| dir.check())
    }

    fn close_window(&self) {
        let pages = self.window.lock().close();
        if let Some(pages) = pages {
            window::release_pages(&pages, u64::MAX);
        }
    }
}

/// Reads from the page cache only. Returns `None` if the read would block on the device.
#[cfg(target_os = "linux")]
fn read_if_cached(file: &File, bytes: &mut [u8], offset: u64) -> io::Result<Option<usize>> {
    use rustix::io::{ReadWriteFlags, preadv2};
    let read = preadv2(file, &mut [io::IoSliceMut::new(bytes)], offset, ReadWriteFlags::NOWAIT);
    // Treat errors as misses, because some file systems do not support `NOWAIT`. Short reads are misses too, since the
    // end of the cached range looks the same as the end of the file.
    Ok(read.ok().filter(|read| *read == bytes.len()))
}

/// Always reports a miss, because only Linux can tell whether a read would block.
#[cfg(not(target_os = "linux"))]
fn read_if_cached(_: &File, _: &mut [u8], _: u64) -> io::Result<Option<usize>> {
    Ok(None)
}

impl DiskFile for SystemFile {
    fn write_at(&self, bytes: &[u8], mut offset: u64) -> io::Result<()> {
        self.file.with(|file| {
            for chunk in bytes.chunks(WRITE_CHUNK_BYTES) {
                system::write_all_at(file, chunk, offset)?;
                offset += chunk.len() as u64;
            }
            Ok(())
        })
    }

    fn write_over(&self, bytes: &mut Vec<u8>, offset: u64, end: u64) -> io::Result<()> {
        let now = window::coarse_now();
        self.check_dir(now)?;
        let Err(window_end) = self.window.lock().write(bytes, offset, end, now) else { return Ok(()) };

        let Some(to) = window_end else {
            fill_block(bytes, offset, end);
            return self.write_at(bytes, offset);
        };
        bytes.resize((to - offset) as usize, 0);
        self.write_at(bytes, offset)?;
        self.file.with(|file| {
            let mut window = self.window.lock();
            window.slide(file, offset, to);
            window.prefault(end);
            Ok(())
        })
    }

    fn allocate(&self, from: u64, to: u64) -> io::Result<()> {
        if from >= to || self.file.with(|file| system::allocate(file, from, to))? {
            return Ok(());
        }
        // Fall back to writing zeros. With delayed allocation, only the sync guarantees that they have disk space.
        self.write_zeros(from, to)?;
        self.sync(SyncKind::Data)
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        if !wait_hook::has_wait_hook() {
            return self.file.with(|file| system::read_at(file, bytes, offset));
        }
        match self.file.with(|file| read_if_cached(file, bytes, offset))? {
            Some(read) => Ok(read),
            None => wait_hook::wait_for_read(|| self.file.with(|file| system::read_at(file, bytes, offset))),
        }
    }

    #[cfg(target_os = "linux")]
    fn prefetch(&self, from: u64, to: u64) -> bool {
        use rustix::fs::{Advice, fadvise};
        use rustix::io::{Errno, ReadWriteFlags, preadv2};
        let Some(bytes) = std::num::NonZero::new(to.saturating_sub(from)) else { return true };
        let is_cached = |file: &File| {
            // Call `fadvise` before probing. A probe of uncached pages may trigger a large readahead, and on older
            // kernels it starts no I/O at all.
            fadvise(file, from, Some(bytes), Advice::WillNeed)?;
            let would_block = |at| {
                preadv2(file, &mut [io::IoSliceMut::new(&mut [0])], at, ReadWriteFlags::NOWAIT) == Err(Errno::AGAIN)
            };
            // Pages requested together arrive together, so checking the last one is enough.
            Ok(!would_block(to - 1))
        };
        self.file.with(is_cached).unwrap_or(true)
    }

    #[cfg(target_os = "linux")]
    fn evict(&self, from: u64, to: u64) {
        use rustix::fs::{Advice, fadvise};
        // Eviction is best effort. If it fails, the next read verifies the cached bytes instead.
        let _ =
            self.file.with(|file: &File| Ok(fadvise(file, from, std::num::NonZero::new(to - from), Advice::DontNeed)?));
    }

    #[cfg(target_os = "linux")]
    fn begin_writeback(&self, from: u64, to: u64) {
        use std::os::fd::AsRawFd;
        // Skip the partial last page. Appending to a page under writeback would block on the device and cause the page
        // to be written twice.
        let from = from / PAGE_BYTES * PAGE_BYTES;
        let to = to / PAGE_BYTES * PAGE_BYTES;
        let (Ok(from), Ok(bytes)) = (i64::try_from(from), i64::try_from(to.saturating_sub(from))) else { return };

        // `sync_file_range` would treat a length of 0 as "to the end of the file".
        if bytes == 0 {
            return;
        }
        let Handle::Owned(file) = &self.file else { return };

        // SAFETY: the call takes no pointers, and the descriptor stays open as long as `self` exists.
        #[expect(unsafe_code, reason = "no crate wraps this call")]
        // Ignore errors, because the next sync will report them.
        let _ = unsafe { libc::sync_file_range(file.as_raw_fd(), from, bytes, libc::SYNC_FILE_RANGE_WRITE) };
    }

    fn sync(&self, kind: SyncKind) -> io::Result<()> {
        self.close_window();
        let sync = |file: &File| match kind {
            SyncKind::Data => file.sync_data(),
            SyncKind::All => file.sync_all(),
        };
        wait_hook::wait(|| self.file.with(|file| system::sync(file, sync)))
    }

    fn sync_before(&self, end: u64) -> io::Result<()> {
        let pages = self.window.lock().begin_range_sync(end);
        let Some(pages) = pages else { return self.sync(SyncKind::Data) };
        window::release_pages(&pages, end);
        // Only Linux has a window. There `msync` is `fdatasync` for a range, however its pages were written.
        wait_hook::wait(|| pages.flush_range(0, end as usize))
    }

    fn truncate(&self, bytes: u64) -> io::Result<()> {
        self.close_window();
        self.file.with(|file| file.set_len(bytes))
    }

    fn len(&self) -> io::Result<u64> {
        self.file.with(|file| Ok(file.metadata()?.len()))
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;
    use crate::testing::forks::in_child;

    #[test]
    fn locking_twice_in_one_process_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let lock = SystemDisk::default().lock_dir(dir.path()).unwrap();
        let is_held_by_self = || SystemDisk::default().lock_dir(dir.path()).unwrap_err().get_ref().is_some();
        assert!(is_held_by_self());
        assert_eq!(in_child(|| is_held_by_self().into()), 0, "a forked child must not count as the lock holder");
        drop(lock);
        drop(SystemDisk::default().lock_dir(dir.path()).unwrap());
    }

    #[test]
    fn unlocking_in_a_child_keeps_the_parents_lock() {
        let dir = tempfile::tempdir().unwrap();
        let lock = SystemDisk::default().lock_dir(dir.path()).unwrap();
        let mut held = Some(lock);
        in_child(|| {
            drop(held.take());
            0
        });
        let second = SystemDisk::default().lock_dir(dir.path());
        assert_eq!(second.unwrap_err().kind(), io::ErrorKind::WouldBlock);
        drop(held);
        drop(SystemDisk::default().lock_dir(dir.path()).unwrap());
    }

    #[test]
    fn directory_sync_succeeds_where_unsupported() {
        let dir = Path::new("/proc/self/fd");
        assert_eq!(File::open(dir).unwrap().sync_all().unwrap_err().kind(), io::ErrorKind::InvalidInput);
        SystemDisk::default().sync_dir(dir).unwrap();
        SystemDisk::default().create_dir_all(dir).unwrap();
    }

    #[test]
    fn a_stored_path_is_made_absolute() {
        let cwd = std::env::current_dir().unwrap();
        assert_eq!(SystemDisk::default().absolute(Path::new("log")), cwd.join("log"));
        assert_eq!(SystemDisk::default().absolute(Path::new("")), cwd);
        assert_eq!(SystemDisk::default().absolute(Path::new("./log/.")), cwd.join("log"));
        assert_eq!(SystemDisk::default().absolute(Path::new("/a/../b")), Path::new("/a/../b"));
    }
}
