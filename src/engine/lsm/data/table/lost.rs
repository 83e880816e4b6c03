//! [`LostRange`]: what a compaction writes in place of a corrupt block.
//!
//! The block's keys are unknown, but the table's index bounds them and its filter rules out nearly all others. A lost
//! range keeps both, so that the same lookups keep failing after the corrupt file is gone.
//!
//! **Invariant:** a lost range lies beneath the entries of its own table and above all older tables. A range tombstone
//! hides it if the tombstone is in a newer source or has a higher sequence number. **Tripped by**
//! `lost_range_keeps_older_values`. **Checked by** `lost_keys_never_read_as_older_values_or_as_missing`.
//!
//! Lost ranges are stored in front of the range tombstones, in the same block. It then starts with a zero, which
//! releases before 0.6.0 reject as a tombstone count.
//!
//! | size | field |
//! |---|---|
//! | 1 | zero |
//! | varint | number of lost ranges, at least 1, which may overlap |
//! | ... | the lost ranges |
//! | ... | the [range tombstones](crate::lsm::data::ranges::format), if there are any |
//!
//! | size | field of a lost range |
//! |---|---|
//! | varint, ... | length and bytes of the first key |
//! | varint, ... | length and bytes of the exclusive end key, which is empty if unbounded |
//! | varint | upper bound on the sequence numbers of the lost entries |
//! | varint, varint | file number and offset of the corrupt block |
//! | varint | filter: 0 for none, 1 if it follows, or 2 + `i` for that of the earlier range `i` |
//! | varint, ... | length and bytes of the filter, if it follows |
//!
//! Example: `a` to `c` up to sequence 9, from offset 5 of table 7, without a filter, is
//! `00 01  01 61  01 63  09 07 05 00`.

use super::filter::Filter;
use super::format::Damage;
use crate::base::coding::{Decoder, put_slice, put_varint};
use crate::base::hash::hash64;
use crate::base::key::SeqNum;
use crate::base::limits::KEY_BYTES_MAX;
use crate::base::release::{Need, Release};
use crate::lsm::data::ranges::format::{self as ranges, Fragment};
use crate::lsm::data::ranges::{Edge, RangeInfo, RangeTombstones, ends_after};
use bytes::Bytes;

/// The format feature of tables with lost ranges.
pub(in crate::lsm) const LOST_RANGES: Need<'static> = Need { release: Release::V0_6_0, feature: "lost-ranges" };

const NO_FILTER: u64 = 0;
const FILTER_FOLLOWS: u64 = 1;
const FIRST_SHARED_FILTER: u64 = 2;

/// A key range in which a corrupt block may have held entries.
#[derive(Clone, Debug)]
pub(in crate::lsm) struct LostRange {
    pub(in crate::lsm) begin: Vec<u8>,
    /// The exclusive end key, or empty if unbounded.
    pub(in crate::lsm) end: Vec<u8>,
    /// No lost entry is newer than this.
    pub(in crate::lsm) seq_max: SeqNum,
    /// The file number and offset of the corrupt block.
    pub(super) origin: (u64, u64),
    /// A filter that holds every lost key.
    pub(super) filter: Option<Filter>,
}

impl LostRange {
    /// Returns true if an entry of `key` may have been lost.
    pub(in crate::lsm) fn may_hold(&self, key: &[u8]) -> bool {
        self.overlaps(key, Edge::Through(key))
            && self.filter.as_ref().is_none_or(|filter| filter.may_contain(hash64(key, 0)))
    }

    /// Returns true if the range shares a key with the one from `low` to `edge`.
    pub(in crate::lsm) fn overlaps(&self, low: &[u8], edge: Edge<'_>) -> bool {
        edge.holds(&self.begin) && ends_after(&self.end, low)
    }

