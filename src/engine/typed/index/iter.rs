//! [`IndexIter`]: decodes the rows of an index scan.

use super::cursor::{IndexCursor, entry_position};
use crate::base::Result;
use crate::lsm::DbIterator;
use crate::typed::{Codec, EncodeKey, Key, KeyWriter, MapContext, decode_entry, decode_key};
use std::fmt;
use std::iter::FusedIterator;
use std::sync::Arc;

/// Decodes an item from the map's context, an encoded (index key, row key), and the row's value.
type DecodeItem<T> = fn(&MapContext, &[u8], &[u8]) -> Result<T>;

pub(crate) fn decode_indexed<I: Key, K: Key, V, C: Codec<V>>(
    map: &MapContext,
    keys: &[u8],
    value: &[u8],
) -> Result<(I, K, V)> {
    let mut row_key = keys;
    // The second attempt only produces the error.
    let index_key = I::decode_key(&mut row_key).map_or_else(|| decode_key(map, keys), Ok)?;
    let (key, value) = decode_entry::<K, V, C>(map, row_key, value)?;
    Ok((index_key, key, value))
}

/// An iterator over rows in the order of an index, from either end. Rows with equal index keys sort by their own key.
///
/// Like a [`MapIter`](crate::typed::MapIter), it shows one point in time and continues after a row that does not
/// decode. It holds a snapshot, so it keeps the database open.
#[must_use = "iterators do nothing unless consumed"]
pub struct IndexIter<I, K, V, T = (K, V)> {
    cursor: IndexCursor,
    map: Arc<MapContext>,
    decode: DecodeItem<T>,
    decode_all: DecodeItem<(I, K, V)>,
}

impl<I: Key, K: Key, V> IndexIter<I, K, V> {
    pub(super) fn new<C: Codec<V>>(map: Arc<MapContext>, cursor: IndexCursor) -> Self {
        let decode: DecodeItem<(K, V)> =
            |map, keys, value| decode_indexed::<I, K, V, C>(map, keys, value).map(|(_, key, value)| (key, value));
        IndexIter { cursor, map, decode, decode_all: decode_indexed::<I, K, V, C> }
    }

    /// Returns only the index key and row key of each row, without reading the rows.
    pub fn keys(self) -> IndexIter<I, K, V, (I, K)> {
        let cursor = IndexCursor { rows: None, ..self.cursor };
        IndexIter { cursor, map: self.map, decode: |map, keys, _| decode_key(map, keys), decode_all: self.decode_all }
    }

    /// Returns each row together with the index key under which it was found.
    pub fn with_index_keys(self) -> IndexIter<I, K, V, (I, K, V)> {
        IndexIter { cursor: self.cursor, map: self.map, decode: self.decode_all, decode_all: self.decode_all }
    }
}

impl<I, K, V, T> IndexIter<I, K, V, T> {
    /// Keeps only the rows after the one with these keys, which need not exist any more. Use it to continue after a page.
    pub fn after(self, index_key: &(impl EncodeKey<I> + ?Sized), key: &(impl EncodeKey<K> + ?Sized)) -> Self {
        self.narrow(DbIterator::after, KeyWriter::of(index_key), &KeyWriter::of(key))
    }

    /// Keeps only the rows before the one with these keys. Use it to continue a reverse scan.
    pub fn before(self, index_key: &(impl EncodeKey<I> + ?Sized), key: &(impl EncodeKey<K> + ?Sized)) -> Self {
        self.narrow(DbIterator::before, KeyWriter::of(index_key), &KeyWriter::of(key))
    }

    fn narrow(
        mut self,
        narrow: fn(DbIterator, KeyWriter) -> DbIterator,
        index_key: KeyWriter,
        key: &KeyWriter,
    ) -> Self {
        self.cursor.entries = narrow(self.cursor.entries, entry_position(self.cursor.is_unique, index_key, key));
        self
    }

    fn step(&mut self, at_front: bool) -> Option<Result<T>> {
        Some(self.cursor.step(at_front)?.and_then(|(keys, value)| (self.decode)(&self.map, keys.as_ref(), &value)))
    }
}

impl<I, K, V, T> Iterator for IndexIter<I, K, V, T> {
    type Item = Result<T>;

    fn next(&mut self) -> Option<Result<T>> {
        self.step(true)
    }
}

impl<I, K, V, T> DoubleEndedIterator for IndexIter<I, K, V, T> {
    fn next_back(&mut self) -> Option<Result<T>> {
        self.step(false)
    }
}

impl<I, K, V, T> FusedIterator for IndexIter<I, K, V, T> {}

impl<I, K, V, T> fmt::Debug for IndexIter<I, K, V, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("IndexIter").field("map", &self.map).finish_non_exhaustive()
    }
}
