//! Opens maps: checks their types, registers them, and first [upgrades](super::upgrade) them if necessary.
//!
//! Runs on the caller's thread, under a lock per keyspace. All handles and iterators of a map share one `Arc` of its
//! name, whose count tells whether any are alive.
//!
//! **Invariant:** nothing that was created under one version or set of indexes reads or writes the map under another.
//! **Checked by** `nothing_from_before_a_migration_reaches_the_map`.

use super::catalog::{MapTypes, NewRecords, StoredMap};
use super::context::{RecordRows, guards, open_guard, read_shape, record_pending, scan};
use super::index::{IndexSchema, IndexSet};
use super::record::{self, MapPhase, MapRecord};
use super::shape::{Shape, ShapeGraph, ShapeGuard};
use super::upgrade::{self, MapDeclaration, MigrationStep};
use super::{Indexed, IndexedMap, Map, MapContext, MapView};
use crate::base::concat_map::ConcatMap;
use crate::base::release::Release;
use crate::base::{Error, Result};
use crate::env::{Env, MutexGuard};
use crate::lsm::{CATALOG_KEYSPACE, Engine, FormatFence, Keyspace, MapHandles, ReadOnly, WriteBatch};
use crate::lsm::{check_keyspace_name, is_internal_keyspace, version_keyspace_name};
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Weak};

/// Everything that a program declares about a map.
pub(crate) struct MapRequest<'a> {
    pub(super) types: MapTypes,
    pub(super) steps: Vec<MigrationStep<'a>>,
    pub(super) indexes: Option<Arc<IndexSchema>>,
    pub(super) removed_indexes: Vec<String>,
    pub(super) resets_shape: bool,
}

/// An open map, without its types.
pub(crate) struct OpenedMap<E: Env> {
    context: Arc<MapContext>,
    rows: Keyspace<E>,
    indexes: Option<IndexSet<Keyspace<E>>>,
    record_rows: Option<Arc<RecordRows>>,
}

impl<E: Env> OpenedMap<E> {
    pub(crate) fn typed<K, V, C>(self) -> Map<K, V, C, E> {
        let mut map = MapView::new(self.context, self.rows);
        map.record_rows = self.record_rows;
        map
    }

    pub(crate) fn indexed<K, V, C>(self) -> IndexedMap<K, V, C, E> {
        let set = Arc::new(self.indexes.expect("the builder is for an indexed map"));
        MapView::new(self.context, Indexed { rows: self.rows, set })
    }
}

impl MapRequest<'_> {
    pub(crate) fn new(types: MapTypes) -> Self {
        MapRequest { types, steps: Vec::new(), indexes: None, removed_indexes: Vec::new(), resets_shape: false }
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
        Ok(upgrade::open_all(db, &[self.declaration()])?.pop().expect("one map was declared"))
    }

    pub(super) fn declaration(&self) -> MapDeclaration<'_> {
        MapDeclaration {
            types: &self.types,
            steps: self.steps.iter().map(MigrationStep::borrow).collect(),
            indexes: self.indexes.as_ref(),
            removed_indexes: &self.removed_indexes,
            resets_shape: self.resets_shape,
            is_copy: false,
        }
    }
}

impl<E: Env> Engine<E> {
    /// Returns the [version](super::MapDef::version) at which the map `name` is stored, without opening it.
    ///
    /// Returns `None` if there is no such map, if it has moved, or if `name` is an untyped keyspace. During an upgrade,
    /// it returns the old version.
    ///
    /// # Errors
    /// The catalog cannot be read.
    pub fn map_version(&self, name: &str) -> Result<Option<u32>> {
        let (Some(rows), Some(catalog)) = (self.find_keyspace(name), self.find_keyspace(CATALOG_KEYSPACE)) else {
            return Ok(None);
        };
        // A step may call this, so it cannot wait for the lock of a running upgrade.
        loop {
            let id = rows.id();
            let record = MapRecord::read(&catalog, name, id)?;
            let in_manifest = rows.recorded_version();
            if rows.id() == id {
                return Ok(record.map_or(in_manifest, MapRecord::live_version));
            }
        }
    }
}

impl<E: Env> ReadOnly<E> {
    /// Returns the version of the map `name` at the last refresh; see [`Engine::map_version`].
    ///
    /// # Errors
    /// The catalog cannot be read.
    pub fn map_version(&self, name: &str) -> Result<Option<u32>> {
        let db = self.snapshot();
        let (Ok(rows), Ok(catalog)) = (db.keyspace(name), db.keyspace(CATALOG_KEYSPACE)) else { return Ok(None) };
        Ok(MapRecord::read(&catalog, name, rows.keyspace_id())?
            .map_or(rows.recorded_version(), MapRecord::live_version))
    }
}

pub(super) fn check_definition(types: &MapTypes) -> Result<()> {
    let name = &types.name;
    check_keyspace_name(name)?;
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
    /// Unless `is_recorded`, this has the declared types.
    pub(super) record: MapRecord,
    pub(super) is_recorded: bool,
    /// True if the catalog or the MANIFEST says which version the rows have.
    pub(super) has_version: bool,
    /// Checks the stored rows against the type that is about to read them.
    pub(super) guard: Option<Arc<ShapeGuard>>,
    /// Lifted before the lock is released.
    pub(super) fence: Option<FormatFence<E>>,
    handles: MutexGuard<'a, E, MapHandles>,
}

