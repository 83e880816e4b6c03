//! [`LeaderTransfer`]: graceful leadership transfer.
//!
//! Each group has a *preferred leader*. Any other leader transfers leadership to it once it has been reachable for a
//! while, and a node that is shutting down transfers every group it leads. Once a transfer starts, no thread begins new
//! work in this term. The leader commits in-flight work, waits for callers to release their leadership
//! [pins](crate::raft::pin), and then sends TimeoutNow to the target. If the target is not elected, the leader resumes.
//!
//! A follower may also ask for leadership, which it gets on the next tick if it has caught up and is as fit.
//!
//! The time for which the preferred leader must be reachable doubles after each transfer, so a flapping node causes few
//! elections.

use super::GroupDriver;
use crate::raft::knobs;
use crate::raft::machine::LeaderTerm;
use crate::raft::types::ReplicaId;
use crate::raft::wire::format::Fitness;
use aidb_env::planted;
use aidb_env::{NodeId, hooks};
use std::sync::atomic::Ordering;

/// Maximum number of ticks for which the preferred leader must be reachable before a transfer.
const DELAY_TICKS_MAX: u32 = 1200;
/// How many ticks the target of an optional transfer may lag, since writes stop while it catches up.
pub(super) const LAG_TICKS_MAX: usize = 4;

/// A leadership transfer in progress.
pub(in crate::raft) struct LeaderTransfer {
    to: ReplicaId,
    /// Ticks since new work was blocked. Threads about to start some have one tick to finish.
    ticks: u32,
    /// Whether `to` has asked for the transfer.
    is_requested: bool,
    /// Whether the transfer has been passed to raft-rs, which sends TimeoutNow once `to` has caught up.
    pub(super) is_handed_over: bool,
}

/// The backoff before a non-urgent transfer.
pub(super) struct TransferDelay {
    elapsed_ticks: u32,
    needed_ticks: u32,
}

impl Default for TransferDelay {
    fn default() -> TransferDelay {
        TransferDelay { elapsed_ticks: 0, needed_ticks: knobs::TRANSFER_DELAY_TICKS_MIN.get() }
    }
}

impl TransferDelay {
    /// Advances by one tick, and returns whether the delay has elapsed.
    fn tick(&mut self) -> bool {
        self.elapsed_ticks += 1;
        knobs::TRANSFER_DELAY_TICKS_MIN.record(self.elapsed_ticks >= self.needed_ticks)
    }

    fn restart(&mut self) {
        self.elapsed_ticks = 0;
    }

    /// Shortens the delay by one tick, so that transfers long ago do not hold up the next one.
    fn relax(&mut self) {
        self.restart();
        self.needed_ticks = (self.needed_ticks - 1).max(knobs::TRANSFER_DELAY_TICKS_MIN.get());
    }

    fn restart_doubled(&mut self) {
        self.restart();
        self.needed_ticks = (self.needed_ticks * 2).min(DELAY_TICKS_MAX);
    }
}

impl GroupDriver {
    /// Sets the preferred leader, and resets the transfer backoff if it changed.
    pub(in crate::raft) fn prefer(&mut self, node: NodeId) {
        if self.preferred != node {
            self.preferred = node;
            self.transfer_delay = TransferDelay::default();
        }
        self.core.prefer(node);
    }

    /// Starts a transfer if another node should lead. `keeps_lead` is set if no other node is preferred as leader.
    pub(in crate::raft) fn consider_transfer(&mut self, is_stopping: bool, keeps_lead: bool) {
        if self.lead.is_none() || self.transfer.is_some() {
            return;
        }
        let Some(to) = self.choose_successor(is_stopping, keeps_lead) else { return };

        let is_requested = self.requested_by == Some(to);
        if !is_requested {
            self.transfer_delay.restart_doubled();
        }
        // Someone is waiting for these, so they rely on pins alone and skip the first tick.
        let ticks = u32::from(is_stopping || is_requested);
        self.transfer = Some(LeaderTransfer { to, ticks, is_requested, is_handed_over: false });
        self.group.is_transferring.store(true, Ordering::SeqCst);
        self.group.watch.notify();
    }

