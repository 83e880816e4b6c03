//! [`Stopped`]: reads a stopped node's data in order to export it from the cluster.
//!
//! The engine holds the applied entries, and the log holds the rest. Every log entry is included, because a single node
//! cannot tell which of the last ones are committed and no acknowledged write may be lost. The data may therefore
//! contain a write whose client never learned the outcome. Nothing is modified, so the node can be restarted
//! afterwards.
//!
//! A node may host only some groups. Combining several nodes yields the latest replica of each group. By Raft's
//! election rule, that replica has every committed entry that any of them has. The other replicas are rolled forward to
//! the same entry and used wherever the latest is corrupt.

use super::frozen::Frozen;
use super::lossy_marker::is_lossy;
use super::metadata::stored;
use super::node::LOG_DIR;
use super::replica::{Pending, ReplicaStore};
use super::spliced::SplicedStore;
use crate::raft::{EntryId, StoppedGroup, StoppedLog};
use aidb_engine::base::file_check::exists;
use aidb_engine::base::sort::SharedSort;
use aidb_engine::base::{Error, Result};
use aidb_engine::lsm::{DB, Durability, Options};
use aidb_engine::store::Store;
use aidb_env::Env;
use aidb_env::disk::is_absent;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The node's data subdirectory within the server directory.
const NODE_DIR: &str = "cluster";

/// A replica's data and its last entry.
pub type ReplicaData = (Arc<dyn Store>, EntryId);

/// A read-only view of a stopped node's data, including log entries that were not yet applied.
pub struct Stopped {
    engine: DB,
    log: StoppedLog,
    /// The node's replica of each group, if it has one.
    groups: Vec<Option<StoppedReplica>>,
    /// Number of data groups, which are those that own slots.
    pub(super) data_groups: usize,
    /// The cluster ID, if the node has metadata.
    cluster: Option<u64>,
    lacks_past: bool,
    /// Whether a repair has dropped entries from the node's tables.
    pub(crate) is_lossy: bool,
}

/// One group's replica.
struct StoppedReplica {
    /// The applied data, overlaid with the remaining log entries.
    store: Arc<ReplicaStore>,
    /// Index of the last entry applied to the engine. The log continues up to `last`.
    applied: u64,
    last: EntryId,
}

/// Returns how many of a node's groups own slots. A cluster has one or 32, optionally followed by the meta group.
fn data_group_count(groups: usize) -> usize {
    if matches!(groups, 2 | 33) { groups - 1 } else { groups }
}

/// Locates a node's data, given either the server directory or the data directory itself.
pub fn find_node(env: &Env, dir: &Path) -> Option<PathBuf> {
    let is_node = |dir: &PathBuf| {
        // Unreadable files still make a node, so that opening it reports the error.
        let has_log =
            || env.disk().list(&dir.join(LOG_DIR)).map_or_else(|error| !is_absent(&error), |files| !files.is_empty());
        match exists(env, &dir.join("CURRENT")) {
            Ok(has_engine) => has_engine && has_log(),
            Err(_) => env.disk().list(dir).is_ok() && has_log(),
        }
    };
    [dir.to_path_buf(), dir.join(NODE_DIR)].into_iter().find(is_node)
}

impl Stopped {
    /// Opens the data found by [`find_node`].
    ///
    /// # Errors
    /// Fails if the node is running or its data is corrupt.
    pub fn open(env: &Env, dir: &Path, options: Options) -> Result<Stopped> {
        let keys = options.encryption.clone();
        let options = Options { wal: false, durability: Durability::Buffered, create_if_missing: false, ..options };
        let engine = DB::open_in(env.clone(), dir, options)?;
        let log = StoppedLog::open_encrypted(env, &dir.join(LOG_DIR), keys)?;
        let data_groups = data_group_count(log.groups().len());
        let mut groups = Vec::new();
        let mut cluster = None;
        let mut lacks_past = false;
        let stores = ReplicaStore::all(&engine, log.groups().len(), 0, 0, super::reject_feature_keys);

        for (index, (store, group)) in stores.into_iter().zip(log.groups()).enumerate() {
            let applied = store.marked(group.generation())?.index;
            if group.is_empty() || applied < group.base().index && group.base() > log.first() {
                groups.push(None);
                continue;
            }
            store.overlay(group.generation(), &group.behind(applied)?)?;
            if index == data_groups {
                cluster = stored::read(&*store)?.map(|metadata| metadata.cluster);
            }
            lacks_past |= index < data_groups && group.is_new();
            groups.push(Some(StoppedReplica { store, applied, last: group.last() }));
        }
        Ok(Stopped { engine, log, groups, data_groups, cluster, lacks_past, is_lossy: is_lossy(env, dir)? })
    }

