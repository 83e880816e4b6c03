//! Tests watches on real threads. The simulator adds crashes, failed syncs and arbitrary schedules.
#![cfg(not(loom))]

use crate::log::test_env::TestEnv;
use crate::{DB, Durability, ErrorKind, Map, MapDef, Options, WatchEvent, Watcher, WriteBatch};
use std::pin::pin;
use std::task::{Context, Waker};
use std::time::{Duration, UNIX_EPOCH};

const NAMES: MapDef<u32, String> = MapDef::new("names");

fn open() -> (DB, Map<u32, String>) {
    let db = DB::builder_in_memory().durability(Durability::Buffered).open().unwrap();
    let names = db.map(NAMES).unwrap();
    (db, names)
}

fn put(key: u32, value: &str) -> WatchEvent<u32, String> {
    WatchEvent::Put { key, value: value.into(), expires_at: None }
}

fn ready<K, V>(watcher: &mut Watcher<K, V>) -> Vec<Result<WatchEvent<K, V>, ErrorKind>> {
    let events = std::iter::from_fn(|| watcher.next_within(Duration::ZERO));
    events.map(|event| event.map_err(|error| error.kind().clone())).collect()
}

#[test]
fn events_follow_the_snapshot_and_stay_within_the_range() {
    let (db, names) = open();
    names.put(&2, "old").unwrap();
    let (snapshot, mut watcher) = names.watch(2..5).unwrap();
    let mut batch = WriteBatch::new();
    for key in [1, 2, 4, 5] {
        batch.map(&names).put(&key, "new").unwrap();
    }
    let seq = db.write(batch).unwrap().seq;
    assert_eq!(snapshot.map(&names).get(&2).unwrap().unwrap(), "old");
    for key in [2, 4] {
        assert_eq!(watcher.next().unwrap().unwrap(), put(key, "new"));
        assert_eq!((watcher.seq(), watcher.ends_batch()), (seq, key == 4));
    }

    names.delete_range(5..).unwrap();
    names.delete_range(3..).unwrap();
    let [Ok(WatchEvent::DeleteRange { range })] = &ready(&mut watcher)[..] else { panic!("expected one range") };
    assert_eq!(Vec::from_iter((0..9).filter(|key| range.contains(key))), [3, 4]);

    names.raw().put([0, 0, 0, 3], [0xff]).unwrap();
    names.delete(&3).unwrap();
    assert_eq!(ready(&mut watcher), [Err(ErrorKind::Decode), Ok(WatchEvent::Delete { key: 3 })]);
    assert!(watcher.next_within(Duration::from_millis(1)).is_none());

    db.try_transact(|tx| tx.map(&names).put_with_ttl(&2, "brief", Duration::from_secs(1_000_500))).unwrap();
    let Some(Ok(WatchEvent::Put { value, expires_at, .. })) = watcher.next() else { panic!("expected a put") };
    let ttl = expires_at.unwrap().duration_since(UNIX_EPOCH + Duration::from_micros(db.clock())).unwrap();
    assert_eq!((&*value, ttl.as_secs() / 1000), ("brief", 1000));
}

#[test]
fn an_expiry_is_a_deletion_in_its_place_among_the_commits() {
    const SECOND: Duration = Duration::from_secs(1);
    let env = TestEnv::default();
    env.set_wall(1 << 50);
    let db = DB::open_in(env.env(), "db", Options::default()).unwrap();
    let names = db.map(NAMES).unwrap();
    for key in 1..=7 {
        names.put_with_ttl(&key, "old", SECOND).unwrap();
    }
    let (_, mut watcher) = names.watch(..7).unwrap();
    let mut changes = || {
        let describe = |event| match event {
            WatchEvent::Put { key, .. } => format!("+{key}"),
            WatchEvent::Delete { key } => format!("-{key}"),
            _ => "range".into(),
        };
        Vec::from_iter(std::iter::from_fn(|| watcher.next_within(Duration::ZERO)).map(Result::unwrap).map(describe))
    };

    names.put(&1, "kept").unwrap();
    names.put_with_ttl(&2, "extended", 3 * SECOND).unwrap();
    names.delete(&3).unwrap();
    names.delete_range(4..5).unwrap();
    env.advance(2_000_000_000);
    names.put(&5, "new").unwrap();
    assert_eq!(changes(), ["+1", "+2", "-3", "range", "-5", "-6", "+5"]);
    env.advance(2_000_000_000);
    assert_eq!(changes(), ["-2"]);
}

#[tokio::test]
#[expect(clippy::disallowed_methods, reason = "one of the watchers blocks a real thread")]
async fn an_expiry_wakes_the_watchers_that_wait() {
    let db = DB::builder_in_memory().open_async().await.unwrap();
    let names = db.map(NAMES).await.unwrap();
    names.put_with_ttl(&1, "late", Duration::from_secs(3600)).await.unwrap();
    let (_, mut stream) = names.watch(..).await.unwrap();
    let (_, blocking) = names.as_ref().watch(..).unwrap();
    assert!(pin!(stream.next()).poll(&mut Context::from_waker(Waker::noop())).is_pending());

    names.put_with_ttl(&2, "soon", Duration::from_millis(30)).await.unwrap();
    let blocking = std::thread::spawn(|| blocking.take(2).last());
    stream.next().await.unwrap().unwrap();
    assert_eq!(stream.next().await.unwrap().unwrap(), WatchEvent::Delete { key: 2 });
    assert_eq!(blocking.join().unwrap().unwrap().unwrap(), WatchEvent::Delete { key: 2 });
}

