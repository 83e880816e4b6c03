//! Builds a cluster from a seed: few keys, so that clients conflict, and a network with a random subset of faults.

use super::case::{Op, Step, Workload};
use crate::check::linear::Call;
use crate::chooser::Salted;
use crate::profile::engine::case::End;
use crate::{FaultConfig, WorldConfig};
use std::collections::BTreeSet;

/// A run with more steps counts as a livelock.
const STEPS_MAX: u64 = 20_000_000;

/// Builds the workload of `seed`.
pub(super) fn workload(seed: u64) -> Workload {
    let mut random = Salted::new(seed ^ 0x0063_6c75_7374_6572);
    let keys = [1, 1, 2, 4][random.below(4) as usize];
    let clients = [1, 2, 3, 5][random.below(4) as usize];
    let pause_ms_max = [10, 100, 400, 1500][random.below(4) as usize];
    let several_percent = [0, 0, 20][random.below(3) as usize];

    // GET, SET, INCR, APPEND, DEL.
    let kinds = [[8, 4, 4, 4, 1], [6, 1, 8, 0, 0], [6, 0, 0, 8, 0], [10, 5, 0, 0, 2]][random.below(4) as usize];
    let count = 20 + random.below(130);
    let reopen_one_in = [60, u64::MAX, u64::MAX][random.below(3) as usize];
    let mut steps = Vec::with_capacity(count as usize);
    for id in 0..count as u32 {
        if random.below(reopen_one_in) == 1 {
            steps.push(Step::Reopen(End { close: random.below(2) == 0, power_loss: random.below(2) == 0 }));
            continue;
        }

        let client = random.below(clients) as u8;
        let several = if random.below(100) < several_percent { 1 + random.below(3) } else { 1 };
        let mut call = |_| match random.weighted(&kinds) {
            0 => Call::Get,
            1 => Call::Set(id),
            2 => Call::Incr,
            3 => Call::Append(id),
            _ => Call::Del,
        };
        let calls = (0..several).map(&mut call).collect();
        let key = random.below(keys) as u8;
        let pause_ms = random.below(pause_ms_max) as u32;
        steps.push(Step::Client { id, client, op: Op { pause_ms, key, calls } });
    }

    Workload {
        nodes: if random.below(8) == 0 { 5 } else { 3 },
        memtable_bytes: [4 << 10, 16 << 10, 1 << 20][random.below(3) as usize],
        patience_ms: [300, 1500, 5000][random.below(3) as usize],
        away_ms_max: [20, 500, 4000][random.below(3) as usize],
        groups: [1, 2, 5][random.below(3) as usize],
        ballast_bytes: [0, 0, 4000, 16_000][random.below(4) as usize],
        log_bytes: [128 << 10, 1 << 20][random.below(2) as usize],
        new_disk_percent: [0, 10, 50][random.below(3) as usize],
        steps,
        changes: Vec::new(),
        saves: Vec::new(),
    }
}

/// Builds the world of `seed`, with these planted bugs.
pub(super) fn world(seed: u64, planted: &BTreeSet<String>) -> WorldConfig {
    let faults = FaultConfig::survivable_by_nodes(seed);
    WorldConfig { seed, faults, planted: planted.clone(), steps_max: STEPS_MAX, ..WorldConfig::default() }
}
