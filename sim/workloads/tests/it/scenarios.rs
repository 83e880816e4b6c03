//! Regression scenarios for bugs that other storage engines have had.
//!
//! Random seeds and crash enumeration also reach these cases, but here each one is spelled out. `at_each` runs a
//! scenario once per disk operation, injecting the fault at that operation. Comments cite the original issue or commit
//! where there is one.

use super::support::{
    Content, DIR, Db, collected, content, finished, read_and_close, run_fault_free, run_with_state, small, sync_fails,
    write_fails,
};
use aidb::env::{Env, OpenMode};
use aidb::lsm::{DB, Durability, KeyspaceOptions, WriteBatch, WriteOptions};
use aidb_engine::base::{ErrorKind, Result};
use aidb_sim::story::{at_each, crash_at_each, files, flip, healed, process, told, world};
use aidb_sim::test_scale::{sampled, scaled};
use aidb_sim::{At, Fault, FaultEvent, Harness, Loss, LossMode, run};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

/// A key's last durably acknowledged value, and the values of any writes attempted since.
type KeyHistory = (Option<Vec<u8>>, Vec<Vec<u8>>);

/// Tracks which values each key may have after recovery.
#[derive(Default)]
struct Oracle(RefCell<BTreeMap<Vec<u8>, KeyHistory>>);

impl Oracle {
    fn put(&self, db: &Db, key: &str, value: &str) -> Result<()> {
        self.0.borrow_mut().entry(key.into()).or_default().1.push(value.into());
        db.put(key, value)?;
        self.0.borrow_mut().insert(key.into(), (Some(value.into()), Vec::new()));
        Ok(())
    }
}

fn open(env: &Env) -> Result<Db> {
    DB::open_in(env.clone(), DIR, small())
}

/// Writes a key without syncing the WAL.
fn put_unsynced(db: &Db, key: &str, value: &str) -> Result<()> {
    let mut batch = WriteBatch::new();
    batch.put(key, value);
    db.write_opt(batch, WriteOptions { durability: Some(Durability::Os) }).map(drop)
}

/// Simulates a power loss and returns the recovered entries.
fn after_power_loss(harness: &mut Harness, loss: Loss) -> Content {
    harness.power_loss(loss);
    reopened(harness)
}

/// Reads all entries on a healthy disk.
fn reopened(harness: &mut Harness) -> Content {
    healed(harness, |env| read_and_close(&open(env)?, content))
}

fn assert_recovered(content: &Content, oracle: &Oracle) {
    for (key, (acknowledged, attempted)) in &*oracle.0.borrow() {
        let kept = content.get(key);
        let is_valid = kept == acknowledged.as_ref() || kept.is_some_and(|kept| attempted.contains(kept));
        let text = |bytes: &Vec<u8>| String::from_utf8_lossy(bytes).into_owned();
        assert!(
            is_valid,
            "{} is {:?}, but the acknowledged value is {:?}",
            text(key),
            kept.map(text),
            acknowledged.as_ref().map(text)
        );
    }
}

/// Writes `value` to ten keys, closes the database, and flips a bit in the WAL. Returns the corrupted file's path.
fn write_corrupt_wal(harness: &mut Harness, value: &'static [u8], offset: u64) -> PathBuf {
    process(harness, move |env| {
        // A switch to compact frames would start a second segment, and change what is at `offset`.
        let options = aidb::Options { keeps_wal_layout: true, ..small() };
        let db = DB::open_in(env.clone(), DIR, options)?;
        for number in 0..10 {
            db.put(format!("key {number}"), value)?;
        }
        db.close()
    });
    let log = files(harness, "/db/wal", ".log").pop().expect("there is a log");
    flip(harness, &log, offset);
    log
}

/// Exercises WAL appends and rotation, flushes, compactions and MANIFEST edits.
fn run_workload(env: &Env, oracle: &Oracle) -> Result<()> {
    let db = open(env)?;
    for round in 0..3 {
        for number in 0..6 {
            let value = format!("value {number} of round {round} {}", "x".repeat(200));
            oracle.put(&db, &format!("key {number}"), &value)?;
        }
        db.flush()?;
    }
    db.force_compaction()?;
    oracle.put(&db, "last", "after the compaction")?;
    db.close()
}

