//! One Raft group on a node: [`GroupShared`] is visible to other threads, and [`GroupDriver`] is owned by the worker.
//!
//! Each *round* (one pass of the worker loop) serves all of a worker's groups (see [`Node`](super::Node)) and calls the
//! [`GroupDriver`] in this order:
//!
//! ```text
//! receive messages, tick -> propose staged writes -> begin_round, and one frame for all groups is written -> end_round
//! ```
//!
//! **Leadership** lasts for one [`LeaderTerm`] and starts once the node has applied every earlier entry. When it ends,
//! the state machine is notified before it sees an entry from another leader. A leader may also [transfer] it.
//!
//! **Write stalls** never block a round. A stalled leader keeps applying entries while the layer above stops admitting
//! writes. A stalled follower defers applying and tells the leader. Writers on the leader then wait too, but only if no
//! quorum is possible without stalled followers.

mod confirmations;
mod repair;
mod splice;
mod transfer;
mod truncation;

use self::confirmations::{ConfirmationQueue, PendingConfirmations, answer_all};
use self::repair::RepairFlags;
pub use self::repair::RepairOrder;
use self::splice::Splice;
use self::transfer::{LeaderTransfer, TransferDelay};
use super::core::{Committed, PendingReady, RaftCore, ReplicaConfig};
use super::machine::{Confirmation, LeaderTerm, StateMachine};
use super::members::{MemberEvent, Members, TargetMembership, is_change, without_change};
use super::pin::Pins;
use super::snapshot::Snapshots;
use super::types::{Entry, EntryId, Generation, GroupId, ReplicaId};
use super::wire::format::{Message, MessageKind};
use crate::raft::knobs;
use aidb_engine::base::sorted_map::SortedMap;
use aidb_engine::base::{Error, ErrorKind, Result, logging};
use aidb_engine::log::Lsn;
use aidb_engine::log::notifier::Notifier;
use aidb_env::planted;
use aidb_env::{Env, Mutex, Net, NodeId, hooks};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// Ticks between two attempts to apply committed entries when the disk is full.
const APPLY_RETRY_TICKS: u32 = 10;
/// Ticks for which a node with readers keeps its log short after running out of disk space.
const LOW_SPACE_TICKS: u32 = 50;
/// Maximum number of peers whose progress is published to other threads.
const MATCH_INDEXES_MAX: usize = 32;

/// Group state shared between threads. 0 means none.
pub(super) struct GroupShared {
    pub(super) id: GroupId,
    /// The local replica's ID.
    replica: AtomicU64,
    pub(super) env: Env,
    pub(super) machine: Arc<dyn StateMachine>,
    pub(super) snapshots: Snapshots,
    pub(super) watch: Arc<Notifier>,
    pub(super) lead: AtomicU64,
    pub(super) leader: AtomicU64,
    pub(super) term: AtomicU64,
    pub(super) applied: AtomicU64,
    pub(super) last: AtomicU64,
    /// The leadership is being transferred, so no thread starts new work.
    pub(super) is_transferring: AtomicBool,
    pub(super) pins: Pins,
    /// Whether the group has started on this node. Until then it neither sends nor receives messages.
    pub(super) has_begun: AtomicBool,
    /// The replica is recovering.
    pub(super) is_new: AtomicBool,
    /// The node has no space for more entries.
    pub(super) is_full: AtomicBool,
    /// Whether this leader needs a write-stalled follower to reach a quorum.
    pub(super) awaits_stalled: AtomicBool,
    /// Each peer's last log index, as known to the leader.
    pub(super) match_indexes: [AtomicU64; MATCH_INDEXES_MAX],
    pub(super) members: Mutex<Members>,
    /// The last target membership.
    pub(super) target: Mutex<Option<TargetMembership>>,
    /// Sequence numbers of the last target that changed the members, and of the last one that this leader reached.
    pub(super) target_number: AtomicU64,
    pub(super) settled: AtomicU64,
    /// The application reads from this replica even without a leader.
    pub(super) has_readers: AtomicBool,
    /// The group keeps its log short on a full disk. That frees a file only if all groups of the node do so.
    pub(super) trims_log_when_full: AtomicBool,
    /// Bytes of log retained for local readers, unless the disk is full.
    pub(super) history_bytes: AtomicU64,
    /// Bytes of log retained for standbys; see `group::truncation`.
    pub(super) standby_bytes: AtomicU64,
    /// Set when readers are waiting on a follower, so that commits are broadcast and applied immediately.
    pub(super) is_prompt: AtomicBool,
    /// The term whose leadership the next tick tries to transfer.
    pub(super) unwanted_lead: AtomicU64,
    /// The term whose leadership does not return to the preferred leader, 0 for none.
    pub(super) kept_lead: AtomicU64,
    pub(super) repair: RepairFlags,
}

