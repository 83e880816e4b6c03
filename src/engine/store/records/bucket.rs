//! [`Bucket`]: a small copy-on-write hash table with linear probing.
//!
//! A slot takes 24 bytes, and a growing bucket has a load factor of 60 to 88%. A key and its record share one
//! allocation. Allocations of at least [`SHARED_BYTES_MIN`] bytes are shared between clones, so a write during a
//! snapshot copies little more than the slots.
//!
//! A long record that changes length is *padded* to its allocator size class. This uses no extra memory, and lets later
//! changes overwrite it in place.
//!
//! A *touch* encodes an entry's last access, for eviction. Readers update it in place. It is not part of the data, so a
//! clone may see an older or newer value.
//!
//! **Invariants:** there is no free slot between an entry and its home slot. An allocated bucket has at least one free
//! slot. **Checked by** `src/engine/store/records/tests.rs`.

use super::super::allocated;
use super::{ROOT_BYTES, name_of};
use crate::base::coding::{Decoder, put_u16};
use crate::base::prefetch::prefetch;
use crate::lsm::Value;
use bytes::Bytes;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use xxhash_rust::xxh3::xxh3_64_with_seed;

const _: () = assert!(size_of::<Entry>() <= 24);
/// Size of the key length prefix.
const LENGTH_BYTES: usize = 2;
/// Shorter entries are copied rather than shared, which avoids the `Arc` overhead.
const SHARED_BYTES_MIN: usize = 128;
/// Record lengths that are padded on update. The upper bound keeps the padding length within 16 bits.
const PADDED_BYTES: Range<usize> = 1024..160 << 10;
const ARC_HEADER_BYTES: usize = 2 * size_of::<usize>();

/// A truncated key hash. Using three bytes leaves room for the enum discriminant.
type Tag = [u8; 3];
/// The tag that marks a free slot.
const FREE: Tag = [0; 3];

/// A lookup key with its precomputed tag.
#[derive(Clone, Copy)]
pub(super) struct Probe<'k> {
    key: &'k [u8],
    tag: Tag,
}

impl Probe<'_> {
    #[inline]
    pub(super) fn new(key: &[u8], seed: u64) -> Probe<'_> {
        let hash = xxh3_64_with_seed(key, seed) | 1;
        Probe { key, tag: [0, 8, 16].map(|shift| (hash >> shift) as u8) }
    }
}

/// A key and its record, or a free slot. The bytes hold the key length, the key without its root prefix, and the
/// record.
pub(in crate::store) enum Entry {
    Owned(Tag, AtomicU32, Box<[u8]>),
    Shared(Tag, AtomicU32, Arc<[u8]>),
    /// The record is followed by padding, whose last two bytes hold the padding length.
    Padded(Tag, AtomicU32, Arc<[u8]>),
}

impl Default for Entry {
    fn default() -> Entry {
        Entry::Owned(FREE, 0.into(), Box::default())
    }
}

impl Clone for Entry {
    fn clone(&self) -> Entry {
        match self {
            Entry::Owned(tag, _, bytes) => Entry::Owned(*tag, self.touch().into(), bytes.clone()),
            Entry::Shared(tag, _, bytes) => Entry::Shared(*tag, self.touch().into(), bytes.clone()),
            Entry::Padded(tag, _, bytes) => Entry::Padded(*tag, self.touch().into(), bytes.clone()),
        }
    }
}

impl Entry {
    #[inline]
    fn new(Probe { key, tag }: Probe<'_>, value: &[u8], touch: u32) -> Entry {
        let bytes = Entry::encode(key, value, LENGTH_BYTES + name_of(key).len() + value.len());
        match bytes.len() < SHARED_BYTES_MIN {
            true => Entry::Owned(tag, touch.into(), bytes.into()),
            false => Entry::Shared(tag, touch.into(), bytes.into()),
        }
    }

