//! [`RaftCore`]: one replica's Raft algorithm, a guarded wrapper around the `raft` crate (raft-rs).
//!
//! Only this module and `convert` use raft-rs directly. A Raft worker owns the `RaftCore` and feeds it messages and
//! ticks. [`RaftCore::begin`] and [`RaftCore::end`] then produce the outgoing messages, the state to sync in a log
//! frame shared with other groups, and the committed entries.
//!
//! | raft-rs behavior | Guard |
//! |---|---|
//! | panics on a heartbeat whose commit index is beyond the last entry | [`RaftCore::step`] reports the loss of data |
//! | panics if the applied index is above the stored commit index | start from the higher of the two |
//! | forwards follower proposals without reporting their outcome | only a leader [proposes](RaftCore::propose) |
//! | ignores `read_index` until the leader's first entry commits | a node only [leads](RaftCore::lead) after that |
//! | answers `read_index` with an older index if the context is still in use | each context is used once |
//! | takes election timeouts from the thread-local RNG | each step derives them from the seed and the term |
//! | waits forever for a follower that was sent a snapshot | [`RaftCore::report_snapshot_failure`] resumes probing |
//! | misses that follower catching up if it acknowledged the index earlier | [`RaftCore::step`] reports it |
//! | drops proposals during a leadership transfer | nothing is proposed [during one](RaftCore::is_transferring) |
//! | applies membership changes late (not crash-safe) | the committing frame has a STATE (D8); the next waits (D16) |
//! | replaces a second pending change with an empty entry | [`RaftCore::change`] refuses a second change |
//! | keeps leading after applying its own removal, then panics on the next entry | the leader steps down first |
//! | keeps leading as a learner, and confirms reads alone if one voter is left | the leader steps down first |
//! | sends the entries of a group's only voter before its vote is durable | [`RaftCore::begin`] holds them back |
//! | treats a message with term 0 as local, and may panic | [`RaftCore::step`] drops it |
//! | skips or rejects parts of an invalid change | [`RaftCore::changed_by`] reports it before it is applied |
//! | stops acknowledging entries while it requests a snapshot | [`repair`] uses its own request |
//! | never repeats an acknowledgement that was lost before that | [`RaftCore::step`] derives it from the request |
//! | keeps that request across terms, and rejects the next leader's first entry | [`RaftCore::step`] drops it |
//! | panics if it cannot read an entry | the follower gets a snapshot, or [`RaftCore::check_log`] stops the node |
//! | resends entries after every heartbeat reply | [`backlog`] sends an empty append instead |
//! | sends a lagging follower more than its link can queue | [`backlog`] opens the window gradually |
//! | resends acknowledged entries after a delayed rejection | [`rejections`] bounds the hint by the match index |
//! | loads all unapplied entries before an election | [`RaftStorage`] returns them without their data |
//! | lets an empty replica vote for any candidate | [`RecoveringReplica`] ignores elections (D13) |
//!
//! **Invariants:** no message is sent before the state it depends on is durable (D1). The one exception is that a
//! leader sends entries early, but it counts itself toward the quorum only after syncing them. Committed entries are
//! returned only once they are locally durable, so the state machine never applies an entry that this log could lose.
//! **Tripped by** `raft_vote_before_sync` and `raft_ack_before_sync`. **Checked by**
//! `entries_are_handed_out_when_they_are_durable_here`.
//!
//! **Preferred leader.** One node in each group has a shorter election timeout, which spreads leaders across the
//! cluster when all nodes are up.
//!
//! **A recovering replica** has lost its log or never had one. It neither votes nor campaigns until it has caught up;
//! see [`RecoveringReplica`].
//!
//! **A replica whose applied index precedes its log** has lost data, but no votes or log entries. It keeps voting and
//! acknowledging entries, but stops applying them and requests a snapshot; see [`repair`].
//!
//! Source: Ongaro, "Consensus: Bridging Theory and Practice", 3, 6.4, 9.6 and 10.2.1.

mod backlog;
mod changes;
mod ready;
mod rejections;
mod repair;
mod retention;
mod storage;

