//! Tests checkpoints, backups, restores and read-only views by injecting a fault at each disk operation in turn.

use super::support::{
    Content, DIR, Db, both_keyspaces, finished, read_and_close, run_with_state, shuffled, small, sync_fails,
    write_fails,
};
use aidb::backup::{list_in, purge_in, restore_in, verify_in};
use aidb::env::Env;
use aidb::lsm::{DB, KeyspaceOptions, Options, WriteBatch};
use aidb_engine::base::{ErrorKind, Result};
use aidb_sim::story::{at_each, crash_at_each, files, flip, healed, told};
use aidb_sim::test_scale::scaled;
use aidb_sim::{At, Fault, FaultEvent, Harness, Loss, LossMode, Simulated, run};
use std::cell::RefCell;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

const COPY: &str = "/copy";
const BACKUPS: &str = "/backups";

fn open(env: &Env, dir: &str) -> Result<Db> {
    DB::open_in(env.clone(), dir, small())
}

/// Opens the database in `dir`, verifies it and reads it.
fn read(env: &Env, dir: &str) -> Result<[Content; 2]> {
    let db = DB::open_in(env.clone(), dir, Options { create_if_missing: false, ..small() })?;
    read_and_close(&db, both_keyspaces)
}

fn put(db: &Db, key: &str, value: &str) -> Result<()> {
    let other = db.keyspace("other", KeyspaceOptions::default())?;
    let mut batch = WriteBatch::new();
    batch.put(key, value);
    batch.put_in(&other, key, value);
    db.write(batch).map(|_| ())
}

/// Writes tables in both keyspaces and leaves one unflushed write in the WAL. Round 1 also compacts.
fn populate(env: &Env, round: u32) -> Result<Db> {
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

/// Returns a constructor for each kind of disk fault.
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

/// Reads the database in `COPY` on a healthy disk, or returns the error message.
fn try_read_copy(harness: &mut Harness) -> std::result::Result<[Content; 2], String> {
    healed(harness, |env| Ok(read(env, COPY).map_err(|error| error.to_string())))
}

/// A checkpoint must either match the state at the time of the call or fail to open, and the source must lose nothing.
/// RocksDB and Pebble have had bugs where the checkpoint's WAL was unsynced or extended past the snapshot.
#[test]
fn a_checkpoint_is_atomic_under_any_fault() {
    for fault in faults() {
        at_each(fault, |harness| {
            let progress = run_with_state(harness, |env, progress: &RefCell<(Option<[Content; 2]>, bool)>| {
                let db = populate(env, 1)?;
                progress.borrow_mut().0 = Some(both_keyspaces(&db)?);
                let created = db.checkpoint(COPY).is_ok();
                progress.borrow_mut().1 = created;
                put(&db, "only in the log", "a later value")?;
                db.force_compaction()?;
                db.close()
            });

            harness.power_loss(Loss::ALL);
            let (before, created) = progress.take();
            match try_read_copy(harness) {
                Ok(read) => assert_eq!(Some(read), before),
                Err(error) => assert!(!created, "failed to open an acknowledged copy: {error}"),
            }

            if let Some(before) = before {
                let current = healed(harness, |env| read(env, DIR));
                assert!(current[0].len() >= before[0].len() && current[0] == current[1]);
            }
        });
    }
}

/// The number and expected contents of each acknowledged backup.
#[derive(Default)]
struct Backups(RefCell<Vec<(u64, [Content; 2])>>);

impl Backups {
    fn create(&self, db: &Db) -> Result<()> {
        let content = both_keyspaces(db)?;
        let created = db.backup(BACKUPS)?;
        self.0.borrow_mut().push((created.number, content));
        Ok(())
    }

    /// Asserts that every acknowledged backup can be restored.
    fn assert_restorable(&self, harness: &mut Harness) {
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

            // The next backup reuses any files that an interrupted backup left behind.
            let db = open(env, DIR)?;
            let current = both_keyspaces(&db)?;
            let number = db.backup(BACKUPS)?.number;
            assert!(listed.backups.iter().all(|backup| backup.number < number));
            db.close()?;
            purge_in(env, BACKUPS, 1)?;
            let report = verify_in(env, BACKUPS, None)?;
            assert!(report.is_sound() && report.unused == 0 && report.backups == 1, "{report}");
            restore_in(env, BACKUPS, None, "/restored", None)?;
            assert_eq!(read(env, "/restored")?, current);
            Ok(())
        });
    }
}

fn back_up_and_purge(harness: &mut Harness) -> Rc<Backups> {
    run_with_state(harness, |env, backups: &Backups| {
        for round in 0..3 {
            let db = populate(env, round)?;
            backups.create(&db)?;
            db.close()?;
        }
        // Only the newest backup must survive the purge.
        backups.0.borrow_mut().drain(..2);
        purge_in(env, BACKUPS, 1)
    })
}

#[test]
fn crash_during_backup_or_purge_keeps_other_backups() {
    crash_at_each(|harness| back_up_and_purge(harness).assert_restorable(harness));
}

#[test]
#[ignore = "long: run with --ignored"]
fn acknowledged_backups_survive_disk_errors() {
    for fault in &faults()[3..] {
        at_each(fault, |harness| {
            let backups = back_up_and_purge(harness);
            harness.power_loss(Loss::ALL);
            backups.assert_restorable(harness);
        });
    }
}