/// RocksDB 10573, LevelDB 195: on open, the CURRENT rename must be durable before the old MANIFEST is deleted.
#[test]
fn manifest_switch_on_open_survives_power_loss() {
    for mode in [LossMode::All, LossMode::Sectors, LossMode::Prefix] {
        let fault = |io| FaultEvent::power_loss(io, true, Loss { mode, salt: io });
        at_each(fault, |harness| {
            let oracle = Rc::new(Oracle::default());
            for _ in 0..3 {
                let shared = oracle.clone();
                process(harness, move |env| open(env).and_then(|db| shared.put(&db, "key", "value")));
            }
            assert_recovered(&reopened(harness), &oracle);
        });
    }
}

/// RocksDB 5379: after a failed MANIFEST sync the edit may or may not be durable, so no file may be deleted based on
/// it.
#[test]
fn acknowledged_writes_survive_any_sync_failure() {
    let ios = at_each(sync_fails, |harness| {
        let oracle = run_with_state(harness, run_workload);
        assert_recovered(&after_power_loss(harness, Loss::ALL), &oracle);
    });
    assert!(ios > 50, "the scenario is too short: {ios} operations");
}

/// RocksDB 12995: a failed WAL write leaves a gap, so no later commit may be acknowledged.
#[test]
fn failed_wal_write_rejects_writes_until_reopen() {
    at_each(write_fails, |harness| {
        let oracle = run_with_state(harness, |env, oracle: &Oracle| {
            let db = open(env)?;
            let mut failed = false;
            for number in 0..20 {
                let put = oracle.put(&db, &format!("key {number}"), "value");
                assert!(!failed || put.is_err(), "a poisoned database accepted write {number}");
                failed |= put.is_err();
            }
            db.close()
        });
        assert_recovered(&after_power_loss(harness, Loss::ALL), &oracle);
    });
}

/// RocksDB 6316: if the disk fills up during a MANIFEST write, acknowledged data must stay readable, even after a
/// restart.
#[test]
fn full_disk_still_serves_reads() {
    let fault = |io| FaultEvent { at: At::Io(io), fault: Fault::NoSpace { ios: 6, salt: io } };
    at_each(fault, |harness| {
        let oracle = run_with_state(harness, |env, oracle: &Oracle| {
            let Ok(db) = open(env) else { return };
            for round in 0..3 {
                for number in 0..6 {
                    let _ = oracle.put(&db, &format!("key {number}"), &format!("round {round} {}", "x".repeat(200)));
                }
                let _ = db.flush();
            }
            assert_recovered(&content(&db).expect("reads should still work"), oracle);
        });
        assert_recovered(&reopened(harness), &oracle);
    });
}

/// Once space is freed, the engine must accept writes again without a restart and without losing acknowledged data.
#[test]
fn writes_resume_after_space_is_freed() {
    const FILLER: &str = "/filler";
    let fill = |env: &Env| {
        let file = env.disk().open(Path::new(FILLER), OpenMode::CreateNew).expect("no I/O errors are injected");
        let free = env.disk().free_space(Path::new("/")).expect("no I/O errors are injected");
        file.write_at(&vec![1; free as usize], 0).expect("the filler should fit");
    };
    let mut config = world(Vec::new());
    config.faults.capacity_bytes = Some(400 << 10);
    let outcome = run(&config, |harness| {
        let oracle = Rc::new(Oracle::default());
        let shared = oracle.clone();
        finished(harness, move |env| {
            let db = open(env).expect("there is room");
            for round in 0..4 {
                for number in 0..8 {
                    shared.put(&db, &format!("key {number}"), &format!("{round} {}", "x".repeat(100))).expect("room");
                }
                db.flush().expect("there is room");
                fill(env);
                let put = |number| shared.put(&db, &format!("key {}", number % 8), &format!("full {round} {number}"));
                let error = (1..u32::MAX).map(put).find_map(Result::err).expect("the disk is full");
                assert_eq!(error.kind(), &ErrorKind::NoSpace);
                assert_eq!(db.put("another", "value").unwrap_err().kind(), &ErrorKind::NoSpace);
                assert_recovered(&content(&db).expect("reads should still work"), &shared);
                env.disk().remove(Path::new(FILLER)).expect("no I/O errors are injected");
                for number in 0..40 {
                    let key = format!("key {}", number % 8);
                    shared.put(&db, &key, &format!("again {round} {}", "y".repeat(100))).expect("there is room again");
                }
            }
        });
        assert_recovered(&after_power_loss(harness, Loss { mode: LossMode::All, salt: 1 }), &oracle);
    });
    assert_eq!(outcome.violation, None);
    for mark in ["aof.refused", "lsm.write_refused"] {
        assert!(outcome.marks.contains(mark), "{mark} was not reached");
    }
}

