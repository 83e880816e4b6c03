//! Nodes and entries of the wide memtable: their memory layout, and the parts that readers may access.
//!
//! The table's readers, cursors and writer use them. All memory comes from one [`Arena`], and references take 4 bytes.
//!
//! | part | bytes | content |
//! |---|---|---|
//! | `Keys::order` | 8 | the [`Permutation`], which publishes all other parts |
//! | `Keys::heads` | 14 x 8 | the 8 bytes of each key after the node's prefix, as order-preserving integers |
//! | `Keys::entries` | 14 x 4 | the entries; in an inner node, the first entry of each child except the first |
//! | `skip` | 4 | length of the prefix shared by the node's key range; fixed at creation |
//! | `Leaf::next` | 4 | the next leaf |
//! | `Leaf::latch` | 4 | excludes other writers. A leaf takes 192 bytes, three cache lines |
//! | `Inner::children` | 15 x 4 | one before the first separator, then one for each slot. 256 bytes, four lines |
//!
//! - A slot is written once, before the *order* (the word that lists the slots in key order) that contains it is stored
//!   with `Release`. A reader that loads an order with `Acquire` may therefore read the slots below its length, without
//!   atomics and without a second check.
//! - An entry is written once, before the first slot that refers to it is published.
//! - The target of a reference is written before the reference is stored with `Release`.
#![expect(unsafe_code, reason = "a leaf module: nodes in an arena, read while other threads write")]

use super::super::arena::{ALIGN, Arena, ArenaRef};
use super::super::sync::{AtomicU32, AtomicU64, Ordering, Slot};
use super::latch::Latch;
use super::order::{Permutation, SLOTS_MAX};
use crate::base::key::{Tag, compare};
use crate::base::prefetch::prefetch;
use crate::lsm::data::table::format::head_behind;
use std::array::from_fn;
use std::cmp::Ordering as Order;
use std::marker::PhantomData;
use std::ptr::NonNull;

/// Maximum entries per leaf and separators per inner node. Kept small under loom to force splits.
pub(super) const WIDTH: usize = if cfg!(all(loom, test)) { 3 } else { SLOTS_MAX };
const CACHE_LINE: usize = 64;

/// A typed reference into one table's store.
pub(super) struct Ref<T> {
    address: ArenaRef,
    kind: PhantomData<fn() -> T>,
}

impl<T> Clone for Ref<T> {
    fn clone(&self) -> Ref<T> {
        *self
    }
}

impl<T> Copy for Ref<T> {}

impl<T> PartialEq for Ref<T> {
    fn eq(&self, other: &Ref<T>) -> bool {
        self.address == other.address
    }
}

impl<T> Ref<T> {
    #[inline]
    pub(super) fn address(self) -> ArenaRef {
        self.address
    }

    /// Restores a reference from the result of [`address`](Self::address).
    ///
    /// # Safety
    /// `address` must point to a `T` in the store that the reference will be used with.
    #[inline]
    pub(super) unsafe fn from_address(address: ArenaRef) -> Ref<T> {
        debug_assert_ne!(address, 0);
        Ref { address, kind: PhantomData }
    }
}

/// The header of an entry. The key and the value follow in memory.
#[repr(C)]
pub(super) struct Header {
    tag: Tag,
    key_len: u32,
    value_len: u32,
}

const _: () = assert!(size_of::<Header>() == 16 && align_of::<Header>() <= ALIGN);

/// A reference to an entry, which borrows its store for `'s`.
#[derive(Clone, Copy)]
pub(super) struct EntryRef<'s> {
    header: *const Header,
    store: PhantomData<&'s Store>,
}

