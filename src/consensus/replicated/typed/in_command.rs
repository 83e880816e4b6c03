//! Typed maps inside a command.

use std::sync::Arc;
use std::time::Duration;

use super::open::{Definition, EncodedRow, OpenMap};
use super::rows::Rows;
use super::view::{MapSource, MapView, bounds_of_prefix, range_bounds};
use crate::replicated::api::command_data::Lifetime;
use crate::replicated::{Data, LeaseId};
use aidb_engine::base::Result;
use aidb_engine::lsm::Value;
use aidb_engine::lsm::db_iter::bounds::Bounds;
use aidb_engine::typed::{Codec, EncodeKey, EncodeValue, Key, KeyPrefix, KeyRange, MapDef};

impl Data<'_> {
    /// Returns a typed map that this command can read and write. The first put creates the map.
    ///
    /// # Errors
    /// [`InvalidArgument`](aidb_engine::ErrorKind::InvalidArgument) if the map has other types or another version, and the
    /// errors of [`get`](Self::get).
    pub fn map<K: Key, V: 'static, C: Codec<V>>(
        &mut self,
        definition: MapDef<'_, K, V, C>,
    ) -> Result<MapView<K, V, C, &mut Self>> {
        Ok(MapView::new(self.open_map(&Definition::of(definition))?, self))
    }

    /// Like [`map`](Self::map), but only for reading, so that views of several maps can exist at once.
    ///
    /// # Errors
    /// Same as [`map`](Self::map).
    pub fn view<K: Key, V: 'static, C: Codec<V>>(
        &self,
        definition: MapDef<'_, K, V, C>,
    ) -> Result<MapView<K, V, C, &Self>> {
        Ok(MapView::new(self.open_map(&Definition::of(definition))?, self))
    }

    fn open_map(&self, definition: &Definition<'_>) -> Result<Arc<OpenMap>> {
        if let Some(map) = self.maps.find(definition) {
            return Ok(map);
        }
        let rows = self.snapshot();
        let stored = rows.record(definition.name)?;
        self.maps.open_staged(definition, self.writes.records.get(definition.name).or(stored.as_deref()), &rows)
    }

    fn put_row(&mut self, map: &OpenMap, row: EncodedRow, lifetime: Lifetime) -> Result<()> {
        if let Some(record) = row.record {
            let stored = self.snapshot().record(map.name())?;
            self.writes.records.add(map.name(), record, stored.as_deref())?;
        }
        self.put_stored(row.key, &row.value, lifetime)
    }
}

impl MapSource for &Data<'_> {
    fn read(&self, key: &[u8]) -> Result<Option<Value>> {
        self.get_stored(key)
    }

    fn rows(&self) -> Result<Rows> {
        Ok(self.snapshot())
    }
}

impl MapSource for &mut Data<'_> {
    fn read(&self, key: &[u8]) -> Result<Option<Value>> {
        self.get_stored(key)
    }

    fn rows(&self) -> Result<Rows> {
        Ok(self.snapshot())
    }
}

/// # In a command
/// Writes are visible to the command's own reads at once, and to others when it succeeds.
impl<K: Key, V, C: Codec<V>> MapView<K, V, C, &mut Data<'_>> {
    /// Sets `key` to `value`, and removes any time to live or lease.
    pub fn put(&mut self, key: &(impl EncodeKey<K> + ?Sized), value: &(impl EncodeValue<V, C> + ?Sized)) -> Result<()> {
        self.write(self.map.key(key)?, value, Lifetime::FOREVER)
    }

    /// Sets `key` to `value` until `ttl` after [`now`](Data::now).
    pub fn put_with_ttl(
        &mut self,
        key: &(impl EncodeKey<K> + ?Sized),
        value: &(impl EncodeValue<V, C> + ?Sized),
        ttl: Duration,
    ) -> Result<()> {
        self.write(self.map.key(key)?, value, self.source.lifetime_of_ttl(ttl))
    }

    /// Sets `key` to `value` until `lease` ends; see [`Data::put_with_lease`].
    pub fn put_with_lease(
        &mut self,
        key: &(impl EncodeKey<K> + ?Sized),
        value: &(impl EncodeValue<V, C> + ?Sized),
        lease: LeaseId,
    ) -> Result<()> {
        self.write(self.map.key(key)?, value, Lifetime { lease: lease.checked()?, ..Lifetime::FOREVER })
    }

    /// Sets `key` to `value` unless it has a value. Returns true if it was set.
    pub fn put_if_absent(
        &mut self,
        key: &(impl EncodeKey<K> + ?Sized),
        value: &(impl EncodeValue<V, C> + ?Sized),
    ) -> Result<bool> {
        Ok(!self.contains_key(key)? && self.put(key, value).map(|()| true)?)
    }

    /// Replaces the value of `key` with the result of `update`, keeps its expiry or lease, and returns the new value.
    /// `None` stands for a missing entry.
    pub fn update(
        &mut self,
        key: &(impl EncodeKey<K> + ?Sized),
        update: impl FnOnce(Option<V>) -> Option<V>,
    ) -> Result<Option<V>> {
        let old = self.get(key)?;
        let key = self.map.key(key)?;
        let lifetime = if old.is_some() { self.source.lifetime_of(&key)? } else { Lifetime::FOREVER };
        let new = update(old);
        match &new {
            Some(value) => self.write(key, value, lifetime)?,
            None => self.source.delete_stored(key)?,
        }
        Ok(new)
    }

    /// Removes `key`, if it exists.
    pub fn delete(&mut self, key: &(impl EncodeKey<K> + ?Sized)) -> Result<()> {
        self.source.delete_stored(self.map.key(key)?)
    }

    /// Removes every key in `range`. The cost does not depend on the number of keys.
    pub fn delete_range(&mut self, range: impl KeyRange<K>) -> Result<()> {
        self.source.delete_span(self.map.span(range_bounds(&range)))
    }

    /// Removes every key that starts with `prefix`.
    pub fn delete_prefix(&mut self, prefix: &(impl KeyPrefix<K> + ?Sized)) -> Result<()> {
        self.source.delete_span(self.map.span(bounds_of_prefix(prefix)))
    }

    /// Removes every entry.
    pub fn clear(&mut self) -> Result<()> {
        self.source.delete_span(self.map.span(Bounds::default()))
    }

    fn write(&mut self, key: Vec<u8>, value: &(impl EncodeValue<V, C> + ?Sized), lifetime: Lifetime) -> Result<()> {
        self.source.put_row(&self.map, self.map.row(key, value)?, lifetime)
    }
}
