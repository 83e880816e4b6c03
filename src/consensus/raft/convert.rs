//! Converts entries, messages and memberships to and from the `raft` crate's types.
//!
//! raft-rs never parses the payload of a membership change, which is an encoded [`MemberChange`]. It only sees the
//! entry type.

use super::members::{MemberChange, Members, NewRole, is_change};
use super::types::{Entry, EntryId, ReplicaId};
use super::wire::format::{Message, MessageKind};
use ::bytes::Bytes;
use ::raft::eraftpb::{self as proto, ConfChangeTransition, ConfChangeType, EntryType, MessageType};
use aidb_env::NodeId;
use std::collections::BTreeSet;

/// Builds the raft-rs metadata for a snapshot taken at entry `id`.
pub(super) fn snapshot_to_proto(id: EntryId, members: &Members) -> proto::Snapshot {
    let mut snapshot = proto::Snapshot::default();
    let metadata = snapshot.mut_metadata();
    metadata.index = id.index;
    metadata.term = id.term;
    metadata.set_conf_state(members_to_proto(members));
    snapshot
}

pub(super) fn members_to_proto(members: &Members) -> proto::ConfState {
    let ids = |replicas: &mut dyn Iterator<Item = ReplicaId>| replicas.map(|replica| replica.0).collect();
    let mut state = proto::ConfState::default();
    state.set_voters(ids(&mut members.voters()));
    state.set_learners(ids(&mut members.learners()));
    state.set_voters_outgoing(ids(&mut members.former_voters()));
    state.set_learners_next(ids(&mut members.next_learners()));
    state
}

/// Returns whether the raft-rs configuration matches `members`.
pub(super) fn are_same(state: &proto::ConfState, members: &Members) -> bool {
    let sorted = |ids: &[u64]| ids.iter().copied().map(ReplicaId).collect::<BTreeSet<_>>();
    sorted(state.get_voters()) == members.voters().collect()
        && sorted(state.get_learners()) == members.learners().collect()
        && sorted(state.get_voters_outgoing()) == members.former_voters().collect()
        && sorted(state.get_learners_next()) == members.next_learners().collect()
}

pub(super) fn change_to_proto(change: &MemberChange) -> proto::ConfChangeV2 {
    let mut out = proto::ConfChangeV2::default();
    if change.is_joint() {
        // Leave joint consensus explicitly, so that whichever node is leader by then can do it.
        out.set_transition(ConfChangeTransition::Explicit);
    }

    let single = |(replica, role): &(ReplicaId, NewRole)| {
        let mut single = proto::ConfChangeSingle::default();
        single.set_change_type(match role {
            NewRole::Voter => ConfChangeType::AddNode,
            NewRole::Learner => ConfChangeType::AddLearnerNode,
            NewRole::Removed => ConfChangeType::RemoveNode,
        });
        single.node_id = replica.0;
        single
    };
    out.set_changes(change.0.iter().map(single).collect());
    out
}

pub(super) fn entry_to_proto(entry: Entry) -> proto::Entry {
    let entry_type = if is_change(&entry.data) { EntryType::EntryConfChangeV2 } else { EntryType::EntryNormal };
    proto::Entry { entry_type, term: entry.mark.term, index: entry.mark.index, data: entry.data, ..Default::default() }
}

pub(super) fn entry_from_proto(entry: proto::Entry) -> Entry {
    let is_conf_change = entry.entry_type == EntryType::EntryConfChangeV2;
    assert_eq!(is_conf_change, is_change(&entry.data), "raft-rs never proposes membership changes itself");
    Entry { mark: EntryId { index: entry.index, term: entry.term }, data: entry.data }
}

const KINDS: [(MessageKind, MessageType); 10] = [
    (MessageKind::AppendEntries, MessageType::MsgAppend),
    (MessageKind::AppendEntriesReply, MessageType::MsgAppendResponse),
    (MessageKind::RequestVote, MessageType::MsgRequestVote),
    (MessageKind::RequestVoteReply, MessageType::MsgRequestVoteResponse),
    (MessageKind::Heartbeat, MessageType::MsgHeartbeat),
    (MessageKind::HeartbeatReply, MessageType::MsgHeartbeatResponse),
    (MessageKind::PreVote, MessageType::MsgRequestPreVote),
    (MessageKind::PreVoteReply, MessageType::MsgRequestPreVoteResponse),
    (MessageKind::TimeoutNow, MessageType::MsgTimeoutNow),
    (MessageKind::InstallSnapshot, MessageType::MsgSnapshot),
];

pub(super) fn message_to_proto(message: Message) -> proto::Message {
    let (_, msg_type) = KINDS.iter().find(|(kind, _)| *kind == message.kind).expect("snapshots are fetched elsewhere");

    let mut out = proto::Message::default();
    out.set_msg_type(*msg_type);
    out.from = message.from.0;
    out.to = message.to.0;
    out.term = message.term;
    out.index = message.index;
    out.log_term = message.log_term;
    out.commit = message.commit;
    out.commit_term = message.commit_term;
    out.reject = message.refuses;
    out.reject_hint = message.refusal_hint;
    out.context = message.context;
    out.request_snapshot = message.snapshot_min;
    out.set_entries(message.entries.into_iter().map(entry_to_proto).collect());
    out
}

pub(super) fn message_from_proto(mut message: proto::Message) -> Message {
    let Some((kind, _)) = KINDS.iter().find(|(_, known)| *known == message.msg_type) else {
        unreachable!("{:?} is never sent to a peer", message.msg_type);
    };

    // A snapshot offer carries no data, only the ID of the last included entry.
    if message.msg_type == MessageType::MsgSnapshot {
        let proto::SnapshotMetadata { index, term, .. } = *message.get_snapshot().get_metadata();
        message.index = index;
        message.log_term = term;
    }

    Message {
        kind: *kind,
        from: NodeId(message.from),
        to: NodeId(message.to),
        term: message.term,
        refuses: message.reject,
        index: message.index,
        log_term: message.log_term,
        commit: message.commit,
        commit_term: message.commit_term,
        refusal_hint: message.reject_hint,
        snapshot_min: message.request_snapshot,
        context: std::mem::take(&mut message.context),
        entries: message.take_entries().into_iter().map(entry_from_proto).collect(),
        data: Bytes::new(),
    }
}
