//! [`Node`]: a leaf with entries, or an inner node with children. It can split, merge, and remove ranges.
//!
//! A leaf holds up to [`KEYS_MAX`] entries with up to [`LEAF_BYTES_MAX`] bytes. An inner node has up to [`KEYS_MAX`]
//! separators. Separator `i` is above all keys of child `i`, and not above those of child `i + 1`. All leaves have the
//! same depth.
//!
//! **Splits** preserve long common prefixes. A key at the edge of a leaf starts a new leaf if it would shorten the
//! prefix significantly, and a full leaf splits at a collection boundary where possible.
//!
//! **Copy-on-write:** a writer holds the only reference to a node's parent (or the root) and calls [`Arc::make_mut`] as
//! it descends, so a node is copied if and only if a clone shares it.
//!
//! **Invariants** ([`Node::check`]): keys lie between their separators; no child is empty; `below` is the sum of the
//! children; each child has the number of its entries. **Checked by** `matches_btreemap_and_clones_never_change`.

use super::page::{CACHE_LINE_BYTES, Page, clone_with_capacity, release, reserve};
use crate::base::prefetch::prefetch;
use crate::lsm::Value;
use crate::lsm::table::format::common_len;
use std::ops::Range;
use std::sync::Arc;

/// Maximum entries per leaf, and maximum separators per inner node.
pub(super) const KEYS_MAX: usize = 128;
/// Maximum entries in a leaf that grows at its edge, as for lists and streams.
const RUN_KEYS_MAX: usize = 2 * KEYS_MAX;
/// Approximate memory overhead of a leaf, including its share of the parent.
const LEAF_COST_BYTES: usize = 320;
/// A leaf splits when its keys and values exceed this size, which limits the cost of copy-on-write.
const LEAF_BYTES_MAX: usize = 4096;
/// A node's size, including its `Arc` header but not its vectors' buffers.
const NODE_BYTES: usize = size_of::<Node>() + 2 * size_of::<usize>();

/// A subtree's entry count and memory use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Sum {
    pub(super) entries: usize,
    pub(super) bytes: usize,
}

impl Sum {
    fn add(&mut self, other: Sum) {
        self.entries += other.entries;
        self.bytes += other.bytes;
    }

    fn subtract(&mut self, other: Sum) {
        self.entries -= other.entries;
        self.bytes -= other.bytes;
    }
}

/// A subtree with its entry count, which lets a rank be computed in one descent.
#[derive(Clone, Debug)]
pub(super) struct Child {
    pub(super) node: Arc<Node>,
    pub(super) entries: usize,
}

/// A leaf, or an inner node with its children.
#[derive(Debug, Default)]
pub(super) struct Node {
    /// A leaf's entries, or an inner node's separators, which have empty values.
    pub(super) page: Page,
    /// Empty in a leaf.
    pub(super) children: Vec<Child>,
    below: Sum,
}

impl Clone for Node {
    fn clone(&self) -> Node {
        Node { page: self.page.clone(), children: clone_with_capacity(&self.children), below: self.below }
    }
}

/// The separator and new right sibling produced by a split, if there was one.
pub(super) type Split = Option<(Box<[u8]>, Arc<Node>)>;

impl Node {
    /// Creates a parent for the two halves of a split node.
    pub(super) fn above(left: Arc<Node>, separator: &[u8], right: Arc<Node>) -> Node {
        let mut node = Node { below: left.sum(), ..Node::default() };
        node.children.push(Child { entries: node.below.entries, node: left });
        node.insert_child(0, separator, right);
        node
    }

    #[inline]
    pub(super) fn is_leaf(&self) -> bool {
        self.children.is_empty()
    }

    /// Returns the index of the child for `key`.
    #[inline]
    pub(super) fn child_of(&self, key: &[u8]) -> usize {
        self.page.position(key).map_or_else(|index| index, |index| index + 1)
    }

