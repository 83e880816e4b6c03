//! Finds and discards the keys whose values in blob files are corrupt. Runs on the caller's thread.
//!
//! Compactions carry the reference to such a value along, so only reads of its key fail. Discarding it is therefore an
//! ordinary delete, followed by a compaction that empties the file.
//!
//! **Invariant:** a corrupt value reads as an error until its key is deleted or overwritten, never as an older value,
//! and a discard deletes no readable value. **Checked by** `discarding_corrupt_values_survives_any_crash` and
//! `a_discard_keeps_concurrent_overwrites`.

use super::db::Engine;
use super::reader::TreeReader;
use super::txn::TransactionOptions;
use crate::base::logging;
use crate::base::{Error, Result};
use crate::env::Env;
use crate::lsm::config::knobs;
use crate::lsm::core::compaction::ManualCompaction;
use crate::lsm::data::internal_iterator::InternalIterator;
use crate::lsm::files::corruption::is_corrupt_blob;
use crate::lsm::versions::tree::Tree;
use std::sync::Arc;

/// A key whose value cannot be read; see [`Engine::find_corrupt_values`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct CorruptValue {
    /// The name of the keyspace or map, which is empty for the default keyspace.
    pub keyspace: String,
    /// The key as it is stored. For a map, [`Key::decode_key`](crate::typed::Key::decode_key) decodes it.
    pub key: Vec<u8>,
    /// The error that reading the key returns, which names the file and offset.
    pub error: Error,
}

impl<E: Env> Engine<E> {
    /// Lists the keys in all keyspaces that cannot be read because their value in a blob file is corrupt.
    ///
    /// This reads every [separated value](crate::Options::separated_value_bytes_min), so it also finds corruption that
    /// [`Self::corruption_errors`] does not list yet. Reads and writes continue meanwhile.
    ///
    /// # Errors
    /// An I/O error, or corruption in a table, which needs a [repair](crate::repair) because its keys are unknown.
    #[inline(never)]
    pub fn find_corrupt_values(&self) -> Result<Vec<CorruptValue>> {
        let mut found = Vec::new();
        for tree in self.all_trees()? {
            found.append(&mut self.corrupt_values_in(&tree)?);
        }
        Ok(found)
    }

    /// Deletes the keys that [`find_corrupt_values`](Self::find_corrupt_values) lists, and returns them. A key that is
    /// overwritten in the meantime keeps its new value. A map's rows take their index entries with them.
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
    /// [`flush`](Self::flush). Some keys may have been deleted, so list them first if you need a complete record.
    ///
    /// # Durability
    /// The deletes survive a power loss once this returns. After an earlier crash, each key is deleted or still corrupt.
    #[inline(never)]
    pub fn discard_corrupt_values(&self) -> Result<Vec<CorruptValue>> {
        let mut discarded = Vec::new();
        for tree in self.all_trees()? {
            let corrupt = self.corrupt_values_in(&tree)?;
            for batch in corrupt.chunks(knobs::DISCARDED_KEYS_MAX.cap(self.env(), corrupt.len()).max(1)) {
                discarded.append(&mut self.delete_still_corrupt(&tree, batch)?);
            }
        }
        if !discarded.is_empty() {
            self.flush()?;
            logging::warn!(keys = discarded.len(), "discarded keys with corrupt values");
        }

        if let Err(error) = self.compact_corrupt_blob_files() {
            logging::warn!(%error, "failed to remove the corrupt blob files");
        }
        Ok(discarded)
    }

    /// Moves the readable values out of the blob files that [`Self::corruption_errors`] lists, and removes those files.
    ///
    /// Call this after you have overwritten or deleted the corrupt values yourself. It deletes no keys, so a file stays
    /// while a key or snapshot still refers to a corrupt value in it.
    ///
    /// # Errors
    /// Same as [`force_compaction`](Self::force_compaction).
    #[inline(never)]
    pub fn compact_corrupt_blob_files(&self) -> Result<()> {
        for tree in self.all_trees()? {
            ManualCompaction::of_corrupt_blobs(self.core(), &tree)?;
        }
        Ok(())
    }

    fn all_trees(&self) -> Result<Vec<Arc<Tree<E>>>> {
        let core = self.core();
        core.check_caller()?;
        core.check_open()?;
        Ok(core.state.lock().trees.values().map(|keyspace| Arc::clone(&keyspace.tree)).collect())
    }

    /// Follows every blob reference in `tree`, and flags the corrupt files.
    fn corrupt_values_in(&self, tree: &Tree<E>) -> Result<Vec<CorruptValue>> {
        let version = Arc::clone(&tree.current().version);
        let values = version.values();
        for file in values.files() {
            // A corrupt header or footer loses no value, but the file has to go because it would fail the next open.
            blob_corruption(file.corruption.confirm(|| file.check_ends().map(drop), || ()))?;
        }

        let mut found = Vec::new();
        for (_, table) in version.tables().filter(|(_, table)| !table.info().values.is_empty()) {
            let mut iter = table.iter(false);
            iter.seek_to_first()?;
            while iter.valid() {
                self.core().check_open()?;
                if iter.tag().kind().is_ref() {
                    let (_, reference) = values.split(iter.tag(), iter.value())?;
                    if let Some(error) =
                        blob_corruption(values.source(reference)?.verify_and_flag(reference, iter.key()))?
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
    fn if_current(&self, tree: &Tree<E>, key: &[u8], error: Error) -> Result<Option<CorruptValue>> {
        let read_error = blob_corruption(TreeReader::new(self.core(), tree, None).get(key).map(drop))?;
        let is_current = read_error.is_some_and(|read_error| read_error.kind() == error.kind());
        Ok(is_current.then(|| CorruptValue { keyspace: tree.name.clone(), key: key.to_vec(), error }))
    }

    fn delete_still_corrupt(&self, tree: &Arc<Tree<E>>, batch: &[CorruptValue]) -> Result<Vec<CorruptValue>> {
        let keys: Vec<&[u8]> = batch.iter().map(|value| &value.key[..]).collect();
        let entries = self.find_keyspace(&tree.name).map_or(Ok(Vec::new()), |map| map.index_entries(keys))?;
        self.transact(TransactionOptions::default(), |transaction| {
            let mut deleted = Vec::new();
            for value in batch {
                if transaction.delete_if_corrupt(tree, &value.key)? {
                    deleted.push(value.clone());
                }
            }
            // A row that is still corrupt has not been written since the search, so it still has these entries.
            for (index, key, row) in &entries {
                if deleted.iter().any(|value| value.key == *row) {
                    transaction.delete_in(index, key)?;
                }
            }
            Ok(deleted)
        })
    }
}

/// Returns the error of a read that hit a corrupt blob file, and propagates any other.
fn blob_corruption(read: Result<()>) -> Result<Option<Error>> {
    match read {
        Err(error) if is_corrupt_blob(&error) => Ok(Some(error)),
        read => read.map(|()| None),
    }
}
