//! Compares the table, and clones of it, with an ordered map.

use super::*;
use crate::base::test_scale::scaled;
use proptest::collection::vec;
use proptest::prelude::*;
use std::collections::BTreeMap;

/// Maps each key to its value and touch.
type Model = BTreeMap<Vec<u8>, (Vec<u8>, u32)>;

#[derive(Clone, Debug)]
enum Step {
    Put(Vec<u8>, usize),
    /// Overwrites or removes a few existing keys, starting at this one.
    Change(Vec<u8>, Option<usize>),
    RemoveRange(Vec<u8>, Vec<u8>),
    Clone,
}

/// Generates keys at root and branch boundaries, keys that share a path, and keys shorter than a path.
fn key() -> impl Strategy<Value = Vec<u8>> {
    let bytes = |len| vec(prop::sample::select(&[0u8, 1, 0x10, 0xff][..]), len);
    prop_oneof![
        6 => (0u8..3, bytes(0..8)).prop_map(|(root, rest)| [&[1, 0, 0, 0, 0, root], &rest[..]].concat()),
        2 => bytes(0..4).prop_map(|rest| [&[1, 0, 0, 0, 0, 1, 9, 9, 9, 9, 9], &rest[..]].concat()),
        1 => bytes(0..7),
    ]
}

fn step() -> impl Strategy<Value = Step> {
    let len = || prop_oneof![8 => 0usize..20, 1 => 1023usize..1025];
    prop_oneof![
        80 => (key(), len()).prop_map(|(key, len)| Step::Put(key, len)),
        10 => (key(), prop::option::of(len())).prop_map(|(key, len)| Step::Change(key, len)),
        1 => (key(), key()).prop_map(|(from, to)| Step::RemoveRange(from, to)),
        2 => Just(Step::Clone),
    ]
}

fn assert_matches_model(table: &RecordTable, model: &Model, seek_keys: &[Vec<u8>]) {
    let mut cursor = table.cursor();
    for from in seek_keys.iter().chain([&Vec::new()]) {
        assert_eq!(table.get(from).is_some(), model.contains_key(from));
        cursor.seek(from);
        for (key, (value, touch)) in model.range(from.clone()..) {
            assert_eq!((cursor.key(), cursor.value()), (Some(&key[..]), &value[..]));
            assert_eq!(table.get(key).map(|entry| (entry.value(), entry.touch())), Some((&value[..], *touch)));
            cursor.next();
        }

        assert_eq!(cursor.key(), None);
        cursor.seek_below(from);
        for (key, _) in model.range(..from.clone()).rev() {
            assert_eq!(cursor.key(), Some(&key[..]));
            cursor.prev();
        }
        assert_eq!(cursor.key(), None);
    }
    assert_eq!(table.len_around(&[], &[0xff; 12]), model.len());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(scaled(50, 1000) as u32))]
    #[test]
    fn matches_btreemap(seed: u64, steps in vec(step(), 0..400), seek_keys in vec(key(), 3)) {
        let mut table = RecordTable::new(seed);
        let mut model = Model::new();
        let mut clones = Vec::new();
        for (touch, step) in (0u32..).zip(steps) {
            let (keys, len) = match step {
                Step::Put(key, len) => (vec![key], Some(len)),
                Step::Change(from, len) => (model.range(from..).map(|(key, _)| key.clone()).take(5).collect(), len),
                Step::RemoveRange(from, to) => {
                    table.remove_range(&from, Some(&to), &mut RemovedRecords::default());
                    model.retain(|key, _| *key < from || *key >= to);
                    continue;
                }
                Step::Clone => {
                    clones.push((table.clone(), model.clone()));
                    continue;
                }
            };
            for key in keys {
                if let Some(value) = len.map(|len| vec![touch as u8; len]) {
                    table.insert(&key, &value, touch);
                    model.entry(key).or_insert((Vec::new(), touch)).0 = value;
                } else {
                    table.remove(&key);
                    model.remove(&key);
                }
            }
        }
        assert_matches_model(&table, &model, &seek_keys);
        for key in model.keys() {
            table.remove(key);
        }
        prop_assert_eq!((table.held_bytes(), table.roots.len()), (0, 0));
        for (table, model) in &clones {
            assert_matches_model(table, model, &seek_keys);
        }
    }
}

#[test]
fn a_write_during_a_snapshot_copies_one_bucket() {
    let key = |number: u64| [&[1, 0, 0, 0, 0, 0][..], &crate::base::hash::scatter(number).to_be_bytes()].concat();
    let mut table = RecordTable::new(7);
    for number in 0..5000 {
        table.insert(&key(number), b"old", 0);
    }
    let snapshot = table.clone();
    table.insert(&key(0), b"new", 0);
    let is_copied = |key: &Vec<u8>| !std::ptr::eq(table.get(key).unwrap(), snapshot.get(key).unwrap());
    assert!((1..=BUCKET_ENTRIES_MAX).contains(&(0..5000).map(key).filter(is_copied).count()));
}

#[test]
fn a_long_record_changes_its_length_in_place_unless_it_is_shared() {
    let key = b"\x01\0\0\0\0 any position and a name";
    let mut table = RecordTable::new(1);
    let address = |table: &RecordTable| table.get(key).unwrap().value().as_ptr();
    table.insert(key, &[1; 4200], 0);
    let held_bytes = table.held_bytes();

    table.insert(key, &[2; 4210], 0);
    let padded = address(&table);
    for len in [4300, 4300, 4150] {
        table.insert(key, &vec![3; len], 0);
        assert_eq!(table.get(key).unwrap().owned_value(), vec![3; len]);
        assert_eq!((address(&table), table.held_bytes()), (padded, held_bytes));
    }

    let clone = table.clone();
    for len in [4160, 9000, 150 << 10, 200 << 10, 1024, 10] {
        table.insert(key, &vec![4; len], 0);
        assert_eq!(table.get(key).unwrap().owned_value(), vec![4; len]);
    }
    assert_eq!(clone.get(key).unwrap().value(), [3; 4150]);
}
