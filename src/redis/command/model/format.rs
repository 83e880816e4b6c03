//! Storage format of the databases: store keys and per-key records.
//!
//! **Store keys.** The first byte is the zone. Integers in keys are big-endian, so that bytes sort as numbers.
//!
//! | zone | rest of the key | value |
//! |---|---|---|
//! | 0 system | a name, see [`db::format`](crate::command::db::format) | database metadata |
//! | 1 record | epoch u32, slot u16, hash u32, user key | the record of one key, see below |
//! | 2 element | epoch u32, id u64, part u8, type-specific suffix | type-specific |
//! | 3 expiry | epoch u32, milliseconds u64, slot u16, hash u32, user key | empty |
//! | 4 fields | epoch u32, milliseconds u64, slot u16, hash u32, user key | empty; keyed by earliest field expiry |
//! | 5 names | epoch u32, user key | empty; only with `name-index` |
//!
//! An epoch is one generation of a database: `FLUSHDB` assigns a new epoch and deletes the old one's data. Within an
//! epoch, each Redis Cluster slot is a contiguous key range and can be moved as one. `hash` is the upper half of
//! `hash64(key, 0)`. Slot and hash together form a key's 46-bit **position**. `SCAN` cursors are positions, so they
//! never become invalid. A collection id consists of the slot in which the collection was created (u16) and a number
//! that is never reused (u48).
//!
//! **Record.** Integers are little-endian.
//!
//! | offset | size | field |
//! |---|---|---|
//! | 0 | 1 | type: 1 string, 2 list, 3 set, 4 sorted set, 5 hash, 6 stream, 7 JSON, 8 Bloom filter; others rejected |
//! | 1 | 1 | flags: 1 EXPIRY, 2 SPLIT, 12 (two bits) encoding, 16 FIELDS; three reserved bits, rejected if set |
//! | 2 | 8 | if EXPIRY: the key's expiry time, in milliseconds since 1970 |
//! | . | 8 | if FIELDS (hashes only): the earliest field expiry time, in milliseconds since 1970 |
//! | . | 8 | if SPLIT: id of the elements in zone 2 |
//! | . | 8 | if SPLIT: element count, or a string's length in bytes |
//! | . | rest | payload: the string, a packed small collection, or type-specific metadata if SPLIT |
//!
//! The encoding is used only for `OBJECT ENCODING`. For strings, 0 means inferred from the value (integer, short or
//! long text), 1 grown in place (`raw`), and 2 text that looks like an integer. For collections, 0 means small, 1 large
//! by Redis' limits, and 2 a small set with non-integer members.
//!
//! Records have no checksums because the store verifies its own data, but decoders still return `None` for malformed
//! input. Example: `SET a 7 PX ..` at slot 15495 is key `01 | 00000000 | 3c87 | hash | 61`, value
//! `01 01 | expiry | 37`.

use super::slot::slot;
use aidb_engine::base::coding::{Decoder, put_u64};
use aidb_engine::base::hash::hash64;
use aidb_engine::base::limits;

pub use aidb_engine::store::key_layout::Zone;

/// The longest user key in bytes. Its store key adds up to 64 bytes.
pub const USER_KEY_BYTES_MAX: usize = limits::KEY_BYTES_MAX - 64;
/// The exclusive upper bound on positions.
pub const POSITION_END: u64 = 1 << 46;
const FLAG_EXPIRY: u8 = 1;
const FLAG_SPLIT: u8 = 2;
const ENCODING_SHIFT: u8 = 2;
const FLAG_FIELDS: u8 = 16;
const FLAGS_KNOWN: u8 = 0b1_1111;
/// Length of the prefix that a collection's element keys share: zone, epoch and id.
pub const ELEMENT_PREFIX_BYTES: usize = 13;
/// Length of a record's store key before the user key: zone, epoch and position.
pub(in crate::command) const RECORD_PREFIX_BYTES: usize = 11;

