//! Storage format of a stream: entries, consumer groups, consumers, pending entries and the record payload.
//!
//! Every stream has an id for its elements, even if it is short or empty. Below it are these parts (zone 2 of
//! [`command::format`](crate::command::model::format)):
//!
//! | part | rest of the key, big-endian | value |
//! |---|---|---|
//! | 1 | ms u64, seq u64 | an entry: number of fields (varint), then each name and value with its length (varint) |
//! | 2 | group name | [`Group`], followed by the name if the key abbreviates it |
//! | 3 | group u64, 1, consumer name | [`Consumer`], followed by the name if the key abbreviates it |
//! | 3 | group u64, 2, round u32, ms u64, seq u64 | [`Pending`] |
//! | 3 | group u64, 3, round u32, consumer u64, ms u64, seq u64 | empty: the entry is pending for this consumer |
//!
//! Names are encoded in keys like members of sets: those of 1,024 bytes and more as 992 bytes and a SHA-256.
//!
//! Values and the record payload are little-endian, with fields in the order of the structs below. An id is ms u64, seq
//! u64. **Group and consumer numbers** are never reused within their stream or group, so a recreated one starts empty.
//! A **round** is one generation of a group's pending entries: once most have been acknowledged, the rest are rewritten
//! under the next round so that scans avoid the tombstones. A pending entry released by `XNACK` has **no owner**: its
//! time is 2^64 - 1, its consumer name is empty, and no consumer lists it.
//!
//! **In memory**, the payload is followed by the first entry's field names, encoded as an entry without values. An
//! entry with exactly those names stores a field count of 0 and only its values. This encoding is never written to a
//! file.
//!
//! **Validity:** the size in the record is the number of elements in part 1; `first` is the id of the first of them,
//! 0-0 if there are none; `last` is not below any of them.
//!
//! Example: the entry `1-2` with the field `a` = `b` is key `.. 01 | 0000000000000001 | 0000000000000002`, value
//! `01 01 61 01 62`.

use super::id::Id;
use crate::command::model::format::ELEMENT_PREFIX_BYTES;
use crate::command::types::member;
use aidb_engine::base::coding::{Decoder, put_slice, put_u32, put_u64, put_varint};

const ENTRIES: u8 = 1;
const GROUPS: u8 = 2;
const GROUP_SCOPED: u8 = 3;

const CONSUMERS: u8 = 1;
const PENDING: u8 = 2;
const OWNED: u8 = 3;

const PAYLOAD_BYTES: usize = 72;
/// Maximum size of the shared field names. They live in the record, which every write copies.
const NAMES_BYTES_MAX: usize = 768;

/// Marks an unknown number or an unset time.
const NONE: u64 = u64::MAX;

/// A stream's record payload.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Payload {
    /// The last id issued.
    pub last: Id,
    /// Id of the first entry; 0-0 if there are none.
    pub first: Id,
    /// The greatest id that a client has deleted.
    pub deleted: Id,
    /// The number of entries ever added.
    pub added: u64,
    /// The number to assign to the next group.
    pub next_group: u64,
    /// The number of groups.
    pub groups: u64,
}

/// A consumer group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Group {
    /// The group's unique number within the stream.
    pub number: u64,
    /// The last delivered id.
    pub last: Id,
    /// The number of entries read up to that id, if known.
    pub read: Option<u64>,
    /// The greatest id that was ever pending.
    pub top: Id,
    /// The number of pending entries.
    pub pending: u64,
    /// The number of consumers.
    pub consumers: u64,
    /// The number to assign to the next consumer.
    pub next_consumer: u64,
    /// The generation under which the pending entries are stored.
    pub round: u32,
    /// How many pending entries have been removed during this round.
    pub removed: u32,
}

/// A consumer in a group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Consumer {
    /// The consumer's unique number within its group.
    pub number: u64,
    /// When the consumer last sent a request, as a Unix timestamp in milliseconds.
    pub seen: u64,
    /// When the consumer last received an entry.
    pub active: Option<u64>,
    /// The number of pending entries that the consumer owns.
    pub pending: u64,
}

/// An entry that was delivered and not acknowledged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pending {
    /// When the entry was last delivered, as a Unix timestamp in milliseconds.
    pub time: u64,
    /// The delivery count.
    pub count: u64,
    /// The owning consumer's name.
    pub consumer: Vec<u8>,
}

