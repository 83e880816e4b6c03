//! Cluster mode: routes requests to leaders and holds replies until their writes commit.
//!
//! | part | content |
//! |---|---|
//! | `node`, `service` | [`Cluster`], which connects sessions to the node's `Membership`, and its callbacks |
//! | `view`, `report`, `shown_leaders` | the state of the cluster for the log and for commands |
//! | `lifecycle/` | the settings and commands that create a cluster, and add nodes to it |
//! | `metadata/` | cluster-wide users, functions and settings, and their lease |
//! | `backup/` | one consistent snapshot of all slots |
//! | `shard_channels` | delivers `SPUBLISH` messages to a slot's replicas |
//! | `stream_log` | reads the replication stream from the Raft log |
//! | `failover` | moves leadership to this node for `CLUSTER FAILOVER` |
//! | `idle` | a server that waits for `CLUSTER MEET` |
//! | `data_dir_check` | detects whether a directory holds cluster or standalone data |
//! | `unsupported` | stubs for non-Linux platforms, where the Raft library is unavailable |

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::resume::format::NodeNotice;
use aidb_consensus::cluster::frames::format::PassedClient;
use aidb_consensus::membership::bus::{ServeClient, transport};
use aidb_env::NodeId;

mod backup;
pub(crate) mod data_dir_check;
mod failover;
pub(crate) mod idle;
pub(crate) mod lifecycle;
mod metadata;
pub(crate) mod node;
mod report;
mod service;
mod shard_channels;
mod shown_leaders;
mod stream_log;
pub(crate) mod view;

pub(crate) use node::{Cluster, Copied};

type Guard = transport::Guard;
type NodeDir = aidb_consensus::membership::node_dir::NodeDir;
pub(crate) type Sockets = transport::Sockets;

/// Callbacks from a node into the layers above it.
pub(crate) trait ClusterEvents: Send + Sync {
    /// Returns a handler for a forwarded client, if this node is the leader or can relay the connection.
    fn admit_client(self: Arc<Self>, from: NodeId, client: PassedClient) -> Option<ServeClient>;

    /// Handles a notice about resumable connections from another node.
    fn receive_notice(&self, from: NodeId, notice: NodeNotice<'_>);

    /// Reports new shared settings before the change is acknowledged to clients.
    fn settings_changed(&self, settings: &BTreeMap<String, String>);

    /// Reports that another node has succeeded this one as the single group's leader.
    fn leadership_moved(&self);
}
