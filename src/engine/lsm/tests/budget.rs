//! Tests the memory budget (its minimum, format gating of partitions, pre-existing tables) and stepwise compaction.

use super::*;
use crate::Release;
use crate::lsm::{Durability, MEMORY_BYTES_MIN, WriteBatch};
use std::time::Duration;

const KEYS: u64 = 3000;

/// Returns a key so long that, with small blocks, the index takes a third of the minimum budget.
fn long_key(number: u64) -> Vec<u8> {
    format!("{:03}{:400}{number:06}", number / 50, "").into_bytes()
}

fn options(memory_bytes: Option<usize>) -> Options {
    Options { memory_bytes, block_bytes: 256, durability: Durability::Buffered, ..Options::default() }
}

fn fill(db: &DB) {
    for first in (0..KEYS).step_by(100) {
        let mut batch = WriteBatch::new();
        for number in first..first + 100 {
            batch.put(long_key(number), value(number));
        }
        db.write(batch).unwrap();
    }
    db.force_compaction().unwrap();
}

fn check(db: &DB) {
    for number in (0..KEYS).step_by(37) {
        assert_eq!(db.get(long_key(number)).unwrap().unwrap(), &value(number)[..]);
    }
}

#[test]
fn rejects_budget_below_minimum() {
    let dir = TempDir::new().unwrap();
    let error = DB::open(dir.path(), options(Some(MEMORY_BYTES_MIN - 1))).unwrap_err();
    assert!(error.to_string().contains("at least 4194304"), "{error}");

    let db = DB::open(dir.path(), options(Some(MEMORY_BYTES_MIN))).unwrap();
    assert!(db.set_memory_budget(Some(1 << 20)).is_err());
    assert_eq!(db.statistics().memory_budget_bytes, MEMORY_BYTES_MIN as u64);
}

#[test]
fn partitioned_indexes_set_format_marker() {
    let dir = TempDir::new().unwrap();
    let db = DB::open(dir.path(), options(Some(MEMORY_BYTES_MIN))).unwrap();
    db.put("little", "data").unwrap();
    db.flush().unwrap();
    assert_eq!(db.needed_release(), None);
    fill(&db);
    assert_eq!(db.needed_release(), Some(Release::V0_2_0));
    db.close().unwrap();

    // Partitioned tables can also be read without a budget.
    check(&DB::open(dir.path(), options(None)).unwrap());
}

#[test]
fn a_budget_partitions_the_indexes_of_existing_tables() {
    let dir = TempDir::new().unwrap();
    let budget = options(Some(MEMORY_BYTES_MIN));
    let db = DB::open(dir.path(), Options { memory_bytes: None, ..budget.clone() }).unwrap();
    fill(&db);
    let unpartitioned = db.statistics();
    assert_eq!(db.needed_release(), None);
    assert!(unpartitioned.pinned_bytes > MEMORY_BYTES_MIN as u64 / 4, "{unpartitioned}");
    db.close().unwrap();

    let db = DB::open(dir.path(), budget).unwrap();
    let is_rewritten = (0..3000).any(|_| {
        std::thread::sleep(Duration::from_millis(10));
        db.statistics().pinned_bytes <= MEMORY_BYTES_MIN as u64 / 4
    });
    assert!(is_rewritten, "{}", db.statistics());
    check(&db);
}

#[test]
fn the_cache_shrinks_for_iterators_and_the_application() {
    let dir = TempDir::new().unwrap();
    let db = DB::open(dir.path(), Options { block_bytes: 4096, ..options(Some(16 << 20)) }).unwrap();
    let capacity = || db.statistics().cache_capacity_bytes;
    let initial = capacity();

    db.put("large", vec![7; 900 << 10]).unwrap();
    let iterator = db.iter();
    db.force_compaction().unwrap();
    assert!(db.statistics().held_memtable_bytes >= 900 << 10 && capacity() + (512 << 10) <= initial);
    drop(iterator);

    db.charge_memory(4 << 20);
    assert!(capacity() + (3 << 20) <= initial);
    db.set_memory_budget(None).unwrap();
    assert_eq!(capacity(), Options::default().block_cache_bytes as u64);
}

#[test]
fn a_stepwise_compaction_finishes_under_writes_and_leaves_no_old_garbage() {
    let dir = TempDir::new().unwrap();
    let db = DB::open(dir.path(), Options { separated_value_bytes_min: Some(40), ..tiny() }).unwrap();
    for number in 0..600 {
        db.put(key(number), value(number)).unwrap();
    }

    for number in (0..600).step_by(3) {
        db.delete(key(number)).unwrap();
    }

    let mut progress = Vec::new();
    let mut keep_going = |remaining_bytes| {
        progress.push(remaining_bytes);
        db.put("heartbeat", "").unwrap();
        true
    };
    db.compact_in_steps(&mut keep_going).unwrap();
    assert!(progress.len() > 2 && progress[0] > 0 && progress.last() == Some(&0), "{progress:?}");
    let statistics = db.statistics();
    assert_eq!(statistics.levels.iter().map(|level| level.entries).sum::<u64>(), 400, "{statistics}");
    assert!(statistics.value_garbage_bytes <= statistics.value_bytes / 8, "{statistics}");
    assert_eq!(db.iter().count(), 401);

    let mut steps = 0;
    let mut stop = |_| {
        steps += 1;
        false
    };
    db.compact_in_steps(&mut stop).unwrap();
    assert_eq!(steps, 1);
}

#[test]
fn a_load_fills_the_cache_only_after_a_read() {
    let db = DB::open_in_memory(Options {
        compression: crate::Compression::None,
        separated_value_bytes_min: None,
        ..Options::default()
    })
    .unwrap();
    let load = || {
        for number in 0..100u8 {
            db.put([number], [number; 30_000]).unwrap();
        }
        db.flush().unwrap();
        db.statistics().cache_bytes
    };
    assert!(load() <= 2 << 20);
    db.get("absent").unwrap();
    assert!(load() > 3 << 20);
}
