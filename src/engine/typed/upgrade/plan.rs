//! [`Planner`]: compares locked maps with their declarations, and finds the stored rows and the steps that have to run.
//!
//! The stored versions decide that, except for a copy from a map that stays as it is. Such a *fill* would be due at
//! every start, so the catalog records that its target has had it.
//!
//! Release 0.4.0 migrated and moved maps in place. What it left half done is two ranges of rows at different
//! definitions, which simply become two sources.

use super::graph::{Edge, MapVersion, StepGraph, node};
use super::steps::StepKind;
use super::{EarlierPass, LockedMaps};
use crate::base::{Error, Result};
use crate::lsm::{DB, Keyspace};
use crate::typed::catalog::{MapTypes, NewRecords, check_formats};
use crate::typed::index::{IndexPlan, check_no_filter};
use crate::typed::open::{LockedMap, MapRequest, OpenedMap};
use crate::typed::record::{self, MapPhase, MapRecord};
use std::ops::Bound;

pub(super) struct UpgradePlan<'a> {
    pub(super) db: &'a DB,
    /// One for each declared map.
    pub(super) maps: Vec<MapPlan<'a>>,
    pub(super) sources: Vec<StoredRows<'a>>,
    /// The steps that run, in the order of their starts.
    pub(super) edges: Vec<Edge<'a>>,
    /// The undeclared names whose rows move, with their markers. That includes names that this database has never had,
    /// or else an older release would start over with an empty map.
    pub(super) moved: Vec<(&'a str, MapRecord)>,
}

/// What has to happen to one declared map.
pub(super) struct MapPlan<'a> {
    pub(super) declaration: &'a MapRequest<'a>,
    pub(super) rows: RowPlan,
    pub(super) indexes: IndexPlan,
}

pub(super) enum RowPlan {
    /// The rows stay in their keyspace.
    Keep { is_recorded: bool, new_records: NewRecords },
    /// A new keyspace gets the rows at the declared definition, of which there may be none.
    Rebuild,
}

/// The rows that are stored at one definition.
pub(super) struct StoredRows<'a> {
    pub(super) at: MapVersion<'a>,
    /// The position of their map among the locked ones.
    map: usize,
    pub(super) keyspace: Keyspace,
    pub(super) bounds: (Bound<Vec<u8>>, Bound<Vec<u8>>),
    codec: String,
    /// True if steps have yet to add the other rows at this definition.
    is_partial: bool,
}

impl StoredRows<'_> {
    fn is_empty(&self) -> Result<bool> {
        Ok(self.keyspace.range(self.bounds.clone()).keys().next().transpose()?.is_none())
    }
}

impl UpgradePlan<'_> {
    pub(super) fn has_changes(&self) -> bool {
        !self.moved.is_empty() || self.maps.iter().any(MapPlan::changes_map)
    }

    pub(super) fn only_adds_reverse_indexes(&self) -> bool {
        let only_adds = |plan: &MapPlan<'_>| plan.keeps_rows() && plan.indexes.only_adds_reverse_index();
        self.moved.is_empty() && self.maps.iter().all(|plan| !plan.changes_map() || only_adds(plan))
    }
}

impl MapPlan<'_> {
    fn keeps_rows(&self) -> bool {
        matches!(self.rows, RowPlan::Keep { is_recorded: true, .. })
    }

    pub(super) fn changes_map(&self) -> bool {
        !self.keeps_rows() || self.indexes.has_changes()
    }

    /// Opens a map that needs no change.
    pub(super) fn open(self, mut map: LockedMap<'_>, earlier: &EarlierPass) -> Result<OpenedMap> {
        let indexes = map.open_indexes(self.declaration, earlier)?;
        if let RowPlan::Keep { mut new_records, .. } = self.rows {
            new_records.extend(indexes.as_ref().map(|indexes| map.new_stamp(indexes)).transpose()?.flatten());
            map.register(new_records)?;
        }
        Ok(map.into_opened(indexes))
    }
}

