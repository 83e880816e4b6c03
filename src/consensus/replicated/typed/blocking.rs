//! [`Map`]: a typed map whose calls block until the cluster has answered.

use std::time::Duration;

use super::async_map::AsyncMap;
use super::open::Definition;
use super::rows::Rows;
use super::view::{MapSource, MapView, bounds_of_prefix, encode_prefix, range_bounds};
use super::watch::MapWatch;
use crate::replicated::{AsyncReplicated, LeaseId, Replicated, Revision, Txn, Versioned, View};
use aidb_engine::base::Result;
use aidb_engine::lsm::Value;
use aidb_engine::lsm::db_iter::bounds::Bounds;
use aidb_engine::typed::{Codec, EncodeKey, EncodeValue, Key, KeyPrefix, KeyRange, MapDef, Plain};

/// A replicated, ordered map from `K` to `V`; see [`Replicated::map`]. It is cheap to clone, and its calls fail once the
/// node is closed.
///
/// [`MapView`] lists its reads and errors. A scan takes a [snapshot](Replicated::snapshot) first.
pub type Map<K, V, C = Plain> = MapView<K, V, C, Blocking>;

/// The source of a [`Map`].
#[derive(Clone, Debug)]
pub struct Blocking(pub(crate) AsyncReplicated);

impl MapSource for Blocking {
    fn read(&self, key: &[u8]) -> Result<Option<Value>> {
        self.0.get_stored(key).wait()
    }

    fn rows(&self) -> Result<Rows> {
        self.0.snapshot().wait()?.rows()
    }
}

/// Has no implementations. It lets the compiler explain what to use instead of an index.
#[diagnostic::on_unimplemented(
    message = "a replicated map has no secondary indexes",
    label = "only a local `DB` can index this map",
    note = "use `Replicated::mirror` for an index in memory, or let your commands maintain a second map"
)]
pub trait ReplicatedIndexes {}

/// Has no implementations. It lets the compiler explain what to use instead of a migration.
#[diagnostic::on_unimplemented(
    message = "a replicated map has no migrations",
    label = "only a local `DB` can migrate this map",
    note = "define a map with a new name and copy the rows in a command, or migrate a backup and `bootstrap_from` it"
)]
pub trait ReplicatedMigrations {}

impl Replicated {
    /// Opens a typed map, creating it if it does not exist. Only the first call for a definition contacts the cluster.
    ///
    /// Maps are separate from each other and from untyped keys. They cannot be dropped, indexed or migrated, and every
    /// `Postcard` map follows the rules for one with a declared version.
    ///
    /// ```no_run
    /// # mod aidb { pub use {aidb_consensus::*, aidb_engine::*}; }
    /// # fn example(db: &aidb::replicated::Replicated) -> aidb::Result<()> {
    /// const STOCK: aidb::MapDef<String, u32> = aidb::MapDef::new("stock");
    ///
    /// let stock = db.map(STOCK)?;
    /// stock.put("apple", &12)?;
    /// assert_eq!(stock.update("apple", |count| Some(count? - 1))?, Some(11));
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`VersionMismatch`](aidb_engine::ErrorKind::VersionMismatch) if the map has another version, and
    /// [`InvalidArgument`](aidb_engine::ErrorKind::InvalidArgument) if it has another key encoding, codec or schema. The
    /// errors from [`snapshot`](Self::snapshot) also apply.
    pub fn map<K: Key, V: 'static, C: Codec<V>>(&self, definition: MapDef<'_, K, V, C>) -> Result<Map<K, V, C>> {
        let definition = Definition::of(definition);
        let known = self.calls.shared.maps.find(&definition);
        let map = known.map_or_else(|| self.calls.open_map(&definition).wait(), Ok)?;
        Ok(MapView::new(map, Blocking(self.calls.clone())))
    }

    #[doc(hidden)]
    pub fn indexed(&self, _definition: impl ReplicatedIndexes) {}

    #[doc(hidden)]
    pub fn migrate(&self, _definition: impl ReplicatedMigrations) {}
}

