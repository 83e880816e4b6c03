//! Checks sorted ingest against a map on a real file system: ordering, levels, snapshots, concurrent writers, copies
//! and reopening.

use super::{key, open, tiny, value};
use crate::base::test_scale::scaled;
use crate::lsm::{DB, DbIterator, KeyspaceOptions, Options, Snapshot};
use crate::{ErrorKind, Result};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use tempfile::TempDir;

type Map = BTreeMap<Vec<u8>, Vec<u8>>;

fn to_map(iter: DbIterator) -> Map {
    iter.map(|entry| entry.map(|entry| (entry.key, entry.value.to_vec()))).collect::<Result<_>>().unwrap()
}

fn files(db: &DB) -> Vec<u64> {
    db.statistics().levels.iter().map(|level| level.files).collect()
}

#[test]
fn tables_are_ingested_at_the_lowest_level_above_any_overlap() {
    let dir = TempDir::new().unwrap();
    let db = DB::open(dir.path(), Options { l0_compaction_files: 60, l0_stall_files: 100, ..tiny() }).unwrap();
    db.ingest((0..500).map(|number| (key(number), value(number)))).unwrap();
    let first = files(&db);
    assert!(first[..2] == [0, 0] && first[2] > 1, "{first:?}");
    db.ingest((100..110).map(|number| (key(number), "newer"))).unwrap();
    assert_eq!(files(&db), [first[0], first[1] + 1, first[2]]);
    db.ingest((105..120).map(|number| (key(number), "newest"))).unwrap();
    assert_eq!(files(&db), [first[0] + 1, first[1] + 1, first[2]]);
    for (number, expected) in [(104, "newer"), (105, "newest"), (119, "newest")] {
        assert_eq!(db.get(key(number)).unwrap().unwrap(), expected.as_bytes());
    }

    assert_eq!(db.get(key(120)).unwrap().unwrap(), value(120));
    assert!(db.validate_integrity().unwrap().is_sound());
    db.force_compaction().unwrap();
    assert_eq!(db.iter().count(), 500);
    assert_eq!(db.get(key(107)).unwrap().unwrap(), b"newest");
}

#[test]
fn rejects_unsorted_keys_without_side_effects() {
    let dir = TempDir::new().unwrap();
    let db = open(&dir);
    let seq = db.put("a", "1").map(|()| db.visible_seq()).unwrap();
    for keys in [["b", "b"], ["c", "b"]] {
        let error = db.ingest(keys.map(|key| (key, ""))).unwrap_err();
        assert_eq!(error.kind(), &ErrorKind::InvalidArgument);
        assert!(error.to_string().contains("must be in ascending order: \"b\" follows"), "{error}");
    }

    assert!(db.ingest([(vec![0; 70_000], "")]).is_err());
    assert!(db.ingest((0..5000).rev().map(|number| (key(number), value(number)))).is_err());
    assert_eq!(db.ingest::<&str, &str>([]).unwrap().seq, seq);
    assert_eq!((db.visible_seq(), db.iter().count()), (seq, 1));
    assert!(db.validate_integrity().unwrap().is_sound(), "files are left over");
}

#[test]
fn ingest_is_ordered_between_snapshots_and_later_writes() {
    let dir = TempDir::new().unwrap();
    let db = open(&dir);
    for number in 0..50 {
        db.put(key(number), "old").unwrap();
    }

    let before = db.snapshot();
    let info = db.ingest((0..100).map(|number| (key(number), "ingested"))).unwrap();
    assert_eq!(db.visible_seq(), info.seq);
    db.put(key(7), "later").unwrap();
    let check = |before: &Snapshot, db: &DB| {
        assert_eq!(to_map(before.iter()).into_values().filter(|value| value == b"old").count(), 50);
        assert!(before.get(key(70)).unwrap().is_none() && before.iter().next_back().unwrap().unwrap().key == key(49));
        assert_eq!(
            (db.get(key(6)).unwrap().unwrap(), db.get(key(7)).unwrap().unwrap()),
            ("ingested".as_bytes().into(), b"later"[..].into())
        );
        let mut cursor = db.range(key(5)..=key(9));
        assert_eq!(cursor.next_back().unwrap().unwrap().value, b"ingested");
    };
    check(&before, &db);
    db.force_compaction().unwrap();
    check(&before, &db);
    drop(before);
    let events = db.keyspace("events", KeyspaceOptions::default()).unwrap();
    events.ingest([("a", "1"), ("b", "2")]).unwrap();
    drop(events);
    db.close().unwrap();
    let db = open(&dir);
    assert_eq!((db.iter().count(), db.get(key(7)).unwrap().unwrap()), (100, b"later"[..].into()));
    assert_eq!(to_map(db.keyspace("events", KeyspaceOptions::default()).unwrap().iter()).len(), 2);
}

#[test]
fn writes_to_the_same_keys_continue_during_an_ingest() {
    let dir = TempDir::new().unwrap();
    let db = open(&dir);
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let mut last = 0u64;
            while !stop.load(Ordering::Relaxed) {
                last += 1;
                db.put(key(last % 40), last.to_string()).unwrap();
            }
            last
        });

        for round in 0..scaled(3, 30) {
            let info = db.ingest((0..200).map(|number| (key(number * 3), format!("round {round}")))).unwrap();
            // The writer never writes to key 300.
            let snapshot = db.snapshot();
            assert!(
                snapshot.get(key(300)).unwrap().unwrap() == format!("round {round}").as_bytes()
                    && db.visible_seq() >= info.seq
            );
        }

        stop.store(true, Ordering::Relaxed);
        let last = writer.join().unwrap();
        if last > 0 {
            let newest = db.get(key(last % 40)).unwrap().unwrap();
            assert!(newest == last.to_string().as_bytes() || newest.starts_with(b"round"));
        }
    });

    assert!(db.validate_integrity().unwrap().is_sound());
    let before = to_map(db.iter());
    db.close().unwrap();
    assert_eq!(to_map(open(&dir).iter()), before);
}

