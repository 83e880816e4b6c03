//! Bounds of memory and space in an engine that is never idle. Each scenario returns its worst figure, which must hold
//! without a planted bug, and must not hold with one.

use super::support::{DIR, Db, finished, planting, verified};
use aidb::env::{Disk, Env};
use aidb::lsm::{BOUND_PLANTED_BUGS, Compression, Durability, Engine, KeyspaceOptions, Options, WriteBatch};
use aidb::{ErrorKind, Result};
use aidb_sim::{SimEnv, run, story};
use std::cell::Cell;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;

const BUDGET: u64 = 4 << 20;
/// The time between two writes. An engine is idle after a second.
const PAUSE: Duration = Duration::from_millis(200);
const VALUE_BYTES: u64 = 8000;

/// Runs `life` on a disk of `capacity_bytes`, and returns its result.
fn figure<T: Copy + 'static>(
    bug: Option<&str>,
    capacity_bytes: Option<u64>,
    life: impl FnOnce(&SimEnv) -> Result<T> + 'static,
) -> T {
    assert!(bug.is_none_or(|bug| BOUND_PLANTED_BUGS.iter().any(|(name, _)| *name == bug)));
    let mut config = planting(bug, story::world(Vec::new()));
    config.faults.capacity_bytes = capacity_bytes;
    let result = Cell::new(None);
    let outcome = run(&config, |harness| result.set(Some(finished(harness, life).expect("nothing fails"))));
    assert_eq!(outcome.violation, None);
    result.get().expect("the run has ended")
}

fn options() -> Options {
    Options {
        durability: Durability::Os,
        compression: Compression::None,
        wal_segment_bytes: 256 << 10,
        background_threads: 1,
        ..Options::default()
    }
}

/// Returns the keys of `count` in an order that spreads each memtable over all of them.
fn scattered(count: u64) -> impl Iterator<Item = u64> {
    (0..count).map(move |number| number * 7919 % count)
}

fn put(db: &Db, number: u64) -> Result<()> {
    db.put(format!("{number:06}"), [number as u8; VALUE_BYTES as usize])
}

/// Writes a little for `seconds`, so that the engine is never idle.
fn beat(env: &SimEnv, db: &Db, seconds: u64) -> Result<()> {
    for _ in 0..5 * seconds {
        match db.put("heartbeat", "") {
            Err(error) if *error.kind() != ErrorKind::NoSpace => return Err(error),
            _ => env.sleep(PAUSE),
        }
    }
    Ok(())
}

/// Returns the most memory of an engine with many keyspaces.
fn memory_of_keyspaces(bug: Option<&str>) -> u64 {
    figure(bug, None, |env| {
        let db = Engine::open_in(env.clone(), DIR, Options { memory_bytes: Some(BUDGET as usize), ..options() })?;
        let open = |number: u32| db.keyspace(&number.to_string(), KeyspaceOptions::default());
        let keyspaces = (0..16).map(open).collect::<Result<Vec<_>>>()?;
        let mut most = 0;
        for number in 0..20u8 {
            for keyspace in &keyspaces {
                keyspace.put([number], [number; 16_000])?;
            }
            most = most.max(db.statistics().memory_bytes());
            env.sleep(PAUSE);
        }
        assert!(keyspaces.iter().all(|keyspace| keyspace.iter().count() == 20));
        Ok(most)
    })
}

#[test]
fn many_keyspaces_share_one_budget() {
    assert!(memory_of_keyspaces(None) <= BUDGET);
    assert!(memory_of_keyspaces(Some("memory_share_for_each_keyspace")) > BUDGET);
}

/// Returns the most memory of an engine whose indexes outgrow its budget, beside a reader.
fn memory_of_indexes(bug: Option<&str>) -> u64 {
    figure(bug, None, |env| {
        let key = |number: u64| format!("{:03}{:700}{number:06}", number / 50, "");
        let options = Options { memory_bytes: Some(BUDGET as usize), block_bytes: 512, ..options() };
        let db = Engine::open_in(env.clone(), DIR, options)?;
        let mut most = 0;
        for first in (0..6000).step_by(100) {
            let mut batch = WriteBatch::new();
            for number in first..first + 100 {
                batch.put(key(number), "value");
            }
            db.write(batch)?;
            for number in (0..first).step_by(200) {
                assert!(db.get(key(number))?.is_some());
            }
            most = most.max(db.statistics().memory_bytes());
            env.sleep(PAUSE);
        }
        Ok(most)
    })
}

#[test]
fn indexes_stay_within_the_budget() {
    assert!(memory_of_indexes(None) <= BUDGET);
    assert!(memory_of_indexes(Some("memory_indexes_stay_whole")) > BUDGET);
}

/// How a key loses its value.
#[derive(Clone, Copy)]
enum Loss {
    Deleted,
    Emptied,
}

/// Returns the largest ratio of files to live data, while keys are overwritten and two in five lose their values.
fn space_ratio(bug: Option<&str>, loss: Loss, separated_value_bytes_min: Option<usize>) -> f64 {
    const KEYS: u64 = 1000;
    figure(bug, None, move |env| {
        let options = Options {
            memtable_bytes: 256 << 10,
            l0_compaction_files: 64,
            l0_stall_files: 128,
            separated_value_bytes_min,
            ..options()
        };
        let db = Engine::open_in(env.clone(), DIR, options)?;
        for number in scattered(KEYS) {
            put(&db, number)?;
        }

        db.force_compaction()?;

        let mut live = KEYS;
        let mut worst = 0.0f64;
        for (step, number) in scattered(KEYS).enumerate() {
            match step % 5 {
                0 | 1 => {
                    match loss {
                        Loss::Deleted => db.delete(format!("{number:06}"))?,
                        Loss::Emptied => db.put(format!("{number:06}"), "")?,
                    }
                    live -= 1;
                }
                2 => put(&db, number)?,
                _ => {}
            }

            if step % 50 == 49 {
                beat(env, &db, 1)?;
                worst = worst.max(db.statistics().total_size as f64 / (live * VALUE_BYTES) as f64);
            }
        }
        assert_eq!(verified(&db)?.iter().flatten().filter(|entry| !entry.value.is_empty()).count() as u64, live);
        Ok(worst)
    })
}