/// The type of a key.
#[expect(missing_docs, reason = "each is the type of that name")]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Kind {
    String = 1,
    List = 2,
    Set = 3,
    Zset = 4,
    Hash = 5,
    Stream = 6,
    Json = 7,
    Bloom = 8,
}

impl Kind {
    /// Decodes the stored number.
    pub fn from_u8(number: u8) -> Option<Kind> {
        [Kind::String, Kind::List, Kind::Set, Kind::Zset, Kind::Hash, Kind::Stream, Kind::Json, Kind::Bloom]
            .into_iter()
            .find(|kind| *kind as u8 == number)
    }

    /// Returns the name that `TYPE` reports.
    pub const fn name(self) -> &'static str {
        match self {
            Kind::String => "string",
            Kind::List => "list",
            Kind::Set => "set",
            Kind::Zset => "zset",
            Kind::Hash => "hash",
            Kind::Stream => "stream",
            Kind::Json => "ReJSON-RL",
            Kind::Bloom => "MBbloom--",
        }
    }
}

/// A hint for the reply of `OBJECT ENCODING`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(u8)]
pub enum Encoding {
    /// Inferred from the value: `int`, `embstr` or `raw` for a string, and the most compact encoding for a collection.
    #[default]
    ByValue = 0,
    /// A string that has grown in place (`raw`), or a collection that has outgrown the compact encoding.
    Raw = 1,
    /// A string reported as text even if it looks like an integer, or a small set that has held non-integer members.
    Text = 2,
}

/// The fixed part of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// The type.
    pub kind: Kind,
    /// The hint for `OBJECT ENCODING`.
    pub encoding: Encoding,
    /// The expiry of the key, in milliseconds since 1970.
    pub expiry: Option<u64>,
    /// The earliest hash field expiry, in milliseconds since 1970.
    pub fields: Option<u64>,
    /// A split value's id and size. The size is a collection's element count or a string's length.
    pub split: Option<(u64, u64)>,
    /// The offset of the payload in the record.
    pub payload_at: usize,
}

impl Header {
    /// Returns the header of a string stored in its record.
    pub fn string(encoding: Encoding, expiry: Option<u64>) -> Header {
        Header { encoding, expiry, ..Header::new(Kind::String) }.with_payload_offset()
    }

    /// Returns the header of an empty value without expiry.
    pub fn new(kind: Kind) -> Header {
        Header { kind, encoding: Encoding::ByValue, expiry: None, fields: None, split: None, payload_at: 2 }
    }

    /// Returns the header with [`payload_at`](Self::payload_at) set to match its fields.
    pub fn with_payload_offset(mut self) -> Header {
        let words = [self.expiry.is_some(), self.fields.is_some(), self.split.is_some(), self.split.is_some()];
        self.payload_at = 2 + 8 * words.into_iter().filter(|present| *present).count();
        self
    }

    /// Reads the header of a record; `None` if it is malformed.
    #[inline(always)]
    pub fn decode(record: &[u8]) -> Option<Header> {
        let mut decoder = Decoder::new(record);
        let kind = Kind::from_u8(decoder.u8()?)?;
        let flags = decoder.u8()?;
        if flags & !FLAGS_KNOWN != 0 {
            return None;
        }

        let encoding = match (flags >> ENCODING_SHIFT & 0b11, kind) {
            (0, _) => Encoding::ByValue,
            (1, _) => Encoding::Raw,
            (2, Kind::String | Kind::Set) => Encoding::Text,
            _ => return None,
        };

        let expiry = if flags & FLAG_EXPIRY != 0 { Some(decoder.u64()?) } else { None };
        let fields = match (flags & FLAG_FIELDS != 0, kind) {
            (false, _) => None,
            (true, Kind::Hash) => Some(decoder.u64()?),
            (true, _) => return None,
        };
        let split = if flags & FLAG_SPLIT != 0 { Some((decoder.u64()?, decoder.u64()?)) } else { None };
        Some(Header { kind, encoding, expiry, fields, split, payload_at: decoder.position() })
    }

