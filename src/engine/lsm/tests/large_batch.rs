//! Large batches that serve as memtables or delete runs, mixed with ordinary writes.

use super::{key, open, value};
use crate::lsm::{DB, KeyspaceOptions, Options, TransactionOptions, WriteBatch};
use aidb_env::testing::{record_marks, was_reached};
use aidb_env::{Env, JoinHandle};
use std::collections::BTreeSet;
use tempfile::TempDir;

/// Returns a batch that puts keys `0..count`, overwrites the last one, and deletes every tenth.
fn large_batch(count: u64) -> WriteBatch {
    let mut batch = WriteBatch::new();
    for number in (0..count).rev() {
        batch.put(key(number), value(number));
    }
    batch.put(key(count - 1), "again");
    for number in (0..count).step_by(10) {
        batch.delete(key(number));
    }
    batch
}

fn check(db: &DB, count: u64, overwritten: &[u64]) {
    for number in 0..count {
        let expected = match number {
            _ if overwritten.contains(&number) => Some(b"over".to_vec()),
            _ if number % 10 == 0 => None,
            _ if number + 1 == count => Some(b"again".to_vec()),
            _ => Some(value(number)),
        };
        assert_eq!(db.get(key(number)).unwrap().map(|value| value.to_vec()), expected, "key {number}");
    }
    let deleted = (0..count).step_by(10).filter(|number| !overwritten.contains(number)).count();
    assert_eq!(db.iter().count(), count as usize - deleted);
    assert_eq!(db.iter().rev().count(), count as usize - deleted);
}

#[test]
fn a_large_batch_is_ordered_between_earlier_and_later_writes() {
    let dir = TempDir::new().unwrap();
    let db = open(&dir);
    db.put(key(3), "under").unwrap();
    let before = db.snapshot();
    db.write(large_batch(500)).unwrap();
    check(&db, 500, &[]);
    assert_eq!((before.get(key(3)).unwrap().unwrap().to_vec(), before.iter().count()), (b"under".to_vec(), 1));
    db.put(key(10), "over").unwrap();
    check(&db, 500, &[10]);
    db.write(large_batch(300)).unwrap();
    db.put(key(20), "over").unwrap();
    db.close().unwrap();
    let db = open(&dir);
    assert_eq!(db.get(key(20)).unwrap().unwrap(), b"over");
    assert_eq!(db.get(key(10)).unwrap(), None);
    db.force_compaction().unwrap();
    assert_eq!(db.iter().count(), 500 - 50 + 1);
    assert!(db.validate_integrity().unwrap().is_sound());
}

#[test]
fn large_batch_conflicts_with_transaction() {
    let dir = TempDir::new().unwrap();
    let db = open(&dir);
    let mut transaction = db.transaction(TransactionOptions::default());
    transaction.get(key(5)).unwrap();
    transaction.put("own", "").unwrap();
    db.write(large_batch(500)).unwrap();
    assert_eq!(*transaction.commit().unwrap_err().kind(), crate::ErrorKind::Conflict);
}

#[test]
fn concurrent_large_and_small_batches_are_all_applied() {
    let dir = TempDir::new().unwrap();
    let db = open(&dir);
    let other = db.keyspace("other", KeyspaceOptions::default()).unwrap();
    let spawn_writer = |thread: u64| {
        let db = db.clone();
        let other = other.clone();
        let work = move || {
            for round in 0..20 {
                let mut batch = WriteBatch::new();
                let entries = if thread.is_multiple_of(2) { 100 } else { 1 };
                for entry in 0..entries {
                    let key = key(thread * 100_000 + round * 1_000 + entry);
                    if thread == 0 { batch.put_in(&other, key, value(entry)) } else { batch.put(key, value(entry)) }
                }
                db.write(batch).unwrap();
            }
        };
        Env::current().spawn("writer", work).unwrap()
    };
    let writers: Vec<_> = (0..6).map(spawn_writer).collect();
    assert!(writers.into_iter().all(JoinHandle::join), "a writer panicked");
    assert_eq!((db.iter().count(), other.iter().count()), (2 * 2_000 + 3 * 20, 2_000));
    assert!(db.validate_integrity().unwrap().is_sound());
}

#[test]
fn delete_runs_match_a_map() {
    const KEYS: u64 = 40;
    let dir = TempDir::new().unwrap();
    let db = DB::open(dir.path(), Options::default()).unwrap();
    let keys_of = |entries: &mut dyn Iterator<Item = <crate::lsm::DbIterator as Iterator>::Item>| -> Vec<Vec<u8>> {
        entries.map(|entry| entry.unwrap().key.to_vec()).collect()
    };

    // The fifth batch finds no slot, and is inserted.
    let mut model = BTreeSet::new();
    let mut snapshots = Vec::new();
    for round in 0..5 {
        let mut batch = WriteBatch::new();
        for step in 0..60 {
            let random = crate::base::hash::scatter(round * 100 + step);
            let number = random % KEYS;
            match (random >> 32) % 16 {
                0 => {
                    batch.delete_range(key(number)..key(number + 12));
                    model.retain(|other| !(key(number)..key(number + 12)).contains(other));
                }
                1..7 => {
                    batch.delete(key(number));
                    model.remove(&key(number));
                }
                _ => {
                    batch.put(key(number), "");
                    model.insert(key(number));
                }
            }
        }
        for absent in 0..4096_u16 {
            batch.delete([b'z', (absent >> 8) as u8, absent as u8]);
        }
        db.write(batch).unwrap();
        let attached = db.core().tree.current().memtable.delete_runs().len() as u64;
        assert_eq!(attached / 4096, (round + 1).min(4), "the leader must not insert the deletes");
        snapshots.push((db.snapshot(), Vec::from_iter(model.clone())));
    }

    for _ in ["in the memtable", "flushed"] {
        for (snapshot, expected) in &snapshots {
            assert_eq!(&keys_of(&mut snapshot.prefix("key")), expected);
            assert!(keys_of(&mut snapshot.prefix("key").rev()).iter().eq(expected.iter().rev()));
            assert!((0..KEYS).map(key).all(|key| snapshot.get(&key).unwrap().is_some() == expected.contains(&key)));
        }
        db.flush().unwrap();
    }
}

#[test]
fn a_large_batch_with_many_deletes_and_puts_becomes_a_memtable() {
    record_marks();
    let dir = TempDir::new().unwrap();
    let env = crate::log::test_env::TestEnv::system();
    let options = Options { memtable_bytes: 64 << 10, ..Options::default() };
    let db = crate::lsm::DB::open_in(env.env(), dir.path(), options).unwrap();
    let mut batch = WriteBatch::new();
    for number in 0..4096 {
        batch.delete(key(number));
        batch.put(key(number), "");
    }
    db.write(batch).unwrap();
    assert!(was_reached("lsm.large_batch"));
}
