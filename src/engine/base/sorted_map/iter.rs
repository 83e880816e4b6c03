//! Iterating over a [`SortedMap`], and building one from an iterator.

use super::{Slot, SortedMap};
use std::borrow::Borrow;
use std::ops::{Bound, RangeBounds};
use std::{slice, vec};

impl<K, V> SortedMap<K, V> {
    pub fn iter(&self) -> MapIter<'_, K, V> {
        MapIter { map: self, front: Slot::FIRST, back: self.end() }
    }

    pub fn range<Q: Ord + ?Sized>(&self, range: impl RangeBounds<Q>) -> MapIter<'_, K, V>
    where
        K: Borrow<Q>,
    {
        let above = |key| match self.search(key) {
            (slot, true) => self.after(slot),
            (slot, false) => slot,
        };
        let front = match range.start_bound() {
            Bound::Included(key) => self.search(key).0,
            Bound::Excluded(key) => above(key),
            Bound::Unbounded => Slot::FIRST,
        };
        let back = match range.end_bound() {
            Bound::Included(key) => above(key),
            Bound::Excluded(key) => self.search(key).0,
            Bound::Unbounded => self.end(),
        };
        assert!(front <= back, "the range ends before it starts");
        MapIter { map: self, front, back }
    }

    pub fn iter_mut(&mut self) -> MapIterMut<'_, K, V> {
        MapIterMut { entries: [].iter_mut(), chunks: self.chunks.iter_mut(), last: Some(&mut self.last) }
    }

    pub fn keys(&self) -> impl DoubleEndedIterator<Item = &K> + Clone {
        self.iter().map(|(key, _)| key)
    }

    pub fn values(&self) -> impl DoubleEndedIterator<Item = &V> + Clone {
        self.iter().map(|(_, value)| value)
    }

    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        self.iter_mut().map(|(_, value)| value)
    }

    pub fn into_keys(self) -> impl DoubleEndedIterator<Item = K> {
        self.into_iter().map(|(key, _)| key)
    }

    pub fn into_values(self) -> impl DoubleEndedIterator<Item = V> {
        self.into_iter().map(|(_, value)| value)
    }
}

/// Yields the entries in `front..back`.
pub struct MapIter<'m, K, V> {
    map: &'m SortedMap<K, V>,
    front: Slot,
    back: Slot,
}

impl<K, V> Clone for MapIter<'_, K, V> {
    fn clone(&self) -> Self {
        MapIter { ..*self }
    }
}

impl<'m, K, V> Iterator for MapIter<'m, K, V> {
    type Item = (&'m K, &'m V);

    fn next(&mut self) -> Option<Self::Item> {
        if self.front == self.back {
            return None;
        }
        let (key, value) = self.map.at(self.front);
        self.front = self.map.after(self.front);
        Some((key, value))
    }
}

impl<K, V> DoubleEndedIterator for MapIter<'_, K, V> {
    fn next_back(&mut self) -> Option<Self::Item> {
        if self.front == self.back {
            return None;
        }
        self.back = self.map.before(self.back);
        let (key, value) = self.map.at(self.back);
        Some((key, value))
    }
}

pub struct MapIterMut<'m, K, V> {
    entries: slice::IterMut<'m, (K, V)>,
    chunks: slice::IterMut<'m, Vec<(K, V)>>,
    last: Option<&'m mut Vec<(K, V)>>,
}

impl<'m, K, V> Iterator for MapIterMut<'m, K, V> {
    type Item = (&'m K, &'m mut V);

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some((key, value)) = self.entries.next() {
                return Some((key, value));
            }
            self.entries = self.chunks.next().or_else(|| self.last.take())?.iter_mut();
        }
    }
}

impl<'m, K, V> IntoIterator for &'m SortedMap<K, V> {
    type Item = (&'m K, &'m V);
    type IntoIter = MapIter<'m, K, V>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl<'m, K, V> IntoIterator for &'m mut SortedMap<K, V> {
    type Item = (&'m K, &'m mut V);
    type IntoIter = MapIterMut<'m, K, V>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter_mut()
    }
}

impl<K, V> IntoIterator for SortedMap<K, V> {
    type Item = (K, V);
    type IntoIter = vec::IntoIter<(K, V)>;

    fn into_iter(mut self) -> Self::IntoIter {
        if self.chunks.is_empty() {
            return self.last.into_iter();
        }
        let mut entries = Vec::with_capacity(self.len);
        for chunk in 0..=self.chunks.len() {
            entries.append(self.chunk_mut(chunk));
        }
        entries.into_iter()
    }
}

impl<K: Ord, V> Extend<(K, V)> for SortedMap<K, V> {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, entries: I) {
        for (key, value) in entries {
            self.insert(key, value);
        }
    }
}

impl<K: Ord, V> FromIterator<(K, V)> for SortedMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let mut map = SortedMap::new();
        map.extend(entries);
        map
    }
}

impl<K: Ord, V, const LEN: usize> From<[(K, V); LEN]> for SortedMap<K, V> {
    fn from(entries: [(K, V); LEN]) -> Self {
        SortedMap::from_iter(entries)
    }
}
