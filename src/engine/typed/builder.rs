//! [`MapBuilder`]: declares the migration steps and indexes with which a map is opened.

use super::catalog::MapTypes;
use super::index::{IndexFunction, IndexSchema, IndexSet, TypedIndex};
use super::open::MapRequest;
use super::upgrade::{RowMerge, RustType, Step, StepKind};
use super::view::Types;
use super::{Codec, CodecError, Index, Indexed, IndexedMap, Key, Map, MapDef, MapView, StepOutput};
use crate::base::Result;
use crate::lsm::{DB, ReadOnly};
use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

/// Collects migration steps and indexes, and then opens the map in the database `D`.
///
/// Start with [`DB::migrate`]. End with `open`, or pass several builders to [`DB::upgrade`] so that their maps
/// change together. `docs/library/schemas.md` has complete examples.
///
/// A migration or an index build needs the map to itself, so it must have no live handle, iterator or watch. Other maps
/// stay available, and untyped writes to this one fail meanwhile. Snapshots, transactions and batches from before a
/// migration fail when they use the map, as do read-only handles after a [`refresh`](ReadOnly::refresh).
#[must_use = "call `open`, or pass it to `upgrade`"]
pub struct MapBuilder<'a, D, K, V, C, const INDEXED: bool> {
    db: D,
    request: MapRequest<'a>,
    indexes: Vec<TypedIndex<K, V>>,
    types: Types<K, V, C>,
}

impl DB {
    /// Prepares to open a map that has [indexes](Index), or may be stored at another [version](MapDef::version).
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
}

impl ReadOnly {
    /// Prepares to read a map through some or all of its indexes, which you declare with [`with`](MapBuilder::with).
    pub fn migrate<'a, K: Key, V: 'static, C: Codec<V>>(
        &self,
        definition: MapDef<'_, K, V, C>,
    ) -> MapBuilder<'a, &Self, K, V, C, false> {
        MapBuilder::new(self, definition)
    }
}

