//! The `raft` part of the `cluster` profile: constant membership changes and snapshots, without a server or commands.
//!
//! Clients write directly to the groups' stores while they move replicas between nodes, transfer leadership, make
//! followers lag behind a tiny log, request resyncs, and crash or replace nodes. Every state that a node exposes is
//! compared with the model in `check::versions`, including during a snapshot install.
//!
//! The released workload type cannot gain a field, so a `patience_ms` of 0 selects this part and each step's key
//! encodes its [`Action`]. Steps are valid in any order, because they choose their nodes when they run.
//!
//! | file | holds |
//! |---|---|
//! | `drive.rs` | the run |
//! | `client.rs` | executes steps from outside the nodes |
//! | `placement.rs` | target memberships, in place of the cluster metadata |
//! | `shared.rs` | state that survives the nodes |
//! | `process.rs` | one process of a node |
//! | `data.rs` | generates writes and verifies scans |
//! | `inspect.rs` | checks a replica's applied state |
//! | `observe.rs` | checks events as they happen, and crashes nodes at them |
//! | `slow_link.rs` | makes a follower catch up over a slow link |
//!
//! **Limits:** corruption is only reported to a replica, never injected, so no snapshot chunk is relayed. The `node`
//! profile covers that, along with backups and seed data.

#[cfg(target_os = "linux")]
mod client;
#[cfg(target_os = "linux")]
mod data;
#[cfg(target_os = "linux")]
mod drive;
#[cfg(target_os = "linux")]
mod inspect;
#[cfg(target_os = "linux")]
mod observe;
#[cfg(target_os = "linux")]
mod placement;
#[cfg(target_os = "linux")]
mod process;
#[cfg(target_os = "linux")]
mod shared;
#[cfg(target_os = "linux")]
mod slow_link;

#[cfg(target_os = "linux")]
pub(super) use drive::run;

use super::case::{Op, Step, Workload};
use crate::base::chooser::Salted;
use crate::case::Case;
use crate::profile::replicated;
use crate::profile::steps::vary;
use crate::{FaultConfig, Rate, WorldConfig, roll};
use std::collections::BTreeSet;
use std::ops::Range;

/// The seeds of profile `cluster` that run this part.
pub(crate) const SEEDS: Range<u64> = 900_000_000_000_000..replicated::FIRST_SEED;

/// The planted bugs that the rest of `cluster` cannot reach. If any is enabled, every seed runs this part.
pub(super) const PLANTED: &[&str] = &[
    "raft_change_before_known",
    "raft_chunk_resent_early",
    "raft_entries_resent_early",
    "raft_learner_promoted_early",
    "raft_life_named_early",
    "raft_member_commit_not_synced",
    "raft_replica_number_reused",
    "raft_tombstone_not_synced",
];

/// The kind of a step. The client determines the group, and the step ID seeds all other choices.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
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
    /// Replaces a node with an empty one or, if the workload replaces no disks, makes a replica discard its data.
    Wipe,
}

/// All actions by their numbers, each with its usual weight. The first ones occur in every workload.
const ACTIONS: [(Action, u64); 12] = [
    (Action::Write, 10),
    (Action::Reconfigure, 24),
    (Action::Read, 6),
    (Action::Inspect, 3),
    (Action::Retarget, 3),
    (Action::TransferLeader, 2),
    (Action::Lag, 1),
    (Action::Interrupt, 2),
    (Action::Resync, 8),
    (Action::Crash, 2),
    (Action::Restart, 1),
    (Action::Wipe, 1),
];

/// Builds the case of `seed`, which may be any number.
pub(super) fn case(seed: u64, planted: &BTreeSet<String>) -> Case {
    // A fault needs to outlast an election timeout, but anything beyond that is idle time.
    let mut faults = FaultConfig::survivable_by_nodes(seed);
    faults.cut_seconds_max = faults.cut_seconds_max.min(2);
    faults.pause_ns_max = faults.pause_ns_max.min(2_000_000_000);
    faults.crashes_max = faults.crashes_max.min(3);

    // These faults make a group wait for a timeout, so most runs leave it to the steps to cut nodes off.
    if !roll(seed, "timeouts", 0).is_multiple_of(3) {
        for rate in [&mut faults.cut, &mut faults.pause, &mut faults.slow, &mut faults.stall, &mut faults.frame_lost] {
            *rate = Rate(0);
        }
        faults.frame_late_ns_max = faults.frame_late_ns_max.min(50_000_000);
        faults.frame_latency_ns_max = faults.frame_latency_ns_max.min(2_000_000);
    }

    let world = WorldConfig { seed, faults, planted: planted.clone(), ..WorldConfig::default() };
    Case::new(world, workload(&mut Salted::new(seed ^ 0x7261_6674)).into())
}

fn workload(random: &mut Salted) -> Workload {
    let mut actions = ACTIONS;
    vary(random, &mut actions[2..]);
    let weights = actions.map(|(_, weight)| weight);
    let groups = random.pick(&[1, 1, 2, 3]);

    let mut steps = Vec::new();
    for id in 0..u32::from(groups) * (8 + random.below(16) as u32) {
        let op = Op { pause_ms: random.pick(&[0, 0, 1, 20]), key: random.weighted(&weights) as u8, calls: Vec::new() };
        steps.push(Step::Client { id, client: id as u8 % groups, op });
    }

    Workload {
        nodes: random.pick(&[3, 4, 4, 5]),
        groups,
        memtable_bytes: random.pick(&[4 << 10, 64 << 10, 1 << 20]),
        ballast_bytes: random.pick(&[0, 0, 1000]),
        log_bytes: random.pick(&[8 << 10, 16 << 10]),
        new_disk_percent: random.pick(&[0, 100]),
        patience_ms: 0,
        away_ms_max: random.pick(&[1, 20, 500]),
        steps,
        changes: Vec::new(),
        saves: Vec::new(),
    }
}
