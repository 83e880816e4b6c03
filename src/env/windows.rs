//! Windows system calls for [`StdEnv`](super::StdEnv). `unix.rs` provides the same functions for Unix.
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

use std::ffi::OsStr;
use std::fs::{self, DirEntry, File, Metadata, OpenOptions, ReadDir};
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

/// The extension of a file that has been removed and may still be open.
const REMOVED: &str = "aidb-removed";
/// The extension added to the name of an open file while it is being replaced.
const REPLACED: &str = "aidb-replaced";
/// Initial backoff before retrying a rename. It doubles after each attempt.
const PAUSE_MIN: Duration = Duration::from_millis(1);
/// Maximum number of retries, which wait one second in total.
const PAUSES_MAX: u32 = 10;

fn is_one_of(error: &io::Error, codes: &[WIN32_ERROR]) -> bool {
    error.raw_os_error().is_some_and(|code| codes.contains(&code.cast_unsigned()))
}

/// Returns `path` as system calls take it. Its canonical form may have any length.
fn wide(path: &Path) -> Vec<u16> {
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
pub(super) fn identity(file: &File) -> io::Result<(u64, u64)> {
    let mut about = BY_HANDLE_FILE_INFORMATION::default();
    // SAFETY: the file is open, and the call writes to `about` only.
    #[expect(unsafe_code, reason = "the standard library has no stable way")]
    if unsafe { GetFileInformationByHandle(file.as_raw_handle(), &mut about) } == 0 {
        return Err(io::Error::last_os_error());
    }
    Ok((about.dwVolumeSerialNumber.into(), u64::from(about.nFileIndexHigh) << 32 | u64::from(about.nFileIndexLow)))
}

pub(super) fn open(options: &OpenOptions, path: &Path) -> io::Result<File> {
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

/// Extends `file` to `to`. Windows allocates the space of a file that is not marked as sparse.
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
    // SAFETY: the file is open. The call returns a new handle that nothing else owns, or the invalid one.
    #[expect(unsafe_code, reason = "the standard library opens files by their names only")]
    let handle =
        unsafe { HandleOrInvalid::from_raw_handle(ReOpenFile(file.as_raw_handle(), GENERIC_WRITE, shared, 0)) };
    OwnedHandle::try_from(handle).map(File::from).map_err(|_| io::Error::last_os_error())
}

/// Opens a directory for syncing, which requires permission to add either files or subdirectories.
pub(super) fn open_dir(dir: &Path) -> io::Result<File> {
    let open = |right| OpenOptions::new().access_mode(right).custom_flags(FILE_FLAG_BACKUP_SEMANTICS).open(dir);
    open(FILE_ADD_FILE).or_else(|_| open(FILE_ADD_SUBDIRECTORY))
}

/// Returns true if the sync of a directory failed because its file system has no such operation.
pub(super) fn lacks_dir_sync(error: &io::Error) -> bool {
    is_one_of(error, &[ERROR_INVALID_FUNCTION, ERROR_INVALID_PARAMETER, ERROR_NOT_SUPPORTED, ERROR_WRITE_PROTECT])
}

/// Retries `act` while another process blocks it.
fn with_retries(act: impl Fn() -> io::Result<()>) -> io::Result<()> {
    for pauses in 0..PAUSES_MAX {
        match act() {
            Err(error) if is_one_of(&error, &[ERROR_ACCESS_DENIED, ERROR_SHARING_VIOLATION]) => {
                std::thread::sleep(PAUSE_MIN * (1 << pauses));
            }
            done => return done,
        }
    }
    act()
}

/// Renames `from`, and replaces `to`.
pub(super) fn rename(from: &Path, to: &Path) -> io::Result<()> {
    with_retries(|| match fs::rename(from, to) {
        Err(error) if is_one_of(&error, &[ERROR_ACCESS_DENIED]) && to.is_file() => replace_open(from, to),
        renamed => renamed,
    })
}

/// Replaces `to` in two steps. **Invariant:** while `to` is missing, its old file has the extension [`REPLACED`].
/// **Checked by** `a_replacement_that_a_crash_has_interrupted_leaves_the_old_file_or_the_new_one`.
fn replace_open(from: &Path, to: &Path) -> io::Result<()> {
    let aside = to.with_added_extension(REPLACED);
    fs::rename(to, &aside)?;
    let renamed = fs::rename(from, to);
    settle(&aside);
    renamed
}

/// Removes the old file `aside` if a new one has its name. Otherwise undoes the replacement. After a failure the next
/// listing tries again.
fn settle(aside: &Path) {
    if move_back(aside).is_err_and(|error| error.kind() == io::ErrorKind::AlreadyExists) {
        let _ = remove(aside);
    }
}

/// Restores the original name of `aside`, unless that name is taken.
fn move_back(aside: &Path) -> io::Result<()> {
    let aside = fs::canonicalize(aside)?;
    let from = wide(&aside);
    let to = wide(&aside.with_extension(""));
    // SAFETY: both paths end with a NUL.
    #[expect(unsafe_code, reason = "the standard library's rename would replace the new file")]
    if unsafe { MoveFileW(from.as_ptr(), to.as_ptr()) } == 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

pub(super) fn link(from: &Path, to: &Path) -> io::Result<()> {
    fs::hard_link(from, to).map_err(|error| match is_one_of(&error, &[ERROR_INVALID_FUNCTION, ERROR_NOT_SUPPORTED]) {
        true => io::Error::new(io::ErrorKind::Unsupported, error),
        false => error,
    })
}

/// Removes a file. Its name is free at once, and open handles stay usable.
pub(super) fn remove(path: &Path) -> io::Result<()> {
    if fs::symlink_metadata(path)?.is_dir() {
        return Err(io::ErrorKind::IsADirectory.into());
    }
    let aside = path.with_file_name(format!("{:016x}.{REMOVED}", random()?));
    if with_retries(|| fs::rename(path, &aside)).is_err() {
        // A full disk may lack the space for a new name.
        return fs::remove_file(path);
    }
    // After a failure or a crash the next listing removes it.
    let _ = fs::remove_file(aside);
    Ok(())
}

/// Lists `dir` after cleaning up any removals and replacements that a crash interrupted.
pub(super) fn read_dir(dir: &Path) -> io::Result<ReadDir> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        match path.extension().and_then(OsStr::to_str) {
            Some(REMOVED) => {
                let _ = fs::remove_file(path);
            }
            Some(REPLACED) => settle(&path),
            _ => {}
        }
    }
    fs::read_dir(dir)
}