impl Payload {
    /// Encodes the payload.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(PAYLOAD_BYTES);
        for id in [self.last, self.first, self.deleted] {
            put_id(&mut out, id);
        }
        for number in [self.added, self.next_group, self.groups] {
            put_u64(&mut out, number);
        }
        out
    }

    /// Decodes a payload, or returns `None` if it is malformed.
    pub fn decode(payload: &[u8]) -> Option<Payload> {
        let mut decoder = Decoder::new(payload);
        let [last, first, deleted] = [id(&mut decoder)?, id(&mut decoder)?, id(&mut decoder)?];
        let [added, next_group, groups] = [decoder.u64()?, decoder.u64()?, decoder.u64()?];
        decoder.is_empty().then_some(Payload { last, first, deleted, added, next_group, groups })
    }
}

impl Group {
    /// Encodes the store value for the group called `name`.
    pub fn encode(&self, name: &[u8]) -> Vec<u8> {
        let mut out = Vec::with_capacity(88);
        put_u64(&mut out, self.number);
        put_id(&mut out, self.last);
        put_u64(&mut out, self.read.unwrap_or(NONE));
        put_id(&mut out, self.top);
        for number in [self.pending, self.consumers, self.next_consumer] {
            put_u64(&mut out, number);
        }

        for number in [self.round, self.removed] {
            put_u32(&mut out, number);
        }
        put_long_name(&mut out, name);
        out
    }

    /// Decodes a group's name and state from its store key and value. Returns `None` if they are malformed.
    pub fn parse<'e>(raw: &'e [u8], value: &'e [u8]) -> Option<(&'e [u8], Group)> {
        let (&GROUPS, name) = raw.get(ELEMENT_PREFIX_BYTES..)?.split_first()? else { return None };
        let mut decoder = Decoder::new(value);
        let group = Group {
            number: decoder.u64()?,
            last: id(&mut decoder)?,
            read: Some(decoder.u64()?).filter(|read| *read != NONE),
            top: id(&mut decoder)?,
            pending: decoder.u64()?,
            consumers: decoder.u64()?,
            next_consumer: decoder.u64()?,
            round: decoder.u32()?,
            removed: decoder.u32()?,
        };
        Some((full_name(name, decoder.rest())?, group))
    }
}

impl Consumer {
    /// Encodes the store value for the consumer called `name`.
    pub fn encode(&self, name: &[u8]) -> Vec<u8> {
        let mut out = Vec::with_capacity(32);
        let numbers = [self.number, self.seen, self.active.unwrap_or(NONE), self.pending];
        for number in numbers {
            put_u64(&mut out, number);
        }
        put_long_name(&mut out, name);
        out
    }

    /// Decodes a consumer's name and state from its store key and value. Returns `None` if they are malformed.
    pub fn parse<'e>(raw: &'e [u8], value: &'e [u8]) -> Option<(&'e [u8], Consumer)> {
        let (CONSUMERS, name) = inside(raw)? else { return None };
        let mut decoder = Decoder::new(value);
        let consumer = Consumer {
            number: decoder.u64()?,
            seen: decoder.u64()?,
            active: Some(decoder.u64()?).filter(|active| *active != NONE),
            pending: decoder.u64()?,
        };
        Some((full_name(name, decoder.rest())?, consumer))
    }
}

impl Pending {
    /// Creates an unowned pending entry that has been delivered `count` times.
    pub(super) fn unowned(count: u64) -> Pending {
        Pending { time: NONE, count, consumer: Vec::new() }
    }

    /// Returns the owning consumer's name, if any.
    pub(super) fn owner(&self) -> Option<&[u8]> {
        (self.time != NONE).then_some(&self.consumer)
    }

    /// Returns the last delivery time, or 0 if the entry is unowned.
    pub(super) fn delivered_ms(&self) -> u64 {
        self.owner().map_or(0, |_| self.time)
    }

    /// Returns whether the entry has been idle for at least `min_idle` milliseconds. Always true for unowned entries.
    pub(super) fn is_idle_for(&self, min_idle: u64, now_ms: u64) -> bool {
        self.owner().is_none() || now_ms.saturating_sub(self.time) >= min_idle
    }

    /// Returns the delivery count plus one, saturating at `i64::MAX`, the largest RESP integer.
    pub(super) fn next_count(&self) -> u64 {
        self.count.saturating_add(1).min(i64::MAX as u64)
    }

