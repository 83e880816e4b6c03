//! Stores a [`MapWorkload`] as a cluster workload without groups, in which each step's key stands for its action.

use super::case::{Op, Step, Workload};
use crate::case::Case;
use crate::profile::replicated::generate;
use crate::profile::replicated::workload::{MapAction, MapStep, MapWorkload};
use std::collections::BTreeSet;

/// The first seed of profile `cluster` that runs a replicated map.
pub const FIRST_SEED: u64 = 1_000_000_000_000_000;

/// The kind of a step. The step ID seeds the choice of keys and durations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Puts a key, sometimes rewriting its current value.
    Put,
    /// Puts several keys that expire together.
    PutExpiring,
    /// Deletes a key or a range, and puts another key, by a batch or by a command.
    Delete,
    /// Reads a key in one of four ways.
    Read,
    /// Writes one of two keys depending on a third, and sometimes also deletes a key.
    Transact,
    /// Runs a command that reads one key and writes another, sometimes through `call_once`.
    Command,
    /// Takes a lease, attaches keys, and holds it for a while.
    Register,
    /// Waits for the lock, perhaps gives up, and holds it for a while.
    Lock,
    /// Resumes or restarts the node's watch.
    Watch,
    /// Looks at the node's cache.
    Cache,
    /// Transfers leadership to another node.
    HandOver,
    /// Takes a lease, and ends the node without revoking it.
    Abandon,
}

/// The action of each key, in its released and its private form. Keys beyond the table wrap around.
const ACTIONS: [(Action, MapAction); 12] = [
    (Action::Put, MapAction::Put),
    (Action::PutExpiring, MapAction::PutExpiring),
    (Action::Delete, MapAction::Delete),
    (Action::Read, MapAction::Read),
    (Action::Transact, MapAction::Transact),
    (Action::Command, MapAction::Command),
    (Action::Register, MapAction::Register),
    (Action::Lock, MapAction::Lock),
    (Action::Watch, MapAction::Watch),
    (Action::Cache, MapAction::Cache),
    (Action::HandOver, MapAction::HandOver),
    (Action::Abandon, MapAction::Abandon),
];

impl Action {
    /// Returns the action of a step.
    pub fn of(op: &Op) -> Action {
        ACTIONS[usize::from(op.key) % ACTIONS.len()].0
    }
}

/// Builds the case of `seed`, which may be any number.
pub fn case(seed: u64, planted: &BTreeSet<String>) -> Case {
    let (world, workload) = generate(seed, planted);
    Case::new(world, encode(&workload).into())
}

fn encode(workload: &MapWorkload) -> Workload {
    let MapWorkload { nodes, memtable_bytes, log_bytes, ballast_bytes, timeout_ms, ref steps } = *workload;
    let step = |&MapStep { id, client, pause_ms, action }: &MapStep| {
        let key = ACTIONS.iter().position(|(_, known)| *known == action).expect("each action has a key") as u8;
        Step::Client { id, client, op: Op { pause_ms, key, calls: Vec::new() } }
    };

    Workload {
        nodes,
        groups: 0,
        memtable_bytes,
        ballast_bytes,
        log_bytes,
        new_disk_percent: 0,
        patience_ms: timeout_ms,
        away_ms_max: 0,
        steps: steps.iter().map(step).collect(),
        changes: Vec::new(),
        saves: Vec::new(),
    }
}

#[cfg(target_os = "linux")]
pub(super) fn decode(workload: &Workload) -> MapWorkload {
    let step = |step: &Step| {
        let Step::Client { id, client, op } = step else { return None };
        let (_, action) = ACTIONS[usize::from(op.key) % ACTIONS.len()];
        Some(MapStep { id: *id, client: *client, pause_ms: op.pause_ms, action })
    };

    MapWorkload {
        nodes: workload.nodes,
        memtable_bytes: workload.memtable_bytes,
        log_bytes: workload.log_bytes,
        ballast_bytes: workload.ballast_bytes,
        timeout_ms: workload.patience_ms,
        steps: workload.steps.iter().filter_map(step).collect(),
    }
}
