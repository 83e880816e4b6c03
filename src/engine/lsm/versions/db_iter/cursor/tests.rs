//! Cursor tests that run over a memtable and count how often the internal cursor moves.

use super::*;
use crate::lsm::config::merge::{Append, Merger};
use crate::lsm::data::internal_iterator::testing::Counting;
use crate::lsm::data::memtable::AnyMemtable;
use crate::lsm::data::ranges::{Layer, uncovered};
use crate::lsm::versions::skip_ranges::{SkipRangeReader, SkipRanges};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// A memtable that counts cursor moves.
struct CountingMemtable {
    memtable: AnyMemtable,
    moves: Arc<AtomicUsize>,
    skip_ranges: Arc<SkipRanges>,
    seq: u64,
}

impl CountingMemtable {
    fn new() -> CountingMemtable {
        let memtable = AnyMemtable::new(1 << 20);
        CountingMemtable { memtable, moves: Arc::default(), skip_ranges: Arc::new(SkipRanges::new()), seq: 0 }
    }

    fn write(&mut self, key: u32, kind: ValueKind) {
        self.seq += 1;
        self.skip_ranges.announce(SeqNum(self.seq));
        let value = if kind == ValueKind::Delete { String::new() } else { self.seq.to_string() };
        self.memtable.insert(&key.to_be_bytes(), Tag::new(SeqNum(self.seq), kind), value.as_bytes());
        if self.skip_ranges.is_watched() {
            self.skip_ranges.remove_key(&key.to_be_bytes(), kind);
        }
    }

    fn cursor(&self, seq: u64) -> Cursor {
        self.cursor_within(seq, Bounds::default())
    }

    fn cursor_within(&self, seq: u64, bounds: Bounds) -> Cursor {
        let iter = Counting(self.memtable.iter(), Arc::clone(&self.moves));
        let merger = Merger { operator: Some(Arc::new(Append::new("+"))), name: None };
        let skip_ranges = Some(SkipRangeReader { hints: Arc::clone(&self.skip_ranges) as _, visible_seq: SeqNum(seq) });
        let view = ReadView { skip_ranges, ..ReadView::at(ReadPoint { seq: SeqNum(seq), time: 0 }, merger) };
        let layer = |set| Layer { sets: vec![set], seq: SeqNum(seq) };
        let layers = self.memtable.ranges().into_iter().map(layer).collect();
        let sources =
            uncovered(vec![(Box::new(iter), layers, self.memtable.rewritten())], bounds.limits().into(), false);
        Cursor::new(MergingIterator::new(sources), view, bounds)
    }

    fn moves(&self) -> usize {
        self.moves.swap(0, Ordering::Relaxed)
    }
}

/// Each round pushes a job onto one of many queues, then pops that queue's first job.
#[test]
fn every_queue_gets_a_skip_range() {
    const QUEUES: u32 = 40;
    let mut queues = CountingMemtable::new();
    for job in 0..300 * QUEUES {
        let queue = job % QUEUES;
        let key = (job % QUEUES) << 16 | job;
        queues.write(key, ValueKind::Put);
        let mut cursor = queues.cursor_within(queues.seq, Bounds::from_prefix(&(queue as u16).to_be_bytes()));
        cursor.seek_to_first().unwrap();
        assert_eq!(cursor.key(), key.to_be_bytes());
        let moves = queues.moves();
        assert!(moves < 100, "{moves} moves for job {job}");
        queues.write(key, ValueKind::Delete);
    }
}

/// High-priority jobs are inserted among the tombstones, which keeps splitting the skip range.
#[test]
fn fragments_of_a_skip_range_are_rejoined() {
    let mut queue = CountingMemtable::new();
    for job in 0..2000 {
        queue.write(2 * job, ValueKind::Delete);
    }

    queue.write(5000, ValueKind::Put);
    for job in 0..1000 {
        let key = job * 7919 % 2000 * 2 + 1;
        queue.write(key, ValueKind::Put);
        queue.write(key, ValueKind::Delete);
        queue.cursor(queue.seq).seek_to_first().unwrap();
    }
    let moves = queue.moves();
    assert!(moves < 2000 + 1000 * 50, "{moves} moves");
}

