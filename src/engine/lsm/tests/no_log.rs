//! Tests the engine with the WAL disabled: crash recovery, unsupported options, and switching the WAL on and off.

use super::{key, tiny, value};
use crate::ErrorKind;
use crate::log::test_env::TestEnv;
use crate::lsm::handles::ops::backup;
use crate::lsm::{DB, Durability, KeyspaceOptions, Options, WriteBatch, WriteOptions};
use aidb_env::Env;
use std::path::Path;
use tempfile::TempDir;

const DIR: &str = "db";

fn without_wal() -> Options {
    Options { wal: false, ..tiny() }
}

fn open(env: &TestEnv, options: Options) -> DB {
    DB::open_in(env.env(), Path::new(DIR), options).unwrap()
}

/// Asserts that the keys are 0, 1, 2 and so on without gaps, and returns how many there are.
fn assert_contiguous_keys(db: &DB) -> u64 {
    let keys: Vec<Vec<u8>> = db.iter().map(|entry| entry.unwrap().key).collect();
    let count = keys.len() as u64;
    assert_eq!(keys, (0..count).map(key).collect::<Vec<_>>());
    count
}

#[test]
fn a_crash_leaves_a_prefix_of_the_commits() {
    let env = TestEnv::default();
    let db = open(&env, without_wal());
    let mut last_recovered = 0;
    let mut partial_recoveries = 0;
    for number in 0..600 {
        db.put(key(number), value(number)).unwrap();
        if number % 50 == 49 {
            let flushed = db.flushed_seq().0;
            let crashed = env.fork_durable();
            let reopened = open(&crashed, without_wal());
            let recovered = assert_contiguous_keys(&reopened);
            assert!(
                (flushed..=number + 1).contains(&recovered),
                "recovered {recovered} of {} writes, {flushed} flushed",
                number + 1
            );
            assert!(recovered >= last_recovered, "flushed writes must survive");
            assert_eq!((reopened.visible_seq().0, reopened.flushed_seq().0), (recovered, recovered));
            last_recovered = recovered;
            partial_recoveries += u64::from(recovered < number + 1);

            // The recovered database accepts writes, and can be reopened with the WAL enabled.
            reopened.put(key(recovered), value(recovered)).unwrap();
            reopened.close().unwrap();
            assert_eq!(assert_contiguous_keys(&open(&crashed, tiny())), recovered + 1);
        }
    }
    assert!(last_recovered > 0 && partial_recoveries > 0, "expected both flushed and unflushed writes");
}

#[test]
fn flush_and_close_make_writes_durable() {
    let env = TestEnv::default();
    let db = open(&env, without_wal());
    db.put(key(0), "flushed").unwrap();
    assert_eq!(db.flushed_seq().0, 0);
    db.flush().unwrap();
    assert_eq!(db.flushed_seq().0, 1);
    db.put(key(1), "closed").unwrap();
    assert_eq!(assert_contiguous_keys(&open(&env.fork_durable(), without_wal())), 1);
    db.close().unwrap();
    assert_eq!(assert_contiguous_keys(&open(&env.fork_durable(), without_wal())), 2);
}

#[test]
fn only_buffered_is_accepted() {
    let dir = TempDir::new().unwrap();
    let rejected = DB::open(dir.path(), Options { wal: false, ..Options::default() }).unwrap_err();
    assert!(rejected.to_string().contains("use Durability::Buffered"), "{rejected}");
    let db = DB::open(dir.path(), without_wal()).unwrap();
    let mut batch = crate::WriteBatch::new();
    batch.put("a", "1");
    let durability = Some(Durability::Os);
    let results = [
        db.write_opt(batch, WriteOptions { durability }).map(drop),
        db.persist(Durability::Sync),
        db.sync_to(crate::log::Lsn(0)),
        db.keyspace("second", KeyspaceOptions::default()).map(drop),
    ];
    for rejected in results {
        assert_eq!(rejected.unwrap_err().kind(), &ErrorKind::InvalidArgument);
    }
    assert!(db.get("a").unwrap().is_none());
    db.persist(Durability::Buffered).unwrap();
}

#[test]
fn an_ingest_is_durable_and_its_sequence_numbers_are_not_reused() {
    let env = TestEnv::default();
    let db = open(&env, without_wal());
    db.put("z", "in memory alone").unwrap();
    let ingested = db.ingest((0..50).map(|number| (key(number), value(number)))).unwrap();
    db.put("zz", "in memory alone").unwrap();
    for options in [without_wal(), tiny()] {
        let crashed = env.fork_durable();
        let db = open(&crashed, options);
        assert_eq!(assert_contiguous_keys(&db), 50);
        assert!(db.visible_seq() >= ingested.seq);
        db.put(key(7), "newer").unwrap();
        db.close().unwrap();
        assert_eq!(open(&crashed, without_wal()).get(key(7)).unwrap().unwrap(), b"newer");
    }
}

#[test]
fn a_large_batch_on_a_full_disk_joins_the_memtable() {
    let env = TestEnv::default();
    let db = open(&env, without_wal());
    env.set_room(Some(0));
    for number in 0..1000 {
        db.put(key(number), value(number)).unwrap();
    }

    let mut large = WriteBatch::new();
    for number in 1000..2000 {
        large.put(key(number), value(number));
    }

    assert!(large.bytes() > without_wal().memtable_bytes);
    db.write(large).unwrap();
    assert_eq!(assert_contiguous_keys(&db), 2000);
}

#[test]
fn checkpoints_and_backups_include_unflushed_writes() {
    let scratch = TempDir::new().unwrap();
    let path = |name: &str| scratch.path().join(name);
    let db = DB::open(path("db"), without_wal()).unwrap();
    for number in 0..100 {
        db.put(key(number), value(number)).unwrap();
    }
    assert_eq!(db.checkpoint(path("then")).unwrap().records, 0);
    db.put("later", "").unwrap();
    db.backup(path("backups")).unwrap();
    backup::restore(path("backups"), None, path("again")).unwrap();
    let count = |name: &str, options| DB::open_in(Env::current(), path(name), options).unwrap().iter().count();
    assert_eq!((count("then", tiny()), count("again", without_wal())), (100, 101));
}

#[test]
fn opening_flushes_an_existing_log_to_tables() {
    let env = TestEnv::default();
    let db = open(&env, Options { durability: Durability::Sync, ..tiny() });
    for number in 0..20 {
        db.put(key(number), value(number)).unwrap();
    }

    let crashed = env.fork_durable();
    let no_wal_db = open(&crashed, without_wal());
    assert_eq!((assert_contiguous_keys(&no_wal_db), no_wal_db.flushed_seq().0), (20, 20));
    no_wal_db.put(key(20), "").unwrap();
    assert_eq!(assert_contiguous_keys(&open(&crashed.fork_durable(), tiny())), 20);
    db.keyspace("second", KeyspaceOptions::default()).unwrap();
    let rejected = DB::open_in(env.fork_durable().env(), Path::new(DIR), without_wal()).unwrap_err();
    assert!(rejected.to_string().contains("require the write-ahead log"), "{rejected}");
}
