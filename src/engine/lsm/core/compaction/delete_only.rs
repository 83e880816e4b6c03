//! Finds tables that can be dropped unread, because no reader sees any of their entries.
//!
//! - *Expired:* every entry is a tombstone that all readers see, or a value that has expired for all of them. No older
//!   version of a key lies below, so the table hides nothing either.
//! - *Covered:* range tombstones above, which all readers see, cover all keys of the table and are newer than all its
//!   entries. They also cover everything that the table's own tombstones hide. The range tombstones stay until nothing
//!   lies below them. They must be in tables themselves: a range tombstone that is only in the log may be lost with it,
//!   and the deleted data must then still exist.
//!
//! Sources: RocksDB `DeleteFilesInRange` and FIFO with a time to live; Pebble "delete-only compactions".

use super::RunningCompactions;
use super::picker::{PickerInput, in_place};
use super::plan::{Compaction, Work};
use crate::base::concat_map::ConcatMap;
use crate::lsm::config::events::CompactionReason;
use crate::lsm::config::knobs;
use crate::lsm::data::ranges::Edge;
use crate::lsm::data::table::Table;
use crate::lsm::data::ttl::ReadPoint;
use crate::lsm::versions::version::{Version, overlapping};
use aidb_env::planted;
use std::sync::Arc;

/// A table is rewritten once this percentage of it is range-deleted.
const REWRITE_PERCENT: u64 = 50;
/// Tables with this percentage deleted are rewritten first, because on a full disk they make room for the others.
const PRIORITY_PERCENT: u64 = 95;

/// Picks tables to drop, all from the same level. `oldest` is the oldest reader's read point.
pub(super) fn pick(keyspace: &PickerInput<'_>, busy: &RunningCompactions, oldest: ReadPoint) -> Option<Compaction> {
    let is_free = |table: &Arc<Table>| !busy.has(table.info().file_no);
    let expired_tables = |level: &usize| {
        let tables = keyspace.version.levels()[*level].iter();
        let expired_tables = tables.filter(|table| is_free(table) && is_expired(keyspace, *level, table, oldest));
        expired_tables.cloned().collect::<Vec<_>>()
    };
    let expired = || (0..keyspace.version.levels().len()).map(|level| (level, expired_tables(&level)));
    let covered = || covered(keyspace, busy, oldest);
    let (level, tables) = expired().find(|(_, tables)| !tables.is_empty()).or_else(covered)?;
    Some(keyspace.compaction(vec![(level, tables)], level, Work::Drop).because(CompactionReason::Spent))
}

fn is_expired(keyspace: &PickerInput<'_>, level: usize, table: &Arc<Table>, oldest: ReadPoint) -> bool {
    let Some(expiries) = table.expiries() else { return false };
    let info = table.info();
    let mut below = level + 1..keyspace.version.levels().len();
    let is_older = |other: &Arc<Table>| other.info().seq_max < info.seq_max && other.info().meets(info);

    // Operands in other tables need the expiry time of their base, so keep the table if there are merges.
    let has_expired = keyspace.tree.merged_by().is_none()
        && table.lost().is_empty()
        && expiries.last <= oldest.time
        && info.seq_max <= oldest.seq
        && expiries.count + info.tombstones == info.entries;
    planted!("expired_table_hides_nothing" => return has_expired);
    has_expired
        && below.all(|level| keyspace.version.overlapping(level, info.low(), info.high()).is_empty())
        && (level > 0 || !keyspace.version.levels()[0].iter().any(is_older))
}

/// Returns each sorted run with its level, newest first.
pub(super) fn runs_by_age(version: &Version) -> Vec<(usize, &[Arc<Table>])> {
    let runs = version.runs().iter().map(|run| (0, &run[..]));
    let below = version.levels().iter().enumerate().skip(1);
    runs.chain(below.map(|(level, tables)| (level, &tables[..]))).filter(|(_, tables)| !tables.is_empty()).collect()
}

