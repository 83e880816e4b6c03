//! [`HeldLocks`] tracks the locks that a pessimistic transaction holds, and what it has read under them.
//!
//! The transaction owns it, and dropping it releases all locks.
//!
//! - A read under a lock returns the newest commit. Other pessimistic transactions cannot change the key until the lock
//!   is released. Other writers can, and the commit of this transaction detects such a change: the sequence number of
//!   the first read of each key is kept.
//! - An undo log records the previous state for every change to a lock or its read, so any earlier state can be
//!   restored.

use super::locks::{LockKey, LockTable, Mode};
use crate::base::Result;
use crate::base::key::SeqNum;
use crate::base::sorted_map::SortedMap;
use crate::lsm::versions::tree::Tree;
use aidb_env::planted;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Approximate memory overhead per lock, including its lock table entry but not its key.
pub(in crate::lsm) const LOCK_BYTES: usize = 320;

/// The lock on one key.
#[derive(Clone, Copy)]
struct HeldLock {
    mode: Mode,
    /// The sequence number of the first read under the lock.
    read: Option<SeqNum>,
}

struct UndoRecord {
    key: Arc<LockKey>,
    before: Option<HeldLock>,
}

/// Locks held by a transaction.
pub(in crate::lsm) struct HeldLocks {
    table: Arc<LockTable>,
    number: u64,
    timeout: Duration,
    held: BTreeMap<Arc<LockKey>, HeldLock>,
    trees: SortedMap<u32, Arc<Tree>>,
    undo_log: Vec<UndoRecord>,
    has_waited: bool,
    bytes: usize,
}

impl HeldLocks {
    pub(in crate::lsm) fn new(table: &Arc<LockTable>, timeout: Duration) -> HeldLocks {
        HeldLocks {
            table: Arc::clone(table),
            number: table.number(),
            timeout,
            held: BTreeMap::new(),
            trees: SortedMap::new(),
            undo_log: Vec::new(),
            has_waited: false,
            bytes: 0,
        }
    }

    /// Locks `key` of `tree`, unless the transaction already has a sufficient lock.
    ///
    /// # Errors
    /// Same as [`LockTable::lock`]. The transaction keeps the locks that it already holds.
    pub(in crate::lsm) fn lock(&mut self, tree: &Arc<Tree>, key: &[u8], mode: Mode) -> Result<()> {
        let lock_key = LockKey { keyspace: tree.id, key: key.to_vec() };
        let (key, before) = match self.held.get_key_value(&lock_key) {
            Some((_, held)) if held.mode >= mode => return Ok(()),
            Some((key, held)) => (Arc::clone(key), Some(*held)),
            None => (Arc::new(lock_key), None),
        };
        let locked = self.table.lock(self.number, &key, mode, self.timeout, tree);
        self.has_waited |= !matches!(locked, Ok(false));
        locked?;
        if before.is_none() {
            self.bytes += key.key.len() + LOCK_BYTES;
            self.trees.entry(tree.id).or_insert_with(|| Arc::clone(tree));
        }

        let read = before.and_then(|held| held.read);
        self.held.insert(Arc::clone(&key), HeldLock { mode, read });
        self.undo_log.push(UndoRecord { key, before });
        Ok(())
    }

    /// Records that the locked `key` was read at `seq`.
    pub(in crate::lsm) fn note_read(&mut self, keyspace: u32, key: &[u8], seq: SeqNum) {
        let lock_key = LockKey { keyspace, key: key.to_vec() };
        let Some((key, held)) = self.held.get_key_value(&lock_key) else { return };
        if held.read.is_none() {
            let key = Arc::clone(key);
            let before = *held;
            self.held.insert(Arc::clone(&key), HeldLock { read: Some(seq), ..before });
            self.undo_log.push(UndoRecord { key, before: Some(before) });
        }
    }

    /// Returns true if `key` was read under its lock.
    pub(in crate::lsm) fn has_read(&self, keyspace: u32, key: &[u8]) -> bool {
        let lock_key = LockKey { keyspace, key: key.to_vec() };
        self.held.get(&lock_key).is_some_and(|held| held.read.is_some())
    }

    /// Returns the keyspace, key and sequence number for each locked read.
    pub(in crate::lsm) fn reads(&self) -> impl Iterator<Item = (&Arc<Tree>, &[u8], SeqNum)> {
        let read = self.held.iter().filter_map(|(key, held)| held.read.map(|seq| (key, seq)));
        read.filter_map(|(key, seq)| self.trees.get(&key.keyspace).map(|tree| (tree, key.key.as_slice(), seq)))
    }

    pub(in crate::lsm) fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Returns the length of the undo log.
    pub(in crate::lsm) fn len(&self) -> usize {
        self.undo_log.len()
    }

    /// Rolls the undo log back to `len`, releasing locks acquired since then and reverting upgrades.
    pub(in crate::lsm) fn truncate(&mut self, len: usize) {
        while self.undo_log.len() > len {
            let Some(UndoRecord { key, before }) = self.undo_log.pop() else { return };
            let Some(held) = self.held.get_mut(&key) else { continue };
            match before {
                Some(before) => {
                    let is_downgrade = before.mode < held.mode;
                    *held = before;
                    if is_downgrade {
                        self.table.unlock(self.number, &key, Some(before.mode));
                    }
                }
                None => {
                    self.held.remove(&key);
                    self.bytes -= key.key.len() + LOCK_BYTES;
                    planted!("txn_rollback_keeps_lock" => continue);
                    self.table.unlock(self.number, &key, None);
                }
            }
        }
    }

    /// Returns the approximate memory used by the locks.
    pub(in crate::lsm) fn bytes(&self) -> usize {
        self.bytes
    }
}

impl Drop for HeldLocks {
    fn drop(&mut self) {
        for key in self.held.keys() {
            self.table.unlock(self.number, key, None);
        }
        if self.has_waited {
            self.table.forget(self.number);
        }
    }
}
