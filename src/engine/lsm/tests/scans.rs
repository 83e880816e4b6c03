//! Counts the reads of scans. Long scans read large ranges, short ones read only what they need, and neither changes
//! the cache.

use super::{key, value};
use crate::log::test_env::TestEnv;
use crate::lsm::{Compression, DB, Durability, Entry, Options, Statistics, WriteBatch};
use aidb_env::testing::set_limits;
use std::path::Path;
use std::time::Duration;
use tempfile::TempDir;

const KEYS: u64 = 60_000;
/// Maximum readahead size.
const READAHEAD_BYTES_MAX: u64 = 256 << 10;

fn options() -> Options {
    // Without compression, the single table is as large as its data.
    Options { compression: Compression::None, ..Options::default() }
}

fn populated_dir() -> TempDir {
    let dir = TempDir::new().unwrap();
    let db = DB::open(dir.path(), options()).unwrap();
    for keys in 0..KEYS / 1000 {
        let mut batch = WriteBatch::new();
        for number in 1000 * keys..1000 * (keys + 1) {
            batch.put(key(number), value(number));
        }
        db.write(batch).unwrap();
    }
    db.flush().unwrap();
    db.close().unwrap();
    dir
}

/// Opens the engine with an empty cache, and returns its statistics after `work`.
fn stats_after(dir: &TempDir, work: impl FnOnce(&DB)) -> Statistics {
    let db = DB::open(dir.path(), options()).unwrap();
    work(&db);
    db.statistics()
}

fn count(iter: impl Iterator<Item = crate::Result<Entry>>) -> usize {
    iter.inspect(|entry| assert!(entry.is_ok())).count()
}

#[test]
fn long_scans_read_ahead_and_short_ones_read_a_block_or_two() {
    let dir = populated_dir();
    // Expect two single blocks, then 16, 32, 64 and 128 KiB, then full-size reads. Allow one extra read for alignment.
    let max_reads = |stats: &Statistics| 2 + 4 + stats.table_bytes().div_ceil(READAHEAD_BYTES_MAX - 4096) + 1;
    let forward = stats_after(&dir, |db| assert_eq!(count(db.iter()) as u64, KEYS));
    let backward = stats_after(&dir, |db| assert_eq!(count(db.iter().rev()) as u64, KEYS));
    for scan in [forward, backward] {
        assert!(scan.table_reads <= max_reads(&scan), "{} reads of {} bytes", scan.table_reads, scan.table_read_bytes);
        assert!(scan.table_read_bytes <= scan.table_bytes(), "no byte is read twice");
    }
    let short = stats_after(&dir, |db| assert_eq!(count(db.range(key(30_000)..key(30_010))), 10));
    assert!((1..=2).contains(&short.table_reads), "{} reads for 10 entries", short.table_reads);
}

#[test]
fn compactions_use_large_reads_from_the_start() {
    let dir = populated_dir();
    let compacted = stats_after(&dir, |db| {
        db.put(key(7), "makes it more than a move").unwrap();
        db.force_compaction().unwrap();
    });
    let max_reads = compacted.compaction_bytes_read.div_ceil(READAHEAD_BYTES_MAX - 4096) + 2;
    assert!((1..=max_reads).contains(&compacted.table_reads), "{} reads, at most {max_reads}", compacted.table_reads);
}

#[test]
fn flushes_and_compactions_warm_unused_cache() {
    let dir = TempDir::new().unwrap();
    let options = Options { block_cache_bytes: 1 << 20, durability: Durability::Buffered, ..options() };
    let db = DB::open(dir.path(), options).unwrap();
    let fill = |keys: u64| {
        for number in 0..keys {
            db.put(key(number), value(number)).unwrap();
        }
    };
    let read = || {
        for number in 0..1000 {
            assert!(db.get(key(number)).unwrap().is_some());
        }
    };
    fill(1000);
    db.flush().unwrap();
    read();
    fill(10);
    db.force_compaction().unwrap();
    read();
    assert_eq!(db.statistics().cache_misses, 0);
    fill(KEYS / 2);
    db.flush().unwrap();
    assert!(db.statistics().cache_bytes < 800 << 10, "a quarter of the cache should stay free for reads");
}