pub(super) use self::ready::{Committed, PendingReady};
use self::repair::Repair;
use self::storage::RaftStorage;
use super::convert::{message_to_proto, snapshot_to_proto};
use super::fast_failover::FastFailover;
use super::log::{BASE, GroupLog};
use super::members::{MemberChange, Members};
use super::recovering::{RecoveringReplica, past_of, reply_to};
use super::types::{Entry, EntryId, Generation, ReplicaId};
use super::wire::format::{Fitness, Message, MessageKind};
use crate::raft::knobs;
use ::raft::{ProgressState, RawNode, SnapshotStatus, StateRole};
use aidb_engine::base::coding::put_u64;
use aidb_engine::base::hash::hash64;
use aidb_engine::base::sort::SharedSort;
use aidb_engine::base::sorted_map::SortedMap;
use aidb_engine::base::{Error, Result};
use aidb_env::NodeId;
use aidb_env::planted;
use std::cmp::Reverse;
use std::collections::{BTreeSet, VecDeque};

/// Ticks between heartbeats.
const HEARTBEAT_TICKS: usize = 2;
/// Minimum election timeout in ticks. The maximum is twice this.
const ELECTION_TICKS: usize = 10;
/// Number of ticks at the start of the election timeout range that are reserved for the preferred leader.
const PREFERRED_TICKS: u64 = 3;
/// A node that has been silent for longer than this is not eligible for a leadership transfer.
const SILENT_TICKS: u64 = 5;
/// Maximum number of ticks for which timeouts can be suspended.
const SUSPENDED_TICKS_MAX: u64 = 200;

/// Configuration for the replica that a [`RaftCore`] runs.
#[derive(Clone, Debug)]
pub(super) struct ReplicaConfig {
    pub(super) replica: ReplicaId,
    /// The nodes `1..=nodes` are the initial members of the group. 0 for a replica that joins one.
    pub(super) nodes: u64,
    /// The members as of the applied index. Empty if the replica is joining and has no data yet.
    pub(super) members: Members,
    /// The preferred leader.
    pub(super) preferred: NodeId,
}

/// A raft-rs node for one replica, plus the state that its guards need.
pub(super) struct RaftCore {
    node: RawNode<RaftStorage>,
    is_preferred: bool,
    seed: u64,
    ticks: u64,
    /// The tick at which each replica was last heard from.
    contact_ticks: SortedMap<ReplicaId, u64>,
    /// The replicas that have reported a full disk.
    full: BTreeSet<ReplicaId>,
    /// The context of the last read index. Each is used once.
    last_read_context: u64,
    /// The generation to record in the next STATE after a snapshot is installed.
    next_generation: Option<Generation>,
    /// A new cluster's base entry, held until the local log starts there too. Another node has the seed data.
    bootstrap_offer: Option<Message>,
    /// Set until the replica has recovered, and may vote.
    recovering: Option<RecoveringReplica>,
    /// Committed entries from a membership change onward, held until the durable commit index covers it (D8).
    committed: VecDeque<Entry>,
    /// The highest term floor reported by a recovering peer.
    peer_term_floor: u64,
    /// Recovery requests and replies. They depend on no durable state.
    recovery_messages: Vec<Message>,
    /// Remaining ticks for which timeouts are suspended because a node is writing a large entry.
    suspended_ticks: u64,
    /// Set from when the leader's process exits until the next election.
    failover: Option<FastFailover>,
    /// The last index at the previous tick, if the log [records the commit index](Self::record_commit).
    last_at_tick: Option<u64>,
    /// The next frame records the commit index, even without entries.
    owes_commit: bool,
    /// The leader announces each commit at once.
    is_prompt: bool,
    /// The lowest match index that a leader last reported, or `None` if its heartbeat had none.
    reported_match_min: Option<u64>,
    /// The index of the oldest snapshot that a replica is known to be fetching.
    fetched_snapshot: Option<u64>,
    repair: Repair,
}