    /// Encodes the store value.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(16 + self.consumer.len());
        put_u64(&mut out, self.time);
        put_u64(&mut out, self.count);
        out.extend_from_slice(&self.consumer);
        out
    }

    /// Decodes a value; `None` if it is malformed.
    pub fn decode(value: &[u8]) -> Option<Pending> {
        let mut decoder = Decoder::new(value);
        let time = decoder.u64()?;
        let count = decoder.u64()?;
        Some(Pending { time, count, consumer: decoder.rest().to_vec() })
    }
}

/// Builds the store keys of a stream's elements. All of them begin with `prefix`.
#[derive(Clone, Debug)]
pub struct Keys {
    prefix: Vec<u8>,
}

impl Keys {
    /// Creates a key builder. `prefix` consists of the zone, epoch and id.
    pub fn new(prefix: Vec<u8>) -> Keys {
        Keys { prefix }
    }

    fn key(&self, part: u8, rest: &[&[u8]]) -> Vec<u8> {
        let mut raw = Vec::with_capacity(self.prefix.len() + 48);
        raw.extend_from_slice(&self.prefix);
        raw.push(part);
        for bytes in rest {
            raw.extend_from_slice(bytes);
        }
        raw
    }

    /// Returns the store key for an entry.
    pub fn entry(&self, id: Id) -> Vec<u8> {
        self.key(ENTRIES, &[&encode_key_id(id)])
    }

    /// Returns the store key for a group.
    pub fn group(&self, name: &[u8]) -> Vec<u8> {
        let mut raw = self.key(GROUPS, &[]);
        member::put(&mut raw, name);
        raw
    }

    /// Returns the half-open key range covering all groups.
    pub fn groups(&self) -> (Vec<u8>, Vec<u8>) {
        (self.key(GROUPS, &[]), self.key(GROUPS + 1, &[]))
    }

    /// Returns the half-open key range of a group's consumers and pending entries.
    pub fn inside(&self, group: u64) -> (Vec<u8>, Vec<u8>) {
        let end = group.checked_add(1).expect("group numbers are sequential and cannot overflow");
        (self.key(GROUP_SCOPED, &[&group.to_be_bytes()]), self.key(GROUP_SCOPED, &[&end.to_be_bytes()]))
    }

    /// Returns the store key for a consumer.
    pub fn consumer(&self, group: u64, name: &[u8]) -> Vec<u8> {
        let mut raw = self.key(GROUP_SCOPED, &[&group.to_be_bytes(), &[CONSUMERS]]);
        member::put(&mut raw, name);
        raw
    }

    /// Returns the half-open key range of a group's consumers.
    pub fn consumers(&self, group: u64) -> (Vec<u8>, Vec<u8>) {
        let end = |kind| self.key(GROUP_SCOPED, &[&group.to_be_bytes(), &[kind]]);
        (end(CONSUMERS), end(CONSUMERS + 1))
    }

    /// Returns the store key for a pending entry.
    pub fn pending(&self, group: &Group, id: Id) -> Vec<u8> {
        let number = group.number.to_be_bytes();
        let round = group.round.to_be_bytes();
        self.key(GROUP_SCOPED, &[&number, &[PENDING], &round, &encode_key_id(id)])
    }

    /// Returns a pending entry's key in the per-consumer index.
    pub fn owned(&self, group: &Group, consumer: u64, id: Id) -> Vec<u8> {
        let number = group.number.to_be_bytes();
        let round = group.round.to_be_bytes();
        self.key(GROUP_SCOPED, &[&number, &[OWNED], &round, &consumer.to_be_bytes(), &encode_key_id(id)])
    }

    /// Returns the key ranges for a group's current round: the pending entries, and their per-consumer index.
    pub fn round(&self, group: &Group) -> [(Vec<u8>, Vec<u8>); 2] {
        let end = group.round.checked_add(1).expect("round numbers never overflow");
        let key = |kind: u8, round: u32| {
            self.key(GROUP_SCOPED, &[&group.number.to_be_bytes(), &[kind], &round.to_be_bytes()])
        };
        [PENDING, OWNED].map(|kind| (key(kind, group.round), key(kind, end)))
    }
}