/// Returns the metadata of a listed file; [`io::ErrorKind::NotFound`] if it has been removed.
pub(super) fn metadata(entry: &DirEntry) -> io::Result<Metadata> {
    let path = entry.path();
    match path.extension().and_then(OsStr::to_str) {
        Some(REMOVED) => Err(io::ErrorKind::NotFound.into()),
        _ => fs::symlink_metadata(path),
    }
}

pub(super) fn free_space(dir: &Path) -> io::Result<u64> {
    // The path of a network share must end with a separator.
    let dir = wide(&fs::canonicalize(dir)?.join(""));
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
    use crate::env::{Disk, StdDisk, read_file};

    #[test]
    fn a_listing_finishes_a_removal_that_a_crash_has_interrupted() {
        let dir = tempfile::tempdir().unwrap();
        let left = dir.path().join(format!("0123456789abcdef.{REMOVED}"));
        fs::write(&left, "table").unwrap();
        assert_eq!(StdDisk.list(dir.path()).unwrap(), []);
        assert!(!left.exists());
    }

    #[test]
    fn a_replacement_that_a_crash_has_interrupted_leaves_the_old_file_or_the_new_one() {
        for (is_listed, expected) in [(false, "old"), (true, "old"), (false, "new"), (true, "new")] {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("1.log");
            fs::write(path.with_added_extension(REPLACED), "old").unwrap();
            if expected == "new" {
                fs::write(&path, "new").unwrap();
            }
            if is_listed {
                let names: Vec<_> = StdDisk.list(dir.path()).unwrap().into_iter().map(|entry| entry.name).collect();
                assert_eq!(names, ["1.log"]);
            }
            assert_eq!(read_file(&StdDisk, &path).unwrap(), expected.as_bytes());
        }
    }

    #[test]
    fn a_file_that_another_program_holds_is_neither_replaced_nor_removed() {
        let dir = tempfile::tempdir().unwrap();
        let old = dir.path().join("old");
        let new = dir.path().join("new");
        fs::write(&old, "old").unwrap();
        fs::write(&new, "new").unwrap();
        let held = OpenOptions::new().read(true).share_mode(FILE_SHARE_READ).open(&old).unwrap();
        StdDisk.rename(&new, &old).unwrap_err();
        StdDisk.remove(&old).unwrap_err();
        assert_eq!([&old, &new].map(|path| fs::read_to_string(path).unwrap()), ["old", "new"]);
        drop(held);
        StdDisk.rename(&new, &old).unwrap();
        assert_eq!(fs::read_to_string(&old).unwrap(), "new");
    }
}
