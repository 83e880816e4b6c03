//! Tests that no read returns a synced commit before its sync has succeeded.

use crate::log::test_env::TestEnv;
use crate::lsm::{DB, Durability, Options, TransactionOptions, WriteBatch, WriteOptions};

fn open(env: &TestEnv) -> DB {
    let db = DB::open_in(env.env(), "/db", Options::default()).unwrap();
    db.put("key", "old").unwrap();
    db
}

/// Commits a new value without waiting for its sync.
fn begin_put(db: &DB) {
    let mut batch = WriteBatch::new();
    batch.put("key", "new");
    db.begin_write(batch, WriteOptions::default()).map(drop).unwrap();
}

#[track_caller]
fn assert_reads(db: &DB, expected: &str) {
    let snapshot = db.snapshot();
    let scanned = [db.iter().next(), db.iter().next_back(), snapshot.iter().next()];
    let scanned = scanned.map(|entry| entry.unwrap().unwrap().value.to_vec());
    let got = [db.get("key"), snapshot.get("key")].map(|value| value.unwrap().unwrap().to_vec());
    for value in scanned.into_iter().chain(got) {
        assert_eq!(value, expected.as_bytes());
    }
}

#[test]
fn a_commit_is_hidden_until_its_sync() {
    let db = open(&TestEnv::default());
    begin_put(&db);
    assert_reads(&db, "old");
    db.persist(Durability::Sync).unwrap();
    assert_reads(&db, "new");
}

#[test]
fn a_commit_stays_hidden_after_a_failed_sync() {
    let env = TestEnv::default();
    let db = open(&env);
    env.fail_syncs(true);
    assert!(db.put("key", "new").is_err());
    assert_reads(&db, "old");
    assert!(db.compare_and_set("key", Some(b"other"), None).is_err());
}

#[test]
fn whatever_reveals_a_pending_commit_syncs_it_first() {
    let reveals: [fn(&DB); 4] = [
        |db| {
            let mut batch = WriteBatch::new();
            batch.put("other", "new");
            db.write_opt(batch, WriteOptions { durability: Some(Durability::Buffered) }).unwrap();
            assert!(db.get("other").unwrap().is_some());
        },
        |db| {
            let transaction = db.transaction(TransactionOptions::default());
            assert_eq!(transaction.get("key").unwrap().unwrap(), b"new");
            transaction.commit().unwrap();
        },
        |db| assert!(!db.compare_and_set("key", Some(b"old"), None).unwrap()),
        |db| {
            db.persist(Durability::Os).unwrap();
            let view = DB::open_read_only_in(db.env().clone(), "/db", Options::default()).unwrap();
            assert_eq!(view.get("key").unwrap().unwrap(), b"new");
        },
    ];

    for reveal in reveals {
        let env = TestEnv::default();
        let db = open(&env);
        begin_put(&db);
        reveal(&db);
        assert_reads(&DB::open_in(env.fork_durable().env(), "/db", Options::default()).unwrap(), "new");
    }
}
