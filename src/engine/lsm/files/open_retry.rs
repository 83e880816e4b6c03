//! Distinguishes corruption from transient errors when a database fails to open.
//!
//! | Failure | Response |
//! |---|---|
//! | a checksum or format error | evict the file from the page cache and retry twice, with backoff |
//! | a read error | retry for ten seconds, with backoff |
//! | read errors on other files of that type too | treat it as a disk [outage](is_out), never as corruption |
//!
//! **Invariant:** an error only counts as corruption if it recurs after a delay. **Tripped by**
//! `repair_trusts_first_error`.

use super::corruption::evict_around;
use crate::base::logging;
use crate::base::{Error, ErrorKind, Result};
use aidb_env::planted;
use aidb_env::{Env, OpenMode, insist};
use std::path::Path;
use std::time::Duration;

const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(2);
/// How long to retry after verification failures, and after read errors.
const CORRUPTION_TIMEOUT: Duration = Duration::from_millis(300);
const ERROR_TIMEOUT: Duration = Duration::from_secs(10);
/// The file types that an outage check samples, and how many files it reads per type.
const EXTENSIONS: [&str; 3] = ["sst", "val", "log"];
const SAMPLES: usize = 4;

/// Retries `open` until it succeeds or the error proves persistent. The error only names a [corrupt
/// file](Error::damaged_file) if that is confirmed.
pub fn open_patiently<T>(env: &Env, is_stopping: impl Fn() -> bool, open: impl Fn() -> Result<T>) -> Result<T> {
    planted!("repair_trusts_first_error" => return open());
    let mut backoff = BACKOFF_MIN;
    let mut waited = Duration::ZERO;
    loop {
        let error = match open() {
            Ok(opened) => return Ok(opened),
            Err(error) => error,
        };
        let Some(path) = error.damaged_file() else { return Err(error) };

        if error.is_corruption() && waited >= CORRUPTION_TIMEOUT {
            return Err(error);
        }
        if waited >= ERROR_TIMEOUT {
            if !path.parent().is_some_and(|dir| is_out(env, dir)) {
                return Err(error);
            }
            let message = format!("{error}; other files fail too, so nothing was changed: check the disk and restart");
            return Err(Error::new(ErrorKind::Io, message));
        }

        if is_stopping() {
            return Err(Error::closed());
        }

        if waited.is_zero() {
            logging::warn!(%error, "failed to open the database; retrying");
        }
        if let Ok(file) = env.disk().open(path, OpenMode::Read) {
            evict_around(&file, 0..file.len().unwrap_or(0));
        }

        env.sleep(backoff);
        waited += backoff;
        backoff = (backoff * 2).min(BACKOFF_MAX);
    }
}

/// Returns true if the disk appears to be down, because reads fail on several files of one type and succeed on none. A
/// bad sector would only affect one file.
pub fn is_out(env: &Env, dir: &Path) -> bool {
    planted!("repair_trusts_first_error" => return false);
    let Ok(entries) = env.disk().list(dir) else { return false };
    let is_unreadable = |path: &Path| {
        let Ok(file) = env.disk().open(path, OpenMode::Read) else { return false };
        let read = insist(|| file.read_at(&mut [0], 0));
        read.is_err_and(|error| Error::read(path, error).damaged_file().is_some())
    };
    EXTENSIONS.into_iter().any(|kind| {
        let paths = entries.iter().filter(|entry| entry.bytes > 0).map(|entry| dir.join(&entry.name));
        let samples: Vec<_> =
            paths.filter(|path| path.extension().is_some_and(|suffix| suffix == kind)).take(SAMPLES).collect();
        samples.len() > 1 && samples.iter().all(|path| is_unreadable(path))
    })
}
