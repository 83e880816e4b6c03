//! [`RaftCore`]: the Raft algorithm of one replica, by the crate `raft`, with guards around it.
//!
//! Only this file and `convert` name the crate. The node's worker owns a `RaftCore` and passes it messages and ticks. [`RaftCore::begin`] and [`RaftCore::end`] then
//! yield the messages to send, the state to sync in a frame shared with other groups, and the committed entries.
//!
//! | the crate | here |
//! |---|---|
//! | panics on a heartbeat whose commit index is beyond the last entry | [`RaftCore::step`] reports the loss of data |
//! | panics if the applied index is above the stored commit index | it starts with the higher of both |
//! | forwards proposals of a follower, whose outcome nobody learns | only a leader [proposes](Core::propose) |
//! | answers no `read_index` before a leader's first entry has committed | a node [leads](Core::lead) from then on |
//! | answers `read_index` with an older index if the context is still in use | each context is used once |
//! | draws election timeouts from the thread's random numbers | each step sets them from the seed and the term |
//! | waits for ever for a follower that was sent a snapshot | [`RaftCore::give_up`] makes it probe the follower again |
//! | misses that such a follower has caught up if it had acknowledged that index before | [`RaftCore::step`] reports it |
//! | drops proposals during a transfer of the leadership | nothing is proposed [then](Core::is_transferring) |
//! | applies changes of members late, which is unsafe after a crash | the frame that commits one has a STATE (D8), and the next waits (D16) |
//! | appends an empty entry in place of a second change | [`RaftCore::change`] refuses to |
//! | lets a leader go on that has applied its own removal, and panics at its next entry | it steps down first |
//! | sends the entries of a group's only voter before its vote is durable | [`RaftCore::begin`] holds them back |
//! | takes a message of term 0 for a local one, and panics on some | [`RaftCore::step`] drops it |
//! | skips or refuses parts of a change that no leader appends | [`RaftCore::changed_by`] reports it before it is applied |
//! | acknowledges no entry while it has requested a snapshot | [`repair`] asks in a way of its own |
//! | panics if it cannot read an entry | the follower gets a snapshot, or [`RaftCore::check_log`] stops the node |
//! | gives the vote of an empty replica to any candidate | [`RecoveringReplica`] ignores elections (D13) |
//!
//! **Invariants:** no message leaves before the state that it depends on is durable (D1). The crate makes one exception: a leader sends
//! entries early, but counts itself only once they are durable here too. Committed entries are returned only when they are durable here, so
//! the state machine never has an entry that this log may lose.
//!
//! **Preferred leader.** One node of each group has a shorter election timeout, so that leaders are spread when all nodes run.
//!
//! **A recovering replica** (`RecoveringReplica`) has lost its log or never had one. It gives no vote and starts no election before it has caught
//! up: see [`RecoveringReplica`].
//!
//! **A node whose data ends before its log begins** has lost some data, but no vote and no log entry. It still votes and acknowledges
//! entries. It applies none, and asks for a snapshot: see [`repair`].
//!
//! Source: Ongaro, "Consensus: Bridging Theory and Practice", 3, 6.4, 9.6 and 10.2.1.

mod repair;

use self::repair::Repair;
use super::convert::{
    are_same, change_to_proto, entry_from_proto, entry_to_proto, members_to_proto, message_from_proto,
    message_to_proto, snapshot_to_proto,
};
use super::log::{BASE, GroupLog};
use super::members::{MemberChange, Members, is_change};
use super::recovering::{RecoveringReplica, answer, past_of};
use super::succession::Succession;
use super::types::{Entry, EntryId, Generation, HardState, ReplicaId};
use super::wire::format::{Fitness, Message, MessageKind};
use crate::base::hash::hash64;
use crate::base::{Error, Result};
use crate::env::{Env, NodeId};
use crate::log::Lsn;
use crate::planted;
use ::raft::eraftpb as proto;
use ::raft::{
    Config, GetEntriesContext, Progress, ProgressState, RaftState, RawNode, Ready, SnapshotStatus, StateRole, Storage,
    StorageError,
};
use std::cell::OnceCell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Ticks between heartbeats.
const HEARTBEAT_TICKS: usize = 2;
/// The shortest election timeout in ticks; the longest is twice as much.
const ELECTION_TICKS: usize = 10;
/// How many of the ticks in between belong to the preferred leader.
const PREFERRED_TICKS: u64 = 3;
/// After more ticks of silence, a node does not get the leadership.
const SILENT_TICKS: u64 = 5;
/// The most ticks for which a node tolerates silence.
const PATIENCE_MAX: u64 = 200;
/// The most entries that the next leader may lack.
const LACKED_MAX: u64 = 1000;

