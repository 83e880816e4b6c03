//! Compares [`SortedMap`] with `BTreeMap` while both grow and shrink.

use super::*;
use crate::base::hash::scatter;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Included, Unbounded};

fn assert_same(map: &SortedMap<u64, u64>, model: &BTreeMap<u64, u64>) {
    assert_eq!(map.len(), model.len());
    assert!(map.iter().eq(model) && map.iter().rev().eq(model.iter().rev()));
    assert!(map.clone().into_iter().eq(model.clone()));

    let len_min = if map.chunks.is_empty() { 0 } else { CHUNK_LEN_MIN };
    for chunk in 0..=map.chunks.len() {
        assert!((len_min..=CHUNK_LEN_MAX).contains(&map.chunk(chunk).len()));
    }
}

#[test]
fn a_sorted_map_matches_a_btree_map() {
    for keys in [4, 40, 400, 4_000] {
        let mut map = SortedMap::new();
        let mut model = BTreeMap::new();
        for step in 0..keys * 8 {
            let key = scatter(step) % keys;
            let is_growing = step / (keys * 2) % 2 == 0;
            match (scatter(!step) % 4, is_growing) {
                (0, true) => assert_eq!(map.entry(key).or_insert(step), model.entry(key).or_insert(step)),
                (1 | 2, true) => assert_eq!(map.insert(key, step), model.insert(key, step)),
                (0, false) => assert_eq!(map.pop_first(), model.pop_first()),
                _ => assert_eq!(map.remove(&key), model.remove(&key)),
            }
            assert_eq!(map.get(&(key / 2)), model.get(&(key / 2)));

            let bound = |kind: u64, key| [Included(key), Excluded(key), Unbounded][kind as usize % 3];
            let range = (bound(step, key), bound(step / 3, key + 1 + step % 7));
            assert_eq!(map.range(range).next(), model.range(range).next());
            assert_eq!(map.range(range).next_back(), model.range(range).next_back());

            if step % (keys / 4) == 0 {
                assert!(map.iter_mut().eq(&mut model));
                assert_same(&map, &model);

                let (mut map, mut model) = (map.clone(), model.clone());
                let keep = |key: &u64, value: &mut u64| {
                    *value += 1;
                    key.is_multiple_of(5)
                };
                map.retain(keep);
                model.retain(keep);
                assert_same(&map, &model);
            }
        }
    }
}

#[test]
fn a_sorted_set_matches_a_btree_set() {
    let mut set = SortedSet::new();
    let mut model = BTreeSet::new();
    for step in 0..4_000 {
        let value = scatter(step) % 400;
        match scatter(!step) % 100 {
            0 => {
                set.retain(|kept| *kept != value);
                model.retain(|kept| *kept != value);
            }
            1 => {
                let mut other = SortedSet::from_iter(value..value + 9);
                set.append(&mut other);
                model.extend(value..value + 9);
                assert!(other.is_empty());
            }
            2..60 => assert_eq!(set.insert(value), model.insert(value)),
            _ => assert_eq!(set.remove(&value), model.remove(&value)),
        }

        assert_eq!(set.contains(&(value / 2)), model.contains(&(value / 2)));
        assert_eq!((set.len(), set.first(), set.last()), (model.len(), model.first(), model.last()));
    }
    assert!(set.iter().eq(&model));
}
