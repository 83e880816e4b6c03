//! [`RunningCompactions`]: the inputs and output ranges of running compactions. Changed under the state lock.
//!
//! - **Invariant:** a table is in one compaction at a time.
//! - **Invariant:** no two compactions write overlapping key ranges to one level. Disjoint inputs do not ensure this:
//!   an output may span a gap between the inputs, and another compaction may move a table into that gap.
//!
//! **Asserted in** `take`. **Tripped by** `compactions_share_inputs`.

use super::plan::{Compaction, Work};
use crate::base::concat_map::ConcatMap;
use crate::lsm::config::events::CompactionReason;
use crate::lsm::data::ranges::Edge;
use crate::lsm::data::table::Table;
use aidb_env::Env;
use std::sync::Arc;

/// The running compactions.
#[derive(Default)]
pub(in crate::lsm) struct RunningCompactions(Vec<Reservation>);

struct Reservation {
    keyspace: u32,
    /// The output level. `None` if there are no outputs or they go to L0, where tables may overlap.
    output_level: Option<usize>,
    inputs: Vec<Arc<Table>>,
    reason: CompactionReason,
}

impl RunningCompactions {
    pub(in crate::lsm) fn count(&self) -> usize {
        self.0.len()
    }

    /// Returns true if a running compaction has table `file_no` as input.
    pub(in crate::lsm) fn has(&self, file_no: u64) -> bool {
        self.0.iter().concat_map(|running| &running.inputs).any(|table| table.info().file_no == file_no)
    }

    /// Returns true if a running compaction was picked in order to free space.
    pub(in crate::lsm) fn frees_space(&self) -> bool {
        self.0.iter().any(|running| running.reason == CompactionReason::Dirty)
    }

    /// Returns the total input size, or `None` if no compaction is running.
    pub(in crate::lsm) fn input_bytes(&self) -> Option<u64> {
        let inputs = self.0.iter().concat_map(|running| &running.inputs);
        (!self.0.is_empty()).then(|| inputs.map(|table| table.info().file_bytes).sum())
    }

    /// Returns true if a running compaction may write tables to `level` that overlap the output of `inputs`.
    pub(in crate::lsm) fn writes<'t>(
        &self,
        keyspace: u32,
        level: usize,
        inputs: impl Iterator<Item = &'t Arc<Table>> + Clone,
    ) -> bool
    where
        Env: 't,
    {
        let Some((low, high)) = span(inputs) else { return false };
        let same_level =
            self.0.iter().filter(|running| running.keyspace == keyspace && running.output_level == Some(level));
        same_level.filter_map(|running| span(running.inputs.iter())).any(|(from, to)| high.holds(from) && to.holds(low))
    }

    /// Registers `compaction` as running.
    pub(in crate::lsm) fn take(&mut self, compaction: &Compaction) {
        let keyspace = compaction.tree.id;
        let level = compaction.output_level;
        let inputs: Vec<_> = compaction.inputs().map(|(_, table)| Arc::clone(table)).collect();
        assert!(!inputs.iter().any(|table| self.has(table.info().file_no)), "two compactions share an input");
        let output_level = (compaction.work != Work::Drop && level > 0).then_some(level);
        let has_conflict = output_level.is_some_and(|level| self.writes(keyspace, level, inputs.iter()));
        assert!(!has_conflict, "two compactions write the same keys to level {level}");
        self.0.push(Reservation { keyspace, output_level, inputs, reason: compaction.reason });
    }

    /// Unregisters a finished compaction.
    pub(in crate::lsm) fn free(&mut self, compaction: &Compaction) {
        let (_, first) = compaction.inputs().next().expect("a compaction has inputs");
        let index = self.0.iter().position(|running| running.inputs.iter().any(|table| Arc::ptr_eq(table, first)));
        self.0.swap_remove(index.expect("the compaction is running"));
    }
}

/// Returns the key range of `tables`, gaps included.
pub(super) fn span<'t>(tables: impl Iterator<Item = &'t Arc<Table>> + Clone) -> Option<(&'t [u8], Edge<'t>)> {
    let low = tables.clone().map(|table| table.info().low()).min()?;
    let high = tables.map(|table| table.info().high()).max_by(|a, b| a.compare(*b))?;
    Some((low, high))
}
