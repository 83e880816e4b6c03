//! Checks for the files whose presence decides how a node starts, without mistaking an unreadable one for a missing one.

use crate::base::{Error, Result};
use crate::env::{Disk, Env, OpenMode};
use std::io::{self, ErrorKind};
use std::path::Path;

/// Returns whether `error` proves that there is nothing at the path.
pub(crate) fn is_absent(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
}

/// Returns whether there is a file at `path`. Fails if it cannot be opened for another reason than its absence.
pub(crate) fn exists(env: &impl Env, path: &Path) -> Result<bool> {
    match env.disk().open(path, OpenMode::Read) {
        Ok(_) => Ok(true),
        Err(error) if is_absent(&error) => Ok(false),
        Err(error) => Err(Error::io("open", path, error)),
    }
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;
    use crate::cluster::lossy_marker::is_lossy;
    use crate::env::StdEnv;
    use crate::lsm::set_aside::LOSSY;

    #[test]
    fn an_unreadable_marker_is_not_a_missing_one() {
        let dir = tempfile::tempdir().unwrap();
        let marker = dir.path().join(LOSSY);
        assert!(!exists(&StdEnv, &marker).unwrap());

        // Not even root can open a link to itself.
        std::os::unix::fs::symlink(&marker, &marker).unwrap();
        assert!(is_lossy(&StdEnv, dir.path()).is_err());
    }
}
