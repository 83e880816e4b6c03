//! [`Page`]: a few dozen sorted entries, packed.
//!
//! ```text
//! slots   head 8 | at 4 | key length 2 | value length 2 | touch 4      one for each entry, in order of the keys
//! bytes   key, value | key, value | ..                       in any order, with unused bytes between them
//! apart   separate values of 1,024 bytes and more, in order of the keys
//! ```
//!
//! A *head* is a number: the 8 bytes of a key that follow the common prefix of the page. Heads are adjacent in memory. A search compares
//! them, and reads a whole key only if heads are equal. The common prefix is stored in the page. Entries cost 20 bytes in addition to their
//! keys and values, and share one allocation. Changes leave unused bytes; when these reach a quarter, the page is repacked.
//!
//! **A search** begins at the index that a key would have if the heads were evenly spread between the first and the last one. Most keys
//! contain a hash early, so the estimate is a few entries off at most, and a search reads two cache lines instead of seven. Where heads are
//! uneven, it ends as a binary search. The page has copies of the two heads, which may be outdated: they decide where a search begins, never
//! its result.
//!
//! A *touch* is a number that encodes an entry's last use, for eviction. It lies where a search ends, so an update needs no other memory
//! access. Readers change it in place: it is not part of the content, and a clone of the tree may have an older or newer one.
//!
//! **Invariants** ([`Page::check`]): keys ascend; `common` is a prefix of each; heads match their keys; `dead` and `apart_bytes` match the
//! entries. **Limit:** keys of 65,535 bytes, which is also the engine's limit.

use crate::base::limits::KEY_BYTES_MAX;
use crate::lsm::Value;
use crate::lsm::table::format::{common_len, head_behind};
use std::cmp::Ordering;
use std::ops::Range;
use std::sync::atomic::{self, AtomicU32};

const _: () = assert!(KEY_BYTES_MAX <= u16::MAX as usize);
const _: () = assert!(Value::ZERO_COPY_BYTES_MIN < APART as usize);
const _: () = assert!(size_of::<Slot>() == 20);

/// The longest common prefix that heads omit. The server's store keys differ soon after it.
const COMMON_BYTES_MAX: usize = 23;
/// The vectors grow in steps of this size. Doubling would leave a quarter of all memory unused, and the allocator reuses a few sizes
/// better.
const SLOTS_STEP: usize = 8;
const BYTES_STEP: usize = 256;
/// A search compares this many heads in a row from its estimate, and then halves the rest.
const SEARCH_STEPS: usize = 8;
/// The value length of an entry with a separate value.
const APART: u16 = u16::MAX;

#[derive(Debug)]
struct Slot {
    head: Head,
    at: u32,
    key_len: u16,
    value_len: u16,
    touch: AtomicU32,
}

/// Eight bytes as a number, in two halves, since a `u64` would add padding to the slot.
#[derive(Clone, Copy, Debug)]
struct Head([u32; 2]);

impl Head {
    #[inline]
    fn new(head: u64) -> Head {
        Head([head as u32, (head >> 32) as u32])
    }

    #[inline]
    fn get(self) -> u64 {
        u64::from(self.0[1]) << 32 | u64::from(self.0[0])
    }
}

impl Clone for Slot {
    fn clone(&self) -> Slot {
        Slot { touch: AtomicU32::new(self.touch()), ..*self }
    }
}

impl Slot {
    #[inline]
    fn touch(&self) -> u32 {
        self.touch.load(atomic::Ordering::Relaxed)
    }

    fn key(&self) -> Range<usize> {
        let at = self.at as usize;
        at..at + usize::from(self.key_len)
    }

    fn value(&self) -> Range<usize> {
        let at = self.key().end;
        at..at + if self.value_len == APART { 0 } else { usize::from(self.value_len) }
    }

    /// Returns the range of key and value.
    fn record(&self) -> Range<usize> {
        self.key().start..self.value().end
    }
}

