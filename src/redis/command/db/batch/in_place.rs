//! [`InPlace`]: with the in-memory store, commands update elements directly, and the store keeps the old values until
//! the batch commits.
//!
//! An update costs one tree lookup, and reads need no merging. The trees maintain entry counts, so sorted sets need no
//! fences (stored per-page counts) to compute ranks. Record updates are still deferred to the commit, because scans and
//! eviction read records without key locks. Deleting a whole collection is also deferred, since no command uses its id
//! again.
//!
//! **Why not decoded objects?** Every type would need a second representation with its own snapshots and undo. The
//! trees provide both, and let each type use the same code in memory and on disk. The price is one tree lookup per
//! element, which is a fifth to a third of a write's cost.
//!
//! **Invariants** ([`Databases::check`](crate::command::db::Databases::check) compares elements with their records)
//! - Elements are read only under the lock of their key, so no other batch sees a change before its commit.
//! - A batch that ends without a write reverts its changes before it releases its locks.
//! - Store snapshots exclude the changes of uncommitted batches.
//!
//! **Tripped by** `cmd_elements_outlive_batch`. **Checked by** `undone_and_dropped_changes_leave_no_trace` and
//! `a_snapshot_beside_an_endless_script_lacks_its_changes`.

use crate::command::db::Ctx;
use crate::command::store::{ElementTrees, Position, Store};
use aidb_engine::base::limits::BATCH_BYTES_MAX;
use aidb_engine::base::sorted_map::SortedMap;
use aidb_engine::base::{Error, Result};
use aidb_engine::lsm::{Value, WriteBatch};
use aidb_engine::store::memory::{Edit, LogId};
use aidb_engine::store::tree::Tree;

/// Maximum step capacity retained between batches.
const RETAINED_STEPS_MAX: usize = 4096;
/// Approximate memory used per step, including its undo log entry.
const STEP_BYTES: usize = 96;
/// The memory that a step of many removals uses for each, besides its key.
const SAVED_VALUE_BYTES: usize = size_of::<(usize, Option<Value>)>();

#[derive(Debug)]
struct Step {
    log: LogId,
    /// The batch's `added_bytes` before this step.
    added_bytes: usize,
    opened_log: bool,
}

/// Tracks a batch's in-place updates so that they can be rolled back.
#[derive(Debug, Default)]
pub(in crate::command::db) struct InPlace {
    steps: Vec<Step>,
    /// The undo logs that the steps refer to.
    logs: Vec<LogId>,
    added_bytes: usize,
    /// Total size of the old entries saved in the undo logs.
    replaced_bytes: usize,
}

impl InPlace {
    /// Returns the number of changes.
    pub(in crate::command::db) fn len(&self) -> usize {
        self.steps.len()
    }

    /// Returns an upper bound on the undo log's memory use.
    pub(super) fn undo_bytes(&self) -> usize {
        self.steps.len() * STEP_BYTES + self.replaced_bytes
    }

    /// Returns an upper bound on the size of the entries that an undo would restore.
    pub(super) fn saved_bytes(&self) -> usize {
        self.replaced_bytes
    }

    /// Keeps only each element's first undo entry at or after index `from`.
    pub(in crate::command::db) fn compact(&mut self, trees: Option<ElementTrees<'_>>, from: usize) {
        let Some(trees) = trees else { return };

        let steps = self.steps.split_off(from);
        let mut counts = SortedMap::<LogId, usize>::new();
        for step in &steps {
            *counts.entry(step.log).or_default() += 1;
        }

        for (log, count) in &mut counts {
            self.replaced_bytes -= trees.0.compact(*log, count);
        }

        // Each key belongs to a single log, so only the number of steps per log matters, not their order.
        for step in steps {
            if let Some(count @ 1..) = counts.get_mut(&step.log) {
                *count -= 1;
                self.steps.push(step);
            }
        }
    }

    /// Applies `edit` to the element at `key` and returns its previous value.
    #[inline]
    pub(in crate::command::db) fn change(
        &mut self,
        trees: ElementTrees<'_>,
        key: &[u8],
        edit: Edit<'_>,
    ) -> Option<Value> {
        let (log, old) = trees.0.change(&self.logs, key, edit);
        let opened_log = !self.logs.contains(&log);
        if opened_log {
            self.logs.push(log);
        }
        self.steps.push(Step { log, added_bytes: self.added_bytes, opened_log });

        let replaced = old.as_ref().map_or(0, |old| key.len() + old.len());
        if let Edit::RemoveAll(keys) = edit {
            self.replaced_bytes += keys.iter().map(|key| key.len() + SAVED_VALUE_BYTES).sum::<usize>();
        }
        let added = match edit {
            Edit::Set(value) => key.len() + value.len(),
            Edit::SetBits { at, .. } => replaced.max(key.len() + at + 1),
            Edit::Remove | Edit::RemoveTo(_) | Edit::RemoveAll(_) => 0,
        };
        self.added_bytes = (self.added_bytes + added).saturating_sub(replaced);
        self.replaced_bytes += replaced;
        old
    }

