//! Removes output-level tables from a compaction if none of the incoming keys falls within them.
//!
//! The picker sees only the key range of each table. A memtable flushed by a queue has tombstones at the head and new
//! entries at the tail, so its range spans the whole backlog although it changes only the two ends. Finding such gaps
//! takes I/O, which is why the job does it, outside the state lock.
//!
//! Skipped tables stay reserved until the job ends, and the job cuts its output before each of them, so that the tables
//! in the level remain disjoint.
//!
//! **Invariant:** no input has an entry or a range tombstone within a skipped table. **Checked by**
//! `compaction_skips_only_tables_that_no_write_touches`.

use super::level_sizes::bytes;
use super::plan::{Compaction, Work};
use crate::base::key::{SeqNum, Tag};
use crate::lsm::config::events::CompactionReason;
use crate::lsm::data::internal_iterator::InternalIterator;
use crate::lsm::data::table::{Table, TableInfo};
use std::sync::Arc;

/// Returns `compaction` without its untouched tables, or `None` if there are none to skip.
pub(super) fn skip(compaction: &Compaction) -> Option<Compaction> {
    let [(upper_level, upper), (lower_level, lower)] = &compaction.inputs[..] else { return None };
    let options = compaction.tree.options();
    // Manual compactions and compaction filters are expected to visit every entry in the range.
    let visits_all = compaction.reason == CompactionReason::Asked || options.compaction_filter.is_some();
    if visits_all || compaction.work != Work::Rewrite || *lower_level != compaction.output_level {
        return None;
    }

    let gaps = lower.split(|table| upper.iter().any(|upper| touches(upper, table.info())));
    // Each gap costs an extra output file, so small ones are cheaper to rewrite.
    let skipped: Vec<_> = gaps.filter(|gap| bytes(gap) >= options.table_bytes / 2).flatten().cloned().collect();
    if skipped.is_empty() {
        return None;
    }

    let is_merged = |table: &&Arc<Table>| !skipped.iter().any(|skipped| Arc::ptr_eq(skipped, table));
    let merged = lower.iter().filter(is_merged).cloned().collect();
    Some(Compaction {
        tree: Arc::clone(&compaction.tree),
        version: Arc::clone(&compaction.version),
        inputs: vec![(*upper_level, upper.clone()), (*lower_level, merged)],
        skipped,
        ..*compaction
    })
}

/// Returns true if `upper` may have an entry or a range tombstone within the key range of `lower`.
fn touches(upper: &Arc<Table>, lower: &TableInfo) -> bool {
    let info = upper.info();
    if !info.meets(lower) {
        return false;
    }

    // The in-memory metadata is usually enough, which avoids a read.
    if lower.covers(&info.smallest.0)
        || lower.covers(&info.largest.0)
        || upper.bytes_between(lower.low(), &lower.largest.0) > 0
        || upper.lost().iter().any(|lost| lost.overlaps(lower.low(), lower.high()))
        || upper.ranges().is_some_and(|ranges| ranges.newest_between(lower.low(), lower.high()) > SeqNum(0))
    {
        return true;
    }

    // Treat a read error as an overlap. The merge will reread the block and report the error if it persists.
    let mut iter = upper.iter(false);
    iter.seek(lower.low(), Tag::seek(SeqNum::MAX)).is_err() || (iter.valid() && lower.reaches(iter.key()))
}
