//! [`Writer`]: inserts entries into the wide memtable and splits its nodes.
//!
//! One committing thread at a time is the writer. Readers rely on data being written before any reference to it, and on
//! a split publishing its right half before replacing the old node. [`Writer::split_leaf`] and
//! [`Writer::propagate_split`] implement both orderings.
//!
//! - A full leaf is split into halves, including the new entry. If the new entry follows all others in the last leaf,
//!   that leaf stays full and gets a new neighbour. Inner nodes are split likewise.
//! - A new node skips the prefix shared by the two bounds of its range, but only if that is at least 4 bytes longer
//!   than the old node's prefix. Otherwise the existing *heads* (the 8 cached key bytes after the prefix) still tell
//!   keys apart and are not worth recomputing.
//! - Nodes at the edges of the tree have a range that is open on one side, so they skip nothing.
#![expect(unsafe_code, reason = "calls functions that require a single writer")]

use super::latch::{Latch, LatchGuard};
use super::node::{BlankEntry, Count, EntryRef, Header, Inner, Leaf, Ref, Store, Target, WIDTH, head, shared};
use super::order::Permutation;
use super::{Order, Ordering, WideTable, pack, unpack};
use crate::base::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use crate::lsm::data::memtable::arena::ArenaRef;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering as Plain};

/// Maximum number of inner levels. With a fanout of at least seven, this covers more entries than fit in an arena.
const HEIGHT_MAX: usize = 16;
/// A prefix must grow by at least this many bytes to be worth recomputing the heads.
const SKIP_GAIN_MIN: u32 = 4;

/// A head and its entry.
type Item = (u64, Ref<Header>);

/// Fields that the writer modifies, kept on a separate cache line from those that every search reads.
#[repr(align(64))]
pub(super) struct WriterState {
    latch: Latch,
    pub(super) len: AtomicUsize,
    /// Address of the last leaf.
    tail: AtomicU32,
}

impl WriterState {
    pub(super) fn new(first: Ref<Leaf>) -> WriterState {
        WriterState { latch: Latch::new(), len: AtomicUsize::new(0), tail: AtomicU32::new(first.address()) }
    }
}

/// A guard that grants the exclusive right to allocate in a table and split its nodes.
pub(super) struct Writer<'t> {
    table: &'t WideTable,
    store: &'t Store,
    _guard: LatchGuard<'t>,
}

/// The inner nodes from the root down to a leaf, each with the number of separators before the chosen child.
struct Path {
    steps: [(ArenaRef, usize); HEIGHT_MAX],
    height: usize,
}

/// The result of splitting a full child.
struct Split {
    /// The node that replaces the child, or `None` if the child is kept.
    left: Option<ArenaRef>,
    /// The first entry of `right`.
    separator: Ref<Header>,
    right: ArenaRef,
}

/// The first entry of a range and the first entry after it, or `None` where the range is unbounded.
#[derive(Clone, Copy)]
struct Fences {
    low: Option<Ref<Header>>,
    high: Option<Ref<Header>>,
}

/// Creates the root leaf for an empty table.
pub(super) fn first_leaf(store: &Store) -> Ref<Leaf> {
    // SAFETY: the table is under construction, so no other thread has the store.
    unsafe { store.new_node(Leaf::new(0, &[], None)) }
}

/// Interprets `address` as an inner node. It must refer to a node above the leaf level.
#[inline]
pub(super) fn inner_at(address: ArenaRef) -> Ref<Inner> {
    // SAFETY: all leaves have the same depth. Callers count levels from the root's word, which holds the height.
    unsafe { Ref::from_address(address) }
}

/// Interprets `address` as a leaf. It must refer to a node at the leaf level.
#[inline]
pub(super) fn leaf_at(address: ArenaRef) -> Ref<Leaf> {
    // SAFETY: as for `inner_at`.
    unsafe { Ref::from_address(address) }
}

