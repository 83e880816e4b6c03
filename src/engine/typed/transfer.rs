//! What the `aidb` CLI needs to export and import a map without knowing its Rust types.

use super::KeyWriter;
use super::record::{self, EncodedShapes, MapRecord};
pub use super::shape::StoredShapes;
use crate::base::{Error, Result};
use crate::env::StdEnv;
use crate::lsm::{
    CATALOG_KEYSPACE, DB, Keyspace, KeyspaceOptions, Lifetime, ReadOnly, WriteBatch, is_internal_keyspace,
};

const BATCH_BYTES: usize = 1 << 20;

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
        let (shape, source_shape) = (self.shapes.decode()?.graph, source.shapes.decode()?.graph);
        let difference = if own != other {
            format!(
                "`{}` keys and `{}` values, but the input has `{}` and `{}`",
                self.keys, self.values, source.keys, source.values
            )
        } else if has_other_layout || shape.conflicts_with(&source_shape) {
            "another value type than the input".into()
        } else {
            if shape.is_empty() {
                self.shapes = source.shapes.clone();
            } else if shape != source_shape {
                self.shapes = StoredShapes { graph: Some(shape.union(&source_shape).encode()), legacy: Vec::new() };
            }
            return Ok(());
        };
        Err(Error::invalid_argument(format_args!("map {name:?} has {difference}; import into a new map")))
    }

    fn record(&self) -> MapRecord {
        MapRecord::parse(&self.keys, &self.values)
    }
}

/// Writes encoded entries to a map in batches. Nothing else may use the database meanwhile.
pub struct MapImport {
    rows: Keyspace<StdEnv>,
    batch: WriteBatch,
    clock_skew: i64,
}

impl MapImport {
    /// Creates the map if necessary. Drops the keyspaces of its indexes, so that the next open rebuilds them.
    pub fn begin(db: &DB, name: &str, formats: &MapFormats) -> Result<MapImport> {
        let refuse = |problem: &str| Err(Error::invalid_argument(format_args!("{name:?} {problem}")));
        if is_internal_keyspace(name) {
            return refuse("is a reserved name; choose another");
        }
        formats.check_ready(name)?;
        let rows = db.keyspace(name, KeyspaceOptions::default())?;
        let catalog = db.catalog()?;
        let id = rows.id();
        let main = formats.record();

        let mut batch = WriteBatch::new();
        match MapRecord::read(&catalog, name, id)? {
            Some(stored) if stored == main => rows.drop_indexes()?,
            Some(_) => return refuse("changed while the input was checked; try again"),
            None if !rows.is_empty()? => return refuse("is an untyped keyspace with data; choose another name"),
            None => {
                batch.put_in(&catalog, record::main_key(name), main.encode(id));
                if let Some(is_terminated) = formats.is_terminated {
                    batch.put_in(&catalog, record::layout_key(name), KeyWriter::of(&(id, is_terminated)));
                }
            }
        }

        if !formats.shapes.legacy.is_empty() {
            let shapes = EncodedShapes(formats.shapes.legacy.clone());
            batch.put_in(&catalog, record::legacy_shapes_key(name, main.version), KeyWriter::of(&(id, shapes)));
        } else if formats.shapes.graph.is_some() {
            for (key, value) in record::shape_entries(name, id, main.version, &formats.shapes.decode()?.graph) {
                batch.put_in(&catalog, key, value);
            }
        }
        Ok(MapImport { clock_skew: db.clock_skew().unwrap_or(0), rows, batch })
    }

    /// Adds an entry. `expires_at` is by the wall clock, in microseconds since 1970.
    pub fn put(&mut self, key: &[u8], value: &[u8], expires_at: Option<u64>) -> Result<()> {
        let lifetime =
            expires_at.map_or(Lifetime::Forever, |time| Lifetime::Until(time.saturating_sub_signed(self.clock_skew)));
        self.batch.put_for(&self.rows, key, value, lifetime);
        if self.batch.bytes() >= BATCH_BYTES { self.commit() } else { Ok(()) }
    }

    /// Writes the entries that were added so far.
    pub fn commit(&mut self) -> Result<()> {
        self.rows.engine().write(std::mem::take(&mut self.batch)).map(drop)
    }
}