/// The replica of a group that a [`RaftCore`] runs.
#[derive(Clone, Debug)]
pub(super) struct ReplicaConfig {
    pub(super) replica: ReplicaId,
    /// The nodes `1..=nodes` are the initial members of the group. 0 for a replica that joins one.
    pub(super) nodes: u64,
    /// The members as of the applied index; none if the replica joins and has no data yet.
    pub(super) members: Members,
    /// The preferred leader.
    pub(super) preferred: NodeId,
}

/// One replica of a group, see the module.
pub(super) struct RaftCore<E: Env> {
    node: RawNode<Stored<E>>,
    is_preferred: bool,
    seed: u64,
    ticks: u64,
    /// The tick at which each replica was last heard.
    heard: BTreeMap<ReplicaId, u64>,
    /// The replicas that have reported a full disk.
    full: BTreeSet<ReplicaId>,
    contexts: u64,
    /// The generation that the next state of the log names, once a snapshot is installed.
    next_generation: Option<Generation>,
    /// The entry behind which a new cluster begins, until the log does so too. Another node has the data.
    bootstrap_offer: Option<Message>,
    newcomer: Option<RecoveringReplica>,
    /// Committed entries from a change of the members on, until the durable state knows that it is committed (D8).
    committed: VecDeque<Entry>,
    /// The latest past that another node, a recovering one, has reported.
    past_elsewhere: u64,
    /// Recovery requests and replies. They depend on no durable state.
    greetings: Vec<Message>,
    /// Ticks for which silent nodes have no effect, since some node is writing a large entry.
    patience: u64,
    /// Set from the end of the leader's process until the next election.
    succession: Option<Succession>,
    /// The last index at the previous tick, if the log [records the commit index](Self::record_commit).
    last_at_tick: Option<u64>,
    /// The next frame records the commit index, even without entries.
    owes_commit: bool,
    /// The leader announces each commit at once.
    is_prompt: bool,
    repair: Repair,
}

/// A ready state of the crate whose frame is not durable yet.
pub(super) struct PendingReady {
    ready: Ready,
    restored: Option<(Generation, EntryId)>,
    /// Messages of a leader whose own vote is not durable yet, since it has elected itself alone.
    early: Vec<proto::Message>,
}

/// Committed entries and confirmed reads.
#[derive(Debug, Default)]
pub(super) struct Committed {
    /// An installed snapshot, which replaces everything up to its entry.
    pub(super) restored: Option<(Generation, EntryId)>,
    /// Committed entries, each returned once, in order.
    pub(super) committed: Vec<Entry>,
    /// Read indexes: the context of the request, and the index up to which the read must see. Each proves that the node led at the time of
    /// the request.
    pub(super) proofs: Vec<(u64, u64)>,
}

/// The log as the crate sees it.
struct Stored<E: Env> {
    log: GroupLog<E>,
    /// The members as of `applied`.
    members: Members,
    applied: u64,
    /// The data ends before the log begins.
    lacks_data: bool,
    /// The error of a read that the replica cannot do without.
    failure: OnceCell<Error>,
}

impl<E: Env> Stored<E> {
    /// Starts the crate's algorithm on this state.
    fn start(self, own: ReplicaId) -> Result<RawNode<Stored<E>>> {
        let config = Config {
            id: own.0,
            applied: self.applied,
            heartbeat_tick: HEARTBEAT_TICKS,
            election_tick: ELECTION_TICKS,
            pre_vote: true,
            check_quorum: true,
            max_size_per_msg: 1 << 20,
            max_inflight_msgs: 64,
            max_committed_size_per_ready: 4 << 20,
            // Followers learn the commit index with the next entries or heartbeat, which halves the number of messages.
            skip_bcast_commit: true,
            ..Config::default()
        };
        let node = RawNode::new(&config, self, &slog::Logger::root(slog::Discard, slog::o!()));
        node.map_err(|error| Error::invalid_argument(format_args!("cannot begin with this log: {error}")))
    }
}

