//! Reads index entries together with their rows, as bytes, from each kind of handle.
//!
//! An entry without a row is skipped. One can remain after an untyped delete.
//!
//! Rows are scattered over the map's blocks, so while reads wait for the device, a scan looks ahead in the index and
//! starts the reads of its next rows early.

use super::entries::{IndexSchema, IndexSet, raw_key};
use super::map::Indexed;
use crate::base::Result;
use crate::lsm::cache::BlockCache;
use crate::lsm::db_iter::Bounds;
use crate::lsm::{Cursor, DbIterator, Keyspace, ReadOnly, ScanWindow, Scoped, Snapshot, Transaction, Value};
use crate::typed::KeyWriter;
use std::borrow::Cow;

/// The key and value of a row.
type FoundRow = Option<(Value, Value)>;

/// A view of a map's rows.
pub(crate) trait RowLookup: Send {
    fn row(&mut self, key: &[u8]) -> Result<Option<Value>>;

    fn cache(&self) -> &BlockCache;

    /// Starts the reads that looking up `keys` will make.
    fn start_reads(&self, keys: &[Value]);
}

/// A scan of an index, with a view of the rows at the same point in time.
pub(crate) struct IndexCursor {
    pub(crate) entries: DbIterator,
    /// `None` if only keys are needed.
    pub(crate) rows: Option<Box<dyn RowLookup>>,
    pub(super) is_unique: bool,
    /// How far the back and the front have read ahead.
    pub(super) windows: [ScanWindow; 2],
}

impl IndexCursor {
    fn first_row(mut self, index_key: &[u8]) -> Result<FoundRow> {
        let found = self.step(true).transpose()?;
        Ok(found.map(|(keys, value)| (Value::copy_from_slice(&keys.as_ref()[index_key.len()..]), value)))
    }

    /// Returns the next encoded (index key, row key), and the row's value.
    pub(crate) fn step(&mut self, at_front: bool) -> Option<Result<(KeyWriter, Value)>> {
        loop {
            if self.rows.as_ref().is_some_and(|rows| rows.cache().admit_early_read()) {
                self.start_row_reads(at_front);
            }
            let found = self.entries.step(at_front, |entry| {
                let row_key = entry.value()?;
                let value = self.rows.as_mut().map_or(Ok(Some(Value::default())), |rows| rows.row(row_key))?;
                let mut keys = raw_key(entry.key());
                if self.is_unique {
                    keys.write(row_key);
                }
                Ok(value.map(|value| (keys, value)))
            })?;
            if let Some(found) = found.transpose() {
                return Some(found);
            }
        }
    }

    #[cold]
    fn start_row_reads(&mut self, at_front: bool) {
        let steps = self.windows[usize::from(at_front)].advance(1);
        if let Some(rows) = &self.rows
            && !steps.is_empty()
        {
            rows.start_reads(&self.entries.upcoming_values(at_front, steps));
        }
    }
}

/// Returns the key that an entry has in its index keyspace.
pub(crate) fn entry_position(is_unique: bool, mut index_key: KeyWriter, row_key: &KeyWriter) -> KeyWriter {
    if !is_unique {
        index_key.write(row_key.as_ref());
    }
    index_key
}

/// Reads the indexes by their position in the schema.
pub(super) trait IndexSource {
    fn schema(&self) -> &IndexSchema;

    fn scan(&self, at: usize, bounds: Bounds) -> Result<IndexCursor>;

    /// Returns the first row with the index key `key`.
    fn find(&self, at: usize, key: &[u8]) -> Result<FoundRow> {
        self.scan(at, Bounds::from_prefix(key))?.first_row(key)
    }
}

impl<H> IndexSet<H> {
    fn join(&self, at: usize, entries: DbIterator, rows: Box<dyn RowLookup>) -> IndexCursor {
        let is_unique = self.schema.specs[at].is_unique;
        IndexCursor { entries, rows: Some(rows), is_unique, windows: Default::default() }
    }
}

/// Reads at a snapshot, or at the latest commit if there is none.
impl IndexSet<Keyspace> {
    #[inline(never)]
    pub(crate) fn scan_at(&self, snapshot: Option<&Snapshot>, at: usize, bounds: Bounds) -> Result<IndexCursor> {
        let rows = self.or_latest(snapshot).of(&self.rows)?;
        self.rows.check_format_at(rows.seq())?;
        let entries = self.keyspaces[at].reader_at(Some(&rows))?.iter(bounds);
        Ok(self.join(at, entries, Box::new(rows)))
    }

    #[inline(never)]
    pub(crate) fn find_at(&self, snapshot: Option<&Snapshot>, at: usize, key: &[u8]) -> Result<FoundRow> {
        if !self.schema.specs[at].is_unique {
            return self.scan_at(snapshot, at, Bounds::from_prefix(key))?.first_row(key);
        }
        let snapshot = self.or_latest(snapshot);
        let rows = self.rows.reader_at(Some(&snapshot))?;
        let Some(row_key) = self.keyspaces[at].reader_at(Some(&snapshot))?.get(key)? else { return Ok(None) };
        Ok(rows.get(&row_key)?.map(|value| (row_key, value)))
    }

