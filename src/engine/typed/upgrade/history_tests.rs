//! Upgrades whose result must not depend on skipped releases, the order of the maps, or the passing of time.

use super::tests::{PART, PRICES, PRICES_V1, RENAMED, STOCK_V1, filled, unchanged};
use crate::log::test_env::TestEnv;
use crate::typed::migrate_tests::assert_fails;
use crate::{DB, ErrorKind, Index, MapDef, Options, Result};
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

const HOUR: Duration = Duration::from_secs(3600);

fn numbers(name: &str, version: u32) -> MapDef<'_, u32, u32> {
    MapDef::new(name).version(version)
}

fn rows(db: &DB, map: MapDef<'_, u32, u32>) -> Vec<(u32, u32)> {
    db.map(map).unwrap().iter().collect::<Result<_>>().unwrap()
}

fn has_scratch_keyspaces(db: &DB) -> bool {
    db.scratch_keyspaces().next().is_some()
}

/// Release 2 numbers the stock in reverse, 3 copies the result for each price, and 4 merges the stock by parity.
fn start_release(db: &DB, release: u32, is_reversed: bool, serial: &AtomicU32) {
    let stock_at = |release: u32| numbers("stock", [1, 2, 2, 3][release as usize - 1]);
    let mut stock = db.migrate(stock_at(release));
    let mut prices = db.migrate(numbers("prices", if release < 3 { 1 } else { 2 }));
    if release >= 2 {
        let next = move || serial.fetch_add(1, Relaxed);
        stock = stock.convert(stock_at(1), stock_at(2), move |key, _, rows| unchanged(9 - key, next(), rows));
    }
    if release >= 3 {
        prices = prices.convert(PRICES_V1, numbers("prices", 2), move |key, _, rows| {
            unchanged(key, rows.old(stock_at(2))?.get(&key)?.ok_or("no stock")?, rows)
        });
    }
    if release >= 4 {
        stock = stock
            .convert(stock_at(2), stock_at(4), |key, value, rows| unchanged(key % 2, value, rows))
            .merge_duplicates(stock_at(4), |digits, digit| digits * 10 + digit);
    }

    let mut maps = vec![stock, prices];
    maps.rotate_left(is_reversed.into());
    db.upgrade(maps).unwrap();
}

#[test]
fn skipping_releases_changes_nothing() {
    for releases in [&[2, 3, 4][..], &[2, 4], &[3, 4], &[4, 4]] {
        for is_reversed in [false, true] {
            let (db, serial) = (filled(10), AtomicU32::new(0));
            for release in releases {
                start_release(&db, *release, is_reversed, &serial);
            }
            assert_eq!(rows(&db, numbers("stock", 3)), [(0, 97_531), (1, 86_420)]);
            assert_eq!(rows(&db, numbers("prices", 2)), Vec::from_iter((0..10).map(|key| (key, 9 - key))));
            assert!(serial.into_inner() == 10 && !has_scratch_keyspaces(&db));
        }
    }
}

#[test]
fn a_step_reads_the_very_rows_that_another_map_gets() {
    // `part` is built first, so its step has already run when `renamed` asks for the result.
    let (db, serial) = (filled(10), AtomicU32::new(0));
    let part =
        db.migrate(PART).convert(STOCK_V1, PART, |key, _, rows| unchanged(key, serial.fetch_add(1, Relaxed), rows));
    let renamed = db.migrate(RENAMED).convert(PRICES_V1, RENAMED, |key, _, rows| {
        unchanged(key, rows.old(PART).unwrap().get(&key).unwrap().unwrap(), rows)
    });
    db.upgrade((part, renamed)).unwrap();
    assert_eq!((rows(&db, PART), rows(&db, PART).len()), (rows(&db, RENAMED), 10));
}

#[test]
fn a_step_cannot_read_its_own_result_or_with_other_types() {
    let db = filled(3);
    let own = db.migrate(PART).convert(STOCK_V1, PART, |_, _, rows| Ok(rows.old(PART).map(drop)?));
    assert_fails(own.open(), "this very step");

    let prices = db.migrate(PRICES).from(1, |euros: u32| u64::from(euros));
    let part = db.migrate(PART).convert(STOCK_V1, PART, |_, _, rows| Ok(rows.old(numbers("prices", 2)).map(drop)?));
    assert_fails(db.upgrade((prices, part)), "`plain u64` values");
    assert!(!has_scratch_keyspaces(&db) && db.map_version("part").unwrap().is_none());
}

