//! Bulk loading. Entries are written directly to tables, bypassing the WAL and memtable, and become visible atomically.
//!
//! Runs on the caller's thread. Writers and readers continue while the tables are written.
//!
//! | File | Purpose |
//! |---|---|
//! | `writer` | writes sorted entries to tables and blob files |
//! | `sorter`, `runs` | sort entries in bounded memory |
//! | `load` | collects the entries for several keyspaces, some of which may be new |
//! | `batch` | the public form of such a load |
//! | `install`, `switch` | add the tables to the MANIFEST in one edit |

mod batch;
mod install;
mod load;
mod runs;
mod sorter;
mod switch;
mod writer;

pub use batch::IngestBatch;
pub(crate) use load::{BulkLoad, LoadTarget};
pub(crate) use sorter::{Duplicate, OnDuplicate};

use crate::base::key::ValueKind;
use crate::base::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use crate::base::{Error, Result};
use crate::lsm::core::commit::CommitInfo;
use crate::lsm::core::state::Core;
use crate::lsm::handles::db::DB;
use crate::lsm::handles::keyspace::Keyspace;
use crate::lsm::versions::tree::Tree;
use install::{Destination, Ingest, Purpose};
use std::sync::Arc;
use writer::{TableSpec, TableWriter};

impl DB {
    /// Atomically bulk-loads entries, which must be in strictly ascending key order. This is the fastest way to load a
    /// lot of data.
    ///
    /// The entries are written directly to tables, bypassing the WAL. They become visible together and supersede all
    /// writes made before or during the call. Other writers only wait for the final step, which is short unless they
    /// write to the same keys.
    ///
    /// ```
    /// # use aidb_engine as aidb;
    /// # let dir = tempfile::tempdir()?;
    /// let db = aidb::DB::open(dir.path(), aidb::Options::default())?;
    /// db.ingest((0..1000u32).map(|number| (number.to_be_bytes(), "value")))?;
    /// assert_eq!(db.get(7u32.to_be_bytes())?.unwrap(), b"value");
    /// assert!(db.ingest([("b", ""), ("a", "")]).is_err());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// [`InvalidArgument`](crate::ErrorKind::InvalidArgument) if a key does not follow the previous one, or if a key or
    /// value exceeds its limit: nothing has changed. Otherwise as [`DB::write_opt`].
    ///
    /// # Durability
    /// Like [`Durability::Sync`](crate::Durability::Sync), the entries are durable once this method returns. A power
    /// loss before then leaves either all of them or none.
    pub fn ingest<K: AsRef<[u8]>, V: AsRef<[u8]>>(
        &self,
        entries: impl IntoIterator<Item = (K, V)>,
    ) -> Result<CommitInfo> {
        let core = self.core();
        ingest(core, &core.tree, entries.into_iter().map(Ok))
    }

    /// Starts a bulk load into any number of keyspaces, whose entries can come in any order.
    ///
    /// ```
    /// # use aidb_engine as aidb;
    /// # let db = aidb::DB::builder_in_memory().open()?;
    /// let users = db.keyspace("users", aidb::KeyspaceOptions::default())?;
    /// let emails = db.keyspace("emails", aidb::KeyspaceOptions::default())?;
    ///
    /// let mut batch = db.ingest_batch();
    /// for (id, email) in [("1", "zoe@example.org"), ("2", "ada@example.org")] {
    ///     batch.put_in(&users, id, email)?;
    ///     batch.put_in(&emails, email, id)?;
    /// }
    /// batch.commit()?; // both keyspaces or neither
    /// # Ok::<(), aidb::Error>(())
    /// ```
    pub fn ingest_batch(&self) -> IngestBatch<'_> {
        IngestBatch::new(self.here())
    }
}

impl Keyspace {
    /// Like [`DB::ingest`], into this keyspace.
    ///
    /// # Errors
    /// Same as [`DB::ingest`]; [`InvalidArgument`](crate::ErrorKind::InvalidArgument) if the keyspace was dropped.
    pub fn ingest<K: AsRef<[u8]>, V: AsRef<[u8]>>(
        &self,
        entries: impl IntoIterator<Item = (K, V)>,
    ) -> Result<CommitInfo> {
        let tree = self.tree();
        tree.check_unindexed()?;
        ingest(self.core(), tree, entries.into_iter().map(Ok))
    }

    /// Like [`ingest`](Self::ingest), but changes nothing if one of `entries` is an error.
    pub(crate) fn try_ingest<K: AsRef<[u8]>>(
        &self,
        entries: &mut dyn Iterator<Item = Result<(K, Vec<u8>)>>,
    ) -> Result<CommitInfo> {
        ingest(self.core(), self.tree(), entries)
    }
}

/// Writes `entries` to tables, and installs them in `tree`.
fn ingest<K: AsRef<[u8]>, V: AsRef<[u8]>>(
    core: &Core,
    tree: &Arc<Tree>,
    entries: impl Iterator<Item = Result<(K, V)>>,
) -> Result<CommitInfo> {
    core.check_writer()?;
    core.check_running()?;
    tree.check_not_dropped()?;

    let mut writer = TableWriter::new(core, TableSpec::of(core, tree));
    for entry in entries {
        let (key, value) = entry?;
        let (key, value) = (key.as_ref(), value.as_ref());
        check_sizes(key, value)?;
        if let Some(last) = writer.last_key().filter(|last| *last >= key) {
            return Err(Error::invalid_argument(format_args!(
                "ingested keys must be in ascending order: {:?} follows {:?}",
                key.escape_ascii().to_string(),
                last.escape_ascii().to_string()
            )));
        }
        writer.add(key, ValueKind::Put, value)?;
    }

    let mut ingest = Ingest::new(core, Purpose::Entries);
    ingest.add(Destination::Existing(Arc::clone(tree)), writer.finish()?);
    ingest.install()
}

#[inline]
fn check_sizes(key: &[u8], value: &[u8]) -> Result<()> {
    let (key, value) = (key.len(), value.len());
    if key <= KEY_BYTES_MAX && value <= VALUE_BYTES_MAX {
        return Ok(());
    }
    Err(Error::invalid_argument(format_args!(
        "size limit exceeded: a key of {key} bytes (at most {KEY_BYTES_MAX}) with a value of {value} bytes (at most \
         {VALUE_BYTES_MAX})"
    )))
}
