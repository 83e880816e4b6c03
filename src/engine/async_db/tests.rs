//! `AsyncDb` on real threads. The simulator's engine profile adds crashes and arbitrary schedules.
#![cfg(not(loom))]

use super::*;
use crate::blocking::tests::{abandon, with_writes_stalled};
use crate::typed::KeyWriter;
use crate::{DB, Durability, Error, ErrorKind, MapDef, Options, Result, WriteBatch, WriteOptions};
use std::pin::pin;
use std::task::{Context, Poll, Waker};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::task::JoinSet;

const NAMES: MapDef<u64, String> = MapDef::new("names");

async fn open() -> (AsyncDb, AsyncMap<u64, String>) {
    let db = DB::builder_in_memory().open_async().await.unwrap();
    let names = db.map(NAMES).await.unwrap();
    db.run(DB::flush).await.unwrap();
    (db, names)
}

fn poll_once<T>(future: impl Future<Output = T>) -> Poll<T> {
    pin!(future).poll(&mut Context::from_waker(Waker::noop()))
}

fn syncs(db: &AsyncDb) -> u64 {
    db.engine.target_now().statistics().latencies.sync.count()
}

#[tokio::test]
async fn only_uncached_reads_leave_the_task() {
    let dir = tempfile::tempdir().unwrap();
    let builder = DB::builder(&dir).options(Options { separated_value_bytes_min: Some(32), ..Options::default() });
    let values = [("inline", vec![1]), ("separated", vec![2; 100])];
    let blocking = builder.clone().open().unwrap();
    for (key, value) in &values {
        blocking.put(key, value).unwrap();
    }
    blocking.flush().unwrap();
    blocking.close().unwrap();

    let db = builder.open_async().await.unwrap();
    let keyspace = db.default_keyspace();
    for (key, value) in values {
        assert_eq!(keyspace.as_ref().reader_at(None).unwrap().get_cached(key.as_bytes()), None);
        assert_eq!(keyspace.get(key).await.unwrap().unwrap().to_vec(), value);
        assert!(matches!(poll_once(keyspace.get(key)), Poll::Ready(Ok(Some(cached))) if cached.to_vec() == value));
    }
    let statistics = db.engine.target_now().statistics();
    assert_eq!((statistics.read_operations, statistics.cache_misses), (4, 2));
}

/// Returns the largest number of calls, out of 1,000, that complete in a single poll of their task.
async fn calls_per_poll<T>(mut call: impl AsyncFnMut() -> T) -> u32 {
    let calls = std::cell::Cell::new(0);
    let mut task = pin!(async {
        for _ in 0..1000 {
            call().await;
            calls.set(calls.get() + 1);
        }
    });
    let mut most = 0;
    std::future::poll_fn(|context| {
        let polled = task.as_mut().poll(context);
        most = most.max(calls.take());
        polled.map(|()| most)
    })
    .await
}

#[tokio::test]
async fn loops_of_cached_reads_yield_sooner_for_larger_values() {
    let (db, names) = open().await;
    assert_eq!(calls_per_poll(async || db.snapshot().await.unwrap()).await, 64);
    for (bytes, expected) in [(4, 64), (4000, 8)] {
        let mut batch = WriteBatch::new();
        for id in 0..1000 {
            batch.map(&names).put(&id, &"x".repeat(bytes)).unwrap();
        }
        db.write(batch).await.unwrap();

        let mut scan = names.iter();
        assert_eq!(calls_per_poll(async || scan.next().await.unwrap().unwrap()).await, expected);
        assert_eq!(calls_per_poll(async || names.get(&1).await.unwrap()).await, expected);
    }
}

#[cfg(feature = "async")]
#[tokio::test(start_paused = true)]
async fn no_call_times_out_under_a_paused_clock() {
    let dir = tempfile::tempdir().unwrap();
    let calls = async {
        let (db, names) = open().await;
        names.put(&1, "Ada").await?;
        assert_eq!(names.iter().next_page(2).await?.len(), 1);
        db.try_transact(move |tx| tx.map(&names).delete(&1)).await?;
        db.checkpoint(dir.path().join("copy")).await?;
        db.close().await
    };
    tokio::time::timeout(std::time::Duration::from_millis(1), calls).await.unwrap().unwrap();
}

