//! [`Compaction`]: the plan for one compaction job.
//!
//! The picker creates it under the state lock, and it runs without the lock. Its inputs are marked busy meanwhile, so
//! that each is in one compaction at a time.

use super::level_sizes::bytes;
use super::running::span;
use crate::base::concat_map::ConcatMap;
use crate::lsm::config::events::CompactionReason;
use crate::lsm::config::knobs;
use crate::lsm::config::options::Options;
use crate::lsm::data::ranges::{Edge, RangeTombstones};
use crate::lsm::data::table::{Table, TableInfo};
use crate::lsm::data::values::GcThreshold;
use crate::lsm::versions::tree::Tree;
use crate::lsm::versions::version::{SuperVersion, Version};
use std::sync::Arc;

/// What a compaction does with its inputs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::lsm) enum Work {
    /// Merge the inputs and write new tables.
    Rewrite,
    /// Move the inputs to the output level unchanged.
    Move,
    /// Drop the inputs: no reader sees any of their entries, and no entry that they hide would reappear.
    Drop,
}

/// A level and the input tables taken from it.
pub(in crate::lsm) type Inputs = (usize, Vec<Arc<Table>>);

/// A planned compaction.
pub(in crate::lsm) struct Compaction {
    pub(in crate::lsm) tree: Arc<Tree>,
    /// The inputs, upper levels first. Except in L0, tables are sorted by key.
    pub(in crate::lsm) inputs: Vec<Inputs>,
    pub(in crate::lsm) output_level: usize,
    /// The version from which the compaction was picked.
    pub(in crate::lsm) version: Arc<Version>,
    pub(in crate::lsm) work: Work,
    pub(in crate::lsm) reason: CompactionReason,
    /// Overrides the garbage threshold above which a blob file's live values are relocated.
    pub(in crate::lsm) urgency: Option<GcThreshold>,
    /// Whether to cut the outputs so that each overlaps at most one table in the [level below](Self::tables_below).
    pub(in crate::lsm) splits: bool,
    /// Whether the [slice picker](super::slices) planned it, in which case it cannot be divided any further.
    pub(super) is_sliced: bool,
    /// Output-level tables between the inputs that [stay in place](super::untouched), in key order.
    pub(super) skipped: Vec<Arc<Table>>,
}

impl Compaction {
    /// Returns the inputs, each with its level.
    pub(in crate::lsm) fn inputs(&self) -> impl Iterator<Item = (usize, &Arc<Table>)> {
        self.inputs.iter().concat_map(|(level, tables)| tables.iter().map(|table| (*level, table)))
    }

    /// Returns the total input size.
    pub(in crate::lsm) fn input_bytes(&self) -> u64 {
        self.inputs.iter().map(|(_, tables)| bytes(tables)).sum()
    }

    /// Returns the size of the tables that the inputs overlap in all levels below the output level.
    pub(super) fn overlap_bytes_below(&self) -> u64 {
        let (low, high) = span(self.inputs.iter().concat_map(|(_, tables)| tables)).expect("a compaction has inputs");
        let below = self.output_level + 1..self.version.levels().len();
        below.map(|level| bytes(self.version.overlapping(level, low, high))).sum()
    }

    /// Returns the tables in the first non-empty level below the output level.
    pub(in crate::lsm) fn tables_below(&self) -> &[Arc<Table>] {
        let below = self.version.levels()[self.output_level + 1..].iter();
        below.map(Vec::as_slice).find(|tables| !tables.is_empty()).unwrap_or_default()
    }

    /// Returns the range tombstones in non-input tables that may cover input keys.
    pub(in crate::lsm) fn other_range_tombstones(&self) -> impl Iterator<Item = &Arc<RangeTombstones>> {
        let is_input = |table: &Arc<Table>| self.inputs().any(|(_, input)| Arc::ptr_eq(input, table));
        let meets = |table: &Arc<Table>| self.inputs().any(|(_, input)| input.info().meets(table.info()));
        let has_ranges = self.version.has_ranges();
        let may_cover =
            move |table: &Arc<Table>| has_ranges && table.ranges().is_some() && !is_input(table) && meets(table);

        let tables = self.version.tables().map(|(_, table)| table);
        tables.filter(move |table| may_cover(table)).filter_map(|table| table.ranges())
    }

    /// Forces the inputs to be rewritten rather than moved, so that shadowed entries are removed.
    pub(in crate::lsm) fn rewriting(self) -> Compaction {
        Compaction { work: Work::Rewrite, ..self }
    }

    /// Sets the reason for the compaction.
    pub(in crate::lsm) fn because(self, reason: CompactionReason) -> Compaction {
        Compaction { reason, ..self }
    }

    /// Returns true if no data older than the inputs can hold `key`.
    pub(in crate::lsm) fn is_bottom_for(&self, key: &[u8]) -> bool {
        self.is_bottom_between(key, Edge::Through(key))
    }

    /// Returns true if no data older than the inputs can hold a key from `low` to `edge`.
    pub(in crate::lsm) fn is_bottom_between(&self, low: &[u8], edge: Edge<'_>) -> bool {
        let mut below = self.output_level + 1..self.version.levels().len();
        below.all(|level| self.version.overlapping(level, low, edge).is_empty())
            && (self.output_level > 0 || !self.has_older_l0_tables(low, edge))
    }

    /// Returns true if the memtables or upper levels of `current` may hold a newer entry for `key`.
    pub(in crate::lsm) fn has_newer(&self, current: &SuperVersion, key: &[u8]) -> bool {
        let first = self.inputs.first().map_or(0, |(level, _)| *level);
        let is_input = |table: &Arc<Table>| self.inputs().any(|(_, input)| Arc::ptr_eq(input, table));
        let mut above = current.version.tables().filter(|(level, _)| *level < first.max(1));
        current.is_in_memory(key, &[])
            || above.any(|(_, table)| table.info().reaches(key) && table.may_contain(key) && !is_input(table))
    }

    /// Returns true if level 0 holds older tables in this key range besides the inputs. All inputs must be in level 0.
    fn has_older_l0_tables(&self, low: &[u8], edge: Edge<'_>) -> bool {
        let newest = self.inputs().map(|(_, table)| table.info().seq_max).max().unwrap_or_default();
        let is_older = |info: &TableInfo| info.seq_max < newest && edge.holds(info.low()) && info.reaches(low);
        let is_input = |table: &Arc<Table>| self.inputs().any(|(_, input)| Arc::ptr_eq(input, table));
        self.version.levels()[0].iter().any(|table| is_older(table.info()) && !is_input(table))
    }

    /// Returns the size of the tables that overlap the key range in the level just below the output level.
    pub(in crate::lsm) fn grandparent_bytes(&self, low: &[u8], edge: Edge<'_>) -> u64 {
        match self.output_level + 1 {
            grandparent if grandparent < self.version.levels().len() => {
                bytes(self.version.overlapping(grandparent, low, edge))
            }
            _ => 0,
        }
    }

    /// Returns the limit on [`grandparent_bytes`](Self::grandparent_bytes) for one output table.
    pub(in crate::lsm) fn grandparent_bytes_max(options: &Options) -> u64 {
        options.table_bytes.saturating_mul(knobs::GRANDPARENT_OVERLAP_MAX.get())
    }
}