    #[inline(always)]
    fn encode(key: &[u8], value: &[u8], capacity: usize) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(capacity);
        put_u16(&mut bytes, u16::try_from(key.len()).expect("write batches limit the key length"));
        bytes.extend_from_slice(name_of(key));
        bytes.extend_from_slice(value);
        bytes
    }

    /// Replaces the record, in place if the new one fits and no clone or reader shares the allocation.
    #[inline]
    fn replace(&mut self, probe: Probe<'_>, value: &[u8]) {
        let value_at = LENGTH_BYTES + name_of(probe.key).len();
        let len = value_at + value.len();
        let has_same_len = self.bytes().len() == len;
        if has_same_len && let Some(bytes) = self.allocation_mut() {
            bytes[value_at..len].copy_from_slice(value);
            return;
        }
        if has_same_len || !PADDED_BYTES.contains(&value.len()) {
            *self = Entry::new(probe, value, self.touch());
            return;
        }

        let padded_len = allocated(ARC_HEADER_BYTES + len + LENGTH_BYTES) - ARC_HEADER_BYTES;
        let padding = u16::try_from(padded_len - len).expect("the gap between size classes is bounded");
        let trailer = [padding as u8, (padding >> 8) as u8];
        if let Entry::Padded(.., bytes) = self
            && bytes.len() == padded_len
            && let Some(bytes) = Arc::get_mut(bytes)
        {
            bytes[value_at..len].copy_from_slice(value);
            bytes[padded_len - LENGTH_BYTES..].copy_from_slice(&trailer);
            return;
        }

        let mut bytes = Entry::encode(probe.key, value, padded_len);
        bytes.extend_from_slice(&vec![0; padded_len - len - LENGTH_BYTES]);
        bytes.extend_from_slice(&trailer);
        *self = Entry::Padded(probe.tag, self.touch().into(), bytes.into());
    }

    #[inline]
    fn tag(&self) -> Tag {
        let (Entry::Owned(tag, ..) | Entry::Shared(tag, ..) | Entry::Padded(tag, ..)) = self;
        *tag
    }

    #[inline]
    fn touch_cell(&self) -> &AtomicU32 {
        let (Entry::Owned(_, touch, _) | Entry::Shared(_, touch, _) | Entry::Padded(_, touch, _)) = self;
        touch
    }

    /// Returns the entry's bytes, including any padding.
    #[inline]
    fn allocation(&self) -> &[u8] {
        match self {
            Entry::Owned(.., bytes) => bytes,
            Entry::Shared(.., bytes) | Entry::Padded(.., bytes) => bytes,
        }
    }

    /// Returns the [`allocation`](Self::allocation) mutably, or `None` if a clone or reader shares it.
    #[inline]
    fn allocation_mut(&mut self) -> Option<&mut [u8]> {
        match self {
            Entry::Owned(.., bytes) => Some(bytes),
            Entry::Shared(.., bytes) | Entry::Padded(.., bytes) => Arc::get_mut(bytes),
        }
    }

    #[inline]
    fn bytes(&self) -> &[u8] {
        let Entry::Padded(.., bytes) = self else { return self.allocation() };
        let padding = Decoder::new(&bytes[bytes.len() - LENGTH_BYTES..]).u16().expect("it has two bytes");
        &bytes[..bytes.len() - usize::from(padding)]
    }

    #[inline]
    fn key_len(&self) -> usize {
        Decoder::new(self.allocation()).u16().expect("the slot is in use").into()
    }

    /// Returns the key without its root prefix.
    #[inline]
    pub(super) fn name(&self) -> &[u8] {
        &self.allocation()[LENGTH_BYTES..][..self.key_len().saturating_sub(ROOT_BYTES)]
    }

    /// Returns a sort key for comparing entries under the same root.
    #[inline]
    pub(super) fn order(&self) -> (&[u8], usize) {
        (self.name(), self.key_len())
    }

    /// Reconstructs the full key into `key`.
    pub(super) fn write_key(&self, root: u64, key: &mut Vec<u8>) {
        key.clear();
        key.extend((0..ROOT_BYTES).rev().map(|byte| (root >> (8 * byte)) as u8));
        key.extend_from_slice(self.name());
        key.truncate(self.key_len());
    }

    #[inline(always)]
    pub(super) fn value(&self) -> &[u8] {
        &self.bytes()[LENGTH_BYTES + self.name().len()..]
    }

    /// Returns an owned value: copied if it is short, shared if it is long.
    #[inline(always)]
    pub(in crate::store) fn owned_value(&self) -> Value {
        match (self, self.value()) {
            (Entry::Shared(.., bytes) | Entry::Padded(.., bytes), value)
                if value.len() >= Value::ZERO_COPY_BYTES_MIN =>
            {
                let mut shared = Bytes::from_owner(bytes.clone()).split_off(LENGTH_BYTES + self.name().len());
                shared.truncate(value.len());
                shared.into()
            }
            (_, value) => Value::copy_from_slice(value),
        }
    }

    #[inline]
    pub(in crate::store) fn touch(&self) -> u32 {
        self.touch_cell().load(Ordering::Relaxed)
    }

    #[inline]
    pub(in crate::store) fn update_touch(&self, update: &dyn Fn(u32) -> u32) {
        let before = self.touch();
        let after = update(self.touch());
        // Most accesses leave the touch unchanged. Skipping the store keeps the cache line shared.
        if after != before {
            self.touch_cell().store(after, Ordering::Relaxed);
        }
    }

    /// Prefetches the key into the CPU cache.
    #[inline]
    pub(super) fn warm(&self) {
        let bytes = self.allocation();
        for at in &[0, bytes.len() - 1] {
            prefetch(&bytes[*at]);
        }
    }

    /// Returns the entry's heap size, excluding its slot.
    #[inline]
    fn held_bytes(&self) -> usize {
        allocated(self.allocation().len() + if matches!(self, Entry::Owned(..)) { 0 } else { ARC_HEADER_BYTES })
    }
}

