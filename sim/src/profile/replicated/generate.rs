//! Builds the world and the workload of a replicated map from a seed.

use super::workload::{MapAction, MapStep, MapWorkload};
use crate::base::chooser::Salted;
use crate::profile::steps::vary;
use crate::{FaultConfig, Rate, WorldConfig};
use std::collections::BTreeSet;

const NODES: u8 = 3;
/// A run with more steps counts as a livelock.
const STEPS_MAX: u64 = 40_000_000;

/// The usual weight of each action.
const ACTIONS: [(MapAction, u64); 12] = [
    (MapAction::Put, 4),
    (MapAction::PutExpiring, 4),
    (MapAction::Delete, 3),
    (MapAction::Read, 6),
    (MapAction::Transact, 5),
    (MapAction::Command, 3),
    (MapAction::Register, 3),
    (MapAction::Lock, 5),
    (MapAction::Watch, 6),
    (MapAction::Cache, 2),
    (MapAction::HandOver, 2),
    (MapAction::Abandon, 1),
];

/// Generates the world and the workload of `seed`, which may be any number.
pub(crate) fn generate(seed: u64, planted: &BTreeSet<String>) -> (WorldConfig, MapWorkload) {
    let mut random = Salted::new(seed ^ 0x006d_6170);
    let mut faults = FaultConfig::survivable_by_nodes(seed);
    if random.below(4) == 0 {
        faults.clock = Rate::one_in(1);
        faults.wall_step_us_max = 20_000_000;
    }
    let world = WorldConfig { seed, faults, planted: planted.clone(), steps_max: STEPS_MAX, ..WorldConfig::default() };
    (world, workload(&mut random))
}

fn workload(random: &mut Salted) -> MapWorkload {
    let mut actions = ACTIONS;
    vary(random, &mut actions);
    if actions.iter().all(|(_, weight)| *weight == 0) {
        actions[0] = (MapAction::Put, 1);
    }
    let clients = u64::from(NODES) * (1 + random.below(2));
    let pause_ms_max = random.pick(&[10, 100, 500]);

    let mut steps = Vec::new();
    for id in 0..30 + random.below(50) as u32 {
        let client = random.below(clients) as u8;
        let pause_ms = random.below(pause_ms_max) as u32;
        steps.push(MapStep { id, client, pause_ms, action: random.choose(&actions) });
    }

    MapWorkload {
        nodes: NODES,
        memtable_bytes: random.pick(&[16 << 10, 1 << 20]),
        ballast_bytes: random.pick(&[0, 0, 0, 100_000]),
        log_bytes: 1 << 20,
        timeout_ms: random.pick(&[1500, 10_000]),
        steps,
    }
}
