//! [`ExternalMap`]: the types of a map whose rows and catalog record another layer stores, such as a replicated one.
//!
//! The rules are those of a local map. Several processes write the [record](ExternalRecord), so a writer sends its own
//! along with each value until it has seen its [schema](super::shape) committed, and the layer
//! [merges](ExternalRecord::merge) it in the same atomic write.

use super::catalog::MapTypes;
use super::codec::show_key;
use super::format::decode_exact;
use super::map::MapSettings;
use super::record::{self, MapPhase, MapRecord};
use super::shape::Shape;
use super::transfer::MapFormats;
use super::{Codec, DeletedRange, EncodeValue, Key, KeyWriter, MapContext, MapDef};
use crate::base::{Error, ErrorKind, Result};
use crate::lsm::{DB, Entry, Keyspace, KeyspaceOptions, ReadOnly, WriteBatch, version_keyspace_name};
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};

const REMEDY: &str = "use the original types, or define a map with a new name and copy the rows to it in a command";

/// The key format ID, the codec ID, the version, the [layout](super::layout), a flag that only release 0.5.0
/// uses, and the encoded shape.
type RecordFields = (String, String, u32, Option<bool>, bool, Vec<u8>);

/// Everything that determines how the rows of an external map are read.
#[derive(Clone)]
pub struct ExternalRecord {
    main: MapRecord,
    is_terminated: Option<bool>,
    may_vary: bool,
    /// It stays encoded, because release 0.5.0 needs parts of its own shapes that a [`Shape`] lacks.
    shape: Vec<u8>,
}

impl ExternalRecord {
    /// Decodes the record of the map `name`.
    pub fn decode(name: &str, bytes: &[u8]) -> Result<ExternalRecord> {
        let decode = || {
            let (keys, codec, version, is_terminated, may_vary, shape) = decode_exact::<RecordFields>(bytes)?;
            Shape::decode(&shape).ok()?;
            Some(ExternalRecord { main: MapRecord::new(&keys, &codec, version), is_terminated, may_vary, shape })
        };
        let message = || format!("cannot decode the record of map {name:?}: it was written by a newer version");
        decode().ok_or_else(|| Error::new(ErrorKind::Decode, message()))
    }

    /// Encodes the record in the key encoding.
    pub fn encode(&self) -> Vec<u8> {
        let MapRecord { keys, codec, version, .. } = &self.main;
        let fields = (keys, codec, *version, self.is_terminated, self.may_vary, &self.shape);
        KeyWriter::of::<RecordFields>(&fields).as_ref().to_vec()
    }

    /// Returns the record after a writer has sent `new`, or fails if that writer has other types.
    pub fn merge(self, name: &str, new: &ExternalRecord) -> Result<ExternalRecord> {
        self.check(name, new)?;
        let (stored, sent) = (Shape::decode(&self.shape)?, Shape::decode(&new.shape)?);
        let extended = match (stored.is_exact(), sent.is_exact()) {
            (_, true) => stored.extended_by(&sent).map(|shape| shape.as_ref().map(Shape::encode)),
            (true, false) => sent.check_agrees(&stored).map(|()| None),
            (false, false) => stored.check_agrees(&sent).map(|()| stored.is_empty().then(|| new.shape.clone())),
        };
        let shape = extended.map_err(|difference| other_type(name, &difference))?;
        Ok(ExternalRecord { shape: shape.unwrap_or(self.shape), ..self })
    }

    fn check(&self, name: &str, declared: &ExternalRecord) -> Result<()> {
        let (stored, wanted) = (&self.main, &declared.main);
        let difference = if stored.version != wanted.version {
            let (stored, declared) = (stored.version, wanted.version);
            let message =
                format!("map {name:?} is at version {stored}, but was opened as version {declared}; {REMEDY}");
            return Err(Error::new(ErrorKind::VersionMismatch { stored, declared }, message));
        } else if stored != wanted {
            let formats = |record: &MapRecord| format!("`{}` keys and `{}` values", record.keys, record.codec);
            format!("has {}, but was opened with {}", formats(stored), formats(wanted))
        } else if self.is_terminated.unwrap_or(false) != declared.is_terminated.unwrap_or(false) {
            "cannot hold both plain strings and a newtype around them".into()
        } else {
            return Ok(());
        };
        Err(Error::invalid_argument(format_args!("map {name:?} {difference}; {REMEDY}")))
    }

    /// Returns the record for a copy of the local map `name`, or `None` if that only marks a name that has moved.
    pub fn of_local(db: &ReadOnly, name: &str) -> Result<Option<ExternalRecord>> {
        let Some(formats) = MapFormats::read(db, name)? else {
            return Err(Error::invalid_argument(format_args!(
                "{} has the untyped keyspace {name:?}, but a replicated map does not support keyspaces: open it once \
                 with `DB::map`, for example with `Vec<u8>` values, or drop it",
                db.path().display()
            )));
        };
        let main = formats.record();
        if matches!(main.phase, MapPhase::MovedTo(_)) {
            return Ok(None);
        }
        main.check_ready(name)?;
        if let Some([index, ..]) = main.indexes.as_deref() {
            let what = format!(
                "map {name:?} has the index {index:?}, but a replicated map has no indexes: remove it with \
                 `db.migrate(..).without({index:?}).open()`, and use a mirror or a second map that your commands maintain"
            );
            return Err(Error::invalid_argument(what));
        }

        let shape = formats.shapes.decode()?.encode();
        let main = MapRecord { indexes: None, ..main };
        Ok(Some(ExternalRecord { main, is_terminated: formats.is_terminated, may_vary: false, shape }))
    }

