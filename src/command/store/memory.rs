//! [`MemoryStore`]: a [`Store`] in memory, which ends with the process.
//!
//! Records and elements are divided by slot into 64 trees, each with 256 adjacent slots. So within a zone and epoch, the trees together
//! have the order of the keys. All other entries (counters, the index of expiry times) are in one more tree. Each tree has a lock, held
//! only during an operation.
//!
//! **Atomicity:** a batch holds the locks of all its trees together, and a reader of several trees first takes all their locks. So no
//! reader sees half a batch. Locks are taken in the order of the trees, which prevents deadlocks. **Walks** read clones of the trees, which
//! cost nothing, and hold no lock. During a walk, writers copy the nodes that they change. **Memory:** `held` is the total size of the
//! trees, except for writes in progress ([`MemoryStore::counted_bytes`]).

mod partition;
mod pick;
mod walk;

use super::tree::{Removed, Tree};
use super::{InMemory, Position, Store, Walk};
use crate::base::key::ValueKind;
use crate::base::{Error, Result};
use crate::env::{Env, RwLock, StdEnv};
use crate::lsm::Value;
use crate::lsm::WriteBatch;
use crate::lsm::batch::format::Operation;
use partition::{TREES, TreePartition, TreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use walk::MemoryWalk;

/// Stores databases in memory.
pub struct MemoryStore<E: Env = StdEnv> {
    /// Provides limits and planted bugs.
    env: Option<E>,
    trees: Vec<RwLock<E, Tree>>,
    /// The bytes of all trees.
    held: AtomicUsize,
    /// The touch of new entries.
    touch: AtomicU32,
}

impl<E: Env> MemoryStore<E> {
    /// Creates an empty store.
    pub fn new() -> MemoryStore<E> {
        MemoryStore::of(None, (0..TREES).map(|_| Tree::default()))
    }

    /// Creates an empty store with the internal limits of `env`.
    pub fn in_env(env: E) -> MemoryStore<E> {
        MemoryStore { env: Some(env), ..MemoryStore::new() }
    }

    fn of(env: Option<E>, trees: impl Iterator<Item = Tree>) -> MemoryStore<E> {
        let trees = trees.map(RwLock::<E, _>::new).collect();
        let store = MemoryStore { env, trees, held: AtomicUsize::new(0), touch: AtomicU32::new(0) };
        store.held.store(store.counted_bytes(), Ordering::Relaxed);
        store
    }

    /// Returns the memory of all entries in bytes, including overhead. Nodes used only by walks do not count.
    pub fn held_bytes(&self) -> usize {
        self.held.load(Ordering::Relaxed)
    }

    /// Computes the result of [`held_bytes`](Self::held_bytes) anew. Both are equal while no thread writes.
    pub fn counted_bytes(&self) -> usize {
        self.trees.iter().map(|tree| tree.read().held_bytes()).sum()
    }

    /// Updates the total when trees change from `before` to `after` bytes.
    #[inline]
    fn count(&self, before: usize, after: usize) {
        if before != after {
            // In two's complement, adding a wrapped difference also subtracts.
            self.held.fetch_add(after.wrapping_sub(before), Ordering::Relaxed);
        }
    }

    /// Returns clones of some trees, all of the same moment.
    fn frozen(&self, trees: RangeInclusive<usize>) -> Vec<Tree> {
        let trees = &self.trees[trees];
        if let [tree] = trees {
            return vec![tree.read().clone()];
        }
        let locked: Vec<_> = trees.iter().map(|tree| tree.read()).collect();
        locked.iter().map(|tree| Tree::clone(tree)).collect()
    }

    /// Applies all operations under the locks of all their trees, or none.
    fn apply_together(&self, writes: &WriteBatch) -> Result<()> {
        writes.accepted()?;
        let mut touched = TreeSet::default();
        for operation in writes.iter() {
            trees_of(&operation)?.for_each(|tree| touched.insert(tree));
        }
        // Deleted ranges are freed after the locks are released.
        let (mut removed, touch) = (Removed::default(), self.touch.load(Ordering::Relaxed));
        if let Some(only) = touched.only() {
            let mut tree = self.trees[only].write();
            let before = tree.held_bytes();
            writes.iter().for_each(|operation| apply(&mut tree, &operation, touch, &mut removed));
            self.count(before, tree.held_bytes());
        } else {
            let mut locked: Vec<_> = touched.iter().map(|tree| self.trees[tree].write()).collect();
            let before = locked.iter().map(|tree| tree.held_bytes()).sum();
            for operation in writes.iter() {
                for tree in trees_of(&operation)? {
                    apply(&mut locked[touched.index_of(tree)], &operation, touch, &mut removed);
                }
            }
            self.count(before, locked.iter().map(|tree| tree.held_bytes()).sum());
        }
        Ok(())
    }
}

impl<E: Env> Default for MemoryStore<E> {
    fn default() -> Self {
        MemoryStore::new()
    }
}

/// Returns the trees that an operation changes.
fn trees_of(operation: &Operation<'_>) -> Result<RangeInclusive<usize>> {
    match operation.kind {
        _ if operation.keyspace != 0 => Err(Error::invalid_argument("memory storage has no keyspaces")),
        ValueKind::Put | ValueKind::Delete => {
            let tree = TreePartition::of(operation.key).tree();
            Ok(tree..=tree)
        }
        ValueKind::RangeDelete => Ok(partition::trees_between(operation.key, end_of(operation))),
        other => Err(Error::invalid_argument(format_args!("memory storage takes no operation of kind {other:?}"))),
    }
}

fn end_of<'a>(range_delete: &Operation<'a>) -> Option<&'a [u8]> {
    Some(range_delete.value).filter(|end| !end.is_empty())
}

