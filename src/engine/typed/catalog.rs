//! Checks a program's types against the catalog, so that a map cannot be opened with types that would misread it.
//!
//! The catalog is an internal keyspace of [records](super::record). Backups, encryption and recovery therefore cover
//! it, and earlier releases see an ordinary keyspace. Types arrive here as plain data, so that this code is compiled
//! once and not for every map.

use super::codec::show_key;
use super::context::scan;
use super::format::decode_exact;
use super::layout::ValueLayout;
use super::record::{self, MapPhase, MapRecord};
use super::shape::{SAMPLE_ROWS, Shape, ShapeGuard, StoredShapes};
use super::{Codec, Key, KeyWriter, MapContext, MapDef, MapMismatch, decode_entry};
use crate::base::{Error, ErrorKind, Result};
use crate::env::Env;
use crate::lsm::{CATALOG_KEYSPACE, ReadOnly, Readable};
use std::sync::Arc;

/// A [`MapDef`] without its type parameters.
pub(crate) struct MapTypes {
    pub(super) name: String,
    declared_version: Option<u32>,
    pub(super) keys: String,
    pub(super) values: ValueType,
    pub(super) show_key: fn(&[u8]) -> String,
    check_entry: fn(&MapContext, &[u8], &[u8]) -> Result<()>,
}

/// A value type with its codec.
pub(super) struct ValueType {
    pub(super) codec: String,
    pub(super) layout: Option<ValueLayout>,
    pub(super) shape: Option<&'static Shape>,
}

/// Catalog entries that should be written.
pub(super) type NewRecords = Vec<(KeyWriter, KeyWriter)>;

/// A map's keyspace and the catalog that describes it.
pub(super) struct StoredMap<'a, R> {
    pub(super) name: &'a str,
    pub(super) id: u32,
    pub(super) rows: &'a R,
    pub(super) catalog: &'a R,
}

impl ValueType {
    pub(super) fn of<V, C: Codec<V>>(is_versioned: bool) -> ValueType {
        ValueType { codec: C::format_id(), layout: ValueLayout::of::<V, C>(), shape: C::value_shape(is_versioned) }
    }
}

impl MapTypes {
    pub(crate) fn of<K: Key, V, C: Codec<V>>(definition: MapDef<'_, K, V, C>) -> MapTypes {
        MapTypes {
            name: definition.name().into(),
            declared_version: definition.version,
            keys: K::format_id(),
            values: ValueType::of::<V, C>(definition.version.is_some()),
            show_key: show_key::<K>,
            check_entry: |map, key, value| decode_entry::<K, V, C>(map, key, value).map(drop),
        }
    }

    pub(super) fn version(&self) -> u32 {
        self.declared_version.unwrap_or(1)
    }

    /// Returns true if any other layout of `Postcard` values rules the type out.
    pub(super) fn is_strict(&self) -> bool {
        self.declared_version.is_some()
    }

    pub(super) fn new_record(&self) -> MapRecord {
        MapRecord::new(&self.keys, &self.values.codec, self.version())
    }

    /// Like [`MapRecord::read`], but recognizes a custom codec whose ID looks as if it had a suffix.
    pub(super) fn read_record(&self, catalog: &impl Readable, id: u32) -> Result<Option<MapRecord>> {
        let formats = record::read::<(String, String)>(catalog, &record::main_key(&self.name), id)?;
        Ok(formats.map(|(keys, values)| match values == self.values.codec {
            true => MapRecord::new(&keys, &values, 1),
            false => MapRecord::parse(&keys, &values),
        }))
    }

    pub(super) fn check_version(&self, stored: u32) -> Result<()> {
        let declared = self.version();
        if stored == declared {
            return Ok(());
        }
        let newer = if stored > declared { "run the newer program, or " } else { "" };
        let what = format!(
            "map {:?} is at version {stored}, but was opened as version {declared}; {newer}open it with `migrate` and a \
             step from version {stored}",
            self.name
        );
        Err(Error::mismatch(MapMismatch::Version { stored, declared }, what))
    }

    /// Fails unless the map has this version and these types, apart from their [shape](super::shape).
    pub(super) fn check(&self, map: &StoredMap<'_, impl Readable>, record: &MapRecord) -> Result<NewRecords> {
        self.check_version(record.version)?;
        check_formats(&self.name, [&record.keys, &record.codec], [&self.keys, &self.values.codec])?;
        map.check_layout(&self.values)
    }