    /// Appends the header of a record.
    #[inline(always)]
    pub fn encode(&self, out: &mut Vec<u8>) {
        let expiry = if self.expiry.is_some() { FLAG_EXPIRY } else { 0 };
        let fields = if self.fields.is_some() { FLAG_FIELDS } else { 0 };
        let split = if self.split.is_some() { FLAG_SPLIT } else { 0 };
        out.extend_from_slice(&[self.kind as u8, expiry | fields | split | (self.encoding as u8) << ENCODING_SHIFT]);
        if let Some(time) = self.expiry {
            put_u64(out, time);
        }
        if let Some(time) = self.fields {
            put_u64(out, time);
        }
        if let Some((id, size)) = self.split {
            put_u64(out, id);
            put_u64(out, size);
        }
    }

    /// Returns whether the key has expired at `now_ms`.
    #[inline]
    pub fn expired(&self, now_ms: u64) -> bool {
        self.expiry.is_some_and(|expiry| expiry <= now_ms)
    }
}

/// Hashes a user key. The same hash is used everywhere, including in the key's position.
#[inline]
pub fn key_hash(key: &[u8]) -> u64 {
    hash64(key, 0)
}

/// Returns the position of a key: its slot and hash as one number, which orders the keys.
#[inline]
pub fn position(key: &[u8], key_hash: u64) -> u64 {
    first_position(slot(key)) | key_hash >> 32
}

/// Returns the first position in a slot.
#[inline]
pub(in crate::command) fn first_position(slot: u16) -> u64 {
    u64::from(slot) << 32
}

/// Returns the slot of a position.
#[inline]
pub(in crate::command) fn slot_of_position(position: u64) -> u16 {
    (position >> 32) as u16
}

/// Appends the store key prefix for `zone` and `epoch`.
#[inline]
pub fn put_prefix(out: &mut Vec<u8>, zone: Zone, epoch: u32) {
    out.push(zone as u8);
    out.extend_from_slice(&epoch.to_be_bytes());
}

/// Appends a position to a store key.
#[inline]
pub fn put_position(out: &mut Vec<u8>, position: u64) {
    debug_assert!(position < POSITION_END);
    out.extend_from_slice(&position.to_be_bytes()[2..]);
}

/// Appends the store key of a user key's record.
#[inline]
pub fn put_record_key(out: &mut Vec<u8>, epoch: u32, position: u64, key: &[u8]) {
    debug_assert!(position < POSITION_END);
    let mut prefix = [Zone::Record as u8; RECORD_PREFIX_BYTES];
    // The epoch replaces the two upper bytes of the position, which are zero.
    prefix[3..].copy_from_slice(&position.to_be_bytes());
    set_epoch(&mut prefix, epoch);
    out.reserve(RECORD_PREFIX_BYTES + key.len());
    out.extend_from_slice(&prefix);
    out.extend_from_slice(key);
}

/// Replaces the epoch in a store key.
#[inline]
pub(in crate::command) fn set_epoch(raw: &mut [u8], epoch: u32) {
    raw[1..5].copy_from_slice(&epoch.to_be_bytes());
}

/// Reads position and user key from a record's store key.
#[inline]
pub fn parse_record_key(raw: &[u8]) -> Option<(u64, &[u8])> {
    let (head, key) = raw.split_first_chunk::<RECORD_PREFIX_BYTES>()?;
    if head[0] != Zone::Record as u8 {
        return None;
    }
    let mut position = [0; 8];
    position[2..].copy_from_slice(&head[5..]);
    let position = u64::from_be_bytes(position);
    (position < POSITION_END).then_some((position, key))
}

/// Appends a user key's expiry index key.
pub fn put_expiry_key(out: &mut Vec<u8>, epoch: u32, expiry: u64, position: u64, key: &[u8]) {
    put_time_key(out, Zone::Expiry, epoch, expiry, position, key);
}