/// A compact list of sorted entries.
#[derive(Debug, Default)]
pub(super) struct Page {
    slots: Vec<Slot>,
    bytes: Vec<u8>,
    apart: Vec<Value>,
    /// Bytes of the separate values.
    apart_bytes: usize,
    /// Unused bytes in `bytes`.
    dead: usize,
    /// A common prefix of all keys, not always the longest.
    common: [u8; COMMON_BYTES_MAX],
    common_len: u8,
    /// The heads of the first and the last entry, or of earlier ones: hints for a search.
    ends: (u64, u64),
}

/// A clone keeps the capacity, so that the next write needs no new allocation.
impl Clone for Page {
    fn clone(&self) -> Page {
        let (slots, bytes, apart) =
            (copy_with_room(&self.slots), copy_with_room(&self.bytes), copy_with_room(&self.apart));
        Page { slots, bytes, apart, ..*self }
    }
}

pub(super) fn copy_with_room<T: Clone>(vec: &Vec<T>) -> Vec<T> {
    let mut copy = Vec::with_capacity(vec.capacity());
    copy.extend_from_slice(vec);
    copy
}

/// Reserves space for `more` elements in whole steps.
pub(super) fn reserve<T>(vec: &mut Vec<T>, more: usize, step: usize) {
    if vec.capacity() - vec.len() < more {
        vec.reserve_exact((vec.len() + more).next_multiple_of(step) - vec.len());
    }
}

impl Page {
    /// Returns the number of entries.
    pub(super) fn len(&self) -> usize {
        self.slots.len()
    }

    /// Returns the bytes of keys and values in the page itself.
    pub(super) fn packed_bytes(&self) -> usize {
        self.bytes.len() - self.dead
    }

    /// Returns the memory of the page in bytes, including separate values.
    pub(super) fn held_bytes(&self) -> usize {
        let vecs = self.slots.capacity() * size_of::<Slot>() + self.apart.capacity() * size_of::<Value>();
        vecs + self.bytes.capacity() + self.apart_bytes
    }

    /// Returns a key.
    #[inline]
    pub(super) fn key(&self, index: usize) -> &[u8] {
        &self.bytes[self.slots[index].key()]
    }

    /// Returns a value.
    #[inline]
    pub(super) fn value(&self, index: usize) -> &[u8] {
        let slot = &self.slots[index];
        if slot.value_len == APART { &self.apart[self.apart_before(index)] } else { &self.bytes[slot.value()] }
    }

    /// Returns an owned value: copied if it is short, shared if it is long.
    #[inline]
    pub(super) fn kept_value(&self, index: usize) -> Value {
        let slot = &self.slots[index];
        if slot.value_len == APART {
            self.apart[self.apart_before(index)].clone()
        } else {
            Value::copy_from_slice(&self.bytes[slot.value()])
        }
    }

    /// Returns the number of separate values before `index`.
    fn apart_before(&self, index: usize) -> usize {
        self.slots[..index].iter().filter(|slot| slot.value_len == APART).count()
    }

    /// Returns the index of `key`, or the index to insert it at.
    #[inline]
    pub(super) fn position(&self, key: &[u8]) -> Result<usize, usize> {
        let common = &self.common[..self.common_len()];
        match key[..key.len().min(common.len())].cmp(common) {
            Ordering::Less => Err(0),
            Ordering::Equal => self.search(key),
            Ordering::Greater => Err(self.len()),
        }
    }

    /// Returns the index of `key`. Unlike [`position`](Self::position), it gives no index for inserting.
    #[inline]
    pub(super) fn find(&self, key: &[u8]) -> Option<usize> {
        // A key without the common prefix may have an equal head, but never an equal key.
        if key.len() < self.common_len() { None } else { self.search(key).ok() }
    }

    /// Returns the value of `key`, and updates its touch.
    #[inline]
    pub(super) fn get_touched(&self, key: &[u8], touch: impl FnOnce(u32) -> u32) -> Option<Value> {
        self.find(key).map(|index| {
            self.set_touch(index, touch);
            self.kept_value(index)
        })
    }

    #[inline]
    fn common_len(&self) -> usize {
        usize::from(self.common_len)
    }

