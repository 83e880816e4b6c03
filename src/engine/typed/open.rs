//! Opens a map: registers or migrates it, checks its types, and brings its indexes up to date.
//!
//! Runs on the caller's thread, under a lock per keyspace. All handles and iterators of a map share one `Arc` of its
//! name, whose count tells whether any are alive.
//!
//! **Invariant:** nothing that was created under one version or set of indexes reads or writes the map under another.
//! **Checked by** `nothing_from_before_a_migration_reaches_the_map`.

use super::catalog::{MapTypes, NewRecords, StoredMap, ValueType};
use super::context::{RecordRows, guards, open_guard, read_shape, record_parts, record_pending};
use super::index::IndexSchema;
use super::migrate::MigrationSteps;
use super::record::{self, MapPhase, MapRecord};
use super::shape::{Emit, Rows, Shape, ShapeGraph, ShapeGuard};
use super::{KeyWriter, MapContext, MapView};
use crate::base::release::Release;
use crate::base::{Error, Result};
use crate::env::{Env, MutexGuard};
use crate::lsm::{Engine, FormatFence, Keyspace, KeyspaceOptions, MapHandles, WriteBatch, is_internal_keyspace};
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Weak};

/// Everything that a program declares about a map.
pub(crate) struct MapRequest<'a> {
    pub(super) types: MapTypes,
    pub(super) steps: MigrationSteps<'a>,
    pub(super) indexes: Option<IndexSchema>,
    pub(super) removed_indexes: Vec<String>,
    pub(super) resets_shape: bool,
}

/// An open map, without its types.
pub(crate) struct OpenedMap<E: Env> {
    pub(super) context: Arc<MapContext>,
    pub(super) rows: Keyspace<E>,
    pub(super) indexes: Vec<Keyspace<E>>,
    record_rows: Option<Arc<RecordRows>>,
}

impl<E: Env> OpenedMap<E> {
    pub(crate) fn typed<K, V, C>(self) -> super::Map<K, V, C, E> {
        let mut map = MapView::new(self.context, self.rows);
        map.record_rows = self.record_rows;
        map
    }
}

impl MapRequest<'_> {
    pub(crate) fn new(types: MapTypes) -> Self {
        MapRequest {
            types,
            steps: MigrationSteps::default(),
            indexes: None,
            removed_indexes: Vec::new(),
            resets_shape: false,
        }
    }

    /// Opens the map unless it is missing or has moved.
    #[inline(never)]
    pub(crate) fn find<E: Env>(&self, db: &Engine<E>) -> Result<Option<OpenedMap<E>>> {
        check_definition(&self.types)?;
        let Some(rows) = db.find_keyspace(&self.types.name) else { return Ok(None) };
        match MapRecord::read(&db.catalog()?, rows.name(), rows.id())? {
            Some(MapRecord { phase: MapPhase::MovedTo(_), .. }) => Ok(None),
            _ => self.open(db).map(Some),
        }
    }

    #[inline(never)]
    pub(crate) fn open<E: Env>(&self, db: &Engine<E>) -> Result<OpenedMap<E>> {
        let types = &self.types;
        self.validate(db)?;
        let rows = db.keyspace(&types.name, KeyspaceOptions::default())?;
        // A plain open may hold up the async write queue, so it must not wait for a long job.
        if self.steps.is_empty() && self.indexes.is_none() && rows.is_fenced() {
            return Err(Error::invalid_argument(format_args!(
                "map {:?} is being migrated, copied or indexed; open it when that has finished",
                types.name
            )));
        }

        let mut map = LockedMap::new(db, &rows, types)?;
        if !map.is_recorded && !self.steps.is_empty() && !map.is_empty()? {
            return Err(Error::invalid_argument(format_args!(
                "keyspace {:?} has data of an unknown version; open it once with `map` and that version's definition",
                types.name
            )));
        }
        if self.resets_shape {
            db.write(map.forget_shape(map.record.version))?;
        }
        if !self.steps.is_empty() {
            map.check_declared_indexes(self)?;
            map.migrate(self)?;
        }
        map.record.check_ready(&types.name)?;
        // An index decodes rows anyway, and a reset asks for them to be recorded.
        let new_records = map.check_types(self.indexes.is_some() || self.resets_shape)?;
        map.check_declared_indexes(self)?;
        map.register(new_records)?;

        let indexes = map.open_indexes(self)?;
        let name = map.handles.name.as_ref().and_then(Weak::upgrade).unwrap_or_else(|| types.name.as_str().into());
        map.handles.name = Some(Arc::downgrade(&name));
        let record_rows = map.guard.is_some().then(|| {
            let rows = AssertUnwindSafe(rows.clone());
            Arc::new(move || record_pending(&rows, &rows.lock_map_handles())) as Arc<RecordRows>
        });
        let context =
            MapContext { name, shape: map.guard.clone(), record_rows: record_rows.as_ref().map(Arc::downgrade) };
        Ok(OpenedMap { context: Arc::new(context), rows: rows.clone(), indexes, record_rows })
    }

    /// Finds the mistakes that do not depend on the stored data, so that they also show on an empty database.
    fn validate<E: Env>(&self, db: &Engine<E>) -> Result<()> {
        check_definition(&self.types)?;
        self.steps.validate(&self.types)?;
        if self.types.version() > 1 {
            check_compatibility(db, &self.types.name, "a version above 1")?;
        }
        if let Some(schema) = self.indexes.as_ref().filter(|schema| !schema.specs.is_empty()) {
            schema.validate()?;
            check_compatibility(db, &self.types.name, "an index")?;
        }
        Ok(())
    }
}

