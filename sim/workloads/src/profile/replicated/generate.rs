//! Builds the world and the workload of a replicated map from a seed, or from a fuzzer's input.
//!
//! Some promises apply only after a particular sequence of operations, which a random order rarely produces. A run may
//! therefore get a few such *phrases* among its other steps.

use super::workload::{
    Api, ClockError, Expiry, Key, LeaseTtl, LockMethod, MapOp, MapSettings, MapStep, MapWorkload, NodeNumber,
    ReleaseMethod, Slot, Ttl,
};
use crate::profile::grammar::{Swarm, decode_all, draw, step_count};
use aidb_sim::base::chooser::Salted;
use aidb_sim::{FaultConfig, Rate, WorldConfig};
use arbitrary::Unstructured;
use std::collections::BTreeSet;

/// A run with more scheduler steps counts as a livelock.
const STEPS_MAX: u64 = 40_000_000;
/// Limits a fuzzer's operations, so that one client can finish them all in time.
const DECODED_OPS_MAX: usize = 16;

/// Generates the world and the workload of `seed`, which may be any number.
pub(crate) fn generate(seed: u64, planted: &BTreeSet<String>) -> (WorldConfig, MapWorkload) {
    let random = &mut Salted::new(seed ^ 0x006d_6170);
    let swarm = Swarm::<MapOp>::new(random);
    let clients = random.pick(&[3, 4, 6, 8]);
    let pause_ms_max = random.pick(&[10, 100, 500]);

    let mut steps = Vec::new();
    for id in 0..step_count(random, 80) as u32 {
        let client = random.below(clients) as u8;
        let pause_ms = random.below(pause_ms_max) as u32;
        steps.extend(swarm.draw(random).map(|op| MapStep { id, client, pause_ms, op }));
    }
    if random.one_in(2) {
        open_standing_handles(&mut steps, random);
    }
    around(steps, seed, planted, random)
}

/// Makes each node open handles early, as a service does that registers itself. Unless the seed's other steps replace
/// them, they live through all of its faults, which is what wears out state that accumulates.
fn open_standing_handles(steps: &mut Vec<MapStep>, random: &mut Salted) {
    let at = steps.len() / 8;
    for client in 0..3 {
        let longer_ttl = random.pick(&[LeaseTtl::Medium, LeaseTtl::Long]);
        let mut ops = Vec::new();
        for (slot, ttl) in [(Slot::First, LeaseTtl::Short), (Slot::Second, longer_ttl)] {
            ops.push(MapOp::Grant { slot, ttl, key: draw(random), api: Api::Blocking });
        }
        if random.one_in(3) {
            ops.push(MapOp::Cache { prefix: draw(random), reopens: false, api: Api::Blocking });
        }

        for op in ops {
            steps.insert(at, MapStep { id: steps.len() as u32, client, pause_ms: 0, op });
        }
    }
}

/// Decodes a seed, which chooses the faults and the settings, and then the steps.
pub(crate) fn from_bytes(input: &[u8], planted: &BTreeSet<String>) -> (WorldConfig, MapWorkload) {
    let input = &mut Unstructured::new(input);
    let seed = input.arbitrary::<u16>().unwrap_or_default().into();
    let step = |(id, (client, pause_ms, op)): (u32, (u8, u8, MapOp))| MapStep {
        id,
        client: client % 8,
        pause_ms: pause_ms.into(),
        op,
    };
    let steps = (0..).zip(decode_all(input, DECODED_OPS_MAX)).map(step).collect();
    around(steps, seed, planted, &mut Salted::new(seed))
}

