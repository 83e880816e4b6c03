//! The workload of a cluster with fixed membership as plain data, and the settings that it shares with `raft`.

use crate::check::linear::Call;
use crate::profile::engine::workload::End;
use crate::profile::steps::Step;

/// The sizes of a cluster and of its nodes.
#[derive(Clone, Copy)]
pub(crate) struct ClusterShape {
    pub(crate) nodes: u8,
    pub(crate) groups: u8,
    /// The size of each group's memtable.
    pub(crate) memtable_bytes: usize,
    /// Padding added to each write to make the log grow.
    pub(crate) ballast_bytes: u32,
    /// A node's log size limit, small enough that the log is truncated and a lagging node needs a snapshot.
    pub(crate) log_bytes: u64,
    /// The longest time that a crashed node stays down.
    pub(crate) downtime_ms_max: u32,
}

#[derive(Clone)]
pub(crate) struct ClusterWorkload {
    pub(crate) shape: ClusterShape,
    /// The chance that a node starts with an empty disk, if all other nodes have their data.
    pub(crate) new_disk_percent: u8,
    /// How long clients wait for a reply.
    pub(crate) timeout_ms: u32,
    pub(crate) steps: Vec<Step<ClusterOp, End>>,
}

/// A delay followed by one batch of commands.
#[derive(Clone)]
pub(crate) struct ClusterOp {
    pub(crate) pause_ms: u32,
    /// Keys are assigned to the groups round-robin.
    pub(crate) key: u8,
    pub(crate) calls: Vec<Call>,
}
