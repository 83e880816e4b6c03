//! Tests TTLs and compaction filters on a real file system. Backward clock jumps are tested in the simulator.

use super::{key, manual_clock_env, tiny};
use crate::base::coding::put_u64;
use crate::log::test_env::TestEnv;
use crate::lsm::config::merge::{AddI64, Append, MergeOperator};
use crate::lsm::{CompactionFilter, DB, KeyspaceOptions, Options, TransactionOptions, Verdict, WriteBatch};
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;

const SHORT_TTL: Duration = Duration::from_millis(40);
const LONG_TTL: Duration = Duration::from_secs(3600);

/// Returns an environment with a frozen clock, so that nothing expires until the test calls [`advance_past_ttl`].
fn frozen_clock() -> TestEnv {
    let env = manual_clock_env();
    env.set_wall(1_800_000_000_000_000);
    env
}

fn advance_past_ttl(env: &TestEnv) {
    env.suspend(2 * SHORT_TTL.as_micros() as u64);
}

fn entries(db: &DB) -> u64 {
    db.statistics().levels.iter().map(|level| level.entries).sum()
}

#[test]
fn value_is_readable_until_it_expires() {
    let dir = TempDir::new().unwrap();
    let env = frozen_clock();
    let db = DB::open_in(env.env(), dir.path(), tiny()).unwrap();
    let other = db.keyspace("other", KeyspaceOptions::default()).unwrap();
    db.put("a", "old").unwrap();
    db.flush().unwrap();
    let mut batch = WriteBatch::new();
    batch.put_with_ttl("a", "new", SHORT_TTL);
    batch.put_with_ttl("b", "stays", LONG_TTL);
    batch.put_with_ttl_in(&other, "a", "other", SHORT_TTL);
    db.write(batch).unwrap();
    let snapshot = db.snapshot();
    let early_iter = db.iter();
    let values = |iter: crate::lsm::DbIterator| iter.map(|entry| entry.unwrap().value.to_vec()).collect::<Vec<_>>();
    let both = [b"new".to_vec(), b"stays".to_vec()];
    assert_eq!(values(db.iter()), both);
    advance_past_ttl(&env);

    for round in 0..3 {
        assert_eq!((db.get("a").unwrap(), other.get("a").unwrap()), (None, None), "round {round}");
        assert_eq!(values(db.iter()), both[1..]);
        assert_eq!(db.iter().rev().count(), 1);
        assert_eq!(snapshot.get("a").unwrap().unwrap(), b"new");
        assert_eq!(snapshot.of(&other).unwrap().get("a").unwrap().unwrap(), b"other");
        assert_eq!(values(snapshot.iter()), both);
        match round {
            0 => db.flush().unwrap(),
            _ => db.force_compaction().unwrap(),
        }
    }

    assert_eq!(values(early_iter), both, "an iterator checks expiry as of its creation");
    drop(snapshot);
    db.force_compaction().unwrap();
    assert_eq!(entries(&db), 1);
    db.close().unwrap();
    let db = DB::open_in(env.env(), dir.path(), tiny()).unwrap();
    assert_eq!((db.get("a").unwrap(), db.get("b").unwrap().unwrap().to_vec()), (None, both[1].clone()));
    assert!(db.validate_integrity().unwrap().is_sound());
}

#[test]
fn wal_replay_and_read_only_views_honor_ttls() {
    let dir = TempDir::new().unwrap();
    let env = frozen_clock();
    let db = DB::open_in(env.env(), dir.path(), tiny()).unwrap();
    db.put_with_ttl("a", "1", SHORT_TTL).unwrap();
    db.persist(crate::lsm::Durability::Os).unwrap();
    let view = DB::open_read_only_in(env.env(), dir.path(), tiny()).unwrap();
    advance_past_ttl(&env);
    assert_eq!(view.get("a").unwrap().unwrap(), b"1", "a view checks expiry as of its last refresh");
    view.refresh().unwrap();
    assert_eq!((view.get("a").unwrap(), view.iter().count()), (None, 0));
    drop(db);
    let db = DB::open_in(env.env(), dir.path(), tiny()).unwrap();
    assert_eq!(db.get("a").unwrap(), None);
}