impl RaftCore {
    /// Starts a replica with `log`. The state machine has applied everything up to `applied`.
    ///
    /// # Errors
    /// The state machine has entries that the log lacks.
    pub(super) fn new(log: GroupLog, replica: ReplicaConfig, applied: u64, seed: u64) -> Result<RaftCore> {
        let ReplicaConfig { replica: own, nodes, members, preferred } = replica;
        let base = log.entries().base().index;
        let last = log.entries().last().index;
        if applied > last {
            let detail = format!("the data is applied up to entry {applied}, but the log ends with entry {last}");
            return Err(log.lost_entries(format_args!("log and data do not belong together: {detail}")));
        }

        let lacks_data = base > BASE.index && applied < base;
        let applied = applied.max(base);
        let initial = Members::initial(nodes);
        let recovering = log.is_new().then(|| RecoveringReplica::new(own, initial.all(), seed));
        let is_alone = members.all().eq([own]);

        let node = RaftStorage::new(log, members, applied, lacks_data).start(own)?;
        let mut core = RaftCore {
            node,
            is_preferred: preferred == own.node(),
            seed,
            ticks: 0,
            contact_ticks: SortedMap::new(),
            full: BTreeSet::new(),
            last_read_context: 0,
            next_generation: None,
            bootstrap_offer: None,
            recovering,
            committed: VecDeque::new(),
            peer_term_floor: 0,
            recovery_messages: Vec::new(),
            suspended_ticks: 0,
            failover: None,
            last_at_tick: None,
            owes_commit: false,
            is_prompt: false,
            reported_match_min: Some(0),
            fetched_snapshot: None,
            repair: Repair::default(),
        };

        // The replica may have crashed between its first snapshot and the STATE that ends recovery, and may be a voter
        // by now.
        let has_snapshot = nodes == 0 && core.members().contains(own);
        planted!("raft_restored_replica_abstains" => let has_snapshot = false);
        let may_vote = is_alone || has_snapshot;
        planted!("raft_empty_replica_votes" => let may_vote = may_vote || core.members().is_empty());
        planted!("raft_wiped_node_votes" => let may_vote = may_vote || !core.members().is_empty());
        if may_vote {
            core.join();
        }

        core.set_timeout();
        Ok(core)
    }

    /// Sets the election timeout, overriding the random one that raft-rs picks on every term or role change.
    fn set_timeout(&mut self) {
        let raft = &self.node.raft;
        let jitter = hash64(b"election", self.seed ^ raft.term.rotate_left(32) ^ raft.id);

        let extra_ticks = if !self.may_campaign() {
            // This timeout never fires, because `tick` keeps the timer below it.
            ELECTION_TICKS as u64 - 1
        } else if self.is_preferred && self.fitness() == Fitness::Fit {
            jitter % PREFERRED_TICKS
        } else {
            PREFERRED_TICKS + jitter % (ELECTION_TICKS as u64 - PREFERRED_TICKS)
        };
        self.node.raft.set_randomized_election_timeout(ELECTION_TICKS + extra_ticks as usize);
    }

    /// Sets the node that should lead.
    pub(super) fn prefer(&mut self, node: NodeId) {
        self.is_preferred = self.own().node() == node;
    }

    /// Returns whether this replica may start an election.
    fn may_campaign(&self) -> bool {
        !self.is_paused() && self.recovering.is_none() && self.ticks >= self.repair.abstains_until
    }

    /// Ends recovery, so that the replica can vote and campaign.
    fn join(&mut self) {
        self.recovering = None;
        self.log().join();
    }

    /// Returns whether the replica is recovering. The end of recovery may not be durable yet.
    pub(super) fn is_recovering(&self) -> bool {
        self.recovering.is_some()
    }

    /// Returns whether the replica is recovering, according to the durable state.
    pub(super) fn is_new(&self) -> bool {
        self.node.store().log.is_new()
    }

    /// Returns whether the group has started on this node.
    pub(super) fn has_begun(&self) -> bool {
        self.node.store().log.has_begun()
    }

    /// Returns whether a recovering node needs a leader of a later term.
    pub(super) fn needs_later_term(&self) -> bool {
        self.node.raft.term <= self.peer_term_floor
    }

    /// Returns whether to drop a message because the replica is recovering.
    fn ignores(&self, message: &Message) -> bool {
        self.recovering.as_ref().is_some_and(|recovering| !recovering.accepts(message))
    }