    /// Reverts all but the first `len` changes.
    #[inline]
    pub(in crate::command::db) fn undo_to(&mut self, trees: Option<ElementTrees<'_>>, len: usize) {
        while self.steps.len() > len
            && let Some(step) = self.steps.pop()
            && let Some(trees) = trees
        {
            trees.0.revert_last(step.log);
            if step.opened_log {
                self.logs.pop();
            }
            self.added_bytes = step.added_bytes;
        }
    }

    /// Checks that the changes fit in a single write batch, because a disk-backed replica may have to replay them.
    #[inline]
    pub(super) fn check_size(&self) -> Result<()> {
        if self.added_bytes <= BATCH_BYTES_MAX {
            return Ok(());
        }
        Err(Error::invalid_argument(format_args!("a batch of {} bytes (at most {BATCH_BYTES_MAX})", self.added_bytes)))
    }

    /// Writes to the store and atomically commits the in-place updates.
    #[inline]
    pub(in crate::command::db) fn commit(&self, store: &dyn Store, writes: &mut WriteBatch) -> Result<Position> {
        if !self.logs.is_empty()
            && let Some(memory) = store.in_memory()
            && let Some(trees) = memory.element_trees()
        {
            return trees.0.commit(writes, &self.logs);
        }
        store.write(writes)
    }

    /// Clears the undo state after the changes have been committed.
    #[inline]
    pub(in crate::command::db) fn clear(&mut self) {
        if self.steps.capacity() > RETAINED_STEPS_MAX {
            *self = InPlace::default();
        }
        self.steps.clear();
        self.logs.clear();
        self.replaced_bytes = 0;
        self.added_bytes = 0;
    }
}

#[cfg(test)]
impl super::Batch<'_> {
    /// Returns the number of changes that the undo logs hold.
    pub(in crate::command) fn changes_in_place(&self) -> usize {
        self.plan.work.in_place.len()
    }
}

impl<'c> Ctx<'c> {
    #[inline]
    pub(in crate::command) fn element_index(&self) -> ElementIndex<'c> {
        ElementIndex { store: self.store, trees: self.trees }
    }
}

/// The lookups that only the in-memory store's trees support.
pub(in crate::command) struct ElementIndex<'c> {
    store: &'c dyn Store,
    trees: Option<ElementTrees<'c>>,
}

impl ElementIndex<'_> {
    /// Counts one collection's elements between `from` (inclusive) and `to` (exclusive); `None` if they are not in
    /// memory.
    pub(in crate::command) fn count(&self, from: &[u8], to: &[u8]) -> Option<u64> {
        self.read_tree(from, |tree| Some(tree.rank(to).saturating_sub(tree.rank(from)) as u64))
    }

    /// Returns the key that an in-memory [scan](Ctx::elements) would reach after skipping `skipped` elements.
    pub(in crate::command) fn nth(&self, from: &[u8], to: &[u8], backward: bool, skipped: u64) -> Option<Vec<u8>> {
        self.read_tree(from, |tree| {
            if skipped == 0 {
                let start = if backward { to } else { from };
                let nearest = tree.nearest(start, backward)?;
                return (from..to).contains(&&nearest[..]).then_some(nearest);
            }

            let mut ranks = tree.rank(from)..tree.rank(to);
            let skipped = usize::try_from(skipped).ok()?;
            let rank = if backward { ranks.nth_back(skipped) } else { ranks.nth(skipped) };
            tree.key_at(rank?)
        })
    }

    /// Visits the first `count` keys of an in-memory [scan](Ctx::elements), without accounting for any memory.
    pub(in crate::command) fn visit_keys(
        &self,
        from: &[u8],
        to: &[u8],
        backward: bool,
        count: usize,
        visit: &mut dyn FnMut(&[u8]),
    ) {
        let Some(trees) = self.trees else { return };
        trees.0.read(from, &mut |tree| {
            let mut cursor = tree.cursor();
            if backward {
                cursor.seek_below(to)
            } else {
                cursor.seek(from)
            }
            for _ in 0..count {
                let Some(key) = cursor.key().filter(|key| (from..to).contains(key)) else { break };
                visit(key);
                if backward { cursor.prev() } else { cursor.next() }
            }
        });
    }

    /// Prefetches a few elements of one collection, if they are in memory.
    pub(in crate::command) fn warm(&self, keys: &[impl AsRef<[u8]>]) {
        let Some(trees) = self.trees else { return };
        let [first, _, ..] = keys else { return };
        trees.0.read(first.as_ref(), &mut |tree| tree.warm(keys.iter().map(AsRef::as_ref)));
    }

    /// Reads the tree that holds `key`, in the live store or in a snapshot.
    fn read_tree<R>(&self, key: &[u8], read: impl Fn(&Tree) -> Option<R>) -> Option<R> {
        let trees = self.store.in_memory()?.element_trees()?;
        let mut found = None;
        trees.0.read(key, &mut |tree| found = read(tree));
        found
    }
}
