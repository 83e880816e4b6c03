//! Runs an engine workload on a typed map, under the same faults, durability oracle and versioned model.
//!
//! Any step is valid: merges and ingests become puts, and checkpoints, backups and read-only views become scans.
//!
//! **Invariants**, beyond those of the engine:
//! - Keys and values read back exactly, and keys sort like the tuples that they encode.
//! - A lossy value is rejected, and leaves the rest of its batch or transaction intact.
//! - A map that holds data cannot be opened with other types, whether after a crash or a repair.
//! - A type that would misread a rare variant of a `Postcard` value never returns it.

mod client;
mod evolution;
mod schema;

use super::repair::{has_injected_corruption, values_can_vanish};
use super::trials::may_lack_space;
use super::workload::{End, EngineOp, EngineWorkload, MapCodec, MapOptions, Step};
use crate::check::durability::Content;
use crate::check::history::{History, Time};
use crate::check::value::Keys;
use crate::host::{block_on, world};
use crate::profile::database::{DIR, Database, DatabaseState, state_hash};
use crate::profile::shared::{self, State, Subject};
use crate::profile::{Run, drive};
use crate::{Harness, SimEnv, Violation, WorldConfig};
use aidb::env::{Disk, Env};
use aidb::lsm::repair_in;
use aidb::{AsyncDb, DB, Engine, ErrorKind, Json, MapDef, Options, Plain, Postcard, RepairOptions, Result};
use client::{MapClient, TypedClient};
use evolution::Evolution;
use schema::UnsignedRecord;
use std::path::Path;
use std::rc::Rc;

const MAP_NAME: &str = "typed";
const CODECS: [MapCodec; 3] = [MapCodec::Plain, MapCodec::Json, MapCodec::Postcard];
const TYPED_ONE_IN: u64 = 6;
/// The share of the typed runs that include an [`Evolution`].
const EVOLVING_ONE_IN: u64 = 4;

/// The bugs in migrations, indexes and shapes that the simulator can switch on: name and effect.
pub(crate) const MAP_PLANTED_BUGS: &[(&str, &str)] = &[
    ("index_allows_duplicate", "a write takes a unique key from another row"),
    ("index_build_not_resumed", "an interrupted index build counts as finished"),
    ("index_keeps_old_entry", "a write leaves the row's previous index entries in place"),
    ("index_keeps_old_expiry", "an index entry keeps its expiry when the row gets a new one"),
    ("map_job_drops_expiry", "migrations, copies and index builds write entries without their expiry"),
    ("map_progress_committed_late", "a migration commits its progress separately from the rows"),
    ("map_shape_not_extended", "a value that uses a new part of its type is written without recording that"),
    ("map_update_drops_expiry", "`update` removes the expiry"),
];

type Shared = shared::Shared<TypedMap>;

/// Returns the options of the typed map, if `seed` uses one.
pub(super) fn options_of(seed: u64) -> Option<MapOptions> {
    let turn = seed / TYPED_ONE_IN;
    let codec = CODECS[(turn % CODECS.len() as u64) as usize];
    let evolves = turn % EVOLVING_ONE_IN == EVOLVING_ONE_IN - 1;
    (seed % TYPED_ONE_IN == TYPED_ONE_IN - 1).then_some(MapOptions { codec, evolves })
}

/// Runs a workload that uses a typed map.
pub(super) fn run(world: &WorldConfig, workload: &EngineWorkload) -> Run {
    drive::run::<TypedMap>(world, workload)
}

fn map_options(shared: &Shared) -> MapOptions {
    shared.plan().workload.map.expect("the workload uses a typed map")
}

/// Marker type for a typed map as the system under test.
enum TypedMap {}

#[derive(Default)]
struct TypedState {
    kept: DatabaseState,
    evolution: Rc<Evolution>,
}

impl Subject for TypedMap {
    type Workload = EngineWorkload;
    type Op = EngineOp;
    type End = End;
    type History = History;
    type Fixed = Keys;
    type Own = TypedState;

    const NAME: &'static str = "typed map";
    const OPENINGS_MAX: u32 = 4;

