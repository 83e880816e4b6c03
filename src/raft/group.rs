//! [`GroupShared`] and [`GroupDriver`]: one group on a node. Other threads see the [`GroupShared`], and the rounds drive the [`GroupDriver`].
//!
//! One round serves all groups of a worker, see [`Node`](super::Node). It calls the functions of [`GroupDriver`] in this order:
//!
//! ```text
//! receive messages, tick -> propose staged writes -> begin, and one frame for all groups is written -> end_round
//! ```
//!
//! **Leadership** lasts for a term, [`LeaderTerm`]. It begins when the node has applied every earlier entry. When it ends, the state machine
//! learns of it before it gets an entry of another leader.
//!
//! **Leadership transfer.** Each group has a *preferred leader* (`preferred`). Another node that leads transfers the leadership once the
//! preferred leader has been reachable for a while, and a stopping node transfers all its leaderships. From then on no thread starts new
//! work in this term. The leader first commits the work in flight and waits for its [pins](super::pin), and then sends TimeoutNow to the other node. If that node does not get
//! elected, this one goes on leading. After each transfer the preferred leader must be reachable for twice as long, so a flapping node
//! causes few elections.
//!
//! **Write stalls.** No round waits for one. A leader applies its entries all the same, and its owner admits no more writes. A follower
//! puts its entries off, and tells the leader. Writers then wait too, if no majority is left without such followers.

mod repair;
mod splice;

use self::repair::RepairFlags;
#[cfg(feature = "replicated")]
pub(crate) use self::repair::RepairOrder;
use self::splice::Splice;
use super::core::{Committed, PendingReady, RaftCore, ReplicaConfig};
use super::machine::{Confirmation, LeaderTerm, OnConfirmed, StateMachine};
use super::members::{MemberEvent, Members, TargetMembership, is_change, without_change};
use super::pin::Pins;
use super::snapshot::Snapshots;
use super::types::{Entry, GroupId, ReplicaId};
use super::wire::format::{Fitness, Message, MessageKind};
use crate::base::{Error, ErrorKind, Result};
use crate::env::{Env, Mutex, NodeId};
use crate::log::Lsn;
use crate::log::notifier::Notifier;
use crate::planted;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// While a follower installs a snapshot, the log may grow to this many times its limit, since the follower needs the entries after the
/// snapshot.
const SNAPSHOT_LOGS: u64 = 8;
/// Ticks for which the preferred leader must be reachable before it gets the leadership, at first and at most.
const PATIENCE_MIN: u32 = 20;
const PATIENCE_MAX: u32 = 1200;
/// Ticks between two attempts to apply committed entries when the disk is full.
const APPLY_AGAIN_TICKS: u32 = 10;
/// Ticks for which a node with readers keeps its log short after the disk has refused it space.
const THRIFT_TICKS: u32 = 50;
/// Ticks in which a transfer must commit the work in flight.
const HAND_OVER_TICKS: u32 = 10;
/// Committed entries, and their bytes, that a follower buffers until the next tick: one batch applies as fast as one entry.
const HELD_ENTRIES: usize = 16;
const HELD_BYTES: usize = 1 << 20;
/// The most other members whose progress all threads see.
const COPIED_MAX: usize = 32;

