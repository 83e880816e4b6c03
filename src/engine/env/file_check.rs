//! Checks for the files whose presence decides how a node starts, without mistaking an unreadable one for a missing one.

use super::{Disk, Env, OpenMode};
use crate::base::{Error, Result};
use std::io::{self, ErrorKind};
use std::path::Path;

/// Returns whether `error` proves that there is nothing at the path.
pub fn is_absent(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
}

/// Returns whether there is a file at `path`. Fails if it cannot be opened for another reason than its absence.
pub fn exists(env: &impl Env, path: &Path) -> Result<bool> {
    match env.disk().open(path, OpenMode::Read) {
        Ok(_) => Ok(true),
        Err(error) if is_absent(&error) => Ok(false),
        Err(error) => Err(Error::io("open", path, error)),
    }
}