impl<E: Env> Storage for Stored<E> {
    fn initial_state(&self) -> ::raft::Result<RaftState> {
        let HardState { term, vote, commit } = self.log.hard_state();
        let commit = commit.max(self.applied);
        let hard = proto::HardState { term, vote, commit, ..Default::default() };
        Ok(RaftState::new(hard, members_to_proto(&self.members)))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        bytes_max: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> ::raft::Result<Vec<proto::Entry>> {
        match self.log.read(low, high, bytes_max.into().unwrap_or(u64::MAX)) {
            Ok(entries) => Ok(entries.into_iter().map(entry_to_proto).collect()),
            // They are for a follower, and a snapshot has them too.
            Err(_) if context.can_async() && low <= self.applied => Err(::raft::Error::Store(StorageError::Compacted)),
            Err(error) => {
                self.failure.get_or_init(|| error);
                Ok(Vec::new())
            }
        }
    }

    fn term(&self, index: u64) -> ::raft::Result<u64> {
        self.log.entries().term(index).ok_or(::raft::Error::Store(StorageError::Unavailable))
    }

    fn first_index(&self) -> ::raft::Result<u64> {
        Ok(self.log.entries().base().index + 1)
    }

    fn last_index(&self) -> ::raft::Result<u64> {
        Ok(self.log.entries().last().index)
    }

    /// Describes a snapshot of the current state. Followers fetch the data itself separately.
    fn snapshot(&self, index_min: u64, _: u64) -> ::raft::Result<proto::Snapshot> {
        let term = self.log.entries().term(self.applied).filter(|_| self.applied >= index_min && !self.lacks_data);
        let term = term.ok_or(::raft::Error::Store(StorageError::SnapshotTemporarilyUnavailable))?;
        Ok(snapshot_to_proto(EntryId { index: self.applied, term }, &self.members))
    }
}

impl<E: Env> RaftCore<E> {
    /// Starts a replica with `log`. The state machine has applied everything up to `applied`.
    ///
    /// # Errors
    /// The state machine has entries that the log lacks.
    pub(super) fn new(log: GroupLog<E>, replica: ReplicaConfig, applied: u64, seed: u64) -> Result<RaftCore<E>> {
        let ReplicaConfig { replica: own, nodes, members, preferred } = replica;
        let first = log.entries().base().index;
        let last = log.entries().last().index;
        if applied > last {
            let what = format!("the data has everything up to entry {applied}, the log ends with entry {last}");
            return Err(log.lost_entries(format_args!("log and data do not belong together: {what}")));
        }

        let lacks_data = first > BASE.index && applied < first;
        let applied = applied.max(first);
        let initial = Members::initial(nodes);
        let newcomer = log.is_new().then(|| RecoveringReplica::new(own, initial.all(), seed));
        let is_alone = members.all().eq([own]);
        let node = Stored { log, members, applied, lacks_data, failure: OnceCell::new() }.start(own)?;
        let mut core = RaftCore {
            node,
            is_preferred: preferred == own.node(),
            seed,
            ticks: 0,
            heard: BTreeMap::new(),
            full: BTreeSet::new(),
            contexts: 0,
            next_generation: None,
            bootstrap_offer: None,
            newcomer,
            committed: VecDeque::new(),
            past_elsewhere: 0,
            greetings: Vec::new(),
            patience: 0,
            succession: None,
            last_at_tick: None,
            owes_commit: false,
            is_prompt: false,
            repair: Repair::default(),
        };

        // A crash may have come between the first snapshot and the state that ends the recovery. The replica may be a voter by now.
        let has_snapshot = nodes == 0 && core.members().contains(own);
        planted!(core.log(), "raft_restored_replica_abstains" => let has_snapshot = false);
        let may_vote = is_alone || has_snapshot;
        planted!(core.log(), "raft_empty_replica_votes" => let may_vote = may_vote || core.members().is_empty());
        planted!(core.log(), "raft_wiped_node_votes" => let may_vote = may_vote || !core.members().is_empty());
        if may_vote {
            core.join();
        }
        core.set_timeout();
        Ok(core)
    }

    /// Sets the election timeout. The crate draws its own whenever the term or the role changes.
    fn set_timeout(&mut self) {
        let waits = self.waits();
        let is_preferred = self.is_preferred && self.fitness() == Fitness::Fit;
        let raft = &mut self.node.raft;
        let term = raft.term;
        let id = raft.id;
        let drawn = hash64(b"election", self.seed ^ term.rotate_left(32) ^ id);
        let others = ELECTION_TICKS as u64 - PREFERRED_TICKS;
        let drawn = match (waits, is_preferred) {
            // This timeout never passes: `tick` holds the timer below it.
            (true, _) => ELECTION_TICKS as u64 - 1,
            (false, true) => drawn % PREFERRED_TICKS,
            (false, false) => PREFERRED_TICKS + drawn % others,
        };
        raft.set_randomized_election_timeout(ELECTION_TICKS + drawn as usize);
    }

    /// Sets the node that should lead.
    pub(super) fn prefer(&mut self, node: NodeId) {
        self.is_preferred = self.own().node() == node;
    }

    /// Returns whether this node must not start an election.
    fn waits(&self) -> bool {
        self.is_paused() || self.newcomer.is_some()
    }

    /// Ends recovery: the replica takes part like the others.
    fn join(&mut self) {
        self.newcomer = None;
        self.log().join();
    }

    /// Returns whether the replica is recovering, according to the durable state.
    pub(super) fn is_new(&self) -> bool {
        self.node.store().log.is_new()
    }

    /// Returns whether the group has begun here.
    pub(super) fn has_begun(&self) -> bool {
        self.node.store().log.has_begun()
    }

    /// Returns whether a recovering node needs a leader of a later term.
    pub(super) fn is_of_the_past(&self) -> bool {
        self.node.raft.term <= self.past_elsewhere
    }

    /// Returns whether to drop a message because the replica is recovering.
    fn ignores(&self, message: &Message) -> bool {
        self.newcomer.as_ref().is_some_and(|newcomer| !newcomer.accepts(message))
    }

