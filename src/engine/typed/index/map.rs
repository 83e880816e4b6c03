//! [`IndexedMap`]: the handle whose writes maintain indexes, on its own or in a snapshot or transaction.

use super::{IndexReport, IndexSet};
use crate::base::Result;
use crate::lsm::{ByteRange, DbIterator, Keyspace, Lifetime, Readable, Scoped, Sealed, Transaction, Value};
use crate::typed::{Codec, EncodeKey, EncodeValue, Key, KeyPrefix, KeyRange, KeyWriter, MapView, Plain, RowWriter};
use crate::typed::{MapRows, prefix_range, row_bounds};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// A map with secondary [indexes](super::Index), from [`MapBuilder::with`](crate::typed::MapBuilder::with). It is cheap to
/// clone, and keeps the database open.
///
/// It has all the reads of [`MapView`], and `by` reads through an index. Batches and `ingest` are not
/// available, and untyped writes to its keyspace are refused, because they would bypass the indexes.
pub type IndexedMap<K, V, C = Plain> = MapView<K, V, C, Indexed<Keyspace>>;

/// The rows `S` of an indexed map, with handles `H` for its indexes. It allows no untyped writes, which would bypass
/// the indexes.
#[derive(Clone)]
pub struct Indexed<S, H = S> {
    pub(crate) rows: S,
    pub(crate) set: Arc<IndexSet<H>>,
}

type ScopedMap<'a, K, V, C, S> = MapView<K, V, C, Indexed<Scoped<'a, S>, Keyspace>>;

impl<S: Sealed, H> Sealed for Indexed<S, H> {
    fn get_batch(&self, keys: &[&[u8]]) -> Result<Vec<Option<Value>>> {
        self.rows.get_batch(keys)
    }
}

impl<S: Readable, H> Readable for Indexed<S, H> {
    fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Value>> {
        self.rows.get(key)
    }

    fn contains_key(&self, key: impl AsRef<[u8]>) -> Result<bool> {
        self.rows.contains_key(key)
    }

    fn ttl(&self, key: impl AsRef<[u8]>) -> Result<Option<Duration>> {
        self.rows.ttl(key)
    }

    fn range(&self, range: impl ByteRange) -> DbIterator {
        self.rows.range(range)
    }
}

impl<S: fmt::Debug, H> fmt::Debug for Indexed<S, H> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Indexed").field(&self.rows).finish()
    }
}

impl MapRows for Indexed<Keyspace> {
    type Within<'a, S> = Indexed<Scoped<'a, S>, Keyspace>;

    fn within<S>(&self, scope: S) -> Self::Within<'_, S> {
        Indexed { rows: self.rows.within(scope), set: Arc::clone(&self.set) }
    }
}

/// # Direct writes to an indexed map
/// Each write is a [transaction](crate::DB::try_transact). It fails with [`Duplicate`](crate::ErrorKind::Duplicate)
/// if another row has one of its unique keys.
impl<K: Key, V, C: Codec<V>> IndexedMap<K, V, C> {
    /// Sets `key` to `value`, and removes any time to live.
    pub fn put(&self, key: &(impl EncodeKey<K> + ?Sized), value: &(impl EncodeValue<V, C> + ?Sized)) -> Result<()> {
        self.writer().put(&KeyWriter::of(key), &self.context.encode(value)?, Lifetime::Forever)
    }

    /// Sets `key` to `value` until `ttl` has passed. Its index entries expire at the same time.
    pub fn put_with_ttl(
        &self,
        key: &(impl EncodeKey<K> + ?Sized),
        value: &(impl EncodeValue<V, C> + ?Sized),
        ttl: Duration,
    ) -> Result<()> {
        self.writer().put(&KeyWriter::of(key), &self.context.encode(value)?, Lifetime::For(ttl))
    }

    /// Sets `key` to `value` unless it has a value. Returns true if it was set.
    pub fn put_if_absent(
        &self,
        key: &(impl EncodeKey<K> + ?Sized),
        value: &(impl EncodeValue<V, C> + ?Sized),
    ) -> Result<bool> {
        self.writer().put_if_absent(&KeyWriter::of(key), &self.context.encode(value)?)
    }

    /// Replaces the value of `key` with the result of `update`, keeps its expiry, and returns the new value. `None`
    /// stands for a missing row. `update` runs again after a conflict.
    pub fn update(
        &self,
        key: &(impl EncodeKey<K> + ?Sized),
        mut update: impl FnMut(Option<V>) -> Option<V>,
    ) -> Result<Option<V>> {
        self.writer().update::<K, V, C>(&KeyWriter::of(key), &mut update)
    }

