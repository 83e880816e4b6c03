//! [`AsyncMapView`]: typed reads of one map, now or at a snapshot.

use super::{AsyncView, Scan};
use crate::base::Result;
use crate::lsm::ByteRange;
use crate::lsm::db_iter::Bounds;
use crate::typed::{Codec, EncodeKey, Key, KeyPrefix, KeyRange, KeyWriter, Map, MapView, Plain, prefix_range};
use crate::typed::{decode_entry, encode_prefixes};
use std::fmt;
use std::ops::RangeBounds;
use std::sync::Arc;
use std::time::Duration;

/// The reads of a typed map. An [`AsyncMap`](super::AsyncMap) dereferences to the view of its current state, and
/// [`AsyncSnapshot::map`](super::AsyncSnapshot::map) returns that of an earlier one.
///
/// Each call fails like the blocking one on [`MapView`]. Cancelling any of them has no effect.
pub struct AsyncMapView<K, V, C = Plain>(pub(super) MapView<K, V, C, AsyncView>);

impl<K, V, C> AsyncMapView<K, V, C> {
    pub(super) fn new(map: &Map<K, V, C>, raw: AsyncView) -> Self {
        AsyncMapView(MapView::new(Arc::clone(&map.context), raw))
    }

    /// Returns the name of the map.
    pub fn name(&self) -> &str {
        self.0.name()
    }
}

impl<K: Key, V, C: Codec<V>> AsyncMapView<K, V, C> {
    /// Returns the value of `key`.
    pub async fn get(&self, key: &(impl EncodeKey<K> + ?Sized)) -> Result<Option<V>> {
        let key = KeyWriter::of(key);
        self.0.decode(&key, self.0.raw().get(&key).await?)
    }

    /// Returns the values of `keys` in their order, all as of one point in time.
    pub async fn multi_get(&self, keys: impl IntoIterator<Item: EncodeKey<K>>) -> Result<Vec<Option<V>>> {
        let keys: Vec<KeyWriter> = keys.into_iter().map(|key| KeyWriter::of(&key)).collect();
        self.0.decode_all(&keys, self.0.raw().multi_get(&keys).await?)
    }

    /// Returns true if `key` has a value, without decoding it.
    pub async fn contains_key(&self, key: &(impl EncodeKey<K> + ?Sized)) -> Result<bool> {
        self.0.raw().contains_key(KeyWriter::of(key)).await
    }

    /// Returns the time until `key` expires, or `None` if it has no value or no time to live.
    pub async fn ttl(&self, key: &(impl EncodeKey<K> + ?Sized)) -> Result<Option<Duration>> {
        self.0.raw().ttl(KeyWriter::of(key)).await
    }

    /// Scans all entries in key order.
    pub fn iter(&self) -> Scan<(K, V)> {
        self.scan(..)
    }

    /// Scans the entries whose keys are in `range`.
    pub fn range(&self, range: impl KeyRange<K>) -> Scan<(K, V)> {
        self.scan(range.encode_bounds())
    }

    /// Scans the entries whose keys start with `prefix`, such as `&(7,)` for `(u64, u64)` keys.
    pub fn prefix(&self, prefix: &(impl KeyPrefix<K> + ?Sized)) -> Scan<(K, V)> {
        self.scan(prefix_range(prefix))
    }

    /// Scans the entries whose keys start with a prefix in `range`, such as `(3,)..=(5,)` for `(u64, u64)` keys.
    pub fn prefix_range<P: KeyPrefix<K>>(&self, range: impl RangeBounds<P>) -> Scan<(K, V)> {
        self.scan(encode_prefixes(&range).into_range())
    }

    /// Scans the entries whose keys are greater than `key`. Use it to continue after a page.
    pub fn after(&self, key: &(impl EncodeKey<K> + ?Sized)) -> Scan<(K, V)> {
        self.iter().after(key)
    }

    /// Returns the entry with the smallest key.
    pub async fn first(&self) -> Result<Option<(K, V)>> {
        self.end(true).await
    }

    /// Returns the entry with the largest key.
    pub async fn last(&self) -> Result<Option<(K, V)>> {
        self.end(false).await
    }

    /// Counts the entries, which reads every key.
    pub async fn len(&self) -> Result<u64> {
        let (view, source) = (self.0.raw(), self.0.raw().source.clone());
        view.db.run(move |_| source.reader()?.iter(Bounds::default()).without_caching().count_entries()).await
    }

    /// Returns true if the map has no entries.
    pub async fn is_empty(&self) -> Result<bool> {
        self.0.raw().is_empty().await
    }

    async fn end(&self, at_front: bool) -> Result<Option<(K, V)>> {
        let entry = self.0.raw().end(at_front).await?;
        entry.map(|(key, value)| decode_entry::<K, V, C>(&self.0.context, &key, &value)).transpose()
    }

    fn scan(&self, range: impl ByteRange) -> Scan<(K, V)> {
        self.0.raw().range(range).typed::<K, V, C>(Arc::clone(&self.0.context))
    }
}

impl<K, V, C> Clone for AsyncMapView<K, V, C> {
    fn clone(&self) -> Self {
        AsyncMapView(self.0.clone())
    }
}

impl<K, V, C> fmt::Debug for AsyncMapView<K, V, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
