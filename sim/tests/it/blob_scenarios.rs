//! Large values in separate files, with a fault at each disk operation: writing, moving and deleting them.

use super::support::{Content, DIR, Db, calmly, content, noting, read_and_close, sync_fails};
use aidb::base::Result;
use aidb::lsm::ops::repair::{RepairOptions, repair_in};
use aidb::lsm::{Compression, Engine, Options};
use aidb_sim::story::{at_each, crash_at_each, files, flip, healed, process, told};
use aidb_sim::{Harness, Loss, SimEnv};
use std::cell::RefCell;

fn options() -> Options {
    Options {
        memtable_bytes: 16 << 10,
        block_cache_bytes: 0,
        compression: Compression::None,
        level_bytes_base: 4 << 10,
        levels_max: 3,
        table_bytes: 4 << 10,
        wal_segment_bytes: 8 << 10,
        background_threads: 1,
        separated_value_bytes_min: Some(100),
        ..Options::default()
    }
}

fn open(env: &SimEnv) -> Result<Db> {
    Engine::open_in(env.clone(), DIR, options())
}

fn reopened(harness: &mut Harness) -> Content {
    healed(harness, |env| read_and_close(&open(env)?, content))
}

fn large(number: u32, round: u32) -> String {
    format!("{number} of round {round} {}", "x".repeat(200))
}

/// Overwrites most values, so that a compaction moves the rest and deletes the old files. Adds acknowledged values to
/// `known`.
fn collecting_life(env: &SimEnv, known: &RefCell<Content>) -> Result<()> {
    let db = open(env)?;
    let put = |number: u32, round: u32| {
        let key = format!("key {number}");
        let value = large(number, round);
        db.put(&key, &value)?;
        known.borrow_mut().insert(key.into(), value.into());
        Ok::<(), aidb::Error>(())
    };
    for number in 0..8 {
        put(number, 0)?;
    }

    db.force_compaction()?;
    for number in 0..6 {
        put(number, 1)?;
    }

    db.force_compaction()?;
    let statistics = db.statistics();
    assert!(statistics.value_garbage_bytes <= statistics.value_bytes, "{statistics}");
    db.close()
}

#[test]
fn a_crash_anywhere_in_a_collection_costs_no_value() {
    let outcome = calmly(|env| collecting_life(env, &RefCell::default()));
    assert!(outcome.marks.contains("lsm.value_collected"), "nothing was collected");
    crash_at_each(|harness| {
        let known = noting(harness, collecting_life);
        let read = reopened(harness);
        for (key, value) in &*known.borrow() {
            let kept = read.get(key).expect("it was acknowledged");
            // The value of the next round may be present without an answer.
            let is_next = kept.get(..2) == value.get(..2) && kept.len() == value.len();
            assert!(kept == value || is_next, "{} is another value", key.escape_ascii());
        }
    });
}

#[test]
fn a_failed_sync_anywhere_loses_no_value() {
    at_each(sync_fails, |harness| {
        let known = noting(harness, collecting_life);
        harness.power_loss(Loss::ALL);
        let read = reopened(harness);
        assert!(known.borrow().keys().all(|key| read.contains_key(key)), "an acknowledged key is gone");
    });
}

/// The error for damage in a value file names the file. A repair reports the lost key and keeps all others.
#[test]
fn a_damaged_value_is_named_and_a_repair_loses_that_key_alone() {
    for at in [60, 5] {
        told(Vec::new(), |harness| {
            process(harness, |env| {
                let db = open(env)?;
                for number in 0..8 {
                    db.put(format!("key {number}"), large(number, 0))?;
                }
                db.flush()?;
                db.close()
            });

            let file = files(harness, DIR, ".val").pop().expect("the values are large");
            flip(harness, &file, at);
            let lost = healed(harness, move |env| {
                if let Ok(db) = open(env) {
                    let error = db.get("key 0").expect_err("its value is damaged");
                    assert!(error.is_corruption() && error.to_string().contains(".val"), "{error}");
                    assert!(!db.validate_integrity()?.is_sound(), "validation misses it");
                    assert!(db.get("key 1")?.is_some());
                    db.close()?;
                }
                let report = repair_in(env, DIR, RepairOptions { dry_run: false, options: options() })?;
                assert!(report.needed, "{report}");
                let lost = report.lost.into_iter().filter(|lost| lost.loses_entries);
                Ok(lost.map(|lost| lost.keys.0).collect::<Vec<_>>())
            });

            let first = Some(b"key 0".to_vec());
            // A damaged header costs nothing: the repair moves the values into tables.
            assert_eq!(lost, if at == 60 { vec![first] } else { Vec::new() });
            let read = reopened(harness);
            assert_eq!(read.len(), if at == 60 { 7 } else { 8 });
            assert!(read.iter().all(|(key, value)| value.starts_with(&key[4..])));
        });
    }
}