fn apply(tree: &mut Tree, operation: &Operation<'_>, touch: u32, removed: &mut Removed) {
    match operation.kind {
        ValueKind::Put => tree.insert(operation.key, operation.value, touch),
        ValueKind::Delete => tree.remove(operation.key),
        ValueKind::RangeDelete => tree.remove_range(operation.key, end_of(operation), removed),
        other => unreachable!("{other:?} was refused before the first write"),
    }
}

impl<E: Env> Store for MemoryStore<E> {
    fn get(&self, key: &[u8]) -> Result<Option<Value>> {
        Ok(self.trees[TreePartition::of(key).tree()].read().get(key))
    }

    #[inline]
    fn get_touched(&self, key: &[u8], touch: &dyn Fn(u32) -> u32) -> Result<Option<Value>> {
        Ok(self.trees[TreePartition::of(key).tree()].read().get_touched(key, touch))
    }

    fn get_many(&self, keys: &[&[u8]], touch: &dyn Fn(usize, u32) -> u32) -> Result<Vec<Option<Value>>> {
        let tree_of = |key: &[u8]| TreePartition::of(key).tree();
        let mut used = TreeSet::default();
        keys.iter().for_each(|key| used.insert(tree_of(key)));
        let locked: Vec<_> = used.iter().map(|tree| self.trees[tree].read()).collect();
        Ok(Tree::get_together(keys.iter().map(|key| (&*locked[used.index_of(tree_of(key))], *key)), touch))
    }

    fn in_memory(&self) -> Option<&dyn InMemory> {
        Some(self)
    }

    fn walk<'s>(&'s self, from: &[u8], to: &[u8], backward: bool) -> Result<Box<dyn Walk + 's>> {
        let trees = partition::trees_between(from, Some(to));
        let first = *trees.start();
        Ok(Box::new(MemoryWalk::new(first, self.frozen(trees), from, to, backward)))
    }

    fn write(&self, writes: &mut WriteBatch) -> Result<Position> {
        let written = self.apply_together(writes);
        writes.clear();
        written.map(|()| Position::default())
    }

    fn sync_to(&self, _position: Position) -> Result<()> {
        Ok(())
    }

    fn sync(&self) -> Result<()> {
        Ok(())
    }

    fn freeze(&self) -> Result<Arc<dyn Store>> {
        Ok(Arc::new(MemoryStore::<E>::of(self.env.clone(), self.frozen(0..=TREES - 1).into_iter())))
    }

    fn persistent(&self) -> bool {
        false
    }

    fn limit(&self, name: &'static str, usual: u64) -> u64 {
        self.env.as_ref().map_or(usual, |env| env.limit(name, usual))
    }

    fn planted(&self, name: &'static str) -> bool {
        self.env.as_ref().is_some_and(|env| env.planted(name))
    }
}

#[cfg(test)]
mod tests;
