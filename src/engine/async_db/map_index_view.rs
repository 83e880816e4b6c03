//! [`AsyncIndexView`]: async reads through an index, now or at a snapshot.

use super::chunk::OpenIndex;
use super::{AsyncMapView, IndexScan, Scan};
use crate::base::Result;
use crate::blocking::Deferred;
use crate::lsm::Keyspace;
use crate::lsm::db_iter::Bounds;
use crate::typed::{Codec, EncodeKey, Index, IndexSet, IndexSpec, Key, KeyPrefix, KeyRange, KeyWriter, Plain};
use crate::typed::{between_prefixes, decode_entry, encode_prefix, encode_prefixes};
use std::fmt;
use std::marker::PhantomData;
use std::ops::{Deref, RangeBounds};
use std::sync::Arc;

pub(super) type SharedIndexes = Arc<Deferred<Arc<IndexSet<Keyspace>>>>;

/// The reads of an [`AsyncIndexedMap`](super::AsyncIndexedMap), now or at a [snapshot](super::AsyncSnapshot::map).
/// It dereferences to the reads by row key.
pub struct AsyncIndexedView<K, V, C = Plain> {
    pub(super) indexes: SharedIndexes,
    pub(super) rows: AsyncMapView<K, V, C>,
}

/// The rows of a map by the keys `I` of one index.
///
/// Each call fails like the blocking one on [`IndexView`](crate::typed::IndexView). Cancelling it has no effect.
pub struct AsyncIndexView<'a, I, K, V, C = Plain> {
    map: &'a AsyncIndexedView<K, V, C>,
    spec: IndexSpec,
    key_type: PhantomData<fn(&V) -> I>,
}

impl<K, V, C> AsyncIndexedView<K, V, C> {
    /// Returns a view that finds rows by the keys of `index`.
    pub fn by<I: Key>(&self, index: Index<V, I>) -> AsyncIndexView<'_, I, K, V, C> {
        AsyncIndexView { map: self, spec: index.spec(), key_type: PhantomData }
    }

    /// Like [`by`](Self::by), for an index whose function [sees the key](crate::typed::MapBuilder::with_keyed).
    pub fn by_keyed<I: Key>(&self, index: Index<(K, V), I>) -> AsyncIndexView<'_, I, K, V, C> {
        AsyncIndexView { map: self, spec: index.spec(), key_type: PhantomData }
    }
}

impl<I: Key, K: Key, V, C: Codec<V>> AsyncIndexView<'_, I, K, V, C> {
    /// Returns the row with the index key `key`. If several rows have it, returns the one with the smallest key.
    pub async fn get(&self, key: &(impl EncodeKey<I> + ?Sized)) -> Result<Option<(K, V)>> {
        let (view, key) = (self.map.rows.0.raw(), KeyWriter::of(key));
        let at = self.map.indexes.schema.position(&self.spec)?;
        let cached = view.read_in_place(|| self.map.indexes.find_cached(view.source.snapshot(), at, key.as_ref()));
        let row = match cached.await {
            Some(row) => row,
            None => {
                let (indexes, source) = (Arc::clone(&self.map.indexes), view.source.clone());
                view.db.run(move |_| indexes.find_at(source.snapshot(), at, key.as_ref())).await?
            }
        };
        row.map(|(key, value)| decode_entry::<K, V, C>(&self.map.rows.0.context, &key, &value)).transpose()
    }

    /// Scans all rows with the index key `key`.
    pub fn get_all(&self, key: &(impl EncodeKey<I> + ?Sized)) -> IndexScan<I, K, V, (K, V)> {
        self.scan(Bounds::from_prefix(KeyWriter::of(key).as_ref()))
    }

    /// Scans all indexed rows.
    pub fn iter(&self) -> IndexScan<I, K, V, (K, V)> {
        self.scan(Bounds::default())
    }

    /// Scans the rows whose index keys are in `range`.
    pub fn range(&self, range: impl KeyRange<I>) -> IndexScan<I, K, V, (K, V)> {
        self.scan(between_prefixes(range.encode_bounds()))
    }

    /// Scans the rows whose index keys start with `prefix`.
    pub fn prefix(&self, prefix: &(impl KeyPrefix<I> + ?Sized)) -> IndexScan<I, K, V, (K, V)> {
        self.scan(Bounds::from_prefix(encode_prefix(prefix).as_ref()))
    }

    /// Scans the rows whose index keys start with a prefix in `range`.
    pub fn prefix_range<P: KeyPrefix<I>>(&self, range: impl RangeBounds<P>) -> IndexScan<I, K, V, (K, V)> {
        self.scan(encode_prefixes(&range))
    }

    fn scan(&self, bounds: Bounds) -> IndexScan<I, K, V, (K, V)> {
        let (view, spec) = (self.map.rows.0.raw(), self.spec);
        let (indexes, source) = (Arc::clone(&self.map.indexes), view.source.clone());
        let open: OpenIndex =
            Box::new(move |bounds| indexes.scan_at(source.snapshot(), indexes.schema.position(&spec)?, bounds));
        let scan = Scan::new(view.clone(), bounds).configure(|plan| plan.index = Some(open));
        IndexScan::new::<C>(scan.of_map(Arc::clone(&self.map.rows.0.context)), spec.is_unique)
    }
}

impl<K, V, C> Deref for AsyncIndexedView<K, V, C> {
    type Target = AsyncMapView<K, V, C>;

    fn deref(&self) -> &Self::Target {
        &self.rows
    }
}

impl<K, V, C> Clone for AsyncIndexedView<K, V, C> {
    fn clone(&self) -> Self {
        AsyncIndexedView { indexes: Arc::clone(&self.indexes), rows: self.rows.clone() }
    }
}

impl<K, V, C> fmt::Debug for AsyncIndexedView<K, V, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.rows.fmt(f)
    }
}

impl<I, K, V, C> fmt::Debug for AsyncIndexView<'_, I, K, V, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AsyncIndexView").field("map", self.map).field("index", &self.spec.name).finish()
    }
}
