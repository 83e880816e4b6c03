//! [`SkipList`]: the reference memtable, a skip list in an arena with one writer and wait-free readers.
//!
//! **Invariants.** A node is fully initialised before it is linked, and only its links change afterwards. Level 0 links
//! every node in internal key order, and each higher level links a subsequence of the level below. Nodes are freed with
//! the list. **Checked by** `matches_a_sorted_vec` and `readers_see_whole_entries_in_order_while_one_writes`.
//!
//! **Why readers need no lock.** The writer initialises a node and then links it from its predecessors with `Release`
//! stores, starting at level 0. Readers load links with `Acquire`, so every node they reach is complete. A link is only
//! ever redirected to a closer node, so a reader that follows a stale link stays on a sorted path and at worst misses a
//! concurrent insert. Nodes are never removed, which rules out reclamation and ABA problems. There is no loom model,
//! because correctness rests on this single release-acquire pair. The tests compare against a sorted vector and run
//! readers concurrently with the writer.
//!
//! **Writer.** Only the commit leader writes, so no lock is needed. A flag detects a second writer and panics. The
//! writer remembers its last insertion, so ascending keys are appended without a search.
//!
//! A node caches the first 8 key bytes as an integer, which settles most comparisons. Heights come from a xorshift
//! generator with a fixed seed, so the same inserts always produce the same list.
#![expect(unsafe_code, reason = "a leaf type: nodes of variable length, linked while others read")]

use super::Memtable;
use super::arena::{ALIGN, Arena};
use super::filter::MemtableFilter;
use crate::base::Result;
use crate::base::key::{SeqNum, Tag};
use crate::base::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use crate::base::prefetch::prefetch;
use crate::lsm::data::internal_iterator::InternalIterator;
use std::cell::UnsafeCell;
use std::cmp::Ordering as Order;
use std::ptr::{null, null_mut};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicPtr, AtomicUsize, Ordering};

/// Maximum number of levels. With a branching factor of 4, this is enough for 4^12 entries.
const HEIGHT_MAX: usize = 12;
const SEED: u64 = 0x9e37_79b9_7f4a_7c15;

/// The header of a node. Its `height` links, key and value follow in memory.
#[repr(C)]
struct Node {
    /// The first 8 key bytes, zero-padded, as an order-preserving integer.
    head: u64,
    tag: Tag,
    key_len: u32,
    value_len: u32,
    height: usize,
}

type Link = AtomicPtr<Node>;

const _: () = assert!(align_of::<Node>() <= ALIGN && size_of::<Node>().is_multiple_of(align_of::<Link>()));
const _: () = assert!(KEY_BYTES_MAX <= u32::MAX as usize);
const _: () = assert!(VALUE_BYTES_MAX <= u32::MAX as usize);

/// The internal key to search for.
#[derive(Clone, Copy)]
struct Target<'t> {
    head: u64,
    key: &'t [u8],
    tag: Tag,
}

impl<'t> Target<'t> {
    #[inline]
    fn new(key: &'t [u8], tag: Tag) -> Target<'t> {
        Target { head: crate::lsm::data::table::format::head_of(key, 8), key, tag }
    }
}

/// A skip list in an arena: one writer, wait-free readers.
pub struct SkipList {
    arena: Arena,
    /// Rules out most absent keys; `None` in a list without a filter.
    pub(super) filter: Option<MemtableFilter>,
    /// Links to the first node on each level.
    first: [Link; HEIGHT_MAX],
    height: AtomicUsize,
    len: AtomicUsize,
    writing: AtomicBool,
    writer: UnsafeCell<Writer>,
}

/// The state that only the writer uses.
struct Writer {
    random: u64,
    /// For each level, the last node at or before the most recent insertion. Null stands for the start of the list.
    last: [*const Node; HEIGHT_MAX],
}

// SAFETY: nodes are owned by the arena and not tied to a thread; `writer` is touched only while `writing` is held.
unsafe impl Send for SkipList {}
// SAFETY: readers reach nodes only through links (see the top of the file); `writer` is guarded by `writing`.
unsafe impl Sync for SkipList {}

impl Default for SkipList {
    fn default() -> SkipList {
        SkipList::new()
    }
}

impl SkipList {
    /// Creates an empty list.
    pub fn new() -> SkipList {
        SkipList::build(None)
    }

