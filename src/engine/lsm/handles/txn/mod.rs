//! [`Transaction`]: reads at one snapshot, and buffered writes that commit atomically.
//!
//! A transaction is used by one thread at a time, although its iterators may be on other threads. Until it commits, the
//! engine holds only its snapshot and locks, so dropping it rolls it back.
//!
//! | File | Purpose |
//! |---|---|
//! | `write_set` | buffered writes indexed by key, and savepoints |
//! | `write_view`, `own_hints` | buffered writes as iterators see them, and hints for skipping deleted keys |
//! | `retry`, `try_transact`, `attempts` | automatic retry on conflict, and atomic single-key updates |
//! | `rows` | the steps with which typed maps replace a row |
//!
//! Conflict detection and locking are in `core::isolation`.
//!
//! **Isolation is serializable** for optimistic and pessimistic transactions in any combination. At commit, the read
//! set is validated against all commits since those reads. It includes keys that were not found and ranges that an
//! iterator traversed. If none of them was written, the transaction behaves as if it ran alone at its commit point.
//! Otherwise the commit fails with [`Conflict`](crate::ErrorKind::Conflict) and writes nothing. A transaction with no
//! writes or locks serializes at its snapshot and never conflicts, nor does one with no reads.
//!
//! A pessimistic transaction avoids conflicts by locking. It locks the keys that it writes, and those that it reads
//! with [`get_for_update`](Transaction::get_for_update) and [`get_for_share`](Transaction::get_for_share), which return
//! the newest committed value. No other pessimistic transaction can change such a key before this one ends, so these
//! reads cause no conflict between the two. Other reads use the snapshot and are checked at the commit, as in an
//! optimistic transaction. Optimistic transactions and plain writes ignore locks: they succeed, and the pessimistic
//! transaction that has read their key conflicts. Locks do not cover ranges.
//!
//! Source: Kung and Robinson, "On Optimistic Methods for Concurrency Control" (1981); for ranges FoundationDB's
//! resolver.

mod attempts;
mod discard;
mod own_hints;
mod retry;
mod rows;
mod try_transact;
mod write_set;
mod write_view;

pub(crate) use try_transact::TxnAttempt;

use super::db::DB;
use super::keyspace::Keyspace;
use super::reader::TreeReader;
use super::snapshot::Snapshot;
use crate::base::key::{SeqNum, ValueKind};
use crate::base::sorted_map::SortedMap;
use crate::base::{Error, ErrorKind, Result};
use crate::lsm::config::options::Durability;
use crate::lsm::core::commit::CommitInfo;
use crate::lsm::core::commit::{Batch, PendingCommit};
use crate::lsm::core::isolation::held_locks::{HeldLocks, LOCK_BYTES};
use crate::lsm::core::isolation::locks::Mode;
use crate::lsm::core::isolation::read_set::{self, ReadSet, Recorded};
use crate::lsm::core::isolation::recent_commits::Checking;
use crate::lsm::core::isolation::reservations::Committer;
use crate::lsm::core::isolation::validation::Validation;
use crate::lsm::core::state::Core;
use crate::lsm::data::batch::format::DEFAULT_KEYSPACE;
use crate::lsm::data::batch::format::Operation;
use crate::lsm::data::internal_iterator::MergingIterator;
use crate::lsm::data::ranges::{CoverSource, Edge, Layer, RangeTombstones, span_of};
use crate::lsm::data::ttl;
use crate::lsm::reads::value::Value;
use crate::lsm::versions::db_iter::{Bounds, DbIterator, ReadObserver, ReadView, Source, TXN_SEQ};
use crate::lsm::versions::skip_ranges::{SkipRangeReader, SkipRanges};
use crate::lsm::versions::tree::Tree;
use crate::lsm::versions::version::SuperVersion;
use aidb_env::planted;
use aidb_env::{Mutex, hooks};
use own_hints::TxnSkipHints;
use std::fmt;
use std::ops::RangeBounds;
use std::sync::Arc;
use std::time::Duration;
use write_set::WriteSet;
use write_view::{WriteView, WriteViewCursor};

/// Coverage points that simulations with transactions should reach.
pub const TXN_MARKS: &[&str] = &[
    "txn.commit",
    "txn.conflict_group",
    "txn.conflict_key",
    "txn.conflict_range",
    "txn.conflict_recent",
    "txn.deadlock",
    "txn.lock_timeout",
    "txn.read_only",
    "txn.upgrade",
    "txn.wait",
];

/// Transaction bugs that the simulator can enable, as (name, effect).
pub const TXN_PLANTED_BUGS: &[(&str, &str)] = &[
    ("txn_closure_writes_directly", "a closure can write through a handle, which survives its rollback"),
    ("txn_deadlock_unseen", "deadlocks go undetected until the lock timeout"),
    ("txn_group_unchecked", "the read set is not validated against earlier batches in the commit group"),
    ("txn_lock_not_taken", "every lock request is granted"),
    ("txn_lock_released_early", "locks are released before the commit is visible"),
    ("txn_misses_unrecorded", "missing keys are left out of the read set"),
    ("txn_range_end_unrecorded", "an exhausted iterator leaves the gap after its last entry out of the read set"),
    ("txn_range_deletes_unchecked", "validation ignores range deletes"),
    ("txn_ranges_unchecked", "validation ignores scanned ranges"),
    ("txn_reservation_ignored", "writers do not wait for a starving transaction"),
    ("txn_rollback_keeps_lock", "rolling back to a savepoint leaks the locks taken after it"),
    ("txn_recent_cut_unseen", "validation misses writes evicted from the recent-commit list"),
    ("txn_second_check_skipped", "commits made during validation are not checked"),
    ("txn_tables_unchecked", "validation ignores data flushed since the transaction began"),
    ("txn_upgrade_ignores_readers", "a shared lock becomes exclusive although others hold it shared"),
    ("txn_validation_skipped", "transactions commit without validation"),
];

