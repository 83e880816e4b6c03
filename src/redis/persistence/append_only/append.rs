//! [`AppendFile`] appends commands to a file atomically.
//!
//! **Invariants:** the file ends with the last successful append. Each append reaches the OS before it returns, so it
//! survives a process crash. After a failed sync, or a partial command that could not be removed, the on-disk state is
//! unknown and nothing more is appended. Later syncs must fail too, because the OS reports a failure only once and then
//! treats the lost data as written. **Tripped by** `cmdlog_cut_before_sync`. **Checked by**
//! `a_failed_sync_stops_the_log_until_it_is_rewritten` and `appends_resume_once_disk_space_is_available`.
//!
//! **Truncation:** a file system may persist the new length before the data below it, which a power loss then turns
//! into zeros, which Redis refuses to load. The data is therefore synced before truncating, and the truncation before
//! the next append.

use aidb_engine::base::{Error, Result};
use aidb_env::planted;
use aidb_env::{Env, File, Mutex, OpenMode, SyncKind, hooks};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A command file that always ends with the last successful append.
pub(super) struct AppendFile {
    env: Env,
    file: Arc<File>,
    path: PathBuf,
    bytes: u64,
    broken: Option<Error>,
    /// Set once a sync has failed. The lock is held during every sync.
    sync_error: Arc<Mutex<Option<Error>>>,
}

impl AppendFile {
    /// Opens the file at the absolute `path` for appending, truncating it to `bytes`. A missing file is created
    /// durably.
    pub(super) fn open(env: &Env, path: &Path, bytes: u64) -> Result<AppendFile> {
        let disk = env.disk();
        let io_error = |error| Error::io("open", path, error);
        let file = match disk.open(path, OpenMode::ReadWrite) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && bytes == 0 => {
                let file = disk.open(path, OpenMode::CreateNew).map_err(io_error)?;
                let dir = path.parent().unwrap_or(path);
                disk.sync_dir(dir).map_err(|error| Error::io("sync directory", dir, error))?;
                file
            }
            opened => opened.map_err(io_error)?,
        };
        if file.len().map_err(io_error)? > bytes {
            sync_and_truncate(&file, bytes).map_err(|error| Error::io("truncate", path, error))?;
        }
        Ok(AppendFile::from_file(env, file, path, bytes))
    }

    /// Opens the file without modifying it, treating `bytes` as its length. Every append fails with `cause`.
    pub(super) fn open_broken(env: &Env, path: &Path, bytes: u64, cause: &Error) -> Result<AppendFile> {
        let file = env.disk().open(path, OpenMode::ReadWrite).map_err(|error| Error::io("open", path, error))?;
        Ok(AppendFile { broken: Some(cause.clone()), ..AppendFile::from_file(env, file, path, bytes) })
    }

    fn from_file(env: &Env, file: File, path: &Path, bytes: u64) -> AppendFile {
        let sync_error = Arc::new(Mutex::new(None));
        let env = env.clone();
        let file = Arc::new(file);
        let path = path.to_path_buf();
        AppendFile { env, file, path, bytes, broken: None, sync_error }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Records that the file was renamed.
    pub(super) fn renamed(&mut self, path: &Path) {
        self.path = path.to_path_buf();
    }

    /// Fails if the file has been deleted or overwritten.
    pub(super) fn check(&self) -> Result<()> {
        let checked = self.env.disk().check_file(&self.file, &self.path, self.bytes);
        checked.map_err(|error| Error::io("write", &self.path, error))
    }

    /// Returns the length of the file.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Appends `commands` atomically.
    pub(super) fn append(&mut self, commands: &[u8]) -> Result<()> {
        if let Some(error) = &self.broken {
            return Err(Error::poisoned(error));
        }
        if let Err(error) = self.file.write_at(commands, self.bytes) {
            let error = Error::io("write", &self.path, error);
            if self.roll_back().is_err() {
                self.broken = Some(error.clone());
            }
            return Err(error);
        }
        self.bytes += commands.len() as u64;
        Ok(())
    }

    /// Removes any partial data left by a failed write.
    fn roll_back(&self) -> Result<()> {
        let io_error = |error| Error::io("truncate", &self.path, error);
        // A full disk usually writes nothing, so there is nothing to remove or sync.
        if self.file.len().map_err(io_error)? == self.bytes {
            return Ok(());
        }
        // Truncating also syncs, so record any failure to keep later syncs from reporting success.
        let mut sync_error = self.sync_error.lock();
        sync_and_truncate(&self.file, self.bytes)
            .map_err(io_error)
            .inspect_err(|error| *sync_error = Some(error.clone()))
    }

    /// Returns a closure that syncs everything appended so far, which the caller can run without holding its lock. The
    /// caller must pass any error to [`poison`](Self::poison).
    pub(super) fn sync(&self) -> impl Fn() -> Result<()> + Send + 'static + use<> {
        let file = self.file.clone();
        let path = self.path.clone();
        let broken = self.broken.clone();
        let sync_error = self.sync_error.clone();
        move || {
            let mut sync_error = sync_error.lock();
            if let Some(error) = broken.as_ref().or(sync_error.as_ref()) {
                return Err(Error::poisoned(error));
            }
            let synced = file.sync(SyncKind::Data).map_err(|error| Error::io("sync", &path, error));
            synced.inspect_err(|error| *sync_error = Some(error.clone()))
        }
    }

    /// Returns the error that prevents further appends, if there is one.
    pub(super) fn broken(&self) -> Option<&Error> {
        self.broken.as_ref()
    }

    /// Records that a sync has failed.
    pub(super) fn poison(&mut self, error: &Error) {
        self.broken.get_or_insert_with(|| error.clone());
    }
}

/// Durably truncates the file to `bytes`, syncing first so that a power loss cannot zero the retained data.
fn sync_and_truncate(file: &File, bytes: u64) -> io::Result<()> {
    planted!("cmdlog_cut_before_sync" => return truncate(file, bytes));
    file.sync(SyncKind::Data)?;
    truncate(file, bytes)
}

fn truncate(file: &File, bytes: u64) -> io::Result<()> {
    file.truncate(bytes)?;
    hooks::reached("cmdlog.truncated");
    file.sync(SyncKind::All)
}
