//! Compares the wide memtable with the skip list step by step, and runs readers alongside the writer.

use super::*;
use crate::base::hash::hash64;
use crate::base::key::{ValueKind, compare};
use crate::lsm::data::internal_iterator::InternalIterator;
use crate::lsm::data::memtable::SkipList;
use std::sync::atomic::{AtomicUsize, Ordering as Plain};

fn put(seq: u64) -> Tag {
    Tag::new(SeqNum(seq), ValueKind::Put)
}

/// A seeded random number generator.
struct Rng(u64);

impl Rng {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(1);
        hash64(b"draw", self.0) % bound
    }
}

/// A key distribution. Each one exercises a different aspect of head and prefix handling.
#[derive(Clone, Copy, Debug)]
enum KeyShape {
    /// Short, possibly empty keys over a small alphabet that includes the zero byte used for padding.
    Letters,
    /// Sixteen digits, most of them leading zeros.
    Padded,
    /// Long names that differ after 30 bytes, and some that end there.
    Prefixed,
    /// Sixteen random bytes.
    Scattered,
    /// Few keys with many versions.
    Hot,
    /// Ascending keys.
    Ascending,
    /// Descending keys.
    Descending,
}

const SHAPES: [KeyShape; 7] = [
    KeyShape::Letters,
    KeyShape::Padded,
    KeyShape::Prefixed,
    KeyShape::Scattered,
    KeyShape::Hot,
    KeyShape::Ascending,
    KeyShape::Descending,
];

impl KeyShape {
    fn key(self, rng: &mut Rng, inserted: u64) -> Vec<u8> {
        match self {
            KeyShape::Letters => (0..rng.below(12)).map(|_| [0, 1, 255][rng.below(3) as usize]).collect(),
            KeyShape::Padded => format!("{:016}", rng.below(2000)).into_bytes(),
            KeyShape::Prefixed => {
                let name = format!("a name that goes on and on and on/{}/{}", rng.below(3), rng.below(500));
                name.as_bytes()[..name.len() - rng.below(8) as usize].to_vec()
            }
            KeyShape::Scattered => [rng.below(u64::MAX), rng.below(u64::MAX)].map(u64::to_be_bytes).concat(),
            KeyShape::Hot => vec![b'k'; rng.below(3) as usize],
            KeyShape::Ascending => format!("entry{:09}", inserted + rng.below(2)).into_bytes(),
            KeyShape::Descending => format!("entry{:09}", 1_000_000 - inserted).into_bytes(),
        }
    }
}

struct Pair {
    wide: Arc<WideTable>,
    list: Arc<SkipList>,
    keys: Vec<Vec<u8>>,
}

impl Pair {
    fn insert(&mut self, shape: KeyShape, rng: &mut Rng) {
        let seq = self.keys.len() as u64 + 1;
        let kind = if rng.below(8) == 0 { ValueKind::Delete } else { ValueKind::Put };
        let key = shape.key(rng, seq);
        let tag = Tag::new(SeqNum(seq), kind);
        let value = vec![seq as u8; rng.below(20) as usize];
        self.wide.insert(&key, tag, &value);
        self.list.insert(&key, tag, &value);
        self.keys.push(key);
    }

    /// Picks a random key that may or may not be in the table.
    fn random_key(&self, shape: KeyShape, rng: &mut Rng) -> Vec<u8> {
        match (self.keys.len() as u64, rng.below(4)) {
            (0, _) | (_, 0) => shape.key(rng, rng.0 % 3000),
            (len, _) => self.keys[rng.below(len) as usize].clone(),
        }
    }

    fn assert_same_contents(&self) {
        let mut wide = self.wide.iter();
        let mut list = self.list.iter();
        for backwards in [false, true] {
            let start = |iter: &mut dyn InternalIterator| {
                if backwards { iter.seek_to_last() } else { iter.seek_to_first() }.unwrap();
            };
            start(&mut wide);
            start(&mut list);
            let mut seen = 0;
            while assert_same_entry(&wide, &list) {
                seen += 1;
                if backwards { wide.prev() } else { wide.next() }.unwrap();
                if backwards { list.prev() } else { list.next() }.unwrap();
            }
            assert_eq!(seen, self.keys.len());
        }

        assert_eq!(self.wide.len(), self.list.len());
        for (at, key) in self.keys.iter().enumerate() {
            for seq in [at as u64, at as u64 + 1, SeqNum::MAX.0] {
                assert_eq!(self.wide.get(key, SeqNum(seq)), self.list.get(key, SeqNum(seq)), "{key:?} at {seq}");
            }
        }
    }
}