/// The state of a group that all threads see; 0 stands for none.
pub(super) struct GroupShared<E: Env> {
    pub(super) id: GroupId,
    /// The number of this node's replica.
    replica: AtomicU64,
    pub(super) env: E,
    pub(super) machine: Arc<dyn StateMachine>,
    pub(super) snapshots: Snapshots<E>,
    pub(super) watch: Arc<Notifier<E>>,
    pub(super) lead: AtomicU64,
    pub(super) leader: AtomicU64,
    pub(super) term: AtomicU64,
    pub(super) applied: AtomicU64,
    pub(super) last: AtomicU64,
    /// The leadership is being transferred, so no thread starts new work.
    pub(super) is_transferring: AtomicBool,
    pub(super) pins: Pins,
    /// The group has begun here; until then it neither sends nor hears.
    pub(super) has_begun: AtomicBool,
    /// The replica is recovering.
    pub(super) is_new: AtomicBool,
    /// The node has no space for more entries.
    pub(super) is_full: AtomicBool,
    /// This leader has no majority without a follower that has a write stall.
    pub(super) awaits_stalled: AtomicBool,
    /// The last index in the log of each other member, as the leader knows it.
    pub(super) copied: [AtomicU64; COPIED_MAX],
    pub(super) members: Mutex<E, Members>,
    /// The last target membership.
    pub(super) target: Mutex<E, Option<TargetMembership>>,
    /// The number of the last target with other members, and of the one that this leader has fulfilled.
    pub(super) target_number: AtomicU64,
    pub(super) settled: AtomicU64,
    /// The program reads this replica even without a leader.
    pub(super) has_readers: AtomicBool,
    /// The group keeps its log short on a full disk. That frees a file only if all groups of the node do so.
    pub(super) has_thrift: AtomicBool,
    /// The bytes of log that stay for those readers, unless the disk is full.
    pub(super) history_bytes: AtomicU64,
    /// Readers wait at a follower. So the leader announces each commit, and followers apply it at once.
    pub(super) is_prompt: AtomicBool,
    /// The leadership that the next tick tries to transfer.
    pub(super) unwanted_lead: AtomicU64,
    pub(super) repair: RepairFlags,
}

impl<E: Env> GroupShared<E> {
    pub(super) fn new(
        env: &E,
        machine: Arc<dyn StateMachine>,
        snapshots: Snapshots<E>,
        watch: Arc<Notifier<E>>,
        core: &RaftCore<E>,
    ) -> GroupShared<E> {
        GroupShared {
            id: snapshots.group(),
            replica: AtomicU64::new(core.own().0),
            env: env.clone(),
            machine,
            snapshots,
            watch,
            lead: AtomicU64::new(0),
            leader: AtomicU64::new(0),
            term: AtomicU64::new(core.leader().1),
            applied: AtomicU64::new(core.applied_to()),
            last: AtomicU64::new(core.last()),
            is_transferring: AtomicBool::new(false),
            pins: Pins::default(),
            has_begun: AtomicBool::new(core.has_begun()),
            is_new: AtomicBool::new(core.is_new()),
            is_full: AtomicBool::new(false),
            awaits_stalled: AtomicBool::new(false),
            copied: Default::default(),
            members: Mutex::<E, _>::new(core.members().clone()),
            target: Mutex::<E, _>::new(None),
            target_number: AtomicU64::new(0),
            settled: AtomicU64::new(0),
            has_readers: AtomicBool::new(false),
            has_thrift: AtomicBool::new(false),
            history_bytes: AtomicU64::new(0),
            is_prompt: AtomicBool::new(false),
            unwanted_lead: AtomicU64::new(0),
            repair: RepairFlags::new(core.lacks_data()),
        }
    }

    /// Returns this node's replica.
    pub(super) fn replica(&self) -> ReplicaId {
        ReplicaId(self.replica.load(Ordering::Acquire))
    }

    /// Sends a message. For a snapshot, offers the current data and records the receiver.
    fn pass(
        &self,
        mut message: Message,
        copying: &mut BTreeMap<ReplicaId, u64>,
        send: &mut dyn FnMut(GroupId, &Message),
    ) {
        if message.kind == MessageKind::InstallSnapshot {
            copying.insert(message.receiver(), message.index);
            return self.snapshots.offer(&message);
        }
        if self.is_full.load(Ordering::Relaxed) {
            message.put_fullness();
        }
        send(self.id, &message);
    }
}

/// The callers that asked in one round for confirmation.
struct PendingConfirms {
    lead: LeaderTerm,
    /// The entry that must be applied first.
    entry: u64,
    /// The context of the read index that must arrive first.
    proof: Option<u64>,
    answers: Vec<OnConfirmed>,
}

/// A transfer of the leadership to another node.
pub(super) struct LeaderTransfer {
    to: ReplicaId,
    /// Ticks since new work was blocked. Threads about to start some have one tick to finish.
    ticks: u32,
    is_told: bool,
}

