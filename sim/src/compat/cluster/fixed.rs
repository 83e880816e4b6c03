//! Stores a [`ClusterWorkload`], for which the released type has every field.

use super::case::{Op, Workload};
use crate::case::Case;
use crate::compat::convert_ops;
use crate::profile::cluster::generate;
use crate::profile::cluster::workload::{ClusterOp, ClusterWorkload};
use std::collections::BTreeSet;

pub(super) fn case(seed: u64, planted: &BTreeSet<String>) -> Case {
    let (world, workload) = generate(seed, planted);
    Case::new(world, encode(workload).into())
}

fn encode(ClusterWorkload { shape, new_disk_percent, timeout_ms, steps }: ClusterWorkload) -> Workload {
    let steps = convert_ops(&steps, |ClusterOp { pause_ms, key, calls }| Op { pause_ms, key, calls });
    Workload::new(shape, new_disk_percent, timeout_ms, steps)
}

#[cfg(target_os = "linux")]
pub(super) fn decode(workload: &Workload) -> ClusterWorkload {
    ClusterWorkload {
        shape: workload.shape(),
        new_disk_percent: workload.new_disk_percent,
        timeout_ms: workload.patience_ms,
        steps: convert_ops(&workload.steps, |Op { pause_ms, key, calls }| ClusterOp { pause_ms, key, calls }),
    }
}