#[test]
fn a_large_compaction_does_not_cache_the_data_twice() {
    let dir = TempDir::new().unwrap();
    let options = Options { block_cache_bytes: 256 << 20, compression: crate::Compression::None, ..Options::default() };
    let options = Options { wal: false, durability: Durability::Buffered, ..options };
    set_limits(&[("lsm.retired_table_bytes", u64::MAX)]);
    let env = TestEnv::system();
    let db = DB::open_in(env.env(), dir.path(), options).unwrap();
    assert!(db.get(key(0)).unwrap().is_none());
    for number in 0..1024 {
        db.put(key(number), vec![0; 32 << 10]).unwrap();
    }
    db.flush().unwrap();
    let once = db.statistics().cache_bytes;
    assert!(once >= 32 << 20, "{once} bytes");

    // No table is retired, so the iterator keeps the inputs cached, as they are while the compaction runs.
    let _iterator = db.iter();
    db.put(key(7), "makes it more than a move").unwrap();
    db.force_compaction().unwrap();
    let peak = db.statistics().cache_bytes;
    assert!((once..once + (17 << 20)).contains(&peak), "{peak} bytes");
}

#[test]
fn a_scan_larger_than_the_cache_keeps_hot_blocks() {
    let dir = populated_dir();
    let db = DB::open(dir.path(), Options { block_cache_bytes: 1 << 20, ..options() }).unwrap();
    let hot: Vec<_> = (0..100).map(|number| key(number * 600)).collect();
    let read_hot = || {
        for key in &hot {
            assert!(db.get(key).unwrap().is_some());
        }
    };
    for _ in 0..5 {
        read_hot();
    }

    assert_eq!(count(db.iter()) as u64, KEYS);
    let before = db.statistics();
    assert!(before.table_read_bytes > 3 << 20, "the scan was longer than the cache");
    read_hot();
    let evicted = db.statistics().cache_misses - before.cache_misses;
    assert!(evicted <= 10, "{evicted} of 100 blocks were evicted by the scan");
}

#[test]
fn deleted_tables_are_evicted_from_cache() {
    let dir = populated_dir();
    stats_after(&dir, |db| {
        assert_eq!(count(db.iter()) as u64, KEYS);
        let one_table = db.statistics().cache_bytes;
        assert!(one_table > 1 << 20);
        db.put(key(7), "makes it more than a move").unwrap();
        db.force_compaction().unwrap();
        // Another thread may still be using the old tables.
        let were_evicted = (0..12_000).any(|_| {
            std::thread::sleep(Duration::from_millis(5));
            db.statistics().cache_bytes < one_table + one_table / 8
        });
        assert!(were_evicted, "{} bytes", db.statistics().cache_bytes);
    });
}

#[test]
fn an_open_iterator_does_not_keep_replaced_tables_in_the_cache() {
    set_limits(&[("lsm.retired_table_bytes", 1)]);
    let env = TestEnv::in_memory();
    let options = Options { durability: Durability::Buffered, ..Options::default() };
    let db = DB::open_in(env.env(), Path::new("/db"), options).unwrap();
    for half in 0..2 {
        for number in (half..20_000).step_by(2) {
            db.put(key(number), value(number)).unwrap();
        }
        db.flush().unwrap();
    }
    assert_eq!(db.iter().count(), 20_000);
    let data_bytes = db.statistics().cache_bytes;

    let mut earlier = db.iter();
    earlier.next().unwrap().unwrap();
    db.force_compaction().unwrap();
    assert_eq!((db.iter().count(), earlier.by_ref().map(Result::unwrap).count()), (20_000, 19_999));

    let cache_bytes = db.statistics().cache_bytes;
    assert!(cache_bytes < data_bytes + data_bytes / 10, "{cache_bytes} bytes cached for {data_bytes}");
}