/// The part of a group that its rounds drive.
pub(super) struct GroupDriver<E: Env> {
    pub(super) group: Arc<GroupShared<E>>,
    pub(super) core: RaftCore<E>,
    pub(super) preferred: NodeId,
    /// The target membership, with its number.
    pub(super) target: Option<(u64, TargetMembership)>,
    /// The entry that changed the members which other threads see.
    published: u64,
    pub(super) lead: Option<LeaderTerm>,
    /// The last entry proposed, or the last one in the log when the leadership began.
    proposed: u64,
    /// A change of the members waits until the staged writes are proposed.
    pub(super) is_change_put_off: bool,
    asked: Vec<PendingConfirms>,
    /// Requests for confirmation that no round has handled yet: new ones, and those that arrived during a transfer.
    late: Vec<(LeaderTerm, OnConfirmed)>,
    /// A message has arrived for the next round.
    has_heard: bool,
    /// Committed entries that are not applied yet.
    committed: Vec<Entry>,
    /// The error of the last attempt to apply them, and the ticks until the next one.
    stuck: Option<Error>,
    apply_in: u32,
    /// The state machine knows that writes cannot commit for lack of space.
    is_held_up: bool,
    /// The ticks that are left of [`THRIFT_TICKS`].
    thrift_ticks: u32,
    /// Followers that were offered a snapshot and have not caught up since, with its index.
    copying: BTreeMap<ReplicaId, u64>,
    pub(super) leaving: Option<LeaderTransfer>,
    /// Ticks for which the preferred leader could have led, and how many it needs.
    preferred_ticks: u32,
    patience: u32,
    splice: Splice,
}

impl<E: Env> GroupDriver<E> {
    pub(super) fn new(group: Arc<GroupShared<E>>, core: RaftCore<E>, preferred: NodeId) -> GroupDriver<E> {
        GroupDriver {
            published: core.members().changed_at(),
            group,
            core,
            preferred,
            target: None,
            lead: None,
            proposed: 0,
            is_change_put_off: false,
            asked: Vec::new(),
            late: Vec::new(),
            has_heard: false,
            committed: Vec::new(),
            stuck: None,
            apply_in: 0,
            is_held_up: false,
            thrift_ticks: 0,
            copying: BTreeMap::new(),
            leaving: None,
            preferred_ticks: 0,
            patience: PATIENCE_MIN,
            splice: Splice::default(),
        }
    }

    /// Sets the node that should lead. It need not wait as long as its predecessor would have.
    pub(super) fn prefer(&mut self, node: NodeId) {
        if std::mem::replace(&mut self.preferred, node) != node {
            self.preferred_ticks = 0;
            self.patience = PATIENCE_MIN;
        }
        self.core.prefer(node);
    }

    /// Replaces the replica by an empty one with a higher number, and adds its tombstone to `frame`. Once that is durable, the caller
    /// [drops](Self::drop_former_data) the data.
    ///
    /// # Errors
    /// As [`RaftCore::new`].
    pub(super) fn renew(&mut self, replica: ReplicaId, frame: &mut Vec<u8>) -> Result<()> {
        let group = self.group.clone();
        planted!(group.env, "raft_replica_number_reused" => let replica = self.core.own());
        self.end();
        group.snapshots.withdraw();
        group.snapshots.drop_anchor();
        group.snapshots.end(None);
        let log = self.core.log().successor(frame, replica, group.machine.new_life());
        let config = ReplicaConfig { replica, nodes: 0, members: Members::default(), preferred: self.preferred };
        let core = RaftCore::new(log, config, 0, group.env.rand_u64())?;
        *self = GroupDriver { target: self.target.take(), ..GroupDriver::new(group.clone(), core, self.preferred) };
        *group.members.lock() = Members::default();
        group.env.observe(&(group.id, MemberEvent::Renewed(replica)));
        group.applied.store(0, Ordering::Relaxed);
        group.is_transferring.store(false, Ordering::Release);
        group.replica.store(replica.0, Ordering::Release);
        self.see();
        group.watch.notify();
        group.env.reached("raft.replica_renewed");
        Ok(())
    }

