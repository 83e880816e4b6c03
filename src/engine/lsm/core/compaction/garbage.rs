//! Bounds a keyspace's space amplification, even under constant load. Like the [`picker`], this is a pure function that
//! runs under the state lock.
//!
//! Garbage is data that no reader can see: [shadowed](super::shadowed_bytes) or expired values in tables, and
//! unreferenced values in blob files. While it exceeds the limit, this picks the compaction that frees the most per
//! byte read.
//!
//! **Bound.** Garbage is limited to a quarter of a keyspace's files or four memtables' worth, and less as [free
//! space](crate::lsm::core::disk_space) runs out. Values visible to a snapshot do not count, and with tiered compaction
//! only blob files do. **Tripped by** `space_garbage_unbounded`.
//!
//! The process terminates, because each compaction moves shadowing entries one level down or removes references to a
//! file.
//!
//! Sources: RocksDB's compensated sizes; Pebble's table statistics.

use super::RunningCompactions;
use super::picker::{self, PickerInput};
use super::plan::Compaction;
use crate::base::sort::SharedSort;
use crate::lsm::config::events::CompactionReason;
use crate::lsm::config::knobs;
use crate::lsm::config::options::{CompactionStyle, Options};
use crate::lsm::core::disk_space::DiskSpace;
use crate::lsm::data::table::Table;
use crate::lsm::data::ttl::ReadPoint;
use crate::lsm::data::values::GcThreshold;
use crate::lsm::versions::version::Version;
use aidb_env::planted;
use std::sync::Arc;

/// Maximum garbage, as a percentage of the keyspace's size.
const PERCENT_MAX: u64 = 25;
/// Garbage allowed in a small keyspace, in memtables. With less, every flush would trigger a full rewrite.
const MEMTABLES_ALLOWED: u64 = 4;

/// Estimates the garbage in `version`. `oldest` is the oldest reader's read point.
pub(in crate::lsm) fn bytes(version: &Version, oldest: ReadPoint) -> u64 {
    let in_tables = version.tables().map(|(_, table)| freed_by(table, oldest)).fold(0, u64::saturating_add);
    // Cap the total, because a table's estimate is not updated when the tables it shadows are dropped.
    in_tables.saturating_add(version.values().sizes().2).min(version.stored_bytes())
}

/// Returns true if `version` has too little garbage to trigger a compaction, ignoring TTL expiry.
pub(super) fn is_negligible(version: &Version) -> bool {
    let hidden = version.tables().map(|(_, table)| table.hidden_bytes());
    !knobs::GARBAGE_BYTES_MIN.is_exceeded(hidden.fold(version.values().sizes().2, u64::saturating_add))
}

/// Returns the bytes freed by compacting `table` down to the last level.
pub(super) fn freed_by(table: &Table, oldest: ReadPoint) -> u64 {
    let info = table.info();
    if info.seq_max > oldest.seq {
        return 0;
    }
    let expired = table.expiries().map_or(0, |expiries| expiries.expired(oldest.time));
    let expired_bytes = if expired == 0 { 0 } else { info.bytes_with_values() / info.entries * expired };
    table.hidden_bytes().saturating_add(expired_bytes)
}

/// Returns the garbage limit for a keyspace of `stored_bytes`.
pub(in crate::lsm) fn bytes_max(stored_bytes: u64, options: &Options, room: DiskSpace) -> u64 {
    let default_limit = (stored_bytes / 100 * PERCENT_MAX).max(MEMTABLES_ALLOWED * options.memtable_bytes as u64);
    default_limit.min(room.garbage_bytes_max(stored_bytes)).max(knobs::GARBAGE_BYTES_MIN.get())
}

