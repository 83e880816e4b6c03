//! Tests what `aidb_sim::test` reports to users when it finds a crash bug, or code that it cannot simulate.
#![cfg_attr(target_os = "linux", expect(clippy::disallowed_types, reason = "one test blocks on an OS lock"))]

use aidb::env::Env;
use aidb::{DB, Options};
use aidb_sim::Simulated;
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
#[cfg(target_os = "linux")]
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

fn open(env: &Env) -> aidb::Result<DB> {
    DB::open_in(env.clone(), "/db", Options::default())
}

/// Runs a test that must fail, and returns its panic message.
pub(crate) fn said(test: impl FnOnce()) -> String {
    let failure = catch_unwind(AssertUnwindSafe(test)).expect_err("the test should fail");
    *failure.downcast::<String>().expect("the panic payload should be a string")
}

/// Saves each note and its index entry in separate writes, so that a crash can leave them inconsistent.
fn save_notes(env: &Env, saved: &Cell<u8>) -> aidb::Result<()> {
    let db = open(env)?;
    while saved.get() < 20 {
        db.put("note", [saved.get()])?;
        db.put("index", [saved.get()])?;
        saved.set(saved.get() + 1);
    }
    db.close()
}

fn check_index(env: &Env, _: &Cell<u8>) -> aidb::Result<()> {
    let db = open(env)?;
    assert_eq!(db.get("note")?, db.get("index")?, "the index is behind");
    db.close()
}

#[test]
#[ignore = "long: run with --ignored"]
fn detects_bug_masked_by_restart() {
    let report = said(|| aidb_sim::test(0..200).run(save_notes, check_index));
    assert!(report.contains("the index is behind") && report.contains("only_at_the_end"), "{report}");
    assert!(report.contains("faults to 1 in"), "{report}");
    aidb_sim::test(0..20).only_at_the_end().run(save_notes, check_index);
}

/// After a crash, the database may contain unacknowledged writes or unfinished jobs. Neither is a bug.
#[test]
fn tolerates_unacknowledged_writes_and_unfinished_work() {
    aidb_sim::test(0..30).run(
        |env, acknowledged: &Cell<usize>| {
            let db = open(env)?;
            while acknowledged.get() < 10 {
                db.put([acknowledged.get() as u8], "")?;
                acknowledged.set(acknowledged.get() + 1);
            }
            db.close()
        },
        |env, acknowledged| {
            let db = open(env)?;
            assert_eq!(db.iter().count(), acknowledged.get());
            db.close()
        },
    );

    aidb_sim::test(0..30).run(
        |env, enqueued: &Cell<u8>| {
            let db = open(env)?;
            while enqueued.get() < 10 {
                db.put([enqueued.get()], "to do")?;
                enqueued.set(enqueued.get() + 1);
            }
            let waiting: Vec<Vec<u8>> = db.iter().map(|entry| Ok(entry?.key.to_vec())).collect::<aidb::Result<_>>()?;
            for job in &waiting {
                db.delete(job)?;
            }
            db.close()
        },
        |env, _| {
            let db = open(env)?;
            assert_eq!(db.iter().count(), 0, "some jobs are unfinished");
            db.close()
        },
    );
}

#[test]
fn nondeterminism_is_reported() {
    let runs = AtomicU32::new(0);
    let report = said(move || {
        aidb_sim::test(0..100).run(
            move |env, _: &RefCell<BTreeSet<u8>>| {
                let db = open(env)?;
                assert!(runs.fetch_add(1, Ordering::Relaxed) != 3, "nondeterministic failure");
                db.close()
            },
            |_, _| Ok::<(), aidb::Error>(()),
        );
    });
    assert!(report.contains("nondeterministic failure") && report.contains("HashMap"), "{report}");
    assert!(report.contains("replay:  SIM_REPLAY="), "{report}");
}

#[test]
#[ignore = "long: run with --ignored"]
fn an_os_thread_is_reported() {
    let report = said(|| {
        aidb_sim::test(0..1).run(
            |env, _: &()| {
                let db = open(env)?;
                let other = db.clone();
                let written = std::thread::spawn(move || other.put("key", "value")).join();
                written.expect("the thread does not panic")?;
                db.close()
            },
            |_, ()| Ok::<(), aidb::Error>(()),
        );
    });
    assert!(report.contains("std::thread") && report.contains("env.spawn"), "{report}");
}

/// Hangs the simulator by having two threads write while holding a `std` mutex.
#[cfg(target_os = "linux")]
fn block_on_std_mutex() {
    use std::sync::{Arc, Mutex};

    aidb_sim::test(0..3).run(
        |env, _: &()| {
            let db = open(env)?;
            let count = Arc::new(Mutex::new(0_u8));
            let work = |_| {
                let db = db.clone();
                let count = Arc::clone(&count);
                env.spawn_local("worker", move || {
                    let mut count = count.lock().unwrap();
                    *count += 1;
                    drop(db.put("count", [*count]));
                })
            };
            for thread in [0, 1].map(work) {
                assert!(thread.join());
            }
            db.close()
        },
        |_, ()| Ok::<(), aidb::Error>(()),
    );
}

/// Runs in a child process, because the simulator exits the process when it detects a hang.
#[test]
#[cfg(target_os = "linux")]
fn blocking_on_an_os_lock_is_reported_instead_of_hanging() {
    const CHILD_ENV_VAR: &str = "AIDB_SIM_HANG";
    if std::env::var_os(CHILD_ENV_VAR).is_some() {
        return block_on_std_mutex();
    }
    let mut child = Command::new(std::env::current_exe().unwrap());
    child.args(["--exact", "programs::blocking_on_an_os_lock_is_reported_instead_of_hanging"]).env(CHILD_ENV_VAR, "1");
    let output = child.output().unwrap();
    let report = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(101), "{report}");
    assert!(report.contains("'worker'") && report.contains("std::sync::Mutex"), "{report}");
}
