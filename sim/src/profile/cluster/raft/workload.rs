//! The membership and snapshot workload as plain data.

use crate::profile::cluster::workload::ClusterShape;
use crate::profile::engine::workload::End;
use crate::profile::steps::Step;

pub(crate) struct RaftWorkload {
    pub(crate) shape: ClusterShape,
    /// Whether a spare node exists, with which [`RaftAction::Wipe`] replaces another.
    pub(crate) has_spare_node: bool,
    /// The client determines a step's group, and the step ID seeds all other choices.
    pub(crate) steps: Vec<Step<RaftOp, End>>,
}

/// A delay followed by an action.
#[derive(Clone, Copy)]
pub(crate) struct RaftOp {
    pub(crate) pause_ms: u32,
    pub(crate) action: RaftAction,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RaftAction {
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
}