/// Returns the smallest key greater than `raw`.
pub fn behind(mut raw: Vec<u8>) -> Vec<u8> {
    raw.push(0);
    raw
}

/// Parses an entry key into its id. Returns `None` for other keys.
pub fn parse_entry(raw: &[u8]) -> Option<Id> {
    let (&ENTRIES, id) = raw.get(ELEMENT_PREFIX_BYTES..)?.split_first()? else { return None };
    decode_key_id(id)
}

/// Parses a pending entry key into `(round, id)`. Returns `None` for other keys.
pub fn parse_pending(raw: &[u8]) -> Option<(u32, Id)> {
    let (PENDING, rest) = inside(raw)? else { return None };
    let (round, id) = rest.split_first_chunk()?;
    Some((u32::from_be_bytes(*round), decode_key_id(id)?))
}

/// Parses a per-consumer index key into `(round, consumer, id)`. Returns `None` for other keys.
pub fn parse_owned(raw: &[u8]) -> Option<(u32, u64, Id)> {
    let (OWNED, rest) = inside(raw)? else { return None };
    let (round, rest) = rest.split_first_chunk()?;
    let (consumer, id) = rest.split_first_chunk()?;
    Some((u32::from_be_bytes(*round), u64::from_be_bytes(*consumer), decode_key_id(id)?))
}

/// Extracts the group number from a group-scoped key. Returns `None` for other keys.
pub fn parse_inside(raw: &[u8]) -> Option<u64> {
    inside(raw)?;
    Some(u64::from_be_bytes(*raw.get(ELEMENT_PREFIX_BYTES + 1..)?.first_chunk()?))
}

/// Splits a group-scoped key into its tag and the remaining bytes.
fn inside(raw: &[u8]) -> Option<(u8, &[u8])> {
    let (&GROUP_SCOPED, rest) = raw.get(ELEMENT_PREFIX_BYTES..)?.split_first()? else { return None };
    let (kind, rest) = rest.get(8..)?.split_first()?;
    Some((*kind, rest))
}

/// Encodes an entry from the alternating names and values in `fields`.
pub fn encode_entry(fields: &[&[u8]]) -> Vec<u8> {
    let mut out = Vec::with_capacity(10 + fields.iter().map(|field| field.len() + 2).sum::<usize>());
    put_varint(&mut out, fields.len() as u64 / 2);
    for field in fields {
        put_slice(&mut out, field);
    }
    out
}

/// Decodes an entry into its field count and alternating names and values; `None` if it is malformed.
pub fn decode_entry(value: &[u8]) -> Option<(usize, Fields<'_>)> {
    let mut decoder = Decoder::new(value);
    let count = usize::try_from(decoder.varint()?).ok()?;
    Some((count, Fields { decoder }))
}

/// Field names that an in-memory stream stores once instead of in each entry. May be empty.
#[derive(Default)]
pub(super) struct Names(pub(super) Vec<u8>);

impl Names {
    /// Splits a record payload into its fixed part and the shared names. Returns `None` if it is malformed.
    pub(super) fn split_off(mut payload: Vec<u8>) -> Option<(Payload, Names)> {
        let head = Payload::decode(payload.get(..PAYLOAD_BYTES)?)?;
        payload.drain(..PAYLOAD_BYTES);
        Some((head, Names(payload)))
    }

    /// Extracts an entry's field names. The result is empty if they are too long to share.
    pub(super) fn of(entry: &[u8]) -> Names {
        let Some((count @ 1.., fields)) = decode_entry(entry) else { return Names::default() };
        let mut names = Vec::new();
        put_varint(&mut names, count as u64);
        for name in fields.step_by(2) {
            put_slice(&mut names, name);
        }
        if names.len() <= NAMES_BYTES_MAX { Names(names) } else { Names::default() }
    }

    /// Strips the shared field names from an entry; `None` if its names differ.
    pub(super) fn omit(&self, entry: &[u8]) -> Option<Vec<u8>> {
        let (_, names) = decode_entry(&self.0)?;
        let (_, mut fields) = decode_entry(entry)?;
        let mut values = Vec::with_capacity(entry.len());
        values.push(0);
        for name in names {
            fields.next().filter(|other| *other == name)?;
            put_slice(&mut values, fields.next()?);
        }
        fields.next().is_none().then_some(values)
    }

