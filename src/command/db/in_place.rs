//! [`UndoLog`]: in the server's memory, commands change elements in the store itself, and keep the old values until their batch has
//! committed.
//!
//! A change costs one search of a tree, and reads merge nothing. The trees count their entries, so sorted sets need no fences. Records still
//! wait for the commit, since scans and eviction read them without key locks. So does the deletion of a whole collection: no command reads
//! its id again.
//!
//! **Why no decoded objects:** each type would need a second form, with its own snapshots and undo. These trees have both, and the types
//! share their code with the disk. The price is a search of a tree for each element, a fifth to a third of a write.
//!
//! **Invariants** ([`Databases::check`](super::Databases::check) compares elements with their records)
//! - Elements are read only under the lock of their key, so no other batch sees a change before its commit.
//! - A batch that ends without a write reverts its changes before it releases its locks.
//! - A snapshot is taken while no batch runs.

use super::Ctx;
use crate::base::limits::BATCH_BYTES_MAX;
use crate::base::{Error, Result};
use crate::command::store::{ElementTrees, Removed, Tree};
use crate::lsm::Value;
use std::ops::Range;

/// A larger log frees its memory after its batch.
const KEPT_STEPS_MAX: usize = 4096;

/// The state of a tree before a change.
#[derive(Debug)]
enum Before {
    Value(Option<Value>),
    Range(Removed),
}

#[derive(Debug)]
struct Step {
    key: Range<usize>,
    before: Before,
    /// The bytes that the batch had added before.
    grown: usize,
}

/// The changes of a batch that are in the store already; see the module.
#[derive(Debug, Default)]
pub(super) struct UndoLog {
    steps: Vec<Step>,
    keys: Vec<u8>,
    /// The number of steps before the running command.
    command_start: usize,
    grown: usize,
}

impl UndoLog {
    /// Returns the number of changes.
    pub(super) fn len(&self) -> usize {
        self.steps.len()
    }

    pub(super) fn begin_command(&mut self) {
        self.command_start = self.steps.len();
    }

    /// Sets an element, or removes it.
    #[inline]
    pub(super) fn set(&mut self, trees: ElementTrees<'_>, key: &[u8], value: Option<&[u8]>) {
        let mut old = None;
        trees.0.change(key, &mut |tree| old = put(tree, key, value));
        let bytes = |value: Option<&[u8]>| value.map_or(0, |value| key.len() + value.len());
        let grown = (self.grown + bytes(value)).saturating_sub(bytes(old.as_deref()));
        self.push(key, Before::Value(old));
        self.grown = grown;
    }

    /// Removes the elements of one collection from `from` to below `to`.
    pub(super) fn delete_range(&mut self, trees: ElementTrees<'_>, from: &[u8], to: &[u8]) {
        let mut removed = Removed::default();
        trees.0.change(from, &mut |tree| tree.remove_range(from, Some(to), &mut removed));
        self.push(from, Before::Range(removed));
    }

    #[inline]
    fn push(&mut self, key: &[u8], before: Before) {
        let start = self.keys.len();
        self.keys.extend_from_slice(key);
        self.steps.push(Step { key: start..self.keys.len(), before, grown: self.grown });
    }

    /// Reverts the changes of the running command.
    pub(super) fn undo(&mut self, trees: Option<ElementTrees<'_>>) {
        self.undo_to(trees, self.command_start);
    }

    /// Reverts all but the first `len` changes.
    #[inline]
    pub(super) fn undo_to(&mut self, trees: Option<ElementTrees<'_>>, len: usize) {
        while self.steps.len() > len
            && let Some((Step { key, mut before, grown }, trees)) = self.steps.pop().zip(trees)
        {
            let (start, key) = (key.start, &self.keys[key]);
            trees.0.change(key, &mut |tree| match &mut before {
                Before::Value(old) => drop(put(tree, key, old.as_deref())),
                Before::Range(removed) => tree.restore(std::mem::take(removed)),
            });
            self.keys.truncate(start);
            self.grown = grown;
        }
    }

    /// Checks that the changes would fit into one write on disk, where a replica may have to repeat them.
    pub(super) fn check_size(&self) -> Result<()> {
        if self.grown <= BATCH_BYTES_MAX {
            return Ok(());
        }
        Err(Error::invalid_argument(format_args!("a batch of {} bytes (at most {BATCH_BYTES_MAX})", self.grown)))
    }

    /// Makes all changes final.
    #[inline]
    pub(super) fn clear(&mut self) {
        if self.steps.capacity() > KEPT_STEPS_MAX {
            *self = UndoLog::default();
        }
        self.steps.clear();
        self.keys.clear();
        (self.command_start, self.grown) = (0, 0);
    }
}

#[inline]
fn put(tree: &mut Tree, key: &[u8], value: Option<&[u8]>) -> Option<Value> {
    match value {
        Some(value) => tree.insert(key, value, 0),
        None => tree.remove(key),
    }
}

impl Ctx<'_> {
    /// Counts the elements of one collection from `from` to below `to`; `None` if they are not in memory.
    pub(in crate::command) fn count_elements(&self, from: &[u8], to: &[u8]) -> Option<u64> {
        self.read_tree(from, |tree| Some(tree.rank(to).saturating_sub(tree.rank(from)) as u64))
    }

    /// Returns the key of the element that a [walk](Self::elements) in memory reaches after `skipped` others, if there is one.
    pub(in crate::command) fn nth_element(
        &self,
        from: &[u8],
        to: &[u8],
        backward: bool,
        skipped: u64,
    ) -> Option<Vec<u8>> {
        self.read_tree(from, |tree| {
            let (mut ranks, skipped) = (tree.rank(from)..tree.rank(to), usize::try_from(skipped).ok()?);
            let rank = if backward { ranks.nth_back(skipped) } else { ranks.nth(skipped) };
            tree.key_at(rank?).map(<[u8]>::to_vec)
        })
    }

    /// Reads a tree, also in a snapshot.
    fn read_tree<R>(&self, key: &[u8], read: impl Fn(&Tree) -> Option<R>) -> Option<R> {
        let mut found = None;
        self.store.in_memory()?.element_trees()?.0.read(key, &mut |tree| found = read(tree));
        found
    }
}
