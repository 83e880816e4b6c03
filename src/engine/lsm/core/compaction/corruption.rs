//! Resumes compaction in a keyspace once its corrupt data has been deleted.
//!
//! A compaction that hits a corrupt table stops all compactions in its keyspace, and writes fail once L0 is full. The
//! index still bounds the keys in a corrupt block, so a range delete over these bounds proves that nobody needs it:
//!
//! 1. The range delete is accepted and flushed even if writes have already stopped.
//! 2. Compactions resume when it is in a table and every reader sees it.
//! 3. They drop the corrupt table unread, or step over the block with [`SkipDeleted`].
//!
//! **Invariant:** a block is skipped only if range tombstones in tables hide every key that it could hold from every
//! reader. **Checked by** `corrupt_block_stays_while_a_reader_may_need_it`.
//!
//! **Limits:** point deletes do not help, because the exact keys in the block are unknown.

use super::plan::Compaction;
use crate::base::concat_map::ConcatMap;
use crate::base::key::{SeqNum, Tag, ValueKind};
use crate::base::{Error, ErrorKind, Result};
use crate::env::{Env, EnvCondvar};
use crate::lsm::core::state::{Core, State};
use crate::lsm::data::batch::WriteBatch;
use crate::lsm::data::internal_iterator::InternalIterator;
use crate::lsm::data::memtable::AnyMemtable;
use crate::lsm::data::ranges::ends_after;
use crate::lsm::data::table::Table;
use crate::lsm::versions::tree::TreeState;
use crate::lsm::versions::version::{LevelIterator, Version};
use std::sync::Arc;

/// Inclusive bounds on the entries lost to corruption.
pub(in crate::lsm) struct CorruptRange {
    first: Vec<u8>,
    last: Vec<u8>,
    seq_max: SeqNum,
}

impl CorruptRange {
    /// Locates `error` in the inputs of `compaction`. May read an index partition.
    pub(super) fn of<E: Env>(compaction: &Compaction<E>, error: &Error) -> Option<CorruptRange> {
        compaction.inputs().find_map(|(_, table)| CorruptRange::in_table(table, error))
    }

    fn in_table<E: Env>(table: &Table<E>, error: &Error) -> Option<CorruptRange> {
        let ErrorKind::Corruption { file, offset } = error.kind() else { return None };
        if file != table.path() {
            return None;
        }
        let (first, last) = table.key_bounds_at(*offset);
        Some(CorruptRange { first, last, seq_max: table.info().seq_max })
    }

    /// Returns true if the range tombstones in `version` and `memtables` hide the whole range from a reader at `seq`.
    fn is_deleted<E: Env>(&self, version: &Version<E>, memtables: &[&AnyMemtable], seq: SeqNum) -> bool {
        let in_tables = version.tables().filter_map(|(_, table)| table.ranges().cloned());
        let sets: Vec<_> = in_tables.chain(memtables.iter().concat_map(|memtable| memtable.ranges())).collect();

        let mut from = self.first.as_slice();
        while let Some(end) = sets.iter().find_map(|set| set.covered_until(from, self.seq_max, seq)) {
            if ends_after(end, &self.last) {
                return true;
            }
            from = end;
        }
        false
    }
}

/// Where the range deletes covering a keyspace's corrupt data currently are.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::lsm) enum DeleteProgress {
    InActiveMemtable,
    Flushing,
    Flushed,
}

impl<E: Env> State<E> {
    /// Returns the progress of deleting the corrupt data in `keyspace`, or `None` if there is none or range deletes do
    /// not cover it.
    pub(in crate::lsm) fn corruption_delete(&self, keyspace: u32) -> Option<DeleteProgress> {
        let range = self.compactions.corrupt.get(&keyspace)?;
        let TreeState { version, memtable, immutables, .. } = self.trees.get(&keyspace)?;
        let memtables: Vec<_> = immutables.iter().map(|full| &full.memtable).chain([&memtable.entries]).collect();

        let stages = [
            (DeleteProgress::Flushed, 0),
            (DeleteProgress::Flushing, immutables.len()),
            (DeleteProgress::InActiveMemtable, memtables.len()),
        ];
        let reached =
            stages.into_iter().find(|(_, count)| range.is_deleted(version, &memtables[..*count], SeqNum::MAX));
        reached.map(|(stage, _)| stage)
    }

