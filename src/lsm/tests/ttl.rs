//! Tests TTLs and compaction filters on a real file system. Backward clock jumps are tested in the simulator.

use super::{by_hand, key, tiny};
use crate::base::coding::put_u64;
use crate::log::test_env::TestEnv;
use crate::lsm::parts::merge::{AddI64, Append, MergeOperator};
use crate::lsm::{CompactionFilter, DB, Engine, KeyspaceOptions, Options, TransactionOptions, Verdict, WriteBatch};
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;

const SOON: Duration = Duration::from_millis(40);
const LATER: Duration = Duration::from_secs(3600);

/// Returns a clock that stands still, so that nothing expires before a test [waits](wait).
fn clock() -> TestEnv {
    let env = by_hand();
    env.set_wall(1_800_000_000_000_000);
    env
}

fn wait(env: &TestEnv) {
    env.suspend(2 * SOON.as_micros() as u64);
}

fn entries<E: crate::env::Env>(db: &Engine<E>) -> u64 {
    db.statistics().levels.iter().map(|level| level.entries).sum()
}

#[test]
fn a_value_is_there_until_it_expires() {
    let dir = TempDir::new().unwrap();
    let env = clock();
    let db = Engine::open_in(env.clone(), dir.path(), tiny()).unwrap();
    let other = db.keyspace("other", KeyspaceOptions::default()).unwrap();
    db.put("a", "old").unwrap();
    db.flush().unwrap();
    let mut batch = WriteBatch::new();
    batch.put_with_ttl("a", "new", SOON);
    batch.put_with_ttl("b", "stays", LATER);
    batch.put_with_ttl_in(&other, "a", "other", SOON);
    db.write(batch).unwrap();
    let snapshot = db.snapshot();
    let held = db.iter();
    let all = |iter: crate::lsm::DbIterator| iter.map(|entry| entry.unwrap().value.to_vec()).collect::<Vec<_>>();
    let both = [b"new".to_vec(), b"stays".to_vec()];
    assert_eq!(all(db.iter()), both);
    wait(&env);

    for round in 0..3 {
        assert_eq!((db.get("a").unwrap(), other.get("a").unwrap()), (None, None), "round {round}");
        assert_eq!(all(db.iter()), both[1..]);
        assert_eq!(db.iter().rev().count(), 1);
        assert_eq!(snapshot.get("a").unwrap().unwrap(), b"new");
        assert_eq!(snapshot.of(&other).unwrap().get("a").unwrap().unwrap(), b"other");
        assert_eq!(all(snapshot.iter()), both);
        match round {
            0 => db.flush().unwrap(),
            _ => db.force_compaction().unwrap(),
        }
    }

    assert_eq!(all(held), both, "an iterator judges by when it was made");
    drop(snapshot);
    db.force_compaction().unwrap();
    assert_eq!(entries(&db), 1);
    db.close().unwrap();
    let db = Engine::open_in(env, dir.path(), tiny()).unwrap();
    assert_eq!((db.get("a").unwrap(), db.get("b").unwrap().unwrap().to_vec()), (None, both[1].clone()));
    assert!(db.validate_integrity().unwrap().is_sound());
}

#[test]
fn the_log_and_read_only_views_know_what_expires() {
    let dir = TempDir::new().unwrap();
    let env = clock();
    let db = Engine::open_in(env.clone(), dir.path(), tiny()).unwrap();
    db.put_with_ttl("a", "1", SOON).unwrap();
    db.persist(crate::lsm::Durability::Os).unwrap();
    let view = Engine::open_read_only_in(env.clone(), dir.path(), tiny()).unwrap();
    wait(&env);
    assert_eq!(view.get("a").unwrap().unwrap(), b"1", "as of when it looked");
    view.refresh().unwrap();
    assert_eq!((view.get("a").unwrap(), view.iter().count()), (None, 0));
    drop(db);
    let db = Engine::open_in(env, dir.path(), tiny()).unwrap();
    assert_eq!(db.get("a").unwrap(), None);
}

