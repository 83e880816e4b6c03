//! What the `aidb` CLI needs to export and import a map without knowing its Rust types.

use super::record::{self, EncodedShapes, MapRecord};
use super::shape::{Shape, StoredShapes};
use super::upgrade::MapSwitch;
use super::{Codec, Key, KeyWriter, Plain};
use crate::base::{Error, Result};
use crate::lsm::{
    CATALOG_KEYSPACE, DB, Keyspace, LoadTarget, OnDuplicate, ReadOnly, check_keyspace_name, is_internal_keyspace,
};

/// Everything in the catalog that determines how a map's entries are read.
#[derive(Clone, Debug)]
pub struct MapFormats {
    /// The key format ID.
    pub keys: String,
    /// The value format ID, with the version and indexes.
    pub values: String,
    /// Whether `Plain` strings are stored as newtypes, if that is recorded.
    pub is_terminated: Option<bool>,
    /// The recorded shape of `Postcard` values.
    pub shapes: StoredShapes,
}

impl MapFormats {
    /// Returns `None` if the keyspace is missing or untyped.
    pub fn read(db: &ReadOnly, name: &str) -> Result<Option<MapFormats>> {
        let (Ok(catalog), Ok(rows)) = (db.keyspace(CATALOG_KEYSPACE), db.keyspace(name)) else { return Ok(None) };
        let id = rows.keyspace_id();
        let Some(main) = MapRecord::read(&catalog, name, id)? else { return Ok(None) };
        let is_terminated = record::read(&catalog, &record::layout_key(name), id)?;
        let shapes = record::read_shapes(&catalog, name, id, main.version)?;
        Ok(Some(MapFormats { values: main.value_format_id(), keys: main.keys, is_terminated, shapes }))
    }

    /// Returns the codec's ID.
    pub fn codec(&self) -> String {
        self.record().codec
    }

    /// Returns true if a write has to update indexes.
    pub fn has_indexes(&self) -> bool {
        self.record().indexes.is_some()
    }

    /// Fails if the map has moved, or is partly migrated or copied.
    pub fn check_ready(&self, name: &str) -> Result<()> {
        self.record().check_ready(name)
    }

    /// Adds the shape of entries that were exported with the formats `source`, or fails if this map could misread them.
    pub fn accept(&mut self, name: &str, source: &MapFormats) -> Result<()> {
        self.check_ready(name)?;
        let [own, other] = [self, source].map(|formats| MapRecord { indexes: None, ..formats.record() });
        let has_other_layout = self.is_terminated.unwrap_or(false) != source.is_terminated.unwrap_or(false);
        let shape = combined_shape(self.shapes.decode()?, source.shapes.decode()?);
        let difference = if own != other {
            format!(
                "`{}` keys and `{}` values, but the input has `{}` and `{}`",
                self.keys, self.values, source.keys, source.values
            )
        } else if let (Ok(shape), false) = (shape, has_other_layout) {
            if let Some(shape) = shape {
                self.shapes = StoredShapes { graph: Some(shape.encode()), legacy: Vec::new() };
            }
            return Ok(());
        } else {
            "another value type than the input".into()
        };
        Err(Error::invalid_argument(format_args!(
            "map {name:?} has {difference}; import into a new database, and let the application upgrade that"
        )))
    }

    /// Returns whether a key may contain an ID from a sequence.
    fn has_integer_keys(&self) -> bool {
        let mut types = self.keys.split(|character: char| !character.is_alphanumeric());
        types.any(|name| matches!(name, "u32" | "i32" | "u64" | "i64" | "u128" | "i128"))
    }

    fn fits_sequence(&self) -> bool {
        self.keys == <()>::format_id() && self.codec() == <Plain as Codec<u64>>::format_id()
    }

    pub(super) fn record(&self) -> MapRecord {
        MapRecord::parse(&self.keys, &self.values)
    }
}

