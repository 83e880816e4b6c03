//! Upgrades: migrates, moves and indexes any number of maps, completely or not at all.
//!
//! An upgrade runs on the caller's thread, and never changes a row in place:
//!
//! 1. Lock the maps, and compare them with their declarations (`plan`). Usually nothing differs, and they just open.
//! 2. Shut out all writers of the maps that change. Pass their rows through the steps (`steps`, `graph`, `rows`),
//!    and `build` writes the results and their index entries to the tables of new keyspaces.
//! 3. Switch to those keyspaces, and add the new catalog records, in one MANIFEST edit (`switch`).
//!
//! Rows of different versions therefore never share a keyspace ID, and each catalog record names the ID that it
//! describes. A repair that brings back an old record or old rows cannot combine them with new ones.
//!
//! **Invariant:** after a crash or a failure, all maps are as they were before the upgrade, or all are upgraded.
//! **Tripped by** `ingest_switches_keyspaces_apart` and `map_upgrade_commits_each_map`.

mod build;
mod graph;
#[cfg(test)]
mod history_tests;
mod old_state;
mod plan;
mod rows;
mod set;
mod steps;
mod switch;
#[cfg(test)]
mod tests;

pub use old_state::OldRows;
pub use set::MapSet;
pub use steps::StepOutput;

pub(crate) use set::{AssembleMaps, MapRequests};
pub(super) use steps::{RowMerge, RustType, Step, StepKind};
pub(super) use switch::MapSwitch;

use super::open::{LockedMap, MapRequest, OpenedMap};
use crate::base::{Error, ErrorKind, Result, logging};
use crate::lsm::{DB, Keyspace, KeyspaceOptions};
use graph::{MapVersion, StepGraph};
use plan::{Planner, UpgradePlan};

/// Opening takes two passes, and another whenever a concurrent call with other declarations gets in between.
const PASSES_MAX: usize = 16;

/// What an earlier pass of the same call has done.
#[derive(Clone)]
pub(super) enum EarlierPass {
    None,
    /// It has upgraded the maps, so explicit requests to rebuild something are fulfilled.
    Upgraded,
    /// It has failed to add the reverse indexes that release 0.4.0 did not have. Only writes need them.
    LacksReverseIndex(Error),
}

/// The maps that a call involves. The declared ones come first, and those that do not exist are `None`.
type LockedMaps<'a> = Vec<Option<LockedMap<'a>>>;

/// Opens the declared maps, after upgrading them together if necessary.
pub(super) fn open_all(db: &DB, declarations: &[MapRequest<'_>]) -> Result<Vec<OpenedMap>> {
    for declaration in declarations {
        declaration.validate()?;
    }
    let _allowed = db.leave_closure();

    // An upgrade replaces the keyspaces and their locks, so the maps are opened in another pass.
    let mut earlier = EarlierPass::None;
    for _ in 0..PASSES_MAX {
        let opened = with_plan(db, declarations, &earlier.clone(), &mut |graph, maps, plan| {
            if !plan.has_changes() {
                let pairs = plan.maps.into_iter().zip(maps);
                let opened = pairs.map(|(plan, map)| plan.open(map.expect("it exists"), &earlier));
                return opened.collect::<Result<_>>().map(Some);
            }

            let is_optional = plan.only_adds_reverse_indexes();
            earlier = match build::upgrade(graph, maps, plan) {
                Ok(()) => EarlierPass::Upgraded,
                Err(error) if is_optional && leaves_reads_possible(&error) => EarlierPass::LacksReverseIndex(error),
                Err(error) => return Err(error),
            };
            Ok(None)
        })?;
        if let Some(opened) = opened {
            return Ok(opened);
        }
    }

    let names = Vec::from_iter(declarations.iter().map(|declaration| &declaration.types.name));
    Err(Error::invalid_argument(format_args!(
        "the maps {names:?} still differ from their declarations after {PASSES_MAX} upgrades; declare them the same way \
         in every thread, or check the database with `aidb verify`"
    )))
}

fn log_step(from: MapVersion<'_>, to: MapVersion<'_>) {
    logging::info!(map = %from.0, from = %from.1, to_map = %to.0, to = %to.1, "migrating a map");
}

fn leaves_reads_possible(error: &Error) -> bool {
    error.damaged_file().is_some() || matches!(error.kind(), ErrorKind::NoSpace | ErrorKind::InvalidArgument)
}

type UsePlan<'f, T> = &'f mut dyn for<'a> FnMut(&StepGraph<'a>, LockedMaps<'a>, UpgradePlan<'a>) -> Result<T>;

/// Locks the declared maps and those that their steps start from, and calls `body` with the plan for them.
fn with_plan<T>(db: &DB, declarations: &[MapRequest<'_>], earlier: &EarlierPass, body: UsePlan<'_, T>) -> Result<T> {
    let graph = &StepGraph::new(declarations)?;
    let mut involved = Vec::from_iter(declarations.iter().map(|declaration| &declaration.types));
    for edge in &graph.edges {
        if !involved.iter().any(|types| types.name == edge.from().0) {
            involved.push(&edge.step.from);
        }
    }

    // Two calls that lock the same maps in opposite orders would deadlock.
    let catalog = (involved.len() > 1).then(|| db.catalog()).transpose()?;
    let _only_call = catalog.as_ref().map(Keyspace::lock_map_handles);

    // A new map that is opened together with others must not exist unless their upgrade succeeds.
    let exists = |name: &str| involved.len() == 1 || db.find_keyspace(name).is_some();
    let open =
        |types: &&super::MapTypes| exists(&types.name).then(|| db.keyspace(&types.name, KeyspaceOptions::default()));
    let keyspaces = involved.iter().map(|types| open(types).transpose()).collect::<Result<Vec<_>>>()?;

    // A plain open may hold up the async write queue, so it must not wait for a long job.
    if let ([Some(rows)], [declaration]) = (&keyspaces[..], declarations)
        && declaration.steps.is_empty()
        && declaration.indexes.is_none()
    {
        rows.check_not_fenced()?;
    }

    let locked = keyspaces.iter().zip(&involved).map(|(rows, types)| Some(LockedMap::new(db, rows.as_ref()?, types)));
    let mut maps = locked.map(Option::transpose).collect::<Result<LockedMaps<'_>>>()?;
    let plan = Planner { db, graph, names: &involved, maps: &mut maps, earlier }.plan()?;
    body(graph, maps, plan)
}
