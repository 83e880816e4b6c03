//! The engine under test and, in some cases, a second keyspace that receives every write too.
//!
//! **Invariant:** the two have the same content at every moment, so a step may read either one. If a recovery restores
//! data in only one of them, it restored half a batch. Their memtables differ in size, so they are flushed at different
//! times.

use super::async_client::AsyncHandles;
use super::prefixes;
use super::workload::{Api, EngineOptions, EngineWorkload};
use crate::SimEnv;
use crate::check::events::Told;
use crate::check::format_markers;
use crate::check::value::StepId;
use crate::host::block_on;
use crate::profile::database::DIR;
use aidb::DB;
use aidb::lsm::{DbIterator, Engine, Keyspace, Options, Snapshot, Value, WriteBatch};
use std::ops::Bound;
use std::path::Path;
use std::time::Duration;

/// The size of the values that the engine treats as chunks. It is below every threshold for value separation.
pub(super) const CHUNK_BYTES: u32 = 31;

/// Handles to the open database.
#[derive(Clone)]
pub(super) struct Opened {
    pub(super) engine: Engine<SimEnv>,
    pub(super) twin: Option<Keyspace<SimEnv>>,
    /// The events that the engine's listener received, if it has one.
    pub(super) event_log: Option<Told>,
    /// Present if the workload has async steps.
    pub(super) async_handles: Option<AsyncHandles>,
}

