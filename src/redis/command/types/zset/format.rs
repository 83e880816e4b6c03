//! Storage format of a sorted set.
//!
//! **Packed** sets are stored inline, ordered by score and then member. Each pair is two `packed` items: the member,
//! and the score as an 8-byte little-endian f64. `packed` defines two more encodings for these items.
//!
//! **Split** sets group their entries into pages, each with a *fence* that holds its upper bound and entry counts. They
//! store the next page number (u32, little-endian) as the record payload, and have these elements:
//!
//! | part | rest of the key | value |
//! |---|---|---|
//! | 1 members | hash u32, member | score f64, then the full member if it is long |
//! | 2 entries | page u32, sort key | empty, or the full member if it is long |
//! | 3 fences | end | page, live, dead: u32 each |
//!
//! An entry's **sort key** is an order-preserving 8-byte encoding of its score, with -0 normalized to 0, followed by
//! the member, so sort keys compare bytewise. A page holds the sort keys from the previous page's end up to, but
//! excluding, its own **end**, which is an arbitrary byte string. The last page ends at `LAST`, which is greater than
//! every sort key. Integers are big-endian in keys and little-endian in values. See `member` for the encoding of long
//! members, which are ordered by digest when they share a prefix.
//!
//! A **ranked** set has no payload or fences, and all its entries use page 0. Only the in-memory store uses this
//! encoding, so it never appears in a file.
//!
//! Example: score 1 is the code `bff0000000000000`, -1 is `400fffffffffffff`.

use crate::command::Ctx;
use crate::command::model::format::ELEMENT_PREFIX_BYTES;
use crate::command::types::member;
use aidb_engine::base::coding::{Decoder, get_u32, put_u32, put_u64};
use std::ops::Range;

/// A sentinel that sorts before every sort key.
pub(super) const FIRST: &[u8] = &[];
/// A sentinel that sorts after every sort key. The last page ends here.
pub(super) const LAST: &[u8] = &[0xff; 8];

/// The page number that a ranked set uses for all its entries.
pub(super) const RANKED_PAGE: u32 = 0;

const MEMBERS: u8 = 1;
const ENTRIES: u8 = 2;
const FENCES: u8 = 3;
const SIGN: u64 = 1 << 63;
/// The offset of the sort key in an entry's key, after the part and the page number.
const ENTRY_SORT_KEY_AT: usize = ELEMENT_PREFIX_BYTES + 1 + 4;
/// The offset of the name in a member's key, after the part and the hash.
const MEMBER_NAME_AT: usize = ELEMENT_PREFIX_BYTES + 1 + 4;
const FENCE_END_AT: usize = ELEMENT_PREFIX_BYTES + 1;
const CODE_BYTES: usize = 8;

/// Page metadata, stored as the value of the page's fence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Page {
    /// The page's number, which is unique in the set.
    pub number: u32,
    /// The number of live entries in the page.
    pub live: u32,
    /// The number of entries deleted from the page.
    pub dead: u32,
}

/// Maps a score to an integer that sorts in the same order.
fn code(score: f64) -> u64 {
    let bits = if score == 0.0 { 0 } else { score.to_bits() };
    if bits & SIGN == 0 { bits | SIGN } else { !bits }
}

fn score(code: u64) -> f64 {
    f64::from_bits(if code & SIGN == 0 { !code } else { code & !SIGN })
}

/// Returns the inclusive lower bound for sort keys with this score.
pub(super) fn from_score(score: f64) -> Vec<u8> {
    code(score).to_be_bytes().to_vec()
}

/// Returns the exclusive upper bound for sort keys with this score.
pub(super) fn past_score(score: f64) -> Vec<u8> {
    (code(score) + 1).to_be_bytes().to_vec()
}

/// Returns the sort key of an entry.
pub fn sort_key(score: f64, name: &[u8]) -> Vec<u8> {
    let mut sort_key = Vec::with_capacity(CODE_BYTES + name.len().min(member::LONG_BYTES_MIN) + 1);
    sort_key.extend_from_slice(&code(score).to_be_bytes());
    member::put(&mut sort_key, name);
    sort_key
}

/// Returns whether the entry sorts before `sort_key`, which may also be a page bound.
#[inline]
pub(super) fn is_before(score: f64, name: &[u8], sort_key: &[u8]) -> bool {
    match sort_key.split_first_chunk() {
        Some((head, tail)) => (code(score), name) < (u64::from_be_bytes(*head), tail),
        None => code(score).to_be_bytes()[..] < *sort_key,
    }
}

/// Returns the shortest separator `end` such that `below < end <= above`.
pub(super) fn end_between(below: &[u8], above: &[u8]) -> Vec<u8> {
    let common = below.iter().zip(above).take_while(|(a, b)| a == b).count();
    above[..=common].to_vec()
}

/// Builds the store keys of one set.
#[derive(Debug)]
pub struct Keys {
    prefix: [u8; ELEMENT_PREFIX_BYTES],
}