    /// Returns true if a range delete in `batch` overlaps corrupt data that has not been deleted yet.
    pub(in crate::lsm) fn deletes_corruption(&self, batch: &WriteBatch) -> bool {
        batch.iter().filter(|operation| operation.kind == ValueKind::RangeDelete).any(|delete| {
            let overlaps =
                |range: &CorruptRange| delete.key <= &range.last[..] && ends_after(delete.value, &range.first);
            self.compactions.corrupt.get(&delete.keyspace).is_some_and(overlaps)
                && self.corruption_delete(delete.keyspace).is_none()
        })
    }
}

impl<E: Env> Core<E> {
    /// Resumes compaction in keyspaces whose corrupt data is no longer visible to any reader.
    pub(in crate::lsm) fn forget_deleted_corruption(&self, state: &mut State<E>) {
        let State { trees, compactions, .. } = state;
        compactions.corrupt.retain(|keyspace, range| {
            let Some(tree_state) = trees.get_mut(keyspace) else { return false };
            if range.is_deleted(&tree_state.version, &[], self.oldest_reader().seq) {
                tree_state.damage = None;
                self.work.notify_all();
            }
            tree_state.damage.is_some()
        });
    }
}

/// Iterates over a sorted run. Moving forward, it steps over corrupt blocks whose keys are all deleted.
pub(super) struct SkipDeleted<E: Env> {
    iter: LevelIterator<E>,
    tables: Vec<Arc<Table<E>>>,
    version: Arc<Version<E>>,
    /// The sequence number of the oldest reader.
    oldest: SeqNum,
}

impl<E: Env> SkipDeleted<E> {
    pub(super) fn new(tables: &[Arc<Table<E>>], version: &Arc<Version<E>>, oldest: SeqNum) -> SkipDeleted<E> {
        let iter = LevelIterator::new(tables.to_vec(), false);
        SkipDeleted { iter, tables: tables.to_vec(), version: Arc::clone(version), oldest }
    }

    #[cold]
    fn step_over(&mut self, mut error: Error) -> Result<()> {
        let mut target = Vec::new();
        loop {
            let range = self.tables.iter().find_map(|table| CorruptRange::in_table(table, &error));
            match range {
                Some(range) if range.last >= target && range.is_deleted(&self.version, &[], self.oldest) => {
                    target = [&range.last[..], &[0]].concat();
                }
                _ => return Err(error),
            }

            // An iterator that has failed cannot be used again.
            self.iter = LevelIterator::new(self.tables.clone(), false);
            match self.iter.seek(&target, Tag::seek(SeqNum::MAX)) {
                Ok(()) => return Ok(()),
                Err(next) => error = next,
            }
        }
    }
}

impl<E: Env> InternalIterator for SkipDeleted<E> {
    fn valid(&self) -> bool {
        self.iter.valid()
    }

    fn seek_to_first(&mut self) -> Result<()> {
        self.iter.seek_to_first().or_else(|error| self.step_over(error))
    }

    fn seek_to_last(&mut self) -> Result<()> {
        self.iter.seek_to_last()
    }

    fn seek(&mut self, key: &[u8], tag: Tag) -> Result<()> {
        self.iter.seek(key, tag).or_else(|error| self.step_over(error))
    }

    fn seek_for_prev(&mut self, key: &[u8], tag: Tag) -> Result<()> {
        self.iter.seek_for_prev(key, tag)
    }

    fn next(&mut self) -> Result<()> {
        self.iter.next().or_else(|error| self.step_over(error))
    }

    fn prev(&mut self) -> Result<()> {
        self.iter.prev()
    }

    fn key(&self) -> &[u8] {
        self.iter.key()
    }

    fn tag(&self) -> Tag {
        self.iter.tag()
    }

    fn value(&self) -> &[u8] {
        self.iter.value()
    }
}
