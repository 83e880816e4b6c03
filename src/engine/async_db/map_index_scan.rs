//! [`IndexScan`]: the rows of an index as a stream.

use super::Scan;
use super::scan::DecodeRow;
use crate::base::Result;
use crate::lsm::Entry;
use crate::typed::{Codec, EncodeKey, Key, KeyWriter, decode_indexed, decode_key, entry_position};
use futures_core::Stream;
use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll};

/// A [`Stream`] of rows in the order of an index. Rows with equal index keys sort by their own key.
///
/// It buffers, fails and is configured like a [`Scan`].
#[must_use = "streams do nothing unless polled"]
pub struct IndexScan<I, K, V, T = (K, V)> {
    scan: Scan<T>,
    is_unique: bool,
    decode_all: DecodeRow<(I, K, V)>,
}

impl<I: Key, K: Key, V> IndexScan<I, K, V, (K, V)> {
    pub(super) fn new<C: Codec<V>>(scan: Scan<Entry>, is_unique: bool) -> Self {
        let scan = scan.decode_with(|map, row| {
            decode_indexed::<I, K, V, C>(map, row.key, row.value()).map(|(_, key, value)| (key, value))
        });
        IndexScan { scan, is_unique, decode_all: |map, row| decode_indexed::<I, K, V, C>(map, row.key, row.value()) }
    }

    /// Returns only the index key and row key of each row, without reading the rows.
    pub fn keys(self) -> IndexScan<I, K, V, (I, K)> {
        self.decode_with(true, |map, row| decode_key(map, row.key))
    }

    /// Returns each row together with the index key under which it was found.
    pub fn with_index_keys(self) -> IndexScan<I, K, V, (I, K, V)> {
        let decode = self.decode_all;
        self.decode_with(false, decode)
    }

    fn decode_with<T>(self, keys_only: bool, decode: DecodeRow<T>) -> IndexScan<I, K, V, T> {
        let scan = self.scan.configure(|plan| plan.keys_only = keys_only).decode_with(decode);
        IndexScan { scan, is_unique: self.is_unique, decode_all: self.decode_all }
    }
}

impl<I, K, V, T> IndexScan<I, K, V, T> {
    /// Returns the next item, or `None` at the end. Cancelling it loses nothing.
    pub async fn next(&mut self) -> Option<Result<T>> {
        self.scan.next().await
    }

    /// Returns the next `limit` items, or fewer if the scan ends; see [`Scan::next_page`].
    pub async fn next_page(&mut self, limit: usize) -> Result<Vec<T>> {
        self.scan.expect_rows(limit);
        self.scan.next_page(limit).await
    }

    /// Reverses the direction of the scan.
    pub fn rev(self) -> Self {
        IndexScan { scan: self.scan.rev(), ..self }
    }

    /// Keeps only the rows after the one with these keys, which need not exist any more. Use it to continue after a page.
    pub fn after(self, index_key: &(impl EncodeKey<I> + ?Sized), key: &(impl EncodeKey<K> + ?Sized)) -> Self {
        let position = entry_position(self.is_unique, KeyWriter::of(index_key), &KeyWriter::of(key));
        IndexScan { scan: self.scan.configure(|plan| plan.bounds.start_at(position.as_ref(), false)), ..self }
    }

    /// Keeps only the rows before the one with these keys. Use it to continue a reverse scan.
    pub fn before(self, index_key: &(impl EncodeKey<I> + ?Sized), key: &(impl EncodeKey<K> + ?Sized)) -> Self {
        let position = entry_position(self.is_unique, KeyWriter::of(index_key), &KeyWriter::of(key));
        IndexScan { scan: self.scan.configure(|plan| plan.bounds.end_at(position.as_ref(), false)), ..self }
    }
}

impl<I, K, V, T> Stream for IndexScan<I, K, V, T> {
    type Item = Result<T>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<T>>> {
        Pin::new(&mut self.scan).poll_next(context)
    }
}

impl<I, K, V, T> fmt::Debug for IndexScan<I, K, V, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("IndexScan").finish_non_exhaustive()
    }
}
