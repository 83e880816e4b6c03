//! `multi_get` returns the same results as single gets, with less work.

use super::{key, open, tiny, value};
use crate::base::test_scale::scaled;
use crate::lsm::config::merge::Append;
use crate::lsm::{DB, Durability, KeyspaceOptions, MergeOperator, Options, TransactionOptions, WriteBatch};
use proptest::prelude::*;
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;

/// Writes every kind of entry. Some entries stay in memory, and most go to tables of all levels.
fn fill(db: &DB, seeds: &[(u64, u8)]) {
    for (round, (number, kind)) in seeds.iter().enumerate() {
        let key = key(number % 300);
        match kind % 8 {
            0 => db.delete(&key).unwrap(),
            1 => db.delete_range(key..super::key(number % 300 + number % 7)).unwrap(),
            2 => db.merge(&key, value(*number)).unwrap(),
            3 => db.put_with_ttl(&key, value(*number), Duration::from_secs(number % 2 * 3600)).unwrap(),
            _ => db.put(&key, value(round as u64)).unwrap(),
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(scaled(8, 24) as u32))]
    #[test]
    fn results_match_single_gets(
        before in prop::collection::vec((0u64..300, any::<u8>()), 1..700),
        after in prop::collection::vec((0u64..300, any::<u8>()), 0..300),
        key_numbers in prop::collection::vec(0u64..320, 0..200),
    ) {
        let dir = TempDir::new().unwrap();
        let merge_operator = Some(Arc::new(Append::new(",")) as Arc<dyn MergeOperator>);
        let db = DB::open(dir.path(), Options { merge_operator: merge_operator.clone(), ..tiny() }).unwrap();
        fill(&db, &before);
        let snapshot = db.snapshot();
        fill(&db, &after);
        let keys: Vec<Vec<u8>> = key_numbers.iter().copied().map(key).collect();
        let single = |get: &dyn Fn(&[u8]) -> crate::Result<Option<crate::Value>>| {
            keys.iter().map(|key| get(key).unwrap()).collect::<Vec<_>>()
        };
        let expected = single(&|key| db.get(key));
        prop_assert_eq!(&db.multi_get(&keys).unwrap(), &expected);
        prop_assert_eq!(snapshot.multi_get(&keys).unwrap(), single(&|key| snapshot.get(key)));
        db.persist(Durability::Os).unwrap();
        let view = DB::open_read_only(dir.path(), Options { merge_operator, ..tiny() }).unwrap();
        prop_assert_eq!(&view.multi_get(&keys).unwrap(), &expected);
        for pessimistic in [false, true] {
            let mut transaction = db.transaction(TransactionOptions { pessimistic, ..TransactionOptions::default() });
            transaction.delete_range(key(40)..key(60)).unwrap();
            transaction.put(key(50), "own").unwrap();
            transaction.merge(key(70), "own").unwrap();
            transaction.get_for_update(key(80)).unwrap();
            prop_assert_eq!(transaction.multi_get(&keys).unwrap(), single(&|key| transaction.get(key)));
        }
    }
}

#[test]
fn multi_get_adds_its_keys_to_the_read_set() {
    let dir = TempDir::new().unwrap();
    let db = open(&dir);
    let mut transaction = db.transaction(TransactionOptions::default());
    assert_eq!(transaction.multi_get(["absent", "other"]).unwrap(), [None, None]);
    transaction.put("mine", "").unwrap();
    db.put("other", "now there").unwrap();
    assert!(transaction.commit().unwrap_err().to_string().contains("other"));
}

#[test]
fn keyspaces_are_isolated_and_dropped_ones_fail() {
    let dir = TempDir::new().unwrap();
    let db = open(&dir);
    let other = db.keyspace("other", KeyspaceOptions::default()).unwrap();
    db.put("a", "1").unwrap();
    other.put("a", "2").unwrap();
    let found = other.multi_get(["a", "b", "a"]).unwrap();
    assert_eq!(found.iter().map(Option::as_deref).collect::<Vec<_>>(), [Some(&b"2"[..]), None, Some(b"2")]);
    db.drop_keyspace("other").unwrap();
    assert!(other.multi_get(["a"]).unwrap_err().to_string().contains("was dropped"));
    db.close().unwrap();
    assert!(db.multi_get(["a"]).is_err());
}

/// Compares the table reads and cache lookups of `multi_get` with those of single gets, for 100 adjacent keys.
#[test]
fn neighbours_share_lookups_and_reads() {
    let dir = TempDir::new().unwrap();
    let options = Options { memtable_bytes: 64 << 20, block_cache_bytes: 8 << 20, ..Options::default() };
    let db = DB::open(dir.path(), options.clone()).unwrap();
    let mut batch = WriteBatch::new();
    for number in 0..20_000 {
        batch.put(key(number), value(number));
    }

    db.write(batch).unwrap();
    db.flush().unwrap();
    db.close().unwrap();
    let cost = |query: &dyn Fn(&DB)| {
        let db = DB::open(dir.path(), options.clone()).unwrap();
        query(&db);
        let stats = db.statistics();
        (stats.table_reads, stats.cache_hits + stats.cache_misses)
    };

    let keys: Vec<_> = (0..100).rev().map(|number| key(7000 + number)).collect();
    let (single_reads, single_lookups) = cost(&|db| {
        for key in &keys {
            assert!(db.get(key).unwrap().is_some());
        }
    });
    let (reads, lookups) = cost(&|db| assert!(db.multi_get(&keys).unwrap().iter().all(Option::is_some)));
    assert_eq!((reads, single_lookups), (1, 100));
    assert!((2..=4).contains(&lookups) && single_reads == lookups, "{lookups} lookups, {single_reads} single reads");

    // Distant keys share no reads.
    let keys: Vec<_> = (0..10).map(|number| key(2000 * number)).collect();
    assert_eq!(
        cost(&|db| {
            db.multi_get(&keys).unwrap();
        }),
        (10, 10)
    );
}
