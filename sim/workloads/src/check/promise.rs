//! Raft persistence checker for the `cluster` profile: a node must persist its promises (term, vote and acknowledged
//! entries) before sending them.
//!
//! **Invariant.** When a node sends a message, a power loss at this moment would keep everything that the receivers may
//! rely on: the node's term, its vote in that term, and every entry that it acknowledges (D1 of the [log](aidb::raft)).
//!
//! The checker reads the durable bytes of the simulated disk; it does not query the log.
//!
//! **A lost disk** loses promises that others may rely on. After a disk was replaced, a node votes and stands for
//! election only when its log has an entry of a later term than any lost promise ([`Lost`]).
//!
//! **A wrong term or generation causes harm only after a second event,** so both are checked immediately. A
//! *generation* numbers one copy of a group's data, and installing a snapshot starts a new one. Within a log, a group's
//! term and generation never decrease, and a vote never changes within its term. No two groups share a generation.
//!
//! A replica that is recovering from a lost disk computes a *term floor*, the highest term in which it may have made a
//! promise. The floor must be at least the term of every promise it lost, and at least the term in each node's first
//! reply to it.
//!
//! **A dropped replica** also loses its promises, so its successor gets a different replica ID.
//!
//! **Tripped by** `raft_replica_number_reused`, `raft_vote_before_sync`, `raft_ack_before_sync`,
//! `raft_vote_not_logged`, `raft_wiped_node_votes`, `raft_past_of_lowest_term`, `cluster_generation_reused`.

use aidb::env::NodeId;
use aidb_consensus::raft::format::{Record, State, decode};
use aidb_consensus::raft::wire::format::{Message, MessageKind};
use aidb_consensus::raft::{EntryId, GroupId, HardState, ReplicaId};
use aidb_engine::base::hash::hash64;
use aidb_engine::log::FrameKind;
use aidb_engine::log::format::{FRAME_BYTES, FrameHeader, HEADER_BYTES, SegmentHeader};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

/// The part of a node's log that survives a power loss.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Durable {
    groups: BTreeMap<GroupId, Kept>,
    /// The last state of each group.
    states: BTreeMap<GroupId, State>,
    /// The first illegal state transition.
    invalid_transition: Option<String>,
}

/// One group's durable state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Kept {
    /// The node's hard state.
    pub hard: HardState,
    /// The last log entry.
    pub last: EntryId,
    /// The replica ID.
    pub replica: u64,
    /// Whether a tombstone discarded the replica's promises without changing its ID.
    pub has_forgotten: bool,
}

