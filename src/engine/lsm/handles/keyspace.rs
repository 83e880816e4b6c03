//! [`Keyspace`]: an additional named map in the same engine, like a RocksDB column family.
//!
//! Each keyspace has its own memtables and tables, but all share the WAL, sequence numbers and threads. A batch that
//! spans keyspaces therefore commits atomically, and a snapshot sees all of them at one point in time. Keyspaces are
//! created and dropped by the commit leader, and the change is durable before the call returns.

use super::db::DB;
use super::map_support::{dependent_trees, note_indexes};
use super::reader::TreeReader;
use super::snapshot::Snapshot;
use crate::base::key::{SeqNum, ValueKind};
use crate::base::{Error, Result};
use crate::lsm::config::declarations::check_keyspace_name;
use crate::lsm::config::options::KeyspaceOptions;
use crate::lsm::core::commit::{Leader, LeaderMemtable};
use crate::lsm::core::compaction::ManualCompaction;
use crate::lsm::core::recovery::no_log_for_keyspaces;
use crate::lsm::core::state::{Core, State};
use crate::lsm::core::watch::WatchEnd;
use crate::lsm::data::batch::WriteBatch;
use crate::lsm::data::batch::format::DEFAULT_KEYSPACE;
use crate::lsm::data::batch::format::NOWHERE;
use crate::lsm::data::batch::format::Operation;
use crate::lsm::data::manifest::format::{TreeEdit, VersionEdit};
use crate::lsm::data::ranges::span_of;
use crate::lsm::data::ttl;
use crate::lsm::metrics::counters::LevelStatistics;
use crate::lsm::reads::value::Value;
use crate::lsm::versions::db_iter::{Bounds, DbIterator};
use crate::lsm::versions::tree::{ActiveMemtable, RecoveredTree, Tree, TreeState};
use crate::lsm::versions::version::Version;
use aidb_env::hooks;
use std::collections::VecDeque;
use std::ops::RangeBounds;
use std::sync::Arc;
use std::time::Duration;

/// A named, ordered map of byte strings, separate from the default keyspace. Cheap to clone; keeps the engine open.
///
/// ```
/// # use aidb_engine as aidb;
/// # let dir = tempfile::tempdir()?;
/// let db = aidb::DB::open(dir.path(), aidb::Options::default())?;
/// let users = db.keyspace("users", aidb::KeyspaceOptions::default())?;
/// let emails = db.keyspace("emails", aidb::KeyspaceOptions::default())?;
/// let mut batch = aidb::WriteBatch::new();
/// batch.put_in(&users, "7", "ada@example.org");
/// batch.put_in(&emails, "ada@example.org", "7");
/// db.write(batch)?; // both or neither
/// assert_eq!(users.get("7")?.unwrap(), b"ada@example.org");
/// assert!(db.get("7")?.is_none());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct Keyspace {
    engine: DB,
    /// An upgrade may have replaced it, so use [`tree`](Self::tree).
    tree: Arc<Tree>,
}

impl Clone for Keyspace {
    fn clone(&self) -> Keyspace {
        Keyspace { engine: self.engine.clone(), tree: Arc::clone(self.tree()) }
    }
}

impl std::fmt::Debug for Keyspace {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Keyspace").field("name", &self.tree.name).field("engine", &self.engine).finish()
    }
}

impl Keyspace {
    /// Returns the keyspace name.
    pub fn name(&self) -> &str {
        &self.tree.name
    }

    /// Returns the keyspace ID, which is never reused within a database. A map gets a new one when its rows are
    /// [migrated](DB::migrate).
    pub fn id(&self) -> u32 {
        self.tree().id
    }

    pub(in crate::lsm) fn identity(&self) -> &Arc<()> {
        &self.engine.own().identity
    }

    pub(in crate::lsm) fn core(&self) -> &Core {
        self.engine.own()
    }

    pub(crate) fn engine(&self) -> &DB {
        &self.engine
    }

