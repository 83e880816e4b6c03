//! [`Planner`]: compares locked maps with their declarations, and finds the rows that they have to be built from.
//!
//! Release 0.4.0 migrated and copied maps in place. What it left half done is two ranges of rows at different versions,
//! which simply become two sources.

use super::graph::{Route, StepGraph};
use super::{EarlierPass, LockedMaps, MapDeclaration};
use crate::base::{Error, Result};
use crate::env::Env;
use crate::lsm::{DbIterator, Engine, Keyspace, MapHandles};
use crate::typed::MapMismatch;
use crate::typed::catalog::{MapTypes, NewRecords, check_formats};
use crate::typed::context::{open_guard, scan};
use crate::typed::index::{IndexPlan, check_no_filter};
use crate::typed::open::{LockedMap, OpenedMap, check_compatibility};
use crate::typed::record::{self, MapPhase};
use crate::typed::shape::ShapeGuard;
use std::ops::Bound;
use std::sync::Arc;

pub(super) struct UpgradePlan<'a, E: Env> {
    /// One for each declared map.
    pub(super) maps: Vec<MapPlan<'a, E>>,
    pub(super) sources: Vec<RowSource<'a, E>>,
    /// The earlier names of the new maps that this database has never had, each with its declared map. They are marked
    /// as moved too, or else an older release would start over with an empty map.
    pub(super) unused_names: Vec<(&'a MapTypes, usize)>,
}

/// What has to happen to one declared map.
pub(super) struct MapPlan<'a, E: Env> {
    pub(super) declaration: &'a MapDeclaration<'a>,
    pub(super) rows: RowPlan,
    pub(super) indexes: IndexPlan<E>,
}

pub(super) enum RowPlan {
    /// The rows stay in their keyspace.
    Keep { is_recorded: bool, new_records: NewRecords },
    /// A new keyspace gets the rows of the sources that lead to it, of which there may be none.
    Rebuild,
}

/// Rows of one version, and the steps that they go through.
pub(super) struct RowSource<'a, E: Env> {
    /// The position of their map among the locked ones.
    pub(super) map: usize,
    pub(super) rows: RowRange<E>,
    pub(super) version: u32,
    pub(super) route: Route<'a>,
    /// The declared maps at which the route ends.
    pub(super) targets: Vec<usize>,
    /// They check each row against the types that read it.
    pub(super) guards: Vec<Arc<ShapeGuard>>,
    pub(super) show_key: fn(&[u8]) -> String,
}

pub(super) struct RowRange<E: Env> {
    pub(super) keyspace: Keyspace<E>,
    bounds: (Bound<Vec<u8>>, Bound<Vec<u8>>),
}

impl<E: Env> RowRange<E> {
    /// Returns the rows after `key`, or all of them.
    pub(super) fn after(keyspace: &Keyspace<E>, key: Option<Vec<u8>>) -> Self {
        RowRange {
            keyspace: keyspace.clone(),
            bounds: (key.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded),
        }
    }

    fn through(keyspace: &Keyspace<E>, key: Vec<u8>) -> Self {
        RowRange { keyspace: keyspace.clone(), bounds: (Bound::Unbounded, Bound::Included(key)) }
    }

    pub(super) fn iter(&self) -> DbIterator {
        self.keyspace.range(self.bounds.clone())
    }

    fn is_empty(&self) -> Result<bool> {
        Ok(self.iter().keys().next().transpose()?.is_none())
    }
}

/// How some rows are stored.
struct StoredRows<'a, E: Env> {
    rows: RowRange<E>,
    version: u32,
    codec: &'a str,
}

