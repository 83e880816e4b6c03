//! Carries out the plans of an upgrade: writes the new rows and index entries beside the old data, and switches to them.

use super::graph::{StepGraph, node};
use super::plan::{MapPlan, RowPlan, UpgradePlan};
use super::rows::{RowFlow, for_each_row, row_error};
use super::steps::StepKind;
use super::{LockedMaps, MapSwitch};
use crate::base::Result;
use crate::base::panics::catch_panic;
use crate::base::sort::SharedSort;
use crate::lsm::{DB, OnDuplicate};
use crate::typed::KeyWriter;
use crate::typed::catalog::NewRecords;
use crate::typed::index::IndexBuilder;
use crate::typed::open::LockedMap;
use crate::typed::record::{self, MapRecord};
use aidb_env::hooks;
use aidb_env::planted;
use std::cell::RefCell;
use std::ops::Bound;

/// Builds and switches all maps whose plans change them.
pub(super) fn upgrade<'a>(graph: &StepGraph<'a>, mut maps: LockedMaps<'a>, plan: UpgradePlan<'a>) -> Result<()> {
    let db = plan.db;
    if let ([Some(map)], [MapPlan { declaration, rows: RowPlan::Keep { new_records, .. }, .. }]) =
        (&mut maps[..], &plan.maps[..])
        && map.index_if_empty(declaration, new_records)?
    {
        return Ok(());
    }

    for (plan, map) in plan.maps.iter().zip(&mut maps).filter(|(plan, _)| plan.indexes.has_changes()) {
        if let (RowPlan::Keep { .. }, Some(map)) = (&plan.rows, map) {
            map.make_exclusive("change the indexes of")?;
        }
    }
    // The other maps stay usable meanwhile.
    for (at, map) in maps.iter_mut().enumerate() {
        map.take_if(|map| map.fence.is_none() && !plan.maps.get(at).is_some_and(MapPlan::changes_map));
    }

    let mut switch = rebuild_maps(db, graph, &maps, &plan)?;
    for (plan, map) in plan.maps.iter().zip(&maps).filter(|(plan, _)| plan.changes_map()) {
        if let (RowPlan::Keep { new_records, .. }, Some(map)) = (&plan.rows, map) {
            index_rows(&mut switch, map, plan, new_records)?;
            switch.load.write_tables()?;
        }
    }
    for (name, marker) in &plan.moved {
        switch.create(name, marker, db.find_keyspace(name).as_ref(), OnDuplicate::KeepLast)?;
    }

    let seq = switch.commit()?;
    for fence in maps.iter_mut().flatten().filter_map(|map| map.fence.as_mut()) {
        fence.set_changed_at(seq);
    }
    hooks::reached("map.upgraded");
    Ok(())
}

/// Writes the new keyspaces of the maps whose rows change.
fn rebuild_maps<'a>(
    db: &'a DB,
    graph: &StepGraph<'a>,
    maps: &LockedMaps<'a>,
    plan: &UpgradePlan<'a>,
) -> Result<MapSwitch<'a>> {
    // Steps that can read other maps go first, so that what they read has seldom been streamed already.
    let mut rebuilt = Vec::from_iter((0..plan.maps.len()).filter(|at| matches!(plan.maps[*at].rows, RowPlan::Rebuild)));
    let may_read = |at: usize| plan.edges.iter().any(|edge| edge.owner == at && edge.step.kind != StepKind::Values);
    rebuilt.order_by_key(|at| (!may_read(*at), &graph.declarations[*at].types.name));

    let moment = db.moment();
    let read = RefCell::default();
    loop {
        let flow = RowFlow::new(graph, (&plan.sources, &plan.edges), &moment, &read);
        let mut switch = MapSwitch::new(db);
        let mut built = Ok(());
        for at in &rebuilt {
            built = rebuild_map(&mut switch, &flow, *at, maps[*at].as_ref(), &plan.maps[*at]);
            if built.is_err() {
                break;
            }
            planted!("map_upgrade_commits_each_map" => if Some(at) != rebuilt.last() {
                std::mem::replace(&mut switch, MapSwitch::new(db)).commit()?;
            });
        }
        planted!("map_step_reads_other_run" => flow.must_restart.set(false));
        if !flow.must_restart.get() {
            return built.map(|()| switch);
        }
        hooks::reached("map.upgrade_restarted");
    }
}

fn rebuild_map<'a>(
    switch: &mut MapSwitch<'a>,
    flow: &RowFlow<'_, 'a>,
    at: usize,
    old: Option<&LockedMap<'a>>,
    plan: &MapPlan<'a>,
) -> Result<()> {
    let types = &plan.declaration.types;
    let (name, version) = node(types);
    let record = MapRecord { indexes: plan.declaration.index_names(), ..types.new_record() };
    let target = switch.create(name, &record, old.map(|old| old.rows), flow.on_duplicate((name, version)))?;
    switch.put_version(target.id, version)?;
    switch.put_records(flow.graph.fill_records(at, target.id));
    if let Some(old) = old {
        switch.delete_shape(name, old.record.version);
    }
    if let Some(shape) = types.shape.schema() {
        switch.put_records(record::shape_entries(name, target.id, version, shape));
    }
    if let Some(layout) = &types.layout {
        switch.put_records([(record::layout_key(name), KeyWriter::of(&(target.id, layout.is_terminated)))]);
    }

    let mut indexes = IndexBuilder::start(switch, target.id, plan.declaration, &plan.indexes)?;
    let load = &mut switch.load;
    flow.produce((name, version), &mut |row| {
        load.put(target, (row.key, row.value), row.expiry, row.origin)?;
        indexes.as_mut().map_or(Ok(()), |indexes| indexes.add_row(load, row.key, row.value, row.expiry))
    })?;
    load.write_tables()
}

/// Changes the indexes of a map whose rows stay where they are.
fn index_rows<'a>(
    switch: &mut MapSwitch<'a>,
    map: &LockedMap<'a>,
    plan: &MapPlan<'a>,
    new_records: &NewRecords,
) -> Result<()> {
    let declaration = plan.declaration;
    let (name, id) = (map.rows.name(), map.rows.id());
    switch.put_main_record(name, id, &MapRecord { indexes: declaration.index_names(), ..map.record.clone() });
    switch.put_records(new_records.iter().cloned());

    let Some(mut builder) = IndexBuilder::start(switch, id, declaration, &plan.indexes)? else { return Ok(()) };
    let load = &mut switch.load;
    let deletes = load.add_to(map.rows, OnDuplicate::KeepLast)?;
    let start = builder.indexed_up_to().map_or(Bound::Unbounded, Bound::Excluded);
    let now = map.db.clock();
    for_each_row(map.rows.range((start, Bound::Unbounded)).including_expired(), &mut |row| {
        // Otherwise a clock that is set back could revive the row without its index entries.
        if row.expiry.is_some_and(|expiry| expiry <= now) {
            return load.delete(deletes, row.key);
        }
        let added = catch_panic("an index function", || builder.add_row(load, row.key, row.value, row.expiry));
        added.flatten().map_err(|error| row_error(error, name, map.types.show_key, row.key))
    })
}
