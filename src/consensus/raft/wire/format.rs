//! Format of Raft messages, little-endian. The transport adds frames and checksums.
//!
//! A body is a list of messages, back to back:
//!
//! | size | field |
//! |---|---|
//! | 4 | group ID, from 1 |
//! | 1 | type, numbered as [`MessageKind`] |
//! | 1 | 1 if it is a refusal, else 0 |
//! | 2 | presence bitmap for the nine optional fields, lowest bit first; absent numbers are 0 |
//! | 8, 8, 8 | sender replica, receiver replica, term (always present) |
//! | 8 each | index, log term, commit index, commit term, refusal hint, minimum snapshot index |
//! | 4, ... | length and bytes of the context |
//! | 4, ... | number of entries, and each as in the [log](crate::raft::format) |
//! | 4, ... | length and bytes of data |
//!
//! In a HEARTBEAT, the refusal hint is how long the leader may be silent while it writes a large entry, in tenths of a
//! second. All other heartbeats set the index to the first entry that some replica may lack.
//!
//! The replies to a leader, APPENDED and HEARTBEAT_HEARD, do not need the commit term, and set all its bits to signal
//! that the sender has no space for more entries.
//!
//! Three messages carry data for repairs:
//!
//! | message | data |
//! |---|---|
//! | a reply to a leader from an unfit or stalled replica | fitness (1): 1 slow, 2 corrupt, 3 unreadable, 4 empty; 1 if it requests a snapshot (1); 1 during a write stall (1); anchor index or 0 (8) |
//! | a HEARTBEAT to such a replica | the same fields for the leader, where 0 means fit |
//! | a PRE_VOTE | applied index and term, last membership change index (8 each); per member: replica (8), roles (1) |
//!
//! A leader may send FETCH_SNAPSHOT to a replica that has reported an *anchor*, the index at which it holds its data
//! for a repair. The SNAPSHOT_CHUNK reply is a refusal if that chunk is corrupt on the replica.
//!
//! Two messages have variants:
//!
//! - A FETCH_SNAPSHOT with a number as its commit index is a *probe*. A relaying leader repeats the number as the
//!   commit term. The reply is a refused SNAPSHOT_CHUNK whose hint is that number, or 0 in a keepalive.
//! - A TIMEOUT_NOW that is marked as a refusal asks the leader to transfer leadership to the sender.
//!
//! A leader may send a SNAPSHOT_CHUNK before it is requested, and then does not answer its first request again. These
//! fields let a transfer outlast its leader:
//!
//! - A HEARTBEAT's log term is the index of the oldest snapshot that the leader awaits.
//! - An INSTALL_SNAPSHOT's minimum snapshot index is the leader's first entry, if an older snapshot would do.
//! - Only such an offer is answered by a refused FETCH_SNAPSHOT, whose hint is the index of that older snapshot.
//!
//! **Validity.** The receiver validates a whole message before using any of it. A malformed message closes the
//! connection and has no other effect, since Raft retransmits lost messages.
//!
//! Example: in group 1, node 2 votes for node 1 in term 5:
//! `01000000 06 00 0000 0200000000000000 0100000000000000 0500000000000000`.

use crate::raft::format::{copy, put_entry, take_entry};
use crate::raft::members::Members;
use crate::raft::types::{Entry, EntryId, GroupId, ReplicaId};
use ::bytes::Bytes;
use aidb_engine::base::coding::{Decoder, put_u32, put_u64};
use aidb_env::NodeId;

