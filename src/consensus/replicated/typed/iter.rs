//! [`MapIter`]: decodes the rows of a scan.

use std::fmt;
use std::iter::FusedIterator;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use super::open::OpenMap;
use super::rows::{RowScan, Rows};
use aidb_engine::base::{Error, Result};
use aidb_engine::lsm::db_iter::bounds::Bounds;
use aidb_engine::typed::{Codec, EncodeKey, Key, KeyWriter};

/// An iterator over the `(key, value)` pairs of a replicated map, or over its keys, from either end.
///
/// It shows the map as it was when the iterator was created, and does not borrow it, so a command may write while it
/// scans. After an entry that does not [decode](aidb_engine::ErrorKind::Decode) it continues with the next one; any other
/// error ends it.
#[must_use = "iterators do nothing unless consumed"]
pub struct MapIter<T> {
    map: Arc<OpenMap>,
    /// The error is that of a scan that could not start, until it has been yielded.
    scan: Result<RowScan, Option<Error>>,
    decode: fn(&OpenMap, &[u8], &[u8]) -> Result<T>,
}

impl<K: Key, V> MapIter<(K, V)> {
    pub(crate) fn new<C: Codec<V>>(map: &Arc<OpenMap>, rows: Result<Rows>, bounds: Bounds) -> Self {
        let decode = |map: &OpenMap, key: &[u8], value: &[u8]| {
            let value = map.codec.decode_value::<K, V, C>(key, value);
            Ok((map.codec.decode_key(key)?, value?))
        };
        MapIter { scan: rows.map(|rows| rows.scan(map.span(bounds))).map_err(Some), map: map.clone(), decode }
    }

    /// Keeps only the keys greater than `key`, without reading the others. Use it to continue after a page.
    pub fn after(self, key: &(impl EncodeKey<K> + ?Sized)) -> Self {
        self.within(Bounds::from_range(&(Excluded(KeyWriter::of(key)), Unbounded)))
    }

    /// Keeps only the keys less than `key`, without reading the others. Use it to continue a reverse scan.
    pub fn before(self, key: &(impl EncodeKey<K> + ?Sized)) -> Self {
        self.within(Bounds::from_range(&(..KeyWriter::of(key))))
    }

    /// Returns only the keys. Values are not decoded.
    pub fn keys(self) -> MapIter<K> {
        MapIter { map: self.map, scan: self.scan, decode: |map, key, _| map.codec.decode_key(key) }
    }
}

impl<T> MapIter<T> {
    fn within(mut self, bounds: Bounds) -> Self {
        if let Ok(scan) = &mut self.scan {
            scan.narrow(self.map.span(bounds));
        }
        self
    }

    fn step(&mut self, backward: bool) -> Option<Result<T>> {
        let scan = match &mut self.scan {
            Ok(scan) => scan,
            Err(error) => return error.take().map(Err),
        };
        let entry = if backward { scan.next_back() } else { scan.next() }?;
        // A user key lacks the first byte of the prefix.
        let key_start = self.map.prefix.len() - 1;
        Some(entry.and_then(|entry| (self.decode)(&self.map, &entry.key[key_start..], &entry.value)))
    }
}

impl<T> Iterator for MapIter<T> {
    type Item = Result<T>;

    fn next(&mut self) -> Option<Result<T>> {
        self.step(false)
    }
}

impl<T> DoubleEndedIterator for MapIter<T> {
    fn next_back(&mut self) -> Option<Result<T>> {
        self.step(true)
    }
}

impl<T> FusedIterator for MapIter<T> {}

impl<T> fmt::Debug for MapIter<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MapIter").field("map", &self.map.name()).finish_non_exhaustive()
    }
}
