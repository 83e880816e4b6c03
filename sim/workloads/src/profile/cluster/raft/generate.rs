//! Builds the world and the Raft workload from a seed.
//!
//! A seed keeps about a third of the kinds of step, so that those meet often, and some seeds get only a few steps,
//! because later steps would repair a stall before the final checks could see it.

use super::workload::{ClusterShape, Membership, RaftAction, RaftOp, RaftWorkload};
use crate::check::linear::Call;
use crate::profile::engine::workload::End;
use crate::profile::steps::{Step, StepId};
use aidb_sim::base::chooser::Salted;
use aidb_sim::{FaultConfig, Rate, WorldConfig, roll};
use std::collections::BTreeSet;

const BATCH: RaftAction = RaftAction::Batch { key: 0, calls: Vec::new() };

/// The weight of each action with fixed and with changing membership.
const ACTIONS: [(RaftAction, u64, u64); 14] = [
    (BATCH, 80, 16),
    (RaftAction::Reconfigure, 0, 16),
    (RaftAction::Write, 10, 10),
    (RaftAction::Read, 6, 6),
    (RaftAction::Inspect, 3, 3),
    (RaftAction::Retarget, 0, 4),
    (RaftAction::TransferLeader, 3, 4),
    (RaftAction::Lag, 1, 2),
    (RaftAction::Interrupt, 0, 4),
    (RaftAction::Resync, 0, 8),
    (RaftAction::Crash, 2, 4),
    (RaftAction::Restart, 1, 2),
    (RaftAction::Wipe, 0, 2),
    (RaftAction::Partition, 3, 8),
];

/// The weights of GET, SET, INCR, APPEND and DEL. Each seed picks one of these mixes.
const CALL_MIXES: [[u64; 5]; 4] = [[8, 4, 4, 4, 1], [6, 1, 8, 0, 0], [6, 0, 0, 8, 0], [10, 5, 0, 0, 2]];

/// One seed in this many has only two to four steps.
const SHORT_ONE_IN: u64 = 6;

/// Generates the world and the workload of `seed`, which may be any number.
pub(crate) fn generate(seed: u64, planted: &BTreeSet<String>, reconfigures: bool) -> (WorldConfig, RaftWorkload) {
    let mut faults = FaultConfig::survivable_by_nodes(seed);
    if reconfigures {
        shorten_faults(seed, &mut faults);
    } else if interrupts_snapshots(seed) && faults.frame_twice != Rate(0) {
        // Snapshot chunks are a small share of all frames, so few would be duplicated otherwise.
        faults.frame_twice = Rate::one_in(5);
    }
    let world = WorldConfig { seed, faults, planted: planted.clone(), ..WorldConfig::default() };

    let random = &mut Salted::new(seed ^ 0x7261_6674);
    let (shape, membership) = if reconfigures { changing_cluster(random) } else { fixed_cluster(random) };
    let steps = steps(random, shape.groups, reconfigures);
    (world, RaftWorkload { shape, membership, steps })
}

/// Returns whether `seed`, if its membership is fixed, splits snapshots into tiny chunks and kills nodes between them.
pub(super) fn interrupts_snapshots(seed: u64) -> bool {
    roll(seed, "copies", 0).is_multiple_of(3)
}

/// Trades time in which a group waits for more membership changes.
fn shorten_faults(seed: u64, faults: &mut FaultConfig) {
    // A fault needs to outlast an election timeout, but anything beyond that is idle time.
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
}

fn fixed_cluster(random: &mut Salted) -> (ClusterShape, Membership) {
    let shape = ClusterShape {
        nodes: if random.one_in(8) { 5 } else { 3 },
        groups: random.pick(&[1, 2, 5]),
        memtable_bytes: random.pick(&[4 << 10, 16 << 10, 1 << 20]),
        ballast_bytes: random.pick(&[0, 0, 4000, 16_000]),
        log_bytes: random.pick(&[128 << 10, 1 << 20]),
        downtime_ms_max: random.pick(&[20, 500, 4000]),
    };
    let new_disk_percent = random.pick(&[0, 10, 50]);
    (shape, Membership::Fixed { new_disk_percent, timeout_ms: random.pick(&[300, 1500, 5000]) })
}

fn changing_cluster(random: &mut Salted) -> (ClusterShape, Membership) {
    let shape = ClusterShape {
        nodes: random.pick(&[3, 4, 4, 5]),
        groups: random.pick(&[1, 1, 2, 3]),
        memtable_bytes: random.pick(&[4 << 10, 64 << 10, 1 << 20]),
        ballast_bytes: random.pick(&[0, 0, 1000]),
        log_bytes: random.pick(&[8 << 10, 16 << 10]),
        downtime_ms_max: random.pick(&[1, 20, 500]),
    };
    (shape, Membership::Changing { has_spare_node: random.one_in(2) })
}

/// Returns the seed's weight for each of [`ACTIONS`].
fn swarm(random: &mut Salted, reconfigures: bool) -> Vec<u64> {
    let main_action = if reconfigures { RaftAction::Reconfigure } else { BATCH };
    let mut weights = ACTIONS.map(|(action, fixed, changing)| {
        let is_kept = if action == main_action { !reconfigures || !random.one_in(5) } else { random.one_in(3) };
        u64::from(is_kept) * if reconfigures { changing } else { fixed }
    });
    if weights.iter().all(|weight| *weight == 0) {
        weights[0] = 1;
    }
    weights.to_vec()
}

fn steps(random: &mut Salted, groups: u8, reconfigures: bool) -> Vec<Step<RaftOp, End>> {
    let weights = swarm(random, reconfigures);
    let keys = random.pick(&[1, 1, 2, 4]);
    let clients = random.pick(&[1, 2, 3, 5]);
    let call_mix = random.pick(&CALL_MIXES);
    let calls_max = random.pick(&[1, 1, 3]);
    let pause_ms_max = random.pick(if reconfigures { &[1, 2, 20, 40] } else { &[10, 100, 400, 1500] });
    let reopen_one_in = random.pick(&[60, u64::MAX, u64::MAX]);

    let full_count = if reconfigures { u64::from(groups) * (8 + random.below(16)) } else { 20 + random.below(130) };
    let count = if random.one_in(SHORT_ONE_IN) { 2 + random.below(3) } else { full_count };
    let step = |id: StepId| {
        if random.below(reopen_one_in) == 1 {
            return Step::Reopen(End { close: random.one_in(2), power_loss: random.one_in(2) });
        }

        // Each group has one client that reconfigures it, so that a step can wait for its own target.
        let mut client = if reconfigures { id as u8 % groups } else { random.below(clients) as u8 };
        let mut action = ACTIONS[random.weighted(&weights)].0.clone();
        if let RaftAction::Batch { key, calls } = &mut action {
            *key = random.below(keys) as u8;
            for _ in 0..if random.one_in(5) { 1 + random.below(calls_max) } else { 1 } {
                calls.push(
                    [Call::Get, Call::Set(id), Call::Incr, Call::Append(id), Call::Del][random.weighted(&call_mix)],
                );
            }
            if reconfigures {
                client = random.below(u64::from(groups) + clients) as u8;
            }
        }
        Step::Client { id, client, op: RaftOp { pause_ms: random.below(pause_ms_max) as u32, action } }
    };
    (0..count as StepId).map(step).collect()
}
