//! Repairs a replica whose data is corrupt or lost but whose log is intact.
//!
//! A replica's *fitness* ranks how suitable it is as leader. A *generation* is one numbered copy of its data.
//!
//! ```text
//! follower  reports its fitness in each reply -> learns the leader's -> stops applying and requests a snapshot
//! leader    offers one and keeps sending entries
//! follower  stores it in a new generation -> records that in its log, keeping all later entries -> applies them
//! ```
//!
//! **Invariants:**
//! - The replica keeps its term, its vote and every entry after the snapshot. It continues to append and vote, so it
//!   still counts toward a quorum. **Tripped by** `repair_stops_logging`.
//! - Its data is never rolled back to an earlier entry.
//! - It campaigns only with a membership that its log confirms.
//!
//! **An empty replica** may hold entries that no replica with data has. It then rejects their pre-votes, so it must
//! become leader itself. Because it lost the membership along with its data, it learns it from one of those pre-votes.
//! Once elected, it replicates its entries and transfers leadership. **Tripped by** `repair_keeps_last_entries`.
//! A leader that can send a healthy follower neither entries nor a snapshot steps aside for such an election.
//!
//! raft-rs does not allow resetting the applied index or the membership, so the algorithm [restarts](RaftCore::restart)
//! from the durable state, which is as safe as crash recovery.

use super::{ELECTION_TICKS, RaftCore, RaftStorage};
use crate::raft::log::BASE;
use crate::raft::members::{MemberChange, Members};
use crate::raft::types::{EntryId, Generation, ReplicaId};
use crate::raft::wire::format::{Condition, Fitness, Message, MessageKind, decode_members, encode_members};
use aidb_engine::base::Result;
use aidb_engine::base::sorted_map::SortedMap;
use aidb_env::planted;
use std::cmp::Reverse;

/// After this many ticks, a leader that has sent no heartbeat is assumed dead.
const LEADER_TIMEOUT_TICKS: u64 = 20;
/// The timeout for heartbeats while a snapshot is arriving, because they share a possibly slow link with its chunks.
const RECEIVING_TIMEOUT_TICKS: u64 = 150;
/// Ticks between snapshot requests, during which the leader drops its last offer.
const BACK_OFF_TICKS: u64 = 10;
/// An empty leader steps down after this many ticks without a successor.
const RELAY_TICKS: u64 = 100;
/// A leader that steps aside starts no election for this many ticks, so that the other replicas time out first.
const ABSTAIN_TICKS: u64 = 2 * ELECTION_TICKS as u64;
/// A corrupt replica steps aside at most this often, because each attempt interrupts requests and may be futile.
const STEPS_ASIDE_MAX: u32 = 8;

/// This replica's repair state, and the conditions reported by its peers.
#[derive(Default)]
pub(super) struct Repair {
    /// This replica's fitness. Ignored while it has no data.
    fitness: Fitness,
    /// Whether the local state machine is in a write stall.
    is_stalled: bool,
    /// The entry at which this replica holds its data for a spliced snapshot.
    anchor: Option<EntryId>,
    /// The followers that are unfit or stalled.
    followers: SortedMap<ReplicaId, Condition>,
    /// The leader's state, tracked while this replica is unfit.
    source: Option<LeaderStatus>,
    /// The term in which this replica requested a snapshot, while the request is pending.
    requested_in: Option<u64>,
    /// Whether the requested snapshot is arriving.
    is_receiving: bool,
    backs_off_until: u64,
    /// The applied entry and membership reported by a candidate whose log is behind this empty replica's.
    candidate: Option<(EntryId, Members)>,
    relays_until: u64,
    pub(super) abstains_until: u64,
    steps_aside: u32,
    /// The new generation and log base to record in the next frame.
    pub(super) replacement: Option<(Generation, EntryId)>,
}