    /// Returns the totals for the subtree rooted at this node.
    #[inline]
    pub(super) fn sum(&self) -> Sum {
        let node_bytes = NODE_BYTES + self.page.held_bytes() + self.children.capacity() * size_of::<Child>();
        let entries = if self.is_leaf() { self.page.len() } else { self.below.entries };
        Sum { entries, bytes: self.below.bytes + node_bytes }
    }

    /// Sets `key` to `value`. `old` receives the replaced value.
    pub(super) fn insert(this: &mut Arc<Node>, key: &[u8], value: &[u8], old: &mut Option<Value>) -> Split {
        let node = Arc::make_mut(this);
        if node.is_leaf() {
            let page = node.insert_entry(key, value, old)?;
            let before = node.page.key(node.page.len() - 1);
            let first = page.key(0);
            // The shortest key that separates the halves.
            let separator = first[..common_len(&before, &first) + 1].into();
            return Some((separator, Arc::new(Node { page, ..Node::default() })));
        }

        let index = node.child_of(key);
        let (separator, right) = node.change(index, |child| Node::insert(child, key, value, old))?;
        node.insert_child(index, &separator, right);
        node.split_if_full(index)
    }

    /// Inserts or replaces an entry in a leaf. Returns the right half if the leaf splits.
    fn insert_entry(&mut self, key: &[u8], value: &[u8], old: &mut Option<Value>) -> Option<Page> {
        let page = &mut self.page;
        match page.position(key) {
            Ok(index) => {
                *old = Some(page.owned_value(index));
                page.replace(index, key, value);
            }
            Err(index) if index > 0 && index < page.len() => page.insert(index, key, value),
            Err(index) => {
                let bytes = page.packed_bytes() + key.len().saturating_sub(page.prefix().len()) + value.len();
                let is_full =
                    page.len() == RUN_KEYS_MAX || page.packed_bytes() > LEAF_BYTES_MAX / 2 && bytes >= LEAF_BYTES_MAX;
                if !is_full && page.growth_with(key) <= LEAF_COST_BYTES {
                    page.insert(index, key, value);
                    return None;
                }
                // Start a new leaf instead of splitting in half, so that sequential inserts produce full leaves.
                let mut new = Page::default();
                new.insert(0, key, value);
                return Some(if index == 0 { std::mem::replace(page, new) } else { new });
            }
        }

        let is_full = old.is_none() && page.len() > KEYS_MAX || page.packed_bytes() > LEAF_BYTES_MAX;
        if !is_full {
            return None;
        }

        // An uneven split can leave a leaf overfull. Force an even one eventually, so that the leaf cannot grow without
        // bound.
        let must_halve = page.packed_bytes() > 2 * LEAF_BYTES_MAX;
        let at = if must_halve { page.middle() } else { page.best_split(LEAF_COST_BYTES) };
        Some(page.split_off(at))
    }

    /// Removes `key` and returns its value, if it existed.
    pub(super) fn remove(this: &mut Arc<Node>, key: &[u8]) -> Option<Value> {
        let node = Arc::make_mut(this);
        if node.is_leaf() {
            let index = node.page.position(key).ok()?;
            let old = node.page.owned_value(index);
            node.page.remove(index..index + 1);
            return Some(old);
        }
        let index = node.child_of(key);
        let old = node.change(index, |child| Node::remove(child, key))?;
        node.rebalance(index);
        Some(old)
    }

    /// Removes `keys`, which must be strictly ascending, and appends their values to `old`. `indexes` is scratch space.
    pub(super) fn remove_all(
        this: &mut Arc<Node>,
        keys: &[&[u8]],
        old: &mut Vec<Option<Value>>,
        indexes: &mut Vec<usize>,
    ) {
        let node = Arc::make_mut(this);
        if node.is_leaf() {
            indexes.clear();
            for key in keys {
                let index = node.page.position(key).ok();
                old.push(index.map(|index| node.page.owned_value(index)));
                indexes.extend(index);
            }
            assert!(indexes.is_sorted_by(|a, b| a < b), "the keys must be strictly ascending");
            return node.page.remove_each(indexes);
        }

        // Rebalancing changes the children, so each group of keys looks up its own.
        let mut rest = keys;
        let changes_most_children = keys.len() >= node.children.len();
        while let [first, later @ ..] = rest {
            let index = node.child_of(first);
            if changes_most_children {
                node.warm_children_after(index);
            }

            let is_last = index == node.page.len();
            let count = 1 + later.iter().take_while(|key| is_last || node.page.is_before(key, index)).count();
            node.change(index, |child| Node::remove_all(child, &rest[..count], old, indexes));
            node.rebalance(index);
            rest = &rest[count..];
        }
    }

