//! [`ConfirmationQueue`]: tracks one group's confirmation requests from arrival to completion.
//!
//! A request asks for proof that the caller's writes are committed and its reads are current. A *round* is one pass of
//! the worker loop.
//!
//! ```text
//! queued -> a round proposes an entry, or asks for a read index -> in flight -> the entry is applied -> answered
//! ```
//!
//! **Invariant:** a request is confirmed only by an entry or read index that the leader issued after it arrived.
//! **Tripped by** `raft_old_proof_counts`.

use crate::raft::machine::{Confirmation, LeaderTerm, OnConfirmed};
use aidb_env::planted;

/// A group's outstanding confirmation requests.
#[derive(Default)]
pub(in crate::raft) struct ConfirmationQueue {
    in_flight: Vec<PendingConfirmations>,
    /// Requests that no round has handled yet: new ones, and those that arrived during a transfer.
    queued: Vec<(LeaderTerm, OnConfirmed)>,
}

/// The confirmation requests that were batched into one round.
pub(super) struct PendingConfirmations {
    pub(super) lead: LeaderTerm,
    /// The entry that must be applied first.
    pub(super) entry: u64,
    /// The context of the read index that must arrive first.
    pub(super) read_context: Option<u64>,
    pub(super) answers: Vec<OnConfirmed>,
}

impl ConfirmationQueue {
    /// Queues a request made during term `lead`.
    pub(in crate::raft) fn queue(&mut self, lead: LeaderTerm, callback: OnConfirmed) {
        self.queued.push((lead, callback));
    }

    pub(in crate::raft) fn queued_count(&self) -> usize {
        self.queued.len()
    }

    /// Returns the number of requests that are waiting for a quorum.
    pub(in crate::raft) fn in_flight_count(&self) -> usize {
        self.in_flight.iter().map(|pending| pending.answers.len()).sum()
    }

    pub(super) fn has_in_flight(&self) -> bool {
        !self.in_flight.is_empty()
    }

    /// Takes the queued requests for `lead`, and fails those from other terms.
    pub(super) fn take_queued(&mut self, lead: LeaderTerm) -> Vec<(LeaderTerm, OnConfirmed)> {
        let queued = std::mem::take(&mut self.queued);
        let (current, stale): (Vec<_>, Vec<_>) = queued.into_iter().partition(|(term, _)| *term == lead);
        for (_, callback) in stale {
            callback(Confirmation::Lost);
        }
        current
    }

    pub(super) fn add_in_flight(&mut self, pending: PendingConfirmations) {
        self.in_flight.push(pending);
    }

    /// Records that a majority has confirmed the read index with this `context`. Its requests now wait for the entry at
    /// `index`.
    pub(super) fn record_read_index(&mut self, context: u64, index: u64) {
        planted!("raft_old_proof_counts" => for pending in &mut self.in_flight {
            pending.read_context = pending.read_context.map(|awaited| awaited.min(context));
        });

        for pending in &mut self.in_flight {
            if pending.read_context == Some(context) {
                pending.read_context = None;
                pending.entry = pending.entry.max(index);
            }
        }
    }

    /// Removes and returns, in order, the in-flight requests that match `predicate`.
    pub(super) fn take_in_flight(
        &mut self,
        predicate: impl Fn(&PendingConfirmations) -> bool,
    ) -> Vec<PendingConfirmations> {
        let (taken, waiting) = std::mem::take(&mut self.in_flight).into_iter().partition(predicate);
        self.in_flight = waiting;
        taken
    }

    pub(super) fn fail_queued(&mut self) {
        for (_, callback) in self.queued.drain(..) {
            callback(Confirmation::Lost);
        }
    }

    /// Fails the requests that are waiting for a read index.
    pub(super) fn fail_reads(&mut self) {
        let reads = self.take_in_flight(|pending| pending.read_context.is_some());
        answer_all(reads, Confirmation::Lost);
    }

    pub(super) fn fail_all(&mut self) {
        answer_all(std::mem::take(&mut self.in_flight), Confirmation::Lost);
        self.fail_queued();
    }
}

/// Completes every request in `rounds` with `outcome`.
pub(super) fn answer_all(rounds: Vec<PendingConfirmations>, outcome: Confirmation) {
    for pending in rounds {
        for callback in pending.answers {
            callback(outcome);
        }
    }
}