impl<'s> EntryRef<'s> {
    /// Restores an entry from its header pointer.
    ///
    /// # Safety
    /// The pointer must come from calling [`header`](Self::header) on an entry whose store outlives `'s`.
    #[inline]
    pub(super) unsafe fn from_header(header: *const Header) -> EntryRef<'s> {
        EntryRef { header, store: PhantomData }
    }

    #[inline]
    pub(super) fn header(self) -> *const Header {
        self.header
    }

    #[inline]
    pub(super) fn tag(self) -> Tag {
        // SAFETY: an `EntryRef` is created only for a header that was completely written before any reference to it
        // existed. Its memory lives as long as the store, which is borrowed.
        unsafe { (*self.header).tag }
    }

    #[inline]
    pub(super) fn key(self) -> &'s [u8] {
        // SAFETY: as for `tag`; the key was written right after the header, in the same allocation.
        unsafe {
            let start = self.header.add(1).cast::<u8>();
            std::slice::from_raw_parts(start, (*self.header).key_len as usize)
        }
    }

    #[inline]
    pub(super) fn value(self) -> &'s [u8] {
        // SAFETY: as for `key`: the value follows the key.
        unsafe {
            let start = self.header.add(1).cast::<u8>().add((*self.header).key_len as usize);
            std::slice::from_raw_parts(start, (*self.header).value_len as usize)
        }
    }

    /// Compares the entry with the target.
    #[inline]
    pub(super) fn compare(self, target: &Target<'_>) -> Order {
        compare((self.key(), self.tag()), (target.key, target.tag))
    }
}

/// An allocated but uninitialised entry, which no other thread can reach yet.
pub(super) struct BlankEntry<'s> {
    address: ArenaRef,
    start: NonNull<u8>,
    bytes: usize,
    store: PhantomData<&'s Store>,
}

impl BlankEntry<'_> {
    /// Writes the entry. The caller publishes it afterwards.
    #[inline]
    pub(super) fn fill(self, target: &Target<'_>, value: &[u8]) -> Ref<Header> {
        assert!(target.key.len() + value.len() == self.bytes);
        let key_len = target.key.len() as u32;
        let value_len = value.len() as u32;
        // SAFETY: all writes stay within the allocation, which no other thread can reach. The header is aligned because
        // the allocation is.
        unsafe {
            self.start.cast::<Header>().write(Header { tag: target.tag, key_len, value_len });
            let key_ptr = self.start.add(size_of::<Header>()).as_ptr();
            key_ptr.copy_from_nonoverlapping(target.key.as_ptr(), target.key.len());
            key_ptr.add(target.key.len()).copy_from_nonoverlapping(value.as_ptr(), value.len());
            Ref::from_address(self.address)
        }
    }
}

/// The internal key to search for.
#[derive(Clone, Copy)]
pub(super) struct Target<'t> {
    pub(super) key: &'t [u8],
    pub(super) tag: Tag,
}

/// Selects the entries that [`Keys::rank`] counts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Count {
    /// The entries before the target.
    Before,
    /// The entries before the target, and the target.
    UpTo,
}

/// The common part of leaves and inner nodes.
#[repr(C)]
pub(super) struct Keys {
    order: AtomicU64,
    heads: [Slot<u64>; WIDTH],
    entries: [Slot<ArenaRef>; WIDTH],
}

impl Keys {
    fn new(items: &[(u64, Ref<Header>)]) -> Keys {
        assert!(items.len() <= WIDTH);
        Keys {
            order: AtomicU64::new(Permutation::identity(items.len()).word()),
            heads: from_fn(|at| Slot::new(items.get(at).map_or(0, |item| item.0))),
            entries: from_fn(|at| Slot::new(items.get(at).map_or(0, |item| item.1.address))),
        }
    }

    #[inline]
    pub(super) fn order(&self) -> Permutation {
        Permutation::from_word(self.order.load(Ordering::Acquire))
    }

    /// Returns the head at position `at` of an order that came from [`order`](Self::order).
    #[inline]
    pub(super) fn head(&self, order: Permutation, at: usize) -> u64 {
        assert!(at < order.len());
        // SAFETY: the order was loaded with `Acquire`, and holds only slots that were written before it was stored.
        unsafe { self.heads[order.slot(at)].get() }
    }

    /// Returns the entry at position `at` of an order that came from [`order`](Self::order).
    #[inline]
    pub(super) fn entry(&self, order: Permutation, at: usize) -> Ref<Header> {
        assert!(at < order.len());
        // SAFETY: as for `head`; the slot holds the address of an entry.
        unsafe { Ref::from_address(self.entries[order.slot(at)].get()) }
    }

