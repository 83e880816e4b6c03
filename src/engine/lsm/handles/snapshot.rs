//! [`Snapshot`]: a view of the engine at one sequence number. Taken and read on any thread.

use super::db::DB;
use super::keyspace::Keyspace;
use super::reader::TreeReader;
use crate::base::key::SeqNum;
use crate::base::{Error, Result};
use crate::lsm::core::snapshots::Held;
use crate::lsm::core::state::Core;
use crate::lsm::data::ttl::ReadPoint;
use crate::lsm::reads::cache::BlockCache;
use crate::lsm::reads::value::Value;
use crate::lsm::versions::db_iter::{Bounds, DbIterator};
use crate::lsm::versions::tree::Tree;
use crate::lsm::versions::version::SuperVersion;
use aidb_env::hooks;
use aidb_env::planted;
use std::ops::RangeBounds;
use std::sync::Arc;

/// A consistent point-in-time view of the database. It keeps the engine open and prevents compaction from discarding
/// the entries it sees. Values that expire after it was taken remain visible in it.
///
/// ```
/// # use aidb_engine as aidb;
/// # let dir = tempfile::tempdir()?;
/// let db = aidb::DB::open(dir.path(), aidb::Options::default())?;
/// db.put("key", "old")?;
/// let snapshot = db.snapshot();
/// db.put("key", "new")?;
/// assert_eq!(snapshot.get("key")?.unwrap(), b"old");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct Snapshot {
    engine: DB,
    /// The keyspace that this snapshot reads.
    tree: Arc<Tree>,
    at: ReadPoint,
    held: Arc<Held>,
}

impl Snapshot {
    /// Takes a snapshot at the sequence number that `seq` returns: [`Core::readable`], or [`Core::visible`] if the
    /// caller waits for it to become readable.
    #[inline(never)]
    pub(in crate::lsm) fn new(engine: DB, seq: fn(&Core) -> SeqNum) -> Snapshot {
        let core = engine.own();
        planted!("snapshot_moment_first" => {
            let early = core.at(seq(core));
            hooks::race_point();
            let (at, held) = core.snapshots.register(|| early);
            return Snapshot { tree: Arc::clone(&core.tree), engine, at, held };
        });
        hooks::race_point();
        let (at, held) = core.snapshots.register(|| core.at(seq(core)));
        let tree = Arc::clone(&core.tree);
        Snapshot { engine, tree, at, held }
    }

    /// Returns the memtables and tables that the snapshot reads for `tree`.
    pub(in crate::lsm) fn current(&self, tree: &Tree) -> Arc<SuperVersion> {
        self.held.current(tree)
    }

    pub(in crate::lsm) fn at(&self) -> ReadPoint {
        self.at
    }

    /// Decides expiry as the `earlier` snapshot does. The caller has to keep compactions from dropping such values.
    pub(super) fn at_time_of(mut self, earlier: &Snapshot) -> Snapshot {
        self.at.time = earlier.at.time;
        self
    }

    pub(super) fn reader(&self) -> TreeReader<'_> {
        TreeReader::new(self.engine.own(), &self.tree, Some(self))
    }

    /// Returns a snapshot of `keyspace`, a keyspace of the same engine, at the same point in time.
    ///
    /// # Errors
    /// [`InvalidArgument`](crate::ErrorKind::InvalidArgument) if the keyspace belongs to another engine, or its map has
    /// been migrated or copied since the snapshot was taken.
    pub fn of(&self, keyspace: &Keyspace) -> Result<Snapshot> {
        self.check_engine(keyspace)?;
        let mut snapshot = self.clone();
        snapshot.tree = Arc::clone(keyspace.tree());
        snapshot.tree.check_existed_at(self.seq())?;
        Ok(snapshot)
    }

    pub(super) fn check_engine(&self, keyspace: &Keyspace) -> Result<()> {
        if !Arc::ptr_eq(keyspace.identity(), &self.engine.own().identity) {
            return Err(Error::invalid_argument("the keyspace and the snapshot belong to different engines"));
        }
        Ok(())
    }

    /// Returns the sequence number of the newest visible commit.
    pub fn seq(&self) -> SeqNum {
        self.at.seq
    }

    /// Returns the value of `key`.
    ///
    /// # Errors
    /// Same as [`DB::get`].
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Value>> {
        self.reader().get(key.as_ref())
    }

    /// Looks up all `keys`, and returns their values in the same order; see [`DB::multi_get`].
    ///
    /// # Errors
    /// Fails if [`DB::get`] would fail for any of the keys.
    pub fn multi_get<K: AsRef<[u8]>>(&self, keys: impl IntoIterator<Item = K>) -> Result<Vec<Option<Value>>> {
        self.reader().get_many(&Vec::from_iter(keys))
    }

    /// Returns true if `key` has a value.
    ///
    /// # Errors
    /// Same as [`DB::get`].
    pub fn contains_key(&self, key: impl AsRef<[u8]>) -> Result<bool> {
        self.reader().contains(key.as_ref())
    }

    /// Iterates over all keys in order.
    pub fn iter(&self) -> DbIterator {
        self.range::<[u8; 0]>(..)
    }

    /// Iterates over the keys in `range`.
    pub fn range<K: AsRef<[u8]>>(&self, range: impl RangeBounds<K>) -> DbIterator {
        self.reader().iter(Bounds::from_range(&range))
    }

    /// Iterates over the keys from `low` up to, but not including, `high`.
    pub fn scan(&self, low: impl AsRef<[u8]>, high: impl AsRef<[u8]>) -> DbIterator {
        self.range(low.as_ref()..high.as_ref())
    }

    /// Iterates over the keys that begin with `prefix`.
    pub fn prefix(&self, prefix: impl AsRef<[u8]>) -> DbIterator {
        self.reader().iter(Bounds::from_prefix(prefix.as_ref()))
    }
}

impl Snapshot {
    pub(crate) fn block_cache(&self) -> &BlockCache {
        self.engine.block_cache()
    }

    /// Starts the reads that gets of `keys` will make.
    pub(crate) fn start_gets(&self, keys: &[Value]) {
        self.reader().start_gets(keys);
    }
}

impl Clone for Snapshot {
    fn clone(&self) -> Snapshot {
        self.held.hold();
        let tree = Arc::clone(&self.tree);
        let held = Arc::clone(&self.held);
        Snapshot { engine: self.engine.clone(), tree, at: self.at, held }
    }
}

impl Drop for Snapshot {
    fn drop(&mut self) {
        self.held.release();
    }
}

impl std::fmt::Debug for Snapshot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Snapshot").field("seq", &self.at.seq).finish()
    }
}
