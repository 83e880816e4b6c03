//! [`FilesystemArchiveStorage`], a directory-backed archive that stores each object as a file named by its key.
//!
//! It is intended for a second disk or a network share, and is as reliable as that device. Like any [`ArchiveStorage`],
//! it can be called from any thread.
//!
//! **A put is atomic.** It writes and syncs a temporary file in the object's directory, hard-links it to the object's
//! name (which fails if the object exists), removes the temporary name, and syncs the directory. Without hard links, it
//! reserves the name with an empty file and renames the temporary file over it. Each log is the only writer of its
//! directory, so any temporary files there are left over from interrupted puts and are removed before the first put.
//!
//! **The archive ID** is 32 random hexadecimal digits and a newline, stored in `.archive` in the root and created on
//! first use. The root is created only when the archive is opened, so an unmounted root is not recreated by accident.
//!
//! **Invariants:** every object is complete and was synced. No object is changed, and nothing outside the root is
//! touched. **Checked by** `puts_are_crash_atomic_and_leave_no_temporary_files`,
//! `objects_are_put_once_read_by_range_listed_and_deleted` and `keys_that_escape_the_directory_are_refused`.

use super::{ArchiveId, ArchiveStorage, ObjectInfo, ObjectSource, PutOutcome};
use crate::aof::knobs;
use crate::base::sort::SharedSort;
use crate::base::sorted_map::SortedSet;
use crate::base::{Error, Result};
use crate::log::LogError;
use aidb_env::{Env, Mutex, OpenMode, SyncKind, read_file};
use std::fmt;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

/// Prefix for temporary files. It cannot collide with a key, because key components never start with a dot.
const TEMP_PREFIX: &str = ".put-";
/// The file that stores the archive ID.
const ID_FILE: &str = ".archive";
/// Maximum key length.
const KEY_BYTES_MAX: usize = 1024;

/// An archive that stores objects as files under one directory.
///
/// ```
/// # mod aidb { pub use {aidb_engine::*, aidb_env as env}; }
/// use aidb::aof::archive::{ArchiveStorage, PutOutcome};
/// use aidb::aof::archive::filesystem::FilesystemArchiveStorage;
/// use aidb::env::Env;
/// # let dir = tempfile::tempdir()?;
/// let archive = FilesystemArchiveStorage::new(Env::current(), dir.path())?;
/// assert_eq!(archive.put_new("logs/1.seg", &b"bytes".as_slice())?, PutOutcome::Created);
/// assert_eq!(archive.put_new("logs/1.seg", &b"other".as_slice())?, PutOutcome::Exists);
/// assert_eq!(archive.read("logs/1.seg", 1..3)?, b"yt");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// # Durability
/// Once `put_new` has returned, an object survives a power loss. Once `delete` has returned, it stays deleted.
pub struct FilesystemArchiveStorage {
    env: Env,
    root: PathBuf,
    /// Directories that have already been cleared of leftover temporary files.
    clean: Mutex<SortedSet<PathBuf>>,
}

impl FilesystemArchiveStorage {
    /// Opens the archive in `root`, creating the directory if there is none.
    ///
    /// # Errors
    /// Any I/O error.
    pub fn new(env: Env, root: impl AsRef<Path>) -> Result<FilesystemArchiveStorage> {
        let archive = FilesystemArchiveStorage::at(env, root.as_ref());
        let created = archive.env.disk().create_dir_all(&archive.root);
        created.map_err(|error| Error::io("create directory", &archive.root, error))?;
        Ok(archive)
    }

    /// Opens the archive in `root`. While the directory is missing, the archive is empty and rejects puts.
    pub(super) fn at(env: Env, root: &Path) -> FilesystemArchiveStorage {
        FilesystemArchiveStorage { root: env.disk().absolute(root), env, clean: Mutex::new(SortedSet::new()) }
    }

    /// Removes a temporary file, unless the directory forbids deletes.
    fn remove_temporary(&self, path: &Path) -> io::Result<()> {
        match self.env.disk().remove(path) {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
            removed => removed,
        }
    }

    /// Like [`Disk::rename_new`], but works even if the directory forbids deletes.
    fn publish(&self, temporary: &Path, path: &Path) -> io::Result<()> {
        match self.env.disk().link(temporary, path) {
            Ok(()) => self.remove_temporary(temporary),
            Err(error) if matches!(error.kind(), io::ErrorKind::AlreadyExists | io::ErrorKind::StorageFull) => {
                Err(error)
            }
            Err(_) => self.env.disk().rename_new(temporary, path),
        }
    }

    /// Validates `key` and returns its file path.
    fn path(&self, key: &str) -> Result<PathBuf> {
        check_key(key)?;
        Ok(self.root.join(key))
    }

