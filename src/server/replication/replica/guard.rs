//! [`CopyGuard`]: stops a replica from replacing its data with a full resync that is known to be worse.
//!
//! A master reports its [condition](MasterCondition) in the handshake. A restore writes a random restore ID to the data
//! directory, and each replica records the ID of the master that its data came from. A cluster reports its own ID,
//! which changes when it is restored, recovered or created again.
//!
//! | the master | a replica with keys |
//! |---|---|
//! | has a different ID, so it has restored a backup | refuses to resync until `REPLICAOF` names that master again, unless it was just restored itself |
//! | has corrupt files | refuses a resync that would flush its data first |
//!
//! **Invariant:** only an operator can roll a replica back to a backup. **Tripped by**
//! `replica_follows_restored_master`.
//!
//! **Limits:** both servers need release 0.2.0 or later. A cluster that follows a master has no guard.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use crate::env::{Disk, Env, read_file, write_file_atomic};
use crate::planted;
use crate::replication::psync::MasterCondition;
use crate::repository::restore::RESTORE_FILE;
use crate::server::error::{ServerError, failure};
use crate::server::replication::Replication;

pub(crate) const MASTER_IS_RESTORED: &str = "the master has restored a backup, and this replica may have later \
    writes. To keep them, send REPLICAOF NO ONE here and make the master a replica of this server. To discard them, \
    send REPLICAOF with that master here";

/// Suffix in the [`RESTORE_FILE`] that marks a restore ID inherited from a master.
const FOLLOWED: &str = " followed";

/// Decides whether a full resync may replace this replica's data.
#[derive(Default)]
pub(crate) struct CopyGuard {
    /// The ID of the latest restore in this dataset's history, or 0 if there was none.
    restore: AtomicU64,
    /// Whether this server ran that restore itself and has not replicated since, which implies that an operator made it
    /// a replica afterwards.
    is_own_restore: AtomicBool,
    /// Whether an operator chose the master with `REPLICAOF` and the first sync is still pending.
    has_consent: AtomicBool,
    refuses_restored: AtomicBool,
}

impl CopyGuard {
    /// Records whether the latest `REPLICAOF` permits replacing the data with the master's.
    pub(crate) fn set_consent(&self, has_consent: bool) {
        self.has_consent.store(has_consent, Relaxed);
        self.refuses_restored.store(false, Relaxed);
    }

    /// Returns whether the last full resync was refused because the master had restored a backup.
    pub(crate) fn refuses_restored(&self) -> bool {
        self.refuses_restored.load(Relaxed)
    }
}

impl Replication {
    /// Reads the restore ID at startup.
    pub(in crate::server::replication) fn read_restore(&self) -> Result<(), ServerError> {
        let path = self.config().data_dir.join(RESTORE_FILE);
        let bytes = match read_file(self.env.disk(), &path) {
            Err(error) if matches!(error.kind(), std::io::ErrorKind::NotFound | std::io::ErrorKind::NotADirectory) => {
                return Ok(());
            }
            read => read.map_err(|error| failure!("cannot read {}: {error}", path.display()))?,
        };

        // A corrupt file still indicates a restore.
        let text = String::from_utf8_lossy(&bytes);
        let followed = text.trim().strip_suffix(FOLLOWED);
        let number = u64::from_str_radix(followed.unwrap_or(text.trim()), 16);
        self.guard.is_own_restore.store(followed.is_none() && number.is_ok(), Relaxed);
        self.guard.restore.store(number.unwrap_or(u64::MAX), Relaxed);
        Ok(())
    }

    /// Returns the condition that this server reports to its replicas.
    pub(crate) fn own_condition(&self) -> MasterCondition {
        let cluster = self.cluster.as_ref().map(|cluster| cluster.cluster_term().cluster);
        MasterCondition {
            restore: cluster.unwrap_or(self.guard.restore.load(Relaxed)),
            is_damaged: !self.damaged_tables().is_empty(),
        }
    }

    /// Checks that a full resync from `master` may replace the data.
    pub(super) fn check_copy(&self, master: MasterCondition) -> Result<(), ServerError> {
        if self.cluster.is_some() || self.is_empty() {
            return Ok(());
        }
        let is_restored = ![0, self.guard.restore.load(Relaxed)].contains(&master.restore);
        planted!(self.env, "replica_follows_restored_master" => let is_restored = false);
        let refuses = is_restored && !self.guard.has_consent.load(Relaxed) && !self.guard.is_own_restore.load(Relaxed);
        self.guard.refuses_restored.store(refuses, Relaxed);

        if refuses {
            return Err(MASTER_IS_RESTORED.into());
        }
        if master.is_damaged && self.flushes_before_copy() {
            return Err("it has damaged files, so this replica keeps its data: see INFO disk there".into());
        }
        Ok(())
    }

    /// Records the master's restore ID after a successful sync. Blocks on disk I/O.
    pub(super) fn note_master(&self, master: MasterCondition) {
        self.guard.has_consent.store(false, Relaxed);
        self.guard.refuses_restored.store(false, Relaxed);
        if self.cluster.is_some() {
            return;
        }

        let was_own_restore = self.guard.is_own_restore.swap(false, Relaxed);
        let previous = self.guard.restore.swap(master.restore, Relaxed);
        if previous == master.restore && !was_own_restore {
            return;
        }

        let dir = self.config().data_dir.clone();
        let disk = self.env.disk();
        let text = format!("{:016x}{FOLLOWED}\n", master.restore);
        let written =
            disk.create_dir_all(&dir).and_then(|()| write_file_atomic(disk, &dir.join(RESTORE_FILE), text.as_bytes()));
        if let Err(error) = written {
            tracing::warn!(
                dir = %dir.display(),
                file = %RESTORE_FILE,
                %error,
                "cannot record the master's restore; a later full resync may need REPLICAOF"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Other releases read this text from disk, so it must not be reworded.
    #[test]
    fn marker_text_is_frozen() {
        assert_eq!(FOLLOWED, " followed");
    }
}
