//! Profile `cluster`, whose seeds and released [`Workload`] are shared by several workloads.
//!
//! | workload | seeds | a case of it has | converted in |
//! |---|---|---|---|
//! | complete servers | none since release 0.1.0 | `changes` or `saves` | `requests.rs` |
//! | a replicated map | from [`replicated::FIRST_SEED`] | `groups` of 0 | `replicated.rs`, `actions.rs` |
//! | Raft with changing membership | [`raft::SEEDS`] | `patience_ms` of 0 | `raft.rs` |
//! | Raft with fixed membership | all others | none of these | `raft.rs` |

#[cfg(target_os = "linux")]
mod actions;
pub mod case;
pub(crate) mod raft;
pub(crate) mod replicated;
pub(super) mod requests;

use super::Workload;
use crate::case::Case;
use crate::profile::{self, Run};
#[cfg(target_os = "linux")]
use crate::runtime::knobs;
use std::collections::BTreeSet;

/// Builds the case for `seed`.
pub fn case(seed: u64, planted: &BTreeSet<String>) -> Case {
    let has_any = |bugs: &[&str]| bugs.iter().any(|bug| planted.contains(*bug));
    if seed >= replicated::FIRST_SEED || has_any(profile::replicated::PLANTED) {
        replicated::case(seed, planted)
    } else {
        raft::case(seed, planted, raft::SEEDS.contains(&seed) || has_any(profile::cluster::raft::PLANTED))
    }
}

/// Runs a case.
///
/// # Panics
/// The case belongs to another profile, or this system does not support clusters.
pub fn run(case: &Case) -> Run {
    let Workload::Cluster(workload) = &case.workload else {
        panic!("unexpected workload for profile {}", case.profile)
    };
    if workload.needs_server() {
        return super::node::run(case);
    }

    #[cfg(target_os = "linux")]
    if workload.is_of_map() {
        knobs::vary(|| profile::replicated::run(&case.world, &replicated::decode(case.world.seed, workload)))
    } else {
        knobs::vary(|| profile::cluster::raft::run(&case.world, &raft::decode(workload)))
    }
    #[cfg(not(target_os = "linux"))]
    panic!("cannot run {} nodes: clusters require Linux", workload.nodes)
}
