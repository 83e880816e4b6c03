//! Bugs that compactions of other engines had: keys split between tables, shared inputs, and cleared data that
//! returned.
//!
//! Each scenario runs without its planted bug, and with it where there is one: then the bug must be found.

use super::support::{DIR, Db, noting, planting, run_once, shuffled, small, verified};
use aidb::Result;
use aidb::env::{Env, EnvJoin};
use aidb::lsm::{Engine, KeyspaceOptions, Options, Snapshot};
use aidb_sim::story::{crash_at_each, healed, world};
use aidb_sim::test_scale::scaled;
use aidb_sim::{SimEnv, Violation};
use std::cell::Cell;

fn open(env: &SimEnv, background_threads: usize) -> Result<Db> {
    let options = Options { l0_compaction_files: 1, level_size_multiplier: 2, levels_max: 4, ..small() };
    Engine::open_in(env.clone(), DIR, Options { background_threads, ..options })
}

fn check_snapshots(snapshots: &[(u32, Snapshot<SimEnv>)]) -> Result<()> {
    for (round, snapshot) in snapshots {
        let value = snapshot.get("hot")?.expect("it was put");
        assert!(
            value.starts_with(format!("round {round} ").as_bytes()),
            "the snapshot of round {round} has another value"
        );
        assert_eq!(snapshot.iter().rev().count(), 3);
    }
    Ok(())
}

/// One key with more versions than fit into a table.
fn one_hot_key(bug: Option<&str>) -> Option<Violation> {
    let outcome = run_once(&planting(bug, world(Vec::new())), |env| {
        let db = open(env, 1)?;
        let mut snapshots = Vec::new();
        for key in ["cold", "warm"] {
            db.put(key, "x")?;
        }

        for round in 0..60 {
            db.put("hot", format!("round {round} {}", "x".repeat(300)))?;
            snapshots.push((round, db.snapshot()));
        }

        for _ in 0..2 {
            db.force_compaction()?;
            check_snapshots(&snapshots)?;
            assert!(db.validate_integrity()?.is_sound());
        }

        drop(snapshots);
        db.delete("hot")?;
        db.compact_range("hot"..="hot")?;
        assert!(db.get("hot")?.is_none(), "an older version is back");
        db.close()
    });
    outcome.violation
}

/// LevelDB 13e3c4e: versions of one user key in two tables of a level, and only the newer table was compacted further
/// down.
#[test]
fn versions_of_a_key_stay_in_one_table() {
    assert_eq!(one_hot_key(None), None);
    assert!(one_hot_key(Some("compaction_splits_user_key")).is_some(), "nobody notices a key in two tables");
}

/// Compactions by three threads, beside those that a client requests.
fn busy_threads(seed: u64, bug: Option<&str>) -> Option<Violation> {
    let outcome = run_once(&planting(bug, shuffled(seed, 4)), |env| {
        let db = open(env, 3)?;
        let asking = db.clone();
        let asked = env.spawn("asks", move || {
            for round in 0..6 {
                let from = format!("key {:02}", round * 5);
                asking.compact_range(from.as_str()..).expect("the disk is well");
            }
        });

        for number in 0..240u32 {
            let key = format!("key {:02}", number * 7 % 40);
            match number % 5 {
                0 => db.delete(key)?,
                _ => db.put(key, format!("{number} {}", "x".repeat(200)))?,
            }
        }

        asked.expect("there is room for a thread").join();
        for key in 0..40 {
            // The last of the writes to it.
            let number = (200..240u32).find(|number| number * 7 % 40 == key).expect("all keys were written");
            let found = db.get(format!("key {key:02}"))?;
            let right = match &found {
                None => number % 5 == 0,
                Some(value) => number % 5 != 0 && value.starts_with(format!("{number} ").as_bytes()),
            };
            assert!(right, "key {key} is {found:?}");
        }
        verified(&db)?.close()
    });
    outcome.violation
}

/// RocksDB, lsm-tree 42fd6e5e: two compactions shared an input, and deleted entries returned.
#[test]
fn concurrent_compactions_share_no_table() {
    for seed in 0..scaled(10, 40) {
        assert_eq!(busy_threads(seed, None), None, "seed {seed}");
    }
    let found = (0..40).any(|seed| busy_threads(seed, Some("compactions_share_inputs")).is_some());
    assert!(found, "nobody notices a shared input");
}

/// fjall 5a6db12: the entries of a cleared keyspace returned after a reopening.
#[test]
fn a_cleared_keyspace_stays_empty() {
    crash_at_each(|harness| {
        let cleared = noting(harness, |env, cleared: &Cell<bool>| {
            let db = open(env, 1)?;
            let keyspace = db.keyspace("cleared", KeyspaceOptions::default())?;
            for number in 0..12 {
                keyspace.put(format!("key {number:02}"), "x".repeat(100))?;
                if number == 6 {
                    keyspace.flush()?;
                }
            }
            keyspace.delete_range::<&str>(..)?;
            cleared.set(true);
            keyspace.flush()?;
            db.close()
        });

        for _ in 0..2 {
            let cleared = cleared.get();
            healed(harness, move |env| {
                let db = open(env, 1)?;
                let keyspace = db.keyspace("cleared", KeyspaceOptions::default())?;
                assert!(!cleared || keyspace.iter().count() == 0, "what was cleared is back");
                keyspace.force_compaction()?;
                assert!(!cleared || keyspace.iter().count() == 0, "what was cleared is back after a compaction");
                db.close()
            });
        }
    });
}
