//! [`Tree`]: an ordered map of byte strings. A clone costs nothing and never changes.
//!
//! A B+tree with reference-counted nodes. A clone takes another reference to the root. A write copies the nodes on its path that a clone
//! shares, once for each clone: a leaf of up to 4 KiB, and two or three inner nodes. Without clones it changes them in place. So a snapshot
//! takes no time, and writers pay only for the nodes that they change while it exists.
//!
//! | part | content |
//! |---|---|
//! | [`page`] | a few dozen entries, packed: the unit of searches and copies |
//! | [`node`] | leaves and inner nodes: splits, merges, ranges |
//! | [`cursor`] | steps in order, both ways |
//!
//! **Memory:** about 34 bytes in addition to key and value. The entries of a leaf share one allocation. A value of
//! [`Value::ZERO_COPY_BYTES_MIN`] bytes or more has its own, and readers get it without a copy.

mod cursor;
mod node;
mod page;
#[cfg(test)]
mod tests;

pub(crate) use cursor::Cursor;

use crate::base::hash::scatter;
use crate::lsm::Value;
use node::Node;
use std::sync::Arc;

/// An ordered map from byte strings to byte strings.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tree {
    root: Arc<Node>,
}

/// The entries of deleted ranges. Dropping them takes time, so do it after releasing the lock.
#[derive(Debug, Default)]
pub(crate) struct Removed {
    nodes: Vec<Arc<Node>>,
}

impl Removed {
    pub(crate) fn append(&mut self, mut more: Removed) {
        self.nodes.append(&mut more.nodes);
    }
}

impl Tree {
    /// Returns the number of entries.
    pub(crate) fn len(&self) -> usize {
        self.root.sum().entries
    }

    /// Returns the memory of the tree in bytes: keys, values, and overhead. Nodes shared with clones count in each.
    pub(crate) fn held_bytes(&self) -> usize {
        self.root.sum().bytes
    }

    /// Reads one value.
    pub(crate) fn get(&self, key: &[u8]) -> Option<Value> {
        let leaf = self.leaf_of(key);
        leaf.page.find(key).map(|index| leaf.page.kept_value(index))
    }

    /// Reads one value, and updates its touch.
    pub(crate) fn get_touched(&self, key: &[u8], touch: &dyn Fn(u32) -> u32) -> Option<Value> {
        self.leaf_of(key).page.get_touched(key, touch)
    }

    /// Returns the touch of `key`, if it exists.
    pub(crate) fn touch_of(&self, key: &[u8]) -> Option<u32> {
        let leaf = self.leaf_of(key);
        leaf.page.find(key).map(|index| leaf.page.touch(index))
    }

    /// Returns a random entry from `from` to below `to` with its touch; `None` if there is none. All entries have about the same
    /// probability, and `random` is the seed.
    pub(crate) fn pick(&self, from: &[u8], to: &[u8], random: u64) -> Option<(Vec<u8>, u32)> {
        let (mut node, mut random) = (&self.root, random);
        let (mut low, mut high) = (Some(from), Some(to));
        while !node.is_leaf() {
            let first = low.map_or(0, |key| node.child_of(key));
            let last = high.map_or(node.children.len() - 1, |key| node.child_of(key));
            let at = first + (random % (last - first + 1) as u64) as usize;
            random = scatter(random);
            // All children between the two ends lie within the range.
            (low, high) = (low.filter(|_| at == first), high.filter(|_| at == last));
            node = &node.children[at].node;
        }
        let index_of = |key| node.page.position(key).unwrap_or_else(|index| index);
        let range = low.map_or(0, index_of)..high.map_or(node.page.len(), index_of);
        if !range.is_empty() {
            let at = range.start + (random % range.len() as u64) as usize;
            return Some((node.page.key(at).to_vec(), node.page.touch(at)));
        }
        // The leaf at an end of the range may have no entry in it. Others may.
        let mut cursor = self.cursor();
        cursor.seek(from);
        let key = cursor.key().filter(|key| *key < to)?.to_vec();
        let touch = self.touch_of(&key)?;
        Some((key, touch))
    }

    /// Counts the entries before `key`.
    pub(crate) fn rank(&self, key: &[u8]) -> usize {
        let (mut node, mut before) = (&self.root, 0);
        while !node.is_leaf() {
            let index = node.child_of(key);
            before += node.children[..index].iter().map(|child| child.entries).sum::<usize>();
            node = &node.children[index].node;
        }
        before + node.page.position(key).unwrap_or_else(|index| index)
    }

    /// Returns the key after `rank` others; `None` if there are fewer.
    pub(crate) fn key_at(&self, rank: usize) -> Option<&[u8]> {
        let (mut node, mut left) = (&self.root, rank);
        while !node.is_leaf() {
            let mut children = node.children.iter();
            node = loop {
                let child = children.next()?;
                match left.checked_sub(child.entries) {
                    Some(behind) => left = behind,
                    None => break &child.node,
                }
            };
        }
        (left < node.page.len()).then(|| node.page.key(left))
    }

    /// Sets `key` to `value`, and returns the old value. A new entry gets `touch`; others keep theirs.
    ///
    /// # Panics
    /// The key has more than 65,535 bytes.
    pub(crate) fn insert(&mut self, key: &[u8], value: &[u8], touch: u32) -> Option<Value> {
        let mut old = None;
        if let Some((separator, right)) = Node::insert(&mut self.root, key, value, touch, &mut old) {
            let left = std::mem::take(&mut self.root);
            self.root = Arc::new(Node::above(left, &separator, right));
        }
        old
    }

    /// Removes `key`. Returns its value, if it existed.
    pub(crate) fn remove(&mut self, key: &[u8]) -> Option<Value> {
        Node::remove(&mut self.root, key).inspect(|_| self.lower_root())
    }

    /// Inserts the entries of deleted ranges again.
    pub(crate) fn restore(&mut self, removed: &Removed) {
        let mut nodes: Vec<_> = removed.nodes.iter().collect();
        while let Some(node) = nodes.pop() {
            nodes.extend(node.children.iter().map(|child| &child.node));
            for index in (0..node.page.len()).filter(|_| node.is_leaf()) {
                self.insert(node.page.key(index), node.page.value(index), node.page.touch(index));
            }
        }
    }

    /// Removes the keys from `from` to below `to`, or all from `from` on. The cost depends only on the depth of the tree, since `removed`
    /// receives whole nodes.
    pub(crate) fn remove_range(&mut self, from: &[u8], to: Option<&[u8]>, removed: &mut Removed) {
        let mut first = self.cursor();
        first.seek(from);
        let any = first.key().is_some_and(|key| to.is_none_or(|to| key < to));
        // A cursor shares the nodes, so the removal would first copy the range.
        drop(first);
        if any {
            Node::cut(&mut self.root, Some(from), to, &mut removed.nodes);
            self.lower_root();
        }
    }

    /// Returns a cursor over the current entries, without a position yet.
    pub(crate) fn cursor(&self) -> Cursor {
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

    /// Removes roots that have only one child, and frees the memory of an empty one.
    fn lower_root(&mut self) {
        while let [child] = &self.root.children[..] {
            let child = Arc::clone(&child.node);
            self.root = child;
        }
        if self.len() == 0 {
            self.root = Arc::default();
        }
    }
}
