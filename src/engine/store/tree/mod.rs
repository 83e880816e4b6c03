//! [`Tree`]: an ordered map of byte strings. A clone is a cheap copy-on-write snapshot.
//!
//! This is a B+tree with reference-counted nodes, and cloning only adds a reference to the root. A write copies the
//! shared nodes on its path, once per clone: a leaf of up to 4 KiB and two or three inner nodes. Unshared nodes are
//! updated in place. Snapshots therefore take constant time, and writers pay only for the nodes that they modify while
//! one exists.
//!
//! | part | content |
//! |---|---|
//! | [`page`] | up to 256 entries, packed: the unit of searches and copies |
//! | [`node`] | leaves and inner nodes: splits, merges, ranges |
//! | [`cursor`] | forward and backward iteration |
//!
//! **Memory:** each entry takes about 5 bytes plus its value and key suffix. A leaf's entries share one allocation,
//! except that values of at least [`Value::ZERO_COPY_BYTES_MIN`] bytes have their own and are read without copying.

mod cursor;
mod node;
mod page;
#[cfg(test)]
mod tests;

pub(crate) use cursor::Cursor;

use crate::lsm::Value;
use node::{KEYS_MAX, Node};
use std::sync::Arc;

/// Smaller trees stay in the CPU cache while in use, and need no prefetching.
const PREFETCH_BYTES_MIN: usize = 512 << 10;
/// The number of keys whose leaves are prefetched together.
const PREFETCH_BATCH: usize = 32;

/// An ordered map from byte strings to byte strings.
#[derive(Clone, Debug, Default)]
pub struct Tree {
    root: Arc<Node>,
}

/// Entries removed by range deletions. Freeing them is slow, so drop this after releasing the lock.
#[derive(Debug, Default)]
pub struct Removed {
    nodes: Vec<Arc<Node>>,
}

impl Removed {
    #[inline]
    pub(super) fn held_bytes(&self) -> usize {
        self.nodes.iter().map(|node| node.sum().bytes).sum()
    }

    pub fn append(&mut self, mut more: Removed) {
        self.nodes.append(&mut more.nodes);
    }
}

impl Tree {
    /// Returns the number of entries.
    pub fn len(&self) -> usize {
        self.root.sum().entries
    }

    /// Returns whether there are no entries.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the memory used in bytes, including overhead. Shared nodes are counted once per clone.
    #[inline]
    pub fn held_bytes(&self) -> usize {
        self.root.sum().bytes
    }

    /// Returns the value stored under `key`.
    pub fn get(&self, key: &[u8]) -> Option<Value> {
        let leaf = self.leaf_of(key);
        leaf.page.position(key).ok().map(|index| leaf.page.owned_value(index))
    }

    /// Returns a uniformly random key in `from..to`, if there is one.
    pub fn pick(&self, from: &[u8], to: &[u8], random: u64) -> Option<Vec<u8>> {
        let ranks = self.rank(from)..self.rank(to);
        self.key_at(ranks.start + (random as usize).checked_rem(ranks.len())?)
    }

