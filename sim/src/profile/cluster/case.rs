//! The cluster workload as plain, shrinkable data.

use crate::check::linear::Call;
use crate::profile::engine::case::End;
use crate::profile::steps::{self, Work};
use serde::{Deserialize, Serialize};

/// One operation of a client: it pauses, and then sends commands.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Op {
    /// The length of the pause.
    pub pause_ms: u32,
    /// The number of the key.
    pub key: u8,
    /// The commands, sent as one batch.
    pub calls: Vec<Call>,
}

/// A membership change. It may start while groups are still applying the previous one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[doc(hidden)]
pub struct Change {
    /// The pause before it.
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
    /// A node leaves, and then ends.
    Forget(u8),
    /// A node fails permanently and is replaced.
    Die(u8),
    /// The groups get this number of copies.
    Copies(u8),
}

/// A backup of all groups.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[doc(hidden)]
pub struct Save {
    /// The pause before it.
    pub pause_ms: u32,
    /// Has no effect: the network determines the skew between requests to different nodes.
    pub skew_ms: u32,
}

/// One line of a case.
pub type Step = steps::Step<Op, End>;

/// The complete workload of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Workload {
    /// The number of nodes.
    pub nodes: u8,
    /// The number of groups; keys are assigned to them in turn. With 0 the nodes are those of a
    /// [replicated map](crate::profile::replicated).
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
    /// The percentage of starts with a new disk, if all other nodes have their data and can replace it.
    #[serde(default)]
    pub new_disk_percent: u8,
    /// How long clients wait for a reply.
    pub patience_ms: u32,
    /// The longest time that a crashed node stays down.
    pub away_ms_max: u32,
    /// The steps.
    pub steps: Vec<Step>,
    /// Membership changes, in order. Only present in cases from release 0.1.0.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub changes: Vec<Change>,
    /// The backups, likewise.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub saves: Vec<Save>,
}

impl Workload {
    /// Returns whether its nodes are those of a replicated map.
    pub(crate) fn is_of_map(&self) -> bool {
        self.groups == 0
    }

    /// Returns whether the workload has membership changes or backups, which require complete servers.
    pub(crate) fn needs_server(&self) -> bool {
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
        let change = |change: fn(&mut Op)| self.with_op(at, change);
        vec![change(|op| op.calls.truncate(1)), change(|op| op.pause_ms = 0), change(|op| op.pause_ms /= 2)]
    }

    fn plainer(&self) -> Vec<Workload> {
        vec![
            self.with(|of| of.nodes = 3),
            self.with(|of| of.groups = of.groups.min(1)),
            self.with(|of| of.ballast_bytes = 0),
            self.with(|of| of.memtable_bytes = 1 << 20),
            self.with(|of| of.away_ms_max = 0),
            self.with(|of| of.new_disk_percent = 0),
            self.with(|of| of.changes.truncate(of.changes.len() / 2)),
            self.with(|of| {
                of.changes.pop();
            }),
            self.with(|of| {
                of.saves.pop();
            }),
        ]
    }

    fn subject(&self) -> String {
        if self.is_of_map() {
            return format!("{} nodes of a replicated map", self.nodes);
        }
        format!("{} nodes, {} groups", self.nodes, self.groups)
    }
}
