//! Tests the tree against a `BTreeMap`, and checks that its clones never change.

use super::*;
use proptest::collection::vec;
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};

type Model = BTreeMap<Vec<u8>, Vec<u8>>;

#[derive(Clone, Debug)]
enum Step {
    /// Inserts `count` keys that are `stride` apart, all with the same value length.
    Fill {
        from: u16,
        stride: u16,
        count: u16,
        value_len: usize,
    },
    Insert(Vec<u8>, usize),
    Remove(Vec<u8>),
    RemoveEvery {
        from: u16,
        stride: u16,
        count: u16,
    },
    RemoveAll(BTreeSet<Vec<u8>>),
    RemoveRange(Vec<u8>, Option<Vec<u8>>),
    RemoveAndRestore(Vec<u8>, Vec<u8>),
    /// Keeps a clone, which must never change.
    Freeze,
    Thaw,
}

/// Maps a number to a key. The keys vary in length, and many share long prefixes.
fn numbered(number: u16) -> Vec<u8> {
    let tail = format!("{number:05}");
    match number % 4 {
        0 => tail.into_bytes(),
        1 => [b"a long beginning that many keys share/", tail.as_bytes()].concat(),
        2 => [b"a long beginning", tail.as_bytes(), &[0; 9][..usize::from(number / 4 % 10)]].concat(),
        _ => [&number.to_be_bytes()[..], b"\0\0\0\0\0\0\0\0", tail.as_bytes()].concat(),
    }
}

fn key() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![6 => any::<u16>().prop_map(|number| numbered(number % 4000)), 2 => vec(0u8..3, 0..12), 1 => vec(any::<u8>(), 0..300)]
}

fn value_len() -> impl Strategy<Value = usize> {
    prop_oneof![4 => 0..40usize, 3 => 40..400usize, 1 => 1000..3000usize]
}

fn step() -> impl Strategy<Value = Step> {
    let key_run = || (0u16..4000, 1u16..9, 1u16..600);
    prop_oneof![
        4 => (key_run(), value_len()).prop_map(|((from, stride, count), value_len)| Step::Fill { from, stride, count, value_len }),
        4 => (key(), value_len()).prop_map(|(key, len)| Step::Insert(key, len)),
        2 => key().prop_map(Step::Remove),
        2 => key_run().prop_map(|(from, stride, count)| Step::RemoveEvery { from, stride, count }),
        2 => (key(), key()).prop_map(|(a, b)| Step::RemoveRange(a.clone().min(b.clone()), Some(a.max(b)))),
        2 => key_run().prop_map(|(from, stride, count)| Step::RemoveAll(self::key_run(from, stride, 4 * count).collect())),
        1 => proptest::collection::btree_set(key(), 0..12).prop_map(Step::RemoveAll),
        1 => key().prop_map(|key| Step::RemoveRange(key, None)),
        1 => (key(), key()).prop_map(|(a, b)| Step::RemoveAndRestore(a.clone().min(b.clone()), a.max(b))),
        2 => Just(Step::Freeze),
        1 => Just(Step::Thaw),
    ]
}

fn key_run(from: u16, stride: u16, count: u16) -> impl Iterator<Item = Vec<u8>> {
    (0..count).map(move |index| numbered((from + index * stride) % 4000))
}

fn apply(tree: &mut Tree, model: &mut Model, frozen: &mut Vec<(Tree, Model)>, step: Step) {
    let mut insert = |key: Vec<u8>, len: usize| {
        let value = vec![key.len() as u8 ^ len as u8; len];
        assert_eq!(tree.insert(&key, &value).map(Vec::from), model.insert(key, value));
    };
    match step {
        Step::Fill { from, stride, count, value_len } => {
            for key in key_run(from, stride, count) {
                insert(key, value_len);
            }
        }
        Step::Insert(key, len) => insert(key, len),
        Step::Remove(key) => assert_eq!(tree.remove(&key).map(Vec::from), model.remove(&key)),
        Step::RemoveEvery { from, stride, count } => {
            for key in key_run(from, stride, count) {
                tree.remove(&key);
                model.remove(&key);
            }
        }
        Step::RemoveAll(keys) => {
            let old = tree.remove_all(&Vec::from_iter(keys.iter().map(Vec::as_slice)));
            let expected = keys.iter().map(|key| model.remove(key));
            assert!(old.into_iter().map(|value| value.map(Vec::from)).eq(expected));
        }
        Step::RemoveRange(from, to) => {
            tree.remove_range(&from, to.as_deref(), &mut Removed::default());
            model.retain(|key, _| *key < from || to.as_ref().is_some_and(|to| key >= to));
        }
        Step::RemoveAndRestore(from, to) => {
            let mut removed = Removed::default();
            tree.remove_range(&from, Some(&to), &mut removed);
            tree.restore(&removed);
        }
        Step::Freeze => frozen.push((tree.clone(), model.clone())),
        Step::Thaw => frozen.truncate(frozen.len() / 2),
    }
}

