//! Format of replicated entries and of the applied data in each node's engine.
//!
//! An entry's data is a version byte, 1, followed by its writes in order. Integers are little-endian:
//!
//! | size | field |
//! |---|---|
//! | 1 | kind: 1 put, 2 delete, 3 delete a range; others are reserved and refused |
//! | 4 | length of the key |
//! | 4 | length of the value; 0 for a delete |
//! | ... | store key, or the start of a range |
//! | ... | value, or the exclusive end of a range (empty if unbounded) |
//!
//! An engine key is the replica's *generation* (4 bytes, big-endian) followed by the store
//! key. A generation numbers one copy of the data, and each installed snapshot starts a new
//! one. The group's log records the current generation, and data in other generations is dropped.
//!
//! A snapshot chunk is encoded as an entry that contains only puts, in key order.
//!
//! Besides the databases' own keys there is `00 "applied"`, written with each batch of entries:
//!
//! | size | field |
//! |---|---|
//! | 8, 8 | index and term of the last entry that was applied |
//! | 2 | number of members |
//! | 8, 8, 1 | each: replica ID, node ID, role bits |
//! | 8 | index of the last membership change; absent if there was none |
//!
//! The role bits are 1 voter, 2 learner, 4 outgoing voter, and 8 learner after the joint state ends.
//!
//! A [consistent cut](super::cut) marker has a single write, which puts the 16-byte cut ID at `00 "moment"`.
//!
//! **Validity.** The log and the engine checksum all of this, so anything unrecognized was written by a later version
//! or is a bug. Both formats evolve through new kinds and the version byte.
//!
//! Example: `put("k", "v")` is `01  01 01000000 01000000 6b 76`.

use super::cut::CutId;
use crate::raft::{EntryId, Generation, Members, ReplicaId};
use aidb_engine::base::coding::{Decoder, put_u32, put_u64};

const VERSION: u8 = 1;
/// Length of the generation prefix that precedes the store key in an engine key.
pub const GENERATION_BYTES: usize = size_of::<u32>();
/// The store key of the applied index.
pub(crate) const APPLIED: &[u8] = b"\x00applied";
/// The store key of the last cut.
pub const CUT: &[u8] = b"\x00moment";

/// A single write within a log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Write<'a> {
    /// Sets a key to a value.
    Put(&'a [u8], &'a [u8]),
    /// Removes a key.
    Delete(&'a [u8]),
    /// Removes a half-open key range, which may have no upper bound.
    DeleteRange(&'a [u8], Option<&'a [u8]>),
}

/// Returns an entry payload that contains no writes yet.
pub fn begin_entry() -> Vec<u8> {
    vec![VERSION]
}

/// Appends a write to an entry payload.
pub fn put_write(out: &mut Vec<u8>, write: Write<'_>) {
    let (kind, key, value) = match write {
        Write::Put(key, value) => (1, key, value),
        Write::Delete(key) => (2, key, &[][..]),
        Write::DeleteRange(from, to) => (3, from, to.unwrap_or_default()),
    };
    out.push(kind);
    put_u32(out, u32::try_from(key.len()).expect("keys are short"));
    put_u32(out, u32::try_from(value.len()).expect("values are below 1 GiB"));
    out.extend_from_slice(key);
    out.extend_from_slice(value);
}

/// The size of a write's kind and lengths.
pub(super) const WRITE_HEAD_BYTES: usize = 9;

/// Iterates over an entry's writes. A malformed write yields `None` and ends the iteration.
pub fn writes(data: &[u8]) -> impl Iterator<Item = Option<Write<'_>>> {
    let mut from = Decoder::new(data);
    // Raft's internal entries have an empty payload.
    let mut is_valid = data.is_empty() || from.u8() == Some(VERSION);
    let mut is_done = false;
    std::iter::from_fn(move || {
        if is_done || is_valid && from.is_empty() {
            return None;
        }
        let write = if is_valid { take_write(&mut from) } else { None };
        is_valid = write.is_some();
        is_done = write.is_none();
        Some(write)
    })
}

/// Encodes a cut marker entry.
pub fn encode_cut(id: &CutId) -> Vec<u8> {
    let mut data = begin_entry();
    put_write(&mut data, Write::Put(CUT, id));
    data
}

/// Returns the cut ID if the entry is a cut marker.
pub fn decode_cut(data: &[u8]) -> Option<CutId> {
    const BYTES: usize = 1 + 1 + 4 + 4 + CUT.len() + size_of::<CutId>();
    if data.len() != BYTES {
        return None;
    }
    match writes(data).next()?? {
        Write::Put(CUT, id) => id.try_into().ok(),
        _ => None,
    }
}

fn take_write<'a>(from: &mut Decoder<'a>) -> Option<Write<'a>> {
    let kind = from.u8()?;
    let key = from.u32()? as usize;
    let value = from.u32()? as usize;
    let key = from.take(key)?;
    let value = from.take(value)?;
    match kind {
        1 => Some(Write::Put(key, value)),
        2 if value.is_empty() => Some(Write::Delete(key)),
        3 => Some(Write::DeleteRange(key, Some(value).filter(|to| !to.is_empty()))),
        _ => None,
    }
}

