//! Builds the world and the membership and snapshot workload from a seed.

use super::workload::{RaftAction, RaftOp, RaftWorkload};
use crate::base::chooser::Salted;
use crate::profile::cluster::workload::ClusterShape;
use crate::profile::steps::{Step, vary};
use crate::{FaultConfig, Rate, WorldConfig, roll};
use std::collections::BTreeSet;

/// The usual weight of each action. The first ones occur in every workload.
const ACTIONS: [(RaftAction, u64); 12] = [
    (RaftAction::Write, 10),
    (RaftAction::Reconfigure, 24),
    (RaftAction::Read, 6),
    (RaftAction::Inspect, 3),
    (RaftAction::Retarget, 3),
    (RaftAction::TransferLeader, 2),
    (RaftAction::Lag, 1),
    (RaftAction::Interrupt, 2),
    (RaftAction::Resync, 8),
    (RaftAction::Crash, 2),
    (RaftAction::Restart, 1),
    (RaftAction::Wipe, 1),
];

/// Generates the world and the workload of `seed`, which may be any number.
pub(crate) fn generate(seed: u64, planted: &BTreeSet<String>) -> (WorldConfig, RaftWorkload) {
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
    (world, workload(&mut Salted::new(seed ^ 0x7261_6674)))
}

fn workload(random: &mut Salted) -> RaftWorkload {
    let mut actions = ACTIONS;
    vary(random, &mut actions[2..]);
    let groups = random.pick(&[1, 1, 2, 3]);

    let mut steps = Vec::new();
    for id in 0..u32::from(groups) * (8 + random.below(16) as u32) {
        let op = RaftOp { pause_ms: random.pick(&[0, 0, 1, 20]), action: random.choose(&actions) };
        steps.push(Step::Client { id, client: id as u8 % groups, op });
    }

    let nodes = random.pick(&[3, 4, 4, 5]);
    let memtable_bytes = random.pick(&[4 << 10, 64 << 10, 1 << 20]);
    let ballast_bytes = random.pick(&[0, 0, 1000]);
    let log_bytes = random.pick(&[8 << 10, 16 << 10]);
    let has_spare_node = random.pick(&[false, true]);
    let downtime_ms_max = random.pick(&[1, 20, 500]);
    let shape = ClusterShape { nodes, groups, memtable_bytes, ballast_bytes, log_bytes, downtime_ms_max };
    RaftWorkload { shape, has_spare_node, steps }
}