    /// Handles a recovery request or reply.
    ///
    /// # Errors
    /// The data that this node was given is not that with which the cluster begins.
    fn greet(&mut self, message: &Message) -> Result<()> {
        let term = self.node.raft.term;
        let base = self.node.store().log.entries().base().index;
        if message.kind == MessageKind::RecoveryRequest {
            if self.has_changed_members() {
                // Later members may rely on the lost replica too, and it does not know them: a new replica must take its place.
                return Ok(());
            }
            self.past_elsewhere = self.past_elsewhere.max(past_of(message));
            self.greetings.push(answer(message, term, base));
            return Ok(());
        }

        let Some(newcomer) = &mut self.newcomer else { return Ok(()) };
        newcomer.hear(message);
        if newcomer.is_first() {
            if let Some((source, index)) = newcomer.bootstrap_source(base)?.filter(|(_, index)| *index != base) {
                let offer = Message::new(MessageKind::InstallSnapshot, source, message.to, BASE.term);
                self.bootstrap_offer = Some(Message { index, log_term: BASE.term, ..offer });
            }
            self.join();
        } else if newcomer.past().is_some() && term == BASE.term && base > BASE.index {
            return Err(Error::invalid_argument(
                "the other nodes have a cluster already, which does not take the data that this node was given: start it with an empty \
                 directory and without --cluster-load or Cluster::founded_on, and it gets theirs",
            ));
        }
        Ok(())
    }

    /// Returns the entry behind which a new cluster begins, if this log has to begin there, as the offer of a snapshot. The caller
    /// [installs](Self::install_snapshot) it with an empty generation, and the replica then lacks the data.
    pub(super) fn bootstrap_offer(&self) -> Option<Message> {
        self.bootstrap_offer.clone()
    }

    /// Advances the clock by one tick.
    pub(super) fn tick(&mut self) {
        self.ticks += 1;
        self.greetings.extend(self.newcomer.iter().flat_map(RecoveringReplica::questions));
        if self.waits() {
            let raft = &mut self.node.raft;
            raft.election_elapsed = raft.election_elapsed.min(ELECTION_TICKS);
        }
        if self.patience > 0 {
            self.patience -= 1;
            self.node.raft.election_elapsed = 0;
        }

        self.tick_repair();
        self.node.tick();
        self.succession.take_if(|succession| !succession.tick());
        self.take_turn();
        self.set_timeout();
    }

    /// Makes a leader send its heartbeats in the same ticks as the other groups of its worker, so that they share their packets. Call it
    /// after each tick, with the worker's count of them.
    pub(super) fn align_heartbeats(&mut self, ticks: usize) {
        while ticks.is_multiple_of(HEARTBEAT_TICKS) && self.is_leader() && self.node.raft.heartbeat_elapsed() > 0 {
            let election_elapsed = std::mem::take(&mut self.node.raft.election_elapsed);
            self.node.tick();
            self.node.raft.election_elapsed = election_elapsed;
        }
    }

    /// Is [patient](Self::be_patient) for the next tick at least.
    pub(super) fn skip_timeout(&mut self) {
        self.patience = self.patience.max(1);
    }

    /// Keeps the durable commit index up to date, so that a restart applies the entries without a leader. Call it at each tick. The index
    /// goes into each frame with entries, and gets a frame of its own after a tick without any.
    pub(super) fn record_commit(&mut self) {
        let is_idle = self.last_at_tick.replace(self.last()) == Some(self.last());
        self.owes_commit = is_idle && self.node.raft.raft_log.committed > self.durable_commit();
    }

    /// Sets whether the leader announces each commit at once, and not with the next entries or heartbeat.
    pub(super) fn set_prompt(&mut self, is_prompt: bool) {
        if std::mem::replace(&mut self.is_prompt, is_prompt) != is_prompt {
            self.node.skip_bcast_commit(!is_prompt);
            self.node.ping();
        }
    }

    /// Returns the commit index that survives a crash.
    pub(super) fn durable_commit(&self) -> u64 {
        self.node.store().log.hard_state().commit
    }

    /// Starts a [`Succession`] if the leader was on `node`, whose process has ended. `first` chooses the voter with the first turn.
    pub(super) fn node_ended(&mut self, node: NodeId, first: usize) {
        let (leader, term) = self.leader();
        if self.is_leader() || leader.is_none_or(|leader| leader.node() != node) {
            return;
        }
        self.node.raft.leader_id = ::raft::INVALID_ID;
        self.patience = 0;
        let voters: Vec<ReplicaId> = self.members().voters().filter(|voter| voter.node() != node).collect();
        let position = voters.iter().position(|voter| *voter == self.own()).filter(|_| !self.waits());
        self.succession =
            position.map(|position| Succession::new(term, (position + first) % voters.len(), voters.len()));
        self.take_turn();
        self.set_timeout();
    }