impl<'t> Writer<'t> {
    pub(super) fn begin(table: &'t WideTable) -> Writer<'t> {
        Writer {
            table,
            store: &table.store,
            _guard: table.writing.latch.try_lock().expect("two writers in one memtable"),
        }
    }

    /// Like [`begin`](Self::begin), but waits if another writer is active.
    pub(super) fn wait(table: &'t WideTable, relax: &dyn Fn()) -> Writer<'t> {
        Writer { table, store: &table.store, _guard: table.writing.latch.lock(relax) }
    }

    /// Allocates and counts an entry.
    #[inline]
    pub(super) fn allocate(&self, key: &[u8], value: &[u8]) -> BlankEntry<'t> {
        assert!(
            key.len() <= KEY_BYTES_MAX && value.len() <= VALUE_BYTES_MAX,
            "the key or value exceeds its size limit"
        );
        let len = &self.table.writing.len;
        len.store(len.load(Plain::Relaxed) + 1, Plain::Relaxed);
        // SAFETY: this is the only writer.
        unsafe { self.store.new_entry(key.len() + value.len()) }
    }

    /// Inserts `entry` by splitting its leaf. Returns false if the leaf has room because another writer just split it.
    pub(super) fn split_for(&self, target: &Target<'_>, entry: Ref<Header>) -> bool {
        let (path, at) = self.descend(target);
        let leaf = self.store.leaf(at);
        let order = leaf.keys.order();
        let head = head(target.key, leaf.skip);
        if order.len() == WIDTH {
            self.split_leaf(&path, at, self.table.position_for(leaf, order, head, target), (head, entry));
        }
        order.len() == WIDTH
    }

    /// Inserts an entry. No other thread may be inserting.
    pub(super) fn insert(&self, target: &Target<'_>, value: &[u8]) {
        if self.append(target, value) {
            return;
        }
        let (path, at) = self.descend(target);
        let leaf = self.store.leaf(at);
        let order = leaf.keys.order();
        let head = head(target.key, leaf.skip);
        let position = self.table.position_for(leaf, order, head, target);
        let entry = self.allocate(target.key, value).fill(target, value);
        if order.len() < WIDTH {
            // SAFETY: this is the only writer, and nothing was stored since `order` was loaded.
            unsafe { leaf.insert(order, position, head, entry) };
        } else {
            self.split_leaf(&path, at, position, (head, entry));
        }
    }

    /// Appends the target as the last entry. Returns false if it does not belong there, or if the last leaf is full.
    fn append(&self, target: &Target<'_>, value: &[u8]) -> bool {
        let leaf = self.store.leaf(leaf_at(self.table.writing.tail.load(Plain::Relaxed)));
        let order = leaf.keys.order();
        if order.len() == WIDTH || order.len() == 0 {
            return false;
        }

        let last = order.len() - 1;
        let head = head(target.key, 0);
        assert!(leaf.skip == 0, "the last leaf has no upper bound");
        let is_after_last = match leaf.keys.head(order, last).cmp(&head) {
            Order::Equal => self.entry(leaf.keys.entry(order, last)).compare(target) == Order::Less,
            unequal => unequal == Order::Less,
        };
        if is_after_last {
            // SAFETY: this is the only writer, and nothing was stored since `order` was loaded.
            unsafe { leaf.insert(order, order.len(), head, self.allocate(target.key, value).fill(target, value)) };
        }
        is_after_last
    }

    fn entry(&self, at: Ref<Header>) -> EntryRef<'t> {
        self.store.entry(at)
    }

    fn descend(&self, target: &Target<'_>) -> (Path, Ref<Leaf>) {
        let (mut address, height) = unpack(self.table.root.load(Ordering::Relaxed));
        let mut path = Path { steps: [(0, 0); HEIGHT_MAX], height: height as usize };
        for step in &mut path.steps[..height as usize] {
            let inner = self.store.inner(inner_at(address));
            let order = inner.keys.order();
            let at = inner.keys.rank(self.store, order, head(target.key, inner.skip), target, Count::UpTo);
            *step = (address, at);
            address = inner.child(order, at);
            self.store.prefetch_node(address);
        }
        (path, leaf_at(address))
    }