    pub(super) fn reader(&self) -> TreeReader<'_> {
        TreeReader::new(self.core(), self.tree(), None)
    }

    /// Returns a reader for this keyspace as of `snapshot`, or for its latest state if that is `None`.
    #[inline]
    pub(crate) fn reader_at<'a>(&'a self, snapshot: Option<&'a Snapshot>) -> Result<TreeReader<'a>> {
        let tree = self.tree();
        match snapshot {
            Some(snapshot) => {
                snapshot.check_engine(self)?;
                tree.check_format_at(snapshot.seq())?;
            }
            // Only the default keyspace remains usable in a forked child.
            None if tree.id == DEFAULT_KEYSPACE => return Ok(self.engine.reader()),
            None => {}
        }
        Ok(TreeReader::new(self.core(), tree, snapshot))
    }

    /// Starts a flush without waiting for it, so that a rare write does not keep the log from being trimmed.
    pub(crate) fn start_flush(&self) {
        let core = self.core();
        core.run_as_leader(|leader| {
            if core.check_running().is_ok() {
                leader.switch_without_waiting(core, &[self.id()]);
            }
        });
    }

    fn write(&self, batch: WriteBatch) -> Result<()> {
        self.core().check_process()?;
        self.engine.write(batch).map(|_| ())
    }

    #[inline]
    pub(in crate::lsm) fn tree(&self) -> &Arc<Tree> {
        self.tree.latest()
    }

    /// Sets `key` to `value`.
    ///
    /// # Errors
    /// Same as [`DB::write_opt`]; [`InvalidArgument`](crate::ErrorKind::InvalidArgument) if the keyspace was
    /// dropped.
    ///
    /// # Durability
    /// Determined by [`Options::durability`](crate::lsm::Options::durability).
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<()> {
        let key = key.as_ref();
        let value = value.as_ref();
        let mut batch = WriteBatch::for_entry(key, value);
        batch.put_in(self, key, value);
        self.write(batch)
    }

    /// Removes `key`, whether it exists or not.
    ///
    /// # Errors
    /// Same as [`put`](Keyspace::put).
    ///
    /// # Durability
    /// Same as [`put`](Keyspace::put).
    pub fn delete(&self, key: impl AsRef<[u8]>) -> Result<()> {
        let mut batch = WriteBatch::new();
        batch.delete_in(self, key);
        self.write(batch)
    }

    /// Sets `key` to `value` until `ttl` after the commit; see [`DB::put_with_ttl`].
    ///
    /// # Errors
    /// Same as [`put`](Keyspace::put); the maximum length of the value is 8 bytes less than usual.
    ///
    /// # Durability
    /// Same as [`DB::put_with_ttl`].
    pub fn put_with_ttl(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, ttl: Duration) -> Result<()> {
        let mut batch = WriteBatch::new();
        batch.put_with_ttl_in(self, key, value, ttl);
        self.write(batch)
    }

    /// Merges `operand` onto the value of `key`; see [`DB::merge`].
    ///
    /// # Errors
    /// Same as [`DB::merge`]; [`InvalidArgument`](crate::ErrorKind::InvalidArgument) if the keyspace was dropped.
    ///
    /// # Durability
    /// Same as [`put`](Keyspace::put).
    pub fn merge(&self, key: impl AsRef<[u8]>, operand: impl AsRef<[u8]>) -> Result<()> {
        let mut batch = WriteBatch::new();
        batch.merge_in(self, key, operand);
        self.write(batch)
    }

    /// Removes every key in `range` with one operation; see [`DB::delete_range`].
    ///
    /// # Errors
    /// Same as [`Keyspace::put`]. The key length limit applies to both bounds.
    ///
    /// # Durability
    /// Determined by [`Options::durability`](crate::lsm::Options::durability).
    pub fn delete_range<K: AsRef<[u8]>>(&self, range: impl RangeBounds<K>) -> Result<()> {
        let mut batch = WriteBatch::new();
        batch.delete_range_in(self, range);
        self.write(batch)
    }

    /// Returns the value of `key`.
    ///
    /// # Errors
    /// Same as [`DB::get`]; [`InvalidArgument`](crate::ErrorKind::InvalidArgument) if the keyspace was dropped.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Value>> {
        self.reader().get(key.as_ref())
    }

    /// Looks up all `keys` at a single point in time; see [`DB::multi_get`].
    ///
    /// # Errors
    /// Fails if [`get`](Keyspace::get) would fail for any of the keys.
    pub fn multi_get<K: AsRef<[u8]>>(&self, keys: impl IntoIterator<Item = K>) -> Result<Vec<Option<Value>>> {
        self.reader().get_many(&Vec::from_iter(keys))
    }

    /// Returns true if `key` has a value.
    ///
    /// # Errors
    /// Same as [`get`](Keyspace::get).
    pub fn contains_key(&self, key: impl AsRef<[u8]>) -> Result<bool> {
        self.reader().contains(key.as_ref())
    }

    /// Iterates over all keys in order; see [`DB::iter`].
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

    /// Flushes this keyspace's memtables and waits for completion.
    ///
    /// # Errors
    /// Same as [`DB::flush`].
    pub fn flush(&self) -> Result<()> {
        self.engine.own().flush_and_wait(Some(self.id()))
    }

    /// Flushes, then compacts every table down to the last level in use, and waits for it.
    ///
    /// # Errors
    /// Same as [`DB::force_compaction`].
    pub fn force_compaction(&self) -> Result<()> {
        self.flush()?;
        ManualCompaction::of_all(self.core(), std::slice::from_ref(self.tree()))
    }

    /// Like [`DB::compact_range`], for this keyspace.
    ///
    /// # Errors
    /// Same as [`DB::compact_range`]; [`InvalidArgument`](crate::ErrorKind::InvalidArgument) if the keyspace was
    /// dropped.
    pub fn compact_range<K: AsRef<[u8]>>(&self, range: impl RangeBounds<K>) -> Result<()> {
        ManualCompaction::of_range(self.core(), self.tree(), &Bounds::from_range(&range))
    }

    /// Returns per-level table statistics, starting with level 0.
    pub fn levels(&self) -> Vec<LevelStatistics> {
        self.tree().current().version.level_statistics()
    }
}

