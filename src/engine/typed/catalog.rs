//! Checks a program's types against the catalog, so that a map cannot be opened with types that would misread it.
//!
//! The catalog is an internal keyspace of [records](super::record). Backups, encryption and recovery therefore cover
//! it, and earlier releases see an ordinary keyspace. Types arrive here as plain data, so that this code is compiled
//! once and not for every map.

use super::codec::show_key;
use super::layout::ValueLayout;
use super::map::MapSettings;
use super::record::{self, MapPhase, MapRecord};
use super::shape::{DeclaredShape, Shape};
use super::survey::visit_readable;
use super::{Codec, Key, KeyWriter, MapContext, MapDef, decode_entry};
use crate::base::panics::catch_panic;
use crate::base::{Error, ErrorKind, Result};
use crate::lsm::{CATALOG_KEYSPACE, ReadOnly, Readable};
use std::sync::Arc;

const SHAPE_REMEDY: &str = "restore the original type and `migrate` from it to a new version, or use `reset_shape` if \
                            the record is wrong";

/// A [`MapDef`] without its type parameters.
pub(crate) struct MapTypes {
    pub(super) name: String,
    pub(super) settings: MapSettings,
    pub(super) keys: String,
    pub(super) codec: String,
    pub(super) layout: Option<ValueLayout>,
    pub(super) shape: DeclaredShape,
    pub(super) show_key: fn(&[u8]) -> String,
    check_entry: fn(&MapContext, &[u8], &[u8]) -> Result<()>,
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

impl MapTypes {
    pub(crate) fn of<K: Key, V, C: Codec<V>>(definition: MapDef<'_, K, V, C>) -> MapTypes {
        MapTypes {
            name: definition.name().into(),
            settings: definition.settings,
            keys: K::format_id(),
            codec: C::format_id(),
            layout: ValueLayout::of::<V, C>(),
            shape: C::shape(),
            show_key: show_key::<K>,
            check_entry: |map, key, value| decode_entry::<K, V, C>(map, key, value).map(drop),
        }
    }

    pub(super) fn version(&self) -> u32 {
        self.settings.version.unwrap_or(1)
    }

    /// Returns a context that does not count as a handle of the map.
    pub(super) fn context(&self) -> MapContext {
        MapContext { name: self.name.as_str().into(), removed_fields: self.settings.removed_fields, write_error: None }
    }

    pub(super) fn new_record(&self) -> MapRecord {
        MapRecord::new(&self.keys, &self.codec, self.version())
    }

    /// Finds the mistakes in the definition itself.
    pub(super) fn validate(&self) -> Result<()> {
        let name = &self.name;
        check_map_name(name)?;
        let problem = match (self.settings.version, &self.shape) {
            (Some(0), _) => "has version 0, but versions start at 1",
            (None, DeclaredShape::Unchecked) => {
                "uses `Unchecked<Postcard>`, so only a version can identify its type; add `.version(1)`, and raise it \
                 whenever the type changes"
            }
            _ => return Ok(()),
        };
        Err(Error::invalid_argument(format_args!("map {name:?} {problem}")))
    }