    /// Drops the data of the replica that this one has [replaced](Self::renew).
    ///
    /// # Errors
    /// The device fails.
    pub(super) fn drop_former_data(&mut self) -> Result<()> {
        self.group.machine.switch_to(self.core.log().generation())
    }

    /// Switches the log to the data of a completed snapshot, or to the entry behind which the cluster begins.
    ///
    /// # Errors
    /// The device fails.
    pub(super) fn take_snapshot(&mut self) -> Result<()> {
        if let Some(offer) = self.core.bootstrap_offer() {
            let empty = (self.group.machine.new_life(), self.core.members().clone());
            assert!(self.core.install_snapshot(offer, empty), "nobody was elected before all nodes have met");
        }
        let Some((offer, generation)) = self.group.snapshots.completed() else { return Ok(()) };
        if self.core.is_replacing() || self.core.is_repaired_by(&offer) {
            return Ok(());
        }

        let members = self.group.machine.members(generation)?.unwrap_or_else(|| self.core.members().clone());
        if offer.receiver() != self.core.own() || !self.core.install_snapshot(offer, (generation, members)) {
            self.group.snapshots.end(None);
            self.core.rest();
        }
        Ok(())
    }

    /// Handles a message of another node, unless it is for a replica that was replaced since it arrived.
    pub(super) fn hear(&mut self, message: Message) -> Result<()> {
        if message.receiver() != self.core.own() {
            return Ok(());
        }
        match message.entries.iter().try_for_each(|entry| self.group.machine.admit(entry)) {
            // The leader repeats a message that was lost.
            Err(error) if error.is_transient() => return Ok(()),
            admitted => admitted?,
        }
        self.group.env.observe(&self.group.id);
        self.has_heard = true;
        self.core.step(message)
    }

    /// Handles the end of another node's process. Neighbouring groups get different successors.
    pub(super) fn node_ended(&mut self, node: NodeId) {
        self.has_heard = true;
        self.core.node_ended(node, self.group.id.index());
    }

    /// Queues a request for confirmation.
    pub(super) fn ask(&mut self, lead: LeaderTerm, answer: OnConfirmed) {
        self.late.push((lead, answer));
    }

    /// Returns whether a round has work here other than the tick, and clears the mark of new messages. The caller must run that round.
    pub(super) fn is_called(&mut self) -> bool {
        std::mem::take(&mut self.has_heard) || !self.late.is_empty()
    }

    /// Returns the number of new requests, and of those that wait for other nodes.
    pub(super) fn questions(&self) -> (usize, usize) {
        (self.late.len(), self.asked.iter().map(|asked| asked.answers.len()).sum())
    }

    /// Returns why committed entries are not applied, if the disk is full.
    pub(super) fn stuck(&self) -> Option<&Error> {
        self.stuck.as_ref()
    }

    /// Returns the bytes of the committed entries that are not applied yet.
    pub(super) fn unapplied_bytes(&self) -> usize {
        self.committed.iter().map(|entry| entry.data.len()).sum()
    }

    /// Records whether the node has space for more entries, and tells the state machine whether writes can commit.
    pub(super) fn look_at_room(&mut self, full: Option<&Error>) {
        self.group.is_full.store(full.is_some(), Ordering::Relaxed);
        if full.is_some() && self.group.has_thrift.load(Ordering::Relaxed) {
            self.thrift_ticks = THRIFT_TICKS;
        }
        let without = if self.core.is_leader() { self.core.without_room(full.is_some()) } else { None };
        if without.is_some() != std::mem::replace(&mut self.is_held_up, without.is_some()) {
            self.group.machine.has_room(without.map_or(Ok(()), |others| Err(no_room(full, &others))));
        }
    }

