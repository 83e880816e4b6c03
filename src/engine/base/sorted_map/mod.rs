//! [`SortedMap`]: an ordered map that compiles to a fraction of the code of a `BTreeMap`.
//!
//! Use it for bookkeeping, such as keyspaces, files, nodes and connections. Keep `BTreeMap` for user keys, of which
//! there can be many millions. The methods behave like those of `BTreeMap`.
//!
//! The entries are held in sorted chunks, like the leaves of a B-tree with a single root. A small map is just one
//! sorted `Vec`. A change moves entries within one or two chunks. Only splitting or merging a chunk shifts the list of
//! chunks, which has at most one element per [`CHUNK_LEN_MIN`] entries.
//!
//! **Invariant:** keys ascend within and across chunks, and unless there is only one chunk, each has from
//! [`CHUNK_LEN_MIN`] to [`CHUNK_LEN_MAX`] entries. **Checked by** `a_sorted_map_matches_a_btree_map`.
#![allow(missing_docs, reason = "the methods mirror those of `BTreeMap`")]

mod iter;
mod set;
#[cfg(test)]
mod tests;

pub(crate) use set::SortedSet;

use std::borrow::Borrow;
use std::{fmt, mem, ops};

const CHUNK_LEN_MIN: usize = 32;
const CHUNK_LEN_MAX: usize = 128;

#[derive(Clone)]
pub struct SortedMap<K, V> {
    /// All chunks but the last.
    chunks: Vec<Vec<(K, V)>>,
    last: Vec<(K, V)>,
    len: usize,
}

/// The position of an entry, or the end of the last chunk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Slot {
    chunk: usize,
    index: usize,
}

impl Slot {
    const FIRST: Slot = Slot { chunk: 0, index: 0 };
}

impl<K, V> SortedMap<K, V> {
    pub const fn new() -> Self {
        SortedMap { chunks: Vec::new(), last: Vec::new(), len: 0 }
    }

    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn clear(&mut self) {
        *self = SortedMap::new();
    }

    pub fn first_key_value(&self) -> Option<(&K, &V)> {
        self.iter().next()
    }

    pub fn last_key_value(&self) -> Option<(&K, &V)> {
        self.iter().next_back()
    }

    pub fn pop_first(&mut self) -> Option<(K, V)> {
        if self.is_empty() { None } else { Some(self.remove_at(Slot::FIRST)) }
    }

    pub fn retain(&mut self, mut keep: impl FnMut(&K, &mut V) -> bool)
    where
        K: Ord,
    {
        let mut slot = Slot::FIRST;
        while slot != self.end() {
            let (key, value) = self.at_mut(slot);
            if keep(key, value) {
                slot = self.after(slot);
            } else {
                let (key, _) = self.remove_at(slot);
                (slot, _) = self.search(&key);
            }
        }
    }