    /// Removes temporary files that interrupted puts have left in `dir`.
    fn clean(&self, dir: &Path) -> io::Result<()> {
        let mut clean = self.clean.lock();
        if clean.contains(dir) {
            return Ok(());
        }
        for entry in self.env.disk().list(dir)? {
            if !entry.is_dir && entry.name.to_string_lossy().starts_with(TEMP_PREFIX) {
                self.remove_temporary(&dir.join(entry.name))?;
            }
        }
        clean.insert(dir.to_path_buf());
        Ok(())
    }

    fn write(&self, temporary: &Path, source: &dyn ObjectSource) -> Result<(), Failure> {
        let file = self.env.disk().open(temporary, OpenMode::CreateNew)?;
        let bytes = source.bytes();
        let chunk_bytes = knobs::COPY_BYTES.cap(bytes);
        let mut buffer = vec![0; chunk_bytes as usize];
        let mut at = 0;
        while at < bytes {
            let part = &mut buffer[..(bytes - at).min(chunk_bytes) as usize];
            source.read_at(part, at).map_err(Failure::Source)?;
            file.write_at(part, at)?;
            at += part.len() as u64;
        }
        file.sync(SyncKind::All)?;
        Ok(())
    }

    fn put(&self, path: &Path, source: &dyn ObjectSource) -> Result<PutOutcome, Failure> {
        let disk = self.env.disk();
        let dir = path.parent().unwrap_or(&self.root);
        // Fail if the root is missing, before `create_dir_all` can recreate it.
        self.archive_id()?;
        disk.create_dir_all(dir)?;
        self.clean(dir)?;
        let temporary = dir.join(format!("{TEMP_PREFIX}{:016x}", self.env.rand_u64()));
        let renamed = self.write(&temporary, source).and_then(|()| match self.publish(&temporary, path) {
            Ok(()) => Ok(PutOutcome::Created),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(PutOutcome::Exists),
            Err(error) => Err(error.into()),
        });
        if !matches!(renamed, Ok(PutOutcome::Created)) {
            let removed = self.remove_temporary(&temporary);
            renamed?;
            removed?;
            disk.sync_dir(dir)?;
            return Ok(PutOutcome::Exists);
        }
        disk.sync_dir(dir)?;
        Ok(PutOutcome::Created)
    }

    /// Returns the archive ID, creating it if it is missing or incomplete.
    fn archive_id(&self) -> io::Result<String> {
        let disk = self.env.disk();
        let path = self.root.join(ID_FILE);
        self.clean(&self.root)?;
        let read = || match read_file(disk, &path) {
            Ok(bytes) => Ok(String::from_utf8(bytes)
                .ok()
                .filter(|archive_id| archive_id.len() == 33 && archive_id.ends_with('\n'))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        };
        if let Some(archive_id) = read()? {
            return Ok(archive_id);
        }

        if disk.open(&path, OpenMode::Read).is_ok() {
            disk.remove(&path)?;
        }
        let archive_id = format!("{:016x}{:016x}\n", self.env.rand_u64(), self.env.rand_u64());
        let temporary = self.root.join(format!("{TEMP_PREFIX}{:016x}", self.env.rand_u64()));
        let file = disk.open(&temporary, OpenMode::CreateNew)?;
        file.write_at(archive_id.as_bytes(), 0)?;
        file.sync(SyncKind::All)?;
        drop(file);

        match self.publish(&temporary, &path) {
            Ok(()) => disk.sync_dir(&self.root).map(|()| archive_id),
            // Another log created the ID concurrently.
            Err(error) => {
                let _ = disk.remove(&temporary);
                read()?.ok_or(error)
            }
        }
    }

    /// Recursively collects the objects in `dir` whose keys begin with `prefix`. `parent` is the key prefix for `dir`
    /// itself.
    fn walk(&self, dir: &Path, parent: &str, prefix: &str, found: &mut Vec<ObjectInfo>) -> io::Result<()> {
        let entries = match self.env.disk().list(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            entries => entries?,
        };
        for entry in entries.iter().filter(|entry| !entry.belongs_to_volume()) {
            let Some(name) = entry.name.to_str().filter(|name| !name.starts_with('.')) else { continue };
            let key = format!("{parent}{name}");
            if entry.is_dir {
                let below = format!("{key}/");
                if below.starts_with(prefix) || prefix.starts_with(&below) {
                    self.walk(&dir.join(name), &below, prefix, found)?;
                }
            } else if key.starts_with(prefix) && check_key(&key).is_ok() {
                found.push(ObjectInfo { key, bytes: entry.bytes });
            }
        }
        Ok(())
    }
}

/// Which side of a put failed.
enum Failure {
    /// Writing to the archive failed.
    Archive(io::Error),
    /// Reading the source failed.
    Source(Error),
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        Failure::Archive(error)
    }
}