/// The step that follows a visible commit.
type SyncCommit = fn(&Core, CommitInfo, Durability) -> Result<()>;

/// Options for [`DB::transaction`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransactionOptions {
    /// Lock keys that are written, or read for update or for share, so that other transactions wait instead of failing.
    /// The default, false, suits rare conflicts.
    pub pessimistic: bool,
    /// Timeout for acquiring one lock. Default 1 s. With zero, a contended lock fails immediately.
    ///
    /// A manual pessimistic commit waits at most half as long for keys that a [retried closure](DB::try_transact)
    /// has reserved.
    pub lock_timeout: Duration,
    /// Approximate memory limit for the write set, read set and locks. Default 256 MiB. Regardless of this limit, a
    /// commit must write less than 2 GiB. Iterators use a second copy of the writes to their keyspace, which is not
    /// counted.
    pub bytes_max: usize,
}

impl Default for TransactionOptions {
    fn default() -> TransactionOptions {
        TransactionOptions { pessimistic: false, lock_timeout: Duration::from_secs(1), bytes_max: 256 << 20 }
    }
}

/// A point in a transaction to which its writes can be rolled back; see [`Transaction::savepoint`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Savepoint {
    number: u64,
    operations: usize,
    locks: usize,
}

/// A serializable transaction, which reads from one snapshot and commits its writes atomically. It keeps the engine
/// open, and dropping it rolls it back.
///
/// Reads see the engine at the beginning of the transaction, plus the transaction's own writes. An iterator sees the
/// writes made before its creation.
///
/// So that a hot key can be updated many times per sync, reads also see commits whose sync is still in progress. Act on
/// what you have read only after [`commit`](Self::commit), which waits for those syncs even if nothing was written.
///
/// A transaction never conflicts if it only reads without locks, or only puts and deletes unindexed data.
///
/// ```
/// # use aidb_engine as aidb;
/// # let dir = tempfile::tempdir()?;
/// let db = aidb::DB::open(dir.path(), aidb::Options::default())?;
/// db.put("stock", "3")?;
/// let mut buyer = db.transaction(aidb::TransactionOptions::default());
/// let mut other = db.transaction(aidb::TransactionOptions::default());
/// for transaction in [&mut buyer, &mut other] {
///     let stock: u32 = std::str::from_utf8(&transaction.get("stock")?.unwrap())?.parse()?;
///     transaction.put("stock", (stock - 1).to_string())?;
/// }
/// buyer.commit()?;
/// let error = other.commit().unwrap_err(); // the stock changed after it was read
/// assert_eq!(*error.kind(), aidb::ErrorKind::Conflict);
/// assert_eq!(db.get("stock")?.unwrap(), b"2");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct Transaction {
    engine: DB,
    snapshot: Snapshot,
    writes: WriteSet,
    /// Private skip ranges for each keyspace that the transaction has written to.
    private_skips: SortedMap<u32, Arc<SkipRanges>>,
    /// Number of writes so far, which acts as the sequence number for those ranges.
    changes: SeqNum,
    reads: Arc<Mutex<ReadSet>>,
    /// The IDs of the savepoints that are still valid, oldest first.
    savepoints: Vec<u64>,
    /// The transaction's locks, or `None` if it is optimistic.
    held_locks: Option<HeldLocks>,
    /// The last deadlock error, kept so that the transaction is retried even if its closure swallows the error.
    deadlock: Option<Error>,
}

impl DB {
    /// Begins a transaction that reads from a snapshot taken now.
    ///
    /// ```
    /// # use aidb_engine as aidb;
    /// # let dir = tempfile::tempdir()?;
    /// let db = aidb::DB::open(dir.path(), aidb::Options::default())?;
    /// db.put("from", "100")?;
    /// let mut transaction = db.transaction(aidb::TransactionOptions::default());
    /// transaction.put("from", "90")?;
    /// transaction.put("to", "10")?;
    /// assert_eq!(transaction.get("to")?.unwrap(), b"10");
    /// assert_eq!(db.get("to")?, None);
    /// transaction.commit()?;
    /// assert_eq!(db.get("to")?.unwrap(), b"10");
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[inline(never)]
    pub fn transaction(&self, options: TransactionOptions) -> Transaction {
        let TransactionOptions { pessimistic, lock_timeout, bytes_max } = options;
        let engine = self.here().clone();
        let snapshot = Snapshot::new(engine.clone(), Core::visible);
        let reads = Arc::new(Mutex::new(ReadSet::new(bytes_max)));
        let held_locks = pessimistic.then(|| HeldLocks::new(&engine.own().locks, lock_timeout));
        let writes = WriteSet::default();
        let private_skips = SortedMap::new();
        let savepoints = Vec::new();
        Transaction {
            engine,
            snapshot,
            writes,
            private_skips,
            changes: SeqNum(0),
            reads,
            savepoints,
            held_locks,
            deadlock: None,
        }
    }
}

