//! Typed maps inside snapshots, transactions and batches.

use super::{Codec, EncodeKey, EncodeValue, Key, KeyPrefix, KeyRange, KeyWriter, Map, MapView};
use super::{RowWriter, prefix_range};
use crate::base::Result;
use crate::env::Env;
use crate::lsm::{Scoped, Snapshot, Transaction, WriteBatch};
use std::sync::Arc;
use std::time::Duration;

impl<K, V, C, E: Env> Map<K, V, C, E> {
    fn within<S>(&self, scope: S) -> MapView<K, V, C, Scoped<'_, S, E>> {
        MapView::new(Arc::clone(&self.context), Scoped { scope, keyspace: &self.raw })
    }
}

impl<E: Env> Snapshot<E> {
    /// Returns `map` as it was when the snapshot was taken.
    pub fn map<'a, K: 'a, V: 'a, C: 'a>(
        &'a self,
        map: &'a impl AsRef<Map<K, V, C, E>>,
    ) -> MapView<K, V, C, Scoped<'a, &'a Self, E>> {
        map.as_ref().within(self)
    }
}

impl<E: Env> Transaction<E> {
    /// Returns a view that reads and writes a [`Map`] or [`AsyncMap`](crate::AsyncMap) as part of this transaction.
    pub fn map<'a, K: 'a, V: 'a, C: 'a>(
        &'a mut self,
        map: &'a impl AsRef<Map<K, V, C, E>>,
    ) -> MapView<K, V, C, Scoped<'a, &'a mut Self, E>> {
        map.as_ref().within(self)
    }

    /// Like [`map`](Self::map), but only for reading, so that views of several maps can exist at once.
    pub fn view<'a, K: 'a, V: 'a, C: 'a>(
        &'a self,
        map: &'a impl AsRef<Map<K, V, C, E>>,
    ) -> MapView<K, V, C, Scoped<'a, &'a Self, E>> {
        map.as_ref().within(self)
    }
}

impl WriteBatch {
    /// Returns a view that adds writes for a [`Map`] or [`AsyncMap`](crate::AsyncMap) to this batch.
    pub fn map<'a, K: 'a, V: 'a, C: 'a, E: Env>(
        &'a mut self,
        map: &'a impl AsRef<Map<K, V, C, E>>,
    ) -> MapView<K, V, C, Scoped<'a, &'a mut Self, E>> {
        self.pin_formats(&map.as_ref().raw);
        map.as_ref().within(self)
    }
}

/// # In a transaction
/// Writes are visible to the transaction's own reads at once, and to others when it commits.
impl<K: Key, V, C: Codec<V>, E: Env> MapView<K, V, C, Scoped<'_, &mut Transaction<E>, E>> {
    /// Returns the value of `key`, which a pessimistic transaction locks; see [`Transaction::get_for_update`].
    pub fn get_for_update(&mut self, key: &(impl EncodeKey<K> + ?Sized)) -> Result<Option<V>> {
        let key = KeyWriter::of(key);
        let value = self.raw.scope.get_for_update_in(self.raw.keyspace, &key)?;
        self.decode(&key, value)
    }

    /// Sets `key` to `value`, and removes any time to live.
    pub fn put(&mut self, key: &(impl EncodeKey<K> + ?Sized), value: &(impl EncodeValue<V, C> + ?Sized)) -> Result<()> {
        self.raw.scope.typed_writes.hold(self.context.begin_write());
        let value = self.context.encode(self.raw.keyspace, value)?;
        self.raw.scope.put_in(self.raw.keyspace, KeyWriter::of(key), value)
    }

    /// Sets `key` to `value` until `ttl` after the commit.
    pub fn put_with_ttl(
        &mut self,
        key: &(impl EncodeKey<K> + ?Sized),
        value: &(impl EncodeValue<V, C> + ?Sized),
        ttl: Duration,
    ) -> Result<()> {
        self.raw.scope.typed_writes.hold(self.context.begin_write());
        let value = self.context.encode(self.raw.keyspace, value)?;
        self.raw.scope.put_with_ttl_in(self.raw.keyspace, KeyWriter::of(key), value, ttl)
    }

    /// Sets `key` to `value` unless it has a value. Returns true if it was set.
    pub fn put_if_absent(
        &mut self,
        key: &(impl EncodeKey<K> + ?Sized),
        value: &(impl EncodeValue<V, C> + ?Sized),
    ) -> Result<bool> {
        let value = self.context.prepare(value)?;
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

    fn writer(&mut self) -> RowWriter<'_, E> {
        RowWriter { context: &self.context, transaction: Some(self.raw.scope), rows: self.raw.keyspace, indexes: None }
    }
}

/// # In a batch
/// Nothing is written until the batch is. A key or value over the size limit makes the whole batch invalid.
impl<K: Key, V, C: Codec<V>, E: Env> MapView<K, V, C, Scoped<'_, &mut WriteBatch, E>> {
    /// Sets `key` to `value`, and removes any time to live.
    pub fn put(&mut self, key: &(impl EncodeKey<K> + ?Sized), value: &(impl EncodeValue<V, C> + ?Sized)) -> Result<()> {
        self.raw.scope.typed_writes.hold(self.context.begin_write());
        let value = self.context.encode(self.raw.keyspace, value)?;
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
        self.raw.scope.typed_writes.hold(self.context.begin_write());
        let value = self.context.encode(self.raw.keyspace, value)?;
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