    /// Replies to a recovering peer with this replica's term.
    fn handle_recovery_request(&mut self, request: &Message) {
        if self.has_changed_members() {
            // Newer members that the lost replica does not know about may rely on it, so it must be replaced.
            return;
        }

        self.peer_term_floor = self.peer_term_floor.max(past_of(request));
        let base = self.node.store().log.entries().base().index;
        self.recovery_messages.push(reply_to(request, self.node.raft.term, base));
    }

    /// Records the reply from another node. If all replies show a new cluster, the recovery ends.
    ///
    /// # Errors
    /// Fails if this node's seed data conflicts with the cluster's.
    fn handle_recovery_reply(&mut self, reply: &Message) -> Result<()> {
        let base = self.node.store().log.entries().base().index;
        let Some(recovering) = &mut self.recovering else { return Ok(()) };
        recovering.record_reply(reply);
        planted!("raft_past_of_lowest_term" => recovering.keep_lowest_term());

        if recovering.is_first() {
            if let Some((source, index)) = recovering.bootstrap_source(base)?
                && index != base
            {
                let offer = Message::new(MessageKind::InstallSnapshot, source, reply.to, BASE.term);
                self.bootstrap_offer = Some(Message { index, log_term: BASE.term, ..offer });
            }
            self.join();
            return Ok(());
        }

        let has_seed_data = self.node.raft.term == BASE.term && base > BASE.index;
        if has_seed_data && recovering.past().is_some() {
            return Err(Error::invalid_argument(
                "the other nodes have formed a cluster already, so this node's seed data cannot be used: start it \
                 with an empty directory and without --cluster-load or Cluster::bootstrap_from to sync from them",
            ));
        }
        Ok(())
    }

    /// Returns a new cluster's base entry as a snapshot offer, if this log must start there. The caller
    /// [installs](Self::install_snapshot) it with an empty generation, which leaves the replica without data.
    pub(super) fn bootstrap_offer(&self) -> Option<Message> {
        self.bootstrap_offer.clone()
    }

    /// Advances the clock by one tick.
    pub(super) fn tick(&mut self) {
        self.ticks += 1;
        if let Some(recovering) = &self.recovering {
            self.recovery_messages.extend(recovering.requests());
        }

        // Hold the election timer back.
        if !self.may_campaign() {
            let raft = &mut self.node.raft;
            raft.election_elapsed = raft.election_elapsed.min(ELECTION_TICKS);
        }
        if self.suspended_ticks > 0 {
            self.suspended_ticks -= 1;
            // A follower only pauses its timer, or other groups' large entries could keep it from ever replacing a leader.
            let paused = self.node.raft.election_elapsed.saturating_sub(1);
            self.node.raft.election_elapsed = if self.is_leader() { 0 } else { paused };
        }

        self.tick_repair();
        self.node.tick();

        if let Some(failover) = &mut self.failover {
            let is_running = failover.tick();
            if !is_running {
                self.failover = None;
            }
        }
        self.campaign_if_due();
        self.set_timeout();
    }

    /// Aligns a leader's heartbeats with those of the worker's other groups so that they share packets. Call it after
    /// each tick with the worker's tick count.
    pub(super) fn align_heartbeats(&mut self, ticks: usize) {
        if !ticks.is_multiple_of(HEARTBEAT_TICKS) {
            return;
        }

        // Extra ticks advance the heartbeat timer alone.
        while self.is_leader() && self.node.raft.heartbeat_elapsed() > 0 {
            let election_elapsed = std::mem::take(&mut self.node.raft.election_elapsed);
            self.node.tick();
            self.node.raft.election_elapsed = election_elapsed;
        }
    }

    /// [Suspends](Self::suspend_timeouts) the timeouts for the next tick at least.
    pub(super) fn skip_timeout(&mut self) {
        self.suspended_ticks = self.suspended_ticks.max(1);
    }

    /// Keeps the durable commit index current so that a restarted node can apply entries without a leader. Call it on
    /// every tick. The index is added to each frame that carries entries, and gets its own frame after an idle tick.
    pub(super) fn record_commit(&mut self) {
        let last = self.last();
        let is_idle = self.last_at_tick == Some(last);
        self.last_at_tick = Some(last);
        self.owes_commit = is_idle && self.node.raft.raft_log.committed > self.durable_commit();
    }

