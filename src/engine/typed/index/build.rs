//! Makes the stored indexes of a map match the declared ones.
//!
//! The map's record is marked as indexed before the first index keyspace is created, and until the last is dropped. No
//! handle is returned while an undeclared or unfinished index exists, so no write can bypass one. A missing keyspace is
//! always safe, because it is rebuilt.

use super::entries::{IndexEntry, IndexSchema, IndexSet, IndexSpec};
use super::map::Indexed;
use crate::base::{Error, Result, logging};
use crate::env::Env;
use crate::lsm::{CATALOG_KEYSPACE, Engine, Keyspace, ReadOnly, Readable, WriteBatch, index_keyspace_name};
use crate::planted;
use crate::typed::job::JobRow;
use crate::typed::open::{LockedMap, MapRequest, OpenedMap};
use crate::typed::record::{self, JobProgress, MapRecord};
use crate::typed::{KeyWriter, MapContext};
use std::sync::Arc;

/// The scratch index of a dry run. No declared index can have this name.
const DRY_RUN_INDEX: &str = "dry run";

#[derive(Clone, Copy, PartialEq, Eq)]
enum BuildState {
    /// Missing, or built for another declaration.
    Unusable,
    Unfinished,
    Finished,
}

impl BuildState {
    fn read(catalog: &impl Readable, keyspace: &str, id: u32, spec: &IndexSpec) -> Result<BuildState> {
        if MapRecord::read(catalog, keyspace, id)? != Some(spec.record()) {
            return Ok(BuildState::Unusable);
        }
        let progress = record::read::<JobProgress>(catalog, &record::progress_key(keyspace), id)?;
        Ok(if progress.is_some() { BuildState::Unfinished } else { BuildState::Finished })
    }
}

impl<E: Env> IndexSet<Keyspace<E>> {
    pub(crate) fn open(db: &Engine<E>, request: MapRequest<'_>) -> Result<(Arc<MapContext>, Indexed<Keyspace<E>>)> {
        let OpenedMap { context, rows, indexes: keyspaces, .. } = request.open(db)?;
        let schema = request.indexes.expect("the builder is for an indexed map");
        Ok((context, Indexed { rows: rows.clone(), set: Arc::new(IndexSet { schema, rows, keyspaces }) }))
    }
}

impl<E: Env> IndexSet<ReadOnly<E>> {
    pub(in crate::typed) fn open_read_only(
        db: &ReadOnly<E>,
        request: MapRequest<'_>,
    ) -> Result<(Arc<MapContext>, Indexed<ReadOnly<E>>)> {
        let (context, rows) = request.types.open_read_only(db)?;
        let schema = request.indexes.expect("the builder is for an indexed map");
        let mut keyspaces = Vec::new();
        for spec in &schema.specs {
            let name = index_keyspace_name(rows.keyspace_id(), spec.name);
            let state = |id| BuildState::read(&db.keyspace(CATALOG_KEYSPACE)?, &name, id, spec);
            match db.keyspace(&name) {
                Ok(keyspace) if state(keyspace.keyspace_id())? == BuildState::Finished => keyspaces.push(keyspace),
                _ => {
                    return Err(Error::not_found(format_args!(
                        "index {:?} of map {:?} is not built as declared; open it in a writable database first",
                        spec.name, schema.map
                    )));
                }
            }
        }
        Ok((context, Indexed { rows: rows.clone(), set: Arc::new(IndexSet { schema, rows, keyspaces }) }))
    }
}

impl MapRequest<'_> {
    fn specs(&self) -> &[IndexSpec] {
        self.indexes.as_ref().map_or(&[], |schema| &schema.specs)
    }

    fn declares(&self, index: &str) -> bool {
        self.specs().iter().any(|spec| spec.name == index)
    }

    fn removes(&self, index: &str) -> bool {
        self.removed_indexes.iter().any(|removed| removed == index)
    }
}