    /// Like `find_at`, but returns `None` instead of doing any I/O.
    pub(crate) fn find_cached(&self, snapshot: Option<&Snapshot>, at: usize, key: &[u8]) -> Option<FoundRow> {
        let snapshot = self.schema.specs[at].is_unique.then(|| self.or_latest(snapshot))?;
        let rows = self.rows.reader_at(Some(&snapshot)).ok()?;
        let Some(row_key) = self.keyspaces[at].reader_at(Some(&snapshot)).ok()?.get_cached(key)? else {
            return Some(None);
        };
        Some(rows.get_cached(&row_key)?.map(|value| (row_key, value)))
    }

    fn or_latest<'a>(&self, snapshot: Option<&'a Snapshot>) -> Cow<'a, Snapshot> {
        snapshot.map_or_else(|| Cow::Owned(self.rows.engine().snapshot()), Cow::Borrowed)
    }
}

impl RowLookup for Snapshot {
    fn row(&mut self, key: &[u8]) -> Result<Option<Value>> {
        self.get(key)
    }

    fn cache(&self) -> &BlockCache {
        self.block_cache()
    }

    fn start_reads(&self, keys: &[Value]) {
        self.start_gets(keys);
    }
}

impl RowLookup for ReadOnly {
    fn row(&mut self, key: &[u8]) -> Result<Option<Value>> {
        self.get(key)
    }

    fn cache(&self) -> &BlockCache {
        self.block_cache()
    }

    fn start_reads(&self, keys: &[Value]) {
        self.start_gets(keys);
    }
}

/// Looks rows up through a cursor, which keeps its view without borrowing the handle that it came from.
struct SeekingLookup {
    cursor: Cursor,
    cache: BlockCache,
}

impl RowLookup for SeekingLookup {
    fn row(&mut self, key: &[u8]) -> Result<Option<Value>> {
        let cursor = &mut self.cursor;
        cursor.seek(key)?;
        (cursor.valid() && cursor.key() == key).then(|| cursor.value_owned()).transpose()
    }

    fn cache(&self) -> &BlockCache {
        &self.cache
    }

    fn start_reads(&self, keys: &[Value]) {
        for key in keys {
            self.cursor.start_seek(key);
        }
    }
}

impl IndexSource for Indexed<Keyspace> {
    fn schema(&self) -> &IndexSchema {
        &self.set.schema
    }

    fn scan(&self, at: usize, bounds: Bounds) -> Result<IndexCursor> {
        self.set.scan_at(None, at, bounds)
    }

    fn find(&self, at: usize, key: &[u8]) -> Result<FoundRow> {
        self.set.find_at(None, at, key)
    }
}

impl IndexSource for Indexed<Scoped<'_, &Snapshot>, Keyspace> {
    fn schema(&self) -> &IndexSchema {
        &self.set.schema
    }

    fn scan(&self, at: usize, bounds: Bounds) -> Result<IndexCursor> {
        self.set.scan_at(Some(self.rows.scope), at, bounds)
    }

    fn find(&self, at: usize, key: &[u8]) -> Result<FoundRow> {
        self.set.find_at(Some(self.rows.scope), at, key)
    }
}

impl IndexSource for Indexed<Scoped<'_, &mut Transaction>, Keyspace> {
    fn schema(&self) -> &IndexSchema {
        &self.set.schema
    }

    fn scan(&self, at: usize, bounds: Bounds) -> Result<IndexCursor> {
        let transaction = &*self.rows.scope;
        let entries = transaction.range_in(&self.set.keyspaces[at], bounds.into_range());
        let cursor = transaction.iter_in(&self.set.rows).into_cursor()?;
        let cache = self.set.rows.engine().block_cache().clone();
        Ok(self.set.join(at, entries, Box::new(SeekingLookup { cursor, cache })))
    }

    fn find(&self, at: usize, key: &[u8]) -> Result<FoundRow> {
        if !self.set.schema.specs[at].is_unique {
            return self.scan(at, Bounds::from_prefix(key))?.first_row(key);
        }
        let transaction = &*self.rows.scope;
        self.set.rows.check_format_at(transaction.seq())?;
        let Some(row_key) = transaction.get_in(&self.set.keyspaces[at], key)? else { return Ok(None) };
        Ok(transaction.get_in(&self.set.rows, &row_key)?.map(|value| (row_key, value)))
    }
}

impl IndexSource for Indexed<ReadOnly> {
    fn schema(&self) -> &IndexSchema {
        &self.set.schema
    }

    fn scan(&self, at: usize, bounds: Bounds) -> Result<IndexCursor> {
        let rows = self.rows.snapshot();
        let entries = rows.keyspace_by_id(self.set.keyspaces[at].keyspace_id()).range(bounds.into_range());
        Ok(self.set.join(at, entries, Box::new(rows)))
    }
}
