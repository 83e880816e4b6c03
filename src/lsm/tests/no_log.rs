//! An engine without a write-ahead log: data that survives a crash, refused options, and switching the log on and off.

use super::{key, tiny, value};
use crate::ErrorKind;
use crate::env::StdEnv;
use crate::log::test_env::TestEnv;
use crate::lsm::handles::ops::backup;
use crate::lsm::{DB, Durability, Engine, KeyspaceOptions, Options, WriteBatch, WriteOptions};
use std::path::Path;
use tempfile::TempDir;

const DIR: &str = "db";

fn without_log() -> Options {
    Options { wal: false, ..tiny() }
}

fn open(env: &TestEnv, options: Options) -> Engine<TestEnv> {
    Engine::open_in(env.clone(), Path::new(DIR), options).unwrap()
}

/// Asserts that the keys are exactly 0, 1, 2 .. without gaps, and returns their number.
fn prefix(db: &Engine<TestEnv>) -> u64 {
    let keys: Vec<Vec<u8>> = db.iter().map(|entry| entry.unwrap().key).collect();
    let count = keys.len() as u64;
    assert_eq!(keys, (0..count).map(key).collect::<Vec<_>>());
    count
}

#[test]
fn a_crash_leaves_a_prefix_of_the_commits() {
    let env = TestEnv::below();
    let db = open(&env, without_log());
    let mut last = 0;
    let mut partial = 0;
    for number in 0..600 {
        db.put(key(number), value(number)).unwrap();
        if number % 50 == 49 {
            let sure = db.flushed_seq().0;
            let crashed = env.fork_durable();
            let found = open(&crashed, without_log());
            let there = prefix(&found);
            assert!((sure..=number + 1).contains(&there), "{there} of {}, of which {sure} are sure", number + 1);
            assert!(there >= last, "tables are there for good");
            assert_eq!((found.visible_seq().0, found.flushed_seq().0), (there, there));
            last = there;
            partial += u64::from(there < number + 1);

            // The engine continues from this state, also with a log from then on.
            found.put(key(there), value(there)).unwrap();
            found.close().unwrap();
            assert_eq!(prefix(&open(&crashed, tiny())), there + 1);
        }
    }
    assert!(last > 0 && partial > 0, "memtables were flushed, and some were not");
}

#[test]
fn a_flush_makes_durable_and_so_does_closing() {
    let env = TestEnv::below();
    let db = open(&env, without_log());
    db.put(key(0), "flushed").unwrap();
    assert_eq!(db.flushed_seq().0, 0);
    db.flush().unwrap();
    assert_eq!(db.flushed_seq().0, 1);
    db.put(key(1), "closed").unwrap();
    assert_eq!(prefix(&open(&env.fork_durable(), without_log())), 1);
    db.close().unwrap();
    assert_eq!(prefix(&open(&env.fork_durable(), without_log())), 2);
}

#[test]
fn only_buffered_is_accepted() {
    let dir = TempDir::new().unwrap();
    let refused = DB::open(dir.path(), Options { wal: false, ..Options::default() }).unwrap_err();
    assert!(refused.to_string().contains("use Durability::Buffered"), "{refused}");
    let db = DB::open(dir.path(), without_log()).unwrap();
    let mut batch = crate::WriteBatch::new();
    batch.put("a", "1");
    let durability = Some(Durability::Os);
    let all = [
        db.write_opt(batch, WriteOptions { durability }).map(drop),
        db.persist(Durability::Sync),
        db.sync_to(crate::log::Lsn(0)),
        db.keyspace("second", KeyspaceOptions::default()).map(drop),
    ];
    for refused in all {
        assert_eq!(refused.unwrap_err().kind(), &ErrorKind::InvalidArgument);
    }
    assert!(db.get("a").unwrap().is_none());
    db.persist(Durability::Buffered).unwrap();
}

#[test]
fn an_ingest_is_durable_and_its_sequence_numbers_are_not_reused() {
    let env = TestEnv::below();
    let db = open(&env, without_log());
    db.put("z", "in memory alone").unwrap();
    let ingested = db.ingest((0..50).map(|number| (key(number), value(number)))).unwrap();
    db.put("zz", "in memory alone").unwrap();
    for options in [without_log(), tiny()] {
        let crashed = env.fork_durable();
        let db = open(&crashed, options);
        assert_eq!(prefix(&db), 50);
        assert!(db.visible_seq() >= ingested.seq);
        db.put(key(7), "newer").unwrap();
        db.close().unwrap();
        assert_eq!(open(&crashed, without_log()).get(key(7)).unwrap().unwrap(), b"newer");
    }
}

#[test]
fn a_large_batch_on_a_full_disk_joins_the_memtable() {
    let env = TestEnv::below();
    let db = open(&env, without_log());
    env.set_room(Some(0));
    for number in 0..1000 {
        db.put(key(number), value(number)).unwrap();
    }

    let mut large = WriteBatch::new();
    for number in 1000..2000 {
        large.put(key(number), value(number));
    }

    assert!(large.bytes() > without_log().memtable_bytes);
    db.write(large).unwrap();
    assert_eq!(prefix(&db), 2000);
}

#[test]
fn copies_have_what_was_committed() {
    let scratch = TempDir::new().unwrap();
    let path = |name: &str| scratch.path().join(name);
    let db = DB::open(path("db"), without_log()).unwrap();
    for number in 0..100 {
        db.put(key(number), value(number)).unwrap();
    }
    assert_eq!(db.checkpoint(path("then")).unwrap().records, 0);
    db.put("later", "").unwrap();
    db.backup(path("backups")).unwrap();
    backup::restore(path("backups"), None, path("again")).unwrap();
    let count = |name: &str, options| Engine::open_in(StdEnv, path(name), options).unwrap().iter().count();
    assert_eq!((count("then", tiny()), count("again", without_log())), (100, 101));
}

#[test]
fn opening_flushes_an_existing_log_to_tables() {
    let env = TestEnv::below();
    let db = open(&env, Options { durability: Durability::Sync, ..tiny() });
    for number in 0..20 {
        db.put(key(number), value(number)).unwrap();
    }

    let crashed = env.fork_durable();
    let without = open(&crashed, without_log());
    assert_eq!((prefix(&without), without.flushed_seq().0), (20, 20));
    without.put(key(20), "").unwrap();
    assert_eq!(prefix(&open(&crashed.fork_durable(), tiny())), 20);
    db.keyspace("second", KeyspaceOptions::default()).unwrap();
    let refused = Engine::open_in(env.fork_durable(), Path::new(DIR), without_log()).unwrap_err();
    assert!(refused.to_string().contains("require the write-ahead log"), "{refused}");
}