#[test]
fn an_interrupted_restore_never_opens_with_partial_data() {
    for fault in faults() {
        at_each(fault, |harness| {
            let progress = run_with_state(harness, |env, progress: &RefCell<(Option<[Content; 2]>, bool)>| {
                let db = populate(env, 1)?;
                db.backup(BACKUPS)?;
                progress.borrow_mut().0 = Some(both_keyspaces(&db)?);
                db.close()?;
                restore_in(env, BACKUPS, None, COPY, None)?;
                progress.borrow_mut().1 = true;
                Ok::<_, aidb::Error>(())
            });

            harness.power_loss(Loss::ALL);
            let (expected, restored) = progress.take();
            match try_read_copy(harness) {
                Ok(read) => assert_eq!(Some(read), expected),
                Err(error) => {
                    assert!(!restored, "failed to open an acknowledged copy: {error}");
                    let expected_errors = ["INCOMPLETE", "contains no database", "no CURRENT", "cannot lock"];
                    assert!(expected_errors.iter().any(|word| error.contains(word)), "{error}");
                }
            }

            // A partially restored directory must not be mistaken for a new database.
            if !restored && harness.files().iter().any(|file| file.path == "/copy/INCOMPLETE") {
                let open_error = healed(harness, |env| Ok(open(env, COPY).err()));
                assert!(open_error.is_some_and(|error| error.to_string().contains("INCOMPLETE")));
                healed(harness, |env| restore_in(env, BACKUPS, None, COPY, None));
                assert_eq!(try_read_copy(harness).ok(), expected, "a second restore should replace the partial one");
            }
        });
    }
}

/// The error identifies the corrupt file, and backups that do not reference that file can still be restored.
#[test]
fn reports_path_of_corrupt_backup_file() {
    told(Vec::new(), |harness| {
        let created = finished(harness, |env| {
            let db = populate(env, 0)?;
            db.backup(BACKUPS)?;
            put(&db, "only in the log", "again")?;
            db.backup(BACKUPS)?;
            db.close()
        });
        created.expect("the workload should succeed");
        let log = files(harness, "/backups/logs", "000001.log").remove(0);
        flip(harness, &log, 40);
        healed(harness, move |env| {
            let error = restore_in(env, BACKUPS, Some(1), COPY, None).expect_err("the backup is corrupt");
            assert_eq!(*error.kind(), ErrorKind::Corruption { file: log.clone(), offset: 16 });
            restore_in(env, BACKUPS, Some(2), COPY, None)?;
            assert_eq!(read(env, COPY)?[0][&b"only in the log"[..]], b"again");
            assert_eq!(verify_in(env, BACKUPS, None)?.problems.len(), 1);
            Ok(())
        });
    });
}

/// Opens read-only views while a writer is running. Each must see a consistent snapshot and modify nothing.
#[test]
fn read_only_view_is_consistent_during_writes() {
    for seed in 0..scaled(5, 20) {
        let outcome = run(&shuffled(seed, 3), |harness| {
            let views_opened = finished(harness, |env| {
                let db = open(env, DIR).expect("no I/O errors are injected");
                let writer = db.clone();
                let acknowledged = Arc::new(AtomicU64::new(0));
                let writer_acked = Arc::clone(&acknowledged);
                let writer_thread = env.spawn_local("writer", move || {
                    let other =
                        writer.keyspace("other", KeyspaceOptions::default()).expect("no I/O errors are injected");
                    for number in 0..150u32 {
                        let mut batch = WriteBatch::new();
                        batch.put(format!("left {:02}", number % 40), number.to_string());
                        batch.put_in(&other, format!("right {:02}", number % 40), number.to_string());
                        batch.put("last", number.to_string());
                        let info = writer.write(batch).expect("no I/O errors are injected");
                        writer_acked.store(info.seq.0, Ordering::Relaxed);
                    }
                });

                let mut views_opened = 0;
                let mut newest = None;
                while newest != Some(149) {
                    views_opened += 1;
                    newest = check_view(env, &acknowledged);
                }

                writer_thread.join();
                db.close().expect("no I/O errors are injected");
                views_opened
            });
            assert!(views_opened > 2, "only {views_opened} views were opened");
            healed(harness, |env| read(env, DIR));
        });
        assert_eq!(outcome.violation, None);
    }
}

/// Opens a view and returns its newest batch number, after checking that every batch up to it is fully visible.
fn check_view(env: &Env, acknowledged: &AtomicU64) -> Option<u32> {
    let view = match DB::open_read_only_in(env.clone(), DIR, small()) {
        Ok(view) => view,
        Err(error) if *error.kind() == ErrorKind::WouldBlock => return None,
        Err(error) => panic!("{error}"),
    };
    let acknowledged = acknowledged.load(Ordering::Relaxed);
    view.refresh().expect("no I/O errors are injected");
    assert!(view.visible_seq().0 >= acknowledged, "the refreshed view is stale");
    let last = view.get("last").expect("no I/O errors are injected")?;
    let count: u32 = String::from_utf8_lossy(&last).parse().expect("digits");
    let other = view.keyspace("other").expect("the keyspace should exist");
    for number in count.saturating_sub(39)..=count {
        for (keyspace, side) in [(&view, "left"), (&other, "right")] {
            let key = format!("{side} {:02}", number % 40);
            let found = keyspace.get(&key).expect("no I/O errors are injected");
            assert_eq!(found.as_deref(), Some(number.to_string().as_bytes()), "{key} at {count}");
        }
    }
    assert!(view.verify().is_sound());
    Some(count)
}