impl<E: Env> LockedMap<'_, E> {
    pub(in crate::typed) fn check_declared_indexes(&self, request: &MapRequest<'_>) -> Result<()> {
        let name = &self.types.name;
        let mut stored = self.record.indexes.iter().flatten();
        if let Some(index) = stored.find(|index| !request.declares(index) && !request.removes(index)) {
            return Err(Error::invalid_argument(format_args!(
                "map {name:?} at version {} has the index {index:?}, which this program would not maintain; open the \
                 map with `indexed`, and declare the index with `with` or remove it with `without({index:?})`",
                self.record.version
            )));
        }
        if !request.specs().is_empty() && self.rows.has_compaction_filter() {
            return Err(Error::invalid_argument(format_args!(
                "map {name:?} has a compaction filter, which would bypass its indexes; set filters only for other keyspaces"
            )));
        }
        Ok(())
    }

    /// Drops and builds indexes as necessary, and returns the keyspaces of the declared ones.
    pub(in crate::typed) fn open_indexes(&mut self, request: &MapRequest<'_>) -> Result<Vec<Keyspace<E>>> {
        let specs = request.specs();
        if specs.is_empty() && self.record.indexes.is_none() {
            // An interrupted dry run leaves its keyspace behind, which would block plain writes.
            self.rows.drop_indexes()?;
            return Ok(Vec::new());
        }

        let states = self.build_states(request)?;
        let is_usable = |index: &str| {
            specs.iter().zip(&states).any(|(spec, state)| spec.name == index && *state != BuildState::Unusable)
        };
        let listed = self.record.indexes.clone().unwrap_or_default();
        let is_current = !specs.is_empty()
            && listed.len() == specs.len()
            && states.iter().all(|state| *state == BuildState::Finished)
            && listed.iter().chain(&self.rows.index_names()).all(|index| is_usable(index));

        if !is_current {
            self.make_exclusive("change the indexes of")?;
            self.retain_indexes(&is_usable)?;
            if let Some(schema) = &request.indexes {
                self.build_all(schema, &states, listed)?;
            }
            self.list_indexes(specs.iter().map(|spec| spec.name.to_owned()).collect())?;
        }
        specs.iter().map(|spec| self.db.internal_keyspace(&self.keyspace_name(spec.name))).collect()
    }

    /// Fails if the indexes could not be built from the `entries` that the rows will have after a migration.
    pub(in crate::typed) fn dry_run_indexed(
        &self,
        schema: &IndexSchema,
        entries: &mut dyn FnMut(JobRow<'_>) -> Result<Vec<IndexEntry>>,
    ) -> Result<()> {
        // The rows may have changed since an interrupted run.
        self.db.drop_keyspace(&self.keyspace_name(DRY_RUN_INDEX))?;
        let (scratch, first) = self.index_keyspace(DRY_RUN_INDEX, &MapRecord::new("bytes", "index", 1))?;
        let checked = self.run_job(&scratch, "index", first, &mut |row, output| {
            for entry in entries(row)?.iter().filter(|entry| schema.specs[entry.0].is_unique) {
                let mut key = KeyWriter::of(&(entry.0 as u16));
                key.write(entry.1.as_ref());
                if let Some(owner) = output.insert(key.as_ref(), row.key)? {
                    return Err(schema.duplicate(entry, &owner, row.key));
                }
            }
            Ok(())
        });
        checked.and(self.db.drop_keyspace(scratch.name())).map(drop)
    }

    /// Returns the keyspace of an index, and the batch that records it in the catalog.
    fn index_keyspace(&self, index: &str, record: &MapRecord) -> Result<(Keyspace<E>, WriteBatch)> {
        let keyspace = self.db.internal_keyspace(&self.keyspace_name(index))?;
        let mut batch = WriteBatch::new();
        batch.put_in(&self.catalog, record::main_key(keyspace.name()), record.encode(keyspace.id()));
        Ok((keyspace, batch))
    }

    fn keyspace_name(&self, index: &str) -> String {
        index_keyspace_name(self.rows.id(), index)
    }

    fn build_states(&self, request: &MapRequest<'_>) -> Result<Vec<BuildState>> {
        let Some(schema) = &request.indexes else { return Ok(Vec::new()) };
        let mut states = vec![BuildState::Unusable; schema.specs.len()];
        for (at, spec) in schema.specs.iter().enumerate().filter(|(_, spec)| !request.removes(spec.name)) {
            let Some(keyspace) = self.db.find_keyspace(&self.keyspace_name(spec.name)) else { continue };
            let state = BuildState::read(&self.catalog, keyspace.name(), keyspace.id(), spec)?;
            if state != BuildState::Finished || !schema.sample_has_changed(at, self.rows, &keyspace) {
                states[at] = state;
            }
            planted!(self.db.env(), "index_build_not_resumed" => if state == BuildState::Unfinished {
                states[at] = BuildState::Finished;
            });
        }
        Ok(states)
    }

    fn retain_indexes(&self, keep: &dyn Fn(&str) -> bool) -> Result<()> {
        for index in self.rows.index_names().iter().filter(|index| !keep(index)) {
            self.db.drop_keyspace(&self.keyspace_name(index))?;
        }
        Ok(())
    }

    fn list_indexes(&mut self, names: Vec<String>) -> Result<()> {
        self.record.indexes = (!names.is_empty()).then_some(names);
        self.commit(self.record_batch())
    }

    /// Builds the unfinished indexes. If a row prevents that, the map goes back to the `listed` ones.
    fn build_all(&mut self, schema: &IndexSchema, states: &[BuildState], listed: Vec<String>) -> Result<()> {
        if self.record.indexes.is_none() {
            self.record.indexes = Some(Vec::new());
            self.db.write(self.record_batch())?;
        }
        for at in (0..states.len()).filter(|at| states[*at] != BuildState::Finished) {
            let Err(error) = self.build(schema, at) else { continue };
            if error.raw_key().is_some() {
                self.retain_indexes(&|index| {
                    index != schema.specs[at].name && listed.iter().any(|name| name == index)
                })?;
                self.list_indexes(listed)?;
            }
            return Err(error);
        }
        Ok(())
    }

    fn build(&self, schema: &IndexSchema, at: usize) -> Result<()> {
        let spec = &schema.specs[at];
        logging::info!(map = %schema.map, index = %spec.name, "building an index");
        let record = spec.record();
        let (keyspace, first) = self.index_keyspace(spec.name, &record)?;
        let last = self.run_job(&keyspace, &record.codec, first, &mut |row, output| {
            for entry in schema.entries(row.key, row.value)?.iter().filter(|entry| entry.0 == at) {
                if !spec.is_unique {
                    output.put(entry.1.as_ref(), row.key)?;
                } else if let Some(owner) = output.insert(entry.1.as_ref(), row.key)? {
                    return Err(schema.duplicate(entry, &owner, row.key));
                }
            }
            Ok(())
        })?;
        self.db.write(last).map(drop)
    }
}