/// Picks the most profitable compaction if the keyspace is over its garbage limit.
pub(super) fn pick(
    keyspace: &PickerInput<'_>,
    busy: &RunningCompactions,
    oldest: ReadPoint,
    room: DiskSpace,
) -> Option<Compaction> {
    planted!("space_garbage_unbounded" => return None);
    let is_leveled = keyspace.options.compaction_style == CompactionStyle::Leveled;
    let garbage_bytes = if is_leveled { bytes(keyspace.version, oldest) } else { keyspace.version.values().sizes().2 };
    let stored_bytes = keyspace.version.stored_bytes();
    if garbage_bytes <= bytes_max(stored_bytes, &keyspace.options, room) {
        return None;
    }

    let percent = garbage_bytes * 100 / stored_bytes;
    let mut candidates = Vec::from_iter(blob_candidate(keyspace, busy, percent));
    if is_leveled {
        candidates.extend(l0_candidate(keyspace, busy, oldest));
        candidates.extend(level_candidate(keyspace, busy, oldest, percent));
    }
    let (_, best) = candidates.into_iter().max_by(|a, b| a.0.total_cmp(&b.0))?;
    Some(best.rewriting().because(CompactionReason::Dirty))
}

/// A compaction and its score, in bytes freed per byte read.
type Candidate = (f64, Compaction);

fn l0_candidate(keyspace: &PickerInput<'_>, busy: &RunningCompactions, oldest: ReadPoint) -> Option<Candidate> {
    let freed = |compaction: &Compaction| {
        let l0_inputs = compaction.inputs().filter(|(level, _)| *level == 0);
        l0_inputs.map(|(_, table)| freed_by(table, oldest) as f64).sum::<f64>()
    };
    let compaction = picker::pick_l0_part(keyspace, busy, |compaction| freed(compaction) > 0.0)?;
    Some((freed(&compaction) / compaction.input_bytes() as f64, compaction))
}

/// Picks the most profitable table below L0. `percent` is the keyspace's garbage percentage.
fn level_candidate(
    keyspace: &PickerInput<'_>,
    busy: &RunningCompactions,
    oldest: ReadPoint,
    percent: u64,
) -> Option<Candidate> {
    let last = keyspace.version.levels().len() - 1;
    let mut ranked: Vec<(f64, usize, &Arc<Table>)> = Vec::new();
    for (level, table) in keyspace.version.tables().filter(|(level, _)| *level > 0) {
        let freed_bytes = freed_by(table, oldest);
        // Short-lived snapshots leave a little garbage in many tables. Do not rewrite those just because the tables
        // with most of the garbage are busy.
        let freed_bytes_min = if level == last { table.info().file_bytes * percent.min(PERCENT_MAX) / 200 } else { 0 };
        if freed_bytes > freed_bytes_min {
            let below = if level == last { 0 } else { keyspace.bytes_below(level, table) };
            ranked.push((freed_bytes as f64 / (table.info().file_bytes + below) as f64, level, table));
        }
    }

    ranked.order_by(|a, b| b.0.total_cmp(&a.0));
    ranked.into_iter().find_map(|(gain, level, table)| Some((gain, picker::push_down(keyspace, level, table, busy)?)))
}

/// Selects the blob files that are at least as wasteful as a keyspace with `percent` garbage.
pub(super) fn blob_threshold(percent: u64) -> GcThreshold {
    GcThreshold::Above { percent: percent.saturating_sub(1).min(PERCENT_MAX), before: u64::MAX }
}

/// Picks a table that refers to the blob file with the most garbage. `percent` is the keyspace's garbage percentage.
pub(super) fn blob_candidate(keyspace: &PickerInput<'_>, busy: &RunningCompactions, percent: u64) -> Option<Candidate> {
    let urgency = blob_threshold(percent);
    let worst = *keyspace.version.collectable_blobs(urgency).first()?;
    let compaction = picker::pick_for_blob_garbage(keyspace, busy, urgency)?;

    // The blob file is only deleted once every table that refers to it has been rewritten.
    let referring =
        keyspace.version.tables().map(|(_, table)| table.info()).filter(|info| info.refers_to(worst.file_no));
    let read_bytes = worst.live_bytes + referring.map(|info| info.file_bytes).sum::<u64>();
    Some((worst.garbage_bytes as f64 / read_bytes as f64, compaction))
}