/// Checks the tree's invariants and compares it with the model in both directions.
fn assert_same(tree: &Tree, model: &Model) {
    tree.root.check(b"", None);
    assert_eq!(tree.len(), model.len());
    let mut cursor = tree.cursor();
    cursor.seek(b"");
    for (key, value) in model {
        assert_eq!((cursor.key(), cursor.value()), (Some(&key[..]), &value[..]));
        cursor.next();
    }

    assert_eq!(cursor.key(), None);
    cursor.seek_below(&[0xff; 301]);
    for key in model.keys().rev() {
        assert_eq!(cursor.key(), Some(&key[..]));
        cursor.prev();
    }
    assert_eq!(cursor.key(), None);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]
    #[test]
    fn matches_btreemap_and_clones_never_change(steps in vec(step(), 1..40), probes in vec(key(), 20)) {
        let mut tree = Tree::default();
        let mut model = Model::new();
        let mut frozen = Vec::new();
        for step in steps {
            apply(&mut tree, &mut model, &mut frozen, step);
            tree.root.check(b"", None);
        }
        for probe in probes {
            prop_assert_eq!(tree.get(&probe).map(Vec::from), model.get(&probe).cloned());
            prop_assert_eq!(tree.rank(&probe), model.range(..probe.clone()).count());
            let mut cursor = tree.cursor();
            cursor.seek(&probe);
            prop_assert_eq!(tree.key_at(tree.rank(&probe)), cursor.key().map(Vec::from));
            prop_assert_eq!(tree.nearest(&probe, false), cursor.key().map(Vec::from));
            prop_assert_eq!(cursor.key(), model.range(probe.clone()..).next().map(|(key, _)| &key[..]));
            cursor.seek_below(&probe);
            prop_assert_eq!(tree.nearest(&probe, true), cursor.key().map(Vec::from));
            prop_assert_eq!(cursor.key(), model.range(..probe).next_back().map(|(key, _)| &key[..]));
        }
        assert_same(&tree, &model);
        for (tree, model) in &frozen {
            assert_same(tree, model);
        }
    }
}

fn nodes(tree: &Tree) -> BTreeSet<*const Node> {
    fn visit(node: &Arc<Node>, found: &mut BTreeSet<*const Node>) {
        found.insert(Arc::as_ptr(node));
        for child in &node.children {
            visit(&child.node, found);
        }
    }
    let mut found = BTreeSet::new();
    visit(&tree.root, &mut found);
    found
}

fn filled(count: u32) -> Tree {
    let mut tree = Tree::default();
    for number in 0..count {
        // Multiplying by an odd factor modulo a power of two permutes the numbers.
        let number = number.wrapping_mul(0x9e37_79b1) % count.next_power_of_two();
        tree.insert(format!("key:{number:010}").as_bytes(), &[7; 100]);
    }
    tree
}

#[test]
fn a_write_copies_its_path_once_per_clone() {
    let mut tree = filled(1 << 14);
    let depth = tree.root.check(b"", None);
    let before = nodes(&tree);
    assert!(depth == 3 && before.len() > 400, "{depth} deep, {} nodes", before.len());
    let clone = tree.clone();
    assert_eq!(nodes(&clone), before, "a clone copies nothing");

    let copied = |tree: &Tree| nodes(tree).difference(&before).count();
    tree.insert(b"key:0000000100", &[8; 100]);
    assert_eq!(copied(&tree), depth);
    tree.insert(b"key:0000000100", &[9; 100]);
    tree.remove(b"key:0000000101");
    assert_eq!(copied(&tree), depth, "copied nodes must be updated in place");
    tree.remove_range(b"key:0000000100!", Some(b"key:0000000101"), &mut Removed::default());
    assert_eq!(copied(&tree), depth, "an empty range copies nothing");
    tree.insert(b"key:0000016000", &[8; 100]);
    assert!(copied(&tree) < 2 * depth, "the root must not be copied twice");
    assert_eq!(nodes(&clone), before);
    assert_eq!(clone.get(b"key:0000000100").unwrap(), [7; 100]);
}

#[test]
fn without_clones_nothing_is_copied() {
    let mut tree = filled(1 << 12);
    drop(tree.clone());
    let before = nodes(&tree);
    for number in (0..1 << 12).step_by(7) {
        tree.insert(format!("key:{number:010}").as_bytes(), &[8; 100]);
    }
    assert_eq!(nodes(&tree), before);
}

