//! [`WideTable`]: the fast memtable, a B+tree of wide nodes in an arena with wait-free readers.
//!
//! ```text
//! root (address, height)     inner:  c0 | s1 c1 | s2 c2 ...   c(i) holds what is >= s(i) and < s(i+1)
//!                                  /        \
//!                leaf -> leaf -> leaf  ->  leaf             each with up to 14 entries, linked forwards
//! ```
//!
//! **Invariants.** An entry is written once and never moves; separators are entries too. A node covers a fixed range,
//! from its separator (in a leaf: its first entry) to the next separator. The range of a node's replacement may be
//! smaller, never larger. All keys of the range share the first `skip` bytes. Published slots of a node never change;
//! only the children of inner nodes and the `next` of leaves do. The writer keeps two orderings:
//!
//! 1. A reference is stored with `Release`, after the data that it points to. A new slot is published through the
//!    node's *order*, a word that lists its slots in key order.
//! 2. Splitting a full node copies its entries to two new nodes and leaves the old one intact. First the right node and
//!    its separator are added to the parent's order. Then the left node replaces the old one as a child. Finally, the
//!    preceding leaf's `next` is pointed at the left node and the old leaf is marked as replaced. All of this happens
//!    before `insert` returns.
//!
//! **Tripped by** `memtable_prefix_too_long` and `memtable_lookup_stops_at_leaf_end`. **Checked by**
//! `src/engine/lsm/data/memtable/wide/model.rs`.
//!
//! **A read misses no entry** whose insert returned before the read began. No node on its path was replaced before the
//! read began, by induction from the root. If one had been, the split would already have updated all references to it
//! (ordering 2), and the read would have loaded its replacement. A node that was replaced later or never holds all
//! entries of its range from before the read.
//!
//! The target is within the range of every node on the path, because a reader reloads the order after loading a child.
//! Separators are published first, so an unchanged order means that the child was not replaced by a narrower one.
//! Otherwise the reader chooses again, at most 14 times, since an order cannot change more often. Nodes on the right
//! edge can be split without being replaced, because every reference to the new part is new.
//!
//! **End of a leaf.** The first entry at or after a target may be in the next leaf. The reader compares whole keys
//! there, since the target lies before that leaf's range. It skips smaller entries, which are being inserted meanwhile.
//!
//! **Writers.** `insert` assumes a single writer and panics if it detects another (see `writer`). Ascending keys are
//! appended to the last leaf without a search and fill leaves completely. Concurrent inserts are in `shared`.
//!
//! **Tests** compare the table against a sorted vector, and run readers concurrently with the writer.
//! The loom models use three-entry nodes; `model` has the command that runs them.
//!
//! Each split, about one per seven entries, abandons a 192-byte node. In return, readers never have to restart.

mod cursor;
mod latch;
#[cfg(all(loom, test))]
mod model;
mod node;
mod order;
mod shared;
#[cfg(all(not(loom), test))]
mod tests;
mod writer;

pub use cursor::WideIterator;

use super::any::PlantedBugs;
use super::filter::MemtableFilter;
use super::sync::{AtomicU64, Ordering};
use super::{ChunkPool, PREFETCHED_TOGETHER_MAX};
use crate::base::key::{SeqNum, Tag};
use crate::base::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use node::{Count, EntryRef, Inner, Keys, Leaf, Ref, Store, Target, head};
use order::Permutation;
use std::cmp::Ordering as Order;
use std::sync::Arc;
use writer::{Writer, WriterState};

const _: () = assert!(KEY_BYTES_MAX <= u32::MAX as usize);
const _: () = assert!(VALUE_BYTES_MAX <= u32::MAX as usize);

/// A B+tree of wide nodes in an arena, with wait-free readers.
pub struct WideTable {
    store: Store,
    /// Rules out most absent keys; `None` in a table without a filter.
    pub(super) filter: Option<MemtableFilter>,
    planted: PlantedBugs,
    /// The root's address in the low 32 bits, and the number of inner levels in the high 32 bits.
    root: AtomicU64,
    writing: WriterState,
}

impl Default for WideTable {
    fn default() -> WideTable {
        WideTable::new()
    }
}

impl WideTable {
    /// Creates an empty table.
    pub fn new() -> WideTable {
        WideTable::build(None, PlantedBugs::default())
    }

