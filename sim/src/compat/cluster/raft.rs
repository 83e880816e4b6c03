//! Stores a [`RaftWorkload`] as a cluster workload with a `patience_ms` of 0. Each step's key stands for its action,
//! and any chance of a new disk for a spare node.

use super::case::{Op, Workload};
use super::replicated;
use crate::case::Case;
use crate::compat::convert_ops;
use crate::profile::cluster::raft::generate;
use crate::profile::cluster::raft::workload::{RaftAction, RaftOp, RaftWorkload};
use std::collections::BTreeSet;
use std::ops::Range;

/// The seeds of profile `cluster` that run this workload.
pub(crate) const SEEDS: Range<u64> = 900_000_000_000_000..replicated::FIRST_SEED;

/// The action of each key. Keys beyond the table wrap around.
const ACTIONS: [RaftAction; 12] = [
    RaftAction::Write,
    RaftAction::Reconfigure,
    RaftAction::Read,
    RaftAction::Inspect,
    RaftAction::Retarget,
    RaftAction::TransferLeader,
    RaftAction::Lag,
    RaftAction::Interrupt,
    RaftAction::Resync,
    RaftAction::Crash,
    RaftAction::Restart,
    RaftAction::Wipe,
];

pub(super) fn case(seed: u64, planted: &BTreeSet<String>) -> Case {
    let (world, workload) = generate(seed, planted);
    Case::new(world, encode(workload).into())
}

fn encode(RaftWorkload { shape, has_spare_node, steps }: RaftWorkload) -> Workload {
    let steps = convert_ops(&steps, |RaftOp { pause_ms, action }| {
        let key = ACTIONS.iter().position(|known| *known == action).expect("each action has a key") as u8;
        Op { pause_ms, key, calls: Vec::new() }
    });
    Workload::new(shape, if has_spare_node { 100 } else { 0 }, 0, steps)
}

#[cfg(target_os = "linux")]
pub(super) fn decode(workload: &Workload) -> RaftWorkload {
    let op = |op: Op| RaftOp { pause_ms: op.pause_ms, action: ACTIONS[usize::from(op.key) % ACTIONS.len()] };
    RaftWorkload {
        shape: workload.shape(),
        has_spare_node: workload.new_disk_percent > 0,
        steps: convert_ops(&workload.steps, op),
    }
}