/// Converts a store key to an engine key.
pub fn engine_key(generation: Generation, store_key: &[u8]) -> Vec<u8> {
    [&generation.0.to_be_bytes(), store_key].concat()
}

/// Returns the exclusive upper bound for engine keys in `generation`.
///
/// # Panics
/// Panics if `generation` is `u32::MAX`.
pub fn engine_end(generation: Generation) -> Vec<u8> {
    generation.0.checked_add(1).expect("generation counter overflow").to_be_bytes().to_vec()
}

/// Extracts the generation from an engine key. Returns `None` if the key is malformed.
pub fn generation_of(engine_key: &[u8]) -> Option<Generation> {
    engine_key.first_chunk().map(|bytes| Generation(u32::from_be_bytes(*bytes)))
}

/// Returns the engine key of the applied index.
pub fn applied_key(generation: Generation) -> Vec<u8> {
    engine_key(generation, APPLIED)
}

/// A group's last applied entry, and its membership as of that entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    /// The last applied entry.
    pub last: EntryId,
    /// The membership as of `last`.
    pub members: Members,
}

impl Applied {
    /// Encodes the record for storage in the engine.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        put_u64(&mut out, self.last.index);
        put_u64(&mut out, self.last.term);
        let count = u16::try_from(self.members.roles().len()).expect("the member count is small");
        out.extend_from_slice(&[count as u8, (count >> 8) as u8]);
        for (replica, roles) in self.members.roles() {
            put_u64(&mut out, replica.0);
            put_u64(&mut out, replica.node().0);
            out.push(roles);
        }

        if self.members.changed_at() > 0 {
            put_u64(&mut out, self.members.changed_at());
        }
        out
    }

    /// Decodes the record. Returns `None` if a newer version wrote it.
    pub fn decode(bytes: &[u8]) -> Option<Applied> {
        let mut from = Decoder::new(bytes);
        let last = EntryId { index: from.u64()?, term: from.u64()? };
        let mut roles = Vec::new();
        for _ in 0..from.u16()? {
            let replica = ReplicaId(from.u64()?);
            let node = from.u64()?;
            let role = from.u8()?;
            if node != replica.node().0 || roles.last().is_some_and(|(previous, _)| *previous >= replica) {
                return None;
            }
            roles.push((replica, role));
        }

        let changed_at = if from.is_empty() { 0 } else { from.u64().filter(|index| *index > 0)? };
        let members = Members::from_roles(roles, changed_at)?;
        from.is_empty().then_some(Applied { last, members })
    }
}

/// Encodes the applied index for a group whose members are nodes `1..=nodes`.
pub fn encode_applied(last: EntryId, nodes: u64) -> Vec<u8> {
    Applied { last, members: Members::initial(nodes) }.encode()
}

/// Decodes the applied index and member count. Returns `None` if a newer version wrote the record.
pub fn decode_applied(bytes: &[u8]) -> Option<(EntryId, u64)> {
    Applied::decode(bytes).map(|applied| (applied.last, applied.members.roles().len() as u64))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn encoding_matches_documented_example() {
        let mut data = begin_entry();
        put_write(&mut data, Write::Put(b"k", b"v"));
        let hex = hex::encode(&data);
        assert_eq!(hex, "01  01 01000000 01000000 6b 76".replace(' ', ""));
    }

    #[test]
    fn writes_round_trip_in_order() {
        let all = [
            Write::Put(b"a", b"1"),
            Write::Delete(b"b"),
            Write::DeleteRange(b"c", Some(b"d")),
            Write::DeleteRange(b"e", None),
        ];

        let mut data = begin_entry();
        for write in &all {
            put_write(&mut data, *write);
        }

        assert_eq!(writes(&data).collect::<Option<Vec<_>>>().unwrap(), all);
        assert_eq!(writes(b"").count(), 0);
        assert_eq!(writes(&data[..data.len() - 1]).last(), Some(None));
        assert_eq!(writes(b"\x02").collect::<Vec<_>>(), [None], "a later version");
    }

    #[test]
    fn cut_marker_must_be_the_only_write() {
        let mut data = encode_cut(&[7; 16]);
        assert_eq!(decode_cut(&data), Some([7; 16]));
        assert_eq!(writes(&data).collect::<Vec<_>>(), [Some(Write::Put(b"\x00moment", &[7; 16]))]);
        put_write(&mut data, Write::Delete(b"k"));
        assert_eq!(decode_cut(&data), None);
    }

    #[test]
    fn the_applied_record_round_trips() {
        let last = EntryId { index: 300, term: 7 };
        let bytes = encode_applied(last, 3);
        assert_eq!(decode_applied(&bytes), Some((last, 3)));
        assert_eq!(decode_applied(&bytes[1..]), None);
    }

    proptest! {
        #[test]
        fn decoding_never_panics(mut bytes in proptest::collection::vec(any::<u8>(), 1..60)) {
            bytes[0] = 1;
            prop_assert!(writes(&bytes).count() <= bytes.len());
        }
    }
}
