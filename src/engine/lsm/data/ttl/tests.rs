//! Checks merges onto expiring values against a model that merges eagerly.

use super::{Expiry, ReadPoint, format};
use crate::base::key::{SeqNum, Tag, ValueKind};
use crate::lsm::config::merge::{Append, Merger};
use crate::lsm::core::compaction::{Read, Rewrite};
use crate::lsm::data::internal_iterator::testing::VecIterator;
use crate::lsm::data::internal_iterator::{InternalIterator, MergingIterator};
use crate::lsm::versions::db_iter::{Bounds, Cursor, ReadView};
use proptest::prelude::*;
use std::sync::Arc;

/// An operation on the key, and the time that passes before it.
#[derive(Clone, Debug)]
enum Step {
    Put(u64),
    Delete(u64),
    Expire(u64, u64),
    Merge(u64),
}

type Entries = Vec<(Vec<u8>, Tag, Vec<u8>)>;
/// The value of the key and its expiry time.
type KeyState = Option<(String, u64)>;

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        1 => (0u64..5).prop_map(Step::Put),
        1 => (0u64..5).prop_map(Step::Delete),
        3 => (0u64..5, 0u64..12).prop_map(|(elapsed, ttl)| Step::Expire(elapsed, ttl)),
        9 => (0u64..5).prop_map(Step::Merge),
    ];
    prop::collection::vec(step, 1..14)
}

/// Runs the model. Returns the entries (newest first), each step's time, and the key's state after each step.
fn model(steps: &[Step]) -> (Entries, Vec<u64>, Vec<KeyState>) {
    let mut now = 100;
    let mut entries = Entries::new();
    let mut times = Vec::new();
    let mut state: KeyState = None;
    let mut after: Vec<_> = Vec::new();
    for (seq, step) in (1u8..).zip(steps) {
        let letter = char::from(b'a' + seq - 1).to_string();
        let (Step::Put(elapsed) | Step::Delete(elapsed) | Step::Expire(elapsed, _) | Step::Merge(elapsed)) = step;
        now += elapsed;
        state = state.filter(|(_, expiry)| *expiry > now);
        let (kind, value) = match step {
            Step::Put(_) => (ValueKind::Put, letter.clone().into_bytes()),
            Step::Delete(_) => (ValueKind::Delete, Vec::new()),
            Step::Expire(_, ttl) => (ValueKind::PutTtl, format::with_time(now + ttl, letter.as_bytes())),
            Step::Merge(_) => (ValueKind::TimedMerge, format::with_time(now, letter.as_bytes())),
        };

        state = match step {
            Step::Put(_) => Some((letter, u64::MAX)),
            Step::Delete(_) => None,
            Step::Expire(_, ttl) => Some((letter, now + ttl)),
            Step::Merge(_) => {
                let (before, expiry) = state.unwrap_or((String::new(), u64::MAX));
                Some((before + &letter, expiry))
            }
        };

        entries.insert(0, (b"key".to_vec(), Tag::new(SeqNum(seq.into()), kind), value));
        times.push(now);
        after.push(state.clone());
    }
    (entries, times, after)
}

fn merger() -> Merger {
    Merger { operator: Some(Arc::new(Append::new(""))), name: Some("appends".into()) }
}

fn iterator(layers: &[Entries]) -> MergingIterator {
    let cursor = |layer: &Entries| Box::new(VecIterator::new(layer.clone())) as Box<dyn InternalIterator>;
    MergingIterator::new(layers.iter().map(cursor).collect())
}

/// Reads the key with a forward scan and with a reverse scan.
fn read(layers: &[Entries], at: ReadPoint) -> [Option<String>; 2] {
    [Cursor::seek_to_first, Cursor::seek_to_last].map(|seek| {
        let mut cursor = Cursor::new(iterator(layers), ReadView::at(at, merger()), Bounds::default());
        seek(&mut cursor).unwrap();
        cursor.valid().then(|| String::from_utf8(cursor.value().unwrap().to_vec()).unwrap())
    })
}

