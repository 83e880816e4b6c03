//! Focused seeds, which repeat one kind of operation alongside the application workload it could break. The general mix
//! used by most seeds rarely brings the two within milliseconds of each other.

use super::case::{FOLLOWER, MASTER};
use super::kinds::OperationKind::{
    self, Arrange, Crash, Cut, Failover, Forget, Join, Save, SavingOrder, StepClock, Stop, Wipe,
};
use super::kinds::RequestKind::{
    self, Ballast, Calls, Change, Count, Extend, Fence, Lease, Listen, Pop, Probe, Push, Talk, Tune,
};

/// How many slot groups a cluster has.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Groups {
    One,
    Several,
}

/// The default group count weights.
pub(super) const ANY_GROUPS: &[(Groups, u64)] = &[(Groups::One, 1), (Groups::Several, 1)];
const MOSTLY_ONE_GROUP: &[(Groups, u64)] = &[(Groups::One, 3), (Groups::Several, 1)];
const ONE_GROUP: &[(Groups, u64)] = &[(Groups::One, 1)];
const SEVERAL_GROUPS: &[(Groups, u64)] = &[(Groups::Several, 1)];

/// The choices that are fixed for a focused seed.
pub(super) struct Focus {
    pub(super) groups: &'static [(Groups, u64)],
    /// The possible initial node counts.
    pub(super) nodes: &'static [u8],
    /// Whether operators only stop nodes gracefully, so that no reply may be lost.
    pub(super) is_gentle: bool,
    /// The request and operation weights.
    pub(super) requests: &'static [(RequestKind, u64)],
    pub(super) operations: &'static [(OperationKind, u64)],
    /// The node that operators target. In half of the runs, clients target it too.
    pub(super) role: Option<u8>,
    /// Whether a fault may be injected concurrently with an operation.
    pub(super) overlaps: bool,
    /// Whether the only targeted fault kills the leader while it is sending a snapshot.
    pub(super) interrupts_copy: bool,
    /// Whether the servers always have a backup target.
    pub(super) has_backups: bool,
    /// Whether the data is on disk under `compatible-with`. Low limits make small values eligible for newer encodings.
    pub(super) allows_downgrade: bool,
}

const DEFAULT: Focus = Focus {
    groups: ANY_GROUPS,
    nodes: &[3],
    is_gentle: false,
    requests: &[(Calls, 1)],
    operations: &[],
    role: None,
    overlaps: true,
    interrupts_copy: false,
    has_backups: false,
    allows_downgrade: false,
};

/// Upgrades and node removals while workers wait for jobs.
const HANDOVERS: Focus = Focus {
    groups: MOSTLY_ONE_GROUP,
    nodes: &[3, 3, 4],
    is_gentle: true,
    requests: &[(Push, 1), (Pop, 3)],
    operations: &[(Stop, 3), (Forget, 1)],
    role: Some(MASTER),
    ..DEFAULT
};

/// Like [`HANDOVERS`], but for nodes that only forward requests.
const FORWARDERS: Focus =
    Focus { groups: ONE_GROUP, nodes: &[5], operations: &[(Stop, 1), (Forget, 2)], role: None, ..HANDOVERS };

/// Backups while counters are incremented in all groups.
const BACKUPS: Focus = Focus { groups: SEVERAL_GROUPS, requests: &[(Count, 1)], operations: &[(Save, 1)], ..DEFAULT };

/// Leader isolation while subscribers are connected.
const ISOLATED_LEADERS: Focus = Focus {
    groups: MOSTLY_ONE_GROUP,
    requests: &[(Lease, 2), (Listen, 1)],
    operations: &[(Cut, 1)],
    role: Some(MASTER),
    ..DEFAULT
};

/// Changes to users, functions and settings during partitions and crashes.
const METADATA: Focus =
    Focus { requests: &[(Change, 1), (Probe, 2), (Tune, 1)], operations: &[(Crash, 1), (Cut, 2)], ..DEFAULT };

/// Clock jumps on the leader while leases are held.
const CLOCK_JUMPS: Focus =
    Focus { requests: &[(Lease, 1)], operations: &[(StepClock, 1)], role: Some(MASTER), ..DEFAULT };

/// Data directory loss, including after the cluster has grown.
const LOST_DISKS: Focus =
    Focus { requests: &[(Calls, 1), (Ballast, 1)], operations: &[(Join, 1), (Wipe, 2)], ..DEFAULT };

/// Node removals while other nodes fail.
const REMOVALS: Focus = Focus { nodes: &[4, 5], operations: &[(Forget, 1)], ..DEFAULT };

/// Migration to new machines: new nodes join, and old ones are stopped and removed.
const MIGRATIONS: Focus =
    Focus { groups: MOSTLY_ONE_GROUP, operations: &[(Forget, 1)], role: Some(FOLLOWER), overlaps: false, ..DEFAULT };

/// Snapshot transfers to new nodes, during which the leader fails.
const SNAPSHOT_TRANSFERS: Focus =
    Focus { groups: ONE_GROUP, requests: &[(Talk, 1)], operations: &[(Join, 1)], interrupts_copy: true, ..DEFAULT };

/// Failovers while replicas lag.
const FAILOVERS: Focus =
    Focus { requests: &[(Extend, 2), (Calls, 1)], operations: &[(Failover, 1)], role: Some(MASTER), ..DEFAULT };

/// Replicas that disconnect and then need a partial or full resync.
const RESYNCS: Focus = Focus {
    requests: &[(Extend, 2), (Lease, 2), (Change, 2), (Ballast, 1)],
    operations: &[(Crash, 3), (Cut, 2), (Stop, 2), (SavingOrder, 2), (Arrange, 2), (Wipe, 2)],
    ..DEFAULT
};

/// Snapshots and AOF rewrites interrupted by crashes and shutdowns.
const SAVES: Focus = Focus {
    requests: &[(Calls, 2), (Extend, 2), (Ballast, 1)],
    operations: &[(SavingOrder, 4), (Save, 1), (Stop, 1), (Crash, 2)],
    ..DEFAULT
};

/// Single-server backups interleaved with restarts.
const RESTARTS: Focus = Focus { operations: &[(Save, 2), (Stop, 2), (Crash, 1)], has_backups: true, ..SAVES };

/// `CLIENT KILL` while other clients are blocked.
const FENCES: Focus =
    Focus { is_gentle: true, requests: &[(Fence, 2), (Push, 1), (Pop, 1)], operations: &[(SavingOrder, 1)], ..DEFAULT };

/// Writes to all data types between restarts, on a server that may be downgraded.
const DOWNGRADES: Focus = Focus { requests: &[(Talk, 1)], operations: &[(Stop, 1)], allows_downgrade: true, ..DEFAULT };

pub(super) const OF_ONE_SERVER: [&Focus; 5] = [&SAVES, &RESTARTS, &SAVES, &FENCES, &DOWNGRADES];
pub(super) const OF_REPLICAS: [&Focus; 2] = [&FAILOVERS, &RESYNCS];
pub(super) const OF_CLUSTERS: [&Focus; 10] = [
    &SNAPSHOT_TRANSFERS,
    &HANDOVERS,
    &FORWARDERS,
    &BACKUPS,
    &ISOLATED_LEADERS,
    &METADATA,
    &CLOCK_JUMPS,
    &LOST_DISKS,
    &REMOVALS,
    &MIGRATIONS,
];
