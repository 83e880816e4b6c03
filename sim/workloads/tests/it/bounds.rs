//! Checks memory and disk usage limits in an engine that is never idle. Each scenario returns its worst measurement,
//! which must be within the limit normally and exceed it when a bug is planted.

use super::support::{DIR, Db, finished, verified, with_planted_bug};
use aidb::env::Env;
use aidb::lsm::{Compression, DB, Durability, KeyspaceOptions, Options, WriteBatch};
use aidb::{ErrorKind, Result};
use aidb_engine::lsm::BOUND_PLANTED_BUGS;
use aidb_sim::{run, story};
use std::cell::Cell;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;

const BUDGET: u64 = 4 << 20;
/// Time between writes. This is well below the one second after which the engine counts as idle.
const WRITE_INTERVAL: Duration = Duration::from_millis(200);
const VALUE_BYTES: u64 = 8000;

/// Runs `workload` on a disk with the given capacity, and returns its result.
fn measure<T: Copy + 'static>(
    bug: Option<&str>,
    capacity_bytes: Option<u64>,
    workload: impl FnOnce(&Env) -> Result<T> + 'static,
) -> T {
    assert!(bug.is_none_or(|bug| BOUND_PLANTED_BUGS.iter().any(|(name, _)| *name == bug)));
    let mut config = with_planted_bug(bug, story::world(Vec::new()));
    config.faults.capacity_bytes = capacity_bytes;
    let result = Cell::new(None);
    let outcome =
        run(&config, |harness| result.set(Some(finished(harness, workload).expect("the workload should succeed"))));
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

/// Permutes `0..count` so that each memtable spans the whole key range.
fn scattered(count: u64) -> impl Iterator<Item = u64> {
    (0..count).map(move |number| number * 7919 % count)
}

fn put(db: &Db, number: u64) -> Result<()> {
    db.put(format!("{number:06}"), [number as u8; VALUE_BYTES as usize])
}

/// Issues small writes for `seconds` to keep the engine from going idle.
fn keep_busy(env: &Env, db: &Db, seconds: u64) -> Result<()> {
    for _ in 0..5 * seconds {
        match db.put("heartbeat", "") {
            Err(error) if *error.kind() != ErrorKind::NoSpace => return Err(error),
            _ => env.sleep(WRITE_INTERVAL),
        }
    }
    Ok(())
}

/// Returns the peak memory usage with many keyspaces.
fn peak_keyspace_memory(bug: Option<&str>) -> u64 {
    measure(bug, None, |env| {
        let db = DB::open_in(env.clone(), DIR, Options { memory_bytes: Some(BUDGET as usize), ..options() })?;
        let open = |number: u32| db.keyspace(&number.to_string(), KeyspaceOptions::default());
        let keyspaces = (0..16).map(open).collect::<Result<Vec<_>>>()?;
        let mut peak = 0;
        for number in 0..20u8 {
            for keyspace in &keyspaces {
                keyspace.put([number], [number; 16_000])?;
            }
            peak = peak.max(db.statistics().memory_bytes());
            env.sleep(WRITE_INTERVAL);
        }
        assert!(keyspaces.iter().all(|keyspace| keyspace.iter().count() == 20));
        Ok(peak)
    })
}

#[test]
fn many_keyspaces_share_one_budget() {
    assert!(peak_keyspace_memory(None) <= BUDGET);
    assert!(peak_keyspace_memory(Some("memory_share_for_each_keyspace")) > BUDGET);
}

/// Returns the peak memory usage under reads and writes when the table indexes exceed the budget.
fn peak_index_memory(bug: Option<&str>) -> u64 {
    measure(bug, None, |env| {
        let key = |number: u64| format!("{:03}{:700}{number:06}", number / 50, "");
        let options = Options { memory_bytes: Some(BUDGET as usize), block_bytes: 512, ..options() };
        let db = DB::open_in(env.clone(), DIR, options)?;
        let mut peak = 0;
        for first in (0..6000).step_by(100) {
            let mut batch = WriteBatch::new();
            for number in first..first + 100 {
                batch.put(key(number), "value");
            }
            db.write(batch)?;
            for number in (0..first).step_by(200) {
                assert!(db.get(key(number))?.is_some());
            }
            peak = peak.max(db.statistics().memory_bytes());
            env.sleep(WRITE_INTERVAL);
        }
        Ok(peak)
    })
}

#[test]
fn indexes_stay_within_the_budget() {
    assert!(peak_index_memory(None) <= BUDGET);
    assert!(peak_index_memory(Some("memory_indexes_stay_whole")) > BUDGET);
}

/// How the workload turns a value into garbage.
#[derive(Clone, Copy)]
enum Removal {
    Deleted,
    Emptied,
}

/// Returns the peak space amplification while 20% of the values are overwritten and 40% are removed.
fn space_ratio(bug: Option<&str>, removal: Removal, separated_value_bytes_min: Option<usize>) -> f64 {
    const KEYS: u64 = 1000;
    measure(bug, None, move |env| {
        let options = Options {
            memtable_bytes: 256 << 10,
            l0_compaction_files: 64,
            l0_stall_files: 128,
            separated_value_bytes_min,
            ..options()
        };
        let db = DB::open_in(env.clone(), DIR, options)?;
        for number in scattered(KEYS) {
            put(&db, number)?;
        }

        db.force_compaction()?;

        let mut live = KEYS;
        let mut worst = 0.0f64;
        for (step, number) in scattered(KEYS).enumerate() {
            match step % 5 {
                0 | 1 => {
                    match removal {
                        Removal::Deleted => db.delete(format!("{number:06}"))?,
                        Removal::Emptied => db.put(format!("{number:06}"), "")?,
                    }
                    live -= 1;
                }
                2 => put(&db, number)?,
                _ => {}
            }

            if step % 50 == 49 {
                keep_busy(env, &db, 1)?;
                worst = worst.max(db.statistics().total_size as f64 / (live * VALUE_BYTES) as f64);
            }
        }
        assert_eq!(verified(&db)?.iter().flatten().filter(|entry| !entry.value.is_empty()).count() as u64, live);
        Ok(worst)
    })
}

#[test]
fn space_is_bounded_under_deletes() {
    for separated_value_bytes_min in [None, Some(1000)] {
        let ratio = space_ratio(None, Removal::Deleted, separated_value_bytes_min);
        assert!(ratio <= 1.5, "{ratio} with {separated_value_bytes_min:?}");
    }
}

#[test]
fn space_is_bounded_when_values_shrink() {
    for separated_value_bytes_min in [None, Some(1000)] {
        let ratio = space_ratio(None, Removal::Emptied, separated_value_bytes_min);
        assert!(ratio <= 1.5, "{ratio} with {separated_value_bytes_min:?}");
    }
    let ratio = space_ratio(Some("space_garbage_unbounded"), Removal::Emptied, None);
    assert!(ratio > 1.5, "{ratio}");
}

/// Fills the disk until the nearly-full flag is set, then deletes a fifth of the keys. Returns whether the flag clears.
fn resumes_after_deletes(bug: Option<&str>) -> bool {
    const CAPACITY: u64 = 16 << 20;
    measure(bug, Some(CAPACITY), |env| {
        let options = Options { memtable_bytes: 1 << 20, table_bytes: 1 << 20, ..options() };
        let db = DB::open_in(env.clone(), DIR, options)?;
        let is_nearly_full = db.nearly_full_flag();
        let mut keys = Vec::new();
        for number in 0.. {
            // Ascending keys need no compaction, so the planted bug shows only after the deletes.
            if is_nearly_full.load(Ordering::Relaxed) {
                env.sleep(5 * WRITE_INTERVAL);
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
        keep_busy(env, &db, 10)?;
        let free_bytes = env.disk().free_space(Path::new(DIR)).expect("no I/O errors are injected");
        assert_eq!(db.range("0".."a").count(), keys.len() - keys.len().div_ceil(5));
        Ok(!is_nearly_full.load(Ordering::Relaxed) && free_bytes > CAPACITY / 5)
    })
}

#[test]
fn deletes_free_space_without_room_for_full_compaction() {
    assert!(resumes_after_deletes(None));
    assert!(!resumes_after_deletes(Some("space_compaction_undivided")));
}

#[test]
fn tiny_disk_can_be_filled_and_freed_repeatedly() {
    let background_errors = measure(None, Some(24 << 20), |env| {
        let db = DB::open_in(env.clone(), DIR, options())?;
        let is_nearly_full = db.nearly_full_flag();
        let mut numbers = scattered(10_000);
        let mut keys = Vec::new();
        for _ in 0..3 {
            while !is_nearly_full.load(Ordering::Relaxed) {
                let number = numbers.next().expect("the disk fills");
                put(&db, number)?;
                keys.push(number);
                env.sleep(WRITE_INTERVAL / 20);
            }
            for number in keys.drain(..keys.len() / 3) {
                db.delete(format!("{number:06}"))?;
            }
            keep_busy(env, &db, 5)?;
            assert!(!is_nearly_full.load(Ordering::Relaxed), "{}", db.statistics());
        }
        Ok(db.statistics().background_errors)
    });
    assert_eq!(background_errors, 0);
}

#[test]
fn shrinking_values_frees_space_during_writes() {
    for separated_value_bytes_min in [None, Some(1000)] {
        let remaining_bytes = measure(None, None, move |env| {
            let db = DB::open_in(env.clone(), DIR, Options { separated_value_bytes_min, ..options() })?;
            for number in 0..500 {
                put(&db, number)?;
            }
            db.force_compaction()?;
            for number in 0..500 {
                db.put(format!("{number:06}"), "small")?;
            }
            keep_busy(env, &db, 10)?;
            Ok(db.statistics().total_size)
        });
        assert!(remaining_bytes < 100_000, "{remaining_bytes} bytes are left");
    }
}

#[test]
fn counters_among_large_values_cause_no_flushes() {
    let flushes = measure(None, None, |env| {
        let db = DB::open_in(env.clone(), DIR, Options { separated_value_bytes_min: Some(1000), ..options() })?;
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
        keep_busy(env, &db, 10)?;
        Ok(db.statistics().flushes - before)
    });
    assert_eq!(flushes, 0);
}
