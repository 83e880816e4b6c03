//! Checkpoints, backups, restores and read-only views, with a fault at each of their disk operations in turn.

use super::support::{
    Content, DIR, Db, both_keyspaces, finished, noting, read_and_close, shuffled, small, sync_fails, write_fails,
};
use aidb::backup::{list_in, purge_in, restore_in, verify_in};
use aidb::base::{ErrorKind, Result};
use aidb::env::{Disk, Env, EnvJoin};
use aidb::lsm::{Engine, KeyspaceOptions, Options, WriteBatch};
use aidb_sim::story::{at_each, crash_at_each, files, flip, healed, told};
use aidb_sim::test_scale::scaled;
use aidb_sim::{At, Fault, FaultEvent, Harness, Loss, LossMode, SimEnv, run};
use std::cell::RefCell;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

const COPY: &str = "/copy";
const BACKUPS: &str = "/backups";

fn open(env: &SimEnv, dir: &str) -> Result<Db> {
    Engine::open_in(env.clone(), dir, small())
}

/// Opens the database in `dir`, verifies it and reads it.
fn read(env: &SimEnv, dir: &str) -> Result<[Content; 2]> {
    let db = Engine::open_in(env.clone(), dir, Options { create_if_missing: false, ..small() })?;
    read_and_close(&db, both_keyspaces)
}

fn put(db: &Db, key: &str, value: &str) -> Result<()> {
    let other = db.keyspace("other", KeyspaceOptions::default())?;
    let mut batch = WriteBatch::new();
    batch.put(key, value);
    batch.put_in(&other, key, value);
    db.write(batch).map(|_| ())
}

/// Tables in both keyspaces, a compaction, and a full log.
fn life(env: &SimEnv, round: u32) -> Result<Db> {
    let db = open(env, DIR)?;
    for number in 0..6 {
        put(&db, &format!("key {number}"), &format!("value {number} of round {round} {}", "x".repeat(200)))?;
    }
    db.flush()?;
    if round == 1 {
        db.force_compaction()?;
    }
    put(&db, "only in the log", &round.to_string())?;
    Ok(db)
}

/// All faults of the disk.
fn faults() -> [fn(u64) -> FaultEvent; 6] {
    [
        |io| FaultEvent::power_loss(io, true, Loss::ALL),
        |io| FaultEvent::power_loss(io, true, Loss { mode: LossMode::Sectors, salt: io }),
        |io| FaultEvent::process_crash(io, false),
        sync_fails,
        write_fails,
        |io| FaultEvent { at: At::Io(io), fault: Fault::NoSpace { ios: 3, salt: io } },
    ]
}

/// Opens `COPY` on a healthy disk; `Err` contains the reason of a refusal.
fn opened_or_refused(harness: &mut Harness) -> std::result::Result<[Content; 2], String> {
    healed(harness, |env| Ok(read(env, COPY).map_err(|error| error.to_string())))
}

/// RocksDB, Pebble: a checkpoint whose log is not synced, or reaches past the snapshot. Here it is complete and shows
/// the moment of the call, or it does not open. The original database loses nothing.
#[test]
fn a_checkpoint_is_atomic_under_any_fault() {
    for fault in faults() {
        at_each(fault, |harness| {
            let seen = noting(harness, |env, seen: &RefCell<(Option<[Content; 2]>, bool)>| {
                let db = life(env, 1)?;
                seen.borrow_mut().0 = Some(both_keyspaces(&db)?);
                let made = db.checkpoint(COPY).is_ok();
                seen.borrow_mut().1 = made;
                put(&db, "only in the log", "a later value")?;
                db.force_compaction()?;
                db.close()
            });

            harness.power_loss(Loss::ALL);
            let (before, made) = seen.take();
            match opened_or_refused(harness) {
                Ok(read) => assert_eq!(Some(read), before),
                Err(error) => assert!(!made, "it was acknowledged and does not open: {error}"),
            }

            if let Some(before) = before {
                let now = healed(harness, |env| read(env, DIR));
                assert!(now[0].len() >= before[0].len() && now[0] == now[1]);
            }
        });
    }
}