    /// Creates an empty list with a filter for absent keys, sized for `memtable_bytes` of entries.
    pub fn with_filter(memtable_bytes: usize) -> SkipList {
        SkipList::build(Some(MemtableFilter::new(memtable_bytes)))
    }

    pub(super) fn build(filter: Option<MemtableFilter>) -> SkipList {
        SkipList {
            arena: Arena::new(),
            filter,
            first: [const { Link::new(null_mut()) }; HEIGHT_MAX],
            height: AtomicUsize::new(1),
            len: AtomicUsize::new(0),
            writing: AtomicBool::new(false),
            writer: UnsafeCell::new(Writer { random: SEED, last: [null(); HEIGHT_MAX] }),
        }
    }

    /// Returns the link from `node` on `level`. A null `node` stands for the start of the list.
    #[inline]
    fn link(&self, node: *const Node, level: usize) -> &Link {
        if node.is_null() {
            return &self.first[level];
        }
        // SAFETY: `node` belongs to this list, so it lives as long as `self`. It was reached on `level` or above, so it
        // has that link, which `new_node` initialised right after the header.
        unsafe {
            debug_assert!(level < (*node).height);
            &*node.add(1).cast::<Link>().add(level)
        }
    }

    #[inline]
    fn next_node(&self, node: *const Node, level: usize) -> *const Node {
        self.link(node, level).load(Ordering::Acquire)
    }

    /// Returns the key of `node`, which must not be null.
    #[inline]
    fn key(&self, node: *const Node) -> &[u8] {
        // SAFETY: as for `link`; the key's bytes follow the links and were written before the node was linked.
        unsafe {
            let start = node.add(1).cast::<Link>().add((*node).height).cast::<u8>();
            std::slice::from_raw_parts(start, (*node).key_len as usize)
        }
    }

    /// Returns the value of `node`, which must not be null.
    #[inline]
    fn value(&self, node: *const Node) -> &[u8] {
        // SAFETY: as for `key`: the value's bytes follow the key's in the same allocation.
        unsafe {
            let key_start = node.add(1).cast::<Link>().add((*node).height).cast::<u8>();
            std::slice::from_raw_parts(key_start.add((*node).key_len as usize), (*node).value_len as usize)
        }
    }

    #[inline]
    fn tag(&self, node: *const Node) -> Tag {
        // SAFETY: `node` belongs to this list and was initialised before it was linked.
        unsafe { (*node).tag }
    }

    /// Compares the internal key of `node`, which must not be null, with the target's.
    #[inline]
    fn compare(&self, node: *const Node, target: &Target<'_>) -> Order {
        // SAFETY: as for `link`.
        let head = unsafe { (*node).head };
        if head != target.head {
            return head.cmp(&target.head);
        }
        self.key(node).cmp(target.key).then_with(|| target.tag.cmp(&self.tag(node)))
    }

    /// Returns the last node before the target and the first at or after it. Null means that there is none.
    #[inline]
    fn search(&self, target: &Target<'_>, mut visit: impl FnMut(usize, *const Node)) -> (*const Node, *const Node) {
        let mut before = null();
        let mut known_after = null();
        let mut level = self.height.load(Ordering::Relaxed) - 1;
        loop {
            let after = self.next_node(before, level);
            if level > 0 {
                // Prefetch the next node on the level below, in case the search continues there.
                prefetch(self.next_node(before, level - 1));
            }

            // Skip the comparison if the level above already showed that this node is not before the target.
            if after != known_after && !after.is_null() && self.compare(after, target).is_lt() {
                before = after;
                continue;
            }

            visit(level, before);
            if level == 0 {
                return (before, after);
            }
            known_after = after;
            level -= 1;
        }
    }

    fn last_node(&self) -> *const Node {
        let mut node = null();
        for level in (0..self.height.load(Ordering::Relaxed)).rev() {
            loop {
                let after = self.next_node(node, level);
                if after.is_null() {
                    break;
                }
                node = after;
            }
        }
        node
    }