impl GroupShared {
    pub(super) fn new(
        env: &Env,
        machine: Arc<dyn StateMachine>,
        snapshots: Snapshots,
        watch: Arc<Notifier>,
        core: &RaftCore,
    ) -> GroupShared {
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
            match_indexes: Default::default(),
            members: Mutex::new(core.members().clone()),
            target: Mutex::new(None),
            target_number: AtomicU64::new(0),
            settled: AtomicU64::new(0),
            has_readers: AtomicBool::new(false),
            trims_log_when_full: AtomicBool::new(false),
            history_bytes: AtomicU64::new(0),
            standby_bytes: AtomicU64::new(0),
            is_prompt: AtomicBool::new(false),
            unwanted_lead: AtomicU64::new(0),
            kept_lead: AtomicU64::new(0),
            repair: RepairFlags::new(core.lacks_data()),
        }
    }

    /// Returns this node's replica.
    pub(super) fn replica(&self) -> ReplicaId {
        ReplicaId(self.replica.load(Ordering::Acquire))
    }

    /// Returns the term in which this node leads the group.
    pub(super) fn leader_term(&self) -> Option<LeaderTerm> {
        let term = self.lead.load(Ordering::Acquire);
        (term != 0).then_some(LeaderTerm(term))
    }

    /// Sends a message. For a snapshot, offers the current data and records the receiver in `catching_up`.
    fn send(
        &self,
        mut message: Message,
        catching_up: &mut SortedMap<ReplicaId, u64>,
        send: &mut dyn FnMut(GroupId, &Message),
    ) {
        if message.kind == MessageKind::InstallSnapshot {
            catching_up.insert(message.receiver(), message.index);
            self.snapshots.offer(&message);
            return;
        }

        if self.is_full.load(Ordering::Relaxed) {
            message.put_disk_full();
        }
        send(self.id, &message);
    }
}

/// Group state that is owned by the worker and advanced in each round.
pub(super) struct GroupDriver {
    pub(super) group: Arc<GroupShared>,
    pub(super) core: RaftCore,
    pub(super) preferred: NodeId,
    /// The target membership, with its number.
    pub(super) target: Option<(u64, TargetMembership)>,
    /// Index of the last membership change published to other threads.
    published_change: u64,
    pub(super) lead: Option<LeaderTerm>,
    /// The last entry proposed, or the last one in the log when the leadership began.
    proposed: u64,
    /// A membership change is waiting for the staged writes to be proposed.
    pub(super) is_change_deferred: bool,
    pub(super) confirms: ConfirmationQueue,
    /// A message has arrived for the next round.
    has_input: bool,
    /// Committed entries that are not applied yet.
    committed: Vec<Entry>,
    /// The error from the last apply attempt, and the ticks until the next retry.
    apply_error: Option<Error>,
    apply_backoff_ticks: u32,
    /// Whether the state machine has been told that a full disk is blocking commits.
    are_writes_blocked: bool,
    /// Counts down from [`LOW_SPACE_TICKS`].
    low_space_ticks: u32,
    /// The snapshot index offered to each follower that has not caught up yet.
    catching_up: SortedMap<ReplicaId, u64>,
    pub(super) transfer: Option<LeaderTransfer>,
    transfer_delay: TransferDelay,
    /// The follower that has asked for leadership since the last tick.
    requested_by: Option<ReplicaId>,
    /// The applied index at each of the last ticks, oldest first.
    recently_applied: [u64; transfer::LAG_TICKS_MAX],
    splice: Splice,
}

