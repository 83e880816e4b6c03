//! Finds and discards what corrupt blob files and table blocks have lost. Runs on the caller's thread.
//!
//! Compactions carry both kinds of loss along, so only reads of the affected keys fail. A discard therefore consists of
//! ordinary transactions, followed by a compaction that removes the corrupt files:
//!
//! - A key whose value in a blob file is corrupt is deleted.
//! - The key range of a corrupt block is deleted, and its readable values are written again in the same commit.
//!
//! **Invariant:** a corrupt value reads as an error until its key is deleted or overwritten, never as an older value,
//! and a discard deletes no readable value. **Checked by** `discarding_corrupt_values_survives_any_crash`,
//! `a_discard_keeps_concurrent_overwrites` and `lost_keys_never_read_as_older_values_or_as_missing`.

use super::db::DB;
use super::map_support::{FoundEntry, map_of_index};
use super::reader::TreeReader;
use super::table_losses::{CorruptRange, TableLosses};
use super::txn::{Transaction, TransactionOptions};
use crate::base::logging;
use crate::base::sort::SharedSort;
use crate::base::{Error, Result};
use crate::lsm::config::knobs;
use crate::lsm::core::compaction::ManualCompaction;
use crate::lsm::data::ranges::{ends_after, successor};
use crate::lsm::files::corruption::{is_corrupt_blob, is_discardable};
use crate::lsm::versions::internal_keyspaces::CATALOG_KEYSPACE;
use crate::lsm::versions::tree::Tree;
use std::sync::Arc;

const REMEDY_CATALOG: &str = "nothing was discarded, because the catalog of maps is affected: it needs `aidb repair`";

/// A key whose value cannot be read, or a range in which unknown keys are lost; see [`DB::find_corrupt_values`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct CorruptValue {
    /// The name of the keyspace or map, which is empty for the default keyspace.
    pub keyspace: String,
    /// The key as it is stored, or the start of the range. For a map,
    /// [`Key::decode_key`](crate::typed::Key::decode_key) decodes a key, but not necessarily the bounds of a range.
    pub key: Vec<u8>,
    /// The exclusive end of the range, which is empty if unbounded, or `None` for a single key.
    pub range_end: Option<Vec<u8>>,
    /// The error that reading the key returns, which names the file and offset.
    pub error: Error,
}

impl CorruptValue {
    fn of_key(tree: &Tree, key: &[u8], error: Error) -> CorruptValue {
        CorruptValue { keyspace: tree.name.clone(), key: key.to_vec(), range_end: None, error }
    }

    fn of_range(tree: &Tree, range: &CorruptRange) -> CorruptValue {
        CorruptValue {
            range_end: Some(range.end.clone()),
            ..CorruptValue::of_key(tree, &range.begin, range.error.clone())
        }
    }
}

impl DB {
    /// Lists what cannot be read in any keyspace because a table or blob file is corrupt.
    ///
    /// A corrupt value in a blob file is listed by its key. The keys of a corrupt table block are unknown, so it is
    /// listed as a [range](CorruptValue::range_end), followed by those of its keys that other data still names. The
    /// range may include readable keys too.
    ///
    /// This reads all data, so it also finds corruption that [`Self::corruption_errors`] does not list yet. Reads and
    /// writes continue meanwhile.
    ///
    /// # Errors
    /// An I/O error.
    pub fn find_corrupt_values(&self) -> Result<Vec<CorruptValue>> {
        let mut found = Vec::new();
        for losses in self.all_table_losses()? {
            for range in losses.ranges() {
                found.push(CorruptValue::of_range(&losses.tree, range));
                found.append(&mut self.unreadable_keys(&losses, range)?);
            }
            found.append(&mut self.corrupt_blobs_in(&losses)?);
        }
        Ok(found)
    }

