//! [`DB`]: the main database handle, which delegates to the other modules.
//!
//! Used on any thread. A call after [`close`](DB::close) fails with [`Closed`](crate::ErrorKind::Closed). Existing
//! iterators and values remain usable.

pub use crate::lsm::core::commit::CommitInfo;

use super::handle::EngineHandle;
use super::reader::TreeReader;
use super::snapshot::Snapshot;
use crate::base::key::SeqNum;
use crate::base::{Error, Result};
use crate::log::Lsn;
use crate::lsm::config::declarations::Declarations;
use crate::lsm::config::options::{Durability, KeyspaceOptions, Options, WriteOptions};
use crate::lsm::core::commit::{Batch, PendingCommit, VisibleCommit};
use crate::lsm::core::compaction::ManualCompaction;
use crate::lsm::core::integrity::{IntegrityCheck, IntegrityReport};
use crate::lsm::core::recovery;
use crate::lsm::core::recovery_report::RecoveryReport;
use crate::lsm::core::state::Core;
use crate::lsm::core::stats::Statistics;
use crate::lsm::data::batch::WriteBatch;
use crate::lsm::reads::value::Value;
use crate::lsm::versions::db_iter::{Bounds, DbIterator};
use crate::lsm::versions::estimate::RangeTotals;
use crate::lsm::versions::tree::TreeState;
use aidb_env::Env;
use std::ops::RangeBounds;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// A durable, ordered map of byte strings. Clones are cheap and share one engine, which closes when the last clone is
/// dropped.
///
/// ```
/// # use aidb_engine as aidb;
/// # let dir = tempfile::tempdir()?;
/// let db = aidb::DB::open(dir.path(), aidb::Options::default())?;
/// db.put("apple", "red")?;
/// db.put("pear", "green")?;
/// assert_eq!(db.get("apple")?.unwrap(), b"red");
/// let keys: Vec<Vec<u8>> = db.iter().map(|entry| Ok(entry?.key)).collect::<aidb::Result<_>>()?;
/// assert_eq!(keys, [b"apple".to_vec(), b"pear".to_vec()]);
/// db.close()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
pub struct DB(pub(in crate::lsm) Arc<EngineHandle>);

impl std::fmt::Debug for DB {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DB").field("path", &self.path()).finish_non_exhaustive()
    }
}

impl DB {
    /// Opens the engine in directory `path`, creating it unless [`Options::create_if_missing`] is off.
    ///
    /// If your process forks, open the database afterward, because its threads do not survive a fork. Daemonizing with
    /// an open database is still supported: calls in the child fail while the parent is alive, and the first call after
    /// it exits reopens the directory. Keyspaces, snapshots and transactions from before the fork never work in the
    /// child.
    ///
    /// # Errors
    /// [`Locked`](crate::ErrorKind::Locked) if the database is already open,
    /// [`InvalidArgument`](crate::ErrorKind::InvalidArgument) for an out-of-range option or a changed merge operator,
    /// [`Corruption`](crate::ErrorKind::Corruption) naming the file if durable data is corrupt or missing, or an I/O
    /// error. A failed open never loses data.
    pub fn open(path: impl AsRef<Path>, options: Options) -> Result<DB> {
        DB::open_in(Env::current(), path, options)
    }

    /// Opens the engine in directory `path` of `env`.
    ///
    /// # Errors
    /// Same as [`DB::open`].
    pub fn open_in(env: Env, path: impl AsRef<Path>, options: Options) -> Result<DB> {
        Self::open_dir(env, path.as_ref(), options, Declarations::default())
    }

