//! Tests space reclamation: an idle engine trims its WAL, and deletes free space with or without further writes.

use super::{key, value};
use crate::lsm::{DB, Durability, KeyspaceOptions, Options, WriteBatch};
use std::path::Path;
use std::time::Duration;
use tempfile::TempDir;

fn options() -> Options {
    Options { durability: Durability::Os, wal_segment_bytes: 1 << 20, ..Options::default() }
}

/// Returns the total size of the files in `dir`, ignoring any that are deleted concurrently.
fn bytes(dir: &Path) -> u64 {
    std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().metadata().map_or(0, |file| file.len())).sum()
}

/// Writes about 5 MB, which fills several WAL segments.
fn fill(db: &DB) {
    for keys in 0..100 {
        let mut batch = WriteBatch::new();
        for number in 1000 * keys..1000 * (keys + 1) {
            batch.put(key(number), value(number));
        }
        db.write(batch).unwrap();
    }
}

/// Maximum WAL size for an idle engine: one new segment plus the full-disk reserve.
const IDLE_WAL_BYTES_MAX: u64 = 256 << 10;

#[test]
#[ignore = "long: run with --ignored"]
fn flush_and_close_leave_little_space_overhead() {
    let dir = TempDir::new().unwrap();
    let db = DB::open(dir.path(), options()).unwrap();
    fill(&db);
    db.flush().unwrap();
    let tables = db.statistics().table_bytes();
    db.close().unwrap();
    let data_bytes = bytes(dir.path());
    let log = bytes(&dir.path().join("wal"));
    assert!(log <= IDLE_WAL_BYTES_MAX, "the log takes {log} bytes");
    assert!((data_bytes + log) as f64 <= 1.2 * tables as f64, "{data_bytes} and {log} bytes for tables of {tables}");
    let db = DB::open(dir.path(), options()).unwrap();
    assert_eq!(db.iter().count(), 100_000);
    db.put("more", "").unwrap();
    assert!(db.validate_integrity().unwrap().is_sound());
}

#[test]
fn a_close_trims_a_long_log() {
    let dir = TempDir::new().unwrap();
    let db = DB::open(dir.path(), options()).unwrap();
    fill(&db);
    db.close().unwrap();
    let log = bytes(&dir.path().join("wal"));
    assert!(log <= IDLE_WAL_BYTES_MAX, "the log takes {log} bytes");
    assert_eq!(DB::open(dir.path(), options()).unwrap().iter().count(), 100_000);
}

#[test]
#[ignore = "long: run with --ignored"]
fn an_idle_engine_trims_the_log_and_stays_writable() {
    let dir = TempDir::new().unwrap();
    let db = DB::open(dir.path(), options()).unwrap();
    fill(&db);
    db.flush().unwrap();
    let log = dir.path().join("wal");
    let is_reclaimed = (0..600).any(|_| {
        std::thread::sleep(Duration::from_millis(50));
        bytes(&log) <= IDLE_WAL_BYTES_MAX
    });
    assert!(is_reclaimed, "the log takes {} bytes", bytes(&log));
    fill(&db);
    db.put("last", "").unwrap();
    drop(db);
    assert_eq!(DB::open(dir.path(), options()).unwrap().iter().count(), 100_001);
}

/// Returns the size of the database in `dir`, including its WAL.
fn total_bytes(dir: &Path) -> u64 {
    bytes(dir) + bytes(&dir.join("wal"))
}

/// Returns an incompressible value.
fn noise(number: u64, bytes: usize) -> Vec<u8> {
    let step = |state: &mut u64| {
        *state = state.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(number);
        Some((*state >> 56) as u8)
    };
    std::iter::repeat_n((), bytes).scan(number + 1, |state, ()| step(state)).collect()
}

#[test]
fn deletes_reclaim_space_during_writes() {
    let delete_keys = |db: &DB| {
        for number in 0..100 {
            db.delete(key(number)).unwrap();
        }
    };
    let delete_range = |db: &DB| db.delete_range(key(0)..key(100)).unwrap();
    let cases = [None, Some(1000)].map(|values| [(values, delete_keys as fn(&DB)), (values, delete_range)]);
    std::thread::scope(|scope| {
        for (separated_value_bytes_min, delete) in cases.into_iter().flatten() {
            scope.spawn(move || {
                let dir = TempDir::new().unwrap();
                let db = DB::open(dir.path(), Options { separated_value_bytes_min, ..options() }).unwrap();
                for number in 0..100 {
                    db.put(key(number), noise(number, 40_000)).unwrap();
                }

                db.flush().unwrap();
                assert!(bytes(dir.path()) > 3 << 20);

                delete(&db);
                let is_freed = (0..1500).any(|_| {
                    db.put("heartbeat", "").unwrap();
                    std::thread::sleep(Duration::from_millis(20));
                    bytes(dir.path()) < 1 << 20
                });
                assert!(is_freed, "{} bytes are left", bytes(dir.path()));
            });
        }
    });
}

#[test]
fn a_few_deletes_of_large_values_reclaim_space_when_idle() {
    let dir = TempDir::new().unwrap();
    let db = DB::open(dir.path(), options()).unwrap();
    for number in 0..20 {
        db.put(key(number), noise(number, 320_000)).unwrap();
    }

    for number in 20..2000 {
        db.put(key(number), value(number)).unwrap();
    }
    db.flush().unwrap();
    assert!(total_bytes(dir.path()) > 6 << 20);

    // Both deleted and overwritten values become garbage.
    for number in 0..10 {
        db.delete(key(number)).unwrap();
    }

    for number in 10..20 {
        db.put(key(number), "small").unwrap();
    }
    let is_reclaimed = (0..600).any(|_| {
        std::thread::sleep(Duration::from_millis(50));
        total_bytes(dir.path()) < 1 << 20
    });
    assert!(is_reclaimed, "{} bytes are left", total_bytes(dir.path()));
    assert_eq!(db.iter().count(), 1990);
}

#[test]
fn rarely_written_keyspace_does_not_pin_wal() {
    let dir = TempDir::new().unwrap();
    let db = DB::open(dir.path(), Options { memtable_bytes: 4 << 20, ..options() }).unwrap();
    db.keyspace("settings", KeyspaceOptions::default()).unwrap().put("colour", "red").unwrap();
    let mut peak = 0;
    for round in 0..1000u64 {
        db.put(key(round % 10), vec![round as u8; 64 << 10]).unwrap();
        if round % 50 == 0 {
            peak = peak.max(bytes(&dir.path().join("wal")));
        }
    }

    // The WAL covers the active, immutable and currently flushing memtables, and also includes spare segments.
    assert!(peak < 40 << 20, "the log had {peak} bytes");
    drop(db);
    let db = DB::open(dir.path(), options()).unwrap();
    assert_eq!(db.keyspace("settings", KeyspaceOptions::default()).unwrap().get("colour").unwrap().unwrap(), b"red");
}