    /// Like [`MapRecord::read`], but recognizes a custom codec whose ID looks as if it had a suffix.
    pub(super) fn read_record(&self, catalog: &impl Readable, id: u32) -> Result<Option<MapRecord>> {
        let formats = record::read::<(String, String)>(catalog, &record::main_key(&self.name), id)?;
        Ok(formats.map(|(keys, values)| match values == self.codec {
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
        Err(Error::new(ErrorKind::VersionMismatch { stored, declared }, what))
    }

    /// Fails unless the map has this version and these types, apart from their [shape](super::shape).
    pub(super) fn check(&self, map: &StoredMap<'_, impl Readable>, record: &MapRecord) -> Result<NewRecords> {
        self.check_version(record.version)?;
        check_formats(&self.name, [&record.keys, &record.codec], [&self.keys, &self.codec])?;
        map.check_layout(self)
    }

    /// Returns the shape that has to replace the `recorded` one before this type writes.
    pub(super) fn check_shape(&self, recorded: &Shape) -> Result<Option<Shape>> {
        self.shape.check(recorded).map_err(|difference| {
            Error::invalid_argument(format_args!(
                "version {} of map {:?} is recorded with another value type: {difference}; {SHAPE_REMEDY}",
                self.version(),
                self.name
            ))
        })
    }

    /// Fails unless these types can read the map, which does not have to be in the catalog.
    pub(super) fn check_readable(&self, map: &StoredMap<'_, impl Readable>, version: Option<u32>) -> Result<()> {
        let Some(record) = self.read_record(map.catalog, map.id)? else {
            version.map_or(Ok(()), |stored| self.check_version(stored))?;
            return self.check_existing_data(map.rows);
        };
        record.check_ready(map.name)?;
        self.check(map, &record)?;
        self.check_shape(&map.shape(record.version)?).map(drop)
    }

    /// A keyspace that was written as bytes can become a map, provided that its first and last entry decode.
    pub(super) fn check_existing_data(&self, rows: &impl Readable) -> Result<()> {
        let name = &self.name;
        for entry in [rows.iter().next(), rows.iter().next_back()].into_iter().flatten() {
            let entry = entry?;
            (self.check_entry)(&self.context(), &entry.key, &entry.value).map_err(|error| {
                Error::invalid_argument(format_args!("keyspace {name:?} already holds data in another format: {error}"))
            })?;
        }
        Ok(())
    }

    /// Returns the shape to record for `rows` that have no exact one. Fails unless they all decode.
    pub(super) fn adopt(&self, rows: &impl Readable, shape: Shape) -> Result<Shape> {
        let context = self.context();
        let is_complete = visit_readable(rows, &mut |key, value| self.check_adopted_row(&context, key, value))?;
        Ok(if is_complete { shape } else { shape.into_approximate() })
    }

    pub(super) fn check_adopted_row(&self, context: &MapContext, key: &[u8], value: &[u8]) -> Result<()> {
        let decoded = catch_panic("a `Deserialize` implementation", || (self.check_entry)(context, key, value));
        decoded.flatten().map_err(|cause| {
            let message = format!(
                "map {:?} has no schema yet, and takes only one that decodes all its rows; open it with its original \
                 type, or with `Unchecked<Postcard>` to fix this row: {cause}",
                self.name
            );
            Error::at_key(ErrorKind::InvalidArgument, message, key, None)
        })
    }

    /// Returns the map's keyspace, whose reads fail once a refresh shows that another process has changed its types.
    pub(super) fn open_read_only(&self, db: &ReadOnly) -> Result<(Arc<MapContext>, ReadOnly)> {
        self.validate()?;
        let rows = db.keyspace(&self.name)?;
        let (name, id) = (&*self.name, rows.keyspace_id());
        let version = self.version();
        match &db.keyspace(CATALOG_KEYSPACE) {
            Ok(catalog) => {
                self.check_readable(&StoredMap { name, id, rows: &rows, catalog }, rows.recorded_version())?
            }
            Err(_) => self.check_existing_data(&rows)?,
        }

        let own_id = self.new_record().value_format_id();
        let has_version = move |value: &[u8]| {
            record::decode::<(String, String)>(value, id).is_ok_and(|formats| {
                formats.is_none_or(|(keys, values)| {
                    let record = MapRecord::parse(&keys, &values);
                    values == own_id || record.version == version && record.phase == MapPhase::Ready
                })
            })
        };
        let mut conditions = vec![(record::main_key(name).as_ref().to_vec(), Box::new(has_version) as _)];
        if let Some(own) = self.shape.schema().cloned() {
            let agrees = move |encoded: Vec<u8>| Shape::decode(&encoded).is_ok_and(|it| it.check_agrees(&own).is_ok());
            let has_shape = move |value: &[u8]| record::decode(value, id).is_ok_and(|shape| shape.is_none_or(&agrees));
            conditions.push((record::shape_key(name, version).as_ref().to_vec(), Box::new(has_shape) as _));
        }
        Ok((Arc::new(self.context()), rows.guarded(conditions)))
    }
}

pub(super) fn check_map_name(name: &str) -> Result<()> {
    crate::lsm::check_keyspace_name(name)?;
    if crate::lsm::is_internal_keyspace(name) {
        return Err(Error::invalid_argument(format_args!("the map name {name:?} is reserved; choose another")));
    }
    Ok(())
}

/// Fails unless the `stored` key and value format IDs of the map `name` are the `declared` ones.
pub(super) fn check_formats(name: &str, stored: [&str; 2], declared: [&str; 2]) -> Result<()> {
    if stored == declared {
        return Ok(());
    }
    Err(Error::invalid_argument(format_args!(
        "map {name:?} has `{}` keys and `{}` values, but was opened with `{}` keys and `{}` values; use the original \
         types, or convert the entries with `migrate`",
        stored[0], stored[1], declared[0], declared[1]
    )))
}

impl<R: Readable> StoredMap<'_, R> {
    /// Checks what the ID of the `Plain` codec leaves open.
    pub(super) fn check_layout(&self, types: &MapTypes) -> Result<NewRecords> {
        let Some(layout) = &types.layout else { return Ok(Vec::new()) };
        let key = record::layout_key(self.name);
        let is_new = layout.check(self.name, record::read(self.catalog, &key, self.id)?, self.rows)?;
        Ok(Vec::from_iter(is_new.then(|| (key, KeyWriter::of(&(self.id, layout.is_terminated))))))
    }

    pub(super) fn shape(&self, version: u32) -> Result<Shape> {
        record::read_shapes(self.catalog, self.name, self.id, version)?.decode()
    }
}