    /// Sets whether the leader broadcasts each commit immediately instead of piggybacking it on the next append or
    /// heartbeat.
    pub(super) fn set_prompt(&mut self, is_prompt: bool) {
        if self.is_prompt != is_prompt {
            self.is_prompt = is_prompt;
            self.node.skip_bcast_commit(!is_prompt);
            self.node.ping();
        }
    }

    /// Returns the commit index that survives a crash.
    pub(super) fn durable_commit(&self) -> u64 {
        self.node.store().log.hard_state().commit
    }

    /// Starts a [`FastFailover`] if the leader was on `node`, whose process has exited. `first` selects the voter that
    /// campaigns first.
    pub(super) fn node_ended(&mut self, node: NodeId, first: usize) {
        let (leader, term) = self.leader();
        if self.is_leader() || leader.is_none_or(|leader| leader.node() != node) {
            return;
        }

        // A follower without a leader grants pre-votes.
        self.node.raft.leader_id = ::raft::INVALID_ID;
        self.suspended_ticks = 0;

        let voters: Vec<ReplicaId> = self.members().voters().filter(|voter| voter.node() != node).collect();
        self.failover = match voters.iter().position(|voter| *voter == self.own()) {
            Some(position) if self.may_campaign() => {
                let rank = (position + first) % voters.len();
                Some(FastFailover::new(term, rank, voters.len()))
            }
            _ => None,
        };
        self.campaign_if_due();
        self.set_timeout();
    }

    /// Requests pre-votes if it is this replica's turn in a failover. A leader or a new term ends the failover.
    fn campaign_if_due(&mut self) {
        let Some(failover) = &self.failover else { return };
        let (leader, term) = self.leader();
        let is_voter = self.members().votes(self.own());

        if leader.is_some() || failover.term != term || !is_voter {
            self.failover = None;
        } else if failover.has_turn() {
            // Ignore the result, because raft-rs only rejects messages from other nodes.
            let _ = self.node.campaign();
        }
    }

    /// Handles a message from another node.
    ///
    /// # Errors
    /// This node has lost entries that it had acknowledged, and must stop.
    pub(super) fn step(&mut self, message: Message) -> Result<()> {
        // Ignore the result, because raft-rs only rejects messages from other terms or unknown nodes.
        self.step_by(message, |node, message| drop(node.step(message)))
    }

    /// Applies the guards to a message, and lets `deliver` pass it to raft-rs.
    fn step_by(
        &mut self,
        mut message: Message,
        deliver: impl FnOnce(&mut RawNode<RaftStorage>, ::raft::eraftpb::Message),
    ) -> Result<()> {
        if message.kind == MessageKind::RecoveryRequest {
            self.handle_recovery_request(&message);
            return Ok(());
        }
        if message.kind == MessageKind::RecoveryReply {
            return self.handle_recovery_reply(&message);
        }

        // raft-rs would treat a message with term 0 as local.
        if message.term == 0 || self.ignores(&message) || self.bootstrap_offer.is_some() {
            return Ok(());
        }
        self.record_sender_state(&mut message);
        self.drop_stale_request(&message);

        match message.kind {
            MessageKind::Heartbeat => {
                self.record_match_index_min(&message);
                self.suspend_timeouts(message.take_silent_ticks());
                self.check_commit_index(&message)?;
            }
            // A replica that applies no entries cannot lead.
            MessageKind::TimeoutNow if self.is_paused() => return Ok(()),
            MessageKind::PreVote => self.defer_to_candidate(&message),
            // Deliver the acknowledgement instead. The follower repeats its request at the next heartbeat.
            MessageKind::AppendEntriesReply if message.refuses && self.reveals_lost_acknowledgement(&message) => {
                let reply = Message::new(message.kind, message.from, message.to, message.term);
                message = Message { index: message.refusal_hint, ..reply };
            }
            MessageKind::AppendEntriesReply if message.refuses => {
                let Some(bounded) = self.bound_rejection(message) else { return Ok(()) };
                message = bounded;
            }
            _ => {}
        }

        let sender = message.sender();
        let index = message.index;
        let is_acknowledgement = message.kind == MessageKind::AppendEntriesReply && !message.refuses;
        deliver(&mut self.node, message_to_proto(message));
        debug_assert!(!self.resends_acknowledged(sender), "the next index of {sender} must exceed its match index");

        // raft-rs misses the end of a snapshot if the follower had acknowledged its index before.
        if is_acknowledgement && self.offered(sender).is_some_and(|offered| offered <= index) {
            self.node.report_snapshot(sender.0, SnapshotStatus::Finish);
        }
        self.set_timeout();
        Ok(())
    }

