//! [`AsyncIndexedMap`]: the async handle whose writes maintain indexes.

use super::map_index_view::{AsyncIndexedView, SharedIndexes};
use super::{AsyncDb, AsyncKeyspace, AsyncMapHandle, AsyncMapView, AsyncSnapshot, AsyncView};
use crate::base::Result;
use crate::lsm::Lifetime;
use crate::typed::{Codec, EncodeKey, EncodeValue, IndexReport, IndexedMap, Key, KeyWriter, MapView, Plain};
use crate::typed::{KeyPrefix, KeyRange, prefix_range, row_bounds};
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

/// A map with secondary [indexes](crate::Index), for async code. It is cheap to clone, and keeps the database open.
///
/// Open it with [`AsyncDb::migrate`]. Its reads come from [`AsyncIndexedView`], and each call fails like the one with
/// the same name on [`IndexedMap`]. Writes are ordered and [cancelled](super#cancellation) like those of any map.
pub struct AsyncIndexedMap<K, V, C = Plain>(Arc<IndexedHandles<K, V, C>>);

struct IndexedHandles<K, V, C> {
    /// Dropped first, so that it is never the last handle of a keyspace, which a task may not be able to drop.
    blocking: IndexedMap<K, V, C>,
    view: AsyncIndexedView<K, V, C>,
    keyspace: AsyncKeyspace,
}

impl<K, V, C> AsyncIndexedMap<K, V, C> {
    pub(super) fn new(db: &AsyncDb, blocking: IndexedMap<K, V, C>) -> Self {
        let keyspace = AsyncKeyspace::new(db, blocking.raw().rows.clone());
        let rows = AsyncMapView(MapView::new(Arc::clone(&blocking.context), AsyncView::clone(&keyspace)));
        let view = AsyncIndexedView { indexes: db.share(Arc::clone(&blocking.raw().set)), rows };
        AsyncIndexedMap(Arc::new(IndexedHandles { blocking, view, keyspace }))
    }

    pub(super) fn keyspace(&self) -> &AsyncKeyspace {
        &self.0.keyspace
    }

    fn maintained(&self) -> Option<SharedIndexes> {
        Some(Arc::clone(&self.indexes))
    }
}

impl<K: Key, V, C: Codec<V>> AsyncIndexedMap<K, V, C> {
    /// Sets `key` to `value`, and removes any time to live.
    pub async fn put(
        &self,
        key: &(impl EncodeKey<K> + ?Sized),
        value: &(impl EncodeValue<V, C> + ?Sized),
    ) -> Result<()> {
        let value = self.0.blocking.context.encode(value)?;
        self.row_writer(self.maintained()).put(KeyWriter::of(key), value, Lifetime::Forever).await
    }

    /// Sets `key` to `value` until `ttl` has passed. Its index entries expire at the same time.
    pub async fn put_with_ttl(
        &self,
        key: &(impl EncodeKey<K> + ?Sized),
        value: &(impl EncodeValue<V, C> + ?Sized),
        ttl: Duration,
    ) -> Result<()> {
        let value = self.0.blocking.context.encode(value)?;
        self.row_writer(self.maintained()).put(KeyWriter::of(key), value, Lifetime::For(ttl)).await
    }

    /// Sets `key` to `value` unless it has a value. Returns true if it was set.
    pub async fn put_if_absent(
        &self,
        key: &(impl EncodeKey<K> + ?Sized),
        value: &(impl EncodeValue<V, C> + ?Sized),
    ) -> Result<bool> {
        let value = self.0.blocking.context.encode(value)?;
        self.row_writer(self.maintained()).put_if_absent(KeyWriter::of(key), value).await
    }

    /// Replaces the value of `key` and keeps its expiry; see [`AsyncMap::update`](super::AsyncMap::update).
    pub async fn update(
        &self,
        key: &(impl EncodeKey<K> + ?Sized),
        update: impl FnMut(Option<V>) -> Option<V> + Send + 'static,
    ) -> Result<Option<V>>
    where
        V: Send + 'static,
    {
        self.row_writer(self.maintained()).update::<K, V, C>(KeyWriter::of(key), Box::new(update)).await
    }

    /// Removes `key`, if it exists.
    pub async fn delete(&self, key: &(impl EncodeKey<K> + ?Sized)) -> Result<()> {
        self.row_writer(self.maintained()).delete(KeyWriter::of(key)).await
    }

    /// Removes every key in `range`.
    pub async fn delete_range(&self, range: impl KeyRange<K>) -> Result<()> {
        self.row_writer(self.maintained()).delete_range(row_bounds(range.encode_bounds())).await
    }

    /// Removes every key that starts with `prefix`.
    pub async fn delete_prefix(&self, prefix: &(impl KeyPrefix<K> + ?Sized)) -> Result<()> {
        self.row_writer(self.maintained()).delete_range(row_bounds(prefix_range(prefix))).await
    }

    /// Removes every row.
    pub async fn clear(&self) -> Result<()> {
        self.delete_range(..).await
    }

    /// Estimates the number of rows without a scan. Cancelling it has no effect.
    pub async fn approximate_len(&self) -> Result<u64> {
        self.keyspace().approximate_len().await
    }

    /// Compares every index with the rows, without blocking writes. Cancelling it has no effect.
    pub async fn check_indexes(&self) -> Result<IndexReport> {
        let indexes = Arc::clone(&self.indexes);
        self.keyspace().db.run(move |_| indexes.check()).await
    }
}

impl<K, V, C> AsyncMapHandle for AsyncIndexedMap<K, V, C> {
    type View = AsyncIndexedView<K, V, C>;

    fn view_at(&self, snapshot: &AsyncSnapshot) -> Self::View {
        let rows = AsyncMapView(MapView::new(Arc::clone(&self.rows.0.context), snapshot.keyspace(self.keyspace())));
        AsyncIndexedView { indexes: Arc::clone(&self.indexes), rows }
    }
}

impl<K, V, C> Deref for AsyncIndexedMap<K, V, C> {
    type Target = AsyncIndexedView<K, V, C>;

    fn deref(&self) -> &Self::Target {
        &self.0.view
    }
}

/// Returns the blocking handle, for use on a thread that may block, such as in [`AsyncDb::run`].
impl<K, V, C> AsRef<IndexedMap<K, V, C>> for AsyncIndexedMap<K, V, C> {
    fn as_ref(&self) -> &IndexedMap<K, V, C> {
        &self.0.blocking
    }
}

impl<K, V, C> Clone for AsyncIndexedMap<K, V, C> {
    fn clone(&self) -> Self {
        AsyncIndexedMap(Arc::clone(&self.0))
    }
}

impl<K, V, C> fmt::Debug for AsyncIndexedMap<K, V, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.view.fmt(f)
    }
}
