//! Tests writing, relocating and deleting blob files by injecting a fault at each disk operation in turn.

use super::support::{Content, DIR, Db, content, read_and_close, run_fault_free, run_with_state, sync_fails};
use aidb::lsm::{Compression, DB, Options};
use aidb_engine::base::Result;
use aidb_engine::lsm::ops::repair::{RepairOptions, repair_in};
use aidb_env::Env;
use aidb_sim::story::{at_each, crash_at_each, files, flip, healed, process, told};
use aidb_sim::{Harness, Loss};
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

fn open(env: &Env) -> Result<Db> {
    DB::open_in(env.clone(), DIR, options())
}

fn reopened(harness: &mut Harness) -> Content {
    healed(harness, |env| read_and_close(&open(env)?, content))
}

fn large_value(number: u32, round: u32) -> String {
    format!("{number} of round {round} {}", "x".repeat(200))
}

/// Overwrites most values, so that compaction relocates the rest and deletes the old blob files. Records acknowledged
/// writes in `acknowledged`.
fn run_gc_workload(env: &Env, acknowledged: &RefCell<Content>) -> Result<()> {
    let db = open(env)?;
    let put = |number: u32, round: u32| {
        let key = format!("key {number}");
        let value = large_value(number, round);
        db.put(&key, &value)?;
        acknowledged.borrow_mut().insert(key.into(), value.into());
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
fn blob_gc_survives_any_crash() {
    let outcome = run_fault_free(|env| run_gc_workload(env, &RefCell::default()));
    assert!(outcome.marks.contains("lsm.value_collected"), "nothing was collected");
    crash_at_each(|harness| {
        let acknowledged = run_with_state(harness, run_gc_workload);
        let read = reopened(harness);
        for (key, value) in &*acknowledged.borrow() {
            let recovered = read.get(key).expect("an acknowledged key was lost");
            // The next round's write may have been applied without being acknowledged.
            let is_next = recovered.get(..2) == value.get(..2) && recovered.len() == value.len();
            assert!(recovered == value || is_next, "{} has the wrong value", key.escape_ascii());
        }
    });
}

#[test]
fn a_failed_sync_anywhere_loses_no_value() {
    at_each(sync_fails, |harness| {
        let acknowledged = run_with_state(harness, run_gc_workload);
        harness.power_loss(Loss::ALL);
        let read = reopened(harness);
        assert!(acknowledged.borrow().keys().all(|key| read.contains_key(key)), "an acknowledged key was lost");
    });
}

/// The corruption error identifies the blob file. Repair reports the lost key and keeps all the others.
#[test]
fn repair_drops_only_key_with_corrupt_blob() {
    for offset in [60, 5] {
        told(Vec::new(), |harness| {
            process(harness, |env| {
                let db = open(env)?;
                for number in 0..8 {
                    db.put(format!("key {number}"), large_value(number, 0))?;
                }
                db.flush()?;
                db.close()
            });

            let file = files(harness, DIR, ".val").pop().expect("the values are large");
            flip(harness, &file, offset);
            let lost = healed(harness, move |env| {
                if let Ok(db) = open(env) {
                    let error = db.get("key 0").expect_err("the value is corrupt");
                    assert!(error.is_corruption() && error.to_string().contains(".val"), "{error}");
                    assert!(!db.validate_integrity()?.is_sound(), "validation missed the corruption");
                    assert!(db.get("key 1")?.is_some());
                    db.close()?;
                }
                let report = repair_in(env, DIR, RepairOptions { dry_run: false, options: options() })?;
                assert!(report.needed, "{report}");
                let lost = report.lost.into_iter().filter(|lost| lost.loses_entries);
                Ok(lost.map(|lost| lost.keys.0).collect::<Vec<_>>())
            });

            let first = Some(b"key 0".to_vec());
            // A corrupt header loses no data, because repair moves the values into tables.
            assert_eq!(lost, if offset == 60 { vec![first] } else { Vec::new() });

            // The corrupt record remains as garbage, which the first backup flags for removal.
            healed(harness, move |env| {
                let db = open(env)?;
                assert_eq!(db.backup("/backups").is_err(), offset == 60);
                db.compact_corrupt_blob_files()?;
                db.backup("/backups")?;
                db.close()
            });

            let read = reopened(harness);
            assert_eq!(read.len(), if offset == 60 { 7 } else { 8 });
            assert!(read.iter().all(|(key, value)| value.starts_with(&key[4..])));
        });
    }
}
