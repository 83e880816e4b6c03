//! Tests for compaction bugs seen in other engines: keys split across tables, shared inputs, and resurrected data.
//!
//! Each scenario must pass normally. If it has a matching planted bug, it must also detect that bug.

use super::support::{DIR, Db, run_once, run_with_state, shuffled, small, verified, with_planted_bug};
use aidb::Result;
use aidb::env::Env;
use aidb::lsm::{DB, KeyspaceOptions, Options, Snapshot};
use aidb_sim::Violation;
use aidb_sim::story::{crash_at_each, healed, world};
use aidb_sim::test_scale::scaled;
use std::cell::Cell;

fn open(env: &Env, background_threads: usize) -> Result<Db> {
    let options = Options { l0_compaction_files: 1, level_size_multiplier: 2, levels_max: 4, ..small() };
    DB::open_in(env.clone(), DIR, Options { background_threads, ..options })
}

fn check_snapshots(snapshots: &[(u32, Snapshot)]) -> Result<()> {
    for (round, snapshot) in snapshots {
        let value = snapshot.get("hot")?.expect("the key should exist");
        assert!(
            value.starts_with(format!("round {round} ").as_bytes()),
            "the snapshot of round {round} has the wrong value"
        );
        assert_eq!(snapshot.iter().rev().count(), 3);
    }
    Ok(())
}

/// Compacts a key that has more versions than fit in one table.
fn compact_hot_key(bug: Option<&str>) -> Option<Violation> {
    let outcome = run_once(&with_planted_bug(bug, world(Vec::new())), |env| {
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
        assert!(db.get("hot")?.is_none(), "an older version reappeared");
        db.close()
    });
    outcome.violation
}

/// LevelDB 13e3c4e: a user key's versions were split across two tables in one level, and only the newer table was
/// compacted to the next level.
#[test]
fn versions_of_a_key_stay_in_one_table() {
    assert_eq!(compact_hot_key(None), None);
    assert!(compact_hot_key(Some("compaction_splits_user_key")).is_some(), "failed to detect a key in two tables");
}

/// Runs manual compactions while three background threads are also compacting.
fn compact_concurrently(seed: u64, bug: Option<&str>) -> Option<Violation> {
    let outcome = run_once(&with_planted_bug(bug, shuffled(seed, 4)), |env| {
        let db = open(env, 3)?;
        let compactor_db = db.clone();
        let compactor = env.spawn("asks", move || {
            for round in 0..6 {
                let from = format!("key {:02}", round * 5);
                compactor_db.compact_range(from.as_str()..).expect("no I/O errors are injected");
            }
        });

        for number in 0..240u32 {
            let key = format!("key {:02}", number * 7 % 40);
            match number % 5 {
                0 => db.delete(key)?,
                _ => db.put(key, format!("{number} {}", "x".repeat(200)))?,
            }
        }

        compactor.expect("the thread should spawn").join();
        for key in 0..40 {
            // Find the last write to this key.
            let number = (200..240u32).find(|number| number * 7 % 40 == key).expect("all keys were written");
            let found = db.get(format!("key {key:02}"))?;
            let is_correct = match &found {
                None => number % 5 == 0,
                Some(value) => number % 5 != 0 && value.starts_with(format!("{number} ").as_bytes()),
            };
            assert!(is_correct, "key {key} is {found:?}");
        }
        verified(&db)?.close()
    });
    outcome.violation
}

/// RocksDB and lsm-tree 42fd6e5e: two compactions shared an input table, which resurrected deleted entries.
#[test]
fn concurrent_compactions_share_no_table() {
    for seed in 0..scaled(10, 40) {
        assert_eq!(compact_concurrently(seed, None), None, "seed {seed}");
    }
    let found = (0..40).any(|seed| compact_concurrently(seed, Some("compactions_share_inputs")).is_some());
    assert!(found, "failed to detect a shared input");
}

/// fjall 5a6db12: entries in a cleared keyspace reappeared after the database was reopened.
#[test]
fn a_cleared_keyspace_stays_empty() {
    crash_at_each(|harness| {
        let cleared = run_with_state(harness, |env, cleared: &Cell<bool>| {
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
                assert!(!cleared || keyspace.iter().count() == 0, "cleared data reappeared");
                keyspace.force_compaction()?;
                assert!(!cleared || keyspace.iter().count() == 0, "cleared data reappeared after a compaction");
                db.close()
            });
        }
    });
}
