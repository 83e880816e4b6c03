//! Opens maps: checks their types, registers them, and first [upgrades](super::upgrade) them if necessary.
//!
//! Runs on the caller's thread, under a lock per keyspace. All handles and iterators of a map share one `Arc` of its
//! name, whose count tells whether any are alive.
//!
//! **Invariant:** nothing that was created under one version or set of indexes reads or writes the map under another.
//! **Checked by** `nothing_from_before_a_migration_reaches_the_map`.

use super::catalog::{MapTypes, NewRecords, StoredMap};
use super::index::{IndexSchema, IndexSet, IndexSpec};
use super::record::{self, MapRecord};
use super::shape::Shape;
use super::upgrade::{self, RowMerge, RustType, Step};
use super::{Indexed, IndexedMap, Map, MapContext, MapView};
use crate::base::{Error, Result};
use crate::lsm::version_keyspace_name;
use crate::lsm::{CATALOG_KEYSPACE, DB, FormatFence, Keyspace, MapHandles, ReadOnly, WriteBatch};
use aidb_env::MutexGuard;
use aidb_env::planted;
use std::sync::{Arc, Weak};

/// Everything that a program declares about a map.
pub(crate) struct MapRequest<'a> {
    pub(super) types: MapTypes,
    /// Known if the request comes from a builder.
    pub(super) value_type: Option<RustType>,
    pub(super) steps: Vec<Step<'a>>,
    pub(super) merges: Vec<RowMerge<'a>>,
    pub(super) indexes: Option<Arc<IndexSchema>>,
    pub(super) removed_indexes: Vec<String>,
    pub(super) resets_shape: bool,
}

/// An open map, without its types.
pub(crate) struct OpenedMap {
    context: Arc<MapContext>,
    rows: Keyspace,
    indexes: Option<IndexSet<Keyspace>>,
}

impl OpenedMap {
    pub(crate) fn typed<K, V, C>(self) -> Map<K, V, C> {
        MapView::new(self.context, self.rows)
    }

    pub(crate) fn indexed<K, V, C>(self) -> IndexedMap<K, V, C> {
        let set = Arc::new(self.indexes.expect("the builder is for an indexed map"));
        MapView::new(self.context, Indexed { rows: self.rows, set })
    }
}

impl MapRequest<'_> {
    pub(crate) fn new(types: MapTypes) -> Self {
        MapRequest {
            types,
            value_type: None,
            steps: Vec::new(),
            merges: Vec::new(),
            indexes: None,
            removed_indexes: Vec::new(),
            resets_shape: false,
        }
    }

    pub(crate) fn open(&self, db: &DB) -> Result<OpenedMap> {
        Ok(upgrade::open_all(db, std::slice::from_ref(self))?.pop().expect("one map was declared"))
    }

    /// Drops the map, and returns true if it existed.
    pub(crate) fn drop_map(&self, db: &DB) -> Result<bool> {
        self.types.validate()?;
        let Some(rows) = db.find_keyspace(&self.types.name) else { return Ok(false) };
        let mut map = LockedMap::new(db, &rows, &self.types)?;
        if !map.has_version {
            let name = rows.name();
            return Err(Error::invalid_argument(format_args!("{name:?} is not a map; remove it with `drop_keyspace`")));
        }
        map.record.clone().live_version().map_or(Ok(()), |stored| self.types.check_version(stored))?;
        map.make_exclusive("drop")?;
        db.drop_keyspace(rows.name())
    }

    pub(super) fn specs(&self) -> &[IndexSpec] {
        self.indexes.as_ref().map_or(&[], |schema| &schema.specs)
    }

    /// Returns the list for the map's record.
    pub(super) fn index_names(&self) -> Option<Vec<String>> {
        let names = Vec::from_iter(self.specs().iter().map(|spec| spec.name.to_owned()));
        (!names.is_empty()).then_some(names)
    }

    /// Finds the mistakes that do not depend on the stored data, so that they also show on an empty database.
    pub(super) fn validate(&self) -> Result<()> {
        self.types.validate()?;
        if let Some(schema) = &self.indexes {
            schema.validate()?;
        }
        Ok(())
    }
}