    /// Returns the replica to transfer leadership to, if a transfer is due. Also advances the backoff.
    fn choose_successor(&mut self, is_stopping: bool, keeps_lead: bool) -> Option<ReplicaId> {
        let core = &self.core;
        let best = core.best_successor();

        // These reasons require an immediate transfer.
        let unwanted = LeaderTerm(self.group.unwanted_lead.swap(0, Ordering::Relaxed));
        let is_unwanted = self.lead == Some(unwanted);
        let is_full = self.group.is_full.load(Ordering::Relaxed);
        let is_voter = core.members().votes(core.own());
        let has_fitter = best.is_some_and(|best| core.condition_of(best).fitness < core.fitness());
        planted!("repair_unfit_leader_stays" => let has_fitter = false);
        if is_stopping || is_unwanted || is_full || core.needs_later_term() || !is_voter || has_fitter {
            return best;
        }

        if core.anchor().is_some() {
            // A transfer would abort the spliced snapshot.
            return None;
        }
        if core.strands_follower() {
            // Another corrupt replica may still have the entries.
            let is_due = self.transfer_delay.tick();
            if is_due && best.is_none() && self.core.step_aside_for_empty_follower() {
                self.transfer_delay.restart_doubled();
                self.publish_state();
            }
            return if is_due { best } else { None };
        }

        // A few entries can still take long to arrive, if they are large or the link is slow.
        let keeps_up = |replica| core.match_index(replica) >= self.recently_applied[0];
        if let Some(requester) = self.requested_by
            && keeps_up(requester)
            && core.successors().any(|successor| successor == requester)
            && core.condition_of(requester).fitness <= core.fitness()
        {
            return Some(requester);
        }
        if keeps_lead || self.lead == Some(LeaderTerm(self.group.kept_lead.load(Ordering::Relaxed))) {
            self.transfer_delay.relax();
            return None;
        }

        let is_preferred = |replica: &ReplicaId| {
            replica.node() == self.preferred && core.condition_of(*replica).fitness == Fitness::Fit
        };
        let Some(preferred) = core.successors().find(is_preferred) else {
            self.transfer_delay.restart();
            return None;
        };
        hooks::observe(&(self.group.id, preferred));
        let is_due = self.transfer_delay.tick();
        (is_due && keeps_up(preferred)).then_some(preferred)
    }

    /// Returns whether a requested transfer is waiting for work to end. The worker then polls, because dropping a pin
    /// does not wake it.
    pub(in crate::raft) fn is_draining_on_request(&self) -> bool {
        self.transfer.as_ref().is_some_and(|transfer| transfer.is_requested && !transfer.is_handed_over)
    }

    /// Sends TimeoutNow to the target once all entries are committed and applied and all callers have been answered.
    pub(in crate::raft) fn complete_transfer_if_idle(&mut self) {
        let Some(transfer) = &mut self.transfer else { return };
        if transfer.ticks == 0 || transfer.is_handed_over {
            return;
        }

        // Don't wait for pins while disk reads are hanging, because that work may never finish.
        let is_unpinned =
            self.group.pins.allow_transfer(transfer.ticks) || self.group.repair.is_hanging.load(Ordering::Relaxed);
        let has_applied_all = self.core.applied_to() == self.core.last();
        if is_unpinned && has_applied_all && !self.confirms.has_in_flight() {
            transfer.is_handed_over = true;
            self.core.transfer_leader(transfer.to);
        }
    }

    /// Aborts the transfer if in-flight work does not drain in time or the target is not elected.
    pub(super) fn tick_transfer(&mut self) {
        let Some(transfer) = &mut self.transfer else { return };
        transfer.ticks += 1;
        let has_failed = if transfer.is_handed_over {
            !self.core.is_transferring()
        } else {
            knobs::DRAIN_TICKS_MAX.is_exceeded(transfer.ticks)
        };

        // If the leader stepped down in this iteration, keep blocking requests until `publish_state` has published
        // that.
        let still_leads = self.core.lead().map(LeaderTerm) == self.lead;
        if has_failed && still_leads {
            self.transfer = None;
            self.group.is_transferring.store(false, Ordering::Release);
            self.group.watch.notify();
        }
    }
}
