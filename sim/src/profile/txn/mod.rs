//! Profile `txn`: concurrent transactions on the engine, under crashes and disk faults.
//!
//! Some keys are accounts. Transactions transfer between them, collect ranges of them, and settle one against all
//! others, always preserving the total. Other keys also receive blind writes from transactions and standalone batches.
//! Three independent black-box checkers verify serializability: the bank total, replay in commit order, and dependency
//! cycles. A fourth verifies locking in pessimistic transactions.
//!
//! | file | holds |
//! |---|---|
//! | `case.rs` | the workload as plain data |
//! | `generate.rs` | from a seed to a workload |
//! | `opened.rs` | the engine and its keyspaces |
//! | `process.rs` | one incarnation |
//! | `client.rs` | one client |
//! | `attempt.rs` | one attempt at a transaction |
//! | `counter.rs` | a counter incremented by the calls that retry automatically |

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

/// Mutable run state specific to the transaction profile.
#[derive(Default)]
struct Own {
    kept: Kept,
    /// The transactions since the last open.
    txns: Vec<Txn>,
    /// Indexes of the commits since the last open that locked every key they wrote.
    locked: BTreeSet<usize>,
    locks: Locks,
    /// The number of transactions so far, across reopens.
    begun: u64,
    /// The balance that each account value represents.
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
    let Workload::Txn(workload) = &case.workload else { panic!("unexpected workload for profile {}", case.profile) };
    drive::run::<Subject>(&case.world, workload)
}

/// The database and its transactions.
enum Subject {}