    #[inline]
    fn search(&self, key: &[u8]) -> Result<usize, usize> {
        let head = head_behind(key, self.common_len());
        let from = self.lower_bound(head);
        let is_tie = |slot: &Slot| slot.head.get() == head;
        let ties = match self.slots[from..].iter().take(SEARCH_STEPS).take_while(|slot| is_tie(slot)).count() {
            SEARCH_STEPS => self.slots[from..].partition_point(is_tie),
            few => few,
        };
        let found = self.slots[from..from + ties].binary_search_by(|slot| self.bytes[slot.key()].cmp(key));
        found.map(|index| from + index).map_err(|index| from + index)
    }

    /// Returns the index of the first entry whose head is not below `head`.
    #[inline]
    fn lower_bound(&self, head: u64) -> usize {
        let is_below = |slot: &Slot| slot.head.get() < head;
        let estimate = self.estimate(head);
        let (before, behind) = self.slots.split_at(estimate);
        let steps = behind.iter().take(SEARCH_STEPS).take_while(|slot| is_below(slot)).count();
        if steps == SEARCH_STEPS {
            return estimate + steps + behind[steps..].partition_point(is_below);
        }
        if steps > 0 {
            return estimate + steps;
        }
        let steps = before.iter().rev().take(SEARCH_STEPS).take_while(|slot| !is_below(slot)).count();
        if steps == SEARCH_STEPS { before[..estimate - steps].partition_point(is_below) } else { estimate - steps }
    }

    /// Returns the index that `head` would have if the heads were evenly spread.
    #[inline]
    fn estimate(&self, head: u64) -> usize {
        let (first, last) = self.ends;
        let share = head.saturating_sub(first) as f64 / last.saturating_sub(first) as f64;
        // Equal ends give an infinite share or none, which the conversion turns into the last index or 0.
        ((share * self.slots.len() as f64) as usize).min(self.slots.len())
    }

    fn note_ends(&mut self) {
        if let (Some(first), Some(last)) = (self.slots.first(), self.slots.last()) {
            self.ends = (first.head.get(), last.head.get());
        }
    }

    /// Returns the touch of an entry.
    pub(super) fn touch(&self, index: usize) -> u32 {
        self.slots[index].touch()
    }

    /// Updates the touch of an entry.
    #[inline]
    pub(super) fn set_touch(&self, index: usize, touch: impl FnOnce(u32) -> u32) {
        let slot = &self.slots[index];
        let before = slot.touch();
        let after = touch(before);
        // Most uses change nothing, so skip the write and leave the cache line shared.
        if after != before {
            slot.touch.store(after, atomic::Ordering::Relaxed);
        }
    }

    /// Adds an entry at its [`position`](Self::position).
    pub(super) fn insert(&mut self, index: usize, key: &[u8], value: &[u8], touch: u32) {
        assert!(key.len() <= KEY_BYTES_MAX, "a key of {} bytes", key.len());
        debug_assert!(index == 0 || self.key(index - 1) < key);
        debug_assert!(index == self.len() || self.key(index) > key);
        let value_len = self.take_apart(index, value);
        self.place(index, key, if value_len == APART { &[] } else { value }, (value_len, touch));
    }

    /// Inserts an entry's bytes and slot, without a separate value.
    fn place(&mut self, index: usize, key: &[u8], inline: &[u8], (value_len, touch): (u16, u32)) {
        self.make_room(key.len() + inline.len());
        if self.slots.is_empty() {
            let len = key.len().min(COMMON_BYTES_MAX);
            self.common[..len].copy_from_slice(&key[..len]);
            self.common_len = len as u8;
        } else if index == 0 || index == self.len() {
            // All keys between two others share the common prefix of those two.
            self.set_common_len(self.common_len().min(common_len(self.key(0), key)));
        }
        let (head, at) = (Head::new(head_behind(key, self.common_len())), self.bytes.len() as u32);
        self.bytes.extend_from_slice(key);
        self.bytes.extend_from_slice(inline);
        reserve(&mut self.slots, 1, SLOTS_STEP);
        self.slots.insert(index, Slot { head, at, key_len: key.len() as u16, value_len, touch: AtomicU32::new(touch) });
        if index == 0 || index + 1 == self.slots.len() {
            self.note_ends();
        }
    }

