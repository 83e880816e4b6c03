//! Tests the accounting behind a [`DiskLimit`].

use super::key;
use crate::lsm::{Compression, DB, DiskLimit, Durability, Options};
use aidb_env::Env;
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
    let entries = Env::os().disk().list(dir).unwrap();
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

#[test]
fn a_compaction_that_is_due_at_open_respects_the_limit() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options { durability: Durability::Os, compression: Compression::None, ..Options::default() };
    let db = DB::open(dir.path(), options.clone()).unwrap();
    let _pause = db.pause_compactions().unwrap();
    // Write two overlapping tables that together exceed the limit's file size.
    for table in 0..2 {
        for number in 0..180 {
            db.put(key(2 * number + table), [7_u8; 1000]).unwrap();
        }
        db.flush().unwrap();
    }
    db.close().unwrap();

    let limit = DiskLimit::new(DiskLimit::BYTES_MIN).unwrap();
    let options = Options { l0_compaction_files: 2, ..options };
    let db = DB::builder(dir.path()).options(options).disk_limit(Some(limit)).open().unwrap();
    let has_compacted = (0..60_000).any(|_| {
        std::thread::sleep(std::time::Duration::from_millis(1));
        db.statistics().levels[0].files == 0
    });
    assert!(has_compacted);
    db.close().unwrap();

    let files = Env::os().disk().list(dir.path()).unwrap();
    let tables = files.iter().filter(|file| Path::new(&file.name).extension().is_some_and(|suffix| suffix == "sst"));
    let largest_bytes = tables.map(|table| table.bytes).max().unwrap();
    assert!(largest_bytes <= limit.file_bytes(), "a table has {largest_bytes} bytes");
}
