//! Splits a compaction into smaller steps when it does not fit in the free disk space.
//!
//! A compaction keeps its inputs until all outputs are written, and L0 may overlap the whole database. On a nearly full
//! disk, the very compaction that would free space may therefore not fit. A preparatory step runs instead, which splits
//! the upper tables at the boundaries of the tables below them:
//!
//! - A table below L0 is split within its level.
//! - The oldest tables of level 0 are split into the empty level above their output level.
//!
//! Each resulting table overlaps just one table below, so compacting it only needs that much space and it is never
//! split again. The picker selects these tables by its normal rules.
//!
//! **Invariant:** with room for its largest file, a leveled keyspace can free its garbage. **Tripped by**
//! `space_compaction_undivided`.
//!
//! **Limits:** tiered compactions are not split, nor are compactions from level 0 directly into level 1.

use super::RunningCompactions;
use super::job::MOVED_TABLES_MAX;
use super::level_sizes::bytes;
use super::picker::{self, PickerInput};
use super::plan::{Compaction, Work};
use crate::base::sort::SharedSort;
use crate::lsm::config::events::CompactionReason;
use crate::lsm::config::knobs;
use crate::lsm::config::options::CompactionStyle;
use crate::lsm::core::disk_space::DiskSpace;
use crate::lsm::data::table::Table;
use crate::lsm::versions::version::overlapping;
use aidb_env::hooks;
use aidb_env::planted;
use std::sync::Arc;

/// Returns `compaction`, or its first step if it may write more than `room` allows. Returns `None` if it has to wait
/// for running ones.
pub(in crate::lsm) fn fit(compaction: Compaction, busy: &RunningCompactions, room: DiskSpace) -> Option<Compaction> {
    planted!("space_compaction_undivided" => return Some(compaction));
    if compaction.work != Work::Rewrite {
        return Some(compaction);
    }

    let room_bytes = room.compaction_bytes;
    let needed = compaction.input_bytes();
    if compaction.reason == CompactionReason::Small
        && !compaction.is_sliced
        && would_undo_split(&compaction, room_bytes)
    {
        return None;
    }
    if room.limit.is_some() && !has_room_for_blobs(&compaction, busy, room_bytes) {
        return None;
    }
    let total_bytes = needed.saturating_add(busy.input_bytes().unwrap_or(0));
    if !knobs::COMPACTION_BYTES_MAX.record(total_bytes > room_bytes) {
        return Some(compaction);
    }

    let keyspace = PickerInput::new(&compaction.tree, &compaction.version);
    if keyspace.options.is_cold(compaction.output_level, compaction.version.levels().len()) {
        // Cold outputs go to another disk, so they need no space on this one.
        return Some(compaction);
    }
    if busy.input_bytes().is_some() {
        return None;
    }
    if compaction.is_sliced {
        return Some(compaction);
    }

    if room.limit.is_some()
        && let Some(step) = step_into_upper_level(&keyspace, &compaction, busy, room_bytes)
    {
        return fit(step.because(compaction.reason), busy, room);
    }

    // If there is no smaller step, run it anyway. The outputs may fit once the garbage is dropped.
    let step =
        first_step(&keyspace, &compaction, busy, room_bytes).map(|step| step.rewriting().because(compaction.reason));
    if step.is_some() {
        hooks::reached("lsm.compaction_divided");
    }
    Some(step.unwrap_or(compaction))
}

/// Returns false if `compaction` and the running ones could together relocate more blob values than there is room for.
/// A compaction that runs alone limits itself.
fn has_room_for_blobs(compaction: &Compaction, busy: &RunningCompactions, room_bytes: u64) -> bool {
    let Some(running_bytes) = busy.input_bytes() else { return true };
    let (_, live_blob_bytes, _) = compaction.version.values().sizes();
    let input_bytes = running_bytes + compaction.input_bytes();
    let table_bytes = compaction.tree.options().table_bytes.saturating_mul(busy.count() as u64 + 1);
    let moved_bytes = input_bytes.saturating_add(table_bytes).saturating_mul(MOVED_TABLES_MAX);
    input_bytes + moved_bytes.min(live_blob_bytes) <= room_bytes
}

/// Returns true if merging these small tables would produce one that must be split again.
fn would_undo_split(merge: &Compaction, room_bytes: u64) -> bool {
    let tables = &merge.inputs[0].1;
    let below = overlapping(merge.tables_below(), tables[0].info().low(), tables[tables.len() - 1].info().high());
    below.len() > 1 && bytes(tables) + bytes(below) > room_bytes
}

/// Shrinks a compaction from level 0 into a level above the last one. It takes as many of the oldest tables as fit, or
/// else pushes a table out of the output level first.
///
/// Under a disk limit, room is short permanently. Splitting level 0 into yet another level each time would soon reach
/// level 1, where compactions cannot be split.
fn step_into_upper_level(
    keyspace: &PickerInput<'_>,
    compaction: &Compaction,
    busy: &RunningCompactions,
    room_bytes: u64,
) -> Option<Compaction> {
    let [(0, upper), (level, lower)] = &compaction.inputs[..] else { return None };
    if keyspace.options.compaction_style == CompactionStyle::Tiered || level + 1 == keyspace.version.levels().len() {
        return None;
    }

    let oldest = oldest_within(upper, room_bytes.saturating_sub(bytes(lower)));
    let smaller = picker::build(keyspace, 0, oldest, busy)?;
    if smaller.input_bytes() <= room_bytes { Some(smaller) } else { picker::pick_min_overlap(keyspace, *level, busy) }
}

fn first_step(
    keyspace: &PickerInput<'_>,
    compaction: &Compaction,
    busy: &RunningCompactions,
    room_bytes: u64,
) -> Option<Compaction> {
    let (level, upper) = &compaction.inputs[0];
    if keyspace.options.compaction_style == CompactionStyle::Tiered || *level == compaction.output_level {
        return None;
    }

    let overlaps_several = |compaction: &Compaction| compaction.inputs.get(1).is_some_and(|(_, lower)| lower.len() > 1);
    if *level > 0 {
        let split = picker::in_place(keyspace, *level, upper, busy)?;
        return overlaps_several(compaction).then_some(Compaction { splits: true, ..split });
    }

    let oldest = oldest_within(upper, room_bytes);
    let smaller = picker::build(keyspace, 0, oldest.clone(), busy)?;
    if smaller.input_bytes() <= room_bytes || !overlaps_several(&smaller) || smaller.output_level == 1 {
        return Some(smaller);
    }

    // This is safe because the levels between L0 and its output level are empty and no other compaction is running.
    Some(Compaction { splits: true, ..keyspace.compaction(vec![(0, oldest)], smaller.output_level - 1, Work::Rewrite) })
}

/// Returns the oldest tables that together fit in `room_bytes`. Always returns at least one.
fn oldest_within(tables: &[Arc<Table>], room_bytes: u64) -> Vec<Arc<Table>> {
    let mut oldest = tables.to_vec();
    oldest.order_by_key(|table| table.info().seq_max);
    while oldest.len() > 1 && bytes(&oldest) > room_bytes {
        oldest.pop();
    }
    oldest
}
