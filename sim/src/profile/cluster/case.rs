//! The workload of a cluster's clients. It is plain data, so all of it can shrink.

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

/// One line of a case.
pub type Step = steps::Step<Op, End>;

/// The complete workload of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Workload {
    /// The number of nodes.
    pub nodes: u8,
    /// The number of groups; keys are assigned to them in turn.
    #[serde(default = "one")]
    pub groups: u8,
    /// The size of each group's memtable in bytes.
    pub memtable_bytes: usize,
    /// Extra bytes in each write, beside the client's data, so that the log grows.
    #[serde(default)]
    pub ballast_bytes: u32,
    /// The log limit of a node in bytes. It is so small that the log is truncated, and a node that was away receives a snapshot.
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
            self.with(|of| of.groups = 1),
            self.with(|of| of.ballast_bytes = 0),
            self.with(|of| of.memtable_bytes = 1 << 20),
            self.with(|of| of.away_ms_max = 0),
            self.with(|of| of.new_disk_percent = 0),
        ]
    }

    fn subject(&self) -> String {
        format!("{} nodes, {} groups", self.nodes, self.groups)
    }
}
