//! The maps that the steps of an upgrade read: as they were stored, or as other steps make them.

use super::graph::node;
use super::rows::RowFlow;
use crate::base::{Error, ErrorKind, Result};
use crate::lsm::db_iter::Bounds;
use crate::lsm::{ByteRange, DbIterator, Readable, Sealed, Snapshot, Value};
use crate::typed::MapContext;
use crate::typed::catalog::{MapTypes, StoredMap, check_formats};
use crate::typed::map::MapSettings;
use crate::typed::record::MapRecord;
use std::any::TypeId;
use std::cell::RefCell;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// The name, settings and Rust types of a definition.
pub(super) type DefinitionId<Name> = (Name, MapSettings, TypeId);
pub(super) type OldMap = (Arc<MapContext>, OldRows);
pub(super) type OpenedOldMaps = RefCell<Vec<(DefinitionId<String>, OldMap)>>;

/// A [`RowFlow`] without its environment type.
pub(super) trait OldMaps {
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

struct SnapshotRows {
    snapshot: Snapshot,
    /// If false, the map is missing and the snapshot is that of another keyspace.
    exists: bool,
}

impl RawRows for SnapshotRows {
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

impl RowFlow<'_, '_> {
    fn old_rows(&self, types: &MapTypes) -> Result<SnapshotRows> {
        types.validate()?;
        if let Some(edge) = self.edges.iter().find(|edge| edge.to() == node(types)) {
            let keys = &self.graph.key_readers(edge.to())[0].keys;
            check_reads_output(types, keys, &edge.step.to)?;
            return Ok(SnapshotRows {
                snapshot: self.moment.latest(&self.save_for_reading(edge.to())?)?,
                exists: true,
            });
        }

        let (name, snapshot) = (&*types.name, &self.moment.snapshot);
        let catalog = snapshot.of(&self.db.catalog()?)?;
        let keyspace = self.db.find_keyspace(name);
        let record = keyspace.as_ref().map(|it| MapRecord::read(&catalog, name, it.id())).transpose()?.flatten();
        let starts_anew = record
            .is_some_and(|record| self.graph.reuses_name((name, record.version), record.has_moved(), node(types)));
        let Some(keyspace) = keyspace.filter(|_keyspace| !starts_anew) else {
            // Had the user not skipped a release, the map would have rows, unless it gets its first ones later.
            let is_later = |at| self.graph.lineage(node(types)).any(|later| later == at);
            let is_other_use = |at| self.graph.are_separate_uses(at, node(types));
            let mut own = self.edges.iter().map(|edge| edge.to()).filter(|to| to.0 == name);
            if let Some((_, version)) = own.find(|to| !is_later(*to) && !is_other_use(*to)) {
                return Err(unavailable(types, version));
            }
            return Ok(SnapshotRows { snapshot: snapshot.clone(), exists: false });
        };

        let rows = snapshot.of(&keyspace)?;
        let map = StoredMap { name, id: keyspace.id(), rows: &rows, catalog: &catalog };
        types.check_readable(&map, keyspace.recorded_version()).map_err(|error| match error.kind() {
            ErrorKind::VersionMismatch { stored, .. } => unavailable(types, *stored),
            _ => error,
        })?;
        Ok(SnapshotRows { snapshot: rows, exists: true })
    }
}

/// Fails unless `reader` reads the rows that have these `keys` and the values of `writer`.
fn check_reads_output(reader: &MapTypes, keys: &str, writer: &MapTypes) -> Result<()> {
    check_formats(&reader.name, [keys, &writer.codec], [&reader.keys, &reader.codec])?;
    let is_terminated = |types: &MapTypes| types.layout.as_ref().map(|layout| layout.is_terminated);
    if is_terminated(reader) != is_terminated(writer) {
        let problem = "cannot hold both plain strings and a newtype around them";
        return Err(Error::invalid_argument(format_args!("map {:?} {problem}", reader.name)));
    }
    writer.shape.schema().map_or(Ok(()), |shape| reader.check_shape(shape).map(drop))
}

fn unavailable(types: &MapTypes, stored: u32) -> Error {
    let (name, declared) = node(types);
    let message = format!(
        "a step reads map {name:?} as version {declared}, but it is at version {stored}, and no step of this upgrade \
         leads to {declared}; pass both maps to one `upgrade`, with all their steps"
    );
    Error::new(ErrorKind::VersionMismatch { stored, declared }, message)
}

impl OldMaps for RowFlow<'_, '_> {
    fn open(&self, (name, settings, types_id): DefinitionId<&str>, types: &dyn Fn() -> MapTypes) -> Result<OldMap> {
        let is_wanted = |known: &DefinitionId<String>| (&*known.0, known.1, known.2) == (name, settings, types_id);
        if let Some((_, map)) = self.opened.borrow().iter().find(|(known, _)| is_wanted(known)) {
            return Ok(map.clone());
        }
        let types = types();
        let map = (Arc::new(types.context()), OldRows(Arc::new(self.old_rows(&types)?)));
        self.opened.borrow_mut().push(((name.to_owned(), settings, types_id), map.clone()));
        Ok(map)
    }
}