    pub(super) fn open_dir(env: Env, path: &Path, options: Options, declarations: Declarations) -> Result<DB> {
        declarations.validate(&options)?;
        let mut core = recovery::open(env, path, options)?;
        core.prefix_filters = declarations.prefix_filters();
        let core = Arc::new(core);
        core.fit_cache();

        // From here on, dropping the handle stops any threads that have been started.
        let engine = DB(Arc::new(EngineHandle::new(Arc::clone(&core), declarations)));

        // Apply the declared keyspace options and disk limit before a flush or compaction can start.
        let (existing, missing): (Vec<&str>, Vec<&str>) =
            engine.0.declarations.names().partition(|name| engine.find_keyspace(name).is_some());
        for name in existing {
            engine.keyspace(name, KeyspaceOptions::default())?;
        }
        if let Some(limit) = engine.0.declarations.disk_limit {
            engine.set_disk_limit(Some(limit));
        }
        core.start_threads()?;
        engine.drop_scratch_keyspaces();
        for name in missing {
            engine.keyspace(name, KeyspaceOptions::default())?;
        }

        engine.set_scrub_every(core.options.scrub_every)?;
        if !core.options.wal {
            // Flush whatever an earlier run left in the WAL, so that the WAL is no longer needed.
            core.flush_and_wait(None)?;
        }
        Ok(engine)
    }

    /// Returns the environment that the engine runs in, which [holds](Env::hold_dir) the engine's directories.
    pub fn env(&self) -> &Env {
        &self.own().env
    }

    /// Returns the core that this handle was created with. In a forked child, that core rejects all calls.
    #[inline]
    pub(in crate::lsm) fn own(&self) -> &Core {
        &self.0.core
    }

    /// Returns the engine that should serve calls: this one or, in a forked child, the reopened one.
    #[inline]
    pub(in crate::lsm) fn here(&self) -> &DB {
        let own = self.own();
        if own.forks == aidb_env::forks() { self } else { self.0.in_child().map_or(self, DB::here) }
    }

    /// Returns the core that should serve calls in this process.
    #[inline]
    pub(in crate::lsm) fn core(&self) -> &Core {
        self.here().own()
    }