impl DB {
    /// Returns the keyspace `name`, creating it if it does not exist.
    ///
    /// The fields that are set in `options` apply to all handles of the keyspace from now on. The others keep the value
    /// from an earlier call or from [`Builder::keyspace`](crate::Builder::keyspace), or else follow the database.
    ///
    /// # Errors
    /// [`InvalidArgument`](crate::ErrorKind::InvalidArgument) if the name is empty or over 255 bytes, an option is out
    /// of range, the merge operator differs from that of the keyspace's earlier merges, or a compaction filter is given
    /// for a map with indexes. If the MANIFEST could not be written, the engine is poisoned.
    ///
    /// # Durability
    /// A new keyspace is on disk when the call returns.
    pub fn keyspace(&self, name: &str, options: KeyspaceOptions) -> Result<Keyspace> {
        check_keyspace_name(name)?;
        Keyspace::open(self.here(), name, options)
    }

    /// Returns the keyspace `name` if it exists. This creates nothing and changes no options.
    pub fn find_keyspace(&self, name: &str) -> Option<Keyspace> {
        let engine = self.here();
        let tree = find(&engine.own().state.lock(), name)?;
        Some(Keyspace { engine: engine.clone(), tree })
    }

    pub(crate) fn default_keyspace(&self) -> Keyspace {
        let engine = self.here().clone();
        Keyspace { tree: Arc::clone(&engine.own().tree), engine }
    }

    /// Returns a keyspace that is never given options, creating it if necessary.
    pub(crate) fn internal_keyspace(&self, name: &str) -> Result<Keyspace> {
        let core = self.core();
        let tree = core.run_as_leader(|leader| {
            core.check_running()?;
            let existing = find(&core.state.lock(), name);
            existing.map_or_else(|| Keyspace::create(core, leader, name), Ok)
        })?;
        Ok(Keyspace { engine: self.here().clone(), tree })
    }

    /// Returns the names of all maps and keyspaces except the default one, in the order of their [IDs](Keyspace::id).
    pub fn keyspaces(&self) -> Vec<String> {
        let state = self.core().state.lock();
        let named = state.trees.values().filter(|state| state.tree.is_listed());
        named.map(|state| state.tree.name.clone()).collect()
    }

    /// Removes the keyspace `name` with all its data and indexes. Returns false if it does not exist.
    ///
    /// Its handles fail from then on. Existing iterators and values remain usable, and the space is freed once none of
    /// them uses it.
    ///
    /// # Errors
    /// If the MANIFEST could not be written, the engine is poisoned.
    ///
    /// # Durability
    /// When the call returns, the removal survives any crash. A later keyspace with this name is empty.
    pub fn drop_keyspace(&self, name: &str) -> Result<bool> {
        let dropped = Keyspace::remove(self.core(), name)?;
        self.core().purge_obsolete();
        Ok(dropped)
    }
}

fn find(state: &State, name: &str) -> Option<Arc<Tree>> {
    note_indexes(state, name);
    state.index.names.get(name).map(|id| Arc::clone(&state.trees[id].tree))
}

