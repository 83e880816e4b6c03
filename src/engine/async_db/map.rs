//! [`AsyncMap`]: typed writes to one map.

use super::ingest::IngestProgress;
use super::{AsyncDb, AsyncKeyspace, AsyncMapView, AsyncView};
use crate::base::Result;
use crate::lsm::CommitInfo;
use crate::typed::prefix_range;
use crate::typed::{Codec, EncodeKey, EncodeValue, Key, KeyPrefix, KeyRange, KeyWriter, Map, Plain};
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

/// A durable, ordered map from `K` to `V`, for async code. It is cheap to clone, and keeps the database open.
///
/// Open it with [`AsyncDb::map`]. Its reads come from [`AsyncMapView`], and batches and transactions reach it through
/// their `map` methods. Each call fails like the one with the same name on [`Map`].
pub struct AsyncMap<K, V, C = Plain>(Arc<MapHandles<K, V, C>>);

struct MapHandles<K, V, C> {
    /// Dropped first, so that it is never the last handle of the keyspace, which a task may not be able to drop.
    blocking: Map<K, V, C>,
    view: AsyncMapView<K, V, C>,
    raw: AsyncKeyspace,
}

impl<K, V, C> AsyncMap<K, V, C> {
    pub(super) fn new(db: &AsyncDb, blocking: Map<K, V, C>) -> Self {
        let raw = AsyncKeyspace::new(db, blocking.raw().clone());
        let view = AsyncMapView::new(&blocking, AsyncView::clone(&raw));
        AsyncMap(Arc::new(MapHandles { blocking, view, raw }))
    }

    /// Returns the untyped keyspace, which holds the encoded keys and values.
    pub fn raw(&self) -> &AsyncKeyspace {
        &self.0.raw
    }
}

impl<K: Key, V, C: Codec<V>> AsyncMap<K, V, C> {
    /// Sets `key` to `value`, without a time to live. If [cancelled](super#cancellation), it may still be applied.
    pub async fn put(
        &self,
        key: &(impl EncodeKey<K> + ?Sized),
        value: &(impl EncodeValue<V, C> + ?Sized),
    ) -> Result<()> {
        self.raw().put(KeyWriter::of(key), self.0.blocking.context.encode(value)?).await
    }

    /// Sets `key` to `value` until `ttl` has passed. If [cancelled](super#cancellation), it may still be applied.
    pub async fn put_with_ttl(
        &self,
        key: &(impl EncodeKey<K> + ?Sized),
        value: &(impl EncodeValue<V, C> + ?Sized),
        ttl: Duration,
    ) -> Result<()> {
        self.raw().put_with_ttl(KeyWriter::of(key), self.0.blocking.context.encode(value)?, ttl).await
    }

    /// Sets `key` to `value` unless it has a value. Returns true if it was set.
    ///
    /// If [cancelled](super#cancellation), it may still be applied.
    pub async fn put_if_absent(
        &self,
        key: &(impl EncodeKey<K> + ?Sized),
        value: &(impl EncodeValue<V, C> + ?Sized),
    ) -> Result<bool> {
        let value = self.0.blocking.context.encode(value)?;
        self.row_writer(None).put_if_absent(KeyWriter::of(key), value).await
    }

    /// Atomically replaces the value of `key` with the result of `update`, keeps its expiry, and returns the new value.
    ///
    /// `None` stands for a missing entry. Other async writes wait while `update` runs, which it does again after a
    /// conflict with a blocking write. If [cancelled](super#cancellation), it may still be applied.
    pub async fn update(
        &self,
        key: &(impl EncodeKey<K> + ?Sized),
        update: impl FnMut(Option<V>) -> Option<V> + Send + 'static,
    ) -> Result<Option<V>>
    where
        V: Send + 'static,
    {
        self.row_writer(None).update::<K, V, C>(KeyWriter::of(key), Box::new(update)).await
    }

    /// Bulk-loads entries in strictly ascending key order, all or none, on a worker thread and after earlier writes.
    ///
    /// The entries supersede writes that are made while this runs. If cancelled, it is either discarded or applied
    /// before any write that follows the cancellation.
    pub async fn ingest(
        &self,
        entries: impl IntoIterator<Item = (impl EncodeKey<K>, V)> + Send + 'static,
    ) -> Result<CommitInfo> {
        let context = Arc::clone(&self.0.blocking.context);
        let rows = Arc::clone(&self.raw().source.keyspace);
        let ingest = move |progress: &IngestProgress| {
            let encode = |(key, value)| Ok((KeyWriter::of(&key), context.encode::<V, C>(&value)?));
            let mut entries = entries.into_iter().map(encode);
            rows.try_ingest(&mut std::iter::from_fn(|| progress.admit(entries.next())))
        };
        self.raw().db.run_ingest(Box::new(ingest)).await
    }

    /// Removes `key`, if it exists. If [cancelled](super#cancellation), it may still be applied.
    pub async fn delete(&self, key: &(impl EncodeKey<K> + ?Sized)) -> Result<()> {
        self.raw().delete(KeyWriter::of(key)).await
    }

    /// Removes every key in `range`. If [cancelled](super#cancellation), it may still be applied.
    pub async fn delete_range(&self, range: impl KeyRange<K>) -> Result<()> {
        self.raw().delete_range(range.encode_bounds()).await
    }

    /// Removes every key that starts with `prefix`. With `String` keys, `"ada"` also matches `"adam"`.
    ///
    /// If [cancelled](super#cancellation), it may still be applied.
    pub async fn delete_prefix(&self, prefix: &(impl KeyPrefix<K> + ?Sized)) -> Result<()> {
        self.raw().delete_range(prefix_range(prefix)).await
    }

    /// Removes every entry. If [cancelled](super#cancellation), it may still be applied.
    pub async fn clear(&self) -> Result<()> {
        self.raw().clear().await
    }

    /// Estimates the number of entries without a scan. Cancelling it has no effect.
    pub async fn approximate_len(&self) -> Result<u64> {
        self.raw().approximate_len().await
    }

    /// Estimates the stored size of the entries in `range`. Cancelling it has no effect.
    pub async fn approximate_bytes(&self, range: impl KeyRange<K>) -> Result<u64> {
        self.raw().approximate_bytes(range.encode_bounds()).await
    }
}

impl<K, V, C> Deref for AsyncMap<K, V, C> {
    type Target = AsyncMapView<K, V, C>;

    fn deref(&self) -> &Self::Target {
        &self.0.view
    }
}

/// Returns the blocking handle, for use on a thread that may block, such as in [`AsyncDb::run`].
impl<K, V, C> AsRef<Map<K, V, C>> for AsyncMap<K, V, C> {
    fn as_ref(&self) -> &Map<K, V, C> {
        &self.0.blocking
    }
}

impl<K, V, C> Clone for AsyncMap<K, V, C> {
    fn clone(&self) -> Self {
        AsyncMap(Arc::clone(&self.0))
    }
}

impl<K, V, C> fmt::Debug for AsyncMap<K, V, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.view.fmt(f)
    }
}