    /// Returns the part of the range that lies within `begin..end`, where an empty `end` is unbounded.
    fn clipped(&self, begin: &[u8], end: &[u8]) -> Option<LostRange> {
        let begin = begin.max(&self.begin);
        let end = if Edge::of_end(end).compare(Edge::of_end(&self.end)).is_lt() { end } else { &self.end };
        ends_after(end, begin).then(|| LostRange { begin: begin.to_vec(), end: end.to_vec(), ..self.clone() })
    }

    /// Removes `begin..end` from each of `ranges`, and returns the removed parts. An empty `end` is unbounded.
    pub(in crate::lsm) fn take_between(ranges: &mut Vec<LostRange>, begin: &[u8], end: &[u8]) -> Vec<LostRange> {
        let mut taken = Vec::new();
        let mut rest = Vec::new();
        for range in ranges.extract_if(.., |range| range.overlaps(begin, Edge::of_end(end))) {
            taken.extend(range.clipped(begin, end));
            if !begin.is_empty() {
                rest.extend(range.clipped(&[], begin));
            }
            if !end.is_empty() {
                rest.extend(range.clipped(end, &[]));
            }
        }
        ranges.append(&mut rest);
        taken
    }

    /// Removes from `ranges` what is covered by those of `tombstones` that are newer than `older` and visible at `seq`.
    pub(in crate::lsm) fn subtract(
        ranges: &mut Vec<LostRange>,
        tombstones: &RangeTombstones,
        older: SeqNum,
        seq: SeqNum,
    ) {
        for range in std::mem::take(ranges) {
            let mut rest = vec![range.clone()];
            for (begin, end) in tombstones.covered_between(&range.begin, Edge::of_end(&range.end), older, seq) {
                LostRange::take_between(&mut rest, begin, end);
            }
            ranges.append(&mut rest);
        }
    }
}

/// Extends the summary of a table's range tombstones by its `lost` ranges, so that they count towards its key range.
pub(super) fn summary(tombstones: Option<RangeInfo>, lost: &[LostRange]) -> Option<RangeInfo> {
    let lost = lost.iter().map(|range| RangeInfo { count: 1, begin: range.begin.clone(), end: range.end.clone() });
    tombstones.into_iter().chain(lost).reduce(|a, b| RangeInfo {
        count: a.count + b.count,
        begin: a.begin.min(b.begin),
        end: if Edge::of_end(&a.end).compare(Edge::of_end(&b.end)).is_gt() { a.end } else { b.end },
    })
}

/// Encodes the block that holds a table's lost ranges and range tombstones.
pub(super) fn encode_block(out: &mut Vec<u8>, lost: &[LostRange], fragments: &[Fragment]) {
    if !lost.is_empty() {
        out.push(0);
        put_varint(out, lost.len() as u64);
    }
    for (at, range) in lost.iter().enumerate() {
        put_slice(out, &range.begin);
        put_slice(out, &range.end);
        for number in [range.seq_max.0, range.origin.0, range.origin.1] {
            put_varint(out, number);
        }

        match (&range.filter, lost[..at].iter().position(|earlier| earlier.filter == range.filter)) {
            (None, _) => put_varint(out, NO_FILTER),
            (Some(_), Some(earlier)) => put_varint(out, FIRST_SHARED_FILTER + earlier as u64),
            (Some(filter), None) => {
                put_varint(out, FILTER_FOLLOWS);
                put_slice(out, filter.encoded());
            }
        }
    }

    if !fragments.is_empty() {
        ranges::encode(out, fragments);
    }
}

/// Decodes the output of [`encode_block`].
pub(super) fn decode_block(bytes: &[u8]) -> Result<(Vec<LostRange>, Vec<Fragment>), Damage> {
    const MALFORMED: Damage = "a lost range is malformed";
    let Some(rest) = bytes.strip_prefix(&[0]) else { return Ok((Vec::new(), ranges::decode(bytes)?)) };

    let mut decoder = Decoder::new(rest);
    let mut lost = Vec::new();
    for _ in 0..decoder.varint().filter(|count| *count > 0).ok_or(MALFORMED)? {
        lost.push(decode_range(&mut decoder, &lost).ok_or(MALFORMED)?);
    }

    let fragments = if decoder.is_empty() { Vec::new() } else { ranges::decode(decoder.rest())? };
    Ok((lost, fragments))
}