/// Creating and dropping keyspaces.
impl Keyspace {
    fn open(engine: &DB, name: &str, options: KeyspaceOptions) -> Result<Keyspace> {
        let core = engine.own();
        options.over(&core.options).validate()?;
        core.check_caller()?;
        core.check_running()?;

        let tree = core.run_as_leader(|leader| -> Result<_> {
            core.check_running()?;
            let existing = find(&core.state.lock(), name);
            let supplied = existing.as_ref().and_then(|tree| leader.memtables.overrides(tree.id));
            if let Some(tree) = existing.as_ref().filter(|tree| tree.check_accepts_untyped_writes().is_err())
                && options.compaction_filter.is_some()
            {
                return Err(Error::invalid_argument(format_args!(
                    "a compaction filter would bypass the indexes or the running upgrade of map {:?}; set filters only \
                     for other keyspaces",
                    tree.name
                )));
            }
            let options = options.or(supplied.or(engine.0.declarations.options(name)));
            let tree = match existing {
                Some(tree) => {
                    tree.check_operator(options.over(&core.options).merge_operator.as_deref())?;
                    tree
                }
                None => Self::create(core, leader, name)?,
            };
            leader.memtables.configure(core, tree.id, options);
            Ok(tree)
        })?;
        Ok(Keyspace { engine: engine.clone(), tree })
    }

    /// Persists a new keyspace and then makes it visible. Running as the commit leader excludes concurrent creation.
    fn create(core: &Core, leader: &mut Leader, name: &str) -> Result<Arc<Tree>> {
        let mut manifest = core.manifest.lock();
        let id = core.next_keyspace_id(Some(name))?;
        let next = id + 1;
        let last_seq = leader.last_seq();
        let state = core.empty_tree(id, name, last_seq);
        let tree = Arc::clone(&state.tree);
        let leader_memtable = LeaderMemtable::new(&state);

        // Sync the WAL first. The keyspace is recorded as flushed up to `last_seq`, and losing earlier commits would
        // let those sequence numbers be reused.
        core.check_log_result(core.log.sync_to(core.log.end()))?;
        let created =
            TreeEdit { keyspace: id, created: Some(name.to_owned()), flushed: Some(last_seq), ..TreeEdit::default() };
        let edit = VersionEdit { next_keyspace: Some(next), trees: vec![created], ..VersionEdit::default() };
        core.commit_edit(&mut manifest, &edit, |engine_state| {
            engine_state.next_keyspace = next;
            add_tree(engine_state, state);
        })?;

        hooks::reached("lsm.keyspace_created");
        leader.memtables.add(leader_memtable);
        Ok(tree)
    }

    /// Durably drops the keyspace `name` and those that belong to it. Returns false if it does not exist.
    fn remove(core: &Core, name: &str) -> Result<bool> {
        core.check_writer()?;
        core.check_running()?;
        core.run_as_leader(|leader| {
            core.check_running()?;
            let mut manifest = core.manifest.lock();
            let trees = {
                let state = core.state.lock();
                let Some(tree) = find(&state, name) else { return Ok(false) };
                [dependent_trees(&state, tree.id), vec![tree]].concat()
            };

            let dropped = |tree: &Arc<Tree>| TreeEdit { keyspace: tree.id, dropped: true, ..TreeEdit::default() };
            let edit = VersionEdit { trees: trees.iter().map(dropped).collect(), ..VersionEdit::default() };
            core.commit_edit(&mut manifest, &edit, |state| {
                for tree in &trees {
                    tree.set_dropped();
                    remove_tree(core, state, tree);
                }
            })?;

            for tree in &trees {
                release_tree(core, leader, tree);
            }
            Ok(true)
        })
    }
}

impl Core {
    /// Returns the ID for a new keyspace, after checking that `name` is free. The caller must be the commit leader.
    pub(super) fn next_keyspace_id(&self, name: Option<&str>) -> Result<u32> {
        if !self.options.wal {
            return Err(no_log_for_keyspaces());
        }
        let state = self.state.lock();
        if let Some(name) = name
            && (state.index.names.contains_key(name) || state.staged.values().any(|staged| staged == name))
        {
            return Err(Error::invalid_argument(format_args!(
                "another call is creating the keyspace {name:?}; try again when that has finished"
            )));
        }
        if state.next_keyspace >= NOWHERE - 1 {
            return Err(Error::invalid_argument("keyspace IDs are exhausted"));
        }
        Ok(state.next_keyspace)
    }

