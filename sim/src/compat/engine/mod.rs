//! Builds and runs the cases of profile `engine`.

pub mod case;
mod encoding;
pub mod meta;

use super::Workload;
use crate::case::Case;
use crate::profile::Run;
use crate::profile::engine::{generate, run_workload};
use std::collections::BTreeSet;

/// Builds the case for `seed`.
pub fn case(seed: u64, planted: &BTreeSet<String>) -> Case {
    let (world, workload) = generate(seed, planted);
    Case::new(world, Workload::Engine(encoding::encode(workload, seed)))
}

/// Runs a case.
pub fn run(case: &Case) -> Run {
    let Workload::Engine(workload) = &case.workload else { panic!("unexpected workload for profile {}", case.profile) };
    run_workload(&case.world, &encoding::decode(workload))
}
