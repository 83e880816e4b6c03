//! [`Hidden`]: estimates how many bytes in older tables are hidden by newer entries. Compacting the two together frees these bytes.
//!
//! The number of deletes does not show this: a few deletes may hide more than a thousand small values. The thread that writes a table
//! counts key by key and stores the sum. For an immutable memtable the sum is computed from its keys.
//!
//! The estimate uses filters and indexes only, so it reads nothing. A block over [`LARGE_BYTES`] counts as one value. In other blocks a key
//! counts as an average entry. Only some of many keys are looked up.

use super::delete_only::by_age;
use crate::base::key::ValueKind;
use crate::env::Env;
use crate::lsm::data::memtable::AnyMemtable;
use crate::lsm::data::ranges::Edge;
use crate::lsm::data::table::Table;
use crate::lsm::versions::version::{Version, overlapping};
use std::sync::Arc;

/// A longer block mostly consists of one large value.
const LARGE_BYTES: u64 = 64 << 10;
/// Number of keys in each sampling step. The first 1,024 keys are all looked up, then every second one of 1,024, then every third.
const KEYS_EACH: u64 = 1024;

/// A sum over the keys noted so far.
pub(in crate::lsm) struct Hidden<'v, E: Env> {
    /// Older tables: runs and levels, the newest first.
    older: Vec<(usize, &'v [Arc<Table<E>>])>,
    seen: u64,
    bytes: u64,
    /// The large block counted last: its table and offset.
    last: Option<(u64, u64)>,
}

impl<'v, E: Env> Hidden<'v, E> {
    /// Starts a sum with the tables of `version` from `level` on as the older ones.
    pub(in crate::lsm) fn under(version: &'v Version<E>, level: usize) -> Hidden<'v, E> {
        let older = by_age(version).into_iter().filter(|(of, _)| *of >= level).collect();
        Hidden { older, seen: 0, bytes: 0, last: None }
    }

    /// Adds the bytes that an entry of `key` hides.
    pub(in crate::lsm) fn note(&mut self, key: &[u8]) {
        self.seen += 1;
        let each = self.seen / KEYS_EACH + 1;
        if self.older.is_empty() || !self.seen.is_multiple_of(each) {
            return;
        }
        for at in 0..self.older.len() {
            for table in overlapping(self.older[at].1, key, Edge::Through(key)) {
                self.bytes += each * self.bytes_in(table, key);
            }
        }
    }

    fn bytes_in(&mut self, table: &Table<E>, key: &[u8]) -> u64 {
        let Some(block) = table.block_of(key) else { return 0 };
        let info = table.info();
        if block.bytes < LARGE_BYTES {
            return info.bytes_with_values() / info.entries.max(1);
        }
        let position = Some((info.file_no, block.offset));
        if std::mem::replace(&mut self.last, position) == position { 0 } else { block.bytes }
    }

    /// Returns the sum and resets it.
    pub(in crate::lsm) fn take(&mut self) -> u64 {
        (self.seen, self.last) = (0, None);
        std::mem::take(&mut self.bytes)
    }
}

/// Returns the approximate number of bytes in tables that the entries of the newer `memtable` hide.
pub(in crate::lsm) fn hidden_by<E: Env>(version: &Version<E>, memtable: &AnyMemtable) -> u64 {
    hidden_by_keys(version, memtable, |_| true)
}

/// As [`hidden_by`], for the deleted keys only. A key that is overwritten again and again would count in each memtable.
pub(in crate::lsm) fn deleted_by<E: Env>(version: &Version<E>, memtable: &AnyMemtable) -> u64 {
    hidden_by_keys(version, memtable, |kind| kind == ValueKind::Delete)
}

/// Sums up what the keys hide whose newest entry `counts`.
fn hidden_by_keys<E: Env>(version: &Version<E>, memtable: &AnyMemtable, counts: impl Fn(ValueKind) -> bool) -> u64 {
    let (mut hidden, mut iter) = (Hidden::under(version, 0), memtable.iter());
    let mut previous: Option<Vec<u8>> = None;
    let mut moved = iter.seek_to_first();
    while moved.is_ok() && iter.valid() {
        if previous.as_deref() != Some(iter.key()) {
            iter.key().clone_into(previous.get_or_insert_default());
            if counts(iter.tag().kind()) {
                hidden.note(iter.key());
            }
        }
        moved = iter.next();
    }
    hidden.take()
}

/// Returns the share of a table's tombstones in the bytes that it hides.
pub(super) fn deleted_by_table<E: Env>(table: &Table<E>) -> u64 {
    let info = table.info();
    (table.hidden_bytes() / info.entries.max(1)).saturating_mul(info.tombstones)
}