    pub fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.search(key).1
    }

    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        let (slot, is_found) = self.search(key);
        if is_found { Some(&self.at(slot).1) } else { None }
    }

    pub fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        let (slot, is_found) = self.search(key);
        if is_found { Some(&mut self.at_mut(slot).1) } else { None }
    }

    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let (slot, is_found) = self.search(key);
        if is_found { Some(self.remove_at(slot).1) } else { None }
    }

    pub fn insert(&mut self, key: K, value: V) -> Option<V>
    where
        K: Ord,
    {
        let (slot, is_found) = self.search(&key);
        if is_found {
            return Some(mem::replace(&mut self.at_mut(slot).1, value));
        }
        self.insert_at(slot, (key, value));
        None
    }

    pub fn entry(&mut self, key: K) -> MapEntry<'_, K, V> {
        MapEntry { map: self, key }
    }

    /// Returns the first slot whose key is not less than `key`, and whether it holds `key`.
    ///
    /// The binary searches are written out, because the standard ones instantiate several functions each.
    fn search<Q: Ord + ?Sized>(&self, key: &Q) -> (Slot, bool)
    where
        K: Borrow<Q>,
    {
        let (mut chunk, mut end) = (0, self.chunks.len());
        while chunk < end {
            let middle = (chunk + end) / 2;
            match self.chunk(middle) {
                [.., (largest, _)] if largest.borrow() < key => chunk = middle + 1,
                _ => end = middle,
            }
        }

        let entries = self.chunk(chunk);
        let (mut index, mut end) = (0, entries.len());
        while index < end {
            let middle = (index + end) / 2;
            match entries[middle].0.borrow().cmp(key) {
                std::cmp::Ordering::Less => index = middle + 1,
                std::cmp::Ordering::Equal => return (Slot { chunk, index: middle }, true),
                std::cmp::Ordering::Greater => end = middle,
            }
        }
        (Slot { chunk, index }, false)
    }

    fn chunk(&self, chunk: usize) -> &[(K, V)] {
        let chunks = self.chunks.as_slice();
        if chunk < chunks.len() { chunks[chunk].as_slice() } else { self.last.as_slice() }
    }

    fn chunk_mut(&mut self, chunk: usize) -> &mut Vec<(K, V)> {
        let chunks = self.chunks.as_mut_slice();
        if chunk < chunks.len() { &mut chunks[chunk] } else { &mut self.last }
    }

    fn at(&self, slot: Slot) -> &(K, V) {
        &self.chunk(slot.chunk)[slot.index]
    }

    fn at_mut(&mut self, slot: Slot) -> &mut (K, V) {
        &mut self.chunk_mut(slot.chunk).as_mut_slice()[slot.index]
    }

    fn end(&self) -> Slot {
        Slot { chunk: self.chunks.len(), index: self.last.len() }
    }

    fn after(&self, Slot { chunk, index }: Slot) -> Slot {
        if chunk < self.chunks.len() && index + 1 == self.chunk(chunk).len() {
            Slot { chunk: chunk + 1, index: 0 }
        } else {
            Slot { chunk, index: index + 1 }
        }
    }

    fn before(&self, Slot { chunk, index }: Slot) -> Slot {
        if index == 0 {
            Slot { chunk: chunk - 1, index: self.chunk(chunk - 1).len() - 1 }
        } else {
            Slot { chunk, index: index - 1 }
        }
    }

    /// Returns the slot in which the entry ends up.
    fn insert_at(&mut self, mut slot: Slot, entry: (K, V)) -> Slot {
        if self.chunk(slot.chunk).len() == CHUNK_LEN_MAX {
            self.split(slot.chunk);
            if slot.index >= CHUNK_LEN_MAX / 2 {
                slot = Slot { chunk: slot.chunk + 1, index: slot.index - CHUNK_LEN_MAX / 2 };
            }
        }
        self.chunk_mut(slot.chunk).insert(slot.index, entry);
        self.len += 1;
        slot
    }

    fn remove_at(&mut self, slot: Slot) -> (K, V) {
        let entry = self.chunk_mut(slot.chunk).remove(slot.index);
        self.len -= 1;
        if !self.chunks.is_empty() && self.chunk(slot.chunk).len() < CHUNK_LEN_MIN {
            self.merge_with_next(slot.chunk.saturating_sub(1));
        }
        entry
    }

    #[cold]
    fn split(&mut self, chunk: usize) {
        let entries = self.chunk_mut(chunk);
        let upper = entries.split_off(entries.len() / 2);
        let lower = mem::replace(entries, upper);
        self.chunks.insert(chunk, lower);
    }

    #[cold]
    fn merge_with_next(&mut self, chunk: usize) {
        let mut other = self.chunks.remove(chunk);
        let merged = self.chunk_mut(chunk);
        other.append(merged);
        *merged = other;
        if merged.len() > CHUNK_LEN_MAX {
            self.split(chunk);
        }
    }
}

/// The entry for a key that may be absent.
pub struct MapEntry<'m, K, V> {
    map: &'m mut SortedMap<K, V>,
    key: K,
}

impl<'m, K: Ord, V> MapEntry<'m, K, V> {
    pub fn or_insert_with(self, default: impl FnOnce() -> V) -> &'m mut V {
        let (mut slot, is_found) = self.map.search(&self.key);
        if !is_found {
            slot = self.map.insert_at(slot, (self.key, default()));
        }
        &mut self.map.at_mut(slot).1
    }

    pub fn or_insert(self, default: V) -> &'m mut V {
        self.or_insert_with(|| default)
    }

    pub fn or_default(self) -> &'m mut V
    where
        V: Default,
    {
        self.or_insert_with(V::default)
    }
}

impl<K, V> Default for SortedMap<K, V> {
    fn default() -> Self {
        SortedMap::new()
    }
}

impl<K: Borrow<Q>, Q: Ord + ?Sized, V> ops::Index<&Q> for SortedMap<K, V> {
    type Output = V;

    #[track_caller]
    fn index(&self, key: &Q) -> &V {
        self.get(key).expect("the key is in the map")
    }
}

impl<K: PartialEq, V: PartialEq> PartialEq for SortedMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.len == other.len && self.iter().eq(other)
    }
}

impl<K: Eq, V: Eq> Eq for SortedMap<K, V> {}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for SortedMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self).finish()
    }
}
