//! [`MapBuilder`]: declares the migration steps and indexes with which a map is opened.

use super::catalog::MapTypes;
use super::index::{IndexSchema, IndexSet, TypedIndex};
use super::open::MapRequest;
use super::view::Types;
use super::{Codec, CodecError, Index, Indexed, IndexedMap, Key, Map, MapDef, MapView};
use crate::base::Result;
use crate::env::Env;
use crate::lsm::{Engine, ReadOnly};
use std::fmt;
use std::marker::PhantomData;

/// Collects migration steps and indexes, and then opens the map in the database `D`.
///
/// Start with [`Engine::migrate`] or [`Engine::indexed`]. `docs/library/schemas.md` has complete examples.
///
/// A migration or an index build needs the map to itself, so it must have no live handle, iterator or watch. Other maps
/// stay available. Snapshots, transactions and batches from before a migration fail when they use the map, as do
/// read-only handles after a [`refresh`](ReadOnly::refresh).
///
/// Versions above 1 and indexes are refused while [`compatible_with`](crate::Options::compatible_with) is 0.3.0 or
/// earlier.
#[must_use = "call `open` to open the map"]
pub struct MapBuilder<'a, D, K, V, C, const INDEXED: bool> {
    db: D,
    request: MapRequest<'a>,
    indexes: Vec<TypedIndex<V>>,
    types: Types<K, V, C>,
}

impl<E: Env> Engine<E> {
    /// Prepares to open a map that may be stored at another [version](MapDef::version).
    ///
    /// ```
    /// # use aidb_engine as aidb;
    /// # use aidb::MapDef;
    /// # let db = aidb::DB::builder_in_memory().open()?;
    /// db.map(MapDef::<String, u32>::new("prices"))?.put("tea", &3)?;
    ///
    /// const PRICES: MapDef<String, u64> = MapDef::new("prices").version(2);
    /// let prices = db.migrate(PRICES).from(1, |euros: u32| u64::from(euros) * 100).open()?;
    /// assert_eq!(prices.get("tea")?, Some(300));
    /// # Ok::<(), aidb::Error>(())
    /// ```
    pub fn migrate<'a, K: Key, V: 'static, C: Codec<V>>(
        &self,
        definition: MapDef<'_, K, V, C>,
    ) -> MapBuilder<'a, &Self, K, V, C, false> {
        MapBuilder::new(self, definition)
    }

    /// Prepares to open a map with secondary indexes; see [`Index`].
    pub fn indexed<'a, K: Key, V: 'static, C: Codec<V>>(
        &self,
        definition: MapDef<'_, K, V, C>,
    ) -> MapBuilder<'a, &Self, K, V, C, true> {
        MapBuilder::new(self, definition)
    }
}

impl<E: Env> ReadOnly<E> {
    /// Prepares to read a map through some or all of its indexes.
    pub fn indexed<'a, K: Key, V: 'static, C: Codec<V>>(
        &self,
        definition: MapDef<'_, K, V, C>,
    ) -> MapBuilder<'a, &Self, K, V, C, true> {
        MapBuilder::new(self, definition)
    }
}

