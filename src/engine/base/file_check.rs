//! The first steps of opening a directory: holding it, locking it, and checking for the files whose presence decides how
//! a node starts, without mistaking an unreadable one for a missing one.

use crate::base::{Error, Result};
use aidb_env::disk::is_absent;
use aidb_env::{DirLock, Env, OpenMode};
use std::io::{self, ErrorKind};
use std::path::Path;

/// Returns whether there is a file at `path`. Fails if it cannot be opened for another reason than its absence.
pub fn exists(env: &Env, path: &Path) -> Result<bool> {
    match env.disk().open(path, OpenMode::Read) {
        Ok(_) => Ok(true),
        Err(error) if is_absent(&error) => Ok(false),
        Err(error) => Err(Error::io("open", path, error)),
    }
}

/// [Holds](Env::hold_dir) and locks the existing directory at the absolute path `dir`. Its files must be accessed
/// through the returned environment.
pub fn hold_and_lock(env: &Env, dir: &Path) -> Result<(Env, DirLock)> {
    let explain = |error: io::Error| match error.kind() {
        ErrorKind::WouldBlock => Error::locked_by(dir, &error),
        _ => Error::io("lock", dir, error),
    };
    let env = env.hold_dir(dir).map_err(explain)?;
    let lock = env.disk().lock_dir(dir).map_err(explain)?;
    Ok((env, lock))
}

/// [Holds](Env::hold_dir) the directory at the absolute path `dir`. If there is none, the caller's first access reports
/// that.
pub fn hold_if_present(env: &Env, dir: &Path) -> Result<Env> {
    match env.hold_dir(dir) {
        Err(error) if is_absent(&error) => Ok(env.clone()),
        held => held.map_err(|error| Error::io("open", dir, error)),
    }
}
