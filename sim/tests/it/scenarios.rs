//! Known failures of other engines of this kind, one by one.
//!
//! Seeds and enumeration reach them too; here each has a name, a cause and an expected end. "At each" means that the
//! story runs once for each of its disk operations, with the fault at that operation. If a case was learned from
//! another project, the number of that project's issue is given.

use super::support::{
    Content, DIR, Db, calmly, collected, content, finished, noting, read_and_close, small, sync_fails, write_fails,
};
use aidb::base::{ErrorKind, Result};
use aidb::env::{Disk, DiskFile, Env, OpenMode};
use aidb::lsm::{Durability, Engine, KeyspaceOptions, WriteBatch, WriteOptions};
use aidb_sim::story::{at_each, crash_at_each, files, flip, healed, process, told, world};
use aidb_sim::test_scale::{sampled, scaled};
use aidb_sim::{At, Fault, FaultEvent, Harness, Loss, LossMode, SimEnv, run};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

/// The value of a key that was acknowledged as synced, and the values written since.
type Asked = (Option<Vec<u8>>, Vec<Vec<u8>>);

/// The test's record of each key.
#[derive(Default)]
struct Known(RefCell<BTreeMap<Vec<u8>, Asked>>);

impl Known {
    fn put(&self, db: &Db, key: &str, value: &str) -> Result<()> {
        self.0.borrow_mut().entry(key.into()).or_default().1.push(value.into());
        db.put(key, value)?;
        self.0.borrow_mut().insert(key.into(), (Some(value.into()), Vec::new()));
        Ok(())
    }
}

fn open(env: &SimEnv) -> Result<Db> {
    Engine::open_in(env.clone(), DIR, small())
}

/// Writes to the operating system, without a sync.
fn put_unsynced(db: &Db, key: &str, value: &str) -> Result<()> {
    let mut batch = WriteBatch::new();
    batch.put(key, value);
    db.write_opt(batch, WriteOptions { durability: Some(Durability::Os) }).map(drop)
}

/// Reads all entries after a power loss with mode `loss`.
fn after_power_loss(harness: &mut Harness, loss: Loss) -> Content {
    harness.power_loss(loss);
    reopened(harness)
}

/// Reads all entries on a healthy disk.
fn reopened(harness: &mut Harness) -> Content {
    healed(harness, |env| read_and_close(&open(env)?, content))
}

fn assert_kept(content: &Content, known: &Known) {
    for (key, (acknowledged, asked)) in &*known.0.borrow() {
        let kept = content.get(key);
        let right = kept == acknowledged.as_ref() || kept.is_some_and(|kept| asked.contains(kept));
        let text = |bytes: &Vec<u8>| String::from_utf8_lossy(bytes).into_owned();
        assert!(right, "{} is {:?}, acknowledged was {:?}", text(key), kept.map(text), acknowledged.as_ref().map(text));
    }
}

/// Puts `value` ten times, closes the database, and flips a bit of its log; returns the damaged file.
fn damaged_log(harness: &mut Harness, value: &'static [u8], offset: u64) -> PathBuf {
    process(harness, move |env| {
        let db = open(env)?;
        for number in 0..10 {
            db.put(format!("key {number}"), value)?;
        }
        db.close()
    });
    let log = files(harness, "/db/wal", ".log").pop().expect("there is a log");
    flip(harness, &log, offset);
    log
}

/// Creates every kind of file: log records, rolls, flushes, compactions, MANIFEST edits, a second opening.
fn busy_life(env: &SimEnv, known: &Known) -> Result<()> {
    let db = open(env)?;
    for round in 0..3 {
        for number in 0..6 {
            let value = format!("value {number} of round {round} {}", "x".repeat(200));
            known.put(&db, &format!("key {number}"), &value)?;
        }
        db.flush()?;
    }
    db.force_compaction()?;
    known.put(&db, "last", "after the compaction")?;
    db.close()
}

/// RocksDB 10573, LevelDB 195: the rename of CURRENT must be durable before the old MANIFEST is deleted, at every
/// opening.
#[test]
fn power_lost_anywhere_in_an_opening_leaves_an_old_or_a_new_manifest_in_force() {
    for mode in [LossMode::All, LossMode::Sectors, LossMode::Prefix] {
        let fault = |io| FaultEvent::power_loss(io, true, Loss { mode, salt: io });
        at_each(fault, |harness| {
            let known = Rc::new(Known::default());
            for _ in 0..3 {
                let mine = known.clone();
                process(harness, move |env| open(env).and_then(|db| mine.put(&db, "key", "value")));
            }
            assert_kept(&reopened(harness), &known);
        });
    }
}

