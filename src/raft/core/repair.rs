//! Repair of a replica whose data is damaged or lost, while its log is whole.
//!
//! ```text
//! follower  tells its fitness in each reply -> the leader answers with its own -> stops applying, and asks for a snapshot
//! leader    offers one, and goes on sending entries
//! follower  stores it in a new generation -> its log names that, and keeps all later entries -> applies those
//! ```
//!
//! **Invariants:**
//! - The replica keeps its term, its vote and every entry after the snapshot. It logs and votes throughout, so a majority may count on it.
//!   **Tripped by** `repair_stops_logging`.
//! - Its data never goes back to an earlier entry.
//! - It starts an election only under members that its log confirms.
//!
//! **An empty replica** may have entries that no replica with data has. It then refuses their pre-votes, so it has to lead. It has lost the
//! members with its data, and learns them from such a pre-vote. Once elected it passes its entries on, and hands over. **Tripped by**
//! `repair_keeps_last_entries`.
//!
//! The crate cannot change its applied index or its members at will. So the algorithm [restarts](RaftCore::restart) from the durable state,
//! which is as safe as a crash.
//!
//! **Limit:** a leader of an earlier release knows only the crate's request. The replica acknowledges no entry until that is answered.

use super::{ELECTION_TICKS, RaftCore, Stored};
use crate::base::Result;
use crate::env::Env;
use crate::planted;
use crate::raft::log::BASE;
use crate::raft::members::{MemberChange, Members};
use crate::raft::types::{EntryId, Generation, ReplicaId};
use crate::raft::wire::format::{Condition, Fitness, Message, MessageKind, decode_members, encode_members};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// A leader that has not told its condition in so many ticks is of an earlier release. One without a heartbeat is gone.
const ANSWER_TICKS: u64 = 20;
/// The ticks between two requests, in which the leader drops its last offer.
const REST_TICKS: u64 = 10;
/// An empty leader steps down after so many ticks without a successor.
const RELAY_TICKS: u64 = 100;

/// The state of a repair, and the conditions of the other replicas.
#[derive(Default)]
pub(super) struct Repair {
    /// The fitness of this replica, unless it is empty.
    fitness: Fitness,
    /// Its state machine has a write stall.
    is_stalled: bool,
    /// The entry at which this replica holds its data for a spliced snapshot.
    anchor: Option<EntryId>,
    /// The followers that are not fit, or are stalled.
    followers: BTreeMap<ReplicaId, Condition>,
    /// The leader, since this replica has not been fit.
    source: Option<Source>,
    /// The term whose leader is asked for a snapshot.
    asked: Option<u64>,
    rests_until: u64,
    /// The applied entry and the members of a candidate that lacks entries of this empty replica.
    candidate: Option<(EntryId, Members)>,
    relays_until: u64,
    /// The generation and the base that the next frame gives to the log.
    pub(super) replacement: Option<(Generation, EntryId)>,
}

/// A leader, as a replica knows it by its heartbeats.
#[derive(Clone, Copy)]
struct Source {
    term: u64,
    fitness: Option<Fitness>,
    anchor: u64,
    first_tick: u64,
    last_tick: u64,
}

impl<E: Env> RaftCore<E> {
    pub(in crate::raft) fn fitness(&self) -> Fitness {
        if self.lacks_data() { Fitness::Empty } else { self.repair.fitness }
    }

    pub(in crate::raft) fn set_fitness(&mut self, fitness: Fitness) {
        self.repair.fitness = fitness;
    }

    pub(in crate::raft) fn set_stalled(&mut self, is_stalled: bool) {
        self.repair.is_stalled = is_stalled;
    }

    /// Returns whether this replica leads, and no majority commits without a follower that has a write stall.
    pub(in crate::raft) fn needs_stalled_follower(&self) -> bool {
        let is_stalled = |replica: &ReplicaId| self.condition_of(*replica).is_stalled;
        let present = || self.others().filter(|replica| self.is_there(*replica));
        self.is_leader()
            && self.repair.followers.values().any(|condition| condition.is_stalled)
            && self.is_majority(present())
            && !self.is_majority(present().filter(|replica| !is_stalled(replica)))
    }

