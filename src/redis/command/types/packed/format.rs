//! The counted and detached encodings of packed collections. Both require the `edited-collections` feature.
//!
//! **Counted.** With more than 64 members, the record payload stores the member count before the items:
//!
//! | offset | size | field |
//! |---|---|---|
//! | 0 | 2 | `80 00`: a length of zero in two bytes, which no item has |
//! | 2 | 4 | members, u32, little-endian |
//! | 6 | rest | the items |
//!
//! **Detached.** The record is marked as split with size 0, which never occurs otherwise for a list, hash, set or
//! sorted set. The items are obtained by applying the *older patches* and then the *recent patches* to the *base*. The
//! base and older patches are elements in part 0:
//!
//! | rest of the key | value |
//! |---|---|
//! | 0 | the older patches, if the record says so |
//! | 1 | the base |
//!
//! | payload of the record | |
//! |---|---|
//! | varint | members |
//! | varint | changes since the base was written (saturating) |
//! | u8 | 1 if there are older patches, or else 0 |
//! | rest | the recent patches |
//!
//! **Patches** are a sequence of steps, applied in one pass over the input. Bytes after the last step are kept.
//!
//! | size | field of a step |
//! |---|---|
//! | 2 | bytes that are kept, u16, little-endian |
//! | 1 | bytes that are removed after those |
//! | 1 | bytes that are inserted there |
//! | that many | the inserted bytes |
//!
//! **Validity:** no step extends past the end of the input.
//!
//! Example: the base `01 61 01 37` is the field `a` = `7`. With the payload `01 01 00 | 03 00 01 01 38` its value is
//! `8`.

use crate::command::model::format::ELEMENT_PREFIX_BYTES;
use aidb_engine::base::coding::{Decoder, put_u32, put_varint};

const COUNTED: [u8; 2] = [0x80, 0];
const COUNT_BYTES: usize = COUNTED.len() + size_of::<u32>();
/// The record size that marks a collection as detached.
pub(in crate::command::types) const DETACHED_SIZE: u64 = 0;
/// Size of a patch step's header.
pub(super) const STEP_BYTES: usize = 4;

/// An element of a detached collection. The older patches sort first, so that they usually share an SST block with the
/// base.
#[derive(Clone, Copy)]
pub(in crate::command::types) enum DetachedPart {
    OlderPatches = 0,
    Base = 1,
}

impl DetachedPart {
    /// Returns the part's store key suffix.
    pub(in crate::command::types) fn name(self) -> [u8; 2] {
        [0, self as u8]
    }

    /// Returns the part's store key under the collection's `prefix`.
    pub(super) fn key(self, prefix: [u8; ELEMENT_PREFIX_BYTES]) -> [u8; ELEMENT_PREFIX_BYTES + 2] {
        let mut key = [0; ELEMENT_PREFIX_BYTES + 2];
        key[..ELEMENT_PREFIX_BYTES].copy_from_slice(&prefix);
        key[ELEMENT_PREFIX_BYTES + 1] = self as u8;
        key
    }
}

/// Returns the header that precedes the items in a counted payload.
pub(super) fn count_prefix(members: u64) -> Vec<u8> {
    let mut prefix = Vec::with_capacity(COUNT_BYTES);
    prefix.extend_from_slice(&COUNTED);
    put_u32(&mut prefix, members.try_into().expect("packed items have at most 128 KiB"));
    prefix
}

/// Returns an inline payload's member count, if it stores one, and the offset at which the items start.
#[inline]
pub(super) fn parse_count(payload: &[u8]) -> (Option<u64>, usize) {
    match payload.strip_prefix(&COUNTED).and_then(|rest| Decoder::new(rest).u32()) {
        Some(members) => (Some(members.into()), COUNT_BYTES),
        None => (None, 0),
    }
}

/// The record payload of a detached collection: counters and recent patches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DetachedPayload<'p> {
    pub(super) members: u64,
    pub(super) changes: u64,
    pub(super) has_older: bool,
    pub(super) recent: &'p [u8],
}

impl<'p> DetachedPayload<'p> {
    /// Encodes the payload.
    pub fn encode(&self) -> Vec<u8> {
        let mut payload = Vec::with_capacity(8 + self.recent.len());
        put_varint(&mut payload, self.members);
        put_varint(&mut payload, self.changes);
        payload.push(self.has_older.into());
        payload.extend_from_slice(self.recent);
        payload
    }

