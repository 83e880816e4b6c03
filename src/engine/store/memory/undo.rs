//! [`UndoLogs`]: the previous values of the elements that uncommitted batches have changed in one shard.
//!
//! The logs are protected by the shard lock, so a snapshot sees them together with the changes and rolls those back in
//! its own clone. It never has to wait for a batch, which could be a script that does not terminate.
//!
//! **A commit** closes its logs in the same write that stores its records, so a snapshot contains all of a batch or
//! none of it.

use super::super::tree::{Removed, Tree};
use crate::lsm::Value;
use std::collections::BTreeSet;

/// Maximum step capacity retained when a log is closed.
const RETAINED_STEPS_MAX: usize = 128;

/// Identifies one batch's undo log in one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogId(u64);

impl LogId {
    pub(super) fn shard(self) -> usize {
        usize::from(self.0 as u8)
    }
}

/// An in-place modification to an element.
#[derive(Clone, Copy)]
pub enum Edit<'a> {
    Set(&'a [u8]),
    /// See [`Tree::set_bits`].
    SetBits {
        at: usize,
        mask: u8,
    },
    Remove,
    /// Removes the elements from the edited key up to, but excluding, this one.
    RemoveTo(&'a [u8]),
    /// Removes these elements of the edited key's collection. They must be strictly ascending.
    RemoveAll(&'a [&'a [u8]]),
}

/// The data needed to undo one change.
enum OldState {
    Value(Option<Value>),
    Range(Removed),
    Values(Box<OldValues>),
}

/// The elements of an [`Edit::RemoveAll`].
struct OldValues {
    /// The concatenated keys, and the length of each.
    keys: Vec<u8>,
    key_lens: Vec<usize>,
    values: Vec<Option<Value>>,
}

impl OldValues {
    /// Removes `keys` from `tree`.
    fn take(tree: &mut Tree, keys: &[&[u8]]) -> OldValues {
        let key_lens = keys.iter().map(|key| key.len()).collect();
        OldValues { keys: keys.concat(), key_lens, values: tree.remove_all(keys) }
    }

    fn restore(&self, tree: &mut Tree) {
        let mut start = 0;
        for (len, value) in self.key_lens.iter().zip(&self.values) {
            if let Some(value) = value {
                tree.insert(&self.keys[start..start + len], value);
            }
            start += len;
        }
    }
}

struct Step {
    /// Offset of this step's key in `Log::keys`.
    key_offset: usize,
    before: OldState,
}

#[derive(Default)]
struct Log {
    /// `None` if the log is closed and available for reuse.
    id: Option<LogId>,
    steps: Vec<Step>,
    keys: Vec<u8>,
}

impl Log {
    /// Reverts `steps[first..]` in `tree`, newest first.
    fn revert(&self, first: usize, tree: &mut Tree) {
        let mut end = self.keys.len();
        for Step { key_offset, before } in self.steps[first..].iter().rev() {
            let key = &self.keys[*key_offset..end];
            match before {
                OldState::Value(Some(old)) => {
                    tree.insert(key, old);
                }
                OldState::Value(None) => {
                    tree.remove(key);
                }
                OldState::Range(removed) => tree.restore(removed),
                OldState::Values(old) => old.restore(tree),
            }
            end = *key_offset;
        }
    }

    /// Closes the log and moves its deleted ranges to `garbage`.
    #[inline]
    fn close(&mut self, garbage: &mut Removed) {
        for step in self.steps.drain(..) {
            if let OldState::Range(removed) = step.before {
                garbage.append(removed);
            }
        }
        self.keys.clear();
        self.id = None;
        if self.steps.capacity() > RETAINED_STEPS_MAX {
            *self = Log::default();
        }
    }
}

/// One shard's undo logs for uncommitted batches.
#[derive(Default)]
pub(super) struct UndoLogs {
    logs: Vec<Log>,
    /// The number of logs opened so far, used to generate ids.
    logs_opened: u64,
}

