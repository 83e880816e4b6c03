//! Windows system calls for the operating system's [`Env`](crate::Env). `unix.rs` provides the same functions for Unix.
//!
//! [`Disk`](super::Disk) requires POSIX semantics, so this module works around the following differences:
//!
//! | Windows behavior | Workaround |
//! |---|---|
//! | A removed file may keep its name until its last handle is closed. | [`remove`] first renames it to a name that listings omit. |
//! | Only NTFS can replace an open file. | Elsewhere [`rename`] moves it aside first. After a crash the next access moves it back. |
//! | A virus scanner may briefly hold a file. | Renames and removals are retried for one second. |
//! | A sync needs a handle that may write. | [`sync`] and [`open_dir`] open one. |
//! | A directory entry has an outdated length while its file is open. | [`metadata`] asks the file. |
//!
//! Windows serializes I/O on a handle, so threads cannot read the same table concurrently.
#![expect(clippy::disallowed_methods, reason = "this file implements the real disk")]

use super::held::{At, Identity};
use super::{DirEntry, OpenMode};
use std::ffi::OsStr;
use std::fs::{self, File, Metadata, OpenOptions, ReadDir};
use std::io;
use std::os::windows::ffi::OsStrExt;
use std::os::windows::fs::{FileExt, OpenOptionsExt};
use std::os::windows::io::{AsRawHandle, HandleOrInvalid, OwnedHandle};
use std::path::Path;
use std::ptr::null_mut;
use std::time::Duration;
use windows_sys::Win32::Foundation::{
    ERROR_ACCESS_DENIED, ERROR_INVALID_FUNCTION, ERROR_INVALID_PARAMETER, ERROR_NOT_SUPPORTED, ERROR_SHARING_VIOLATION,
    ERROR_TOO_MANY_OPEN_FILES, ERROR_WRITE_PROTECT, GENERIC_WRITE, WIN32_ERROR,
};
use windows_sys::Win32::Storage::FileSystem::{
    BY_HANDLE_FILE_INFORMATION, FILE_ADD_FILE, FILE_ADD_SUBDIRECTORY, FILE_FLAG_BACKUP_SEMANTICS, FILE_SHARE_DELETE,
    FILE_SHARE_READ, FILE_SHARE_WRITE, GetDiskFreeSpaceExW, GetFileInformationByHandle, MoveFileW, ReOpenFile,
};

/// The extension given to a removed file, which may still be open.
const REMOVED: &str = "aidb-removed";
/// The extension added to the name of an open file while it is being replaced.
const REPLACED: &str = "aidb-replaced";
/// Initial backoff before retrying a rename. It doubles after each attempt.
const INITIAL_BACKOFF: Duration = Duration::from_millis(1);
/// Maximum number of retries, which wait one second in total.
const RETRIES_MAX: u32 = 10;

fn is_one_of(error: &io::Error, codes: &[WIN32_ERROR]) -> bool {
    error.raw_os_error().is_some_and(|code| codes.contains(&code.cast_unsigned()))
}

/// Encodes `path` as NUL-terminated UTF-16. Canonical paths are exempt from the path length limit.
fn to_wide(path: &Path) -> Vec<u16> {
    path.as_os_str().encode_wide().chain([0]).collect()
}

/// Windows has no forks.
pub(super) fn on_fork(_forked: extern "C" fn()) {}

pub(super) fn random() -> io::Result<u64> {
    getrandom::u64().map_err(io::Error::other)
}

/// Returns the number of handles that a process may have.
pub(super) fn open_files_max() -> Option<u64> {
    Some(1 << 24)
}

pub(super) fn is_out_of_files(error: &io::Error) -> bool {
    is_one_of(error, &[ERROR_TOO_MANY_OPEN_FILES])
}