#[test]
fn repeated_pops_do_not_rescan_tombstones() {
    const COUNT: u32 = 5000;
    for from_front in [true, false] {
        let mut queue = CountingMemtable::new();
        for key in 0..COUNT {
            queue.write(key, ValueKind::Put);
        }

        for popped in 0..COUNT {
            let mut cursor = queue.cursor(queue.seq);
            if from_front { cursor.seek_to_first() } else { cursor.seek_to_last() }.unwrap();
            let first = if from_front { popped } else { COUNT - 1 - popped };
            assert_eq!(cursor.key(), first.to_be_bytes());
            let moves = queue.moves();
            assert!(moves < 100, "{moves} moves after {popped} pops");
            queue.write(first, ValueKind::Delete);
        }

        let mut cursor = queue.cursor(queue.seq);
        cursor.seek_to_first().unwrap();
        assert!(!cursor.valid());
        queue.write(COUNT / 2, ValueKind::Put);
        for seek in [Cursor::seek_to_first, Cursor::seek_to_last] {
            let mut cursor = queue.cursor(queue.seq);
            seek(&mut cursor).unwrap();
            assert_eq!(cursor.key(), (COUNT / 2).to_be_bytes());
        }

        let mut before = queue.cursor(u64::from(COUNT));
        before.seek_to_first().unwrap();
        assert_eq!(before.key(), 0u32.to_be_bytes(), "an older reader must still see the deleted keys");
    }
}

#[test]
fn repeated_range_pops_do_not_rescan_deleted_keys() {
    const COUNT: u32 = 2000;
    let mut ranges = CountingMemtable::new();
    for key in 0..4 * COUNT {
        ranges.write(key, ValueKind::Put);
    }

    for popped in 0..COUNT {
        let mut cursor = ranges.cursor(ranges.seq);
        cursor.seek_to_first().unwrap();
        assert_eq!(cursor.key(), (4 * popped).to_be_bytes());
        let moves = ranges.moves();
        assert!(moves < 200, "{moves} moves after {popped} pops");
        ranges.seq += 1;
        let tag = Tag::new(SeqNum(ranges.seq), ValueKind::RangeDelete);
        let end = (4 * popped + 4).to_be_bytes();
        ranges.memtable.insert(&(4 * popped).to_be_bytes(), tag, &end);
    }
}

#[test]
fn skip_ranges_apply_in_both_directions() {
    let mut fixture = CountingMemtable::new();
    for key in 0..300 {
        fixture.write(key, ValueKind::Put);
    }

    fixture.seq += 1;
    let tag = Tag::new(SeqNum(fixture.seq), ValueKind::RangeDelete);
    let end = 250u32.to_be_bytes();
    fixture.memtable.insert(&50u32.to_be_bytes(), tag, &end);
    for key in (260..300).step_by(2) {
        fixture.write(key, ValueKind::Delete);
    }

    let live_keys: Vec<u32> = (0..50).chain(250..260).chain((261..300).step_by(2)).collect();
    for _ in 0..3 {
        let mut cursor = fixture.cursor(fixture.seq);
        cursor.seek(&0u32.to_be_bytes()).unwrap();
        for (at, key) in live_keys.iter().enumerate() {
            assert_eq!(cursor.key(), key.to_be_bytes());
            // Move one step back and forward again.
            cursor.prev().unwrap();
            match at.checked_sub(1) {
                Some(before) => {
                    assert_eq!(cursor.key(), live_keys[before].to_be_bytes());
                    cursor.next().unwrap();
                }
                None => cursor.seek_to_first().unwrap(),
            }
            assert_eq!(cursor.key(), key.to_be_bytes());
            cursor.next().unwrap();
        }
        assert!(!cursor.valid());
    }
}

