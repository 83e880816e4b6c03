//! [`Validation`]: detects writes to the data that a transaction has read.
//!
//! Validation has two passes. The committing thread first searches everything that may have changed, however long that
//! takes. The commit leader then checks any commits since that pass, under its lock and before appending the record. To
//! keep other writers from waiting on I/O or a memtable scan, it uses [`RecentCommits`] and only searches the data if
//! those do not go back far enough.
//!
//! **Invariant:** while a snapshot at sequence number `s` is registered, the newest entry of every key written after
//! `s` can be found with its sequence number, tombstones included. Flushes and compactions keep the newest version
//! between two readers, and drop a tombstone only if every reader sees it (`Retention`). A key has therefore changed
//! since `s` if and only if its newest entry is newer than `s`, wherever that entry lies. The transaction's snapshot
//! stays registered until the check has finished.
//!
//! - A range tombstone counts as an entry for every key that it covers, and so does a lost range.
//! - The closer a version of a key is to the active memtable, the newer it is. The first source that holds the key
//!   therefore decides.
//! - A memtable that was full at `s`, and a table whose newest entry existed at `s`, cannot hold newer data.
//! - Within a commit group, a transaction's reads are also compared with the writes of the batches before it. A failed
//!   transaction is removed from the group, and has no effect on the others.
//!
//! **Tripped by** `txn_validation_skipped`, `txn_tables_unchecked`, `txn_range_deletes_unchecked` and
//! `txn_group_unchecked`. **Checked by** `a_deletion_conflicts_even_if_its_tombstone_has_reached_the_bottom`.

use super::describe_key;
use crate::base::concat_map::ConcatMap;
use crate::base::key::{SeqNum, Tag};
use crate::base::sorted_map::SortedMap;
use crate::base::{Error, Result};
use crate::lsm::core::isolation::held_locks::HeldLocks;
use crate::lsm::core::isolation::read_set::ReadSet;
use crate::lsm::core::isolation::recent_commits::{RecentCommits, WrittenKeys};
use crate::lsm::core::state::Core;
use crate::lsm::data::batch::WriteBatch;
use crate::lsm::data::internal_iterator::{InternalIterator, MergingIterator};
use crate::lsm::data::memtable::AnyMemtable;
use crate::lsm::data::ranges::Edge;
use crate::lsm::data::table::{Table, TableInfo};
use crate::lsm::versions::tree::Tree;
use crate::lsm::versions::version::{LevelIterator, SuperVersion};
use aidb_env::hooks;
use aidb_env::planted;
use std::sync::Arc;

/// A commit precondition: nothing that the transaction read may have changed.
pub(in crate::lsm) struct Validation {
    reads: ReadSet,
    /// The reads are known to be unchanged up to this sequence number.
    since: SeqNum,
}

impl Validation {
    /// Runs the first validation pass, which checks `reads` (taken at `since`) and all locked reads against every
    /// visible commit.
    ///
    /// # Errors
    /// Returns [`Conflict`](crate::ErrorKind::Conflict), or any error from reading a table.
    pub(in crate::lsm) fn new(
        core: &Core,
        reads: ReadSet,
        since: SeqNum,
        locks: Option<&HeldLocks>,
    ) -> Result<Validation> {
        let mut check = Validation { reads, since };
        // Load this before the super-versions, so that they contain all commits up to it.
        let now = core.visible();
        check.check_not_dropped()?;
        check.run(core)?;
        for (tree, key, since) in locks.into_iter().concat_map(HeldLocks::reads) {
            planted!("txn_validation_skipped" => {
                check.reads.note(tree, key);
                continue;
            });
            tree.check_not_dropped()?;
            ChangeScan { core, tree, current: tree.current(), since }.check_key(key)?;
            check.reads.note(tree, key);
        }
        check.since = now;
        Ok(check)
    }

    /// Returns the sequence number up to which the reads are known to be unchanged.
    pub(in crate::lsm) fn since(&self) -> SeqNum {
        self.since
    }

    /// Runs the second validation pass. Only the leader calls this, so the result is final.
    pub(in crate::lsm) fn revalidate(&self, core: &Core, recent: &RecentCommits) -> Result<()> {
        core.pipeline.drain();
        self.check_not_dropped()?;
        planted!("txn_validation_skipped" => return Ok(()));
        planted!("txn_second_check_skipped" => return Ok(()));
        match recent.since(self.since) {
            Some(written) => self.check_writes(core, "txn.conflict_recent", written),
            None => {
                planted!("txn_recent_cut_unseen" => return Ok(()));
                self.run(core)
            }
        }
    }

    /// Fails if a keyspace was dropped. A drop is not a commit, so conflict detection would miss it.
    fn check_not_dropped(&self) -> Result<()> {
        for (tree, _) in self.reads.trees.values() {
            tree.check_not_dropped()?;
        }
        Ok(())
    }

    fn run(&self, core: &Core) -> Result<()> {
        planted!("txn_validation_skipped" => return Ok(()));
        if core.visible() == self.since {
            return Ok(());
        }

        for (tree, ranges) in self.reads.trees.values() {
            let scan = ChangeScan { core, tree, current: tree.current(), since: self.since };
            for (low, edge) in ranges.iter() {
                if edge == Edge::Through(low) {
                    scan.check_key(low)?;
                } else {
                    scan.check_range(low, edge)?;
                }
            }
        }
        Ok(())
    }

