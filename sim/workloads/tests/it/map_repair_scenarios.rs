//! Repairs databases with typed maps after the MANIFEST, which holds the keyspace names, is lost.

use super::support::{DIR, Db, run_fault_free, run_with_state};
use aidb::env::{Env, OpenMode, read_file, write_file_atomic};
use aidb::lsm::repair_in;
use aidb::{DB, KeyspaceOptions, MapDef, Options, RepairOptions, RepairReport, Result};
use aidb_sim::story::{crash_at_each, healed};
use std::cell::Cell;
use std::path::{Path, PathBuf};

const USERS: MapDef<u64, String> = MapDef::new("users");
/// Has the same types as the catalog, a name that needs escaping, and a record that is stored in a blob file.
const LOOKALIKE: MapDef<String, (u32, String, String)> = MapDef::new("look\0\x01alike");

fn options() -> Options {
    Options { wal_segment_bytes: 8 << 10, separated_value_bytes_min: Some(32), ..Options::default() }
}

fn open(env: &Env) -> Result<Db> {
    DB::open_in(env.clone(), DIR, options())
}

fn repair(env: &Env, dry_run: bool) -> Result<RepairReport> {
    repair_in(env, DIR, RepairOptions { dry_run, options: options() })
}

fn paths(env: &Env, part: &str) -> Vec<PathBuf> {
    let all = env.disk().list(Path::new(DIR)).unwrap().into_iter().map(|entry| Path::new(DIR).join(entry.name));
    all.filter(|path| path.to_string_lossy().contains(part)).collect()
}

fn remove(env: &Env, part: &str) {
    for path in paths(env, part) {
        env.disk().remove(&path).unwrap();
    }
    env.disk().sync_dir(Path::new(DIR)).unwrap();
}

/// Flushes everything, and removes the earlier commits from the WAL.
fn trim_wal(db: &Db) -> Result<()> {
    for _ in 0..4 {
        db.put("filler", [0; 6000])?;
        db.flush()?;
    }
    Ok(())
}

/// Fills two maps without flushing them, and closes the database.
fn populate(db: &Db, trims_wal: bool) -> Result<()> {
    let users = db.map(USERS)?;
    let lookalike = db.map(LOOKALIKE)?;
    if trims_wal {
        trim_wal(db)?;
    }
    users.put(&7, "Ada")?;
    lookalike.put("wrong", &(1, "u64".into(), "string".into()))?;
    db.close()
}

fn assert_restored(env: &Env) -> Result<Vec<String>> {
    let report = repair(env, false)?;
    assert!(!report.loses_entries(), "{report}");

    let db = open(env)?;
    let names = db.keyspaces();
    assert_eq!(db.map(USERS)?.iter().collect::<Result<Vec<_>>>()?, [(7, "Ada".to_owned())]);
    assert_eq!(db.map(LOOKALIKE)?.iter().count(), 1);
    assert!(db.map(MapDef::<i64, String>::new("users")).is_err(), "the catalog still checks types");
    db.close().map(|()| names)
}

#[test]
fn maps_keep_their_names_without_a_manifest() {
    for is_catalog_flushed in [false, true] {
        run_fault_free(move |env| {
            populate(&open(env)?, is_catalog_flushed)?;
            remove(env, "MANIFEST");
            if !is_catalog_flushed {
                remove(env, ".sst");
            }
            assert_eq!(assert_restored(env)?, [USERS.name(), LOOKALIKE.name()]);
            Ok(())
        });
    }
}

#[test]
fn a_recreated_map_takes_its_name_from_the_dropped_one() {
    for keeps_manifest_prefix in [false, true] {
        run_fault_free(move |env| {
            let db = open(env)?;
            db.map(USERS)?.put(&1, "dropped")?;
            db.flush()?;
            let manifest = paths(env, "MANIFEST").remove(0);
            let prefix = read_file(env.disk(), &manifest).unwrap();
            db.drop_keyspace("users")?;
            populate(&db, false)?;

            remove(env, "MANIFEST");
            if keeps_manifest_prefix {
                write_file_atomic(env.disk(), &manifest, &prefix).unwrap();
            }
            assert_restored(env).map(drop)
        });
    }
}

#[test]
fn an_interrupted_repair_still_restores_the_names() {
    crash_at_each(|harness| {
        let has_begun = run_with_state(harness, |env, has_begun: &Cell<bool>| {
            populate(&open(env)?, false)?;
            remove(env, "MANIFEST");
            has_begun.set(true);
            repair(env, false)
        });
        if has_begun.get() {
            healed(harness, |env| {
                repair(env, false)?;
                assert_restored(env)
            });
        }
    });
}

#[test]
fn repair_reports_every_keyspace_that_comes_up_empty() {
    for problem in ["no entries of map \"users\"", "may belong to any map", "its entries are in \"keyspace-3\""] {
        run_fault_free(move |env| {
            let db = open(env)?;
            let users = db.map(USERS)?;
            db.flush()?;
            users.put(&7, "Ada")?;
            db.flush()?;
            let table = paths(env, ".sst").pop().unwrap();
            trim_wal(&db)?;
            if problem.contains("keyspace-3") {
                db.keyspace("untyped", KeyspaceOptions::default())?.put("key", "value")?;
            }
            db.close()?;

            remove(env, "MANIFEST");
            if problem.contains("users") {
                env.disk().remove(&table).unwrap();
            } else if problem.contains("any map") {
                let bytes = read_file(env.disk(), &table).unwrap();
                let name_at = bytes.windows(5).position(|window| window == b"users").unwrap();
                env.disk().open(&table, OpenMode::ReadWrite).unwrap().write_at(b"?", name_at as u64).unwrap();
            }

            for dry_run in [true, false] {
                let report = repair(env, dry_run)?;
                assert!(report.loses_entries() && report.to_string().contains(problem), "{report}");
            }
            Ok(())
        });
    }
}
