//! [`MapDef`] and [`Map`]: defining a map, opening it, and writing to it directly.

use super::view::Types;
use super::{Codec, EncodeKey, EncodeValue, Key, KeyPrefix, KeyRange, KeyWriter, MapView, Plain};
use super::{MapRequest, MapTypes, RowWriter, prefix_range};
use crate::base::Result;
use crate::lsm::{CommitInfo, DB, Keyspace, ReadOnly};
use std::fmt;
use std::marker::PhantomData;
use std::time::Duration;

/// The name of a map, with its key type `K`, value type `V` and value codec `C`. Usually a constant.
///
/// ```
/// # use aidb_engine as aidb;
/// const EMAILS: aidb::MapDef<String, u64> = aidb::MapDef::new("emails");
/// ```
pub struct MapDef<'a, K, V, C = Plain> {
    name: &'a str,
    pub(super) settings: MapSettings,
    types: Types<K, V, C>,
}

/// What a [`MapDef`] declares besides its name and types.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MapSettings {
    pub(super) version: Option<u32>,
    pub(super) removed_fields: &'static [&'static str],
}

impl<'a, K, V, C> MapDef<'a, K, V, C> {
    /// Defines the map that is stored in the keyspace `name`, which can be 1 to 255 bytes long.
    pub const fn new(name: &'a str) -> Self
    where
        K: Key,
        C: Codec<V>,
    {
        MapDef { name, settings: MapSettings { version: None, removed_fields: &[] }, types: PhantomData }
    }

    /// Declares the version of the value type, starting at 1, which is also the version of a map without one.
    ///
    /// A map that is stored at another version opens only through [`DB::migrate`].
    #[must_use]
    pub const fn version(self, version: u32) -> Self {
        MapDef { settings: MapSettings { version: Some(version), ..self.settings }, ..self }
    }

    /// Declares the `Json` fields that the value type no longer has, so that reads skip them instead of failing.
    ///
    /// A nested field has the path that the error shows, such as `address.zip`, in which arrays do not appear. `*` stands
    /// for any one name, such as the key of a map, and `**` for any number of names.
    ///
    /// ```
    /// # use aidb_engine as aidb;
    /// # #[cfg(feature = "serde-json")] {
    /// # #[derive(serde::Serialize, serde::Deserialize)]
    /// # struct User {}
    /// const USERS: aidb::MapDef<u64, User, aidb::Json> =
    ///     aidb::MapDef::new("users").removed_fields(&["fax", "devices.*.pager"]);
    /// # }
    /// ```
    #[must_use]
    pub const fn removed_fields(self, paths: &'static [&'static str]) -> Self {
        MapDef { settings: MapSettings { removed_fields: paths, ..self.settings }, ..self }
    }

    /// Returns the name, for [`Builder::keyspace`](crate::Builder::keyspace) or [`DB::map_version`].
    pub const fn name(&self) -> &'a str {
        self.name
    }
}

impl<K, V, C> Copy for MapDef<'_, K, V, C> {}

impl<K, V, C> Clone for MapDef<'_, K, V, C> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<K, V, C> fmt::Debug for MapDef<'_, K, V, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("MapDef").field(&self.name).finish()
    }
}

/// A durable, ordered map from `K` to `V`. It is cheap to clone, and keeps the database open.
///
/// [`MapView`] lists its reads and errors.
///
/// ```
/// # use aidb_engine as aidb;
/// use aidb::{DB, MapDef};
///
/// const SCORES: MapDef<(String, u32), u64> = MapDef::new("scores");
///
/// let db = DB::builder_in_memory().open()?;
/// let scores = db.map(SCORES)?;
/// scores.put(&("ada", 1), &70)?;
/// scores.put(&("ada", 2), &95)?;
///
/// let (_, latest) = scores.prefix(&("ada",)).next_back().unwrap()?;
/// assert_eq!(latest, 95);
/// # Ok::<(), aidb::Error>(())
/// ```
pub type Map<K, V, C = Plain> = MapView<K, V, C, Keyspace>;

impl DB {
    /// Opens a typed map, creating it if it does not exist. Keep the handle rather than calling this per request.
    ///
    /// An existing untyped keyspace becomes a map if its first and last entry decode as these types.
    ///
    /// # Errors
    /// [`VersionMismatch`](crate::ErrorKind::VersionMismatch) if the map has another version.
    /// [`InvalidArgument`](crate::ErrorKind::InvalidArgument) if it has another key encoding, codec or schema, has
    /// indexes, or has moved. Also the errors of [`keyspace`](Self::keyspace).
    pub fn map<K: Key, V, C: Codec<V>>(&self, definition: MapDef<'_, K, V, C>) -> Result<Map<K, V, C>> {
        Ok(MapRequest::new(MapTypes::of(definition)).open(self)?.typed())
    }