/// RocksDB 5379: a MANIFEST whose sync failed may or may not contain the edit, so no file may be deleted because of it.
#[test]
fn a_sync_that_fails_anywhere_costs_no_acknowledged_write() {
    let ios = at_each(sync_fails, |harness| {
        let known = noting(harness, busy_life);
        assert_kept(&after_power_loss(harness, Loss::ALL), &known);
    });
    assert!(ios > 50, "the story is too short: {ios} operations");
}

/// RocksDB 12995: after a failed log write no later commit may be acknowledged after a gap.
#[test]
fn after_a_failed_log_write_nothing_is_acknowledged_until_it_is_opened_again() {
    at_each(write_fails, |harness| {
        let known = noting(harness, |env, known: &Known| {
            let db = open(env)?;
            let mut failed = false;
            for number in 0..20 {
                let put = known.put(&db, &format!("key {number}"), "value");
                assert!(!failed || put.is_err(), "a poisoned database took write {number}");
                failed |= put.is_err();
            }
            db.close()
        });
        assert_kept(&after_power_loss(harness, Loss::ALL), &known);
    });
}

/// RocksDB 6316: the disk is full in the middle of the MANIFEST. Acknowledged writes stay readable, then and later.
#[test]
fn a_full_disk_stops_writes_and_nothing_else() {
    let fault = |io| FaultEvent { at: At::Io(io), fault: Fault::NoSpace { ios: 6, salt: io } };
    at_each(fault, |harness| {
        let known = noting(harness, |env, known: &Known| {
            let Ok(db) = open(env) else { return };
            for round in 0..3 {
                for number in 0..6 {
                    let _ = known.put(&db, &format!("key {number}"), &format!("round {round} {}", "x".repeat(200)));
                }
                let _ = db.flush();
            }
            assert_kept(&content(&db).expect("reads go on"), known);
        });
        assert_kept(&reopened(harness), &known);
    });
}

/// The disk fills up while the engine runs, and later has space again: no restart is needed, and no acknowledged write
/// is lost.
#[test]
fn a_full_disk_refuses_writes_and_the_same_handle_goes_on_once_there_is_room() {
    const FILLER: &str = "/filler";
    let fill = |env: &SimEnv| {
        let file = env.disk().open(Path::new(FILLER), OpenMode::CreateNew).expect("the disk is well");
        let free = env.disk().free_space(Path::new("/")).expect("the disk is well");
        file.write_at(&vec![1; free as usize], 0).expect("there is as much");
    };
    let mut config = world(Vec::new());
    config.faults.capacity_bytes = Some(400 << 10);
    let outcome = run(&config, |harness| {
        let known = Rc::new(Known::default());
        let mine = known.clone();
        finished(harness, move |env| {
            let db = open(env).expect("there is room");
            for round in 0..4 {
                for number in 0..8 {
                    mine.put(&db, &format!("key {number}"), &format!("{round} {}", "x".repeat(100))).expect("room");
                }
                db.flush().expect("there is room");
                fill(env);
                let put = |number| mine.put(&db, &format!("key {}", number % 8), &format!("full {round} {number}"));
                let refused = (1..u32::MAX).map(put).find_map(Result::err).expect("the disk is full");
                assert_eq!(refused.kind(), &ErrorKind::NoSpace);
                assert_eq!(db.put("another", "value").unwrap_err().kind(), &ErrorKind::NoSpace);
                assert_kept(&content(&db).expect("reads go on"), &mine);
                env.disk().remove(Path::new(FILLER)).expect("the disk is well");
                for number in 0..40 {
                    let key = format!("key {}", number % 8);
                    mine.put(&db, &key, &format!("again {round} {}", "y".repeat(100))).expect("there is room again");
                }
            }
        });
        assert_kept(&after_power_loss(harness, Loss { mode: LossMode::All, salt: 1 }), &known);
    });
    assert_eq!(outcome.violation, None);
    for mark in ["aof.refused", "lsm.write_refused"] {
        assert!(outcome.marks.contains(mark), "{mark} was not reached");
    }
}