/// A copy-on-write hash table with linear probing.
#[derive(Clone, Default)]
pub(super) struct Bucket {
    slots: Arc<[Entry]>,
    len: usize,
    /// Total heap size of the entries, excluding their slots.
    bytes: usize,
}

#[inline]
fn home_slot(tag: Tag, slots: usize) -> usize {
    let hash = tag.iter().rfold(0, |hash, byte| hash << 8 | u64::from(*byte));
    ((hash * slots as u64) >> 24) as usize
}

#[inline]
fn next_slot(at: usize, slots: usize) -> usize {
    if at + 1 == slots { 0 } else { at + 1 }
}

/// Puts a new entry in the first free slot at or after its home slot.
#[inline(always)]
fn place(slots: &mut [Entry], entry: Entry) {
    let mut at = home_slot(entry.tag(), slots.len());
    while slots[at].tag() != FREE {
        at = next_slot(at, slots.len());
    }
    slots[at] = entry;
}

/// Builds the slots for `len` entries.
#[inline]
fn slots_with(len: usize, entries: impl Iterator<Item = Entry>) -> Arc<[Entry]> {
    let mut slots: Arc<[Entry]> = (0..len + len / 2 + 2).map(|_| Entry::default()).collect();
    let free = Arc::make_mut(&mut slots);
    for entry in entries {
        place(free, entry);
    }
    slots
}

impl Bucket {
    pub(super) fn of(entries: Vec<Entry>) -> Bucket {
        let len = entries.len();
        let bytes = entries.iter().map(Entry::held_bytes).sum();
        Bucket { slots: slots_with(len, entries.into_iter()), len, bytes }
    }

    /// Moves the entries to a table of the right size for their number.
    #[inline(never)]
    fn resize(&mut self) {
        let used = Arc::make_mut(&mut self.slots).iter_mut().filter(|entry| entry.tag() != FREE);
        self.slots = slots_with(self.len, used.map(std::mem::take));
    }

    #[inline]
    pub(super) fn len(&self) -> usize {
        self.len
    }

