//! The kinds of generated steps and their default weights.
//!
//! What a seed generates depends on the row order in each table, including rows with weight 0.

use super::case::Topology;

/// The kinds of application steps. Each maps to the [`Action`](super::case::Action) with the same name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RequestKind {
    Calls,
    Count,
    Extend,
    Trace,
    Push,
    Pop,
    Lease,
    Listen,
    Ballast,
    Send,
    Change,
    Probe,
    Tune,
    Talk,
    Inspect,
    Fence,
}

pub(super) const REQUESTS: [(RequestKind, u64); 16] = [
    (RequestKind::Calls, 10),
    (RequestKind::Count, 4),
    (RequestKind::Extend, 6),
    (RequestKind::Trace, 4),
    (RequestKind::Push, 5),
    (RequestKind::Pop, 6),
    (RequestKind::Lease, 4),
    (RequestKind::Listen, 1),
    (RequestKind::Ballast, 3),
    (RequestKind::Send, 6),
    (RequestKind::Change, 4),
    (RequestKind::Probe, 6),
    (RequestKind::Tune, 2),
    (RequestKind::Talk, 1),
    (RequestKind::Inspect, 2),
    (RequestKind::Fence, 2),
];

/// Request mixes that each model a single application.
pub(super) const APPLICATIONS: [&[(RequestKind, u64)]; 8] = {
    use RequestKind::{Ballast, Calls, Change, Count, Extend, Lease, Listen, Pop, Probe, Push, Send, Trace, Tune};
    [
        // Plain key-value access.
        &[(Calls, 1)],
        // The counters used to check backups.
        &[(Count, 1)],
        // Replicated appends to a string.
        &[(Extend, 2), (Trace, 1), (Ballast, 1), (Send, 1)],
        // A queue with a backlog.
        &[(Push, 1), (Pop, 1)],
        // A mostly empty queue.
        &[(Push, 1), (Pop, 3)],
        // Leases.
        &[(Lease, 3), (Listen, 1)],
        // Metadata.
        &[(Change, 1), (Probe, 2)],
        // Settings.
        &[(Change, 1), (Tune, 1)],
    ]
};

/// The kinds of operator steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OperationKind {
    /// SIGTERM or `SHUTDOWN`.
    Stop,
    /// A save or a reload.
    Save,
    Join,
    Forget,
    /// SIGKILL or a power loss.
    Crash,
    /// A partial or complete network partition.
    Cut,
    Wipe,
    /// Restoring an older copy of the data directory.
    Restore,
    Move,
    Failover,
    Arrange,
    StepClock,
    /// A request that writes a copy of the data or changes how it is persisted.
    SavingOrder,
    /// A few random admin requests.
    Orders,
}

/// Operation weights for a single server, a master with replicas, and a cluster.
const OPERATIONS: [(OperationKind, [u64; 3]); 14] = [
    (OperationKind::Stop, [4, 4, 4]),
    (OperationKind::Save, [2, 2, 3]),
    (OperationKind::Join, [0, 0, 4]),
    (OperationKind::Forget, [0, 0, 4]),
    (OperationKind::Crash, [4, 6, 6]),
    (OperationKind::Cut, [0, 4, 4]),
    (OperationKind::Wipe, [0, 1, 2]),
    (OperationKind::Restore, [0, 0, 1]),
    (OperationKind::Move, [0, 1, 2]),
    (OperationKind::Failover, [0, 6, 0]),
    (OperationKind::Arrange, [0, 3, 0]),
    (OperationKind::StepClock, [1, 1, 1]),
    (OperationKind::SavingOrder, [3, 3, 1]),
    (OperationKind::Orders, [1, 1, 1]),
];

impl OperationKind {
    /// Returns whether the operation may lose a reply, which excludes it from gentle (fault-free) runs.
    fn may_lose_replies(self) -> bool {
        use OperationKind::{Arrange, Crash, Cut, Move, Restore, Wipe};
        matches!(self, Crash | Cut | Wipe | Restore | Move | Arrange)
    }
}

/// Returns the operation weights for a run.
pub(super) fn operations(topology: Topology, is_gentle: bool) -> Vec<(OperationKind, u64)> {
    let mut table = weights_in(topology, &OPERATIONS);
    for (kind, weight) in &mut table {
        if is_gentle && kind.may_lose_replies() {
            *weight = 0;
        }
    }
    table
}

/// Selects a topology's column from a table of single-server, master-replica and cluster weights.
pub(super) fn weights_in<T: Copy>(topology: Topology, table: &[(T, [u64; 3])]) -> Vec<(T, u64)> {
    let column = |&(kind, [single, replicas, cluster]): &(T, [u64; 3])| match topology {
        Topology::Single => (kind, single),
        Topology::Replicas(_) => (kind, replicas),
        Topology::Cluster { .. } => (kind, cluster),
    };
    table.iter().map(column).collect()
}
