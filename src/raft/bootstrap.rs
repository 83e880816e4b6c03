//! [`bootstrap()`]: creates the log of the node that has the data with which a cluster begins.
//!
//! Such a log begins after an entry that stands for the data. Its index is drawn, so that two nodes with different data never take them for
//! the same: see [`RecoveringReplica`](super::recovering::RecoveringReplica). No log has what precedes that entry, so all other nodes get a
//! snapshot.

use super::log::{BASE, LogConfig, NodeLog};
use super::node::NodeConfig;
use super::types::{EntryId, ReplicaId};
use crate::base::Result;
use crate::env::Env;
use crate::log::KeyRing;
use std::path::Path;

/// Draws the entry that stands for the data with which a cluster begins.
pub fn first_entry<E: Env>(env: &E) -> EntryId {
    EntryId { index: BASE.index + 1 + (env.rand_u64() >> 32), term: BASE.term }
}

/// Creates the log of a node in the empty directory `dir`, encrypted by `keys`. The state machines of its `groups` groups have applied
/// `first`.
///
/// # Durability
/// The log survives a power loss once this returns, so the data must do so before.
///
/// # Errors
/// The device fails.
pub fn bootstrap<E: Env>(
    env: &E,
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