    /// Prefetches the entries of the child after `index`, and the node after that, which points to its own entries.
    #[inline]
    fn warm_children_after(&self, index: usize) {
        if let Some(child) = self.children.get(index + 2) {
            child.node.warm();
        }
        if let Some(child) = self.children.get(index + 1) {
            child.node.page.warm_all();
        }
    }

    /// Prefetches the node itself, without its entries.
    #[inline]
    pub(super) fn warm(&self) {
        for at in (0..size_of::<Node>()).step_by(CACHE_LINE_BYTES) {
            prefetch(std::ptr::from_ref(self).wrapping_byte_add(at));
        }
    }

    /// Moves the keys in `from..to` to `removed`, where `None` is unbounded. Fully covered children move whole.
    pub(super) fn cut(this: &mut Arc<Node>, from: Option<&[u8]>, to: Option<&[u8]>, removed: &mut Vec<Arc<Node>>) {
        let node = Arc::make_mut(this);
        if node.is_leaf() {
            let index_of = |key| node.page.position(key).unwrap_or_else(|index| index);
            let range = from.map_or(0, index_of)..to.map_or(node.page.len(), index_of);
            removed.push(Arc::new(Node { page: node.page.copy_of(range.clone()), ..Node::default() }));
            return node.page.remove(range);
        }

        let first = from.map_or(0, |key| node.child_of(key));
        let last = to.map_or(node.children.len() - 1, |key| node.child_of(key));
        if first == last && from.is_some() && to.is_some() {
            node.change(first, |child| Node::cut(child, from, to, removed));
            return node.rebalance(first);
        }

        // Trim the children at both ends of the range, and remove those in between entirely.
        let between = first + usize::from(from.is_some())..last + usize::from(to.is_none());
        let after_gap = between.start;
        removed.extend(node.remove_children(between));
        if to.is_some() {
            node.change(after_gap, |child| Node::cut(child, None, to, removed));
        }
        if from.is_some() {
            node.change(first, |child| Node::cut(child, from, None, removed));
        }
        node.rebalance(after_gap);
        node.rebalance(first);
    }

    /// Changes a child and updates the totals.
    #[inline]
    fn change<T>(&mut self, index: usize, change: impl FnOnce(&mut Arc<Node>) -> T) -> T {
        let child = &mut self.children[index];
        self.below.subtract(child.node.sum());
        let result = change(&mut child.node);
        let sum = child.node.sum();
        self.below.add(sum);
        child.entries = sum.entries;
        result
    }

    /// Inserts `right` as the next sibling of child `index`.
    fn insert_child(&mut self, index: usize, separator: &[u8], right: Arc<Node>) {
        self.page.insert(index, separator, &[]);
        self.below.add(right.sum());
        reserve(&mut self.children, 1);
        self.children.insert(index + 1, Child { entries: right.sum().entries, node: right });
    }

    /// Removes children and their separators, and returns the children.
    fn remove_children(&mut self, range: Range<usize>) -> Vec<Arc<Node>> {
        let separators = range.start.saturating_sub(1)..range.end.saturating_sub(1);
        let separators = if range.start == 0 { 0..range.end.min(self.page.len()) } else { separators };
        if !range.is_empty() {
            self.page.remove(separators);
        }
        let children: Vec<_> = self.children.drain(range).map(|child| child.node).collect();
        for child in &children {
            self.below.subtract(child.sum());
        }
        children
    }