    /// Returns a group's most up-to-date replica and its last index, ignoring nodes that never finished catching up.
    pub(crate) fn latest_store(nodes: &[Stopped], group: usize) -> Result<Option<(Arc<dyn Store>, u64)>> {
        Stopped::check_same_cluster(nodes)?;
        let complete: Vec<&Stopped> = nodes.iter().filter(|node| !node.lacks_past).collect();
        Ok(Stopped::latest_replica(&complete, group).map(|(store, last)| (store, last.index)))
    }

    /// Returns the most up-to-date replica on `nodes` of each data group, followed by that of the metadata group.
    ///
    /// # Errors
    /// The nodes belong to different clusters.
    pub fn latest(nodes: &[Stopped]) -> Result<Vec<Option<ReplicaData>>> {
        Stopped::check_same_cluster(nodes)?;
        let all = Vec::from_iter(nodes);
        let data_groups = nodes.first().map_or(0, |node| node.data_groups);
        Ok((0..=data_groups).map(|group| Stopped::latest_replica(&all, group)).collect())
    }

    /// Returns a group's latest data and last entry, falling back to the other replicas where it is corrupt.
    pub(super) fn latest_replica(nodes: &[&Stopped], group: usize) -> Option<ReplicaData> {
        let mut replicas: Vec<_> =
            nodes.iter().filter_map(|node| Some((*node, node.groups.get(group)?.as_ref()?))).collect();
        replicas.order_by_key(|(_, copy)| (copy.last.term, copy.last.index));
        let (node, latest) = replicas.pop()?;
        if replicas.is_empty() {
            return Some((latest.store.clone(), latest.last));
        }

        let log = &node.log.groups()[group];
        // A lossy replica would report lost keys as absent, so use it only as a last resort.
        let lossless = replicas.iter().filter(|(other, _)| !other.is_lossy);
        let mut stores: Vec<_> = lossless.filter_map(|(other, _)| other.rolled_forward_to(log, group)).collect();
        if !node.is_lossy || stores.is_empty() {
            stores.insert(0, latest.store.clone());
        }
        Some((Arc::new(SplicedStore(stores)), latest.last))
    }

    /// Rolls this node's replica forward to the end of the log `latest`. Returns `None` if the two logs leave a gap.
    fn rolled_forward_to(&self, latest: &StoppedGroup, group: usize) -> Option<Arc<dyn Store>> {
        let StoppedReplica { store, applied, .. } = self.groups[group].as_ref()?;
        let local_log = &self.log.groups()[group];
        let base = latest.base();

        let mut entries = Vec::new();
        if *applied < base.index {
            // By Raft's log matching property, logs that share an entry are identical up to that entry.
            if !local_log.has(base) {
                return None;
            }
            entries = local_log.behind(*applied).ok()?;
            entries.retain(|entry| entry.mark.index <= base.index);
        }

        if *applied < latest.last().index {
            entries.extend(latest.behind(*applied).ok()?);
        }

        let mut pending = Pending::default();
        if *applied > latest.last().index || !pending.overlay(&entries) {
            return None;
        }
        Some(Arc::new(Frozen { data: self.engine.snapshot(), generation: store.generation(), pending }))
    }

    pub(super) fn check_same_cluster(nodes: &[Stopped]) -> Result<()> {
        let differ = |one: &Stopped, other: &Stopped| {
            one.data_groups != other.data_groups
                || one.cluster.zip(other.cluster).is_some_and(|(one, other)| one != other)
        };
        if let Some((one, other)) =
            nodes.iter().find_map(|one| Some((one, nodes.iter().find(|candidate| differ(one, candidate))?)))
        {
            let [one, other] = [one, other].map(|node| node.engine.path().display());
            return Err(Error::invalid_argument(format_args!("{one} and {other} are nodes of different clusters")));
        }
        Ok(())
    }

    /// Returns whether the node was new and had not received all data from the others yet.
    pub fn lacks_past(&self) -> bool {
        self.lacks_past
    }

    /// Releases the directory.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn close(self) -> Result<()> {
        self.engine.close()
    }
}