impl GroupDriver {
    pub(super) fn new(group: Arc<GroupShared>, core: RaftCore, preferred: NodeId) -> GroupDriver {
        GroupDriver {
            published_change: core.members().changed_at(),
            group,
            core,
            preferred,
            target: None,
            lead: None,
            proposed: 0,
            is_change_deferred: false,
            confirms: ConfirmationQueue::default(),
            has_input: false,
            committed: Vec::new(),
            apply_error: None,
            apply_backoff_ticks: 0,
            are_writes_blocked: false,
            low_space_ticks: 0,
            catching_up: SortedMap::new(),
            transfer: None,
            transfer_delay: TransferDelay::default(),
            requested_by: None,
            recently_applied: Default::default(),
            splice: Splice::default(),
        }
    }

    /// Replaces the replica by an empty one with a higher number, and adds its tombstone to `frame`. Once that is
    /// durable, the caller [drops](Self::drop_previous_data) the data.
    ///
    /// # Errors
    /// Same as [`RaftCore::new`].
    pub(super) fn renew(&mut self, replica: ReplicaId, frame: &mut Vec<u8>) -> Result<()> {
        let group = self.group.clone();
        planted!("raft_replica_number_reused" => let replica = self.core.own());

        // End all work of the current replica.
        self.end();
        group.snapshots.withdraw();
        group.snapshots.drop_anchor();
        group.snapshots.end(None);

        // Start the empty one. Only the target and the preferred leader carry over.
        let log = self.core.log().successor(frame, replica, group.machine.new_life());
        let config = ReplicaConfig { replica, nodes: 0, members: Members::default(), preferred: self.preferred };
        let core = RaftCore::new(log, config, 0, group.env.rand_u64())?;
        *self = GroupDriver { target: self.target.take(), ..GroupDriver::new(group.clone(), core, self.preferred) };

        // Publish it to other threads.
        *group.members.lock() = Members::default();
        hooks::observe(&(group.id, MemberEvent::Renewed(replica)));
        group.applied.store(0, Ordering::Relaxed);
        group.is_transferring.store(false, Ordering::Release);
        group.replica.store(replica.0, Ordering::Release);
        self.publish_state();
        group.watch.notify();
        hooks::reached("raft.replica_renewed");
        Ok(())
    }

    /// Drops the data of the replica that this one has [replaced](Self::renew).
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub(super) fn drop_previous_data(&mut self) -> Result<()> {
        self.group.machine.switch_to(self.core.log().generation())
    }

    /// Switches the log to the data of a completed snapshot, or to the entry after which the cluster begins.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub(super) fn install_snapshot(&mut self) -> Result<()> {
        if let Some(offer) = self.core.bootstrap_offer() {
            let empty = (self.group.machine.new_life(), self.core.members().clone());
            let is_installed = self.core.install_snapshot(offer, empty);
            assert!(is_installed, "no leader is elected before all nodes have connected");
        }

        let Some((offer, generation)) = self.group.snapshots.completed() else { return Ok(()) };
        if self.core.is_replacing() || self.core.is_repaired_by(&offer) {
            // A repair installs its snapshot itself, and keeps the later entries.
            return Ok(());
        }

