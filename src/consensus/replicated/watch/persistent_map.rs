//! [`PersistentMap`]: a copy-on-write B+ tree, which lets a cache and its snapshots share their unchanged keys.
//!
//! Cloning the map copies one pointer. A change copies the nodes on its path that a clone still refers to, and updates
//! the others in place.
//!
//! **Invariant:** all leaves have the same depth, only the root can be empty, and a branch stores each child under the
//! child's first key. **Checked by** `snapshots_match_a_btreemap`.

use crate::replicated::knobs;
use std::sync::Arc;
use std::{fmt, slice};

use aidb_engine::lsm::Value;

/// Neighbors merge when they fit into this many slots, which leaves room so that the next insert does not split them.
fn merged_slots_max() -> usize {
    knobs::CACHE_SLOTS_MAX.get() * 3 / 4
}

#[derive(Clone)]
enum Content {
    Value(Value),
    Child(Arc<Vec<Slot>>),
}

/// One element of a node. A leaf has only values, and a branch has only children.
#[derive(Clone)]
struct Slot {
    key: Arc<[u8]>,
    content: Content,
}

impl Slot {
    fn branch(child: Vec<Slot>) -> Slot {
        Slot { key: child[0].key.clone(), content: Content::Child(Arc::new(child)) }
    }
}

/// An ordered map with constant-time clones.
#[derive(Clone, Default)]
pub(super) struct PersistentMap {
    root: Arc<Vec<Slot>>,
    len: usize,
}

impl PersistentMap {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&Value> {
        let mut node = &self.root;
        loop {
            let slot = node.get(position(node, key))?;
            match &slot.content {
                Content::Child(child) => node = child,
                Content::Value(value) => return (*slot.key == *key).then_some(value),
            }
        }
    }

    pub(super) fn insert(&mut self, key: &[u8], value: Value) {
        let root = Arc::make_mut(&mut self.root);
        self.len += usize::from(insert(root, key, value));
        if let Some(right) = split_if_full(root) {
            *root = vec![Slot::branch(std::mem::take(root)), right];
        }
    }

    /// Removes the keys in `from..to`, or in `from..` if there is no end.
    pub(super) fn remove_range(&mut self, from: &[u8], to: Option<&[u8]>) {
        self.len -= remove_range(Arc::make_mut(&mut self.root), from, to);
        while let [Slot { content: Content::Child(only), .. }] = &self.root[..] {
            self.root = only.clone();
        }
    }

    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = (&[u8], &Value)> + ExactSizeIterator {
        Iter { front: vec![self.root.iter()], back: vec![self.root.iter()], remaining: self.len }
    }
}

impl fmt::Debug for PersistentMap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

/// Returns the last slot whose key is at most `key`, or 0 if there is none.
fn position(node: &[Slot], key: &[u8]) -> usize {
    node.partition_point(|slot| *slot.key <= *key).saturating_sub(1)
}

/// Returns whether the key is new. The caller splits `node` if necessary.
fn insert(node: &mut Vec<Slot>, key: &[u8], value: Value) -> bool {
    let at = position(node, key);
    match node.get_mut(at) {
        Some(Slot { key: first, content: Content::Child(child) }) => {
            let child = Arc::make_mut(child);
            let is_new = insert(child, key, value);
            if !Arc::ptr_eq(first, &child[0].key) {
                *first = child[0].key.clone();
            }
            if let Some(right) = split_if_full(child) {
                node.insert(at + 1, right);
            }
            is_new
        }
        Some(slot) if *slot.key == *key => {
            slot.content = Content::Value(value);
            false
        }
        neighbor => {
            let at = at + usize::from(neighbor.is_some_and(|slot| *slot.key < *key));
            node.insert(at, Slot { key: key.into(), content: Content::Value(value) });
            true
        }
    }
}

fn split_if_full(node: &mut Vec<Slot>) -> Option<Slot> {
    if !knobs::CACHE_SLOTS_MAX.is_exceeded(node.len()) {
        return None;
    }
    let right = node.split_off(node.len() / 2);
    node.shrink_to_fit();
    Some(Slot::branch(right))
}

/// Returns the number of removed keys. The caller removes `node` if it has become empty.
fn remove_range(node: &mut Vec<Slot>, from: &[u8], to: Option<&[u8]>) -> usize {
    let start = position(node, from);
    let mut at = start;
    let mut removed = 0;

    while let Some(slot) = node.get_mut(at)
        && to.is_none_or(|to| *slot.key < *to)
    {
        let is_kept = match &mut slot.content {
            Content::Value(_) if *slot.key < *from => true,
            Content::Value(_) => {
                removed += 1;
                false
            }
            Content::Child(child) => {
                removed += remove_range(Arc::make_mut(child), from, to);
                if let Some(first) = child.first() {
                    slot.key = first.key.clone();
                }
                !child.is_empty()
            }
        };
        if is_kept {
            at += 1;
        } else {
            node.remove(at);
        }
    }

    for left in (start.saturating_sub(1)..at).rev() {
        merge_if_sparse(node, left);
    }
    removed
}