/// Chooses the world and the settings in which `steps` run.
fn around(
    mut steps: Vec<MapStep>,
    seed: u64,
    planted: &BTreeSet<String>,
    random: &mut Salted,
) -> (WorldConfig, MapWorkload) {
    let broken_disk = random.one_in(5).then(|| draw(random));
    add_phrases(&mut steps, broken_disk.is_some(), random);

    add_typed_steps(&mut steps, &mut Salted::new(seed ^ 0x7479_7065));

    let has = |is_kind: fn(&MapOp) -> bool| steps.iter().any(|step| is_kind(&step.op));
    let mut faults = FaultConfig::survivable_by_nodes(seed);
    if has(|op| matches!(op, MapOp::Put { key: Key::Quiet, .. })) {
        // The model can check a TTL in real time only if the outage's wrong clock is the only one.
        faults.clock = Rate(0);
        faults.wall_step = Rate(0);
    } else if random.one_in(4) {
        faults.clock = Rate::one_in(1);
        faults.wall_step_us_max = 20_000_000;
    }
    let world = WorldConfig { seed, faults, planted: planted.clone(), steps_max: STEPS_MAX, ..WorldConfig::default() };

    let settings = MapSettings {
        retention_ms: random.pick(&[None, None, None, Some(200), Some(2000)]),
        waiting_bytes_max: random.one_in(8).then_some(1000),
        is_dense: random.one_in(3),
        churns_at_end: random.one_in(4),
        calms_early: random.one_in(2),
        broken_disk,
    };
    let workload = MapWorkload {
        nodes: if has(|op| matches!(op, MapOp::Join { .. })) { 4 } else { 3 },
        memtable_bytes: random.pick(&[16 << 10, 1 << 20]),
        ballast_bytes: random.pick(&[0, 0, 0, 100_000]),
        log_bytes: 1 << 20,
        timeout_ms: random.pick(&[700, 1500, 10_000, 10_000]),
        settings,
        steps,
    };
    (world, workload)
}

/// In some runs, follows about every second step with one on typed maps.
fn add_typed_steps(steps: &mut Vec<MapStep>, random: &mut Salted) {
    if !random.one_in(3) {
        return;
    }
    let mut id = steps.iter().map(|step| step.id).max().unwrap_or(0);
    for step in std::mem::take(steps) {
        let client = random.below(u64::from(step.client) + 2) as u8;
        steps.push(step);
        if random.one_in(2) {
            id += 1;
            steps.push(MapStep { id, client, pause_ms: random.pick(&[0, 0, 20]), op: MapOp::Typed(draw(random)) });
        }
    }
}

fn add_phrases(steps: &mut Vec<MapStep>, breaks_disk: bool, random: &mut Salted) {
    let ttl = LeaseTtl::Hour;
    let slot = draw(random);
    let mut phrases = Vec::new();
    if breaks_disk {
        // A broken disk is a threat only if its node waits for the lasting lock.
        phrases.extend((0..3).map(|client| (client, vec![(0, MapOp::Queue { slot, ttl })])));
    }
    if random.one_in(6) {
        // The unlock fails, so the node has to retry it.
        let lock = MapOp::Lock { slot, ttl, method: LockMethod::Try(Api::Blocking), hold: None };
        let unlock = MapOp::Release { slot, method: ReleaseMethod::Close };
        phrases.push((random.below(3) as u8, vec![(2000, lock), (0, MapOp::Isolate), (2000, unlock)]));
    }
    if random.one_in(8) {
        // The deadline is set while only two clocks are running.
        let client = random.below(3) as u8;
        let late = [NodeNumber::Two, NodeNumber::Three, NodeNumber::One][usize::from(client)];
        let loses_power = random.one_in(2);
        let clock_error = random.pick(&[ClockError::FarBehind, ClockError::Behind, ClockError::Ahead]);
        let put =
            MapOp::Put { key: Key::Quiet, expiry: Expiry::Ttl(Ttl::Minute), is_versioned: false, api: Api::Blocking };
        phrases.push((
            client,
            vec![(2000, MapOp::Outage { loses_power, late, clock_error }), (random.pick(&[0, 0, 3000]), put)],
        ));
    }

    for (client, phrase) in phrases {
        let at = random.below(steps.len() as u64 + 1) as usize;
        let first_id = steps.len() as u32;
        let step = |(id, (pause_ms, op))| MapStep { id, client, pause_ms, op };
        steps.splice(at..at, (first_id..).zip(phrase).map(step));
    }
}