/// The message type. Discriminants match the `raft` crate's, where it has the same type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageKind {
    /// Replicates the leader's entries that follow the entry at `index` and `log_term`.
    AppendEntries = 3,
    /// Acknowledges the entries up to `index`, or rejects the append.
    AppendEntriesReply = 4,
    /// Asks for the receiver's vote.
    RequestVote = 5,
    /// The reply to RequestVote.
    RequestVoteReply = 6,
    /// A leader's heartbeat.
    Heartbeat = 8,
    /// The reply to a heartbeat.
    HeartbeatReply = 9,
    /// Pre-vote: asks whether the receiver would give its vote.
    PreVote = 17,
    /// The reply to a pre-vote.
    PreVoteReply = 18,
    /// Tells the receiver to start an election immediately, as part of a leadership transfer.
    TimeoutNow = 14,
    /// InstallSnapshot: the leader has compacted the entries that the follower needs. It holds a snapshot at `index`
    /// and `log_term`.
    InstallSnapshot = 7,
    /// Requests a chunk of the snapshot at `index`, starting at the key in `context`.
    FetchSnapshot = 32,
    /// A snapshot chunk, which echoes the request's index and context.
    SnapshotChunk = 33,
    /// Asks for the receiver's term on behalf of a recovering node, which ignores leaders from terms up to `index`.
    RecoveryRequest = 34,
    /// Reports the sender's term and echoes the request's context.
    RecoveryReply = 35,
}

impl MessageKind {
    /// All message types.
    pub const ALL: [MessageKind; 14] = [
        MessageKind::AppendEntries,
        MessageKind::AppendEntriesReply,
        MessageKind::RequestVote,
        MessageKind::RequestVoteReply,
        MessageKind::Heartbeat,
        MessageKind::HeartbeatReply,
        MessageKind::PreVote,
        MessageKind::PreVoteReply,
        MessageKind::TimeoutNow,
        MessageKind::InstallSnapshot,
        MessageKind::FetchSnapshot,
        MessageKind::SnapshotChunk,
        MessageKind::RecoveryRequest,
        MessageKind::RecoveryReply,
    ];
}

/// A Raft message between nodes. In addition to `kind`, `from`, `to` and `term`, each kind uses these fields:
///
/// | kind | fields |
/// |---|---|
/// | AppendEntries | `index` and `log_term` of the entry before `entries`; `commit` |
/// | its reply | `index`, `commit`; a refusal has `refusal_hint` with its `log_term`, or `snapshot_min` |
/// | Heartbeat, its reply | `commit`, `context`; the heartbeat has the `index` of the first entry to retain |
/// | RequestVote, PreVote | `index` and `log_term` of the last entry; `commit`, `commit_term`, `context` |
/// | their replies | `refuses`; a refusal has `commit` and `commit_term` |
/// | InstallSnapshot | `index` and `log_term` of the snapshot |
/// | FetchSnapshot, SnapshotChunk | `index`, `context`; the chunk has `data` |
/// | RecoveryRequest, its reply | `index`, `context` |
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// The message type.
    pub kind: MessageKind,
    /// The sender's [`ReplicaId`], stored as a raw number.
    pub from: NodeId,
    /// The receiver's [`ReplicaId`], stored as a raw number.
    pub to: NodeId,
    /// The sender's term.
    pub term: u64,
    /// Whether this reply rejects the request.
    pub refuses: bool,
    /// A log index, whose meaning depends on `kind`.
    pub index: u64,
    /// The term at `index`.
    pub log_term: u64,
    /// The sender's commit index.
    pub commit: u64,
    /// The term at the commit index. In replies to a leader, `u64::MAX` means that the sender's disk is full.
    pub commit_term: u64,
    /// In a rejection, the last index at which the logs may match.
    pub refusal_hint: u64,
    /// The minimum snapshot index that the sender needs, or 0 if it needs no snapshot.
    pub snapshot_min: u64,
    /// Data that the reply echoes.
    pub context: Bytes,
    /// The entries after `index`.
    pub entries: Vec<Entry>,
    /// An opaque snapshot chunk, or repair information for other message types.
    pub data: Bytes,
}

/// How suitable a replica is as leader, best first. A leader transfers leadership to a fitter replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fitness {
    #[default]
    Fit,
    /// The node's disk is slow.
    Slow,
    /// The replica has data in a corrupt file, although the corruption itself may be in another group's data.
    Damaged,
    /// Reading a snapshot of the replica ran into corruption.
    Unreadable,
    /// The replica has its log but no data.
    Empty,
}

impl Fitness {
    /// Returns whether the replica has data, some of which is in a corrupt file.
    pub(crate) fn has_damaged_data(self) -> bool {
        matches!(self, Fitness::Damaged | Fitness::Unreadable)
    }
}

