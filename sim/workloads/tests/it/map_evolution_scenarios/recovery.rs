//! An upgrade of two maps that is stopped at each disk operation, and then restarted, repaired or given more space.

use crate::support::{DIR, Db, power_fails, small, with_planted_bug};
use aidb::env::Env;
use aidb::lsm::repair_in;
use aidb::{Durability, ErrorKind, Index, MapDef, Options, RepairOptions, Result};
use aidb_sim::story::{flip, healed, process, world};
use aidb_sim::test_scale::sampled;
use aidb_sim::{At, Fault, FaultEvent, Harness, Outcome, WorldConfig, run};
use std::path::Path;

/// This many rows do not fit in the sort buffer.
const ROWS: u16 = 100;
const NAMES: [&str; 2] = ["prices", "stock"];
const BY_VALUE: Index<u32, u32> = Index::unique("value", |value| Some(*value));

fn definition(name: &str, version: u32) -> MapDef<'_, u16, u32> {
    MapDef::new(name).version(version)
}

fn open(env: &Env) -> Result<Db> {
    Db::open_in(env.clone(), DIR, Options { durability: Durability::Sync, ..small() })
}

/// Leaves some rows of each map in a table, and some in the WAL.
fn first_release(env: &Env) -> Result<()> {
    let db = open(env)?;
    for name in NAMES {
        let map = db.map(definition(name, 1))?;
        map.ingest((2..ROWS).map(|key| (key, u32::from(key))))?;
        map.put(&0, &0)?;
        map.put(&1, &1)?;
    }
    db.close()
}

/// Multiplies every value by 100, which must not happen twice.
fn upgrade(db: &Db) -> Result<()> {
    let [prices, stock] = NAMES.map(|name| db.migrate(definition(name, 2)));
    let stock = stock.convert(definition("stock", 1), definition("stock", 2), |key, value, output| {
        Ok(output.put(&(ROWS - 1 - key), &(u32::from(ROWS - 1) * 100 - value * 100))?)
    });
    db.upgrade((prices.from(1, |value: u32| value * 100).with(BY_VALUE), stock)).map(drop)
}

/// Checks that both maps have one version and the values for it, and returns the number of rows.
fn check(db: &Db) -> Result<usize> {
    let version = db.map_version("prices")?.expect("the version is known");
    assert_eq!(db.map_version("stock")?, Some(version), "the maps have different versions");
    let mut rows = 0;
    for name in NAMES {
        for row in db.migrate(definition(name, version)).without("value").open()?.iter() {
            let (key, value) = row?;
            assert_eq!(value, u32::from(key) * if version == 1 { 1 } else { 100 }, "{name} at version {version}");
            rows += 1;
        }
    }
    Ok(rows)
}

fn check_complete(env: &Env) -> Result<()> {
    let db = open(env)?;
    assert_eq!(check(&db)?, 2 * usize::from(ROWS));
    upgrade(&db)?;
    assert_eq!((check(&db)?, db.map_version("stock")?), (2 * usize::from(ROWS), Some(2)));
    db.close()
}

/// Runs the upgrade with `events`, and then `after`.
fn scenario(config: &WorldConfig, events: Vec<FaultEvent>, after: impl Fn(&mut Harness)) -> Outcome {
    run(&WorldConfig { plan: world(events).plan, ..config.clone() }, |harness| {
        process(harness, first_release);
        process(harness, |env| open(env).and_then(|db| upgrade(&db).and(db.close())));
        after(harness);
    })
}

/// Returns the numbers of the upgrade's disk operations.
fn upgrade_ios(config: &WorldConfig) -> std::ops::Range<u64> {
    let before = run(config, |harness| _ = process(harness, first_release));
    before.mutating_ios..scenario(config, Vec::new(), |_| {}).mutating_ios
}