    /// A keyspace that was written as bytes can become a map, provided that its first and last entry decode.
    pub(super) fn check_existing_data(&self, rows: &impl Readable) -> Result<()> {
        let name = &self.name;
        for entry in [rows.iter().next(), rows.iter().next_back()].into_iter().flatten() {
            let entry = entry?;
            (self.check_entry)(&MapContext::unguarded(name), &entry.key, &entry.value).map_err(|error| {
                let what = format!("keyspace {name:?} already holds data in another format: {error}");
                Error::mismatch(MapMismatch::Types, what)
            })?;
        }
        Ok(())
    }

    /// Returns the map's keyspace, whose reads fail once a refresh shows that another process has migrated or moved it.
    #[inline(never)]
    pub(super) fn open_read_only<E: Env>(&self, db: &ReadOnly<E>) -> Result<(Arc<MapContext>, ReadOnly<E>)> {
        let rows = db.keyspace(&self.name)?;
        let (name, id) = (&*self.name, rows.keyspace_id());
        if let Ok(catalog) = &db.keyspace(CATALOG_KEYSPACE)
            && let Some(record) = self.read_record(catalog, id)?
        {
            record.check_ready(name)?;
            self.check(&StoredMap { name, id, rows: &rows, catalog }, &record)?;
        } else {
            rows.recorded_version().map_or(Ok(()), |stored| self.check_version(stored))?;
            self.check_existing_data(&rows)?;
        }

        let (version, own_id) = (self.version(), self.new_record().value_format_id());
        let accepts = move |value: &[u8]| {
            decode_exact::<(u32, String, String)>(value).is_some_and(|(owner, keys, values)| {
                let record = MapRecord::parse(&keys, &values);
                owner != id || values == own_id || record.version == version && record.phase == MapPhase::Ready
            })
        };
        let shape = self.values.shape.map(|shape| self.guard_read_only(db, &rows, shape)).transpose()?;
        let context = Arc::new(MapContext { name: name.into(), shape, record_rows: None });
        Ok((context, rows.guarded(record::main_key(name).as_ref(), Box::new(accepts))))
    }

    fn guard_read_only<E: Env>(
        &self,
        db: &ReadOnly<E>,
        rows: &ReadOnly<E>,
        shape: &'static Shape,
    ) -> Result<Arc<ShapeGuard>> {
        let (db, name) = (db.clone(), self.name.clone());
        let (id, version) = (rows.keyspace_id(), self.version());
        let load = move || match db.keyspace(CATALOG_KEYSPACE) {
            Ok(catalog) => record::read_shapes(&catalog, &name, id, version)?.decode(),
            Err(error) if *error.kind() == ErrorKind::NotFound => StoredShapes::default().decode(),
            Err(error) => Err(error),
        };

        let recorded = load()?;
        let guard = ShapeGuard::new(&self.name, version, shape, self.is_strict()).reloading(Box::new(load));
        guard.open(recorded, &|| scan(rows.iter()), &[], SAMPLE_ROWS as usize, false)?;
        Ok(Arc::new(guard))
    }
}

/// Fails unless the `stored` key and value format IDs of the map `name` are the `declared` ones.
pub(super) fn check_formats(name: &str, stored: [&str; 2], declared: [&str; 2]) -> Result<()> {
    if stored == declared {
        return Ok(());
    }
    let what = format!(
        "map {name:?} has `{}` keys and `{}` values, but was opened with `{}` keys and `{}` values; use the original \
         types, or convert the entries with `migrate`",
        stored[0], stored[1], declared[0], declared[1]
    );
    Err(Error::mismatch(MapMismatch::Types, what))
}

impl<R: Readable> StoredMap<'_, R> {
    /// Checks what the ID of the `Plain` codec leaves open.
    pub(super) fn check_layout(&self, values: &ValueType) -> Result<NewRecords> {
        let Some(layout) = &values.layout else { return Ok(Vec::new()) };
        let key = record::layout_key(self.name);
        let is_new = layout.check(self.name, record::read(self.catalog, &key, self.id)?, self.rows)?;
        Ok(Vec::from_iter(is_new.then(|| (key, KeyWriter::of(&(self.id, layout.is_terminated))))))
    }
}
