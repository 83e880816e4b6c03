//! Unix system calls for [`StdEnv`](super::StdEnv). `windows.rs` provides the same functions for Windows.
#![expect(clippy::disallowed_methods, reason = "this file implements the real disk")]

use crate::base::coding::get_u64;
use rustix::io::Errno;
use std::fs::{self, DirEntry, File, Metadata, OpenOptions, ReadDir};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

pub(super) use fs::{hard_link as link, remove_file as remove, rename};

/// Registers `forked`, which runs in the child of each fork. It may only change atomics.
pub(super) fn on_fork(forked: extern "C" fn()) {
    // SAFETY: a child may change an atomic, whatever the parent's threads were doing.
    #[expect(unsafe_code, reason = "no crate wraps this call")]
    let failed = unsafe { libc::pthread_atfork(None, None, Some(forked)) };
    assert_eq!(failed, 0, "out of memory while registering a fork handler");
}

/// Reads random bits. None are buffered, because a forked child would get the same ones.
#[cfg(target_os = "linux")]
pub(super) fn random() -> io::Result<u64> {
    let mut bytes = [0; 8];
    loop {
        // SAFETY: the length is that of the array.
        #[expect(unsafe_code, reason = "the standard library seeds only once per thread")]
        let got = unsafe { libc::getrandom(bytes.as_mut_ptr().cast(), bytes.len(), 0) };
        if got == bytes.len() as isize {
            return Ok(get_u64(&bytes, 0).expect("eight bytes"));
        }
        let error = io::Error::last_os_error();
        if error.kind() != io::ErrorKind::Interrupted {
            return Err(error);
        }
    }
}

#[cfg(not(target_os = "linux"))]
pub(super) fn random() -> io::Result<u64> {
    let mut bytes = [0; 8];
    File::open("/dev/urandom")?.read_exact_at(&mut bytes, 0)?;
    Ok(get_u64(&bytes, 0).expect("eight bytes"))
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

/// Extends `file` from `from`, its end, to `to`, and allocates the space. Returns false if the file system cannot do
/// that.
#[cfg(target_os = "linux")]
pub(super) fn allocate(file: &File, from: u64, to: u64) -> io::Result<bool> {
    let flags = rustix::fs::FallocateFlags::empty();
    match rustix::io::retry_on_intr(|| rustix::fs::fallocate(file, flags, from, to - from)) {
        Ok(()) => Ok(true),
        Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// On macOS `rustix` would allocate `to` bytes after the end of the file at each call, instead of `to - from`.
#[cfg(not(target_os = "linux"))]
pub(super) fn allocate(_file: &File, _from: u64, _to: u64) -> io::Result<bool> {
    Ok(false)
}

/// Runs `sync` on `file`, which may be open for reading only.
#[inline]
pub(super) fn sync(file: &File, sync: impl Fn(&File) -> io::Result<()>) -> io::Result<()> {
    sync(file)
}

/// Opens a directory so that it can be synced.
pub(super) fn open_dir(dir: &Path) -> io::Result<File> {
    File::open(dir)
}

/// Returns true if the sync of a directory failed because its file system has no such operation.
pub(super) fn lacks_dir_sync(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::INVAL | Errno::ROFS | Errno::OPNOTSUPP))
}

pub(super) fn read_dir(dir: &Path) -> io::Result<ReadDir> {
    fs::read_dir(dir)
}

/// Returns the metadata of a listed file; [`io::ErrorKind::NotFound`] if it has been removed.
pub(super) fn metadata(entry: &DirEntry) -> io::Result<Metadata> {
    entry.metadata()
}

pub(super) fn free_space(dir: &Path) -> io::Result<u64> {
    let stat = rustix::fs::statvfs(dir)?;
    Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
}
