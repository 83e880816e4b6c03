//! Upgrades of several maps, and steps that see keys.

use crate::log::test_env::TestEnv;
use crate::typed::migrate_tests::assert_fails;
use crate::typed::{CodecError, StepOutput};
use crate::{DB, ErrorKind, Index, KeyspaceOptions, MapDef, Options, WriteBatch};
use aidb_env::testing::plant;
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

pub(super) const PRICES_V1: MapDef<u32, u32> = MapDef::new("prices");
pub(super) const PRICES: MapDef<u32, u64> = MapDef::new("prices").version(2);
pub(super) const STOCK_V1: MapDef<u32, u32> = MapDef::new("stock");
const STOCK: MapDef<u32, u8> = MapDef::new("stock").version(2);
pub(super) const PART: MapDef<u32, u32> = MapDef::new("part");
pub(super) const RENAMED: MapDef<u32, u32> = MapDef::new("renamed");
const BY_VALUE: Index<u32, u32> = Index::unique("value", |value| Some(*value));

/// Returns a database whose two maps take each key to itself.
pub(super) fn filled(rows: u32) -> DB {
    let options = Options { memtable_bytes: 16 << 10, ..Options::default() };
    let db = DB::builder_in_memory().options(options).open().unwrap();
    for map in [PRICES_V1, STOCK_V1] {
        db.map(map).unwrap().ingest((0..rows).map(|key| (key, key))).unwrap();
    }
    db
}

fn versions(db: &DB) -> [Option<u32>; 2] {
    ["prices", "stock"].map(|name| db.map_version(name).unwrap())
}

#[test]
fn maps_are_upgraded_together_or_not_at_all() {
    let db = filled(300);
    let upgrade = || {
        let prices = db.migrate(PRICES).from(1, |euros: u32| u64::from(euros) * 100);
        let stock = db.migrate(STOCK).try_from(1, |count: u32| Ok(u8::try_from(count)?));
        db.upgrade((prices, (stock, vec![db.migrate(MapDef::<u8, u8>::new("new"))])))
    };
    assert_eq!(assert_fails(upgrade(), "of map \"stock\"").key(), Some(256u32));
    assert_eq!((versions(&db), db.keyspaces().len()), ([Some(1); 2], 2));
    assert_eq!(db.map(PRICES_V1).unwrap().get(&3).unwrap(), Some(3));

    db.map(STOCK_V1).unwrap().delete_range(256..).unwrap();
    for _ in 0..2 {
        let (prices, (stock, _)) = upgrade().unwrap();
        assert_eq!((prices.get(&3).unwrap(), stock.last().unwrap()), (Some(300), Some((255, 255))));
        assert_eq!((versions(&db), db.map_version("new").unwrap()), ([Some(2); 2], Some(1)));
    }
    assert_eq!(*db.map(PRICES_V1).unwrap_err().kind(), ErrorKind::VersionMismatch { stored: 2, declared: 1 });
}

#[test]
fn a_step_runs_once_per_row_and_may_change_drop_or_add_keys() {
    const SPREAD: MapDef<(u8, u32), u32> = MapDef::new("stock").version(2);
    for rows in [3, 100, 5000] {
        let db = filled(rows);
        db.map(STOCK_V1).unwrap().put_with_ttl(&2, &2, Duration::from_secs(3600)).unwrap();
        let calls = AtomicU32::new(0);
        let builder = db.migrate(SPREAD).convert(STOCK_V1, SPREAD, |key, value, output| {
            calls.fetch_add(1, Ordering::Relaxed);
            for copy in 0..key % 3 {
                output.put(&(copy as u8, rows - key), &value)?;
            }
            Ok(())
        });
        let map = builder.open().unwrap();

        let copies = |copy: u8| (0..rows).rev().filter(move |key| u32::from(copy) < key % 3);
        let expected = (0..2).flat_map(|copy| copies(copy).map(move |key| ((copy, rows - key), key)));
        assert!(map.iter().map(Result::unwrap).eq(expected));
        assert_eq!(calls.into_inner(), rows);
        assert_eq!([1, 2].map(|key| map.ttl(&(0, rows - key)).unwrap().is_some()), [false, true]);
    }
}

