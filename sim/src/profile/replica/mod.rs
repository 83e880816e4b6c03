//! Profile `replica`: a master and two replicas, in a chain or a star, under many short writes and changes of roles.
//!
//! It is a workload for the servers of profile [`node`](super::node), whose checkers judge it. Nodes keep their data in the engine, or in
//! memory with an append-only file. When the faults have ended, all must reach the master's offset with equal data, and again after all of
//! them were killed.
//!
//! | file | holds |
//! |---|---|
//! | `case.rs` | the workload as plain data |
//! | `generate.rs` | from a seed to a workload and a network |
//! | `requests.rs` | from that workload to flags and requests |

pub mod case;
mod generate;
mod requests;

use super::{Run, Workload};
use crate::case::Case;
use std::collections::BTreeSet;

/// Builds the case of `seed`.
pub fn case(seed: u64, planted: &BTreeSet<String>) -> Case {
    Case::new(generate::world(seed, planted), Workload::Replica(generate::workload(seed)))
}

/// Runs a case.
///
/// # Panics
/// As [`node::run`](super::node::run).
pub fn run(case: &Case) -> Run {
    let Workload::Replica(workload) = &case.workload else { panic!("a case of profile {}", case.profile) };
    super::node::run_workload(&case.world, &requests::of(workload))
}

/// Returns the bugs that can be planted.
pub(super) fn planted_bugs() -> Vec<(&'static str, &'static str)> {
    let of_server = super::node::planted_bugs().into_iter().filter(|(bug, _)| *bug == "server_stream_unsynced");
    let below = [aidb::replication::PLANTED_BUGS, aidb::command::FOLLOW_PLANTED_BUGS].concat();
    below.into_iter().chain(of_server).collect()
}