/// Returns the shape of a map after rows of the shape `source` have been added, unless it stays the same.
fn combined_shape(own: Shape, source: Shape) -> Result<Option<Shape>, String> {
    match (own.is_exact(), source.is_exact()) {
        (true, true) => {
            source.extended_by(&own).map(|both| both.or(Some(source.clone()))).or_else(|_| own.extended_by(&source))
        }
        (true, false) => source.check_agrees(&own).map(|()| None),
        // The rows have yet to be adopted, which then also checks the new ones.
        (false, true) => own.check_agrees(&source).map(|()| Some(source.into_approximate())),
        (false, false) if own.is_empty() && !source.is_empty() => Ok(Some(source)),
        (false, false) => source.check_agrees(&own).map(|()| None),
    }
}

/// Adds encoded entries to a map, all of them or none. Nothing else may use the database meanwhile.
pub struct MapImport<'a> {
    db: &'a DB,
    switch: MapSwitch<'a>,
    rows: LoadTarget,
    clock_skew: i64,
    existing: Option<Keyspace>,
    has_integer_keys: bool,
    /// Whether the import may set a sequence back, or add a row whose ID no sequence here has returned.
    outdates_sequences: bool,
}

impl<'a> MapImport<'a> {
    /// The commit creates the map if necessary. It drops the keyspaces of its indexes, so that the next open rebuilds them.
    pub fn begin(db: &'a DB, name: &str, formats: &MapFormats) -> Result<MapImport<'a>> {
        let refuse = |problem: &str| Err(Error::invalid_argument(format_args!("{name:?} {problem}")));
        check_keyspace_name(name)?;
        if is_internal_keyspace(name) {
            return refuse("is a reserved name; choose another");
        }
        formats.check_ready(name)?;
        let main = formats.record();
        let existing = db.find_keyspace(name);
        let stored = existing.as_ref().map(|rows| MapRecord::read(&db.catalog()?, name, rows.id())).transpose()?;

        let mut switch = MapSwitch::new(db);
        let rows = match (&existing, stored.flatten()) {
            (Some(rows), Some(stored)) if stored == main => {
                for index in rows.index_names().iter().filter_map(|index| rows.find_index(index)) {
                    switch.load.drop_keyspace(&index);
                }
                switch.put_main_record(name, rows.id(), &main);
                switch.load.add_to(rows, OnDuplicate::KeepLast)?
            }
            (_, Some(_)) => return refuse("changed while the input was checked; try again"),
            (Some(rows), None) if !rows.is_empty()? => {
                return refuse("is an untyped keyspace with data; choose another name");
            }
            (_, None) => {
                let rows = switch.create(name, &main, existing.as_ref(), OnDuplicate::KeepLast)?;
                switch.put_version(rows.id, main.version)?;
                let layout = formats.is_terminated.map(|is_terminated| KeyWriter::of(&(rows.id, is_terminated)));
                switch.put_records(layout.map(|layout| (record::layout_key(name), layout)));
                rows
            }
        };

        if !formats.shapes.legacy.is_empty() {
            let shapes = KeyWriter::of(&(rows.id, EncodedShapes(formats.shapes.legacy.clone())));
            switch.put_records([(record::legacy_shapes_key(name, main.version), shapes)]);
        } else if formats.shapes.graph.is_some() {
            switch.put_records(record::shape_entries(name, rows.id, main.version, &formats.shapes.decode()?));
        }
        Ok(MapImport {
            db,
            switch,
            rows,
            clock_skew: db.clock_skew().unwrap_or(0),
            existing,
            has_integer_keys: formats.has_integer_keys(),
            outdates_sequences: formats.fits_sequence(),
        })
    }

    /// Adds an entry. `expires_at` is by the wall clock, in microseconds since 1970.
    pub fn put(&mut self, key: &[u8], value: &[u8], expires_at: Option<u64>) -> Result<()> {
        if self.has_integer_keys && !self.outdates_sequences {
            let is_known = self.existing.as_ref().is_some_and(|rows| rows.contains_key(key).unwrap_or(false));
            self.outdates_sequences = !is_known;
        }

        let expiry = expires_at.map(|time| time.saturating_sub_signed(self.clock_skew));
        self.switch.load.put(self.rows, (key, value), expiry, &[])
    }

    /// Makes all entries visible at once, durably.
    pub fn commit(self) -> Result<()> {
        if self.outdates_sequences {
            self.db.record_rollback()?;
        }
        self.switch.commit().map(drop)
    }
}