    /// Asks for pre-votes if this replica has the turn in a succession.
    fn take_turn(&mut self) {
        let (leader, term) = self.leader();
        let votes = self.members().votes(self.own());
        self.succession.take_if(|succession| leader.is_some() || succession.term != term || !votes);
        if self.succession.as_ref().is_some_and(Succession::has_turn) {
            // The crate refuses only messages of other nodes.
            let _ = self.node.campaign();
        }
    }

    /// Handles a message of another node.
    ///
    /// # Errors
    /// This node has lost entries that it had acknowledged, and must stop.
    pub(super) fn step(&mut self, mut message: Message) -> Result<()> {
        if matches!(message.kind, MessageKind::RecoveryRequest | MessageKind::RecoveryReply) {
            return self.greet(&message);
        }
        if message.term == 0 || self.ignores(&message) || self.bootstrap_offer.is_some() {
            return Ok(());
        }

        let from = message.sender();
        if self.members().contains(from) {
            self.heard.insert(from, self.ticks);
        }

        match message.take_fullness() {
            Some(true) => _ = self.full.insert(from),
            Some(false) => _ = self.full.remove(&from),
            None => {}
        }

        self.hear_condition(&message);
        if message.kind == MessageKind::Heartbeat {
            self.be_patient(message.silent_ticks());
        }
        if message.kind == MessageKind::TimeoutNow && self.is_paused() {
            return Ok(());
        }

        let last = self.node.raft.raft_log.last_index();
        if message.kind == MessageKind::Heartbeat && message.term >= self.node.raft.term && message.commit > last {
            let commit = message.commit;
            let what = format!(
                "node {} knows that this one had entry {commit}, and its log ends with entry {last}",
                from.node()
            );
            return Err(self
                .log()
                .lost_entries(format_args!("data was lost here: {what}; its directory is an older copy, or damaged")));
        }

        if let Some(succession) = &mut self.succession
            && message.kind == MessageKind::PreVote
            && self.node.raft.raft_log.is_up_to_date(message.index, message.log_term)
        {
            succession.give_way();
        }

        let confirmed =
            (message.kind == MessageKind::AppendEntriesReply && !message.refuses).then_some((from, message.index));
        // The crate refuses only messages of other terms and of unknown nodes.
        let _ = self.node.step(message_to_proto(message));
        if let Some((replica, index)) = confirmed
            && self.offered(replica).is_some_and(|offered| offered <= index)
        {
            self.node.report_snapshot(replica.0, SnapshotStatus::Finish);
        }
        self.set_timeout();
        Ok(())
    }

    /// Ignores the silence of other nodes for `ticks` ticks, since some node is writing a large entry.
    pub(super) fn be_patient(&mut self, ticks: u64) {
        self.patience = ticks.min(PATIENCE_MAX);
    }

    /// Returns the index of the snapshot that `replica` was offered and has not confirmed yet.
    fn offered(&self, replica: ReplicaId) -> Option<u64> {
        planted!(self.node.store().log, "raft_snapshot_awaited_for_ever" => return None);
        let progress = self.node.raft.prs().get(replica.0).filter(|_| self.awaits_snapshot(replica));
        // The crate does not know that the snapshot of an anchor is older than the applied data.
        progress.map(|progress| progress.pending_snapshot.min(self.anchor().map_or(u64::MAX, |anchor| anchor.index)))
    }

    /// Returns whether the node was elected, even if it does not [lead](Self::lead) yet.
    pub(super) fn is_leader(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }

    /// Returns the term that the node leads, once it has applied everything before that term.
    pub(super) fn lead(&self) -> Option<u64> {
        let raft = &self.node.raft;
        let has_applied = raft.apply_to_current_term();
        planted!(self.node.store().log, "raft_leads_before_applied" => let has_applied = true);
        let ready = has_applied && !self.waits();
        (self.is_leader() && ready).then_some(raft.term)
    }

    /// Installs a snapshot: `offer` replaces log and data up to its index, and the state machine has that data as `generation`, with its
    /// members. Returns false if the log does not need it, the replica is none of the members (D13), or the leader has changed since.
    pub(super) fn install_snapshot(&mut self, offer: Message, (generation, members): (Generation, Members)) -> bool {
        assert_eq!(offer.kind, MessageKind::InstallSnapshot);
        if self.ignores(&offer) {
            return false;
        }

        let mark = EntryId { index: offer.index, term: offer.log_term };
        let snapshot = snapshot_to_proto(mark, &members);
        let mut message = message_to_proto(offer);
        message.set_snapshot(snapshot);
        let _ = self.node.step(message);
        self.set_timeout();
        let is_taken = self.node.snap().is_some();
        if is_taken {
            self.next_generation = Some(generation);
            self.node.mut_store().members = members;
        }
        is_taken
    }

    /// Returns whether the data ends before the log begins.
    pub(super) fn lacks_data(&self) -> bool {
        self.node.store().lacks_data
    }

