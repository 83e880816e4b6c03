//! [`CopyGuard`]: stops a replica from replacing its data with a full resync that may lack some of it.
//!
//! A master that comes back empty, restored or rolled back would otherwise wipe the last copy of its writes, and so would
//! a former master once its promoted replica restarts with the old `replicaof`. A replica with keys therefore accepts a
//! snapshot only if one of these holds:
//!
//! - The snapshot's history contains the replica's position in the replication stream.
//! - It comes from the cluster that the replica's data came from, which never loses a write that it has sent.
//! - An operator has named the master with `REPLICAOF` since the last sync, or has set `repl-allow-data-loss`.
//! - The replica's data is an unchanged restore or import.
//!
//! A standalone server keeps what it needs for that in its [`Role`], and a cluster in the data of [each group](Followed),
//! where it outlives leaders and restarts. A node cannot see the keys of groups that it does not lead, so a cluster with
//! several groups always counts as having keys. Once any group has refused a master, [all groups do](super::cluster)
//! until the next `REPLICAOF`. Repeating that command while the link is up does not permit a later rollback.
//!
//! **Invariant:** only an operator can make a replica give up a write. **Tripped by**
//! `replica_follows_restored_master` and `standby_forgets_its_source`.
//!
//! **Limits:** Redis and earlier releases report only their current stream, and a history has at most eight former ones.
//! Beyond that, a full resync needs `REPLICAOF` even if it would lose nothing.

use std::sync::atomic::AtomicU64;

use super::cluster::RefusedOrder;
use crate::config::setting;
use crate::config::value::Master;
use crate::error::ServerError;
use crate::replication::Replication;
use aidb_consensus::runtime::tasks::run_blocking;
use aidb_engine::base::ErrorKind;
use aidb_env::Mutex;
use aidb_env::planted;
use aidb_redis::command::db::propagation::followed::Followed;
use aidb_redis::command::replica::{AnnouncedCopy, Target};
use aidb_redis::psync::{History, ReplicationId, StreamPosition};
use aidb_redis::repository::dataset::Role;

const MASTER_LACKS_DATA: &str = "the master may have restored a backup or lost its data, and this replica may have \
    later writes. To keep them, use SENTINEL FAILOVER, or without Sentinel send REPLICAOF NO ONE here and make the \
    master a replica of this server. To discard them, send REPLICAOF with that master here, or set \
    repl-allow-data-loss for a cache";

/// The full resyncs that this replica has refused.
#[derive(Default)]
pub(crate) struct CopyGuard {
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
    pub(super) is_damaged: bool,
    /// For a full resync, the master's ID if it is a cluster, and otherwise 0.
    pub(super) cluster: Option<u64>,
}

/// Returns whether the snapshot contains the stream `id` up to `offset`.
fn contains(copy: &AnnouncedCopy, id: ReplicationId, offset: u64) -> bool {
    offset <= copy.offset && copy.history.includes(id, offset)
}

/// Returns whether the snapshot contains the data at `position`, under any of the IDs that this has had.
fn continues(copy: &AnnouncedCopy, (position, history): &(StreamPosition, History)) -> bool {
    let mut ids = history.former.iter().map(|former| former.id).chain([history.id]);
    ids.any(|id| history.includes(id, position.offset) && contains(copy, id, position.offset))
}

impl CopyGuard {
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

    fn refuse(&self) -> ServerError {
        *self.refusal.lock() = Some(MASTER_LACKS_DATA);
        MASTER_LACKS_DATA.into()
    }
}

impl Replication {
    /// Permits `master` to replace a standalone server's data once.
    pub(crate) fn give_consent(&self, (host, port): Master) {
        run_blocking(|| self.backend.dataset.change_role(|_| Role::Consent(host, port)));
        self.guard.clear_refusal();
    }

    /// Records that a standalone server is about to accept writes of its own.
    pub(super) fn note_promotion(&self) {
        run_blocking(|| self.backend.dataset.change_role(|_| Role::Master));
        self.guard.clear_refusal();
    }

    /// Returns the reply to the `REPLCONF` that asks for this master's condition. A replica of release 0.5.0 takes the
    /// IDs from it, and a standby cluster `asks_for_dataset`.
    pub(crate) fn condition(&self, asks_for_dataset: bool) -> String {
        let dataset = &self.backend.dataset;
        let restore = self.cluster_id().or(dataset.is_restored.then_some(dataset.id));
        let mut reply = restore.map_or("OK".to_owned(), |id| format!("OK restore={id:016x}"));
        if !self.damaged_tables().is_empty() {
            reply += " damaged";
        }
        if asks_for_dataset && restore.is_none() && self.backend.engine().is_some() {
            reply += &format!(" dataset={:016x}", dataset.id);
        }
        reply
    }

    pub(in crate::replication) fn cluster_id(&self) -> Option<u64> {
        self.cluster.as_ref().map(|cluster| cluster.cluster_term().cluster)
    }

