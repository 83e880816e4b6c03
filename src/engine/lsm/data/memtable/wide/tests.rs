//! Compares the wide memtable with a sorted vector step by step, and runs readers alongside the writer.

use super::*;
use crate::base::hash::hash64;
use crate::base::key::{ValueKind, compare};
use crate::lsm::data::internal_iterator::InternalIterator;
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

type Entry = (Vec<u8>, Tag, Vec<u8>);

#[derive(Default)]
struct Pair {
    wide: Arc<WideTable>,
    sorted: Vec<Entry>,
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
        self.sorted.insert(self.rank(&key, tag, false), (key.clone(), tag, value));
        self.keys.push(key);
    }

    /// Picks a random key that may or may not be in the table.
    fn random_key(&self, shape: KeyShape, rng: &mut Rng) -> Vec<u8> {
        match (self.keys.len() as u64, rng.below(4)) {
            (0, _) | (_, 0) => shape.key(rng, rng.0 % 3000),
            (len, _) => self.keys[rng.below(len) as usize].clone(),
        }
    }

    /// Returns the number of entries before the given one, which itself counts if `is_inclusive`.
    fn rank(&self, key: &[u8], tag: Tag, is_inclusive: bool) -> usize {
        self.sorted.partition_point(|entry| match compare((&entry.0, entry.1), (key, tag)) {
            std::cmp::Ordering::Equal => is_inclusive,
            order => order.is_lt(),
        })
    }

    fn before(&self, rank: usize) -> Option<&Entry> {
        self.sorted[..rank].last()
    }

    fn assert_same_value(&self, key: &[u8], seq: SeqNum) {
        let found = self.sorted.get(self.rank(key, Tag::seek(seq), false)).filter(|entry| entry.0 == key);
        assert_eq!(self.wide.get(key, seq), found.map(|entry| (entry.1, &entry.2[..])), "{key:?} at {seq}");
    }

    fn assert_same_contents(&self) {
        let mut cursor = self.wide.iter();
        cursor.seek_to_first().unwrap();
        for expected in &self.sorted {
            assert_eq!(entry_at(&cursor).as_ref(), Some(expected));
            cursor.next().unwrap();
        }
        assert!(!cursor.valid());

        cursor.seek_to_last().unwrap();
        for expected in self.sorted.iter().rev() {
            assert_eq!(entry_at(&cursor).as_ref(), Some(expected));
            cursor.prev().unwrap();
        }
        assert!(!cursor.valid());

        assert_eq!(self.wide.len(), self.sorted.len());
        for (at, key) in self.keys.iter().enumerate() {
            for seq in [at as u64, at as u64 + 1, SeqNum::MAX.0] {
                self.assert_same_value(key, SeqNum(seq));
            }
        }
    }
}

fn entry_at(cursor: &dyn InternalIterator) -> Option<Entry> {
    cursor.valid().then(|| (cursor.key().to_vec(), cursor.tag(), cursor.value().to_vec()))
}

#[test]
fn agrees_with_a_sorted_vector_at_every_step() {
    const STEPS_MIN: u64 = if cfg!(miri) { 150 } else { 1500 };
    for seed in 0..crate::base::test_scale::scaled(14, 84) {
        let shape = SHAPES[seed as usize % SHAPES.len()];
        let mut rng = Rng(seed << 32);
        let mut pair = Pair::default();
        let mut cursors: Vec<_> = (0..3).map(|_| (pair.wide.iter(), None::<Entry>)).collect();
        for _ in 0..STEPS_MIN + rng.below(STEPS_MIN) {
            let (cursor, expected) = &mut cursors[rng.below(3) as usize];
            let key = pair.random_key(shape, &mut rng);
            let seq = SeqNum(rng.below(pair.keys.len() as u64 + 2));
            let rank = |is_inclusive| expected.as_ref().map(|entry| pair.rank(&entry.0, entry.1, is_inclusive));

            let (moved, entry) = match rng.below(24) {
                0 => (cursor.seek(&key, Tag::seek(seq)), pair.sorted.get(pair.rank(&key, Tag::seek(seq), false))),
                1 => (cursor.seek_for_prev(&key, put(seq.0)), pair.before(pair.rank(&key, put(seq.0), true))),
                2 if rng.below(8) == 0 => (cursor.seek_to_first(), pair.sorted.first()),
                3 if rng.below(8) == 0 => (cursor.seek_to_last(), pair.sorted.last()),
                4..=7 => (cursor.next(), rank(true).and_then(|rank| pair.sorted.get(rank))),
                8..=10 => (cursor.prev(), rank(false).and_then(|rank| pair.before(rank))),
                11 => {
                    pair.assert_same_value(&key, seq);
                    (Ok(()), expected.as_ref())
                }
                _ => {
                    pair.insert(shape, &mut rng);
                    (Ok(()), expected.as_ref())
                }
            };
            moved.unwrap();
            *expected = entry.cloned();
            assert_eq!(entry_at(cursor), *expected, "{shape:?}");
        }
        pair.assert_same_contents();
    }
}

#[test]
#[ignore = "long: run with --ignored"]
fn agrees_with_a_sorted_vector_when_deep() {
    for shape in SHAPES {
        let mut rng = Rng(7 << 40);
        let mut pair = Pair::default();
        for _ in 0..12_000 {
            pair.insert(shape, &mut rng);
        }
        let (_, height) = unpack(pair.wide.root.load(Ordering::Relaxed));
        assert!(height >= 3, "{shape:?}: height {height}");
        pair.assert_same_contents();
    }
}

#[test]
fn takes_little_more_memory_than_its_entries() {
    for shape in [KeyShape::Scattered, KeyShape::Ascending] {
        let wide = WideTable::new();
        let mut entry_bytes = 0;
        let mut rng = Rng(3);
        for seq in 1..=20_000 {
            let key = shape.key(&mut rng, seq);
            wide.insert(&key, put(seq), &[7; 100]);
            entry_bytes += key.len() + 8 + 100;
        }
        assert!(wide.bytes() * 2 < entry_bytes * 3, "{shape:?}: {} bytes for {entry_bytes}", wide.bytes());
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
