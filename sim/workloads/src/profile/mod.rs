//! Profiles: the programs that run in the simulated world, and their checkers.
//!
//! A profile turns a seed into a [`Case`](crate::case::Case), which is plain data that determines everything, and a
//! case into a [`Run`]. All other code, such as swarms, shrinking, enumeration and replay, works on cases alone. It
//! only needs a [`Workload`]'s steps, clients and shrinking candidates.
//!
//! | file | shared by all profiles |
//! |---|---|
//! | `catalog.rs`, `workload.rs` | the list of profiles, and the workload of any of them |
//! | `steps.rs` | client steps, barriers and the `Work` trait |
//! | `grammar.rs` | operations from a seed or from a fuzzer, and swarm testing |
//! | `table/` | the features, options and faults of each seed |
//! | `focus.rs` | focused seeds |
//! | `shared.rs` | state that survives a process: plan, progress, recorded errors; `Subject`, which a profile implements |
//! | `drive.rs` | the run: starts, crashes, the final open |
//! | `moved_dirs.rs` | an operator who moves or deletes the directory of a running store |

mod aof;
mod catalog;
mod cluster;
mod drive;
pub mod engine;
mod focus;
pub(crate) mod grammar;
mod moved_dirs;
pub mod node;
mod replicated;
mod shared;
pub mod steps;
pub(crate) mod table;
mod txn;
mod workload;

pub use crate::check::Counts;
pub use catalog::Profile;
pub use workload::Workload;

use aidb_sim::Outcome;

/// The result of running a case.
#[derive(Clone, Debug, Default)]
pub struct Run {
    /// The simulation outcome, including any checker's violation.
    pub outcome: Outcome,
    /// Operation and recovery counts.
    pub counts: Counts,
    /// Whether corruption legitimately prevented the final open.
    pub unavailable: bool,
}
