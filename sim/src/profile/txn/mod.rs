//! Profile `txn`: concurrent transactions on the engine, under crashes and disk faults.
//!
//! Some keys are accounts: transactions move amounts between them, collect ranges of them, and settle one against all others. They never
//! change the sum. Other keys are also written blindly, by transactions and by separate batches. Three independent checkers judge from the
//! outside whether the reads and commits are serializable: the bank's sum, a replay in commit order, and cycles of dependencies. A further
//! checker judges the locks of pessimistic transactions.
//!
//! | file | holds |
//! |---|---|
//! | `case.rs` | the workload as plain data |
//! | `generate.rs` | from a seed to a workload |
//! | `opened.rs` | the engine and its keyspaces |
//! | `process.rs` | one incarnation |
//! | `client.rs` | one client |
//! | `attempt.rs` | one attempt at a transaction |
//! | `counter.rs` | a counter, incremented by the calls that try again by themselves |

mod attempt;
pub mod case;
mod client;
pub mod counter;
mod generate;
mod opened;
mod process;

use super::database::Kept;
use super::focus::{focus, world};
use super::{Run, Workload, drive, shared as common};
use crate::case::Case;
use crate::check::bank::Amounts;
use crate::check::locks::Locks;
use crate::check::txn_history::Txn;
use counter::Counted;
use std::collections::BTreeSet;

/// The plan and the state of a run.
type Shared = common::Shared<Subject>;
/// The mutable state of a run.
type State = common::State<Subject>;

/// The mutable state of this profile's runs only.
#[derive(Default)]
struct Own {
    kept: Kept,
    /// The transactions since the last opening.
    txns: Vec<Txn>,
    /// The commits since then that belong to pessimistic transactions.
    locked: BTreeSet<usize>,
    locks: Locks,
    /// The number of transactions so far, over all openings.
    begun: u64,
    /// The amount in every value of an account.
    amounts: Amounts,
    counted: Counted,
}

/// Builds the case of `seed`.
pub fn case(seed: u64, planted: &BTreeSet<String>) -> Case {
    let mut world = world(seed, planted);
    let mut workload = generate::workload(seed, 60);
    let own_focuses: [(); 0] = [];
    focus(seed, &own_focuses, &mut world, &mut workload);
    Case::new(world, Workload::Txn(workload))
}

/// Runs a case.
pub fn run(case: &Case) -> Run {
    let Workload::Txn(workload) = &case.workload else { panic!("a case of profile {}", case.profile) };
    drive::run::<Subject>(&case.world, workload)
}

/// The database and its transactions.
enum Subject {}
