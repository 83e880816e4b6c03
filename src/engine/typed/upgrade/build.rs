//! Carries out the plans of an upgrade: reads each row once, and writes what becomes of it beside the old data.
//!
//! **Invariant:** each live row goes through each step exactly once, and its output has the row's expiry.
//! **Tripped by** `map_job_drops_expiry`.

use super::graph::Route;
use super::old_state::{OldMaps, OldState};
use super::plan::{MapPlan, RowPlan, RowRange, RowSource, UpgradePlan};
use super::steps::is_about_row;
use super::{LockedMaps, MapDeclaration, MapSwitch, RowSink};
use crate::base::coding::{Decoder, put_varint};
use crate::base::concat_map::ConcatMap;
use crate::base::limits::VALUE_BYTES_MAX;
use crate::base::panics::catch_panic;
use crate::base::{Error, ErrorKind, Result};
use crate::env::Env;
use crate::lsm::ttl::format::EXPIRY_BYTES;
use crate::lsm::{BulkLoad, DbIterator, Duplicate, Engine, LoadTarget, OnDuplicate};
use crate::planted;
use crate::typed::KeyWriter;
use crate::typed::catalog::{MapTypes, NewRecords};
use crate::typed::context::{check_row, guards, read_shape, scan};
use crate::typed::index::IndexBuilder;
use crate::typed::migrate::log_migration;
use crate::typed::open::{LockedMap, adopt_guard};
use crate::typed::record::{self, MapPhase, MapRecord};
use crate::typed::shape::{Emit, RecordedShape, ShapeGraph, ShapeGuard};
use std::cell::RefCell;
use std::sync::Arc;

/// Builds and switches all maps whose plans change them.
#[inline(never)]
pub(super) fn upgrade<'a, E: Env>(
    db: &'a Engine<E>,
    mut maps: LockedMaps<'a, E>,
    plan: UpgradePlan<'a, E>,
) -> Result<()> {
    let UpgradePlan { maps: plans, sources, unused_names } = plan;
    if let ([Some(map)], [MapPlan { declaration, rows: RowPlan::Keep { new_records, .. }, .. }]) =
        (&mut maps[..], &plans[..])
        && map.index_if_empty(declaration, new_records)?
    {
        return Ok(());
    }

    let declared = plans.len();
    for (plan, map) in plans.iter().zip(&mut maps).filter(|(plan, _)| plan.indexes.has_changes()) {
        if let (RowPlan::Keep { .. }, Some(map)) = (&plan.rows, map) {
            map.make_exclusive("change the indexes of")?;
        }
    }
    // The other maps stay usable meanwhile.
    for (at, map) in maps.iter_mut().enumerate() {
        map.take_if(|map| map.fence.is_none() && !plans.get(at).is_some_and(MapPlan::changes_map));
    }

    let mut switch = MapSwitch::new(db);
    let new_names = sources.iter().concat_map(|source| source.route.map_names());
    let old_state = OldState::new(db, new_names.collect());
    let rebuild = Rebuild { db, maps: &maps, plans: &plans, sources: &sources, old_state: &old_state };
    let mut new_guards = Vec::new();
    let mut is_built = Vec::from_iter(plans.iter().map(|plan| !plan.changes_map()));
    for (at, plan) in plans.iter().enumerate() {
        match &plan.rows {
            _ if is_built[at] => continue,
            RowPlan::Keep { new_records, .. } => {
                index_rows(&mut switch, maps[at].as_ref().expect("the map exists"), plan, new_records)?;
            }
            RowPlan::Rebuild => {
                let group = rebuild.group_of(at);
                new_guards.extend(rebuild.run(&mut switch, &group)?);
                for member in group {
                    is_built[member] = true;
                }
            }
        }
        switch.load.write_tables()?;
        planted!(db.env(), "map_upgrade_commits_each_map" => if at + 1 < declared {
            std::mem::replace(&mut switch, MapSwitch::new(db)).commit()?;
        });
    }
    drop(old_state);

    // A marker has the last version of its name, so that no older release takes it for the source of a split.
    let moved = |name: &str, record: MapRecord, to: usize| {
        let starts = plans.iter().concat_map(|plan| &plan.declaration.steps).map(|step| &step.types.from);
        let version = starts.filter(|from| from.name == name).map(MapTypes::version).fold(record.version, u32::max);
        let phase = MapPhase::MovedTo(plans[to].declaration.types.name.clone());
        MapRecord { version, indexes: None, phase, ..record }
    };
    for source in sources.iter().filter(|source| source.map >= declared) {
        let map = maps[source.map].as_ref().expect("the map exists");
        let record = moved(map.rows.name(), map.record.clone(), source.targets[0]);
        switch.create(map.rows.name(), &record, Some(map.rows), OnDuplicate::KeepLast)?;
    }
    for (types, at) in unused_names {
        switch.create(&types.name, &moved(&types.name, types.new_record(), at), None, OnDuplicate::KeepLast)?;
    }

    let seq = switch.commit()?;
    for fence in maps.iter_mut().flatten().filter_map(|map| map.fence.as_mut()) {
        fence.set_changed_at(seq);
    }
    db.env().reached("map.upgraded");

    // The maps then open without a sample of the rows that have just been written.
    drop(maps);
    for (rows, guard) in new_guards.into_iter().filter_map(|(name, guard)| Some((db.find_keyspace(name)?, guard))) {
        let mut handles = rows.lock_map_handles();
        if guards(&handles).next().is_none() {
            adopt_guard(&mut handles, guard);
        }
    }
    Ok(())
}

