//! Tells damage from a passing error when a directory does not open.
//!
//! | the open meets | then |
//! |---|---|
//! | bytes that fail their checks | the file leaves the system's cache, and is read twice more, after pauses |
//! | a read that fails | attempts go on for ten seconds, with growing pauses |
//! | the same, and other files of that kind fail too | the device is [out](is_out). That is never damage |
//!
//! **Invariant:** an error counts as damage only after it has come again behind a pause. **Tripped by** `repair_trusts_first_error`.

use super::damage::evict_around;
use crate::base::{Error, ErrorKind, Result};
use crate::env::{Disk, DiskFile, Env, OpenMode, insist};
use crate::planted;
use std::path::Path;
use std::time::Duration;

const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// The pauses after which wrong bytes count as damage, and those for failed reads.
const CORRUPTION_PATIENCE: Duration = Duration::from_millis(300);
const ERROR_PATIENCE: Duration = Duration::from_secs(10);
/// The extensions of tables, value files and segments of logs. A test of the device reads so many files of each.
const KINDS: [&str; 3] = ["sst", "val", "log"];
const SAMPLES: usize = 4;

/// Calls `open` until it succeeds, or its error stays. The result has a [damaged file](Error::damaged_file) only if that is confirmed.
pub fn open_patiently<E: Env, T>(env: &E, is_stopping: impl Fn() -> bool, open: impl Fn() -> Result<T>) -> Result<T> {
    planted!(env, "repair_trusts_first_error" => return open());
    let mut pause = PAUSE_MIN;
    let mut waited = Duration::ZERO;
    loop {
        let error = match open() {
            Ok(opened) => return Ok(opened),
            Err(error) => error,
        };
        let Some(path) = error.damaged_file() else { return Err(error) };

        if error.is_corruption() && waited >= CORRUPTION_PATIENCE {
            return Err(error);
        }
        if waited >= ERROR_PATIENCE {
            if !path.parent().is_some_and(|dir| is_out(env, dir)) {
                return Err(error);
            }
            let why =
                format!("{error}; other files fail too, so all stay as they are: check the disk, and start again");
            return Err(Error::new(ErrorKind::Io, why));
        }

        if is_stopping() {
            return Err(Error::closed());
        }

        if waited.is_zero() {
            tracing::warn!("{error}; it is read again");
        }
        if let Ok(file) = env.disk().open(path, OpenMode::Read) {
            evict_around(&file, 0..file.len().unwrap_or(0));
        }

        env.sleep(pause);
        waited += pause;
        pause = (pause * 2).min(PAUSE_MAX);
    }
}

/// Returns whether the device fails the reads of several files of one kind in `dir`, and of none succeeds. A bad sector strikes one file.
pub fn is_out<E: Env>(env: &E, dir: &Path) -> bool {
    planted!(env, "repair_trusts_first_error" => return false);
    let Ok(entries) = env.disk().list(dir) else { return false };
    let fails = |path: &Path| {
        let Ok(file) = env.disk().open(path, OpenMode::Read) else { return false };
        let read = insist(|| file.read_at(&mut [0], 0));
        read.is_err_and(|error| Error::read(path, error).damaged_file().is_some())
    };
    KINDS.into_iter().any(|kind| {
        let paths = entries.iter().filter(|entry| entry.bytes > 0).map(|entry| dir.join(&entry.name));
        let samples: Vec<_> =
            paths.filter(|path| path.extension().is_some_and(|of| of == kind)).take(SAMPLES).collect();
        samples.len() > 1 && samples.iter().all(|path| fails(path))
    })
}
