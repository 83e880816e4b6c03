//! Builds and runs the cases of profile `engine`.

pub mod case;
pub(super) mod encoding;
pub mod meta;

use super::{Workload, txn};
use crate::case::Case;
use crate::profile::Run;
use crate::profile::engine::{decode, generate, run_workload};
use std::collections::BTreeSet;

/// Builds the case for `seed`.
pub fn case(seed: u64, planted: &BTreeSet<String>) -> Case {
    let (world, workload) = generate(seed, planted);
    Case::new(world, Workload::Engine(encoding::encode(workload)))
}

/// Builds a case of profile `engine` or `txn` from a fuzzer's input. Any input is valid.
pub fn fuzzed_case(input: &[u8], planted: &BTreeSet<String>) -> Case {
    let (world, workload) = decode(input, planted);
    match workload.has_accounts {
        true => Case::new(world, Workload::Txn(txn::encoding::encode(workload))),
        false => Case::new(world, Workload::Engine(encoding::encode(workload))),
    }
}

/// Runs a case.
pub fn run(case: &Case) -> Run {
    let Workload::Engine(workload) = &case.workload else { panic!("unexpected workload for profile {}", case.profile) };
    run_workload(&case.world, &encoding::decode(workload))
}