/// The condition that a replica reports to its peers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Condition {
    pub(crate) fitness: Fitness,
    pub(crate) asks_for_snapshot: bool,
    /// Whether the replica's state machine is in a write stall.
    pub(crate) is_stalled: bool,
    /// The anchor index that the replica holds for a spliced snapshot, or 0 for none.
    pub(crate) anchor: u64,
}

impl Condition {
    pub(crate) fn encode(self) -> Bytes {
        let mut out = vec![self.fitness as u8, self.asks_for_snapshot.into(), self.is_stalled.into()];
        put_u64(&mut out, self.anchor);
        out.into()
    }

    pub(crate) fn decode(data: &[u8]) -> Option<Condition> {
        let all = [Fitness::Fit, Fitness::Slow, Fitness::Damaged, Fitness::Unreadable, Fitness::Empty];
        let mut from = Decoder::new(data);
        Some(Condition {
            fitness: *all.get(usize::from(from.u8()?))?,
            asks_for_snapshot: from.u8()? == 1,
            is_stalled: from.u8()? == 1,
            anchor: from.u64()?,
        })
    }
}

/// Encodes the members as of the entry `applied`, for a pre-vote.
pub(crate) fn encode_members(applied: EntryId, members: &Members) -> Bytes {
    let mut out = Vec::new();
    for number in [applied.index, applied.term, members.changed_at()] {
        put_u64(&mut out, number);
    }
    for (replica, roles) in members.roles() {
        put_u64(&mut out, replica.0);
        out.push(roles);
    }
    out.into()
}

pub(crate) fn decode_members(data: &[u8]) -> Option<(EntryId, Members)> {
    let mut from = Decoder::new(data);
    let applied = EntryId { index: from.u64()?, term: from.u64()? };
    let changed_at = from.u64()?;

    let mut roles = Vec::new();
    while !from.is_empty() {
        let replica = from.u64()?;
        if replica == 0 {
            return None;
        }
        roles.push((ReplicaId(replica), from.u8()?));
    }
    Some((applied, Members::from_roles(roles, changed_at)?))
}

/// Sentinel commit term that reports a full disk in a reply to a leader.
const DISK_FULL: u64 = u64::MAX;

impl Message {
    /// Returns the sending replica.
    pub(crate) fn sender(&self) -> ReplicaId {
        ReplicaId(self.from.0)
    }

    /// Returns the destination replica.
    pub(crate) fn receiver(&self) -> ReplicaId {
        ReplicaId(self.to.0)
    }

    /// Returns whether this message is part of a snapshot transfer.
    pub(crate) fn is_snapshot_message(&self) -> bool {
        matches!(self.kind, MessageKind::InstallSnapshot | MessageKind::FetchSnapshot | MessageKind::SnapshotChunk)
    }

    fn is_reply_to_leader(&self) -> bool {
        matches!(self.kind, MessageKind::AppendEntriesReply | MessageKind::HeartbeatReply)
    }

    /// Builds a heartbeat announcing that the leader may be silent for `ticks` ticks.
    pub(crate) fn last_heartbeat(from: ReplicaId, to: ReplicaId, term: u64, ticks: u64) -> Message {
        Message { refusal_hint: ticks, ..Message::new(MessageKind::Heartbeat, NodeId(from.0), NodeId(to.0), term) }
    }

    /// Returns whether the entries could come from a leader's log: their terms are at least 1, never decrease, and do
    /// not exceed the leader's.
    pub(crate) fn has_rising_terms(&self) -> bool {
        if self.kind != MessageKind::AppendEntries {
            return true;
        }

        // Term 0 is only valid at index 0, before the first entry.
        let log_term_min = u64::from(self.index > 0);
        let entry_terms = self.entries.iter().map(|entry| entry.mark.term);
        [log_term_min, self.log_term].into_iter().chain(entry_terms).chain([self.term]).is_sorted()
    }

    /// Returns whether this is a [last heartbeat](Self::last_heartbeat), which carries no indexes.
    pub(crate) fn announces_silence(&self) -> bool {
        self.refusal_hint != 0
    }