/// redb 4.2, Pebble 347d5dc77: a crash interrupts the recovery itself, repeatedly.
#[test]
fn survives_crash_during_recovery() {
    let ios = told(Vec::new(), |harness| drop(run_with_state(harness, run_workload))).mutating_ios;
    for first in (0..ios).step_by(5) {
        for gap in sampled(1..17, 1) {
            let second =
                FaultEvent::power_loss(first + gap, gap % 2 == 0, Loss { mode: LossMode::Sectors, salt: first });
            let events = vec![FaultEvent::power_loss(first, true, Loss { mode: LossMode::Prefix, salt: gap }), second];
            told(events, |harness| {
                let oracle = run_with_state(harness, run_workload);
                process(harness, |env| open(env).map(drop));
                assert_recovered(&reopened(harness), &oracle);
            });
        }
    }
}

/// LevelDB 251, RocksDB: zeros and garbage after the last record are not data.
#[test]
fn ignores_garbage_after_last_synced_record() {
    for salt in sampled(0..50, 10) {
        told(Vec::new(), |harness| {
            let oracle = run_with_state(harness, |env, oracle: &Oracle| {
                let db = open(env)?;
                oracle.put(&db, "synced", "value")?;
                for number in 0..20 {
                    let mut batch = WriteBatch::new();
                    batch.put("left", [number]);
                    batch.put("right", [number]);
                    db.write_opt(batch, WriteOptions { durability: Some(Durability::Os) })?;
                }
                std::mem::forget(db);
                Ok::<_, aidb::Error>(())
            });

            let read = after_power_loss(harness, Loss { mode: LossMode::Garbage, salt });
            assert_recovered(&read, &oracle);
            assert_eq!(read.get(&b"left"[..]), read.get(&b"right"[..]), "recovered a partial batch");
        });
    }
}

/// Pebble d40d24140: an invalid record in the part of the WAL known to be durable is corruption, not a torn tail.
#[test]
fn a_flipped_byte_in_a_synced_record_is_reported_with_file_and_offset() {
    told(Vec::new(), |harness| {
        let log = write_corrupt_wal(harness, b"value", 4096 + 60);
        let error = finished(harness, |env| open(env).map(drop)).expect_err("it must not open");
        assert!(error.is_corruption() && error.to_string().contains(&*log.to_string_lossy()), "{error}");
    });
}

/// Blocks are verified when they are read, and an iterator yields no more entries after a corruption error.
#[test]
fn corrupt_table_block_ends_iteration() {
    told(Vec::new(), |harness| {
        process(harness, |env| {
            let db = open(env)?;
            for number in 0..40 {
                db.put(format!("key {number:02}"), "value ".repeat(10))?;
            }
            db.flush()?;
            db.close()
        });

        let table = files(harness, DIR, ".sst").into_iter().next().expect("there is a table");
        flip(harness, &table, 100);
        let result = finished(harness, |env| {
            let db = open(env)?;
            for backward in [false, true] {
                let mut iterator = db.iter();
                let mut next = || if backward { iterator.next_back() } else { iterator.next() };
                let error =
                    std::iter::from_fn(&mut next).find_map(Result::err).expect("the scan should hit the corruption");
                assert!(error.is_corruption(), "{error}");
                assert!((0..3).all(|_| !matches!(next(), Some(Ok(_)))), "the iterator continued after an error");
            }
            assert!(!db.validate_integrity()?.is_sound(), "validation missed the corruption");
            Ok::<_, aidb::Error>(())
        });
        result.expect("one corrupt block should not prevent opening");
    });
}

/// RocksDB 7621: an orphaned table's file number must not be reused.
#[test]
fn orphan_file_numbers_are_not_reused() {
    let fault = |io| FaultEvent::process_crash(io, true);
    at_each(fault, |harness| {
        let oracle = run_with_state(harness, run_workload);
        let before: Vec<PathBuf> = files(harness, DIR, ".sst");
        let shared = oracle.clone();
        let (_, result) = process(harness, move |env| {
            let db = open(env)?;
            shared.put(&db, "one more", "value")?;
            db.flush()?;
            db.close()
        });

        if result.is_some_and(|result| result.is_ok()) {
            let after = files(harness, DIR, ".sst");
            assert!(after.iter().max() > before.iter().max(), "{before:?} then {after:?}");
        }
        assert_recovered(&reopened(harness), &oracle);
    });
}

