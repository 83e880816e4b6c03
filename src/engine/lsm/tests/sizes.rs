//! Tests of size estimates and keyspace statistics.

use super::*;
use crate::{Compression, KeyspaceOptions};
use std::time::Duration;

fn large_memtable() -> Options {
    Options { memtable_bytes: 4 << 20, wal_segment_bytes: 1 << 20, ..tiny() }
}

#[test]
fn the_key_count_ignores_obsolete_entries() {
    let dir = TempDir::new().unwrap();
    let db = DB::open(dir.path(), large_memtable()).unwrap();
    let _pause = db.pause_compactions().unwrap();
    let assert_near = |expected: u64, tolerance: u64| {
        let unflushed = db.approximate_len().unwrap();
        db.flush().unwrap();
        for estimate in [unflushed, db.approximate_len().unwrap()] {
            assert!(estimate.abs_diff(expected) <= tolerance, "estimated {estimate} keys for {expected}");
        }
    };
    assert_near(0, 0);

    for number in 0..2000 {
        db.put(key(number), value(number)).unwrap();
    }
    assert_near(2000, 0);

    for number in 0..1500 {
        match number % 3 {
            0 => db.put(key(number), "overwritten").unwrap(),
            1 => db.delete(key(number)).unwrap(),
            _ => db.put_with_ttl(key(number), "expired", Duration::ZERO).unwrap(),
        }
    }
    assert_near(1000, 250);

    db.put(key(1), "covered").unwrap();
    db.delete_range(key(0)..).unwrap();
    assert_near(0, 0);
}

#[test]
fn sizes_cover_memtables_tables_and_blobs_of_one_keyspace() {
    let dir = TempDir::new().unwrap();
    let options = Options { separated_value_bytes_min: Some(512), compression: Compression::None, ..large_memtable() };
    let db = DB::open(dir.path(), options).unwrap();
    let photos = db.keyspace("photos", KeyspaceOptions::default()).unwrap();
    for number in 0..400 {
        photos.put(key(number), [7; 991]).unwrap();
    }
    assert_eq!(photos.approximate_bytes(key(100)..key(200)).unwrap(), 100_000);
    assert!(photos.statistics().memtable_bytes >= 400_000);
    assert_eq!(photos.statistics().disk_bytes, 0);

    photos.flush().unwrap();
    let quarter = photos.approximate_bytes(key(100)..key(200)).unwrap();
    assert!((85_000..125_000).contains(&quarter), "{quarter}");
    assert_eq!(photos.approximate_bytes(key(0)..).unwrap(), photos.statistics().disk_bytes);
    assert_eq!(photos.approximate_bytes(key(200)..key(100)).unwrap(), 0);
    assert_eq!(photos.approximate_bytes(.."").unwrap(), 0);
    assert_eq!(photos.approximate_len().unwrap(), 400);
    assert_eq!(db.approximate_bytes(key(0)..).unwrap(), 0);

    db.drop_keyspace("photos").unwrap();
    assert!(photos.approximate_len().is_err() && photos.approximate_bytes(key(0)..).is_err());
}