    /// Replaces the value of the entry at `index`.
    pub(super) fn replace(&mut self, index: usize, value: &[u8]) {
        let (room, key_len) = (self.slots[index].value(), self.slots[index].key_len);
        self.drop_apart(index..index + 1);
        // Until the end, this entry must not count as one with a separate value.
        self.slots[index].value_len = 0;
        let value_len = self.take_apart(index, value);
        let inline = if value_len == APART { &[] } else { value };
        if inline.len() <= room.len() {
            self.bytes[room.start..room.start + inline.len()].copy_from_slice(inline);
            self.dead += room.len() - inline.len();
        } else {
            self.dead += room.len();
            self.make_room(usize::from(key_len) + inline.len());
            let key = self.slots[index].key();
            self.dead += key.len();
            self.slots[index].at = self.bytes.len() as u32;
            self.bytes.extend_from_within(key);
            self.bytes.extend_from_slice(inline);
        }
        self.slots[index].value_len = value_len;
        self.pack_if_worth_it();
    }

    /// Removes entries.
    pub(super) fn remove(&mut self, range: Range<usize>) {
        self.drop_apart(range.clone());
        self.dead += self.slots.drain(range).map(|slot| slot.record().len()).sum::<usize>();
        self.pack_if_worth_it();
    }

    /// Returns a page with copies of some entries.
    pub(super) fn copy_of(&self, range: Range<usize>) -> Page {
        let mut copy = Page { common: self.common, common_len: self.common_len, ..Page::default() };
        copy.apart = self.apart[self.apart_before(range.start)..self.apart_before(range.end)].to_vec();
        copy.apart_bytes = copy.apart.iter().map(|value| value.len()).sum();
        copy.slots = self.slots[range].to_vec();
        copy.pack(&self.bytes, 0);
        copy
    }

    /// Moves the entries from `at` on to a new page.
    pub(super) fn split_off(&mut self, at: usize) -> Page {
        let mut right = Page { common: self.common, common_len: self.common_len, ..Page::default() };
        right.apart = self.apart.split_off(self.apart_before(at));
        right.apart_bytes = right.apart.iter().map(|value| value.len()).sum();
        self.apart_bytes -= right.apart_bytes;
        right.slots = self.slots.split_off(at);
        // The slots still refer to the bytes of the left page.
        right.pack(&self.bytes, 0);
        self.dead += right.bytes.len();
        self.pack_if_worth_it();
        right
    }

    /// Appends the entries of `right`, which must follow all of this page.
    pub(super) fn append(&mut self, right: &Page) {
        self.make_room(right.packed_bytes());
        reserve(&mut self.slots, right.len(), SLOTS_STEP);
        for slot in &right.slots {
            let about = (slot.value_len, slot.touch());
            self.place(self.len(), &right.bytes[slot.key()], &right.bytes[slot.value()], about);
        }
        self.apart.extend_from_slice(&right.apart);
        self.apart_bytes += right.apart_bytes;
    }

    /// Returns the entry that divides the bytes into halves. It is never the first one, nor behind the last.
    pub(super) fn middle(&self) -> usize {
        let mut before = 0;
        let half = self.packed_bytes() / 2;
        let middle = self.slots.iter().position(|slot| {
            before += slot.record().len();
            before > half
        });
        middle.unwrap_or(0).clamp(1, self.len() - 1)
    }

    /// Stores a long value separately, for the entry that will be at `index`. Returns the value length for its slot.
    fn take_apart(&mut self, index: usize, value: &[u8]) -> u16 {
        if value.len() < Value::ZERO_COPY_BYTES_MIN {
            return value.len() as u16;
        }
        let before = self.apart_before(index);
        reserve(&mut self.apart, 1, 1);
        self.apart.insert(before, Value::copy_from_slice(value));
        self.apart_bytes += value.len();
        APART
    }