pub(super) struct Planner<'p, 'a> {
    pub(super) db: &'a DB,
    pub(super) graph: &'p StepGraph<'a>,
    /// The names of the maps, whether they exist or not.
    pub(super) names: &'p [&'a MapTypes],
    pub(super) maps: &'p mut LockedMaps<'a>,
    pub(super) earlier: &'p EarlierPass,
}

impl<'a> Planner<'_, 'a> {
    /// Any failure that can be foreseen happens here, before a map has changed.
    pub(super) fn plan(&mut self) -> Result<UpgradePlan<'a>> {
        let mut sources = Vec::new();
        for at in 0..self.maps.len() {
            sources.extend(self.stored_rows(at)?);
        }
        let edges = self.due_edges(&sources)?;

        let mut moved = Vec::new();
        for source in &sources {
            self.check_readers(source, &edges)?;
            let marker = self.check_destination(source, &edges)?;
            moved.extend(marker.filter(|(name, _)| !is_listed(&moved, name)));
        }

        let mut maps = Vec::new();
        for (at, declaration) in self.graph.declarations.iter().enumerate() {
            let own = node(&declaration.types);
            let has_steps = edges.iter().any(|edge| edge.to() == own);
            if !has_steps && self.recorded(own.0).is_none() {
                self.check_needs_no_source(at, &sources)?;
            }
            let is_elsewhere = |source: &StoredRows<'_>| source.map == at && (source.at != own || source.is_partial);
            maps.push(self.plan_map(at, has_steps || sources.iter().any(is_elsewhere))?);
        }

        for edge in self.graph.edges.iter().filter(|edge| edge.is_move()) {
            let name = edge.from().0;
            // A skipped release may have used the name again.
            let is_outdated = |map: &LockedMap<'a>| map.record.has_moved() && map.record.version < edge.from().1;
            let is_unused = self.graph.position(name).is_none() && self.recorded(name).is_none_or(is_outdated);
            if is_unused && !maps[edge.owner].keeps_rows() && !is_listed(&moved, name) {
                moved.push(self.marker(*edge, edge.step.from.new_record())?);
            }
        }
        Ok(UpgradePlan { db: self.db, maps, sources, edges, moved })
    }

    /// Returns the map `name` if its version is known.
    fn recorded(&self, name: &str) -> Option<&LockedMap<'a>> {
        self.maps.iter().flatten().find(|map| map.types.name == name && map.has_version)
    }

    /// Returns the rows of the map `at`, unless no step concerns it.
    fn stored_rows(&self, at: usize) -> Result<Vec<StoredRows<'a>>> {
        let Some(map) = &self.maps[at] else { return Ok(Vec::new()) };
        let (name, record) = (&*map.types.name, &map.record);
        let is_read = self.graph.edges.iter().any(|edge| edge.from().0 == name);
        if !is_read && !self.graph.edges.iter().any(|edge| edge.to().0 == name) {
            return Ok(Vec::new());
        }
        if !map.has_version && is_read {
            return map.check_has_no_rows_of_unknown_version().map(|()| Vec::new());
        }

        let rows = |version, codec: &str, bounds, is_partial| StoredRows {
            at: (name, version),
            map: at,
            keyspace: map.rows.clone(),
            bounds,
            codec: codec.to_owned(),
            is_partial,
        };
        let after = |last: Option<Vec<u8>>| (last.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        let own = |last, is_partial| rows(record.version, &record.codec, after(last), is_partial);
        let progress = |map: &LockedMap<'_>| record::read_progress(&map.catalog, map.rows.name(), map.rows.id());
        let moves = |from: &str, to: &str| {
            self.graph.edges.iter().any(|edge| edge.is_move() && (edge.from().0, edge.to().0) == (from, to))
        };
        Ok(match &record.phase {
            MapPhase::Ready => vec![own(None, false)],
            MapPhase::MovedTo(_) => Vec::new(),
            MapPhase::MigratingTo(version) => match progress(map)? {
                Some((codec, last)) => {
                    let converted = (Bound::Unbounded, Bound::Included(last.clone()));
                    vec![rows(*version, &codec, converted, true), own(Some(last), false)]
                }
                None => vec![own(None, false)],
            },
            MapPhase::MovingTo(to) if moves(name, to) => {
                let target = self.recorded(to).filter(|it| it.record.phase == MapPhase::CopyingFrom(name.into()));
                vec![own(target.map(progress).transpose()?.flatten().map(|(_, last)| last), false)]
            }
            // Unless the source is marked too, it may have been written since, and the rows so far are of no use.
            MapPhase::CopyingFrom(from) if moves(from, name) => {
                let is_marked = self.recorded(from).is_some_and(|source| source.record.phase != MapPhase::Ready);
                if !is_marked && !map.is_empty()? {
                    record.check_ready(name)?;
                }
                vec![own(None, true)]
            }
            _ => return record.check_ready(name).map(|()| Vec::new()),
        })
    }

    /// Returns the steps that have rows to start from, and a result that is needed.
    fn due_edges(&self, sources: &[StoredRows<'a>]) -> Result<Vec<Edge<'a>>> {
        let mut reached = Vec::from_iter(sources.iter().map(|source| source.at));
        let mut due: Vec<Edge<'a>> = Vec::new();
        let mut visited = 0;
        while let Some(&from) = reached.get(visited) {
            if !reached[..visited].contains(&from) {
                for edge in self.graph.edges_from(from) {
                    if self.is_due(*edge)? {
                        due.push(*edge);
                        reached.push(edge.to());
                    }
                }
            }
            visited += 1;
        }

        // Nothing says whether the rows that a map already has are to be merged, or were made from the same source.
        let mut edges = Vec::new();
        for edge in self.graph.edges.iter().filter(|edge| due.iter().any(|due| std::ptr::eq(due.step, edge.step))) {
            let target = sources.iter().find(|source| source.at == edge.to() && !source.is_partial);
            if !target.map_or(Ok(true), StoredRows::is_empty)? {
                if has_rows(edge.from(), &due, sources)? {
                    return Err(occupied(edge.from().0, edge.to().0));
                }
                continue;
            }
            edges.push(*edge);
        }
        Ok(edges)
    }

    fn is_due(&self, edge: Edge<'a>) -> Result<bool> {
        if edge.is_copy() {
            return self.lacks_copy(edge.to(), edge.from());
        }
        if edge.is_move() || self.graph.position(edge.from().0).is_some() {
            return Ok(true);
        }
        any(self.graph.edges_from(edge.to()), |next| self.is_due(next))
    }

    /// Returns true unless the definition `target`, or what has become of it, has had its copy from `source`.
    fn lacks_copy(&self, target: MapVersion<'a>, source: MapVersion<'a>) -> Result<bool> {
        let Some(map) = self.recorded(target.0) else {
            let is_needed = self.graph.declared_at(target).is_some();
            return Ok(is_needed || any(self.graph.edges_from(target), |next| self.lacks_copy(next.to(), source))?);
        };

        let stored = map.record.version;
        if map.record.has_moved() {
            return Ok(stored < target.1);
        }
        if stored != target.1 {
            return Ok(stored < target.1 || self.graph.lineage((target.0, stored)).any(|later| later == target));
        }
        let was_filled = record::read::<()>(&map.catalog, &record::fill_key(target.0, source.0), map.rows.id())?;
        Ok(was_filled.is_none() && (!self.graph.stays_at(source) || map.is_empty()?))
    }

    /// Checks the types of the steps that read `source`.
    fn check_readers(&self, source: &StoredRows<'a>, edges: &[Edge<'a>]) -> Result<()> {
        let map = self.maps[source.map].as_ref().expect("the map exists");
        let (name, version) = source.at;
        let readers = Vec::from_iter(edges.iter().filter(|edge| edge.from() == source.at).map(|edge| edge.step));
        let declared = self.graph.declared_at(source.at).filter(|_at| source.is_partial);
        if readers.is_empty() && declared.is_none() {
            return Ok(());
        }

        let resets_shape = self.graph.declarations.get(source.map).is_some_and(|it| it.resets_shape);
        let key_readers = self.graph.key_readers(source.at);
        let steps = readers.into_iter().map(|step| (&step.from, step.kind != StepKind::Values));
        for (reader, reads_keys) in steps.chain(declared.map(|at| (&self.graph.declarations[at].types, true))) {
            if map.is_recorded {
                for key_reader in &key_readers {
                    check_formats(name, [&map.record.keys, &source.codec], [&key_reader.keys, &reader.codec])?;
                }
            } else if reads_keys {
                reader.check_existing_data(map.rows)?;
            }
            if version == map.record.version {
                map.stored().check_layout(reader)?;
            }
            if !resets_shape {
                reader.check_shape(&map.stored().shape(version)?)?;
            }
        }
        Ok(())
    }

    /// Fails unless the rows of `source` and their indexes have a place to go. Returns the marker if its name does not.
    fn check_destination(
        &mut self,
        source: &StoredRows<'a>,
        edges: &[Edge<'a>],
    ) -> Result<Option<(&'a str, MapRecord)>> {
        let (graph, name) = (self.graph, source.at.0);
        let moves = Vec::from_iter(graph.moves_from(source.at));
        let map = self.maps[source.map].as_mut().expect("the map exists");
        for edge in &moves {
            map.check_indexes_are_known(&graph.declarations[edge.owner], "")?;
        }
        if let Some(at) = graph.position(name) {
            let stays = graph.lineage(source.at).any(|later| graph.declared_at(later).is_some());
            return if stays || !moves.is_empty() { Ok(None) } else { Err(graph.missing_step(at, source.at)) };
        }

        let Some(&first) = moves.first() else {
            if let Some(edge) = graph.edges.iter().find(|edge| edge.from().0 == name && edge.is_move()) {
                return Err(graph.missing_step(edge.owner, source.at));
            }
            for edge in edges.iter().filter(|edge| edge.from().0 == name && edge.is_copy()) {
                let or_keep = format!(", or declare map {name:?} in the same `upgrade` if it stays");
                map.check_indexes_are_known(&graph.declarations[edge.owner], &or_keep)?;
            }
            return Ok(None);
        };
        map.make_exclusive("move")?;
        let record = map.record.clone();
        self.marker(first, record).map(Some)
    }

    /// A marker has the last version of its name, so that only a later one can take the name over.
    fn marker(&self, edge: Edge<'a>, record: MapRecord) -> Result<(&'a str, MapRecord)> {
        let name = edge.from().0;
        let starts = self.graph.edges.iter().map(|edge| edge.from()).filter(|start| start.0 == name);
        let version = starts.map(|start| start.1).fold(record.version, u32::max);
        let phase = MapPhase::MovedTo(self.graph.declarations[edge.owner].types.name.clone());
        Ok((name, MapRecord { version, indexes: None, phase, ..record }))
    }

    /// Fails if the new map `at` would start empty because its source has moved on.
    fn check_needs_no_source(&self, at: usize, sources: &[StoredRows<'a>]) -> Result<()> {
        for edge in self.graph.edges.iter().filter(|edge| edge.owner == at && edge.from().0 != edge.to().0) {
            let Some(map) = self.recorded(edge.from().0) else { continue };
            if self.graph.reuses_name((edge.from().0, map.record.version), map.record.has_moved(), edge.from()) {
                continue;
            }
            if let MapPhase::MovedTo(to) = &map.record.phase
                && (edge.is_copy() || self.names.iter().all(|types| types.name != *to))
            {
                return map.record.check_ready(edge.from().0);
            }
            let has_moved_on = |source: &&StoredRows<'a>| source.at.0 == edge.from().0 && edge.is_copy();
            if let Some(source) = sources.iter().find(has_moved_on)
                && !source.is_empty()?
            {
                return Err(self.graph.missing_step(at, source.at));
            }
        }
        Ok(())
    }

    fn plan_map(&mut self, at: usize, has_new_rows: bool) -> Result<MapPlan<'a>> {
        let (graph, is_alone) = (self.graph, self.maps.len() == 1);
        let declaration = &graph.declarations[at];
        let rebuild = MapPlan { declaration, rows: RowPlan::Rebuild, indexes: IndexPlan::for_new_rows(declaration) };
        let Some(map) = &mut self.maps[at] else { return check_no_filter(self.db, declaration).map(|()| rebuild) };

        // A program that knows where the rows have moved can give their name to a new map, or move them back.
        let stored = (&*declaration.types.name, map.record.version);
        let is_rebuilt = match &map.record.phase {
            MapPhase::MovedTo(to) => {
                let moves_back = |edge: &Edge<'a>| edge.owner == at && edge.is_move() && edge.from().0 == to;
                graph.moves_from(stored).next().is_some() || has_new_rows && graph.edges.iter().any(moves_back)
            }
            _ => has_new_rows,
        };
        if is_rebuilt {
            map.check_declared_indexes(declaration)?;
            return map.make_exclusive("migrate").map(|()| rebuild);
        }

        map.record.check_ready(stored.0)?;
        let resets_shape = declaration.resets_shape && matches!(self.earlier, EarlierPass::None);
        let mut new_records = map.check_types(resets_shape)?;
        map.check_declared_indexes(declaration)?;
        for (key, value) in graph.fill_records(at, map.rows.id()) {
            if map.catalog.get(&key)?.as_deref() != Some(value.as_ref()) {
                new_records.push((key, value));
            }
        }
        // An index build writes the record anyway.
        if is_alone && !map.is_recorded && declaration.specs().is_empty() {
            map.register(std::mem::take(&mut new_records))?;
        }
        let indexes = map.plan_indexes(declaration, self.earlier)?;
        Ok(MapPlan { declaration, rows: RowPlan::Keep { is_recorded: map.is_recorded, new_records }, indexes })
    }
}

impl StepGraph<'_> {
    /// Returns the records which say that the declared map `at`, in the keyspace `id`, has had its fills.
    pub(super) fn fill_records(&self, at: usize, id: u32) -> NewRecords {
        let fills = self.edges.iter().filter(|edge| edge.owner == at && edge.is_copy() && self.stays_at(edge.from()));
        let name = &self.declarations[at].types.name;
        fills.map(|edge| (record::fill_key(name, edge.from().0), crate::typed::KeyWriter::of(&id))).collect()
    }
}

