//! The focus of a cluster. Half of the seeds mix everything. The others repeat one kind of operation beside the application that it endangers,
//! since a mix rarely brings both together within milliseconds.

use super::case::{FOLLOWER, MASTER};

/// The choices that a focused seed does not draw. Kinds are numbered as the arms of `request` and `operation` in `generate.rs`.
pub(super) struct Focus {
    /// The weights of a cluster with one group, and with several.
    pub(super) groups: [u64; 2],
    /// The numbers of initial nodes.
    pub(super) nodes: &'static [u8],
    /// Whether operators stop nodes only in an orderly way, so that no reply may be lost.
    pub(super) is_gentle: bool,
    /// The kinds of requests, and of operations.
    pub(super) requests: &'static [usize],
    pub(super) operations: &'static [usize],
    /// The node at which operators act, and in half of the runs the clients too.
    pub(super) role: Option<u8>,
    /// Whether an operation may get a fault of its own beside it.
    pub(super) overlaps: bool,
}

const ANY: Focus = Focus {
    groups: [1, 1],
    nodes: &[3],
    is_gentle: false,
    requests: &[0],
    operations: &[],
    role: None,
    overlaps: true,
};

/// Upgrades and departures beside workers that wait for jobs.
const HANDOVERS: Focus = Focus {
    groups: [3, 1],
    nodes: &[3, 3, 4],
    is_gentle: true,
    requests: &[4, 5, 5, 5],
    operations: &[0, 0, 0, 3],
    role: Some(MASTER),
    ..ANY
};
/// The same for nodes that only forward their clients.
const FORWARDERS: Focus = Focus { groups: [1, 0], nodes: &[5], operations: &[0, 3, 3], role: None, ..HANDOVERS };
/// Backups beside counters in all groups.
const BACKUPS: Focus = Focus { groups: [0, 1], requests: &[1], operations: &[1], ..ANY };
/// Leaders that are cut off beside subscribers.
const CUT_LEADERS: Focus = Focus { groups: [3, 1], requests: &[6, 6, 7], operations: &[5], role: Some(MASTER), ..ANY };
/// Changes of users, functions and settings beside cuts and crashes.
const METADATA: Focus = Focus { requests: &[10, 11, 11, 12], operations: &[4, 5, 5], ..ANY };
/// A leader's clock that steps beside leases.
const CLOCKS: Focus = Focus { requests: &[6], operations: &[11], role: Some(MASTER), ..ANY };
/// Lost directories, also in a cluster that has grown.
const LOST_DISKS: Focus = Focus { requests: &[0, 8], operations: &[2, 6, 6], ..ANY };
/// Nodes that are forgotten while others fail.
const DEPARTURES: Focus = Focus { nodes: &[4, 5], operations: &[3], ..ANY };
/// A move to new machines: some join, and old ones are stopped and forgotten.
const MOVES: Focus = Focus { groups: [3, 1], operations: &[3], role: Some(FOLLOWER), overlaps: false, ..ANY };

/// Copies for new nodes, whose leader fails meanwhile.
const COPIES: Focus = Focus { groups: [1, 0], requests: &[13], operations: &[2], ..ANY };

pub(super) const ALL: [&Focus; 10] =
    [&COPIES, &HANDOVERS, &FORWARDERS, &BACKUPS, &CUT_LEADERS, &METADATA, &CLOCKS, &LOST_DISKS, &DEPARTURES, &MOVES];

/// Returns how often each kind is in a list.
pub(super) fn weights<const N: usize>(kinds: &[usize]) -> [u64; N] {
    std::array::from_fn(|kind| kinds.iter().filter(|of| **of == kind).count() as u64)
}