impl<E: Env> MapPlan<'_, E> {
    pub(super) fn changes_map(&self) -> bool {
        !matches!(self.rows, RowPlan::Keep { is_recorded: true, .. }) || self.indexes.has_changes()
    }

    pub(super) fn only_adds_reverse_index(&self) -> bool {
        matches!(self.rows, RowPlan::Keep { is_recorded: true, .. }) && self.indexes.only_adds_reverse_index()
    }

    /// Opens a map that needs no change.
    pub(super) fn open(self, mut map: LockedMap<'_, E>, earlier: &EarlierPass) -> Result<OpenedMap<E>> {
        if let RowPlan::Keep { new_records, .. } = self.rows {
            map.register(new_records)?;
        }
        let indexes = map.open_indexes(self.declaration, earlier)?;
        Ok(map.into_opened(indexes))
    }
}

pub(super) struct Planner<'p, 'a, E: Env> {
    pub(super) db: &'a Engine<E>,
    pub(super) graph: &'p StepGraph<'a>,
    pub(super) maps: &'p mut LockedMaps<'a, E>,
    pub(super) earlier: &'p EarlierPass,
}

impl<'a, E: Env> Planner<'_, 'a, E> {
    /// Any failure that can be foreseen happens here, before a map has changed.
    pub(super) fn plan(&mut self) -> Result<UpgradePlan<'a, E>> {
        let declared = self.graph.declarations.len();
        let mut sources = Vec::new();
        for at in 0..self.maps.len() {
            sources.extend(if at < declared { self.rows_to_migrate(at)? } else { self.rows_to_move(at)? });
        }

        let mut maps = Vec::new();
        for at in 0..declared {
            let incoming = Vec::from_iter(sources.iter().filter(|source| source.targets.contains(&at)));
            let has_sources = !incoming.is_empty();
            if has_sources && incoming.iter().all(|source| source.map != at) {
                let kept = self.rows_to_keep(at, &incoming)?;
                sources.extend(kept);
            }
            maps.push(self.plan_map(at, has_sources)?);
        }
        let unused_names = self.unused_names(&maps)?;
        Ok(UpgradePlan { maps, sources, unused_names })
    }

    fn unused_names(&self, plans: &[MapPlan<'a, E>]) -> Result<Vec<(&'a MapTypes, usize)>> {
        let mut unused: Vec<(&MapTypes, usize)> = Vec::new();
        for (at, MapPlan { declaration, rows, .. }) in plans.iter().enumerate() {
            let steps = if matches!(rows, RowPlan::Rebuild) { &declaration.steps[..] } else { &[] };
            for from in steps.iter().map(|step| &step.types.from) {
                let is_used = self.graph.position(&from.name).is_some() || self.is_involved(&from.name);
                if !is_used && unused.iter().all(|(known, _)| known.name != from.name) {
                    check_compatibility(self.db, &from.name, "a move to another name")?;
                    unused.push((from, at));
                }
            }
        }
        Ok(unused)
    }

    fn is_involved(&self, name: &str) -> bool {
        self.maps.iter().flatten().any(|map| map.rows.name() == name)
    }

    /// Returns true if the declared map `at` takes over the name of one whose rows have moved as the steps say.
    fn reuses_name(&self, at: usize) -> bool {
        let name = &self.graph.declarations[at].types.name;
        self.maps[at].as_ref().is_some_and(|map| {
            matches!(map.record.phase, MapPhase::MovedTo(_)) && self.graph.splits(at, (name, map.record.version))
        })
    }

    fn plan_map(&mut self, at: usize, has_sources: bool) -> Result<MapPlan<'a, E>> {
        let declaration = &self.graph.declarations[at];
        if declaration.is_copy && !has_sources {
            let rows = RowPlan::Keep { is_recorded: true, new_records: Vec::new() };
            return Ok(MapPlan { declaration, rows, indexes: IndexPlan::default() });
        }

        let is_alone = self.maps.len() == 1;
        let reuses_name = self.reuses_name(at);
        if let (true, Some(map)) = (reuses_name, &mut self.maps[at]) {
            map.make_exclusive("replace")?;
        }
        let map = match &mut self.maps[at] {
            Some(map) if !has_sources && !reuses_name => map,
            map => {
                match map {
                    Some(map) if !declaration.is_copy => map.check_declared_indexes(declaration)?,
                    _ => check_no_filter(self.db, declaration)?,
                }
                let indexes = IndexPlan::for_new_rows(declaration);
                return Ok(MapPlan { declaration, rows: RowPlan::Rebuild, indexes });
            }
        };

        map.record.check_ready(&declaration.types.name)?;
        // An index decodes rows anyway, and a reset asks for them to be recorded.
        let mut new_records = map.check_types(declaration.indexes.is_some() || declaration.resets_shape)?;
        map.check_declared_indexes(declaration)?;
        // An index build writes the record anyway.
        if is_alone && !map.is_recorded && declaration.specs().is_empty() {
            map.register(std::mem::take(&mut new_records))?;
        }
        let indexes = map.plan_indexes(declaration, self.earlier)?;
        Ok(MapPlan { declaration, rows: RowPlan::Keep { is_recorded: map.is_recorded, new_records }, indexes })
    }

    /// Returns the rows of the declared map `at`, unless they need no step.
    fn rows_to_migrate(&mut self, at: usize) -> Result<Vec<RowSource<'a, E>>> {
        let declaration = &self.graph.declarations[at];
        let (Some(map), false) = (&mut self.maps[at], declaration.is_copy) else { return Ok(Vec::new()) };
        let (rows, record) = (map.rows, map.record.clone());
        if !map.has_version && declaration.has_step_from(rows.name()) {
            map.check_has_no_rows_of_unknown_version()?;
        }
        if declaration.resets_shape && matches!(self.earlier, EarlierPass::None) {
            map.forget_shape()?;
        }

        let progress = match record.phase {
            _ if declaration.steps.is_empty() => return Ok(Vec::new()),
            MapPhase::Ready if record.version != declaration.types.version() => None,
            MapPhase::MigratingTo(version) => {
                record::read_progress(&map.catalog, rows.name(), rows.id())?.map(|progress| (version, progress))
            }
            _ => return Ok(Vec::new()),
        };

        let mut sources = Vec::new();
        if let Some((version, (codec, last))) = &progress {
            let converted = StoredRows { rows: RowRange::through(rows, last.clone()), version: *version, codec };
            sources.push(self.source(at, at, converted)?);
        }
        let rows = RowRange::after(rows, progress.map(|(_, (_, last))| last));
        sources.push(self.source(at, at, StoredRows { rows, version: record.version, codec: &record.codec })?);
        Ok(sources)
    }

    /// Returns the rows of the map `from`, which is not declared, unless they have already moved.
    fn rows_to_move(&mut self, from: usize) -> Result<Vec<RowSource<'a, E>>> {
        let Some(map) = &self.maps[from] else { return Ok(Vec::new()) };
        let (rows, record) = (map.rows, map.record.clone());
        let mut declarations = self.graph.declarations.iter().enumerate();
        let (at, declaration) = declarations.find(|(_, it)| it.has_step_from(rows.name())).expect("a step reads it");

        let has_target = !declaration.is_copy && self.maps[at].as_ref().is_some_and(|map| map.is_recorded);
        match &record.phase {
            MapPhase::MovedTo(to) if *to == declaration.types.name || has_target || self.is_involved(to) => {
                return Ok(Vec::new());
            }
            MapPhase::MovingTo(to) if *to == declaration.types.name => {}
            _ => record.check_ready(rows.name())?,
        }
        if !map.has_version && !declaration.is_copy {
            return map.check_has_no_rows_of_unknown_version().map(|()| Vec::new());
        }
        check_compatibility(self.db, rows.name(), "a move to another name")?;
        if declaration.is_copy {
            map.types.check_version(record.version)?;
        }

        let (copied, last) = self.partial_copy(at, from)?.unzip();
        let stored = StoredRows { rows: RowRange::after(rows, last), version: record.version, codec: &record.codec };
        Ok(copied.into_iter().chain([self.source(at, from, stored)?]).collect())
    }

    /// Returns the rows that the map `at` already has in its declared version. It can then only take empty sources,
    /// because nothing says whether its rows are to be merged or were made from those sources.
    fn rows_to_keep(&mut self, at: usize, incoming: &[&RowSource<'a, E>]) -> Result<Option<RowSource<'a, E>>> {
        let Some(map) = &mut self.maps[at] else { return Ok(None) };
        map.make_exclusive("copy to")?;
        if map.is_empty()? {
            return Ok(None);
        }

        let (rows, record) = (map.rows, map.record.clone());
        for source in incoming {
            if !source.rows.is_empty()? {
                return Err(Error::invalid_argument(format_args!(
                    "cannot copy map {:?} to {:?}, which is not empty; choose another name, remove it with \
                     `drop_keyspace` if a rollback has left it behind, or merge both by raising its version and \
                     converting its own rows too",
                    source.rows.keyspace.name(),
                    rows.name()
                )));
            }
        }
        record.check_ready(rows.name())?;
        let stored = StoredRows { rows: RowRange::after(rows, None), version: record.version, codec: &record.codec };
        self.source(at, at, stored).map(Some)
    }

    /// Returns the rows that release 0.4.0 has copied from the map `other`, and the last key that it read there.
    fn partial_copy(&mut self, at: usize, other: usize) -> Result<Option<(RowSource<'a, E>, Vec<u8>)>> {
        let (Some(target), Some(source)) = (&self.maps[at], &self.maps[other]) else { return Ok(None) };
        let (rows, record) = (target.rows, target.record.clone());
        if record.phase != MapPhase::CopyingFrom(source.rows.name().into()) || source.record.phase == MapPhase::Ready {
            return Ok(None);
        }
        let Some((_, last)) = record::read_progress(&target.catalog, rows.name(), rows.id())? else { return Ok(None) };
        let copied = StoredRows { rows: RowRange::after(rows, None), version: record.version, codec: &record.codec };
        Ok(Some((self.source(at, at, copied)?, last)))
    }

    /// Finds the route of the `stored` rows of the map `from`, which must reach the declaration `at`, and checks the
    /// types that read them.
    fn source(&mut self, at: usize, from: usize, stored: StoredRows<'_, E>) -> Result<RowSource<'a, E>> {
        let map = self.maps[from].as_mut().expect("the map exists");
        let StoredRows { rows, version, codec } = stored;
        let name = &*map.types.name;
        let route = self.graph.route_to(at, (name, version))?;
        let (readers, key_readers) = (self.graph.readers((name, version)), self.graph.key_readers((name, version)));

        for (reader, step) in &readers {
            if map.is_recorded {
                for key_reader in &key_readers {
                    check_formats(name, [&map.record.keys, codec], [&key_reader.keys, &reader.values.codec])?;
                }
            } else if !step.is_some_and(|step| step.keeps_keys) {
                reader.check_existing_data(map.rows)?;
            }
            if version == map.record.version {
                map.stored().check_layout(&reader.values)?;
            }
        }
        map.make_exclusive(if from == at { "migrate" } else { "copy" })?;

        let mut guards = Vec::new();
        for (reader, step) in readers {
            let Some(shape) = reader.values.shape else { continue };
            // A step on values alone has no definition that could ask for a strict comparison.
            let is_strict = reader.is_strict() && !step.is_some_and(|step| step.keeps_keys);
            let guard = ShapeGuard::new(name, version, shape, is_strict);
            open_guard(&guard, map.rows, &|| scan(rows.iter()), &MapHandles::default(), true)?;
            guards.push(Arc::new(guard));
        }
        let show_key = key_readers[0].show_key;
        Ok(RowSource { map: from, rows, version, targets: route.targets(), route, guards, show_key })
    }
}

impl<E: Env> LockedMap<'_, E> {
    fn check_has_no_rows_of_unknown_version(&self) -> Result<()> {
        if self.is_empty()? {
            return Ok(());
        }
        let what = format!(
            "keyspace {:?} has data of an unknown version; open it once with `map` and that version's definition",
            self.rows.name()
        );
        Err(Error::mismatch(MapMismatch::UnknownVersion, what))
    }
}