    /// Records that the sender of a message is active, whether its disk is full, and its condition.
    fn record_sender_state(&mut self, message: &mut Message) {
        let sender = message.sender();
        if self.members().contains(sender) {
            self.contact_ticks.insert(sender, self.ticks);
        }

        if let Some(is_full) = message.take_disk_full() {
            if is_full {
                self.full.insert(sender);
            } else {
                self.full.remove(&sender);
            }
        }

        self.record_condition(message);
    }

    /// Fails if the current leader's heartbeat commits entries beyond the local log, which would make raft-rs panic.
    fn check_commit_index(&mut self, heartbeat: &Message) -> Result<()> {
        let last = self.last();
        let commit = heartbeat.commit;
        if heartbeat.term < self.node.raft.term || commit <= last {
            return Ok(());
        }

        let leader = heartbeat.sender().node();
        let detail =
            format!("node {leader} knows that this node had entry {commit}, but the local log ends with entry {last}");
        let log = self.log();
        Err(log.lost_entries(format_args!(
            "this node has lost data: {detail}; its directory is an older copy, or damaged"
        )))
    }

    /// Skips this replica's next turn in a failover, if the sender of `pre_vote` may win.
    fn defer_to_candidate(&mut self, pre_vote: &Message) {
        if let Some(failover) = &mut self.failover
            && self.node.raft.raft_log.is_up_to_date(pre_vote.index, pre_vote.log_term)
        {
            failover.skip_turn();
        }
    }

    /// Suspends election timeouts for `ticks` ticks, because a node is busy writing a large entry.
    pub(super) fn suspend_timeouts(&mut self, ticks: u64) {
        self.suspended_ticks = ticks.min(SUSPENDED_TICKS_MAX);
    }

    /// Returns the index of the snapshot that `replica` was offered and has not confirmed yet.
    fn offered(&self, replica: ReplicaId) -> Option<u64> {
        planted!("raft_snapshot_awaited_for_ever" => return None);
        if !self.awaits_snapshot(replica) {
            return None;
        }

        let offered = self.node.raft.prs().get(replica.0)?.pending_snapshot;
        match self.anchor() {
            // raft-rs does not know that a snapshot held for a repair (see `group::splice`) is older than the applied
            // data.
            Some(anchor) => Some(offered.min(anchor.index)),
            None => Some(offered),
        }
    }

    /// Returns whether the node was elected, even if it does not [lead](Self::lead) yet.
    pub(super) fn is_leader(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }

    /// Returns the term that the node leads, once it has applied everything before that term.
    pub(super) fn lead(&self) -> Option<u64> {
        let raft = &self.node.raft;
        let has_applied = raft.apply_to_current_term();
        planted!("raft_leads_before_applied" => let has_applied = true);

        let leads = self.is_leader() && has_applied && self.may_campaign();
        leads.then_some(raft.term)
    }

    /// Installs a snapshot that the state machine has stored as `generation`, replacing the log and data up to the
    /// index in `offer`. Returns false if the log does not need it, this replica is not among its members (D13), or the
    /// leader has changed.
    pub(super) fn install_snapshot(&mut self, offer: Message, (generation, members): (Generation, Members)) -> bool {
        assert_eq!(offer.kind, MessageKind::InstallSnapshot);
        if self.ignores(&offer) {
            return false;
        }

        let id = EntryId { index: offer.index, term: offer.log_term };
        let snapshot = snapshot_to_proto(id, &members);
        let mut message = message_to_proto(offer);
        message.set_snapshot(snapshot);
        let _ = self.node.step(message);
        self.set_timeout();

        let is_installed = self.node.snap().is_some();
        if is_installed {
            self.next_generation = Some(generation);
            self.node.mut_store().members = members;
        }
        is_installed
    }

