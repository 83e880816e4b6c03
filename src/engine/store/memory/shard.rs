//! [`Shard`]: the store entries protected by one lock. Records are kept in a hash table, and everything else in a tree.

use super::super::garbage::Garbage;
use super::super::records::{Entry, RecordCursor, RecordTable};
use super::super::tree::{Cursor, Tree};
use super::undo::UndoLogs;
use crate::base::hash::scatter;
use crate::base::key::ValueKind;
use crate::lsm::Value;
use crate::lsm::batch::format::Operation;
use crate::store::key_layout::Zone;

/// The entries protected by one lock. The alignment avoids false sharing between shard locks.
#[repr(align(64))]
pub(super) struct Shard {
    pub(super) records: RecordTable,
    pub(super) others: Tree,
    pub(super) undo: UndoLogs,
}

#[inline]
fn is_record(key: &[u8]) -> bool {
    key.first() == Some(&(Zone::Record as u8))
}

pub(super) fn end_of<'a>(range_delete: &Operation<'a>) -> Option<&'a [u8]> {
    Some(range_delete.value).filter(|end| !end.is_empty())
}

impl Shard {
    pub(super) fn new(seed: u64) -> Shard {
        Shard { records: RecordTable::new(seed), others: Tree::default(), undo: UndoLogs::default() }
    }

    /// Returns a cheap copy-on-write snapshot.
    pub(super) fn frozen(&self) -> Shard {
        Shard { records: self.records.clone(), others: self.others.clone(), undo: UndoLogs::default() }
    }

    /// Like [`frozen`](Self::frozen), but excludes uncommitted changes.
    pub(super) fn committed(&self) -> Shard {
        let mut frozen = self.frozen();
        self.undo.revert_all(&mut frozen.others);
        frozen
    }

    #[inline]
    pub(super) fn held_bytes(&self) -> usize {
        self.records.held_bytes() + self.others.held_bytes()
    }

    /// Returns the size of the parts that `operation` may change. Measuring the tree would cost a record a cache miss.
    #[inline]
    pub(super) fn affected_bytes(&self, operation: &Operation<'_>) -> usize {
        let is_one_record = operation.kind != ValueKind::RangeDelete && is_record(operation.key);
        if is_one_record { self.records.held_bytes() } else { self.held_bytes() }
    }

    #[inline]
    pub(super) fn get(&self, key: &[u8]) -> Option<Value> {
        if is_record(key) { self.records.get(key).map(Entry::owned_value) } else { self.others.get(key) }
    }

    /// Reads a value, and updates its touch (access metadata for eviction).
    #[inline]
    pub(super) fn get_touched(&self, key: &[u8], touch: &dyn Fn(u32) -> u32) -> Option<Value> {
        if !is_record(key) {
            return self.others.get(key);
        }
        self.records.get(key).inspect(|entry| entry.update_touch(touch)).map(Entry::owned_value)
    }

    pub(super) fn touch_of(&self, key: &[u8]) -> Option<u32> {
        if is_record(key) { self.records.get(key).map(Entry::touch) } else { self.others.get(key).map(|_| 0) }
    }

    /// Applies a put, delete or range delete. `touch` is the initial access metadata for a new record.
    #[inline]
    pub(super) fn apply(&mut self, operation: &Operation<'_>, touch: u32, garbage: &mut Garbage) {
        let Operation { key, value, .. } = *operation;
        match (operation.kind, is_record(key)) {
            (ValueKind::Put, true) => self.records.insert(key, value, touch),
            (ValueKind::Put, false) => {
                self.others.insert(key, value);
            }
            (ValueKind::Delete, true) => self.records.remove(key),
            (ValueKind::Delete, false) => {
                self.others.remove(key);
            }
            (ValueKind::RangeDelete, _) => {
                self.records.remove_range(key, end_of(operation), &mut garbage.records);
                self.others.remove_range(key, end_of(operation), &mut garbage.others);
            }
            (other, _) => unreachable!("{other:?} was refused before the first write"),
        }
    }

    /// Returns the number of entries that [`pick`](Self::pick) chooses from.
    pub(super) fn len_around(&self, from: &[u8], to: &[u8]) -> usize {
        let others = if is_record(from) && is_record(to) { 0 } else { self.others.len() };
        self.records.len_around(from, to) + others
    }

    /// Returns a random entry in `from..to` with its access metadata, if there is one.
    pub(super) fn pick(&self, from: &[u8], to: &[u8], random: u64) -> Option<(Vec<u8>, u32)> {
        let record = || self.records.pick(from, to, random);
        let other = || Some((self.others.pick(from, to, random)?, 0));
        let target = (scatter(random) as usize).checked_rem(self.len_around(from, to))?;
        if target < self.records.len_around(from, to) { record().or_else(other) } else { other().or_else(record) }
    }

    /// Returns a cursor over the records, or over all other entries.
    pub(super) fn cursor(&self, over_records: bool) -> ShardCursor {
        if over_records {
            ShardCursor::Records(self.records.cursor())
        } else {
            ShardCursor::Others(self.others.cursor())
        }
    }
}

/// A cursor over either the record table or the tree in a shard snapshot.
pub(super) enum ShardCursor {
    Records(RecordCursor),
    Others(Cursor),
}

impl ShardCursor {
    #[inline]
    pub(super) fn key(&self) -> Option<&[u8]> {
        match self {
            ShardCursor::Records(cursor) => cursor.key(),
            ShardCursor::Others(cursor) => cursor.key(),
        }
    }

    #[inline]
    pub(super) fn value(&self) -> &[u8] {
        match self {
            ShardCursor::Records(cursor) => cursor.value(),
            ShardCursor::Others(cursor) => cursor.value(),
        }
    }

    #[inline]
    pub(super) fn seek(&mut self, key: &[u8]) {
        match self {
            ShardCursor::Records(cursor) => cursor.seek(key),
            ShardCursor::Others(cursor) => cursor.seek(key),
        }
    }

    #[inline]
    pub(super) fn seek_below(&mut self, key: &[u8]) {
        match self {
            ShardCursor::Records(cursor) => cursor.seek_below(key),
            ShardCursor::Others(cursor) => cursor.seek_below(key),
        }
    }

    #[inline]
    pub(super) fn next(&mut self) {
        match self {
            ShardCursor::Records(cursor) => cursor.next(),
            ShardCursor::Others(cursor) => cursor.next(),
        }
    }

    #[inline]
    pub(super) fn prev(&mut self) {
        match self {
            ShardCursor::Records(cursor) => cursor.prev(),
            ShardCursor::Others(cursor) => cursor.prev(),
        }
    }
}