/// Rejects keys that could escape the root or are not portable.
fn check_key(key: &str) -> Result<()> {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"/-.".contains(&byte);
    let components_ok = key.split('/').all(|part| !part.is_empty() && !part.starts_with('.'));
    if key.is_empty() || key.len() > KEY_BYTES_MAX || !key.bytes().all(is_allowed) || !components_ok {
        let what = format_args!(
            "invalid object key {key:?}: must be 1 to {KEY_BYTES_MAX} characters from a-z0-9/-., and no \
             component may start with a dot"
        );
        return Err(Error::invalid_argument(what));
    }
    Ok(())
}

fn storage_error(operation: &'static str, key: &str, error: &io::Error) -> Error {
    let fatal = [io::ErrorKind::PermissionDenied, io::ErrorKind::Unsupported, io::ErrorKind::ReadOnlyFilesystem];
    let retryable = !fatal.contains(&error.kind());
    LogError::RemoteStorage { operation, key: key.to_string(), what: error.to_string(), retryable }.into()
}

impl ArchiveStorage for FilesystemArchiveStorage {
    fn place(&self) -> Result<Option<ArchiveId>> {
        let name = self.root.display().to_string();
        let archive_id = self.archive_id().map_err(|error| storage_error("use", &name, &error))?;
        Ok(Some(ArchiveId { name, id: archive_id.trim_end().to_string() }))
    }

    fn put_new(&self, key: &str, source: &dyn ObjectSource) -> Result<PutOutcome> {
        self.put(&self.path(key)?, source).map_err(|failure| match failure {
            Failure::Archive(error) => storage_error("put", key, &error),
            Failure::Source(error) => error,
        })
    }

    fn head(&self, key: &str) -> Result<Option<u64>> {
        let opened = self.env.disk().open(&self.path(key)?, OpenMode::Read).and_then(|file| file.len());
        match opened {
            Ok(bytes) => Ok(Some(bytes)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(storage_error("head", key, &error)),
        }
    }

    fn read(&self, key: &str, range: Range<u64>) -> Result<Vec<u8>> {
        let file = match self.env.disk().open(&self.path(key)?, OpenMode::Read) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(Error::not_found(format_args!("the archive has no object {key}")));
            }
            opened => opened.map_err(|error| storage_error("read", key, &error))?,
        };
        let bytes = file.len().map_err(|error| storage_error("read", key, &error))?;
        if range.start > range.end || range.end > bytes {
            let what = format!("range {range:?} is out of bounds for an object of {bytes} bytes");
            return Err(LogError::RemoteStorage { operation: "read", key: key.into(), what, retryable: false }.into());
        }

        let mut out = vec![0; (range.end - range.start) as usize];
        file.read_exact_at(&mut out, range.start).map_err(|error| storage_error("read", key, &error))?;
        Ok(out)
    }

    fn list(&self, prefix: &str) -> Result<Vec<ObjectInfo>> {
        let mut found = Vec::new();
        self.walk(&self.root, "", prefix, &mut found).map_err(|error| storage_error("list", prefix, &error))?;
        found.order();
        Ok(found)
    }

    fn delete(&self, key: &str) -> Result<()> {
        let path = self.path(key)?;
        let removed = match self.env.disk().remove(&path) {
            // The object's directory may be missing too.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            removed => removed.and_then(|()| self.env.disk().sync_dir(path.parent().unwrap_or(&self.root))),
        };
        removed.map_err(|error| storage_error("delete", key, &error))
    }
}

