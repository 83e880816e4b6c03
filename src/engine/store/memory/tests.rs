//! Tests that the in-memory store has atomic batches and point-in-time iterators.

use super::*;
use crate::base::test_scale::scaled;
use proptest::collection::vec;
use proptest::prelude::*;
use std::collections::BTreeMap;
use std::sync::Arc;

type Model = BTreeMap<Vec<u8>, Vec<u8>>;

#[derive(Clone, Debug)]
enum Op {
    Put(Vec<u8>, Vec<u8>),
    Delete(Vec<u8>),
    DeleteRange(Vec<u8>, Option<Vec<u8>>),
}

/// Generates store keys in a few epochs with slots at shard boundaries, plus some keys that no database would write.
fn key() -> impl Strategy<Value = Vec<u8>> {
    let edge = prop_oneof![Just(0u8), Just(1), Just(62), Just(63), Just(64), Just(255)];
    let epoch = prop_oneof![4 => Just([0u8, 0, 0]), 1 => Just([0, 1, 0]), 1 => Just([255, 255, 255])];
    let well_formed = (0u8..5, epoch, 0u8..3, edge, vec(0u8..4, 0..4))
        .prop_map(|(zone, epoch, low, edge, rest)| [&[zone][..], &epoch, &[low, edge], &rest].concat());
    prop_oneof![8 => well_formed, 1 => vec(0u8..4, 0..7)]
}

fn op() -> impl Strategy<Value = Op> {
    prop_oneof![
        8 => (key(), vec(any::<u8>(), 0..20)).prop_map(|(key, value)| Op::Put(key, value)),
        2 => key().prop_map(Op::Delete),
        1 => (key(), key()).prop_map(|(a, b)| Op::DeleteRange(a, Some(b))),
        1 => (key(), Just(None)).prop_map(|(from, to)| Op::DeleteRange(from, to)),
    ]
}

fn apply_both(store: &MemoryStore, model: &mut Model, ops: Vec<Op>) {
    let mut writes = WriteBatch::new();
    for op in ops {
        match op {
            Op::Put(key, value) => {
                writes.put(&key, &value);
                model.insert(key, value);
            }
            Op::Delete(key) => {
                writes.delete(&key);
                model.remove(&key);
            }
            Op::DeleteRange(from, Some(to)) => {
                writes.delete_range(&from[..]..&to[..]);
                model.retain(|key, _| *key < from || *key >= to);
            }
            Op::DeleteRange(from, None) => {
                writes.delete_range(&from[..]..);
                model.retain(|key, _| *key < from);
            }
        }
    }
    store.write(&mut writes).unwrap();
    assert!(writes.is_empty());
}

fn collect_remaining(mut walk: Box<dyn Walk + '_>) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut found = Vec::new();
    while let Some(key) = walk.key() {
        found.push((key.to_vec(), walk.value().unwrap().to_vec()));
        walk.next().unwrap();
    }
    found
}

fn model_range(model: &Model, from: &[u8], to: &[u8], backward: bool) -> Vec<(Vec<u8>, Vec<u8>)> {
    let within = model.iter().filter(|(key, _)| key[..] >= *from && key[..] < *to);
    let mut found: Vec<_> = within.map(|(key, value)| (key.clone(), value.clone())).collect();
    if backward {
        found.reverse();
    }
    found
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(scaled(50, 200) as u32))]
    #[test]
    fn matches_btreemap(batches in vec(vec(op(), 1..30), 1..6), later in vec(op(), 1..10), ranges in vec((key(), key(), key()), 8)) {
        let store = MemoryStore::new();
        let mut model = Model::new();
        for batch in batches {
            apply_both(&store, &mut model, batch);
        }
        prop_assert_eq!(store.held_bytes(), store.counted_bytes(), "the running total must match a recount");
        for (key, value) in &model {
            prop_assert_eq!(store.get(key).unwrap().map(Vec::from), Some(value.clone()));
        }
        let mut walks = Vec::new();
        for (from, to, ahead) in &ranges {
            for backward in [false, true] {
                let expected = model_range(&model, from, to, backward);
                prop_assert_eq!(collect_remaining(store.walk(from, to, backward).unwrap()), &expected[..]);
                let mut walk = store.walk(from, to, backward).unwrap();
                walk.seek(ahead).unwrap();
                let ahead = expected.iter().filter(|(key, _)| if backward { key <= ahead } else { key >= ahead });
                prop_assert_eq!(collect_remaining(walk), ahead.cloned().collect::<Vec<_>>());
                walks.push((store.walk(from, to, backward).unwrap(), expected));
            }
        }
        apply_both(&store, &mut model, later);
        for (walk, expected) in walks {
            prop_assert_eq!(collect_remaining(walk), expected, "an iterator must not see later writes");
        }
    }
}

#[test]
fn sampling_stays_in_range_and_covers_every_entry() {
    let store = MemoryStore::new();
    store.begin_touch(7);
    let mut writes = WriteBatch::new();
    let record = |epoch: u8, slot: u8, number: u16| [&[1, 0, 0, 0, epoch, slot][..], &number.to_be_bytes()].concat();

    // Fill two shards very unevenly within the range, and add entries on both sides of it.
    for number in 0..900 {
        writes.put(record(1, 5, number), [0; 90]);
    }

    for number in 0..100 {
        writes.put(record(1, 60, number), [0; 90]);
    }
    for number in 0..500 {
        writes.put(record(if number % 2 == 0 { 0 } else { 2 }, 5, number), [0; 90]);
    }

    store.write(&mut writes).unwrap();
    let (from, to) = (record(1, 0, 0), record(2, 0, 0));
    let mut hits: BTreeMap<Vec<u8>, u32> = BTreeMap::new();
    let mut remaining = 20_000;
    store.pick(&from, &to, 1, &mut |key, touch| {
        assert!(*key >= from[..] && *key < to[..] && touch == 7);
        *hits.entry(key.to_vec()).or_default() += 1;
        remaining -= 1;
        remaining > 0
    });

    assert_eq!(hits.len(), 1000);
    assert!(hits.values().all(|&times| times < 100), "{:?}", hits.values().max());
    store.pick(&record(3, 0, 0), &record(4, 0, 0), 1, &mut |key, _| panic!("{key:?} was sampled from an empty range"));
}