pub(super) fn check_definition(types: &MapTypes) -> Result<()> {
    let name = &types.name;
    if is_internal_keyspace(name) {
        return Err(Error::invalid_argument(format_args!("the map name {name:?} is reserved; choose another")));
    }
    if types.version() == 0 {
        return Err(Error::invalid_argument(format_args!("map {name:?} has version 0, but versions start at 1")));
    }
    Ok(())
}

/// Fails if the database must stay readable by a release that would refuse a map with `feature`.
pub(super) fn check_compatibility<E: Env>(db: &Engine<E>, name: &str, feature: &str) -> Result<()> {
    match db.compatible_with() {
        Some(release) if release <= Release::V0_3_0 => Err(Error::invalid_argument(format_args!(
            "map {name:?} cannot use {feature}, because release {release} could no longer open it; remove \
             `compatible_with` once you do not need to downgrade"
        ))),
        _ => Ok(()),
    }
}

/// A map that no other thread can open.
pub(super) struct LockedMap<'a, E: Env> {
    pub(super) db: &'a Engine<E>,
    pub(super) rows: &'a Keyspace<E>,
    pub(super) catalog: Keyspace<E>,
    pub(super) types: &'a MapTypes,
    pub(super) record: MapRecord,
    is_recorded: bool,
    /// Checks the stored rows against the type that is about to read them.
    pub(super) guard: Option<Arc<ShapeGuard>>,
    /// Lifted before the lock is released.
    fence: Option<FormatFence<'a, E>>,
    handles: MutexGuard<'a, E, MapHandles>,
}

impl<'a, E: Env> LockedMap<'a, E> {
    pub(super) fn new(db: &'a Engine<E>, rows: &'a Keyspace<E>, types: &'a MapTypes) -> Result<Self> {
        let catalog = db.catalog()?;
        let handles = rows.lock_map_handles();
        let stored = types.read_record(&catalog, rows.id())?;
        let is_recorded = stored.is_some();
        let record = stored.unwrap_or_else(|| types.new_record());
        Ok(LockedMap { db, rows, catalog, types, record, is_recorded, guard: None, fence: None, handles })
    }