#[test]
fn a_slow_watcher_gets_whole_batches_and_then_lags() {
    let (db, names) = open();
    let (_, mut slow) = names.watch(..).unwrap();
    let (_, mut other) = names.watch(..).unwrap();
    slow.set_buffer_bytes(1000);
    let huge = "x".repeat(9 << 20);
    names.put(&1, &huge).unwrap();
    names.put(&2, "small").unwrap();

    let mut batch = WriteBatch::new();
    for key in 0..10_000 {
        batch.map(&names).delete(&key).unwrap();
    }
    db.write(batch).unwrap();
    names.put(&3, "late").unwrap();
    let expected = [Ok(put(1, &huge)), Ok(put(2, "small")), Ok(WatchEvent::Lagged), Err(ErrorKind::NotFound)];
    assert!(ready(&mut slow) == expected && slow.next().is_none());
    assert_eq!(ready(&mut other).len(), 10_003);
}

#[test]
fn a_watch_says_why_it_ends() {
    let (db, names) = open();
    let (_, mut ingested) = names.watch(..=5).unwrap();
    let (_, mut dropped) = names.watch(6..).unwrap();
    let (_, mut closed) = db.watch_prefix("a").unwrap();
    names.raw().ingest([([0, 0, 0, 5], "")]).unwrap();
    assert_eq!(ready(&mut ingested), [Ok(WatchEvent::Lagged), Err(ErrorKind::NotFound)]);

    names.put(&6, "last").unwrap();
    db.drop_keyspace("names").unwrap();
    assert_eq!(ready(&mut dropped), [Ok(put(6, "last")), Err(ErrorKind::InvalidArgument)]);
    assert!(names.watch(..).is_err());

    std::thread::scope(|scope| {
        scope.spawn(move || drop((db, names)));
        assert_eq!(*closed.next().unwrap().unwrap_err().kind(), ErrorKind::Closed);
    });
}

#[test]
fn thousands_of_watchers_get_only_their_own_keys() {
    let (_db, names) = open();
    let ranges = (0..3000).map(|number| number / 3..number / 3 + number * 7 % 5);
    let mut watchers: Vec<_> = ranges.map(|range| (range.clone(), names.watch(range).unwrap().1)).collect();
    watchers.retain(|(range, _)| range.end % 4 != 0);
    watchers.extend((0..3).map(|_| (0..1005, names.watch(..).unwrap().1)));
    for key in 0..1005 {
        names.put(&key, "").unwrap();
    }
    for (range, mut watcher) in watchers {
        assert_eq!(ready(&mut watcher), Vec::from_iter(range.map(|key| Ok(put(key, "")))));
    }
}

#[test]
fn a_watch_that_starts_among_writers_has_no_gap() {
    for (durability, wal) in [(Durability::Sync, true), (Durability::Buffered, true), (Durability::Buffered, false)] {
        let options = Options { durability, wal, memtable_bytes: 64 << 10, ..Options::default() };
        let db = &DB::builder_in_memory().options(options).open().unwrap();
        std::thread::scope(|scope| {
            for writer in 0..4 {
                scope.spawn(move || {
                    for count in 1..=100 {
                        db.put([writer], [count]).unwrap();
                    }
                });
            }
            let (snapshot, mut watcher) = db.watch(..).unwrap();
            let mut counts = [0, 1, 2, 3].map(|writer| snapshot.get([writer]).unwrap().map_or(0, |value| value[0]));
            while counts != [100; 4] {
                let Some(Ok(WatchEvent::Put { key, value, .. })) = watcher.next() else { panic!("expected a put") };
                counts[usize::from(key[0])] += 1;
                assert_eq!(value[0], counts[usize::from(key[0])]);
                assert!(db.visible_seq() >= watcher.seq());
            }
        });
    }
}

#[tokio::test]
async fn dropped_futures_lose_no_event() {
    let db = DB::builder_in_memory().open_async().await.unwrap();
    let names = db.map(NAMES).await.unwrap();
    let mut context = Context::from_waker(Waker::noop());
    drop(pin!(names.watch(..)).poll(&mut context));

    let in_task = names.clone();
    let (_, mut watcher) = tokio::spawn(async move { in_task.watch(..).await }).await.unwrap().unwrap();
    for key in 0..100 {
        assert!(pin!(watcher.next()).poll(&mut context).is_pending());
        drop(pin!(names.put(&key, "cancelled")).poll(&mut context));
        assert_eq!(watcher.next().await.unwrap().unwrap(), put(key, "cancelled"));
    }
    let (last, closed) = tokio::join!(watcher.next(), db.close());
    assert_eq!((last.unwrap().unwrap_err().kind(), closed.is_ok()), (&ErrorKind::Closed, true));
}
