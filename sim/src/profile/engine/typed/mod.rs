//! The checks that apply only to runs on a typed map.
//!
//! **Invariants**, beyond those of the engine:
//! - Keys and values read back exactly, and keys sort like the tuples that they encode.
//! - A lossy value is rejected, and leaves the rest of its batch or transaction intact.
//! - A map that holds data cannot be opened with other types, whether after a crash or a repair.
//! - A type that would misread a rare variant of a `Postcard` value never returns it.

mod index_reader;
mod indexed;
mod reader;
mod schema;
mod space;

use super::opened::Opened;
use super::repair::has_injected_corruption;
use super::space::Space;
use super::workload::MapCodec;
use super::{Shared, may_lack_space};
use crate::SimEnv;
use crate::check::value::Keys;
use crate::host::{block_on, world};
use aidb::env::{Disk, Env};
use aidb::lsm::repair_in;
use aidb::{AsyncDb, DB, Engine, ErrorKind, Json, MapDef, Plain, Postcard, RepairOptions, Result};
use indexed::IndexedSpace;
use schema::UnsignedRecord;
use space::TypedSpace;
use std::path::Path;
use std::sync::Arc;

pub(super) use indexed::seat;

pub(super) const MAP_NAME: &str = "typed";

/// The bugs in upgrades, indexes and shapes that the simulator can switch on: name and effect.
pub(crate) const MAP_PLANTED_BUGS: &[(&str, &str)] = &[
    ("index_allows_duplicate", "a write takes a unique key from another row"),
    ("index_build_forgets_other_indexes", "building an index removes the other indexes from the reverse index"),
    ("index_keeps_old_entry", "a write leaves the row's previous index entries in place"),
    ("index_keeps_old_expiry", "an index entry keeps its expiry when the row gets a new one"),
    ("ingest_sort_reorders_duplicates", "an ingest that is sorted on disk keeps the earlier value of a key"),
    ("ingest_switches_keyspaces_apart", "an ingest or upgrade records its keyspaces in two MANIFEST edits"),
    ("map_job_drops_expiry", "migrations, copies and index builds write entries without their expiry"),
    ("map_shape_not_extended", "a value that uses a new part of its type is written without recording that"),
    ("map_update_drops_expiry", "`update` removes the expiry"),
    ("map_upgrade_commits_each_map", "an upgrade switches each map as soon as it is built"),
    ("sequence_block_not_synced", "a sequence returns IDs before their reservation is durable"),
    ("sequence_ignores_rollback", "a sequence continues from its stored value after a restore or repair"),
];

pub(super) fn open(
    codec: MapCodec,
    engine: &Engine<SimEnv>,
    db: Option<&AsyncDb<SimEnv>>,
    keys: Arc<Keys>,
) -> Result<Arc<dyn Space>> {
    match codec {
        MapCodec::Json => TypedSpace::<Json>::open(engine, db, keys),
        MapCodec::Postcard => TypedSpace::<Postcard>::open(engine, db, keys),
        MapCodec::Plain => TypedSpace::<Plain>::open(engine, db, keys),
    }
}

/// Opens the indexed map as `release` of the application.
pub(super) fn open_indexed(
    engine: &Engine<SimEnv>,
    db: Option<&AsyncDb<SimEnv>>,
    keys: Arc<Keys>,
    release: u32,
) -> Result<Arc<dyn Space>> {
    let moves = crate::roll(world().seed(), "the map moves", 0).is_multiple_of(2);
    IndexedSpace::open(engine, db, keys, release, moves)
}

/// Checks that a map which holds data rejects other types.
pub(super) fn check_catalog(env: &SimEnv, shared: &Shared, engine: &Engine<SimEnv>, codec: MapCodec) -> Result<()> {
    if has_injected_corruption() {
        return Ok(());
    }

    // These types would decode the data, so only the catalog can refuse them.
    match engine.map(MapDef::<(u16, String, Option<bool>, Vec<u8>, [u16; 1]), Vec<u8>>::new(MAP_NAME)) {
        Ok(_) => shared.fail("lost-write", "the catalog has forgotten the types of a map".into()),
        Err(error) if *error.kind() == ErrorKind::InvalidArgument => {}
        Err(error) => return Err(error),
    }
    if codec == MapCodec::Postcard { check_misreading_type(env, shared, engine) } else { Ok(()) }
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

/// Repairs a checkpoint that has lost its `CURRENT` file, which must cost neither entries nor types.
pub(super) fn check_repair(env: &SimEnv, shared: &Shared, opened: &Opened, codec: MapCodec) -> Result<()> {
    const COPY: &str = "/typed-copy";
    if has_injected_corruption() || may_lack_space(env) {
        return Ok(());
    }

    let workload = &shared.plan().workload;
    let options = workload.engine_options(env.incarnation());
    opened.engine.checkpoint(COPY)?;
    env.disk().remove(&Path::new(COPY).join("CURRENT")).expect("the faults have stopped");
    let report = repair_in(env, COPY, RepairOptions { dry_run: false, options: options.clone() })?;
    shared.expect("a repair is needed", report.needed, true);
    shared.expect("the repair loses entries", report.loses_entries(), false);

    let copy = Opened::open_copy(env, shared, COPY.as_ref(), opened.release)?;
    check_catalog(env, shared, &copy.engine, codec)?;
    if !workload.values_can_vanish() {
        shared.expect("the repaired map", copy.read_content(shared, false)?, opened.read_content(shared, true)?);
    }
    copy.engine.close()?;

    let db = block_on(DB::builder(COPY).options(options).open_async_in(env.clone()))?;
    shared.expect("keyspaces", block_on(db.keyspaces())?.contains(&MAP_NAME.to_owned()), true);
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