    /// Counts the entries before the target, or up to and including it. `head` is the target's head. The target must be
    /// within the node's range or be the first key after it.
    #[inline]
    pub(super) fn rank(
        &self,
        store: &Store,
        order: Permutation,
        head: u64,
        target: &Target<'_>,
        count: Count,
    ) -> usize {
        let (mut from, mut to) = (0, 0);
        for slot in &self.heads[..order.len()] {
            // SAFETY: as for `head`: an order of length `n` holds the slots below `n`.
            let other = unsafe { slot.get() };
            from += usize::from(other < head);
            to += usize::from(other <= head);
        }

        // The heads in this range are equal, so compare full entries, which costs a cache miss each. Probe the first
        // one first, because they are often versions of the same key and most searches want the newest.
        let mut middle = from;
        while from < to {
            match (store.entry(self.entry(order, middle)).compare(target), count) {
                (Order::Less, _) | (Order::Equal, Count::UpTo) => from = middle + 1,
                _ => to = middle,
            }
            middle = from.midpoint(to);
        }
        from
    }

    /// Initialises the next free slot. The caller then publishes it using `order.with(..)`.
    ///
    /// # Safety
    /// The caller is the only writer of this node, and `order` is its latest order.
    unsafe fn fill(&self, order: Permutation, head: u64, entry: Ref<Header>) -> usize {
        let slot = order.len();
        // SAFETY: readers access only slots below the length of an order, and no order contains this slot yet.
        unsafe {
            self.heads[slot].set(head);
            self.entries[slot].set(entry.address);
        }
        slot
    }

    /// Publishes `order`, which makes all previously written slots visible to readers.
    fn publish(&self, order: Permutation) {
        self.order.store(order.word(), Ordering::Release);
    }
}

/// A leaf node, which holds the entries in one key range.
#[repr(C, align(64))]
pub(super) struct Leaf {
    pub(super) keys: Keys,
    pub(super) skip: u32,
    /// Address of the next leaf, or 0 if there is none.
    next: AtomicU32,
    pub(super) latch: Latch,
}

/// An inner node, which divides a key range among its children.
#[repr(C, align(64))]
pub(super) struct Inner {
    pub(super) keys: Keys,
    pub(super) skip: u32,
    children: [AtomicU32; WIDTH + 1],
}

#[cfg(not(all(loom, test)))]
const _: () = assert!(size_of::<Leaf>() == 3 * CACHE_LINE && size_of::<Inner>() == 4 * CACHE_LINE);

impl Leaf {
    pub(super) fn new(skip: u32, items: &[(u64, Ref<Header>)], next: Option<Ref<Leaf>>) -> Leaf {
        Leaf { keys: Keys::new(items), skip, next: AtomicU32::new(next.map_or(0, Ref::address)), latch: Latch::new() }
    }

    /// Returns the next leaf.
    #[inline]
    pub(super) fn next(&self) -> Option<Ref<Leaf>> {
        let address = self.next.load(Ordering::Acquire);
        // SAFETY: `new` and `set_next` store only addresses of leaves.
        (address != 0).then(|| unsafe { Ref::from_address(address) })
    }

    /// Links `next` after this leaf. Only the writer calls this.
    pub(super) fn set_next(&self, next: Ref<Leaf>) {
        self.next.store(next.address, Ordering::Release);
    }

    /// Adds an entry at position `at`.
    ///
    /// # Safety
    /// The caller is the only writer of this leaf, and `order` is its latest order.
    pub(super) unsafe fn insert(&self, order: Permutation, at: usize, head: u64, entry: Ref<Header>) {
        // SAFETY: guaranteed by the caller.
        unsafe { self.keys.fill(order, head, entry) };
        self.keys.publish(order.with(at));
    }

    /// Marks the leaf as replaced, so that cursors in it seek their entry again.
    pub(super) fn mark_replaced(&self) {
        self.keys.publish(self.keys.order().replaced());
    }
}

impl Inner {
    /// Creates a node from children and separators. Each separator is the first entry of the child to its right.
    pub(super) fn new(skip: u32, separators: &[(u64, Ref<Header>)], children: &[ArenaRef]) -> Inner {
        assert!(children.len() == separators.len() + 1);
        let child = |at: usize| AtomicU32::new(children.get(at).copied().unwrap_or_default());
        Inner { keys: Keys::new(separators), skip, children: from_fn(child) }
    }

    /// Returns the index of the child that follows `at` separators.
    #[inline]
    fn index(order: Permutation, at: usize) -> usize {
        if at == 0 { 0 } else { order.slot(at - 1) + 1 }
    }

    /// Returns the child that follows `at` separators.
    #[inline]
    pub(super) fn child(&self, order: Permutation, at: usize) -> ArenaRef {
        self.children[Inner::index(order, at)].load(Ordering::Acquire)
    }