    /// Advances the clock by one tick. `ends` is set when the node is stopping, and `keeps_lead` if no other node is preferred as leader.
    pub(super) fn tick(&mut self, ends: bool, keeps_lead: bool) -> Result<()> {
        if !self.core.has_begun() {
            return Ok(());
        }
        self.apply_in = self.apply_in.saturating_sub(1);
        self.thrift_ticks = self.thrift_ticks.saturating_sub(1);
        self.apply()?;
        self.core.tick();
        if self.group.has_readers.load(Ordering::Relaxed) && !self.group.is_full.load(Ordering::Relaxed) {
            self.core.record_commit();
        }

        match self.leaving {
            Some(_) => self.wait_for_leader(),
            None => self.look_for_leader(ends, keeps_lead),
        }

        self.offer_repairs();
        self.tend_splice();
        self.change_members();
        Ok(())
    }

    /// Resumes the leadership if the other node does not get elected.
    fn wait_for_leader(&mut self) {
        let Some(leaving) = &mut self.leaving else { return };
        leaving.ticks += 1;
        let is_over = if leaving.is_told { !self.core.is_transferring() } else { leaving.ticks > HAND_OVER_TICKS };
        // A leader that has stepped down in this round admits no request until `see` has noticed that.
        if is_over && self.core.lead().map(LeaderTerm) == self.lead {
            self.leaving = None;
            self.group.is_transferring.store(false, Ordering::Release);
            self.group.watch.notify();
        }
    }

    /// Starts a transfer if another node should lead.
    pub(super) fn look_for_leader(&mut self, ends: bool, keeps_lead: bool) {
        if self.lead.is_none() || self.leaving.is_some() {
            return;
        }
        let best = self.core.best_successor();
        let fitness_of = |replica| self.core.condition_of(replica).fitness;
        let is_full = self.group.is_full.load(Ordering::Relaxed);
        let has_vote = self.core.members().votes(self.core.own());
        let is_unwanted = self.lead == Some(LeaderTerm(self.group.unwanted_lead.swap(0, Ordering::Relaxed)));
        let has_fitter = best.is_some_and(|best| fitness_of(best) < self.core.fitness());
        planted!(self.group.env, "repair_unfit_leader_stays" => let has_fitter = false);
        let to = if ends || is_unwanted || is_full || self.core.is_of_the_past() || !has_vote || has_fitter {
            best
        } else if self.core.anchor().is_some() {
            // A transfer would end the spliced snapshot.
            None
        } else if self.core.strands_follower() {
            // Another damaged replica may still have the entries.
            self.preferred_ticks += 1;
            best.filter(|_| self.preferred_ticks >= self.patience)
        } else if keeps_lead {
            None
        } else {
            let preferred = self
                .core
                .successors()
                .find(|replica| replica.node() == self.preferred && fitness_of(*replica) == Fitness::Fit);
            self.preferred_ticks = if preferred.is_some() { self.preferred_ticks + 1 } else { 0 };
            preferred.filter(|_| self.preferred_ticks >= self.patience)
        };

        if let Some(to) = to {
            self.preferred_ticks = 0;
            self.patience = (self.patience * 2).min(PATIENCE_MAX);
            self.leaving = Some(LeaderTransfer { to, ticks: u32::from(ends), is_told: false });
            self.group.is_transferring.store(true, Ordering::SeqCst);
            self.group.watch.notify();
        }
    }

