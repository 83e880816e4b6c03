//! [`MapView`], and the reads that all blocking views share.

use std::fmt;
use std::marker::PhantomData;
use std::ops::RangeBounds;
use std::sync::Arc;
use std::time::SystemTime;

use super::Types;
use super::iter::MapIter;
use super::open::{Definition, OpenMap};
use super::rows::Rows;
use crate::replicated::storage::expiry::system_time;
use crate::replicated::{Revision, Versioned, View};
use aidb_engine::base::Result;
use aidb_engine::lsm::Value;
use aidb_engine::lsm::db_iter::bounds::Bounds;
use aidb_engine::typed::{
    Codec, EncodeKey, Key, KeyPrefix, KeyRange, KeyWriter, MapDef, encode_prefixes as prefix_bounds,
};

/// Typed access to a replicated map through `S`: the cluster, a [`View`] or a command's [`Data`](super::super::Data).
///
/// You rarely name this type. A [`Map`](super::super::Map) is the view through the cluster, and the `map` methods of the
/// others return theirs. A function that only reads can accept any of them as `&MapView<K, V, C, impl MapSource>`.
///
/// # Errors
/// Each call fails like the untyped one with the same name. In addition, a read fails with
/// [`Decode`](aidb_engine::ErrorKind::Decode) if a row does not fit the types, and a write fails with
/// [`InvalidArgument`](aidb_engine::ErrorKind::InvalidArgument) if the codec rejects the value. An encoded key and the map's
/// name can have 64,987 bytes together.
pub struct MapView<K, V, C, S> {
    pub(crate) map: Arc<OpenMap>,
    pub(crate) source: S,
    types: Types<K, V, C>,
}

/// What a [`MapView`] can block on to read. Only this crate implements it.
pub trait MapSource {
    /// Reads a store key.
    #[doc(hidden)]
    fn read(&self, key: &[u8]) -> Result<Option<Value>>;

    /// Returns a state that is at least as recent as all earlier reads.
    #[doc(hidden)]
    fn rows(&self) -> Result<Rows>;
}

impl MapSource for View {
    fn read(&self, key: &[u8]) -> Result<Option<Value>> {
        self.store.as_ref().map_err(Clone::clone)?.get(key)
    }

    fn rows(&self) -> Result<Rows> {
        self.store.clone().map(Rows::of)
    }
}

impl View {
    /// Returns a typed map as it is in this view, where it is empty if it does not exist.
    ///
    /// # Errors
    /// [`InvalidArgument`](aidb_engine::ErrorKind::InvalidArgument) if the map has other types or another version, and the
    /// errors of [`get`](Self::get).
    pub fn map<K: Key, V: 'static, C: Codec<V>>(
        &self,
        definition: MapDef<'_, K, V, C>,
    ) -> Result<MapView<K, V, C, View>> {
        Ok(MapView::new(self.open_map(&Definition::of(definition))?, self.clone()))
    }

    fn open_map(&self, definition: &Definition<'_>) -> Result<Arc<OpenMap>> {
        match self.maps.find(definition) {
            Some(map) => Ok(map),
            None => Ok(self.maps.open_committed(definition, &self.rows()?)?.0),
        }
    }
}

pub(crate) fn range_bounds<K>(range: &impl KeyRange<K>) -> Bounds {
    Bounds::from_range(&range.encode_bounds())
}

pub(crate) fn encode_prefix<K>(prefix: &(impl KeyPrefix<K> + ?Sized)) -> KeyWriter {
    let mut encoded = KeyWriter::default();
    prefix.encode_prefix(&mut encoded);
    encoded
}

pub(crate) fn bounds_of_prefix<K>(prefix: &(impl KeyPrefix<K> + ?Sized)) -> Bounds {
    Bounds::from_prefix(encode_prefix(prefix).as_ref())
}

impl<K, V, C, S> MapView<K, V, C, S> {
    pub(crate) fn new(map: Arc<OpenMap>, source: S) -> Self {
        MapView { map, source, types: PhantomData }
    }

    /// Returns the name of the map.
    pub fn name(&self) -> &str {
        self.map.name()
    }
}