        let members = self.members_of(generation)?;
        let is_for_this_replica = offer.receiver() == self.core.own();
        let is_installed = is_for_this_replica && self.core.install_snapshot(offer, (generation, members));
        if !is_installed {
            self.group.snapshots.end(None);
            self.core.back_off();
        }
        Ok(())
    }

    /// Returns the members that a received snapshot records, or else the current ones.
    fn members_of(&self, generation: Generation) -> Result<Members> {
        let recorded = self.group.machine.members(generation)?;
        Ok(recorded.unwrap_or_else(|| self.core.members().clone()))
    }

    /// Handles a message from another node, unless it is for a replica that was replaced since it arrived.
    pub(super) fn step(&mut self, message: Message, net: &dyn Net) -> Result<()> {
        if message.receiver() != self.core.own() {
            return Ok(());
        }

        if message.kind == MessageKind::TimeoutNow && message.refuses {
            if self.lead == Some(LeaderTerm(message.term)) {
                self.requested_by = Some(message.sender());
            }
            return Ok(());
        }

        for entry in &message.entries {
            match self.group.machine.admit(entry) {
                Ok(()) => {}
                // Drop the message, since the leader will retransmit it.
                Err(error) if error.is_transient() => return Ok(()),
                Err(error) => return Err(error),
            }
        }

        hooks::observe(&self.group.id);
        self.has_input = true;
        let was_recovering = self.core.is_recovering();
        self.core.step_with_backpressure(message, net)?;

        if was_recovering && !self.core.is_recovering() {
            hooks::reached("raft.cluster_found_new");
        }
        Ok(())
    }

    /// Handles a peer process exiting. Neighbouring groups get different successors.
    pub(super) fn node_ended(&mut self, node: NodeId) {
        self.has_input = true;
        self.core.node_ended(node, self.group.id.index());
    }

    /// Returns whether this group has work other than the tick, and clears the new-message flag. The caller must then
    /// run the round.
    pub(super) fn take_has_input(&mut self) -> bool {
        std::mem::take(&mut self.has_input) || self.confirms.queued_count() > 0 || self.is_draining_on_request()
    }

    /// Returns why committed entries are not applied, if the disk is full.
    pub(super) fn apply_error(&self) -> Option<&Error> {
        self.apply_error.as_ref()
    }

    /// Returns the bytes of the committed entries that are not applied yet.
    pub(super) fn unapplied_bytes(&self) -> usize {
        self.committed.iter().map(|entry| entry.data.len()).sum()
    }

    /// Records whether the disk is full, and tells the state machine whether writes can commit.
    pub(super) fn report_space(&mut self, shortage: Option<&Error>) {
        let is_full = shortage.is_some();
        self.group.is_full.store(is_full, Ordering::Relaxed);
        if is_full && self.group.trims_log_when_full.load(Ordering::Relaxed) {
            self.low_space_ticks = LOW_SPACE_TICKS;
        }

        // Only notify the state machine when the status changes.
        let blocked_by = self.core.commits_blocked_by(is_full);
        if blocked_by.is_some() == self.are_writes_blocked {
            return;
        }

        self.are_writes_blocked = blocked_by.is_some();
        match blocked_by {
            Some(full_replicas) => self.group.machine.has_room(Err(no_space_error(shortage, &full_replicas))),
            None => self.group.machine.has_room(Ok(())),
        }
    }

    /// Advances the clock by one tick. `keeps_lead` is set if no other node is preferred as leader.
    pub(super) fn tick(&mut self, is_stopping: bool, keeps_lead: bool) -> Result<()> {
        if !self.core.has_begun() {
            return Ok(());
        }

        self.apply_backoff_ticks = self.apply_backoff_ticks.saturating_sub(1);
        self.low_space_ticks = self.low_space_ticks.saturating_sub(1);
        self.apply()?;

        self.core.tick();
        if self.group.has_readers.load(Ordering::Relaxed) && !self.group.is_full.load(Ordering::Relaxed) {
            self.core.record_commit();
        }

        if self.transfer.is_some() {
            self.tick_transfer();
        } else {
            self.consider_transfer(is_stopping, keeps_lead);
        }
        self.requested_by = None;
        self.recently_applied.copy_within(1.., 0);
        self.recently_applied[transfer::LAG_TICKS_MAX - 1] = self.core.applied_to();

        self.offer_repairs();
        self.tick_splice();
        self.change_members();
        Ok(())
    }

    /// Publishes the leader and the term, and notifies watchers and state machine of changes.
    pub(super) fn publish_state(&mut self) {
        self.core.set_prompt(self.group.is_prompt.load(Ordering::Relaxed));
        let lead = self.core.lead().map(LeaderTerm);
        if self.lead != lead {
            self.change_leadership(lead);
            hooks::observe(&lead);
        }

        let group = &self.group;
        let (leader, term) = self.core.leader();
        let watched = [
            (&group.lead, self.lead.map_or(0, |lead| lead.0)),
            (&group.leader, leader.map_or(0, |leader| leader.node().0)),
            (&group.term, term),
        ];
        let mut has_changed = false;
        for (published, current) in watched {
            has_changed |= published.swap(current, Ordering::AcqRel) != current;
        }

        group.last.store(self.core.last(), Ordering::Relaxed);
        let match_indexes = self.core.others().map(|other| self.core.match_index(other));
        for (published, current) in group.match_indexes.iter().zip(match_indexes.chain(std::iter::repeat(0))) {
            published.store(current, Ordering::Relaxed);
        }
        group.is_new.store(self.core.is_new(), Ordering::Release);
        group.awaits_stalled.store(self.core.needs_stalled_follower(), Ordering::Relaxed);

        if has_changed {
            group.watch.notify();
        }
    }

    /// Ends the current leadership, if there is one, and begins `lead`.
    fn change_leadership(&mut self, lead: Option<LeaderTerm>) {
        let group = &self.group;
        if let Some(lost) = self.lead {
            group.lead.store(0, Ordering::Release);
            group.machine.lost(lost);
            group.snapshots.orphan();
            self.catching_up.clear();

            let transfer = self.transfer.take();
            let is_transferred = transfer.is_some_and(|transfer| transfer.is_handed_over);
            logging::debug!(group = group.id.0, term = lost.0, is_transferred, "lost leadership");
            group.is_transferring.store(false, Ordering::Release);
            self.confirms.fail_queued();
        }

        // Keep the requests that are waiting for an entry, because it may still commit.
        self.confirms.fail_reads();

        self.lead = lead;
        self.proposed = self.core.last();
        if lead.is_some() {
            group.machine.lead_begins(self.proposed + 1);
        }
    }

    /// Proposes the staged writes if a caller has requested confirmation or `always` is set, and records what each
    /// caller is waiting for. `reserve` reserves log space for an entry of the given size. If there is none, the node
    /// steps down, so that writers see an unknown outcome and the other nodes can serve reads.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub(super) fn propose(&mut self, always: bool, reserve: &mut dyn FnMut(usize) -> Result<bool>) -> Result<()> {
        if self.confirms.queued_count() == 0 && !always {
            return Ok(());
        }
        let Some(lead) = self.lead else {
            self.confirms.fail_queued();
            return Ok(());
        };
        if self.core.is_transferring() {
            // raft-rs would drop the proposals. The requests wait for the end of the transfer.
            return Ok(());
        }

        let mut has_proposed = false;
        while let Some(data) = self.group.machine.staged(lead) {
            assert!(!data.is_empty(), "empty entries are reserved for Raft");
            if !reserve(data.len())? {
                self.core.resign();
                self.publish_state();
                return Ok(());
            }
            self.proposed = self.core.propose(data);
            has_proposed = true;
        }

        if std::mem::take(&mut self.is_change_deferred) {
            self.change_members();
        }

        let requests = self.confirms.take_queued(lead);
        if requests.is_empty() {
            return Ok(());
        }
        planted!("raft_read_without_proof" => if !has_proposed {
            for (_, answer) in requests {
                answer(Confirmation::Reached);
            }
            return Ok(());
        });

        // Committing a new entry confirms leadership. If nothing was proposed, use a read index instead.
        let read_context = if has_proposed { None } else { Some(self.core.read_index()) };
        let answers = requests.into_iter().map(|(_, answer)| answer).collect();
        self.confirms.add_in_flight(PendingConfirmations { lead, entry: self.proposed, read_context, answers });
        Ok(())
    }

    /// Sends the messages that need no sync, and appends the state that must be persisted to `frame`.
    pub(super) fn begin_round(&mut self, frame: &mut Vec<u8>, send: &mut dyn FnMut(GroupId, &Message)) -> PendingReady {
        let group = &self.group;
        let catching_up = &mut self.catching_up;
        self.core.begin(frame, &mut |message| group.send(message, catching_up, send))
    }

    /// Continues once the frame is durable at `lsn`: sends the other messages, applies committed entries, and answers
    /// requests.
    pub(super) fn end_round(
        &mut self,
        ready: PendingReady,
        lsn: Lsn,
        send: &mut dyn FnMut(GroupId, &Message),
    ) -> Result<()> {
        let group = &self.group;
        let catching_up = &mut self.catching_up;
        let Committed { restored, entries, read_indexes } =
            self.core.end(ready, lsn, &mut |message| group.send(message, catching_up, send));

        // The state machine learns of a lost leadership before it gets an entry from another leader.
        self.publish_state();

        for (context, index) in read_indexes {
            self.confirms.record_read_index(context, index);
        }
        if let Some((generation, base)) = restored {
            self.switch_to_snapshot(generation, base)?;
        }

        self.committed.extend(entries);
        if self.should_apply_now() {
            self.apply()?;
        }
        self.answer_decided();

        // A leadership begins once the first entry of its term is applied.
        self.publish_state();
        Ok(())
    }

    /// Switches the state machine to the snapshot at `base`. The log must already have recorded `generation` durably
    /// (D6).
    fn switch_to_snapshot(&mut self, generation: Generation, base: EntryId) -> Result<()> {
        assert_eq!(self.core.log().generation(), generation, "the log must record a generation before it is used (D6)");

        // The snapshot contains these entries.
        self.discard_committed();
        self.group.machine.switch_to(generation)?;
        self.group.snapshots.end(Some(generation));

        self.core.applied(base.index, None);
        self.group.applied.store(base.index, Ordering::Relaxed);
        self.publish_members();
        Ok(())
    }

    /// Drops the unapplied entries together with their error, which would otherwise keep the worker from accepting any
    /// more.
    fn discard_committed(&mut self) {
        self.committed.clear();
        self.apply_error = None;
    }

    /// Returns whether the committed entries cannot wait for the next tick.
    fn should_apply_now(&self) -> bool {
        let is_awaited = self.core.is_leader() || self.group.is_prompt.load(Ordering::Relaxed);
        let has_change = self.committed.iter().any(|entry| is_change(&entry.data));
        is_awaited
            || has_change
            || knobs::BUFFERED_ENTRIES_MAX.is_reached(self.committed.len())
            || knobs::BUFFERED_BYTES_MAX.is_reached(self.unapplied_bytes())
    }

    /// Applies committed entries to the state machine. If the disk is full, or a follower has a write stall, a later
    /// tick tries again.
    fn apply(&mut self) -> Result<()> {
        let is_stalled = self.group.machine.is_stalled();
        self.core.set_stalled(is_stalled);
        if is_stalled && !self.core.is_leader() {
            return Ok(());
        }

        while self.apply_backoff_ticks == 0 && !self.committed.is_empty() {
            self.apply_batch()?;
        }
        Ok(())
    }

    /// Applies the next committed entries in one batch. Backs off if the disk is full.
    fn apply_batch(&mut self) -> Result<()> {
        // End the batch at a membership change or an anchor (see `splice`), since both must take effect before the next
        // entry.
        let ends_batch = |entry: &Entry| is_change(&entry.data) || self.is_anchor(entry);
        let count = self.committed.iter().position(ends_batch).map_or(self.committed.len(), |at| at + 1);
        let batch = &self.committed[..count];

        let last_entry = &batch[count - 1];
        let last = last_entry.mark;
        let is_anchor = self.is_anchor(last_entry);
        let change = self.core.changed_by(last_entry)?;
        debug_assert!(
            self.lead.is_none_or(|lead| last.term <= lead.0),
            "a leader must step down before applying entries from a later term"
        );

        let applied = match &change {
            None => self.group.machine.apply(batch, self.core.members()),
            Some((_, members)) => {
                let entries: Vec<Entry> = batch.iter().cloned().map(without_change).collect();
                self.group.machine.apply(&entries, members)
            }
        };
        match applied {
            Ok(()) => self.apply_error = None,
            Err(error) if error.is_transient() => {
                self.apply_backoff_ticks = APPLY_RETRY_TICKS;
                self.apply_error = Some(error);
                return Ok(());
            }
            Err(error) => return Err(error),
        }

        self.committed.drain(..count);
        self.core.applied(last.index, change);
        self.group.applied.store(last.index, Ordering::Relaxed);
        self.publish_members();
        if is_anchor {
            self.hold_anchor(last);
        }
        Ok(())
    }

    /// Publishes a membership change to other threads.
    fn publish_members(&mut self) {
        let members = self.core.members();
        if members.changed_at() != self.published_change {
            self.published_change = members.changed_at();
            hooks::observe(&(self.group.id, MemberEvent::Applied(members.clone())));
            self.group.members.lock().clone_from(members);
            self.group.watch.notify();
        }
    }

    /// Answers the confirmation requests whose outcome is now known.
    fn answer_decided(&mut self) {
        let applied = self.core.applied_to();
        planted!("raft_reply_with_earlier_entry" => let applied = applied + 1);
        planted!("raft_reply_before_commit" => let applied = u64::MAX);

        // An entry cannot commit after one from a later term, and an idle log may never reach its index again.
        let is_superseded = |lead: LeaderTerm| self.lead != Some(lead) && self.core.applied_entry().term > lead.0;
        let is_decided = |pending: &PendingConfirmations| {
            pending.read_context.is_none() && (pending.entry <= applied || is_superseded(pending.lead))
        };

        for pending in self.confirms.take_in_flight(is_decided) {
            // If the node still leads the same term, its entry has committed, even if the log has dropped that entry.
            let still_leads = self.lead == Some(pending.lead);
            let has_committed = still_leads || self.core.term_at(pending.entry) == Some(pending.lead.0);
            let outcome = if has_committed { Confirmation::Reached } else { Confirmation::Lost };
            answer_all(vec![pending], outcome);
        }
    }

    /// Ends the leadership, and answers all requests.
    pub(super) fn end(&mut self) {
        self.group.lead.store(0, Ordering::Release);
        self.group.leader.store(0, Ordering::Release);
        if let Some(lead) = self.lead.take() {
            self.group.machine.lost(lead);
        }
        self.confirms.fail_all();
    }
}

/// Returns the error for writes blocked by a full disk, either locally (`shortage`) or on the peers in `others`.
fn no_space_error(shortage: Option<&Error>, others: &[ReplicaId]) -> Error {
    if let Some(error) = shortage {
        return error.clone();
    }

    let others: Vec<String> = others.iter().map(|other| format!("node {}", other.node())).collect();
    let message = format!("the disk is full at {}: no majority can accept writes", others.join(" and "));
    Error::wrap(ErrorKind::NoSpace, std::io::Error::new(std::io::ErrorKind::StorageFull, message))
}