    /// Fails if an entry could not be read. No message may leave then.
    pub(super) fn check_log(&self) -> Result<()> {
        self.node.store().failure.get().cloned().map_or(Ok(()), Err)
    }

    /// Returns the tick at which `replica` was last heard.
    fn heard_at(&self, replica: ReplicaId) -> u64 {
        self.heard.get(&replica).copied().unwrap_or(0)
    }

    /// Returns whether a message of `replica` arrived recently.
    fn is_there(&self, replica: ReplicaId) -> bool {
        self.ticks - self.heard_at(replica) <= SILENT_TICKS
    }

    /// Returns whether `replicas` and this one are a majority of the voters; in a joint state, of both sets of voters.
    fn is_majority(&self, replicas: impl Iterator<Item = ReplicaId>) -> bool {
        let own = std::iter::once(self.node.raft.id);
        self.node.raft.prs().has_quorum(&replicas.map(|replica| replica.0).chain(own).collect())
    }

    /// Lists the other replicas with a full disk, if so many are full or silent that no entry commits. `is_full` is the state of this node.
    pub(super) fn without_room(&self, is_full: bool) -> Option<Vec<ReplicaId>> {
        if !is_full && self.full.is_empty() {
            return None;
        }
        let full: Vec<ReplicaId> = self.others().filter(|replica| self.full.contains(replica)).collect();
        let roomy = self.others().filter(|replica| self.is_there(*replica) && !full.contains(replica));
        let is_held_up = is_full || !self.is_majority(roomy);
        is_held_up.then_some(full)
    }

    /// Returns whether `replica` will soon have all entries.
    pub(super) fn is_close(&self, replica: ReplicaId) -> bool {
        let last = self.last();
        let progress = self.node.raft.prs().get(replica.0);
        // After a snapshot, a follower stays in the probe state until there is a new entry.
        let is_close = |progress: &&Progress| match progress.state {
            ProgressState::Replicate => progress.matched + LACKED_MAX >= last,
            _ => progress.matched == last,
        };
        self.is_there(replica) && progress.as_ref().is_some_and(is_close)
    }

    /// Lists the other replicas that can lead at once after a transfer.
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

    /// Transfers the leadership to `replica` once that has all entries. After an election timeout without success, this one goes on leading.
    pub(super) fn transfer_leader(&mut self, replica: ReplicaId) {
        self.node.transfer_leader(replica.0);
    }

    /// Returns whether a transfer of the leadership blocks proposals.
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

    /// Returns the last index known to be in the log of every other replica; none if this one does not lead.
    pub(super) fn match_index_min(&self) -> Option<u64> {
        let raft = &self.node.raft;
        let others = raft.prs().iter().filter(|(id, _)| **id != raft.id);
        others.map(|(_, progress)| progress.matched).min().filter(|_| self.is_leader())
    }

    /// Returns whether `replica` gets no entries until it has installed the snapshot that it was offered.
    pub(super) fn awaits_snapshot(&self, replica: ReplicaId) -> bool {
        let progress = self.node.raft.prs().get(replica.0).filter(|_| self.is_leader());
        progress.is_some_and(|progress| progress.state == ProgressState::Snapshot)
    }

    /// Gives up the snapshot that `replica` was offered.
    pub(super) fn report_snapshot_failure(&mut self, replica: ReplicaId) {
        self.node.report_snapshot(replica.0, SnapshotStatus::Failure);
    }

    /// Returns the log.
    pub(super) fn log(&mut self) -> &mut GroupLog<E> {
        &mut self.node.mut_store().log
    }

    /// Returns the leader, if known, and the term.
    pub(super) fn leader(&self) -> (Option<ReplicaId>, u64) {
        let raft = &self.node.raft;
        (Some(ReplicaId(raft.leader_id)).filter(|leader| leader.0 != 0), raft.term)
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
        self.node.propose(Vec::new(), data).expect("a leader that hands its lead to nobody takes proposals");
        self.last()
    }

    /// Asks other nodes to confirm that this one still leads (ReadIndex). Returns the context that the confirmation will carry.
    ///
    /// # Panics
    /// The node does not [lead](Self::lead).
    pub(super) fn read_index(&mut self) -> u64 {
        assert!(self.lead().is_some(), "only a leader has something to prove");
        self.contexts += 1;
        let mut context = Vec::new();
        crate::base::coding::put_u64(&mut context, self.contexts);
        self.node.read_index(context.clone());
        // If one of them does not answer, the next heartbeat asks every node.
        let asked = self.nearest();
        self.node.raft.msgs.retain(|message| message.context != context || asked.contains(&message.to));
        self.contexts
    }