/// Changes the indexes of a map whose rows stay where they are.
fn index_rows<'a, E: Env>(
    switch: &mut MapSwitch<'a, E>,
    map: &LockedMap<'a, E>,
    plan: &MapPlan<'a, E>,
    new_records: &NewRecords,
) -> Result<()> {
    let declaration = plan.declaration;
    let (name, id) = (map.rows.name(), map.rows.id());
    switch.put_main_record(name, id, &MapRecord { indexes: declaration.index_names(), ..map.record.clone() });
    switch.put_records(new_records.iter().cloned());

    let Some(mut builder) = IndexBuilder::start(switch, id, declaration, &plan.indexes)? else { return Ok(()) };
    let load = &mut switch.load;
    let deletes = load.add_to(map.rows, OnDuplicate::KeepLast)?;
    let rows = RowRange::after(map.rows, builder.indexed_up_to());
    for_each_row(&rows, map.guard.as_slice(), map.types.show_key, &mut |key, row| match row {
        Some((value, expiry)) => builder.add_row(load, key, value, expiry),
        // Otherwise a clock that is set back could revive the row without its index entries.
        None => load.delete(deletes, key),
    })
}

/// A row's value and expiry, or `None` if it has expired.
type SourceRow<'r> = Option<(&'r [u8], Option<u64>)>;

/// Passes the stored rows to `visit`, and names the key of one that fails.
fn for_each_row<E: Env>(
    rows: &RowRange<E>,
    guards: &[Arc<ShapeGuard>],
    show_key: fn(&[u8]) -> String,
    visit: &mut dyn FnMut(&[u8], SourceRow<'_>) -> Result<()>,
) -> Result<()> {
    let (db, name) = (rows.keyspace.engine(), rows.keyspace.name());
    let now = db.clock();
    let mut cursor = rows.iter().without_caching().including_expired().into_cursor()?;
    cursor.seek_to_first()?;
    while cursor.valid() {
        let key = cursor.key();
        let row = match cursor.expires_at() {
            Some(expiry) if expiry <= now => None,
            expiry => {
                planted!(db.env(), "map_job_drops_expiry" => let expiry = None);
                Some((cursor.value()?, expiry))
            }
        };
        let visited = catch_panic("a conversion or index function", || {
            if let Some((value, _)) = row {
                for guard in guards {
                    check_row(guard, name, show_key, key, value)?;
                }
            }
            visit(key, row)
        });
        visited.flatten().map_err(|error| row_error(error, name, show_key, key))?;
        cursor.next()?;
    }
    Ok(())
}

#[cold]
fn row_error(error: Error, map: &str, show_key: fn(&[u8]) -> String, key: &[u8]) -> Error {
    if !is_about_row(&error) || error.raw_key().is_some() {
        return error;
    }
    let cause = error.to_string();
    let message =
        format!("at key {} of map {map:?}: {}", show_key(key), cause.trim_start_matches("invalid argument: "));
    Error::at_key(error.kind().clone(), message, key, None)
}

/// The construction of new keyspaces for the maps whose rows change.
struct Rebuild<'r, 'a, E: Env> {
    db: &'a Engine<E>,
    maps: &'r LockedMaps<'a, E>,
    plans: &'r [MapPlan<'a, E>],
    sources: &'r [RowSource<'a, E>],
    old_state: &'r dyn OldMaps,
}

impl<'r, 'a, E: Env> Rebuild<'r, 'a, E> {
    fn sources_of(&self, at: usize) -> Vec<&'r RowSource<'a, E>> {
        self.sources.iter().filter(|source| source.targets.contains(&at)).collect()
    }

