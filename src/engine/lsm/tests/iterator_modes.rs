//! Tests of key-only and uncached scans.

use super::*;
use crate::lsm::merge::Append;
use std::sync::Arc;

/// Returns a database with a cold cache and 50 values in a blob file, one of which has a merge operand on top.
fn with_blobs(dir: &TempDir) -> DB {
    let options = Options {
        separated_value_bytes_min: Some(512),
        merge_operator: Some(Arc::new(Append::new(""))),
        durability: crate::Durability::Buffered,
        ..Options::default()
    };
    let db = DB::open(dir.path(), options.clone()).unwrap();
    for number in 0..50 {
        db.put(key(number), [7; 1000]).unwrap();
    }
    db.flush().unwrap();
    db.merge(key(20), "more").unwrap();
    db.close().unwrap();
    DB::open(dir.path(), options).unwrap()
}

#[test]
fn keys_are_listed_without_reading_blob_files() {
    let dir = TempDir::new().unwrap();
    let db = with_blobs(&dir);
    let mut started = db.iter();
    started.next().unwrap().unwrap();
    for file in std::fs::read_dir(dir.path()).unwrap() {
        let path = file.unwrap().path();
        if path.extension().is_some_and(|extension| extension == "val") {
            std::fs::write(path, "").unwrap();
        }
    }

    assert!(started.keys().map(Result::unwrap).eq((1..50).map(key)));
    assert!(db.iter().keys().rev().map(Result::unwrap).eq((0..50).rev().map(key)));
    assert!(db.get(key(20)).is_err());
}

#[test]
fn an_uncached_scan_leaves_the_cache_alone() {
    let dir = TempDir::new().unwrap();
    let db = with_blobs(&dir);
    let before = db.statistics().cache_bytes;
    let entries: Vec<_> = db.iter().without_caching().map(Result::unwrap).collect();
    assert_eq!(db.iter().without_caching().rev().map(Result::unwrap).count(), 50);
    assert_eq!(db.statistics().cache_bytes, before);

    assert!(db.iter().map(Result::unwrap).eq(entries));
    assert!(db.statistics().cache_bytes >= before + 50_000);
}