/// Appends an index key for `zone`, which is [`Zone::Expiry`] or [`Zone::Fields`].
pub fn put_time_key(out: &mut Vec<u8>, zone: Zone, epoch: u32, time: u64, position: u64, key: &[u8]) {
    put_prefix(out, zone, epoch);
    out.extend_from_slice(&time.to_be_bytes());
    put_position(out, position);
    out.extend_from_slice(key);
}

/// Reads expiry, position and user key from a store key of the expiry zone.
pub fn parse_expiry_key(raw: &[u8]) -> Option<(u64, u64, &[u8])> {
    parse_time_key(Zone::Expiry, raw)
}

/// Parses the time, position and user key from an expiry index key.
pub fn parse_time_key(zone: Zone, raw: &[u8]) -> Option<(u64, u64, &[u8])> {
    let (head, rest) = raw.split_first_chunk::<13>()?;
    let (at, key) = rest.split_first_chunk::<6>()?;
    if head[0] != zone as u8 {
        return None;
    }
    let mut position = [0; 8];
    position[2..].copy_from_slice(at);
    let position = u64::from_be_bytes(position);
    (position < POSITION_END).then_some((u64::from_be_bytes(*head.last_chunk()?), position, key))
}

/// Interpolates between two store keys of the same zone and epoch, at the point that `random` selects.
pub(in crate::command) fn key_between(first: &[u8], last: &[u8], random: u64) -> Vec<u8> {
    let number = |raw: &[u8]| u64::from_be_bytes(std::array::from_fn(|at| raw.get(5 + at).copied().unwrap_or(0)));
    let point = number(first) + random % number(last).saturating_sub(number(first)).max(1);
    [&first[..5], &point.to_be_bytes()].concat()
}

/// Returns the first 16 bytes of a store key after its zone and epoch as a number, which preserves the keys' order.
pub(in crate::command) fn coordinate_of(raw: &[u8]) -> u128 {
    u128::from_be_bytes(std::array::from_fn(|at| raw.get(5 + at).copied().unwrap_or(0)))
}

/// Returns a store key at a [coordinate](coordinate_of), in the zone and epoch of `raw`.
pub(in crate::command) fn key_at_coordinate(raw: &[u8], coordinate: u128) -> Vec<u8> {
    [&raw[..5], &coordinate.to_be_bytes()].concat()
}

/// Returns the half-open store key range for `zone` and `epoch`.
pub fn epoch_range(zone: Zone, epoch: u32) -> (Vec<u8>, Vec<u8>) {
    let mut from = Vec::with_capacity(5);
    put_prefix(&mut from, zone, epoch);
    let mut to = Vec::with_capacity(5);
    match epoch.checked_add(1) {
        Some(next) => put_prefix(&mut to, zone, next),
        None => to.push(zone as u8 + 1),
    }
    (from, to)
}

/// Appends the prefix of a collection's element keys.
#[inline]
pub fn put_element_prefix(out: &mut Vec<u8>, epoch: u32, id: u64) {
    out.extend_from_slice(&element_prefix(epoch, id));
}

/// Returns the prefix of a collection's element keys.
#[inline]
pub(in crate::command) fn element_prefix(epoch: u32, id: u64) -> [u8; ELEMENT_PREFIX_BYTES] {
    let mut prefix = [Zone::Element as u8; ELEMENT_PREFIX_BYTES];
    set_epoch(&mut prefix, epoch);
    prefix[5..].copy_from_slice(&id.to_be_bytes());
    prefix
}

/// Reads the epoch of a store key outside the system zone.
pub fn epoch_of(raw: &[u8]) -> Option<u32> {
    Some(u32::from_be_bytes(*raw.get(1..)?.first_chunk()?))
}

/// Extracts the collection id from an element's store key.
pub fn id_of(raw: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(*raw.get(5..)?.first_chunk()?))
}

