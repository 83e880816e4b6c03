//! The cluster workload as a case file stores it, and the ways to shrink it.

use crate::check::linear::Call;
use crate::profile::cluster::raft::workload::ClusterShape;
use crate::profile::engine::case::End;
use crate::profile::steps::{self, Work};
use serde::{Deserialize, Serialize};

/// A client operation: a delay followed by a batch of commands.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Op {
    /// The delay before sending the commands.
    pub pause_ms: u32,
    /// The key index.
    pub key: u8,
    /// The commands, sent as one batch.
    pub calls: Vec<Call>,
}

/// A membership change. It may start while groups are still applying the previous one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[doc(hidden)]
pub struct Change {
    /// The delay before the change.
    pub pause_ms: u32,
    /// The change.
    pub kind: ChangeKind,
}

/// The kinds of membership change. Nodes are selected by index, modulo the member count.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[doc(hidden)]
pub enum ChangeKind {
    /// A new node joins.
    Join,
    /// A node leaves the cluster and shuts down.
    Forget(u8),
    /// A node fails permanently and is replaced.
    Die(u8),
    /// Sets the replication factor.
    Copies(u8),
}

/// A backup of all groups.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[doc(hidden)]
pub struct Save {
    /// The delay before the backup.
    pub pause_ms: u32,
    /// Has no effect: the network determines the skew between requests to different nodes.
    pub skew_ms: u32,
}

/// A workload step.
pub type Step = steps::Step<Op, End>;

/// A complete workload for this profile.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Workload {
    /// The number of nodes.
    pub nodes: u8,
    /// The number of groups, to which keys are assigned round-robin. 0 selects a [replicated
    /// map](crate::profile::replicated) instead.
    #[serde(default = "one")]
    pub groups: u8,
    /// The size of each group's memtable in bytes.
    pub memtable_bytes: usize,
    /// Padding added to each write to make the log grow.
    #[serde(default)]
    pub ballast_bytes: u32,
    /// A node's log size limit in bytes, small enough that the log is truncated and a lagging node needs a snapshot.
    #[serde(default = "mebibyte")]
    pub log_bytes: u64,
    /// The chance, in percent, that a node starts with an empty disk. Applies only if all other nodes have their data.
    #[serde(default)]
    pub new_disk_percent: u8,
    /// How long clients wait for a reply. 0 selects the membership and snapshot workload that `sweep` calls `raft`.
    pub patience_ms: u32,
    /// The longest time that a crashed node stays down.
    pub away_ms_max: u32,
    /// The steps.
    pub steps: Vec<Step>,
    /// Membership changes, in order. Only present in cases from release 0.1.0.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub changes: Vec<Change>,
    /// Backups, in order. Only present in cases from release 0.1.0.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub saves: Vec<Save>,
}

impl Workload {
    pub(super) fn new(shape: ClusterShape, new_disk_percent: u8, patience_ms: u32, steps: Vec<Step>) -> Workload {
        let ClusterShape { nodes, groups, memtable_bytes, ballast_bytes, log_bytes, downtime_ms_max } = shape;
        Workload {
            nodes,
            groups,
            memtable_bytes,
            ballast_bytes,
            log_bytes,
            new_disk_percent,
            patience_ms,
            away_ms_max: downtime_ms_max,
            steps,
            changes: Vec::new(),
            saves: Vec::new(),
        }
    }

    #[cfg(target_os = "linux")]
    pub(super) fn shape(&self) -> ClusterShape {
        let Workload { nodes, groups, memtable_bytes, ballast_bytes, log_bytes, away_ms_max, .. } = *self;
        ClusterShape { nodes, groups, memtable_bytes, ballast_bytes, log_bytes, downtime_ms_max: away_ms_max }
    }

    /// Returns whether the workload tests a replicated map.
    pub(in crate::compat) fn is_of_map(&self) -> bool {
        self.groups == 0
    }

    /// Returns whether the workload belongs to the `raft` part of the profile.
    pub(in crate::compat) fn is_of_raft(&self) -> bool {
        self.patience_ms == 0 && !self.is_of_map()
    }

    /// Returns whether the workload has membership changes or backups, which require complete servers.
    pub(in crate::compat) fn needs_server(&self) -> bool {
        !self.changes.is_empty() || !self.saves.is_empty()
    }
}

fn one() -> u8 {
    1
}

fn mebibyte() -> u64 {
    1 << 20
}

impl Work for Workload {
    steps::accessors!(Op, End);

    fn smaller(&self, at: usize) -> Vec<Workload> {
        if let Step::Client { op, .. } = &self.steps[at]
            && let Some(plainer) = super::replicated::without_pause(op)
        {
            return vec![self.with_op(at, |op| *op = plainer)];
        }
        let change = |change: fn(&mut Op)| self.with_op(at, change);
        vec![change(|op| op.calls.truncate(1)), change(|op| op.pause_ms = 0), change(|op| op.pause_ms /= 2)]
    }

    fn plainer(&self) -> Vec<Workload> {
        vec![
            self.with(|workload| workload.nodes = 3),
            self.with(|workload| workload.groups = workload.groups.min(1)),
            self.with(|workload| workload.ballast_bytes = 0),
            self.with(|workload| workload.memtable_bytes = 1 << 20),
            self.with(|workload| workload.away_ms_max = 0),
            self.with(|workload| workload.new_disk_percent = 0),
            self.with(|workload| workload.changes.truncate(workload.changes.len() / 2)),
            self.with(|workload| {
                workload.changes.pop();
            }),
            self.with(|workload| {
                workload.saves.pop();
            }),
        ]
    }

    fn subject(&self) -> String {
        if self.is_of_map() {
            return format!("{} nodes of a replicated map", self.nodes);
        }
        let membership = if self.is_of_raft() { " with changing members" } else { "" };
        format!("{} nodes, {} groups{membership}", self.nodes, self.groups)
    }
}
