//! On-disk format of the Raft log that a node's groups share.
//!
//! Each frame's payload is a sequence of little-endian records. Frames are atomic, and a worker writes one per round
//! (one pass of its `Ready` loop).
//!
//! | size | field |
//! |---|---|
//! | 4 | group ID, from 1 |
//! | 1 | kind: 1 STATE, 2 ENTRIES; others are reserved and refused |
//! | 3 | 0 |
//! | ... | body, depending on the kind |
//!
//! STATE, the durable Raft state of a replica:
//!
//! | size | field |
//! |---|---|
//! | 8 | replica ID: the node ID in the low 16 bits, and the count of the node's earlier replicas above them |
//! | 4 | generation of its data, from 1 |
//! | 4 | 1 while the replica is recovering, else 0 |
//! | 8, 8, 8 | term, vote (0 for none), commit index |
//! | 8, 8 | base index and term |
//!
//! The *base* is the last compacted entry. Replay drops the entries up to it, or all entries if the log has none with
//! that index and term. A STATE with a new generation records a snapshot. If that shortens the log, its frame first
//! repeats the previous STATE, so that replay sees the change even after the earlier segments are deleted.
//!
//! A STATE with term 0 is a *tombstone*. It starts an empty replica and discards the group's earlier records.
//!
//! ENTRIES, which overwrites the log from its first index onward:
//!
//! | size | field |
//! |---|---|
//! | 8 | term of the entry before them |
//! | 8 | index of the first |
//! | 4 | entry count, at least 1 |
//! | ... | each: term (8), kind (1: 0 DATA, 1 MEMBERS; others are reserved and refused), length (4), data |
//!
//! A MEMBERS entry holds a membership change. An empty change leaves joint consensus:
//!
//! | size | field |
//! |---|---|
//! | 8 | magic bytes `\0members`. No other entry data has this prefix |
//! | 1 | number of changes |
//! | 1, 8 | each: new role (1 voter, 2 learner, 3 removed), replica ID |
//!
//! **Validity.** Frames are checksummed, so a malformed record means either undetected corruption or a bug. Entries
//! must continue the log: the first index is at most one past the last, and the preceding term must match the log. The
//! log may start at any frame, because a later STATE repeats whatever is needed from earlier ones. The format evolves
//! by adding record kinds.
//!
//! Example: entry 2 of term 1 with the data `hi`, in group 1, is
//! `01000000 02 000000 0100000000000000 0200000000000000 01000000 0100000000000000 00 02000000 6869`.

use super::members::{MemberChange, is_change};
use super::types::{Entry, EntryId, Generation, GroupId, HardState, ReplicaId};
use ::bytes::Bytes;
use aidb_engine::base::coding::{Decoder, put_u32, put_u64};
use std::ops::Range;

/// Size of a record header.
const HEADER_BYTES: usize = 8;
/// Size of a STATE record, including its header.
pub const STATE_BYTES: usize = HEADER_BYTES + 8 + 8 + 5 * 8;
/// Size of an entry header.
pub const ENTRY_HEAD_BYTES: usize = 13;
const _: () = assert!(ENTRY_HEAD_BYTES == size_of::<u64>() + size_of::<u8>() + size_of::<u32>());

const STATE: u8 = 1;
const ENTRIES: u8 = 2;

/// Entry kinds.
const DATA: u8 = 0;
const MEMBERS: u8 = 1;

/// The body of a STATE record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct State {
    /// The ID of the replica that owns this state.
    pub replica: u64,
    /// The data generation that this log applies to.
    pub life: Generation,
    /// Whether the replica is recovering: it may have lost votes and acknowledgements, so no node relies on it yet.
    pub is_new: bool,
    /// The durable Raft state.
    pub hard: HardState,
    /// The entry immediately before the first retained entry.
    pub base: EntryId,
}

impl State {
    /// Returns the state of an empty `replica` that supersedes all earlier replicas on its node.
    pub fn tombstone(replica: ReplicaId, generation: Generation) -> State {
        State {
            replica: replica.0,
            life: generation,
            is_new: true,
            hard: HardState::default(),
            base: EntryId::default(),
        }
    }

    /// Returns whether this record discards the group's earlier records.
    pub fn is_tombstone(&self) -> bool {
        self.hard.term == 0
    }
}

/// A decoded log record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Record {
    /// A replica's durable state.
    State(State),
    /// Consecutive entries.
    Entries {
        /// The entry immediately before `entries`.
        before: EntryId,
        /// Each entry's term and its data range within the payload.
        entries: Vec<(u64, Range<usize>)>,
    },
}

fn put_header(out: &mut Vec<u8>, group: GroupId, kind: u8) {
    put_u32(out, group.0);
    out.extend_from_slice(&[kind, 0, 0, 0]);
}

/// Appends a STATE record.
pub fn put_state(out: &mut Vec<u8>, group: GroupId, state: &State) {
    let start = out.len();
    put_header(out, group, STATE);
    put_u64(out, state.replica);
    put_u32(out, state.life.0);
    put_u32(out, state.is_new.into());
    for number in [state.hard.term, state.hard.vote, state.hard.commit, state.base.index, state.base.term] {
        put_u64(out, number);
    }
    assert_eq!(out.len() - start, STATE_BYTES);
}

/// Appends an ENTRIES record and returns each entry's data offset in `out`. `term_before` is the preceding entry's
/// term.
///
/// # Panics
/// Panics if `entries` is empty or its indexes are not consecutive.
pub fn put_entries(out: &mut Vec<u8>, group: GroupId, term_before: u64, entries: &[Entry]) -> Vec<usize> {
    let first = entries.first().expect("entries to write").mark.index;
    put_header(out, group, ENTRIES);
    put_u64(out, term_before);
    put_u64(out, first);
    put_u32(out, u32::try_from(entries.len()).expect("one round has few entries"));

    let mut offsets = Vec::with_capacity(entries.len());
    for (index, entry) in (first..).zip(entries) {
        assert_eq!(entry.mark.index, index, "entries must be consecutive");
        offsets.push(put_entry(out, entry.mark.term, &entry.data));
    }
    offsets
}