impl UndoLogs {
    #[inline]
    fn find(&self, id: Option<LogId>) -> Option<usize> {
        self.logs.iter().position(|log| log.id == id)
    }

    /// Modifies `tree` in `shard` and records the old state in log `id`, or in a new log if that one is closed. Returns
    /// the log and the replaced value.
    #[inline]
    pub(super) fn change(
        &mut self,
        shard: usize,
        id: Option<LogId>,
        tree: &mut Tree,
        key: &[u8],
        edit: Edit<'_>,
    ) -> (LogId, Option<Value>) {
        let at = self.find(id).or_else(|| self.find(None)).unwrap_or_else(|| {
            self.logs.push(Log::default());
            self.logs.len() - 1
        });
        let before = match edit {
            Edit::Set(value) => OldState::Value(tree.insert(key, value)),
            Edit::SetBits { at, mask } => OldState::Value(tree.set_bits(key, at, mask)),
            Edit::Remove => OldState::Value(tree.remove(key)),
            Edit::RemoveTo(to) => {
                let mut removed = Removed::default();
                tree.remove_range(key, Some(to), &mut removed);
                OldState::Range(removed)
            }
            Edit::RemoveAll(keys) => OldState::Values(Box::new(OldValues::take(tree, keys))),
        };
        let replaced = if let OldState::Value(old) = &before { old.clone() } else { None };
        let log = &mut self.logs[at];
        log.steps.push(Step { key_offset: log.keys.len(), before });
        log.keys.extend_from_slice(key);
        let id = log.id.get_or_insert_with(|| {
            self.logs_opened += 1;
            LogId(self.logs_opened << 8 | shard as u64)
        });
        (*id, replaced)
    }

    /// Reverts a log's most recent change, and closes the log if that empties it.
    pub(super) fn revert_last(&mut self, id: LogId, tree: &mut Tree) {
        let Some(log) = self.find(Some(id)).map(|at| &mut self.logs[at]) else { return };
        log.revert(log.steps.len() - 1, tree);
        log.keys.truncate(log.steps.pop().map_or(0, |step| step.key_offset));
        if log.steps.is_empty() {
            log.close(&mut Removed::default());
        }
    }

    /// See [`LockedTrees::compact`](super::super::LockedTrees::compact).
    pub(super) fn compact(&mut self, id: LogId, count: &mut usize) -> usize {
        let Some(log) = self.find(Some(id)).map(|at| &mut self.logs[at]) else { return 0 };
        let first = log.steps.len() - *count;
        let start = log.steps[first].key_offset;
        let keys = log.keys.split_off(start);
        let mut steps = log.steps.split_off(first).into_iter().peekable();
        let mut seen = BTreeSet::new();
        let mut freed = 0;

        while let Some(Step { key_offset, before }) = steps.next() {
            let key = &keys[key_offset - start..steps.peek().map_or(keys.len(), |next| next.key_offset - start)];
            match before {
                OldState::Value(old) if !seen.insert(key) => freed += old.map_or(0, |old| key.len() + old.len()),
                before => {
                    log.steps.push(Step { key_offset: log.keys.len(), before });
                    log.keys.extend_from_slice(key);
                }
            }
        }
        *count = log.steps.len() - first;
        freed
    }

    /// Closes a log, making its changes permanent.
    #[inline]
    pub(super) fn commit(&mut self, id: LogId, garbage: &mut Removed) {
        if let Some(at) = self.find(Some(id)) {
            self.logs[at].close(garbage);
        }
    }

    /// Reverts all changes in a clone of the tree. Batches change different keys, so the order of their logs does not
    /// matter.
    pub(super) fn revert_all(&self, clone: &mut Tree) {
        for log in &self.logs {
            log.revert(0, clone);
        }
    }

    /// Returns the number of open logs.
    pub(super) fn open(&self) -> usize {
        self.logs.iter().filter(|log| log.id.is_some()).count()
    }
}
