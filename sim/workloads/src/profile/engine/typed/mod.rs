//! The checks that apply only to runs on a typed map.
//!
//! **Invariants**, beyond those of the engine:
//! - Keys and values read back exactly, and keys sort like the tuples that they encode.
//! - A lossy value is rejected, and leaves the rest of its batch or transaction intact.
//! - A map that holds data cannot be opened with other types, whether after a crash or a repair.
//! - No type opens a `Postcard` map that contradicts one that has opened it before.
//! - A `Json` read drops only the fields that are declared as removed.
//!
//! **Tripped by** `map_shape_not_extended`.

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
use crate::check::value::Keys;
use aidb::env::Env;
use aidb::lsm::repair_in;
use aidb::typed::Codec;
use aidb::{AsyncDb, DB, ErrorKind, Json, MapDef, Plain, Postcard, RepairOptions, Result};
use aidb_sim::Simulated;
use aidb_sim::host::{block_on, world};
use indexed::IndexedSpace;
use schema::{ExtendedShape, MapKey, REMOVED_FIELDS, Record, ReducedRecord, Shape};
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
    ("index_verifies_first_rows", "a changed index function is compared with only the first rows"),
    ("ingest_sort_reorders_duplicates", "an ingest that is sorted on disk keeps the earlier value of a key"),
    ("ingest_switches_keyspaces_apart", "an ingest or upgrade records its keyspaces in two MANIFEST edits"),
    ("map_job_drops_expiry", "the steps of an upgrade write rows without their expiry"),
    ("map_shape_not_extended", "a schema with an appended variant is not recorded, so a contradicting one is admitted"),
    ("map_step_reads_other_run", "a step reads the rows of another run of a step than the one whose rows are kept"),
    ("map_update_drops_expiry", "`update` removes the expiry"),
    ("map_upgrade_commits_each_map", "an upgrade switches each map as soon as it is built"),
    ("sequence_block_not_synced", "a sequence returns IDs before their reservation is durable"),
    ("sequence_ignores_rollback", "a sequence continues from its stored value after a restore or repair"),
];

pub(super) fn open(codec: MapCodec, engine: &DB, db: Option<&AsyncDb>, keys: Arc<Keys>) -> Result<Arc<dyn Space>> {
    match codec {
        MapCodec::Json => TypedSpace::<Json>::open(engine, db, keys),
        MapCodec::Postcard => TypedSpace::<Postcard>::open(engine, db, keys),
        MapCodec::Plain => TypedSpace::<Plain>::open(engine, db, keys),
    }
}

/// Opens the indexed map as `release` of the application.
pub(super) fn open_indexed(engine: &DB, db: Option<&AsyncDb>, keys: Arc<Keys>, release: u32) -> Result<Arc<dyn Space>> {
    let moves = aidb_sim::roll(world().seed(), "the map moves", 0).is_multiple_of(2);
    IndexedSpace::open(engine, db, keys, release, moves)
}

/// Checks that a map which holds data rejects other types.
pub(super) fn check_catalog(shared: &Shared, engine: &DB, codec: MapCodec) -> Result<()> {
    if has_injected_corruption() {
        return Ok(());
    }

    // These types would decode the data, so only the catalog can refuse them.
    match engine.map(MapDef::<(u16, String, Option<bool>, Vec<u8>, [u16; 1]), Vec<u8>>::new(MAP_NAME)) {
        Ok(_) => shared.fail("lost-write", "the catalog has forgotten the types of a map".into()),
        Err(error) if *error.kind() == ErrorKind::InvalidArgument => {}
        Err(error) => return Err(error),
    }
    // This type would decode every value, but misread one variant.
    if codec == MapCodec::Postcard && opens_as::<Record<Shape<u64>>>(engine)? {
        shared.fail("wrong-report", "a map opens with a type that contradicts its schema".into());
    }
    Ok(())
}

/// Returns false if the map's schema rules out `V`.
fn opens_as<V>(engine: &DB) -> Result<bool>
where
    Postcard: Codec<V>,
{
    match engine.map(MapDef::<MapKey, V, Postcard>::new(MAP_NAME)) {
        Err(error) if *error.kind() == ErrorKind::InvalidArgument => Ok(false),
        map => map.map(|_| true),
    }
}

/// Opens the map as later releases would, whose value types have changed without a new version.
fn check_changed_types(shared: &Shared, engine: &DB, codec: MapCodec) -> Result<()> {
    match codec {
        MapCodec::Plain => {}
        MapCodec::Postcard => {
            shared.expect("a variant can be appended", opens_as::<Record<ExtendedShape<i64>>>(engine)?, true);
            shared.expect("the previous type still opens", opens_as::<Record>(engine)?, true);
            shared.expect("the new variant can change", opens_as::<Record<ExtendedShape<u64>>>(engine)?, false);
        }
        MapCodec::Json => {
            let reduced = MapDef::<MapKey, ReducedRecord, Json>::new(MAP_NAME);
            match engine.map(reduced)?.first() {
                Err(error) if *error.kind() == ErrorKind::Decode => {}
                row => shared.expect("a read drops fields", row?.is_some(), false),
            }
            for row in engine.map(reduced.removed_fields(REMOVED_FIELDS))?.iter() {
                row?;
            }
        }
    }
    Ok(())
}

/// Repairs a checkpoint that has lost its `CURRENT` file, which must cost neither entries nor types.
pub(super) fn check_repair(env: &Env, shared: &Shared, opened: &Opened, codec: MapCodec) -> Result<()> {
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
    check_catalog(shared, &copy.engine, codec)?;
    if !workload.values_can_vanish() {
        shared.expect("the repaired map", copy.read_content(shared, false)?, opened.read_content(shared, true)?);
    }
    check_changed_types(shared, &copy.engine, codec)?;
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
    drop(reused);
    shared.expect("drop_map", block_on(db.drop_map(MapDef::<(), ()>::new(MAP_NAME)))?, true);
    shared.expect("a dropped map", block_on(db.map_version(MAP_NAME))?, None);
    block_on(db.close())
}