#[tokio::test]
async fn cancelled_writes_keep_their_order_and_share_a_sync() {
    let (db, names) = open().await;
    let before = syncs(&db);
    with_writes_stalled(&db.engine, || {
        for number in 0..200 {
            abandon(names.put(&(number % 2), &number.to_string()));
        }
    });
    names.delete(&0).await.unwrap();
    assert_eq!(names.iter().next_page(9).await.unwrap(), [(1, "199".into())]);
    assert!(syncs(&db) - before < 5);
}

#[tokio::test]
async fn transactions_on_a_hot_key_all_commit() {
    let (db, _) = open().await;
    let counter = db.map(MapDef::<(), u32>::new("counter")).await.unwrap();
    let increment = async |db: AsyncDb, counter: AsyncMap<(), u32>| {
        let done = db.try_transact(move |tx| {
            let count = tx.map(&counter).get(&())?.unwrap_or(0);
            tx.map(&counter).put(&(), &(count + 1))
        });
        done.await.unwrap();
    };
    (0..300).map(|_| increment(db.clone(), counter.clone())).collect::<JoinSet<_>>().join_all().await;
    assert_eq!(counter.get(&()).await.unwrap(), Some(300));
}

#[tokio::test]
async fn a_rollback_waits_until_its_reads_are_durable() {
    let (db, names) = open().await;
    let before = syncs(&db);
    let mut batch = WriteBatch::new();
    batch.map(&names).put(&1, "Ada").unwrap();
    db.write_opt(batch, WriteOptions { durability: Some(Durability::Buffered) }).await.unwrap();

    let exists = db.try_transact(move |tx| Err::<(), _>(Error::conflict(tx.map(&names).get(&1)?.unwrap())));
    assert_eq!(exists.await.unwrap_err().kind(), &ErrorKind::Conflict);
    assert!(syncs(&db) > before);
}

#[tokio::test]
async fn a_transaction_that_panics_writes_nothing() {
    let (db, names) = open().await;
    let handle = names.clone();
    let panicked = db.try_transact(move |tx| -> Result<()> {
        tx.map(&handle).put(&1, "Ada")?;
        panic!("a bug")
    });
    assert_eq!(panicked.await.unwrap_err().kind(), &ErrorKind::Panicked);
    assert!(names.is_empty().await.unwrap());
}

#[tokio::test]
async fn an_async_write_inside_a_transaction_fails() {
    let (db, names) = open().await;
    let nested = db.try_transact(move |_| Ok::<_, Error>(poll_once(names.clear()))).await.unwrap();
    assert!(matches!(nested, Poll::Ready(Err(error)) if *error.kind() == ErrorKind::InvalidArgument));
}

#[tokio::test]
async fn blocking_and_async_closures_reject_each_others_writes() {
    let (db, names) = open().await;
    let handle = names.clone();
    let in_blocking = db.run(move |db| db.try_transact(|_| Ok::<_, Error>(poll_once(handle.put(&1, "Ada")))));
    assert!(matches!(in_blocking.await.unwrap(), Poll::Ready(Err(_))));

    let blocking = db.run(|db| Ok(db.clone())).await.unwrap();
    let in_async = db.try_transact(move |_| blocking.put("key", "")).await;
    assert_eq!(*in_async.unwrap_err().kind(), ErrorKind::InvalidArgument);
    assert!(names.is_empty().await.unwrap());
}

#[tokio::test]
async fn close_waits_for_a_running_checkpoint() {
    let dir = tempfile::tempdir().unwrap();
    let copy = dir.path().join("copy");
    let (db, names) = open().await;
    names.put(&1, "Ada").await.unwrap();

    let close_once_started = async {
        while !copy.exists() {
            tokio::task::yield_now().await;
        }
        db.close().await
    };
    tokio::try_join!(db.checkpoint(&copy), close_once_started).unwrap();
    assert!(DB::builder(copy).open().unwrap().map(NAMES).unwrap().contains_key(&1).unwrap());
}

#[tokio::test]
async fn a_scan_keeps_its_snapshot_across_chunks_and_cancellations() {
    let (db, names) = open().await;
    let mut expected: Vec<(u64, String)> = (0..1000).map(|id| (id, "x".repeat(id as usize * 7 % 2000))).collect();
    let mut batch = WriteBatch::new();
    for (id, name) in &expected {
        batch.map(&names).put(id, name).unwrap();
    }
    db.write(batch).await.unwrap();

    let snapshot = db.snapshot().await.unwrap();
    let mut scan = names.iter();
    let mut seen = scan.next_page(1).await.unwrap();
    names.clear().await.unwrap();
    while let Some(entry) = scan.next().await {
        seen.push(entry.unwrap());
        if let Poll::Ready(page) = poll_once(scan.next_page(100)) {
            seen.extend(page.unwrap());
        }
    }
    assert_eq!(seen, expected);
    assert_eq!(scan.rev().next().await.unwrap().unwrap_err().kind(), &ErrorKind::InvalidArgument);

    let mut backward = snapshot.map(&names).iter().rev();
    expected.reverse();
    assert_eq!(tokio::spawn(async move { backward.next_page(usize::MAX).await }).await.unwrap().unwrap(), expected);
}