impl<'a, E: Env> LockedMap<'a, E> {
    pub(super) fn new(db: &'a Engine<E>, rows: &'a Keyspace<E>, types: &'a MapTypes) -> Result<Self> {
        let catalog = db.catalog()?;
        let handles = rows.lock_map_handles();
        let stored = types.read_record(&catalog, rows.id())?;
        let is_recorded = stored.is_some();

        // The MANIFEST still has the version after a repair has lost the record.
        let version = if is_recorded { None } else { rows.recorded_version() };
        let record =
            stored.unwrap_or_else(|| MapRecord { version: version.unwrap_or(types.version()), ..types.new_record() });
        let has_version = is_recorded || version.is_some();
        Ok(LockedMap { db, rows, catalog, types, record, is_recorded, has_version, guard: None, fence: None, handles })
    }

    pub(super) fn stored(&self) -> StoredMap<'_, Keyspace<E>> {
        StoredMap { name: self.rows.name(), id: self.rows.id(), rows: self.rows, catalog: &self.catalog }
    }

    pub(super) fn is_empty(&self) -> Result<bool> {
        Ok(self.rows.iter().keys().next().transpose()?.is_none())
    }

    /// Unless `may_decode`, this keeps out of application code [where it can](ShapeGuard::open).
    pub(super) fn check_types(&mut self, may_decode: bool) -> Result<NewRecords> {
        self.types.check_version(self.record.version)?;
        if !self.is_recorded {
            self.types.check_existing_data(self.rows)?;
        }
        let mut new_records = self.types.check(&self.stored(), &self.record)?;
        new_records.extend(self.guard_rows(self.types.values.shape, self.types.is_strict(), may_decode)?);
        Ok(new_records)
    }

    pub(super) fn register(&mut self, new_records: NewRecords) -> Result<()> {
        let mut batch = WriteBatch::new();
        if !self.is_recorded {
            batch.put_in(&self.catalog, record::main_key(self.rows.name()), self.record.encode(self.rows.id()));
        }
        for (key, value) in new_records {
            batch.put_in(&self.catalog, key, value);
        }

        // An existing map must open even on a full disk. The next open adds what is missing.
        if !batch.is_empty() {
            match self.db.write(batch) {
                Ok(_) => self.catalog.start_flush(),
                Err(error) if !self.is_recorded => return Err(error),
                Err(_) => {}
            }
        }
        self.is_recorded = true;
        let _ = self.record_version();
        Ok(())
    }

    /// Makes the MANIFEST agree with the catalog about the version, which release 0.4.0 changed without it.
    fn record_version(&self) -> Result<()> {
        let (id, version) = (self.rows.id(), self.record.version);
        match self.rows.recorded_version() {
            Some(recorded) if recorded == version => return Ok(()),
            Some(outdated) => _ = self.db.drop_keyspace(&version_keyspace_name(id, outdated))?,
            None => {}
        }
        if version > 1 {
            self.db.internal_keyspace(&version_keyspace_name(id, version))?;
        }
        Ok(())
    }

    /// Returns a handle for the map, whose types have been checked.
    pub(super) fn into_opened(mut self, indexes: Option<IndexSet<Keyspace<E>>>) -> OpenedMap<E> {
        let name = self.handles.name.as_ref().and_then(Weak::upgrade).unwrap_or_else(|| self.rows.name().into());
        self.handles.name = Some(Arc::downgrade(&name));
        let record_rows = self.guard.is_some().then(|| {
            let rows = AssertUnwindSafe(self.rows.clone());
            Arc::new(move || record_pending(&rows, &rows.lock_map_handles())) as Arc<RecordRows>
        });
        let context =
            MapContext { name, shape: self.guard.take(), record_rows: record_rows.as_ref().map(Arc::downgrade) };
        OpenedMap { context: Arc::new(context), rows: self.rows.clone(), indexes, record_rows }
    }

    /// Fails if the map has live handles, and otherwise shuts out all writers, and older snapshots.
    pub(super) fn make_exclusive(&mut self, action: &str) -> Result<()> {
        if self.handles.name.as_ref().is_some_and(|name| name.strong_count() > 0) {
            return Err(Error::invalid_argument(format_args!(
                "cannot {action} map {:?} while it is in use; drop its handles, iterators and watches first",
                self.types.name
            )));
        }
        if self.fence.is_none() {
            self.fence = Some(self.rows.fence()?);
        }
        Ok(())
    }

    /// Compares the stored values with `shape`, and keeps the guard for the handle. Returns a changed record.
    fn guard_rows(&mut self, shape: Option<&'static Shape>, is_strict: bool, may_decode: bool) -> Result<NewRecords> {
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
            open_guard(&guard, self.rows, &|| scan(self.rows.iter_with_unsynced()), &self.handles, may_decode)?
        };
        if let Some(graph) = &changed {
            for other in guards(&self.handles) {
                other.reset(graph);
            }
        }
        adopt_guard(&mut self.handles, Arc::clone(&guard));
        self.guard = Some(guard);
        let entries = |graph| record::shape_entries(self.rows.name(), self.rows.id(), version, &graph);
        Ok(changed.into_iter().concat_map(entries).collect())
    }

    /// Deletes the shape records, and drops the guards that rely on them.
    pub(super) fn forget_shape(&mut self) -> Result<()> {
        for guard in guards(&self.handles) {
            guard.reset(&ShapeGraph::default());
        }
        self.handles.guards.clear();

        let mut batch = WriteBatch::new();
        batch.delete_in(&self.catalog, record::shape_key(self.rows.name(), self.record.version));
        batch.delete_in(&self.catalog, record::legacy_shapes_key(self.rows.name(), self.record.version));
        self.db.write(batch).map(drop)
    }
}

pub(super) fn adopt_guard(handles: &mut MapHandles, guard: Arc<ShapeGuard>) {
    handles.guards.push(guard as _);
    for guard in guards(handles) {
        guard.set_guard_count(handles.guards.len());
    }
}