impl Transaction {
    /// Returns the sequence number of the newest visible commit.
    pub fn seq(&self) -> SeqNum {
        self.snapshot.seq()
    }

    /// Returns the value of `key` as of the transaction's snapshot, unless the transaction has written it. For a key
    /// that was read under a lock, returns the latest committed value instead of the snapshot's.
    ///
    /// # Errors
    /// Same as [`DB::get`]; [`InvalidArgument`](crate::ErrorKind::InvalidArgument) if the transaction would take
    /// more memory than [`TransactionOptions::bytes_max`].
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Value>> {
        self.get_at(self.default_tree(), key.as_ref())
    }

    /// Returns the value of `key` in `keyspace`; see [`get`](Transaction::get).
    ///
    /// # Errors
    /// Same as [`get`](Transaction::get), and if the keyspace was dropped or belongs to another engine.
    pub fn get_in(&self, keyspace: &Keyspace, key: impl AsRef<[u8]>) -> Result<Option<Value>> {
        self.get_at(self.tree_of(keyspace)?, key.as_ref())
    }

    /// Like calling [`get`](Transaction::get) for each key in order, but faster; see [`DB::multi_get`].
    ///
    /// # Errors
    /// Fails if [`get`](Transaction::get) would fail for any of the keys.
    pub fn multi_get<K: AsRef<[u8]>>(&self, keys: impl IntoIterator<Item = K>) -> Result<Vec<Option<Value>>> {
        self.get_many(self.default_tree(), &Vec::from_iter(keys))
    }

