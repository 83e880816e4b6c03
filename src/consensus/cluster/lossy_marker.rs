//! The `LOSSY` marker file, which flags a node's tables after a manual repair has dropped entries from them.
//!
//! Such tables pass every check, yet their applied index covers keys that are missing. Only the marker stops them from
//! being replicated to other nodes.
//!
//! **Invariant:** lossy tables are served only if the node has no peers or an operator has requested a recovery.
//! **Tripped by** `repair_trusts_lossy_tables`.

use super::stopped::find_node;
use aidb_engine::base::file_check::exists;
use aidb_engine::base::{Error, ErrorKind, Result};
use aidb_engine::lsm::ops::repair::{RepairOptions, RepairReport, repair_in};
use aidb_engine::lsm::set_aside::{DAMAGED_DIR, LOSSY};
use aidb_env::planted;
use aidb_env::{Env, write_file_atomic};
use std::path::Path;

/// Returns whether the tables in `dir` are marked lossy.
pub(crate) fn is_lossy(env: &Env, dir: &Path) -> Result<bool> {
    planted!("repair_trusts_lossy_tables" => return Ok(false));
    exists(env, &dir.join(LOSSY))
}

pub(crate) fn unmark(env: &Env, dir: &Path) -> Result<()> {
    let path = dir.join(LOSSY);
    let removed = env.disk().remove(&path).and_then(|()| env.disk().sync_dir(dir));
    removed.map_err(|error| Error::io("remove", &path, error))
}

/// Returns whether `dir` holds a node's tables, either live or quarantined.
pub fn has_tables_of_node(env: &Env, dir: &Path) -> bool {
    let absolute = env.disk().absolute(dir);
    let quarantine_parent = absolute.parent().filter(|parent| parent.ends_with(DAMAGED_DIR)).and_then(Path::parent);
    let node = quarantine_parent.unwrap_or(&absolute);
    find_node(env, node).is_some_and(|found| found == node)
}

/// Repairs a [node's tables](has_tables_of_node), and marks them lossy if entries are dropped.
///
/// # Errors
/// Same as [`repair`](aidb_engine::repair).
pub fn repair_tables_of_node(env: &Env, dir: &Path, options: RepairOptions) -> Result<RepairReport> {
    if options.dry_run || is_lossy(env, dir)? {
        return repair_in(env, dir, options);
    }

    // A running node restores quarantined tables as soon as they open, so write the marker first. It stays if the
    // repair is interrupted.
    let path = dir.join(LOSSY);
    // Locking fails if the node is running.
    let lock = env.disk().lock_dir(dir).map_err(|error| match error.kind() {
        std::io::ErrorKind::WouldBlock => Error::locked_by(dir, &error),
        _ => Error::io("lock", dir, error),
    })?;
    write_file_atomic(env.disk(), &path, b"").map_err(|error| Error::io("write", &path, error))?;
    drop(lock);

    let repaired = repair_in(env, dir, options);
    let failed_before_changes =
        |error: &Error| matches!(error.kind(), ErrorKind::Key | ErrorKind::Locked | ErrorKind::InvalidArgument);
    if repaired.as_ref().map_or_else(failed_before_changes, |report| !report.loses_entries()) {
        unmark(env, dir)?;
    }
    repaired
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unreadable_marker_is_not_a_missing_one() {
        let dir = tempfile::tempdir().unwrap();
        let marker = dir.path().join(LOSSY);
        assert!(!exists(&Env::current(), &marker).unwrap());

        // Not even root can open a link to itself.
        std::os::unix::fs::symlink(&marker, &marker).unwrap();
        assert!(is_lossy(&Env::current(), dir.path()).is_err());
    }
}
