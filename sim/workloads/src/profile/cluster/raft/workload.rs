//! The Raft workload as plain data.

use crate::check::linear::Call;
use crate::profile::engine::workload::End;
use crate::profile::steps::{Step, Work};
use serde::{Deserialize, Serialize};

/// The sizes of a cluster and of its nodes.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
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

/// The workload of the profiles `cluster` and `raft`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RaftWorkload {
    pub(crate) shape: ClusterShape,
    pub(crate) membership: Membership,
    /// The client determines a step's group, and the step ID seeds the choices that the action does not name.
    pub(crate) steps: Vec<Step<RaftOp, End>>,
}

impl Work for RaftWorkload {
    type Step = Step<RaftOp, End>;

    fn steps_mut(&mut self) -> &mut Vec<Step<RaftOp, End>> {
        &mut self.steps
    }

    fn smaller(&self, at: usize) -> Vec<RaftWorkload> {
        let shorten = |op: &mut RaftOp| {
            if let RaftAction::Batch { calls, .. } = &mut op.action {
                calls.truncate(1);
            }
        };
        vec![self.with_op(at, shorten), self.with_op(at, |op| op.pause_ms = 0), self.with_op(at, |op| op.pause_ms /= 2)]
    }

    fn plainer(&self) -> Vec<RaftWorkload> {
        vec![
            self.with(|workload| workload.shape.nodes = 3),
            self.with(|workload| workload.shape.groups = 1),
            self.with(|workload| workload.shape.ballast_bytes = 0),
            self.with(|workload| workload.shape.memtable_bytes = 1 << 20),
            self.with(|workload| workload.shape.downtime_ms_max = 0),
            self.with(|workload| match &mut workload.membership {
                Membership::Fixed { new_disk_percent, .. } => *new_disk_percent = 0,
                Membership::Changing { has_spare_node } => *has_spare_node = false,
            }),
        ]
    }

    fn subject(&self) -> String {
        let members =
            if matches!(self.membership, Membership::Changing { .. }) { " with changing members" } else { "" };
        format!("{} nodes, {} groups{members}", self.shape.nodes, self.shape.groups)
    }
}

/// Whether steps may reconfigure the groups, and the settings that depend on it.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Membership {
    /// Every node is a voter throughout.
    Fixed {
        /// The chance that a node starts with an empty disk, if all other nodes have their data.
        new_disk_percent: u8,
        /// How long clients wait for the reply to a batch.
        timeout_ms: u32,
    },
    /// The first three nodes are the initial voters, and the others join.
    Changing {
        /// Whether a spare node exists, with which [`RaftAction::Wipe`] replaces another.
        has_spare_node: bool,
    },
}

/// A delay followed by an action.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct RaftOp {
    pub(crate) pause_ms: u32,
    pub(crate) action: RaftAction,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum RaftAction {
    /// Sends commands on one key to the leader, and waits for the replies. Keys belong to the groups round-robin.
    Batch {
        key: u8,
        calls: Vec<Call>,
    },
    /// Puts and deletes keys and ranges on every node that claims to lead.
    Write,
    /// Scans the data on those nodes, including pending writes.
    Read,
    /// Checks one replica's applied state.
    Inspect,
    /// Chooses new voters and learners, and keeps writing until the group has them.
    Reconfigure,
    /// Chooses new voters and learners without waiting, so that changes overlap.
    Retarget,
    TransferLeader,
    /// Drops the messages to one node while the others fill their logs.
    Lag,
    /// Cuts a node off in the middle of a snapshot or membership change, and changes the data and the leader meanwhile.
    Interrupt,
    /// Reports one or all replicas as corrupt.
    Resync,
    /// Crashes the next node that reaches some stage of a snapshot or membership change.
    Crash,
    /// Closes and reopens a node.
    Restart,
    /// Replaces a node with an empty one or, if the workload has no spare node, makes a replica discard its data.
    Wipe,
    /// Cuts the leader off while it takes writes, so that the logs diverge and its successor overwrites its entries.
    Partition,
}
