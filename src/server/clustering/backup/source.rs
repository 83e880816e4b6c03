//! Cluster backups to `backup-target`: selects the node that makes them and the view that it reads.

use std::sync::Arc;

use crate::clustering::node::Cluster;
use crate::clustering::view::LeaseState;
use crate::error::ServerError;
use crate::storage::save::View;
use crate::user::set::{UserSet, parse_shared};
use aidb_consensus::cluster::metadata::format::FIRST_ORIGIN;
use aidb_consensus::cluster::metadata::{ClusterMetadata, stored};
use aidb_consensus::membership::recovery;
use aidb_engine::base::Error;
use aidb_redis::command::store::Store;
use aidb_redis::persistence::rdb::SaveOptions;

/// The shared setting that stores a restored cluster's backup origin, the ID under which it writes backups.
const ORIGIN: &str = "backup-origin";
const NOT_FORMED: &str = "the cluster has not formed yet: see CLUSTER INFO";

impl Cluster {
    /// Returns whether this node runs scheduled backups: the leader in a single-group cluster, otherwise the first
    /// responsive node. The choice is kept stable because only backups from the same node share tables.
    pub(crate) fn makes_backups(&self) -> bool {
        let is_chosen = match self.has_one_group() {
            true => self.lead(0).is_some(),
            false => self.links.members().all().find(|node| self.answers(*node)) == Some(self.number),
        };
        is_chosen && self.lease_state() == LeaseState::Held && self.leaderless().is_empty()
    }

    /// Returns the backup origin, which is the cluster ID unless the cluster was restored or recovered.
    pub(crate) fn backup_origin(&self) -> Result<u64, ServerError> {
        let metadata = self.known_metadata().ok_or(NOT_FORMED)?;
        Ok(metadata
            .settings
            .get(ORIGIN)
            .and_then(|origin| u64::from_str_radix(origin, 16).ok())
            .or(recovery::predecessors(&metadata).first().copied())
            .unwrap_or(metadata.cluster))
    }

    /// Copies the backup origin that the load left in `store` into the initial cluster metadata.
    pub(crate) fn restore_origin(initial: &mut ClusterMetadata, store: &dyn Store) -> Result<(), ServerError> {
        if let Some(origin) = store.get(FIRST_ORIGIN)? {
            initial.set(ORIGIN, str::from_utf8(&origin).ok());
        }
        Ok(())
    }

    /// Returns the value of a [shared setting](Self::share_setting).
    ///
    /// # Errors
    /// Fails if this node's metadata may be stale.
    pub(crate) fn shared_setting(&self, name: &str) -> Result<Option<String>, ServerError> {
        if self.lease_state() != LeaseState::Held {
            return Err("this node is waiting for a majority: see CLUSTER INFO".into());
        }
        Ok(self.known_metadata().ok_or(NOT_FORMED)?.settings.get(name).cloned())
    }

    /// Returns a consistent view of all groups, along with the ACL users. Blocks the calling thread.
    ///
    /// # Errors
    /// Fails if no consistent snapshot can be taken, or if this node's users and functions may be stale.
    pub(crate) fn view_for_backup(self: &Arc<Self>) -> Result<(View, UserSet), ServerError> {
        let known = if self.lease_state() == LeaseState::Held { self.known_metadata() } else { None };
        // If the link to the leader is down, the local meta group replica can lag behind the active metadata.
        let applied = stored::read(&*self.node.store(self.meta_group()).applied_data())?;
        let known = known.filter(|known| applied.is_some_and(|applied| applied.libraries >= known.libraries));
        let users = match &known.ok_or("this node may lack the latest users and functions: see CLUSTER INFO")?.users {
            Some(shared) => parse_shared(self.parts.users.commands, &shared.lines)?,
            None => UserSet::clone(&self.parts.users.all()),
        };
        let cluster = self.clone();
        let view =
            self.block_on(async move { cluster.cut(SaveOptions::default()).await }).ok_or_else(Error::closed)??;

        // Other nodes send only database 0.
        if self.has_one_group() && !view.remote.is_empty() {
            return Err("this node has no up-to-date replica of the data: ask the leader".into());
        }
        Ok((view, users))
    }
}