    /// Allocates and initialises a node without linking it.
    ///
    /// # Safety
    /// The caller holds `writing`.
    unsafe fn new_node(&self, target: &Target<'_>, value: &[u8], height: usize) -> *mut Node {
        let links_bytes = height * size_of::<Link>();
        let bytes = size_of::<Node>() + links_bytes + target.key.len() + value.len();
        // SAFETY: the caller is the only writer. All writes stay within the allocation, which no other thread can
        // reach. The header and links are aligned because the allocation and their sizes are.
        unsafe {
            let node = self.arena.alloc(bytes).cast::<Node>().as_ptr();
            let key_len = target.key.len() as u32;
            let value_len = value.len() as u32;
            node.write(Node { head: target.head, tag: target.tag, key_len, value_len, height });
            let links = node.add(1).cast::<Link>();
            for level in 0..height {
                links.add(level).write(Link::new(null_mut()));
            }
            let key_ptr = links.add(height).cast::<u8>();
            key_ptr.copy_from_nonoverlapping(target.key.as_ptr(), target.key.len());
            key_ptr.add(target.key.len()).copy_from_nonoverlapping(value.as_ptr(), value.len());
            node
        }
    }

    /// Finds the target's predecessor on each level.
    fn predecessors(&self, target: &Target<'_>, last: &mut [*const Node; HEIGHT_MAX]) {
        // Fast path for ascending inserts: if the target goes at the very end, `last` already holds its predecessors.
        let after_last = self.next_node(last[0], 0);
        if !last[0].is_null() && after_last.is_null() && self.compare(last[0], target).is_lt() {
            return;
        }
        last.fill(null());
        let (_, after) = self.search(target, |level, before| last[level] = before);
        assert!(after.is_null() || self.compare(after, target).is_ne(), "internal key inserted twice");
    }
}

impl Writer {
    /// Picks a random height, adding each extra level with probability 1/4.
    fn random_height(&mut self) -> usize {
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        let bits = self.random.wrapping_mul(SEED) >> 32;
        (1 + bits.trailing_zeros() as usize / 2).min(HEIGHT_MAX)
    }
}

impl Memtable for SkipList {
    type Iter = SkipListIterator;

    #[inline]
    fn prefetch(&self, key: &[u8]) {
        if let Some(filter) = &self.filter {
            filter.fetch(key);
        }
    }

    fn insert(&self, key: &[u8], tag: Tag, value: &[u8]) {
        assert!(
            key.len() <= KEY_BYTES_MAX && value.len() <= VALUE_BYTES_MAX,
            "the key or value exceeds its size limit"
        );
        assert!(!self.writing.swap(true, Ordering::Acquire), "two writers in one memtable");
        // SAFETY: `writing` is held, so this is the only reference.
        let writer = unsafe { &mut *self.writer.get() };
        let target = Target::new(key, tag);
        self.predecessors(&target, &mut writer.last);
        let height = writer.random_height();
        if let Some(filter) = &self.filter {
            // Update the filter first, so that it never rejects an entry that readers can see.
            filter.insert(key);
        }

        // SAFETY: `writing` is held.
        let node = unsafe { self.new_node(&target, value, height) };
        if height > self.height.load(Ordering::Relaxed) {
            // A reader that sees the new height before the links finds these levels empty.
            self.height.store(height, Ordering::Relaxed);
        }

        for (level, last) in writer.last[..height].iter_mut().enumerate() {
            let before = self.link(*last, level);
            self.link(node, level).store(before.load(Ordering::Relaxed), Ordering::Relaxed);
            before.store(node, Ordering::Release);
            *last = node;
        }
        self.len.store(self.len.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
        self.writing.store(false, Ordering::Release);
    }

    fn get(&self, key: &[u8], seq: SeqNum) -> Option<(Tag, &[u8])> {
        if self.filter.as_ref().is_some_and(|filter| !filter.may_contain(key)) {
            return None;
        }
        let target = Target::new(key, Tag::seek(seq));
        let (_, node) = self.search(&target, |_, _| {});
        (!node.is_null() && self.key(node) == key).then(|| (self.tag(node), self.value(node)))
    }

    fn iter(self: &Arc<Self>) -> SkipListIterator {
        SkipListIterator { list: self.clone(), node: null() }
    }

    fn bytes(&self) -> usize {
        self.arena.bytes()
    }

    fn len(&self) -> usize {
        self.len.load(Ordering::Relaxed)
    }
}

/// A cursor over a [`SkipList`], which it keeps alive.
pub struct SkipListIterator {
    list: Arc<SkipList>,
    /// Null if the cursor is not valid.
    node: *const Node,
}

// SAFETY: the node belongs to `list`, which the cursor keeps alive and which may be read from any thread.
unsafe impl Send for SkipListIterator {}

impl SkipListIterator {
    #[inline]
    fn node(&self) -> *const Node {
        assert!(!self.node.is_null(), "the cursor is not on an entry");
        self.node
    }
}

impl InternalIterator for SkipListIterator {
    fn valid(&self) -> bool {
        !self.node.is_null()
    }

