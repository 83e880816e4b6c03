//! [`ListedWalk`]: presents names from the index as if they were a database's only records, in position order.

use crate::command::db::damaged;
use crate::command::model::format::{Kind, put_record_key};
use crate::command::store::{Store, Walk};
use aidb_engine::base::Result;
use aidb_engine::base::sort::SharedSort;
use aidb_engine::lsm::Value;
use std::ops::Range;
use std::sync::Arc;

/// Stands in for a record that does not have to be read: an empty string without an expiry.
const PLACEHOLDER: &[u8] = &[Kind::String as u8, 0];
/// A list that is larger than this frees its memory when it is cleared.
const KEPT_BYTES_MAX: usize = 16 << 10;

/// A list of records' store keys in one buffer.
#[derive(Debug, Default)]
pub(in crate::command::db) struct RecordKeys {
    buffer: Vec<u8>,
    /// Each key's position, and its place in the buffer.
    entries: Vec<(u64, Range<usize>)>,
}

impl RecordKeys {
    pub(in crate::command::db) fn push(&mut self, epoch: u32, position: u64, name: &[u8]) {
        let start = self.buffer.len();
        put_record_key(&mut self.buffer, epoch, position, name);
        self.entries.push((position, start..self.buffer.len()));
    }

    pub(in crate::command::db) fn clear(&mut self) {
        if self.bytes() > KEPT_BYTES_MAX {
            *self = RecordKeys::default();
        }
        self.buffer.clear();
        self.entries.clear();
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns the memory in use, without spare capacity.
    pub(super) fn bytes(&self) -> usize {
        self.buffer.len() + size_of_val(&self.entries[..])
    }

    /// Iterates over the positions and store keys.
    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, &[u8])> {
        self.entries.iter().map(|(position, place)| (*position, &self.buffer[place.clone()]))
    }
}

/// Iterates over a list of records.
pub(super) struct ListedWalk {
    keys: RecordKeys,
    at: usize,
    /// The snapshot that the names came from, if their records are needed.
    snapshot: Option<Arc<dyn Store>>,
    record: Option<Value>,
}

impl ListedWalk {
    /// Sorts `keys`, which must be in name order.
    pub(super) fn begin(mut keys: RecordKeys, snapshot: Option<Arc<dyn Store>>) -> Result<ListedWalk> {
        keys.entries.order_by_key(|(position, place)| (*position, place.start));
        let mut walk = ListedWalk { keys, at: 0, snapshot, record: None };
        walk.read_record()?;
        Ok(walk)
    }

    fn read_record(&mut self) -> Result<()> {
        if let (Some(snapshot), Some(raw)) = (&self.snapshot, self.key()) {
            let missing = || damaged("the name index lists a missing key; turn name-index off and on");
            self.record = Some(snapshot.get(raw)?.ok_or_else(missing)?);
        }
        Ok(())
    }
}

impl Walk for ListedWalk {
    fn key(&self) -> Option<&[u8]> {
        self.keys.entries.get(self.at).map(|(_, place)| &self.keys.buffer[place.clone()])
    }

    fn value(&self) -> Result<&[u8]> {
        Ok(self.record.as_deref().unwrap_or(PLACEHOLDER))
    }

    fn next(&mut self) -> Result<()> {
        self.at += 1;
        self.read_record()
    }

    fn seek(&mut self, key: &[u8]) -> Result<()> {
        self.at = self.keys.entries.partition_point(|(_, place)| self.keys.buffer[place.clone()] < *key);
        self.read_record()
    }
}
