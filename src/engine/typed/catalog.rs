//! The catalog, which records the key and value format of each map so that it cannot be opened with other types.
//!
//! It is itself a map, in an internal keyspace: name -> (keyspace ID, key format ID, value format ID). Backups,
//! encryption and recovery therefore cover it, and earlier releases see an ordinary keyspace. IDs are never reused, so
//! a record with another ID was left by a dropped map and is ignored. Some maps also have a [`layout`] record.

use super::layout::{self, Layouts, ValueLayout};
use super::{Codec, Key, Map, MapView, Plain};
use crate::base::{Error, ErrorKind, Result};
use crate::env::Env;
use crate::lsm::{CATALOG_KEYSPACE, Engine, ReadOnly, Readable};

type CatalogRecord = (u32, String, String);
type Catalog<S> = MapView<String, CatalogRecord, Plain, S>;

/// Checks the types of `map` against the catalog, and records them if it is new.
pub(super) fn register<K: Key, V, C: Codec<V>, E: Env>(db: &Engine<E>, map: &Map<K, V, C, E>) -> Result<()> {
    let wanted = (map.raw().id(), K::format_id(), C::format_id());
    let catalog = Catalog::new(CATALOG_KEYSPACE.into(), db.catalog()?);
    let is_known = is_recorded(&catalog, map.name(), &wanted)?;
    if !is_known {
        check_existing_data(map)?;
    }

    let (name, id) = (map.name(), map.raw().id());
    let layouts = Layouts::new(CATALOG_KEYSPACE.into(), catalog.raw().clone());
    let new_layout = match ValueLayout::of::<V, C>() {
        Some(layout) if layout.check(name, layout::recorded(&layouts, name, id)?, map.raw())? => Some(layout),
        _ if is_known => return Ok(()),
        _ => None,
    };

    // Another thread may be registering the same map.
    let registered: Result<()> = db.try_transact(|tx| {
        if !is_recorded(&tx.map(&catalog), name, &wanted)? {
            tx.map(&catalog).put(name, &wanted)?;
        }
        if let Some(layout) = &new_layout
            && layout.check(name, layout::recorded(&tx.map(&layouts), name, id)?, map.raw())?
        {
            tx.map(&layouts).put(&layout::key(name), &(id, layout.is_terminated))?;
        }
        Ok(())
    });
    match registered {
        Ok(()) => catalog.raw().start_flush(),
        // An existing map must open even on a full disk. The next open records its layout.
        Err(error) if is_known && *error.kind() != ErrorKind::InvalidArgument => {}
        Err(error) => return Err(error),
    }
    Ok(())
}

/// Checks the types of `map` against the catalog.
pub(super) fn check<K: Key, V, C: Codec<V>, E: Env>(map: &MapView<K, V, C, ReadOnly<E>>) -> Result<()> {
    let (name, id) = (map.name(), map.raw().keyspace_id());
    let Ok(catalog) = map.raw().keyspace(CATALOG_KEYSPACE) else { return check_existing_data(map) };
    let catalog = Catalog::new(CATALOG_KEYSPACE.into(), catalog);
    if !is_recorded(&catalog, name, &(id, K::format_id(), C::format_id()))? {
        return check_existing_data(map);
    }

    if let Some(layout) = ValueLayout::of::<V, C>() {
        let layouts = Layouts::new(catalog.name, catalog.raw);
        layout.check(name, layout::recorded(&layouts, name, id)?, map.raw())?;
    }
    Ok(())
}

/// Returns false if the map has no record, and fails if its record differs from `wanted`.
fn is_recorded(catalog: &Catalog<impl Readable>, name: &str, wanted: &CatalogRecord) -> Result<bool> {
    let (wanted_id, wanted_keys, wanted_values) = wanted;
    match catalog.get(name)? {
        Some(record) if record == *wanted => Ok(true),
        Some((id, keys, values)) if id == *wanted_id => Err(Error::invalid_argument(format_args!(
            "map {name:?} has `{keys}` keys and `{values}` values, but was opened with `{wanted_keys}` keys and \
             `{wanted_values}` values; use the original types, or copy the entries to a map with a new name"
        ))),
        _ => Ok(false),
    }
}

/// A keyspace that was written as bytes can become a map, provided that its first and last entry decode.
fn check_existing_data<K: Key, V, C: Codec<V>>(map: &MapView<K, V, C, impl Readable>) -> Result<()> {
    match map.first().and_then(|_| map.last()) {
        Err(error) if *error.kind() == ErrorKind::Decode => Err(Error::invalid_argument(format_args!(
            "keyspace {:?} already holds data in another format: {error}",
            map.name()
        ))),
        read => read.map(drop),
    }
}