    #[inline]
    pub(super) fn held_bytes(&self) -> usize {
        self.bytes + size_of_val(&*self.slots)
    }

    /// Iterates over the entries and their slot indexes.
    pub(super) fn entries(&self) -> impl Iterator<Item = (usize, &Entry)> {
        self.slots.iter().enumerate().filter(|(_, entry)| entry.tag() != FREE)
    }

    #[inline]
    pub(super) fn entry(&self, slot: usize) -> &Entry {
        &self.slots[slot]
    }

    /// Removes and returns all entries.
    pub(super) fn take_entries(&mut self) -> Vec<Entry> {
        let mut entries = Vec::with_capacity(self.len);
        let mut slots = std::mem::take(self).slots;
        entries.extend(Arc::make_mut(&mut slots).iter_mut().filter(|entry| entry.tag() != FREE).map(std::mem::take));
        entries
    }

    /// Returns the first slot that has `tag` and satisfies `is_wanted`.
    #[inline]
    fn search(&self, tag: Tag, is_wanted: impl Fn(&Entry) -> bool) -> Option<usize> {
        let mut at = home_slot(tag, self.slots.len());
        loop {
            let entry = self.slots.get(at).filter(|entry| entry.tag() != FREE)?;
            if entry.tag() == tag && is_wanted(entry) {
                return Some(at);
            }
            at = next_slot(at, self.slots.len());
        }
    }

    #[inline(always)]
    fn find(&self, Probe { key, tag }: Probe<'_>) -> Option<usize> {
        self.search(tag, |entry| entry.order() == (name_of(key), key.len()))
    }

    #[inline(always)]
    pub(super) fn get(&self, probe: Probe<'_>) -> Option<&Entry> {
        self.find(probe).map(|at| &self.slots[at])
    }

    /// Prefetches the first slots in the probe sequence, and the reference count that a writer checks.
    #[inline]
    pub(super) fn warm_slots(&self, probe: Probe<'_>) {
        let slots = self.slots.as_ptr();
        let home_slot = home_slot(probe.tag, self.slots.len());
        for at in &[home_slot, home_slot + 2, home_slot + 5] {
            prefetch(slots.wrapping_add(*at));
        }
        prefetch(slots.wrapping_byte_sub(1));
    }

    /// Prefetches the first entry with a matching tag, which is most likely the one being looked up.
    #[inline]
    pub(super) fn warm_entry(&self, probe: Probe<'_>) {
        if let Some(at) = self.search(probe.tag, |_| true) {
            self.slots[at].warm();
        }
    }

    #[inline]
    pub(super) fn insert(&mut self, probe: Probe<'_>, value: &[u8], touch: u32) {
        if let Some(at) = self.find(probe) {
            let entry = &mut Arc::make_mut(&mut self.slots)[at];
            self.bytes -= entry.held_bytes();
            entry.replace(probe, value);
            self.bytes += entry.held_bytes();
            return;
        }

        if (self.len + 1) * 8 > self.slots.len() * 7 {
            self.resize();
        }
        let entry = Entry::new(probe, value, touch);
        self.len += 1;
        self.bytes += entry.held_bytes();
        place(Arc::make_mut(&mut self.slots), entry);
    }

    pub(super) fn remove(&mut self, probe: Probe<'_>) {
        let Some(mut hole) = self.find(probe) else { return };
        let count = self.slots.len();
        let slots = Arc::make_mut(&mut self.slots);
        self.len -= 1;
        self.bytes -= std::mem::take(&mut slots[hole]).held_bytes();

        // Shift later entries back, but never before their home slot.
        let mut at = next_slot(hole, count);
        while slots[at].tag() != FREE {
            let steps_from = |from: usize| if at >= from { at - from } else { at + count - from };
            if steps_from(home_slot(slots[at].tag(), count)) >= steps_from(hole) {
                slots.swap(hole, at);
                hole = at;
            }
            at = next_slot(at, count);
        }

        if count > 3 * self.len + 2 {
            self.resize();
        }
    }
}
