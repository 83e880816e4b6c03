//! Unix system calls for [`StdEnv`](super::StdEnv). `windows.rs` provides the same functions for Windows.
#![expect(clippy::disallowed_methods, reason = "this file implements the real disk")]

use rustix::io::Errno;
use std::fs::{self, DirEntry, File, Metadata, OpenOptions, ReadDir};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

pub(super) use fs::{remove_file as remove, rename};

/// The errors with which a file system rejects an operation that it does not implement. The first two are the same on
/// Linux but not on macOS, where the standard library does not classify `ENOTSUP` as unsupported.
const UNSUPPORTED: [Errno; 5] = [Errno::NOTSUP, Errno::OPNOTSUPP, Errno::NOSYS, Errno::NOTTY, Errno::INVAL];

fn is_unsupported(error: &io::Error) -> bool {
    Errno::from_io_error(error).is_some_and(|errno| UNSUPPORTED.contains(&errno))
}

/// Creates a hard link. Fails with [`io::ErrorKind::Unsupported`] on a file system without them, such as exFAT.
pub(super) fn link(from: &Path, to: &Path) -> io::Result<()> {
    fs::hard_link(from, to).map_err(classify)
}

fn classify(error: io::Error) -> io::Error {
    if is_unsupported(&error) { io::Error::new(io::ErrorKind::Unsupported, error) } else { error }
}

/// Registers `forked` to run in the child after every fork. The handler must only modify atomics.
pub(super) fn on_fork(forked: extern "C" fn()) {
    // SAFETY: modifying an atomic is safe in a forked child, regardless of what the parent's threads were doing.
    #[expect(unsafe_code, reason = "no crate wraps this call")]
    let status = unsafe { libc::pthread_atfork(None, None, Some(forked)) };
    assert_eq!(status, 0, "out of memory while registering a fork handler");
}

/// Returns random bits from the OS. They are not buffered, because a forked child would inherit the buffer.
#[cfg(target_os = "linux")]
pub(super) fn random() -> io::Result<u64> {
    let mut bytes = [0; 8];
    loop {
        // SAFETY: `bytes` is valid for writes of `bytes.len()` bytes.
        #[expect(unsafe_code, reason = "the standard library seeds only once per thread")]
        let filled = unsafe { libc::getrandom(bytes.as_mut_ptr().cast(), bytes.len(), 0) };
        if filled == bytes.len() as isize {
            return Ok(crate::base::coding::get_u64(&bytes, 0).expect("eight bytes"));
        }
        let error = io::Error::last_os_error();
        if error.kind() != io::ErrorKind::Interrupted {
            return Err(error);
        }
    }
}

/// Returns random bits from a system call, which works even if the process has run out of file descriptors.
#[cfg(not(target_os = "linux"))]
pub(super) fn random() -> io::Result<u64> {
    getrandom::u64().map_err(io::Error::other)
}

/// Returns the number of files that this process may have open, if there is a limit.
pub(super) fn open_files_max() -> Option<u64> {
    rustix::process::getrlimit(rustix::process::Resource::Nofile).current
}

pub(super) fn is_out_of_files(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE))
}

/// Returns the device and the inode number, which stay the same after a rename.
pub(super) fn identity(file: &File) -> io::Result<(u64, u64)> {
    file.metadata().map(|metadata| (metadata.dev(), metadata.ino()))
}

pub(super) fn open(options: &OpenOptions, path: &Path) -> io::Result<File> {
    options.open(path)
}

#[inline]
pub(super) fn read_at(file: &File, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
    file.read_at(bytes, offset)
}

#[inline]
pub(super) fn write_all_at(file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
    file.write_all_at(bytes, offset)
}

/// Preallocates space from `from`, the current file length, to `to`. Returns false if the file system does not support
/// preallocation.
#[cfg(target_os = "linux")]
pub(super) fn allocate(file: &File, from: u64, to: u64) -> io::Result<bool> {
    let flags = rustix::fs::FallocateFlags::empty();
    match rustix::io::retry_on_intr(|| rustix::fs::fallocate(file, flags, from, to - from)) {
        Ok(()) => Ok(true),
        Err(error) if UNSUPPORTED.contains(&error) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Always returns false, because on macOS `rustix` would allocate `to` additional bytes instead of `to - from`.
#[cfg(not(target_os = "linux"))]
pub(super) fn allocate(_file: &File, _from: u64, _to: u64) -> io::Result<bool> {
    Ok(false)
}

/// Runs `sync` on `file`, which may be open for reading only.
#[inline]
pub(super) fn sync(file: &File, sync: impl Fn(&File) -> io::Result<()>) -> io::Result<()> {
    let synced = sync(file);
    if cfg!(target_vendor = "apple") { or_plain_fsync(file, synced) } else { synced }
}

/// Falls back to `fsync` on a file system such as SMB that lacks `F_FULLFSYNC`, which the standard library uses on
/// macOS. No other failure is retried, because a second sync could succeed although data was lost.
fn or_plain_fsync(file: &File, synced: io::Result<()>) -> io::Result<()> {
    match synced {
        Err(error) if is_unsupported(&error) => Ok(rustix::io::retry_on_intr(|| rustix::fs::fsync(file))?),
        synced => synced,
    }
}

/// Opens a directory so that it can be synced.
pub(super) fn open_dir(dir: &Path) -> io::Result<File> {
    File::open(dir)
}

/// Returns true if `error` means that the file system does not support syncing directories.
pub(super) fn lacks_dir_sync(error: &io::Error) -> bool {
    is_unsupported(error) || Errno::from_io_error(error) == Some(Errno::ROFS)
}

pub(super) fn read_dir(dir: &Path) -> io::Result<ReadDir> {
    fs::read_dir(dir)
}

/// Returns the entry's metadata, or [`io::ErrorKind::NotFound`] if the file has since been removed.
pub(super) fn metadata(entry: &DirEntry) -> io::Result<Metadata> {
    entry.metadata()
}

pub(super) fn free_space(dir: &Path) -> io::Result<u64> {
    let stat = rustix::fs::statvfs(dir)?;
    Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unsupported_operations_fall_back() {
        let file = tempfile::tempfile().unwrap();
        let unsupported = [libc::ENOTSUP, libc::EOPNOTSUPP, libc::ENOSYS, libc::ENOTTY, libc::EINVAL];
        for code in unsupported.into_iter().chain([libc::EIO, libc::ENOSPC, libc::EEXIST]) {
            let error = || io::Error::from_raw_os_error(code);
            let falls_back = unsupported.contains(&code);
            assert_eq!(or_plain_fsync(&file, Err(error())).is_ok(), falls_back, "{}", error());
            assert_eq!(lacks_dir_sync(&error()), falls_back, "{}", error());
            assert_eq!(classify(error()).kind() == io::ErrorKind::Unsupported, falls_back, "{}", error());
        }
    }
}