    /// Deletes a map with its rows and indexes, and returns true if it existed. It also frees a name that has moved.
    ///
    /// Only the name and version of `definition` have to match, so you need not keep the types.
    ///
    /// # Errors
    /// [`VersionMismatch`](crate::ErrorKind::VersionMismatch) if the map has another version, as after a later release
    /// has reused the name. [`InvalidArgument`](crate::ErrorKind::InvalidArgument) if it has a live handle, or is an
    /// untyped keyspace.
    ///
    /// # Durability
    /// Same as [`drop_keyspace`](Self::drop_keyspace).
    pub fn drop_map<K: Key, V, C: Codec<V>>(&self, definition: MapDef<'_, K, V, C>) -> Result<bool> {
        MapRequest::new(MapTypes::of(definition)).drop_map(self)
    }
}

impl ReadOnly {
    /// Opens a typed map for reading. It follows [`refresh`](Self::refresh).
    ///
    /// # Errors
    /// [`NotFound`](crate::ErrorKind::NotFound) if the map does not exist, and those of [`DB::map`] if it has
    /// another version or other types.
    pub fn map<K: Key, V, C: Codec<V>>(&self, definition: MapDef<'_, K, V, C>) -> Result<MapView<K, V, C, Self>> {
        MapTypes::of(definition).open_read_only(self).map(|(context, rows)| MapView::new(context, rows))
    }
}

/// # Direct writes and size estimates
/// Each write is atomic, and by default it is on disk when the call returns.
impl<K: Key, V, C: Codec<V>> Map<K, V, C> {
    /// Sets `key` to `value`, and removes any time to live.
    pub fn put(&self, key: &(impl EncodeKey<K> + ?Sized), value: &(impl EncodeValue<V, C> + ?Sized)) -> Result<()> {
        self.raw.put(KeyWriter::of(key), self.context.encode(value)?)
    }

    /// Sets `key` to `value` until `ttl` has passed; see [`DB::put_with_ttl`].
    pub fn put_with_ttl(
        &self,
        key: &(impl EncodeKey<K> + ?Sized),
        value: &(impl EncodeValue<V, C> + ?Sized),
        ttl: Duration,
    ) -> Result<()> {
        self.raw.put_with_ttl(KeyWriter::of(key), self.context.encode(value)?, ttl)
    }

    /// Sets `key` to `value` unless it has a value. Returns true if it was set.
    pub fn put_if_absent(
        &self,
        key: &(impl EncodeKey<K> + ?Sized),
        value: &(impl EncodeValue<V, C> + ?Sized),
    ) -> Result<bool> {
        self.writer().put_if_absent(&KeyWriter::of(key), &self.context.encode(value)?)
    }

    /// Atomically replaces the value of `key` with the result of `update`, keeps its expiry, and returns the new value.
    ///
    /// `update` receives `None` if the key has no value, and deletes it by returning `None`. An entry that it creates
    /// does not expire. It runs in a [transaction](DB::try_transact), and so runs again after a conflict.
    pub fn update(
        &self,
        key: &(impl EncodeKey<K> + ?Sized),
        mut update: impl FnMut(Option<V>) -> Option<V>,
    ) -> Result<Option<V>> {
        self.writer().update::<K, V, C>(&KeyWriter::of(key), &mut update)
    }

    /// Bulk-loads entries in strictly ascending key order, all or none; see [`DB::ingest`].
    pub fn ingest(&self, entries: impl IntoIterator<Item = (impl EncodeKey<K>, V)>) -> Result<CommitInfo> {
        let encode = |(key, value)| Ok((KeyWriter::of(&key), self.context.encode::<V, C>(&value)?));
        self.raw.try_ingest(&mut entries.into_iter().map(encode))
    }

    /// Removes `key`, if it exists.
    pub fn delete(&self, key: &(impl EncodeKey<K> + ?Sized)) -> Result<()> {
        self.raw.delete(KeyWriter::of(key))
    }

    /// Removes every key in `range`. The cost does not depend on the number of keys.
    pub fn delete_range(&self, range: impl KeyRange<K>) -> Result<()> {
        self.raw.delete_range(range.encode_bounds())
    }

    /// Removes every key that starts with `prefix`. With `String` keys, `"ada"` also matches `"adam"`.
    pub fn delete_prefix(&self, prefix: &(impl KeyPrefix<K> + ?Sized)) -> Result<()> {
        self.raw.delete_range(prefix_range(prefix))
    }

    /// Removes every entry.
    pub fn clear(&self) -> Result<()> {
        self.raw.clear()
    }

    /// Estimates the number of entries without a scan; see [`Keyspace::approximate_len`].
    pub fn approximate_len(&self) -> Result<u64> {
        self.raw.approximate_len()
    }

    /// Estimates the stored size of the entries in `range`; see [`Keyspace::approximate_bytes`].
    pub fn approximate_bytes(&self, range: impl KeyRange<K>) -> Result<u64> {
        self.raw.approximate_bytes(range.encode_bounds())
    }

    fn writer(&self) -> RowWriter<'_> {
        RowWriter { context: &self.context, transaction: None, rows: &self.raw, indexes: None }
    }
}