/// Rate limiters rely on this: they put a counter with a TTL and then increment it with merges.
#[test]
fn merge_operands_expire_with_their_base_value() {
    let dir = TempDir::new().unwrap();
    let options = Options { merge_operator: Some(Arc::new(Append::new(","))), ..tiny() };
    let env = manual_clock_env();
    let open = || DB::open_in(env.env(), dir.path(), options.clone()).unwrap();
    let db = open();
    let read = |db: &DB, key: &str| db.get(key).unwrap().map(|value| String::from_utf8(value.to_vec()).unwrap());
    db.put_with_ttl("a", "0", SHORT_TTL).unwrap();
    db.put_with_ttl("stays", "0", LONG_TTL).unwrap();
    db.merge("a", "1").unwrap();
    db.merge("stays", "1").unwrap();
    let snapshot = db.snapshot();
    db.force_compaction().unwrap();
    db.merge("a", "2").unwrap();
    env.suspend(SHORT_TTL.as_micros() as u64);

    for round in 0..3 {
        assert_eq!((read(&db, "a"), db.iter().count(), db.iter().rev().count()), (None, 1, 1), "round {round}");
        assert_eq!(
            (read(&db, "stays").unwrap().as_str(), &snapshot.get("a").unwrap().unwrap()[..]),
            ("0,1", &b"0,1"[..])
        );
        match round {
            0 => db.flush().unwrap(),
            _ => db.force_compaction().unwrap(),
        }
    }

    drop(snapshot);
    // Later merges start from an absent value, even after a restart.
    db.merge("a", "3").unwrap();
    db.merge("a", "4").unwrap();
    assert_eq!(read(&db, "a").unwrap(), "3,4");
    drop(db);
    let db = open();
    assert_eq!(read(&db, "a").unwrap(), "3,4");
    db.force_compaction().unwrap();
    assert_eq!((read(&db, "a").unwrap().as_str(), read(&db, "stays").unwrap().as_str()), ("3,4", "0,1"));
    assert_eq!(db.statistics().levels.iter().map(|level| level.entries).sum::<u64>(), 2);
}

/// Simulates a device that boots in 1970 and sets its clock later, with one reading that is ten years ahead.
#[test]
fn a_wrong_wall_clock_neither_drops_nor_keeps_values() {
    const YEAR: u64 = 365 * 86_400_000_000;
    let dir = TempDir::new().unwrap();
    let env = manual_clock_env();
    let open = || DB::open_in(env.env(), dir.path(), tiny()).unwrap();
    let has = |db: &DB| ["soon", "later"].map(|key| db.contains_key(key).unwrap());
    let db = open();
    db.put_with_ttl("soon", "", SHORT_TTL).unwrap();
    db.put_with_ttl("later", "", LONG_TTL).unwrap();
    for wall in [56 * YEAR, 66 * YEAR, 56 * YEAR] {
        env.set_wall(wall);
        db.force_compaction().unwrap();
        assert_eq!(has(&db), [true, true], "the wall clock shows {wall}");
    }

    env.suspend(SHORT_TTL.as_micros() as u64);
    assert_eq!(has(&db), [false, true]);
    drop(db);
    // Reopen after half an hour of downtime, and then again with a wrong clock.
    env.suspend(LONG_TTL.as_micros() as u64 / 2);
    assert_eq!(open().ttl("later").unwrap(), Some(LONG_TTL / 2 - SHORT_TTL));
    env.set_wall(7);
    assert_eq!(open().ttl("later").unwrap(), Some(LONG_TTL / 2 - SHORT_TTL));
    let db = open();
    env.suspend(LONG_TTL.as_micros() as u64 / 2);
    assert_eq!(has(&db), [false, false]);
}

/// A jump of years is ambiguous: sessions have really expired if an old backup was restored, but not if the clock is
/// wrong.
#[test]
fn large_clock_jump_hides_values_but_defers_removal() {
    const YEAR: u64 = 365 * 86_400_000_000;
    let dir = TempDir::new().unwrap();
    let env = manual_clock_env();
    let open_in_year = |year: u64| {
        env.set_wall(year * YEAR);
        DB::open_in(env.env(), dir.path(), tiny()).unwrap()
    };
    open_in_year(56).put_with_ttl("session", "ada", LONG_TTL).unwrap();
    for _ in 0..2 {
        let db = open_in_year(58);
        let view = DB::open_read_only_in(env.env(), dir.path(), tiny()).unwrap();
        assert_eq!((db.get("session").unwrap(), view.get("session").unwrap(), db.iter().count()), (None, None, 0));
        db.force_compaction().unwrap();
    }

    assert_eq!(open_in_year(56).ttl("session").unwrap(), Some(LONG_TTL));
    let db = open_in_year(58);
    db.put_with_ttl("next", "grace", LONG_TTL).unwrap();
    db.force_compaction().unwrap();
    assert_eq!(db.statistics().levels.iter().map(|level| level.entries).sum::<u64>(), 1);
    drop(db);
    assert_eq!(open_in_year(56).ttl("next").unwrap(), Some(LONG_TTL));
}

/// Covers one counter with a long TTL and one without a TTL.
#[test]
fn flush_combines_operands_despite_ttls() {
    let dir = TempDir::new().unwrap();
    let options = Options { merge_operator: Some(Arc::new(AddI64)), ..Options::default() };
    let db = DB::open(dir.path(), options).unwrap();
    let number = |value: u64| {
        let mut bytes = Vec::new();
        put_u64(&mut bytes, value);
        bytes
    };
    db.put_with_ttl("expires", number(0), LONG_TTL).unwrap();
    db.put("stays", number(0)).unwrap();
    db.flush().unwrap();

    for flushes in 1..4 {
        for _ in 0..100 {
            db.merge("expires", number(1)).unwrap();
            db.merge("stays", number(1)).unwrap();
        }
        db.flush().unwrap();
        assert_eq!(entries(&db), 2 + 2 * flushes);
        assert_eq!(db.get("stays").unwrap().unwrap(), number(100 * flushes));
        assert_eq!(db.get("expires").unwrap().unwrap(), number(100 * flushes));
    }
}