#[test]
fn all_steps_see_one_moment() {
    let env = TestEnv::default();
    env.set_wall(1 << 50);
    let db = DB::open_in(env.env(), Path::new("db"), Options::default()).unwrap();
    for map in [PRICES_V1, STOCK_V1, PART] {
        db.map(map).unwrap().put(&1, &1).unwrap();
        db.map(map).unwrap().put_with_ttl(&2, &2, HOUR).unwrap();
    }

    let (part, seen) = (db.map(PART).unwrap(), AtomicU32::new(0));
    let prices = db.migrate(PRICES).from(1, |euros: u32| u64::from(euros));
    let stock = db.migrate(numbers("stock", 2)).convert(STOCK_V1, numbers("stock", 2), |key, value, rows| {
        env.advance(2 * HOUR.as_nanos() as u64);
        part.put(&3, &3)?;
        seen.fetch_add((rows.old(PRICES)?.len()? * 10 + rows.old(PART)?.len()?) as u32, Relaxed);
        db.force_compaction()?;
        unchanged(key, value, rows)
    });
    let (prices, stock) = db.upgrade((prices, stock)).unwrap();
    assert_eq!((seen.into_inner(), prices.len().unwrap(), stock.len().unwrap()), (44, 1, 1));
}

#[test]
fn a_fill_runs_once_and_leaves_its_source_alone() {
    for declares_source in [false, true] {
        let db = filled(3);
        let part = || db.migrate(PART).convert(STOCK_V1, PART, unchanged);
        let fill = || match declares_source {
            true => db.upgrade((db.migrate(STOCK_V1), part())).unwrap().1,
            false => part().open().unwrap(),
        };
        let stock = db.map(STOCK_V1).unwrap();
        assert_eq!((fill().len().unwrap(), stock.len().unwrap()), (3, 3));
        fill().clear().unwrap();
        assert_eq!(fill().len().unwrap(), 0);
        drop(stock);

        db.upgrade((db.migrate(numbers("stock", 2)).from(1, |count: u32| count), part())).unwrap();
        assert_eq!((rows(&db, PART).len(), rows(&db, numbers("stock", 2)).len()), (0, 3));

        // Without a step from the stored version, the map would silently start empty.
        assert!(db.drop_map(PART).unwrap());
        assert_eq!(*part().open().unwrap_err().kind(), ErrorKind::VersionMismatch { stored: 2, declared: 1 });
    }
}

#[test]
fn a_merged_row_lives_as_long_as_any_of_its_parts() {
    let db = filled(5000);
    for (map, key, ttl) in [(PRICES_V1, 0, HOUR), (PRICES_V1, 1, HOUR), (STOCK_V1, 1, 3 * HOUR)] {
        db.map(map).unwrap().put_with_ttl(&key, &(7000 + key), ttl).unwrap();
    }
    let sums = db.migrate(PART).move_from(STOCK_V1, PART, unchanged).move_from(PRICES_V1, PART, unchanged);
    let by_sum = Index::unique("sum", |sum: &u32| Some(*sum));
    let sums = sums.merge_duplicates(PART, |price, count| price * 10_000 + count).with(by_sum).open().unwrap();

    assert_eq!(sums.multi_get([0, 1, 4999]).unwrap(), [Some(70_000_000), Some(70_017_001), Some(49_994_999)]);
    assert!(sums.ttl(&0).unwrap().is_none() && sums.ttl(&1).unwrap().unwrap() > 2 * HOUR);
    assert!(sums.check_indexes().unwrap().is_ok() && sums.len().unwrap() == 5000);
    assert_fails(db.migrate(RENAMED).merge_duplicates(RENAMED, |first, _| first).open(), "no step leads there");
}