impl DB {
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

impl ReadOnly {
    /// Returns the version of the map `name` at the last refresh; see [`DB::map_version`].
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

/// A map that no other thread can open.
pub(super) struct LockedMap<'a> {
    pub(super) db: &'a DB,
    pub(super) rows: &'a Keyspace,
    pub(super) catalog: Keyspace,
    pub(super) types: &'a MapTypes,
    /// Unless `is_recorded`, this has the declared types.
    pub(super) record: MapRecord,
    pub(super) is_recorded: bool,
    /// True if the catalog or the MANIFEST says which version the rows have.
    pub(super) has_version: bool,
    /// True if the catalog lacks the schema of the declared type.
    has_new_shape: bool,
    write_error: Option<Error>,
    /// Lifted before the lock is released.
    pub(super) fence: Option<FormatFence>,
    pub(super) handles: MutexGuard<'a, MapHandles>,
}

impl<'a> LockedMap<'a> {
    pub(super) fn new(db: &'a DB, rows: &'a Keyspace, types: &'a MapTypes) -> Result<Self> {
        let catalog = db.catalog()?;
        let handles = rows.lock_map_handles();
        let stored = types.read_record(&catalog, rows.id())?;
        let is_recorded = stored.is_some();

        // The MANIFEST still has the version after a repair has lost the record.
        let version = if is_recorded { None } else { rows.recorded_version() };
        let record =
            stored.unwrap_or_else(|| MapRecord { version: version.unwrap_or(types.version()), ..types.new_record() });
        let has_version = is_recorded || version.is_some();
        Ok(LockedMap {
            db,
            rows,
            catalog,
            types,
            record,
            is_recorded,
            has_version,
            has_new_shape: false,
            write_error: None,
            fence: None,
            handles,
        })
    }

    pub(super) fn stored(&self) -> StoredMap<'_, Keyspace> {
        StoredMap { name: self.rows.name(), id: self.rows.id(), rows: self.rows, catalog: &self.catalog }
    }

    pub(super) fn is_empty(&self) -> Result<bool> {
        Ok(self.rows.iter().keys().next().transpose()?.is_none())
    }

    /// Fails unless the declared types fit the map. Returns the records that they add.
    pub(super) fn check_types(&mut self, resets_shape: bool) -> Result<NewRecords> {
        let (types, version) = (self.types, self.record.version);
        types.check_version(version)?;
        if !self.is_recorded {
            types.check_existing_data(self.rows)?;
        }
        let mut new_records = types.check(&self.stored(), &self.record)?;

        if resets_shape {
            self.check_unused("reset the shape of")?;
        }
        let recorded = if resets_shape { Shape::default() } else { self.stored().shape(version)? };
        let shape = match types.check_shape(&recorded)? {
            Some(shape) if !recorded.is_exact() => Some(types.adopt(self.rows, shape)?),
            extended => extended.or_else(|| resets_shape.then(Shape::default)),
        };
        planted!("map_shape_not_extended" => let shape = if recorded.is_exact() { None } else { shape });
        if let Some(shape) = shape.filter(|shape| resets_shape || *shape != recorded) {
            self.has_new_shape = true;
            new_records.extend(record::shape_entries(self.rows.name(), self.rows.id(), version, &shape));
        }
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
                Err(cause) if self.has_new_shape => self.write_error = Some(self.unrecorded_schema(&cause)),
                Err(_) => {}
            }
        }
        self.is_recorded = true;
        let _ = self.record_version();
        Ok(())
    }

    fn unrecorded_schema(&self, cause: &Error) -> Error {
        let message = format!(
            "map {:?} takes no values, because its schema could not be recorded: {cause}; fix that, and open the map again",
            self.types.name
        );
        Error::new(cause.kind().clone(), message)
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
    pub(super) fn into_opened(mut self, indexes: Option<IndexSet<Keyspace>>) -> OpenedMap {
        let name = self.handles.name.as_ref().and_then(Weak::upgrade).unwrap_or_else(|| self.rows.name().into());
        self.handles.name = Some(Arc::downgrade(&name));
        let specs = indexes.as_ref().map_or(&[][..], |set| &set.schema.specs);
        self.handles.indexes = specs.iter().map(|spec| spec.source).collect();
        let context = MapContext { name, write_error: self.write_error.take(), ..self.types.context() };
        OpenedMap { context: Arc::new(context), rows: self.rows.clone(), indexes }
    }

    pub(super) fn is_in_use(&self) -> bool {
        self.handles.name.as_ref().is_some_and(|name| name.strong_count() > 0)
    }

    fn check_unused(&self, action: &str) -> Result<()> {
        if self.is_in_use() {
            return Err(Error::invalid_argument(format_args!(
                "cannot {action} map {:?} while it is in use; drop its handles, iterators and watches first",
                self.types.name
            )));
        }
        Ok(())
    }

    /// Fails if the map has live handles, and otherwise shuts out all writers, and older snapshots.
    pub(super) fn make_exclusive(&mut self, action: &str) -> Result<()> {
        self.check_unused(action)?;
        if self.fence.is_none() {
            self.fence = Some(self.rows.fence()?);
        }
        Ok(())
    }
}
