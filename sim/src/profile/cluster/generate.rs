//! Builds a cluster from a seed: few keys, so that clients conflict, and a network with a random subset of faults.

use super::workload::{ClusterOp, ClusterShape, ClusterWorkload};
use crate::base::chooser::Salted;
use crate::check::linear::Call;
use crate::profile::engine::workload::End;
use crate::profile::steps::Step;
use crate::{FaultConfig, Rate, WorldConfig, roll};
use std::collections::BTreeSet;

/// The scheduler step limit, beyond which a run counts as a livelock.
const STEPS_MAX: u64 = 20_000_000;

/// The kinds of [`Call`].
#[derive(Clone, Copy)]
enum CallKind {
    Get,
    Set,
    Incr,
    Append,
    Del,
}

/// Call weights. Each seed picks one of these mixes.
const MIXES: [&[(CallKind, u64)]; 4] = {
    use CallKind::{Append, Del, Get, Incr, Set};
    [
        &[(Get, 8), (Set, 4), (Incr, 4), (Append, 4), (Del, 1)],
        &[(Get, 6), (Set, 1), (Incr, 8)],
        &[(Get, 6), (Append, 8)],
        &[(Get, 10), (Set, 5), (Del, 2)],
    ]
};

/// Generates the world and the workload of `seed`.
pub(crate) fn generate(seed: u64, planted: &BTreeSet<String>) -> (WorldConfig, ClusterWorkload) {
    (world(seed, planted), workload(seed))
}

fn workload(seed: u64) -> ClusterWorkload {
    let mut random = Salted::new(seed ^ 0x0063_6c75_7374_6572);
    let keys = [1, 1, 2, 4][random.below(4) as usize];
    let clients = [1, 2, 3, 5][random.below(4) as usize];
    let pause_ms_max = [10, 100, 400, 1500][random.below(4) as usize];
    let batch_percent = [0, 0, 20][random.below(3) as usize];

    let mix = random.pick(&MIXES);
    let count = 20 + random.below(130);
    let reopen_one_in = [60, u64::MAX, u64::MAX][random.below(3) as usize];
    let mut steps = Vec::with_capacity(count as usize);
    for id in 0..count as u32 {
        if random.below(reopen_one_in) == 1 {
            steps.push(Step::Reopen(End { close: random.below(2) == 0, power_loss: random.below(2) == 0 }));
            continue;
        }

        let client = random.below(clients) as u8;
        let batch_len = if random.below(100) < batch_percent { 1 + random.below(3) } else { 1 };
        let call = |_| match random.choose(mix) {
            CallKind::Get => Call::Get,
            CallKind::Set => Call::Set(id),
            CallKind::Incr => Call::Incr,
            CallKind::Append => Call::Append(id),
            CallKind::Del => Call::Del,
        };
        let calls = (0..batch_len).map(call).collect();
        let key = random.below(keys) as u8;
        let pause_ms = random.below(pause_ms_max) as u32;
        steps.push(Step::Client { id, client, op: ClusterOp { pause_ms, key, calls } });
    }

    let nodes = if random.below(8) == 0 { 5 } else { 3 };
    let memtable_bytes = random.pick(&[4 << 10, 16 << 10, 1 << 20]);
    let timeout_ms = random.pick(&[300, 1500, 5000]);
    let shape = ClusterShape {
        nodes,
        memtable_bytes,
        downtime_ms_max: random.pick(&[20, 500, 4000]),
        groups: random.pick(&[1, 2, 5]),
        ballast_bytes: random.pick(&[0, 0, 4000, 16_000]),
        log_bytes: random.pick(&[128 << 10, 1 << 20]),
    };
    ClusterWorkload { shape, new_disk_percent: random.pick(&[0, 10, 50]), timeout_ms, steps }
}

/// Returns whether `seed` uses small snapshot chunks.
pub(super) fn has_small_chunks(seed: u64) -> bool {
    roll(seed, "copies", 0).is_multiple_of(3)
}

/// Builds the world configuration for `seed`, with the `planted` bugs enabled.
fn world(seed: u64, planted: &BTreeSet<String>) -> WorldConfig {
    let mut faults = FaultConfig::survivable_by_nodes(seed);
    // Snapshot chunks are a small share of all frames, so few would be duplicated otherwise.
    if has_small_chunks(seed) && faults.frame_twice != Rate(0) {
        faults.frame_twice = Rate::one_in(5);
    }
    WorldConfig { seed, faults, planted: planted.clone(), steps_max: STEPS_MAX, ..WorldConfig::default() }
}
