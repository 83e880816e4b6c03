//! [`Losses`]: lets a compaction go on around corrupt blocks.
//!
//! The job [surveys](Survey) its corrupt inputs, and merges their readable blocks. It writes a [`LostRange`] in place
//! of each corrupt one, and carries along those that its inputs already have. A lost range ends up beneath all entries
//! of its output table, so:
//!
//! - Entries from older inputs are dropped if the lost block may have replaced them.
//! - Tombstones and merge operands from newer inputs are kept even in the last level, since they apply to lost entries.
//! - A range tombstone removes the part that it covers once every reader sees it.
//!
//! No lost range is written while a resync can still repair the table, or if `compatible_with` rules out the format.
//! The keyspace's compactions then [stop](crate::lsm::versions::tree::TreeState::damage), but its writes do not.

use super::plan::Compaction;
use crate::base::concat_map::ConcatMap;
use crate::base::key::{SeqNum, Tag};
use crate::base::sort::SharedSort;
use crate::base::{Error, Result};
use crate::lsm::core::state::Core;
use crate::lsm::data::internal_iterator::{InternalIterator, MergingIterator};
use crate::lsm::data::ranges::{Edge, successor};
use crate::lsm::data::table::{LOST_RANGES, LostRange, Survey, Table};
use crate::lsm::versions::version::LevelIterator;
use aidb_env::planted;
use std::sync::Arc;

const REMEDY_COMPATIBLE: &str = "compaction is stopped, because compatible-with rules out the format that goes around \
    a corrupt block: remove that setting, or discard the affected keys";

/// The surveys of some corrupt tables.
#[derive(Default)]
pub(in crate::lsm) struct Surveys(Vec<Arc<Survey>>);

impl Surveys {
    /// Surveys `table`. Fails if that has been done, since the table then keeps failing in new places.
    pub(in crate::lsm) fn add(&mut self, core: &Core, table: &Arc<Table>) -> Result<()> {
        if self.of(table).is_some() {
            return Err(table.unreliable_reads());
        }
        self.0.push(Arc::new(Survey::of(table, &|| core.check_open())?));
        Ok(())
    }

    fn of(&self, table: &Arc<Table>) -> Option<&Arc<Survey>> {
        self.0.iter().find(|survey| Arc::ptr_eq(&survey.table, table))
    }

    /// Returns the ranges that `table` records as lost, and those of its corrupt blocks.
    pub(in crate::lsm) fn lost_in<'a>(&'a self, table: &'a Arc<Table>) -> impl Iterator<Item = &'a LostRange> {
        table.lost().iter().chain(self.of(table).map_or(&[][..], |survey| &survey.lost))
    }

    /// Returns forward cursors that together yield the readable entries of a sorted run.
    pub(in crate::lsm) fn cursors(&self, run: &[Arc<Table>]) -> Vec<Box<dyn InternalIterator>> {
        let surveyed = run.iter().filter_map(|table| self.of(table)).map(Survey::iter);
        let intact: Vec<_> = run.iter().filter(|table| self.of(table).is_none()).cloned().collect();
        let intact: Option<Box<dyn InternalIterator>> = match &intact[..] {
            [] => None,
            [table] => Some(Box::new(table.iter(false))),
            _ => Some(Box::new(LevelIterator::new(intact, false))),
        };
        surveyed.chain(intact).collect()
    }
}

/// An iterator over the readable entries in the inputs of a compaction, and what it lacks.
pub(super) type MergedInputs = (MergingIterator, Losses);

/// The lost ranges in the inputs of a compaction.
#[derive(Default)]
pub(super) struct Losses {
    /// For each sorted run among the inputs, newest first, the ranges that are not deleted. Empty if no input has any.
    by_run: Vec<Vec<LostRange>>,
    /// The run that each child of the merging iterator belongs to.
    run_of_child: Vec<usize>,
}