impl<'a, D, K: Key, V: 'static, C: Codec<V>, const INDEXED: bool> MapBuilder<'a, D, K, V, C, INDEXED> {
    pub(crate) fn new(db: D, definition: MapDef<'_, K, V, C>) -> Self {
        let request = MapRequest { value_type: Some(RustType::of::<V>()), ..MapRequest::new(MapTypes::of(definition)) };
        MapBuilder { db, request, indexes: Vec::new(), types: PhantomData }
    }

    /// Adds the step that converts a value of `version` to the next version toward the declared one.
    ///
    /// It runs for each row, in key order. An upgrade that fails or is interrupted starts over. Both versions have the
    /// declared name, codec and removed fields, so a step that precedes a change of those must be a [`convert`](Self::convert).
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
        self.request.steps.push(Step::of_values::<K, Old, New, C>(&self.request.types, version, step));
        self
    }

    /// Adds the step from the definition `from` to `to`, which may differ in version, key type, value type, codec and
    /// name. `to` is the declared definition, or one that another step starts from.
    ///
    /// The step gets each old row, and [writes](StepOutput::put) any number of new ones, in any order. It can also
    /// [read](StepOutput::old) other maps.
    ///
    /// ```
    /// # use aidb_engine as aidb;
    /// # use aidb::MapDef;
    /// # let db = aidb::DB::builder_in_memory().open()?;
    /// const TAGS_V1: MapDef<u64, String> = MapDef::new("tags").version(1);
    /// const TAGS: MapDef<(String, u64), ()> = MapDef::new("tags").version(2);
    /// db.map(TAGS_V1)?.put(&7, "red,sale")?;
    ///
    /// let builder = db.migrate(TAGS).convert(TAGS_V1, TAGS, |id, tags, rows| {
    ///     for tag in tags.split(',') {
    ///         rows.put(&(tag, id), &())?;
    ///     }
    ///     Ok(())
    /// });
    /// assert!(builder.open()?.contains_key(&("sale", 7))?);
    /// # Ok::<(), aidb::Error>(())
    /// ```
    ///
    /// If `from` has another name, the step *copies*: it never changes that map, and runs only once. That fills a new
    /// map from one that stays as it is, or splits a map that gets a new version in the same [upgrade](DB::upgrade).
    /// To rename a map, use [`move_from`](Self::move_from).
    pub fn convert<OldK: Key, OldV: 'static, OldC: Codec<OldV>, NewK: Key, NewV: 'static, NewC: Codec<NewV>>(
        mut self,
        from: MapDef<'_, OldK, OldV, OldC>,
        to: MapDef<'_, NewK, NewV, NewC>,
        step: impl Fn(OldK, OldV, &mut StepOutput<'_, NewK, NewV, NewC>) -> Result<(), CodecError> + Send + 'a,
    ) -> Self {
        self.request.steps.push(Step::of_rows(StepKind::Convert, from, to, step));
        self
    }

    /// Like [`convert`](Self::convert) from another map, but **empties that map**. Moves from several maps merge them.
    ///
    /// The old name is marked as moved, so that a previous release gets an error. Its indexes have to be declared on
    /// this builder, or removed with [`without`](Self::without). `to` must be empty, unless its own rows are converted
    /// from an earlier version.
    ///
    /// ```
    /// # use aidb_engine as aidb;
    /// # use aidb::MapDef;
    /// # let db = aidb::DB::builder_in_memory().open()?;
    /// const USERS: MapDef<u64, String> = MapDef::new("users");
    /// const ACCOUNTS: MapDef<u64, String> = MapDef::new("accounts");
    /// db.map(USERS)?.put(&7, "Ada")?;
    ///
    /// let renamed = db.migrate(ACCOUNTS).move_from(USERS, ACCOUNTS, |id, name, rows| Ok(rows.put(&id, &name)?));
    /// assert!(renamed.open()?.contains_key(&7)? && db.map(USERS).is_err());
    /// # Ok::<(), aidb::Error>(())
    /// ```
    pub fn move_from<OldK: Key, OldV: 'static, OldC: Codec<OldV>, NewK: Key, NewV: 'static, NewC: Codec<NewV>>(
        mut self,
        from: MapDef<'_, OldK, OldV, OldC>,
        to: MapDef<'_, NewK, NewV, NewC>,
        step: impl Fn(OldK, OldV, &mut StepOutput<'_, NewK, NewV, NewC>) -> Result<(), CodecError> + Send + 'a,
    ) -> Self {
        self.request.steps.push(Step::of_rows(StepKind::Move, from, to, step));
        self
    }

    /// Combines the rows to which the steps that end at the definition `to` give the same key, instead of failing with
    /// [`Duplicate`](crate::ErrorKind::Duplicate).
    ///
    /// `merge` gets the value so far and the next one. They come in the order of the names of their old maps, and then
    /// of their old keys. The result expires when the last of its rows would have.
    ///
    /// ```
    /// # use aidb_engine as aidb;
    /// # use aidb::MapDef;
    /// # let db = aidb::DB::builder_in_memory().open()?;
    /// const VISITS_V1: MapDef<String, u64> = MapDef::new("visits");
    /// const VISITS: MapDef<String, u64> = MapDef::new("visits").version(2);
    /// db.map(VISITS_V1)?.ingest([("Home", 2), ("home", 3)])?;
    ///
    /// let visits = db
    ///     .migrate(VISITS)
    ///     .convert(VISITS_V1, VISITS, |page, count, rows| Ok(rows.put(&page.to_lowercase(), &count)?))
    ///     .merge_duplicates(VISITS, |sum, count| sum + count);
    /// assert_eq!(visits.open()?.get("home")?, Some(5));
    /// # Ok::<(), aidb::Error>(())
    /// ```
    pub fn merge_duplicates<NewK: Key, NewV: 'static, NewC: Codec<NewV>>(
        mut self,
        to: MapDef<'_, NewK, NewV, NewC>,
        merge: impl Fn(NewV, NewV) -> NewV + Send + 'a,
    ) -> Self {
        self.request.merges.push(RowMerge::new(to, merge));
        self
    }

    /// Declares an index, which is built if it is missing or has changed.
    pub fn with<I: Key>(self, index: Index<V, I>) -> MapBuilder<'a, D, K, V, C, true> {
        self.with_typed((index.spec(), IndexFunction::OfValue(index.erase_key())))
    }

    /// Like [`with`](Self::with), for an index whose function sees the row's key too. Read it with `by_keyed`.
    ///
    /// ```
    /// # use aidb_engine as aidb;
    /// # use aidb::{Index, MapDef};
    /// # let db = aidb::DB::builder_in_memory().open()?;
    /// // Each name is unique within its tenant, which is the first field of the key.
    /// const USERS: MapDef<(u32, u64), String> = MapDef::new("users");
    /// const BY_NAME: Index<((u32, u64), String), (u32, String)> =
    ///     Index::unique("name", |((tenant, _), name)| Some((*tenant, name.clone())));
    ///
    /// let users = db.migrate(USERS).with_keyed(BY_NAME).open()?;
    /// users.put(&(1, 10), "Ada")?;
    /// users.put(&(2, 11), "Ada")?;
    /// assert_eq!(users.by_keyed(BY_NAME).get(&(2, "Ada"))?, Some(((2, 11), "Ada".into())));
    /// # Ok::<(), aidb::Error>(())
    /// ```
    pub fn with_keyed<I: Key>(self, index: Index<(K, V), I>) -> MapBuilder<'a, D, K, V, C, true> {
        self.with_typed((index.spec(), IndexFunction::OfRow(index.erase_key())))
    }

    fn with_typed(mut self, index: TypedIndex<K, V>) -> MapBuilder<'a, D, K, V, C, true> {
        self.indexes.push(index);
        MapBuilder { db: self.db, request: self.request, indexes: self.indexes, types: PhantomData }
    }

    /// Removes the index `name` if it exists. If it is also [declared](Self::with), it is rebuilt.
    pub fn without(mut self, name: &str) -> Self {
        self.request.removed_indexes.push(name.into());
        self
    }

    /// Forgets which `Postcard` schema the stored values are recorded to have, and trusts the declared type instead,
    /// provided that it decodes them all.
    ///
    /// Use it once if the record is wrong. For as long as the call stays in your code, nothing detects a changed type.
    pub fn reset_shape(mut self) -> Self {
        self.request.resets_shape = true;
        self
    }

    pub(crate) fn into_request(mut self) -> (D, MapRequest<'a>) {
        if INDEXED {
            self.request.indexes = Some(Arc::new(IndexSchema::new::<K, V, C>(&self.request.types, self.indexes)));
        }
        (self.db, self.request)
    }
}