#[tokio::test]
async fn a_page_continues_after_an_undecodable_value() {
    let (_db, names) = open().await;
    for (id, byte) in [(1u64, b'a'), (2, 0xff), (3, b'c')] {
        names.raw().put(KeyWriter::of(&id), [byte]).await.unwrap();
    }
    let mut scan = names.iter();
    assert_eq!(scan.next_page(5).await.unwrap_err().kind(), &ErrorKind::Decode);
    assert_eq!(scan.next_page(5).await.unwrap(), [(1, "a".into()), (3, "c".into())]);
}

#[tokio::test]
async fn checkpoint_close_and_drop_include_cancelled_writes() {
    let dir = tempfile::tempdir().unwrap();
    let builder = |name: &str| DB::builder(dir.path().join(name));
    let stored = |name: &str| builder(name).open().unwrap().map(NAMES).unwrap().iter().count();
    let db = builder("db").open_async().await.unwrap();
    let names = db.map(NAMES).await.unwrap();

    abandon(names.put(&1, "Ada"));
    db.checkpoint(dir.path().join("copy")).await.unwrap();
    abandon(names.put(&2, "Grace"));
    db.close().await.unwrap();
    assert_eq!([stored("copy"), stored("db")], [1, 2]);
    for error in [names.get(&1).await.err(), names.clear().await.err(), names.first().await.err()] {
        assert_eq!(error.unwrap().kind(), &ErrorKind::Closed);
    }

    let names = builder("db").open_async().await.unwrap().map(NAMES).await.unwrap();
    abandon(names.put(&3, "Edsger"));
    drop(names);
    assert_eq!(stored("db"), 3);
}

/// Drives `ingest` until it reports that it has `arrived`, and then cancels it.
async fn cancel_on_arrival(ingest: impl Future, arrived: &mut UnboundedReceiver<()>) {
    tokio::select! {
        _ = ingest => panic!("the ingest ended early"),
        _ = arrived.recv() => {}
    }
}

#[tokio::test]
async fn a_cancelled_ingest_is_discarded() {
    let (_db, names) = open().await;
    let (arrive, mut arrived) = unbounded_channel();
    let (resume, resumed) = std::sync::mpsc::channel::<()>();
    let entries = (0..3_u64).map(move |key| {
        if key == 2 {
            arrive.send(()).unwrap();
            resumed.recv().unwrap();
        }
        (key, "ingested".to_owned())
    });
    cancel_on_arrival(names.ingest(entries), &mut arrived).await;

    names.put(&1, "later").await.unwrap();
    resume.send(()).unwrap();
    assert_eq!(arrived.recv().await, None, "the entries are dropped when the ingest ends");
    assert_eq!(names.iter().next_page(10).await.unwrap(), [(1, "later".to_owned())]);
}

#[tokio::test]
async fn writes_wait_for_an_ingest_that_was_cancelled_too_late() {
    let (db, _) = open().await;
    let (arrive, mut arrived) = unbounded_channel();
    let (resume, resumed) = std::sync::mpsc::channel::<()>();
    let engine = db.engine.target_now().clone();
    let ingest = db.run_ingest(Box::new(move |progress| {
        assert!(progress.admit::<()>(None).is_none());
        arrive.send(()).unwrap();
        resumed.recv().unwrap();
        engine.ingest([("a", "ingested"), ("b", "ingested")])
    }));
    cancel_on_arrival(ingest, &mut arrived).await;

    let keyspace = db.default_keyspace();
    abandon(keyspace.put("a", "later"));
    resume.send(()).unwrap();
    assert_eq!(arrived.recv().await, None);
    keyspace.put("c", "waits for the abandoned write").await.unwrap();
    for (key, value) in [("a", "later"), ("b", "ingested")] {
        assert_eq!(keyspace.get(key).await.unwrap().unwrap().to_vec(), value.as_bytes());
    }
}
