//! Profile `txn`: concurrent transactions on the engine, under crashes and disk faults.
//!
//! Some keys are accounts. Transactions transfer between them, merge a range of them into one, and recompute one
//! balance from all the others, always preserving the total. Other keys also receive blind writes from transactions and
//! standalone batches. Three independent black-box checkers verify serializability: the bank total, replay in commit
//! order, and dependency cycles. A fourth verifies locking in pessimistic transactions.
//!
//! | file | holds |
//! |---|---|
//! | `workload.rs` | the workload as plain data |
//! | `generate.rs` | from a seed to a workload |
//! | `opened.rs` | the engine and its keyspaces |
//! | `process.rs` | the process under test |
//! | `client.rs` | one client |
//! | `attempt.rs` | one attempt at a transaction |
//! | `counter.rs` | a counter incremented by the calls that retry automatically |
//! | `starvation.rs` | slow transactions beside a busy writer |

mod attempt;
mod client;
pub mod counter;
mod generate;
mod opened;
mod process;
mod starvation;
pub(crate) mod workload;

pub use crate::compat::txn::{case, run};

use super::database::DatabaseState;
use super::focus::{focus, is_mixed, world};
use super::table::{Table, rows};
use super::{Run, drive, shared as common};
use crate::WorldConfig;
use crate::check::bank::Amounts;
use crate::check::locks::Locks;
use crate::check::txn_history::Txn;
use counter::CounterHistory;
use std::collections::BTreeSet;
use workload::TxnWorkload;

/// The plan and mutable state that a run's fibers share.
type Shared = common::Shared<Subject>;
/// Mutable run state.
type State = common::State<Subject>;

/// Mutable run state specific to the transaction profile.
#[derive(Default)]
struct Own {
    kept: DatabaseState,
    /// The transactions since the last open.
    txns: Vec<Txn>,
    /// Indexes of the commits since the last open that locked every key they wrote.
    locked: BTreeSet<usize>,
    locks: Locks,
    /// The number of transactions so far, across reopens.
    txns_started: u64,
    /// The balance that each account value represents.
    amounts: Amounts,
    counted: CounterHistory,
}

pub(crate) const TABLE: Table = Table {
    name: "txn",
    rows: || [rows::FAULTS, rows::LIBRARY_FAULTS, rows::ENGINE_OPTIONS, rows::TXN].concat(),
    is_mixed: |seed| is_mixed(seed, 0),
};

/// Generates the world and the workload of `seed`.
pub(crate) fn generate(seed: u64, planted: &BTreeSet<String>) -> (WorldConfig, TxnWorkload) {
    let combination = TABLE.combination(seed);
    let mut world = world(&combination, planted);
    let mut workload = generate::workload(&combination, 60);
    let own_focuses: [(); 0] = [];
    focus(seed, &own_focuses, &mut world, &mut workload.steps);
    (world, workload)
}

/// Runs `workload` in `world`.
pub(crate) fn run_workload(world: &WorldConfig, workload: &TxnWorkload) -> Run {
    drive::run::<Subject>(world, workload)
}

/// Marker type for the transactional engine as the system under test.
enum Subject {}