#[test]
fn iterators_never_see_a_partial_batch() {
    // Two records in different shards and an entry in a third, which are always written together.
    let keys = [&b"\x01\0\0\0\0\x00\x01a"[..], b"\x01\0\0\0\0\x3f\x01b", b"\x03\0\0\0\0when"];
    let store = Arc::new(MemoryStore::new());
    let write = move |store: &MemoryStore, round: u32| {
        let mut writes = WriteBatch::new();
        for key in &keys {
            writes.put(key, round.to_le_bytes());
        }
        store.write(&mut writes).unwrap();
    };
    write(&store, 0);
    let writer = Env::current().spawn("writer", {
        let store = Arc::clone(&store);
        move || {
            for round in 1..3000 {
                write(&store, round);
            }
        }
    });

    for round in 0..3000 {
        let found = collect_remaining(store.walk(b"", b"\xff", round % 2 == 0).unwrap());
        assert!(found.len() == 3 && found.iter().all(|(_, value)| *value == found[0].1), "{found:?}");
    }
    assert!(writer.unwrap().join());
}

#[test]
fn an_invalid_operation_rejects_the_whole_batch() {
    let store = MemoryStore::new();
    let mut writes = WriteBatch::new();
    writes.put(b"first", b"1");
    writes.merge(b"second", b"2");
    assert_eq!(store.write(&mut writes).unwrap_err().kind(), &crate::ErrorKind::InvalidArgument);
    assert!(store.get(b"first").unwrap().is_none());

    assert!(writes.is_empty(), "a rejected batch must be cleared");
    writes.put(b"first", b"1");
    writes.put(vec![0; 1 << 16], b"a key that is too long");
    assert_eq!(store.write(&mut writes).unwrap_err().kind(), &crate::ErrorKind::InvalidArgument);
    assert!(store.get(b"first").unwrap().is_none());
}

#[test]
fn deleting_entries_frees_their_memory() {
    let store = MemoryStore::new();
    let empty = store.held_bytes();
    let mut writes = WriteBatch::new();
    for number in 0..10_000u32 {
        writes.put([&b"\x01\0\0\0\0"[..], &(number * 7).to_be_bytes()[2..], b"key"].concat(), [0; 100]);
    }
    store.write(&mut writes).unwrap();
    assert!(store.held_bytes() > empty + 10_000 * 110);
    writes.delete_range(b"\x01".as_slice()..b"\x02");
    store.write(&mut writes).unwrap();
    assert!(store.held_bytes() <= empty, "the emptied store uses {} bytes, up from {empty}", store.held_bytes());
}

#[test]
fn large_deletions_are_freed_by_the_caller_that_takes_them() {
    let store = MemoryStore::new();
    let mut writes = WriteBatch::new();
    let empty = store.held_bytes();
    for (zone, count, is_queued) in [(1, 2000, false), (1, 2000, true), (2, 2000, true), (2, 20, false)] {
        for number in 0_u16..count {
            writes.put([&[zone, 0, 0, 0, 0, 7][..], &number.to_be_bytes()].concat(), [0; 100]);
        }
        writes.delete_range([zone]..[zone + 1]);
        store.write(&mut writes).unwrap();
        assert_eq!((store.take_garbage().is_some(), store.held_bytes()), (is_queued, empty), "{count} of zone {zone}");
    }
}

#[test]
fn a_write_during_a_snapshot_copies_no_other_record() {
    let store = MemoryStore::new();
    let mut writes = WriteBatch::new();
    let key = |number: u8| [1, 0, 0, 0, 0, 7, number];
    for number in 0..4 {
        writes.put(key(number), [0; 200]);
    }

    store.write(&mut writes).unwrap();
    let snapshot = store.freeze().unwrap();
    writes.put(key(0), [1; 200]);
    store.write(&mut writes).unwrap();
    let address = |store: &dyn Store| store.walk(&key(1), &key(2), false).unwrap().value().unwrap().as_ptr();
    assert_eq!(address(&store), address(&*snapshot));
    assert_eq!(snapshot.get(&key(0)).unwrap().unwrap(), [0; 200]);
}

#[test]
#[cfg(debug_assertions)]
fn multi_shard_batch_blocks_snapshots_but_not_writers() {
    let keys = [[1, 0, 0, 0, 0, 0], [1, 0, 0, 0, 0, 63]];
    for bug in ["", "cmd_shards_without_gate"] {
        let store = Arc::new(MemoryStore::in_env(&Env::current()));
        let second = store.shards[63].read();
        let shared = store.clone();
        let writer = Env::current().spawn("writer", move || {
            aidb_env::testing::plant(bug);
            let mut writes = WriteBatch::new();
            for key in &keys {
                writes.put(key, b"new");
            }
            shared.write(&mut writes).unwrap();
        });

        while store.get(&keys[0]).unwrap().is_none() {
            std::hint::spin_loop();
        }
        assert!(store.shards[0].try_write().is_some() && store.gate.try_read().is_some());
        assert_eq!(store.gate.try_write().is_none(), bug.is_empty());
        drop(second);
        assert!(writer.unwrap().join());
    }
}