/// # Reads
/// On a [`Map`](super::super::Map), each call sees every write that was acknowledged before it, at any node.
impl<K: Key, V, C: Codec<V>, S: MapSource> MapView<K, V, C, S> {
    /// Returns the value of `key`.
    pub fn get(&self, key: &(impl EncodeKey<K> + ?Sized)) -> Result<Option<V>> {
        let key = self.map.key(key)?;
        self.source.read(&key)?.map(|value| self.decode(&key, &value)).transpose()
    }

    pub(crate) fn decode(&self, key: &[u8], value: &[u8]) -> Result<V> {
        self.map.decode::<K, V, C>(key, value)
    }

    /// Returns the values of `keys` in their order, all as of one point in time.
    pub fn multi_get(&self, keys: impl IntoIterator<Item: EncodeKey<K>>) -> Result<Vec<Option<V>>> {
        let rows = self.source.rows()?;
        let get = |key: Vec<u8>| {
            let decode = |value: Value| self.map.decode::<K, V, C>(&key, &value);
            rows.get(&key)?.map(decode).transpose()
        };
        keys.into_iter().map(|key| get(self.map.key(&key)?)).collect()
    }

    /// Returns true if `key` has a value, without decoding it.
    pub fn contains_key(&self, key: &(impl EncodeKey<K> + ?Sized)) -> Result<bool> {
        Ok(self.source.read(&self.map.key(key)?)?.is_some())
    }

    /// Returns when `key` expires in [cluster time](super::super::Data::now), or `None` if it has no value or no TTL.
    pub fn expires_at(&self, key: &(impl EncodeKey<K> + ?Sized)) -> Result<Option<SystemTime>> {
        Ok(self.source.rows()?.deadline(&self.map.key(key)?)?.map(system_time))
    }

    /// Iterates over all entries in key order.
    pub fn iter(&self) -> MapIter<(K, V)> {
        self.scan(Bounds::default())
    }

    /// Iterates over the entries whose keys are in `range`.
    pub fn range(&self, range: impl KeyRange<K>) -> MapIter<(K, V)> {
        self.scan(range_bounds(&range))
    }

    /// Iterates over the entries whose keys start with `prefix`, such as `&(7,)` for `(u64, u64)` keys.
    pub fn prefix(&self, prefix: &(impl KeyPrefix<K> + ?Sized)) -> MapIter<(K, V)> {
        self.scan(bounds_of_prefix(prefix))
    }

    /// Iterates over the entries whose keys start with a prefix in `range`, such as `(3,)..=(5,)` for `(u64, u64)` keys.
    pub fn prefix_range<P: KeyPrefix<K>>(&self, range: impl RangeBounds<P>) -> MapIter<(K, V)> {
        self.scan(prefix_bounds(&range))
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

    /// Counts the entries, which reads every key.
    pub fn len(&self) -> Result<u64> {
        self.iter().keys().try_fold(0, |count, key| key.map(|_| count + 1))
    }

    /// Returns true if the map has no entries.
    pub fn is_empty(&self) -> Result<bool> {
        Ok(self.iter().keys().next().transpose()?.is_none())
    }

    fn scan(&self, bounds: Bounds) -> MapIter<(K, V)> {
        MapIter::new::<C>(&self.map, self.source.rows(), bounds)
    }
}

/// # In a snapshot or a local view
impl<K: Key, V, C: Codec<V>> MapView<K, V, C, View> {
    /// Returns the value of `key` with its revisions; see [`View::get_versioned`].
    pub fn get_versioned(&self, key: &(impl EncodeKey<K> + ?Sized)) -> Result<Option<Versioned<V>>> {
        let key = self.map.key(key)?;
        self.source.versioned(&key)?.map(|found| Ok(found.with_value(self.decode(&key, &found.value)?))).transpose()
    }

    /// Returns the view's revision, from which a watch yields exactly the later changes.
    pub fn revision(&self) -> Revision {
        self.source.revision
    }
}

impl<K, V, C, S: Clone> Clone for MapView<K, V, C, S> {
    fn clone(&self) -> Self {
        MapView::new(self.map.clone(), self.source.clone())
    }
}

impl<K, V, C, S> fmt::Debug for MapView<K, V, C, S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Map").field("name", &self.name()).finish_non_exhaustive()
    }
}