#[test]
fn range_deletion_writes_few_nodes() {
    let mut tree = filled(1 << 14);
    let clone = tree.clone();
    let before = nodes(&tree);
    let mut removed = Removed::default();
    tree.remove_range(b"key:0000000100", Some(b"key:0000016000"), &mut removed);
    assert_eq!(tree.len(), 100 + (1 << 14) - 16000);
    assert!(nodes(&tree).difference(&before).count() <= 5, "both edges of the range and the root");
    assert!(!removed.nodes.is_empty());
    drop(removed);
    assert_eq!(clone.len(), 1 << 14);
    tree.remove_range(b"", None, &mut Removed::default());
    assert_eq!((tree.len(), tree.held_bytes()), (0, Tree::default().held_bytes()));
}

#[test]
fn sequential_inserts_fill_leaves() {
    for backward in [false, true] {
        let mut tree = Tree::default();
        for number in 0..10_000u32 {
            let number = if backward { 9_999 - number } else { number };
            tree.insert(format!("key:{number:010}").as_bytes(), &[7; 20]);
        }
        let leaves = nodes(&tree).len();
        assert!(leaves < 10_000 / 110, "{leaves} nodes for 10,000 entries");
    }
}

#[test]
fn long_values_are_shared_and_short_ones_copied() {
    let mut tree = Tree::default();
    tree.insert(b"long", &[1; Value::ZERO_COPY_BYTES_MIN]);
    tree.insert(b"short", &[1; Value::ZERO_COPY_BYTES_MIN - 1]);
    let is_shared = |key: &[u8]| tree.get(key).unwrap().as_ptr() == tree.get(key).unwrap().as_ptr();
    assert!(is_shared(b"long"));
    assert!(!is_shared(b"short"));
}

#[test]
fn interleaved_collections_get_separate_leaves() {
    for (lists, len, bytes_max) in [(1, 20_000, 12), (20, 1000, 15), (100, 200, 22)] {
        for step in [1, u64::MAX] {
            let mut tree = Tree::default();
            for (position, id) in (0..len).flat_map(|position| (0..lists).map(move |id: u64| (position, id))) {
                let words = [2, crate::base::hash::scatter(id), step.wrapping_mul(position) ^ 1 << 63];
                tree.insert(words.map(u64::to_be_bytes).as_flattened(), b"123456");
            }
            let bytes_per_element = tree.held_bytes() / tree.len();
            assert!(bytes_per_element <= bytes_max, "{bytes_per_element} bytes per element with {lists} lists");
        }
    }
}

#[test]
fn the_longest_keys_fit_into_leaves_and_separators() {
    let mut tree = Tree::default();
    let mut model = Model::new();
    for number in (0..400_u16).map(|number| number * 7 % 400) {
        let key = [&[7; 65_533][..], &number.to_be_bytes()].concat();
        tree.insert(&key, b"v");
        model.insert(key, b"v".to_vec());
    }
    assert_same(&tree, &model);
}

#[test]
fn set_bits_extends_the_value_without_affecting_clones() {
    let mut tree = Tree::default();
    for number in 0..500 {
        tree.insert(&numbered(number), &vec![1; if number == 7 { 2000 } else { 100 }]);
    }

    let clone = tree.clone();

    for (number, at, len) in [(5, 99, 100), (6, 150, 151), (7, 3, 2000), (900, 2, 3)] {
        let key = numbered(number);
        let old = clone.get(&key);
        assert_eq!(tree.set_bits(&key, at, 6), old);

        let mut expected = Vec::from(old.clone().unwrap_or_default());
        expected.resize(len, 0);
        expected[at] |= 6;
        assert_eq!(tree.get(&key).unwrap(), expected);
        assert_eq!(clone.get(&key), old);
    }
    tree.root.check(&[], None);
}

#[test]
fn batched_removals_empty_a_deep_tree() {
    const KEYS: u32 = 30_000;
    let mut tree = Tree::default();
    let mut model = Model::new();
    for number in 0..KEYS {
        let key = number.wrapping_mul(0x9e37_79b9).to_be_bytes();
        tree.insert(&key, &[7; 30]);
        model.insert(key.to_vec(), vec![7; 30]);
    }
    assert_eq!(tree.root.check(b"", None), 3);
    let frozen = (tree.clone(), model.clone());

    // The first batch is sparse, and the others include keys that are already gone.
    for stride in [300, 7, 2, 1] {
        let keys: Vec<&[u8]> = frozen.1.keys().step_by(stride).map(Vec::as_slice).collect();
        let existed: Vec<_> = keys.iter().map(|key| model.remove(*key).is_some()).collect();
        assert!(tree.remove_all(&keys).iter().map(Option::is_some).eq(existed));
        assert_same(&tree, &model);
    }
    assert!(tree.is_empty());
    assert_same(&frozen.0, &frozen.1);
}