    /// Returns the index up to which the log can be truncated, and whether the state machine should flush. The whole log has `bytes`.
    pub(super) fn unneeded(&mut self, bytes: u64, bytes_max: u64) -> (u64, bool) {
        let core = &mut self.core;
        let snapshots = &self.group.snapshots;
        for silent in
            snapshots.repeat(|replica| core.awaits_snapshot(replica) || core.condition_of(replica).asks_for_snapshot)
        {
            core.report_snapshot_failure(silent);
            self.copying.remove(&silent);
        }

        self.copying.retain(|replica, _| !core.is_close(*replica));
        core.log().fit_memory(|held_bytes| self.group.machine.share_memory(held_bytes));
        let durable = self.group.machine.durable();
        planted!(self.group.env, "raft_cut_to_applied" => let durable = core.applied_to());

        // The log itself may have filled the disk, with data that is deleted by now.
        let is_thrifty = self.thrift_ticks > 0 || core.log().is_damaged();
        let drops_lacked = is_thrifty || self.group.machine.is_nearly_full();
        let wants_flush =
            core.log().bytes_from(durable + 1) > bytes_max / 2 || is_thrifty && durable < core.applied_to();
        let lacked = core.match_index_min().filter(|_| bytes <= bytes_max && !drops_lacked);

        // Keep the entries that nearly caught-up followers still need.
        let close = core.others().filter(|other| core.is_close(*other)).map(|other| core.match_index(other));
        let copied = self.copying.iter().map(|(other, offered)| core.match_index(*other).max(*offered));
        let followed = close.chain(copied).min().filter(|_| bytes <= bytes_max * SNAPSHOT_LOGS);
        let history_bytes = self.group.history_bytes.load(Ordering::Relaxed).min(bytes_max / 2);
        let history = (history_bytes > 0 && !is_thrifty).then(|| core.log().index_before_last(history_bytes));

        // A damaged replica may be unable to give a snapshot, so the last healthy one may need all its entries.
        let spare =
            (core.fitness() >= Fitness::Damaged && !is_thrifty && bytes <= bytes_max * SNAPSHOT_LOGS).then_some(0);
        (
            [lacked, followed, history, spare].into_iter().flatten().fold(durable, u64::min),
            wants_flush && !core.lacks_data(),
        )
    }

    /// Publishes the leader and the term, and notifies watchers and state machine of changes.
    pub(super) fn see(&mut self) {
        let group = &self.group;
        self.core.set_prompt(group.is_prompt.load(Ordering::Relaxed));
        let lead = self.core.lead().map(LeaderTerm);
        if self.lead != lead {
            if let Some(lost) = self.lead {
                group.lead.store(0, Ordering::Release);
                group.machine.lost(lost);
                group.snapshots.withdraw();
                self.copying.clear();
                let is_transferred = self.leaving.take().is_some_and(|leaving| leaving.is_told);
                tracing::debug!(group = group.id.0, term = lost.0, is_transferred, "the leadership has ended");
                group.is_transferring.store(false, Ordering::Release);
                for (_, answer) in self.late.drain(..) {
                    answer(Confirmation::Lost);
                }
            }

            // Requests that wait for a read index fail. Entries may still commit.
            let (proved, unproved) = std::mem::take(&mut self.asked).into_iter().partition(|of| of.proof.is_none());
            self.asked = proved;
            answer(unproved, Confirmation::Lost);
            self.lead = lead;
            self.proposed = self.core.last();
            if lead.is_some() {
                group.machine.lead_begins(self.proposed + 1);
            }
        }

        let (leader, term) = self.core.leader();
        let seen = [
            (&group.lead, self.lead.map_or(0, |lead| lead.0)),
            (&group.leader, leader.map_or(0, |leader| leader.node().0)),
            (&group.term, term),
        ];
        let changed = seen.into_iter().filter(|(seen, now)| seen.swap(*now, Ordering::AcqRel) != *now).count();
        group.last.store(self.core.last(), Ordering::Relaxed);
        let copied = self.core.others().map(|other| self.core.match_index(other)).chain(std::iter::repeat(0));
        for (seen, now) in group.copied.iter().zip(copied) {
            seen.store(now, Ordering::Relaxed);
        }

        group.is_new.store(self.core.is_new(), Ordering::Release);
        group.awaits_stalled.store(self.core.needs_stalled_follower(), Ordering::Relaxed);
        if changed > 0 {
            group.watch.notify();
        }
    }

