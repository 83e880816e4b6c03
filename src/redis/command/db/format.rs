//! Storage format of the database metadata in the system zone (key prefix 0): layout, counters and ids. The *layout*
//! maps each database to its current generation, or *epoch*. Counters are split into *stripes* to avoid contention.
//!
//! Store keys begin with a zero byte and a name. Integers in keys are big-endian, in values little-endian.
//!
//! | rest of the key | value |
//! |---|---|
//! | `layout` | version u8 = 2, next epoch u32, number of databases u32, an epoch u32 for each |
//! | `count`, epoch u32, stripe u16 | keys i64, keys with an expiry i64: this stripe's share of the counts |
//! | `count`, epoch u32 | the same counts as u64, from layout version 1; added to the stripes |
//! | `ids` | u64: exclusive upper bound on collection numbers, raised before a number beyond it is allocated |
//! | `copy`, epoch u32, id u64 | the key for which these elements are being written; no record refers to them yet |
//! | `feature`, its name | empty: the store contains data that only binaries with this feature can read |
//! | `featurename-index` | epoch u32, position u64: the name index covers all earlier records; all ones once complete |
//! | `receipt`, connection, part | replies stored with a write in a cluster; see `server/resume/format.rs` |
//! | `redis8` | the id of a replication stream, 20 bytes: its snapshot was written by Redis 8 or later |
//! | `function`, name of a library | version u8 = 1, text of the library |
//!
//! **The name index** has an empty value for each key, at the byte 5 followed by the epoch u32 and the user key. Its
//! entries are meaningless without `featurename-index`.
//!
//! **Version 1** of the layout ended with a list of dead epochs, whose keys were still to be removed. Opening the
//! databases deletes the data of all epochs that no database has, and writes version 2.

use super::names::BuildPoint;
use crate::command::model::format::{POSITION_END, Zone};
use aidb_engine::base::coding::{Decoder, put_u32, put_u64};
use aidb_engine::store::key_layout::{FEATURE_PREFIX, FUNCTION_PREFIX};

pub(crate) use aidb_engine::store::key_layout::feature_keys;
pub use aidb_engine::store::key_layout::{RECEIPT_KEYS, function_keys};

const _: () = assert!(Zone::System as u8 == 0, "each key here begins with that zone");

/// Store key of the layout.
pub const LAYOUT_KEY: &[u8] = b"\x00layout";
/// Store key of the upper bound of ids.
pub const IDS_KEY: &[u8] = b"\x00ids";
/// Store key for the replication id of a Redis 8 or later master.
pub(super) const REDIS_8_KEY: &[u8] = b"\x00redis8";
const COPY_PREFIX: &[u8] = b"\x00copy";
const COUNT_PREFIX: &[u8] = b"\x00count";
const LAYOUT_VERSION: u8 = 2;
const LAYOUT_VERSION_WITH_DEAD: u8 = 1;

/// Returns the store key that marks the elements of an unfinished copy.
pub(in crate::command) fn copy_key(epoch: u32, id: u64) -> Vec<u8> {
    [COPY_PREFIX, &epoch.to_be_bytes(), &id.to_be_bytes()].concat()
}

/// Parses a copy marker's key into its epoch and id.
pub(super) fn parse_copy_key(key: &[u8]) -> Option<(u32, u64)> {
    let (epoch, id) = key.strip_prefix(COPY_PREFIX)?.split_first_chunk()?;
    Some((u32::from_be_bytes(*epoch), u64::from_be_bytes(id.try_into().ok()?)))
}

/// Returns the key range of all copy markers.
pub(in crate::command) fn copy_keys() -> (Vec<u8>, Vec<u8>) {
    (COPY_PREFIX.to_vec(), copy_key(u32::MAX, u64::MAX))
}

/// Returns the store key of a block of temporary sort data. Only the process that wrote a block reads it.
pub(super) fn sort_block_key(prefix: &[u8], number: u64) -> Vec<u8> {
    [prefix, &number.to_be_bytes()].concat()
}

/// The epoch of each database.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Layout {
    /// The next epoch to allocate.
    pub next_epoch: u32,
    /// The epochs, indexed by database.
    pub epochs: Vec<u32>,
}

