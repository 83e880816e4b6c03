//! [`ExternalMap`]: the types of a map whose rows and catalog record another layer stores, such as a replicated one.
//!
//! The rules are those of a local map with a declared version. Several processes write the [record](ExternalRecord), so
//! it only ever grows: a writer sends it along with each value whose [shape](super::shape) is not known to be committed,
//! and the layer [merges](ExternalRecord::merge) it in the same atomic write.

use super::catalog::MapTypes;
use super::codec::show_key;
use super::context::misread;
use super::format::decode_exact;
use super::open::check_definition;
use super::record::{self, MapPhase, MapRecord};
use super::shape::{LoadRecord, RecordedShape, SAMPLE_ROWS, ShapeGraph, ShapeGuard, StoredShapes};
use super::transfer::MapFormats;
use super::{Codec, DeletedRange, EncodeValue, Key, KeyWriter, MapContext, MapDef, MapMismatch};
use crate::base::{Error, ErrorKind, Result};
use crate::env::Env;
use crate::lsm::{Engine, Entry, Keyspace, KeyspaceOptions, ReadOnly, WriteBatch, version_keyspace_name};
use std::cell::RefCell;
use std::fmt;
use std::sync::Arc;

const REMEDY: &str = "use the original types, or define a map with a new name and copy the rows to it in a command";

/// The key format ID, the codec ID, the version, the [layout](super::layout), `may_vary` and the encoded shape.
type RecordFields = (String, String, u32, Option<bool>, bool, Vec<u8>);

/// Everything that determines how the rows of an external map are read.
#[derive(Clone)]
pub struct ExternalRecord {
    main: MapRecord,
    is_terminated: Option<bool>,
    /// True if a writer's type chooses a layout by the data, which the encoded shape does not show.
    may_vary: bool,
    shape: ShapeGraph,
}

/// A committed state of an external map.
pub trait ExternalRows {
    /// Returns the encoded record, if the map exists.
    fn record(&self) -> Result<Option<Vec<u8>>>;

    /// Returns its rows, whose keys may have a prefix.
    fn scan(&self) -> Box<dyn DoubleEndedIterator<Item = Result<Entry>>>;
}

impl ExternalRecord {
    /// Decodes the record of the map `name`.
    pub fn decode(name: &str, bytes: &[u8]) -> Result<ExternalRecord> {
        let decode = || {
            let (keys, codec, version, is_terminated, may_vary, graph) = decode_exact::<RecordFields>(bytes)?;
            let shape = StoredShapes { graph: Some(graph), legacy: Vec::new() }.decode().ok()?.graph;
            Some(ExternalRecord { main: MapRecord::new(&keys, &codec, version), is_terminated, may_vary, shape })
        };
        let message = || format!("cannot decode the record of map {name:?}: it was written by a newer version");
        decode().ok_or_else(|| Error::new(ErrorKind::Decode, message()))
    }

    /// Encodes the record in the key encoding.
    pub fn encode(&self) -> Vec<u8> {
        let MapRecord { keys, codec, version, .. } = &self.main;
        let fields = (keys, codec, *version, self.is_terminated, self.may_vary, self.shape.encode());
        KeyWriter::of::<RecordFields>(&fields).as_ref().to_vec()
    }

    /// Returns the record after a writer has sent `new`, or fails if that writer has other types.
    pub fn merge(self, name: &str, new: &ExternalRecord) -> Result<ExternalRecord> {
        self.check(name, new)?;
        let shape = self.shape.extended_by(&new.shape, self.may_vary && new.may_vary).map_err(|difference| {
            let what = format!("map {name:?} is recorded with another value type: {difference}; {REMEDY}");
            Error::mismatch(MapMismatch::Types, what)
        })?;
        Ok(ExternalRecord { shape, may_vary: self.may_vary || new.may_vary, ..self })
    }

