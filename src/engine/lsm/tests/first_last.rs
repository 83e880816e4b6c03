//! Tests `first`, `last` and `ttl` on the read handles.

use super::{key, open, tiny};
use crate::ErrorKind;
use crate::lsm::{DB, Entry, KeyspaceOptions, TransactionOptions};
use std::time::Duration;
use tempfile::TempDir;

fn key_of(entry: Option<Entry>) -> Option<String> {
    entry.map(|entry| String::from_utf8(entry.key).unwrap())
}

#[test]
fn every_view_has_its_own_first_and_last_entry() {
    let dir = TempDir::new().unwrap();
    let db = open(&dir);
    let other = db.keyspace("other", KeyspaceOptions::default()).unwrap();
    let empty = db.snapshot();
    for name in ["b", "c", "d"] {
        db.put(name, name).unwrap();
    }

    other.put("x", "").unwrap();
    let snapshot = db.snapshot();
    db.flush().unwrap();
    db.delete("d").unwrap();
    let mut transaction = db.transaction(TransactionOptions::default());
    transaction.put("a", "").unwrap();
    transaction.delete_in(&other, "x").unwrap();

    assert!(empty.is_empty().unwrap() && empty.first().unwrap().is_none() && empty.last().unwrap().is_none());
    let ends = |entries: [Option<Entry>; 2]| entries.map(key_of);
    assert_eq!(ends([db.first().unwrap(), db.last().unwrap()]), ["b", "c"].map(|name| Some(name.into())));
    assert_eq!(ends([snapshot.first().unwrap(), snapshot.last().unwrap()]), ["b", "d"].map(|name| Some(name.into())));
    let txn_ends = [transaction.first().unwrap(), transaction.last().unwrap()];
    assert_eq!(ends(txn_ends), ["a", "c"].map(|name| Some(name.into())));
    assert_eq!(ends([other.first().unwrap(), other.last().unwrap()]), ["x", "x"].map(|name| Some(name.into())));
    assert!(!db.is_empty().unwrap() && !other.is_empty().unwrap() && !transaction.is_empty().unwrap());
    assert!(transaction.is_empty_in(&other).unwrap() && transaction.first_in(&other).unwrap().is_none());
    assert!(transaction.last_in(&other).unwrap().is_none());
    assert_eq!(other.scan("w", "y").count(), 1);
    assert_eq!(other.scan("x\0", "y").count(), 0);

    db.close().unwrap();
    assert_eq!(*db.is_empty().unwrap_err().kind(), ErrorKind::Closed);
    assert_eq!(*db.first().unwrap_err().kind(), ErrorKind::Closed);
    let view = DB::open_read_only(dir.path(), tiny()).unwrap();
    assert_eq!(ends([view.first().unwrap(), view.last().unwrap()]), ["b", "c"].map(|name| Some(name.into())));
    assert!(!view.is_empty().unwrap() && !view.keyspace("other").unwrap().is_empty().unwrap());
}

#[test]
fn reading_an_empty_keyspace_conflicts_with_an_insert() {
    let dir = TempDir::new().unwrap();
    let db = open(&dir);
    let mut transaction = db.transaction(TransactionOptions::default());
    assert!(transaction.is_empty().unwrap());
    transaction.put("first", "mine").unwrap();
    db.put("second", "theirs").unwrap();
    assert_eq!(*transaction.commit().unwrap_err().kind(), ErrorKind::Conflict);

    let mut transaction = db.transaction(TransactionOptions::default());
    assert_eq!(key_of(transaction.last().unwrap()).unwrap(), "second");
    transaction.put("third", "mine").unwrap();
    db.put("a", "before the last").unwrap();
    transaction.commit().unwrap();
}

#[test]
fn ttl_returns_the_remaining_time() {
    const HOUR: Duration = Duration::from_secs(3600);
    let dir = TempDir::new().unwrap();
    // Values of 64 bytes or more are stored in blob files.
    let options = crate::lsm::Options { separated_value_bytes_min: Some(64), ..tiny() };
    let db = DB::open(dir.path(), options).unwrap();
    let other = db.keyspace("other", KeyspaceOptions::default()).unwrap();
    db.put_with_ttl(key(1), "short", HOUR).unwrap();
    db.put_with_ttl(key(2), [7; 100], 2 * HOUR).unwrap();
    db.put_with_ttl(key(3), "gone", Duration::ZERO).unwrap();
    db.put_with_ttl(key(4), "soon for good", HOUR).unwrap();
    db.put(key(4), "for good").unwrap();
    other.put_with_ttl(key(1), "other", 3 * HOUR).unwrap();

    for source in ["memory", "tables"] {
        let hours = |remaining: Option<Duration>| remaining.map(|remaining| remaining.as_secs_f64() / 3600.0);
        let remaining = |number| hours(db.ttl(key(number)).unwrap());
        assert!(remaining(1).is_some_and(|hours| hours > 0.9 && hours <= 1.0), "{source}: {:?}", remaining(1));
        assert!(remaining(2).is_some_and(|hours| hours > 1.9 && hours <= 2.0), "{source}: {:?}", remaining(2));
        assert_eq!([remaining(3), remaining(4), remaining(5)], [None; 3], "{source}");
        assert!(hours(other.ttl(key(1)).unwrap()).is_some_and(|hours| hours > 2.9), "{source}");
        db.flush().unwrap();
    }
}