    pub(super) fn stored(&self) -> StoredMap<'_, Keyspace<E>> {
        StoredMap { name: self.rows.name(), id: self.rows.id(), rows: self.rows, catalog: &self.catalog }
    }

    pub(super) fn is_empty(&self) -> Result<bool> {
        Ok(self.rows.iter().keys().next().transpose()?.is_none())
    }

    /// Unless `may_decode`, this keeps out of application code [where it can](ShapeGuard::open).
    pub(super) fn check_types(&mut self, may_decode: bool) -> Result<NewRecords> {
        if !self.is_recorded {
            self.types.check_existing_data(self.rows)?;
        }
        let mut new_records = self.types.check(&self.stored(), &self.record)?;
        new_records.extend(self.guard_rows(self.types.values.shape, self.types.is_strict(), may_decode)?);
        Ok(new_records)
    }

    fn register(&self, new_records: NewRecords) -> Result<()> {
        let mut batch = if self.is_recorded { WriteBatch::new() } else { self.record_batch() };
        for (key, value) in new_records {
            batch.put_in(&self.catalog, key, value);
        }
        if batch.is_empty() {
            return Ok(());
        }
        // An existing map must open even on a full disk. The next open adds the missing records.
        let committed = self.commit(batch);
        if self.is_recorded { Ok(()) } else { committed }
    }

    /// Fails if the map has live handles, and otherwise shuts out older snapshots, transactions and batches.
    pub(super) fn make_exclusive(&mut self, action: &str) -> Result<()> {
        if self.handles.name.as_ref().is_some_and(|name| name.strong_count() > 0) {
            return Err(Error::invalid_argument(format_args!(
                "cannot {action} map {:?} while it is in use; drop its handles, iterators and watches first",
                self.types.name
            )));
        }
        self.fence.get_or_insert_with(|| self.rows.fence());
        Ok(())
    }

    /// Returns a batch that stores `self.record`.
    pub(super) fn record_batch(&self) -> WriteBatch {
        let mut batch = WriteBatch::new();
        batch.put_in(&self.catalog, record::main_key(self.rows.name()), self.record.encode(self.rows.id()));
        batch
    }

    /// Compares the stored values with `shape`, and checks the rows of later jobs against it. Returns a changed record.
    pub(super) fn guard_rows(
        &mut self,
        shape: Option<&'static Shape>,
        is_strict: bool,
        may_decode: bool,
    ) -> Result<NewRecords> {
        let version = self.record.version;
        self.guard = None;
        let Some(shape) = shape else { return Ok(Vec::new()) };
        if may_decode {
            record_pending(self.rows, &self.handles);
        }
        self.guard = guards(&self.handles).find(|guard| guard.is_for(shape, version, is_strict));
        if self.guard.is_some() {
            return Ok(Vec::new());
        }

        let guard = Arc::new(ShapeGuard::new(self.rows.name(), version, shape, is_strict));
        let must_wait = !is_strict && guards(&self.handles).any(|other| other.is_pending());
        let recorded = must_wait.then(|| read_shape(&guard, self.rows)).transpose()?;
        let changed = if let Some(recorded) = recorded.filter(|recorded| recorded.is_partial) {
            // The rows belong to the type that has opened the map first.
            guard.postpone(recorded)
        } else {
            open_guard(&guard, self.rows, &|| Ok(self.rows.iter()), &self.handles, may_decode)?
        };
        if let Some(graph) = &changed {
            for other in guards(&self.handles) {
                other.reset(graph);
            }
        }
        self.adopt_guard(guard);
        let entries = |graph| record::shape_entries(self.rows.name(), self.rows.id(), version, &graph);
        Ok(changed.into_iter().flat_map(entries).collect())
    }

    pub(super) fn adopt_guard(&mut self, guard: Arc<ShapeGuard>) {
        self.handles.guards.push(Arc::clone(&guard) as _);
        self.guard = Some(guard);
        for guard in guards(&self.handles) {
            guard.set_guard_count(self.handles.guards.len());
        }
    }

    /// Records any part of its type that `value`, which a job is about to write, is the first to use.
    pub(super) fn record_shape(
        &self,
        guard: Option<&ShapeGuard>,
        value: &[u8],
        emit: Emit<'_>,
        written: Rows<'_>,
    ) -> Result<()> {
        let Some(guard) = guard else { return Ok(()) };
        let Some(parts) = guard.unrecorded(value, emit)? else { return Ok(()) };
        record_parts(guard, &parts, self.rows, written, &MapHandles::default())
    }

    /// Returns a batch that deletes the shape records of `version`, and drops the guards that rely on them.
    pub(super) fn forget_shape(&mut self, version: u32) -> WriteBatch {
        for guard in guards(&self.handles) {
            guard.reset(&ShapeGraph::default());
        }
        self.handles.guards.clear();

        let mut batch = WriteBatch::new();
        batch.delete_in(&self.catalog, record::shape_key(self.rows.name(), version));
        batch.delete_in(&self.catalog, record::legacy_shapes_key(self.rows.name(), version));
        batch
    }

    pub(super) fn replace_layout(&self, batch: &mut WriteBatch, values: &ValueType) {
        if let Some(layout) = &values.layout {
            let key = record::layout_key(self.rows.name());
            batch.put_in(&self.catalog, key, KeyWriter::of(&(self.rows.id(), layout.is_terminated)));
        }
    }

    /// Commits a batch that changes the catalog.
    pub(super) fn commit(&self, batch: WriteBatch) -> Result<()> {
        self.db.write(batch)?;
        self.catalog.start_flush();
        Ok(())
    }
}