    /// Deletes what [`find_corrupt_values`](Self::find_corrupt_values) lists, and returns it. Every readable key keeps
    /// its value, even within a range, and so does a key that is overwritten in the meantime. Subscribers see a range
    /// as a range delete, followed by puts of its readable keys.
    ///
    /// A map's rows take their index entries with them. If an index itself is corrupt, the map's indexes are dropped,
    /// and opening the map again rebuilds them.
    ///
    /// It then [removes the corrupt files](Self::compact_corrupt_blob_files). If only that fails, the keys are still
    /// returned, and [`Self::corruption_errors`] keeps listing the files.
    ///
    /// ```
    /// # use aidb_engine as aidb;
    /// # let db = aidb::DB::builder_in_memory().open()?;
    /// for lost in db.discard_corrupt_values()? {
    ///     eprintln!("lost {} in {:?}: {}", lost.key.escape_ascii(), lost.keyspace, lost.error);
    /// }
    /// # Ok::<(), aidb::Error>(())
    /// ```
    ///
    /// # Errors
    /// Same as [`find_corrupt_values`](Self::find_corrupt_values), [`transact`](Self::transact) and
    /// [`flush`](Self::flush). Some keys may have been deleted, so list them first if you need a complete record. A
    /// corrupt block in the catalog of typed maps is returned as an error, because only a [repair](crate::repair) can
    /// restore it.
    ///
    /// # Durability
    /// The deletes survive a power loss once this returns. After an earlier crash, each key is deleted or still corrupt.
    pub fn discard_corrupt_values(&self) -> Result<Vec<CorruptValue>> {
        let mut all_losses = self.all_table_losses()?;
        if let Some(catalog) = all_losses.iter().find(|losses| losses.tree.name == CATALOG_KEYSPACE)
            && let Some(range) = catalog.ranges().first()
        {
            return Err(range.error.with_way_out(REMEDY_CATALOG, false));
        }

        // Start with the indexes, because discarding a row scans them.
        let mut discarded = Vec::new();
        for losses in all_losses.iter().filter(|losses| !losses.ranges().is_empty()) {
            let Some(map_id) = map_of_index(&losses.tree.name) else { continue };
            let map = all_losses.iter().find(|map| map.tree.id == map_id);
            if let Some(map) = map.and_then(|map| self.find_keyspace(&map.tree.name)) {
                map.drop_indexes()?;
                discarded.extend(losses.ranges().iter().map(|range| CorruptValue::of_range(&losses.tree, range)));
            }
        }
        all_losses.retain(|losses| !losses.tree.is_dropped());

        // Consuming the losses releases their tables, which the compaction below deletes.
        for losses in all_losses {
            for range in losses.ranges() {
                discarded.push(CorruptValue::of_range(&losses.tree, range));
                discarded.append(&mut self.discard_range(&losses, range)?);
            }
            let corrupt = self.corrupt_blobs_in(&losses)?;
            for batch in corrupt.chunks(knobs::DISCARDED_KEYS_MAX.cap(corrupt.len()).max(1)) {
                discarded.append(&mut self.delete_still_corrupt(&losses.tree, batch)?);
            }
        }
        if !discarded.is_empty() {
            self.flush()?;
            logging::warn!(keys = discarded.len(), "discarded keys with corrupt values");
        }

        if let Err(error) = self.compact_corrupt_blob_files() {
            logging::warn!(%error, "failed to remove the corrupt files");
        }
        Ok(discarded)
    }

    /// Moves the readable data out of the files that [`Self::corruption_errors`] lists, and removes them.
    ///
    /// Call this after you have overwritten or deleted the corrupt values yourself. It deletes no keys, so corruption
    /// stays listed while a key or snapshot still refers to it. Only a range delete can cover a corrupt table block.
    ///
    /// # Errors
    /// Same as [`force_compaction`](Self::force_compaction).
    pub fn compact_corrupt_blob_files(&self) -> Result<()> {
        for tree in self.all_trees()? {
            ManualCompaction::of_corrupt_tables(self.core(), &tree)?;
            ManualCompaction::of_corrupt_blobs(self.core(), &tree)?;
        }
        Ok(())
    }

    fn all_trees(&self) -> Result<Vec<Arc<Tree>>> {
        let core = self.core();
        core.check_caller()?;
        core.check_open()?;
        Ok(core.state.lock().trees.values().map(|keyspace| Arc::clone(&keyspace.tree)).collect())
    }

    fn all_table_losses(&self) -> Result<Vec<TableLosses>> {
        self.all_trees()?.iter().map(|tree| self.table_losses_in(tree)).collect()
    }

    /// Lists the keys in `range` that are known by name and cannot be read.
    fn unreadable_keys(&self, losses: &TableLosses, range: &CorruptRange) -> Result<Vec<CorruptValue>> {
        let mut found = Vec::new();
        for key in losses.keys(&range.begin, &range.end, usize::MAX)? {
            match TreeReader::new(self.core(), &losses.tree, None).get(&key) {
                Ok(_) => {}
                Err(error) if is_discardable(&error) => found.push(CorruptValue::of_key(&losses.tree, &key, error)),
                Err(error) => return Err(error),
            }
        }
        Ok(found)
    }

