//! Tests the memory budget (its minimum, format gating of partitions, pre-existing tables) and stepwise compaction.

use super::*;
use crate::Release;
use crate::lsm::{Durability, MEMORY_BYTES_MIN, WriteBatch};
use std::time::Duration;

const KEYS: u64 = 3000;

/// Long keys in small blocks: their index is a third of the least budget.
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
fn a_budget_that_is_too_small_is_refused_with_the_least_one() {
    let dir = TempDir::new().unwrap();
    let error = DB::open(dir.path(), options(Some(MEMORY_BYTES_MIN - 1))).unwrap_err();
    assert!(error.to_string().contains("at least 4194304"), "{error}");

    let db = DB::open(dir.path(), options(Some(MEMORY_BYTES_MIN))).unwrap();
    assert!(db.set_memory_budget(Some(1 << 20)).is_err());
    assert_eq!(db.statistics().memory_budget_bytes, MEMORY_BYTES_MIN as u64);
}

#[test]
fn partitions_mark_the_directory() {
    let dir = TempDir::new().unwrap();
    let db = DB::open(dir.path(), options(Some(MEMORY_BYTES_MIN))).unwrap();
    db.put("little", "data").unwrap();
    db.flush().unwrap();
    assert_eq!(db.needed_release(), None);
    fill(&db);
    assert_eq!(db.needed_release(), Some(Release::V0_2_0));
    db.close().unwrap();

    let going_back = Options { compatible_with: Some(Release::V0_1_1), ..options(None) };
    let error = DB::open(dir.path(), going_back).unwrap_err();
    assert!(error.to_string().contains("partitioned-indexes"), "{error}");
    // They need no budget to be read.
    check(&DB::open(dir.path(), options(None)).unwrap());
}

#[test]
fn whole_tables_stay_for_an_earlier_release_and_are_rewritten_afterwards() {
    let dir = TempDir::new().unwrap();
    let budget = options(Some(MEMORY_BYTES_MIN));
    let db = DB::open(dir.path(), Options { compatible_with: Some(Release::V0_1_1), ..budget.clone() }).unwrap();
    let empty = db.statistics();
    fill(&db);
    let whole = db.statistics();
    assert_eq!(db.needed_release(), None);
    assert!(whole.pinned_bytes > MEMORY_BYTES_MIN as u64 / 4, "{whole}");
    assert!(whole.cache_capacity_bytes < empty.cache_capacity_bytes / 2, "the cache gives way: {whole}");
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
    let at_first = capacity();

    db.put("large", vec![7; 900 << 10]).unwrap();
    let iterator = db.iter();
    db.force_compaction().unwrap();
    assert!(db.statistics().held_memtable_bytes >= 900 << 10 && capacity() + (512 << 10) <= at_first);
    drop(iterator);

    db.charge_memory(4 << 20);
    assert!(capacity() + (3 << 20) <= at_first);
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

    let mut lefts = Vec::new();
    let mut goes_on = |left_bytes| {
        lefts.push(left_bytes);
        db.put("heartbeat", "").unwrap();
        true
    };
    db.compact_in_steps(&mut goes_on).unwrap();
    assert!(lefts.len() > 2 && lefts[0] > 0 && lefts.last() == Some(&0), "{lefts:?}");
    let statistics = db.statistics();
    assert_eq!(statistics.levels.iter().map(|level| level.entries).sum::<u64>(), 400, "{statistics}");
    assert!(statistics.value_garbage_bytes <= statistics.value_bytes / 8, "{statistics}");
    assert_eq!(db.iter().count(), 401);

    let mut steps = 0;
    let mut stops = |_| {
        steps += 1;
        false
    };
    db.compact_in_steps(&mut stops).unwrap();
    assert_eq!(steps, 1);
}