/// Returns the volume's serial number and the file's index.
pub(super) fn identity(file: &File) -> io::Result<Identity> {
    let mut info = BY_HANDLE_FILE_INFORMATION::default();
    // SAFETY: the file is open, and the call writes to `info` only.
    #[expect(unsafe_code, reason = "the standard library has no stable way")]
    if unsafe { GetFileInformationByHandle(file.as_raw_handle(), &mut info) } == 0 {
        return Err(io::Error::last_os_error());
    }
    Ok((info.dwVolumeSerialNumber.into(), u64::from(info.nFileIndexHigh) << 32 | u64::from(info.nFileIndexLow)))
}

pub(super) fn identity_at(at: At<'_>) -> io::Result<Identity> {
    identity(&hold_dir(at)?)
}

/// Opens a directory or file without access to its contents.
pub(super) fn hold_dir(at: At<'_>) -> io::Result<File> {
    OpenOptions::new().access_mode(0).custom_flags(FILE_FLAG_BACKUP_SEMANTICS).open(at.path)
}

/// No directory is held on Windows, so this is never called.
pub(super) fn is_removed(_dir: &File) -> bool {
    false
}

pub(super) fn is_dir(at: At<'_>) -> bool {
    at.path.is_dir()
}

pub(super) fn is_symlink(at: At<'_>) -> bool {
    at.path.is_symlink()
}

pub(super) fn create_dir(at: At<'_>) -> io::Result<()> {
    fs::create_dir(at.path)
}

pub(super) fn remove_dir(at: At<'_>) -> io::Result<()> {
    fs::remove_dir(at.path)
}

pub(super) fn open_or_create(at: At<'_>) -> io::Result<File> {
    OpenOptions::new().read(true).write(true).create(true).truncate(false).open(at.path)
}

pub(super) fn open(At { path, .. }: At<'_>, mode: OpenMode) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.read(true).write(mode != OpenMode::Read).create_new(mode == OpenMode::CreateNew);
    match options.open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let _ = move_back(&path.with_added_extension(REPLACED));
            options.open(path)
        }
        opened => opened,
    }
}

pub(super) fn read_at(file: &File, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
    file.seek_read(bytes, offset)
}

pub(super) fn write_all_at(file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
    let mut done = 0;
    while done < bytes.len() {
        match file.seek_write(&bytes[done..], offset + done as u64)? {
            0 => return Err(io::ErrorKind::WriteZero.into()),
            count => done += count,
        }
    }
    Ok(())
}

/// Extends `file` to length `to`. Windows allocates the space because the file is not sparse.
pub(super) fn allocate(file: &File, _from: u64, to: u64) -> io::Result<bool> {
    if file.metadata()?.len() < to {
        file.set_len(to)?;
    }
    Ok(true)
}

/// Runs `sync` on `file`, or on a second handle if `file` is open for reading only.
pub(super) fn sync(file: &File, sync: impl Fn(&File) -> io::Result<()>) -> io::Result<()> {
    match sync(file) {
        Err(error) if is_one_of(&error, &[ERROR_ACCESS_DENIED]) => sync(&reopen_for_writing(file)?),
        synced => synced,
    }
}

fn reopen_for_writing(file: &File) -> io::Result<File> {
    let shared = FILE_SHARE_READ | FILE_SHARE_WRITE | FILE_SHARE_DELETE;
    // SAFETY: the file is open, and `ReOpenFile` returns either a new, unowned handle or `INVALID_HANDLE_VALUE`.
    #[expect(unsafe_code, reason = "the standard library opens files by their names only")]
    let handle =
        unsafe { HandleOrInvalid::from_raw_handle(ReOpenFile(file.as_raw_handle(), GENERIC_WRITE, shared, 0)) };
    OwnedHandle::try_from(handle).map(File::from).map_err(|_| io::Error::last_os_error())
}