/// Appends one entry and returns its data offset in `out`.
pub(super) fn put_entry(out: &mut Vec<u8>, term: u64, data: &[u8]) -> usize {
    put_u64(out, term);
    out.push(if is_change(data) { MEMBERS } else { DATA });
    put_u32(out, u32::try_from(data.len()).expect("an entry below 4 GiB"));
    let offset = out.len();
    out.extend_from_slice(data);
    offset
}

/// Decodes an entry written by [`put_entry`], returning its term and data range.
pub(super) fn take_entry(from: &mut Decoder<'_>) -> Option<(u64, Range<usize>)> {
    let term = from.u64()?;
    let kind = from.u8()?;
    let len = from.u32()? as usize;
    let start = from.position();
    let data = from.take(len)?;

    let is_known = match kind {
        DATA => !is_change(data),
        MEMBERS => MemberChange::decode(data).is_some(),
        _ => false,
    };
    is_known.then_some((term, start..start + len))
}

/// Decodes a frame into its records, each paired with its group.
///
/// # Errors
/// Fails if a record is malformed. The caller is expected to add the log position to the message.
pub fn decode(payload: &[u8]) -> Result<Vec<(GroupId, Record)>, &'static str> {
    let mut from = Decoder::new(payload);
    let mut records = Vec::new();
    while !from.is_empty() {
        records.push(take_record(&mut from).ok_or("unknown group record")?);
    }
    Ok(records)
}

fn take_record(from: &mut Decoder<'_>) -> Option<(GroupId, Record)> {
    let group = from.u32()?;
    let kind = from.u8()?;
    let zeros = from.take(3)?;
    if group == 0 || zeros != [0; 3] {
        return None;
    }

    let record = match kind {
        STATE => Record::State(take_state(from)?),
        ENTRIES => take_entries(from)?,
        _ => return None,
    };
    Some((GroupId(group), record))
}

/// Decodes a STATE body.
fn take_state(from: &mut Decoder<'_>) -> Option<State> {
    let replica = from.u64()?;
    let generation = Generation(from.u32()?);
    let is_new = from.u32()?;
    let hard = HardState { term: from.u64()?, vote: from.u64()?, commit: from.u64()? };
    let base = EntryId { index: from.u64()?, term: from.u64()? };

    if generation < Generation::FIRST || is_new > 1 {
        return None;
    }
    Some(State { replica, life: generation, is_new: is_new == 1, hard, base })
}

/// Decodes an ENTRIES body.
fn take_entries(from: &mut Decoder<'_>) -> Option<Record> {
    let term_before = from.u64()?;
    let first = from.u64()?;
    let count = from.u32()? as usize;
    if count == 0 || count > from.rest().len() / ENTRY_HEAD_BYTES {
        return None;
    }
    // Reject indexes that would overflow, since callers compute up to two past the last entry.
    first.checked_add(count as u64 + 1)?;

    let mut entries = Vec::new();
    for _ in 0..count {
        entries.push(take_entry(from)?);
    }
    let before = EntryId { index: first.checked_sub(1)?, term: term_before };
    Some(Record::Entries { before, entries })
}

/// Copies `range` out of `payload`.
pub(super) fn copy(payload: &[u8], range: &Range<usize>) -> Bytes {
    Bytes::copy_from_slice(&payload[range.clone()])
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn entry(index: u64, term: u64, data: &'static [u8]) -> Entry {
        Entry { mark: EntryId { index, term }, data: Bytes::from_static(data) }
    }

    #[test]
    fn encoding_matches_documented_example() {
        let mut out = Vec::new();
        assert_eq!(put_entries(&mut out, GroupId(1), 1, &[entry(2, 1, b"hi")]), [41]);
        let hex = hex::encode(&out);
        let example = "01000000 02 000000 0100000000000000 0200000000000000 01000000 0100000000000000 00 02000000 6869";
        assert_eq!(hex, example.replace(' ', ""));
    }

    #[test]
    fn records_round_trip_in_order() {
        let hard = HardState { term: 3, vote: 2, commit: 7 };
        let state = State { replica: 2, life: Generation(9), is_new: true, hard, base: EntryId { index: 1, term: 1 } };
        let mut out = Vec::new();
        put_state(&mut out, GroupId(1), &state);
        let offsets = put_entries(&mut out, GroupId(2), 2, &[entry(8, 3, b""), entry(9, 3, b"abc")]);
        let records = decode(&out).unwrap();
        assert_eq!(records[0], (GroupId(1), Record::State(state)));
        let entries = vec![(3, offsets[0]..offsets[0]), (3, offsets[1]..offsets[1] + 3)];
        assert_eq!(records[1], (GroupId(2), Record::Entries { before: EntryId { index: 7, term: 2 }, entries }));
        assert_eq!(copy(&out, &(offsets[1]..offsets[1] + 3)), &b"abc"[..]);
        out.pop();
        assert!(decode(&out).is_err(), "a record that ends early");
    }

    proptest! {
        #[test]
        fn decoding_never_panics(mut bytes in proptest::collection::vec(any::<u8>(), 0..80), kind in 1u8..4) {
            if bytes.len() > 8 {
                bytes[4..8].copy_from_slice(&[kind, 0, 0, 0]);
            }
            let _ = decode(&bytes);
        }
    }
}