#[test]
#[ignore = "long: run with --ignored"]
fn matches_a_map_across_reopens_and_copies() {
    for seed in 0..6u64 {
        let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
        let mut random = |bound: u64| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (state >> 33) % bound
        };
        let dir = TempDir::new().unwrap();
        let copies = TempDir::new().unwrap();
        let mut db = open(&dir);
        let mut map = Map::new();
        let mut held = None::<(Snapshot, Map)>;

        for step in 0..250u64 {
            match random(20) {
                0..10 => {
                    let key = key(random(150));
                    let value = value(step);
                    db.put(&key, &value).unwrap();
                    map.insert(key, value);
                }
                10..12 => {
                    let key = key(random(150));
                    db.delete(&key).unwrap();
                    map.remove(&key);
                }
                12..15 => {
                    let from = random(150);
                    let stride = 1 + random(4);
                    let keys = (from..(from + random(60)).min(150)).filter(|number| number % stride == 0);
                    let entries: Map = keys.map(|number| (key(number), value(step + number))).collect();
                    db.ingest(&entries).unwrap();
                    map.extend(entries);
                }
                15 => db.flush().unwrap(),
                16 if step % 3 == 0 => db.force_compaction().unwrap(),
                17 => held = Some((db.snapshot(), map.clone())),
                18 if step % 5 == 0 => {
                    let target = copies.path().join(step.to_string());
                    db.checkpoint(&target).unwrap();
                    assert_eq!(to_map(DB::open(&target, tiny()).unwrap().iter()), map);
                    db.backup(copies.path().join("backups")).unwrap();
                    crate::backup::verify(copies.path().join("backups")).unwrap();
                    assert_eq!(to_map(DB::open_read_only(dir.path(), tiny()).unwrap().iter()), map);
                }
                19 if step % 4 == 0 => {
                    held = None;
                    db.close().unwrap();
                    db = open(&dir);
                }
                _ => {}
            }
            let probe = key(random(150));
            assert_eq!(db.get(&probe).unwrap().map(|value| value.to_vec()), map.get(&probe).cloned(), "seed {seed}");
        }

        assert_eq!(to_map(db.iter()), map, "seed {seed}");
        let mut backward: Vec<_> = db.iter().rev().map(|entry| entry.unwrap().key).collect();
        backward.reverse();
        assert!(backward.iter().eq(map.keys()), "seed {seed}");
        if let Some((snapshot, expected)) = held {
            assert_eq!(to_map(snapshot.iter()), expected, "seed {seed}");
        }
        assert!(db.validate_integrity().unwrap().is_sound());
    }
}

#[test]
fn repair_preserves_ingested_data() {
    for file_prefix in ["CURRENT", "MANIFEST"] {
        let dir = TempDir::new().unwrap();
        let db = open(&dir);
        for number in 0..50 {
            db.put(key(number), "old").unwrap();
        }

        db.ingest((0..300).map(|number| (key(number), value(number)))).unwrap();
        db.put(key(3), "later").unwrap();
        let before = to_map(db.iter());
        drop(db);
        for entry in std::fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().path()) {
            if entry.file_name().unwrap().to_str().unwrap().starts_with(file_prefix) {
                std::fs::remove_file(entry).unwrap();
            }
        }

        let report = crate::repair(dir.path(), crate::RepairOptions { options: tiny(), ..Default::default() }).unwrap();
        assert!(report.needed && !report.loses_entries(), "{report}");
        assert_eq!(to_map(open(&dir).iter()), before, "{report}");
    }
}

#[test]
fn an_ingest_batch_matches_a_btreemap() {
    for (count, value_bytes) in [(0, 1), (5, 0), (40, 30_000), (300, 10), (6000, 3)] {
        let db = DB::builder_in_memory().options(tiny()).open().unwrap();
        let keyspaces = [db.default_keyspace(), db.keyspace("other", KeyspaceOptions::default()).unwrap()];
        keyspaces[1].put(key(1), "older").unwrap();
        let mut expected = [Map::new(), Map::from([(key(1), b"older".to_vec())])];

        // The first third ascends, and the rest repeats keys in any order.
        let mut batch = db.ingest_batch();
        for step in 0..count {
            let number = if step < count / 3 { step } else { step * 7919 % (count / 2) };
            let (at, value) = (usize::from(step % 5 < 2), vec![step as u8; value_bytes]);
            batch.put_in(&keyspaces[at], key(number), &value).unwrap();
            expected[at].insert(key(number), value);
        }
        assert!(db.is_empty().unwrap());
        batch.commit().unwrap();
        assert_eq!(keyspaces.map(|keyspace| to_map(keyspace.iter())), expected);
        assert!(db.validate_integrity().unwrap().is_sound());
    }
}

#[test]
fn an_ingest_batch_that_fails_or_is_dropped_leaves_nothing() {
    let dir = TempDir::new().unwrap();
    let db = DB::open(dir.path(), tiny()).unwrap();
    let file_count = || std::fs::read_dir(dir.path()).unwrap().count();
    let before = file_count();
    for fails in [false, true] {
        let mut batch = db.ingest_batch();
        for number in (0..2000).rev() {
            batch.put(key(number), value(number)).unwrap();
        }
        assert!(file_count() > before);
        if fails {
            assert!(batch.put(vec![0; 1 << 20], "").is_err() && batch.put("", "").is_err() && batch.commit().is_err());
        } else {
            drop(batch);
        }
        assert_eq!((file_count(), db.is_empty().unwrap()), (before, true));
    }
}