/// Opens a directory for syncing, which requires permission to add either files or subdirectories.
pub(super) fn open_dir(At { path: dir, .. }: At<'_>) -> io::Result<File> {
    let open = |access| OpenOptions::new().access_mode(access).custom_flags(FILE_FLAG_BACKUP_SEMANTICS).open(dir);
    open(FILE_ADD_FILE).or_else(|_| open(FILE_ADD_SUBDIRECTORY))
}

/// Returns true if `error` means that the file system does not support syncing directories.
pub(super) fn lacks_dir_sync(error: &io::Error) -> bool {
    is_one_of(error, &[ERROR_INVALID_FUNCTION, ERROR_INVALID_PARAMETER, ERROR_NOT_SUPPORTED, ERROR_WRITE_PROTECT])
}

/// Retries `operation` while another process blocks it.
fn with_retries(operation: impl Fn() -> io::Result<()>) -> io::Result<()> {
    for attempt in 0..RETRIES_MAX {
        match operation() {
            Err(error) if is_one_of(&error, &[ERROR_ACCESS_DENIED, ERROR_SHARING_VIOLATION]) => {
                std::thread::sleep(INITIAL_BACKOFF * (1 << attempt));
            }
            done => return done,
        }
    }
    operation()
}

/// Renames `from` to `to`, replacing any existing file.
pub(super) fn rename(At { path: from, .. }: At<'_>, At { path: to, .. }: At<'_>) -> io::Result<()> {
    with_retries(|| match fs::rename(from, to) {
        Err(error) if is_one_of(&error, &[ERROR_ACCESS_DENIED]) && to.is_file() => replace_open(from, to),
        renamed => renamed,
    })
}

/// Replaces `to` in two steps. **Invariant:** while `to` is missing, its old file has the extension [`REPLACED`].
/// **Checked by** `interrupted_replacement_leaves_old_or_new_file`.
fn replace_open(from: &Path, to: &Path) -> io::Result<()> {
    let moved_path = to.with_added_extension(REPLACED);
    fs::rename(to, &moved_path)?;
    let renamed = fs::rename(from, to);
    finish_replacement(&moved_path);
    renamed
}

/// Finishes a replacement by removing the old file, `moved_path`, or rolls it back if the new file is not in place. If
/// this fails, the next directory listing tries again.
fn finish_replacement(moved_path: &Path) {
    if move_back(moved_path).is_err_and(|error| error.kind() == io::ErrorKind::AlreadyExists) {
        let _ = remove(At { dir: None, path: moved_path });
    }
}

/// Restores the original name of `moved_path`, unless that name is taken.
fn move_back(moved_path: &Path) -> io::Result<()> {
    let moved_path = fs::canonicalize(moved_path)?;
    let from = to_wide(&moved_path);
    let to = to_wide(&moved_path.with_extension(""));
    // SAFETY: both paths end with a NUL.
    #[expect(unsafe_code, reason = "the standard library's rename would replace the new file")]
    if unsafe { MoveFileW(from.as_ptr(), to.as_ptr()) } == 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

pub(super) fn link(At { path: from, .. }: At<'_>, At { path: to, .. }: At<'_>) -> io::Result<()> {
    fs::hard_link(from, to).map_err(|error| match is_one_of(&error, &[ERROR_INVALID_FUNCTION, ERROR_NOT_SUPPORTED]) {
        true => io::Error::new(io::ErrorKind::Unsupported, error),
        false => error,
    })
}

/// Removes a file. The name can be reused immediately, and open handles remain usable.
pub(super) fn remove(At { path, .. }: At<'_>) -> io::Result<()> {
    if fs::symlink_metadata(path)?.is_dir() {
        return Err(io::ErrorKind::IsADirectory.into());
    }
    let moved_path = path.with_file_name(format!("{:016x}.{REMOVED}", random()?));
    if with_retries(|| fs::rename(path, &moved_path)).is_err() {
        // The rename may have failed because a full disk has no room for the new name.
        return fs::remove_file(path);
    }
    // If this fails or the process crashes, the next directory listing removes the file.
    let _ = fs::remove_file(moved_path);
    Ok(())
}

/// Lists `dir` in any order.
pub(super) fn list(dir: At<'_>) -> io::Result<Vec<DirEntry>> {
    let mut entries = Vec::new();
    for entry in read_dir(dir.path)? {
        let entry = entry?;
        let metadata = match metadata(&entry) {
            // Another thread removed the file after it was listed.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            metadata => metadata?,
        };
        let is_dir = metadata.is_dir();
        entries.push(DirEntry { name: entry.file_name(), is_dir, bytes: if is_dir { 0 } else { metadata.len() } });
    }
    Ok(entries)
}

/// Reads `dir` after cleaning up any removals and replacements that a crash interrupted.
fn read_dir(dir: &Path) -> io::Result<ReadDir> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        match path.extension().and_then(OsStr::to_str) {
            Some(REMOVED) => {
                let _ = fs::remove_file(path);
            }
            Some(REPLACED) => finish_replacement(&path),
            _ => {}
        }
    }
    fs::read_dir(dir)
}