    /// Returns the maps that are built together with `at`, because they have sources in common.
    fn group_of(&self, at: usize) -> Vec<usize> {
        let mut group = vec![at];
        let mut visited = 0;
        while let Some(&member) = group.get(visited) {
            for target in self.sources_of(member).into_iter().concat_map(|source| &source.targets) {
                if !group.contains(target) {
                    group.push(*target);
                }
            }
            visited += 1;
        }
        group
    }

    /// Builds the maps of a group. Returns their names with the guards that have seen all their new rows.
    fn run(&self, switch: &mut MapSwitch<'a, E>, group: &[usize]) -> Result<Vec<(&'a str, Arc<ShapeGuard>)>> {
        let mut outputs = group.iter().map(|at| self.start(switch, *at)).collect::<Result<Vec<_>>>()?;
        let sources = Vec::from_iter(self.sources.iter().filter(|source| group.contains(&source.targets[0])));
        let mut origin = Vec::new();
        for RowSource { map, rows, version, route, targets, guards, show_key } in &sources {
            log_migration(rows.keyspace.name(), *version, self.plans[targets[0]].declaration.types.version());
            let needs_origin = sources.len() > 1 || !route.keeps_keys();
            let (load, old_state) = (&mut switch.load, self.old_state);
            for_each_row(rows, guards, *show_key, &mut |key, row| {
                let Some((value, expiry)) = row else { return Ok(()) };
                origin.clear();
                if needs_origin {
                    put_varint(&mut origin, *map as u64);
                    origin.extend_from_slice(key);
                }
                let origin = &origin;
                RemainingSteps { route, load, outputs: &mut outputs, old_state, expiry, origin }.pass(key, value, None)
            })?;
        }

        let mut new_guards = Vec::new();
        for RowOutput { at, target, shape, .. } in outputs {
            let Some(NewShape { guard, recorded, .. }) = shape else { continue };
            let (types, graph) = (self.plans[at].declaration.types, recorded.into_inner().graph);
            if !graph.is_empty() {
                switch.put_records(record::shape_entries(&types.name, target.id, types.version(), &graph));
            }
            new_guards.push((&*types.name, Arc::new(guard)));
        }
        Ok(new_guards)
    }

    /// Adds the keyspaces and records of the map `at`.
    fn start(&self, switch: &mut MapSwitch<'a, E>, at: usize) -> Result<RowOutput<'r, 'a, E>> {
        let MapPlan { declaration, ref indexes, .. } = self.plans[at];
        let types = declaration.types;
        let name = &*types.name;
        let old = self.maps[at].as_ref();
        let sources = self.sources_of(at);

        // After a copy, the next open builds the indexes that the map had.
        let listed = if declaration.is_copy {
            old.and_then(|old| old.record.indexes.clone())
        } else {
            declaration.index_names()
        };
        let record = MapRecord { indexes: listed, ..types.new_record() };
        let target = switch.create(name, &record, old.map(|old| old.rows), Self::on_duplicate(types, &sources))?;
        switch.put_version(target.id, types.version())?;
        if let Some(old) = old {
            switch.delete_shape(name, old.record.version);
        }
        if let Some(layout) = &types.values.layout {
            switch.put_records([(record::layout_key(name), KeyWriter::of(&(target.id, layout.is_terminated)))]);
        }

        let shape = if sources.is_empty() { None } else { NewShape::start(self.db, declaration, &sources)? };
        Ok(RowOutput { at, target, shape, indexes: IndexBuilder::start(switch, target.id, declaration, indexes)? })
    }

    fn on_duplicate(types: &'a MapTypes, sources: &[&RowSource<'a, E>]) -> OnDuplicate<'a> {
        let describe =
            |source: &&RowSource<'a, E>| (source.map, source.rows.keyspace.name().to_owned(), source.show_key);
        let sources = Vec::from_iter(sources.iter().map(describe));
        OnDuplicate::Fail(Box::new(move |Duplicate { key, origin, .. }| {
            let mut origin = Decoder::new(origin);
            let map = origin.varint();
            let origin = origin.rest();
            let source = sources.iter().find(|source| Some(source.0 as u64) == map);
            let place = source.map(|(_, name, show_key)| format!("at key {} of map {name:?}: ", show_key(origin)));
            let message = format!(
                "{}another entry also gets the new key {} in map {:?}; make the keys distinct",
                place.unwrap_or_default(),
                (types.show_key)(key),
                types.name
            );
            Error::at_key(ErrorKind::Duplicate, message, origin, None)
        }))
    }
}