    /// Inserts a separator at position `at`, along with the child to its right.
    ///
    /// # Safety
    /// The caller is the only writer, and `order` is the order that it stored last.
    pub(super) unsafe fn insert(&self, order: Permutation, at: usize, separator: (u64, Ref<Header>), child: ArenaRef) {
        // SAFETY: guaranteed by the caller.
        let slot = unsafe { self.keys.fill(order, separator.0, separator.1) };
        self.children[slot + 1].store(child, Ordering::Relaxed);
        self.keys.publish(order.with(at));
    }

    /// Replaces the child that follows `at` separators. Only the writer calls this, after updating the order.
    pub(super) fn replace(&self, order: Permutation, at: usize, child: ArenaRef) {
        self.children[Inner::index(order, at)].store(child, Ordering::Release);
    }
}

/// The memory for the nodes and entries of one table.
pub(super) struct Store {
    pub(super) arena: Arena,
}

impl Store {
    pub(super) fn new() -> Store {
        Store { arena: Arena::new() }
    }

    pub(super) fn bytes(&self) -> usize {
        self.arena.bytes()
    }

    #[inline]
    pub(super) fn entry(&self, at: Ref<Header>) -> EntryRef<'_> {
        // SAFETY: the reference points to an entry in this store, and reached this thread through a `Release` store and
        // an `Acquire` load.
        EntryRef { header: unsafe { self.arena.at(at.address) }.cast(), store: PhantomData }
    }

    #[inline]
    pub(super) fn leaf(&self, at: Ref<Leaf>) -> &Leaf {
        // SAFETY: as for `entry`. A leaf is written before its address is stored. Afterwards only its atomics and
        // unpublished slots change.
        unsafe { &*self.arena.at(at.address).cast::<Leaf>() }
    }

    #[inline]
    pub(super) fn inner(&self, at: Ref<Inner>) -> &Inner {
        // SAFETY: as for `leaf`.
        unsafe { &*self.arena.at(at.address).cast::<Inner>() }
    }

    /// Allocates an entry with `bytes` of space for its key and value combined.
    ///
    /// # Safety
    /// The caller is the only writer.
    #[inline]
    pub(super) unsafe fn new_entry(&self, bytes: usize) -> BlankEntry<'_> {
        // SAFETY: guaranteed by the caller.
        let (address, start) = unsafe { self.arena.alloc_at(size_of::<Header>() + bytes, ALIGN) };
        BlankEntry { address, start, bytes, store: PhantomData }
    }

    /// Moves a node into the store. The caller publishes it afterwards.
    ///
    /// # Safety
    /// The caller is the only writer.
    pub(super) unsafe fn new_node<T>(&self, node: T) -> Ref<T> {
        const { assert!(align_of::<T>() == CACHE_LINE && !std::mem::needs_drop::<T>()) };
        // SAFETY: the caller is the only writer. The allocation has the node's size and alignment, and no other thread
        // can reach it.
        unsafe {
            let (address, start) = self.arena.alloc_at(size_of::<T>(), align_of::<T>());
            start.cast::<T>().write(node);
            Ref::from_address(address)
        }
    }

    /// Prefetches the cache lines of a leaf or inner node.
    #[inline]
    pub(super) fn prefetch_node(&self, address: ArenaRef) {
        // SAFETY: the address belongs to a node of this store.
        let start = unsafe { self.arena.at(address) };
        for line in 0..3 {
            prefetch(start.wrapping_add(line * CACHE_LINE));
        }
    }

    /// Prefetches the first two cache lines of an entry.
    #[inline]
    pub(super) fn prefetch_entry(&self, at: Ref<Header>) {
        // SAFETY: the address belongs to an entry of this store.
        let start = unsafe { self.arena.at(at.address) };
        prefetch(start);
        prefetch(start.wrapping_add(CACHE_LINE));
    }
}

/// Returns the head of `key` in a node that skips its first `skip` bytes.
#[inline]
pub(super) fn head(key: &[u8], skip: u32) -> u64 {
    head_behind(key, skip as usize)
}

/// Returns the length of the common prefix of two keys.
pub(super) fn shared(a: EntryRef<'_>, b: EntryRef<'_>) -> u32 {
    a.key().iter().zip(b.key()).take_while(|(a, b)| a == b).count() as u32
}
