//! Tests the accounting behind a [`DiskLimit`].

use super::key;
use crate::env::{Disk, StdDisk};
use crate::lsm::{Compression, DB, DiskLimit, Durability, Options};
use std::path::Path;

fn open(limit: DiskLimit) -> DB {
    let options = Options {
        durability: Durability::Os,
        compression: Compression::None,
        wal_segment_bytes: limit.wal_segment_bytes(),
        ..Options::default()
    };
    let db = DB::open_in_memory(options).unwrap();
    db.set_disk_limit(Some(limit));
    db
}

fn file_bytes(dir: &Path) -> u64 {
    let entries = StdDisk.list(dir).unwrap();
    entries.iter().map(|entry| if entry.is_dir { file_bytes(&dir.join(&entry.name)) } else { entry.bytes }).sum()
}

#[test]
fn disk_usage_covers_every_file() {
    let limit = DiskLimit::new(DiskLimit::BYTES_MIN).unwrap();
    let db = open(limit);
    let value = [7; 10_000];
    // Stay below the size that triggers a flush.
    for count in 1..=20 {
        db.put(key(count), value).unwrap();
        let during_flush = file_bytes(&db.core().dir) + count * value.len() as u64;
        assert!(during_flush <= db.used_disk_bytes() + limit.wal_segment_bytes() + (64 << 10), "after {count} writes");
    }

    db.reclaim_wal().unwrap();
    assert_eq!(db.statistics().flushes, 1);
}

#[test]
fn the_manifest_and_its_ballast_stay_within_their_share() {
    let limit = DiskLimit::new(DiskLimit::BYTES_MIN).unwrap();
    let db = open(limit);
    for _ in 0..100 {
        db.put([b'k'; 300], "").unwrap();
        db.flush().unwrap();
        assert!(db.core().metadata_bytes() <= limit.metadata_bytes());
    }
}
