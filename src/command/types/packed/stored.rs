//! The two further forms in which a hash, set or sorted set stores its packed items. Both need the feature `edited-collections`.
//!
//! **Counted.** The payload of the record has the number of members in front of the items, if that is above 64:
//!
//! | offset | size | field |
//! |---|---|---|
//! | 0 | 2 | `80 00`: a length of zero in two bytes, which no item has |
//! | 2 | 4 | members, u32, little-endian |
//! | 6 | rest | the items |
//!
//! **Detached.** The record is split, with the number of members as its size. Its only element, part 0 without further key, has the items
//! as they once were: the *base*. The payload of the record has the changes since:
//!
//! | offset | size | field |
//! |---|---|---|
//! | 0 | 5 | `00 00 00 00 01`. Other split hashes, sets and sorted sets have at most four bytes, or a 2 in the fifth |
//! | 5 | rest | patches: offset (varint), bytes removed there (varint), bytes inserted there (varint length and bytes) |
//!
//! Each patch applies to the result of those before it. **Validity:** no patch reaches beyond the end of the items.
//!
//! Example: the base `01 61 01 37` is the field `a` = `7`. With the payload `00 00 00 00 01 | 03 01 01 38` its value is `8`.

use crate::base::coding::{Decoder, put_slice, put_u32, put_varint};
use crate::command::model::format::ELEMENT_PREFIX_BYTES;
use std::ops::Range;

const COUNTED: [u8; 2] = [0x80, 0];
const COUNT_BYTES: usize = COUNTED.len() + size_of::<u32>();
/// The bytes in front of the patches.
pub(super) const DETACHED: [u8; 5] = [0, 0, 0, 0, 1];
const BASE: u8 = 0;

/// Returns the bytes in front of the items of a counted payload.
pub(super) fn count_prefix(members: u32) -> Vec<u8> {
    let mut prefix = Vec::with_capacity(COUNT_BYTES);
    prefix.extend_from_slice(&COUNTED);
    put_u32(&mut prefix, members);
    prefix
}

/// Reads the number of members in the payload of a record that is not split, if it is stored. Returns the offset of the items too.
#[inline]
pub(super) fn parse_count(payload: &[u8]) -> (Option<u64>, usize) {
    match payload.strip_prefix(&COUNTED).and_then(|rest| Decoder::new(rest).u32()) {
        Some(members) => (Some(members.into()), COUNT_BYTES),
        None => (None, 0),
    }
}

/// Returns the patches in the payload of a split record; `None` if it is not detached.
#[inline]
pub(super) fn patches_of(payload: &[u8]) -> Option<&[u8]> {
    payload.strip_prefix(&DETACHED)
}

/// Returns the store key of a base, from the prefix of its id.
pub(super) fn base_key(prefix: [u8; ELEMENT_PREFIX_BYTES]) -> [u8; ELEMENT_PREFIX_BYTES + 1] {
    let mut key = [BASE; ELEMENT_PREFIX_BYTES + 1];
    key[..ELEMENT_PREFIX_BYTES].copy_from_slice(&prefix);
    key
}

/// Returns whether a store key is that of a base.
pub(in crate::command::types) fn is_base_key(raw: &[u8]) -> bool {
    raw.get(ELEMENT_PREFIX_BYTES..) == Some(&[BASE])
}

/// Appends the patch that replaces the bytes `old` at `offset` by `new`. It leaves out the ends that both have in common.
pub(super) fn put_patch(patches: &mut Vec<u8>, offset: usize, old: &[u8], new: &[u8]) {
    let front = old.iter().zip(new).take_while(|(old, new)| old == new).count();
    let (old, new) = (&old[front..], &new[front..]);
    let back = old.iter().rev().zip(new.iter().rev()).take_while(|(old, new)| old == new).count();
    let (old, new) = (&old[..old.len() - back], &new[..new.len() - back]);
    if old.is_empty() && new.is_empty() {
        return;
    }

    put_varint(patches, (offset + front) as u64);
    put_varint(patches, old.len() as u64);
    put_slice(patches, new);
}

/// Applies patches to a base. Returns `None` if they are malformed.
pub(super) fn patched(base: &[u8], patches: &[u8], spare_bytes: usize) -> Option<Vec<u8>> {
    let mut items = Vec::with_capacity(base.len() + patches.len() + spare_bytes);
    items.extend_from_slice(base);

    let mut decoder = Decoder::new(patches);
    while !decoder.is_empty() {
        let start = usize::try_from(decoder.varint()?).ok()?;
        let end = start.checked_add(usize::try_from(decoder.varint()?).ok()?)?;
        let new = decoder.slice()?;
        if end > items.len() {
            return None;
        }
        splice(&mut items, start..end, new);
    }
    Some(items)
}

/// Replaces a range of bytes. Unlike `Vec::splice` it moves them all at once.
pub(super) fn splice(bytes: &mut Vec<u8>, range: Range<usize>, new: &[u8]) {
    let old_len = bytes.len();
    let new_end = range.start + new.len();
    if new_end != range.end {
        let new_len = old_len - range.len() + new.len();
        bytes.resize(new_len.max(old_len), 0);
        bytes.copy_within(range.end..old_len, new_end);
        bytes.truncate(new_len);
    }
    bytes[range.start..new_end].copy_from_slice(new);
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn the_example_holds() {
        let mut patches = Vec::new();
        put_patch(&mut patches, 0, b"\x01a\x017", b"\x01a\x018");
        assert_eq!(patches, b"\x03\x01\x018");
        assert_eq!(patched(b"\x01a\x017", &patches, 0).unwrap(), b"\x01a\x018");
        assert_eq!(patched(b"\x01a\x01", &patches, 0), None);
        assert_eq!(parse_count(&count_prefix(70)), (Some(70), 6));
    }

    proptest! {
        #[test]
        fn patches_repeat_their_changes(base in prop::collection::vec(0..3_u8, 0..40), changes: Vec<(usize, u8, [u8; 3])>) {
            let mut items = base.clone();
            let mut patches = Vec::new();
            for (start, lengths, new) in changes {
                let start = start % (items.len() + 1);
                let range = start..items.len().min(start + usize::from(lengths % 4));
                let new = &new.map(|byte| byte % 3)[..usize::from(lengths / 64)];
                put_patch(&mut patches, start, &items[range.clone()], new);
                items.splice(range, new.iter().copied());
            }
            prop_assert_eq!(patched(&base, &patches, 0), Some(items));
        }

        #[test]
        fn decoders_survive_anything(base: Vec<u8>, payload: Vec<u8>) {
            patched(&base, &payload, 0);
            prop_assert!(parse_count(&payload).1 <= payload.len());
        }
    }
}
