//! [`IndexView`]: typed reads through one index.

use super::cursor::{IndexCursor, IndexSource};
use super::{Index, IndexIter, IndexSpec, Indexed};
use crate::base::Result;
use crate::lsm::db_iter::Bounds;
use crate::lsm::{DbIterator, Keyspace, ReadOnly, Scoped, Snapshot, Transaction};
use crate::typed::view::Types;
use crate::typed::{Codec, EncodeKey, Key, KeyPrefix, KeyRange, KeyWriter, MapView, Plain};
use crate::typed::{MapContext, between_prefixes, decode_entry, encode_prefix, encode_prefixes};
use std::fmt;
use std::marker::PhantomData;
use std::ops::RangeBounds;
use std::sync::Arc;

/// The rows of a map by the keys `I` of one index. Every indexed handle returns it from its `by` method.
///
/// # Errors
/// Those of the reads of [`MapView`], and [`InvalidArgument`](crate::ErrorKind::InvalidArgument) if the map was opened
/// without the index.
pub struct IndexView<'a, I, K, V, C = Plain> {
    source: &'a dyn IndexSource,
    map: &'a Arc<MapContext>,
    position: Result<usize>,
    types: Types<(I, K), V, C>,
}

macro_rules! index_sources {
    ($($source:ty),*) => {$(
        impl<K, V, C> MapView<K, V, C, $source> {
            /// Returns a view that finds rows by the keys of `index`.
            pub fn by<I: Key>(&self, index: Index<V, I>) -> IndexView<'_, I, K, V, C> {
                IndexView::new(&self.raw, &self.context, &index.spec())
            }

            /// Like [`by`](Self::by), for an index whose function [sees the key](crate::typed::MapBuilder::with_keyed).
            pub fn by_keyed<I: Key>(&self, index: Index<(K, V), I>) -> IndexView<'_, I, K, V, C> {
                IndexView::new(&self.raw, &self.context, &index.spec())
            }
        }
    )*};
}

index_sources!(
    Indexed<Keyspace>,
    Indexed<ReadOnly>,
    Indexed<Scoped<'_, &Snapshot>, Keyspace>,
    Indexed<Scoped<'_, &mut Transaction>, Keyspace>
);

impl<'a, I, K, V, C> IndexView<'a, I, K, V, C> {
    fn new(source: &'a dyn IndexSource, map: &'a Arc<MapContext>, spec: &IndexSpec) -> Self {
        IndexView { source, map, position: source.schema().position(spec), types: PhantomData }
    }
}

impl<I: Key, K: Key, V, C: Codec<V>> IndexView<'_, I, K, V, C> {
    /// Returns the row with the index key `key`. If several rows have it, returns the one with the smallest key.
    pub fn get(&self, key: &(impl EncodeKey<I> + ?Sized)) -> Result<Option<(K, V)>> {
        let row = self.source.find(self.position.clone()?, KeyWriter::of(key).as_ref())?;
        row.map(|(key, value)| decode_entry::<K, V, C>(self.map, &key, &value)).transpose()
    }

    /// Iterates over all rows with the index key `key`.
    pub fn get_all(&self, key: &(impl EncodeKey<I> + ?Sized)) -> IndexIter<I, K, V> {
        self.scan(Bounds::from_prefix(KeyWriter::of(key).as_ref()))
    }

    /// Iterates over all indexed rows.
    pub fn iter(&self) -> IndexIter<I, K, V> {
        self.scan(Bounds::default())
    }

    /// Iterates over the rows whose index keys are in `range`.
    pub fn range(&self, range: impl KeyRange<I>) -> IndexIter<I, K, V> {
        self.scan(between_prefixes(range.encode_bounds()))
    }

    /// Iterates over the rows whose index keys start with `prefix`.
    pub fn prefix(&self, prefix: &(impl KeyPrefix<I> + ?Sized)) -> IndexIter<I, K, V> {
        self.scan(Bounds::from_prefix(encode_prefix(prefix).as_ref()))
    }

    /// Iterates over the rows whose index keys start with a prefix in `range`; see [`MapView::prefix_range`].
    pub fn prefix_range<P: KeyPrefix<I>>(&self, range: impl RangeBounds<P>) -> IndexIter<I, K, V> {
        self.scan(encode_prefixes(&range))
    }

    fn scan(&self, bounds: Bounds) -> IndexIter<I, K, V> {
        IndexIter::new::<C>(Arc::clone(self.map), open_cursor(self.source, self.position.clone(), bounds))
    }
}

fn open_cursor(source: &dyn IndexSource, position: Result<usize>, bounds: Bounds) -> IndexCursor {
    position.and_then(|at| source.scan(at, bounds)).unwrap_or_else(|error| IndexCursor {
        entries: DbIterator::failed(error, Bounds::default()),
        rows: None,
        is_unique: false,
        windows: Default::default(),
    })
}

impl<I, K, V, C> fmt::Debug for IndexView<'_, I, K, V, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("IndexView").field("map", self.map).finish_non_exhaustive()
    }
}
