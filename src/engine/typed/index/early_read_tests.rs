//! An index scan whose rows are not in memory waits for the device only a few times.

use crate::log::test_env::TestEnv;
use crate::lsm::{Compression, DB, Durability, Options, TransactionOptions};
use crate::typed::{Index, IndexIter, MapDef};
use std::path::Path;

const KEYS: u64 = 2000;
const ROWS: MapDef<u64, String> = MapDef::new("rows");
const BY_RANK: Index<String, u64> = Index::new("rank", |row| row[..8].trim_end().parse().ok());

/// Permutes the numbers below [`KEYS`].
fn scatter(number: u64) -> u64 {
    number * 773 % KEYS
}

/// Returns a row of about a block, so that few rows share a page.
fn value(rank: u64) -> String {
    rank.to_string() + &" ".repeat(3000)
}

fn open(env: &TestEnv, separated_value_bytes_min: Option<usize>) -> DB {
    let options = Options {
        durability: Durability::Buffered,
        compression: Compression::None,
        block_cache_bytes: 0,
        separated_value_bytes_min,
        ..Options::default()
    };
    DB::open_in(env.env(), Path::new("/db"), options).unwrap()
}

#[test]
fn index_scans_read_rows_ahead_through_snapshots_and_transactions() {
    for has_blobs in [false, true] {
        let env = TestEnv::in_memory();
        let db = open(&env, has_blobs.then_some(100));
        let rows = db.migrate(ROWS).with(BY_RANK).open().unwrap();
        for number in 0..KEYS {
            rows.put(&scatter(number), &value(number)).unwrap();
        }
        db.force_compaction().unwrap();

        let check = |scan: &dyn Fn() -> IndexIter<u64, u64, String>| {
            let expected = || (500..600).map(|number| (scatter(number), value(number)));
            let forward = env.cold_costs(|| assert!(scan().map(Result::unwrap).eq(expected())));
            let backward = env.cold_costs(|| assert!(scan().rev().map(Result::unwrap).eq(expected().rev())));
            for costs in [forward, backward] {
                assert!(costs.waits <= 20 && costs.pages <= 220, "{costs:?}");
            }

            let first = env.cold_costs(|| drop(scan().next()));
            let keys = env.cold_costs(|| assert_eq!(scan().keys().count(), 100));
            assert!(first.pages <= 6 && keys.pages <= 6, "{first:?}, {keys:?}");
        };
        check(&|| rows.by(BY_RANK).range(500..600));
        if !has_blobs {
            let transaction = std::cell::RefCell::new(db.transaction(TransactionOptions::default()));
            check(&|| transaction.borrow_mut().map(&rows).by(BY_RANK).range(500..600));
        }
    }
}

#[test]
fn rows_that_were_only_read_ahead_do_not_conflict() {
    let env = TestEnv::in_memory();
    let db = open(&env, None);
    let rows = db.migrate(ROWS).with(BY_RANK).open().unwrap();
    for number in 0..KEYS {
        rows.put(&scatter(number), &value(number)).unwrap();
    }
    db.flush().unwrap();

    // Ten reads are too few to be sure that one of them is sampled.
    env.empty_page_cache();
    db.note_device_reads(10);

    let mut transaction = db.transaction(TransactionOptions::default());
    assert_eq!(transaction.map(&rows).by(BY_RANK).range(500..600).take(10).count(), 10);
    assert!(env.read_costs().prefetches > 12, "{:?}", env.read_costs());

    rows.delete(&scatter(511)).unwrap();
    transaction.put("mine", "").unwrap();
    transaction.commit().unwrap();
}
