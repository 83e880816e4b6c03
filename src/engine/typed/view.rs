//! [`MapView`], and the reads that all kinds of views share.

use super::{
    Codec, EncodeKey, Key, KeyPrefix, KeyRange, KeyWriter, MapContext, MapIter, decode_value, encode_prefixes,
    prefix_range,
};
use crate::base::Result;
use crate::lsm::{Readable, Value};
use std::fmt;
use std::marker::PhantomData;
use std::ops::RangeBounds;
use std::sync::Arc;
use std::time::Duration;

/// Names the key, value and codec types without owning one, so that handles are always `Send` and `Sync`.
pub(super) type Types<K, V, C> = PhantomData<fn() -> (K, V, C)>;

/// Typed access to a map through `S`: its keyspace, a snapshot, a transaction, a batch or a read-only database.
///
/// You rarely name this type. A [`Map`](super::Map) is the view through the keyspace, and the `map` methods of the
/// others return theirs. A function that only reads can accept any of them as `&MapView<K, V, C, impl Readable>`.
///
/// # Errors
/// Each call fails like the untyped call with the same name on [`Keyspace`](crate::Keyspace). In addition, a read
/// fails with [`Decode`](crate::ErrorKind::Decode) if an entry does not fit the types, and a write fails with
/// [`InvalidArgument`](crate::ErrorKind::InvalidArgument) if the codec rejects the value.
pub struct MapView<K, V, C, S> {
    pub(crate) context: Arc<MapContext>,
    pub(super) raw: S,
    types: Types<K, V, C>,
}

impl<K, V, C, S> MapView<K, V, C, S> {
    pub(crate) fn new(context: Arc<MapContext>, raw: S) -> Self {
        MapView { context, raw, types: PhantomData }
    }

    /// Returns the name of the map.
    pub fn name(&self) -> &str {
        self.context.name()
    }

    /// Returns the untyped keyspace, for statistics, compaction and access to the encoded bytes.
    pub fn raw(&self) -> &S {
        &self.raw
    }
}

impl<K: Key, V, C: Codec<V>, S> MapView<K, V, C, S> {
    #[inline]
    pub(crate) fn decode(&self, key: &KeyWriter, value: Option<Value>) -> Result<Option<V>> {
        value.map(|value| decode_value::<K, V, C>(&self.context, key.as_ref(), &value)).transpose()
    }

    pub(crate) fn decode_all(&self, keys: &[KeyWriter], values: Vec<Option<Value>>) -> Result<Vec<Option<V>>> {
        keys.iter().zip(values).map(|(key, value)| self.decode(key, value)).collect()
    }
}

/// # Reads
impl<K: Key, V, C: Codec<V>, S: Readable> MapView<K, V, C, S> {
    /// Returns the value of `key`.
    pub fn get(&self, key: &(impl EncodeKey<K> + ?Sized)) -> Result<Option<V>> {
        let key = KeyWriter::of(key);
        self.decode(&key, self.raw.get(&key)?)
    }

    /// Returns the values of `keys` in their order, all as of one point in time.
    pub fn multi_get(&self, keys: impl IntoIterator<Item: EncodeKey<K>>) -> Result<Vec<Option<V>>> {
        let keys: Vec<KeyWriter> = keys.into_iter().map(|key| KeyWriter::of(&key)).collect();
        self.decode_all(&keys, self.raw.get_batch(&Vec::from_iter(keys.iter().map(KeyWriter::as_ref)))?)
    }

    /// Returns true if `key` has a value, without decoding it.
    pub fn contains_key(&self, key: &(impl EncodeKey<K> + ?Sized)) -> Result<bool> {
        self.raw.contains_key(KeyWriter::of(key))
    }

    /// Returns the time until `key` expires, or `None` if it has no value or no time to live.
    pub fn ttl(&self, key: &(impl EncodeKey<K> + ?Sized)) -> Result<Option<Duration>> {
        self.raw.ttl(KeyWriter::of(key))
    }

    /// Iterates over all entries in key order.
    pub fn iter(&self) -> MapIter<(K, V)> {
        self.range(..)
    }

    /// Iterates over the entries whose keys are in `range`.
    pub fn range(&self, range: impl KeyRange<K>) -> MapIter<(K, V)> {
        MapIter::new::<C>(Arc::clone(&self.context), self.raw.range(range.encode_bounds()))
    }

    /// Iterates over the entries whose keys start with `prefix`, such as `&(7,)` for `(u64, u64)` keys.
    pub fn prefix(&self, prefix: &(impl KeyPrefix<K> + ?Sized)) -> MapIter<(K, V)> {
        MapIter::new::<C>(Arc::clone(&self.context), self.raw.range(prefix_range(prefix)))
    }

    /// Iterates over the entries whose keys start with a prefix in `range`, such as `(3,)..=(5,)` for `(u64, u64)` keys.
    pub fn prefix_range<P: KeyPrefix<K>>(&self, range: impl RangeBounds<P>) -> MapIter<(K, V)> {
        MapIter::new::<C>(Arc::clone(&self.context), self.raw.range(encode_prefixes(&range).into_range()))
    }

    /// Iterates over the entries whose keys are greater than `key`. Use it to continue after a page.
    pub fn after(&self, key: &(impl EncodeKey<K> + ?Sized)) -> MapIter<(K, V)> {
        self.iter().after(key)
    }

    /// Returns the entry with the smallest key.
    pub fn first(&self) -> Result<Option<(K, V)>> {
        self.iter().next().transpose()
    }

    /// Returns the entry with the largest key.
    pub fn last(&self) -> Result<Option<(K, V)>> {
        self.iter().next_back().transpose()
    }

    /// Counts the entries. It reads every key, so for a large map consider [`approximate_len`](Self::approximate_len).
    pub fn len(&self) -> Result<u64> {
        self.raw.iter().without_caching().count_entries()
    }

    /// Returns true if the map has no entries.
    pub fn is_empty(&self) -> Result<bool> {
        Ok(self.raw.iter().keys().next().transpose()?.is_none())
    }
}

impl<K, V, C, S: Clone> Clone for MapView<K, V, C, S> {
    fn clone(&self) -> Self {
        MapView::new(Arc::clone(&self.context), self.raw.clone())
    }
}

impl<K, V, C, S> AsRef<Self> for MapView<K, V, C, S> {
    fn as_ref(&self) -> &Self {
        self
    }
}

impl<K, V, C, S> fmt::Debug for MapView<K, V, C, S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Map").field("name", &self.context).finish_non_exhaustive()
    }
}