    /// Returns the value of each of `keys` in `keyspace`; see [`multi_get`](Transaction::multi_get).
    ///
    /// # Errors
    /// Fails if [`get_in`](Transaction::get_in) would fail for any of the keys.
    pub fn multi_get_in<K: AsRef<[u8]>>(
        &self,
        keyspace: &Keyspace,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<Vec<Option<Value>>> {
        self.get_many(self.tree_of(keyspace)?, &Vec::from_iter(keys))
    }

    /// Locks `key` exclusively, and returns its newest committed value or the transaction's own.
    ///
    /// In an optimistic transaction this is [`get`](Transaction::get).
    ///
    /// ```
    /// # use aidb_engine as aidb;
    /// # let dir = tempfile::tempdir()?;
    /// # let db = aidb::DB::open(dir.path(), aidb::Options::default())?;
    /// # db.put("stock", "3")?;
    /// let options = aidb::TransactionOptions { pessimistic: true, ..aidb::TransactionOptions::default() };
    /// let mut buyer = db.transaction(options);
    /// let stock: u32 = std::str::from_utf8(&buyer.get_for_update("stock")?.unwrap())?.parse()?;
    /// buyer.put("stock", (stock - 1).to_string())?;
    /// buyer.commit()?; // no other locking transaction has changed the stock
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// [`TimedOut`](crate::ErrorKind::TimedOut) if the lock is not acquired within
    /// [`TransactionOptions::lock_timeout`], or an immediate [`Deadlock`](crate::ErrorKind::Deadlock) if its holders
    /// are waiting for this transaction. Neither error releases any locks, so resolve a deadlock by rolling back, at
    /// least to a savepoint from before the locks were taken. Otherwise as [`get`](Transaction::get).
    pub fn get_for_update(&mut self, key: impl AsRef<[u8]>) -> Result<Option<Value>> {
        self.get_locked(&self.default_tree().clone(), key.as_ref(), Mode::Exclusive)
    }

    /// Locks `key` of `keyspace`; see [`get_for_update`](Transaction::get_for_update).
    ///
    /// # Errors
    /// Same as [`get_for_update`](Transaction::get_for_update) and [`get_in`](Transaction::get_in).
    pub fn get_for_update_in(&mut self, keyspace: &Keyspace, key: impl AsRef<[u8]>) -> Result<Option<Value>> {
        self.get_locked(self.tree_of(keyspace)?, key.as_ref(), Mode::Exclusive)
    }

    /// Locks `key` in shared mode, and returns its newest committed value or the transaction's own. Other transactions
    /// may share the lock, but no pessimistic one can change the key.
    ///
    /// In an optimistic transaction this is [`get`](Transaction::get). If two transactions share a lock and then write
    /// the key, they deadlock. Read keys that you will write with [`get_for_update`](Transaction::get_for_update).
    ///
    /// # Errors
    /// Same as [`get_for_update`](Transaction::get_for_update).
    pub fn get_for_share(&mut self, key: impl AsRef<[u8]>) -> Result<Option<Value>> {
        self.get_locked(&self.default_tree().clone(), key.as_ref(), Mode::Shared)
    }

    /// Locks `key` of `keyspace`; see [`get_for_share`](Transaction::get_for_share).
    ///
    /// # Errors
    /// Same as [`get_for_update_in`](Transaction::get_for_update_in).
    pub fn get_for_share_in(&mut self, keyspace: &Keyspace, key: impl AsRef<[u8]>) -> Result<Option<Value>> {
        self.get_locked(self.tree_of(keyspace)?, key.as_ref(), Mode::Shared)
    }

    /// Returns true if `key` has a value.
    ///
    /// # Errors
    /// Same as [`get`](Transaction::get).
    pub fn contains_key(&self, key: impl AsRef<[u8]>) -> Result<bool> {
        Ok(self.get(key)?.is_some())
    }

    /// Returns true if `key` has a value in `keyspace`.
    ///
    /// # Errors
    /// Same as [`get_in`](Transaction::get_in).
    pub fn contains_key_in(&self, keyspace: &Keyspace, key: impl AsRef<[u8]>) -> Result<bool> {
        Ok(self.get_in(keyspace, key)?.is_some())
    }

    /// Iterates over all keys in order, from either end; see [`DB::iter`]. Only the keys and gaps that the iterator
    /// passes count as read.
    pub fn iter(&self) -> DbIterator {
        self.range::<[u8; 0]>(..)
    }

    /// Iterates over the keys in `range`.
    pub fn range<K: AsRef<[u8]>>(&self, range: impl RangeBounds<K>) -> DbIterator {
        self.iter_at(Ok(self.default_tree()), Bounds::from_range(&range))
    }

    /// Iterates over the keys from `low` up to but not including `high`.
    pub fn scan(&self, low: impl AsRef<[u8]>, high: impl AsRef<[u8]>) -> DbIterator {
        self.range(low.as_ref()..high.as_ref())
    }

    /// Iterates over the keys that begin with `prefix`.
    pub fn prefix(&self, prefix: impl AsRef<[u8]>) -> DbIterator {
        self.iter_at(Ok(self.default_tree()), Bounds::from_prefix(prefix.as_ref()))
    }

    /// Iterates over all keys of `keyspace` in order; see [`iter`](Transaction::iter).
    pub fn iter_in(&self, keyspace: &Keyspace) -> DbIterator {
        self.range_in::<[u8; 0]>(keyspace, ..)
    }

    /// Iterates over the keys of `keyspace` in `range`.
    pub fn range_in<K: AsRef<[u8]>>(&self, keyspace: &Keyspace, range: impl RangeBounds<K>) -> DbIterator {
        self.iter_at(self.tree_of(keyspace), Bounds::from_range(&range))
    }

    /// Iterates over the keys of `keyspace` that begin with `prefix`.
    pub fn prefix_in(&self, keyspace: &Keyspace, prefix: impl AsRef<[u8]>) -> DbIterator {
        self.iter_at(self.tree_of(keyspace), Bounds::from_prefix(prefix.as_ref()))
    }

    /// Sets `key` to `value`. Other readers see the write after the commit. A pessimistic transaction locks the key.
    ///
    /// # Errors
    /// [`InvalidArgument`](crate::ErrorKind::InvalidArgument) if the key, the value or all writes together exceed a
    /// limit, or if the transaction would take more memory than
    /// [`TransactionOptions::bytes_max`]. In a pessimistic transaction also as
    /// [`get_for_update`](Transaction::get_for_update). After an error the transaction is unchanged.
    pub fn put(&mut self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<()> {
        let key = key.as_ref();
        let value = value.as_ref();
        let operation = Operation { keyspace: DEFAULT_KEYSPACE, kind: ValueKind::Put, key, value };
        self.write(&self.default_tree().clone(), operation)
    }

    /// Sets `key` to `value` in `keyspace`; see [`put`](Transaction::put).
    ///
    /// # Errors
    /// Same as [`put`](Transaction::put), and if the keyspace was dropped or belongs to another engine.
    pub fn put_in(&mut self, keyspace: &Keyspace, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<()> {
        let key = key.as_ref();
        let value = value.as_ref();
        let operation = Operation { keyspace: keyspace.id(), kind: ValueKind::Put, key, value };
        self.write(self.unindexed_tree(keyspace)?, operation)
    }

    /// Removes `key`, whether it exists or not. Other readers see the removal after the commit.
    ///
    /// # Errors
    /// Same as [`put`](Transaction::put).
    pub fn delete(&mut self, key: impl AsRef<[u8]>) -> Result<()> {
        let key = key.as_ref();
        let value = &[][..];
        let operation = Operation { keyspace: DEFAULT_KEYSPACE, kind: ValueKind::Delete, key, value };
        self.write(&self.default_tree().clone(), operation)
    }

    /// Removes `key` in `keyspace`; see [`delete`](Transaction::delete).
    ///
    /// # Errors
    /// Same as [`put_in`](Transaction::put_in).
    pub fn delete_in(&mut self, keyspace: &Keyspace, key: impl AsRef<[u8]>) -> Result<()> {
        let key = key.as_ref();
        let value = &[][..];
        let operation = Operation { keyspace: keyspace.id(), kind: ValueKind::Delete, key, value };
        self.write(self.unindexed_tree(keyspace)?, operation)
    }

    /// Sets `key` to `value`, which expires `ttl` after the commit; see [`DB::put_with_ttl`]. Before the commit it
    /// does not expire.
    ///
    /// # Errors
    /// Same as [`put`](Transaction::put).
    pub fn put_with_ttl(&mut self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, ttl: Duration) -> Result<()> {
        let keyspace = DEFAULT_KEYSPACE;
        let kind = ValueKind::PutTtl;
        let value = ttl::format::encode(ttl, value.as_ref());
        let operation = Operation { keyspace, kind, key: key.as_ref(), value: &value };
        self.write(&self.default_tree().clone(), operation)
    }

    /// Sets `key` to `value` in `keyspace`, with expiry; see [`put_with_ttl`](Transaction::put_with_ttl).
    ///
    /// # Errors
    /// Same as [`put_in`](Transaction::put_in).
    pub fn put_with_ttl_in(
        &mut self,
        keyspace: &Keyspace,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        ttl: Duration,
    ) -> Result<()> {
        let value = ttl::format::encode(ttl, value.as_ref());
        let operation =
            Operation { keyspace: keyspace.id(), kind: ValueKind::PutTtl, key: key.as_ref(), value: &value };
        self.write(self.unindexed_tree(keyspace)?, operation)
    }

    /// Merges `operand` onto the value of `key`; see [`DB::merge`].
    ///
    /// A merge reads nothing, and so never conflicts. The exception is a second merge onto a key whose two operands the
    /// operator does not combine. Reading the key afterwards counts as a read of the committed value.
    ///
    /// # Errors
    /// Same as [`put`](Transaction::put) and [`DB::merge`]. If the transaction has written the key before, the
    /// operator runs at once, and the merge fails if the operator does.
    pub fn merge(&mut self, key: impl AsRef<[u8]>, operand: impl AsRef<[u8]>) -> Result<()> {
        self.merge_at(&self.default_tree().clone(), key.as_ref(), operand.as_ref())
    }

    /// Merges `operand` onto the value of `key` in `keyspace`; see [`merge`](Transaction::merge).
    ///
    /// # Errors
    /// Same as [`merge`](Transaction::merge) and [`put_in`](Transaction::put_in).
    pub fn merge_in(&mut self, keyspace: &Keyspace, key: impl AsRef<[u8]>, operand: impl AsRef<[u8]>) -> Result<()> {
        self.merge_at(self.unindexed_tree(keyspace)?, key.as_ref(), operand.as_ref())
    }

    /// Removes every key in `range`; an empty range has no effect. Other readers see the removal after the commit.
    /// Later writes of this transaction into the range are kept.
    ///
    /// A range delete reads nothing, and so never causes a conflict for this transaction. Other transactions that have
    /// read a key in the range conflict if they commit later. Since locks do not cover ranges, it takes none and waits
    /// for none. A pessimistic transaction that has locked and read a key in the range fails at its commit.
    ///
    /// # Errors
    /// [`InvalidArgument`](crate::ErrorKind::InvalidArgument) as [`put`](Transaction::put).
    pub fn delete_range<K: AsRef<[u8]>>(&mut self, range: impl RangeBounds<K>) -> Result<()> {
        self.write_range(&self.default_tree().clone(), &range)
    }

    /// Removes every key of `keyspace` in `range`; see [`delete_range`](Transaction::delete_range).
    ///
    /// # Errors
    /// Same as [`delete_range`](Transaction::delete_range), and if the keyspace was dropped or belongs to another
    /// engine.
    pub fn delete_range_in<K: AsRef<[u8]>>(&mut self, keyspace: &Keyspace, range: impl RangeBounds<K>) -> Result<()> {
        self.write_range(self.unindexed_tree(keyspace)?, &range)
    }

    /// Sets a savepoint, to which [`rollback_to`](Transaction::rollback_to) can return any number of times.
    pub fn savepoint(&mut self) -> Savepoint {
        let number = self.engine.own().locks.number();
        self.savepoints.push(number);
        let locks = self.held_locks.as_ref().map_or(0, HeldLocks::len);
        Savepoint { number, operations: self.writes.len(), locks }
    }

    /// Undoes the writes since `savepoint` and releases the locks taken since then. Upgraded locks revert to shared.
    ///
    /// Reads made under a released lock leave the read set. All other reads are still validated at commit, because the
    /// application may have acted on them. Later savepoints become invalid.
    ///
    /// # Errors
    /// [`InvalidArgument`](crate::ErrorKind::InvalidArgument) if the savepoint is invalid or belongs to another
    /// transaction.
    pub fn rollback_to(&mut self, savepoint: Savepoint) -> Result<()> {
        let Some(at) = self.savepoints.iter().position(|number| *number == savepoint.number) else {
            return Err(Error::invalid_argument("the savepoint is no longer valid or belongs to another transaction"));
        };
        self.savepoints.truncate(at + 1);
        self.undo_writes(savepoint.operations);
        if let Some(held_locks) = &mut self.held_locks {
            held_locks.truncate(savepoint.locks);
        }
        self.update_memory_usage();
        Ok(())
    }

    /// Undoes all but the first `operations` writes.
    fn undo_writes(&mut self, operations: usize) {
        if self.writes.len() > operations {
            self.writes.truncate(operations);
            // The rollback may bring deleted keys back. Existing iterators keep the old skip ranges.
            for private_skips in self.private_skips.values_mut() {
                *private_skips = Arc::new(SkipRanges::new());
            }
        }
    }

    /// Rolls back the whole transaction. Equivalent to dropping it.
    pub fn rollback(self) {
        drop(self);
    }

    /// Commits with the default [`Options::durability`](crate::lsm::Options::durability).
    ///
    /// # Errors
    /// Same as [`commit_with`](Transaction::commit_with).
    pub fn commit(self) -> Result<CommitInfo> {
        let durability = self.engine.own().options.durability;
        self.commit_with(durability)
    }

    /// Commits the writes atomically, provided that nothing the transaction read has changed.
    ///
    /// A read-only transaction does not write to the WAL. If it holds no locks either, it never conflicts and returns
    /// its snapshot's [`CommitInfo`]. Locks are released as soon as the writes are visible, before they are durable.
    /// This is safe because no later commit can survive a crash without them.
    ///
    /// # Errors
    /// [`Conflict`](crate::ErrorKind::Conflict) names a key that the transaction has read, found or not, and that
    /// another writer has changed since. Nothing was written, and running the transaction again may succeed. Otherwise
    /// as [`DB::write_opt`], or an I/O error of a table that the check reads.
    ///
    /// # Durability
    /// Same as [`DB::write_opt`].
    #[inline(never)]
    pub fn commit_with(self, durability: Durability) -> Result<CommitInfo> {
        self.commit_then(
            durability,
            Committer { locks: None, reservation: None, is_retried: false },
            Core::make_durable,
        )
    }

    /// Makes the writes visible, if there are any, and then calls `sync` without holding a lock.
    #[inline(never)]
    fn commit_then(self, durability: Durability, mut committer: Committer<'_>, sync: SyncCommit) -> Result<CommitInfo> {
        let Transaction { engine, snapshot, writes, reads, held_locks, .. } = self;
        let core = engine.own();
        let has_locked = held_locks.as_ref().is_some_and(|held_locks| held_locks.reads().next().is_some());
        if writes.len() == 0 && !has_locked {
            core.check_open()?;
            hooks::reached("txn.read_only");
            let info = CommitInfo { seq: snapshot.seq(), lsn: core.log.end() };
            return sync(core, info, Durability::Buffered).map(|()| info);
        }

        let checking = Checking::begin(&core.checking);
        // Take the read set. Live iterators can continue, but what they read from now on is not validated.
        let reads = std::mem::replace(&mut *reads.lock(), ReadSet::new(usize::MAX));
        let check = match has_locked || !reads.is_empty() {
            true => Some(Box::new(Validation::new(core, reads, snapshot.seq(), held_locks.as_ref())?)),
            false => None,
        };
        if writes.len() == 0 {
            core.check_open()?;
            let seq = check.map_or(snapshot.seq(), |check| check.since());
            let info = CommitInfo { seq, lsn: core.log.end() };
            drop((checking, committer, held_locks, snapshot));
            return sync(core, info, Durability::Buffered).map(|()| info);
        }

        let mut batch = writes.into_batch(&core.identity)?;
        batch.set_transaction(snapshot.seq());
        let commit = PendingCommit { batch: Batch::Small(batch), durability, check };
        committer.locks = held_locks;
        planted!("txn_lock_released_early" => committer.locks = None);

        let info = core.make_visible(commit, Some(&mut committer), None)?;
        drop((checking, committer, snapshot));
        sync(core, info, durability)?;
        hooks::reached("txn.commit");
        Ok(info)
    }

    /// Returns the time from now until the value of `key` expires; see [`DB::ttl`].
    ///
    /// A value that has expired but is still visible here has zero time left.
    ///
    /// # Errors
    /// Same as [`get`](Self::get).
    pub fn ttl(&self, key: impl AsRef<[u8]>) -> Result<Option<Duration>> {
        self.ttl_at(self.default_tree(), key.as_ref())
    }

    /// Like [`ttl`](Self::ttl), in `keyspace`.
    ///
    /// # Errors
    /// Same as [`get_in`](Self::get_in).
    pub fn ttl_in(&self, keyspace: &Keyspace, key: impl AsRef<[u8]>) -> Result<Option<Duration>> {
        self.ttl_at(self.tree_of(keyspace)?, key.as_ref())
    }

    fn ttl_at(&self, tree: &Arc<Tree>, key: &[u8]) -> Result<Option<Duration>> {
        tree.check_not_dropped()?;
        let expiry = match self.writes.get(tree.id, key) {
            Some(own) if own.kind == ValueKind::PutTtl => ttl::format::decode(own.value).map(|(expiry, _)| expiry),
            Some(own) if own.kind != ValueKind::Merge => None,
            _ if self.writes.is_deleted(tree.id, key) => None,
            _ => self.get_expiring(tree, key)?.1,
        };
        Ok(expiry.map(|expiry| ttl::format::time_left(expiry, self.engine.clock())))
    }

    fn default_tree(&self) -> &Arc<Tree> {
        &self.engine.own().tree
    }

    fn tree_of<'a>(&self, keyspace: &'a Keyspace) -> Result<&'a Arc<Tree>> {
        if !Arc::ptr_eq(keyspace.identity(), &self.engine.own().identity) {
            return Err(Error::invalid_argument("the keyspace and the transaction belong to different engines"));
        }
        keyspace.check_format_at(self.seq())?;
        Ok(keyspace.tree())
    }

    /// Reads `key` with the transaction's buffered writes applied, calling `read_committed` if the committed value is
    /// needed.
    fn get_with_writes(
        &self,
        tree: &Arc<Tree>,
        key: &[u8],
        read_committed: impl FnOnce() -> Result<Option<Value>>,
    ) -> Result<Option<Value>> {
        let read_committed = || if self.writes.is_deleted(tree.id, key) { Ok(None) } else { read_committed() };
        let Some(own) = self.writes.get(tree.id, key) else { return read_committed() };
        let value = Value::copy_from_slice(own.value);
        match own.kind {
            ValueKind::Put => Ok(Some(value)),
            ValueKind::Delete | ValueKind::RangeDelete => Ok(None),
            // An uncommitted value does not expire.
            ValueKind::PutTtl => Ok(Some(value.slice_from(ttl::format::EXPIRY_BYTES..))),
            ValueKind::Merge => tree.given_merger().full(key, read_committed()?.as_deref(), &[value]).map(Some),
            ValueKind::PutRef | ValueKind::PutTtlRef | ValueKind::TimedMerge | ValueKind::Expired => {
                unreachable!("this entry kind never appears in an uncommitted write")
            }
        }
    }

    #[inline(never)]
    fn merge_at(&mut self, tree: &Arc<Tree>, key: &[u8], operand: &[u8]) -> Result<()> {
        self.lock(tree, key, Mode::Exclusive)?;
        tree.check_merges()?;
        let merger = tree.given_merger();
        let (kind, value) = match self.writes.get(tree.id, key) {
            None => (ValueKind::Merge, Value::copy_from_slice(operand)),
            Some(own) => match own.kind {
                ValueKind::Put => (ValueKind::Put, merger.full(key, Some(own.value), &[operand.into()])?),
                ValueKind::PutTtl => {
                    let (ttl, value) = own.value.split_at(ttl::format::EXPIRY_BYTES);
                    let merged = merger.full(key, Some(value), &[operand.into()])?;
                    (ValueKind::PutTtl, [ttl, &merged].concat().into())
                }
                ValueKind::Delete | ValueKind::RangeDelete => {
                    (ValueKind::Put, merger.full(key, None, &[operand.into()])?)
                }
                ValueKind::Merge => match merger.partial(key, own.value, operand) {
                    Some(combined) => (ValueKind::Merge, combined.into()),
                    None => {
                        let (base, expiry) = match self.writes.is_deleted(tree.id, key) {
                            true => (None, None),
                            false => self.get_expiring(tree, key)?,
                        };
                        let operands = [own.value.into(), operand.into()];
                        let merged = merger.full(key, base.as_deref(), &operands)?;
                        match expiry {
                            Some(expiry) => (ValueKind::PutTtl, ttl::format::with_time(expiry, &merged).into()),
                            None => (ValueKind::Put, merged),
                        }
                    }
                },
                ValueKind::PutRef | ValueKind::PutTtlRef | ValueKind::TimedMerge | ValueKind::Expired => {
                    unreachable!("this entry kind never appears in an uncommitted write")
                }
            },
        };
        self.write(tree, Operation { keyspace: tree.id, kind, key, value: &value })
    }

    #[inline(never)]
    fn get_at(&self, tree: &Arc<Tree>, key: &[u8]) -> Result<Option<Value>> {
        tree.check_not_dropped()?;
        self.get_with_writes(tree, key, || self.get_committed(tree, key))
    }

    /// Returns the committed value of `key`, and its expiry time if it has one.
    fn get_expiring(&self, tree: &Arc<Tree>, key: &[u8]) -> Result<(Option<Value>, Option<u64>)> {
        let is_current = self.held_locks.as_ref().is_some_and(|held_locks| held_locks.has_read(tree.id, key));
        let held = (!is_current).then_some(&self.snapshot);
        // Read the expiry time first, so that a value that expires between the two reads is treated as absent.
        let expiry = TreeReader::new(self.engine.own(), tree, held).with_unsynced().expiry(key)?;
        let value = self.get_committed(tree, key)?;
        let expiry = if value.is_some() { expiry } else { None };
        Ok((value, expiry))
    }

    fn get_committed(&self, tree: &Arc<Tree>, key: &[u8]) -> Result<Option<Value>> {
        let core = self.engine.own();
        if self.held_locks.as_ref().is_some_and(|held_locks| held_locks.has_read(tree.id, key)) {
            return TreeReader::new(core, tree, None).with_unsynced().get(key);
        }
        let value = TreeReader::new(core, tree, Some(&self.snapshot)).get(key)?;
        planted!("txn_misses_unrecorded" => if value.is_none() { return Ok(None) });
        self.reads.lock().cover(tree, key, Edge::Through(key))?;
        Ok(value)
    }

    fn get_many<K: AsRef<[u8]>>(&self, tree: &Arc<Tree>, keys: &[K]) -> Result<Vec<Option<Value>>> {
        tree.check_not_dropped()?;
        let core = self.engine.own();
        // Look up keys together if the transaction has neither written them nor read them under a lock.
        let is_plain = |key: &&[u8]| {
            let has_written = self.writes.get(tree.id, key).is_some() || self.writes.is_deleted(tree.id, key);
            !has_written && !self.held_locks.as_ref().is_some_and(|held_locks| held_locks.has_read(tree.id, key))
        };
        let plain: Vec<&[u8]> = keys.iter().map(AsRef::as_ref).filter(is_plain).collect();
        let committed = TreeReader::new(core, tree, Some(&self.snapshot)).get_many(&plain)?;
        let mut reads = self.reads.lock();
        for key in &plain {
            reads.cover(tree, key, Edge::Through(key))?;
        }

        drop(reads);
        let mut committed = committed.into_iter();
        let value = |key: &K| match is_plain(&key.as_ref()) {
            true => Ok(committed.next().expect("there is one result per plain key")),
            false => self.get_at(tree, key.as_ref()),
        };
        keys.iter().map(value).collect()
    }

    #[inline(never)]
    fn get_locked(&mut self, tree: &Arc<Tree>, key: &[u8], mode: Mode) -> Result<Option<Value>> {
        if self.held_locks.is_none() {
            return self.get_at(tree, key);
        }
        self.lock(tree, key, mode)?;
        let core = self.engine.own();

        // Load this before reading the value, so that validation detects every later write.
        let seq = core.visible();
        let mut has_read = false;
        let value = self.get_with_writes(tree, key, || {
            has_read = true;
            TreeReader::new(core, tree, None).with_unsynced().get(key)
        })?;
        if has_read && let Some(held_locks) = &mut self.held_locks {
            held_locks.note_read(tree.id, key, seq);
        }
        Ok(value)
    }

    /// Locks `key`, if this is a pessimistic transaction.
    fn lock(&mut self, tree: &Arc<Tree>, key: &[u8], mode: Mode) -> Result<()> {
        tree.check_not_dropped()?;
        if self.held_locks.is_none() {
            return Ok(());
        }
        self.check_memory_limit(key.len() + LOCK_BYTES)?;
        if let Some(held_locks) = &mut self.held_locks {
            held_locks.lock(tree, key, mode).inspect_err(|error| {
                if *error.kind() == ErrorKind::Deadlock {
                    self.deadlock = Some(error.clone());
                }
            })?;
        }
        self.update_memory_usage();
        Ok(())
    }

    #[inline(never)]
    fn iter_at(&self, tree: Result<&Arc<Tree>>, bounds: Bounds) -> DbIterator {
        let core = self.engine.own();
        let checked = tree.and_then(|tree| core.check_open().and_then(|()| tree.check_not_dropped()).map(|()| tree));
        let tree = match checked {
            Ok(tree) => tree,
            Err(error) => return DbIterator::failed(error, bounds),
        };
        let recorder: Arc<dyn ReadObserver> =
            Arc::new(Recorded { reads: Arc::clone(&self.reads), tree: Arc::clone(tree) });
        planted!("txn_range_end_unrecorded" => let recorder = read_set::without_ends(recorder));
        let merger = if self.writes.merges(tree.id) { tree.given_merger() } else { tree.merger() };
        let at = self.snapshot.at();
        let writes = self.writes.view(tree.id);
        let mut skip_ranges = tree.skip_range_reader(at.seq);
        if let Some(writes) = writes.clone() {
            let shared = skip_ranges.map(|skip_ranges| skip_ranges.hints);
            let own = Arc::clone(&self.private_skips[&tree.id]);
            let hints = TxnSkipHints {
                writes,
                has_ranges: self.writes.has_ranges(tree.id),
                shared,
                own,
                changes: self.changes,
            };
            skip_ranges = Some(SkipRangeReader { hints: Arc::new(hints), visible_seq: at.seq });
        }

        let view =
            ReadView { own: writes.is_some(), recorder: Some(recorder), skip_ranges, ..ReadView::at(at, merger) };
        let tombstones = self.writes.tombstones(tree.id, &bounds).map(Arc::new);
        let source =
            MergedSource { current: self.snapshot.current(tree), writes: writes.unwrap_or_default(), tombstones };
        source.current.version.count_scan(&bounds);
        core.report_debt(tree, &source.current.version);
        DbIterator::new(Box::new(source), view, bounds)
    }

    fn write_range<K: AsRef<[u8]>>(&mut self, tree: &Arc<Tree>, range: &impl RangeBounds<K>) -> Result<()> {
        tree.check_not_dropped()?;
        let Some((key, value)) = span_of(range) else { return Ok(()) };
        self.add(Operation { keyspace: tree.id, kind: ValueKind::RangeDelete, key: &key, value: &value })
    }

    #[inline(never)]
    fn write(&mut self, tree: &Arc<Tree>, operation: Operation<'_>) -> Result<()> {
        self.lock(tree, operation.key, Mode::Exclusive)?;
        self.add(operation)
    }

    fn add(&mut self, operation: Operation<'_>) -> Result<()> {
        self.check_memory_limit(WriteSet::cost(&operation))?;
        self.writes.push(&self.engine.own().identity, operation)?;
        let private_skips = self.private_skips.entry(operation.keyspace).or_insert_with(|| Arc::new(SkipRanges::new()));
        self.changes.0 += 1;
        private_skips.announce(self.changes);
        if private_skips.is_watched() {
            private_skips.remove_key(operation.key, operation.kind);
        }
        self.update_memory_usage();
        Ok(())
    }

    /// Fails if `more` bytes would exceed the memory limit.
    fn check_memory_limit(&self, more: usize) -> Result<()> {
        self.reads.lock().check(more)
    }

    /// Updates the memory accounting for writes and locks.
    fn update_memory_usage(&self) {
        let bytes = self.writes.bytes() + self.held_locks.as_ref().map_or(0, HeldLocks::bytes);
        self.reads.lock().beside = bytes;
    }
}

impl fmt::Debug for Transaction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let operations = self.writes.len();
        f.debug_struct("Transaction").field("seq", &self.seq()).field("operations", &operations).finish_non_exhaustive()
    }
}

/// The source for a transaction's iterators, which layers its buffered writes over the memtables and tables.
struct MergedSource {
    current: Arc<SuperVersion>,
    writes: WriteView,
    /// The transaction's range deletes.
    tombstones: Option<Arc<RangeTombstones>>,
}

impl Source for MergedSource {
    fn open(&self, view: &ReadView, bounds: &Bounds) -> Result<MergingIterator> {
        let own = WriteViewCursor::new(self.writes.clone());
        let mut first: Vec<CoverSource> = vec![(Box::new(own), Vec::new(), None)];
        if let Some(tombstones) = &self.tombstones {
            // Place the range deletes below the indexed writes, which are all newer.
            let layer = Layer { sets: vec![Arc::clone(tombstones)], seq: TXN_SEQ };
            first.push((Box::new(MergingIterator::new(Vec::new())), vec![layer], None));
        }
        Ok(self.current.merged(view, first, bounds))
    }
}