#[test]
fn deleted_values_are_bounded() {
    for separated_value_bytes_min in [None, Some(1000)] {
        let ratio = space_ratio(None, Loss::Deleted, separated_value_bytes_min);
        assert!(ratio <= 1.5, "{ratio} with {separated_value_bytes_min:?}");
    }
}

#[test]
fn values_that_small_ones_replace_are_bounded() {
    for separated_value_bytes_min in [None, Some(1000)] {
        let ratio = space_ratio(None, Loss::Emptied, separated_value_bytes_min);
        assert!(ratio <= 1.5, "{ratio} with {separated_value_bytes_min:?}");
    }
    let ratio = space_ratio(Some("space_garbage_unbounded"), Loss::Emptied, None);
    assert!(ratio > 1.5, "{ratio}");
}

/// Fills a disk until the engine raises its flag, and deletes a fifth of the keys. Returns whether the flag falls
/// again.
fn resumes_after_deletes(bug: Option<&str>) -> bool {
    const CAPACITY: u64 = 16 << 20;
    figure(bug, Some(CAPACITY), |env| {
        let options = Options { memtable_bytes: 1 << 20, table_bytes: 1 << 20, ..options() };
        let db = Engine::open_in(env.clone(), DIR, options)?;
        let is_nearly_full = db.nearly_full_flag();
        let mut keys = Vec::new();
        for number in 0.. {
            // Ascending keys need no compaction, so the planted bug shows only after the deletes.
            if is_nearly_full.load(Ordering::Relaxed) {
                env.sleep(5 * PAUSE);
                if is_nearly_full.load(Ordering::Relaxed) {
                    break;
                }
            }
            put(&db, number)?;
            keys.push(number);
        }

        assert!(keys.len() as u64 * VALUE_BYTES > CAPACITY / 4 * 3, "{} keys: {}", keys.len(), db.statistics());

        for number in keys.iter().step_by(5) {
            db.delete(format!("{number:06}"))?;
        }
        beat(env, &db, 10)?;
        let free_bytes = env.disk().free_space(Path::new(DIR)).expect("the disk is well");
        assert_eq!(db.range("0".."a").count(), keys.len() - keys.len().div_ceil(5));
        Ok(!is_nearly_full.load(Ordering::Relaxed) && free_bytes > CAPACITY / 5)
    })
}

#[test]
fn deletes_free_a_disk_that_has_no_room_for_their_whole_compaction() {
    assert!(resumes_after_deletes(None));
    assert!(!resumes_after_deletes(Some("space_compaction_undivided")));
}

#[test]
fn a_disk_that_is_smaller_than_a_table_is_filled_and_freed_again_and_again() {
    let background_errors = figure(None, Some(24 << 20), |env| {
        let db = Engine::open_in(env.clone(), DIR, options())?;
        let is_nearly_full = db.nearly_full_flag();
        let mut numbers = scattered(10_000);
        let mut keys = Vec::new();
        for _ in 0..3 {
            while !is_nearly_full.load(Ordering::Relaxed) {
                let number = numbers.next().expect("the disk fills");
                put(&db, number)?;
                keys.push(number);
                env.sleep(PAUSE / 20);
            }
            for number in keys.drain(..keys.len() / 3) {
                db.delete(format!("{number:06}"))?;
            }
            beat(env, &db, 5)?;
            assert!(!is_nearly_full.load(Ordering::Relaxed), "{}", db.statistics());
        }
        Ok(db.statistics().background_errors)
    });
    assert_eq!(background_errors, 0);
}

#[test]
fn large_values_that_become_small_give_their_space_back_beside_a_writer() {
    for separated_value_bytes_min in [None, Some(1000)] {
        let left_bytes = figure(None, None, move |env| {
            let db = Engine::open_in(env.clone(), DIR, Options { separated_value_bytes_min, ..options() })?;
            for number in 0..500 {
                put(&db, number)?;
            }
            db.force_compaction()?;
            for number in 0..500 {
                db.put(format!("{number:06}"), "small")?;
            }
            beat(env, &db, 10)?;
            Ok(db.statistics().total_size)
        });
        assert!(left_bytes < 100_000, "{left_bytes} bytes are left");
    }
}

#[test]
fn counters_among_large_values_cause_no_flushes() {
    let flushes = figure(None, None, |env| {
        let db = Engine::open_in(env.clone(), DIR, Options { separated_value_bytes_min: Some(1000), ..options() })?;
        let count = |round: u8| -> aidb::Result<()> {
            for number in 0..600 {
                db.put(format!("counter {number}"), [round])?;
            }
            Ok(())
        };
        for number in 0..100 {
            db.put(format!("{number:06}"), [7; 60_000])?;
        }
        count(0)?;
        db.force_compaction()?;

        let before = db.statistics().flushes;
        count(1)?;
        beat(env, &db, 10)?;
        Ok(db.statistics().flushes - before)
    });
    assert_eq!(flushes, 0);
}
