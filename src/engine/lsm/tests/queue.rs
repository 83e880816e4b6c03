//! Tests that looking up the first or last key never misses an entry while other threads insert and delete.

use super::{key, open, tiny};
use crate::lsm::{DB, Options, TransactionOptions};
use std::sync::atomic::{AtomicU64, Ordering};
use tempfile::TempDir;

#[test]
#[ignore = "long: run with --ignored"]
fn a_queue_drains_despite_concurrent_inserts_anywhere() {
    const WRITERS: u64 = 3;
    const KEYS_PER_WRITER: u64 = 4000;
    let dir = TempDir::new().unwrap();
    let db = DB::open(dir.path(), Options { memtable_bytes: 64 << 10, ..tiny() }).unwrap();
    let written = AtomicU64::new(0);
    std::thread::scope(|scope| {
        for writer in 0..WRITERS {
            let db = &db;
            let written = &written;
            scope.spawn(move || {
                for number in 0..KEYS_PER_WRITER {
                    // Write every key once, in scattered order.
                    let position = (number * 2654435761 % KEYS_PER_WRITER) * WRITERS + writer;
                    db.put(key(position), "").unwrap();
                    written.fetch_add(1, Ordering::Release);
                }
            });
        }

        let mut taken = 0;
        while taken < WRITERS * KEYS_PER_WRITER {
            let written = written.load(Ordering::Acquire);
            let mut iter = db.iter();
            match if taken % 5 == 0 { iter.next_back() } else { iter.next() } {
                Some(entry) => {
                    db.delete(entry.unwrap().key).unwrap();
                    taken += 1;
                }
                None => assert!(taken >= written, "{taken} of {written} keys were found"),
            }
        }
    });
    assert!(db.iter().next().is_none());
}

#[test]
fn an_ingest_and_a_large_batch_are_visible_inside_a_skip_range() {
    let dir = TempDir::new().unwrap();
    let db = open(&dir);
    for number in 0..200 {
        db.put(key(number), "").unwrap();
    }

    for number in 0..199 {
        db.delete(key(number)).unwrap();
    }
    let first = || db.iter().next().unwrap().unwrap().key;
    for _ in 0..3 {
        assert_eq!(first(), key(199));
    }

    db.ingest([(key(100), "")]).unwrap();
    assert_eq!(first(), key(100));
    db.delete(key(100)).unwrap();
    for _ in 0..3 {
        assert_eq!(first(), key(199));
    }

    let mut batch = crate::WriteBatch::new();
    for number in 50..90 {
        batch.put(key(number), [7; 1000]);
    }

    db.write(batch).unwrap();
    assert_eq!(first(), key(50));
    let mut transaction = db.transaction(TransactionOptions::default());
    transaction.put(key(7), "").unwrap();
    assert_eq!(transaction.iter().next().unwrap().unwrap().key, key(7));
}