/// The backups of a test, with the content of acknowledged ones.
#[derive(Default)]
struct Backups(RefCell<Vec<(u64, [Content; 2])>>);

impl Backups {
    fn make(&self, db: &Db) -> Result<()> {
        let content = both_keyspaces(db)?;
        let made = db.backup(BACKUPS)?;
        self.0.borrow_mut().push((made.number, content));
        Ok(())
    }

    /// Checks that each of them exists and can be restored.
    fn assert_whole(&self, harness: &mut Harness) {
        let backups = self.0.borrow().clone();
        healed(harness, move |env| {
            if env.disk().list(Path::new(BACKUPS)).is_err() {
                assert!(backups.is_empty());
                return Ok(());
            }

            let report = verify_in(env, BACKUPS, None)?;
            assert!(report.is_sound(), "{report}");
            let listed = list_in(env, BACKUPS)?;
            assert!(listed.problems.is_empty());
            for (number, expected) in backups {
                let target = format!("/restored-{number}");
                restore_in(env, BACKUPS, Some(number), &target, None)?;
                assert_eq!(read(env, &target)?, expected, "backup {number}");
            }

            // The next backup adopts the files of an interrupted one.
            let db = open(env, DIR)?;
            let now = both_keyspaces(&db)?;
            let number = db.backup(BACKUPS)?.number;
            assert!(listed.backups.iter().all(|backup| backup.number < number));
            db.close()?;
            purge_in(env, BACKUPS, 1)?;
            let report = verify_in(env, BACKUPS, None)?;
            assert!(report.is_sound() && report.unused == 0 && report.backups == 1, "{report}");
            restore_in(env, BACKUPS, None, "/restored", None)?;
            assert_eq!(read(env, "/restored")?, now);
            Ok(())
        });
    }
}

fn a_life_with_backups(harness: &mut Harness) -> Rc<Backups> {
    noting(harness, |env, backups: &Backups| {
        for round in 0..3 {
            let db = life(env, round)?;
            backups.make(&db)?;
            db.close()?;
        }
        // From here on only the newest backup counts.
        backups.0.borrow_mut().drain(..2);
        purge_in(env, BACKUPS, 1)
    })
}

#[test]
fn a_crash_anywhere_in_backups_and_their_purge_leaves_the_others_whole() {
    crash_at_each(|harness| a_life_with_backups(harness).assert_whole(harness));
}

#[test]
#[ignore = "long: run with --ignored"]
fn a_failing_disk_costs_no_backup_that_was_acknowledged() {
    for fault in &faults()[3..] {
        at_each(fault, |harness| {
            let backups = a_life_with_backups(harness);
            harness.power_loss(Loss::ALL);
            backups.assert_whole(harness);
        });
    }
}

#[test]
fn an_interrupted_restore_never_opens_with_partial_data() {
    for fault in faults() {
        at_each(fault, |harness| {
            let seen = noting(harness, |env, seen: &RefCell<(Option<[Content; 2]>, bool)>| {
                let db = life(env, 1)?;
                db.backup(BACKUPS)?;
                seen.borrow_mut().0 = Some(both_keyspaces(&db)?);
                db.close()?;
                restore_in(env, BACKUPS, None, COPY, None)?;
                seen.borrow_mut().1 = true;
                Ok::<_, aidb::Error>(())
            });

            harness.power_loss(Loss::ALL);
            let (expected, restored) = seen.take();
            match opened_or_refused(harness) {
                Ok(read) => assert_eq!(Some(read), expected),
                Err(error) => {
                    assert!(!restored, "it was acknowledged and does not open: {error}");
                    let clear = ["INCOMPLETE", "contains no database", "no CURRENT", "cannot lock"];
                    assert!(clear.iter().any(|word| error.contains(word)), "{error}");
                }
            }

            // Its remaining files never pass for the directory of a new database.
            if !restored && harness.files().iter().any(|file| file.path == "/copy/INCOMPLETE") {
                let refused = healed(harness, |env| Ok(open(env, COPY).err()));
                assert!(refused.is_some_and(|error| error.to_string().contains("INCOMPLETE")));
                healed(harness, |env| restore_in(env, BACKUPS, None, COPY, None));
                assert_eq!(opened_or_refused(harness).ok(), expected, "a second restore replaces the remains");
            }
        });
    }
}

