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
const KEPT_STEPS_MAX: usize = 128;

/// Names the log of one batch in one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::command) struct LogId(u64);

impl LogId {
    pub(super) fn shard(self) -> usize {
        usize::from(self.0 as u8)
    }
}

/// A change of the element at a key.
#[derive(Clone, Copy)]
pub(in crate::command) enum Edit<'a> {
    Set(&'a [u8]),
    /// See [`Tree::set_bits`].
    SetBits {
        at: usize,
        mask: u8,
    },
    Remove,
    /// Removes the elements from the edited key up to, but excluding, this one.
    RemoveTo(&'a [u8]),
}

/// The state of a tree before a change.
enum Before {
    Value(Option<Value>),
    Range(Removed),
}

struct Step {
    /// The start of its key in the log.
    key_at: usize,
    before: Before,
}

#[derive(Default)]
struct Log {
    /// `None` while the log is free for the next batch.
    id: Option<LogId>,
    steps: Vec<Step>,
    keys: Vec<u8>,
}

impl Log {
    /// Reverts the steps from `first` on in `tree`.
    fn revert(&self, first: usize, tree: &mut Tree) {
        let mut end = self.keys.len();
        for Step { key_at, before } in self.steps[first..].iter().rev() {
            let key = &self.keys[*key_at..end];
            match before {
                Before::Value(Some(old)) => {
                    tree.insert(key, old);
                }
                Before::Value(None) => {
                    tree.remove(key);
                }
                Before::Range(removed) => tree.restore(removed),
            }
            end = *key_at;
        }
    }

    /// Frees the log. `garbage` receives the removed ranges.
    #[inline]
    fn end(&mut self, garbage: &mut Removed) {
        for step in self.steps.drain(..) {
            if let Before::Range(removed) = step.before {
                garbage.append(removed);
            }
        }
        self.keys.clear();
        self.id = None;
        if self.steps.capacity() > KEPT_STEPS_MAX {
            *self = Log::default();
        }
    }
}

/// One shard's undo logs for uncommitted batches.
#[derive(Default)]
pub(super) struct UndoLogs {
    logs: Vec<Log>,
    /// The number of logs so far.
    begun: u64,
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
            Edit::Set(value) => Before::Value(tree.insert(key, value)),
            Edit::SetBits { at, mask } => Before::Value(tree.set_bits(key, at, mask)),
            Edit::Remove => Before::Value(tree.remove(key)),
            Edit::RemoveTo(to) => {
                let mut removed = Removed::default();
                tree.remove_range(key, Some(to), &mut removed);
                Before::Range(removed)
            }
        };
        let replaced = if let Before::Value(old) = &before { old.clone() } else { None };
        let log = &mut self.logs[at];
        log.steps.push(Step { key_at: log.keys.len(), before });
        log.keys.extend_from_slice(key);
        let id = log.id.get_or_insert_with(|| {
            self.begun += 1;
            LogId(self.begun << 8 | shard as u64)
        });
        (*id, replaced)
    }

    /// Reverts the last change of a log. The log is closed once it is empty.
    pub(super) fn revert_last(&mut self, id: LogId, tree: &mut Tree) {
        let Some(log) = self.find(Some(id)).map(|at| &mut self.logs[at]) else { return };
        log.revert(log.steps.len() - 1, tree);
        log.keys.truncate(log.steps.pop().map_or(0, |step| step.key_at));
        if log.steps.is_empty() {
            log.end(&mut Removed::default());
        }
    }

    /// See [`LockedTrees::compact`](super::super::LockedTrees::compact).
    pub(super) fn compact(&mut self, id: LogId, count: &mut usize) -> usize {
        let Some(log) = self.find(Some(id)).map(|at| &mut self.logs[at]) else { return 0 };
        let first = log.steps.len() - *count;
        let start = log.steps[first].key_at;
        let keys = log.keys.split_off(start);
        let mut steps = log.steps.split_off(first).into_iter().peekable();
        let mut seen = BTreeSet::new();
        let mut freed = 0;

        while let Some(Step { key_at, before }) = steps.next() {
            let key = &keys[key_at - start..steps.peek().map_or(keys.len(), |next| next.key_at - start)];
            match before {
                Before::Value(old) if !seen.insert(key) => freed += old.map_or(0, |old| key.len() + old.len()),
                before => {
                    log.steps.push(Step { key_at: log.keys.len(), before });
                    log.keys.extend_from_slice(key);
                }
            }
        }
        *count = log.steps.len() - first;
        freed
    }

    /// Makes the changes of a log final.
    #[inline]
    pub(super) fn commit(&mut self, id: LogId, garbage: &mut Removed) {
        if let Some(at) = self.find(Some(id)) {
            self.logs[at].end(garbage);
        }
    }

    /// Reverts all changes in a clone of the tree. Batches change different keys, so the order of their logs does not
    /// matter.
    pub(super) fn revert_all(&self, clone: &mut Tree) {
        for log in &self.logs {
            log.revert(0, clone);
        }
    }

    /// Returns the number of logs that have not ended.
    pub(super) fn open(&self) -> usize {
        self.logs.iter().filter(|log| log.id.is_some()).count()
    }
}