/// Merges the child at `at` with its right neighbor if they are small enough.
fn merge_if_sparse(node: &mut Vec<Slot>, at: usize) {
    if let [left, right, ..] = &mut node[at..]
        && let (Content::Child(left), Content::Child(right)) = (&mut left.content, &right.content)
        && left.len() + right.len() <= merged_slots_max()
    {
        Arc::make_mut(left).extend_from_slice(right);
        node.remove(at + 1);
    }
}

/// The unvisited slots at each level, from the root down.
type TreePath<'m> = Vec<slice::Iter<'m, Slot>>;

struct Iter<'m> {
    front: TreePath<'m>,
    back: TreePath<'m>,
    /// Keeps the two ends from crossing.
    remaining: usize,
}

fn advance<'m>(
    path: &mut TreePath<'m>,
    step: impl Fn(&mut slice::Iter<'m, Slot>) -> Option<&'m Slot>,
) -> Option<(&'m [u8], &'m Value)> {
    loop {
        match step(path.last_mut()?) {
            Some(Slot { key, content: Content::Value(value) }) => return Some((key, value)),
            Some(Slot { content: Content::Child(child), .. }) => path.push(child.iter()),
            None => path.truncate(path.len() - 1),
        }
    }
}

impl<'m> Iterator for Iter<'m> {
    type Item = (&'m [u8], &'m Value);

    fn next(&mut self) -> Option<Self::Item> {
        self.remaining = self.remaining.checked_sub(1)?;
        advance(&mut self.front, Iterator::next)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.remaining, Some(self.remaining))
    }
}

impl DoubleEndedIterator for Iter<'_> {
    fn next_back(&mut self) -> Option<Self::Item> {
        self.remaining = self.remaining.checked_sub(1)?;
        advance(&mut self.back, DoubleEndedIterator::next_back)
    }
}

impl ExactSizeIterator for Iter<'_> {}

#[cfg(test)]
mod tests {
    use super::*;
    use aidb_engine::base::hash::hash64;
    use std::collections::BTreeMap;

    fn key(number: u64) -> Vec<u8> {
        format!("{number:04}").into()
    }

    /// Checks the structure below a node and returns its height.
    fn height(node: &[Slot]) -> usize {
        assert!(node.len() <= knobs::CACHE_SLOTS_MAX.get());
        let below = |slot: &Slot| {
            let Content::Child(child) = &slot.content else { return 0 };
            assert_eq!(slot.key, child[0].key);
            height(child)
        };
        let heights: Vec<usize> = node.iter().map(below).collect();
        assert!(heights.iter().all(|height| *height == heights[0]));
        1 + heights.first().unwrap_or(&0)
    }

    fn unshared_nodes(node: &Arc<Vec<Slot>>) -> usize {
        let below = |slot: &Slot| if let Content::Child(child) = &slot.content { unshared_nodes(child) } else { 0 };
        if Arc::strong_count(node) > 1 { 0 } else { 1 + node.iter().map(below).sum::<usize>() }
    }

    #[test]
    fn snapshots_match_a_btreemap() {
        let mut map = PersistentMap::default();
        let mut model = BTreeMap::new();
        let mut snapshots = Vec::new();
        for step in 0..4000 {
            let number = hash64(b"key", step) % 500;
            let from = key(number);
            let choice = hash64(b"choice", step) % 400;
            if choice < 100 {
                let to = (choice > 0).then(|| key(number + if choice < 4 { 90 } else { choice % 3 }));
                map.remove_range(&from, to.as_deref());
                model.retain(|key, _| *key < from || to.as_ref().is_some_and(|to| key >= to));
            } else {
                map.insert(&from, key(step).into());
                model.insert(from, Value::from(key(step)));
            }
            if step % 100 == 0 {
                snapshots.push((map.clone(), model.clone()));
            }
        }
        map.remove_range(b"", None);
        snapshots.push((map, BTreeMap::new()));

        for (map, model) in snapshots {
            assert!(height(&map.root) <= 5);
            assert!((0..501).map(key).all(|key| map.get(&key) == model.get(&key)));
            let mut entries = map.iter();
            let mut expected = model.iter().map(|(key, value)| (&key[..], value));
            for _ in 0..=model.len() / 2 {
                assert_eq!(entries.len(), expected.len());
                assert_eq!((entries.next(), entries.next_back()), (expected.next(), expected.next_back()));
            }
        }
    }

    #[test]
    fn a_change_copies_one_path_and_deletes_shrink_the_tree() {
        let mut map = PersistentMap::default();
        for number in 0..1000 {
            map.insert(&key(number), key(0).into());
        }
        let snapshot = map.clone();
        map.insert(&key(500), key(1).into());
        assert_eq!(unshared_nodes(&map.root), height(&map.root));

        drop(snapshot);
        for number in (0..1000).filter(|number| number % 50 != 0) {
            map.remove_range(&key(number), Some(&key(number + 1)));
        }
        assert!(unshared_nodes(&map.root) < map.len());
    }
}
