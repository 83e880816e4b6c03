//! Stores a [`RaftWorkload`] as a cluster workload.
//!
//! A step with calls is a batch. In any other step, the key stands for the action. A `patience_ms` of 0 means that the
//! membership changes, and any chance of a new disk then stands for a spare node.

use super::case::{Op, Workload};
use super::replicated;
use crate::case::Case;
use crate::compat::convert_ops;
use crate::profile::cluster::raft::generate;
use crate::profile::cluster::raft::workload::{Membership, RaftAction, RaftOp, RaftWorkload};
use std::collections::BTreeSet;
use std::ops::Range;

/// The seeds of profile `cluster` in which the membership changes.
pub(crate) const SEEDS: Range<u64> = 900_000_000_000_000..replicated::FIRST_SEED;

/// The action of each key. Keys beyond the table wrap around.
const ACTIONS: [RaftAction; 13] = [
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
    RaftAction::Partition,
];

pub(super) fn case(seed: u64, planted: &BTreeSet<String>, reconfigures: bool) -> Case {
    let (world, workload) = generate(seed, planted, reconfigures);
    Case::new(world, encode(workload).into())
}

fn encode(RaftWorkload { shape, membership, steps }: RaftWorkload) -> Workload {
    let steps = convert_ops(&steps, |RaftOp { pause_ms, action }| {
        if let RaftAction::Batch { key, calls } = action {
            return Op { pause_ms, key, calls };
        }
        let key = ACTIONS.iter().position(|known| *known == action).expect("each action has a key") as u8;
        Op { pause_ms, key, calls: Vec::new() }
    });
    match membership {
        Membership::Fixed { new_disk_percent, timeout_ms } => Workload::new(shape, new_disk_percent, timeout_ms, steps),
        Membership::Changing { has_spare_node } => Workload::new(shape, if has_spare_node { 100 } else { 0 }, 0, steps),
    }
}

#[cfg(target_os = "linux")]
pub(super) fn decode(workload: &Workload) -> RaftWorkload {
    let steps = convert_ops(&workload.steps, |Op { pause_ms, key, calls }| {
        let named = || ACTIONS[usize::from(key) % ACTIONS.len()].clone();
        RaftOp { pause_ms, action: if calls.is_empty() { named() } else { RaftAction::Batch { key, calls } } }
    });
    let membership = if workload.is_of_raft() {
        Membership::Changing { has_spare_node: workload.new_disk_percent > 0 }
    } else {
        Membership::Fixed { new_disk_percent: workload.new_disk_percent, timeout_ms: workload.patience_ms }
    };
    RaftWorkload { shape: workload.shape(), membership, steps }
}