/// Returns tables from one level that are entirely covered by range tombstones in a newer run.
fn covered(
    keyspace: &PickerInput<'_>,
    busy: &RunningCompactions,
    oldest: ReadPoint,
) -> Option<(usize, Vec<Arc<Table>>)> {
    under_ranges(keyspace, busy, |above, lower| is_covered(above, lower, busy, oldest))
}

/// Picks a table that is mostly covered by range tombstones in a newer run, to be rewritten in place without the
/// deleted entries.
pub(super) fn pick_mostly_covered(
    keyspace: &PickerInput<'_>,
    busy: &RunningCompactions,
    oldest: ReadPoint,
) -> Option<Compaction> {
    let covered =
        |percent| under_ranges(keyspace, busy, |above, lower| covered_percent(above, lower, oldest) >= percent);
    let mostly = covered(REWRITE_PERCENT)?;
    let (level, tables) = covered(PRIORITY_PERCENT).unwrap_or(mostly);
    Some(in_place(keyspace, level, tables.get(..1)?, busy)?.because(CompactionReason::Dirty))
}

/// Returns the tables from one run that overlap range tombstones in a newer run and satisfy `predicate`.
fn under_ranges(
    keyspace: &PickerInput<'_>,
    busy: &RunningCompactions,
    predicate: impl Fn(&[Arc<Table>], &Arc<Table>) -> bool,
) -> Option<(usize, Vec<Arc<Table>>)> {
    if !keyspace.version.has_ranges() {
        return None;
    }
    let is_free = |table: &&Arc<Table>| !busy.has(table.info().file_no);
    let runs_by_age = runs_by_age(keyspace.version);
    runs_by_age.iter().enumerate().find_map(|(at, (_, above))| {
        runs_by_age[at + 1..].iter().find_map(|(level, below)| {
            let mut tables: Vec<Arc<Table>> = Vec::new();
            for ranges in above.iter().filter(is_free).filter_map(|table| table.info().ranges.as_ref()) {
                let lower = overlapping(below, &ranges.begin, Edge::of_end(&ranges.end)).iter();
                let new = lower.filter(is_free).filter(|lower| predicate(above, lower));
                let last = tables.last().cloned();
                tables.extend(new.filter(|lower| last.as_ref().is_none_or(|last| !Arc::ptr_eq(last, lower))).cloned());
            }
            (!tables.is_empty()).then_some((*level, tables))
        })
    })
}

/// Returns the percentage of `table` in blocks that the range tombstones in `above` cover completely.
fn covered_percent(above: &[Arc<Table>], table: &Arc<Table>, oldest: ReadPoint) -> u64 {
    let info = table.info();
    let sets = overlapping(above, info.low(), info.high()).iter().filter_map(|upper| upper.ranges());
    let covered: u64 = sets
        .concat_map(|set| {
            let ranges = set.covered_between(info.low(), info.high(), info.seq_max, oldest.seq).enumerate();
            ranges.take_while(|(at, _)| !knobs::COVERED_RANGES_MAX.is_reached(*at))
        })
        .map(|(_, (begin, end))| table.bytes_between(begin, end))
        .sum();
    covered * 100 / info.file_bytes
}

/// Returns true if the range tombstones in the sorted run `above` cover all of `table`.
fn is_covered(above: &[Arc<Table>], table: &Arc<Table>, busy: &RunningCompactions, oldest: ReadPoint) -> bool {
    let info = table.info();
    let mut from = info.low();
    for upper in overlapping(above, info.low(), info.high()) {
        if busy.has(upper.info().file_no) {
            return false;
        }
        let Some(end) = upper.ranges().and_then(|set| set.covered_until(from, info.seq_max, oldest.seq)) else {
            continue;
        };
        if Edge::of_end(end).compare(info.high()).is_ge() {
            return true;
        }
        from = end;
    }
    false
}