impl Layout {
    /// Encodes the layout.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![LAYOUT_VERSION];
        put_u32(&mut out, self.next_epoch);
        put_u32(&mut out, u32::try_from(self.epochs.len()).expect("the database count fits in a u32"));
        for &epoch in &self.epochs {
            put_u32(&mut out, epoch);
        }
        out
    }

    /// Decodes a layout of any version; `None` if the bytes are malformed.
    pub fn decode(bytes: &[u8]) -> Option<Layout> {
        let mut decoder = Decoder::new(bytes);
        let version = decoder.u8()?;
        let next_epoch = decoder.u32()?;
        let epochs = decode_epochs(&mut decoder, next_epoch)?;

        match version {
            LAYOUT_VERSION => {}
            LAYOUT_VERSION_WITH_DEAD => {
                // Skip the list, because any epoch that no database uses is known to be dead.
                decode_epochs(&mut decoder, next_epoch)?;
            }
            _ => return None,
        }
        decoder.is_empty().then_some(Layout { next_epoch, epochs })
    }
}

/// Decodes a counted list of epochs, which must lie below `next_epoch`.
fn decode_epochs(decoder: &mut Decoder<'_>, next_epoch: u32) -> Option<Vec<u32>> {
    let len = decoder.u32()? as usize;
    let bytes = decoder.take(len.checked_mul(size_of::<u32>())?)?;
    let mut epochs = Decoder::new(bytes);
    (0..len).map(|_| epochs.u32().filter(|&epoch| epoch < next_epoch)).collect()
}

/// Encodes the id upper bound.
pub fn encode_bound(bound: u64) -> Vec<u8> {
    let mut out = Vec::with_capacity(8);
    put_u64(&mut out, bound);
    out
}

/// Decodes the id upper bound.
pub fn decode_bound(bytes: &[u8]) -> Option<u64> {
    let mut decoder = Decoder::new(bytes);
    let bound = decoder.u64()?;
    decoder.is_empty().then_some(bound)
}

/// Returns the store key of one stripe's counters for an epoch.
pub fn count_key(epoch: u32, stripe: u16) -> Vec<u8> {
    [&count_range(epoch).0[..], &stripe.to_be_bytes()].concat()
}

/// Returns the first store key of an epoch's counters, and their exclusive end.
pub fn count_range(epoch: u32) -> (Vec<u8>, Vec<u8>) {
    let key = |epoch: u32| [COUNT_PREFIX, &epoch.to_be_bytes()].concat();
    let end = match epoch.checked_add(1) {
        Some(next) => key(next),
        None => b"\x00counu".to_vec(),
    };
    (key(epoch), end)
}

/// Returns the stripe in a counter's store key; `None` for the counter without a stripe.
pub fn stripe_of(count_key: &[u8]) -> Option<u16> {
    let stripe = count_key.get(COUNT_PREFIX.len() + size_of::<u32>()..)?;
    Some(u16::from_be_bytes(*stripe.first_chunk()?))
}

/// Encodes counters: keys, and keys with an expiry.
pub fn encode_counts((keys, expires): (i64, i64)) -> Vec<u8> {
    let mut out = Vec::with_capacity(16);
    put_u64(&mut out, keys as u64);
    put_u64(&mut out, expires as u64);
    out
}

/// Decodes counters.
pub fn decode_counts(bytes: &[u8]) -> Option<(i64, i64)> {
    let mut decoder = Decoder::new(bytes);
    let keys = decoder.u64()? as i64;
    let expires = decoder.u64()? as i64;
    decoder.is_empty().then_some((keys, expires))
}

/// Returns the store key that marks the use of a feature.
pub(in crate::command) fn feature_key(name: &str) -> Vec<u8> {
    [FEATURE_PREFIX, name.as_bytes()].concat()
}

/// Extracts the name from a feature key.
pub(super) fn feature_name(key: &[u8]) -> Option<&[u8]> {
    key.strip_prefix(FEATURE_PREFIX)
}

/// The half-open store key range of the name index.
pub(in crate::command) const NAME_KEYS: (&[u8], &[u8]) = (&[Zone::Name as u8], &[Zone::Name as u8 + 1]);