impl Durable {
    /// Replays the log `files`, which may be given in any order.
    pub fn read<'f>(files: impl Iterator<Item = &'f [u8]>) -> Durable {
        let mut durable = Durable::default();
        each_frame(files, |payload| durable.replay(payload));
        durable
    }

    /// Returns the group's last state.
    pub(crate) fn state(&self, group: GroupId) -> Option<State> {
        self.states.get(&group).copied()
    }

    fn replay(&mut self, payload: &[u8]) {
        for (group, record) in decode(payload).expect("nodes write valid frames") {
            if let Record::State(state) = record {
                self.record_state(group, state);
            }

            let kept = self.groups.entry(group).or_default();
            match record {
                Record::State(state) => {
                    if state.is_tombstone() {
                        kept.has_forgotten |= state.replica == kept.replica && kept.hard.term > 0;
                        kept.last = EntryId::default();
                    }
                    kept.hard = state.hard;
                    kept.replica = state.replica;
                    kept.last = kept.last.max(state.base);
                }
                Record::Entries { before, entries } => {
                    let term = entries.last().map_or(before.term, |(term, _)| *term);
                    kept.last = EntryId { index: before.index + entries.len() as u64, term };
                }
            }
        }
    }

    /// Records a group's new state, checking it against the previous state and the other groups' generations.
    fn record_state(&mut self, group: GroupId, state: State) {
        let previous = self.states.insert(group, state).unwrap_or(state);
        let is_same_replica = previous.replica == state.replica && !state.is_tombstone();
        let is_same_term = is_same_replica && previous.hard.term == state.hard.term;

        let problem = if is_same_replica && state.hard.term < previous.hard.term {
            "reverts to an earlier term"
        } else if is_same_term && previous.hard.vote != 0 && previous.hard.vote != state.hard.vote {
            "changes its vote within a term"
        } else if state.life < previous.life {
            "reverts to an earlier generation"
        } else if self.states.iter().any(|(other, other_state)| *other != group && other_state.life == state.life) {
            "has the generation of another group"
        } else {
            return;
        };
        self.invalid_transition
            .get_or_insert_with(|| format!("a log {problem}; group {}, {previous:?}, then {state:?}", group.0));
    }

    /// Checks the log's internal consistency.
    ///
    /// # Errors
    /// Fails on an invalid state transition, or if a replica dropped its promises but kept its number.
    pub fn is_sound(&self) -> Result<(), String> {
        if let Some(why) = &self.invalid_transition {
            return Err(why.clone());
        }

        let forgotten = self.groups.iter().find(|(_, kept)| kept.has_forgotten);
        forgotten.map_or(Ok(()), |(group, kept)| {
            Err(format!("replica {} of group {} dropped its log but kept its replica ID", kept.replica, group.0))
        })
    }

    /// Checks a group's message as it is sent.
    ///
    /// # Errors
    /// The message promises more than a power loss would keep.
    pub fn covers(&self, group: GroupId, message: &Message) -> Result<(), String> {
        let kept = self.groups.get(&group).copied().unwrap_or_default();
        let Message { kind, from, to, term, index, refuses, .. } = message;
        let vote = match kind {
            // These messages promise nothing.
            MessageKind::PreVote
            | MessageKind::PreVoteReply
            | MessageKind::RecoveryRequest
            | MessageKind::RecoveryReply => return Ok(()),
            MessageKind::InstallSnapshot | MessageKind::FetchSnapshot | MessageKind::SnapshotChunk => return Ok(()),
            // A follower's request for a transfer only names the leader's term, and never reaches the Raft core.
            MessageKind::TimeoutNow if *refuses => return Ok(()),
            MessageKind::RequestVote => Some(from.0),
            MessageKind::RequestVoteReply if !refuses => Some(to.0),
            _ => None,
        };

        let HardState { term: promised, vote: voted, .. } = kept.hard;
        if promised < *term || (promised == *term && vote.is_some_and(|vote| vote != voted)) {
            let durable_state = format!("a power loss would leave term {promised} and a vote for {voted}");
            return Err(format!("node {from} sent {kind:?} in term {term} to {to}, but {durable_state}"));
        }

        // A leader also takes a snapshot request as an acknowledgement of the sender's last entry.
        let is_request = message.snapshot_min > 0;
        let acknowledges = *kind == MessageKind::AppendEntriesReply && (is_request || !refuses);
        let index = if is_request { message.refusal_hint } else { *index };

        // In the same pass of the `Ready` loop, a later leader may have replaced entries that the node acknowledged to
        // an earlier one.
        if acknowledges && promised == *term && kept.last.index < index {
            let durable_state = format!("a power loss would leave the log up to entry {}", kept.last.index);
            return Err(format!("node {from} acknowledged entry {index}, but {durable_state}"));
        }
        Ok(())
    }
}

/// Keeps a [`Durable`] current for one process, without replaying the whole log each time.
#[derive(Default)]
pub(crate) struct DurableCache {
    durable: Durable,
    /// The headers of the replayed files.
    headers: Vec<u8>,
    /// The log position after the last replayed frame.
    end: u64,
}

