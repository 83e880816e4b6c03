//! [`TableLosses`]: the key ranges in which a keyspace has lost table entries, for a discard.
//!
//! A scan fails within such a range, but a lookup fails only for the keys that the corrupt block may have held. To
//! learn what survives, a caller therefore lists the [keys](TableLosses::keys) that still have any entry, and looks up
//! each of them.

use super::db::DB;
use crate::base::key::{SeqNum, Tag};
use crate::base::sort::SharedSort;
use crate::base::{Error, Result};
use crate::lsm::core::compaction::Surveys;
use crate::lsm::data::internal_iterator::{InternalIterator, MergingIterator};
use crate::lsm::data::ranges::{Edge, ends_after};
use crate::lsm::versions::tree::Tree;
use crate::lsm::versions::version::overlapping;
use std::sync::Arc;

/// A key range in which entries are lost.
#[derive(Clone, Debug)]
pub struct CorruptRange {
    /// The first key.
    pub begin: Vec<u8>,
    /// The exclusive end key, or empty if unbounded.
    pub end: Vec<u8>,
    /// The error that reads return there.
    pub error: Error,
}

impl CorruptRange {
    /// Returns true if `key` lies in the range.
    pub fn contains(&self, key: &[u8]) -> bool {
        self.begin.as_slice() <= key && ends_after(&self.end, key)
    }
}

/// The result of reading all tables of a keyspace.
pub struct TableLosses {
    pub(super) tree: Arc<Tree>,
    pub(super) surveys: Surveys,
    ranges: Vec<CorruptRange>,
}

impl DB {
    /// Reads all tables of the default keyspace, and flags the corrupt ones.
    #[doc(hidden)]
    pub fn table_losses(&self) -> Result<TableLosses> {
        self.table_losses_in(&self.core().tree)
    }

    pub(super) fn table_losses_in(&self, tree: &Arc<Tree>) -> Result<TableLosses> {
        let core = self.core();
        let seq = core.visible();
        let current = tree.current();
        let mut surveys = Surveys::default();
        let mut ranges = Vec::new();
        for (run, tables) in current.version.sorted_tables().iter().enumerate() {
            for table in tables.iter() {
                match table.corruption.confirm(|| table.verify_paced(&mut |_| core.check_open()), || ()) {
                    Ok(_) => continue,
                    Err(error) if error.is_corruption() => surveys.add(core, table)?,
                    Err(error) => return Err(error),
                }

                for lost in surveys.lost_in(table) {
                    for part in current.undeleted_parts(run, table, lost, seq) {
                        // A scan that stops right after a block's last key would still read the next block.
                        let begin = part.begin.strip_suffix(&[0]).unwrap_or(&part.begin).to_vec();
                        ranges.push(CorruptRange { begin, end: part.end, error: table.lost_error(lost) });
                    }
                }
            }
        }
        Ok(TableLosses { tree: Arc::clone(tree), surveys, ranges: joined(ranges) })
    }
}

impl TableLosses {
    /// Returns the ranges in order. They do not overlap, and scans succeed outside of them.
    pub fn ranges(&self) -> &[CorruptRange] {
        &self.ranges
    }

    /// Lists up to `limit` keys in `begin..end` that have a readable entry of any kind or age. An empty `end` is
    /// unbounded.
    ///
    /// # Errors
    /// An I/O error, or corruption that has appeared since the tables were read.
    pub fn keys(&self, begin: &[u8], end: &[u8], limit: usize) -> Result<Vec<Vec<u8>>> {
        let current = self.tree.current();
        let mut children: Vec<_> = current.memtables().map(|memtable| memtable.iter()).collect();
        for run in current.version.sorted_tables() {
            children.append(&mut self.surveys.cursors(overlapping(run, begin, Edge::of_end(end))));
        }

        let mut keys: Vec<Vec<u8>> = Vec::new();
        let mut iter = MergingIterator::new(children);
        iter.seek(begin, Tag::seek(SeqNum::MAX))?;
        while keys.len() < limit && iter.valid() && ends_after(end, iter.key()) {
            let is_placeholder = iter.tag().seq() == SeqNum(0);
            if !is_placeholder && keys.last().is_none_or(|last| last != iter.key()) {
                keys.push(iter.key().to_vec());
            }
            iter.next()?;
        }
        Ok(keys)
    }
}

/// Sorts `ranges`, and joins those that overlap or touch.
fn joined(mut ranges: Vec<CorruptRange>) -> Vec<CorruptRange> {
    ranges.order_by(|a, b| a.begin.cmp(&b.begin));
    let mut joined: Vec<CorruptRange> = Vec::new();
    for range in ranges {
        match joined.last_mut().filter(|last| last.contains(&range.begin) || last.end == range.begin) {
            Some(last) if Edge::of_end(&range.end).compare(Edge::of_end(&last.end)).is_gt() => last.end = range.end,
            Some(_) => {}
            None => joined.push(range),
        }
    }
    joined
}