    fn drop_apart(&mut self, range: Range<usize>) {
        if !self.apart.is_empty() {
            let apart = self.apart_before(range.start)..self.apart_before(range.end);
            self.apart_bytes -= self.apart.drain(apart).map(|value| value.len()).sum::<usize>();
        }
    }

    /// Makes heads begin after `len` bytes, which must be a common prefix of all keys.
    fn set_common_len(&mut self, len: usize) {
        let len = len.min(COMMON_BYTES_MAX);
        if len != self.common_len() {
            self.common[..len].copy_from_slice(&self.bytes[self.slots[0].key()][..len]);
            self.common_len = len as u8;
            for slot in &mut self.slots {
                slot.head = Head::new(head_behind(&self.bytes[slot.key()], len));
            }
            self.note_ends();
        }
    }

    fn make_room(&mut self, more: usize) {
        if self.bytes.capacity() - self.bytes.len() < more && self.dead * 8 > self.bytes.len() {
            let bytes = std::mem::take(&mut self.bytes);
            self.pack(&bytes, more);
        } else {
            reserve(&mut self.bytes, more, BYTES_STEP);
        }
    }

    fn pack_if_worth_it(&mut self) {
        if self.dead * 4 > self.bytes.len() {
            let bytes = std::mem::take(&mut self.bytes);
            self.pack(&bytes, 0);
        }
    }

    /// Copies keys and values from `from`, at the positions in the slots, into a compact buffer with space for `more` bytes.
    fn pack(&mut self, from: &[u8], more: usize) {
        let live: usize = self.slots.iter().map(|slot| slot.record().len()).sum();
        let mut bytes = Vec::with_capacity((live + more).next_multiple_of(BYTES_STEP));
        for slot in &mut self.slots {
            let record = slot.record();
            slot.at = bytes.len() as u32;
            bytes.extend_from_slice(&from[record]);
        }
        self.bytes = bytes;
        self.dead = 0;
        self.slots.shrink_to(self.slots.len().next_multiple_of(SLOTS_STEP));
        if let (Some(first), Some(last)) = (self.slots.first(), self.slots.last()) {
            self.set_common_len(common_len(&self.bytes[first.key()], &self.bytes[last.key()]));
        }
        self.note_ends();
    }

    /// Asserts the invariants.
    #[cfg(test)]
    pub(super) fn check(&self) {
        assert!((1..self.len()).all(|index| self.key(index - 1) < self.key(index)), "keys ascend");
        for (index, slot) in self.slots.iter().enumerate() {
            assert!(self.key(index).starts_with(&self.common[..self.common_len()]), "keys begin alike");
            assert_eq!(slot.head.get(), head_behind(self.key(index), self.common_len()), "heads are those of the keys");
        }
        let live: usize = self.slots.iter().map(|slot| slot.record().len()).sum();
        assert_eq!(live, self.packed_bytes(), "what is not dead lives");
        assert_eq!(self.apart.len(), self.apart_before(self.len()), "each value apart has its slot");
        assert_eq!(self.apart.iter().map(|value| value.len()).sum::<usize>(), self.apart_bytes);
        assert!(self.dead * 4 <= self.bytes.len(), "little is dead");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn a_search_finds_the_same_wherever_it_begins(heads in proptest::collection::btree_set(prop_oneof![any::<u64>(), 0u64..40], 0..100), ends: (u64, u64), probe: u64) {
            let mut page = Page::default();
            heads.iter().enumerate().for_each(|(index, head)| page.insert(index, &head.to_be_bytes(), b"", 0));
            let found = |page: &Page, key: u64| page.position(&key.to_be_bytes());
            for ends in [page.ends, ends, (0, 0), (0, u64::MAX), (u64::MAX, 0)] {
                page.ends = ends;
                heads.iter().enumerate().for_each(|(index, head)| assert_eq!(found(&page, *head), Ok(index)));
                if !heads.contains(&probe) {
                    prop_assert_eq!(found(&page, probe), Err(heads.range(..probe).count()));
                }
            }
        }
    }
}