    pub(in crate::raft) fn anchor(&self) -> Option<EntryId> {
        self.repair.anchor
    }

    pub(in crate::raft) fn set_anchor(&mut self, anchor: Option<EntryId>) {
        self.repair.anchor = anchor;
    }

    /// Returns the anchor of this follower's leader, 0 for none, if that leader is heard and cannot read all its data.
    pub(in crate::raft) fn anchor_of_unreadable_leader(&self) -> Option<u64> {
        let source = self.repair.source.filter(|source| self.is_heard(*source))?;
        (source.fitness == Some(Fitness::Unreadable)).then_some(source.anchor)
    }

    /// Applies no entry after the anchor, and asks for the snapshot there.
    pub(in crate::raft) fn pause_at_anchor(&mut self) {
        self.repair.asked = Some(self.node.raft.term);
        self.repair.rests_until = 0;
        self.committed.clear();
    }

    /// Lists the followers that were heard recently, each with its condition.
    pub(in crate::raft) fn conditions(&self) -> impl Iterator<Item = (ReplicaId, Condition)> + '_ {
        self.others().filter(|other| self.is_there(*other)).map(|other| (other, self.condition_of(other)))
    }

    fn is_heard(&self, source: Source) -> bool {
        source.term == self.node.raft.term && (self.ticks - source.last_tick <= ANSWER_TICKS || self.patience > 0)
    }

    /// Returns the condition that a follower has told last.
    pub(in crate::raft) fn condition_of(&self, replica: ReplicaId) -> Condition {
        self.repair.followers.get(&replica).copied().unwrap_or_default()
    }

    /// Returns whether a follower applies entries, so that it could lead.
    pub(super) fn applies(&self, replica: ReplicaId) -> bool {
        let condition = self.condition_of(replica);
        condition.fitness != Fitness::Empty && !condition.asks_for_snapshot
    }

    /// Returns whether this replica applies no entries, since it waits for a snapshot.
    pub(super) fn is_paused(&self) -> bool {
        self.lacks_data() || self.repair.asked.is_some()
    }

    /// Returns whether the next frame names another generation.
    pub(in crate::raft) fn is_replacing(&self) -> bool {
        self.repair.replacement.is_some()
    }

    /// Returns the fittest successor, and among those the one with the most entries.
    pub(in crate::raft) fn best_successor(&self) -> Option<ReplicaId> {
        self.successors()
            .max_by_key(|replica| (Reverse(self.condition_of(*replica).fitness), self.match_index(*replica)))
    }

    /// Returns whether a follower waits for a snapshot that this leader cannot read.
    pub(in crate::raft) fn strands_follower(&self) -> bool {
        self.fitness() == Fitness::Unreadable
            && self.others().any(|other| self.awaits_snapshot(other) && self.is_there(other))
    }

    /// Returns the last applied entry.
    pub(in crate::raft) fn applied_entry(&self) -> EntryId {
        EntryId { index: self.applied_to(), term: self.term_at(self.applied_to()).unwrap_or(0) }
    }

    /// Lists the followers that ask for a snapshot, and have applied no more than this leader.
    pub(in crate::raft) fn askers(&self) -> impl Iterator<Item = ReplicaId> + '_ {
        let is_behind = |replica: ReplicaId| {
            self.node.raft.prs().get(replica.0).is_some_and(|progress| progress.committed_index <= self.applied_to())
        };
        self.others().filter(move |replica| {
            self.condition_of(*replica).asks_for_snapshot && self.is_there(*replica) && is_behind(*replica)
        })
    }

    fn has_entry(&self, entry: EntryId) -> bool {
        self.node.store().log.entries().term(entry.index) == Some(entry.term)
    }

    /// Adds the data for repairs to a message.
    pub(super) fn tell_condition(&self, message: &mut Message) {
        let own = Condition {
            fitness: self.fitness(),
            asks_for_snapshot: self.repair.asked == Some(message.term),
            is_stalled: self.repair.is_stalled,
            anchor: self.repair.anchor.map_or(0, |anchor| anchor.index),
        };

        match message.kind {
            MessageKind::AppendEntriesReply | MessageKind::HeartbeatReply if own != Condition::default() => {
                message.data = own.encode()
            }
            MessageKind::Heartbeat if self.repair.followers.contains_key(&message.receiver()) => {
                message.data = own.encode()
            }
            MessageKind::PreVote if !self.lacks_data() => {
                message.data = encode_members(self.applied_entry(), self.members())
            }
            MessageKind::PreVoteReply if self.lacks_data() && message.refuses => {
                // The candidate commits and applies up to the base, so that this log can confirm its members.
                let base = self.node.store().log.entries().base();
                message.commit = base.index;
                message.commit_term = base.term;
            }
            _ => {}
        }
    }

    /// Records the data for repairs in a message.
    pub(super) fn hear_condition(&mut self, message: &Message) {
        let from = message.sender();
        let term = message.term;
        let now = self.ticks;
        match message.kind {
            _ if term < self.node.raft.term => {}
            MessageKind::AppendEntriesReply | MessageKind::HeartbeatReply => match Condition::decode(&message.data) {
                Some(condition) if self.members().contains(from) => _ = self.repair.followers.insert(from, condition),
                _ => _ = self.repair.followers.remove(&from),
            },
            MessageKind::Heartbeat if self.fitness() == Fitness::Fit => self.repair.source = None,
            MessageKind::Heartbeat => {
                let known = self.repair.source.filter(|source| source.term == term);
                let told = Condition::decode(&message.data);
                self.repair.source = Some(Source {
                    term,
                    fitness: told.map(|leader| leader.fitness).or(known.and_then(|known| known.fitness)),
                    anchor: told.map(|leader| leader.anchor).or(known.map(|known| known.anchor)).unwrap_or(0),
                    first_tick: known.map_or(now, |known| known.first_tick),
                    last_tick: now,
                });
            }
            MessageKind::PreVote
                if self.lacks_data() && !self.node.raft.raft_log.is_up_to_date(message.index, message.log_term) =>
            {
                self.repair.candidate = decode_members(&message.data).or(self.repair.candidate.take());
            }
            _ => {}
        }
    }

    /// Does the work of a tick that sends messages.
    pub(super) fn tick_repair(&mut self) {
        // The data with which a cluster begins is on one disk, so no write may commit before its copy.
        let is_first_copy = self.lacks_data() && self.node.store().log.entries().base().term == BASE.term;
        let is_released = self.repair.source.is_some_and(|source| source.fitness.is_none());
        planted!(self.log(), "repair_stops_logging" => let is_released = true);
        if is_first_copy || is_released && self.repair.asked.is_some() {
            // The crate refuses if there is no leader, or if the request is already pending; the next tick repeats it.
            let _ = self.node.request_snapshot();
        }

        if self.lacks_data() && self.is_leader() && !self.is_transferring() {
            match self.best_successor() {
                Some(successor) => self.transfer_leader(successor),
                None if self.ticks >= self.repair.relays_until => self.resign(),
                None => {}
            }
        }
    }

    /// Asks for a snapshot while the replica `wants` one and the leader can give it. Returns whether the algorithm has restarted.
    pub(in crate::raft) fn ask_for_snapshot(&mut self, wants: bool) -> Result<bool> {
        let (leader, term) = self.leader();
        let is_at_anchor = self.repair.anchor.is_some_and(|anchor| anchor.index == self.applied_to());
        let can_give = |source: Source| {
            self.is_heard(source)
                && match source.fitness {
                    None => source.last_tick - source.first_tick >= ANSWER_TICKS,
                    Some(Fitness::Unreadable) => is_at_anchor || self.lacks_data() && source.anchor != 0,
                    Some(fitness) => fitness <= Fitness::Damaged,
                }
        };

        let asks = wants
            && leader.is_some()
            && self.ticks >= self.repair.rests_until
            && self.repair.source.is_some_and(can_give);
        if self.repair.asked.is_some_and(|asked| !asks || asked != term) {
            // The entries that have committed meanwhile are read again.
            self.restart(self.applied_to(), self.members().clone(), self.lacks_data())?;
            return Ok(true);
        }
        self.repair.asked = asks.then_some(term);
        Ok(false)
    }

    /// Makes the next tick end a request whose snapshot was of no use.
    pub(in crate::raft) fn rest(&mut self) {
        self.repair.rests_until = self.ticks + REST_TICKS;
    }

    pub(super) fn stop_asking(&mut self) {
        self.repair.asked = None;
        self.rest();
    }

    /// Returns whether the snapshot of `offer` is one for [`replace_data`](Self::replace_data).
    pub(in crate::raft) fn is_repaired_by(&self, offer: &Message) -> bool {
        let is_current = self.lacks_data() || offer.index >= self.applied_to();
        self.is_paused()
            && is_current
            && offer.receiver() == self.own()
            && self.has_entry(EntryId { index: offer.index, term: offer.log_term })
    }

    /// Goes on with the data of `generation`, which is the snapshot of `offer`.
    pub(in crate::raft) fn replace_data(
        &mut self,
        offer: Message,
        generation: Generation,
        members: Members,
    ) -> Result<()> {
        let base = EntryId { index: offer.index, term: offer.log_term };
        self.restart(base.index, members.clone(), false)?;
        self.repair.replacement = Some((generation, base));
        // The leader may wait for a reply.
        assert!(!self.install_snapshot(offer, (generation, members)), "the log has the entry, so the crate keeps it");
        Ok(())
    }

    /// Goes on without data, in the empty `generation`.
    pub(in crate::raft) fn discard_data(&mut self, generation: Generation) -> Result<()> {
        self.repair.replacement = Some((generation, self.applied_entry()));
        self.restart(self.applied_to(), self.members().clone(), true)
    }

    /// Starts an election if this empty replica keeps a candidate from winning.
    pub(in crate::raft) fn relay_entries(&mut self) -> Result<()> {
        let Some((applied, mut members)) = self.repair.candidate.take() else { return Ok(()) };
        planted!(self.log(), "repair_keeps_last_entries" => return Ok(()));
        let is_led = self.is_leader() || self.leader().0.is_some() && self.node.raft.election_elapsed < ELECTION_TICKS;
        if is_led || !self.lacks_data() || self.newcomer.is_some() || !self.has_entry(applied) {
            return Ok(());
        }

        let log = &self.node.store().log;
        let mut index = applied.index;
        let committed = self.node.raft.raft_log.committed.max(index);
        while let Some(next) = log.entries().next_change(index).filter(|next| *next <= committed) {
            let change = MemberChange::decode(&log.read(next, next + 1, 0)?[0].data);
            let Some(change) = change.filter(|change| members.allow(change)) else { return Ok(()) };
            members = members.after(&change, next);
            index = next;
        }

        if members.voters().chain(members.former_voters()).any(|voter| voter == self.own()) {
            self.restart(committed, members, true)?;
            self.repair.relays_until = self.ticks + RELAY_TICKS;
            // The crate refuses only messages of other nodes.
            let _ = self.node.campaign();
            self.set_timeout();
        }
        Ok(())
    }

    /// Starts the algorithm anew as a follower, with `members` as of the entry `applied`. It returns all later entries again.
    fn restart(&mut self, applied: u64, members: Members, lacks_data: bool) -> Result<()> {
        assert!(!self.node.has_ready(), "all state is durable");
        let leader = if self.is_leader() { ::raft::INVALID_ID } else { self.node.raft.leader_id };
        let committed = self.node.raft.raft_log.committed;
        let elapsed = self.node.raft.election_elapsed;
        self.node = Stored { log: self.log().take(), members, applied, lacks_data, failure: Default::default() }
            .start(self.own())?;
        self.node.raft.leader_id = leader;
        self.node.raft.election_elapsed = elapsed;
        self.node.raft.raft_log.commit_to(committed);
        self.node.skip_bcast_commit(!self.is_prompt);
        self.committed.clear();
        self.succession = None;
        self.stop_asking();
        self.set_timeout();
        Ok(())
    }
}