    fn seek_to_first(&mut self) -> Result<()> {
        self.node = self.list.next_node(null(), 0);
        Ok(())
    }

    fn seek_to_last(&mut self) -> Result<()> {
        self.node = self.list.last_node();
        Ok(())
    }

    fn seek(&mut self, key: &[u8], tag: Tag) -> Result<()> {
        self.node = self.list.search(&Target::new(key, tag), |_, _| {}).1;
        Ok(())
    }

    fn seek_for_prev(&mut self, key: &[u8], tag: Tag) -> Result<()> {
        let target = Target::new(key, tag);
        let (before, after) = self.list.search(&target, |_, _| {});
        let exact = !after.is_null() && self.list.compare(after, &target).is_eq();
        self.node = if exact { after } else { before };
        Ok(())
    }

    #[inline]
    fn next(&mut self) -> Result<()> {
        if !self.node.is_null() {
            self.node = self.list.next_node(self.node, 0);
        }
        Ok(())
    }

    fn prev(&mut self) -> Result<()> {
        if !self.node.is_null() {
            let target = Target::new(self.list.key(self.node), self.list.tag(self.node));
            self.node = self.list.search(&target, |_, _| {}).0;
        }
        Ok(())
    }

    #[inline]
    fn key(&self) -> &[u8] {
        self.list.key(self.node())
    }

    #[inline]
    fn tag(&self) -> Tag {
        self.list.tag(self.node())
    }