impl<'a, D, K: Key, V: 'static, C: Codec<V>, const INDEXED: bool> MapBuilder<'a, D, K, V, C, INDEXED> {
    pub(crate) fn new(db: D, definition: MapDef<'_, K, V, C>) -> Self {
        MapBuilder { db, request: MapRequest::new(MapTypes::of(definition)), indexes: Vec::new(), types: PhantomData }
    }

    /// Adds the step that converts a value of `version` to the next version toward the declared one.
    ///
    /// It runs twice for each value, first in a dry run, so it should have no side effects.
    pub fn from<Old: 'static, New: 'static>(self, version: u32, step: impl Fn(Old) -> New + Send + 'a) -> Self
    where
        C: Codec<Old> + Codec<New>,
    {
        self.try_from(version, move |old| Ok(step(old)))
    }

    /// Like [`from`](Self::from), with a step that can reject a value and so prevent the migration.
    pub fn try_from<Old: 'static, New: 'static>(
        mut self,
        version: u32,
        step: impl Fn(Old) -> Result<New, CodecError> + Send + 'a,
    ) -> Self
    where
        C: Codec<Old> + Codec<New>,
    {
        self.request.steps.push::<Old, New, V, C>(version, step);
        self
    }

    /// Declares an index, which is built if it is missing or has changed.
    pub fn with<I: Key>(mut self, index: Index<V, I>) -> MapBuilder<'a, D, K, V, C, true> {
        self.indexes.push(index.erase_key());
        MapBuilder { db: self.db, request: self.request, indexes: self.indexes, types: PhantomData }
    }

    /// Removes the index `name` if it exists. If it is also [declared](Self::with), it is rebuilt.
    pub fn without(mut self, name: &str) -> Self {
        self.request.removed_indexes.push(name.into());
        self
    }

    /// Forgets which `Postcard` type the stored values are recorded to have, and trusts the declared one instead.
    ///
    /// Use it once if the record is wrong, for example because release 0.3.0 has rewritten the values as another type.
    pub fn reset_shape(mut self) -> Self {
        self.request.resets_shape = true;
        self
    }

    pub(crate) fn into_request(mut self) -> (D, MapRequest<'a>) {
        if INDEXED {
            self.request.indexes = Some(IndexSchema::new::<K, V, C>(&self.request.types, self.indexes));
        }
        (self.db, self.request)
    }
}

impl<K: Key, V: 'static, C: Codec<V>, E: Env> MapBuilder<'_, &Engine<E>, K, V, C, false> {
    /// Opens the map, after migrating it if its stored version differs. Entries keep their expiry.
    ///
    /// A dry run converts every value first, and only then are they rewritten in place. The declared version can also
    /// be lower than the stored one, which rolls a migration back. Migrating an indexed map rebuilds its indexes.
    ///
    /// # Errors
    /// [`InvalidArgument`](crate::ErrorKind::InvalidArgument) if a step is missing or fails, or the map has a live
    /// handle. [`Decode`](crate::ErrorKind::Decode) if a value does not fit its step, and
    /// [`Panicked`](crate::ErrorKind::Panicked) if a step panics. The map is then unchanged, and
    /// [`Error::key`](crate::Error::key) names the entry. Otherwise as [`Engine::map`].
    ///
    /// # Durability
    /// After a crash or a failed write, the same call resumes the migration. Nothing else opens the map until then.
    pub fn open(self) -> Result<Map<K, V, C, E>> {
        Ok(self.request.open(self.db)?.typed())
    }
}

impl<K: Key, V: 'static, C: Codec<V>, E: Env> MapBuilder<'_, &Engine<E>, K, V, C, true> {
    /// Opens the map, after migrating it and building its indexes as necessary.
    ///
    /// # Errors
    /// Those of a migration. [`Duplicate`](crate::ErrorKind::Duplicate) if rows share a key of a new unique index, in
    /// which case no index is added. [`InvalidArgument`](crate::ErrorKind::InvalidArgument) if the map has an index
    /// that is neither declared nor removed, or a compaction filter.
    ///
    /// # Durability
    /// After a crash or a failed write, the same call resumes the build.
    pub fn open(self) -> Result<IndexedMap<K, V, C, E>> {
        let (db, request) = self.into_request();
        IndexSet::open(db, request).map(|(context, indexed)| MapView::new(context, indexed))
    }
}

impl<K: Key, V: 'static, C: Codec<V>, E: Env> MapBuilder<'_, &ReadOnly<E>, K, V, C, true> {
    /// Opens the map for reading. Nothing is migrated, built or removed.
    ///
    /// # Errors
    /// Those of [`ReadOnly::map`], and [`NotFound`](crate::ErrorKind::NotFound) if an index is not built as declared.
    pub fn open(self) -> Result<MapView<K, V, C, Indexed<ReadOnly<E>>>> {
        let (db, request) = self.into_request();
        IndexSet::open_read_only(db, request).map(|(context, indexed)| MapView::new(context, indexed))
    }
}

impl<D, K, V, C, const INDEXED: bool> fmt::Debug for MapBuilder<'_, D, K, V, C, INDEXED> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MapBuilder").field("name", &self.request.types.name).finish_non_exhaustive()
    }
}
