//! Tests what a close leaves for the next open, and that a WAL that has lost its end is noticed.

use super::{key, value};
use crate::log::test_env::TestEnv;
use crate::lsm::{DB, Durability, KeyspaceOptions, Options, RecoveryReport, RepairOptions, repair_in};
use std::path::PathBuf;

fn options() -> Options {
    Options { durability: Durability::Os, ..Options::default() }
}

fn open(env: &TestEnv) -> DB {
    DB::open_in(env.env(), "/db", options()).unwrap()
}

fn fill(db: &DB, numbers: std::ops::Range<u64>) {
    for number in numbers {
        db.put(key(number), value(number)).unwrap();
    }
}

fn files(env: &TestEnv, part: &str) -> Vec<PathBuf> {
    env.files().into_iter().filter(|path| path.to_string_lossy().contains(part)).collect()
}

fn remove(env: &TestEnv, part: &str) {
    for path in files(env, part) {
        env.forget(&path);
    }
}

#[test]
fn a_close_leaves_little_to_replay() {
    let env = TestEnv::default();
    let db = open(&env);
    fill(&db, 0..20_000);
    db.close().unwrap();

    let before = env.bytes_read();
    let db = open(&env);
    assert!(env.bytes_read() - before < 256 << 10, "{} bytes were read", env.bytes_read() - before);
    assert_eq!(db.recovery_report(), RecoveryReport::default());
    assert_eq!(db.iter().count(), 20_000);
}

#[test]
fn short_runs_leave_no_tiny_tables() {
    let env = TestEnv::default();
    for run in 0..20 {
        let db = open(&env);
        assert_eq!(db.recovery_report().replayed_operations, 3 * run);
        fill(&db, 2 * run..2 * run + 2);
        db.keyspace("other", KeyspaceOptions::default()).unwrap().put(key(run), value(run)).unwrap();
        db.close().unwrap();
    }
    assert_eq!(files(&env, ".sst"), [] as [PathBuf; 0]);
}

#[test]
fn a_missing_or_shortened_wal_is_an_error_until_it_is_repaired() {
    let shorten = |env: &TestEnv| env.damage(&files(env, ".log")[0], |content| content.truncate(5000));
    let mistakes: [&dyn Fn(&TestEnv); 4] = [&|env| remove(env, ".log"), &|env| remove(env, "wal/"), &shorten, &|env| {
        shorten(env);
        remove(env, "END-");
    }];

    for (number, mistake) in mistakes.into_iter().enumerate() {
        let env = TestEnv::default();
        let db = open(&env);
        fill(&db, 0..100);
        db.close().unwrap();
        mistake(&env);

        for _ in 0..2 {
            let error = DB::open_in(env.env(), "/db", options()).unwrap_err();
            assert!(error.is_corruption() && error.to_string().contains("aidb repair"), "{number}: {error}");
            assert!(DB::open_read_only_in(env.env(), "/db", options()).unwrap_err().is_corruption(), "{number}");
        }
        assert!(repair_in(&env, "/db", RepairOptions::default()).unwrap().loses_entries(), "{number}");
        assert!(open(&env).iter().count() < 100);
    }
}

#[test]
fn a_checkpoint_knows_that_it_has_a_wal() {
    let env = TestEnv::default();
    let db = open(&env);
    fill(&db, 0..10);
    db.checkpoint("/copy").unwrap();
    remove(&env, "/copy/wal/");
    assert!(DB::open_in(env.env(), "/copy", options()).unwrap_err().is_corruption());
}