    fn check(&self, name: &str, declared: &ExternalRecord) -> Result<()> {
        let (stored, wanted) = (&self.main, &declared.main);
        let (mismatch, difference) = if stored.version != wanted.version {
            let mismatch = MapMismatch::Version { stored: stored.version, declared: wanted.version };
            (mismatch, format!("is at version {}, but was opened as version {}", stored.version, wanted.version))
        } else if stored != wanted {
            let formats = |record: &MapRecord| format!("`{}` keys and `{}` values", record.keys, record.codec);
            (MapMismatch::Types, format!("has {}, but was opened with {}", formats(stored), formats(wanted)))
        } else if self.is_terminated.unwrap_or(false) != declared.is_terminated.unwrap_or(false) {
            (MapMismatch::Types, "cannot hold both plain strings and a newtype around them".into())
        } else {
            return Ok(());
        };
        Err(Error::mismatch(mismatch, format_args!("map {name:?} {difference}; {REMEDY}")))
    }

    /// Returns the record for a copy of the local map `name`, or `None` if that only marks a name that has moved.
    pub fn of_local<E: Env>(db: &ReadOnly<E>, name: &str) -> Result<Option<ExternalRecord>> {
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
                 `db.indexed(..).without({index:?}).open()`, and use a mirror or a second map that your commands maintain"
            );
            return Err(Error::mismatch(MapMismatch::Indexes, what));
        }

        let RecordedShape { graph: mut shape, is_partial } = formats.shapes.decode()?;
        shape.is_sampled |= is_partial && !shape.is_empty();
        let main = MapRecord { indexes: None, ..main };
        Ok(Some(ExternalRecord { main, is_terminated: formats.is_terminated, may_vary: false, shape }))
    }

    /// Creates an empty local map with this record in a database that nothing else uses.
    pub fn create_local<E: Env>(&self, db: &Engine<E>, name: &str) -> Result<Keyspace<E>> {
        let rows = db.keyspace(name, KeyspaceOptions::default())?;
        let (id, version) = (rows.id(), self.main.version);
        if version > 1 {
            db.internal_keyspace(&version_keyspace_name(id, version))?;
        }

        let mut records = vec![(record::main_key(name), self.main.encode(id))];
        let layout = |is_terminated| (record::layout_key(name), KeyWriter::of(&(id, is_terminated)));
        records.extend(self.is_terminated.map(layout));
        if !self.shape.is_empty() {
            records.extend(record::shape_entries(name, id, version, &self.shape));
        }

        let catalog = db.catalog()?;
        let mut batch = WriteBatch::new();
        for (key, value) in records {
            batch.put_in(&catalog, key, value);
        }
        db.write(batch).map(|_| rows)
    }

    fn recorded_shape(self) -> RecordedShape {
        RecordedShape { graph: self.shape, is_partial: false }
    }
}

/// Encodes and decodes the rows of an external map. Callers pass the types of its definition to each method.
pub struct ExternalMap {
    declared: ExternalRecord,
    context: MapContext,
}

impl ExternalMap {
    /// Fails if the name or version is invalid.
    pub fn new<K: Key, V, C: Codec<V>>(definition: MapDef<'_, K, V, C>) -> Result<ExternalMap> {
        ExternalMap::of_types(&MapTypes::of(definition))
    }

    #[inline(never)]
    fn of_types(types: &MapTypes) -> Result<ExternalMap> {
        check_definition(types)?;
        let guard = |shape| {
            let mut guard = ShapeGuard::new(&types.name, types.version(), shape, true).with_other_writer();
            guard.remedy = REMEDY;
            Arc::new(guard)
        };
        let is_terminated = types.values.layout.as_ref().map(|layout| layout.is_terminated);
        Ok(ExternalMap {
            declared: ExternalRecord {
                main: types.new_record(),
                is_terminated,
                may_vary: false,
                shape: ShapeGraph::default(),
            },
            context: MapContext { shape: types.values.shape.map(guard), ..MapContext::unguarded(&types.name) },
        })
    }

