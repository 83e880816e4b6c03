//! Builds a workload from a seed: few keys of each type, so that batches conflict, and long collections, so that all encodings occur.

use super::case::{DATABASES, Op, Storage, Workload};
use super::commands::{any_key, commands, waiting};
use super::habits::Habit;
use crate::chooser::Salted;
use crate::profile::engine::case::End;
use crate::profile::engine::generate::options;
use crate::profile::steps;
use crate::roll;

/// The kinds of operations, in the order of their weights: batch, exec, maintain, clock, sync, flush, compact, sleep, wait, save,
/// reload, rewrite.
const OPS: [u64; 12] = [60, 12, 5, 8, 4, 4, 1, 4, 12, 2, 1, 2];
/// The families of commands: strings, lists, keys, whole databases, sorted sets, hashes, sets, streams, bits, geographic positions,
/// HyperLogLogs.
const FAMILIES: [u64; 11] = [20, 30, 20, 1, 20, 20, 20, 20, 5, 5, 5];

/// The properties that all commands of a seed share.
pub(super) struct Mix {
    ops: Vec<u64>,
    pub(super) families: Vec<u64>,
    /// Keys of each type.
    pub(super) keys: u64,
    pub(super) databases: u64,
    pub(super) commands_max: u64,
    sync_percent: u64,
    /// The maximum number of elements added at once.
    pub(super) elements_max: u64,
    pub(super) bytes_max: u64,
    pub(super) expires_fields: bool,
    /// Whether clients wait for several keys at once, and move the elements to others.
    waits_for_several: bool,
    /// Whether clients wait long, so that many wait at a time.
    patient: bool,
}

/// Builds the workload of `seed`, with `steps_max` steps at most beyond ten.
pub(super) fn workload(seed: u64, steps_max: u64) -> Workload {
    let mut random = Salted::new(seed ^ 0x0072_6564_6973);
    let options = options(&mut random, seed);
    let storage = match random.below(6) {
        0..3 => Storage::Engine,
        3 => Storage::Log { snapshot: true },
        4 => Storage::Log { snapshot: false },
        _ => Storage::Snapshots,
    };
    let mut mix = mix(&mut random);
    let mut clients = [1, 2, 2, 3, 3, 4, 6][random.below(7) as usize];
    if roll(seed, "queue", 0).is_multiple_of(8) {
        (mix, clients) = (queue(), clients.max(4));
    }
    let mut habit = Habit::of(seed);
    if habit.is_some() {
        clients = clients.max(3);
    }
    let count = 10 + random.below(steps_max);
    let reopen_one_in = [15, 60, u64::MAX, u64::MAX][random.below(4) as usize];
    let op = |random: &mut Salted, _| match &mut habit {
        Some(habit) if random.below(20) > 0 => habit.op(random),
        _ => op(random, &mix),
    };
    let steps = steps::draw(&mut random, 0..count as u32, clients, reopen_one_in, End::draw, op);
    Workload { storage, options, steps }
}

/// Returns a mix in which many clients wait for the same few keys.
fn queue() -> Mix {
    Mix {
        ops: vec![45, 0, 0, 0, 1, 0, 0, 3, 50],
        families: vec![0, 60, 0, 0, 30],
        keys: 1,
        databases: 1,
        commands_max: 1,
        sync_percent: 0,
        elements_max: 3,
        bytes_max: 10,
        expires_fields: false,
        waits_for_several: false,
        patient: true,
    }
}

fn mix(random: &mut Salted) -> Mix {
    // Most seeds omit some kinds and favour others.
    let mut vary = |weights: &[u64]| -> Vec<u64> {
        let varied = weights.iter().map(|weight| match random.below(5) {
            0 => 0,
            1 => weight * 4,
            _ => *weight,
        });
        varied.collect()
    };
    let (mut ops, mut families) = (vary(&OPS), vary(&FAMILIES));
    (ops[0], families[0]) = (ops[0].max(20), families[0].max(20));
    let waits_for_several = random.below(2) == 0;
    if ops[8] > 0 && waits_for_several {
        // A client that waits for several keys receives an element of any of those that are filled at once.
        families[3] = 0;
    }
    Mix {
        ops,
        families,
        keys: [1, 2, 3, 6][random.below(4) as usize],
        databases: 1 + random.below(DATABASES as u64),
        commands_max: [1, 3, 6, 16][random.below(4) as usize],
        sync_percent: [0, 20, 50, 100][random.below(4) as usize],
        elements_max: [3, 10, 80, 300][random.below(4) as usize],
        bytes_max: [10, 100, 1_500][random.below(3) as usize],
        expires_fields: random.below(3) == 0,
        waits_for_several,
        patient: false,
    }
}

fn op(random: &mut Salted, mix: &Mix) -> Op {
    let db = random.below(mix.databases) as u8;
    match random.weighted(&mix.ops) {
        0 => Op::Batch { db, commands: commands(random, mix), sync: random.below(100) < mix.sync_percent },
        1 => {
            let watch = (0..1 + random.below(2)).map(|_| any_key(random, mix)).collect();
            let pause_us = 1 << random.below(14);
            Op::Exec { db, watch, pause_us, commands: commands(random, mix) }
        }
        2 => Op::Maintain { limit: [1, 3, 100][random.below(3) as usize] },
        3 => Op::Clock { ms: 1 << random.below(10) },
        4 => Op::Sync,
        5 => Op::Flush,
        6 => Op::Compact,
        7 => Op::Sleep { us: 1 << random.below(14) },
        8 => {
            let timeout_ms = [0, 1, 1 + random.below(50)][random.below(3) as usize];
            let command = waiting(random, mix, mix.waits_for_several, timeout_ms);
            let patience = if mix.patient { 12 + random.below(5) } else { random.below(16) };
            Op::Wait { db, command, patience_us: 1 << patience }
        }
        9 => Op::Save,
        10 => Op::Reload,
        _ => Op::Rewrite,
    }
}
