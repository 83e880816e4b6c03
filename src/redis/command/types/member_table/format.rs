//! Format of hashes and sets in the store.
//!
//! Both are tables from members (fields) to [`Cell`]s, which are empty in sets. A small table is the payload of its
//! record: a `packed` list of items, in the order of insertion.
//!
//! | table | items for each member |
//! |---|---|
//! | set | member |
//! | hash | field, value |
//! | hash whose record has a next field expiry | field, value, expiry: empty or u64 |
//!
//! A large table is split into elements under its id, ordered by member hash (u32, big-endian in keys) and then by
//! name. Long members are abbreviated in keys (see `member`) and stored in full in values.
//!
//! | part: rest of the key | value |
//! |---|---|
//! | 1: hash, member | of a set: the member if it is long |
//! | | of a hash: flags u8 (1 EXPIRY), [expiry u64], [varint length and field if it is long], value |
//! | 2: expiry u64 (big-endian), hash, field | empty |
//!
//! The record payload is then the number of elements removed since the table was last rewritten (u32, saturating).
//! Other integers are little-endian. Other flags are reserved, and rejected if set. Times are milliseconds since 1970.
//!
//! `packed` defines two more encodings for packed tables.
//!
//! Example: field `a` = `x` with expiry time 5 has the key `.. 01 | hash | 61` and the value
//! `01 | 05 00 00 00 00 00 00 00 | 78`.

use crate::command::model::format::{ELEMENT_PREFIX_BYTES, Kind};
use crate::command::types::{member, packed};
use aidb_engine::base::coding::{Decoder, get_u32, get_u64, put_slice, put_u64};

/// Key tag for member entries.
pub const MEMBERS: u8 = 1;
/// Key tag for the field expiry index.
pub const TIMES: u8 = 2;
/// The offset of a member's hash in its store key.
pub(super) const SORT_KEY_AT: usize = ELEMENT_PREFIX_BYTES + 1;
const HASH_BYTES: usize = 4;
const EXPIRY: u8 = 1;

/// The data stored with a member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cell<'a> {
    /// The hash field's value. Empty for set members.
    pub value: &'a [u8],
    /// The hash field's expiry time, if any.
    pub expiry: Option<u64>,
}

/// Appends a member's sort key: its hash followed by its name.
#[inline(always)]
pub fn put_sort_key(raw: &mut Vec<u8>, member: &[u8]) {
    raw.extend_from_slice(&member::hash(member).to_be_bytes());
    member::put(raw, member);
}

/// Appends a member's key suffix to the table's key prefix.
#[inline]
pub fn put_member_key(raw: &mut Vec<u8>, member: &[u8]) {
    raw.push(MEMBERS);
    put_sort_key(raw, member);
}

/// Appends the expiry index key for the field at `sort_key` to the table's key prefix.
pub fn put_time_key(raw: &mut Vec<u8>, expiry: u64, sort_key: &[u8]) {
    raw.push(TIMES);
    raw.extend_from_slice(&expiry.to_be_bytes());
    raw.extend_from_slice(sort_key);
}

/// Parses a [`TIMES`] key, without its id prefix, into the expiry and sort key.
pub(super) fn parse_time(rest: &[u8]) -> Option<(u64, &[u8])> {
    let (time, sort_key) = rest.strip_prefix(&[TIMES])?.split_first_chunk()?;
    Some((u64::from_be_bytes(*time), sort_key))
}

/// Appends a key suffix that seeks to the first member whose hash is at least `hash`.
pub(super) fn put_hash_key(raw: &mut Vec<u8>, hash: u32) {
    raw.push(MEMBERS);
    raw.extend_from_slice(&hash.to_be_bytes());
}

/// Extracts the hash from a sort key.
pub(super) fn hash_of(sort_key: &[u8]) -> u32 {
    sort_key.first_chunk().map_or(0, |hash| u32::from_be_bytes(*hash))
}

/// Encodes the store value for a member.
#[inline]
pub fn encode_element(kind: Kind, member: &[u8], cell: Cell<'_>) -> Vec<u8> {
    let long_member = if member::is_long(member) { member } else { &[] };
    if kind == Kind::Set {
        return long_member.to_vec();
    }

    let mut out =
        Vec::with_capacity(1 + cell.value.len() + if long_member.is_empty() { 0 } else { 10 + long_member.len() });
    out.push(if cell.expiry.is_some() { EXPIRY } else { 0 });
    if let Some(expiry) = cell.expiry {
        put_u64(&mut out, expiry);
    }
    if !long_member.is_empty() {
        put_slice(&mut out, long_member);
    }
    out.extend_from_slice(cell.value);
    out
}

/// Decodes a stored element into its member and cell. Returns `None` if it is malformed.
#[inline]
pub fn decode_element<'a>(kind: Kind, sort_key: &'a [u8], stored: &'a [u8]) -> Option<(&'a [u8], Cell<'a>)> {
    let in_key = sort_key.get(HASH_BYTES..)?;
    let is_long = member::is_long(in_key);
    if kind == Kind::Set {
        return (is_long != stored.is_empty()).then_some((if is_long { stored } else { in_key }, Cell::default()));
    }

    let mut decoder = Decoder::new(stored);
    let expiry = match decoder.u8()? {
        0 => None,
        EXPIRY => Some(decoder.u64()?),
        _ => return None,
    };
    let member = if is_long { decoder.slice()? } else { in_key };
    Some((member, Cell { value: decoder.rest(), expiry }))
}

/// Appends a member to a packed table. `has_expiries` must be set if the table stores an expiry item per field.
pub fn put_packed(out: &mut Vec<u8>, kind: Kind, has_expiries: bool, member: &[u8], cell: Cell<'_>) {
    packed::put(out, member);
    if kind == Kind::Hash {
        packed::put(out, cell.value);
    }
    if has_expiries {
        packed::put(out, cell.expiry.map(u64::to_le_bytes).as_ref().map_or(&[], |time| &time[..]));
    }
}

/// Decodes a packed field's expiry item.
pub(super) fn decode_packed_time(item: &[u8]) -> Option<Option<u64>> {
    match item.len() {
        0 => Some(None),
        8 => get_u64(item, 0).map(Some),
        _ => None,
    }
}

/// Encodes a split table's record payload, which is its removed element count.
pub fn encode_removed(removed: u32) -> [u8; 4] {
    removed.to_le_bytes()
}

/// Decodes the removed element count from a split table's record payload.
pub fn decode_removed(payload: &[u8]) -> Option<u32> {
    if payload.len() == size_of::<u32>() { get_u32(payload, 0) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn elements_round_trip(member in prop_oneof![prop::collection::vec(any::<u8>(), 0..9), prop::collection::vec(any::<u8>(), 1020..1030)], value: Vec<u8>, expiry: Option<u64>) {
            let mut sort_key = Vec::new();
            put_sort_key(&mut sort_key, &member);
            let cell = Cell { value: &value, expiry };
            let stored = encode_element(Kind::Hash, &member, cell);
            prop_assert_eq!(decode_element(Kind::Hash, &sort_key, &stored), Some((&member[..], cell)));
            let stored = encode_element(Kind::Set, &member, cell);
            prop_assert_eq!(decode_element(Kind::Set, &sort_key, &stored), Some((&member[..], Cell::default())));
        }

        #[test]
        fn decoders_never_panic(sort_key: Vec<u8>, stored: Vec<u8>) {
            decode_element(Kind::Hash, &sort_key, &stored);
            decode_element(Kind::Set, &sort_key, &stored);
            parse_time(&sort_key);
        }
    }
}