impl DurableCache {
    /// Replays the new frames in `files`, or all of them if a segment was created or deleted.
    pub(crate) fn update(&mut self, files: &[&[u8]]) -> &Durable {
        let headers = files.iter().filter_map(|file| file.get(..HEADER_BYTES)).collect::<Vec<_>>().concat();
        if headers != self.headers {
            *self = DurableCache { headers, ..DurableCache::default() };
        }
        self.end = each_frame_from(self.end, files.iter().copied(), |payload| self.durable.replay(payload));
        &self.durable
    }
}

/// Calls `visit` with each data frame's payload in the log `files`, oldest first.
pub(super) fn each_frame<'f>(files: impl Iterator<Item = &'f [u8]>, visit: impl FnMut(&'f [u8])) {
    each_frame_from(0, files, visit);
}

/// Like [`each_frame`], from the frame boundary at log position `from`. Returns the position after the last frame.
fn each_frame_from<'f>(from: u64, files: impl Iterator<Item = &'f [u8]>, mut visit: impl FnMut(&'f [u8])) -> u64 {
    let mut end = from;
    let header = |file: &'f [u8]| Some((SegmentHeader::decode(file).ok()?, file));
    let mut segments: Vec<_> = files.filter_map(header).collect();
    segments.sort_by_key(|(header, _)| header.segment_no);
    for (header, file) in segments {
        let mut at = HEADER_BYTES + from.saturating_sub(header.base_lsn) as usize;
        while let Some(frame) = file.get(at..) {
            let location = header.location(header.base_lsn + (at - HEADER_BYTES) as u64);
            let Ok(found) = FrameHeader::decode(frame, &location) else { break };
            let payload = frame.get(FRAME_BYTES..FRAME_BYTES + found.stored_bytes() as usize);
            let Some(payload) = payload.filter(|payload| found.payload_is_good(payload)) else { break };
            if found.kind == FrameKind::Data {
                visit(payload);
            }
            at += found.frame_bytes() as usize;
            end = header.base_lsn + (at - HEADER_BYTES) as u64;
        }
    }
    end
}

/// The latest terms in which nodes made promises to others, on their current disks and on lost ones.
#[derive(Debug)]
pub struct Lost {
    groups: usize,
    /// For each node and group: the term on the current disk, the term on lost disks.
    terms: Vec<[AtomicU64; 2]>,
    /// Recovery progress, indexed like `terms`.
    recoveries: Vec<Recovery>,
}

/// The replies to a replica's latest recovery request, which asks its peers for their terms.
#[derive(Debug, Default)]
struct Recovery {
    /// A hash of the request context, which identifies the recovery attempt.
    context: AtomicU64,
    /// A bitmask of the nodes that have replied.
    repliers: AtomicU64,
    /// The latest term among their first replies.
    term: AtomicU64,
}

impl Lost {
    /// Creates a tracker with no recorded promises.
    pub fn new(nodes: usize, groups: usize) -> Lost {
        let terms = (0..nodes * groups).map(|_| Default::default()).collect();
        let recoveries = (0..nodes * groups).map(|_| Recovery::default()).collect();
        Lost { groups, terms, recoveries }
    }

    fn first_slot(&self, node: NodeId) -> usize {
        (ReplicaId(node.0).node().0 as usize - 1) * self.groups
    }

    /// Records that a node has lost its disk.
    pub fn lose(&self, node: NodeId) {
        for [current, lost] in &self.terms[self.first_slot(node)..][..self.groups] {
            lost.fetch_max(current.swap(0, Ordering::Relaxed), Ordering::Relaxed);
        }
    }

