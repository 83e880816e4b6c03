//! Encodes bytes as a delta against *sources* that the decoder has too.
//!
//! A cluster logs each write's commands next to the values that they stored; see [`raft_log`](super::raft_log). Most
//! of a large command is such a value, so referring to it keeps the Raft log from doubling in size.
//!
//! A delta alternates between literals and copies, and ends with a literal. All numbers are varints:
//!
//! | part | fields |
//! |---|---|
//! | literal | length, bytes |
//! | copy | the source, counted back from 0 for the last one; offset in it; length |
//!
//! The encoder indexes a few *anchors* in each source, looks for them at every position, and extends a match in both
//! directions. It takes linear time, and a match that it misses only costs space.
//!
//! **Invariant:** decoding returns the encoded bytes. **Checked by** `deltas_round_trip`.

use aidb_engine::base::coding::{Decoder, get_u64, put_slice, put_varint};

const ANCHOR_BYTES: usize = 16;
/// Shorter matches save too little. This is also the offset of a source's first anchor, past any header.
const COPY_BYTES_MIN: usize = 32;
/// Shorter input is not worth indexing the sources.
const INPUT_BYTES_MIN: usize = 256;
/// The table has this many slots for each anchor, so that few anchors are lost to collisions.
const SLOTS_PER_ANCHOR: usize = 4;

/// A position in a source.
#[derive(Clone, Copy)]
struct Anchor {
    source: usize,
    offset: usize,
}

/// A hash table that keeps the first anchor for each slot.
struct AnchorTable {
    slots: Vec<Option<Anchor>>,
}

impl AnchorTable {
    fn new(sources: &[&[u8]]) -> AnchorTable {
        let mut anchors = Vec::new();
        for (source, bytes) in sources.iter().enumerate().filter(|(_, bytes)| bytes.len() >= 2 * COPY_BYTES_MIN) {
            let last = bytes.len() - ANCHOR_BYTES;
            let doubling = std::iter::successors(Some(COPY_BYTES_MIN), |offset| Some(2 * offset));
            let offsets = doubling.take_while(|offset| *offset < last).chain([last]);
            anchors.extend(offsets.map(|offset| Anchor { source, offset }));
        }

        let mut table = AnchorTable { slots: vec![None; (anchors.len() * SLOTS_PER_ANCHOR).next_power_of_two()] };
        for anchor in anchors {
            let slot = table.slot(sources[anchor.source], anchor.offset);
            table.slots[slot].get_or_insert(anchor);
        }
        table
    }

    fn slot(&self, bytes: &[u8], at: usize) -> usize {
        const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;
        let [first, second] = [at, at + 8].map(|at| get_u64(bytes, at).expect("an anchor lies within its bytes"));
        let hash = (first.wrapping_mul(MULTIPLIER).rotate_left(32) ^ second).wrapping_mul(MULTIPLIER);
        (hash >> 32) as usize & (self.slots.len() - 1)
    }
}

/// Appends a delta for `bytes` to `out`.
pub(super) fn encode<'s>(out: &mut Vec<u8>, bytes: &[u8], sources: impl Iterator<Item = &'s [u8]>) {
    let encoded = if bytes.len() < INPUT_BYTES_MIN { 0 } else { put_copies(out, bytes, &Vec::from_iter(sources)) };
    put_slice(out, &bytes[encoded..]);
}

/// Appends the delta up to the end of its last copy, and returns how many bytes that covers.
fn put_copies(out: &mut Vec<u8>, bytes: &[u8], sources: &[&[u8]]) -> usize {
    let table = AnchorTable::new(sources);
    let mut encoded = 0;
    let mut at = 0;
    while at + ANCHOR_BYTES <= bytes.len() {
        let Some(Anchor { source, offset }) = table.slots[table.slot(bytes, at)] else {
            at += 1;
            continue;
        };

        let (source_before, source_after) = sources[source].split_at(offset);
        let after = common_prefix(&bytes[at..], source_after);
        let before = if after < ANCHOR_BYTES { 0 } else { common_suffix(&bytes[encoded..at], source_before) };
        if before + after < COPY_BYTES_MIN {
            at += 1;
            continue;
        }

        put_slice(out, &bytes[encoded..at - before]);
        for number in [sources.len() - 1 - source, offset - before, before + after] {
            put_varint(out, number as u64);
        }
        at += after;
        encoded = at;
    }
    encoded
}

fn common_prefix(left: &[u8], right: &[u8]) -> usize {
    const BLOCK_BYTES: usize = 64;
    let blocks = left.as_chunks::<BLOCK_BYTES>().0.iter().zip(right.as_chunks::<BLOCK_BYTES>().0);
    let whole = BLOCK_BYTES * blocks.take_while(|(left, right)| left == right).count();
    whole + left[whole..].iter().zip(&right[whole..]).take_while(|(left, right)| left == right).count()
}

fn common_suffix(left: &[u8], right: &[u8]) -> usize {
    left.iter().rev().zip(right.iter().rev()).take_while(|(left, right)| left == right).count()
}

/// Appends the bytes that `delta` encodes to `out`. `sources` must end with those of the encoder. Returns `None` if the
/// delta is malformed.
pub(super) fn decode(out: &mut Vec<u8>, delta: &[u8], sources: &[&[u8]]) -> Option<()> {
    let mut delta = Decoder::new(delta);
    loop {
        out.extend_from_slice(delta.slice()?);
        if delta.is_empty() {
            return Some(());
        }

        let mut number = || usize::try_from(delta.varint()?).ok();
        let source = sources.iter().nth_back(number()?)?;
        out.extend_from_slice(source.get(number()?..)?.get(..number()?)?);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    /// Checks that `bytes` round-trip, and returns the size of their delta.
    fn delta_bytes(bytes: &[u8], sources: &[&[u8]]) -> usize {
        let mut delta = Vec::new();
        encode(&mut delta, bytes, sources.iter().copied());

        let mut decoded = Vec::new();
        assert_eq!(decode(&mut decoded, &delta, &[&[&b"an earlier batch"[..]], sources].concat()), Some(()));
        assert!(decoded == bytes);
        delta.len()
    }

    #[test]
    fn a_stored_value_is_not_repeated() {
        let noise = |at: u64| (at.pow(2).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 56) as u8;
        for length in [300, 10_000, 300_000] {
            for value in [Vec::from_iter((0..length).map(noise)), vec![b'x'; length as usize]] {
                let command = [b"SET key ", &value[..], b"\r\n"].concat();
                assert!(delta_bytes(&command, &[b"count", &[b"header", &value[..], b"trailer"].concat()]) < 64);

                let chunks = Vec::from_iter(value.chunks(4096));
                assert!(delta_bytes(&command, &chunks) < 64 + 16 * chunks.len());
            }
        }
    }

    proptest! {
        #[test]
        fn deltas_round_trip(
            sources in vec(vec(0..2u8, 0..400), 1..4),
            parts in vec((0..4usize, 0..400usize, 0..400usize, vec(0..2u8, 0..40)), 0..8),
        ) {
            let mut bytes = Vec::new();
            for (source, offset, length, literal) in parts {
                bytes.extend(sources[source % sources.len()].iter().skip(offset).take(length));
                bytes.extend(literal);
            }
            delta_bytes(&bytes, &Vec::from_iter(sources.iter().map(Vec::as_slice)));
        }

        #[test]
        fn arbitrary_input_does_not_panic(delta in vec(any::<u8>(), 0..20)) {
            decode(&mut Vec::new(), &delta, &[b"source"]);
        }
    }
}
