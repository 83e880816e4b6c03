//! Storage format of a split list: element positions and the record payload.
//!
//! Small lists are `packed` in their records, first element first. Larger ones have an id, with these entries under it
//! (zone 2 of [`command::format`](crate::command::model::format)):
//!
//! | part | rest of the key, big-endian | value |
//! |---|---|---|
//! | 1 | position u64, fraction | the element |
//! | 2 | stretch u64: position / 256 | number of elements in that stretch, u32 |
//!
//! A *stretch* is a run of 256 consecutive positions. It normally holds one element per position. If edits in the
//! middle of the list make it *uneven*, part 2 stores its element count.
//!
//! Payload of the record, little-endian:
//!
//! | offset | size | field |
//! |---|---|---|
//! | 0 | 8 | first: position of the first element |
//! | 8 | 8 | last: position of the last element |
//! | 16 | 4 | uneven: number of entries in part 2 |
//! | 20 | 4 | weight: the list's size as a single Redis listpack; 0 if the encoding is large |
//!
//! **Fractions** position elements between two neighbors. They are binary fractions of up to 16 bytes without trailing
//! zeros (empty for zero), so that keys sort numerically. **Validity:** a stretch with no entry in part 2 has exactly
//! one element, without a fraction, at each position from first to last. Entries exist only for stretches within that
//! range.
//!
//! Example: `a` is at `8000000000000000` and `b` at `8000000000000001`. Inserting `x` between them puts it at
//! `8000000000000000 10`, and stores a count of 3 for stretch `0080000000000000`.

use crate::command::model::format::ELEMENT_PREFIX_BYTES;
use crate::command::types::packed;
use aidb_engine::base::coding::{Decoder, get_u32, put_u32, put_u64};

const ELEMENTS: u8 = 1;
const COUNTS: u8 = 2;

/// A new list starts in the middle of the position range, so that it has room to grow at both ends.
pub(super) const POSITION_START: u64 = 1 << 63;

/// Thresholds that select a list's encoding. Tests lower them to cover every encoding.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ListLimits {
    /// Maximum element count and byte size for a packed list.
    pub(super) items: u64,
    pub(super) bytes: usize,
    /// Number of positions per stretch.
    pub(super) stretch: u64,
    /// Maximum length of a fractional position, in bytes.
    pub(super) fraction: u32,
    /// Up to this many elements are deleted one by one; more are deleted as a range.
    pub(super) singles: u64,
}

/// The production limits.
pub(crate) const LIMITS: ListLimits =
    ListLimits { items: packed::ITEMS_MAX as u64, bytes: packed::BYTES_MAX, stretch: 256, fraction: 16, singles: 256 };

/// An element's location in a split list, as a fixed-point number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ElementPosition {
    /// The integer part.
    pub position: u64,
    /// The fractional part, in units of 2^-128.
    pub fraction: u128,
}

impl ElementPosition {
    /// Returns the location at `position` with no fractional part.
    pub fn at(position: u64) -> ElementPosition {
        ElementPosition { position, fraction: 0 }
    }

    /// Appends the encoded location to a list's key prefix.
    #[inline]
    pub fn put(self, raw: &mut Vec<u8>) {
        raw.push(ELEMENTS);
        raw.extend_from_slice(&self.position.to_be_bytes());
        let fraction = self.fraction.to_be_bytes();
        let zeros = self.fraction.trailing_zeros() as usize / 8;
        raw.extend_from_slice(&fraction[..fraction.len() - zeros]);
    }

    /// Reads the location from an element's store key.
    pub fn parse(raw: &[u8]) -> Option<ElementPosition> {
        let (&ELEMENTS, rest) = raw.get(ELEMENT_PREFIX_BYTES..)?.split_first()? else { return None };
        let (position, rest) = rest.split_first_chunk()?;
        let mut fraction = [0; 16];
        fraction.get_mut(..rest.len())?.copy_from_slice(rest);
        let canonical = rest.last() != Some(&0);
        let location =
            ElementPosition { position: u64::from_be_bytes(*position), fraction: u128::from_be_bytes(fraction) };
        canonical.then_some(location)
    }
}

/// Appends the key suffix for a stretch's count to a list's key prefix.
pub fn put_stretch(raw: &mut Vec<u8>, stretch: u64) {
    raw.push(COUNTS);
    raw.extend_from_slice(&stretch.to_be_bytes());
}

/// Decodes a part 2 entry into `(stretch, count)`.
pub fn parse_count(raw: &[u8], value: &[u8]) -> Option<(u64, u64)> {
    let (&COUNTS, stretch) = raw.get(ELEMENT_PREFIX_BYTES..)?.split_first()? else { return None };
    Some((u64::from_be_bytes(stretch.try_into().ok()?), decode_count(value)?))
}

/// Encodes a stretch count.
pub fn encode_count(count: u64) -> Vec<u8> {
    let mut value = Vec::with_capacity(4);
    put_u32(&mut value, u32::try_from(count).expect("a list is rewritten long before this overflows"));
    value
}

pub(super) fn decode_count(value: &[u8]) -> Option<u64> {
    if value.len() == size_of::<u32>() { get_u32(value, 0).map(u64::from) } else { None }
}

/// A split list's record payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Payload {
    /// Position of the first element.
    pub first: u64,
    /// Position of the last element.
    pub last: u64,
    /// Number of stretches that have a stored count.
    pub uneven: u32,
    /// The list's size as a single Redis listpack, or 0.
    pub weight: u32,
}

impl Payload {
    /// Encodes the payload.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(24);
        put_u64(&mut out, self.first);
        put_u64(&mut out, self.last);
        put_u32(&mut out, self.uneven);
        put_u32(&mut out, self.weight);
        out
    }

    /// Decodes a payload, or returns `None` if it is malformed.
    pub fn decode(payload: &[u8]) -> Option<Payload> {
        let mut decoder = Decoder::new(payload);
        let payload =
            Payload { first: decoder.u64()?, last: decoder.u64()?, uneven: decoder.u32()?, weight: decoder.u32()? };
        (decoder.is_empty() && payload.first <= payload.last).then_some(payload)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn locations_round_trip_and_sort_as_their_keys(locations: [(u64, u128, u8); 2]) {
            let locations = locations.map(|(position, fraction, shift)| ElementPosition { position: position % 3, fraction: fraction << (shift % 128) });
            let keys = locations.map(|location| {
                let mut raw = vec![0; ELEMENT_PREFIX_BYTES];
                location.put(&mut raw);
                raw
            });
            prop_assert_eq!(keys.each_ref().map(|key| ElementPosition::parse(key)), locations.map(Some));
            prop_assert_eq!(keys[0].cmp(&keys[1]), locations[0].cmp(&locations[1]));
        }

        #[test]
        fn decoders_never_panic(bytes: Vec<u8>) {
            ElementPosition::parse(&bytes);
            parse_count(&bytes, &bytes);
            Payload::decode(&bytes);
        }
    }
}