#[test]
fn equal_new_keys_fail_even_if_they_are_far_apart() {
    let db = filled(5000);
    let builder = db.migrate(STOCK).convert(STOCK_V1, STOCK, |key, _, output| Ok(output.put(&(key % 4999), &0)?));
    let error = assert_fails(builder.open(), "new key 0");
    assert_eq!((error.kind(), error.key(), versions(&db)), (&ErrorKind::Duplicate, Some(4999u32), [Some(1); 2]));
}

#[test]
fn a_step_reads_the_old_state_of_any_map() {
    let db = filled(10);
    let prices = || db.migrate(PRICES).from(1, |euros: u32| u64::from(euros) * 100);
    let stock = db.migrate(STOCK).convert(STOCK_V1, STOCK, |key, _, output| {
        output.old(PRICES.version(3))?;
        Ok(output.put(&key, &0)?)
    });
    assert_fails(db.upgrade((prices(), stock)), "is at version 1");

    let stock = db.migrate(STOCK).convert(STOCK_V1, STOCK, |key, _, output| {
        assert_eq!(versions(&db), [Some(1); 2]);
        assert!(output.old(MapDef::<u8, u8>::new("missing"))?.is_empty()?);
        let sum = output.old(PRICES_V1)?.get(&key)?.unwrap() + output.old(STOCK_V1)?.last()?.unwrap().1;
        Ok(output.put(&key, &u8::try_from(sum)?)?)
    });
    assert_eq!(db.upgrade((prices(), stock)).unwrap().1.get(&4).unwrap(), Some(13));
}

pub(super) fn unchanged(key: u32, value: u32, output: &mut StepOutput<'_, u32, u32>) -> Result<(), CodecError> {
    Ok(output.put(&key, &value)?)
}

#[test]
fn steps_merge_maps_into_a_new_or_an_existing_one() {
    for name in ["both", "stock"] {
        let db = filled(10);
        let both = MapDef::<(u32, bool), u32>::new(name).version(2);
        for _ in 0..2 {
            let stock = |key, value, output: &mut StepOutput<'_, _, u32>| Ok(output.put(&(key, true), &value)?);
            let builder = db
                .migrate(both)
                .move_from(PRICES_V1, both, |key, value, output| Ok(output.put(&(key, false), &value)?));
            let builder = if name == "stock" {
                builder.convert(STOCK_V1, both, stock)
            } else {
                builder.move_from(STOCK_V1, both, stock)
            };
            assert_eq!(builder.open().unwrap().len().unwrap(), 20);
        }
        assert_eq!(versions(&db)[0], None);
        assert_fails(db.map(PRICES_V1), "has moved");
    }
}

#[test]
fn equal_keys_in_a_merge_name_their_source() {
    let db = filled(10);
    let builder = db.migrate(PART).move_from(STOCK_V1, PART, unchanged).move_from(PRICES_V1, PART, unchanged);
    assert_eq!(assert_fails(builder.open(), "at key 0 of map \"stock\"").key(), Some(0u32));
}

#[test]
fn a_split_runs_exactly_when_its_source_leaves_that_version() {
    let [second, third] = [2, 3].map(|version| STOCK_V1.version(version));
    let db = filled(3);
    db.map(PART).unwrap();
    let same_version = (db.migrate(STOCK_V1), db.migrate(PART).move_from(STOCK_V1, PART, unchanged));
    assert_fails(db.upgrade(same_version), "starts at the declared version");

    // The step of a skipped release runs once for both maps.
    let calls = AtomicU32::new(10);
    let stock = || db.migrate(third).from(1, |_: u32| calls.fetch_add(1, Ordering::Relaxed)).from(2, |n: u32| n + 1);
    let split = || db.upgrade((stock(), db.migrate(PART).convert(second, PART, unchanged)));
    let (rest, part) = split().unwrap();
    assert_eq!((rest.get(&2).unwrap(), part.get(&2).unwrap()), (Some(13), Some(12)));
    part.delete(&2).unwrap();
    drop((rest, part));

    // After a rollback, the rows of the first split are in the way.
    db.migrate(second).from(3, |n: u32| n - 1).open().unwrap();
    assert_fails(split(), "not empty");
    stock().open().unwrap();

    let renamed = db.migrate(RENAMED).convert(second, PART, unchanged).move_from(PART, RENAMED, unchanged);
    assert_eq!(db.upgrade((stock(), renamed)).unwrap().1.iter().count(), 2);
}