    /// Removes `key`, if it exists.
    pub fn delete(&self, key: &(impl EncodeKey<K> + ?Sized)) -> Result<()> {
        self.writer().delete(&KeyWriter::of(key))
    }

    /// Removes every key in `range`. The transaction holds a delete for each of their index entries, and fails if that
    /// exceeds its [size limit](crate::TransactionOptions::bytes_max).
    pub fn delete_range(&self, range: impl KeyRange<K>) -> Result<()> {
        self.writer().delete_range(&row_bounds(range.encode_bounds()))
    }

    /// Removes every key that starts with `prefix`; see [`delete_range`](Self::delete_range).
    pub fn delete_prefix(&self, prefix: &(impl KeyPrefix<K> + ?Sized)) -> Result<()> {
        self.writer().delete_range(&row_bounds(prefix_range(prefix)))
    }

    /// Removes every row. The cost does not depend on their number.
    pub fn clear(&self) -> Result<()> {
        self.delete_range(..)
    }

    /// Estimates the number of rows without a scan; see [`Keyspace::approximate_len`].
    pub fn approximate_len(&self) -> Result<u64> {
        self.raw.rows.approximate_len()
    }

    /// Compares every index with the rows, at one point in time and without blocking writes. They can differ if the
    /// function depends on more than the row, or if that of an [unverified](super::Index::unverified) index has changed.
    pub fn check_indexes(&self) -> Result<IndexReport> {
        self.raw.set.check()
    }

    fn writer(&self) -> RowWriter<'_> {
        RowWriter { context: &self.context, transaction: None, rows: &self.raw.rows, indexes: Some(&self.raw.set) }
    }
}

/// # An indexed map in a transaction
/// Uniqueness is checked at each write. One that fails leaves the transaction's other writes as they were.
impl<K: Key, V, C: Codec<V>> ScopedMap<'_, K, V, C, &mut Transaction> {
    /// Returns the value of `key`, which a pessimistic transaction locks; see [`Transaction::get_for_update`].
    pub fn get_for_update(&mut self, key: &(impl EncodeKey<K> + ?Sized)) -> Result<Option<V>> {
        let key = KeyWriter::of(key);
        let value = self.raw.rows.scope.get_for_update_in(self.raw.rows.keyspace, &key)?;
        self.decode(&key, value)
    }

    /// Sets `key` to `value`, and removes any time to live.
    pub fn put(&mut self, key: &(impl EncodeKey<K> + ?Sized), value: &(impl EncodeValue<V, C> + ?Sized)) -> Result<()> {
        let value = self.context.encode(value)?;
        self.writer().put(&KeyWriter::of(key), &value, Lifetime::Forever)
    }

    /// Sets `key` to `value` until `ttl` after the commit.
    pub fn put_with_ttl(
        &mut self,
        key: &(impl EncodeKey<K> + ?Sized),
        value: &(impl EncodeValue<V, C> + ?Sized),
        ttl: Duration,
    ) -> Result<()> {
        let value = self.context.encode(value)?;
        self.writer().put(&KeyWriter::of(key), &value, Lifetime::For(ttl))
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
    /// stands for a missing row.
    pub fn update(
        &mut self,
        key: &(impl EncodeKey<K> + ?Sized),
        mut update: impl FnMut(Option<V>) -> Option<V>,
    ) -> Result<Option<V>> {
        self.writer().update::<K, V, C>(&KeyWriter::of(key), &mut update)
    }

    /// Removes `key`, if it exists.
    pub fn delete(&mut self, key: &(impl EncodeKey<K> + ?Sized)) -> Result<()> {
        self.writer().delete(&KeyWriter::of(key))
    }

    /// Removes every key in `range`. Unless that is the whole map, the transaction conflicts with any write that
    /// changes an index entry of such a key.
    pub fn delete_range(&mut self, range: impl KeyRange<K>) -> Result<()> {
        self.writer().delete_range(&row_bounds(range.encode_bounds()))
    }

    /// Removes every key that starts with `prefix`; see [`delete_range`](Self::delete_range).
    pub fn delete_prefix(&mut self, prefix: &(impl KeyPrefix<K> + ?Sized)) -> Result<()> {
        self.writer().delete_range(&row_bounds(prefix_range(prefix)))
    }

    fn writer(&mut self) -> RowWriter<'_> {
        let Indexed { rows, set } = &mut self.raw;
        RowWriter { context: &self.context, transaction: Some(rows.scope), rows: rows.keyspace, indexes: Some(set) }
    }
}