impl Losses {
    /// Opens the inputs of `compaction`. Fails with their corruption if the job may not go around it.
    pub(super) fn merge_inputs(core: &Core, compaction: &Compaction, surveys: &Surveys) -> Result<MergedInputs> {
        let runs = runs_by_age(compaction);
        let mut losses = Losses::default();
        let mut children = Vec::new();
        for (at, run) in runs.iter().enumerate() {
            children.append(&mut surveys.cursors(run));
            losses.run_of_child.resize(children.len(), at);
        }

        if compaction.inputs().any(|(_, table)| surveys.lost_in(table).next().is_some()) {
            let oldest = core.oldest_reader().seq;
            for (at, run) in runs.iter().enumerate() {
                let mut ranges = Vec::new();
                for (table, lost) in
                    run.iter().concat_map(|table| surveys.lost_in(table).map(move |lost| (table, lost)))
                {
                    let mut parts = undeleted_parts(compaction, &runs[..at], lost, oldest);
                    if !parts.is_empty() {
                        allow_lost_ranges(core, table.lost_error(lost))?;
                    }
                    ranges.append(&mut parts);
                }
                losses.by_run.push(ranges);
            }
        }
        planted!("lost_range_keeps_older_values" => losses.run_of_child.fill(0));
        Ok((MergingIterator::new(children), losses))
    }

    /// Returns all lost ranges, which the outputs must record.
    pub(super) fn ranges(&self) -> Vec<LostRange> {
        self.by_run.concat()
    }

    /// Returns true if the current entry of `iter` is a placeholder, or may have been replaced by a lost one.
    #[inline]
    pub(super) fn hides(&self, iter: &MergingIterator, key: &[u8], tag: Tag) -> bool {
        if self.by_run.is_empty() {
            return false;
        }
        let newer_runs = &self.by_run[..self.run_of_child[iter.current_child()]];
        tag.seq() == SeqNum(0) || newer_runs.iter().flatten().any(|lost| lost.may_hold(key))
    }

    /// Returns true if an entry of `key` may have been lost.
    #[inline]
    pub(super) fn may_hold(&self, key: &[u8]) -> bool {
        self.by_run.iter().flatten().any(|lost| lost.may_hold(key))
    }
}

/// Returns the sorted runs among the inputs, newest first.
fn runs_by_age(compaction: &Compaction) -> Vec<&[Arc<Table>]> {
    let mut runs = Vec::new();
    for (level, tables) in &compaction.inputs {
        runs.extend(tables.chunks(if *level == 0 { 1 } else { usize::MAX }).map(|run| (*level, run)));
    }
    runs.order_by_key(|(level, run)| (*level, std::cmp::Reverse(run[0].info().seq_max)));
    runs.into_iter().map(|(_, run)| run).collect()
}

/// Returns the parts of `lost` that some reader can still reach. `newer` are the input runs above it.
fn undeleted_parts(
    compaction: &Compaction,
    newer: &[&[Arc<Table>]],
    lost: &LostRange,
    oldest: SeqNum,
) -> Vec<LostRange> {
    let mut parts = vec![lost.clone()];

    // Once a newer run's tombstone is in the same table, only its sequence number shows that it is newer.
    let newer_sets = newer.iter().concat_map(|run| run.iter()).filter_map(|table| table.ranges());
    for tombstone in newer_sets.concat_map(|set| set.all()).filter(|tombstone| tombstone.seq <= lost.seq_max) {
        for mut part in LostRange::take_between(&mut parts, &tombstone.begin, &tombstone.end) {
            part.seq_max = part.seq_max.min(SeqNum(tombstone.seq.0 - 1));
            parts.push(part);
        }
    }

    // No input has an entry within a skipped table, and the outputs must not overlap it.
    for skipped in compaction.skipped.iter().map(|table| table.info()) {
        let end = match skipped.high() {
            Edge::Below(end) => end.to_vec(),
            Edge::Through(last) => successor(last).unwrap_or_default(),
            Edge::End => Vec::new(),
        };
        LostRange::take_between(&mut parts, skipped.low(), &end);
    }

    let mut undeleted = Vec::new();
    for part in parts {
        let seq_max = part.seq_max;
        let mut rest = vec![part];
        for tombstones in compaction.version.tables().filter_map(|(_, table)| table.ranges()) {
            LostRange::subtract(&mut rest, tombstones, seq_max, oldest);
        }
        undeleted.append(&mut rest);
    }
    undeleted
}

/// Enables the format of lost ranges, or returns `corruption` if the table has to stay as it is.
fn allow_lost_ranges(core: &Core, corruption: Error) -> Result<()> {
    // A resync drops the corrupt table by its number, and relies on it holding no newer data.
    if core.cache.damage().has_copies() {
        return Err(corruption);
    }
    if core.options.compatible_with.is_some_and(|limit| limit < LOST_RANGES.release) {
        return Err(corruption.with_way_out(REMEDY_COMPATIBLE, false));
    }
    core.require(LOST_RANGES)
}