    /// Lists the other replicas that complete a majority, the most recently heard first.
    fn nearest(&self) -> Vec<u64> {
        let own = self.own();
        let members = self.members();
        if members.is_joint() {
            return self.others().map(|replica| replica.0).collect();
        }
        let mut others: Vec<ReplicaId> = members.voters().filter(|replica| *replica != own).collect();
        // Among equals take the next in a ring, which spreads the load.
        others.sort_by_key(|replica| (Reverse(self.heard_at(*replica)), *replica < own, *replica));
        others.truncate(members.voters().count() / 2);
        others.into_iter().map(|replica| replica.0).collect()
    }

    /// Returns whether the members have changed since the group began, or may be about to.
    fn has_changed_members(&self) -> bool {
        self.members().changed_at() > 0 || self.node.store().log.entries().next_change(0).is_some()
    }

    /// Returns whether a majority of the voters is known to know that the last change of the members is committed, so that the next one may
    /// begin (D16).
    pub(super) fn is_change_known(&self) -> bool {
        let changed_at = self.members().changed_at();
        let raft = &self.node.raft;
        let knows = |replica: &ReplicaId| {
            raft.prs().get(replica.0).is_some_and(|progress| progress.committed_index >= changed_at)
        };
        let is_known = self.is_majority(self.others().filter(knows));
        planted!(self.node.store().log, "raft_change_before_known" => let is_known = true);
        is_known && !raft.has_pending_conf()
    }

    /// Returns whether a majority of `voters` was heard recently.
    pub(super) fn are_there(&self, voters: &[ReplicaId]) -> bool {
        let is_there = |replica: &&ReplicaId| **replica == self.own() || self.is_there(**replica);
        voters.iter().filter(is_there).count() > voters.len() / 2
    }

    /// Appends an entry that changes the members. It takes effect when it is applied.
    ///
    /// # Panics
    /// The node does not [lead](Self::lead), or an earlier change is not applied yet: the crate would append an empty entry instead.
    pub(super) fn change(&mut self, change: &MemberChange) {
        assert!(self.lead().is_some() && !self.node.raft.has_pending_conf(), "one change at a time, by a leader (D14)");
        let raft = &mut self.node.raft;
        let data = change.encode().into();
        assert!(raft.append_entry(&mut [entry_to_proto(Entry { data, ..Entry::default() })]), "there is no limit");
        raft.pending_conf_index = raft.raft_log.last_index();
        raft.bcast_append();
    }

    /// Returns the members after `entry`, if it changes them.
    ///
    /// # Errors
    /// No leader appends such a change to these members.
    pub(super) fn changed_by(&self, entry: &Entry) -> Result<Option<(MemberChange, Members)>> {
        let (Some(change), index) = (MemberChange::decode(&entry.data), entry.mark.index) else { return Ok(None) };
        if !self.members().allow(&change) {
            return Err(Error::invalid_argument(format_args!(
                "entry {index} is a change that does not fit the members of its group: start this node with an empty directory"
            )));
        }
        let members = self.members().after(&change, index);
        Ok(Some((change, members)))
    }

    /// Makes a committed change of the members count for elections and commits.
    fn take_effect(&mut self, change: &MemberChange, members: Members) {
        if self.is_leader() && !members.contains(self.own()) {
            // Another leader has appended the change. The crate would go on leading, and panic at its next entry.
            self.resign();
        }
        let now = self.node.apply_conf_change(&change_to_proto(change)).expect("`changed_by` has checked it");
        assert!(are_same(&now, &members), "{now:?} is not {members:?}");
        self.heard.retain(|replica, _| members.contains(*replica));
        self.full.retain(|replica| members.contains(*replica));
        self.node.mut_store().members = members;
        self.set_timeout();
    }

    /// Returns whether [`begin`](Self::begin) has something to do.
    pub(super) fn has_work(&self) -> bool {
        if !self.has_begun() {
            return false;
        }
        let has_own =
            !self.greetings.is_empty() || !self.committed.is_empty() || self.owes_commit || self.is_replacing();
        has_own || self.node.has_ready() || self.node.store().log.joins()
    }