/// redb 4.2, Pebble 347d5dc77: a crash interrupts the recovery itself, repeatedly.
#[test]
fn a_crash_at_each_step_of_each_recovery_from_a_crash() {
    let ios = told(Vec::new(), |harness| drop(noting(harness, busy_life))).mutating_ios;
    for first in (0..ios).step_by(5) {
        for behind in sampled(1..17, 1) {
            let second =
                FaultEvent::power_loss(first + behind, behind % 2 == 0, Loss { mode: LossMode::Sectors, salt: first });
            let events =
                vec![FaultEvent::power_loss(first, true, Loss { mode: LossMode::Prefix, salt: behind }), second];
            told(events, |harness| {
                let known = noting(harness, busy_life);
                process(harness, |env| open(env).map(drop));
                assert_kept(&reopened(harness), &known);
            });
        }
    }
}

/// LevelDB 251, RocksDB: zeros and garbage after the last record are not data.
#[test]
fn garbage_behind_the_last_synced_record_is_not_data() {
    for salt in sampled(0..50, 10) {
        told(Vec::new(), |harness| {
            let known = noting(harness, |env, known: &Known| {
                let db = open(env)?;
                known.put(&db, "synced", "value")?;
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
            assert_kept(&read, &known);
            assert_eq!(read.get(&b"left"[..]), read.get(&b"right"[..]), "half a batch");
        });
    }
}

/// Pebble d40d24140: damage before the end that the log reports as durable is corruption, not a torn tail.
#[test]
fn a_flipped_byte_in_a_synced_record_is_reported_with_file_and_offset() {
    told(Vec::new(), |harness| {
        let log = damaged_log(harness, b"value", 4096 + 60);
        let error = finished(harness, |env| open(env).map(drop)).expect_err("it must not open");
        assert!(error.is_corruption() && error.to_string().contains(&*log.to_string_lossy()), "{error}");
    });
}

/// A table's block is checked when it is read, and an iterator returns no more entries after damage.
#[test]
fn a_flipped_byte_in_a_table_is_an_error_and_the_end_of_the_iterator() {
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
        let ended = finished(harness, |env| {
            let db = open(env)?;
            for backward in [false, true] {
                let mut iterator = db.iter();
                let mut next = || if backward { iterator.next_back() } else { iterator.next() };
                let error = std::iter::from_fn(&mut next).find_map(Result::err).expect("the damage is met");
                assert!(error.is_corruption(), "{error}");
                assert!((0..3).all(|_| !matches!(next(), Some(Ok(_)))), "the iterator goes on after an error");
            }
            assert!(!db.validate_integrity()?.is_sound(), "validation misses it");
            Ok::<_, aidb::Error>(())
        });
        ended.expect("the database opens, one block is damaged");
    });
}

