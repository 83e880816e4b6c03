//! Checks a program's types against the catalog, so that a map cannot be opened with types that would misread it.
//!
//! The catalog is an internal keyspace of [records](super::record). Backups, encryption and recovery therefore cover
//! it, and earlier releases see an ordinary keyspace. Types arrive here as plain data, so that this code is compiled
//! once and not for every map.

use super::codec::show_key;
use super::format::decode_exact;
use super::layout::ValueLayout;
use super::record::{self, EncodedShapes, MapPhase, MapRecord};
use super::shape::{self, Shape};
use super::{Codec, Key, KeyWriter, MapDef, decode_entry};
use crate::base::{Error, Result};
use crate::env::Env;
use crate::lsm::{CATALOG_KEYSPACE, ReadOnly, Readable};

/// A [`MapDef`] without its type parameters.
pub(crate) struct MapTypes {
    pub(super) name: String,
    declared_version: Option<u32>,
    pub(super) keys: String,
    pub(super) values: ValueType,
    pub(super) show_key: fn(&[u8]) -> String,
    check_entry: fn(&str, &[u8], &[u8]) -> Result<()>,
}

/// A value type with its codec.
pub(super) struct ValueType {
    pub(super) codec: String,
    pub(super) layout: Option<ValueLayout>,
    pub(super) shape: Option<&'static Shape>,
    decodes: fn(&[u8]) -> bool,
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
        ValueType {
            codec: C::format_id(),
            layout: ValueLayout::of::<V, C>(),
            shape: C::value_shape(is_versioned),
            decodes: |value| C::decode(value).is_ok(),
        }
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

    /// Fails unless the map has this key type, and `codec`.
    pub(super) fn check_formats(&self, record: &MapRecord, codec: &str) -> Result<()> {
        if record.keys == self.keys && record.codec == codec {
            return Ok(());
        }
        Err(Error::invalid_argument(format_args!(
            "map {:?} has `{}` keys and `{}` values, but was opened with `{}` keys and `{codec}` values; use the \
             original types, or convert the entries with `migrate` or `copy_map`",
            self.name, record.keys, record.codec, self.keys
        )))
    }

    /// Fails unless the map has this version and these types.
    pub(super) fn check(&self, map: &StoredMap<'_, impl Readable>, record: &MapRecord) -> Result<NewRecords> {
        let (stored, wanted) = (record.version, self.version());
        if stored != wanted {
            let newer = if stored > wanted { "run the newer program, or " } else { "" };
            return Err(Error::invalid_argument(format_args!(
                "map {:?} is at version {stored}, but was opened as version {wanted}; {newer}open it with `migrate` \
                 and a step from version {stored}",
                self.name
            )));
        }
        self.check_formats(record, &self.values.codec)?;
        map.check_values(&self.values, stored, self.declared_version.is_some())
    }

    /// A keyspace that was written as bytes can become a map, provided that its first and last entry decode.
    pub(super) fn check_existing_data(&self, rows: &impl Readable) -> Result<()> {
        let name = &self.name;
        for entry in [rows.iter().next(), rows.iter().next_back()].into_iter().flatten() {
            let entry = entry?;
            (self.check_entry)(name, &entry.key, &entry.value).map_err(|error| {
                Error::invalid_argument(format_args!("keyspace {name:?} already holds data in another format: {error}"))
            })?;
        }
        Ok(())
    }

    /// Returns the map's keyspace, whose reads fail once a refresh shows that another process has migrated or moved it.
    #[inline(never)]
    pub(super) fn open_read_only<E: Env>(&self, db: &ReadOnly<E>) -> Result<ReadOnly<E>> {
        let rows = db.keyspace(&self.name)?;
        let (name, id) = (&*self.name, rows.keyspace_id());
        if let Ok(catalog) = &db.keyspace(CATALOG_KEYSPACE)
            && let Some(record) = self.read_record(catalog, id)?
        {
            record.check_ready(name)?;
            self.check(&StoredMap { name, id, rows: &rows, catalog }, &record)?;
        } else {
            self.check_existing_data(&rows)?;
        }

        let (version, own_id) = (self.version(), self.new_record().value_format_id());
        let accepts = move |value: &[u8]| {
            decode_exact::<(u32, String, String)>(value).is_some_and(|(owner, keys, values)| {
                let record = MapRecord::parse(&keys, &values);
                owner != id || values == own_id || record.version == version && record.phase == MapPhase::Ready
            })
        };
        Ok(rows.guarded(record::main_key(name).as_ref(), Box::new(accepts)))
    }
}

impl<R: Readable> StoredMap<'_, R> {
    /// Checks what the codec's ID leaves open about the values of `version`.
    pub(super) fn check_values(&self, values: &ValueType, version: u32, is_strict: bool) -> Result<NewRecords> {
        let mut new_records = self.check_shape(values, version, is_strict)?;
        if let Some(layout) = &values.layout {
            let key = record::layout_key(self.name);
            if layout.check(self.name, record::read(self.catalog, &key, self.id)?, self.rows)? {
                new_records.push((key, KeyWriter::of(&(self.id, layout.is_terminated))));
            }
        }
        Ok(new_records)
    }

    pub(super) fn check_shape(&self, values: &ValueType, version: u32, is_strict: bool) -> Result<NewRecords> {
        let Some(shape) = values.shape else { return Ok(Vec::new()) };
        let key = record::shapes_key(self.name, version);
        let mut recorded: EncodedShapes = record::read(self.catalog, &key, self.id)?.unwrap_or_default();
        if recorded.0.contains(&shape.encoded) {
            return Ok(Vec::new());
        }

        let check = shape::ShapeCheck { shape, is_strict, decodes: values.decodes, rows: &|| self.rows.iter() };
        match check.admit(&mut recorded.0)? {
            None if recorded.0.is_empty() => Ok(Vec::new()),
            None => Ok(vec![(key, KeyWriter::of(&(self.id, recorded)))]),
            Some(difference) => Err(Error::invalid_argument(format_args!(
                "version {version} of map {:?} is recorded with another value type: {difference}; restore the original \
                 type, and `migrate` from it to a new version, or use `reset_shape` if the record is wrong",
                self.name
            ))),
        }
    }
}