    /// Creates an empty table with a filter for absent keys, sized for `memtable_bytes` of entries.
    pub fn with_filter(memtable_bytes: usize) -> WideTable {
        WideTable::build(Some(MemtableFilter::new(memtable_bytes)), PlantedBugs::default())
    }

    pub(super) fn build(filter: Option<MemtableFilter>, planted: PlantedBugs) -> WideTable {
        let store = Store::new();
        let root = writer::first_leaf(&store);
        WideTable {
            store,
            filter,
            planted,
            root: AtomicU64::new(pack(root.address(), 0)),
            writing: WriterState::new(root),
        }
    }

    pub(super) fn use_pool(&self, pool: &Arc<ChunkPool>) {
        self.store.arena.use_pool(pool);
    }

    /// Descends from the root to a leaf through the children that `choose` returns.
    #[inline]
    fn descend(&self, choose: impl Fn(&Inner, Permutation) -> usize) -> Ref<Leaf> {
        let (mut address, mut height) = unpack(self.root.load(Ordering::Acquire));
        while height > 0 {
            let inner = self.store.inner(writer::inner_at(address));
            let mut order = inner.keys.order();
            address = loop {
                let child = inner.child(order, choose(inner, order));
                self.store.prefetch_node(child);
                #[cfg(all(loom, test))]
                if self.planted.chooses_once {
                    break child;
                }
                let order_now = inner.keys.order();
                if order_now == order {
                    break child;
                }
                order = order_now;
            };
            height -= 1;
        }
        writer::leaf_at(address)
    }

    /// Prefetches the nodes for upcoming inserts of `keys`. The searches descend in lockstep, so that their cache
    /// misses overlap. A concurrent split can misdirect a search, which only wastes a prefetch.
    pub(super) fn prefetch_all<'k>(&self, keys: impl Iterator<Item = &'k [u8]>) {
        let (root, height) = unpack(self.root.load(Ordering::Acquire));
        let mut searches = [(root, &[][..]); PREFETCHED_TOGETHER_MAX];
        let mut len = 0;
        for (search, key) in searches.iter_mut().zip(keys) {
            self.prefetch(key);
            search.1 = key;
            len += 1;
        }

        for _ in 0..height {
            for (address, key) in &mut searches[..len] {
                let inner = self.store.inner(writer::inner_at(*address));
                let order = inner.keys.order();
                let target = Target { key, tag: Tag::seek(SeqNum::MAX) };
                let at = inner.keys.rank(&self.store, order, head(key, inner.skip), &target, Count::UpTo);
                *address = inner.child(order, at);
                self.store.prefetch_node(*address);
            }
        }
    }

    /// Finds the leaf whose range contains the target. With [`Count::Before`], looks for the position just before it.
    #[inline]
    fn leaf_of(&self, target: &Target<'_>, count: Count) -> Ref<Leaf> {
        self.descend(|inner, order| inner.keys.rank(&self.store, order, head(target.key, inner.skip), target, count))
    }

    #[inline]
    fn rank(&self, leaf: &Leaf, order: Permutation, target: &Target<'_>, count: Count) -> usize {
        leaf.keys.rank(&self.store, order, head(target.key, leaf.skip), target, count)
    }

    /// Returns the position at which to insert `target` into `leaf`. `head` is the target's head.
    #[inline]
    fn position_for(&self, leaf: &Leaf, order: Permutation, head: u64, target: &Target<'_>) -> usize {
        let position = leaf.keys.rank(&self.store, order, head, target, Count::Before);
        let is_duplicate = position < order.len()
            && leaf.keys.head(order, position) == head
            && self.entry(&leaf.keys, order, position).compare(target) == Order::Equal;
        assert!(!is_duplicate, "internal key inserted twice");
        position
    }

    /// Finds the first entry at or after the target.
    #[inline]
    fn at_or_after(&self, target: &Target<'_>) -> Option<EntryPosition> {
        let at = self.leaf_of(target, Count::UpTo);
        let leaf = self.store.leaf(at);
        let order = leaf.keys.order();
        let position = self.rank(leaf, order, target, Count::Before);
        if position < order.len() {
            return Some(EntryPosition { leaf: at, order, position });
        }
        if self.planted.stops_at_leaf_end {
            return None;
        }
        self.at_or_after_in(leaf.next(), target)
    }

    /// Finds the first entry at or after the target in `at` and the leaves that follow.
    fn at_or_after_in(&self, mut at: Option<Ref<Leaf>>, target: &Target<'_>) -> Option<EntryPosition> {
        while let Some(found) = at {
            let leaf = self.store.leaf(found);
            let order = leaf.keys.order();
            let is_at_or_after = |at: usize| self.entry(&leaf.keys, order, at).compare(target) != Order::Less;
            if let Some(position) = (0..order.len()).find(|at| is_at_or_after(*at)) {
                return Some(EntryPosition { leaf: found, order, position });
            }
            at = leaf.next();
        }
        None
    }

    /// Finds the last entry before the target. With [`Count::UpTo`], the target itself also qualifies.
    fn last_before(&self, target: &Target<'_>, count: Count) -> Option<EntryPosition> {
        let at = self.leaf_of(target, count);
        let leaf = self.store.leaf(at);
        let order = leaf.keys.order();
        // Every leaf except the first begins with the separator that led to it, so the result exists.
        let position = self.rank(leaf, order, target, count).checked_sub(1)?;
        Some(EntryPosition { leaf: at, order, position })
    }

    fn first(&self) -> Option<EntryPosition> {
        let leaf = self.descend(|_, _| 0);
        let order = self.store.leaf(leaf).keys.order();
        (order.len() > 0).then_some(EntryPosition { leaf, order, position: 0 })
    }

    fn last(&self) -> Option<EntryPosition> {
        let leaf = self.descend(|_, order| order.len());
        let order = self.store.leaf(leaf).keys.order();
        Some(EntryPosition { leaf, order, position: order.len().checked_sub(1)? })
    }

    #[inline]
    fn entry(&self, keys: &Keys, order: Permutation, at: usize) -> EntryRef<'_> {
        self.store.entry(keys.entry(order, at))
    }
}

