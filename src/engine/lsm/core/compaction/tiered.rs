//! Tiered compaction: merges sorted runs of about the same size into one. Data is rewritten a few times in total,
//! instead of a few times in each level. In return, reads search more runs, and merging all runs temporarily doubles
//! the space.
//!
//! A run is either a whole level below L0, or the L0 output from one flush or compaction. Runs are ordered by age, and
//! only adjacent runs are merged. The picker tries the following, in order:
//!
//! 1. Merge everything if the newer runs reach [`AMPLIFICATION_PERCENT`] of the oldest run's size, which bounds space
//!    amplification.
//! 2. Merge [`l0_compaction_files`](crate::Options::l0_compaction_files) or more neighbours of about the same size.
//! 3. Merge the newest runs, so that there are at most half of [`l0_stall_files`](crate::Options::l0_stall_files) runs.
//!
//! - **Invariant:** the output lies directly above the next older run: in the lowest free level there, or in level 0 if
//!   none is free. A directory written with one style can therefore be opened with the other.
//! - Runs that share no keys become one without being rewritten.
//!
//! **Checked by** `runs_of_one_size_are_merged_and_larger_ones_stay` and `options_do_not_change_results`.
//!
//! With the defaults, write amplification is 4.7 after 1,000 equally sized flushes and 6.2 after 10,000.
//!
//! Source: RocksDB universal compaction (`compaction_picker_universal.cc`).

use super::RunningCompactions;
use super::level_sizes::bytes;
use super::picker::{PickerInput, assert_l0_order, may_move};
use super::plan::{Compaction, Inputs, Work};
use crate::base::concat_map::ConcatMap;
use crate::base::key::SeqNum;
use crate::lsm::config::events::CompactionReason;
use crate::lsm::config::options::Options;
use crate::lsm::data::table::Table;
use crate::lsm::versions::version::Version;
use std::ops::Range;
use std::sync::Arc;

/// A full merge starts when the newer runs reach this percentage of the oldest run's size.
const AMPLIFICATION_PERCENT: u64 = 200;
/// A run counts as similar if it is at most this many times larger than the newer ones.
const SIZE_RATIO_MAX: u64 = 2;

/// A sorted run.
struct SortedRun {
    level: usize,
    tables: Vec<Arc<Table>>,
    bytes: u64,
    is_busy: bool,
}

/// Returns the runs of `version`, newest first.
fn runs(version: &Version, busy: &RunningCompactions) -> Vec<SortedRun> {
    let mut runs: Vec<Inputs> = Vec::new();
    let mut oldest = SeqNum::MAX;
    for table in &version.levels()[0] {
        // Outputs from the same compaction have overlapping sequence number ranges.
        match runs.last_mut() {
            Some((_, run)) if table.info().seq_max >= oldest => run.push(Arc::clone(table)),
            _ => runs.push((0, vec![Arc::clone(table)])),
        }
        oldest = oldest.min(table.info().seq_min);
    }

    let levels = version.levels().iter().enumerate().skip(1).filter(|(_, tables)| !tables.is_empty());
    runs.extend(levels.map(|(level, tables)| (level, tables.clone())));
    let run = |(level, tables): Inputs| {
        let is_busy = tables.iter().any(|table| busy.has(table.info().file_no));
        SortedRun { level, bytes: bytes(&tables), is_busy, tables }
    };
    runs.into_iter().map(run).collect()
}

/// Returns the maximum number of runs. It is below the write stall threshold, so that stalled writers can resume.
fn runs_max(options: &Options) -> usize {
    (options.l0_stall_files / 2).max(options.l0_compaction_files).clamp(1, options.l0_stall_files - 1)
}

/// Picks adjacent runs to merge.
pub(super) fn pick(keyspace: &PickerInput<'_>, busy: &RunningCompactions) -> Option<Compaction> {
    let runs = runs(keyspace.version, busy);
    let merge_width_min = keyspace.options.l0_compaction_files.max(2);
    let runs_max = runs_max(&keyspace.options);
    if runs.len() < merge_width_min {
        return None;
    }

    let sizes: Vec<u64> = runs.iter().map(|run| run.bytes).collect();
    let is_free = |picked: &Range<usize>| !runs[picked.clone()].iter().any(|run| run.is_busy);
    let mut picked = candidates(&sizes, merge_width_min, runs_max).find(is_free)?;
    loop {
        let next = runs.get(picked.end).map(|run| run.level);
        let output_level = next.map_or(keyspace.version.levels().len() - 1, |next| next.saturating_sub(1));
        let tables = runs[picked.clone()].iter().concat_map(|run| &run.tables);
        if output_level > 0 && busy.writes(keyspace.tree.id, output_level, tables) {
            return None;
        }

        let compaction = plan_merge(keyspace, &runs[picked.clone()], output_level);
        // A move within L0 would change nothing, so extend the merge to the next run in that case.
        if compaction.work == Work::Rewrite || output_level > 0 {
            return Some(compaction);
        }

        picked.end += 1;
        if !is_free(&picked) {
            return None;
        }
    }
}