#[test]
fn a_crash_leaves_all_maps_old_or_all_new() {
    for bug in [None, Some("ingest_switches_keyspaces_apart"), Some("map_upgrade_commits_each_map")] {
        let config = with_planted_bug(bug, world(Vec::new()));
        // The switch is near the end, and a planted bug may show at only one operation.
        let ios = upgrade_ios(&config);
        let ios = if bug.is_some() { Vec::from_iter(ios) } else { Vec::from_iter(sampled(ios, 3)) };
        let crashes = ios.into_iter().flat_map(|io| [FaultEvent::process_crash(io, true), power_fails(io, true)]);
        let restart = |harness: &mut Harness| healed(harness, check_complete);
        let violation = crashes.rev().find_map(|crash| scenario(&config, vec![crash], restart).violation);
        assert_eq!(violation.is_some(), bug.is_some(), "{bug:?}: {violation:?}");
    }
}

#[test]
fn a_repair_without_a_manifest_after_any_crash_finds_one_version() {
    let repair = |harness: &mut Harness| {
        let paths = harness.files().into_iter().map(|file| file.path);
        let manifests = Vec::from_iter(paths.filter(|path| path.contains("MANIFEST")));
        healed(harness, move |env| {
            for path in &manifests {
                env.disk().remove(Path::new(path)).unwrap();
            }
            repair_in(env, DIR, RepairOptions { dry_run: false, options: small() })?;
            check_complete(env)
        });
    };
    let config = world(Vec::new());
    for io in sampled(upgrade_ios(&config), 5) {
        let outcome = scenario(&config, vec![FaultEvent::process_crash(io, true)], repair);
        assert_eq!(outcome.violation, None, "a crash at {io}");
    }
}

#[test]
fn no_corrupt_byte_makes_a_step_run_twice() {
    let config = world(Vec::new());
    let mut targets = Vec::new();
    run(&config, |harness| {
        process(harness, first_release);
        process(harness, |env| open(env).and_then(|db| upgrade(&db).and(db.close())));
        for file in harness.files().into_iter().filter(|file| file.path.starts_with(DIR)) {
            let written = file.bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
            targets.extend(sampled(0..written as u64 / 16, 6).map(|at| (file.path.clone(), at * 16)));
        }
    });

    for (path, offset) in targets {
        let outcome = scenario(&config, Vec::new(), |harness| {
            flip(harness, Path::new(&path), offset);
            healed(harness, |env| {
                repair_in(env, DIR, RepairOptions { dry_run: false, options: small() })?;
                let db = open(env)?;
                upgrade(&db)?;
                check(&db).map(drop)
            });
        });
        assert_eq!(outcome.violation, None, "{path} at {offset}");
    }
}

#[test]
fn a_full_disk_leaves_the_old_maps_usable_and_frees_the_partial_work() {
    let config = world(Vec::new());
    let mut refusals = 0;
    // At many operations, a full disk poisons the engine instead.
    for io in sampled(upgrade_ios(&config), 16) {
        let full = FaultEvent { at: At::Io(io), fault: Fault::NoSpace { ios: 3, salt: io } };
        let outcome = run(&WorldConfig { plan: world(vec![full]).plan, ..config.clone() }, |harness| {
            process(harness, first_release);
            let (_, was_refused) = process(harness, |env| {
                let Ok(db) = open(env) else { return false };
                let Err(error) = upgrade(&db) else { return false };
                if db.is_poisoned() {
                    return false;
                }
                assert_eq!(*error.kind(), ErrorKind::NoSpace, "{error}");
                assert_eq!((check(&db).unwrap(), db.map_version("stock").unwrap()), (2 * usize::from(ROWS), Some(1)));

                let listed = env.disk().list(Path::new(DIR)).unwrap();
                let tables = listed.iter().filter(|file| file.name.to_string_lossy().ends_with(".sst")).count();
                let live: u64 = db.statistics().levels.iter().map(|level| level.files).sum();
                assert_eq!(tables as u64, live, "the partial work is still there");
                true
            });
            refusals += u32::from(was_refused == Some(true));
            healed(harness, check_complete);
        });
        assert_eq!(outcome.violation, None, "no space at {io}");
    }
    assert!(refusals > 0);
}
