//! Builds and runs the cases of profile `txn`.

pub mod case;
pub(super) mod encoding;

/// A counter in a separate database, which clients increment with the calls that retry on their own.
pub mod counter {
    pub use crate::profile::engine::op::Way;
}

use super::Workload;
use crate::case::Case;
use crate::profile::Run;
use crate::profile::engine::run_workload;
use crate::profile::txn::generate;
use std::collections::BTreeSet;

/// Builds the case for `seed`.
pub fn case(seed: u64, planted: &BTreeSet<String>) -> Case {
    let (world, workload) = generate(seed, planted);
    Case::new(world, Workload::Txn(encoding::encode(workload)))
}

/// Runs a case.
pub fn run(case: &Case) -> Run {
    let Workload::Txn(workload) = &case.workload else { panic!("unexpected workload for profile {}", case.profile) };
    run_workload(&case.world, &encoding::decode(workload))
}