/// Collects the shape of the new values, which is recorded together with them.
struct NewShape<'r, E: Env> {
    guard: ShapeGuard,
    recorded: RefCell<RecordedShape>,
    /// The rows that are already at the declared version, and are copied as they are.
    unchanged: Option<&'r RowRange<E>>,
    db: &'r Engine<E>,
}

impl<'r, E: Env> NewShape<'r, E> {
    fn start(
        db: &'r Engine<E>,
        declaration: &MapDeclaration<'_>,
        sources: &[&'r RowSource<'_, E>],
    ) -> Result<Option<Self>> {
        let types = declaration.types;
        let Some(shape) = types.values.shape else { return Ok(None) };
        let guard = ShapeGuard::new(&types.name, types.version(), shape, true);
        let unchanged =
            sources.iter().copied().find(|source| matches!(source.route, Route::Output(_))).map(|source| &source.rows);
        let recorded = |guard: &ShapeGuard| match unchanged {
            Some(rows) => read_shape(guard, &rows.keyspace),
            None => Ok(RecordedShape { graph: ShapeGraph::default(), is_partial: false }),
        };

        let new = NewShape { recorded: RefCell::new(recorded(&guard)?), guard, unchanged, db };
        if let Some(graph) = new.guard.open(recorded(&new.guard)?, &|| scan(new.rows()), &[], 0, false)? {
            new.recorded.borrow_mut().graph = graph;
        }
        Ok(Some(new))
    }

    /// Returns the rows that another type may have written.
    fn rows(&self) -> DbIterator {
        self.unchanged.map_or_else(|| self.db.range(..[0; 0]), RowRange::iter)
    }

    fn add(&self, value: &[u8], emit: Emit<'_>) -> Result<()> {
        let Some(parts) = self.guard.unrecorded(value, None, emit)? else { return Ok(()) };
        let extended = RefCell::new(None);
        let save = |graph: &ShapeGraph| {
            extended.replace(Some(graph.clone()));
            Ok(())
        };
        self.guard.record(&parts, &self.recorded.borrow(), &|| scan(self.rows()), &[], &save)?;
        if let Some(graph) = extended.take() {
            self.recorded.replace(RecordedShape { graph, is_partial: false });
        }
        Ok(())
    }
}

/// Where the rows of one declared map go.
struct RowOutput<'r, 'a, E: Env> {
    at: usize,
    target: LoadTarget,
    indexes: Option<IndexBuilder<'a>>,
    shape: Option<NewShape<'r, E>>,
}

/// The rest of the way for whatever one source row has become.
struct RemainingSteps<'s, 'r, 'a, E: Env> {
    route: &'s Route<'s>,
    load: &'s mut BulkLoad<'a, E>,
    outputs: &'s mut [RowOutput<'r, 'a, E>],
    old_state: &'s dyn OldMaps,
    expiry: Option<u64>,
    /// The position of the source map as a varint, and the row's key there. Empty unless two rows could get the same key.
    origin: &'s [u8],
}

impl<E: Env> RemainingSteps<'_, '_, '_, E> {
    /// `emit` is `None` for a stored value, whose shape is already recorded.
    fn pass(&mut self, key: &[u8], value: &[u8], emit: Option<Emit<'_>>) -> Result<()> {
        let steps = match self.route {
            Route::Output(at) => return self.write(*at, key, value, emit),
            Route::Steps(steps) => steps,
        };
        for (step, route) in steps {
            (step.run)(key, value, &mut RemainingSteps { route, load: self.load, outputs: self.outputs, ..*self })?;
        }
        Ok(())
    }

    fn write(&mut self, at: usize, key: &[u8], value: &[u8], emit: Option<Emit<'_>>) -> Result<()> {
        let (bytes, bytes_max) = (value.len(), VALUE_BYTES_MAX - EXPIRY_BYTES);
        if bytes > bytes_max {
            return Err(Error::invalid_argument(format_args!("the new value has {bytes} bytes (at most {bytes_max})")));
        }
        let output = self.outputs.iter_mut().find(|output| output.at == at);
        let RowOutput { target, indexes, shape, .. } = output.expect("the map is in the group");
        if let (Some(shape), Some(emit)) = (shape, emit) {
            shape.add(value, emit)?;
        }
        self.load.put(*target, (key, value), self.expiry, self.origin)?;
        indexes.as_mut().map_or(Ok(()), |indexes| indexes.add_row(self.load, key, value, self.expiry))
    }
}

impl<E: Env> RowSink for RemainingSteps<'_, '_, '_, E> {
    fn put(&mut self, key: &[u8], value: &[u8], emit: Emit<'_>) -> Result<()> {
        self.pass(key, value, Some(emit))
    }

    fn old_maps(&self) -> &dyn OldMaps {
        self.old_state
    }
}