    /// Decodes a payload, or returns `None` if it is malformed. Patches are validated only when they are applied.
    pub fn decode(payload: &'p [u8]) -> Option<DetachedPayload<'p>> {
        let mut decoder = Decoder::new(payload);
        let members = decoder.varint().filter(|members| *members <= u32::MAX.into())?;
        let changes = decoder.varint()?;
        let has_older = decoder.u8().filter(|flag| *flag <= 1)? == 1;
        Some(DetachedPayload { members, changes, has_older, recent: decoder.rest() })
    }
}

/// One patch step: keep some bytes, remove some, then insert new ones.
pub(super) struct PatchStep<'p> {
    pub(super) kept: usize,
    pub(super) removed: usize,
    pub(super) inserted: &'p [u8],
}

impl<'p> PatchStep<'p> {
    /// Consumes the next step from `patches`. Returns `None` if the input is empty or truncated.
    #[inline(always)]
    pub(super) fn take(patches: &mut &'p [u8]) -> Option<PatchStep<'p>> {
        let [low, high, removed, inserted, rest @ ..] = *patches else { return None };
        let (inserted, rest) = rest.split_at_checked(*inserted as usize)?;
        *patches = rest;
        Some(PatchStep { kept: *low as usize | (*high as usize) << 8, removed: *removed as usize, inserted })
    }

    /// Encodes the step, splitting it into several if a length overflows its field.
    pub(super) fn put(mut self, patches: &mut Vec<u8>) {
        while self.kept > u16::MAX.into() {
            patches.extend_from_slice(&[u8::MAX, u8::MAX, 0, 0]);
            self.kept -= usize::from(u16::MAX);
        }

        while self.removed > 0 || !self.inserted.is_empty() {
            let [low, high] = (self.kept as u16).to_le_bytes();
            let removed = self.removed.min(u8::MAX.into());
            let (inserted, rest) = self.inserted.split_at(self.inserted.len().min(u8::MAX.into()));
            patches.extend_from_slice(&[low, high, removed as u8, inserted.len() as u8]);
            patches.extend_from_slice(inserted);
            self = PatchStep { kept: 0, removed: self.removed - removed, inserted: rest };
        }
    }
}

/// Applies `patches` to `input` and appends the result. Returns `None` if they are malformed.
pub fn put_patched(out: &mut Vec<u8>, input: &[u8], mut patches: &[u8]) -> Option<()> {
    let mut at = 0;
    while let Some(PatchStep { kept, removed, inserted }) = PatchStep::take(&mut patches) {
        if at + kept + removed > input.len() {
            return None;
        }
        out.extend_from_slice(&input[at..at + kept]);
        out.extend_from_slice(inserted);
        at += kept + removed;
    }
    out.extend_from_slice(&input[at..]);
    patches.is_empty().then_some(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn encoding_matches_documented_example() {
        let mut recent = Vec::new();
        PatchStep { kept: 3, removed: 1, inserted: b"8" }.put(&mut recent);
        let payload = DetachedPayload { members: 1, changes: 1, has_older: false, recent: &recent };
        assert_eq!(payload.encode(), b"\x01\x01\x00\x03\x00\x01\x018");
        assert_eq!(DetachedPayload::decode(&payload.encode()), Some(payload));

        let mut items = Vec::new();
        assert_eq!(put_patched(&mut items, b"\x01a\x017", &recent), Some(()));
        assert_eq!(items, b"\x01a\x018");
        assert_eq!(put_patched(&mut items, b"\x01a\x01", &recent), None);
        assert_eq!(put_patched(&mut items, b"\x01a\x017", &recent[..4]), None);
        assert_eq!(parse_count(&count_prefix(70)), (Some(70), 6));
    }

    #[test]
    fn long_step_is_split() {
        let input = vec![1; 140_000];
        let mut patches = Vec::new();
        PatchStep { kept: 135_000, removed: 300, inserted: &[2; 600] }.put(&mut patches);

        let mut items = Vec::new();
        put_patched(&mut items, &input, &patches).unwrap();
        assert!(items == [&input[..135_000], &[2; 600], &input[135_300..]].concat());
    }

    proptest! {
        #[test]
        fn decoders_never_panic(base: Vec<u8>, payload: Vec<u8>) {
            put_patched(&mut Vec::new(), &base, &payload);
            prop_assert!(DetachedPayload::decode(&payload).is_none_or(|decoded| decoded.encode() == payload));
            prop_assert!(parse_count(&payload).1 <= payload.len());
        }
    }
}
