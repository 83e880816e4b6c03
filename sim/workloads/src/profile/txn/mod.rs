//! Profile `txn`: the [`engine`](super::engine) profile with few keys, many clients and mostly transactions.
//!
//! Some keys are accounts. Transactions transfer between them, merge a range of them into one, and recompute one
//! balance from all the others, always preserving the total. Other keys also receive blind writes from transactions and
//! standalone batches. Three independent black-box checkers verify serializability: the bank total, replay in commit
//! order, and dependency cycles. A fourth verifies locking in pessimistic transactions.

use super::engine::generate_transfers;
use super::engine::workload::EngineWorkload;
use super::focus::{focus, is_mixed, world};
use super::table::{Table, rows};
use aidb_sim::WorldConfig;
use std::collections::BTreeSet;

pub(crate) const TABLE: Table = Table {
    name: "txn",
    rows: || [rows::FAULTS, rows::LIBRARY_FAULTS, rows::ENGINE_OPTIONS, rows::TRANSACTIONS, rows::TXN].concat(),
    is_mixed: |seed| is_mixed(seed, 0),
};

/// Generates the world and the workload of `seed`.
pub(crate) fn generate(seed: u64, planted: &BTreeSet<String>) -> (WorldConfig, EngineWorkload) {
    let combination = TABLE.combination(seed);
    let mut world = world(&combination, planted);
    let mut workload = generate_transfers(&combination);
    let own_focuses: [(); 0] = [];
    focus(seed, &own_focuses, &mut world, &mut workload.steps);
    (world, workload)
}
