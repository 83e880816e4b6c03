//! Operations that need many blocks wait for the device only a few times, and do no extra work on cached data.

use super::key;
use crate::base::hash::hash64;
use crate::log::test_env::{ReadCosts, TestEnv};
use crate::lsm::{Compression, DB, Durability, Options, WriteBatch};
use aidb_env::testing::set_limits;
use std::path::Path;

const KEYS: u64 = 2000;
/// About a block, so that few keys share a page.
const VALUE_BYTES: usize = 3000;

/// Permutes the numbers below [`KEYS`].
fn scatter(number: u64) -> u64 {
    number * 773 % KEYS
}

fn value(number: u64) -> Vec<u8> {
    let mut value = key(number);
    value.resize(VALUE_BYTES, 0);
    value
}

fn options() -> Options {
    Options {
        durability: Durability::Buffered,
        compression: Compression::None,
        block_cache_bytes: 0,
        ..Options::default()
    }
}

fn with_blobs() -> Options {
    Options { separated_value_bytes_min: Some(100), ..options() }
}

fn open(env: &TestEnv, options: Options) -> DB {
    DB::open_in(env.env(), Path::new("/db"), options).unwrap()
}

/// Writes all keys to `runs` overlapping tables.
fn load(db: &DB, runs: u64) {
    for run in 0..runs {
        let mut batch = WriteBatch::new();
        for number in (0..KEYS).filter(|number| hash64(&key(*number), 1) % runs == run) {
            batch.put(key(number), value(number));
        }
        db.write(batch).unwrap();
        db.flush().unwrap();
    }
}

fn get_64(db: &DB) {
    let found = db.multi_get((0..64).map(|number| key(scatter(number)))).unwrap();
    assert!((0..64).all(|number| found[number as usize].as_deref() == Some(&value(scatter(number))[..])));
}

#[test]
fn multi_get_waits_once_for_all_levels() {
    let env = TestEnv::in_memory();
    let db = open(&env, options());
    let _pause = db.pause_compactions().unwrap();
    load(&db, 4);

    let single = env.cold_costs(|| assert!((0..64).all(|number| db.get(key(scatter(number))).unwrap().is_some())));
    let batched = env.cold_costs(|| get_64(&db));
    assert!(single.waits >= 60, "{single:?}");
    assert_eq!(batched.waits, 1);
    assert!(batched.pages <= single.pages + single.pages / 10, "{batched:?} against {single:?}");
}

#[test]
fn the_first_multi_get_finds_out_that_reads_are_cold() {
    let env = TestEnv::in_memory();
    let db = open(&env, options());
    load(&db, 1);

    env.empty_page_cache();
    get_64(&db);
    assert_eq!(env.read_costs().waits, 2);
}

#[test]
fn multi_get_waits_once_more_for_blobs() {
    let env = TestEnv::in_memory();
    let db = open(&env, with_blobs());
    load(&db, 1);

    assert_eq!(env.cold_costs(|| get_64(&db)).waits, 2);
}

#[test]
fn multi_get_waits_once_more_for_partitions() {
    set_limits(&[("lsm.whole_indexes", 1), ("lsm.partition", 256)]);
    let env = TestEnv::in_memory();
    let options = Options { memory_bytes: Some(256 << 20), ..options() };
    let db = open(&env, options.clone());
    load(&db, 1);
    db.close().unwrap();

    let db = open(&env, options);
    env.empty_page_cache();
    db.get(key(KEYS / 2)).unwrap();
    assert_eq!(env.read_costs().waits, 2, "the table is partitioned");

    env.empty_page_cache();
    get_64(&db);
    assert_eq!(env.read_costs().waits, 2);
}

#[test]
fn cached_files_are_only_sampled() {
    let env = TestEnv::in_memory();
    let db = open(&env, options());
    load(&db, 1);
    env.cold_costs(|| get_64(&db));

    let prefetches_in = |calls| {
        let before = env.read_costs().prefetches;
        for _ in 0..calls {
            get_64(&db);
        }
        env.read_costs().prefetches - before
    };
    assert!(prefetches_in(32) <= 2048 + 32, "the credit is limited");
    assert!(prefetches_in(10) <= 10);
}

#[test]
fn prefetches_keep_reads_cold_only_while_they_go_to_the_device() {
    let env = TestEnv::in_memory();
    let db = open(&env, options());
    load(&db, 1);
    assert!(!db.reads_are_cold());

    env.empty_page_cache();
    assert!(!db.prefetch(key(0)));
    db.charge_prefetches(31);
    assert!(db.reads_are_cold());

    db.get(key(0)).unwrap();
    db.charge_prefetches(usize::MAX);
    assert!(db.prefetch(key(0)));
    assert!(!db.reads_are_cold());

    db.note_device_reads(1);
    assert!(db.reads_are_cold());
}

#[test]
fn cached_blocks_are_not_prefetched() {
    let env = TestEnv::in_memory();
    let db = open(&env, Options { block_cache_bytes: 64 << 20, ..options() });
    load(&db, 1);

    assert_eq!(env.cold_costs(|| get_64(&db)), ReadCosts::default());
}

#[test]
fn a_seek_waits_once_for_all_runs() {
    let env = TestEnv::in_memory();
    let db = open(&env, options());
    let _pause = db.pause_compactions().unwrap();
    load(&db, 6);

    let forward = env.cold_costs(|| {
        get_64(&db);
        env.empty_page_cache();
        assert_eq!(db.range(key(1000)..).next().unwrap().unwrap().key, key(1000));
    });
    assert!(forward.waits <= 2 && forward.prefetches >= 6, "{forward:?}");
}

#[test]
fn scans_read_blobs_ahead_in_both_directions_and_within_their_bounds() {
    let env = TestEnv::in_memory();
    let db = open(&env, with_blobs());
    load(&db, 40);
    db.force_compaction().unwrap();

    let range = || db.range(key(500)..key(600));
    let expected = || (500..600).map(value);
    let forward = env.cold_costs(|| assert!(range().map(|entry| entry.unwrap().value.to_vec()).eq(expected())));
    let backward =
        env.cold_costs(|| assert!(range().rev().map(|entry| entry.unwrap().value.to_vec()).eq(expected().rev())));
    for costs in [forward, backward] {
        assert!(costs.waits <= 15 && costs.pages <= 130, "{costs:?}");
    }

    let first = env.cold_costs(|| drop(range().next()));
    let keys = env.cold_costs(|| assert_eq!(range().keys().count(), 100));
    assert!(first.pages <= 4 && keys.pages <= 4, "{first:?}, {keys:?}");

    let long = env.cold_costs(|| assert_eq!(db.iter().map(Result::unwrap).count() as u64, KEYS));
    assert!(long.prefetches <= 1100, "a long scan leaves the rest to the kernel: {long:?}");
}

#[test]
fn consecutive_blobs_are_left_to_the_kernel() {
    let env = TestEnv::in_memory();
    let db = open(&env, with_blobs());
    load(&db, 1);

    let costs = env.cold_costs(|| assert_eq!(db.range(key(500)..key(600)).map(Result::unwrap).count(), 100));
    assert!(costs.prefetches <= 1, "{costs:?}");
}