/// A rate limiter does this: it sets a counter with a time to live, and increments it by merges.
#[test]
fn merge_operands_expire_with_their_base_value() {
    let dir = TempDir::new().unwrap();
    let options = Options { merge_operator: Some(Arc::new(Append::new(","))), ..tiny() };
    let env = by_hand();
    let open = || Engine::open_in(env.clone(), dir.path(), options.clone()).unwrap();
    let db = open();
    let read =
        |db: &Engine<TestEnv>, key: &str| db.get(key).unwrap().map(|value| String::from_utf8(value.to_vec()).unwrap());
    db.put_with_ttl("a", "0", SOON).unwrap();
    db.put_with_ttl("stays", "0", LATER).unwrap();
    db.merge("a", "1").unwrap();
    db.merge("stays", "1").unwrap();
    let snapshot = db.snapshot();
    db.force_compaction().unwrap();
    db.merge("a", "2").unwrap();
    env.suspend(SOON.as_micros() as u64);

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
    // The next merges start from an absent value, also after a restart.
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

/// A board begins in 1970 and gets the time later. One reading is ten years ahead.
#[test]
fn a_wrong_wall_clock_neither_drops_nor_keeps_values() {
    const YEAR: u64 = 365 * 86_400_000_000;
    let dir = TempDir::new().unwrap();
    let env = by_hand();
    let open = || Engine::open_in(env.clone(), dir.path(), tiny()).unwrap();
    let has = |db: &Engine<TestEnv>| ["soon", "later"].map(|key| db.contains_key(key).unwrap());
    let db = open();
    db.put_with_ttl("soon", "", SOON).unwrap();
    db.put_with_ttl("later", "", LATER).unwrap();
    for wall in [56 * YEAR, 66 * YEAR, 56 * YEAR] {
        env.set_wall(wall);
        db.force_compaction().unwrap();
        assert_eq!(has(&db), [true, true], "the wall clock shows {wall}");
    }

    env.suspend(SOON.as_micros() as u64);
    assert_eq!(has(&db), [false, true]);
    drop(db);
    // Closed for half an hour, and then with a wrong clock.
    env.suspend(LATER.as_micros() as u64 / 2);
    assert_eq!(open().ttl("later").unwrap(), Some(LATER / 2 - SOON));
    env.set_wall(7);
    assert_eq!(open().ttl("later").unwrap(), Some(LATER / 2 - SOON));
    let db = open();
    env.suspend(LATER.as_micros() as u64 / 2);
    assert_eq!(has(&db), [false, false]);
}

/// Sessions in an old backup have expired. After an error of the wall clock they have not.
#[test]
fn a_leap_of_years_hides_values_and_removes_them_once_it_is_trusted() {
    const YEAR: u64 = 365 * 86_400_000_000;
    let dir = TempDir::new().unwrap();
    let env = by_hand();
    let open_in_year = |year: u64| {
        env.set_wall(year * YEAR);
        Engine::open_in(env.clone(), dir.path(), tiny()).unwrap()
    };
    open_in_year(56).put_with_ttl("session", "ada", LATER).unwrap();
    for _ in 0..2 {
        let db = open_in_year(58);
        let view = Engine::open_read_only_in(env.clone(), dir.path(), tiny()).unwrap();
        assert_eq!((db.get("session").unwrap(), view.get("session").unwrap(), db.iter().count()), (None, None, 0));
        db.force_compaction().unwrap();
    }

    assert_eq!(open_in_year(56).ttl("session").unwrap(), Some(LATER));
    let db = open_in_year(58);
    db.put_with_ttl("next", "grace", LATER).unwrap();
    db.force_compaction().unwrap();
    assert_eq!(db.statistics().levels.iter().map(|level| level.entries).sum::<u64>(), 1);
    drop(db);
    assert_eq!(open_in_year(56).ttl("next").unwrap(), Some(LATER));
}

/// One counter expires long after its merges, another never.
#[test]
fn operands_of_a_flush_are_joined_though_values_expire() {
    let dir = TempDir::new().unwrap();
    let options = Options { merge_operator: Some(Arc::new(AddI64)), ..Options::default() };
    let db = DB::open(dir.path(), options).unwrap();
    let number = |value: u64| {
        let mut bytes = Vec::new();
        put_u64(&mut bytes, value);
        bytes
    };
    db.put_with_ttl("expires", number(0), LATER).unwrap();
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
    /// Has no partial merge, so that a transaction reads the value for its second merge.
    struct Joined;
    impl MergeOperator for Joined {
        fn name(&self) -> &str {
            "joined"
        }
        fn full(&self, _: &[u8], base: Option<&[u8]>, operands: &[&[u8]]) -> Option<Vec<u8>> {
            Some([base.unwrap_or_default(), &operands.concat()].concat())
        }
    }

    let dir = TempDir::new().unwrap();
    let options = Options { merge_operator: Some(Arc::new(Joined)), ..tiny() };
    let env = by_hand();
    let db = Engine::open_in(env.clone(), dir.path(), options).unwrap();
    db.put_with_ttl("a", "0", SOON).unwrap();
    env.suspend(SOON.as_micros() as u64 / 2);
    db.merge("a", "1").unwrap();
    assert_eq!(db.ttl("a").unwrap(), Some(SOON / 2));
    db.flush().unwrap();
    assert_eq!(db.ttl("a").unwrap(), Some(SOON / 2));
    let mut transaction = db.transaction(TransactionOptions::default());
    transaction.merge("a", "2").unwrap();
    transaction.merge("a", "3").unwrap();
    assert_eq!(transaction.get("a").unwrap().unwrap(), b"0123");
    transaction.commit().unwrap();
    assert_eq!((&db.get("a").unwrap().unwrap()[..], db.ttl("a").unwrap()), (&b"0123"[..], Some(SOON / 2)));
    env.suspend(SOON.as_micros() as u64 / 2);
    assert_eq!((db.get("a").unwrap(), db.ttl("a").unwrap()), (None, None));
    db.merge("a", "4").unwrap();
    assert_eq!((&db.get("a").unwrap().unwrap()[..], db.ttl("a").unwrap()), (&b"4"[..], None));
}

#[test]
fn a_transaction_sees_its_own_expiring_values_until_it_commits() {
    let dir = TempDir::new().unwrap();
    let env = clock();
    let options = Options { merge_operator: Some(Arc::new(Append::new(","))), ..tiny() };
    let db = Engine::open_in(env.clone(), dir.path(), options).unwrap();
    let mut transaction = db.transaction(TransactionOptions::default());
    transaction.put_with_ttl("a", "1", SOON).unwrap();
    wait(&env);
    assert_eq!(transaction.get("a").unwrap().unwrap(), b"1");
    assert_eq!(transaction.iter().next().unwrap().unwrap().value, b"1");
    transaction.merge("a", "2").unwrap();
    transaction.commit().unwrap();
    assert_eq!(db.get("a").unwrap().unwrap(), b"1,2", "counted from the commit");
    wait(&env);
    assert_eq!(db.get("a").unwrap(), None);
}

/// Removes every other key and marks the rest once.
struct Odd;

impl CompactionFilter for Odd {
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
fn a_filter_removes_and_changes_what_no_snapshot_sees() {
    let dir = TempDir::new().unwrap();
    let own = KeyspaceOptions { compaction_filter: Some(Arc::new(Odd)), ..KeyspaceOptions::default() };
    let db = DB::open(dir.path(), tiny()).unwrap();
    let filtered = db.keyspace("filtered", own).unwrap();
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
        let left: Vec<_> = filtered.iter().map(|entry| entry.unwrap()).collect();
        assert_eq!((left.len(), &left[3].value[..]), (51, &b"value!"[..]));
        assert_eq!((left[3].key.clone(), left[50].value.to_vec()), (key(6), b"later!".to_vec()));
    }
    assert_eq!(db.iter().count(), 100, "the default keyspace has no filter");
    assert!(db.validate_integrity().unwrap().is_sound());
}