/// The error for a flipped bit in a backup names the file, and only the backups with that file are lost.
#[test]
fn a_flipped_bit_in_a_backup_is_named() {
    told(Vec::new(), |harness| {
        let made = finished(harness, |env| {
            let db = life(env, 0)?;
            db.backup(BACKUPS)?;
            put(&db, "only in the log", "again")?;
            db.backup(BACKUPS)?;
            db.close()
        });
        made.expect("nothing fails");
        let log = files(harness, "/backups/logs", "000001.log").remove(0);
        flip(harness, &log, 40);
        healed(harness, move |env| {
            let error = restore_in(env, BACKUPS, Some(1), COPY, None).expect_err("it is damaged");
            assert_eq!(*error.kind(), ErrorKind::Corruption { file: log.clone(), offset: 16 });
            restore_in(env, BACKUPS, Some(2), COPY, None)?;
            assert_eq!(read(env, COPY)?[0][&b"only in the log"[..]], b"again");
            assert_eq!(verify_in(env, BACKUPS, None)?.problems.len(), 1);
            Ok(())
        });
    });
}

/// A read-only process opens the directory at any moment of the writer's work. It sees one consistent moment, and
/// changes nothing.
#[test]
fn a_read_only_view_beside_a_busy_writer_sees_one_moment() {
    for seed in 0..scaled(5, 20) {
        let outcome = run(&shuffled(seed, 3), |harness| {
            let looks = finished(harness, |env| {
                let db = open(env, DIR).expect("the disk is well");
                let writer = db.clone();
                let acknowledged = Arc::new(AtomicU64::new(0));
                let told = Arc::clone(&acknowledged);
                let writing = env.spawn_local("writer", move || {
                    let other = writer.keyspace("other", KeyspaceOptions::default()).expect("the disk is well");
                    for number in 0..150u32 {
                        let mut batch = WriteBatch::new();
                        batch.put(format!("left {:02}", number % 40), number.to_string());
                        batch.put_in(&other, format!("right {:02}", number % 40), number.to_string());
                        batch.put("last", number.to_string());
                        let info = writer.write(batch).expect("the disk is well");
                        told.store(info.seq.0, Ordering::Relaxed);
                    }
                });

                let mut looks = 0;
                let mut newest = None;
                while newest != Some(149) {
                    looks += 1;
                    newest = look(env, &acknowledged);
                }

                writing.join();
                db.close().expect("the disk is well");
                looks
            });
            assert!(looks > 2, "only {looks} looks");
            healed(harness, |env| read(env, DIR));
        });
        assert_eq!(outcome.violation, None);
    }
}

/// Returns the newest batch in a view, after checking that the view has this batch and all earlier ones completely.
fn look(env: &SimEnv, acknowledged: &AtomicU64) -> Option<u32> {
    let view = match Engine::open_read_only_in(env.clone(), DIR, small()) {
        Ok(view) => view,
        Err(error) if *error.kind() == ErrorKind::WouldBlock => return None,
        Err(error) => panic!("{error}"),
    };
    let acknowledged = acknowledged.load(Ordering::Relaxed);
    view.refresh().expect("the disk is well");
    assert!(view.visible_seq().0 >= acknowledged, "it is behind");
    let last = view.get("last").expect("the disk is well")?;
    let count: u32 = String::from_utf8_lossy(&last).parse().expect("digits");
    let other = view.keyspace("other").expect("it was written to");
    for number in count.saturating_sub(39)..=count {
        for (of, side) in [(&view, "left"), (&other, "right")] {
            let key = format!("{side} {:02}", number % 40);
            let found = of.get(&key).expect("the disk is well");
            assert_eq!(found.as_deref(), Some(number.to_string().as_bytes()), "{key} at {count}");
        }
    }
    assert!(view.verify().is_sound());
    Some(count)
}
