//! Unix system calls for the operating system's [`Env`](crate::Env). `windows.rs` provides the same functions for Windows.
#![expect(clippy::disallowed_methods, reason = "this file implements the real disk")]

use super::held::{At, Identity};
use super::{DirEntry, OpenMode};
use rustix::fs::{AtFlags, FileType, Mode, OFlags, Stat};
use rustix::io::{Errno, retry_on_intr};
use std::ffi::OsStr;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

/// The errors with which a file system rejects an operation that it does not implement. The first two are the same on
/// Linux but not on macOS, where the standard library does not classify `ENOTSUP` as unsupported.
const UNSUPPORTED: [Errno; 5] = [Errno::NOTSUP, Errno::OPNOTSUPP, Errno::NOSYS, Errno::NOTTY, Errno::INVAL];

fn is_unsupported(error: &io::Error) -> bool {
    Errno::from_io_error(error).is_some_and(|errno| UNSUPPORTED.contains(&errno))
}

/// Returns the directory that the path of `at` is relative to.
fn base(at: At<'_>) -> BorrowedFd<'_> {
    at.dir.map_or(rustix::fs::CWD, AsFd::as_fd)
}

pub(super) fn rename(from: At<'_>, to: At<'_>) -> io::Result<()> {
    Ok(rustix::fs::renameat(base(from), from.path, base(to), to.path)?)
}

pub(super) fn remove(at: At<'_>) -> io::Result<()> {
    Ok(rustix::fs::unlinkat(base(at), at.path, AtFlags::empty())?)
}

pub(super) fn create_dir(at: At<'_>) -> io::Result<()> {
    Ok(rustix::fs::mkdirat(base(at), at.path, Mode::from_raw_mode(0o777))?)
}

pub(super) fn remove_dir(at: At<'_>) -> io::Result<()> {
    Ok(rustix::fs::unlinkat(base(at), at.path, AtFlags::REMOVEDIR)?)
}

/// Creates a hard link. Fails with [`io::ErrorKind::Unsupported`] on a file system without them, such as exFAT.
pub(super) fn link(from: At<'_>, to: At<'_>) -> io::Result<()> {
    let linked = rustix::fs::linkat(base(from), from.path, base(to), to.path, AtFlags::empty());
    linked.map_err(|error| classify(error.into()))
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
    let mut bits = 0_u64;
    loop {
        // SAFETY: `bits` is valid for writes of its size, and every bit pattern is a `u64`.
        #[expect(unsafe_code, reason = "the standard library seeds only once per thread")]
        let filled = unsafe { libc::getrandom((&raw mut bits).cast(), size_of::<u64>(), 0) };
        if filled == size_of::<u64>() as isize {
            return Ok(bits);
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

pub(super) fn identity(file: &File) -> io::Result<Identity> {
    #[cfg(target_os = "linux")]
    if let Some(found) = identity_without_times(file.as_fd(), Path::new(""), AtFlags::EMPTY_PATH) {
        return found;
    }
    Ok(identity_of(&rustix::fs::fstat(file)?))
}

pub(super) fn identity_at(at: At<'_>) -> io::Result<Identity> {
    #[cfg(target_os = "linux")]
    if let Some(found) = identity_without_times(base(at), at.path, AtFlags::empty()) {
        return found;
    }
    Ok(identity_of(&rustix::fs::statat(base(at), at.path, AtFlags::empty())?))
}

/// Asks for nothing but the identity, or returns `None` if the kernel lacks `statx`. Once its timestamps have been
/// read, a file's next write updates them on Linux 6.13 and later, which gives the next sync an inode to write.
#[cfg(target_os = "linux")]
fn identity_without_times(dir: BorrowedFd<'_>, path: &Path, flags: AtFlags) -> Option<io::Result<Identity>> {
    match rustix::fs::statx(dir, path, flags, rustix::fs::StatxFlags::INO) {
        Ok(stat) => Some(Ok((rustix::fs::makedev(stat.stx_dev_major, stat.stx_dev_minor), stat.stx_ino))),
        Err(Errno::NOSYS) => None,
        Err(error) => Some(Err(error.into())),
    }
}

#[allow(clippy::unnecessary_cast, reason = "the types differ between systems")]
fn identity_of(stat: &Stat) -> Identity {
    (stat.st_dev as u64, stat.st_ino as u64)
}

/// Returns true if the open directory `dir` has been deleted, on a file system that reports it.
pub(super) fn is_removed(dir: &File) -> bool {
    rustix::fs::fstat(dir).map_or_else(|error| error == Errno::STALE, |stat| stat.st_nlink == 0)
}

fn has_type(at: At<'_>, flags: AtFlags, file_type: FileType) -> bool {
    rustix::fs::statat(base(at), at.path, flags).is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode) == file_type)
}

pub(super) fn is_dir(at: At<'_>) -> bool {
    has_type(at, AtFlags::empty(), FileType::Directory)
}

pub(super) fn is_symlink(at: At<'_>) -> bool {
    has_type(at, AtFlags::SYMLINK_NOFOLLOW, FileType::Symlink)
}

pub(super) fn open(at: At<'_>, mode: OpenMode) -> io::Result<File> {
    let flags = match mode {
        OpenMode::Read => OFlags::RDONLY,
        OpenMode::ReadWrite => OFlags::RDWR,
        OpenMode::CreateNew => OFlags::RDWR | OFlags::CREATE | OFlags::EXCL,
    };
    open_with(at, flags)
}

pub(super) fn open_or_create(at: At<'_>) -> io::Result<File> {
    open_with(at, OFlags::RDWR | OFlags::CREATE)
}

fn open_with(at: At<'_>, flags: OFlags) -> io::Result<File> {
    let Some(dir) = at.dir else {
        // Go through libc, where a hermetic test notices the use of real files.
        let mut options = OpenOptions::new();
        options.read(true).write(flags.contains(OFlags::RDWR)).custom_flags(flags.bits().cast_signed());
        return options.open(at.path);
    };
    let open = || rustix::fs::openat(dir, at.path, flags | OFlags::CLOEXEC, Mode::from_raw_mode(0o666));
    Ok(retry_on_intr(open)?.into())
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
    match retry_on_intr(|| rustix::fs::fallocate(file, flags, from, to - from)) {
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
        Err(error) if is_unsupported(&error) => Ok(retry_on_intr(|| rustix::fs::fsync(file))?),
        synced => synced,
    }
}

/// Opens a directory so that it can be synced.
pub(super) fn open_dir(dir: At<'_>) -> io::Result<File> {
    open_with(dir, OFlags::DIRECTORY)
}

/// Opens a directory so that paths can be relative to it. On Linux, that needs no permission to read it.
pub(super) fn hold_dir(dir: At<'_>) -> io::Result<File> {
    #[cfg(target_os = "linux")]
    return open_with(dir, OFlags::DIRECTORY | OFlags::PATH);
    #[cfg(not(target_os = "linux"))]
    open_dir(dir)
}

/// Returns true if `error` means that the file system does not support syncing directories.
pub(super) fn lacks_dir_sync(error: &io::Error) -> bool {
    is_unsupported(error) || Errno::from_io_error(error) == Some(Errno::ROFS)
}

/// Lists `dir` in any order.
pub(super) fn list(dir: At<'_>) -> io::Result<Vec<DirEntry>> {
    let mut reader = rustix::fs::Dir::new(open_dir(dir)?)?;
    let mut entries = Vec::new();
    while let Some(entry) = reader.read() {
        let entry = entry?;
        let name = OsStr::from_bytes(entry.file_name().to_bytes());
        if name == "." || name == ".." {
            continue;
        }

        let stat = match rustix::fs::statat(reader.fd()?, name, AtFlags::SYMLINK_NOFOLLOW) {
            // Another thread removed the file after it was listed.
            Err(Errno::NOENT) => continue,
            stat => stat?,
        };
        let is_dir = FileType::from_raw_mode(stat.st_mode) == FileType::Directory;
        entries.push(DirEntry { name: name.to_owned(), is_dir, bytes: if is_dir { 0 } else { stat.st_size as u64 } });
    }
    Ok(entries)
}

pub(super) fn free_space(at: At<'_>) -> io::Result<u64> {
    let stat = match at.dir {
        None => rustix::fs::statvfs(at.path)?,
        // This needs no free descriptor.
        Some(dir) if at.path == Path::new(".") => rustix::fs::fstatvfs(dir)?,
        Some(_) => rustix::fs::fstatvfs(hold_dir(at)?)?,
    };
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