/// RocksDB 7621: a table that no MANIFEST lists must not pass its number to another one.
#[test]
fn an_orphan_of_a_crash_is_removed_and_its_number_not_used_again() {
    let fault = |io| FaultEvent::process_crash(io, true);
    at_each(fault, |harness| {
        let known = noting(harness, busy_life);
        let before: Vec<PathBuf> = files(harness, DIR, ".sst");
        let mine = known.clone();
        let (_, ended) = process(harness, move |env| {
            let db = open(env)?;
            mine.put(&db, "one more", "value")?;
            db.flush()?;
            db.close()
        });

        if ended.is_some_and(|ended| ended.is_ok()) {
            let after = files(harness, DIR, ".sst");
            assert!(after.iter().max() > before.iter().max(), "{before:?} then {after:?}");
        }
        assert_kept(&reopened(harness), &known);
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

/// Two processes never use one directory.
#[test]
fn a_second_opening_is_refused_by_name() {
    calmly(|env| {
        let first = open(env)?;
        let error = open(env).map(drop).expect_err("the first is still open");
        assert_eq!(error.kind(), &aidb::ErrorKind::Locked);
        assert!(error.to_string().contains(DIR), "{error}");
        first.close()?;
        open(env)?.close()
    });
}

/// Pebble 79b311b81, LevelDB 189: every file that a MANIFEST or CURRENT names is durable before the name is.
#[test]
fn a_power_loss_leaves_no_dangling_file_reference() {
    for mode in [LossMode::All, LossMode::Sectors] {
        let fault = |io| FaultEvent::power_loss(io, io % 2 == 0, Loss { mode, salt: io });
        let ios = at_each(fault, |harness| {
            let known = noting(harness, busy_life);
            assert_kept(&reopened(harness), &known);
        });
        assert!(ios > 50, "the story is too short: {ios} operations");
    }
}

/// Pebble, RocksDB: a reused log file contains older records after the new ones. They must not return.
#[test]
fn records_in_a_recycled_log_file_do_not_reappear() {
    for salt in 0..scaled(8, 20) {
        told(Vec::new(), |harness| {
            let known = Rc::new(Known::default());
            let mine = known.clone();
            finished(harness, move |env| {
                let db = open(env)?;
                for round in 0..6 {
                    for number in 0..30 {
                        mine.put(&db, &format!("key {number}"), &format!("round {round} {}", "x".repeat(300)))?;
                    }
                    // The flush frees the earlier log.
                    db.flush()?;
                }
                mine.put(&db, "key 0", "the last")?;
                std::mem::forget(db);
                Ok::<_, aidb::Error>(())
            })
            .expect("nothing fails");

            let read = after_power_loss(harness, Loss { mode: LossMode::Garbage, salt });
            assert_kept(&read, &known);
            assert_eq!(read[&b"key 0"[..]], b"the last");
        });
    }
}

/// lsm-tree 42fd6e5e, LevelDB 13e3c4e: the newest version is found on whatever level it is, and deleted keys stay
/// deleted.
#[test]
fn what_is_deleted_or_overwritten_does_not_come_back_through_compactions() {
    calmly(|env| {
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
                let there = db.get(&key)?.map(|value| value.to_vec());
                assert_eq!(read.get(&key), there.as_ref(), "key {number} in round {round}");
                assert_eq!(there.is_none(), (number + round) % 3 == 0, "key {number} in round {round}");
                let newest = format!("round {round} ");
                assert!(there.is_none_or(|value| value.starts_with(newest.as_bytes())), "key {number} is old");
            }
        }
        db.close()
    });
}

/// AiDb's first version read tables without the snapshot; redb 4.3: a reverse iterator skipped entries.
#[test]
fn a_snapshot_sees_the_same_forwards_and_backwards_whatever_is_flushed_and_compacted() {
    calmly(|env| {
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
            let noted = iterator.by_ref().inspect(|entry| order.extend(entry.iter().map(|entry| entry.key.clone())));
            let backwards = collected(noted)?;
            assert!(order.is_sorted_by(|a, b| a > b), "round {round}: {order:?}");
            assert_eq!(backwards, before, "backwards in round {round}");
            assert_eq!(collected(snapshot.iter())?, before, "forwards in round {round}");
            assert_eq!(snapshot.get("key 00")?.as_deref(), Some(&b"first 0"[..]));
        }
        drop(snapshot);
        db.close()
    });
}

/// fjall 3.1.13: the loss of an unsynced page does not prevent the opening.
#[test]
fn a_lost_page_that_nobody_synced_does_not_stop_the_opening() {
    for salt in 0..50 {
        told(Vec::new(), |harness| {
            let known = noting(harness, |env, known: &Known| {
                let db = open(env)?;
                known.put(&db, "synced", "value")?;
                for number in 0..15 {
                    put_unsynced(&db, &format!("key {number}"), &"x".repeat(400))?;
                }
                std::mem::forget(db);
                Ok::<_, aidb::Error>(())
            });
            assert_kept(&after_power_loss(harness, Loss { mode: LossMode::Sectors, salt }), &known);
        });
    }
}

/// fjall 3.1.13: a flipped bit anywhere in a synced record is damage, also in its sequence number.
#[test]
fn a_flipped_bit_anywhere_in_a_synced_record_is_reported() {
    // Two frames of 40 bytes and a payload of 48, without unused bytes between them.
    for offset in (4096..4096 + 2 * 88).step_by(3) {
        told(Vec::new(), |harness| {
            damaged_log(harness, &[b'v'; 28], offset);
            let error = finished(harness, |env| open(env).map(drop)).err();
            assert!(error.as_ref().is_some_and(|error| error.is_corruption()), "at {offset}: {error:?}");
        });
    }
}

