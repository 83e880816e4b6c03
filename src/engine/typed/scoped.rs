//! Typed maps inside snapshots, transactions and batches.

use super::{Codec, EncodeKey, EncodeValue, Key, KeyPrefix, KeyRange, KeyWriter, Map, MapView};
use super::{RowWriter, prefix_range};
use crate::base::Result;
use crate::lsm::{Keyspace, Scoped, Sealed, Snapshot, Transaction, WriteBatch};
use std::sync::Arc;
use std::time::Duration;

/// What a [`Map`] or an [`IndexedMap`](super::IndexedMap) reads through, so that snapshots and transactions take both.
///
/// This trait is sealed.
pub trait MapRows: Sealed {
    /// What it reads through within the snapshot or transaction `S`.
    type Within<'a, S>
    where
        Self: 'a;

    #[doc(hidden)]
    fn within<S>(&self, scope: S) -> Self::Within<'_, S>;
}

impl MapRows for Keyspace {
    type Within<'a, S> = Scoped<'a, S>;

    fn within<S>(&self, scope: S) -> Scoped<'_, S> {
        Scoped { scope, keyspace: self }
    }
}

impl<K, V, C, R> MapView<K, V, C, R> {
    fn within<S>(&self, scope: S) -> MapView<K, V, C, R::Within<'_, S>>
    where
        R: MapRows,
    {
        MapView::new(Arc::clone(&self.context), self.raw.within(scope))
    }
}

impl Snapshot {
    /// Returns `map` and any indexes as they were when the snapshot was taken.
    pub fn map<'a, K: 'a, V: 'a, C: 'a, R: MapRows + 'a>(
        &'a self,
        map: &'a impl AsRef<MapView<K, V, C, R>>,
    ) -> MapView<K, V, C, R::Within<'a, &'a Self>> {
        map.as_ref().within(self)
    }
}

impl Transaction {
    /// Returns a view that reads and writes any map as part of this transaction, whether it is indexed, async or neither.
    ///
    /// The view borrows the transaction, but its iterators do not, so you can read or write any map during a scan.
    pub fn map<'a, K: 'a, V: 'a, C: 'a, R: MapRows + 'a>(
        &'a mut self,
        map: &'a impl AsRef<MapView<K, V, C, R>>,
    ) -> MapView<K, V, C, R::Within<'a, &'a mut Self>> {
        map.as_ref().within(self)
    }
}

impl WriteBatch {
    /// Returns a view that adds writes for a [`Map`] or [`AsyncMap`](crate::AsyncMap) to this batch.
    pub fn map<'a, K: 'a, V: 'a, C: 'a>(
        &'a mut self,
        map: &'a impl AsRef<Map<K, V, C>>,
    ) -> MapView<K, V, C, Scoped<'a, &'a mut Self>> {
        self.pin_formats(&map.as_ref().raw);
        map.as_ref().within(self)
    }
}