impl<K: Key, V: 'static, C: Codec<V>> MapBuilder<'_, &DB, K, V, C, false> {
    /// Opens the map, after migrating it if its stored version differs. Entries keep their expiry.
    ///
    /// This is an [upgrade](DB::upgrade) of one map. The declared version can also be lower than the stored one,
    /// which rolls a migration back. Migrating an indexed map rebuilds its indexes.
    ///
    /// # Errors
    /// [`VersionMismatch`](crate::ErrorKind::VersionMismatch) if no step starts at the stored version.
    /// [`InvalidArgument`](crate::ErrorKind::InvalidArgument) if a step fails, or the map has a live
    /// handle. [`Decode`](crate::ErrorKind::Decode) if a value does not fit its step, and
    /// [`Panicked`](crate::ErrorKind::Panicked) if a step panics. [`Duplicate`](crate::ErrorKind::Duplicate) if two rows
    /// get the same key. [`Error::key`](crate::Error::key) names the old entry. Otherwise as [`DB::map`], or
    /// [`NoSpace`](crate::ErrorKind::NoSpace). A failure never leaves the map partly migrated.
    ///
    /// # Durability
    /// Same as [`DB::upgrade`].
    pub fn open(self) -> Result<Map<K, V, C>> {
        Ok(self.request.open(self.db)?.typed())
    }
}

impl<K: Key, V: 'static, C: Codec<V>> MapBuilder<'_, &DB, K, V, C, true> {
    /// Opens the map, after migrating it and building its indexes as necessary.
    ///
    /// # Errors
    /// Those of a migration. [`Duplicate`](crate::ErrorKind::Duplicate) if rows share a key of a new unique index, in
    /// which case the old indexes stay. [`InvalidArgument`](crate::ErrorKind::InvalidArgument) if the map has an index
    /// that is neither declared nor removed, or a compaction filter.
    ///
    /// # Durability
    /// Same as [`DB::upgrade`].
    pub fn open(self) -> Result<IndexedMap<K, V, C>> {
        let (db, request) = self.into_request();
        Ok(request.open(db)?.indexed())
    }
}

impl<K: Key, V: 'static, C: Codec<V>> MapBuilder<'_, &ReadOnly, K, V, C, true> {
    /// Opens the map for reading. Nothing is migrated, built or removed.
    ///
    /// # Errors
    /// Those of [`ReadOnly::map`], and [`NotFound`](crate::ErrorKind::NotFound) if an index is not built as declared,
    /// which includes one that another function has built.
    pub fn open(self) -> Result<MapView<K, V, C, Indexed<ReadOnly>>> {
        let (db, request) = self.into_request();
        IndexSet::open_read_only(db, request).map(|(context, indexed)| MapView::new(context, indexed))
    }
}

impl<D, K, V, C, const INDEXED: bool> fmt::Debug for MapBuilder<'_, D, K, V, C, INDEXED> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MapBuilder").field("name", &self.request.types.name).finish_non_exhaustive()
    }
}