    /// Checks that the snapshot `copy` may replace the data of `targets`.
    pub(super) fn check_copy(
        &self,
        targets: &[Target<'_>],
        master: MasterReport,
        copy: &AnnouncedCopy,
    ) -> Result<(), ServerError> {
        let has_keys = !self.backend.has_one_group() || !self.is_empty();
        let is_guarded = has_keys && !self.settings.value(setting::REPL_ALLOW_DATA_LOSS);
        planted!("replica_follows_restored_master" => let is_guarded = false);
        if is_guarded {
            self.check_history(targets, master, copy)?;
        }

        self.guard.clear_refusal();
        if has_keys && master.is_damaged && self.flushes_before_copy() {
            return Err("it has damaged files, so this replica keeps its data: see INFO disk there".into());
        }

        // If the resync is interrupted, the consent applies only to a master that still has this snapshot.
        if self.cluster.is_none() {
            run_blocking(|| {
                self.backend.dataset.change_role(|role| match role {
                    Role::Replica(cluster @ 1..) if master.cluster == Some(*cluster) => role.clone(),
                    _ => Role::Syncing(copy.history.id, copy.offset),
                });
            });
        }
        Ok(())
    }

    fn check_history(
        &self,
        targets: &[Target<'_>],
        master: MasterReport,
        copy: &AnnouncedCopy,
    ) -> Result<(), ServerError> {
        let is_same_cluster = |recorded: Option<u64>| recorded == master.cluster && recorded != Some(0);
        let Some(cluster) = &self.cluster else {
            let is_permitted = match run_blocking(|| self.backend.dataset.role()) {
                Role::Master => false,
                Role::Restored => true,
                Role::Consent(host, port) => copy.history.master == Some((host, port)),
                Role::Syncing(id, offset) => contains(copy, id, offset),
                Role::Replica(cluster) => is_same_cluster(Some(cluster)),
            };
            let is_safe = is_permitted || self.own_position()?.is_some_and(|own| continues(copy, &own));
            return if is_safe { Ok(()) } else { Err(self.guard.refuse()) };
        };

        planted!("standby_forgets_its_source" => return Ok(()));
        let refused = RefusedOrder::read(cluster)?;
        for target in targets {
            // Read the order before the consent, so that a refusal never counts against a later `REPLICAOF`.
            let order = target.databases.last_order()?;
            if refused.is_some_and(|refused| refused.covers(order)) {
                return Err(self.guard.refuse());
            }

            let Followed { cluster, has_consent } = target.databases.followed()?;
            let is_permitted = has_consent || is_same_cluster(cluster);
            if !is_permitted && !target.databases.stream_state()?.is_some_and(|own| continues(copy, &own)) {
                self.guard.note_unshared(order);
                return Err(self.guard.refuse());
            }
        }
        Ok(())
    }

    /// Returns a standalone server's position. It may need a resync because the stored one is unreadable.
    fn own_position(&self) -> Result<Option<(StreamPosition, History)>, ServerError> {
        let databases = self.backend.databases();
        match databases.stream_state() {
            Err(error) if error.is_corruption() && databases.stream().is_on() => {
                let report = databases.stream().report();
                Ok(Some((report.position, report.history)))
            }
            state => Ok(state?),
        }
    }

    /// Records that `targets` are in sync with `master`, which uses up an operator's consent. Blocks on disk I/O.
    pub(super) fn note_master(&self, targets: &[Target<'_>], master: MasterReport) -> Result<(), ServerError> {
        self.guard.clear_refusal();
        if self.cluster.is_none() {
            // Until the new data is durable, a power loss could bring back what the consent applied to.
            if master.cluster.is_some() {
                self.backend.sync()?;
            }
            self.backend.dataset.change_role(|role| match (role, master.cluster) {
                // A promotion or another `REPLICAOF` has overtaken this link.
                _ if targets.iter().any(|target| target.databases.term() != target.term) => role.clone(),
                (_, Some(cluster)) => Role::Replica(cluster),
                (Role::Replica(_), None) => role.clone(),
                (_, None) => Role::Replica(0),
            });
            return Ok(());
        }

        for target in targets {
            match target.databases.note_followed(target.term, master.cluster) {
                // The group's next leader opens its own link.
                Err(error) if *error.kind() == ErrorKind::NotLeader => {}
                noted => noted?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use aidb_redis::psync::handshake::SnapshotEnd;

    /// Builds a history from its first ID, and the later ones with the offsets at which they begin.
    fn history(first: u8, later: &[(u8, u64)]) -> History {
        let mut history = History::new(ReplicationId([first; 20]));
        for (id, offset) in later {
            history.succeed(ReplicationId([*id; 20]), *offset);
        }
        history
    }

    #[test]
    fn only_a_snapshot_that_contains_the_replicas_position_continues_it() {
        for (case, own, master, offset, expected) in [
            ("the same stream", history(1, &[]), history(1, &[]), 50, true),
            ("rolled back", history(1, &[]), history(1, &[]), 49, false),
            ("restarted", history(1, &[]), history(1, &[(2, 50), (3, 70)]), 90, true),
            ("rolled back and written", history(1, &[]), history(1, &[(2, 49)]), 90, false),
            ("emptied and written", history(1, &[]), history(2, &[]), 90, false),
            ("promoted", history(1, &[(2, 50)]), history(1, &[]), 90, true),
            ("promoted and written", history(1, &[(2, 40)]), history(1, &[]), 90, false),
        ] {
            let copy = AnnouncedCopy { history: master, offset, end: SnapshotEnd::After(0) };
            assert_eq!(continues(&copy, &(StreamPosition { offset: 50, database: 0 }, own)), expected, "{case}");
        }
    }
}