    /// Fails if any of `batches`, which commit earlier in the same group, writes to the read set.
    pub(in crate::lsm) fn against<'a>(&self, core: &Core, batches: impl Iterator<Item = &'a WriteBatch>) -> Result<()> {
        planted!("txn_group_unchecked" => return Ok(()));
        let operations = batches.concat_map(WriteBatch::iter);
        self.check_writes(core, "txn.conflict_group", operations.map(|operation| WrittenKeys::by(&operation)))
    }

    fn check_writes<'a>(
        &self,
        core: &Core,
        coverage_point: &'static str,
        mut written: impl Iterator<Item = WrittenKeys<'a>>,
    ) -> Result<()> {
        match written.find_map(|written| self.reads.find(written)) {
            Some((key, tree)) => {
                hooks::reached(coverage_point);
                Err(conflict(core, key, tree))
            }
            None => Ok(()),
        }
    }
}

/// Searches one keyspace for writes after `since`.
struct ChangeScan<'a> {
    core: &'a Core,
    tree: &'a Tree,
    current: Arc<SuperVersion>,
    since: SeqNum,
}

impl ChangeScan<'_> {
    fn check_key(&self, key: &[u8]) -> Result<()> {
        if self.newest(key)? > self.since {
            hooks::reached("txn.conflict_key");
            return Err(conflict(self.core, key, self.tree));
        }
        Ok(())
    }

    fn check_range(&self, low: &[u8], edge: Edge<'_>) -> Result<()> {
        planted!("txn_ranges_unchecked" => return Ok(()));
        let in_memory = self.memtables().concat_map(AnyMemtable::ranges);
        let in_tables = self.tables().filter_map(|(_, table)| table.ranges()).cloned();
        let is_deleted = in_memory.chain(in_tables).any(|ranges| ranges.newest_between(low, edge) > self.since);
        planted!("txn_range_deletes_unchecked" => let is_deleted = false);
        let mut lost = self.tables().concat_map(|(_, table)| table.lost());
        if is_deleted || lost.any(|lost| lost.seq_max > self.since && lost.overlaps(low, edge)) {
            hooks::reached("txn.conflict_range");
            return Err(conflict(self.core, low, self.tree));
        }

        let mut iter = self.newer_entries(low, edge);
        iter.seek(low, Tag::seek(SeqNum::MAX))?;
        while iter.valid() && edge.holds(iter.key()) {
            if iter.tag().seq() > self.since {
                hooks::reached("txn.conflict_range");
                return Err(conflict(self.core, iter.key(), self.tree));
            }
            iter.next()?;
        }
        Ok(())
    }

    /// Returns the sequence number at which `key` was last written or range-deleted. Only searches sources that may be
    /// newer than `since`, and returns 0 if they have nothing.
    fn newest(&self, key: &[u8]) -> Result<SeqNum> {
        let covered_at = SeqNum::MAX;
        planted!("txn_range_deletes_unchecked" => let covered_at = SeqNum(0));
        for memtable in self.memtables() {
            let entry = memtable.get(key, SeqNum::MAX).map_or(SeqNum(0), |(tag, _)| tag.seq());
            let newest = entry.max(memtable.cover(key, covered_at));
            if newest > SeqNum(0) {
                return Ok(newest);
            }
        }

        for (_, table) in self.tables().filter(|(_, table)| table.info().covers(key)) {
            let entry = table.get(key, SeqNum::MAX)?.map_or(SeqNum(0), |(tag, _)| tag.seq());
            let lost = table.lost().iter().filter(|lost| entry == SeqNum(0) && lost.may_hold(key));
            let newest = lost.map(|lost| lost.seq_max).fold(entry.max(table.cover(key, covered_at)), SeqNum::max);
            if newest > SeqNum(0) {
                return Ok(newest);
            }
        }
        Ok(SeqNum(0))
    }

    /// Returns a cursor from `low` to `edge` over the sources that may hold entries newer than `since`.
    fn newer_entries(&self, low: &[u8], edge: Edge<'_>) -> MergingIterator {
        let mut children: Vec<Box<dyn InternalIterator>> = self.memtables().map(AnyMemtable::iter).collect();
        let mut lower: SortedMap<usize, Vec<Arc<Table>>> = SortedMap::new();
        let overlaps = |info: &TableInfo| edge.holds(info.low()) && info.reaches(low);
        for (level, table) in self.tables().filter(|(_, table)| overlaps(table.info())) {
            match level {
                0 => children.push(Box::new(table.iter(true))),
                _ => lower.entry(level).or_default().push(Arc::clone(table)),
            }
        }

        for tables in lower.into_values() {
            children.push(Box::new(LevelIterator::new(tables, true)));
        }
        MergingIterator::new(children)
    }

    /// Returns the memtables that may hold entries newer than `since`, newest first.
    fn memtables(&self) -> impl Iterator<Item = &AnyMemtable> {
        let full = self.current.immutables.iter().filter(|full| full.end.seq > self.since);
        std::iter::once(&self.current.memtable).chain(full.map(|full| &full.memtable))
    }

    /// Returns the tables that hold entries newer than `since`, with their level. For any one key the newest table
    /// comes first.
    fn tables(&self) -> impl Iterator<Item = (usize, &Arc<Table>)> {
        let since = self.since;
        planted!("txn_tables_unchecked" => let since = SeqNum::MAX);
        self.current.version.tables().filter(move |(_, table)| table.info().seq_max > since)
    }
}

/// Counts a conflict, and returns its error.
fn conflict(core: &Core, key: &[u8], tree: &Tree) -> Error {
    core.counters.transaction_conflicts.add(1);
    Error::conflict(format_args!("{} was read by this transaction and modified by another", describe_key(key, tree)))
}