    /// Returns whether there is a gap between the applied data and the start of the log.
    pub(super) fn lacks_data(&self) -> bool {
        self.node.store().lacks_data
    }

    /// Fails if an entry could not be read, in which case no message may be sent.
    pub(super) fn check_log(&self) -> Result<()> {
        match self.node.store().failure.get() {
            Some(error) => Err(error.clone()),
            None => Ok(()),
        }
    }

    /// Returns the tick at which `replica` was last heard from.
    fn contact_tick_of(&self, replica: ReplicaId) -> u64 {
        self.contact_ticks.get(&replica).copied().unwrap_or(0)
    }

    /// Returns whether `replica` was heard from recently.
    fn is_active(&self, replica: ReplicaId) -> bool {
        self.ticks - self.contact_tick_of(replica) <= SILENT_TICKS
    }

    /// Returns whether `replicas` plus this replica form a quorum. Joint consensus requires a majority of both voter
    /// sets.
    fn is_majority(&self, replicas: impl Iterator<Item = ReplicaId>) -> bool {
        let own = std::iter::once(self.node.raft.id);
        self.node.raft.prs().has_quorum(&replicas.map(|replica| replica.0).chain(own).collect())
    }

    /// If this replica is the leader and too many replicas are full or unresponsive to commit, returns the peers whose
    /// disks are full. `is_full` describes the local disk.
    pub(super) fn commits_blocked_by(&self, is_full: bool) -> Option<Vec<ReplicaId>> {
        let is_any_full = is_full || !self.full.is_empty();
        if !self.is_leader() || !is_any_full {
            return None;
        }

        let full: Vec<ReplicaId> = self.others().filter(|replica| self.full.contains(replica)).collect();
        let writable = self.others().filter(|replica| self.is_active(*replica) && !full.contains(replica));
        let is_blocked = is_full || !self.is_majority(writable);
        is_blocked.then_some(full)
    }

    /// Returns whether `replica` is active and nearly caught up.
    pub(super) fn is_close(&self, replica: ReplicaId) -> bool {
        let Some(progress) = self.node.raft.prs().get(replica.0) else { return false };
        if !self.is_active(replica) {
            return false;
        }

        match progress.state {
            ProgressState::Replicate => {
                !knobs::LAG_ENTRIES_MAX.is_exceeded(self.last().saturating_sub(progress.matched))
            }
            // After a snapshot, a follower stays in the probe state until there is a new entry.
            _ => progress.matched == self.last(),
        }
    }