    /// Returns a tree that has no entries up to `flushed`.
    pub(super) fn empty_tree(&self, id: u32, name: &str, flushed: SeqNum) -> TreeState {
        let options = self.options_with(&KeyspaceOptions::default());
        let empty = RecoveredTree {
            version: Version::empty(self.options.levels_max),
            flushed,
            merge_operator: None,
            memtable: ActiveMemtable::new(options.memtable_bytes),
            immutables: VecDeque::new(),
        };
        Tree::open(id, name.to_owned(), options, empty)
    }
}

/// Makes a keyspace visible whose creation is in the MANIFEST.
pub(super) fn add_tree(state: &mut State, tree_state: TreeState) {
    let tree = Arc::clone(&tree_state.tree);
    state.index.add(&tree_state, &state.options);
    state.trees.insert(tree.id, tree_state);
    note_indexes(state, &tree.name);
}

/// Forgets a keyspace whose removal is in the MANIFEST, and makes its files obsolete.
pub(super) fn remove_tree(core: &Core, state: &mut State, tree: &Tree) {
    state.index.names.remove(&tree.name);
    note_indexes(state, &tree.name);
    if let Some(TreeState { version, .. }) = state.trees.remove(&tree.id) {
        state.obsolete.extend(version.tables().map(|(_, table)| Arc::clone(table)));
        state.obsolete_values.extend(version.values().files().map(Arc::clone));
    }
    core.publish(state, tree.id);
}

/// Ends the watches of a dropped keyspace, and frees its memory.
pub(super) fn release_tree(core: &Core, leader: &mut Leader, tree: &Tree) {
    let error = tree.check_not_dropped().expect_err("the keyspace was dropped");
    core.watches.end(tree.id, &Bounds::default(), &WatchEnd::Failed(error));
    tree.forget();
    leader.memtables.remove(tree.id);
}

impl WriteBatch {
    /// Sets `key` to `value` in `keyspace`.
    pub fn put_in(&mut self, keyspace: &Keyspace, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
        let key = key.as_ref();
        let value = value.as_ref();
        self.push_in(keyspace, Operation { keyspace: keyspace.id(), kind: ValueKind::Put, key, value });
    }

    /// Removes `key` in `keyspace`, whether it exists or not.
    pub fn delete_in(&mut self, keyspace: &Keyspace, key: impl AsRef<[u8]>) {
        let key = key.as_ref();
        self.push_in(keyspace, Operation { keyspace: keyspace.id(), kind: ValueKind::Delete, key, value: &[] });
    }

    /// Sets `key` to `value` in `keyspace`. The value expires `ttl` after the commit.
    pub fn put_with_ttl_in(
        &mut self,
        keyspace: &Keyspace,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        ttl: Duration,
    ) {
        let value = ttl::format::encode(ttl, value.as_ref());
        let key = key.as_ref();
        let kind = ValueKind::PutTtl;
        self.push_in(keyspace, Operation { keyspace: keyspace.id(), kind, key, value: &value });
    }

    /// Merges `operand` onto the value of `key` in `keyspace`.
    pub fn merge_in(&mut self, keyspace: &Keyspace, key: impl AsRef<[u8]>, operand: impl AsRef<[u8]>) {
        let key = key.as_ref();
        let value = operand.as_ref();
        self.push_in(keyspace, Operation { keyspace: keyspace.id(), kind: ValueKind::Merge, key, value });
    }

    /// Removes every key of `keyspace` in `range` with one operation; see [`delete_range`](WriteBatch::delete_range).
    pub fn delete_range_in<K: AsRef<[u8]>>(&mut self, keyspace: &Keyspace, range: impl RangeBounds<K>) {
        if let Some((key, value)) = span_of(&range) {
            let key = &key[..];
            let value = &value[..];
            self.push_in(keyspace, Operation { keyspace: keyspace.id(), kind: ValueKind::RangeDelete, key, value });
        }
    }

    fn push_in(&mut self, keyspace: &Keyspace, operation: Operation<'_>) {
        match keyspace.tree().check_unindexed() {
            Ok(()) => {
                self.join(keyspace.identity(), &[operation.keyspace]);
                self.push(operation);
            }
            Err(error) => self.reject(error),
        }
    }
}
