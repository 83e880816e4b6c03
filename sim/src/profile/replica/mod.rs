//! Profile `replica`: a master and two replicas, in a chain or a star. Each runs the production code of databases, stream, backlog, handshake
//! and applier on its own disk. Its data is in the engine, or in memory with an append-only file.
//!
//! Clients write at the master and read everywhere. Links break at any byte. Nodes crash, lose power, find their disks full or failing, pause,
//! have clocks of their own, and change their roles. When the clients are done the faults end. All nodes must then reach the master's position,
//! and again after all of them have crashed. `ledger.rs` judges every state that a node passes.
//!
//! | file | holds |
//! |---|---|
//! | `case.rs` | the workload as plain data |
//! | `generate.rs` | from a seed to a workload and a network |
//! | `shared.rs` | state that survives the nodes |
//! | `ledger.rs` | the checker |
//! | `process.rs` | one process of a node |
//! | `wire.rs` | connections over the frames of the network |
//! | `feed.rs`, `link.rs` | the master's and the replica's end of a connection |
//! | `drive.rs` | the run |
//!
//! **Limits:** data at rest is never damaged. The sessions and tasks of the server run in `tests/it`.

pub mod case;
mod drive;
mod feed;
mod generate;
mod ledger;
mod link;
mod process;
mod shared;
mod wire;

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
/// The case belongs to another profile.
pub fn run(case: &Case) -> Run {
    let Workload::Replica(workload) = &case.workload else { panic!("a case of profile {}", case.profile) };
    drive::run(&case.world, workload)
}