/// An entry's position within a leaf, along with the permutation that the position refers to.
#[derive(Clone, Copy)]
struct EntryPosition {
    leaf: Ref<Leaf>,
    order: Permutation,
    position: usize,
}

fn pack(address: u32, height: u32) -> u64 {
    u64::from(height) << 32 | u64::from(address)
}

#[inline]
fn unpack(root: u64) -> (u32, u32) {
    (root as u32, (root >> 32) as u32)
}

impl WideTable {
    /// Prefetches the memory that an upcoming [`insert`](Self::insert) of `key` will touch.
    #[inline]
    pub fn prefetch(&self, key: &[u8]) {
        if let Some(filter) = &self.filter {
            filter.fetch(key);
        }
    }

    /// Adds an entry.
    ///
    /// # Panics
    /// If another thread is inserting, if the internal key is present, or if key or value exceed
    /// [`limits`](crate::base::limits).
    pub fn insert(&self, key: &[u8], tag: Tag, value: &[u8]) {
        if let Some(filter) = &self.filter {
            // Update the filter first, so that it never rejects an entry that readers can see.
            filter.insert(key);
        }
        Writer::begin(self).insert(&Target { key, tag }, value);
    }

    /// Returns the newest entry for `key` that is visible at `seq`, which may be a tombstone.
    pub fn get(&self, key: &[u8], seq: SeqNum) -> Option<(Tag, &[u8])> {
        if self.filter.as_ref().is_some_and(|filter| !filter.may_contain(key)) {
            return None;
        }
        let found = self.at_or_after(&Target { key, tag: Tag::seek(seq) })?;
        let entry = self.entry(&self.store.leaf(found.leaf).keys, found.order, found.position);
        (entry.key() == key).then(|| (entry.tag(), entry.value()))
    }

    /// Returns a cursor, which keeps the memtable alive. It also sees entries inserted after its creation.
    pub fn iter(self: &Arc<Self>) -> WideIterator {
        WideIterator::new(self)
    }

    /// Returns the memory used by the entries and the tree, in bytes.
    pub fn bytes(&self) -> usize {
        self.store.bytes()
    }

    pub(super) fn len(&self) -> usize {
        self.writing.len.load(std::sync::atomic::Ordering::Relaxed)
    }
}