    /// Returns the bounds of the node reached after following `path` for `steps` steps.
    fn fences(&self, path: &Path, steps: usize) -> Fences {
        let (mut low, mut high) = (None, None);
        for (address, at) in path.steps[..steps].iter().rev() {
            let keys = &self.store.inner(inner_at(*address)).keys;
            let order = keys.order();
            if low.is_none() && *at > 0 {
                low = Some(keys.entry(order, at - 1));
            }
            if high.is_none() && *at < order.len() {
                high = Some(keys.entry(order, *at));
            }
        }
        Fences { low, high }
    }

    /// Returns the prefix length for a new node bounded by `fences`. `skip` is the old node's prefix length.
    fn skip(&self, fences: Fences, skip: u32) -> u32 {
        let (Some(low), Some(high)) = (fences.low, fences.high) else {
            assert!(skip == 0, "an unbounded range cannot be part of a bounded one");
            return 0;
        };
        let prefix = shared(self.entry(low), self.entry(high));
        assert!(prefix >= skip, "the range of a new node is part of the old one's");
        let new_skip = if prefix >= skip + SKIP_GAIN_MIN { prefix } else { skip };
        new_skip + u32::from(self.table.planted.prefix_too_long && new_skip > 0)
    }

    /// Recomputes the heads of `items` for a node that skips `to` bytes instead of `from`.
    fn rebase(&self, items: &mut [Item], from: u32, to: u32) {
        if from == to {
            return;
        }
        for item in &*items {
            self.store.prefetch_entry(item.1);
        }
        for item in items {
            item.0 = head(self.entry(item.1).key(), to);
        }
    }

    /// Finds the left neighbour of the leaf that `path` leads to.
    fn leaf_before(&self, path: &Path) -> Option<Ref<Leaf>> {
        let steps = &path.steps[..path.height];
        let branch_depth = steps.iter().rposition(|(_, at)| *at > 0)?;
        let (address, at) = steps[branch_depth];
        let inner = self.store.inner(inner_at(address));
        let mut address = inner.child(inner.keys.order(), at - 1);
        for _ in branch_depth + 1..path.height {
            let inner = self.store.inner(inner_at(address));
            let order = inner.keys.order();
            address = inner.child(order, order.len());
        }
        Some(leaf_at(address))
    }

    /// Splits a full leaf while inserting `new` at `position`.
    fn split_leaf(&self, path: &Path, at: Ref<Leaf>, position: usize, new: Item) {
        let leaf = self.store.leaf(at);
        let mut items = self.items(&leaf.keys, leaf.keys.order(), position, new);
        let next = leaf.next();
        let fences = self.fences(path, path.height);
        let is_last = next.is_none();
        let split_at = if is_last && position == WIDTH { WIDTH } else { items.len().div_ceil(2) };
        let separator = items[split_at].1;
        let left_skip = self.skip(Fences { high: Some(separator), ..fences }, leaf.skip);
        let right_skip = self.skip(Fences { low: Some(separator), ..fences }, leaf.skip);
        let (left_items, right_items) = items.split_at_mut(split_at);
        self.rebase(left_items, leaf.skip, left_skip);
        self.rebase(right_items, leaf.skip, right_skip);
        let (right, _guard) = self.new_leaf(Leaf::new(right_skip, right_items, next));
        if is_last {
            self.table.writing.tail.store(right.address(), Plain::Relaxed);
        }

        if split_at == WIDTH && left_skip == leaf.skip {
            leaf.set_next(right);
            self.propagate_split(path, Split { left: None, separator, right: right.address() });
            return;
        }

        let before = self.leaf_before(path);
        let (left, _guard) = self.new_leaf(Leaf::new(left_skip, left_items, Some(right)));
        self.propagate_split(path, Split { left: Some(left.address()), separator, right: right.address() });
        if let Some(before) = before {
            self.store.leaf(before).set_next(left);
        }
        leaf.mark_replaced();
    }