    /// Returns a reader for the default keyspace.
    #[inline]
    pub(super) fn reader(&self) -> TreeReader<'_> {
        let core = self.core();
        TreeReader::new(core, &core.tree, None)
    }

    /// Sets `key` to `value`.
    ///
    /// # Errors
    /// Same as [`DB::write_opt`].
    ///
    /// # Durability
    /// Determined by [`Options::durability`].
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<()> {
        let key = key.as_ref();
        let value = value.as_ref();
        let mut batch = WriteBatch::for_entry(key, value);
        batch.put(key, value);
        self.write(batch).map(|_| ())
    }

    /// Removes `key`, whether it exists or not.
    ///
    /// # Errors
    /// Same as [`DB::write_opt`].
    ///
    /// # Durability
    /// Determined by [`Options::durability`].
    pub fn delete(&self, key: impl AsRef<[u8]>) -> Result<()> {
        let mut batch = WriteBatch::new();
        batch.delete(key);
        self.write(batch).map(|_| ())
    }

    /// Sets `key` to `value` with a time to live (TTL). Once `ttl` has elapsed since the commit, the key reads as
    /// deleted.
    ///
    /// Iterators and snapshots keep seeing values that had not expired when they were created, and compaction
    /// eventually frees the space. Operands [merged](DB::merge) onto the value expire with it, and the next merge
    /// starts from an absent value. Expiry does not cause transaction conflicts.
    ///
    /// The TTL has microsecond resolution and is unaffected by wall clock jumps while the database is open. Time spent
    /// closed is measured by the wall clock, unless that went backward. A forward jump of more than a year may be a
    /// clock error, so it hides values without deleting them until the next merge or write with a TTL.
    ///
    /// ```
    /// # use aidb_engine as aidb;
    /// # use std::time::Duration;
    /// # let dir = tempfile::tempdir()?;
    /// # let db = aidb::DB::open(dir.path(), aidb::Options::default())?;
    /// db.put_with_ttl("session", "ada", Duration::from_secs(3600))?;
    /// assert_eq!(db.get("session")?.unwrap(), b"ada");
    /// db.put_with_ttl("session", "ada", Duration::ZERO)?;
    /// assert_eq!(db.get("session")?, None);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// Same as [`DB::write_opt`]; the maximum length of the value is 8 bytes less than usual.
    ///
    /// # Durability
    /// Determined by [`Options::durability`]. Expired values stay expired after a clean shutdown. After a crash they
    /// can only reappear if the wall clock was set back to before their expiry and no flush or compaction followed it.
    pub fn put_with_ttl(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, ttl: Duration) -> Result<()> {
        let mut batch = WriteBatch::new();
        batch.put_with_ttl(key, value, ttl);
        self.write(batch).map(|_| ())
    }

    /// Merges `operand` onto the value of `key` with [`Options::merge_operator`], without reading the value first. The
    /// value keeps its [expiry time](DB::put_with_ttl).
    ///
    /// ```
    /// # use aidb_engine as aidb;
    /// # let dir = tempfile::tempdir()?;
    /// let merge_operator = Some(std::sync::Arc::new(aidb::lsm::merge::AddI64) as std::sync::Arc<dyn aidb::MergeOperator>);
    /// let db = aidb::DB::open(dir.path(), aidb::Options { merge_operator, ..aidb::Options::default() })?;
    /// db.merge("visits", 1i64.to_le_bytes())?;
    /// db.merge("visits", 2i64.to_le_bytes())?;
    /// assert_eq!(db.get("visits")?.unwrap(), 3i64.to_le_bytes());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// Same as [`DB::write_opt`]; [`InvalidArgument`](crate::ErrorKind::InvalidArgument) if there is no operator,
    /// or a different one than for earlier merges: nothing was written. If the operator cannot merge the operand, reads
    /// of the key report it.
    ///
    /// # Durability
    /// Determined by [`Options::durability`].
    pub fn merge(&self, key: impl AsRef<[u8]>, operand: impl AsRef<[u8]>) -> Result<()> {
        let mut batch = WriteBatch::new();
        batch.merge(key, operand);
        self.write(batch).map(|_| ())
    }

    /// Removes every key in `range` with one operation, whose cost does not depend on the number of keys.
    ///
    /// Existing snapshots still see the keys, and later writes to the range are unaffected. An empty or inverted range
    /// is a no-op. Compaction eventually frees the space.
    ///
    /// ```
    /// # use aidb_engine as aidb;
    /// # let dir = tempfile::tempdir()?;
    /// # let db = aidb::DB::open(dir.path(), aidb::Options::default())?;
    /// # for key in ["log/1", "log/2", "log/3", "name"] { db.put(key, "")?; }
    /// db.delete_range(.."log/3")?;
    /// let left: Vec<Vec<u8>> = db.iter().map(|entry| Ok(entry?.key)).collect::<aidb::Result<_>>()?;
    /// assert_eq!(left, [b"log/3".to_vec(), b"name".to_vec()]);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// Same as [`DB::write_opt`]. The key length limit applies to both bounds.
    ///
    /// # Durability
    /// Determined by [`Options::durability`].
    pub fn delete_range<K: AsRef<[u8]>>(&self, range: impl RangeBounds<K>) -> Result<()> {
        let mut batch = WriteBatch::new();
        batch.delete_range(range);
        self.write(batch).map(|_| ())
    }

    /// Returns the value of `key`.
    ///
    /// # Errors
    /// [`InvalidArgument`](crate::ErrorKind::InvalidArgument) if the key has merge operands and the operator is missing
    /// or fails. Corruption or an I/O error in a table that may hold the key.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Value>> {
        self.reader().get(key.as_ref())
    }

    /// Looks up all `keys` at a single point in time, and returns their values in the same order.
    ///
    /// This is faster than separate gets, because nearby keys share a search and adjacent blocks are read together.
    /// On Linux, blocks that are not in memory are also requested from the device in parallel.
    ///
    /// ```
    /// # use aidb_engine as aidb;
    /// # let dir = tempfile::tempdir()?;
    /// # let db = aidb::DB::open(dir.path(), aidb::Options::default())?;
    /// db.put("apple", "red")?;
    /// let colours = db.multi_get(["pear", "apple"])?;
    /// assert!(colours[0].is_none());
    /// assert_eq!(colours[1].as_deref(), Some(&b"red"[..]));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// Fails if [`DB::get`] would fail for any of the keys.
    pub fn multi_get<K: AsRef<[u8]>>(&self, keys: impl IntoIterator<Item = K>) -> Result<Vec<Option<Value>>> {
        self.reader().get_many(&Vec::from_iter(keys))
    }

    /// Starts reading the block for `key` in the background. Returns false while [`get`](Self::get) would still block
    /// on it.
    ///
    /// This lets one thread keep many reads in flight. The result is only a hint, because a get may need another block
    /// or a blob file, and not every OS reports what is cached. Errors are reported by the get.
    pub fn prefetch(&self, key: impl AsRef<[u8]>) -> bool {
        let core = self.core();
        core.check_open().is_err() || core.tree.load().prefetch(key.as_ref())
    }

    /// Returns whether enough reads wait for the device that it pays to [prefetch](Self::prefetch) them.
    #[doc(hidden)]
    #[inline]
    pub fn reads_are_cold(&self) -> bool {
        self.core().cache.gauge().is_cold()
    }

    /// Reports `reads` that the caller has seen wait for the device, so that reads count as cold at once.
    #[doc(hidden)]
    pub fn note_device_reads(&self, reads: u32) {
        self.core().cache.gauge().note_device_reads(reads as usize);
    }

    /// Charges for prefetching `keys` keys. Reads stop counting as cold unless enough of those go to the device.
    #[doc(hidden)]
    pub fn charge_prefetches(&self, keys: usize) {
        self.core().cache.gauge().admit(keys);
    }

    /// Returns upper bounds on the entries in `from..to`, or `None` if more than `tables_max` tables overlap it.
    #[doc(hidden)]
    pub fn range_totals(&self, from: &[u8], to: &[u8], tables_max: usize) -> Option<RangeTotals> {
        let core = self.core();
        core.check_open().ok()?;
        core.tree.load().range_totals(from, to, tables_max)
    }

    /// Returns true if `key` has a value.
    ///
    /// # Errors
    /// Same as [`DB::get`].
    pub fn contains_key(&self, key: impl AsRef<[u8]>) -> Result<bool> {
        self.reader().contains(key.as_ref())
    }

    /// Commits `batch` with the default [`Options::durability`].
    ///
    /// ```
    /// # use aidb_engine as aidb;
    /// # let dir = tempfile::tempdir()?;
    /// # let db = aidb::DB::open(dir.path(), aidb::Options::default())?;
    /// let mut batch = aidb::WriteBatch::new();
    /// batch.put("from", "90");
    /// batch.put("to", "10");
    /// db.write(batch)?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// Same as [`DB::write_opt`].
    #[inline]
    pub fn write(&self, batch: WriteBatch) -> Result<CommitInfo> {
        self.write_opt(batch, WriteOptions::default())
    }

    /// Commits `batch`: all of its operations become visible at the same time.
    ///
    /// # Errors
    /// [`InvalidArgument`](crate::ErrorKind::InvalidArgument) if a key, a value or the batch exceeds its
    /// limit, in which case nothing was written. [`Poisoned`](crate::ErrorKind::Poisoned) if an
    /// earlier write or sync failed. If this write's own append or sync fails, that error is returned and the outcome
    /// is unknown until the next open. If the write stalls on a flush or compaction that fails, that error is returned
    /// and nothing was written.
    ///
    /// # Durability
    /// Determined by `options.durability` or else by [`Options::durability`], see [`Durability`]. Recovery never
    /// restores later writes without this one.
    #[inline]
    pub fn write_opt(&self, batch: WriteBatch, options: WriteOptions) -> Result<CommitInfo> {
        let core = self.core();
        let durability = options.durability.unwrap_or(core.options.durability);
        core.commit(PendingCommit { batch: Batch::Small(batch), durability, check: None })
    }

    /// Makes everything committed so far as durable as requested.
    ///
    /// # Errors
    /// The log could not be written or synced; the engine is poisoned.
    pub fn persist(&self, durability: Durability) -> Result<()> {
        self.core().persist(durability)
    }

    /// Returns once the log is durable up to `lsn`, a [`CommitInfo::lsn`]. One sync serves all waiting callers.
    ///
    /// # Errors
    /// Same as [`DB::persist`].
    pub fn sync_to(&self, lsn: Lsn) -> Result<()> {
        let core = self.core();
        core.options.check_durability(Durability::Sync)?;
        core.check_running()?;
        core.wake_flusher();
        core.sync_commits(lsn)
    }

    /// Iterates over all keys in order, from either end, as of this moment: later writes are not visible.
    ///
    /// An error, such as corruption, failed I/O or a closed database, is returned as the last item.
    pub fn iter(&self) -> DbIterator {
        self.range::<[u8; 0]>(..)
    }

    /// Iterates over the keys in `range`.
    ///
    /// ```
    /// # use aidb_engine as aidb;
    /// # let dir = tempfile::tempdir()?;
    /// # let db = aidb::DB::open(dir.path(), aidb::Options::default())?;
    /// # for key in ["a", "b", "c", "d"] { db.put(key, "")?; }
    /// let last = db.range("b".."d").next_back().unwrap()?;
    /// assert_eq!(last.key, b"c");
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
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

    /// Takes a consistent point-in-time snapshot, which keeps the engine open.
    pub fn snapshot(&self) -> Snapshot {
        Snapshot::new(self.here().clone(), Core::readable)
    }

    /// Flushes all memtables to tables and waits for completion.
    ///
    /// # Errors
    /// The flush failed. It is retried in the background, and no data is lost.
    pub fn flush(&self) -> Result<()> {
        self.core().flush_and_wait(None)
    }

    /// Flushes the memtables so that WAL segments can be released, and returns how many bytes were freed or recycled.
    /// The active segment is kept.
    ///
    /// # Errors
    /// Same as [`flush`](DB::flush).
    pub fn cleanup_wal(&self) -> Result<u64> {
        let bytes = || self.core().log.segments().iter().map(|segment| segment.file_bytes).sum::<u64>();
        let before = bytes();
        self.flush()?;
        Ok(before.saturating_sub(bytes()))
    }

    /// Flushes, then compacts every table down to the last level in use, and waits for it.
    ///
    /// This also completes a key rotation: afterward all tables and the WAL follow the current [`Options::encryption`],
    /// and older keys are only needed for backups.
    ///
    /// # Errors
    /// A flush or compaction failed; nothing is lost.
    pub fn force_compaction(&self) -> Result<()> {
        let core = self.core();
        core.flush_and_wait(None)?;
        let trees: Vec<_> = core.state.lock().trees.values().map(|tree_state| Arc::clone(&tree_state.tree)).collect();
        ManualCompaction::of_all(core, &trees)?;
        core.drop_old_log_keys()
    }

    /// Flushes any memtables that overlap `range`, compacts all overlapping tables down to the last level in use, and
    /// waits for completion.
    ///
    /// Use this to reclaim space after many deletes or to speed up reads in the range. Writes and background
    /// compactions continue meanwhile, and closing the database cancels it.
    ///
    /// # Errors
    /// Same as [`DB::force_compaction`].
    pub fn compact_range<K: AsRef<[u8]>>(&self, range: impl RangeBounds<K>) -> Result<()> {
        let core = self.core();
        ManualCompaction::of_range(core, &core.tree, &Bounds::from_range(&range))
    }

    /// Verifies every table, the directory, the MANIFEST and the level invariants. Problems are returned in the report.
    ///
    /// # Errors
    /// The directory could not be listed, or the engine is closed.
    pub fn validate_integrity(&self) -> Result<IntegrityReport> {
        IntegrityCheck::run(self.core())
    }

    /// Returns whether a fatal error has disabled writes until the database is reopened.
    #[doc(hidden)]
    pub fn is_poisoned(&self) -> bool {
        self.core().halted.load(Ordering::Acquire)
    }

    /// [Poisons](Self::is_poisoned) the database if its directory or WAL has been deleted. An idle database does not
    /// notice that by itself.
    #[doc(hidden)]
    pub fn check_files(&self) {
        self.core().check_files();
    }

    /// Returns the error that writes get once the database [is poisoned](Self::is_poisoned).
    #[doc(hidden)]
    pub fn poison_error(&self) -> Option<Error> {
        if self.is_poisoned() { self.core().state.lock().poisoned.clone() } else { None }
    }

    /// Returns counters and sizes; see [`Statistics`].
    pub fn statistics(&self) -> Statistics {
        self.core().statistics()
    }

    /// Returns what opening the database replayed from its WAL, and what it discarded.
    pub fn recovery_report(&self) -> RecoveryReport {
        self.core().recovery
    }

    /// Returns the last commit that may be from a release before 0.6.0. It advances whenever such a release has written.
    pub(crate) fn inherited_seq(&self) -> SeqNum {
        self.core().inherited_seq
    }

    /// Returns the newest sequence number that readers see.
    pub fn visible_seq(&self) -> SeqNum {
        self.core().readable()
    }

    /// Returns the sequence number up to which all commits are flushed. These survive any crash, even without a
    /// [WAL](Options::wal).
    pub fn flushed_seq(&self) -> SeqNum {
        let core = self.core();
        // Load this first, because the memtables may also hold later commits.
        let visible_seq = core.visible();
        let state = core.state.lock();
        let memtable_starts = state.trees.values().filter_map(TreeState::begin).map(|begin| begin.seq);
        memtable_starts.min().map_or(visible_seq, |begin| begin.min(visible_seq))
    }

    /// Returns the TTL clock, in microseconds since 1970-01-01 UTC, or 0 if no value ever had a TTL. It never
    /// decreases, and differs from the wall clock if that was wrong.
    pub fn clock(&self) -> u64 {
        let core = self.core();
        core.clock.now(&core.env)
    }

    /// Makes everything durable, stops the background threads and releases the directory, for all clones.
    ///
    /// Unless the WAL is short, the memtables are flushed, so that the next open is quick.
    ///
    /// Dropping the last clone does the same, but cannot report a failure. Closing again does nothing.
    ///
    /// # Errors
    /// The log could not be synced; without a [log](Options::wal), the memtables could not be flushed.
    pub fn close(&self) -> Result<()> {
        self.here().0.close()
    }

    /// Returns the absolute path at which the directory was opened, even if it has been moved since.
    pub fn path(&self) -> &Path {
        &self.own().dir
    }
}

