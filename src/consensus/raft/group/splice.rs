//! *Spliced* snapshots: when every replica is partly corrupt, the leader assembles a snapshot from their readable
//! parts.
//!
//! ```text
//! leader            has unreadable data and a corrupt follower: appends an empty entry, the *anchor*
//! corrupt replicas  apply up to the anchor and hold their data there; followers then pause and request a snapshot
//! leader            offers the anchor's snapshot, relaying unreadable chunks from other replicas (`snapshot::relay`)
//! ```
//!
//! The first follower to install the snapshot is healthy again, takes over leadership, and repairs the others in the
//! usual way. Lagging and new replicas receive the same snapshot, but one that joins after the anchor must wait for the
//! attempt to end.
//!
//! **Invariant:** all parts of a snapshot are taken at the same index, and no range is omitted. **Tripped by**
//! `repair_skips_unreadable_range`.
//!
//! **Limits:** if no replica can read some range, the attempt fails and the backoff doubles.

use super::GroupDriver;
use super::repair::RepairOrder;
use crate::raft::members::Members;
use crate::raft::types::{Entry, EntryId, ReplicaId};
use crate::raft::wire::format::Fitness;
use std::sync::atomic::Ordering::Relaxed;

/// Number of ticks allowed for replicas to learn each other's conditions.
const CONDITION_TICKS: u64 = 15;
/// A leader drops its anchor after this many ticks without a transfer.
const IDLE_TICKS: u64 = 30;
/// Backoff between attempts. It doubles, up to half an hour, whenever a range is unreadable on every replica.
const BACKOFF_TICKS_MIN: u64 = 30;
const BACKOFF_TICKS_MAX: u64 = 18_000;
/// Cap on the failure count, which bounds the backoff shift.
const FAILURES_MAX: u32 = 16;

/// State of a replica's attempts to splice a snapshot. Times are in ticks.
#[derive(Default)]
pub(super) struct Splice {
    ticks: u64,
    /// The anchor that this leader has appended but not yet applied.
    proposed: Option<EntryId>,
    /// When the replica reached its anchor.
    held_at: u64,
    /// The membership at the anchor.
    members: Members,
    /// When a snapshot transfer last used the anchor.
    used_at: u64,
    /// The earliest time for the next attempt.
    next_attempt_at: u64,
    failures: u32,
}

impl GroupDriver {
    /// Returns whether `entry` is an anchor, at which this replica must snapshot its data.
    pub(super) fn is_anchor(&self, entry: &Entry) -> bool {
        if !entry.data.is_empty() || !self.core.fitness().has_damaged_data() {
            return false;
        }
        if self.core.is_leader() {
            return self.splice.proposed == Some(entry.mark);
        }

        let (_, term) = self.core.leader();
        entry.mark.term == term && self.core.anchor_of_unreadable_leader().is_some()
    }

    /// Snapshots the data, which must have been applied exactly up to `anchor`.
    pub(super) fn hold_anchor(&mut self, anchor: EntryId) {
        assert_eq!(anchor.index, self.core.applied_to(), "all snapshot chunks must be from the same index");

        self.group.snapshots.hold_anchor(anchor.index);
        self.core.set_anchor(Some(anchor));
        self.splice.proposed = None;
        self.splice.members = self.core.members().clone();
        self.splice.held_at = self.splice.ticks;
        self.splice.used_at = self.splice.ticks;

        if self.core.is_leader() {
            // Earlier offers would fail on reaching the corruption.
            self.withdraw_offers();
        } else if self.group.repair.order.load(Relaxed) == RepairOrder::Copy as u8 {
            // raft-rs returns the later entries again when the pause ends.
            self.core.pause_at_anchor();
            self.discard_committed();
        }
    }

    /// Starts, advances or ends a splice attempt. Call it on every tick.
    pub(super) fn tick_splice(&mut self) {
        self.splice.ticks += 1;
        let is_source = self.core.lead().is_some() && self.core.fitness() == Fitness::Unreadable;
        if !is_source {
            self.splice.proposed = None;
            self.splice.next_attempt_at = self.splice.next_attempt_at.max(self.splice.ticks + CONDITION_TICKS);
        }

        match self.core.anchor() {
            None if is_source => self.propose_anchor(),
            None => {}
            Some(anchor) if is_source && self.core.lead() == Some(anchor.term) => self.offer_anchor(anchor),
            Some(anchor) if self.leader_holds_anchor(anchor) => {}
            Some(_) => self.drop_anchor(),
        }

        self.group.repair.is_splicing.store(self.core.anchor().is_some(), Relaxed);
    }