/// The progress of a story with a dropped keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    /// The number of acknowledged keys.
    Filling(u32),
    Dropping,
    Dropped,
    MadeAgain,
    WrittenAgain,
}

const DROPPED_KEYS: u32 = 12;

fn drops_a_keyspace(env: &SimEnv, stage: &RefCell<Stage>) -> Result<()> {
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
    let again = db.keyspace("gone", KeyspaceOptions::default())?;
    *stage.borrow_mut() = Stage::MadeAgain;
    assert_eq!(again.iter().count(), 0, "a keyspace made again is empty");
    again.put("new", "value")?;
    *stage.borrow_mut() = Stage::WrittenAgain;
    db.close()
}

/// fjall 5a6db12: log records of a dropped keyspace never appear in another one, whenever the process dies.
#[test]
fn a_keyspace_is_dropped_whole_or_not_at_all() {
    crash_at_each(|harness| {
        let stage = Rc::new(RefCell::new(Stage::Filling(0)));
        let mine = Rc::clone(&stage);
        let told = process(harness, move |env| drops_a_keyspace(env, &mine)).1;
        assert!(told.is_none_or(|told| told.is_ok()), "only a crash ends it");
        let stage = *stage.borrow();
        healed(harness, move |env| {
            let db = open(env)?;
            let was_there = db.keyspaces() == ["gone"];
            let keyspace = db.keyspace("gone", KeyspaceOptions::default())?;
            let keys: Vec<Vec<u8>> =
                keyspace.iter().map(|entry| entry.map(|entry| entry.key)).collect::<Result<_>>()?;
            let old = keys.iter().filter(|key| key.starts_with(b"key")).count() as u32;
            let new = keyspace.get("new")?;
            let is_whole = was_there && old == DROPPED_KEYS && new.is_none();
            let right = match stage {
                Stage::Filling(acknowledged) => old >= acknowledged && old <= acknowledged + 1 && new.is_none(),
                Stage::Dropping => is_whole || (!was_there && keys.is_empty()),
                Stage::Dropped => keys.is_empty(),
                Stage::MadeAgain => was_there && old == 0,
                Stage::WrittenAgain => was_there && old == 0 && new.is_some(),
            };
            assert!(right, "at {stage:?} it was there: {was_there}, with {keys:?}");
            assert!(stage == Stage::Filling(0) || db.get("kept")?.is_some(), "the default keyspace is untouched");
            assert!(db.validate_integrity()?.is_sound());
            db.close()
        });
    });
}

/// A keyspace begins after earlier writes, and so after writes that a power loss may take.
#[test]
fn a_keyspace_created_after_lost_writes_keeps_its_data() {
    let late = |db: &Db| db.keyspace("late", KeyspaceOptions::default());
    for mode in [LossMode::All, LossMode::Prefix] {
        let loses = |io| FaultEvent::power_loss(io, true, Loss { mode, salt: io });
        at_each(loses, |harness| {
            process(harness, move |env| {
                let db = open(env)?;
                for number in 0..9 {
                    put_unsynced(&db, &format!("lost {number}"), "value")?;
                }
                late(&db).map(drop)
            });

            let mut kept = Vec::new();
            for round in ["first", "second"] {
                let (_, wrote) = process(harness, move |env| {
                    let db = open(env)?;
                    // The process dies without a close.
                    std::mem::forget(db.clone());
                    late(&db)?.put(round, "value")
                });
                kept.extend(wrote.and_then(Result::ok).map(|()| round.as_bytes().to_vec()));
            }

            let keys: Vec<Vec<u8>> = healed(harness, move |env| {
                let db = open(env)?;
                let keys = late(&db)?.iter().map(|entry| entry.map(|entry| entry.key)).collect::<Result<_>>()?;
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
            let known = noting(harness, |env, known: &Known| {
                let db = open(env)?;
                for number in 0..6 {
                    known.put(&db, &format!("key {number}"), &"x".repeat(400))?;
                }
                db.flush()?;
                env.sleep(Duration::from_secs(3));
                known.put(&db, "key 0", "written behind what was given back")?;
                db.close()
            });
            assert_kept(&reopened(harness), &known);
        });
    }
}