/// LevelDB 193, RocksDB 12489: a later log segment must not be durable before the end of the previous one.
#[test]
fn records_across_a_roll_survive_as_a_prefix() {
    for mode in [LossMode::Sectors, LossMode::Garbage, LossMode::Prefix] {
        for salt in 0..scaled(10, 30) {
            told(Vec::new(), |harness| {
                process(harness, |env| {
                    let db = open(env)?;
                    for number in 0..60u32 {
                        put_unsynced(&db, &format!("key {number:03}"), &"x".repeat(400))?;
                    }
                    std::mem::forget(db);
                    Ok::<_, aidb::Error>(())
                });
                let read = after_power_loss(harness, Loss { mode, salt });
                let expected: Vec<Vec<u8>> =
                    (0..read.len()).map(|number| format!("key {number:03}").into_bytes()).collect();
                assert_eq!(read.into_keys().collect::<Vec<_>>(), expected, "a hole in the recovered records");
            });
        }
    }
}

/// Only one process at a time may open a directory for writing.
#[test]
fn second_open_reports_locked_directory() {
    run_fault_free(|env| {
        let first = open(env)?;
        let error = open(env).map(drop).expect_err("the first is still open");
        assert_eq!(error.kind(), &aidb::ErrorKind::Locked);
        assert!(error.to_string().contains(DIR), "{error}");
        first.close()?;
        open(env)?.close()
    });
}

/// Pebble 79b311b81, LevelDB 189: a file must be durable before the MANIFEST or CURRENT references it.
#[test]
fn a_power_loss_leaves_no_dangling_file_reference() {
    for mode in [LossMode::All, LossMode::Sectors] {
        let fault = |io| FaultEvent::power_loss(io, io % 2 == 0, Loss { mode, salt: io });
        let ios = at_each(fault, |harness| {
            let oracle = run_with_state(harness, run_workload);
            assert_recovered(&reopened(harness), &oracle);
        });
        assert!(ios > 50, "the scenario is too short: {ios} operations");
    }
}

/// Pebble, RocksDB: a recycled WAL file has stale records after the new ones, and recovery must not replay them.
#[test]
fn records_in_a_recycled_log_file_do_not_reappear() {
    for salt in 0..scaled(8, 20) {
        told(Vec::new(), |harness| {
            let oracle = Rc::new(Oracle::default());
            let shared = oracle.clone();
            finished(harness, move |env| {
                let db = open(env)?;
                for round in 0..6 {
                    for number in 0..30 {
                        shared.put(&db, &format!("key {number}"), &format!("round {round} {}", "x".repeat(300)))?;
                    }
                    // Flushing makes the older WAL segments available for reuse.
                    db.flush()?;
                }
                shared.put(&db, "key 0", "the last")?;
                std::mem::forget(db);
                Ok::<_, aidb::Error>(())
            })
            .expect("the workload should succeed");

            let read = after_power_loss(harness, Loss { mode: LossMode::Garbage, salt });
            assert_recovered(&read, &oracle);
            assert_eq!(read[&b"key 0"[..]], b"the last");
        });
    }
}

/// lsm-tree 42fd6e5e, LevelDB 13e3c4e: the newest version is found on whatever level it is, and deleted keys stay
/// deleted.
#[test]
fn compaction_does_not_resurrect_old_values() {
    run_fault_free(|env| {
        let db = open(env)?;
        for round in 0..12u32 {
            for number in (0..40).filter(|number| (number + round) % 3 != 0) {
                db.put(format!("key {number:02}"), format!("round {round} {}", "x".repeat(100)))?;
            }
            for number in (0..40).filter(|number| (number + round) % 3 == 0) {
                db.delete(format!("key {number:02}"))?;
            }

            db.flush()?;
            if round % 4 == 3 {
                db.force_compaction()?;
            }

            let read = content(&db)?;
            for number in 0..40 {
                let key = format!("key {number:02}").into_bytes();
                let stored = db.get(&key)?.map(|value| value.to_vec());
                assert_eq!(read.get(&key), stored.as_ref(), "key {number} in round {round}");
                assert_eq!(stored.is_none(), (number + round) % 3 == 0, "key {number} in round {round}");
                let newest = format!("round {round} ");
                assert!(stored.is_none_or(|value| value.starts_with(newest.as_bytes())), "key {number} is old");
            }
        }
        db.close()
    });
}