/// Appends the store key of a name index entry.
#[inline]
pub(super) fn put_name_key(out: &mut Vec<u8>, epoch: u32, name: &[u8]) {
    out.push(Zone::Name as u8);
    out.extend_from_slice(&epoch.to_be_bytes());
    out.extend_from_slice(name);
}

/// Parses a name index entry into its epoch and user key.
#[inline]
pub(super) fn parse_name_key(raw: &[u8]) -> Option<(u32, &[u8])> {
    let (epoch, name) = raw.strip_prefix(&[Zone::Name as u8])?.split_first_chunk()?;
    Some((u32::from_be_bytes(*epoch), name))
}

/// Returns the half-open store key range of the names that start with `prefix`.
pub(super) fn name_range(epoch: u32, prefix: &[u8]) -> (Vec<u8>, Vec<u8>) {
    let mut low = Vec::new();
    put_name_key(&mut low, epoch, prefix);
    let last = low.iter().rposition(|byte| *byte < u8::MAX).expect("the zone can be incremented");
    let high = [&low[..last], &[low[last] + 1]].concat();
    (low, high)
}

/// Encodes the progress of the name index's build.
pub(super) fn encode_build_point(point: BuildPoint) -> Vec<u8> {
    let mut out = Vec::with_capacity(12);
    put_u32(&mut out, point.epoch);
    put_u64(&mut out, point.position);
    out
}

/// Decodes the progress of the name index's build.
pub(super) fn decode_build_point(bytes: &[u8]) -> Option<BuildPoint> {
    let mut decoder = Decoder::new(bytes);
    let point = BuildPoint { epoch: decoder.u32()?, position: decoder.u64()? };
    (decoder.is_empty() && (point.position < POSITION_END || point == BuildPoint::END)).then_some(point)
}

const LIBRARY_VERSION: u8 = 1;

/// Returns a function library's store key.
pub fn function_key(library: &[u8]) -> Vec<u8> {
    [FUNCTION_PREFIX, library].concat()
}

/// Encodes a function library.
pub fn encode_library(text: &[u8]) -> Vec<u8> {
    [&[LIBRARY_VERSION][..], text].concat()
}

/// Returns the text of a stored library; `None` if a later version wrote it.
pub fn decode_library(bytes: &[u8]) -> Option<&[u8]> {
    bytes.strip_prefix(&[LIBRARY_VERSION])
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn golden_bytes() {
        let layout = Layout { next_epoch: 9, epochs: vec![1, 8] };
        assert_eq!(layout.encode(), b"\x02\x09\0\0\0\x02\0\0\0\x01\0\0\0\x08\0\0\0");
        let with_dead = b"\x01\x09\0\0\0\x02\0\0\0\x01\0\0\0\x08\0\0\0\x01\0\0\0\x02\0\0\0";
        assert_eq!(Layout::decode(with_dead), Some(layout));
        assert_eq!(count_key(1, 0x0203), b"\0count\0\0\0\x01\x02\x03");
        assert_eq!(count_range(u32::MAX).1, b"\0counu");
        let point = BuildPoint { epoch: 1, position: 0x0203 };
        assert_eq!(encode_build_point(point), b"\x01\0\0\0\x03\x02\0\0\0\0\0\0");
        assert_eq!(name_range(1, b"\xff"), (b"\x05\0\0\0\x01\xff".to_vec(), b"\x05\0\0\0\x02".to_vec()));
        assert_eq!(function_key(b"lib"), b"\0functionlib");
        assert!((function_keys().0..function_keys().1).contains(&function_key(b"\xff\xff")));
        assert_eq!(encode_library(b"#!lua"), b"\x01#!lua");
        assert_eq!((decode_library(b"\x01#!lua"), decode_library(b"\x02")), (Some(&b"#!lua"[..]), None));
        assert_eq!([stripe_of(&count_key(1, 7)), stripe_of(&count_range(1).0)], [Some(7), None]);
    }

    proptest! {
        #[test]
        fn decoders_survive_anything(bytes: Vec<u8>) {
            decode_counts(&bytes);
            decode_build_point(&bytes);
            parse_name_key(&bytes);
            if let Some(layout) = Layout::decode(&bytes)
                && bytes[0] == LAYOUT_VERSION
            {
                prop_assert_eq!(layout.encode(), bytes);
            }
        }
    }
}