    fn steps(workload: &EngineWorkload) -> &[Step] {
        &workload.steps
    }

    fn begin(workload: &EngineWorkload) -> (Keys, History, TypedState) {
        (workload.keys(), History::default(), TypedState::default())
    }

    fn tick(history: &mut History) -> Time {
        history.tick()
    }

    fn on_error(state: &mut State<Self>, error: &aidb::Error) {
        state.own.kept.on_error(&mut state.history, error);
    }

    fn serve_once(env: &SimEnv, shared: &Shared) -> bool {
        let Some(opened) = recover(env, shared) else { return true };
        shared.run_clients(
            env,
            || (Rc::clone(&opened.client), None),
            |(client, held), id, op| client.step(id, &op.call, held),
        );
        shared.failed() || shared.end_opening(|close| opened.shut_down(shared, close))
    }

    fn same_process(state: &State<Self>) -> bool {
        state.history.commits.len().is_multiple_of(2)
    }

    fn finish(env: &SimEnv, shared: &Shared) {
        let Some(opened) = recover(env, shared) else { return };
        shared.finish(&opened.engine, opened.client.delete_first_key());
        if !has_injected_corruption()
            && !may_lack_space(env)
            && let Err(error) = opened.check_repair(env, shared)
        {
            shared.record_side_error(|| "the repair of a typed map".into(), &error);
        }
        opened.shut_down(shared, true);
    }

    fn survived(state: &mut State<Self>, harness: &Harness) -> Option<Violation> {
        state.own.kept.survived(harness)
    }

    fn check_files(harness: &mut Harness, shared: &Shared) {
        shared.scrub(harness);
    }

    fn state_hash(state: &State<Self>) -> u64 {
        state_hash(&state.history)
    }
}

impl Database for TypedMap {
    fn kept(own: &mut TypedState) -> &mut DatabaseState {
        &mut own.kept
    }
}

/// Starts the next releases of the evolving application, under the run's faults.
fn evolve(env: &SimEnv, shared: &Shared) {
    let workload = &shared.plan().workload;
    if !map_options(shared).evolves {
        return;
    }
    let batch_bytes = 1 << (env.rand_u64() % 8);
    world().machines.borrow_mut().get(env.process().node).limits.insert("map.batch_bytes", batch_bytes);

    let evolution = shared.with(|state| Rc::clone(&state.own.evolution));
    for _ in 0..2 {
        // Corruption can take away acknowledged commits, which this model does not allow for.
        if !has_injected_corruption()
            && let Err(error) = evolution.start(env, "/evolving", &workload.options.options(env.incarnation()))
        {
            return shared.record_side_error(|| "a release of the evolving application".into(), &error);
        }
    }
}

/// Opens the map and checks its contents.
fn recover(env: &SimEnv, shared: &Shared) -> Option<OpenMap> {
    evolve(env, shared);
    let (opening, had_data) = shared.with(|state| (state.counts.recoveries, !state.history.base.is_empty()));
    let options = shared.plan().workload.options.opened(opening, env.incarnation());
    let opened = shared.open(env, || OpenMap::open(env, shared, DIR, &options, had_data))?;

    let content = shared.read_all(env, |backward| opened.client.read_all(backward).map(Some));
    let verify = |content: Content| shared.verify_recovery(content, opened.engine.visible_seq().0, |_, _| Ok(()));
    if content.is_some_and(verify) {
        return Some(opened);
    }
    opened.shut_down(shared, false);
    None
}

