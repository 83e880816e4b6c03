//! Loom models for the wide memtable, which check readers at every step of inserts, splits and tree growth.
//!
//! Run them with `RUSTFLAGS="--cfg loom"` and
//! `cargo test --release -p aidb-engine --no-default-features --lib lsm::data::memtable::wide::model`, which takes seconds.
//!
//! Each model prefills a table, then runs one writer and one reader in every relevant interleaving. The reader first
//! checks which inserts have returned. It must find all of those, intact and in order, and may find others. Further
//! models run two writers, and planted bugs show that the models detect errors.

use super::*;
use crate::base::key::ValueKind;
use crate::lsm::data::internal_iterator::InternalIterator;
use crate::lsm::data::memtable::any::PlantedBugs;
use loom::sync::atomic::AtomicUsize as Counter;
use std::sync::atomic::AtomicUsize;

/// Reads the table and asserts that the given keys are present.
type Reader = fn(&Arc<WideTable>, &[&str]);

fn insert(table: &WideTable, key: &str, seq: usize) {
    table.insert(key.as_bytes(), Tag::new(SeqNum(seq as u64 + 1), ValueKind::Put), key.as_bytes());
}

fn check(before: &'static [&str], during: &'static [&str], read: Reader) {
    let runs = explore(PlantedBugs::default(), before, during, read);
    println!("{} keys, then {during:?}: {runs} runs", before.len());
    assert!(runs > 1, "only one interleaving was explored");
}

/// Runs a writer and a reader in every interleaving. Returns the number of interleavings.
fn explore(planted: PlantedBugs, before: &'static [&str], during: &'static [&str], read: Reader) -> usize {
    let runs = std::sync::Arc::new(AtomicUsize::new(0));
    let run_counter = runs.clone();
    let mut model = loom::model::Builder::new();
    model.max_branches = 20_000;
    model.check(move || {
        run_counter.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        let table = Arc::new(WideTable::build(None, planted));
        for (seq, key) in before.iter().enumerate() {
            insert(&table, key, seq);
        }

        let returned = Arc::new(Counter::new(0));
        let writer = loom::thread::spawn({
            let table = table.clone();
            let returned = returned.clone();
            move || {
                for (number, key) in during.iter().enumerate() {
                    insert(&table, key, before.len() + number);
                    returned.store(number + 1, Ordering::Release);
                }
            }
        });

        let completed = returned.load(Ordering::Acquire);
        let known: Vec<&str> = before.iter().chain(&during[..completed]).copied().collect();
        read(&table, &known);
        writer.join().unwrap();
    });
    runs.load(std::sync::atomic::Ordering::Relaxed)
}

fn get_last(table: &Arc<WideTable>, known: &[&str]) {
    let key = known[known.len() - 1];
    let found = table.get(key.as_bytes(), SeqNum::MAX).expect("inserted before");
    assert_eq!(found.1, key.as_bytes());
}

fn get_largest(table: &Arc<WideTable>, known: &[&str]) {
    let key = known.iter().max().expect("there is a key");
    let found = table.get(key.as_bytes(), SeqNum::MAX).expect("inserted before");
    assert_eq!(found.1, key.as_bytes());
}

fn walk(table: &Arc<WideTable>, known: &[&str], backwards: bool) {
    let mut iter = table.iter();
    if backwards { iter.seek_to_last() } else { iter.seek_to_first() }.unwrap();
    let mut seen = Vec::new();
    while iter.valid() {
        assert_eq!(iter.key(), iter.value());
        seen.push(String::from_utf8(iter.key().to_vec()).unwrap());
        if backwards { iter.prev() } else { iter.next() }.unwrap();
    }

    if backwards {
        seen.reverse();
    }
    assert!(seen.is_sorted(), "{seen:?}");
    assert!(known.iter().all(|key| seen.iter().any(|other| other == key)), "{known:?} in {seen:?}");
}

fn walk_forwards(table: &Arc<WideTable>, known: &[&str]) {
    walk(table, known, false);
}

fn walk_backwards(table: &Arc<WideTable>, known: &[&str]) {
    walk(table, known, true);
}

const READERS: [Reader; 4] = [get_last, get_largest, walk_forwards, walk_backwards];

#[test]
fn insert_without_split() {
    for read in READERS {
        check(&["c"], &["b", "a"], read);
    }
}

