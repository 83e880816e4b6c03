//! Merges adjacent small tables within a level, so that the file count scales with the data size rather than with the
//! number of flushes.
//!
//! Tables that overlap nothing move down unchanged. With ascending keys and frequent flushes, no other compaction would
//! ever join them.
//!
//! **Invariant:** no input makes up more than half of a merge, so each rewrite at least doubles the size of the table
//! that holds a given byte until it is no longer small. Each merge outputs one table, so merging terminates.
//! **Checked by** `table_count_scales_with_data_size_not_flush_count`.

use super::RunningCompactions;
use super::level_sizes::bytes;
use super::picker::{PickerInput, in_place};
use super::plan::Compaction;
use crate::lsm::config::events::CompactionReason;
use crate::lsm::config::options::Options;
use crate::lsm::core::disk_space::DiskSpace;
use crate::lsm::data::table::Table;
use crate::lsm::versions::version::Version;
use std::sync::Arc;

/// A table counts as small if it is under both this size and a quarter of [`Options::table_bytes`].
const SMALL_BYTES: u64 = 1 << 20;

/// Picks adjacent small tables that are not already being compacted.
pub(super) fn pick(keyspace: &PickerInput<'_>, busy: &RunningCompactions, room: DiskSpace) -> Option<Compaction> {
    let picked = find(keyspace.version, &keyspace.options, |level, tables| {
        // Under a small disk limit, tables are small on purpose.
        let fits = room.limit.is_none_or(|limit| bytes(tables) <= limit.file_bytes());
        if fits { in_place(keyspace, level, tables, busy) } else { None }
    })?;
    Some(picked.because(CompactionReason::Small))
}

/// Calls `try_pick` with the level and tables for each worthwhile merge, and returns the first `Some`.
pub(super) fn find<T>(
    version: &Version,
    options: &Options,
    try_pick: impl Fn(usize, &[Arc<Table>]) -> Option<T>,
) -> Option<T> {
    let small_bytes = SMALL_BYTES.min(options.table_bytes / 4);
    let count_min = 2 * options.l0_compaction_files.max(2);
    let levels = version.levels();
    let bytes_of = |table: &Arc<Table>| table.info().file_bytes;
    (1..levels.len()).find_map(|level| {
        let has_enough_tables = |tables: &&[Arc<Table>]| tables.len() >= count_min;
        let mut pending: Vec<_> =
            levels[level].split(|table| bytes_of(table) >= small_bytes).filter(has_enough_tables).collect();
        while let Some(tables) = pending.pop() {
            let low = tables[0].info().low();
            let high = tables[tables.len() - 1].info().high();
            let below = levels.get(level + 1).map_or(0, |_| bytes(version.overlapping(level + 1, low, high)));
            let total = bytes(tables);
            let parts = match tables.iter().position(|table| 2 * bytes_of(table) > total) {
                Some(largest) => [&tables[..largest], &tables[largest + 1..]],
                // Halve the group if its single output table would be too large or overlap too much of the next level.
                None if total > options.table_bytes.saturating_mul(2)
                    || below > Compaction::grandparent_bytes_max(options) =>
                {
                    tables.split_at(tables.len() / 2).into()
                }
                None => match try_pick(level, tables) {
                    None => continue,
                    result => return result,
                },
            };
            pending.extend(parts.into_iter().filter(has_enough_tables));
        }
        None
    })
}
