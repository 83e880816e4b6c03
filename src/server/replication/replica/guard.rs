//! [`CopyGuard`]: stops a replica from replacing its data with a full resync that may be worse.
//!
//! A master reports its [condition](MasterCondition) in the handshake. A restore writes a random restore ID to the data
//! directory, and a cluster reports its own ID, which changes when it is restored, recovered or created again. Each
//! replica records the ID of the master that its data came from: a standalone server in a file, and a cluster in the
//! data of [each group](Followed), where it outlives leaders and restarts. For a standalone master that was never
//! restored, a cluster records the [dataset ID](super::dataset) instead.
//!
//! | the master | a replica with keys |
//! |---|---|
//! | has a different ID, or its answer cannot be read | refuses to resync until `REPLICAOF` names that master again, unless it was just restored itself |
//! | has no ID, no keys and a new stream | refuses likewise if it is a cluster |
//! | has corrupt files | refuses a resync that would flush its data first |
//!
//! A node cannot see the keys of groups that it does not lead, so a cluster with several groups always counts as having
//! keys. Once any group has refused a replaced master, [all groups do](super::cluster) until the next `REPLICAOF`.
//!
//! A refusal because of an unreadable answer is not stored. Repeating `REPLICAOF` while the link is up does not permit
//! a later rollback.
//!
//! **Invariant:** only an operator can roll a replica back to a backup. **Tripped by**
//! `replica_follows_restored_master` and `standby_forgets_its_source`.
//!
//! **Limits:** Redis has no ID, and until it is restored, neither has a memory-engine server or a standalone one of
//! release 0.4.0 or earlier. If such a master loses its data and accepts a write before its replica reconnects, that
//! looks like an ordinary restart.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use super::cluster::RefusedOrder;
use crate::base::ErrorKind;
use crate::command::replica::{AnnouncedCopy, Target};
use crate::env::{Disk, Env, read_file, write_file_atomic};
use crate::planted;
use crate::replication::psync::MasterCondition;
use crate::repository::restore::RESTORE_FILE;
use crate::server::error::{ServerError, failure};
use crate::server::host::{HostEnv, Mutex};
use crate::server::replication::Replication;
use aidb_command::internal::{DatabasesExt, Followed, UNKNOWN_RESTORE};

const MASTER_IS_RESTORED: &str = "the master has restored a backup or lost its data, and this replica may have later \
    writes. To keep them, send REPLICAOF NO ONE here and make the master a replica of this server. To discard them, \
    send REPLICAOF with that master here";
const MASTER_IS_UNKNOWN: &str = "the master gave no readable answer to REPLCONF, so it may have restored a backup or \
    lost its data. Check that masteruser may run REPLCONF there. To replace this replica's data anyway, send \
    REPLICAOF with that master here";

/// Suffix in the [`RESTORE_FILE`] that marks a restore ID inherited from a master.
const FOLLOWED: &str = " followed";

/// Decides whether a full resync may replace this replica's data.
#[derive(Default)]
pub(crate) struct CopyGuard {
    /// The ID of the latest restore in this dataset's history, or 0 if there was none.
    restore: AtomicU64,
    /// The [dataset ID](super::dataset), or 0.
    pub(super) dataset: AtomicU64,
    /// Whether this server ran that restore itself and has not replicated since, which implies that an operator made it
    /// a replica afterwards.
    is_own_restore: AtomicBool,
    /// Whether an operator chose the master with `REPLICAOF` and the first sync is still pending.
    has_consent: AtomicBool,
    /// Whether the configuration names another master than the one that the data came from. That permits the first
    /// sync if the master has no ID, whereas one that has been restored may merely have moved.
    has_new_address: AtomicBool,
    /// Why the last full resync was refused.
    refusal: Mutex<Option<&'static str>>,
    /// A refusal that a link has yet to record in the cluster's metadata.
    unshared: Mutex<Option<RefusedOrder>>,
    /// The number of the cluster's latest [fence](super::cluster), which is no operator's consent.
    pub(super) fence: AtomicU64,
}

/// What a master has reported in the handshake.
#[derive(Clone, Copy)]
pub(super) struct MasterReport {
    pub(super) condition: MasterCondition,
    pub(super) dataset: u64,
}

impl MasterReport {
    /// Returns the ID that a cluster records for this master.
    fn id(self) -> u64 {
        if self.condition.restore == 0 { self.dataset } else { self.condition.restore }
    }

    /// Returns the ID to compare with a cluster's `recorded` one. A master gains a dataset ID when it is upgraded.
    fn id_since(self, recorded: Option<u64>) -> u64 {
        if recorded.unwrap_or(0) == 0 { self.condition.restore } else { self.id() }
    }
}