/// AiDb's first version ignored the snapshot when reading tables. In redb 4.3, a reverse iterator skipped entries.
#[test]
fn snapshot_scans_are_stable_in_both_directions() {
    run_fault_free(|env| {
        let db = open(env)?;
        for number in 0..60 {
            db.put(format!("key {number:02}"), format!("first {number}"))?;
        }

        let snapshot = db.snapshot();
        let before = content(&db)?;
        for round in 0..4 {
            for number in (0..60).step_by(2) {
                db.delete(format!("key {number:02}"))?;
            }
            for number in (1..60).step_by(2) {
                db.put(format!("key {number:02}"), "x".repeat(100))?;
            }

            if round % 2 == 0 {
                db.flush()?
            } else {
                db.force_compaction()?
            }

            let mut iterator = snapshot.iter().rev();
            let mut order = Vec::new();
            let entries = iterator.by_ref().inspect(|entry| order.extend(entry.iter().map(|entry| entry.key.clone())));
            let backwards = collected(entries)?;
            assert!(order.is_sorted_by(|a, b| a > b), "round {round}: {order:?}");
            assert_eq!(backwards, before, "backwards in round {round}");
            assert_eq!(collected(snapshot.iter())?, before, "forwards in round {round}");
            assert_eq!(snapshot.get("key 00")?.as_deref(), Some(&b"first 0"[..]));
        }
        drop(snapshot);
        db.close()
    });
}

/// fjall 3.1.13: losing an unsynced page must not prevent the database from opening.
#[test]
fn opens_after_losing_unsynced_page() {
    for salt in 0..50 {
        told(Vec::new(), |harness| {
            let oracle = run_with_state(harness, |env, oracle: &Oracle| {
                let db = open(env)?;
                oracle.put(&db, "synced", "value")?;
                for number in 0..15 {
                    put_unsynced(&db, &format!("key {number}"), &"x".repeat(400))?;
                }
                std::mem::forget(db);
                Ok::<_, aidb::Error>(())
            });
            assert_recovered(&after_power_loss(harness, Loss { mode: LossMode::Sectors, salt }), &oracle);
        });
    }
}

/// fjall 3.1.13: a flipped bit in a synced record must be detected, even if it is in the sequence number.
#[test]
fn a_flipped_bit_anywhere_in_a_synced_record_is_reported() {
    // Cover two adjacent frames, each with a 40-byte header and a 48-byte payload.
    for offset in (4096..4096 + 2 * 88).step_by(3) {
        told(Vec::new(), |harness| {
            write_corrupt_wal(harness, &[b'v'; 28], offset);
            let error = finished(harness, |env| open(env).map(drop)).err();
            assert!(error.as_ref().is_some_and(|error| error.is_corruption()), "at {offset}: {error:?}");
        });
    }
}

/// How far [`drop_and_recreate_keyspace`] got before the crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    /// Writing keys. Holds the number acknowledged so far.
    Filling(u32),
    Dropping,
    Dropped,
    Recreated,
    Rewritten,
}

const DROPPED_KEYS: u32 = 12;

fn drop_and_recreate_keyspace(env: &Env, stage: &RefCell<Stage>) -> Result<()> {
    let db = open(env)?;
    let keyspace = db.keyspace("gone", KeyspaceOptions::default())?;
    db.put("kept", "by the default keyspace")?;
    for number in 0..DROPPED_KEYS {
        keyspace.put(format!("key {number:02}"), "x".repeat(100))?;
        *stage.borrow_mut() = Stage::Filling(number + 1);
        // Half of the keys are in a table, half in the log.
        if number == DROPPED_KEYS / 2 {
            keyspace.flush()?;
        }
    }

    *stage.borrow_mut() = Stage::Dropping;
    assert!(db.drop_keyspace("gone")?);
    *stage.borrow_mut() = Stage::Dropped;
    let recreated = db.keyspace("gone", KeyspaceOptions::default())?;
    *stage.borrow_mut() = Stage::Recreated;
    assert_eq!(recreated.iter().count(), 0, "a recreated keyspace should be empty");
    recreated.put("new", "value")?;
    *stage.borrow_mut() = Stage::Rewritten;
    db.close()
}

