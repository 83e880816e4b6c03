//! The messages of `aidb_sim::test` for users who test their own programs: bugs that only a crash shows, and code that
//! cannot be simulated.
#![expect(clippy::disallowed_methods, clippy::disallowed_types, reason = "the habits that are tested")]

use aidb::env::EnvJoin;
use aidb::{Engine, Options};
use aidb_sim::SimEnv;
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};

fn open(env: &SimEnv) -> aidb::Result<Engine<SimEnv>> {
    Engine::open_in(env.clone(), "/db", Options::default())
}

/// Returns the message of a failing test.
pub(crate) fn said(test: impl FnOnce()) -> String {
    let failure = catch_unwind(AssertUnwindSafe(test)).expect_err("nothing was found");
    *failure.downcast::<String>().expect("a failure is told in words")
}

/// A note and its index are two writes.
fn takes_notes(env: &SimEnv, saved: &Cell<u8>) -> aidb::Result<()> {
    let db = open(env)?;
    while saved.get() < 20 {
        db.put("note", [saved.get()])?;
        db.put("index", [saved.get()])?;
        saved.set(saved.get() + 1);
    }
    db.close()
}

fn index_fits(env: &SimEnv, _: &Cell<u8>) -> aidb::Result<()> {
    let db = open(env)?;
    assert_eq!(db.get("note")?, db.get("index")?, "the index is behind");
    db.close()
}

#[test]
#[ignore = "long: run with --ignored"]
fn a_bug_that_the_next_start_covers_up_is_found() {
    let said = said(|| aidb_sim::test(0..200).run(takes_notes, index_fits));
    assert!(said.contains("the index is behind") && said.contains("only_at_the_end"), "{said}");
    assert!(said.contains("faults to 1 in"), "{said}");
    aidb_sim::test(0..20).only_at_the_end().run(takes_notes, index_fits);
}

/// Between two starts the content may be ahead of the promises, and work may remain: neither is a bug.
#[test]
fn what_the_program_repairs_or_has_not_promised_is_no_bug() {
    aidb_sim::test(0..30).run(
        |env, promised: &Cell<usize>| {
            let db = open(env)?;
            while promised.get() < 10 {
                db.put([promised.get() as u8], "")?;
                promised.set(promised.get() + 1);
            }
            db.close()
        },
        |env, promised| {
            let db = open(env)?;
            assert_eq!(db.iter().count(), promised.get());
            db.close()
        },
    );

    aidb_sim::test(0..30).run(
        |env, asked: &Cell<u8>| {
            let db = open(env)?;
            while asked.get() < 10 {
                db.put([asked.get()], "to do")?;
                asked.set(asked.get() + 1);
            }
            let waiting: Vec<Vec<u8>> = db.iter().map(|entry| Ok(entry?.key.to_vec())).collect::<aidb::Result<_>>()?;
            for job in &waiting {
                db.delete(job)?;
            }
            db.close()
        },
        |env, _| {
            let db = open(env)?;
            assert_eq!(db.iter().count(), 0, "something waits");
            db.close()
        },
    );
}

#[test]
fn nondeterminism_is_reported() {
    let runs = AtomicU32::new(0);
    let said = said(move || {
        aidb_sim::test(0..100).run(
            move |env, _: &RefCell<BTreeSet<u8>>| {
                let db = open(env)?;
                assert!(runs.fetch_add(1, Ordering::Relaxed) != 3, "an order that it dislikes");
                db.close()
            },
            |_, _| Ok::<(), aidb::Error>(()),
        );
    });
    assert!(said.contains("an order that it dislikes") && said.contains("HashMap"), "{said}");
    assert!(said.contains("replay:  SIM_REPLAY="), "{said}");
}

#[test]
#[ignore = "long: run with --ignored"]
fn an_os_thread_is_reported() {
    let said = said(|| {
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
    assert!(said.contains("std::thread") && said.contains("env.spawn"), "{said}");
}

/// Two threads take a lock of `std`, and write while they hold it.
fn hangs() {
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

/// A hanging test ends its process, so a child process runs it.
#[test]
#[cfg(target_os = "linux")]
fn blocking_on_an_os_lock_is_reported_instead_of_hanging() {
    const ASKED: &str = "AIDB_SIM_HANG";
    if std::env::var_os(ASKED).is_some() {
        return hangs();
    }
    let mut again = Command::new(std::env::current_exe().unwrap());
    again.args(["--exact", "programs::blocking_on_an_os_lock_is_reported_instead_of_hanging"]).env(ASKED, "1");
    let output = again.output().unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(101), "{said}");
    assert!(said.contains("'worker'") && said.contains("std::sync::Mutex"), "{said}");
}