/// A single write operation.
#[derive(Clone)]
pub(super) enum Change<'a> {
    /// Sets a key.
    Put(&'a [u8], Vec<u8>),
    /// Sets a key that expires.
    Expiring(&'a [u8], Vec<u8>, Duration),
    /// Merges an operand onto a key.
    Merge(&'a [u8], Vec<u8>),
    /// Deletes a key.
    Delete(&'a [u8]),
    /// Deletes a key range.
    DeleteRange((Bound<&'a [u8]>, Bound<&'a [u8]>)),
}

impl Opened {
    /// Opens the database. Some options vary with `opening`, the number of earlier recoveries.
    pub(super) fn open(env: &SimEnv, workload: &EngineWorkload, opening: u64) -> aidb::Result<Opened> {
        let options = &workload.options;
        let event_log = options.listener.then(Told::default);
        let listener = event_log.as_ref().map(Told::listener);
        let engine_options = Options { listener, ..options.opened(opening, env.incarnation()) };
        format_markers::check_dir(0, DIR.as_ref(), engine_options.encryption.as_ref());

        let mut builder = DB::builder(DIR).options(engine_options);
        for (keyspace, rotation) in [("", opening), ("twin", opening + 1)] {
            if let Some(filter) = prefixes::filter(workload, rotation) {
                builder = builder.prefix_filter(keyspace, filter);
            }
        }
        if workload.ops().all(|op| op.api == Api::Blocking) {
            return Ok(Opened { event_log, ..Opened::with_twin(builder.open_in(env.clone())?, options)? });
        }

        let db = block_on(builder.open_async_in(env.clone()))?;
        let twin = options.twin().map(|twin_options| block_on(db.keyspace("twin", twin_options))).transpose()?;
        Ok(Opened {
            engine: block_on(db.run(|engine| Ok(engine.clone())))?,
            twin: twin.as_ref().map(|twin| twin.as_ref().clone()),
            event_log,
            async_handles: Some(AsyncHandles { db, twin }),
        })
    }

    /// Opens the checkpoint or restored backup in `dir`.
    pub(super) fn open_copy(env: &SimEnv, options: &EngineOptions, dir: &Path) -> aidb::Result<Opened> {
        let engine_options = options.options(env.incarnation());
        format_markers::check_dir(0, dir, engine_options.encryption.as_ref());
        Opened::with_twin(
            Engine::open_in(env.clone(), dir, Options { create_if_missing: false, ..engine_options })?,
            options,
        )
    }

    fn with_twin(engine: Engine<SimEnv>, options: &EngineOptions) -> aidb::Result<Opened> {
        let twin = options.twin().map(|twin_options| engine.keyspace("twin", twin_options)).transpose()?;
        Ok(Opened { engine, twin, event_log: None, async_handles: None })
    }

    /// Returns a batch of changes for both keyspaces.
    pub(super) fn batch<'a>(&self, changes: impl IntoIterator<Item = Change<'a>>) -> WriteBatch {
        let mut batch = WriteBatch::new();
        for change in changes {
            match &change {
                Change::Put(key, value) => batch.put(key, value),
                Change::Expiring(key, value, ttl) => batch.put_with_ttl(key, value, *ttl),
                Change::Merge(key, operand) => batch.merge(key, operand),
                Change::Delete(key) => batch.delete(key),
                Change::DeleteRange(range) => batch.delete_range::<&[u8]>(*range),
            }

            let Some(twin) = &self.twin else { continue };
            match &change {
                Change::Put(key, value) => batch.put_in(twin, key, value),
                Change::Expiring(key, value, ttl) => batch.put_with_ttl_in(twin, key, value, *ttl),
                Change::Merge(key, operand) => batch.merge_in(twin, key, operand),
                Change::Delete(key) => batch.delete_in(twin, key),
                Change::DeleteRange(range) => batch.delete_range_in::<_, &[u8]>(twin, *range),
            }
        }
        batch
    }

    /// Returns the keyspace that step `id` reads, or `None` for the default keyspace.
    fn keyspace_for(&self, id: StepId) -> Option<&Keyspace<SimEnv>> {
        if id % 2 == 1 { self.twin.as_ref() } else { None }
    }

    /// Returns `snapshot`'s view of the keyspace that step `id` reads.
    pub(super) fn view(&self, id: StepId, snapshot: &Snapshot<SimEnv>) -> aidb::Result<Snapshot<SimEnv>> {
        self.keyspace_for(id).map_or_else(|| Ok(snapshot.clone()), |twin| snapshot.of(twin))
    }

    /// Compacts a range of the keyspace that step `id` reads.
    pub(super) fn compact(&self, id: StepId, range: (Bound<&[u8]>, Bound<&[u8]>)) -> aidb::Result<()> {
        match self.keyspace_for(id) {
            Some(twin) => twin.compact_range::<&[u8]>(range),
            None => self.engine.compact_range::<&[u8]>(range),
        }
    }

    pub(super) fn get(&self, id: StepId, key: &[u8]) -> aidb::Result<Option<Value>> {
        self.keyspace_for(id).map_or_else(|| self.engine.get(key), |twin| twin.get(key))
    }

    pub(super) fn multi_get<'a>(
        &self,
        id: StepId,
        keys: impl Iterator<Item = &'a [u8]>,
    ) -> aidb::Result<Vec<Option<Value>>> {
        match self.keyspace_for(id) {
            Some(twin) => twin.multi_get(keys),
            None => self.engine.multi_get(keys),
        }
    }

    pub(super) fn prefix(&self, id: StepId, held: Option<&Snapshot<SimEnv>>, prefix: &[u8]) -> DbIterator {
        match (held.and_then(|held| self.view(id, held).ok()), self.keyspace_for(id)) {
            (Some(view), _) => view.prefix(prefix),
            (None, Some(twin)) => twin.prefix(prefix),
            (None, None) => self.engine.prefix(prefix),
        }
    }

    pub(super) fn range(
        &self,
        id: StepId,
        held: Option<&Snapshot<SimEnv>>,
        range: (Bound<&[u8]>, Bound<&[u8]>),
    ) -> DbIterator {
        match (held.and_then(|held| self.view(id, held).ok()), self.keyspace_for(id)) {
            (Some(view), _) => view.range::<&[u8]>(range),
            (None, Some(twin)) => twin.range::<&[u8]>(range),
            (None, None) => self.engine.range::<&[u8]>(range),
        }
    }
}