    /// Sends the messages that may leave at once, and adds to `frame` the state that must be durable before [`end`](Self::end).
    pub(super) fn begin(&mut self, frame: &mut Vec<u8>, send: &mut dyn FnMut(Message)) -> PendingReady {
        std::mem::take(&mut self.greetings).into_iter().for_each(&mut *send);
        let before = self.node.store().log.hard_state();
        let joins = self.node.store().log.joins();
        let mut ready = self.node.ready();
        let entries: Vec<Entry> = ready.take_entries().into_iter().map(entry_from_proto).collect();
        let has_voted = ready.hs().is_some_and(|hard| (hard.term, hard.vote) != (before.term, before.vote));
        let now = self.node.raft.hard_state();
        let now = HardState { term: now.term, vote: now.vote, commit: now.commit };
        let mut early = ready.take_messages();
        if !has_voted {
            for message in early.drain(..) {
                self.send(message, send);
            }
        }

        let records_commit =
            std::mem::take(&mut self.owes_commit) || self.last_at_tick.is_some() && !entries.is_empty();
        let promised = (has_voted || records_commit || self.passes_change(now.commit, &entries)).then_some(now);
        let promised = promised.or_else(|| joins.then_some(before));
        planted!(self.node.store().log, "raft_vote_not_logged" => let promised =
            promised.map(|hard| HardState { vote: 0, ..hard }));
        let may_send = promised.is_none() && !ready.must_sync();
        planted!(self.node.store().log, "raft_vote_before_sync" => let may_send = may_send || promised.is_some());
        if may_send {
            for message in ready.take_persisted_messages() {
                self.send(message, send);
            }
        }

        let snapshot = ready.snapshot().get_metadata();
        let base = EntryId { index: snapshot.index, term: snapshot.term };
        let restored = self.next_generation.take().map(|generation| (generation, base));
        assert_eq!(restored.is_some(), base.index > 0, "snapshots come by way of `restore`");
        if restored.is_some() {
            self.node.mut_store().lacks_data = self.bootstrap_offer.take().is_some();
            self.stop_asking();
        }

        let restored = restored.or(self.repair.replacement.take());
        match restored {
            Some(restored) => self.log().stage_restored(frame, now, restored, entries),
            None if promised.is_none() && entries.is_empty() => {}
            None => self.log().stage(frame, promised, entries),
        }
        PendingReady { ready, restored, early }
    }

    /// Sends a message of the crate. A snapshot is one of the anchor, or else of the current data, however old the message is.
    fn send(&self, message: proto::Message, send: &mut dyn FnMut(Message)) {
        let mut message = message_from_proto(message);
        if message.kind == MessageKind::InstallSnapshot {
            message.index = self.anchor().map_or(self.applied_to(), |anchor| anchor.index);
            message.log_term = self.term_at(message.index).unwrap_or(message.log_term);
        }
        self.tell_condition(&mut message);
        send(message);
    }

    /// Returns whether the commit index `committed` passes a change of the members, in the log or among new `entries`, and the durable state
    /// does not show it. The state then goes into the same frame (D8): this replica may be about to confirm a later change.
    fn passes_change(&self, committed: u64, entries: &[Entry]) -> bool {
        let log = &self.node.store().log;
        planted!(log, "raft_member_commit_not_synced" => return false);
        let is_passed = |index: u64| index <= committed;
        log.entries().next_change(log.hard_state().commit).is_some_and(is_passed)
            || entries.iter().any(|entry| is_change(&entry.data) && is_passed(entry.mark.index))
    }

    /// Continues once the frame is durable at `lsn`: sends the remaining messages, and returns what is committed by then.
    pub(super) fn end(&mut self, begun: PendingReady, lsn: Lsn, send: &mut dyn FnMut(Message)) -> Committed {
        let PendingReady { mut ready, restored, early } = begun;
        self.log().written(lsn);
        for message in early.into_iter().chain(ready.take_persisted_messages()) {
            self.send(message, send);
        }

        let mut committed = ready.take_committed_entries();
        let proofs = ready.take_read_states();
        let mut light = self.node.advance_append(ready);
        for message in light.take_messages() {
            self.send(message, send);
        }

        committed.extend(light.take_committed_entries());
        if self.is_paused() {
            committed.clear();
        }
        if restored.is_some() {
            self.committed.clear();
        }

        self.committed.extend(committed.into_iter().map(entry_from_proto));
        Committed {
            restored,
            committed: self.release(),
            proofs: proofs.into_iter().filter_map(|proof| Some((context(&proof.request_ctx)?, proof.index))).collect(),
        }
    }

    /// Returns the committed entries up to the first change of the members that the durable state does not know to be committed (D8).
    fn release(&mut self) -> Vec<Entry> {
        let log = &self.node.store().log;
        let change = log.entries().next_change(log.hard_state().commit);
        planted!(log, "raft_member_commit_not_synced" => let change = None);
        let count = self.committed.partition_point(|entry| change.is_none_or(|change| entry.mark.index < change));
        self.committed.drain(..count).collect()
    }

    /// Returns the applied index.
    pub(super) fn applied_to(&self) -> u64 {
        self.node.raft.raft_log.applied()
    }

    /// Records that the state machine has applied everything up to `index`, the last of which has `changed` the members.
    pub(super) fn applied(&mut self, index: u64, changed: Option<(MemberChange, Members)>) {
        self.node.mut_store().applied = index;
        if let Some((change, members)) = changed {
            self.take_effect(&change, members);
        }
        self.node.advance_apply_to(index);
        let term = self.term_at(index).unwrap_or(0);
        if self.newcomer.as_ref().is_some_and(|newcomer| newcomer.is_later(term)) {
            self.join();
        }
    }
}

fn context(bytes: &[u8]) -> Option<u64> {
    crate::base::coding::get_u64(bytes, 0)
}

#[cfg(test)]
mod tests;
