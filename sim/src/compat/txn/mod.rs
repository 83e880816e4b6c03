//! Builds and runs the cases of profile `txn`, whose released type has every field of [`TxnWorkload`].

pub mod case;

use super::Workload;
use crate::case::Case;
use crate::profile::Run;
use crate::profile::txn::workload::TxnWorkload;
use crate::profile::txn::{generate, run_workload};
use std::collections::BTreeSet;

/// Builds the case for `seed`.
pub fn case(seed: u64, planted: &BTreeSet<String>) -> Case {
    let (world, workload) = generate(seed, planted);
    Case::new(world, Workload::Txn(encode(workload)))
}

/// Runs a case.
pub fn run(case: &Case) -> Run {
    let Workload::Txn(workload) = &case.workload else { panic!("unexpected workload for profile {}", case.profile) };
    run_workload(&case.world, &decode(workload))
}

fn encode(TxnWorkload { options, key_shape, keys, steps }: TxnWorkload) -> case::Workload {
    case::Workload { options, key_shape, keys, steps }
}

fn decode(workload: &case::Workload) -> TxnWorkload {
    let case::Workload { options, key_shape, keys, steps } = workload.clone();
    TxnWorkload { options, key_shape, keys, steps }
}