    /// Returns the name and the version, which tell apart the definitions that have the same Rust types.
    pub fn identity<'a, K, V, C>(definition: MapDef<'a, K, V, C>) -> (&'a str, Option<u32>) {
        (definition.name(), definition.version)
    }

    /// Returns the name of the map.
    pub fn name(&self) -> &str {
        self.context.name()
    }

    /// Returns the record that creates the map.
    pub fn new_record(&self) -> Vec<u8> {
        self.declared.encode()
    }

    /// Fails unless the types fit the `record` and a sample of the `rows`. Returns the record if the sample adds to it.
    pub fn open(&self, record: &[u8], rows: &dyn ExternalRows) -> Result<Option<Vec<u8>>> {
        let stored = ExternalRecord::decode(self.name(), record)?;
        stored.check(self.name(), &self.declared)?;
        let Some(guard) = &self.context.shape else { return Ok(None) };

        let is_adopted = stored.shape.is_empty();
        let recorded = RecordedShape { is_partial: is_adopted, ..stored.recorded_shape() };
        let extended = guard.open(recorded, &|| Ok(rows.scan()), &[], SAMPLE_ROWS as usize, false)?;
        Ok(extended.map(|shape| self.record_with(shape, false)))
    }

    fn record_with(&self, shape: ShapeGraph, may_vary: bool) -> Vec<u8> {
        ExternalRecord { shape, may_vary, ..self.declared.clone() }.encode()
    }

    fn shape_in(&self, record: Option<Vec<u8>>) -> Result<RecordedShape> {
        let stored = record.map(|record| ExternalRecord::decode(self.name(), &record)).transpose()?;
        Ok(stored.unwrap_or_else(|| self.declared.clone()).recorded_shape())
    }

    /// Encodes a value. Also returns a record that must be merged with it, if the `committed` one lacks some part.
    #[inline]
    pub fn encode<V, C>(
        &self,
        value: &(impl EncodeValue<V, C> + ?Sized),
        committed: &dyn Fn() -> Box<dyn ExternalRows>,
    ) -> Result<(Vec<u8>, Option<Vec<u8>>)> {
        let value = self.context.prepare_within(None, value)?;
        let record = value.new_parts.map(|parts| self.record_for(&parts, &*committed())).transpose()?;
        Ok((value.bytes, record.flatten()))
    }

    #[cold]
    fn record_for(&self, parts: &ShapeGraph, committed: &dyn ExternalRows) -> Result<Option<Vec<u8>>> {
        let guard = self.context.shape.as_ref().expect("only a guard finds new parts");
        let recorded = self.shape_in(committed.record()?)?;

        // The write may still fail, so the guard must not count these parts as saved until it finds them committed.
        let extended = RefCell::new(None);
        let postpone = |shape: &ShapeGraph| {
            extended.replace(Some(shape.clone()));
            Err(Error::closed())
        };
        let outcome = guard.record(parts, &recorded, &|| Ok(committed.scan()), &[], &postpone);
        match extended.into_inner() {
            Some(shape) => Ok(Some(self.record_with(shape, parts.may_vary()))),
            None => outcome.map(|()| None),
        }
    }

    /// Decodes the key of a row.
    #[inline]
    pub fn decode_key<K: Key>(&self, key: &[u8]) -> Result<K> {
        let cause = || format!("the key is not a valid {}", K::format_id());
        decode_exact(key).ok_or_else(|| self.undecodable(show_key::<K>, key, &cause()))
    }

    /// Decodes a value. If it has a part that is new to this process, `record` must be at least as recent as the row.
    #[inline]
    pub fn decode_value<K: Key, V, C: Codec<V>>(
        &self,
        (key, value): (&[u8], &[u8]),
        record: &dyn Fn() -> Result<Option<Vec<u8>>>,
    ) -> Result<V> {
        if let Some(guard) = &self.context.shape {
            self.check_shape(guard, show_key::<K>, (key, value), &|| self.shape_in(record()?))?;
        }
        C::decode(value).map_err(|cause| self.undecodable(show_key::<K>, key, &cause))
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

    #[inline(never)]
    fn check_shape(
        &self,
        guard: &ShapeGuard,
        show_key: fn(&[u8]) -> String,
        (key, value): (&[u8], &[u8]),
        load: LoadRecord<'_>,
    ) -> Result<()> {
        let checked = guard.check_read(value, Some(load))?;
        checked.map_err(|difference| misread(guard, self.name(), &show_key(key), key, &difference))
    }

    /// `end` is empty if the range extends to the end of the map.
    pub fn deleted_range<K: Key>(start: Vec<u8>, end: Vec<u8>) -> DeletedRange<K> {
        DeletedRange::new(start, end, K::encode_key)
    }
}