    /// Creates an empty local map with this record in a database that nothing else uses.
    pub fn create_local(&self, db: &DB, name: &str) -> Result<Keyspace> {
        let rows = db.keyspace(name, KeyspaceOptions::default())?;
        let (id, version) = (rows.id(), self.main.version);
        if version > 1 {
            db.internal_keyspace(&version_keyspace_name(id, version))?;
        }

        let mut records = vec![(record::main_key(name), self.main.encode(id))];
        let layout = |is_terminated| (record::layout_key(name), KeyWriter::of(&(id, is_terminated)));
        records.extend(self.is_terminated.map(layout));
        let shape = Shape::decode(&self.shape)?;
        if !shape.is_empty() {
            records.extend(record::shape_entries(name, id, version, &shape));
        }

        let catalog = db.catalog()?;
        let mut batch = WriteBatch::new();
        for (key, value) in records {
            batch.put_in(&catalog, key, value);
        }
        db.write(batch).map(|_| rows)
    }
}

fn other_type(map: &str, difference: &str) -> Error {
    Error::invalid_argument(format_args!("map {map:?} is recorded with another value type: {difference}; {REMEDY}"))
}

/// Encodes and decodes the rows of an external map. Callers pass the types of its definition to each method.
pub struct ExternalMap {
    types: MapTypes,
    context: MapContext,
    declared: ExternalRecord,
    /// False until a committed record is known to cover the declared schema.
    is_recorded: AtomicBool,
}

impl ExternalMap {
    /// Fails if the definition with this name and these settings is invalid.
    pub fn new<K: Key, V, C: Codec<V>>(name: &str, settings: MapSettings) -> Result<ExternalMap> {
        let mut definition = MapDef::<K, V, C>::new(name);
        definition.settings = settings;
        ExternalMap::of_types(MapTypes::of(definition))
    }

    fn of_types(types: MapTypes) -> Result<ExternalMap> {
        types.validate()?;
        let declared = ExternalRecord {
            main: types.new_record(),
            is_terminated: types.layout.as_ref().map(|layout| layout.is_terminated),
            may_vary: false,
            shape: types.shape.schema().unwrap_or(&Shape::default()).encode(),
        };
        let is_recorded = AtomicBool::new(types.shape.schema().is_none());
        Ok(ExternalMap { context: types.context(), types, declared, is_recorded })
    }

    /// Returns what tells apart the definitions that have the same name and Rust types.
    pub fn settings<K, V, C>(definition: MapDef<'_, K, V, C>) -> MapSettings {
        definition.settings
    }

    /// Returns the name of the map.
    pub fn name(&self) -> &str {
        self.context.name()
    }

    /// Returns the record that creates the map, or adds the declared schema to it.
    pub fn new_record(&self) -> Vec<u8> {
        self.declared.encode()
    }

    /// Fails unless the types fit the `record`, and the `rows` if it has no schema. Returns true if it lacks this one.
    pub fn open(
        &self,
        record: &[u8],
        rows: &mut dyn Iterator<Item = Result<Entry>>,
        prefix_bytes: usize,
    ) -> Result<bool> {
        let stored = ExternalRecord::decode(self.name(), record)?;
        stored.check(self.name(), &self.declared)?;
        let shape = Shape::decode(&stored.shape)?;
        let is_new =
            self.types.shape.check(&shape).map_err(|difference| other_type(self.name(), &difference))?.is_some();
        if is_new && !shape.is_exact() {
            for row in rows {
                let row = row?;
                self.types.check_adopted_row(&self.context, &row.key[prefix_bytes..], &row.value)?;
            }
        }
        Ok(is_new)
    }

    /// Returns true if a write has to bring the [record](Self::new_record) along, given the `committed` one.
    #[inline]
    pub fn needs_record(&self, committed: &dyn Fn() -> Option<Vec<u8>>) -> bool {
        !self.is_recorded.load(Ordering::Relaxed) && !committed().is_some_and(|record| self.note_committed(&record))
    }

    #[cold]
    fn note_committed(&self, record: &[u8]) -> bool {
        let shape = ExternalRecord::decode(self.name(), record).and_then(|record| Shape::decode(&record.shape));
        let is_recorded = shape.is_ok_and(|shape| self.types.shape.check(&shape) == Ok(None));
        self.is_recorded.fetch_or(is_recorded, Ordering::Relaxed);
        is_recorded
    }

    /// Encodes a value.
    #[inline]
    pub fn encode<V, C>(&self, value: &(impl EncodeValue<V, C> + ?Sized)) -> Result<Vec<u8>> {
        self.context.encode(value)
    }

    /// Decodes the key of a row.
    #[inline]
    pub fn decode_key<K: Key>(&self, key: &[u8]) -> Result<K> {
        let cause = || format!("the key is not a valid {}", K::format_id());
        decode_exact(key).ok_or_else(|| self.undecodable(show_key::<K>, key, &cause()))
    }

    /// Decodes the value of a row.
    #[inline]
    pub fn decode_value<K: Key, V, C: Codec<V>>(&self, key: &[u8], value: &[u8]) -> Result<V> {
        C::decode_without(value, self.context.removed_fields)
            .map_err(|cause| self.undecodable(show_key::<K>, key, &cause))
    }

    #[cold]
    fn undecodable(&self, show_key: fn(&[u8]) -> String, key: &[u8], cause: &dyn fmt::Display) -> Error {
        let message = format!(
            "cannot decode the row {} of map {:?}: {cause}; make the types accept it, or overwrite or delete it",
            show_key(key),
            self.name()
        );
        Error::at_key(ErrorKind::Decode, message, key, None)
    }

    /// `end` is empty if the range extends to the end of the map.
    pub fn deleted_range<K: Key>(start: Vec<u8>, end: Vec<u8>) -> DeletedRange<K> {
        DeletedRange::new(start, end, K::encode_key)
    }
}