fn decode_range(decoder: &mut Decoder<'_>, earlier: &[LostRange]) -> Option<LostRange> {
    let mut key = || decoder.slice().filter(|key| key.len() <= KEY_BYTES_MAX).map(<[u8]>::to_vec);
    let begin = key()?;
    let end = key()?;
    let seq_max = SeqNum(decoder.varint()?);
    let origin = (decoder.varint()?, decoder.varint()?);
    let filter = match decoder.varint()? {
        NO_FILTER => None,
        FILTER_FOLLOWS => Some(Filter::decode(Bytes::copy_from_slice(decoder.slice()?)).ok()?),
        shared => earlier.get(usize::try_from(shared - FIRST_SHARED_FILTER).ok()?)?.filter.clone(),
    };
    (ends_after(&end, &begin) && seq_max <= SeqNum::MAX).then_some(LostRange { begin, end, seq_max, origin, filter })
}

#[cfg(test)]
mod tests {
    use super::super::filter::FilterBuilder;
    use super::*;
    use proptest::prelude::*;

    fn range(begin: &str, end: &str) -> LostRange {
        LostRange { begin: begin.into(), end: end.into(), seq_max: SeqNum(9), origin: (7, 5), filter: None }
    }

    fn bounds(ranges: &[LostRange]) -> Vec<String> {
        ranges.iter().map(|range| format!("{}..{}", range.begin.escape_ascii(), range.end.escape_ascii())).collect()
    }

    #[test]
    fn worked_example_is_rejected_by_the_older_decoder() {
        let mut bytes = Vec::new();
        encode_block(&mut bytes, &[range("a", "c")], &[]);
        assert_eq!(bytes, b"\x00\x01\x01a\x01c\x09\x07\x05\x00");
        assert!(ranges::decode(&bytes).is_err());
    }

    #[test]
    fn a_shared_filter_is_stored_once() {
        let mut builder = FilterBuilder::default();
        builder.add(hash64(b"b", 0));
        let mut filter = Vec::new();
        builder.finish(15, &mut filter);
        let filter_bytes = filter.len();
        let filter = Some(Filter::decode(filter.into()).unwrap());
        let lost = [range("a", "c"), range("x", "")].map(|range| LostRange { filter: filter.clone(), ..range });
        let fragments = vec![Fragment { begin: b"k".to_vec(), end: b"l".to_vec(), seqs: vec![SeqNum(3)] }];

        let mut bytes = Vec::new();
        encode_block(&mut bytes, &lost, &fragments);
        assert!(bytes.len() < 2 * filter_bytes);
        let (decoded, decoded_fragments) = decode_block(&bytes).unwrap();
        assert_eq!((bounds(&decoded), decoded_fragments), (bounds(&lost), fragments));
        assert!(decoded[0].may_hold(b"b") && !decoded[0].may_hold(b"a") && !decoded[1].may_hold(b"y"));
    }

    #[test]
    fn taking_a_part_leaves_the_rest() {
        let mut ranges = vec![range("a", "c"), range("", "")];
        assert_eq!(bounds(&LostRange::take_between(&mut ranges, b"b", b"d")), ["b..c", "b..d"]);
        assert_eq!(bounds(&ranges), ["a..b", "..b", "d.."]);
        assert_eq!(bounds(&LostRange::take_between(&mut ranges, b"", b"")).len(), 3);
        assert!(ranges.is_empty());
    }

    proptest! {
        #[test]
        fn decoder_never_panics(bytes: Vec<u8>) {
            let _ = decode_block(&[&[0], &bytes[..]].concat());
        }
    }
}