impl fmt::Debug for FilesystemArchiveStorage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FilesystemArchiveStorage").field("root", &self.root).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ErrorKind;
    use crate::log::test_env::TestEnv;

    const KEY: &str = "aidb/0011/00000000000000000001-00ff.seg";

    fn object(byte: u8) -> Vec<u8> {
        (0..2 * knobs::COPY_BYTES.spec.production + 77).map(|at| byte ^ (at / 1000) as u8).collect()
    }

    fn open(env: &TestEnv) -> FilesystemArchiveStorage {
        FilesystemArchiveStorage::new(env.env(), "archive").unwrap()
    }

    #[test]
    fn objects_are_put_once_read_by_range_listed_and_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let archive = FilesystemArchiveStorage::new(Env::current(), dir.path().join("deep/er")).unwrap();
        assert_eq!(archive.list("").unwrap(), []);
        assert_eq!(archive.head(KEY).unwrap(), None);
        assert_eq!(*archive.read(KEY, 0..1).unwrap_err().kind(), ErrorKind::NotFound);
        let bytes = object(1);
        assert_eq!(archive.put_new(KEY, &bytes.as_slice()).unwrap(), PutOutcome::Created);
        assert_eq!(archive.put_new(KEY, &object(2).as_slice()).unwrap(), PutOutcome::Exists);
        assert_eq!(archive.put_new("aidb/0011-x", &[].as_slice()).unwrap(), PutOutcome::Created);
        assert_eq!(archive.head(KEY).unwrap(), Some(bytes.len() as u64));
        assert_eq!(archive.read(KEY, 5..2000).unwrap(), bytes[5..2000]);
        assert!(archive.read(KEY, 5..bytes.len() as u64 + 1).is_err());
        let keys = |prefix| archive.list(prefix).unwrap().into_iter().map(|info| info.key).collect::<Vec<_>>();
        assert_eq!(keys(""), ["aidb/0011-x", KEY]);
        assert_eq!(keys("aidb/0011/"), [KEY]);
        assert_eq!(keys("aidb/0011/0000"), [KEY]);
        assert_eq!(keys("aidb/1"), [""; 0]);
        archive.delete(KEY).unwrap();
        archive.delete(KEY).unwrap();
        archive.delete("no/such/directory").unwrap();
        assert_eq!(keys(""), ["aidb/0011-x"]);
    }

    #[test]
    fn put_is_exclusive_without_hard_links() {
        let env = TestEnv::default();
        env.refuse_links();
        let archive = open(&env);
        assert_eq!(archive.put_new(KEY, &b"one".as_slice()).unwrap(), PutOutcome::Created);
        assert_eq!(archive.put_new(KEY, &b"two".as_slice()).unwrap(), PutOutcome::Exists);
        assert_eq!(archive.read(KEY, 0..3).unwrap(), b"one");
        assert_eq!(archive.place().unwrap(), open(&env).place().unwrap());
        assert_eq!(env.files().len(), 2, "{:?}", env.files());
    }

    #[test]
    fn puts_fail_while_the_disk_is_unmounted_and_resume_afterwards() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("archive");
        let away = dir.path().join("away");
        let archive = FilesystemArchiveStorage::new(Env::current(), &root).unwrap();
        let identity = archive.place().unwrap().unwrap();
        assert_eq!((identity.name.as_str(), identity.id.len()), (root.to_str().unwrap(), 32));
        Env::current().disk().rename(&root, &away).unwrap();
        assert!(archive.place().is_err() && archive.put_new(KEY, &b"x".as_slice()).is_err());
        assert!(Env::current().disk().list(&root).is_err(), "the root must not be recreated");
        let below = FilesystemArchiveStorage::new(Env::current(), &root).unwrap().place().unwrap().unwrap();
        assert!(below.id != identity.id && below.name == identity.name);
        Env::current().disk().rename(&root, &dir.path().join("below")).unwrap();
        Env::current().disk().rename(&away, &root).unwrap();
        assert_eq!(archive.place().unwrap(), Some(identity));
    }

    #[test]
    fn keys_that_escape_the_directory_are_refused() {
        let archive = open(&TestEnv::default());
        for key in ["", "/a", "a/", "a//b", "..", "a/../b", "a/.b", ".", "A", "a b", "a\\b", &"a".repeat(1025)] {
            assert_eq!(*archive.put_new(key, &b"x".as_slice()).unwrap_err().kind(), ErrorKind::InvalidArgument);
            assert!(archive.head(key).is_err() && archive.read(key, 0..0).is_err() && archive.delete(key).is_err());
        }
    }

    #[test]
    fn puts_are_crash_atomic_and_leave_no_temporary_files() {
        let bytes = object(3);
        for crash in 0.. {
            let env = TestEnv::default();
            env.die_at(Some(crash));
            let put = open(&env).put_new(KEY, &bytes.as_slice());
            env.die_at(None);
            for power in [false, true] {
                if power {
                    env.lose_power();
                }
                let archive = open(&env);
                let head = archive.head(KEY).unwrap();
                assert!(head.is_none() || archive.read(KEY, 0..bytes.len() as u64).unwrap() == bytes);
                assert!(head.is_some() || put.is_err(), "crash {crash}: an object that was created is gone");
                archive.put_new("aidb/0011/other", &b"x".as_slice()).unwrap();
                archive.delete("aidb/0011/other").unwrap();
                let leftovers = env.files().into_iter().filter(|path| path.to_string_lossy().contains(TEMP_PREFIX));
                assert_eq!(leftovers.count(), 0, "crash {crash}");
            }

            if put.is_ok() {
                break;
            }
        }
    }
}