    /// Lists the peers that are ready to take over leadership.
    pub(super) fn successors(&self) -> impl Iterator<Item = ReplicaId> + '_ {
        let can_lead = |replica: &ReplicaId| {
            self.members().votes(*replica)
                && self.is_close(*replica)
                && !self.full.contains(replica)
                && self.applies(*replica)
        };
        self.others().filter(can_lead)
    }

    /// Steps down. Proposals that are not sent yet are lost, and the group elects a new leader.
    pub(super) fn resign(&mut self) {
        let raft = &mut self.node.raft;
        raft.become_follower(raft.term, ::raft::INVALID_ID);
        self.set_timeout();
    }

    /// Transfers leadership to `replica` once it has caught up. The transfer is aborted after one election timeout.
    pub(super) fn transfer_leader(&mut self, replica: ReplicaId) {
        self.node.transfer_leader(replica.0);
    }

    /// Returns whether a leadership transfer is blocking proposals.
    pub(super) fn is_transferring(&self) -> bool {
        self.node.raft.lead_transferee.is_some()
    }

    /// Returns this replica.
    pub(super) fn own(&self) -> ReplicaId {
        ReplicaId(self.node.raft.id)
    }

    /// Returns the members as of the applied index.
    pub(super) fn members(&self) -> &Members {
        &self.node.store().members
    }

    /// Lists the other members.
    pub(super) fn others(&self) -> impl Iterator<Item = ReplicaId> + '_ {
        let own = self.own();
        self.members().all().filter(move |replica| *replica != own)
    }

    /// Returns the last index known to be in the log of `replica`.
    pub(super) fn match_index(&self, replica: ReplicaId) -> u64 {
        self.node.raft.prs().get(replica.0).map_or(0, |progress| progress.matched)
    }

    /// Returns whether replication to `replica` is paused until it installs the offered snapshot.
    pub(super) fn awaits_snapshot(&self, replica: ReplicaId) -> bool {
        let progress = self.node.raft.prs().get(replica.0);
        self.is_leader() && progress.is_some_and(|progress| progress.state == ProgressState::Snapshot)
    }

    /// Abandons the snapshot offered to `replica`, so that probing resumes.
    pub(super) fn report_snapshot_failure(&mut self, replica: ReplicaId) {
        self.node.report_snapshot(replica.0, SnapshotStatus::Failure);
    }

    /// Returns the log.
    pub(super) fn log(&mut self) -> &mut GroupLog {
        &mut self.node.mut_store().log
    }

    /// Returns the leader, if known, and the term.
    pub(super) fn leader(&self) -> (Option<ReplicaId>, u64) {
        let raft = &self.node.raft;
        let is_known = raft.leader_id != ::raft::INVALID_ID;
        (is_known.then_some(ReplicaId(raft.leader_id)), raft.term)
    }

    /// Returns the index of the last entry.
    pub(super) fn last(&self) -> u64 {
        self.node.raft.raft_log.last_index()
    }

    /// Returns the term of an entry, if the log has it.
    pub(super) fn term_at(&self, index: u64) -> Option<u64> {
        self.node.raft.raft_log.term(index).ok().filter(|term| *term != 0)
    }

    /// Appends an entry and returns its index.
    ///
    /// # Panics
    /// The node does not [lead](Self::lead).
    pub(super) fn propose(&mut self, data: Vec<u8>) -> u64 {
        assert!(self.lead().is_some(), "only a leader proposes");
        self.node.propose(Vec::new(), data).expect("a leader accepts proposals unless it is transferring leadership");
        self.last()
    }

    /// Asks other nodes to confirm that this one still leads (ReadIndex). Returns the context that the confirmation
    /// will carry.
    ///
    /// # Panics
    /// The node does not [lead](Self::lead).
    pub(super) fn read_index(&mut self) -> u64 {
        assert!(self.lead().is_some(), "only a leader requests a read index");

        self.last_read_context += 1;
        let mut context = Vec::new();
        put_u64(&mut context, self.last_read_context);
        self.node.read_index(context.clone());

        // Ask only a majority. If one of them does not answer, the next heartbeat asks every node.
        let recipients = self.read_quorum();
        self.node.raft.msgs.retain(|message| message.context != context || recipients.contains(&message.to));
        self.last_read_context
    }

    /// Lists the other replicas that complete a majority, the most recently active first.
    fn read_quorum(&self) -> Vec<u64> {
        let own = self.own();
        let members = self.members();
        if members.is_joint() {
            return self.others().map(|replica| replica.0).collect();
        }

        let mut others: Vec<ReplicaId> = members.voters().filter(|replica| *replica != own).collect();
        // Break ties in ring order to spread the load.
        others.order_by_key(|replica| (Reverse(self.contact_tick_of(*replica)), *replica < own, *replica));
        others.truncate(members.voters().count() / 2);
        others.into_iter().map(|replica| replica.0).collect()
    }

    /// Returns whether a majority of `voters` was active recently.
    pub(super) fn has_active_majority(&self, voters: &[ReplicaId]) -> bool {
        let active = voters.iter().filter(|voter| **voter == self.own() || self.is_active(**voter));
        active.count() > voters.len() / 2
    }

    /// Returns the applied index.
    pub(super) fn applied_to(&self) -> u64 {
        self.node.raft.raft_log.applied()
    }

    /// Records that the state machine has applied everything up to `index`. `changed` is set if that entry was a
    /// membership change.
    pub(super) fn applied(&mut self, index: u64, changed: Option<(MemberChange, Members)>) {
        self.node.mut_store().applied = index;
        if let Some((change, members)) = changed {
            self.take_effect(&change, members);
        }
        self.node.advance_apply_to(index);

        // Recovery completes on applying an entry from a term later than any the lost replica took part in.
        let term = self.term_at(index).unwrap_or(0);
        if self.recovering.as_ref().is_some_and(|recovering| recovering.is_later(term)) {
            self.join();
        }
    }
}

#[cfg(test)]
mod tests;