    /// Proposes the staged writes if a caller has asked for confirmation, or if `always` is set. It also records what must happen before
    /// the callers get their answers. `has_room` reserves space for an entry of the given size. Without space the node steps down: writers
    /// learn that the outcome is unknown, and the other nodes can serve reads.
    ///
    /// # Errors
    /// The device fails.
    pub(super) fn propose(&mut self, always: bool, has_room: &mut dyn FnMut(usize) -> Result<bool>) -> Result<()> {
        if self.late.is_empty() && !always {
            return Ok(());
        }
        let Some(lead) = self.lead else {
            for (_, answer) in self.late.drain(..) {
                answer(Confirmation::Lost);
            }
            return Ok(());
        };
        if self.core.is_transferring() {
            return Ok(());
        }

        let mut proposed = false;
        while let Some(data) = self.group.machine.staged(lead) {
            assert!(!data.is_empty(), "entries without data are Raft's own");
            if !has_room(data.len())? {
                self.core.resign();
                self.see();
                return Ok(());
            }
            self.proposed = self.core.propose(data);
            proposed = true;
        }

        if std::mem::take(&mut self.is_change_put_off) {
            self.change_members();
        }

        let (asked, late): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.late).into_iter().partition(|(of, _)| *of == lead);
        for (_, answer) in late {
            answer(Confirmation::Lost);
        }