/// Returns the entry's metadata, or [`io::ErrorKind::NotFound`] if the file has since been removed.
fn metadata(entry: &fs::DirEntry) -> io::Result<Metadata> {
    let path = entry.path();
    match path.extension().and_then(OsStr::to_str) {
        Some(REMOVED) => Err(io::ErrorKind::NotFound.into()),
        _ => fs::symlink_metadata(path),
    }
}

pub(super) fn free_space(At { path: dir, .. }: At<'_>) -> io::Result<u64> {
    // Network share paths must end with a separator.
    let dir = to_wide(&fs::canonicalize(dir)?.join(""));
    let mut free = 0;
    // SAFETY: the path ends with a NUL, and the call writes to `free` only.
    #[expect(unsafe_code, reason = "the standard library has no such call")]
    if unsafe { GetDiskFreeSpaceExW(dir.as_ptr(), &mut free, null_mut(), null_mut()) } == 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(free)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Env, read_file};

    #[test]
    fn listing_finishes_interrupted_removal() {
        let dir = tempfile::tempdir().unwrap();
        let leftover = dir.path().join(format!("0123456789abcdef.{REMOVED}"));
        fs::write(&leftover, "table").unwrap();
        assert_eq!(Env::os().disk().list(dir.path()).unwrap(), []);
        assert!(!leftover.exists());
    }

    #[test]
    fn interrupted_replacement_leaves_old_or_new_file() {
        for (is_listed, expected) in [(false, "old"), (true, "old"), (false, "new"), (true, "new")] {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("1.log");
            fs::write(path.with_added_extension(REPLACED), "old").unwrap();
            if expected == "new" {
                fs::write(&path, "new").unwrap();
            }
            if is_listed {
                let names: Vec<_> =
                    Env::os().disk().list(dir.path()).unwrap().into_iter().map(|entry| entry.name).collect();
                assert_eq!(names, ["1.log"]);
            }
            assert_eq!(read_file(Env::os().disk(), &path).unwrap(), expected.as_bytes());
        }
    }

    #[test]
    fn externally_locked_file_is_not_replaced_or_removed() {
        let dir = tempfile::tempdir().unwrap();
        let old = dir.path().join("old");
        let new = dir.path().join("new");
        fs::write(&old, "old").unwrap();
        fs::write(&new, "new").unwrap();
        let held = OpenOptions::new().read(true).share_mode(FILE_SHARE_READ).open(&old).unwrap();
        Env::os().disk().rename(&new, &old).unwrap_err();
        Env::os().disk().remove(&old).unwrap_err();
        assert_eq!([&old, &new].map(|path| fs::read_to_string(path).unwrap()), ["old", "new"]);
        drop(held);
        Env::os().disk().rename(&new, &old).unwrap();
        assert_eq!(fs::read_to_string(&old).unwrap(), "new");
    }
}