    #[inline]
    fn value(&self) -> &[u8] {
        self.list.value(self.node())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::hash::hash64;
    use crate::base::key::{ValueKind, compare};
    use crate::lsm::data::internal_iterator::testing::{VecIterator, steps, walk};
    use proptest::prelude::*;

    fn put(seq: u64) -> Tag {
        Tag::new(SeqNum(seq), ValueKind::Put)
    }

    proptest! {
        #[test]
        fn matches_a_sorted_vec(raw in prop::collection::vec((prop::collection::vec(0u8..3, 0..11), 0u64..4, any::<bool>()), 0..80), steps in steps(), ascending: bool) {
            let mut shuffled = raw.clone();
            if ascending {
                shuffled.sort_by(|a, b| a.0.cmp(&b.0).then(b.1.cmp(&a.1)));
            }
            let entries = VecIterator::sorted(raw, 1);
            let list = Arc::new(SkipList::new());
            let mut missing = entries.clone();
            for (key, seq, is_put) in shuffled {
                let kind = if is_put { ValueKind::Put } else { ValueKind::Delete };
                let tag = Tag::new(SeqNum(seq), kind);
                if let Some(at) = missing.iter().position(|entry| (&entry.0, entry.1) == (&key, tag)) {
                    let entry = missing.remove(at);
                    list.insert(&entry.0, entry.1, &entry.2);
                }
            }
            prop_assert_eq!(list.len(), entries.len());
            for (key, tag, _) in &entries {
                for seq in [tag.seq(), SeqNum::MAX, SeqNum(tag.seq().0.saturating_sub(1))] {
                    let wanted = entries.iter().find(|entry| entry.0 == *key && entry.1 <= Tag::seek(seq));
                    prop_assert_eq!(list.get(key, seq), wanted.map(|entry| (entry.1, &entry.2[..])));
                }
                prop_assert_eq!(list.get(&[&key[..], b"absent"].concat(), SeqNum::MAX), None);
            }
            walk(&mut list.iter(), &mut VecIterator::new(entries), &steps);
        }
    }

    #[test]
    fn the_same_inserts_give_the_same_list() {
        let run = || {
            let list = SkipList::new();
            for seq in 0..1000u64 {
                list.insert(format!("{}", hash64(&[seq as u8], seq)).as_bytes(), put(seq), b"v");
            }
            (list.bytes(), list.height.load(Ordering::Relaxed))
        };
        assert_eq!(run(), run());
        assert!(run().1 > 2);
    }

    #[test]
    #[should_panic(expected = "inserted twice")]
    fn a_duplicate_internal_key_panics() {
        let list = SkipList::new();
        list.insert(b"k", put(1), b"a");
        list.insert(b"a", put(2), b"b");
        list.insert(b"k", put(1), b"c");
    }

    #[test]
    fn long_values_and_empty_keys() {
        let list = SkipList::new();
        let value = vec![5; 3 << 20];
        list.insert(b"", put(1), &value);
        list.insert(&[0xff; KEY_BYTES_MAX], put(2), b"");
        assert_eq!(list.get(b"", SeqNum::MAX), Some((put(1), &value[..])));
        assert_eq!(list.get(&[0xff; KEY_BYTES_MAX], SeqNum::MAX), Some((put(2), &b""[..])));
        assert!(list.bytes() > value.len());
    }

    #[test]
    #[allow(clippy::disallowed_methods, reason = "real threads are what this tests")]
    fn readers_see_whole_entries_in_order_while_one_writes() {
        const ENTRIES: u64 = if cfg!(miri) { 200 } else { 6_000 };
        let key_of =
            |number: u64| format!("{:05}", hash64(&[number as u8, (number >> 8) as u8], 0) % 100_000).into_bytes();
        let value_of = |key: &[u8], seq: u64| [key, format!(":{seq}").as_bytes()].concat();
        let list = Arc::new(SkipList::new());
        let inserted = Arc::new(AtomicUsize::new(0));
        let readers: Vec<_> = (0..2)
            .map(|reader: u64| {
                let list = list.clone();
                let inserted = inserted.clone();
                std::thread::spawn(move || {
                    let mut rounds = 0u64;
                    loop {
                        let done = inserted.load(Ordering::Acquire) as u64;
                        if done > 0 {
                            let number = hash64(&[rounds as u8, reader as u8], rounds) % done;
                            let key = key_of(number);
                            let (tag, value) = list.get(&key, SeqNum(number + 1)).expect("inserted before");
                            assert_eq!((tag.seq(), value), (SeqNum(number + 1), &value_of(&key, number + 1)[..]));
                        }

                        if rounds.is_multiple_of(256) {
                            let mut iter = list.iter();
                            iter.seek_to_first().unwrap();
                            let mut seen = 0;
                            let mut last = None::<(Vec<u8>, Tag)>;
                            while iter.valid() {
                                let current = (iter.key().to_vec(), iter.tag());
                                assert_eq!(iter.value(), value_of(&current.0, current.1.seq().0));
                                assert!(
                                    last.is_none_or(|last| compare((&last.0, last.1), (&current.0, current.1)).is_lt())
                                );
                                last = Some(current);
                                seen += 1;
                                iter.next().unwrap();
                            }
                            assert!(seen >= done);
                        }

                        rounds += 1;
                        if done == ENTRIES {
                            return;
                        }
                    }
                })
            })
            .collect();

        for number in 0..ENTRIES {
            let key = key_of(number);
            list.insert(&key, put(number + 1), &value_of(&key, number + 1));
            inserted.store(number as usize + 1, Ordering::Release);
        }

        for reader in readers {
            reader.join().unwrap();
        }
    }
}
