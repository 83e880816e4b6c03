//! [`bootstrap()`]: creates the Raft log for the node that holds a new cluster's seed data.
//!
//! The log starts after a base entry that represents the seed data. Its index is random so that two nodes seeded with
//! different data never appear identical (see [`RecoveringReplica`](super::recovering::RecoveringReplica)). No log
//! contains anything before that entry, so every other node receives a snapshot.

use super::log::{BASE, LogConfig, NodeLog};
use super::node::NodeConfig;
use super::types::{EntryId, ReplicaId};
use aidb_engine::base::Result;
use aidb_engine::log::KeyRing;
use aidb_env::Env;
use std::path::Path;

/// Picks a random base entry to represent a new cluster's seed data.
pub fn first_entry(env: &Env) -> EntryId {
    EntryId { index: BASE.index + 1 + (env.rand_u64() >> 32), term: BASE.term }
}

/// Creates a node's log in the empty directory `dir`, encrypted with `keys`. The state machines of all `groups` groups
/// must have applied `first`.
///
/// # Durability
/// The log survives a power loss once this returns, so the data must already be durable.
///
/// # Errors
/// Fails on an I/O error.
pub fn bootstrap(
    env: &Env,
    dir: &Path,
    config: NodeConfig,
    groups: usize,
    keys: Option<KeyRing>,
    first: EntryId,
) -> Result<()> {
    let replica = ReplicaId::new(config.number, 0);
    let log_config = LogConfig { replica, joins: false, groups, later: 0, workers: 1, bytes_max: config.log_bytes };

    let (log, _) = NodeLog::open_with(env, dir, log_config, keys, Some(first))?;
    log.close()
}
