//! [`IngestBatch`]: a bulk load into several keyspaces.

use super::install::Purpose;
use super::{BulkLoad, LoadTarget, OnDuplicate};
use crate::base::Result;
use crate::base::sorted_map::SortedMap;
use crate::lsm::core::commit::CommitInfo;
use crate::lsm::handles::db::DB;
use crate::lsm::handles::keyspace::Keyspace;
use std::fmt;
use std::sync::Arc;

/// Entries for any number of keyspaces that are written directly to tables, and become visible together.
///
/// Unlike a [`WriteBatch`](crate::WriteBatch), it can be far larger than memory: it needs about as much as one
/// memtable. Keys can come in any order, and the last value for a key wins. Entries in ascending order are written
/// once. Others are sorted on disk, which needs space for a second copy of them until the commit.
///
/// Start one with [`DB::ingest_batch`]. Dropping it discards its entries.
#[must_use = "nothing is visible until `commit` is called"]
pub struct IngestBatch<'a> {
    engine: &'a DB,
    /// After a failure, this is the error that every later call returns.
    load: Result<BulkLoad<'a>>,
    targets: SortedMap<u32, LoadTarget>,
}

impl<'a> IngestBatch<'a> {
    pub(super) fn new(engine: &'a DB) -> Self {
        IngestBatch { engine, load: Ok(BulkLoad::new(engine.own(), Purpose::Entries)), targets: SortedMap::new() }
    }

    /// Sets `key` to `value` in the default keyspace.
    ///
    /// # Errors
    /// Same as [`put_in`](Self::put_in).
    pub fn put(&mut self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<()> {
        self.add(&self.engine.default_keyspace(), key.as_ref(), value.as_ref())
    }

    /// Sets `key` to `value` in `keyspace`.
    ///
    /// # Errors
    /// [`InvalidArgument`](crate::ErrorKind::InvalidArgument) if the key or value exceeds its limit, or if the keyspace
    /// was dropped or has indexes. Otherwise an I/O error. Any error discards the whole batch.
    pub fn put_in(&mut self, keyspace: &Keyspace, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<()> {
        self.add(keyspace, key.as_ref(), value.as_ref())
    }

    fn add(&mut self, keyspace: &Keyspace, key: &[u8], value: &[u8]) -> Result<()> {
        let load = self.load.as_mut().map_err(|error| error.clone())?;
        let is_own = Arc::ptr_eq(keyspace.identity(), &self.engine.own().identity);
        let target = match self.targets.get(&keyspace.id()) {
            Some(target) if is_own => Ok(*target),
            _ => load.add_to(keyspace, OnDuplicate::KeepLast).inspect(|new| _ = self.targets.insert(new.id, *new)),
        };

        let added = target.and_then(|target| load.put(target, (key, value), None, &[]));
        added.inspect_err(|error| self.load = Err(error.clone()))
    }

    /// Makes all entries visible at once. They supersede every write made before or during the call.
    ///
    /// # Errors
    /// Those of [`put_in`](Self::put_in) and [`DB::ingest`].
    ///
    /// # Durability
    /// The entries are durable once this method returns. A power loss before then leaves either all of them or none.
    pub fn commit(self) -> Result<CommitInfo> {
        self.load?.commit()
    }
}

impl fmt::Debug for IngestBatch<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("IngestBatch").field("engine", self.engine).finish_non_exhaustive()
    }
}