/// Returns the half-open store key range that holds a collection's elements.
pub fn element_range(epoch: u32, id: u64) -> (Vec<u8>, Vec<u8>) {
    let mut from = Vec::with_capacity(ELEMENT_PREFIX_BYTES);
    let mut to = Vec::with_capacity(ELEMENT_PREFIX_BYTES);
    put_element_prefix(&mut from, epoch, id);
    put_element_prefix(&mut to, epoch, id.checked_add(1).expect("slots end below 2^14"));
    (from, to)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn golden_bytes() {
        let mut key = Vec::new();
        put_record_key(&mut key, 3, position(b"a", key_hash(b"a")), b"a");
        assert_eq!(key, b"\x01\0\0\0\x03\x3c\x87\x6c\xf8\x4e\x5a\x61");
        let mut record = Vec::new();
        Header::string(Encoding::Raw, Some(0x0102)).encode(&mut record);
        assert_eq!(record, b"\x01\x05\x02\x01\0\0\0\0\0\0");
        let (from, to) = element_range(3, 0x3c87_0000_0000_00ff);
        assert_eq!(
            (&from[..], &to[..]),
            (&b"\x02\0\0\0\x03\x3c\x87\0\0\0\0\0\xff"[..], &b"\x02\0\0\0\x03\x3c\x87\0\0\0\0\x01\0"[..])
        );
    }

    #[test]
    fn reserved_values_are_refused() {
        for record in [
            &b""[..],
            b"\x01",
            b"\x00\x00",
            b"\x09\x00",
            b"\x01\x20",
            b"\x01\x12",
            b"\x01\x02",
            b"\x01\x0c",
            b"\x02\x08",
        ] {
            assert_eq!(Header::decode(record), None, "{record:?}");
        }
        assert_eq!(Header::decode(b"\x01\x01\0\0\0"), None, "expiry cut short");
    }

    #[test]
    fn positions_out_of_range_are_refused() {
        assert_eq!(parse_record_key(b"\x01\0\0\0\x03\x40\0\0\0\0\0a"), None);
        assert_eq!(parse_record_key(b"\x01\0\0\0\x03\x3f\xff\xff\xff\xff\xffa"), Some((POSITION_END - 1, &b"a"[..])));
        assert_eq!(parse_expiry_key(b"\x03\0\0\0\x03\0\0\0\0\0\0\0\x01\xff\0\0\0\0\0a"), None);
    }

    proptest! {
        #[test]
        fn headers_round_trip(kind in 1u8..=6, encoding in 0u8..3, times: [Option<u64>; 2], split: Option<(u64, u64)>) {
            let kind = Kind::from_u8(kind).expect("in range");
            let allows_text = matches!(kind, Kind::String | Kind::Set);
            let encoding = [Encoding::ByValue, Encoding::Raw, Encoding::Text][usize::from(encoding) % (2 + usize::from(allows_text))];
            let fields = if kind == Kind::Hash { times[1] } else { None };
            let header = Header { encoding, expiry: times[0], fields, split, ..Header::new(kind) }.with_payload_offset();
            let mut out = Vec::new();
            header.encode(&mut out);
            prop_assert_eq!(header.payload_at, out.len());
            out.extend_from_slice(b"payload");
            prop_assert_eq!(Header::decode(&out), Some(header));
        }

        #[test]
        fn keys_round_trip(epoch: u32, expiry: u64, key: Vec<u8>) {
            let at = position(&key, key_hash(&key));
            let mut raw = Vec::new();
            put_record_key(&mut raw, epoch, at, &key);
            prop_assert_eq!(parse_record_key(&raw), Some((at, &key[..])));
            let (from, to) = epoch_range(Zone::Record, epoch);
            prop_assert!(from <= raw && raw < to);
            raw.clear();
            put_expiry_key(&mut raw, epoch, expiry, at, &key);
            prop_assert_eq!(parse_expiry_key(&raw), Some((expiry, at, &key[..])));
        }

        #[test]
        fn decoders_survive_anything(bytes: Vec<u8>) {
            Header::decode(&bytes);
            parse_record_key(&bytes);
            parse_expiry_key(&bytes);
        }
    }
}