    /// Takes the announced silence period from a heartbeat, in ticks.
    pub(crate) fn take_silent_ticks(&mut self) -> u64 {
        std::mem::take(&mut self.refusal_hint)
    }

    /// Sets the disk-full flag if this is a reply to a leader.
    pub(crate) fn put_disk_full(&mut self) {
        if self.is_reply_to_leader() {
            self.commit_term = DISK_FULL;
        }
    }

    /// Takes the disk-full flag from a reply to a leader. Returns `None` for other messages.
    pub(crate) fn take_disk_full(&mut self) -> Option<bool> {
        if !self.is_reply_to_leader() {
            return None;
        }
        let commit_term = std::mem::take(&mut self.commit_term);
        Some(commit_term == DISK_FULL)
    }

    /// Creates a message with all optional fields empty.
    pub fn new(kind: MessageKind, from: NodeId, to: NodeId, term: u64) -> Message {
        Message {
            kind,
            from,
            to,
            term,
            refuses: false,
            index: 0,
            log_term: 0,
            commit: 0,
            commit_term: 0,
            refusal_hint: 0,
            snapshot_min: 0,
            context: Bytes::new(),
            entries: Vec::new(),
            data: Bytes::new(),
        }
    }
}

/// Number of optional integer fields. They take the low bits of the presence bitmap, followed by the three flags below.
const INTEGER_FIELDS: usize = 6;
const CONTEXT: u16 = 1 << INTEGER_FIELDS;
const ENTRIES: u16 = CONTEXT << 1;
const DATA: u16 = ENTRIES << 1;

/// Appends an encoded message for `group`.
pub fn put_message(out: &mut Vec<u8>, group: GroupId, message: &Message) {
    let Message { index, log_term, commit, commit_term, refusal_hint, snapshot_min, .. } = *message;
    let numbers: [u64; INTEGER_FIELDS] = [index, log_term, commit, commit_term, refusal_hint, snapshot_min];

    let mut fields: u16 = 0;
    for (bit, number) in numbers.iter().enumerate() {
        fields |= u16::from(*number != 0) << bit;
    }
    fields |= if message.context.is_empty() { 0 } else { CONTEXT };
    fields |= if message.entries.is_empty() { 0 } else { ENTRIES };
    fields |= if message.data.is_empty() { 0 } else { DATA };

    put_u32(out, group.0);
    out.extend_from_slice(&[message.kind as u8, u8::from(message.refuses), fields as u8, (fields >> 8) as u8]);
    for number in &[message.from.0, message.to.0, message.term] {
        put_u64(out, *number);
    }

    for number in numbers.iter().filter(|number| **number != 0) {
        put_u64(out, *number);
    }

    if fields & CONTEXT != 0 {
        put_bytes(out, &message.context);
    }

    if fields & ENTRIES != 0 {
        put_u32(out, message.entries.len() as u32);
        for (index, entry) in (message.index + 1..).zip(&message.entries) {
            assert_eq!(entry.mark.index, index, "entries follow the index of their message");
            put_entry(out, entry.mark.term, &entry.data);
        }
    }

    if fields & DATA != 0 {
        put_bytes(out, &message.data);
    }
}

fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_u32(out, u32::try_from(bytes.len()).expect("a message below 4 GiB"));
    out.extend_from_slice(bytes);
}

fn take_bytes(from: &mut Decoder<'_>) -> Option<Bytes> {
    let len = from.u32()? as usize;
    from.take(len).map(Bytes::copy_from_slice)
}

/// Decodes a body into messages, each paired with its group. Returns `None` if any is malformed.
pub fn decode_messages(body: &[u8]) -> Option<Vec<(GroupId, Message)>> {
    let mut from = Decoder::new(body);
    let mut messages = Vec::new();
    while !from.is_empty() {
        messages.push(take_message(&mut from, body)?);
    }
    Some(messages)
}