    /// Rebuilds a stripped entry in the `entry` buffer; `None` if `stored` already includes its names.
    pub(super) fn restore<'e>(&self, stored: &[u8], entry: &'e mut Vec<u8>) -> Option<&'e [u8]> {
        let [0, _, ..] = stored else { return None };
        let (count, names) = decode_entry(&self.0)?;
        let (_, values) = decode_entry(stored)?;
        entry.clear();
        put_varint(entry, count as u64);
        for item in names.zip(values).flat_map(<[_; 2]>::from) {
            put_slice(entry, item);
        }
        Some(entry)
    }
}

/// Iterates over an entry's alternating field names and values.
#[derive(Clone, Debug)]
pub struct Fields<'e> {
    decoder: Decoder<'e>,
}

impl<'e> Iterator for Fields<'e> {
    type Item = &'e [u8];

    fn next(&mut self) -> Option<&'e [u8]> {
        self.decoder.slice()
    }
}

fn encode_key_id(id: Id) -> [u8; 16] {
    (u128::from(id.ms) << 64 | u128::from(id.seq)).to_be_bytes()
}

fn decode_key_id(raw: &[u8]) -> Option<Id> {
    let number = u128::from_be_bytes(raw.try_into().ok()?);
    Some(Id { ms: (number >> 64) as u64, seq: number as u64 })
}

fn put_id(out: &mut Vec<u8>, id: Id) {
    put_u64(out, id.ms);
    put_u64(out, id.seq);
}

fn id(decoder: &mut Decoder<'_>) -> Option<Id> {
    Some(Id { ms: decoder.u64()?, seq: decoder.u64()? })
}

/// Appends `name` in full if the key only holds an abbreviation.
fn put_long_name(out: &mut Vec<u8>, name: &[u8]) {
    if member::is_long(name) {
        out.extend_from_slice(name);
    }
}

/// Returns the full name, which is in the value if the key abbreviates it.
fn full_name<'e>(in_key: &'e [u8], in_value: &'e [u8]) -> Option<&'e [u8]> {
    match (member::is_long(in_key), member::is_long(in_value)) {
        (false, false) => in_value.is_empty().then_some(in_key),
        (true, true) => Some(in_value),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn keys() -> Keys {
        Keys::new(vec![7; ELEMENT_PREFIX_BYTES])
    }

    proptest! {
        #[test]
        fn ids_round_trip_and_sort_as_their_keys(ids: [(u64, u64); 2]) {
            let ids = ids.map(|(ms, seq)| Id { ms: ms % 3, seq });
            let raw = ids.map(|id| keys().entry(id));
            prop_assert_eq!(raw.each_ref().map(|raw| parse_entry(raw)), ids.map(Some));
            prop_assert_eq!(raw[0].cmp(&raw[1]), ids[0].cmp(&ids[1]));
            let group = Group { number: 3, round: 9, ..Group::default() };
            prop_assert_eq!(parse_pending(&keys().pending(&group, ids[0])), Some((9, ids[0])));
            prop_assert_eq!(parse_owned(&keys().owned(&group, 5, ids[0])), Some((9, 5, ids[0])));
        }

        #[test]
        fn names_of_any_length_round_trip(len in prop_oneof![0usize..5, 1020usize..1030]) {
            let name = vec![b'n'; len];
            let group = Group { number: 1, read: Some(4), round: 2, ..Group::default() };
            let (raw, value) = (keys().group(&name), group.encode(&name));
            prop_assert_eq!(Group::parse(&raw, &value), Some((&name[..], group)));
            let consumer = Consumer { number: 8, active: Some(5), ..Consumer::default() };
            let (raw, value) = (keys().consumer(1, &name), consumer.encode(&name));
            prop_assert_eq!(Consumer::parse(&raw, &value), Some((&name[..], consumer)));
            prop_assert_eq!(parse_inside(&raw), Some(1));
            let (low, high) = keys().consumers(1);
            prop_assert!(low <= raw && raw < high);
        }

        #[test]
        fn decoders_never_panic(bytes: Vec<u8>) {
            Payload::decode(&bytes);
            Pending::decode(&bytes);
            Group::parse(&bytes, &bytes);
            Consumer::parse(&bytes, &bytes);
            parse_entry(&bytes);
            parse_pending(&bytes);
            parse_owned(&bytes);
            let _ = decode_entry(&bytes).map(|(_, fields)| fields.count());
        }
    }
}