#[test]
fn no_step_drops_an_index_silently() {
    const BY_VALUE: Index<u32, u32> = Index::unique("value", |value| Some(*value));
    let db = filled(3);
    db.migrate(STOCK_V1).with(BY_VALUE).open().unwrap();
    assert_fails(db.migrate(PART).convert(STOCK_V1, PART, unchanged).open(), "in the same `upgrade` if it stays");
    db.upgrade((db.migrate(STOCK_V1).with(BY_VALUE), db.migrate(PART).convert(STOCK_V1, PART, unchanged))).unwrap();

    let renamed = || db.migrate(RENAMED).move_from(STOCK_V1, RENAMED, unchanged);
    assert_fails(renamed().open(), "would not maintain in map \"renamed\"");
    assert_fails(db.upgrade((renamed(), db.migrate(numbers("stock", 2)).with(BY_VALUE))), "in map \"renamed\"");
    assert_fails(renamed().with(BY_VALUE).open().unwrap().put(&9, &1), "duplicate key");
}

#[test]
fn two_maps_swap_their_names() {
    let db = filled(3);
    db.map(PRICES_V1).unwrap().delete(&0).unwrap();
    let [prices, stock] = ["prices", "stock"].map(|name| numbers(name, 2));
    for _ in 0..2 {
        let to_prices = db.migrate(prices).move_from(STOCK_V1, prices, unchanged);
        db.upgrade((to_prices, db.migrate(stock).move_from(PRICES_V1, stock, unchanged))).unwrap();
        assert_eq!((rows(&db, prices).len(), rows(&db, stock).len()), (3, 2));
    }
}

#[test]
fn a_name_that_a_skipped_release_has_reused_starts_empty() {
    let [reused, copy, counts] = [numbers("stock", 2), numbers("copy", 1), numbers("prices", 2)];
    for has_renamed in [false, true] {
        let db = filled(3);
        let renamed = || db.migrate(RENAMED).move_from(STOCK_V1, RENAMED, unchanged);
        if has_renamed {
            renamed().open().unwrap();
        }
        let prices = db
            .migrate(counts)
            .convert(PRICES_V1, counts, |key, _, rows| unchanged(key, rows.old(reused)?.len()? as u32, rows));
        db.upgrade((renamed(), prices, db.migrate(reused), db.migrate(copy).convert(reused, copy, unchanged))).unwrap();
        assert_eq!(rows(&db, counts), [(0, 0), (1, 0), (2, 0)]);
        assert_eq!([RENAMED, reused, copy].map(|map| rows(&db, map).len()), [3, 0, 0]);
    }
}

#[test]
fn a_name_that_skipped_releases_have_filled_and_moved_is_filled_only_once() {
    let [reused, last] = [numbers("stock", 2), numbers("last", 1)];
    let db = filled(3);
    let renamed = || db.migrate(RENAMED).move_from(STOCK_V1, RENAMED, unchanged);
    renamed().open().unwrap();
    for _ in 0..2 {
        let moved = db.migrate(last).convert(PRICES_V1, reused, unchanged).move_from(reused, last, unchanged);
        db.upgrade((renamed(), moved, db.migrate(PRICES_V1))).unwrap();
        assert_eq!(rows(&db, last).len(), 3);
    }
}

#[test]
fn one_source_fills_two_maps_that_have_had_the_same_name() {
    let db = filled(3);
    let [first, second] = [1, 2].map(|version| numbers("part", version));
    let renamed = db.migrate(RENAMED).convert(STOCK_V1, first, unchanged).move_from(first, RENAMED, unchanged);
    db.upgrade((renamed, db.migrate(second).convert(STOCK_V1, second, unchanged))).unwrap();
    assert_eq!([RENAMED, second].map(|map| rows(&db, map).len()), [3, 3]);
}

#[test]
fn an_empty_map_goes_through_merges_and_skipped_releases() {
    let db = filled(0);
    start_release(&db, 4, false, &AtomicU32::new(0));
    assert!(rows(&db, numbers("stock", 3)).is_empty() && !has_scratch_keyspaces(&db));
}

#[test]
fn opening_drops_what_an_interrupted_upgrade_has_saved() {
    let dir = tempfile::tempdir().unwrap();
    let db = DB::builder(&dir).open().unwrap();
    db.internal_keyspace(&crate::lsm::scratch_name(7)).unwrap().put("left", "over").unwrap();
    assert!(has_scratch_keyspaces(&db));
    db.close().unwrap();
    assert!(!has_scratch_keyspaces(&DB::builder(&dir).open().unwrap()));
}
