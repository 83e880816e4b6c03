//! [`MapIter`]: decodes the entries of a scan.

use super::{Codec, EncodeKey, Key, KeyWriter, MapContext, decode_entry, decode_key};
use crate::base::Result;
use crate::lsm::{Cursor, DbIterator};
use std::iter::FusedIterator;
use std::sync::Arc;

/// An iterator over the `(key, value)` pairs of a map, or over its keys, from either end.
///
/// It shows the map as it was when the iterator was created, and does not borrow it. After an entry that does not
/// [decode](crate::ErrorKind::Decode) it continues with the next one; any other error ends it.
#[derive(Debug)]
#[must_use = "iterators do nothing unless consumed"]
pub struct MapIter<T> {
    raw: DbIterator,
    map: Arc<MapContext>,
    /// The outer error is a failed read, which ends the scan.
    decode: fn(&MapContext, &Cursor) -> Result<Result<T>>,
}

impl<K: Key, V> MapIter<(K, V)> {
    pub(super) fn new<C: Codec<V>>(map: Arc<MapContext>, raw: DbIterator) -> Self {
        MapIter { raw, map, decode: |map, cursor| Ok(decode_entry::<K, V, C>(map, cursor.key(), cursor.value()?)) }
    }

    /// Keeps only the keys greater than `key`, without reading the others. Use it to continue after a page.
    pub fn after(self, key: &(impl EncodeKey<K> + ?Sized)) -> Self {
        MapIter { raw: self.raw.after(KeyWriter::of(key)), ..self }
    }

    /// Keeps only the keys less than `key`, without reading the others. Use it to continue a reverse scan.
    pub fn before(self, key: &(impl EncodeKey<K> + ?Sized)) -> Self {
        MapIter { raw: self.raw.before(KeyWriter::of(key)), ..self }
    }

    /// Returns only the keys. Values are neither loaded nor decoded.
    pub fn keys(mut self) -> MapIter<K> {
        self.raw.skip_values();
        MapIter { raw: self.raw, map: self.map, decode: |map, cursor| Ok(decode_key(map, cursor.key())) }
    }
}

impl<T> MapIter<T> {
    /// Keeps a large scan from evicting hot data from the block cache; see [`DbIterator::without_caching`].
    pub fn without_caching(self) -> Self {
        MapIter { raw: self.raw.without_caching(), ..self }
    }

    fn step(&mut self, at_front: bool) -> Option<Result<T>> {
        self.raw.step(at_front, |cursor| (self.decode)(&self.map, cursor)).map(Result::flatten)
    }
}

impl<T> Iterator for MapIter<T> {
    type Item = Result<T>;

    fn next(&mut self) -> Option<Result<T>> {
        self.step(true)
    }
}

impl<T> DoubleEndedIterator for MapIter<T> {
    fn next_back(&mut self) -> Option<Result<T>> {
        self.step(false)
    }
}

impl<T> FusedIterator for MapIter<T> {}
