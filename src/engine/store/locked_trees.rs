//! [`LockedTrees`]: lets a batch change the in-memory store's elements in place, and undo those changes.

use super::memory::{Edit, LogId};
use super::{Position, Tree};
use crate::base::Result;
use crate::lsm::{Value, WriteBatch};

/// Provides locked access to the tree that contains a store key.
pub trait LockedTrees: Sync {
    fn read(&self, key: &[u8], read: &mut dyn FnMut(&Tree));

    /// Modifies an element, and records its old state in one of the batch's undo `logs` or in a new one. Returns that
    /// log and the previous value.
    fn change(&self, logs: &[LogId], key: &[u8], edit: Edit<'_>) -> (LogId, Option<Value>);

    /// Like [`Store::write`](super::Store::write), but atomically commits the changes in `logs` as well.
    fn commit(&self, writes: &mut WriteBatch, logs: &[LogId]) -> Result<Position>;

    fn revert_last(&self, log: LogId);

    /// Deduplicates the last `count` entries in an undo log by element, and updates `count`. Returns the bytes freed.
    fn compact(&self, log: LogId, count: &mut usize) -> usize;

    /// Returns the number of logs that are neither committed nor reverted.
    fn open_logs(&self) -> usize;
}