    /// Moves a leaf into the store, and takes its latch.
    #[inline]
    fn new_leaf(&self, leaf: Leaf) -> (Ref<Leaf>, LatchGuard<'t>) {
        // SAFETY: this is the only writer.
        let at = unsafe { self.store.new_node(leaf) };
        #[cfg(all(loom, test))]
        if self.table.planted.new_leaves_open {
            return (at, Box::leak(Box::new(Latch::new())).lock_new());
        }
        (at, self.store.leaf(at).latch.lock_new())
    }

    /// Returns the items of a full node, with the new one at `position`.
    fn items(&self, keys: &super::Keys, order: Permutation, position: usize, new: Item) -> [Item; WIDTH + 1] {
        assert!(order.len() == WIDTH);
        std::array::from_fn(|at| match at.cmp(&position) {
            Order::Equal => new,
            Order::Less => (keys.head(order, at), keys.entry(order, at)),
            Order::Greater => (keys.head(order, at - 1), keys.entry(order, at - 1)),
        })
    }

    /// Updates the ancestors along `path` after its leaf has been split.
    fn propagate_split(&self, path: &Path, mut split: Split) {
        for step in (0..path.height).rev() {
            let (address, at) = path.steps[step];
            let inner = self.store.inner(inner_at(address));
            let order = inner.keys.order();
            let item = (head(self.entry(split.separator).key(), inner.skip), split.separator);
            if order.len() == WIDTH {
                split = self.split_inner(path, step, item, &split);
                continue;
            }

            // SAFETY: this is the only writer, and nothing was stored since `order` was loaded.
            unsafe { inner.insert(order, at, item, split.right) };
            if let Some(left) = split.left {
                // Store the child after the order, so that a reader of this child also sees the order with its right
                // neighbour.
                inner.replace(order, at, left);
            }
            return;
        }

        let (root, height) = unpack(self.table.root.load(Ordering::Relaxed));
        assert!((height as usize) < HEIGHT_MAX, "the tree exceeds its maximum height");
        let separator = (head(self.entry(split.separator).key(), 0), split.separator);
        let children = [split.left.unwrap_or(root), split.right];

        // SAFETY: this is the only writer.
        let root = unsafe { self.store.new_node(Inner::new(0, &[separator], &children)) };
        self.table.root.store(pack(root.address(), height + 1), Ordering::Release);
    }

    /// Splits the full inner node at `step` of the path, and inserts the result of splitting its child.
    fn split_inner(&self, path: &Path, step: usize, item: Item, child: &Split) -> Split {
        let (address, at) = path.steps[step];
        let inner = self.store.inner(inner_at(address));
        let order = inner.keys.order();
        let mut items = self.items(&inner.keys, order, at, item);
        let mut children: [ArenaRef; WIDTH + 2] = std::array::from_fn(|position| match position.cmp(&(at + 1)) {
            Order::Equal => child.right,
            Order::Less => inner.child(order, position),
            Order::Greater => inner.child(order, position - 1),
        });
        children[at] = child.left.unwrap_or(children[at]);
        let fences = self.fences(path, step);
        let split_at = if fences.high.is_none() && at == WIDTH { WIDTH } else { WIDTH / 2 };
        let separator = items[split_at].1;
        let left_skip = self.skip(Fences { high: Some(separator), ..fences }, inner.skip);
        let right_skip = self.skip(Fences { low: Some(separator), ..fences }, inner.skip);
        let (left_items, right_items) = items.split_at_mut(split_at);
        let right_items = &mut right_items[1..];
        self.rebase(left_items, inner.skip, left_skip);
        self.rebase(right_items, inner.skip, right_skip);

        // SAFETY: this is the only writer.
        let right = unsafe { self.store.new_node(Inner::new(right_skip, right_items, &children[split_at + 1..])) };
        let keep_node = split_at == WIDTH && child.left.is_none() && left_skip == inner.skip;
        let left = if keep_node {
            None
        } else {
            // SAFETY: as above.
            let left = unsafe { self.store.new_node(Inner::new(left_skip, left_items, &children[..=split_at])) };
            Some(left.address())
        };
        Split { left, separator, right: right.address() }
    }
}
