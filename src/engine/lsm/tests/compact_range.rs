//! Tests which tables `compact_range` selects, and how it interacts with concurrent work.

use super::{key, open, tiny, value};
use crate::lsm::{DB, Durability, KeyspaceOptions, Options};
use crate::{ErrorKind, Result};
use std::ops::RangeBounds;
use tempfile::TempDir;

fn tombstones(db: &DB) -> u64 {
    db.statistics().levels.iter().map(|level| level.tombstones).sum()
}

/// Returns the number of files in each level.
fn files(db: &DB) -> Vec<u64> {
    db.statistics().levels.iter().map(|level| level.files).collect()
}

fn count_keys(db: &DB, range: impl RangeBounds<Vec<u8>>) -> usize {
    db.range(range).map(|entry| entry.map(|_| ())).collect::<Result<Vec<_>>>().unwrap().len()
}

/// Returns options that effectively disable automatic compaction.
fn manual_compaction() -> Options {
    Options { l0_compaction_files: 64, l0_stall_files: 200, table_bytes: 4 << 10, levels_max: 4, ..tiny() }
}

#[test]
fn only_tombstones_in_the_range_are_dropped() {
    let dir = TempDir::new().unwrap();
    let db = DB::open(dir.path(), Options { memtable_bytes: 1 << 20, background_threads: 1, ..manual_compaction() })
        .unwrap();
    for number in 0..1000 {
        db.put(key(number), value(number)).unwrap();
    }

    db.force_compaction().unwrap();
    let before = files(&db);
    assert!(before[..3].iter().all(|files| *files == 0) && before[3] > 4, "{before:?}");
    for number in 100..200 {
        db.delete(key(number)).unwrap();
    }

    // Compacting a disjoint range does not even flush these deletes.
    db.compact_range(key(500)..).unwrap();
    assert_eq!(files(&db), before);
    db.compact_range(key(100)..key(200)).unwrap();
    assert_eq!((tombstones(&db), files(&db)[0], count_keys(&db, key(100)..key(200))), (0, 0, 0));
    assert_eq!(count_keys(&db, ..), 900);
    let numbers: Vec<u64> = (0..3).map(|number| 900 + number).collect();
    for number in numbers {
        db.delete(key(number)).unwrap();
        db.flush().unwrap();
    }

    db.compact_range(..=key(100)).unwrap();
    assert_eq!((files(&db)[0], tombstones(&db)), (3, 3), "none of the tables overlaps the range");
    db.compact_range::<Vec<u8>>(..).unwrap();
    assert_eq!((files(&db)[0], tombstones(&db), count_keys(&db, ..)), (0, 0, 897));
    assert!(db.validate_integrity().unwrap().is_sound());
}

#[test]
fn only_the_requested_keyspace_is_compacted() {
    let dir = TempDir::new().unwrap();
    let db = DB::open(dir.path(), manual_compaction()).unwrap();
    let other = db.keyspace("other", KeyspaceOptions::default()).unwrap();
    for number in 0..300 {
        db.put(key(number), value(number)).unwrap();
        other.put(key(number), value(number)).unwrap();
    }

    db.flush().unwrap();
    let before = db.statistics().flushes;
    other.compact_range::<Vec<u8>>(..).unwrap();
    assert!(other.levels()[0].files == 0 && db.statistics().flushes == before);
    assert!(files(&db)[0] > 0);
    db.drop_keyspace("other").unwrap();
    assert_eq!(other.compact_range::<Vec<u8>>(..).unwrap_err().kind(), &ErrorKind::InvalidArgument);
}

#[test]
fn writes_and_background_compactions_continue_meanwhile() {
    let dir = TempDir::new().unwrap();
    let db = open(&dir);
    std::thread::scope(|scope| {
        for writer in 0..2u64 {
            let db = &db;
            scope.spawn(move || {
                for index in 0..2000 {
                    db.put(key(index * 2 + writer), value(index)).unwrap();
                }
            });
        }

        for start in [0u64, 1500] {
            let db = &db;
            scope.spawn(move || {
                for _ in 0..20 {
                    db.compact_range(key(start)..key(start + 2000)).unwrap();
                }
            });
        }

        scope.spawn(|| {
            for _ in 0..3 {
                db.force_compaction().unwrap();
            }
        });
    });
    assert_eq!(count_keys(&db, ..), 4000);
    assert!(db.validate_integrity().unwrap().is_sound());
}

#[test]
fn closing_cancels_the_compaction() {
    let dir = TempDir::new().unwrap();
    let db = DB::open(dir.path(), Options { durability: Durability::Buffered, ..manual_compaction() }).unwrap();
    for number in 0..5000 {
        db.put(key(number), value(number)).unwrap();
    }

    std::thread::scope(|scope| {
        let compactor = scope.spawn(|| {
            loop {
                if let Err(error) = db.compact_range::<Vec<u8>>(..) {
                    return error;
                }
            }
        });
        while db.statistics().compactions == 0 {
            std::thread::yield_now();
        }
        db.close().unwrap();
        assert_eq!(compactor.join().unwrap().kind(), &ErrorKind::Closed);
    });
    assert_eq!(count_keys(&open(&dir), ..), 5000);
}
