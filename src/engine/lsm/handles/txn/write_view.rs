//! [`WriteView`]: a transaction's buffered writes to one keyspace, as its iterators see them.
//!
//! An iterator must keep seeing only the writes made before it was created, even as the transaction continues. The view
//! is therefore a persistent treap, where cloning is free and an update copies only the shared nodes on its path. It is
//! built lazily for the first iterator.
//!
//! **Invariant:** the tree is ordered by key, and no node has a higher priority than its parent. Priorities are random,
//! so its depth is logarithmic. **Checked by** `a_view_shows_the_writes_made_before_it` and
//! `merged_view_matches_a_map`.
//!
//! Source: Seidel and Aragon, "Randomized Search Trees" (1996).

use crate::base::Result;
use crate::base::hash::hash64;
use crate::base::key::{Tag, ValueKind};
use crate::lsm::data::batch::format::Operation;
use crate::lsm::data::internal_iterator::InternalIterator;
use crate::lsm::versions::db_iter::TXN_SEQ;
use std::cmp::Ordering;
use std::ops::Bound;
use std::sync::Arc;

type Link = Option<Arc<Node>>;

/// A persistent ordered map from each key to its latest operation.
#[derive(Clone, Debug, Default)]
pub(super) struct WriteView {
    root: Link,
    /// Number of insertions, which seeds the node priorities.
    inserted: u64,
}

#[derive(Clone, Debug)]
struct Node {
    write: Write,
    priority: u64,
    /// The left and right subtrees.
    children: [Link; 2],
}

#[derive(Clone, Debug)]
struct Write {
    /// The key, then the value.
    bytes: Arc<[u8]>,
    key_len: usize,
    kind: ValueKind,
}

impl Write {
    fn key(&self) -> &[u8] {
        &self.bytes[..self.key_len]
    }
}

impl WriteView {
    /// Inserts an operation, replacing any earlier one on the same key.
    pub(super) fn insert(&mut self, Operation { key, value, kind, .. }: Operation<'_>) {
        self.inserted += 1;
        let write = Write { bytes: [key, value].concat().into(), key_len: key.len(), kind };
        insert(&mut self.root, write, hash64(b"priority", self.inserted));
    }

    /// Removes the operation on `key`.
    pub(super) fn remove(&mut self, key: &[u8]) {
        let mut link = &mut self.root;
        while let Some(order) = link.as_ref().map(|node| key.cmp(node.write.key())) {
            if order.is_eq() {
                let [lower, higher] = Arc::unwrap_or_clone(link.take().expect("the node was just compared")).children;
                *link = join(lower, higher);
                return;
            }
            link = &mut Arc::make_mut(link.as_mut().expect("the node was just compared")).children
                [usize::from(order.is_gt())];
        }
    }

    /// Returns the first key within the lower bound `from`.
    pub(super) fn key_from(&self, from: Bound<&[u8]>) -> Option<&[u8]> {
        self.nearest(from, Ordering::Greater).map(Write::key)
    }

    /// Returns the last key within the upper bound `to`.
    pub(super) fn key_up_to(&self, to: Bound<&[u8]>) -> Option<&[u8]> {
        self.nearest(to, Ordering::Less).map(Write::key)
    }

    /// Returns the closest write above or below `bound`, depending on `side`.
    fn nearest(&self, bound: Bound<&[u8]>, side: Ordering) -> Option<&Write> {
        let mut link = &self.root;
        let mut found = None;
        while let Some(node) = link {
            let is_within = match bound {
                Bound::Unbounded => true,
                Bound::Included(key) => node.write.key().cmp(key) != side.reverse(),
                Bound::Excluded(key) => node.write.key().cmp(key) == side,
            };
            found = if is_within { Some(&node.write) } else { found };
            link = &node.children[usize::from(is_within == side.is_lt())];
        }
        found
    }
}

fn insert(link: &mut Link, write: Write, priority: u64) {
    let Some(node) = link.as_mut().map(Arc::make_mut) else {
        *link = Some(Arc::new(Node { write, priority, children: [None, None] }));
        return;
    };
    let side = match write.key().cmp(node.write.key()) {
        Ordering::Equal => return node.write = write,
        order => usize::from(order.is_gt()),
    };
    insert(&mut node.children[side], write, priority);
    if let Some(mut child) = node.children[side].take_if(|child| child.priority > node.priority) {
        // The child takes the place of its parent.
        let inner = &mut Arc::make_mut(&mut child).children[1 - side];
        node.children[side] = inner.take();
        *inner = link.take();
        *link = Some(child);
    }
}

/// Joins two trees; all keys of the first one are lower.
fn join(lower: Link, higher: Link) -> Link {
    match (lower, higher) {
        (Some(mut lower), Some(higher)) if lower.priority > higher.priority => {
            let inner = &mut Arc::make_mut(&mut lower).children[1];
            *inner = join(inner.take(), Some(higher));
            Some(lower)
        }
        (lower @ Some(_), Some(mut higher)) => {
            let inner = &mut Arc::make_mut(&mut higher).children[0];
            *inner = join(lower, inner.take());
            Some(higher)
        }
        (lower, higher) => lower.or(higher),
    }
}

/// A cursor over a view, with entries at [`TXN_SEQ`].
pub(super) struct WriteViewCursor {
    view: WriteView,
    current: Option<Write>,
}

impl WriteViewCursor {
    pub(super) fn new(view: WriteView) -> WriteViewCursor {
        WriteViewCursor { view, current: None }
    }

    fn position(&mut self, bound: Bound<&[u8]>, side: Ordering) -> Result<()> {
        self.current = self.view.nearest(bound, side).cloned();
        Ok(())
    }

    /// Moves to the entry that is nearest to `(key, tag)` among those on its `side`.
    fn seek_to(&mut self, key: &[u8], tag: Tag, side: Ordering) -> Result<()> {
        self.position(Bound::Included(key), side)?;
        // Tags descend: the entry of `key` itself sorts before the target if its tag is larger.
        let is_outside = self.peek().is_some_and(|(own_key, own_tag)| own_key == key && own_tag.cmp(&tag) == side);
        if is_outside { self.step(side) } else { Ok(()) }
    }

    fn step(&mut self, side: Ordering) -> Result<()> {
        self.current.take().map_or(Ok(()), |from| self.position(Bound::Excluded(from.key()), side))
    }

    fn write(&self) -> &Write {
        self.current.as_ref().expect("the cursor is on an entry")
    }
}

impl InternalIterator for WriteViewCursor {
    fn valid(&self) -> bool {
        self.current.is_some()
    }

    fn seek_to_first(&mut self) -> Result<()> {
        self.position(Bound::Unbounded, Ordering::Greater)
    }

    fn seek_to_last(&mut self) -> Result<()> {
        self.position(Bound::Unbounded, Ordering::Less)
    }

    fn seek(&mut self, key: &[u8], tag: Tag) -> Result<()> {
        self.seek_to(key, tag, Ordering::Greater)
    }

    fn seek_for_prev(&mut self, key: &[u8], tag: Tag) -> Result<()> {
        self.seek_to(key, tag, Ordering::Less)
    }

    fn next(&mut self) -> Result<()> {
        self.step(Ordering::Greater)
    }

    fn prev(&mut self) -> Result<()> {
        self.step(Ordering::Less)
    }

    fn key(&self) -> &[u8] {
        self.write().key()
    }

    fn tag(&self) -> Tag {
        Tag::new(TXN_SEQ, self.write().kind)
    }

    fn value(&self) -> &[u8] {
        let write = self.write();
        &write.bytes[write.key_len..]
    }
}