/// A full resync that the guard has accepted.
pub(super) struct AcceptedCopy {
    pub(super) announced: AnnouncedCopy,
    /// Whether it still has to be [refused](Replication::refuse_empty_copy) if it turns out to have no keys.
    pub(super) refuses_empty: bool,
}

/// How the stream that a master announces relates to a replica's position.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Continuity {
    /// The replica has never synced.
    NoPosition,
    /// It is the replica's stream, at the same or a later offset.
    SameStream,
    OtherStream,
}

/// Returns why a replica with keys must refuse a full resync from a master with the ID `restore`.
fn refusal(followed: Followed, restore: u64, continuity: Continuity) -> Option<&'static str> {
    match followed.restore {
        _ if followed.has_consent => None,
        None if continuity == Continuity::NoPosition => None,
        _ if restore == UNKNOWN_RESTORE => Some(MASTER_IS_UNKNOWN),
        Some(recorded) => (recorded != restore).then_some(MASTER_IS_RESTORED),
        // An earlier release has synced this group, without recording the ID.
        None => (restore != 0 && continuity == Continuity::OtherStream).then_some(MASTER_IS_RESTORED),
    }
}

impl CopyGuard {
    /// Records whether the latest `REPLICAOF` permits replacing a standalone server's data with the master's.
    pub(crate) fn set_consent(&self, has_consent: bool) {
        self.has_consent.store(has_consent, Relaxed);
        self.has_new_address.store(false, Relaxed);
        self.clear_refusal();
    }

    /// Records that the server has started with a different master in its configuration.
    pub(super) fn note_new_address(&self) {
        self.has_new_address.store(true, Relaxed);
    }

    pub(super) fn clear_refusal(&self) {
        *self.refusal.lock() = None;
    }