        if !asked.is_empty() {
            planted!(self.group.env, "raft_read_without_proof" => if !proposed {
                asked.into_iter().for_each(|(_, answer)| answer(Confirmation::Reached));
                return Ok(());
            });
            let proof = (!proposed).then(|| self.core.read_index());
            let answers = asked.into_iter().map(|(_, answer)| answer).collect();
            self.asked.push(PendingConfirms { lead, entry: self.proposed, proof, answers });
        }
        Ok(())
    }

    /// Sends TimeoutNow to the next leader once all entries of this one are committed and applied, and all callers know it.
    pub(super) fn leave(&mut self) {
        let is_unpinned = self.group.pins.is_empty() || self.group.repair.is_hanging.load(Ordering::Relaxed);
        let is_idle = self.asked.is_empty() && self.core.applied_to() == self.core.last() && is_unpinned;
        if let Some(leaving) = self.leaving.as_mut().filter(|leaving| is_idle && leaving.ticks > 0 && !leaving.is_told)
        {
            leaving.is_told = true;
            self.core.transfer_leader(leaving.to);
        }
    }

    /// Sends the messages that may leave at once, and adds to `frame` the state that must be durable first.
    pub(super) fn begin(&mut self, frame: &mut Vec<u8>, send: &mut dyn FnMut(GroupId, &Message)) -> PendingReady {
        let group = &self.group;
        let copying = &mut self.copying;
        self.core.begin(frame, &mut |message| group.pass(message, copying, send))
    }

    /// Continues once the frame is durable at `lsn`.
    pub(super) fn end_round(
        &mut self,
        begun: PendingReady,
        lsn: Lsn,
        send: &mut dyn FnMut(GroupId, &Message),
    ) -> Result<()> {
        let group = &self.group;
        let copying = &mut self.copying;
        let settled = self.core.end(begun, lsn, &mut |message| group.pass(message, copying, send));
        self.see();
        self.finish(settled)?;
        self.see();
        Ok(())
    }

    /// Applies committed entries to the state machine. If the disk is full, or a follower has a write stall, a later tick tries again.
    fn apply(&mut self) -> Result<()> {
        let is_stalled = self.group.machine.is_stalled();
        self.core.set_stalled(is_stalled);
        if is_stalled && !self.core.is_leader() {
            return Ok(());
        }

        while self.apply_in == 0 && !self.committed.is_empty() {
            // A change of the members takes effect before the next entry, and an anchor is held before it.
            let stop = self.committed.iter().position(|entry| is_change(&entry.data) || self.is_anchor(entry));
            let count = stop.map_or(self.committed.len(), |at| at + 1);
            let last = &self.committed[count - 1];
            let anchor = self.is_anchor(last).then_some(last.mark);
            let index = last.mark.index;
            let changed = self.core.changed_by(last)?;
            let applied = match &changed {
                None => self.group.machine.apply_with(&self.committed[..count], self.core.members()),
                Some((_, members)) => {
                    let entries: Vec<Entry> = self.committed[..count].iter().cloned().map(without_change).collect();
                    self.group.machine.apply_with(&entries, members)
                }
            };

            match applied {
                Err(error) if error.is_transient() => {
                    self.apply_in = APPLY_AGAIN_TICKS;
                    self.stuck = Some(error);
                    return Ok(());
                }
                applied => applied?,
            }

            self.stuck = None;
            self.committed.drain(..count);
            self.core.applied(index, changed);
            self.group.applied.store(index, Ordering::Relaxed);
            self.publish_members();
            if let Some(anchor) = anchor {
                self.hold_anchor(anchor);
            }
        }
        Ok(())
    }

    /// Shows new members to all threads.
    fn publish_members(&mut self) {
        let members = self.core.members();
        if members.changed_at() != self.published {
            self.published = members.changed_at();
            self.group.env.observe(&(self.group.id, MemberEvent::Applied(members.clone())));
            self.group.members.lock().clone_from(members);
            self.group.watch.notify();
        }
    }

    /// Applies committed entries, and answers the requests that are complete.
    fn finish(&mut self, settled: Committed) -> Result<()> {
        for (context, index) in settled.proofs {
            planted!(self.group.env, "raft_old_proof_counts" => for asked in &mut self.asked {
                asked.proof = asked.proof.map(|proof| proof.min(context));
            });
            for asked in self.asked.iter_mut().filter(|asked| asked.proof == Some(context)) {
                asked.proof = None;
                asked.entry = asked.entry.max(index);
            }
        }

        let group = &self.group;
        if let Some((generation, base)) = settled.restored {
            // The snapshot contains these entries.
            self.committed.clear();
            group.machine.switch_to(generation)?;
            group.snapshots.end(Some(generation));
            self.core.applied(base.index, None);
            group.applied.store(base.index, Ordering::Relaxed);
            self.publish_members();
        }

        self.committed.extend(settled.committed);
        let has_change = self.committed.iter().any(|entry| is_change(&entry.data));
        let is_awaited = self.core.is_leader() || self.group.is_prompt.load(Ordering::Relaxed);
        if is_awaited || has_change || self.committed.len() >= HELD_ENTRIES || self.unapplied_bytes() >= HELD_BYTES {
            self.apply()?;
        }

        let applied = self.core.applied_to();
        planted!(self.group.env, "raft_reply_with_earlier_entry" => let applied = applied + 1);
        planted!(self.group.env, "raft_reply_before_commit" => let applied = u64::MAX);
        // No entry commits after one of a later term. An idle log may never reach its index again.
        let is_overtaken = |lead: LeaderTerm| self.lead != Some(lead) && self.core.applied_entry().term > lead.0;
        let is_over = |of: &PendingConfirms| of.proof.is_none() && (of.entry <= applied || is_overtaken(of.lead));
        let (over, waiting): (Vec<_>, Vec<_>) = std::mem::take(&mut self.asked).into_iter().partition(is_over);
        self.asked = waiting;
        for asked in over {
            // If the node still leads the same term, its entry has committed, even if the log has dropped that entry.
            let holds = self.lead == Some(asked.lead) || self.core.term_at(asked.entry) == Some(asked.lead.0);
            answer(vec![asked], if holds { Confirmation::Reached } else { Confirmation::Lost });
        }
        Ok(())
    }

    /// Ends the leadership, and answers all requests.
    pub(super) fn end(&mut self) {
        self.group.lead.store(0, Ordering::Release);
        self.group.leader.store(0, Ordering::Release);
        if let Some(lead) = self.lead.take() {
            self.group.machine.lost(lead);
        }
        answer(std::mem::take(&mut self.asked), Confirmation::Lost);
        for (_, answer) in self.late.drain(..) {
            answer(Confirmation::Lost);
        }
    }
}

/// Explains why no write commits: this node is `full`, or the `others` are.
fn no_room(full: Option<&Error>, others: &[ReplicaId]) -> Error {
    if let Some(error) = full {
        return error.clone();
    }
    let others: Vec<String> = others.iter().map(|other| format!("node {}", other.node())).collect();
    let what = format!("the disk is full at {}: no majority takes writes", others.join(" and "));
    Error::wrap(ErrorKind::NoSpace, std::io::Error::new(std::io::ErrorKind::StorageFull, what))
}

fn answer(asked: Vec<PendingConfirms>, outcome: Confirmation) {
    for answer in asked.into_iter().flat_map(|asked| asked.answers) {
        answer(outcome);
    }
}
