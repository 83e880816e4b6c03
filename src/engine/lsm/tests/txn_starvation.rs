//! Tests that retried transactions commit beside busy writers, and that their reservations cause no deadlock.

use super::on_another_thread;
use crate::lsm::{DB, Durability, Transaction, TransactionOptions};
use crate::{ErrorKind, MapDef, Result};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

fn open() -> DB {
    DB::builder_in_memory().durability(Durability::Buffered).open().unwrap()
}

fn options(pessimistic: bool) -> TransactionOptions {
    TransactionOptions { pessimistic, ..TransactionOptions::default() }
}

/// Runs `read` in a transaction while another thread repeats `write`. Every attempt without a reservation conflicts.
fn commit_beside(write: fn(&DB), read: fn(&Transaction) -> Result<()>) {
    let db = open();
    let is_done = AtomicBool::new(false);
    let mut reservations = 0;
    let mut attempts = 0;
    thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                write(&db);
                thread::yield_now();
            }
        });
        let result = db.try_transact(|tx| {
            attempts += 1;
            read(tx)?;
            let before = std::mem::replace(&mut reservations, db.statistics().transaction_reservations);
            thread::yield_now();
            while before == reservations && db.visible_seq() == tx.seq() {
                thread::yield_now();
            }
            tx.put("total", "")
        });
        is_done.store(true, Ordering::Relaxed);
        result.unwrap();
    });
    assert!(attempts > 4 && reservations > 0);
    assert!(db.statistics().transaction_conflicts >= attempts - 1);
}

#[test]
fn a_scan_commits_beside_every_kind_of_writer() {
    let writers: [fn(&DB); 4] = [
        |db| db.put("account/5", "").unwrap(),
        |db| db.delete_range("a".."b").unwrap(),
        |db| db.transact(options(true), |tx| tx.put("account/5", "")).unwrap(),
        |db| {
            let mut tx = db.transaction(options(true));
            tx.put("account/5", "").unwrap();
            tx.commit().unwrap();
        },
    ];
    for write in writers {
        commit_beside(write, |tx| tx.prefix("account/").collect::<Result<Vec<_>>>().map(drop));
    }
}

#[test]
fn a_transaction_that_reads_another_key_each_time_commits() {
    commit_beside(
        |db| db.put(db.visible_seq().0.to_string(), "").unwrap(),
        |tx| tx.get(tx.seq().0.to_string()).map(drop),
    );
}

#[test]
fn a_counter_survives_sixteen_threads() {
    for pessimistic in [false, true] {
        let db = open();
        let counter = db.map(MapDef::<(), u64>::new("counter")).unwrap();
        let increment = |tx: &mut Transaction| {
            let count = tx.map(&counter).get(&())?.unwrap_or(0);
            thread::yield_now();
            tx.map(&counter).put(&(), &(count + 1))
        };
        thread::scope(|scope| {
            for _ in 0..16 {
                scope.spawn(|| {
                    for _ in 0..10 {
                        db.try_transact_with(options(pessimistic), increment).unwrap();
                    }
                });
            }
        });
        assert_eq!(counter.get(&()).unwrap(), Some(160));
    }
}

#[test]
fn a_closure_can_wait_for_a_conflicting_writer() {
    for (writes, expected) in [(7, Ok(())), (20, Err(ErrorKind::Conflict))] {
        let db = open();
        let mut attempts = 0;
        let result = db.try_transact(|tx| {
            attempts += 1;
            tx.get("key")?;
            if attempts <= writes {
                on_another_thread(|| db.put("key", ""))?;
            }
            tx.put("mine", "")
        });
        assert_eq!(result.map_err(|error| error.kind().clone()), expected);
        assert_eq!(db.statistics().transaction_conflicts, writes);
        assert!(db.statistics().to_prometheus().contains(&format!("transaction_conflicts_total {writes}\n")));
    }
}

#[test]
fn nested_and_panicking_closures_release_their_reservations() {
    let db = open();
    let conflict_until_reserved = |inner: &dyn Fn()| {
        let mut attempts = 0;
        // This is how a sequence nests its transaction in a closure.
        let _allowed = db.leave_closure();
        db.try_transact(|tx| {
            attempts += 1;
            tx.get("key")?;
            let _allowed = db.leave_closure();
            match attempts {
                ..5 => db.put("key", "")?,
                5 => inner(),
                _ => {}
            }
            tx.put("key", "mine")
        })
    };
    conflict_until_reserved(&|| {
        let error = conflict_until_reserved(&|| panic!("on purpose")).unwrap_err();
        assert_eq!(*error.kind(), ErrorKind::Panicked);
    })
    .unwrap();
    assert_eq!(db.statistics().transaction_reservations, 2);
    assert_eq!(db.get("key").unwrap().unwrap(), b"mine");
}

#[cfg(not(loom))]
#[tokio::test]
async fn async_transactions_take_options() {
    let db = DB::builder_in_memory().open_async().await.unwrap();
    let small = TransactionOptions { bytes_max: 100, ..options(false) };
    let error = db.try_transact_with(small, |tx| tx.put("key", [0; 100])).await.unwrap_err();
    assert_eq!(*error.kind(), ErrorKind::InvalidArgument);

    // The read takes no lock, so these transactions conflict while others hold the lock in the write queue.
    let increment = |tx: &mut Transaction| tx.put("key", [tx.get("key")?.map_or(0, |count| count[0]) + 1]);
    let long_timeout = TransactionOptions { lock_timeout: std::time::Duration::from_secs(60), ..options(true) };
    let mut tasks = tokio::task::JoinSet::new();
    for db in vec![db.clone(); 50] {
        tasks.spawn(async move { db.try_transact_with(long_timeout, increment).await.unwrap() });
    }
    tasks.join_all().await;
    assert_eq!(db.default_keyspace().get("key").await.unwrap().unwrap(), [50]);
}