/// # Writes and watches
/// Each write is atomic, and durable on a majority when the call returns. Use a [`Txn`] or a
/// [command](crate::replicated::CommandDef) to change several rows together.
impl<K: Key, V: 'static, C: Codec<V>> Map<K, V, C> {
    /// Returns an `async` handle to the same map.
    pub fn to_async(&self) -> AsyncMap<K, V, C> {
        let calls = &self.source.0;
        let waiting_bytes_max = calls.shared.cluster.waiting_bytes_max;
        MapView::new(self.map.clone(), AsyncReplicated { waiting_bytes_max, ..calls.clone() })
    }

    /// Returns the map as of a point after every acknowledged write; see [`Replicated::snapshot`].
    pub fn snapshot(&self) -> Result<MapView<K, V, C, View>> {
        Ok(MapView::new(self.map.clone(), self.source.0.snapshot().wait()?))
    }

    /// Returns the value of `key` with its revisions and lease; see [`Replicated::get_versioned`].
    pub fn get_versioned(&self, key: &(impl EncodeKey<K> + ?Sized)) -> Result<Option<Versioned<V>>> {
        let key = self.map.key(key)?;
        let found = self.source.0.get_stored_versioned(key.clone()).wait()?;
        found.map(|found| Ok(found.with_value(self.decode(&key, &found.value)?))).transpose()
    }

    /// Sets `key` to `value`, and removes any time to live or lease.
    pub fn put(&self, key: &(impl EncodeKey<K> + ?Sized), value: &(impl EncodeValue<V, C> + ?Sized)) -> Result<()> {
        self.source.0.put_row(&self.map, self.row(key, value), None).wait()
    }

    /// Sets `key` to `value` until `ttl` has passed; see [`Replicated::put_with_ttl`].
    pub fn put_with_ttl(
        &self,
        key: &(impl EncodeKey<K> + ?Sized),
        value: &(impl EncodeValue<V, C> + ?Sized),
        ttl: Duration,
    ) -> Result<()> {
        self.source.0.put_row(&self.map, self.row(key, value), Some(ttl)).wait()
    }

    /// Sets `key` to `value` until `lease` ends, and returns the revision; see [`Replicated::put_with_lease`].
    pub fn put_with_lease(
        &self,
        key: &(impl EncodeKey<K> + ?Sized),
        value: &(impl EncodeValue<V, C> + ?Sized),
        lease: LeaseId,
    ) -> Result<Revision> {
        self.source.0.write_for_revision(Txn::new().put_in(self, key, value).with_lease(lease)).wait()
    }

    /// Sets `key` to `value` unless it has a value. Returns true if it was set.
    pub fn put_if_absent(
        &self,
        key: &(impl EncodeKey<K> + ?Sized),
        value: &(impl EncodeValue<V, C> + ?Sized),
    ) -> Result<bool> {
        let row = self.row(key, value)?;
        self.source.0.swap_row(&self.map, &row.key, None, Some(&row)).wait()
    }

    /// Atomically replaces the value of `key` with the result of `update`, keeps its expiry or lease, and returns the new
    /// value.
    ///
    /// `update` receives `None` if the key has no value, and deletes it by returning `None`. It runs on the caller's
    /// thread, and again if the value has changed meanwhile, so a [command](crate::replicated::CommandDef) is faster for
    /// a contended key. A write to this cluster from inside `update` fails.
    pub fn update(
        &self,
        key: &(impl EncodeKey<K> + ?Sized),
        mut update: impl FnMut(Option<V>) -> Option<V>,
    ) -> Result<Option<V>> {
        let key = self.map.key(key)?;
        loop {
            let old = self.source.read(&key)?;
            let value = old.as_ref().map(|old| self.decode(&key, old)).transpose()?;
            let new = self.source.0.shared.maps.run_callback(|| update(value));
            let row = new.as_ref().map(|value| self.map.row::<V, C>(key.clone(), value)).transpose()?;
            if self.source.0.swap_row(&self.map, &key, old.as_deref(), row.as_ref()).wait()? {
                return Ok(new);
            }
        }
    }

    /// Removes `key`, if it exists.
    pub fn delete(&self, key: &(impl EncodeKey<K> + ?Sized)) -> Result<()> {
        self.source.0.delete_row(self.map.key(key)).wait()
    }

    /// Removes every key in `range`. The cost does not depend on the number of keys.
    pub fn delete_range(&self, range: impl KeyRange<K>) -> Result<()> {
        self.source.0.delete_span(self.map.span(range_bounds(&range))).wait()
    }

    /// Removes every key that starts with `prefix`. With `String` keys, `"ada"` also matches `"adam"`.
    pub fn delete_prefix(&self, prefix: &(impl KeyPrefix<K> + ?Sized)) -> Result<()> {
        self.source.0.delete_span(self.map.span(bounds_of_prefix(prefix))).wait()
    }

    /// Removes every entry.
    pub fn clear(&self) -> Result<()> {
        self.source.0.delete_span(self.map.span(Bounds::default())).wait()
    }

    /// Streams the changes that follow a revision, such as that of a [`snapshot`](Self::snapshot).
    pub fn watch(&self, after: Revision) -> MapWatch<K, V> {
        MapWatch::new::<C>(&self.source.0, &self.map, &[], after)
    }

    /// Like [`watch`](Self::watch), for the keys that start with `prefix`.
    pub fn watch_prefix(&self, prefix: &(impl KeyPrefix<K> + ?Sized), after: Revision) -> MapWatch<K, V> {
        MapWatch::new::<C>(&self.source.0, &self.map, encode_prefix(prefix).as_ref(), after)
    }
}