    /// Deletes `range` except for its readable keys, in several transactions. Returns the lost keys that have a name.
    fn discard_range(&self, losses: &TableLosses, range: &CorruptRange) -> Result<Vec<CorruptValue>> {
        let tree = &losses.tree;
        // A sequence keeps its value under the empty key of a map, and would otherwise start again at 1.
        if range.contains(b"") && !tree.name.is_empty() && self.find_keyspace(CATALOG_KEYSPACE).is_some() {
            self.record_rollback()?;
        }

        let entries = self.index_entries(tree, &|row| range.contains(row))?;
        let keys_max = knobs::DISCARDED_KEYS_MAX.get();

        let mut discarded = Vec::new();
        let mut begin = range.begin.clone();
        loop {
            let cleared = self.transact(TransactionOptions::default(), |transaction| {
                let mut keys = losses.keys(&begin, &range.end, keys_max)?;
                let end = match keys.last() {
                    Some(last) if keys.len() == keys_max => successor(last).unwrap_or_default(),
                    _ => range.end.clone(),
                };

                // An index may be all that still names a row.
                let rows = entries.iter().map(|(.., row)| row);
                keys.extend(rows.filter(|row| **row >= begin && ends_after(&end, row)).cloned());
                keys.order();
                keys.dedup();

                let cleared = transaction.keep_readable(tree, (&begin, &end), &keys)?;
                delete_entries(transaction, &entries, |row| cleared.lost.iter().any(|(key, _)| key == row))?;
                Ok(cleared)
            })?;

            discarded.extend(cleared.lost.into_iter().map(|(key, error)| CorruptValue::of_key(tree, &key, error)));
            if cleared.end.is_empty() || !ends_after(&range.end, &cleared.end) {
                return Ok(discarded);
            }
            begin = cleared.end;
        }
    }

    /// Follows every blob reference outside the lost ranges, and flags the corrupt files.
    fn corrupt_blobs_in(&self, losses: &TableLosses) -> Result<Vec<CorruptValue>> {
        let tree = &losses.tree;
        let version = Arc::clone(&tree.current().version);
        let values = version.values();
        for file in values.files() {
            // A corrupt header or footer loses no value, but the file has to go because it would fail the next open.
            blob_corruption(file.corruption.confirm(|| file.check_ends().map(drop), || ()))?;
        }

        let mut found = Vec::new();
        for (_, table) in version.tables().filter(|(_, table)| !table.info().values.is_empty()) {
            let mut iter = losses.surveys.cursors(std::slice::from_ref(table)).remove(0);
            iter.seek_to_first()?;
            while iter.valid() {
                self.core().check_open()?;
                if iter.tag().kind().is_ref() {
                    let (_, reference) = values.split(iter.tag(), iter.value())?;
                    if let Some(error) =
                        blob_corruption(values.source(reference)?.verify_and_flag(reference, iter.key()))?
                        && !losses.ranges().iter().any(|range| range.contains(iter.key()))
                    {
                        found.extend(self.if_current(tree, iter.key(), error)?);
                    }
                }
                iter.next()?;
            }
        }
        Ok(found)
    }

    /// Reports `key` if reading it fails at the same place as `error`, which may concern an obsolete version.
    fn if_current(&self, tree: &Tree, key: &[u8], error: Error) -> Result<Option<CorruptValue>> {
        let read_error = blob_corruption(TreeReader::new(self.core(), tree, None).get(key).map(drop))?;
        let is_current = read_error.is_some_and(|read_error| read_error.kind() == error.kind());
        Ok(is_current.then(|| CorruptValue::of_key(tree, key, error)))
    }

    fn delete_still_corrupt(&self, tree: &Arc<Tree>, batch: &[CorruptValue]) -> Result<Vec<CorruptValue>> {
        let mut keys: Vec<&[u8]> = batch.iter().map(|value| &value.key[..]).collect();
        keys.order();
        let entries = self.index_entries(tree, &|row| keys.binary_search(&row).is_ok())?;
        self.transact(TransactionOptions::default(), |transaction| {
            let mut deleted = Vec::new();
            for value in batch {
                if transaction.delete_if_corrupt(tree, &value.key)? {
                    deleted.push(value.clone());
                }
            }
            delete_entries(transaction, &entries, |row| deleted.iter().any(|value| value.key == row))?;
            Ok(deleted)
        })
    }

    fn index_entries(&self, tree: &Tree, is_wanted: &dyn Fn(&[u8]) -> bool) -> Result<Vec<FoundEntry>> {
        self.find_keyspace(&tree.name).map_or(Ok(Vec::new()), |map| map.index_entries(is_wanted))
    }
}

/// Deletes the index entries of lost rows. Such a row has not been written since the search, so it still has them.
fn delete_entries(
    transaction: &mut Transaction,
    entries: &[FoundEntry],
    is_lost: impl Fn(&[u8]) -> bool,
) -> Result<()> {
    for (index, key, _) in entries.iter().filter(|(.., row)| is_lost(row)) {
        transaction.delete_in(index, key)?;
    }
    Ok(())
}

/// Returns the error of a read that hit a corrupt blob file, and propagates any other.
fn blob_corruption(read: Result<()>) -> Result<Option<Error>> {
    match read {
        Err(error) if is_corrupt_blob(&error) => Ok(Some(error)),
        read => read.map(|()| None),
    }
}