    /// Splits an overfull inner node; `added` is the position of its new separator.
    fn split_if_full(&mut self, added: usize) -> Split {
        let len = self.page.len();
        if len <= KEYS_MAX {
            return None;
        }

        // Split at the edge if that is where the separator was added, so that sequential inserts produce full nodes.
        let at = if added == 0 || added == len - 1 { added } else { self.page.middle() }.clamp(1, len - 2);
        let page = self.page.split_off(at + 1);
        let children = self.children.split_off(at + 1);
        let mut right = Node { page, children, below: Sum::default() };
        release(&mut self.children);
        for child in &right.children {
            right.below.add(child.node.sum());
        }

        self.below.subtract(right.below);
        let separator = self.page.key(at).into();
        self.page.remove(at..at + 1);
        Some((separator, Arc::new(right)))
    }

    /// Removes the child at `index` if it is empty, and merges it with a neighbour if both are small.
    fn rebalance(&mut self, index: usize) {
        let Some(Child { node: child, .. }) = self.children.get(index) else { return };
        if child.is_leaf() && child.page.len() == 0 {
            self.remove_children(index..index + 1);
            return;
        }

        let is_small =
            child.page.len() <= KEYS_MAX / 4 && (!child.is_leaf() || child.page.packed_bytes() <= LEAF_BYTES_MAX / 4);
        if self.children.len() == 1 || !is_small {
            return;
        }

        let left = if index + 1 < self.children.len() { index } else { index - 1 };
        if self.children[left].node.should_merge_with(&self.children[left + 1].node.page) {
            let separator = self.page.key(left);
            let right = self.remove_children(left + 1..left + 2).remove(0);
            self.change(left, |child| Arc::make_mut(child).append(&separator, &right));
        }
    }

    /// Returns whether merging with the `right` sibling would save memory and leave the node at most three-quarters
    /// full.
    fn should_merge_with(&self, right: &Page) -> bool {
        let fits_leaf = || {
            let growth = self.page.growth_with(right.prefix()) + right.growth_with(self.page.prefix());
            growth <= LEAF_COST_BYTES && self.page.packed_bytes() + right.packed_bytes() <= LEAF_BYTES_MAX * 3 / 4
        };
        self.page.len() + right.len() < KEYS_MAX * 3 / 4 && (!self.is_leaf() || fits_leaf())
    }

    fn append(&mut self, separator: &[u8], right: &Node) {
        if !self.is_leaf() {
            self.page.insert(self.page.len(), separator, &[]);
        }
        self.page.append(&right.page);
        reserve(&mut self.children, right.children.len());
        self.children.extend_from_slice(&right.children);
        self.below.add(right.below);
    }
}

#[cfg(test)]
impl Node {
    /// Asserts the invariants of a subtree whose keys must be in `from..to`. Returns its depth.
    pub(super) fn check(&self, from: &[u8], to: Option<&[u8]>) -> usize {
        self.page.check();
        let keys: Vec<_> = (0..self.page.len()).map(|index| self.page.key(index)).collect();
        let keys: Vec<&[u8]> = keys.iter().map(Vec::as_slice).collect();
        assert!(
            keys.iter().all(|key| *key >= from && to.is_none_or(|to| *key < to)),
            "keys lie between their separators"
        );
        assert!(keys.len() <= if self.is_leaf() { RUN_KEYS_MAX } else { KEYS_MAX });
        if self.is_leaf() {
            assert_eq!(self.below, Sum::default());
            return 1;
        }

        assert_eq!(self.children.len(), keys.len() + 1, "an inner node must have one more child than separators");
        let mut below = Sum::default();
        let depths = self.children.iter().enumerate().map(|(index, Child { node: child, entries })| {
            assert_eq!(*entries, child.sum().entries, "a child's recorded entry count must be correct");
            below.add(child.sum());
            assert!(child.page.len() + child.children.len() > 0, "no child is empty");
            let from = if index == 0 { from } else { keys[index - 1] };
            child.check(from, keys.get(index).copied().or(to))
        });
        let depths: Vec<usize> = depths.collect();
        assert!(depths.iter().all(|depth| *depth == depths[0]), "all leaves must have the same depth");
        assert_eq!(below, self.below, "the total must equal the sum over the children");
        depths[0] + 1
    }
}