/// Reads the map with a type that has another kind of number in one variant.
fn check_misreading_type(env: &SimEnv, shared: &Shared, engine: &Engine<SimEnv>) -> Result<()> {
    // A small sample leaves the check to the reads.
    let sample_rows = shared.with(|state| state.counts.recoveries) % 3;
    world().machines.borrow_mut().get(env.process().node).limits.insert("map.sample_rows", sample_rows);

    let map = match engine.map(MapDef::<schema::MapKey, UnsignedRecord, Postcard>::new(MAP_NAME)) {
        Err(error) if *error.kind() == ErrorKind::InvalidArgument => return Ok(()),
        map => map?,
    };
    for row in map.iter() {
        match row {
            Ok((_, record)) => shared.expect("a changed type misreads a value", record.is_misread(), false),
            Err(error) if *error.kind() == ErrorKind::Decode => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

struct OpenMap {
    db: AsyncDb<SimEnv>,
    engine: Engine<SimEnv>,
    client: Rc<dyn MapClient>,
}

impl OpenMap {
    fn open(env: &SimEnv, shared: &Shared, dir: &str, options: &Options, is_registered: bool) -> Result<OpenMap> {
        let options = Options { compaction_filter: None, ..options.clone() };
        let db = block_on(DB::builder(dir).options(options).open_async_in(env.clone()))?;
        let engine = block_on(db.run(|engine| Ok(engine.clone())))?;

        if is_registered && !has_injected_corruption() {
            // These types would decode the data, so only the catalog can refuse them.
            match engine.map(MapDef::<(u16, String, Option<bool>, Vec<u8>, [u16; 1]), Vec<u8>>::new(MAP_NAME)) {
                Ok(_) => shared.fail("lost-write", "the catalog has forgotten the types of a map".into()),
                Err(error) if *error.kind() == ErrorKind::InvalidArgument => {}
                Err(error) => return Err(error),
            }
        }

        if is_registered && !has_injected_corruption() && map_options(shared).codec == MapCodec::Postcard {
            check_misreading_type(env, shared, &engine)?;
        }

        let client = match map_options(shared).codec {
            MapCodec::Json => TypedClient::<Json>::open(shared, &db, &engine),
            MapCodec::Postcard => TypedClient::<Postcard>::open(shared, &db, &engine),
            MapCodec::Plain => TypedClient::<Plain>::open(shared, &db, &engine),
        }?;
        Ok(OpenMap { db, engine, client })
    }

    /// Repairs a checkpoint that has lost its `CURRENT` file, which must cost neither entries nor types.
    fn check_repair(&self, env: &SimEnv, shared: &Shared) -> Result<()> {
        const COPY: &str = "/typed-copy";
        let workload = &shared.plan().workload;
        let options = Options { compaction_filter: None, ..workload.options.options(env.incarnation()) };
        block_on(self.db.checkpoint(COPY))?;
        env.disk().remove(&Path::new(COPY).join("CURRENT")).expect("the faults have stopped");
        let report = repair_in(env, COPY, RepairOptions { dry_run: false, options: options.clone() })?;
        shared.expect("a repair is needed", report.needed, true);
        shared.expect("the repair loses entries", report.loses_entries(), false);

        let content = self.client.read_copy(&Engine::open_read_only_in(env.clone(), COPY, options.clone())?)?;
        if !values_can_vanish(workload) {
            shared.expect("the repaired map", content, self.client.read_all(false)?);
        }

        let db = OpenMap::open(env, shared, COPY, &options, true)?.db;
        shared.expect("keyspaces", block_on(db.keyspaces())?, vec![MAP_NAME.to_owned()]);
        shared.expect("drop_keyspace", block_on(db.drop_keyspace(MAP_NAME))?, true);
        shared.expect("find_keyspace", block_on(db.find_keyspace(MAP_NAME))?.is_some(), false);
        let reused = block_on(db.map(MapDef::<u64, String>::new(MAP_NAME)))?;
        block_on(reused.put(&1, "text"))?;
        shared.expect("a recreated map", block_on(reused.last())?, Some((1, "text".to_owned())));
        shared.expect("its raw entry", block_on(reused.raw().get(1u64.to_be_bytes()))?.as_deref(), Some(&b"text"[..]));
        shared.expect("approximate_len", block_on(reused.approximate_len())?, 1);
        shared.expect("approximate_bytes", block_on(reused.approximate_bytes(2u64..))?, 0);
        block_on(db.close())
    }

    fn shut_down(self, shared: &Shared, close: bool) {
        shared.leave_with(self.engine, |_| close.then(|| block_on(self.db.close())));
    }
}