#[test]
fn a_merge_keeps_the_remaining_time() {
    /// An operator without partial merge, which forces a transaction to read the value on its second merge.
    struct Concat;
    impl MergeOperator for Concat {
        fn name(&self) -> &str {
            "joined"
        }
        fn full(&self, _: &[u8], base: Option<&[u8]>, operands: &[&[u8]]) -> Option<Vec<u8>> {
            Some([base.unwrap_or_default(), &operands.concat()].concat())
        }
    }

    let dir = TempDir::new().unwrap();
    let options = Options { merge_operator: Some(Arc::new(Concat)), ..tiny() };
    let env = manual_clock_env();
    let db = DB::open_in(env.env(), dir.path(), options).unwrap();
    db.put_with_ttl("a", "0", SHORT_TTL).unwrap();
    env.suspend(SHORT_TTL.as_micros() as u64 / 2);
    db.merge("a", "1").unwrap();
    assert_eq!(db.ttl("a").unwrap(), Some(SHORT_TTL / 2));
    db.flush().unwrap();
    assert_eq!(db.ttl("a").unwrap(), Some(SHORT_TTL / 2));
    let mut transaction = db.transaction(TransactionOptions::default());
    transaction.merge("a", "2").unwrap();
    transaction.merge("a", "3").unwrap();
    assert_eq!(transaction.get("a").unwrap().unwrap(), b"0123");
    transaction.commit().unwrap();
    assert_eq!((&db.get("a").unwrap().unwrap()[..], db.ttl("a").unwrap()), (&b"0123"[..], Some(SHORT_TTL / 2)));
    env.suspend(SHORT_TTL.as_micros() as u64 / 2);
    assert_eq!((db.get("a").unwrap(), db.ttl("a").unwrap()), (None, None));
    db.merge("a", "4").unwrap();
    assert_eq!((&db.get("a").unwrap().unwrap()[..], db.ttl("a").unwrap()), (&b"4"[..], None));
}

#[test]
fn a_transaction_sees_its_own_expiring_values_until_it_commits() {
    let dir = TempDir::new().unwrap();
    let env = frozen_clock();
    let options = Options { merge_operator: Some(Arc::new(Append::new(","))), ..tiny() };
    let db = DB::open_in(env.env(), dir.path(), options).unwrap();
    let mut transaction = db.transaction(TransactionOptions::default());
    transaction.put_with_ttl("a", "1", SHORT_TTL).unwrap();
    advance_past_ttl(&env);
    assert_eq!(transaction.get("a").unwrap().unwrap(), b"1");
    assert_eq!(transaction.iter().next().unwrap().unwrap().value, b"1");
    transaction.merge("a", "2").unwrap();
    transaction.commit().unwrap();
    assert_eq!(db.get("a").unwrap().unwrap(), b"1,2", "the TTL starts at the commit");
    advance_past_ttl(&env);
    assert_eq!(db.get("a").unwrap(), None);
}

/// A filter that removes odd keys, and appends `!` once to the other values.
struct RemoveOddKeys;

impl CompactionFilter for RemoveOddKeys {
    fn name(&self) -> &str {
        "odd"
    }
    fn filter(&self, _level: usize, key: &[u8], value: &[u8]) -> Verdict {
        match key.last() {
            Some(last) if last % 2 == 1 => Verdict::Remove,
            _ if value.ends_with(b"!") => Verdict::Keep,
            _ => Verdict::Change([value, b"!"].concat()),
        }
    }
}

#[test]
fn filter_skips_entries_visible_to_snapshots() {
    let dir = TempDir::new().unwrap();
    let options = KeyspaceOptions { compaction_filter: Some(Arc::new(RemoveOddKeys)), ..KeyspaceOptions::default() };
    let db = DB::open(dir.path(), tiny()).unwrap();
    let filtered = db.keyspace("filtered", options).unwrap();
    let mut batch = WriteBatch::new();
    for number in 0..100 {
        batch.put(key(number), "default");
        batch.put_in(&filtered, key(number), "value");
    }

    db.write(batch).unwrap();
    let snapshot = db.snapshot();
    filtered.put(key(100), "later").unwrap();
    filtered.put(key(101), "later").unwrap();
    db.force_compaction().unwrap();
    assert_eq!((filtered.iter().count(), snapshot.of(&filtered).unwrap().iter().count()), (101, 100));
    assert_eq!(filtered.get(key(7)).unwrap().unwrap(), b"value");
    assert_eq!(filtered.get(key(100)).unwrap().unwrap(), b"later!");
    drop(snapshot);
    for _ in 0..2 {
        db.force_compaction().unwrap();
        let remaining: Vec<_> = filtered.iter().map(|entry| entry.unwrap()).collect();
        assert_eq!((remaining.len(), &remaining[3].value[..]), (51, &b"value!"[..]));
        assert_eq!((remaining[3].key.clone(), remaining[50].value.to_vec()), (key(6), b"later!".to_vec()));
    }
    assert_eq!(db.iter().count(), 100, "the default keyspace has no filter");
    assert!(db.validate_integrity().unwrap().is_sound());
}