/// Compacts `layers` into one while preserving what `readers` see. `top` and `bottom` mean that no newer or older
/// layers exist, respectively. `below` describes when a value in an older layer may expire.
fn compact(layers: &[Entries], readers: &[ReadPoint], top: bool, bottom: bool, below: Expiry) -> Entries {
    let mut iter = iterator(layers);
    let mut written = Entries::new();
    let mut rewrite =
        Rewrite::new(readers.to_vec(), None, merger(), None, Arc::default()).between(|_, _| below, |_| !top);
    let mut out = |(key, tag, value): Read<'_>| {
        written.push((key.to_vec(), tag, value.to_vec()));
        Ok(())
    };
    iter.seek_to_first().unwrap();
    while iter.valid() {
        rewrite.add((iter.key(), iter.tag(), iter.value()), || bottom, &mut out).unwrap();
        iter.next().unwrap();
    }
    rewrite.finish(&mut out).unwrap();
    written
}

/// Returns when the value in `layers` expires: the exact time if `exactly` is set, or else an upper bound.
fn expiry_in(layers: &[Entries], exactly: bool) -> Expiry {
    let expiry = |(_, tag, value): &(Vec<u8>, Tag, Vec<u8>)| {
        let expires = matches!(tag.kind(), ValueKind::PutTtl | ValueKind::Expired);
        expires.then(|| format::decode(value).unwrap().0)
    };
    let entries = || layers.iter().flatten();
    if exactly {
        entries().find(|entry| !entry.1.kind().is_merge()).and_then(expiry).map_or(Expiry::NEVER, Expiry::at)
    } else {
        Expiry::until(entries().filter_map(expiry).max().unwrap_or(0))
    }
}

proptest! {
    #[test]
    fn operands_inherit_the_expiry_of_their_base_value(
        steps in steps(),
        cuts in prop::collection::vec(0usize..14, 0..3),
        snapshot in prop::option::of(0usize..14),
        later in 0u64..12,
        exactly in any::<bool>(),
    ) {
        let (entries, times, after) = model(&steps);
        let newest = steps.len() - 1;
        let at = |step: usize, later: u64| ReadPoint { seq: SeqNum(step as u64 + 1), time: times[step] + later };
        let mut readers: Vec<ReadPoint> = snapshot.iter().map(|step| at((*step).min(newest), 0)).collect();
        readers.push(at(newest, later));
        let expected = |reader: &ReadPoint| {
            let state = after[reader.seq.0 as usize - 1].clone();
            state.filter(|(_, expiry)| *expiry > reader.time).map(|(value, _)| value)
        };
        let check = |layers: &[Entries], when: &str| {
            for reader in &readers {
                assert_eq!(read(layers, *reader), [expected(reader), expected(reader)], "{when}, {reader:?}: {layers:?}");
            }
        };
        // Newest first, as memtables and tables are.
        let mut layers = Vec::new();
        let mut rest = &entries[..];
        for cut in cuts {
            let (layer, tail) = rest.split_at(cut.min(rest.len()));
            layers.push(layer.to_vec());
            rest = tail;
        }
        layers.push(rest.to_vec());
        check(&layers, "as written");
        for layer in (0..layers.len()).rev() {
            let below = expiry_in(&layers[layer + 1..], exactly);
            let bottom = layer + 1 == layers.len();
            layers[layer] = compact(&layers[layer..=layer], &readers,layer == 0, bottom, below);
            check(&layers, "flushed");
        }
        let upper = layers.len().min(2);
        let below = expiry_in(&layers[upper..], exactly);
        let bottom = layers.len() == upper;
        let joined = compact(&layers[..upper], &readers,true, bottom, below);
        layers.splice(..upper, [joined]);
        check(&layers, "compacted in part");
        check(&[compact(&layers, &readers,true, true, Expiry::NEVER)], "compacted");
    }
}

/// Operands written by earlier releases have no commit time, so they outlive their base value.
#[test]
fn an_operand_without_a_time_outlives_the_value() {
    let entry = |seq, kind, value: &[u8]| (b"key".to_vec(), Tag::new(SeqNum(seq), kind), value.to_vec());
    let timed = |time, value: &str| format::with_time(time, value.as_bytes());
    let entries = vec![
        entry(4, ValueKind::TimedMerge, &timed(40, "d")),
        entry(3, ValueKind::Merge, b"c"),
        entry(2, ValueKind::TimedMerge, &timed(20, "b")),
        entry(1, ValueKind::PutTtl, &timed(50, "a")),
    ];

    for (time, expected) in [(49, "abcd"), (50, "cd")] {
        let at = ReadPoint { seq: SeqNum(4), time };
        let expected = [Some(expected.to_owned()), Some(expected.to_owned())];
        assert_eq!(read(std::slice::from_ref(&entries), at), expected);
        assert_eq!(read(&[compact(std::slice::from_ref(&entries), &[at], true, true, Expiry::NEVER)], at), expected);
    }
}