/// What a replica knows about the leader from its heartbeats.
#[derive(Clone, Copy)]
struct LeaderStatus {
    term: u64,
    fitness: Option<Fitness>,
    anchor: u64,
    last_tick: u64,
    /// Whether another replica has campaigned since the last heartbeat.
    is_contested: bool,
}

impl RaftCore {
    pub(in crate::raft) fn fitness(&self) -> Fitness {
        if self.lacks_data() { Fitness::Empty } else { self.repair.fitness }
    }

    pub(in crate::raft) fn set_fitness(&mut self, fitness: Fitness) {
        self.repair.fitness = fitness;
        if !fitness.has_damaged_data() {
            self.repair.steps_aside = 0;
        }
    }

    pub(in crate::raft) fn set_receiving(&mut self, is_receiving: bool) {
        self.repair.is_receiving = is_receiving;
    }

    pub(in crate::raft) fn set_stalled(&mut self, is_stalled: bool) {
        self.repair.is_stalled = is_stalled;
    }

    /// Returns whether this replica is the leader and depends on a write-stalled follower for its quorum.
    pub(in crate::raft) fn needs_stalled_follower(&self) -> bool {
        if !self.is_leader() || !self.repair.followers.values().any(|condition| condition.is_stalled) {
            return false;
        }

        let active = || self.others().filter(|replica| self.is_active(*replica));
        let unstalled = active().filter(|replica| !self.condition_of(*replica).is_stalled);
        self.is_majority(active()) && !self.is_majority(unstalled)
    }

    pub(in crate::raft) fn anchor(&self) -> Option<EntryId> {
        self.repair.anchor
    }

    pub(in crate::raft) fn set_anchor(&mut self, anchor: Option<EntryId>) {
        self.repair.anchor = anchor;
    }

    /// If the leader is active but has unreadable data, returns its *anchor*, the index at which replicas hold their
    /// data for a repair (0 if it has none).
    pub(in crate::raft) fn anchor_of_unreadable_leader(&self) -> Option<u64> {
        let source = self.repair.source?;
        let is_unreadable = source.fitness == Some(Fitness::Unreadable);
        (self.is_leader_active(source) && is_unreadable).then_some(source.anchor)
    }

    /// Stops applying entries at the anchor and requests a snapshot at that index.
    pub(in crate::raft) fn pause_at_anchor(&mut self) {
        self.repair.requested_in = Some(self.node.raft.term);
        self.repair.backs_off_until = 0;
        self.committed.clear();
    }