fn is_listed(moved: &[(&str, MapRecord)], name: &str) -> bool {
    moved.iter().any(|(other, _)| *other == name)
}

fn any<'a>(edges: &[Edge<'a>], holds: impl Fn(Edge<'a>) -> Result<bool>) -> Result<bool> {
    edges.iter().try_fold(false, |found, edge| Ok(found || holds(*edge)?))
}

/// Returns true if any stored row reaches `at` through `edges`.
fn has_rows<'a>(at: MapVersion<'a>, edges: &[Edge<'a>], sources: &[StoredRows<'a>]) -> Result<bool> {
    for source in sources.iter().filter(|source| source.at == at) {
        if !source.is_empty()? {
            return Ok(true);
        }
    }
    any(edges, |edge| Ok(edge.to() == at && has_rows(edge.from(), edges, sources)?))
}

fn occupied(source: &str, target: &str) -> Error {
    Error::invalid_argument(format_args!(
        "cannot take the rows of map {source:?} to {target:?}, which is not empty; merge both by raising the version of \
         {target:?} and converting its own rows too, or remove it with `drop_map` if a rollback has left it behind"
    ))
}

impl LockedMap<'_> {
    fn check_has_no_rows_of_unknown_version(&self) -> Result<()> {
        if self.is_empty()? {
            return Ok(());
        }
        Err(Error::invalid_argument(format_args!(
            "keyspace {:?} has data of an unknown version; open it once with `map` and that version's definition",
            self.rows.name()
        )))
    }
}