/// Returns the ranges of adjacent runs that could be merged, best first. `sizes` is ordered newest first.
fn candidates(sizes: &[u64], merge_width_min: usize, runs_max: usize) -> impl Iterator<Item = Range<usize>> {
    let (oldest, newer) = sizes.split_last().expect("there is at least one run");
    let is_amplified = newer.iter().sum::<u64>() * 100 >= oldest * AMPLIFICATION_PERCENT;
    let similar = (0..sizes.len()).filter_map(move |from| {
        let mut largest = sizes[from];
        let is_similar = |size: &&u64| {
            let is_similar = **size <= largest * SIZE_RATIO_MAX;
            largest = largest.max(**size);
            is_similar
        };
        let count = 1 + sizes[from + 1..].iter().take_while(is_similar).count();
        (count >= merge_width_min).then_some(from..from + count)
    });
    let too_many = (sizes.len() > runs_max).then(|| 0..sizes.len() - runs_max + 1);
    is_amplified.then_some(0..sizes.len()).into_iter().chain(similar).chain(too_many)
}

fn plan_merge(keyspace: &PickerInput<'_>, runs: &[SortedRun], output_level: usize) -> Compaction {
    let mut inputs: Vec<Inputs> = Vec::new();
    for run in runs {
        match inputs.last_mut().filter(|(level, _)| *level == run.level) {
            Some((_, tables)) => tables.extend(run.tables.iter().cloned()),
            None => inputs.push((run.level, run.tables.clone())),
        }
    }
    if output_level > 0
        && let Some((0, l0_tables)) = inputs.first()
    {
        assert_l0_order(keyspace.version, l0_tables);
    }
    let work = if may_move(keyspace, &inputs, output_level) { Work::Move } else { Work::Rewrite };
    keyspace.compaction(inputs, output_level, work).because(CompactionReason::Runs)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn best(sizes: &[u64], runs_max: usize) -> Option<Range<usize>> {
        candidates(sizes, 4, runs_max).next()
    }

    #[test]
    fn reaching_the_stall_limit_triggers_a_merge() {
        for l0_stall_files in 2..12 {
            for l0_compaction_files in 1..l0_stall_files {
                let options = Options { l0_compaction_files, l0_stall_files, ..Options::default() };
                options.validate().unwrap();
                let merge_width_min = l0_compaction_files.max(2);
                let runs_max = runs_max(&options);
                let sizes: Vec<u64> = (0..l0_stall_files as u32).map(|age| 3u64.pow(age)).collect();
                assert!(
                    candidates(&sizes, merge_width_min, runs_max).next().is_some(),
                    "{l0_compaction_files}, {l0_stall_files}"
                );
            }
        }
    }

    #[test]
    fn runs_of_one_size_are_merged_and_larger_ones_stay() {
        assert_eq!(best(&[10, 10, 10, 10, 1000], 12), Some(0..4));
        assert_eq!(best(&[10, 40, 41, 39, 40, 1000], 12), Some(1..5));
        assert_eq!(best(&[10, 10, 15, 31, 1000], 12), None);
    }

    #[test]
    fn high_space_amplification_merges_all_runs() {
        assert_eq!(best(&[10, 150, 40, 100], 12), Some(0..4));
        assert_eq!(best(&[10, 150, 39, 100], 12), None);
    }

    #[test]
    fn excess_runs_are_merged_newest_first() {
        assert_eq!((best(&[1, 10, 100, 1000], 4), best(&[1, 10, 100, 1000], 3)), (None, Some(0..2)));
    }

    #[test]
    fn write_amplification_is_bounded() {
        // Simulate the picker for data without overwritten keys.
        for (flushes, amplification_max) in [(1_000, 5), (10_000, 7)] {
            let mut runs: Vec<u64> = Vec::new();
            let mut written: u64 = 0;
            for _ in 0..flushes {
                runs.insert(0, 1);
                while let Some(picked) = Some(&runs).filter(|runs| runs.len() >= 4).and_then(|runs| best(runs, 12)) {
                    let merged: u64 = runs.drain(picked.clone()).sum();
                    written += merged;
                    runs.insert(picked.start, merged);
                }
                assert!(runs.len() <= 12);
            }
            assert!(written < flushes * amplification_max, "rewrote {written} units for {flushes} flushes");
        }
    }
}