/// Asserts that two cursors are on the same entry. Returns false if both are invalid.
fn assert_same_entry(a: &dyn InternalIterator, b: &dyn InternalIterator) -> bool {
    assert_eq!(a.valid(), b.valid());
    if a.valid() {
        assert_eq!((a.key(), a.tag(), a.value()), (b.key(), b.tag(), b.value()));
    }
    a.valid()
}

#[test]
fn agrees_with_the_skip_list_at_every_step() {
    const STEPS_MIN: u64 = if cfg!(miri) { 150 } else { 1500 };
    for seed in 0..crate::base::test_scale::scaled(14, 84) {
        let shape = SHAPES[seed as usize % SHAPES.len()];
        let mut rng = Rng(seed << 32);
        let mut pair = Pair { wide: Arc::default(), list: Arc::default(), keys: Vec::new() };
        let mut cursors: Vec<_> = (0..3).map(|_| (pair.wide.iter(), pair.list.iter())).collect();
        for _ in 0..STEPS_MIN + rng.below(STEPS_MIN) {
            let number = rng.below(3) as usize;
            let key = pair.random_key(shape, &mut rng);
            let seq = SeqNum(rng.below(pair.keys.len() as u64 + 2));
            let (wide, list) = &mut cursors[number];
            let mut both = |step: &dyn Fn(&mut dyn InternalIterator)| {
                step(wide);
                step(list);
            };

            match rng.below(24) {
                0 => both(&|iter| iter.seek(&key, Tag::seek(seq)).unwrap()),
                1 => both(&|iter| iter.seek_for_prev(&key, put(seq.0)).unwrap()),
                2 if rng.below(8) == 0 => both(&|iter| iter.seek_to_first().unwrap()),
                3 if rng.below(8) == 0 => both(&|iter| iter.seek_to_last().unwrap()),
                4..=7 => both(&|iter| iter.next().unwrap()),
                8..=10 => both(&|iter| iter.prev().unwrap()),
                11 => assert_eq!(pair.wide.get(&key, seq), pair.list.get(&key, seq), "{shape:?}: {key:?} at {seq}"),
                _ => pair.insert(shape, &mut rng),
            }
            let (wide, list) = &cursors[number];
            assert_same_entry(wide, list);
        }
        pair.assert_same_contents();
    }
}

#[test]
#[ignore = "long: run with --ignored"]
fn agrees_with_the_skip_list_when_deep() {
    for shape in SHAPES {
        let mut rng = Rng(7 << 40);
        let mut pair = Pair { wide: Arc::default(), list: Arc::default(), keys: Vec::new() };
        for _ in 0..12_000 {
            pair.insert(shape, &mut rng);
        }
        let (_, height) = unpack(pair.wide.root.load(Ordering::Relaxed));
        assert!(height >= 3, "{shape:?}: height {height}");
        pair.assert_same_contents();
    }
}

#[test]
fn takes_little_more_memory_than_the_skip_list() {
    for shape in [KeyShape::Scattered, KeyShape::Ascending] {
        let wide = WideTable::new();
        let list = SkipList::new();
        let mut rng = Rng(3);
        for seq in 1..=20_000 {
            let key = shape.key(&mut rng, seq);
            wide.insert(&key, put(seq), &[7; 100]);
            list.insert(&key, put(seq), &[7; 100]);
        }
        assert!(wide.bytes() * 4 < list.bytes() * 5, "{shape:?}: {} and {} bytes", wide.bytes(), list.bytes());
    }
}

#[test]
#[should_panic(expected = "inserted twice")]
fn a_duplicate_internal_key_panics() {
    let table = WideTable::new();
    table.insert(b"k", put(1), b"a");
    table.insert(b"a", put(2), b"b");
    table.insert(b"k", put(1), b"c");
}

#[test]
fn long_values_and_empty_keys() {
    let table = WideTable::new();
    let value = vec![5; 3 << 20];
    table.insert(b"", put(1), &value);
    table.insert(&[0xff; KEY_BYTES_MAX], put(2), b"");
    assert_eq!(table.get(b"", SeqNum::MAX), Some((put(1), &value[..])));
    assert_eq!(table.get(&[0xff; KEY_BYTES_MAX], SeqNum::MAX), Some((put(2), &b""[..])));
    assert_eq!(table.get(b"\0", SeqNum::MAX), None);
    assert!(table.bytes() > value.len());
}

/// Returns the key for insert `number`. Keys come in random order, and some repeat.
fn key_of(number: u64) -> Vec<u8> {
    format!("key{:010}", hash64(&number.to_le_bytes(), 0) % 20_000).into_bytes()
}