impl Keys {
    /// Creates a key builder from the set's key prefix.
    ///
    /// # Panics
    /// Panics if `prefix` is not exactly as long as a zone, epoch and id.
    pub fn new(prefix: Vec<u8>) -> Keys {
        Keys { prefix: prefix.try_into().expect("the prefix must consist of zone, epoch and id") }
    }

    /// Returns the key builder for set `id` in the selected database.
    pub(super) fn of(ctx: &Ctx<'_>, id: u64) -> Keys {
        Keys { prefix: ctx.element_prefix(id) }
    }

    #[inline]
    fn key(&self, part: u8, first: &[u8], rest: usize) -> Vec<u8> {
        let mut key = Vec::with_capacity(self.prefix.len() + 1 + first.len() + rest);
        key.extend_from_slice(&self.prefix);
        key.push(part);
        key.extend_from_slice(first);
        key
    }

    /// Returns the store key for a member.
    pub fn member(&self, name: &[u8]) -> Vec<u8> {
        let mut key = self.members_from(member::hash(name), name.len());
        member::put(&mut key, name);
        key
    }

    /// Builds the store keys of members in `buffer`, and returns them in ascending order.
    pub(super) fn sorted_members<'b, 'n>(
        &self,
        names: impl ExactSizeIterator<Item = &'n [u8]> + Clone,
        buffer: &'b mut Vec<u8>,
    ) -> Vec<&'b [u8]> {
        let key_bytes = |name: &[u8]| MEMBER_NAME_AT + name.len().min(member::LONG_BYTES_MIN);
        buffer.reserve(names.clone().map(key_bytes).sum());
        let mut keys = Vec::with_capacity(names.len());
        for name in names {
            let hash = member::hash(name);
            let start = buffer.len();
            buffer.extend_from_slice(&self.prefix);
            buffer.push(MEMBERS);
            buffer.extend_from_slice(&hash.to_be_bytes());
            member::put(buffer, name);
            keys.push((hash, start..buffer.len()));
        }

        let bytes = |range: &Range<usize>| &buffer[range.clone()];
        keys.sort_unstable_by(|a, b| a.0.cmp(&b.0).then_with(|| bytes(&a.1).cmp(bytes(&b.1))));
        // Only a corrupt set has two entries for a member.
        keys.dedup_by(|a, b| a.0 == b.0 && bytes(&a.1) == bytes(&b.1));
        keys.into_iter().map(|(_, range)| &buffer[range]).collect()
    }

    /// Returns the seek key for members with a hash of at least `hash`, with spare capacity for `rest` bytes.
    pub(super) fn members_from(&self, hash: u32, rest: usize) -> Vec<u8> {
        self.key(MEMBERS, &hash.to_be_bytes(), rest)
    }

    pub(super) fn members_end(&self) -> Vec<u8> {
        self.key(ENTRIES, &[], 0)
    }

    /// Returns the store key for `sort_key` in `page`. Also usable as a seek key.
    pub fn entry(&self, page: u32, sort_key: &[u8]) -> Vec<u8> {
        let mut key = self.key(ENTRIES, &page.to_be_bytes(), sort_key.len());
        key.extend_from_slice(sort_key);
        key
    }

    /// Like [`entry`](Self::entry), but builds the sort key from a score and a member.
    pub(super) fn scored_entry(&self, page: u32, score: f64, name: &[u8]) -> Vec<u8> {
        let mut key = self.key(ENTRIES, &page.to_be_bytes(), CODE_BYTES + name.len().min(member::LONG_BYTES_MIN));
        key.extend_from_slice(&code(score).to_be_bytes());
        member::put(&mut key, name);
        key
    }

    /// Returns the fence key for the page that ends at `end`.
    pub fn fence(&self, end: &[u8]) -> Vec<u8> {
        self.key(FENCES, end, 0)
    }

    pub(super) fn fences_end(&self) -> Vec<u8> {
        self.key(FENCES + 1, &[], 0)
    }
}

/// Encodes a member's value. -0 is normalized to 0, as in sort keys.
pub fn member_value(score: f64, name: &[u8]) -> Vec<u8> {
    let mut value = Vec::with_capacity(8);
    put_u64(&mut value, (score + 0.0).to_bits());
    value.extend_from_slice(long(name));
    value
}

/// Encodes a score for a packed set, normalizing -0 to 0.
pub(super) fn packed_score(score: f64) -> [u8; 8] {
    (score + 0.0).to_bits().to_le_bytes()
}

/// Like [`packed_score`], but keeps the sign of zero, which an intermediate result may have.
pub(super) fn exact_score(score: f64) -> [u8; 8] {
    score.to_bits().to_le_bytes()
}

/// Returns an entry's stored value: the full member if its key abbreviates it, and otherwise nothing.
pub(super) fn long(name: &[u8]) -> &[u8] {
    if member::is_long(name) { name } else { &[] }
}

/// Decodes the score from a member's value.
pub(super) fn member_score(value: &[u8]) -> Option<f64> {
    Decoder::new(value).u64().map(f64::from_bits)
}