/// # In a transaction
/// Writes are visible to the transaction's own reads at once, and to others when it commits.
impl<K: Key, V, C: Codec<V>> MapView<K, V, C, Scoped<'_, &mut Transaction>> {
    /// Returns the value of `key`, which a pessimistic transaction locks; see [`Transaction::get_for_update`].
    pub fn get_for_update(&mut self, key: &(impl EncodeKey<K> + ?Sized)) -> Result<Option<V>> {
        let key = KeyWriter::of(key);
        let value = self.raw.scope.get_for_update_in(self.raw.keyspace, &key)?;
        self.decode(&key, value)
    }

    /// Sets `key` to `value`, and removes any time to live.
    pub fn put(&mut self, key: &(impl EncodeKey<K> + ?Sized), value: &(impl EncodeValue<V, C> + ?Sized)) -> Result<()> {
        let value = self.context.encode(value)?;
        self.raw.scope.put_in(self.raw.keyspace, KeyWriter::of(key), value)
    }

    /// Sets `key` to `value` until `ttl` after the commit.
    pub fn put_with_ttl(
        &mut self,
        key: &(impl EncodeKey<K> + ?Sized),
        value: &(impl EncodeValue<V, C> + ?Sized),
        ttl: Duration,
    ) -> Result<()> {
        let value = self.context.encode(value)?;
        self.raw.scope.put_with_ttl_in(self.raw.keyspace, KeyWriter::of(key), value, ttl)
    }

    /// Sets `key` to `value` unless it has a value. Returns true if it was set.
    pub fn put_if_absent(
        &mut self,
        key: &(impl EncodeKey<K> + ?Sized),
        value: &(impl EncodeValue<V, C> + ?Sized),
    ) -> Result<bool> {
        let value = self.context.encode(value)?;
        self.writer().put_if_absent(&KeyWriter::of(key), &value)
    }

    /// Replaces the value of `key` with the result of `update`, keeps its expiry, and returns the new value. `None`
    /// stands for a missing entry.
    pub fn update(
        &mut self,
        key: &(impl EncodeKey<K> + ?Sized),
        mut update: impl FnMut(Option<V>) -> Option<V>,
    ) -> Result<Option<V>> {
        self.writer().update::<K, V, C>(&KeyWriter::of(key), &mut update)
    }

    /// Removes `key`, if it exists.
    pub fn delete(&mut self, key: &(impl EncodeKey<K> + ?Sized)) -> Result<()> {
        self.raw.scope.delete_in(self.raw.keyspace, KeyWriter::of(key))
    }

    /// Removes every key in `range`.
    pub fn delete_range(&mut self, range: impl KeyRange<K>) -> Result<()> {
        self.raw.scope.delete_range_in(self.raw.keyspace, range.encode_bounds())
    }

    /// Removes every key that starts with `prefix`.
    pub fn delete_prefix(&mut self, prefix: &(impl KeyPrefix<K> + ?Sized)) -> Result<()> {
        self.raw.scope.delete_range_in(self.raw.keyspace, prefix_range(prefix))
    }

    fn writer(&mut self) -> RowWriter<'_> {
        RowWriter { context: &self.context, transaction: Some(self.raw.scope), rows: self.raw.keyspace, indexes: None }
    }
}

/// # In a batch
/// Nothing is written until the batch is. A key or value over the size limit makes the whole batch invalid.
impl<K: Key, V, C: Codec<V>> MapView<K, V, C, Scoped<'_, &mut WriteBatch>> {
    /// Sets `key` to `value`, and removes any time to live.
    pub fn put(&mut self, key: &(impl EncodeKey<K> + ?Sized), value: &(impl EncodeValue<V, C> + ?Sized)) -> Result<()> {
        let value = self.context.encode(value)?;
        self.raw.scope.put_in(self.raw.keyspace, KeyWriter::of(key), value);
        self.raw.scope.accepted()
    }

    /// Sets `key` to `value` until `ttl` after the commit.
    pub fn put_with_ttl(
        &mut self,
        key: &(impl EncodeKey<K> + ?Sized),
        value: &(impl EncodeValue<V, C> + ?Sized),
        ttl: Duration,
    ) -> Result<()> {
        let value = self.context.encode(value)?;
        self.raw.scope.put_with_ttl_in(self.raw.keyspace, KeyWriter::of(key), value, ttl);
        self.raw.scope.accepted()
    }

    /// Removes `key`, if it exists.
    pub fn delete(&mut self, key: &(impl EncodeKey<K> + ?Sized)) -> Result<()> {
        self.raw.scope.delete_in(self.raw.keyspace, KeyWriter::of(key));
        self.raw.scope.accepted()
    }

    /// Removes every key in `range`.
    pub fn delete_range(&mut self, range: impl KeyRange<K>) -> Result<()> {
        self.raw.scope.delete_range_in(self.raw.keyspace, range.encode_bounds());
        self.raw.scope.accepted()
    }

    /// Removes every key that starts with `prefix`.
    pub fn delete_prefix(&mut self, prefix: &(impl KeyPrefix<K> + ?Sized)) -> Result<()> {
        self.raw.scope.delete_range_in(self.raw.keyspace, prefix_range(prefix));
        self.raw.scope.accepted()
    }
}