fn value_of(key: &[u8], seq: u64) -> Vec<u8> {
    [key, format!(":{seq}").as_bytes()].concat()
}

/// Iterates over the whole table in one direction. Returns the number of entries.
fn scan_all(table: &Arc<WideTable>, backwards: bool) -> u64 {
    let mut iter = table.iter();
    if backwards { iter.seek_to_last() } else { iter.seek_to_first() }.unwrap();
    let mut seen = 0;
    let mut last = None::<(Vec<u8>, Tag)>;
    while iter.valid() {
        let current = (iter.key().to_vec(), iter.tag());
        assert_eq!(iter.value(), value_of(&current.0, current.1.seq().0));
        let ordered = |last: &(Vec<u8>, Tag)| {
            let order = compare((&last.0, last.1), (&current.0, current.1));
            if backwards { order.is_gt() } else { order.is_lt() }
        };
        assert!(last.as_ref().is_none_or(ordered), "{last:?} and then {current:?}");
        last = Some(current);
        seen += 1;
        if backwards { iter.prev() } else { iter.next() }.unwrap();
    }
    seen
}

#[test]
#[allow(clippy::disallowed_methods, reason = "real threads are what this tests")]
fn readers_miss_nothing_while_one_writes() {
    const ENTRIES: u64 = if cfg!(miri) { 200 } else { 20_000 };
    let table = Arc::new(WideTable::new());
    let inserted = Arc::new(AtomicUsize::new(0));
    let read = |table: Arc<WideTable>, inserted: Arc<AtomicUsize>, reader: u64| {
        for round in 0.. {
            let done = inserted.load(Plain::Acquire) as u64;
            if done > 0 {
                let number = hash64(&[reader as u8], round) % done;
                let key = key_of(number);
                let (tag, value) = table.get(&key, SeqNum(number + 1)).expect("inserted before");
                assert_eq!((tag.seq(), value), (SeqNum(number + 1), &value_of(&key, number + 1)[..]));
                let mut iter = table.iter();
                iter.seek(&key, tag).unwrap();
                assert_eq!((iter.key(), iter.tag()), (&key[..], tag));
                iter.prev().unwrap();
                if iter.valid() {
                    assert!(compare((iter.key(), iter.tag()), (&key, tag)).is_lt());
                    iter.next().unwrap();
                    assert!(compare((iter.key(), iter.tag()), (&key, tag)).is_le());
                }
            }

            if round % 256 == 0 {
                assert!(scan_all(&table, round % 512 == 0) >= done);
            }
            if done == ENTRIES {
                return;
            }
        }
    };

    let readers: Vec<_> = (0..2)
        .map(|reader| {
            let table = table.clone();
            let inserted = inserted.clone();
            std::thread::spawn(move || read(table, inserted, reader))
        })
        .collect();

    for number in 0..ENTRIES {
        let key = key_of(number);
        table.insert(&key, put(number + 1), &value_of(&key, number + 1));
        inserted.store(number as usize + 1, Plain::Release);
    }

    for reader in readers {
        reader.join().unwrap();
    }
}

#[test]
#[allow(clippy::disallowed_methods, reason = "a test of real threads")]
fn several_writers_lose_no_entry() {
    for shape in SHAPES {
        let table = Arc::new(WideTable::with_filter(1 << 16));
        let mut rng = Rng(7);
        let count = if cfg!(miri) { 200 } else { 6000 };
        let keys: Vec<_> = (0..count).map(|inserted| shape.key(&mut rng, inserted)).collect();
        let mut entries: Vec<_> = keys.iter().zip(1..).map(|(key, seq)| (&key[..], put(seq), &key[..])).collect();
        let next = AtomicUsize::new(0);
        let write = || {
            while let Some(chunk) = entries.chunks(5).nth(next.fetch_add(1, Plain::Relaxed)) {
                table.insert_shared(chunk, &std::thread::yield_now);
                assert!(chunk.iter().all(|(key, tag, value)| table.get(key, tag.seq()) == Some((*tag, *value))));
            }
        };

        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(write);
            }
        });
        entries.sort_by(|a, b| compare((a.0, a.1), (b.0, b.1)));
        let mut iter = table.iter();
        iter.seek_to_first().unwrap();
        for entry in &entries {
            assert_eq!((iter.key(), iter.tag(), iter.value()), *entry, "{shape:?}");
            iter.next().unwrap();
        }
        assert!(!iter.valid() && table.len() == entries.len());
    }
}