    /// Checks a message as it is sent by a node whose disk contains `durable`.
    ///
    /// # Errors
    /// The message is a vote, and the node may have given a different vote on a lost disk. Also fails if a recovery
    /// request underestimates the sender's last term.
    pub fn allows(&self, group: GroupId, message: &Message, durable: &Durable) -> Result<(), String> {
        let Message { kind, from, to, term, refuses, .. } = message;
        let [current, lost] = &self.terms[self.first_slot(*from) + group.0 as usize - 1];
        let last = durable.groups.get(&group).map_or(0, |kept| kept.last.term);
        let lost = lost.load(Ordering::Relaxed);
        self.check_recovery_term(group, message, lost)?;

        let is_vote = *kind == MessageKind::RequestVote || *kind == MessageKind::RequestVoteReply && !refuses;
        if is_vote && lost > 0 && last <= lost {
            let what = format!("it lost its persistent state from term {lost}, and its log ends in term {last}");
            return Err(format!("node {from} sent {kind:?} in term {term} to {to}, but {what}"));
        }

        // No other node relies on a candidacy, or on a reply without an index, which only tells a stale leader the
        // current term.
        let acknowledges = *kind == MessageKind::AppendEntriesReply && message.index > 0;
        if (acknowledges || *kind == MessageKind::RequestVoteReply) && !refuses {
            current.fetch_max(*term, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Tracks a replica's recovery and checks the term floor in its requests. The sender has lost promises up to term
    /// `lost`.
    fn check_recovery_term(&self, group: GroupId, message: &Message, lost: u64) -> Result<(), String> {
        let Message { kind, from, to, term, index: term_floor, context, .. } = message;
        let recovery_of = |node: &NodeId| &self.recoveries[self.first_slot(*node) + group.0 as usize - 1];

        if *kind == MessageKind::RecoveryReply {
            let recovery = recovery_of(to);
            let bit = 1 << from.0;
            let is_current = recovery.context.load(Ordering::Relaxed) == hash64(context, 0);
            if is_current && recovery.repliers.fetch_or(bit, Ordering::Relaxed) & bit == 0 {
                recovery.term.fetch_max(*term, Ordering::Relaxed);
            }
        } else if *kind == MessageKind::RecoveryRequest {
            let recovery = recovery_of(from);
            if recovery.context.swap(hash64(context, 0), Ordering::Relaxed) != hash64(context, 0) {
                recovery.repliers.store(0, Ordering::Relaxed);
                recovery.term.store(0, Ordering::Relaxed);
            }

            // The term floor is 0 until all nodes have replied.
            let min_floor = lost.max(recovery.term.load(Ordering::Relaxed));
            if *term_floor != 0 && *term_floor < min_floor {
                return Err(format!(
                    "a recovering replica underestimated its last term; node {from} chose {term_floor}, minimum {min_floor}"
                ));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use aidb_consensus::raft::Generation;

    fn durable(group: GroupId, kept: Kept) -> Durable {
        Durable { groups: [(group, kept)].into(), ..Durable::default() }
    }

    #[test]
    fn terms_votes_and_generations_never_regress() {
        let state = |term, vote, life| State {
            replica: 1,
            life: Generation(life),
            is_new: false,
            hard: HardState { term, vote, commit: 0 },
            base: EntryId::default(),
        };
        let is_sound = |group, next| {
            let mut durable = Durable::default();
            durable.record_state(GroupId(1), state(4, 2, 7));
            durable.record_state(GroupId(group), next);
            durable.is_sound().is_ok()
        };
        assert!(is_sound(1, state(5, 3, 8)) && is_sound(2, state(3, 1, 6)));
        assert!(!is_sound(1, state(3, 2, 7)) && !is_sound(1, state(4, 3, 7)));
        assert!(!is_sound(1, state(4, 2, 6)) && !is_sound(2, state(4, 2, 7)));
    }

    #[test]
    fn term_floor_covers_every_first_reply() {
        let lost = Lost::new(3, 1);
        let sends = |kind, from, to, term, index| {
            let message =
                Message { index, context: "now".into(), ..Message::new(kind, NodeId(from), NodeId(to), term) };
            lost.allows(GroupId(1), &message, &Durable::default()).is_ok()
        };
        assert!(sends(MessageKind::RecoveryRequest, 1, 2, 1, 0));
        for (from, term) in [(2, 4), (3, 6), (2, 9)] {
            assert!(sends(MessageKind::RecoveryReply, from, 1, term, 0));
        }
        assert!(sends(MessageKind::RecoveryRequest, 1, 2, 1, 6));
        assert!(!sends(MessageKind::RecoveryRequest, 1, 2, 1, 4));
    }

    #[test]
    fn wiped_node_votes_only_after_logging_later_term() {
        let lost = Lost::new(3, 2);
        let group = GroupId(2);
        let node = NodeId(1);
        let kept = |term| durable(group, Kept { last: EntryId { index: 9, term }, ..Kept::default() });
        let votes = |term| Message::new(MessageKind::RequestVoteReply, node, NodeId(2), term);
        assert_eq!(lost.allows(group, &votes(4), &kept(3)), Ok(()));
        lost.lose(node);
        assert!(lost.allows(group, &votes(5), &Durable::default()).is_err());
        assert!(lost.allows(group, &votes(5), &kept(4)).is_err());
        assert_eq!(lost.allows(group, &Message { refuses: true, ..votes(5) }, &kept(4)), Ok(()));
        assert_eq!(lost.allows(group, &votes(6), &kept(5)), Ok(()));
    }

    #[test]
    fn a_reply_without_an_index_promises_nothing() {
        for (index, may_vote) in [(0, true), (9, false)] {
            let lost = Lost::new(3, 1);
            let group = GroupId(1);
            let node = NodeId(1);
            let kept = durable(group, Kept { last: EntryId { index: 9, term: 7 }, ..Kept::default() });
            let message = |kind, term| Message { index, ..Message::new(kind, node, NodeId(2), term) };
            assert_eq!(lost.allows(group, &message(MessageKind::AppendEntriesReply, 7), &kept), Ok(()));
            lost.lose(node);
            assert_eq!(lost.allows(group, &message(MessageKind::RequestVote, 8), &kept).is_ok(), may_vote);
        }
    }

    #[test]
    fn messages_are_checked_against_durable_state() {
        let kept = Kept {
            hard: HardState { term: 4, vote: 2, commit: 0 },
            last: EntryId { index: 9, term: 4 },
            ..Kept::default()
        };
        let durable = durable(GroupId(2), kept);
        let accepts = |kind, to, term, index, refuses| {
            let message = Message { index, refuses, ..Message::new(kind, NodeId(1), NodeId(to), term) };
            durable.covers(GroupId(2), &message).is_ok()
        };
        assert!(accepts(MessageKind::RequestVoteReply, 2, 4, 0, false));
        assert!(!accepts(MessageKind::RequestVoteReply, 3, 4, 0, false));
        assert!(
            accepts(MessageKind::RequestVoteReply, 3, 4, 0, true) && !accepts(MessageKind::RequestVote, 3, 5, 0, false)
        );
        assert!(accepts(MessageKind::TimeoutNow, 2, 5, 0, true) && !accepts(MessageKind::TimeoutNow, 2, 5, 0, false));
        assert!(accepts(MessageKind::AppendEntriesReply, 2, 4, 9, false));
        assert!(!accepts(MessageKind::AppendEntriesReply, 2, 4, 10, false));
        assert!(accepts(MessageKind::AppendEntriesReply, 2, 3, 10, false), "a later leader has replaced it");
        assert!(
            accepts(MessageKind::AppendEntriesReply, 2, 4, 10, true) && accepts(MessageKind::PreVote, 2, 5, 0, false)
        );

        let reply = Message::new(MessageKind::AppendEntriesReply, NodeId(1), NodeId(2), 4);
        let request = |last| Message { refuses: true, refusal_hint: last, snapshot_min: last, ..reply.clone() };
        assert!(durable.covers(GroupId(2), &request(9)).is_ok());
        assert!(durable.covers(GroupId(2), &request(10)).is_err());
    }
}
