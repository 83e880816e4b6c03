//! Stores a [`MapWorkload`] as a cluster workload without groups, whose steps carry the operations.
//!
//! In cases from earlier releases, a step's key stands for an [`Action`] and its ID seeds the operands.

use super::case::{Op, Step, Workload};
use crate::case::Case;
use crate::check::linear::Call;
use crate::compat::packed::{Carrier, Packed};
use crate::profile::replicated::workload::{MapOp, MapSettings, MapStep, MapWorkload};
use crate::profile::replicated::{from_bytes, generate};
use serde::{Deserialize, Serialize};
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

/// The action of each key. Keys beyond the table wrap around.
const ACTIONS: [Action; 12] = {
    use Action::*;
    [Put, PutExpiring, Delete, Read, Transact, Command, Register, Lock, Watch, Cache, HandOver, Abandon]
};

impl Action {
    /// Returns the action of a step, or the one that comes closest if the step names its operation.
    pub fn of(op: &Op) -> Action {
        let Some(Content::Op(TimedOp { op, .. })) = Content::unpack(op) else {
            return ACTIONS[usize::from(op.key) % ACTIONS.len()];
        };
        match op {
            MapOp::Delete { .. } => Action::Delete,
            MapOp::Get { .. } | MapOp::OpenView { .. } | MapOp::ReadView { .. } | MapOp::Backup => Action::Read,
            MapOp::Transact { .. } | MapOp::CompareAndSet { .. } => Action::Transact,
            MapOp::Command { .. } | MapOp::StallCommand { .. } => Action::Command,
            MapOp::Grant { .. } | MapOp::Release { .. } => Action::Register,
            MapOp::Lock { .. } | MapOp::Queue { .. } | MapOp::Leader { .. } => Action::Lock,
            MapOp::Watch { .. } => Action::Watch,
            MapOp::Cache { .. } => Action::Cache,
            MapOp::TransferLeadership { .. } | MapOp::Join { .. } => Action::HandOver,
            MapOp::Restart { .. }
            | MapOp::Outage { .. }
            | MapOp::Isolate
            | MapOp::Flap { .. }
            | MapOp::FillDisk
            | MapOp::LoseDisk => Action::Abandon,
            _ => Action::Put,
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(in crate::compat) struct TimedOp {
    pause_ms: u32,
    op: MapOp,
}

/// What a step carries.
pub(in crate::compat) type Content = Packed<TimedOp, MapSettings>;

/// The first call of a carrier. Each further one holds a character.
const CARRIER_PREFIX: Call = Call::Append(u32::MAX);

impl Carrier for Op {
    fn carrying(text: &str) -> Op {
        let calls = [CARRIER_PREFIX].into_iter().chain(text.chars().map(|char| Call::Set(char.into())));
        Op { pause_ms: 0, key: 0, calls: calls.collect() }
    }

    fn carried(&self) -> Option<String> {
        let char_of = |call: &Call| if let Call::Set(code) = call { char::from_u32(*code) } else { None };
        self.calls.strip_prefix(&[CARRIER_PREFIX]).filter(|text| !text.is_empty())?.iter().map(char_of).collect()
    }
}

/// Returns `carrier` without its delay, or `None` if it is an ordinary operation.
pub(super) fn without_pause(carrier: &Op) -> Option<Op> {
    Some(match Content::unpack(carrier)? {
        Content::Op(TimedOp { op, .. }) => Content::Op(TimedOp { pause_ms: 0, op }).pack(),
        settings => settings.pack(),
    })
}

/// Builds the case of `seed`, which may be any number.
pub fn case(seed: u64, planted: &BTreeSet<String>) -> Case {
    let (world, workload) = generate(seed, planted);
    Case::new(world, encode(workload).into())
}

/// Builds a case from a fuzzer's input. Any input is valid.
pub fn fuzzed_case(input: &[u8], planted: &BTreeSet<String>) -> Case {
    let (world, workload) = from_bytes(input, planted);
    Case::new(world, encode(workload).into())
}

fn encode(workload: MapWorkload) -> Workload {
    let MapWorkload { nodes, memtable_bytes, log_bytes, ballast_bytes, timeout_ms, settings, steps } = workload;
    let step = |MapStep { id, client, pause_ms, op }| Step::Client {
        id,
        client,
        op: Content::Op(TimedOp { pause_ms, op }).pack(),
    };
    let settings = Step::Client { id: u32::MAX, client: 0, op: Content::Settings(settings).pack() };

    Workload {
        nodes,
        groups: 0,
        memtable_bytes,
        ballast_bytes,
        log_bytes,
        new_disk_percent: 0,
        patience_ms: timeout_ms,
        away_ms_max: 0,
        steps: [settings].into_iter().chain(steps.into_iter().map(step)).collect(),
        changes: Vec::new(),
        saves: Vec::new(),
    }
}

#[cfg(target_os = "linux")]
pub(super) fn decode(seed: u64, workload: &Workload) -> MapWorkload {
    let mut settings = MapSettings::default();
    let mut steps = Vec::new();
    for step in &workload.steps {
        let Step::Client { id, client, ref op } = *step else { continue };
        match Content::unpack(op) {
            Some(Content::Settings(stored)) => settings = stored,
            Some(Content::Op(TimedOp { pause_ms, op })) => steps.push(MapStep { id, client, pause_ms, op }),
            None => {
                settings = super::actions::settings(seed);
                let ops = super::actions::operations(Action::of(op), crate::roll(seed, "step", id.into()));
                steps.extend(ops.into_iter().map(|(pause_ms, each)| MapStep {
                    id,
                    client,
                    pause_ms: pause_ms.unwrap_or(op.pause_ms),
                    op: each,
                }));
            }
        }
    }

    MapWorkload {
        nodes: workload.nodes,
        memtable_bytes: workload.memtable_bytes,
        log_bytes: workload.log_bytes,
        ballast_bytes: workload.ballast_bytes,
        timeout_ms: workload.patience_ms,
        settings,
        steps,
    }
}