    /// Appends an anchor if a follower is also corrupt and an attempt is due.
    fn propose_anchor(&mut self) {
        let has_damaged_follower = self.core.conditions().any(|(_, condition)| condition.fitness.has_damaged_data());
        let is_due = self.splice.proposed.is_none() && self.splice.ticks >= self.splice.next_attempt_at;
        let can_propose = self.transfer.is_none() && !self.core.is_transferring() && !self.group.is_full.load(Relaxed);
        if !has_damaged_follower || !is_due || !can_propose {
            return;
        }

        // Staged writes may depend on getting the next index. If so, retry on the next tick.
        if !self.group.machine.yield_index() {
            return;
        }

        let index = self.core.propose(Vec::new());
        let (_, term) = self.core.leader();
        self.splice.proposed = Some(EntryId { index, term });
    }

    /// Offers the anchor snapshot to waiting followers, and ends the attempt if it has failed, expired or gone idle.
    fn offer_anchor(&mut self, anchor: EntryId) {
        let now = self.splice.ticks;
        let snapshots = &self.group.snapshots;

        let mut holders: Vec<ReplicaId> = Vec::new();
        for (follower, condition) in self.core.conditions() {
            let is_at_anchor = condition.anchor == anchor.index;
            if is_at_anchor {
                holders.push(follower);
            }

            let can_install = condition.asks_for_snapshot && (is_at_anchor || condition.fitness == Fitness::Empty);
            if can_install && !snapshots.is_offered(follower) {
                self.offer_to(follower, anchor);
            }
            // A replica rejects a snapshot that does not list it, so its retries must not keep the anchor alive.
            if snapshots.is_offered(follower) && self.splice.members.contains(follower) {
                self.splice.used_at = now;
            }
        }
        snapshots.set_holders(holders);

        let has_failed = now - self.splice.held_at >= CONDITION_TICKS && snapshots.is_missing_chunk();
        // The snapshot is useless once the entries that follow it have been truncated.
        let is_expired = self.core.log().entries().base().index > anchor.index;
        let is_idle = now - self.splice.used_at >= IDLE_TICKS;
        if has_failed || is_expired || is_idle {
            self.end_attempt(has_failed);
        }
    }

    /// Drops this leader's anchor and offers, and starts the backoff before the next attempt.
    fn end_attempt(&mut self, has_failed: bool) {
        if has_failed {
            self.splice.failures = (self.splice.failures + 1).min(FAILURES_MAX);
        }
        let backoff_ticks = (BACKOFF_TICKS_MIN << self.splice.failures).min(BACKOFF_TICKS_MAX);
        self.splice.next_attempt_at = self.splice.ticks + backoff_ticks;

        self.withdraw_offers();
        self.drop_anchor();
    }

    /// Returns whether this corrupt follower's leader still holds the same anchor, allowing for the delay until a
    /// heartbeat reports it.
    fn leader_holds_anchor(&self, anchor: EntryId) -> bool {
        if self.core.is_leader() || !self.core.fitness().has_damaged_data() {
            return false;
        }
        let Some(leaders_anchor) = self.core.anchor_of_unreadable_leader() else { return false };

        let is_recent = self.splice.ticks - self.splice.held_at < CONDITION_TICKS;
        leaders_anchor == anchor.index || is_recent
    }

    fn drop_anchor(&mut self) {
        self.core.set_anchor(None);
        self.group.snapshots.drop_anchor();
    }

    /// Withdraws all offers. raft-rs makes new ones for followers that need truncated entries.
    fn withdraw_offers(&mut self) {
        self.group.snapshots.withdraw();

        let followers: Vec<ReplicaId> = self.core.others().collect();
        for follower in followers {
            if self.core.awaits_snapshot(follower) {
                self.core.report_snapshot_failure(follower);
            }
        }
    }
}
