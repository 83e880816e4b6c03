//! Connects the Redis [`Databases`] to running and stopped nodes. The rest of this layer sees only stores, so that the
//! replicated map builds without the commands.

use super::node::{Node, ServedState};
use super::stopped::Stopped;
use crate::base::Result;
use crate::command::Databases;
use crate::command::db::DatabaseSnapshot;
use crate::env::Env;
use crate::raft::EntryId;
use std::sync::Arc;

/// A hook that loads extra state from a group's databases before this node serves them.
pub(super) type PrepareHook<E> = dyn Fn(&Databases<E>) -> Result<()> + Send + Sync;

impl<E: Env> ServedState<E> for Databases<E> {
    fn reload(&self, node: &Node<E>, is_leader: bool, switch_store: &dyn Fn()) -> Result<()> {
        self.reopen(switch_store)?;
        match node.prepare.get() {
            Some(prepare) if is_leader => prepare(self),
            _ => Ok(()),
        }
    }
}

impl<E: Env> Node<E> {
    /// Sets a hook that loads extra state from a group's databases after this node becomes leader and before it serves.
    ///
    /// # Panics
    /// Panics if a hook is already set.
    pub fn before_serving(&self, prepare: impl Fn(&Databases<E>) -> Result<()> + Send + Sync + 'static) {
        assert!(self.prepare.set(Box::new(prepare)).is_ok(), "`before_serving` may be called only once");
    }

    /// Reopens a group's `databases` on its [`store`](Self::store) if this node has gained or lost leadership. Returns
    /// whether leadership changed.
    ///
    /// # Errors
    /// Fails on an I/O error or corruption. Losing leadership meanwhile is not an error.
    pub fn follow(&self, group: usize, databases: &Databases<E>) -> Result<bool> {
        self.follow_with(group, Some(databases))
    }

    /// Starts the node's threads. `databases` belong to the first groups, and any remaining groups have only a store.
    /// `changed` is called when a group's leader changes or is lost, when this node starts or stops serving a group,
    /// and when the node stops, in which case [`failure`](Self::failure) gives the reason.
    ///
    /// # Errors
    /// Fails if a thread cannot be spawned.
    pub fn start(
        self: &Arc<Self>,
        databases: Vec<Arc<Databases<E>>>,
        changed: impl Fn() + Send + Sync + 'static,
    ) -> std::io::Result<()> {
        self.start_with(databases.into_iter().map(|databases| databases as _).collect(), Arc::new(changed))
    }
}

/// The most up-to-date replica of each group across a set of nodes.
pub struct Latest {
    /// Snapshots of every group found on any node, and of the function libraries.
    pub moments: Vec<DatabaseSnapshot>,
    /// Each data group's last entry, or `None` if no node hosts the group.
    pub last: Vec<Option<EntryId>>,
}

impl<E: Env> Stopped<E> {
    /// Takes a snapshot of the most up-to-date replica of each group found on `nodes`.
    ///
    /// # Errors
    /// Fails if the nodes belong to different clusters or the data cannot be read.
    pub fn latest(nodes: &[Stopped<E>], now_ms: u64) -> Result<Latest> {
        Stopped::check_same_cluster(nodes)?;
        let data_groups = nodes.first().map_or(0, |node| node.data_groups);
        let all: Vec<&Stopped<E>> = nodes.iter().collect();
        let mut latest = Latest { moments: Vec::new(), last: Vec::new() };
        for group in 0..=data_groups {
            let copy = Stopped::latest_replica(&all, group);
            if group < data_groups {
                latest.last.push(copy.as_ref().map(|(_, last)| *last));
            }
            if let Some((store, _)) = copy {
                latest.moments.push(DatabaseSnapshot::of(store, now_ms)?);
            }
        }
        Ok(latest)
    }
}