    /// Prefetches the leaves for a few keys. The searches advance in lockstep so that their cache misses overlap.
    pub fn warm<'k>(&self, keys: impl Iterator<Item = &'k [u8]>) {
        if self.held_bytes() < PREFETCH_BYTES_MIN {
            return;
        }
        let mut searches: Vec<(&Node, _)> = keys.map(|key| (&*self.root, key)).collect();
        while searches.first().is_some_and(|(node, _)| !node.is_leaf()) {
            for (node, key) in &mut searches {
                *node = &node.children[node.child_of(key)].node;
                node.warm();
            }
        }

        for (leaf, key) in &searches {
            leaf.page.warm(key);
        }
    }

    /// Returns the first key at or after `key`, or the last key before it if `backward` is set. This is cheaper than
    /// creating a cursor.
    pub fn nearest(&self, key: &[u8], backward: bool) -> Option<Vec<u8>> {
        let page = &self.leaf_of(key).page;
        let (Ok(index) | Err(index)) = page.position(key);
        match index.checked_sub(backward.into()).filter(|index| *index < page.len()) {
            Some(index) => Some(page.key(index)),
            None => self.key_at(self.rank(key).checked_sub(backward.into())?),
        }
    }

    /// Counts the entries before `key`.
    pub fn rank(&self, key: &[u8]) -> usize {
        let mut node = &self.root;
        let mut before = 0;
        while !node.is_leaf() {
            let index = node.child_of(key);
            before += node.children[..index].iter().map(|child| child.entries).sum::<usize>();
            node = &node.children[index].node;
        }
        before + node.page.position(key).unwrap_or_else(|index| index)
    }

    /// Returns the key at zero-based index `rank`, or `None` if that is out of range.
    pub fn key_at(&self, rank: usize) -> Option<Vec<u8>> {
        let mut node = &self.root;
        let mut left = rank;
        while !node.is_leaf() {
            let mut children = node.children.iter();
            node = loop {
                let child = children.next()?;
                match left.checked_sub(child.entries) {
                    Some(remaining) => left = remaining,
                    None => break &child.node,
                }
            };
        }
        (left < node.page.len()).then(|| node.page.key(left))
    }

    /// Sets `key` to `value`, and returns the old value.
    pub fn insert(&mut self, key: &[u8], value: &[u8]) -> Option<Value> {
        let mut old = None;
        if let Some((separator, right)) = Node::insert(&mut self.root, key, value, &mut old) {
            let left = std::mem::take(&mut self.root);
            self.root = Arc::new(Node::above(left, &separator, right));
        }
        old
    }

    /// Sets the bits of `mask` in byte `at` of a value, zero-extending it if necessary. Returns the old value.
    pub fn set_bits(&mut self, key: &[u8], at: usize, mask: u8) -> Option<Value> {
        let mut node = Arc::make_mut(&mut self.root);
        while !node.is_leaf() {
            let index = node.child_of(key);
            node = Arc::make_mut(&mut node.children[index].node);
        }

        let index = node.page.position(key).ok();
        let old = index.map(|index| node.page.owned_value(index));

        // Updating a byte in place changes no sizes, so the subtree totals stay valid.
        if let Some(index) = index
            && let Some(byte) = node.page.packed_value_mut(index).get_mut(at)
        {
            *byte |= mask;
            return old;
        }

        let mut value = Vec::from(old.unwrap_or_default());
        value.resize(value.len().max(at + 1), 0);
        value[at] |= mask;
        self.insert(key, &value)
    }

    /// Removes `key` and returns its value, if it existed.
    pub fn remove(&mut self, key: &[u8]) -> Option<Value> {
        Node::remove(&mut self.root, key).inspect(|_| self.collapse_root())
    }

    /// Removes `keys`, which must be strictly ascending, and returns their values. Keys in the same leaf share the
    /// descent, and the move of its remaining entries.
    pub(super) fn remove_all(&mut self, keys: &[&[u8]]) -> Vec<Option<Value>> {
        let (Some(first), Some(last)) = (keys.first(), keys.last()) else { return Vec::new() };
        let mut old = Vec::with_capacity(keys.len());
        let mut indexes = Vec::new();
        // Prefetching repeats the descent for each key, which pays only if most keys have a leaf of their own.
        let is_sparse = keys.len() * KEYS_MAX < self.rank(last) - self.rank(first);
        for keys in keys.chunks(if is_sparse { PREFETCH_BATCH } else { usize::MAX }) {
            if is_sparse {
                self.warm(keys.iter().copied());
            }
            Node::remove_all(&mut self.root, keys, &mut old, &mut indexes);
            self.collapse_root();
        }
        old
    }

    /// Reinserts entries that were removed by range deletions.
    pub fn restore(&mut self, removed: &Removed) {
        let mut nodes: Vec<_> = removed.nodes.iter().collect();
        while let Some(node) = nodes.pop() {
            nodes.extend(node.children.iter().map(|child| &child.node));
            if !node.is_leaf() {
                continue;
            }
            for index in 0..node.page.len() {
                self.insert(&node.page.key(index), node.page.value(index));
            }
        }
    }

    /// Removes the keys between `from` and the optional exclusive bound `to`. The cost depends only on the tree depth,
    /// because whole nodes move to `removed`.
    pub fn remove_range(&mut self, from: &[u8], to: Option<&[u8]>, removed: &mut Removed) {
        if self.nearest(from, false).is_some_and(|first| to.is_none_or(|to| *first < *to)) {
            Node::cut(&mut self.root, Some(from), to, &mut removed.nodes);
            self.collapse_root();
        }
    }

    /// Returns an unpositioned cursor over a snapshot of the tree.
    pub fn cursor(&self) -> Cursor {
        Cursor::new(Arc::clone(&self.root))
    }

    #[inline]
    fn leaf_of(&self, key: &[u8]) -> &Node {
        let mut node = &self.root;
        while !node.is_leaf() {
            node = &node.children[node.child_of(key)].node;
        }
        node
    }

    /// Collapses single-child roots, and frees the root's buffers if the tree is empty.
    fn collapse_root(&mut self) {
        while let [child] = &self.root.children[..] {
            let child = Arc::clone(&child.node);
            self.root = child;
        }
        if self.is_empty() {
            self.root = Arc::default();
        }
    }
}