    /// Iterates over the recently active followers and their conditions.
    pub(in crate::raft) fn conditions(&self) -> impl Iterator<Item = (ReplicaId, Condition)> + '_ {
        self.others().filter(|other| self.is_active(*other)).map(|other| (other, self.condition_of(other)))
    }

    /// Returns whether `source` is the current leader and has either sent a recent heartbeat or suspended its
    /// heartbeats.
    fn is_leader_active(&self, source: LeaderStatus) -> bool {
        if source.term != self.node.raft.term {
            return false;
        }
        let may_be_delayed = self.repair.is_receiving && !source.is_contested;
        let timeout_ticks = if may_be_delayed { RECEIVING_TIMEOUT_TICKS } else { LEADER_TIMEOUT_TICKS };
        self.ticks - source.last_tick <= timeout_ticks || self.suspended_ticks > 0
    }

    /// Returns a follower's last reported condition.
    pub(in crate::raft) fn condition_of(&self, replica: ReplicaId) -> Condition {
        self.repair.followers.get(&replica).copied().unwrap_or_default()
    }

    /// Returns whether a follower is applying entries, which it must do to become leader.
    pub(super) fn applies(&self, replica: ReplicaId) -> bool {
        let condition = self.condition_of(replica);
        condition.fitness != Fitness::Empty && !condition.asks_for_snapshot
    }

    /// Returns whether this replica has stopped applying entries while it waits for a snapshot.
    pub(super) fn is_paused(&self) -> bool {
        self.lacks_data() || self.repair.requested_in.is_some()
    }

    /// Returns whether the next frame will record a new generation.
    pub(in crate::raft) fn is_replacing(&self) -> bool {
        self.repair.replacement.is_some()
    }

    /// Returns the fittest successor, breaking ties by log length.
    pub(in crate::raft) fn best_successor(&self) -> Option<ReplicaId> {
        let rank = |replica: &ReplicaId| (Reverse(self.condition_of(*replica).fitness), self.match_index(*replica));
        self.successors().max_by_key(rank)
    }

    /// Returns whether a follower is waiting for a snapshot that this leader cannot read.
    pub(in crate::raft) fn strands_follower(&self) -> bool {
        self.fitness() == Fitness::Unreadable
            && self.others().any(|other| self.awaits_snapshot(other) && self.is_active(other))
    }

    /// Steps down if a follower is empty, because its log may reach back further than this leader's. It cannot accept a
    /// transfer, but [campaigns](Self::relay_entries) once a lagging replica does. Returns whether this happened.
    pub(in crate::raft) fn step_aside_for_empty_follower(&mut self) -> bool {
        let has_voter = |is_empty: bool, is_stranded: bool| {
            self.conditions().any(|(replica, condition)| {
                self.members().votes(replica)
                    && (condition.fitness == Fitness::Empty) == is_empty
                    && self.awaits_snapshot(replica) == is_stranded
            })
        };
        let (has_source, has_candidate) = (has_voter(true, false), has_voter(false, true));
        if !has_source || !has_candidate || self.repair.steps_aside == STEPS_ASIDE_MAX {
            return false;
        }

        self.repair.steps_aside += 1;
        self.repair.abstains_until = self.ticks + ABSTAIN_TICKS;
        self.resign();
        true
    }

    /// Returns whether a healthy voter can catch up from this leader's log.
    fn can_update_healthy_voter(&self) -> bool {
        let base = self.node.store().log.entries().base().index;
        self.conditions().any(|(replica, condition)| {
            condition.fitness < Fitness::Damaged
                && self.members().votes(replica)
                && !self.full.contains(&replica)
                && self.node.raft.prs().get(replica.0).is_some_and(|progress| progress.next_idx > base)
        })
    }

    /// Returns the last applied entry.
    pub(in crate::raft) fn applied_entry(&self) -> EntryId {
        let index = self.applied_to();
        EntryId { index, term: self.term_at(index).unwrap_or(0) }
    }

    /// Iterates over the followers that are requesting a snapshot and are not ahead of this leader's applied index.
    pub(in crate::raft) fn snapshot_requesters(&self) -> impl Iterator<Item = ReplicaId> + '_ {
        let is_behind = |replica: ReplicaId| {
            self.node.raft.prs().get(replica.0).is_some_and(|progress| progress.committed_index <= self.applied_to())
        };
        self.others().filter(move |replica| {
            self.condition_of(*replica).asks_for_snapshot && self.is_active(*replica) && is_behind(*replica)
        })
    }

    fn has_entry(&self, entry: EntryId) -> bool {
        self.node.store().log.entries().term(entry.index) == Some(entry.term)
    }

    /// Attaches repair information to a message.
    pub(super) fn attach_condition(&self, message: &mut Message) {
        let local = Condition {
            fitness: self.fitness(),
            asks_for_snapshot: self.repair.requested_in == Some(message.term),
            is_stalled: self.repair.is_stalled,
            anchor: self.repair.anchor.map_or(0, |anchor| anchor.index),
        };

        match message.kind {
            MessageKind::AppendEntriesReply | MessageKind::HeartbeatReply if local != Condition::default() => {
                message.data = local.encode();
            }
            // A follower needs the leader's condition only if it has reported its own.
            MessageKind::Heartbeat if self.repair.followers.contains_key(&message.receiver()) => {
                message.data = local.encode();
            }
            // An empty replica learns the members from a pre-vote.
            MessageKind::PreVote if !self.lacks_data() => {
                message.data = encode_members(self.applied_entry(), self.members());
            }
            MessageKind::PreVoteReply if self.lacks_data() && message.refuses => {
                // Make the candidate commit and apply up to our log base, so that our log can confirm its membership.
                let base = self.node.store().log.entries().base();
                message.commit = base.index;
                message.commit_term = base.term;
            }
            _ => {}
        }
    }

    /// Records the repair information in a message.
    pub(super) fn record_condition(&mut self, message: &Message) {
        if message.term < self.node.raft.term {
            return;
        }

        match message.kind {
            MessageKind::AppendEntriesReply | MessageKind::HeartbeatReply => self.record_follower(message),
            MessageKind::Heartbeat => self.record_leader(message),
            MessageKind::PreVote => self.record_candidate(message),
            _ => {}
        }
    }

    /// Records a follower's condition. Healthy followers omit it from their replies.
    fn record_follower(&mut self, reply: &Message) {
        let follower = reply.sender();
        if let Some(condition) = Condition::decode(&reply.data)
            && self.members().contains(follower)
        {
            self.repair.followers.insert(follower, condition);
        } else {
            self.repair.followers.remove(&follower);
        }
    }

    /// Records the leader's condition, which is only tracked while this replica is unfit.
    fn record_leader(&mut self, heartbeat: &Message) {
        if self.fitness() == Fitness::Fit {
            self.repair.source = None;
            return;
        }

        let term = heartbeat.term;
        let now = self.ticks;
        let mut source = match self.repair.source {
            Some(source) if source.term == term => source,
            _ => LeaderStatus { term, fitness: None, anchor: 0, last_tick: now, is_contested: false },
        };

        source.last_tick = now;
        source.is_contested = false;
        if let Some(condition) = Condition::decode(&heartbeat.data) {
            source.fitness = Some(condition.fitness);
            source.anchor = condition.anchor;
        }
        self.repair.source = Some(source);
    }

    /// Records a campaign, and remembers the candidate if its log is behind this empty replica's.
    fn record_candidate(&mut self, pre_vote: &Message) {
        if let Some(source) = &mut self.repair.source {
            source.is_contested = true;
        }
        if self.lacks_data()
            && !self.node.raft.raft_log.is_up_to_date(pre_vote.index, pre_vote.log_term)
            && let Some(candidate) = decode_members(&pre_vote.data)
        {
            self.repair.candidate = Some(candidate);
        }
    }

    /// Sends the snapshot requests and leadership transfers that a repair needs on this tick.
    pub(super) fn tick_repair(&mut self) {
        // The seed data exists on only one disk, so no write may commit until it has been replicated.
        let awaits_seed_data = self.lacks_data() && self.next_base().term == BASE.term;
        let is_logging = !awaits_seed_data;
        planted!("repair_stops_logging" => let is_logging = is_logging && self.repair.requested_in != Some(self.node.raft.term));
        if !is_logging {
            // raft-rs rejects the request if there is no leader or one is already pending. The next tick retries.
            let _ = self.node.request_snapshot();
        }
        debug_assert!(
            self.node.raft.pending_request_snapshot == 0 || awaits_seed_data || self.repair.requested_in.is_some(),
            "a replica that has not asked for a snapshot must keep acknowledging entries"
        );

        // An empty replica stays leader only long enough to replicate its entries.
        if self.lacks_data() && self.is_leader() && !self.is_transferring() {
            let is_late = self.ticks >= self.repair.relays_until;
            let is_corrupt = |replica| self.condition_of(replica).fitness.has_damaged_data();
            match self.best_successor() {
                // A corrupt successor may be unable to bring the healthy replica up to date.
                Some(successor) if is_corrupt(successor) && self.can_update_healthy_voter() && !is_late => {}
                Some(successor) => self.transfer_leader(successor),
                None if is_late => self.resign(),
                None => {}
            }
        }
    }

    /// Returns the log's base as of the next frame, which moves it if the data was just discarded or replaced.
    fn next_base(&self) -> EntryId {
        match self.repair.replacement {
            Some((_, base)) => base,
            None => self.node.store().log.entries().base(),
        }
    }

    /// Requests a snapshot while the replica `wants` one and the leader can provide it. Returns whether raft-rs was
    /// restarted.
    pub(in crate::raft) fn ask_for_snapshot(&mut self, wants: bool) -> Result<bool> {
        let (leader, term) = self.leader();
        let is_due = self.ticks >= self.repair.backs_off_until;
        let should_request = wants && leader.is_some() && is_due && self.can_leader_give_snapshot();

        if let Some(requested_in) = self.repair.requested_in
            && (!should_request || requested_in != term)
        {
            // Cancel the request. Restarting redelivers the entries that committed in the meantime.
            self.restart(self.applied_to(), self.members().clone(), self.lacks_data())?;
            return Ok(true);
        }

        self.repair.requested_in = should_request.then_some(term);
        Ok(false)
    }

    /// Returns whether the leader is active and can supply a snapshot for this replica.
    fn can_leader_give_snapshot(&self) -> bool {
        let Some(source) = self.repair.source else { return false };
        if !self.is_leader_active(source) {
            return false;
        }

        match source.fitness {
            None => false,
            // The leader can only supply a spliced snapshot, taken at the anchor.
            Some(Fitness::Unreadable) => {
                let is_at_anchor = self.repair.anchor.is_some_and(|anchor| anchor.index == self.applied_to());
                is_at_anchor || (self.lacks_data() && source.anchor != 0)
            }
            Some(fitness) => fitness <= Fitness::Damaged,
        }
    }

    /// Makes the next tick cancel a request whose snapshot was unusable.
    pub(in crate::raft) fn back_off(&mut self) {
        self.repair.backs_off_until = self.ticks + BACK_OFF_TICKS;
    }

    pub(super) fn stop_asking(&mut self) {
        self.repair.requested_in = None;
        self.back_off();
    }

    /// Drops a raft-rs snapshot request from an earlier term than that of a leader's `message`. The new leader may be
    /// unable to answer it until this replica has acknowledged the first entry of its term.
    pub(super) fn drop_stale_request(&mut self, message: &Message) {
        let index = self.node.raft.pending_request_snapshot;
        let is_from_leader = matches!(message.kind, MessageKind::AppendEntries | MessageKind::Heartbeat);
        // raft-rs makes a request only at an entry of the current term.
        if index > 0 && is_from_leader && self.term_at(index).is_some_and(|term| term < message.term) {
            self.node.raft.pending_request_snapshot = 0;
        }
    }

    /// Returns whether `rejection` is a raft-rs snapshot request from a follower whose last acknowledgement was lost.
    ///
    /// Such a follower acknowledges nothing more until it gets a snapshot that includes its last entry. If that entry
    /// cannot commit without it, the group would wait forever.
    pub(super) fn reveals_lost_acknowledgement(&self, rejection: &Message) -> bool {
        let term = self.node.raft.term;
        let last = rejection.refusal_hint;
        let is_request = rejection.snapshot_min > 0 && rejection.term == term && self.is_leader();
        is_request
            && rejection.log_term == term
            && self.term_at(last) == Some(term)
            && last > self.match_index(rejection.sender())
    }

    /// Returns whether the offered snapshot should be installed with [`replace_data`](Self::replace_data).
    pub(in crate::raft) fn is_repaired_by(&self, offer: &Message) -> bool {
        let is_current = self.lacks_data() || offer.index >= self.applied_to();
        self.is_paused()
            && is_current
            && offer.receiver() == self.own()
            && self.has_entry(EntryId { index: offer.index, term: offer.log_term })
    }

    /// Switches to the data in `generation`, which holds the snapshot from `offer`.
    pub(in crate::raft) fn replace_data(
        &mut self,
        offer: Message,
        generation: Generation,
        members: Members,
    ) -> Result<()> {
        assert!(self.is_repaired_by(&offer), "a repair must not roll back data or drop later log entries");

        let base = EntryId { index: offer.index, term: offer.log_term };
        self.restart(base.index, members.clone(), false)?;
        self.repair.replacement = Some((generation, base));

        // Pass the offer to raft-rs anyway, because the leader may be waiting for a reply.
        let is_installed = self.install_snapshot(offer, (generation, members));
        assert!(!is_installed, "raft-rs keeps a log that contains the snapshot's entry");
        Ok(())
    }

    /// Discards the data and switches to the empty `generation`.
    pub(in crate::raft) fn discard_data(&mut self, generation: Generation) -> Result<()> {
        self.repair.replacement = Some((generation, self.applied_entry()));
        self.restart(self.applied_to(), self.members().clone(), true)
    }

    /// Starts an election if this empty replica's log is preventing another candidate from winning.
    pub(in crate::raft) fn relay_entries(&mut self) -> Result<()> {
        let Some((applied, members)) = self.repair.candidate.take() else { return Ok(()) };
        planted!("repair_keeps_last_entries" => return Ok(()));

        let (leader, _) = self.leader();
        let has_active_leader = leader.is_some() && self.node.raft.election_elapsed < ELECTION_TICKS;
        if self.is_leader() || has_active_leader || !self.lacks_data() || self.recovering.is_some() {
            return Ok(());
        }

        // Trust the candidate's membership only if our log contains the entry it was taken at.
        if !self.has_entry(applied) {
            return Ok(());
        }
        let committed = self.node.raft.raft_log.committed.max(applied.index);
        let Some(members) = self.replay_changes(members, applied.index, committed)? else { return Ok(()) };
        let is_voter = members.voters().chain(members.former_voters()).any(|voter| voter == self.own());
        if !is_voter {
            return Ok(());
        }

        self.restart(committed, members, true)?;
        self.repair.relays_until = self.ticks + RELAY_TICKS;
        // raft-rs only rejects messages from peers, so the result can be ignored.
        let _ = self.node.campaign();
        self.set_timeout();
        Ok(())
    }

    /// Replays the membership changes between `from` and `to` on top of `members`. Returns `None` if one is invalid.
    fn replay_changes(&self, mut members: Members, from: u64, to: u64) -> Result<Option<Members>> {
        let log = &self.node.store().log;
        let mut index = from;
        while let Some(next) = log.entries().next_change(index)
            && next <= to
        {
            let entries = log.read(next, next + 1, 0)?;
            match MemberChange::decode(&entries[0].data) {
                Some(change) if members.allow(&change) => members = members.after(&change, next),
                _ => return Ok(None),
            }
            index = next;
        }
        Ok(Some(members))
    }

    /// Restarts raft-rs as a follower with `members` as of entry `applied`. All later entries are redelivered.
    fn restart(&mut self, applied: u64, members: Members, lacks_data: bool) -> Result<()> {
        assert!(!self.node.has_ready(), "all state is durable");

        // These three values are not in the durable state, so carry them across the restart.
        let leader = if self.is_leader() { ::raft::INVALID_ID } else { self.node.raft.leader_id };
        let committed = self.node.raft.raft_log.committed;
        let elapsed = self.node.raft.election_elapsed;

        let stored = RaftStorage::new(self.log().take(), members, applied, lacks_data);
        self.node = stored.start(self.own())?;
        self.node.raft.leader_id = leader;
        self.node.raft.election_elapsed = elapsed;
        self.node.raft.raft_log.commit_to(committed);
        self.node.skip_bcast_commit(!self.is_prompt);

        self.committed.clear();
        self.failover = None;
        self.stop_asking();
        self.set_timeout();
        Ok(())
    }
}