/// Methods used by the command layer.
impl DB {
    /// Commits a non-empty batch with [`Durability::Os`]. May call `ordered` once the batch's WAL position is fixed,
    /// before it becomes visible. `ordered` must not wait for a later commit.
    #[doc(hidden)]
    pub fn write_in_order(&self, batch: WriteBatch, ordered: &mut dyn FnMut()) -> Result<CommitInfo> {
        let commit = PendingCommit { batch: Batch::Small(batch), durability: Durability::Os, check: None };
        self.core().finish_commit(self.core().begin_commit(commit, Some(ordered))?)
    }

    /// Waits until the batches that were [ordered](Self::write_in_order) so far are visible.
    #[doc(hidden)]
    pub fn await_ordered(&self) {
        self.core().pipeline.drain();
    }

    /// Prefetches filter blocks for upcoming gets of `keys`, so that their CPU cache misses overlap.
    #[doc(hidden)]
    pub fn warm<'k>(&self, keys: impl Iterator<Item = &'k [u8]>) {
        let core = self.core();
        if core.check_open().is_ok() {
            let current = core.tree.load();
            for key in keys {
                current.warm(key);
            }
        }
    }
}

/// Two-phase writes, which let one thread apply many batches and then wait for a single sync.
impl DB {
    /// Commits `batch` without waiting for the sync.
    pub(crate) fn begin_write(&self, batch: WriteBatch, options: WriteOptions) -> Result<VisibleCommit> {
        let core = self.core();
        let durability = options.durability.unwrap_or(core.options.durability);
        let commit = PendingCommit { batch: Batch::Small(batch), durability, check: None };
        if commit.batch.is_empty() { core.begin_empty_commit(commit) } else { core.begin_commit(commit, None) }
    }

    /// Waits until the write is as durable as requested.
    pub(crate) fn finish_write(&self, commit: VisibleCommit) -> Result<CommitInfo> {
        self.core().finish_commit(commit)
    }
}
