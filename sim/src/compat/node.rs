//! Builds and runs the cases that need complete servers, including those in the formats of release 0.1.0.

use super::{Profile, Workload, cluster, redis, replica};
use crate::case::Case;
use crate::profile::Run;
use crate::profile::node::{generate, run_workload};
use crate::runtime::exemptions::RuleCounts;
use std::collections::BTreeSet;

/// Builds the case of `seed`.
pub fn case(seed: u64, planted: &BTreeSet<String>) -> Case {
    case_of(Profile::Node, seed, planted)
}

pub(super) fn case_of(profile: Profile, seed: u64, planted: &BTreeSet<String>) -> Case {
    let (world, workload) = generate(profile, seed, planted);
    Case { profile: profile.name().to_owned(), ..Case::new(world, Workload::Node(workload)) }
}

/// Runs a case.
///
/// # Panics
/// The case belongs to another profile, or this program lacks the server; see [`Profile::can_run`].
pub fn run(case: &Case) -> Run {
    run_counting(case).0
}

/// Like [`run`], but also returns how often each rule was applied.
pub(super) fn run_counting(case: &Case) -> (Run, RuleCounts) {
    match &case.workload {
        Workload::Node(workload) => run_workload(&case.world, workload),
        Workload::Redis(workload) => run_workload(&case.world, &redis::requests::of(workload)),
        Workload::Replica(workload) => run_workload(&case.world, &replica::requests::of(workload)),
        Workload::Cluster(workload) => run_workload(&case.world, &cluster::requests::of(workload)),
        _ => panic!("unexpected workload for profile {}", case.profile),
    }
}
