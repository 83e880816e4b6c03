//! [`OldState`]: the maps as they were before an upgrade, for its steps to read.

use crate::base::{Error, Result};
use crate::env::Env;
use crate::lsm::MapHandles;
use crate::lsm::db_iter::Bounds;
use crate::lsm::{ByteRange, DbIterator, Engine, Readable, Sealed, Snapshot, Value};
use crate::typed::catalog::{MapTypes, StoredMap};
use crate::typed::context::{open_guard, scan};
use crate::typed::shape::ShapeGuard;
use crate::typed::{MapContext, MapMismatch};
use std::any::TypeId;
use std::cell::{OnceCell, RefCell};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

const REMEDY: &str = "give `old` the definition that is stored, which `map_version` finds";

/// The name, declared version and Rust types of a definition.
type DefinitionId<Name> = (Name, Option<u32>, TypeId);
type OldMap = (Arc<MapContext>, OldRows);

/// An [`OldState`] without its environment type.
pub(in crate::typed) trait OldMaps {
    fn open(&self, identity: DefinitionId<&str>, types: &dyn Fn() -> MapTypes) -> Result<OldMap>;
}

/// The source of the reads of a map that [`StepOutput::old`](super::StepOutput::old) returns.
#[derive(Clone)]
pub struct OldRows(Arc<dyn RawRows + Send + Sync>);

trait RawRows {
    fn get(&self, key: &[u8]) -> Result<Option<Value>>;
    fn ttl(&self, key: &[u8]) -> Result<Option<Duration>>;
    fn range(&self, bounds: Bounds) -> DbIterator;
}

struct SnapshotRows<E: Env> {
    snapshot: Snapshot<E>,
    /// If false, the map is missing and the snapshot is that of another keyspace.
    exists: bool,
}

impl<E: Env> RawRows for SnapshotRows<E> {
    fn get(&self, key: &[u8]) -> Result<Option<Value>> {
        if self.exists { self.snapshot.get(key) } else { Ok(None) }
    }

    fn ttl(&self, key: &[u8]) -> Result<Option<Duration>> {
        if self.exists { self.snapshot.ttl(key) } else { Ok(None) }
    }

    fn range(&self, bounds: Bounds) -> DbIterator {
        if self.exists { self.snapshot.range(bounds.into_range()) } else { self.snapshot.range(..[0; 0]) }
    }
}

impl Sealed for OldRows {
    fn get_batch(&self, keys: &[&[u8]]) -> Result<Vec<Option<Value>>> {
        keys.iter().map(|key| self.0.get(key)).collect()
    }
}

impl Readable for OldRows {
    fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Value>> {
        self.0.get(key.as_ref())
    }

    fn contains_key(&self, key: impl AsRef<[u8]>) -> Result<bool> {
        Ok(self.0.get(key.as_ref())?.is_some())
    }

    fn ttl(&self, key: impl AsRef<[u8]>) -> Result<Option<Duration>> {
        self.0.ttl(key.as_ref())
    }

    fn range(&self, range: impl ByteRange) -> DbIterator {
        self.0.range(Bounds::from_range::<&[u8]>(&range.byte_bounds()))
    }
}

impl fmt::Debug for OldRows {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OldRows").finish_non_exhaustive()
    }
}

pub(super) struct OldState<'a, E: Env> {
    db: &'a Engine<E>,
    /// The maps that rows pass through or reach in this upgrade.
    new_names: Vec<&'a str>,
    /// Taken on first use, because it keeps the old versions of other maps' rows on disk.
    snapshot: OnceCell<Snapshot<E>>,
    opened: RefCell<Vec<(DefinitionId<String>, OldMap)>>,
}

impl<'a, E: Env> OldState<'a, E> {
    pub(super) fn new(db: &'a Engine<E>, new_names: Vec<&'a str>) -> Self {
        OldState { db, new_names, snapshot: OnceCell::new(), opened: RefCell::default() }
    }

    fn check_and_open(&self, types: &MapTypes) -> Result<OldMap> {
        let name = &*types.name;
        let snapshot = self.snapshot.get_or_init(|| self.db.snapshot());
        let Some(keyspace) = self.db.find_keyspace(name) else {
            // Had the user not skipped a release, the map would have rows.
            if self.new_names.contains(&name) {
                let what = format!("map {name:?} does not exist yet, because this upgrade makes it from another one");
                return Err(Error::mismatch(MapMismatch::Moved, format_args!("{what}; {REMEDY}")));
            }
            let rows = SnapshotRows { snapshot: snapshot.clone(), exists: false };
            return Ok((Arc::new(MapContext::unguarded(name)), OldRows(Arc::new(rows))));
        };

        let (rows, catalog) = (snapshot.of(&keyspace)?, snapshot.of(&self.db.catalog()?)?);
        if let Some(record) = types.read_record(&catalog, keyspace.id())? {
            record.check_ready(name)?;
            let (stored, declared) = (record.version, types.version());
            if stored != declared {
                let what = format!("map {name:?} is at version {stored}, but a step reads it as version {declared}");
                return Err(Error::mismatch(
                    MapMismatch::Version { stored, declared },
                    format_args!("{what}; {REMEDY}"),
                ));
            }
            types.check(&StoredMap { name, id: keyspace.id(), rows: &rows, catalog: &catalog }, &record)?;
        } else {
            keyspace.recorded_version().map_or(Ok(()), |stored| types.check_version(stored))?;
            types.check_existing_data(&rows)?;
        }

        let shape = types.values.shape.map(|shape| {
            let guard = ShapeGuard::new(name, types.version(), shape, types.is_strict());
            open_guard(&guard, &keyspace, &|| scan(rows.iter()), &MapHandles::default(), true)?;
            Ok::<_, Error>(Arc::new(guard))
        });
        let context = MapContext { shape: shape.transpose()?, ..MapContext::unguarded(name) };
        Ok((Arc::new(context), OldRows(Arc::new(SnapshotRows { snapshot: rows, exists: true }))))
    }
}

impl<E: Env> OldMaps for OldState<'_, E> {
    fn open(&self, (name, version, types_id): DefinitionId<&str>, types: &dyn Fn() -> MapTypes) -> Result<OldMap> {
        let is_wanted = |known: &DefinitionId<String>| (&*known.0, known.1, known.2) == (name, version, types_id);
        if let Some((_, map)) = self.opened.borrow().iter().find(|(known, _)| is_wanted(known)) {
            return Ok(map.clone());
        }
        let map = self.check_and_open(&types())?;
        self.opened.borrow_mut().push(((name.to_owned(), version, types_id), map.clone()));
        Ok(map)
    }
}
