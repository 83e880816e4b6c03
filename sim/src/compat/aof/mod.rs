//! Builds and runs the cases of profile `aof`, whose released type has every field of [`AofWorkload`].

pub mod case;

use super::Workload;
use crate::case::Case;
use crate::profile::Run;
use crate::profile::aof::workload::AofWorkload;
use crate::profile::aof::{generate, run_workload};
use std::collections::BTreeSet;

/// Builds the case for `seed`.
pub fn case(seed: u64, planted: &BTreeSet<String>) -> Case {
    let (world, workload) = generate(seed, planted);
    Case::new(world, Workload::Aof(encode(workload)))
}

/// Runs a case.
pub fn run(case: &Case) -> Run {
    let Workload::Aof(workload) = &case.workload else { panic!("unexpected workload for profile {}", case.profile) };
    run_workload(&case.world, &decode(workload))
}

fn encode(AofWorkload { options, followers, steps }: AofWorkload) -> case::Workload {
    case::Workload { options, followers, steps }
}

fn decode(workload: &case::Workload) -> AofWorkload {
    let case::Workload { options, followers, steps } = workload.clone();
    AofWorkload { options, followers, steps }
}