#[test]
fn an_empty_map_under_the_old_name_does_not_block_a_rename() {
    let db = DB::builder_in_memory().open().unwrap();
    let rename = || db.migrate(RENAMED).move_from(STOCK_V1, RENAMED, unchanged).open().unwrap();
    rename().put(&1, &1).unwrap();
    assert_fails(db.map(STOCK_V1), "has moved");

    db.drop_keyspace("stock").unwrap();
    db.map(STOCK_V1).unwrap();
    assert_eq!(rename().get(&1).unwrap(), Some(1));
    assert_fails(db.map(STOCK_V1), "has moved");
}

/// Runs `last` on databases at the first release, and at the second, which has renamed `stock` to `part`.
fn with_and_without_the_rename(last: impl Fn(&DB)) {
    let db = filled(3);
    db.migrate(PART).move_from(STOCK_V1, PART, unchanged).open().unwrap();
    for db in [filled(3), db] {
        last(&db);
        last(&db);
    }
}

#[test]
fn the_name_of_a_skipped_release_is_marked_as_moved() {
    with_and_without_the_rename(|db| {
        let renamed = db.migrate(RENAMED).move_from(STOCK_V1, PART, unchanged).move_from(PART, RENAMED, unchanged);
        assert_eq!(renamed.open().unwrap().iter().count(), 3);
        assert_fails(db.migrate(PART).move_from(STOCK_V1, PART, unchanged).open(), "has moved");
    });
}

#[test]
fn a_new_map_takes_the_name_of_one_that_has_moved() {
    with_and_without_the_rename(|db| {
        let new = db.migrate(STOCK);
        let (new, part) = db.upgrade((new, db.migrate(PART).move_from(STOCK_V1, PART, unchanged))).unwrap();
        assert_eq!((new.iter().count(), part.iter().count()), (0, 3));
    });

    // A release that does not know of the move must not start over.
    let db = filled(3);
    db.migrate(PART).move_from(STOCK_V1, PART, unchanged).open().unwrap();
    assert_fails(db.upgrade((db.migrate(STOCK).from(1, |n: u32| n as u8), db.migrate(PART))), "has moved");
}

#[test]
fn an_older_split_does_not_start_over_after_its_source_has_moved() {
    let (db, second) = (filled(3), STOCK_V1.version(2));
    let part = || db.migrate(PART).convert(STOCK_V1, PART, unchanged);
    let renamed = db.migrate(RENAMED).convert(STOCK_V1, second, unchanged).move_from(second, RENAMED, unchanged);
    db.upgrade((part(), renamed)).unwrap();
    let renamed = db.migrate(RENAMED).convert(STOCK_V1, second, unchanged).move_from(second, RENAMED, unchanged);
    assert_eq!(db.upgrade((part(), renamed)).unwrap().0.len().unwrap(), 3);
    assert_fails(db.upgrade((part(), db.migrate(second).convert(STOCK_V1, second, unchanged))), "has moved");
}

#[test]
fn a_split_map_is_merged_again() {
    let [second, third] = [2, 3].map(|version| STOCK_V1.version(version));
    let shifted = |key, value, output: &mut StepOutput<'_, u32, u32>| unchanged(key + 10, value, output);
    for has_split in [false, true] {
        let db = filled(3);
        let stock = |declared| db.migrate(declared).convert(STOCK_V1, second, unchanged);
        if has_split {
            db.upgrade((stock(second), db.migrate(PART).convert(STOCK_V1, PART, shifted))).unwrap();
        }
        let merged = stock(third).convert(STOCK_V1, PART, shifted).move_from(PART, third, unchanged);
        let keys = merged.convert(second, third, unchanged).open().unwrap().iter().keys().map(Result::unwrap);
        assert_eq!(Vec::from_iter(keys), [0, 1, 2, 10, 11, 12]);

        assert_fails(stock(third).convert(STOCK_V1, third, unchanged).open(), "declared twice");
    }
}

