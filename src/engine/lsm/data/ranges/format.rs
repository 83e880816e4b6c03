//! Format of a table's range tombstone block, which is checksummed or encrypted like any other block, but never
//! compressed.
//!
//! | size | field |
//! |---|---|
//! | varint | number of fragments, at least 1 |
//!
//! and for each fragment, ascending:
//!
//! | size | field |
//! |---|---|
//! | varint | start key length, at most 65,535 |
//! | ... | the key |
//! | varint | exclusive end key length, at most 65,535; 0 if the last fragment is unbounded |
//! | ... | the key |
//! | varint | number of sequence numbers, at least 1 |
//! | varint each | the sequence numbers, descending, at least 1 |
//!
//! Fragments do not overlap: each starts at or after the end of the previous one. Every key in a fragment is deleted at
//! each of its sequence numbers. The block checksum covers the file number and offset, and an invalid field also counts
//! as corruption. The format is versioned together with the table format.
//!
//! Example: `a` to `c` deleted at 5 and 9 is `01  01 61  01 63  02 09 05`.

use crate::base::coding::{Decoder, put_slice, put_varint};
use crate::base::key::SeqNum;
use crate::base::limits::KEY_BYTES_MAX;

/// A key range, along with the range tombstones that cover all of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fragment {
    /// The first key.
    pub begin: Vec<u8>,
    /// The exclusive end key, or empty if unbounded.
    pub end: Vec<u8>,
    /// The sequence numbers, descending.
    pub seqs: Vec<SeqNum>,
}

/// Encodes `fragments`, which must be sorted and must not overlap.
pub fn encode(out: &mut Vec<u8>, fragments: &[Fragment]) {
    put_varint(out, fragments.len() as u64);
    for fragment in fragments {
        put_slice(out, &fragment.begin);
        put_slice(out, &fragment.end);
        put_varint(out, fragment.seqs.len() as u64);
        for seq in &fragment.seqs {
            put_varint(out, seq.0);
        }
    }
}

/// Decodes and checks a whole block.
///
/// # Errors
/// Returns a description of the corruption.
pub fn decode(bytes: &[u8]) -> Result<Vec<Fragment>, &'static str> {
    let mut decoder = Decoder::new(bytes);
    let count = decoder.varint().ok_or("the range tombstone count is missing")?;
    let mut fragments: Vec<Fragment> = Vec::new();
    for _ in 0..count {
        let fragment = fragment(&mut decoder)?;
        if fragments.last().is_some_and(|last| last.end.is_empty() || last.end > fragment.begin) {
            return Err("range tombstones are out of order");
        }
        fragments.push(fragment);
    }

    if fragments.is_empty() || !decoder.is_empty() {
        return Err("the range tombstone count does not match the block");
    }
    Ok(fragments)
}

fn fragment(decoder: &mut Decoder<'_>) -> Result<Fragment, &'static str> {
    let mut key = || decoder.slice().filter(|key| key.len() <= KEY_BYTES_MAX).map(<[u8]>::to_vec);
    let (begin, end) = key().zip(key()).ok_or("a range tombstone has a truncated or oversized key")?;
    if !end.is_empty() && end <= begin {
        return Err("a range tombstone that ends before it begins");
    }

    let count = decoder.varint().ok_or("a range tombstone is truncated")?;
    let mut seqs: Vec<SeqNum> = Vec::new();
    for _ in 0..count {
        let seq = decoder.varint().map(SeqNum).ok_or("a range tombstone is truncated")?;
        let newest = seqs.last().map_or(SeqNum(SeqNum::MAX.0 + 1), |last| *last);
        if seq >= newest || seq == SeqNum(0) {
            return Err("a range tombstone with its sequence numbers out of order");
        }
        seqs.push(seq);
    }

    if seqs.is_empty() {
        return Err("a range tombstone without a sequence number");
    }
    Ok(Fragment { begin, end, seqs })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn fragments() -> Vec<Fragment> {
        let seqs = |seqs: &[u64]| seqs.iter().map(|seq| SeqNum(*seq)).collect();
        vec![
            Fragment { begin: b"a".to_vec(), end: b"c".to_vec(), seqs: seqs(&[9, 5]) },
            Fragment { begin: b"c".to_vec(), end: vec![], seqs: seqs(&[300]) },
        ]
    }

    #[test]
    fn worked_example() {
        let mut bytes = Vec::new();
        encode(&mut bytes, &fragments()[..1]);
        assert_eq!(bytes, b"\x01\x01a\x01c\x02\x09\x05");
    }

    #[test]
    fn fragments_round_trip_and_every_truncation_is_refused() {
        let mut bytes = Vec::new();
        encode(&mut bytes, &fragments());
        assert_eq!(decode(&bytes), Ok(fragments()));
        for len in 0..bytes.len() {
            assert!(decode(&bytes[..len]).is_err(), "length {len}");
        }
        bytes.push(0);
        assert!(decode(&bytes).is_err());
    }

    #[test]
    fn inconsistent_fragments_are_rejected() {
        let mutations: [fn(&mut Vec<Fragment>); 6] = [
            |fragments| fragments.clear(),
            |fragments| fragments.swap(0, 1),
            |fragments| fragments[1].begin = b"b".to_vec(),
            |fragments| fragments[0].end = b"a".to_vec(),
            |fragments| fragments[0].seqs = vec![SeqNum(5), SeqNum(5)],
            |fragments| fragments[1].seqs = vec![SeqNum(0)],
        ];

        for (number, mutate) in mutations.iter().enumerate() {
            let mut broken = fragments();
            let mut bytes = Vec::new();
            mutate(&mut broken);
            encode(&mut bytes, &broken);
            assert!(decode(&bytes).is_err(), "mutation {number}");
        }
    }

    proptest! {
        #[test]
        fn decoder_never_panics(bytes: Vec<u8>) {
            let _ = decode(&bytes);
        }
    }
}