/// Decodes a member element into `(hash, member, score)`.
pub fn parse_member<'k>(key: &'k [u8], value: &'k [u8]) -> Option<(u32, &'k [u8], f64)> {
    let (hash, name) = key.get(ELEMENT_PREFIX_BYTES + 1..)?.split_first_chunk()?;
    let full_name = if name.len() == member::LONG_BYTES_MIN { value.get(8..)? } else { name };
    Some((u32::from_be_bytes(*hash), full_name, member_score(value)?))
}

/// Extracts the hash from a member key.
pub(super) fn member_hash(key: &[u8]) -> Option<u32> {
    Some(u32::from_be_bytes(*key.get(ELEMENT_PREFIX_BYTES + 1..)?.first_chunk()?))
}

/// Extracts the sort key from an entry key.
pub(super) fn sort_key_of(key: &[u8]) -> &[u8] {
    &key[ENTRY_SORT_KEY_AT..]
}

/// Decodes an entry into `(page, score, member)`.
pub fn parse_entry<'k>(key: &'k [u8], value: &'k [u8]) -> Option<(u32, f64, &'k [u8])> {
    let (page, sort_key) = key.get(ELEMENT_PREFIX_BYTES + 1..)?.split_first_chunk()?;
    let (score, name) = read_sort_key(sort_key, value)?;
    Some((u32::from_be_bytes(*page), score, name))
}

/// Decodes a sort key and its value into `(score, member)`.
pub(super) fn read_sort_key<'k>(sort_key: &'k [u8], value: &'k [u8]) -> Option<(f64, &'k [u8])> {
    let (code, name) = sort_key.split_first_chunk()?;
    let full_name = if name.len() == member::LONG_BYTES_MIN { value } else { name };
    Some((score(u64::from_be_bytes(*code)), full_name))
}

/// Encodes a fence value.
pub fn fence_value(page: Page) -> Vec<u8> {
    let mut value = Vec::with_capacity(12);
    for number in [page.number, page.live, page.dead] {
        put_u32(&mut value, number);
    }
    value
}

/// Decodes a fence into its page's end bound and metadata.
pub fn parse_fence<'k>(key: &'k [u8], value: &[u8]) -> Option<(&'k [u8], Page)> {
    let mut decoder = Decoder::new(value);
    let page = Page { number: decoder.u32()?, live: decoder.u32()?, dead: decoder.u32()? };
    decoder.is_empty().then_some((key.get(FENCE_END_AT..)?, page))
}

/// Encodes a split set's record payload.
pub fn split_payload(next_page: u32) -> Vec<u8> {
    let mut payload = Vec::with_capacity(8);
    put_u32(&mut payload, next_page);
    payload
}

/// Decodes the next page number from a split set's record payload.
pub fn parse_split_payload(payload: &[u8]) -> Option<u32> {
    if payload.len() == size_of::<u32>() { get_u32(payload, 0) } else { None }
}

/// The part of a set that an element belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Part {
    Member,
    Entry,
    Fence,
}

/// Returns the part that a store key belongs to.
pub(super) fn part_of(key: &[u8]) -> Option<Part> {
    match *key.get(ELEMENT_PREFIX_BYTES)? {
        MEMBERS => Some(Part::Member),
        ENTRIES => Some(Part::Entry),
        FENCES => Some(Part::Fence),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn special_scores_sort_and_round_trip() {
        let scores = [f64::NEG_INFINITY, f64::MIN, -1.0, -f64::MIN_POSITIVE, 0.0, 5e-324, 1.0, f64::MAX, f64::INFINITY];
        assert!(scores.windows(2).all(|pair| sort_key(pair[0], b"z") < sort_key(pair[1], b"a")));
        assert!(scores.iter().all(|&each| score(code(each)) == each));
        assert_eq!(sort_key(-0.0, b"a"), sort_key(0.0, b"a"));
        assert!(sort_key(f64::INFINITY, &[0xff; 9])[..] < *LAST && *FIRST < sort_key(f64::NEG_INFINITY, b"")[..]);
        assert_eq!(sort_key(1.0, b"a"), b"\xbf\xf0\0\0\0\0\0\0a");
    }

    proptest! {
        #[test]
        fn sort_keys_order_by_score_then_member(a: (f64, Vec<u8>), b: (f64, Vec<u8>)) {
            prop_assume!(!a.0.is_nan() && !b.0.is_nan());
            let order = a.0.partial_cmp(&b.0).expect("no NaN").then_with(|| a.1.cmp(&b.1));
            prop_assert_eq!(sort_key(a.0, &a.1).cmp(&sort_key(b.0, &b.1)), order);
            prop_assert_eq!(is_before(a.0, &a.1, &sort_key(b.0, &b.1)), order.is_lt());
            prop_assert!(sort_key(a.0, &a.1) < past_score(a.0) && sort_key(a.0, &a.1) >= from_score(a.0));
        }

        #[test]
        fn separator_lies_between_its_inputs(a: Vec<u8>, b: Vec<u8>) {
            prop_assume!(a < b);
            let end = end_between(&a, &b);
            prop_assert!(a < end && end <= b);
        }
    }
}