#[test]
fn the_root_leaf_is_split() {
    for read in READERS {
        check(&["d", "b", "f"], &["c", "e"], read);
    }
}

#[test]
fn append_to_full_last_leaf() {
    for read in READERS {
        check(&["a", "b", "c"], &["d", "e"], read);
    }
}

#[test]
fn middle_leaf_split() {
    // The leaves are a b | c d e | g h with the same long prefix, which the middle one skips.
    const FILLED: &[&str] = &["prefix/a", "prefix/c", "prefix/g", "prefix/b", "prefix/h", "prefix/d", "prefix/e"];
    for read in READERS {
        check(FILLED, &["prefix/da"], read);
    }
}

#[test]
#[should_panic(expected = "prefix/")]
fn skipping_the_order_recheck_misses_entries() {
    const FILLED: &[&str] = &["prefix/a", "prefix/c", "prefix/g", "prefix/b", "prefix/h", "prefix/d", "prefix/e"];
    explore(PlantedBugs { chooses_once: true, ..PlantedBugs::default() }, FILLED, &["prefix/da"], walk_backwards);
}

#[test]
#[should_panic(expected = "inserted before")]
fn stopping_at_leaf_end_misses_entries() {
    let planted = PlantedBugs { stops_at_leaf_end: true, ..PlantedBugs::default() };
    // The right half starts at `d`, but a lookup for `d` lands in the left half first.
    explore(planted, &["b", "f", "d"], &["c"], get_last);
}

#[test]
fn a_range_with_its_own_prefix_is_split_off() {
    // The left half of the last leaf is replaced by a leaf that skips a prefix, while the target lies in the right
    // half.
    const FILLED: &[&str] = &["k/aaaaaa", "k/bbbbb1", "k/bbbbb2", "k/bbbbb3", "k/bbbbb4"];
    for read in READERS {
        check(FILLED, &["k/bbbbb5", "k/bbbbb35"], read);
    }
}

#[test]
fn an_inner_node_is_split() {
    const FILLED: &[&str] = &["c", "g", "k", "o", "a", "e", "i", "m", "q", "b", "d"];
    for read in READERS {
        check(FILLED, &["da", "ca"], read);
    }
}

#[test]
fn append_to_full_last_inner_node() {
    const FILLED: &[&str] = &["a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l"];
    for read in READERS {
        check(FILLED, &["m"], read);
    }
}

/// Runs two writers that insert one key each. Each must then find its own key, regardless of the other's progress.
fn two_writers(planted: PlantedBugs, before: &'static [&str], keys: [&'static str; 2]) {
    let mut model = loom::model::Builder::new();
    model.max_branches = 20_000;
    model.preemption_bound = Some(2);
    model.check(move || {
        let table = Arc::new(WideTable::build(None, planted));
        for (seq, key) in before.iter().enumerate() {
            insert(&table, key, seq);
        }

        let add = move |table: &Arc<WideTable>, key: &str| {
            let entry = (key.as_bytes(), Tag::new(SeqNum(99), ValueKind::Put), key.as_bytes());
            table.insert_shared(&[entry], &loom::thread::yield_now);
            walk_forwards(table, &[before, &[key]].concat());
        };
        let thread_table = table.clone();
        let first = loom::thread::spawn(move || add(&thread_table, keys[0]));
        add(&table, keys[1]);
        first.join().unwrap();
        for read in READERS {
            read(&table, &[before, &keys].concat());
        }
    });
}

/// The leaves are a b | c d e | g h.
const MIDDLE_IS_FULL: &[&str] = &["a", "c", "g", "b", "h", "d", "e"];

#[test]
fn two_writers_fill_and_split_leaves() {
    two_writers(PlantedBugs::default(), &["c"], ["a", "b"]);
    two_writers(PlantedBugs::default(), &["b", "d"], ["a", "c"]);
    two_writers(PlantedBugs::default(), &["a", "b", "c"], ["d", "e"]);
    two_writers(PlantedBugs::default(), MIDDLE_IS_FULL, ["da", "db"]);
    two_writers(PlantedBugs::default(), &["a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l"], ["m", "ka"]);
}

#[test]
#[should_panic(expected = "] in [")]
fn unlatched_split_hides_concurrent_inserts() {
    two_writers(PlantedBugs { new_leaves_open: true, ..PlantedBugs::default() }, MIDDLE_IS_FULL, ["da", "db"]);
}