fn take_message(from: &mut Decoder<'_>, body: &[u8]) -> Option<(GroupId, Message)> {
    let group = from.u32()?;
    let kind = from.u8()?;
    let refuses = from.u8()?;
    let fields = from.u16()?;
    let kind = MessageKind::ALL.into_iter().find(|known| *known as u8 == kind)?;
    if group == 0 || refuses > 1 || fields >= DATA << 1 {
        return None;
    }

    let sender = from.u64()?;
    let receiver = from.u64()?;
    let term = from.u64()?;

    let mut numbers = [0; INTEGER_FIELDS];
    for (bit, number) in numbers.iter_mut().enumerate() {
        if fields & (1 << bit) != 0 {
            *number = from.u64()?;
        }
    }

    let [index, log_term, commit, commit_term, refusal_hint, snapshot_min] = numbers;
    let mut message = Message {
        refuses: refuses == 1,
        index,
        log_term,
        commit,
        commit_term,
        refusal_hint,
        snapshot_min,
        ..Message::new(kind, NodeId(sender), NodeId(receiver), term)
    };

    if fields & CONTEXT != 0 {
        message.context = take_bytes(from)?;
    }

    if fields & ENTRIES != 0 {
        let count = u64::from(from.u32()?);
        // Reject indexes that would overflow, since callers compute up to two past the last entry.
        index.checked_add(count + 2)?;
        for number in 1..=count {
            let (term, range) = take_entry(from)?;
            let id = EntryId { index: index + number, term };
            message.entries.push(Entry { mark: id, data: copy(body, &range) });
        }
    }

    if fields & DATA != 0 {
        message.data = take_bytes(from)?;
    }
    Some((GroupId(group), message))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn vote() -> Message {
        Message::new(MessageKind::RequestVoteReply, NodeId(2), NodeId(1), 5)
    }

    #[test]
    fn encoding_matches_documented_example() {
        let mut out = Vec::new();
        put_message(&mut out, GroupId(1), &vote());
        let hex = hex::encode(&out);
        let example = "01000000 06 00 0000 0200000000000000 0100000000000000 0500000000000000";
        assert_eq!(hex, example.replace(' ', ""));
    }

    #[test]
    fn a_condition_decodes_only_if_it_is_whole() {
        assert_eq!(Condition::decode(&[2, 1]), None);

        let condition = Condition { fitness: Fitness::Damaged, asks_for_snapshot: true, is_stalled: true, anchor: 7 };
        assert_eq!(condition.encode()[..], [2, 1, 1, 7, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(Condition::decode(&condition.encode()), Some(condition));
    }

    #[test]
    fn messages_round_trip() {
        let entries =
            (8..10).map(|index| Entry { mark: EntryId { index, term: 4 }, data: Bytes::from(vec![7; index as usize]) });
        let append = Message {
            kind: MessageKind::AppendEntries,
            index: 7,
            log_term: 4,
            commit: 6,
            context: Bytes::from_static(b"ctx"),
            entries: entries.collect(),
            ..vote()
        };

        let refusal = Message {
            kind: MessageKind::AppendEntriesReply,
            refuses: true,
            refusal_hint: 3,
            snapshot_min: 9,
            ..vote()
        };

        let context = Bytes::from_static(b"from");
        let data = Bytes::from_static(b"data");
        let chunk = Message { kind: MessageKind::SnapshotChunk, index: 5, context, data, ..vote() };
        let mut out = Vec::new();
        put_message(&mut out, GroupId(1), &append);
        put_message(&mut out, GroupId(2), &refusal);
        put_message(&mut out, GroupId(2), &chunk);
        assert_eq!(decode_messages(&out), Some(vec![(GroupId(1), append), (GroupId(2), refusal), (GroupId(2), chunk)]));
        assert_eq!(decode_messages(&out[..out.len() - 1]), None);
    }

    proptest! {
        #[test]
        fn decoding_never_panics(mut bytes in proptest::collection::vec(any::<u8>(), 0..120), kind in 3u8..7) {
            if bytes.len() > 8 {
                (bytes[4], bytes[5], bytes[7]) = (kind, 0, bytes[7] & 1);
            }
            let _ = decode_messages(&bytes);
        }
    }
}