/// fjall 5a6db12: a dropped keyspace's WAL records must never be replayed into another keyspace after a crash.
#[test]
fn dropping_keyspace_is_atomic() {
    crash_at_each(|harness| {
        let stage = Rc::new(RefCell::new(Stage::Filling(0)));
        let shared = Rc::clone(&stage);
        let result = process(harness, move |env| drop_and_recreate_keyspace(env, &shared)).1;
        assert!(result.is_none_or(|result| result.is_ok()), "the workload returned an error");
        let stage = *stage.borrow();
        healed(harness, move |env| {
            let db = open(env)?;
            let existed = db.keyspaces() == ["gone"];
            let keyspace = db.keyspace("gone", KeyspaceOptions::default())?;
            let keys: Vec<Vec<u8>> =
                keyspace.iter().map(|entry| entry.map(|entry| entry.key)).collect::<Result<_>>()?;
            let old = keys.iter().filter(|key| key.starts_with(b"key")).count() as u32;
            let new = keyspace.get("new")?;
            let is_intact = existed && old == DROPPED_KEYS && new.is_none();
            let is_valid = match stage {
                Stage::Filling(acknowledged) => old >= acknowledged && old <= acknowledged + 1 && new.is_none(),
                Stage::Dropping => is_intact || (!existed && keys.is_empty()),
                Stage::Dropped => keys.is_empty(),
                Stage::Recreated => existed && old == 0,
                Stage::Rewritten => existed && old == 0 && new.is_some(),
            };
            assert!(is_valid, "at {stage:?} the keyspace existed: {existed}, with {keys:?}");
            assert!(stage == Stage::Filling(0) || db.get("kept")?.is_some(), "the default keyspace is untouched");
            assert!(db.validate_integrity()?.is_sound());
            db.close()
        });
    });
}

/// A new keyspace starts after all earlier writes, including unsynced ones that a power loss may discard.
#[test]
fn a_keyspace_created_after_lost_writes_keeps_its_data() {
    let late_keyspace = |db: &Db| db.keyspace("late", KeyspaceOptions::default());
    for mode in [LossMode::All, LossMode::Prefix] {
        let fault = |io| FaultEvent::power_loss(io, true, Loss { mode, salt: io });
        at_each(fault, |harness| {
            process(harness, move |env| {
                let db = open(env)?;
                for number in 0..9 {
                    put_unsynced(&db, &format!("lost {number}"), "value")?;
                }
                late_keyspace(&db).map(drop)
            });

            let mut kept = Vec::new();
            for round in ["first", "second"] {
                let (_, wrote) = process(harness, move |env| {
                    let db = open(env)?;
                    // Leak a handle so that the process exits without closing the database.
                    std::mem::forget(db.clone());
                    late_keyspace(&db)?.put(round, "value")
                });
                kept.extend(wrote.and_then(Result::ok).map(|()| round.as_bytes().to_vec()));
            }

            let keys: Vec<Vec<u8>> = healed(harness, move |env| {
                let db = open(env)?;
                let keys =
                    late_keyspace(&db)?.iter().map(|entry| entry.map(|entry| entry.key)).collect::<Result<_>>()?;
                db.close()?;
                Ok(keys)
            });
            assert!(kept.iter().all(|key| keys.contains(key)), "kept {kept:?}, found {keys:?}");
        });
    }
}

/// An idle engine truncates the log up to its end. The MANIFEST must record this first, and no concurrent write may be
/// lost with it.
#[test]
fn power_loss_during_log_reclamation_loses_nothing() {
    for mode in [LossMode::All, LossMode::Sectors] {
        let fault = |io| FaultEvent::power_loss(io, true, Loss { mode, salt: io });
        at_each(fault, |harness| {
            let oracle = run_with_state(harness, |env, oracle: &Oracle| {
                let db = open(env)?;
                for number in 0..6 {
                    oracle.put(&db, &format!("key {number}"), &"x".repeat(400))?;
                }
                db.flush()?;
                env.sleep(Duration::from_secs(3));
                oracle.put(&db, "key 0", "written behind what was given back")?;
                db.close()
            });
            assert_recovered(&reopened(harness), &oracle);
        });
    }
}
