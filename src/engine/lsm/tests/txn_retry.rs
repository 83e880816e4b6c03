//! Tests retries on conflict, and atomic single-key updates with concurrent writers.

use super::{on_another_thread, open};
use crate::base::Error;
use crate::lsm::{DB, KeyspaceOptions, TransactionOptions, Value};
use crate::{ErrorKind, Result};
use std::sync::atomic::{AtomicU64, Ordering};
use tempfile::TempDir;

fn parse_counter(value: Option<&[u8]>) -> u64 {
    value.map_or(0, |value| std::str::from_utf8(value).unwrap().parse().unwrap())
}

fn counter(db: &DB) -> u64 {
    parse_counter(db.get("counter").unwrap().as_deref())
}

#[test]
fn a_closure_is_retried_until_there_is_no_conflict() {
    let dir = TempDir::new().unwrap();
    let db = open(&dir);
    let mut attempts = 0;
    let seen = db.transact(TransactionOptions::default(), |transaction| {
        attempts += 1;
        let seen = parse_counter(transaction.get("counter")?.as_deref());
        if attempts < 4 {
            on_another_thread(|| db.put("counter", attempts.to_string()))?;
        }
        transaction.put("counter", (seen + 100).to_string())?;
        Ok(seen)
    });
    assert_eq!((seen.unwrap(), attempts, counter(&db)), (3, 4, 103));
}

#[test]
fn the_last_conflict_is_returned_and_closure_errors_are_not_retried() {
    let dir = TempDir::new().unwrap();
    let db = open(&dir);
    let mut attempts = 0u64;
    let failed = db.transact(TransactionOptions::default(), |transaction| {
        attempts += 1;
        transaction.get("counter")?;
        on_another_thread(|| db.put("counter", attempts.to_string()))?;
        transaction.put("mine", "")
    });
    assert_eq!((failed.unwrap_err().kind(), attempts, counter(&db)), (&ErrorKind::Conflict, 20, 20));

    for kind in [ErrorKind::Conflict, ErrorKind::NotFound] {
        attempts = 0;
        let failed: Result<()> = db.transact(TransactionOptions::default(), |transaction| {
            attempts += 1;
            transaction.put("mine", "")?;
            Err(Error::wrap(kind.clone(), std::fmt::Error))
        });
        assert_eq!((failed.unwrap_err().kind(), attempts), (&kind, 1));
    }
    assert!(!db.contains_key("mine").unwrap());
}

#[test]
fn deadlock_is_retried() {
    let dir = TempDir::new().unwrap();
    let db = open(&dir);
    let options = TransactionOptions { pessimistic: true, ..TransactionOptions::default() };
    let first_locks_held = AtomicU64::new(0);
    let add = |first: &str, second: &str| {
        let mut attempts = 0;
        let result = db.transact(options, |transaction| {
            attempts += 1;
            for (index, name) in [first, second].into_iter().enumerate() {
                let before = parse_counter(transaction.get_for_update(name)?.as_deref());
                transaction.put(name, (before + 1).to_string())?;
                if (attempts, index) == (1, 0) {
                    first_locks_held.fetch_add(1, Ordering::SeqCst);
                    while first_locks_held.load(Ordering::SeqCst) < 2 {
                        std::thread::yield_now();
                    }
                }
            }
            Ok(())
        });
        result.map(|()| attempts)
    };

    let attempts = std::thread::scope(|scope| {
        let other = scope.spawn(|| add("b", "a").unwrap());
        add("a", "b").unwrap() + other.join().unwrap()
    });
    assert!(attempts >= 3, "the deadlock victim should have retried");
    assert_eq!(["a", "b"].map(|name| parse_counter(db.get(name).unwrap().as_deref())), [2, 2]);
}

#[test]
fn no_update_is_lost_with_concurrent_writers() {
    let dir = TempDir::new().unwrap();
    let db = open(&dir);
    let other = db.keyspace("other", KeyspaceOptions::default()).unwrap();
    let add_one = |value: Option<&[u8]>| Some((parse_counter(value) + 1).to_string());
    std::thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| {
                for _ in 0..200 {
                    db.fetch_update("counter", add_one).unwrap();
                }
            });
            scope.spawn(|| {
                for _ in 0..100 {
                    other.fetch_update("counter", add_one).unwrap();
                }
            });
        }
    });

    assert_eq!((counter(&db), parse_counter(other.get("counter").unwrap().as_deref())), (600, 300));

    // An intervening plain write forces a retry instead of being overwritten.
    let mut attempts = 0;
    let before = db.fetch_update("counter", |value| {
        attempts += 1;
        if attempts == 1 {
            on_another_thread(|| db.put("counter", "7")).unwrap();
        }
        add_one(value)
    });
    assert_eq!((before.unwrap(), attempts, counter(&db)), (Some(Value::from(&b"7"[..])), 2, 8));
    assert_eq!(db.fetch_update("counter", |_| None::<&str>).unwrap().unwrap(), b"8");
    let seq = db.visible_seq();
    assert_eq!(db.fetch_update("counter", |_| None::<&str>).unwrap(), None);
    assert_eq!((db.contains_key("counter").unwrap(), db.visible_seq()), (false, seq), "there was nothing to delete");
}

#[test]
fn compare_and_set_requires_expected_value() {
    let dir = TempDir::new().unwrap();
    let db = open(&dir);
    let locks = db.keyspace("locks", KeyspaceOptions::default()).unwrap();
    let winners: usize = std::thread::scope(|scope| {
        let threads = ["ada", "bob", "eve"].map(|name| {
            let locks = &locks;
            scope.spawn(move || locks.compare_and_set("lock", None, Some(name.as_bytes())).unwrap())
        });
        threads.into_iter().map(|handle| usize::from(handle.join().unwrap())).sum()
    });
    assert_eq!(winners, 1);
    let owner = locks.get("lock").unwrap();
    assert!(!locks.compare_and_set("lock", Some(b"nobody"), None).unwrap());
    assert_eq!(locks.get("lock").unwrap(), owner);
    assert!(locks.compare_and_set("lock", owner.as_deref(), None).unwrap());
    assert!(locks.is_empty().unwrap() && db.is_empty().unwrap());
    db.drop_keyspace("locks").unwrap();
    let error = locks.compare_and_set("lock", None, Some(b"late")).unwrap_err();
    assert_eq!(*error.kind(), ErrorKind::InvalidArgument);
}