#[test]
fn reverse_scans_seek_past_many_versions_of_a_key() {
    let mut fixture = CountingMemtable::new();
    fixture.write(1, ValueKind::Put);
    for _ in 0..1000 {
        fixture.write(2, ValueKind::Put);
    }

    fixture.write(3, ValueKind::Put);
    let mut cursor = fixture.cursor(1002);
    cursor.seek_to_last().unwrap();
    let mut keys = Vec::new();
    while cursor.valid() {
        keys.push((cursor.key()[3], cursor.value().unwrap().to_vec()));
        cursor.prev().unwrap();
    }

    assert_eq!(keys, [(3, b"1002".to_vec()), (2, b"1001".to_vec()), (1, b"1".to_vec())]);
    let moves = fixture.moves();
    assert!(moves < 40, "{moves} moves");
    // Versions that are too new for the reader are also skipped by seeking.
    let mut cursor = fixture.cursor(20);
    cursor.seek(&2u32.to_be_bytes()).unwrap();
    assert_eq!(cursor.value().unwrap(), b"20");
    cursor.prev().unwrap();
    assert_eq!(cursor.key(), 1u32.to_be_bytes());
    cursor.next().unwrap();
    assert_eq!(cursor.value().unwrap(), b"20");
    cursor.next().unwrap();
    assert!(!cursor.valid(), "the last key is newer than this reader");
    cursor.seek_to_last().unwrap();
    assert_eq!(cursor.value().unwrap(), b"20");
    let moves = fixture.moves();
    assert!(moves < 120, "{moves} moves");
}

#[test]
fn many_versions_in_one_source_cause_no_seek_in_another() {
    let mut older = CountingMemtable::new();
    for key in 0..100 {
        older.write(key, ValueKind::Put);
    }
    let mut newer = CountingMemtable { seq: older.seq, ..CountingMemtable::new() };
    for version in 0..100 * 50 {
        newer.write(version / 50, ValueKind::Put);
    }

    let sources = [&newer, &older].map(|source| Box::new(Counting(source.memtable.iter(), source.moves.clone())) as _);
    let view = ReadView::at(ReadPoint { seq: SeqNum(newer.seq), time: 0 }, Merger { operator: None, name: None });
    let mut cursor = Cursor::new(MergingIterator::new(sources.into()), view, Bounds::default());
    cursor.seek_to_first().unwrap();
    for key in 0..100 {
        assert_eq!(cursor.value().unwrap(), (150 + 50 * key).to_string().as_bytes());
        cursor.next().unwrap();
    }

    assert!(!cursor.valid());
    assert_eq!(older.moves(), 1 + 100);
    assert!(newer.moves() <= 1 + 100 * 11);
}

#[test]
fn many_versions_resolve_identically_in_both_directions() {
    use ValueKind::{Delete, Merge, Put};
    for last in [&[Put][..], &[Delete], &[Merge], &[Merge, Merge], &[Delete, Merge], &[Put, Merge, Merge]] {
        let mut fixture = CountingMemtable::new();
        fixture.write(1, Put);
        for _ in 0..20 {
            fixture.write(2, Put);
        }

        for kind in last {
            fixture.write(2, *kind);
        }
        fixture.write(3, Put);
        let scan = |first: fn(&mut Cursor) -> Result<()>, step: fn(&mut Cursor) -> Result<()>| {
            let mut cursor = fixture.cursor(fixture.seq);
            first(&mut cursor).unwrap();
            let mut found = Vec::new();
            while cursor.valid() {
                found.push((cursor.key().to_vec(), cursor.value().unwrap().to_vec()));
                step(&mut cursor).unwrap();
            }
            found
        };
        let forward = scan(Cursor::seek_to_first, Cursor::next);
        let mut backward = scan(Cursor::seek_to_last, Cursor::prev);
        backward.reverse();
        assert_eq!(forward, backward, "{last:?}");
        assert_eq!(forward.len(), if last == [Delete] { 2 } else { 3 });
    }
}

#[test]
fn reversing_at_the_first_entry_stays_within_bounds() {
    let mut fixture = CountingMemtable::new();
    let delete_range = |fixture: &mut CountingMemtable, low: u32, high: u32| {
        fixture.seq += 1;
        let tag = Tag::new(SeqNum(fixture.seq), ValueKind::RangeDelete);
        fixture.memtable.insert(&low.to_be_bytes(), tag, &high.to_be_bytes());
    };
    delete_range(&mut fixture, 0, 6);
    fixture.write(0, ValueKind::Put);
    fixture.write(1, ValueKind::Put);
    delete_range(&mut fixture, 1, 2);
    fixture.write(9, ValueKind::Put);
    let bounds = Bounds::from_range(&(2u32.to_be_bytes()..10u32.to_be_bytes()));
    let mut cursor = fixture.cursor_within(fixture.seq, bounds);
    cursor.seek_to_last().unwrap();
    assert_eq!(cursor.key(), 9u32.to_be_bytes());
    cursor.next().unwrap();
    assert!(!cursor.valid(), "the cursor is still on {:?}", cursor.key());
}
