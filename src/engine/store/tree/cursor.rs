//! [`Cursor`]: a position in a frozen tree.
//!
//! The cursor holds the path from the root to the current leaf, so stepping within a leaf is an increment and moving to
//! the next leaf needs no search. It shares ownership of those nodes, so later writes to the tree do not affect it.

use super::node::Node;
use std::sync::Arc;

/// A cursor over a snapshot of the tree. It is initially unpositioned.
#[derive(Debug)]
pub struct Cursor {
    root: Arc<Node>,
    /// The nodes from the root to a leaf, each with its current child or entry index. Empty while unpositioned.
    path: Vec<(Arc<Node>, usize)>,
    /// The current key, reassembled from the leaf's prefix and the entry's suffix.
    key: Vec<u8>,
}

impl Cursor {
    pub(super) fn new(root: Arc<Node>) -> Cursor {
        Cursor { root, path: Vec::new(), key: Vec::with_capacity(64) }
    }

    /// Returns the current key, if any.
    #[inline]
    pub fn key(&self) -> Option<&[u8]> {
        self.path.last().map(|_| &self.key[..])
    }

    /// Returns the current value.
    ///
    /// # Panics
    /// Panics if the cursor is unpositioned.
    #[inline]
    pub fn value(&self) -> &[u8] {
        let (leaf, index) = self.path.last().expect("the cursor is positioned on an entry");
        leaf.page.value(*index)
    }

    /// Moves to the first entry at or after `key`, if there is one.
    pub fn seek(&mut self, key: &[u8]) {
        if let Err(index) = self.descend_to(key) {
            let (leaf, at) = self.path.last_mut().expect("just descended");
            *at = index;
            if index == leaf.page.len() {
                self.next_leaf();
            }
        }
        self.read_key();
    }

    /// Moves to the last entry before `key`, if there is one.
    pub fn seek_below(&mut self, key: &[u8]) {
        let (Ok(index) | Err(index)) = self.descend_to(key);
        self.path.last_mut().expect("just descended").1 = index;
        self.prev();
    }

    /// Moves to the next entry, or becomes unpositioned after the last one.
    #[inline]
    pub fn next(&mut self) {
        if let Some((leaf, index)) = self.path.last_mut() {
            *index += 1;
            if *index == leaf.page.len() {
                self.next_leaf();
            }
        }
        self.read_key();
    }

    /// Moves to the previous entry, or becomes unpositioned before the first one.
    #[inline]
    pub fn prev(&mut self) {
        match self.path.last_mut() {
            Some((_, 0)) => self.prev_leaf(),
            Some((_, index)) => *index -= 1,
            None => {}
        }
        self.read_key();
    }

    #[inline]
    fn read_key(&mut self) {
        if let Some((leaf, index)) = self.path.last() {
            self.key.clear();
            self.key.extend_from_slice(leaf.page.prefix());
            self.key.extend_from_slice(leaf.page.suffix(*index));
        }
    }

    /// Builds the path to the leaf for `key`. Returns the position in the leaf.
    fn descend_to(&mut self, key: &[u8]) -> Result<usize, usize> {
        self.path.clear();
        let mut node = &self.root;
        while !node.is_leaf() {
            let index = node.child_of(key);
            self.path.push((Arc::clone(node), index));
            node = &node.children[index].node;
        }
        let position = node.page.position(key);
        self.path.push((Arc::clone(node), position.unwrap_or_default()));
        position
    }

    fn next_leaf(&mut self) {
        self.path.pop();
        while let Some((node, index)) = self.path.last_mut() {
            *index += 1;
            if let Some(child) = node.children.get(*index) {
                let child = Arc::clone(&child.node);
                return self.descend(child, |_| 0);
            }
            self.path.pop();
        }
    }

    fn prev_leaf(&mut self) {
        self.path.pop();
        while let Some((node, index)) = self.path.last_mut() {
            if *index > 0 {
                *index -= 1;
                let child = Arc::clone(&node.children[*index].node);
                return self.descend(child, |len| len - 1);
            }
            self.path.pop();
        }
    }

    /// Descends from `node` to a leaf. At each level, `pick_index` maps the node's length to the index to follow.
    fn descend(&mut self, mut node: Arc<Node>, pick_index: impl Fn(usize) -> usize) {
        while !node.is_leaf() {
            let index = pick_index(node.children.len());
            let child = Arc::clone(&node.children[index].node);
            self.path.push((std::mem::replace(&mut node, child), index));
        }
        let index = pick_index(node.page.len());
        self.path.push((node, index));
    }
}