    /// Returns why the last full resync was refused, if it waits for an operator.
    pub(crate) fn refusal(&self) -> Option<&'static str> {
        *self.refusal.lock()
    }

    /// Takes the refusal that the rest of the cluster has yet to learn of.
    pub(super) fn take_unshared(&self) -> Option<RefusedOrder> {
        self.unshared.lock().take()
    }

    fn note_unshared(&self, order: u64) {
        let mut unshared = self.unshared.lock();
        *unshared = (*unshared).max(Some(RefusedOrder(order)));
    }

    fn refuse(&self, text: &'static str) -> ServerError {
        *self.refusal.lock() = Some(text);
        text.into()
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
        self.guard.restore.store(number.unwrap_or(UNKNOWN_RESTORE), Relaxed);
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

    /// Returns where the data of `target` came from.
    fn followed(&self, target: &Target<'_, HostEnv>, master: MasterCondition) -> Result<Followed, ServerError> {
        if self.cluster.is_some() {
            planted!(self.env, "standby_forgets_its_source" => return Ok(Followed { restore: None, has_consent: true }));
            return Ok(target.databases.followed()?);
        }
        let has_consent = self.guard.has_consent.load(Relaxed)
            || self.guard.is_own_restore.load(Relaxed)
            || self.guard.has_new_address.load(Relaxed) && master.restore == 0;
        Ok(Followed { restore: Some(self.guard.restore.load(Relaxed)), has_consent })
    }

    /// Checks that a full resync from `master` may replace the data of `targets`.
    pub(super) fn check_copy(
        &self,
        targets: &[Target<'_, HostEnv>],
        report: MasterReport,
        announced: AnnouncedCopy,
    ) -> Result<AcceptedCopy, ServerError> {
        let master = report.condition;
        let has_keys = !self.backend.has_one_group() || !self.is_empty();
        let mut refuses_empty = false;
        let guarded = if has_keys { targets } else { &[] };
        let refused = self.cluster.as_deref().map(RefusedOrder::read).transpose()?.flatten();
        for target in guarded {
            // Read the order before the consent, so that a refusal never counts against a later `REPLICAOF`.
            let order = self.cluster.as_ref().map(|_| target.databases.last_order()).transpose()?;
            if refused.zip(order).is_some_and(|(refused, order)| refused.covers(order)) {
                return Err(self.guard.refuse(MASTER_IS_RESTORED));
            }

            let followed = self.followed(target, master)?;
            let continuity = self.continuity(target, &announced)?;
            let id = if self.cluster.is_some() { report.id_since(followed.restore) } else { master.restore };
            let refusal = refusal(followed, id, continuity);
            planted!(self.env, "replica_follows_restored_master" => let refusal = None);
            if let Some(text) = refusal {
                // An unreadable answer says nothing about the data, and may be readable at the next attempt.
                if let Some(order) = order
                    && master.restore != UNKNOWN_RESTORE
                {
                    self.guard.note_unshared(order);
                }
                return Err(self.guard.refuse(text));
            }
            refuses_empty |= master.restore == 0 && !followed.has_consent && continuity == Continuity::OtherStream;
        }

        self.guard.clear_refusal();
        if has_keys && master.is_damaged && self.flushes_before_copy() {
            return Err("it has damaged files, so this replica keeps its data: see INFO disk there".into());
        }

        // A cluster records the ID before the data, so that its next leader accepts this master and no other.
        if self.cluster.is_some() {
            self.note_master(targets, report)?;
        }
        Ok(AcceptedCopy { announced, refuses_empty: refuses_empty && self.cluster.is_some() })
    }

    fn continuity(&self, target: &Target<'_, HostEnv>, copy: &AnnouncedCopy) -> Result<Continuity, ServerError> {
        // A standalone server always knows its ID, and may need this resync because it cannot read its position.
        if self.cluster.is_none() {
            return Ok(Continuity::OtherStream);
        }
        Ok(match target.databases.stream_state()? {
            Some((at, history)) if history.id == copy.history.id && at.offset <= copy.offset => Continuity::SameStream,
            None if !target.databases.has_stream()? => Continuity::NoPosition,
            _ => Continuity::OtherStream,
        })
    }

    /// Refuses a master that has come back empty, also once it has keys again. Returns the reason.
    pub(super) fn refuse_empty_copy(&self, targets: &[Target<'_, HostEnv>]) -> ServerError {
        for target in targets {
            let databases = target.databases;
            let order = databases.last_order();
            match databases.note_followed(target.term, Some(UNKNOWN_RESTORE)).and(order) {
                Ok(order) if databases.term() == target.term => self.guard.note_unshared(order),
                Ok(_) => {}
                Err(error) => return error.into(),
            }
        }
        self.guard.refuse(MASTER_IS_RESTORED)
    }

    /// Records that `targets` replicate `master`, which uses up an operator's consent. Blocks on disk I/O.
    pub(super) fn note_master(&self, targets: &[Target<'_, HostEnv>], master: MasterReport) -> Result<(), ServerError> {
        self.guard.set_consent(false);
        let known = |id: u64| (id != UNKNOWN_RESTORE).then_some(id);
        if self.cluster.is_none() {
            self.write_restore(known(master.condition.restore).unwrap_or(self.guard.restore.load(Relaxed)));
            self.set_dataset(master.dataset);
            return Ok(());
        }

        for target in targets {
            match target.databases.note_followed(target.term, known(master.id())) {
                // The group's next leader opens its own link.
                Err(error) if *error.kind() == ErrorKind::NotLeader => {}
                noted => noted?,
            }
        }
        Ok(())
    }

    /// Stores the restore ID that a standalone server has inherited from its master.
    fn write_restore(&self, restore: u64) {
        let was_own_restore = self.guard.is_own_restore.swap(false, Relaxed);
        let previous = self.guard.restore.swap(restore, Relaxed);
        if previous == restore && !was_own_restore {
            return;
        }

        let dir = self.config().data_dir.clone();
        let disk = self.env.disk();
        let text = format!("{restore:016x}{FOLLOWED}\n");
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

    #[test]
    fn only_the_recorded_master_is_accepted_without_consent() {
        use Continuity::{NoPosition, OtherStream, SameStream};

        for (recorded, reported, continuity, expected) in [
            (Some(7), 7, OtherStream, None),
            (Some(0), 0, OtherStream, None),
            (Some(7), 8, SameStream, Some(MASTER_IS_RESTORED)),
            (Some(0), 8, OtherStream, Some(MASTER_IS_RESTORED)),
            (Some(7), 0, OtherStream, Some(MASTER_IS_RESTORED)),
            (Some(7), 8, NoPosition, Some(MASTER_IS_RESTORED)),
            (Some(UNKNOWN_RESTORE), 0, OtherStream, Some(MASTER_IS_RESTORED)),
            (Some(0), UNKNOWN_RESTORE, SameStream, Some(MASTER_IS_UNKNOWN)),
            (Some(UNKNOWN_RESTORE), UNKNOWN_RESTORE, OtherStream, Some(MASTER_IS_UNKNOWN)),
            (None, 8, NoPosition, None),
            (None, 8, SameStream, None),
            (None, 8, OtherStream, Some(MASTER_IS_RESTORED)),
        ] {
            let followed = Followed { restore: recorded, has_consent: false };
            assert_eq!(refusal(followed, reported, continuity), expected, "{recorded:?} and {reported}");
            assert_eq!(refusal(Followed { has_consent: true, ..followed }, reported, continuity), None);
        }
    }

    /// Other releases read this text from disk, so it must not be reworded.
    #[test]
    fn marker_text_is_frozen() {
        assert_eq!(FOLLOWED, " followed");
    }
}