#[test]
fn a_failed_index_change_keeps_the_old_index() {
    const BY_LAST_DIGIT: Index<u32, u32> = Index::unique("value", |value| Some(value % 10)).version(2);
    let db = filled(20);
    db.migrate(STOCK_V1).with(BY_VALUE).open().unwrap();
    assert_fails(db.migrate(STOCK_V1).with(BY_LAST_DIGIT).open(), "duplicate key");

    let index_id = || db.find_keyspace("stock").unwrap().find_index("value").unwrap().id();
    let old_id = index_id();
    let stock = db.migrate(STOCK_V1).with(BY_VALUE).open().unwrap();
    assert_eq!((stock.by(BY_VALUE).get(&13).unwrap(), index_id()), (Some((13, 13)), old_id));
    drop(stock);
    assert_fails(db.map(STOCK_V1), "has the index");
}

#[test]
fn untyped_handles_follow_the_map_but_cannot_bypass_its_indexes() {
    let db = filled(2);
    let raw = db.keyspace("stock", KeyspaceOptions::default()).unwrap();
    let mut batch = WriteBatch::new();
    batch.put_in(&raw, [0; 4], [0; 4]);
    let mut ingest = db.ingest_batch();
    ingest.put_in(&raw, [0; 4], [0; 4]).unwrap();

    db.migrate(STOCK_V1).with(BY_VALUE).open().unwrap();
    assert!(db.write(batch).is_err() && ingest.commit().is_err() && raw.put([0; 4], [0; 4]).is_err());

    db.migrate(STOCK).from(1, |count: u32| count as u8 + 7).without("value").open().unwrap();
    assert_eq!(raw.get([0, 0, 0, 1]).unwrap().unwrap(), [8]);
    raw.put([0; 4], [9]).unwrap();
    assert_eq!(db.map(STOCK).unwrap().get(&0).unwrap(), Some(9));
}

#[test]
fn mistakes_in_an_upgrade_are_named() {
    let (db, other) = (filled(1), filled(1));
    assert_fails(db.upgrade((db.migrate(STOCK_V1), db.migrate(STOCK_V1))), "declared twice");
    let renamed = MapDef::<u32, u32>::new("renamed").version(3);
    let builder = db.migrate(renamed).from(1, |n: u32| n).convert(STOCK_V1.version(2), renamed, unchanged);
    assert_fails(builder.open(), "write `from` as `convert`");
    let builder = db.migrate(renamed).convert(STOCK_V1, PRICES_V1, unchanged).convert(PRICES_V1, STOCK_V1, unchanged);
    assert_fails(builder.open(), "leads back");
    assert_fails(db.upgrade(other.migrate(STOCK_V1)), "another database");
    assert_fails(db.migrate(STOCK).move_from(STOCK_V1, STOCK, |_, _, _| Ok(())).open(), "to the same map");
}

#[test]
fn indexed_ranges_are_deleted_with_their_entries() {
    const PAIRS: MapDef<(u8, u8), u32> = MapDef::new("pairs");
    const BY_SUM: Index<((u8, u8), u32), u32> = Index::new("sum", |((a, b), value)| Some((a + b) as u32 + value));
    let db = filled(0);
    let pairs = db.migrate(PAIRS).with(BY_VALUE).with_keyed(BY_SUM).open().unwrap();
    for value in 0..9 {
        pairs.put(&(value / 3, value % 3), &u32::from(value)).unwrap();
    }

    pairs.delete_prefix(&(1,)).unwrap();
    pairs.delete_range((2, 1)..).unwrap();
    pairs.put(&(7, 7), &4).unwrap();
    let sums = pairs.by_keyed(BY_SUM).iter().keys().map(|entry| entry.unwrap().0);
    assert!(sums.eq([0, 2, 4, 8, 18]) && pairs.check_indexes().unwrap().is_ok());

    pairs.clear().unwrap();
    pairs.put(&(8, 8), &0).unwrap();
    assert!(pairs.by(BY_VALUE).iter().count() == 1 && pairs.check_indexes().unwrap().is_ok());
}

#[test]
fn an_upgrade_that_never_takes_effect_fails() {
    let env = TestEnv::default();
    let db = DB::open_in(env.env(), Path::new("db"), Options::default()).unwrap();
    let _pause = db.pause_compactions().unwrap();
    db.map(PART).unwrap().put(&1, &1).unwrap();
    db.flush().unwrap();

    // Reads of the catalog now return its oldest record.
    plant("l0_newest_order_wrong");
    assert_fails(db.migrate(PART).with(BY_VALUE).open(), "still differ from their declarations");
}
