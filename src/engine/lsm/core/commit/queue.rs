//! [`CommitQueue`]: writer threads waiting for the group commit leader.
//!
//! - Writers wait only while there is a leader. A leader that steps down makes the first of them its successor.
//! - Each waiting writer gets exactly one [`WriterTurn`], even if the leader panics.

use super::{Batch, CommitInfo, LEADER, PendingCommit, last_seq_in};
use crate::base::key::SeqNum;
use crate::base::{Error, Result};
use crate::log::Lsn;
use crate::lsm::core::isolation::reservations::Reservations;
use crate::lsm::core::pipeline::Ticket;
use crate::lsm::data::batch::WriteBatch;
use aidb_env::{Condvar, Mutex, threads};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Writers waiting for the leader.
pub(in crate::lsm) struct CommitQueue {
    has_leader: bool,
    waiting: VecDeque<Arc<Waiter>>,
    pub(in crate::lsm) reservations: Reservations,
}

impl Default for CommitQueue {
    fn default() -> CommitQueue {
        CommitQueue { has_leader: false, waiting: VecDeque::new(), reservations: Reservations::new() }
    }
}

impl CommitQueue {
    /// Makes the caller the leader. Returns false if there is one already.
    pub(super) fn try_lead(&mut self) -> bool {
        if self.has_leader {
            return false;
        }
        self.has_leader = true;
        true
    }

    /// Queues a writer. If `commit` is `None`, the writer only wants to become the leader.
    pub(super) fn enqueue(&mut self, commit: Option<PendingCommit>) -> Arc<Waiter> {
        debug_assert!(self.has_leader, "a writer was queued with no leader to wake it");
        let turn = Mutex::new(None);
        let wake = Condvar::default();
        let waiter = Arc::new(Waiter { commit, turn, wake, has_turn: AtomicBool::new(false) });
        self.waiting.push_back(Arc::clone(&waiter));
        waiter
    }

    /// Returns the first queued writer's batch, if it is a small one.
    pub(super) fn first_small_batch(&self) -> Option<&WriteBatch> {
        match &self.waiting.front()?.commit()?.batch {
            Batch::Small(batch) => Some(batch),
            Batch::Large(_) | Batch::Deletes(_) => None,
        }
    }

    /// Moves the first writer to the end of `group`.
    pub(super) fn move_first_to(&mut self, group: &mut CommitGroup) {
        group.0.extend(self.waiting.pop_front());
    }

    /// Gives up leadership. Returns the next leader, which the caller must wake.
    pub(super) fn take_successor(&mut self) -> Option<Arc<Waiter>> {
        debug_assert!(self.has_leader, "only a leader steps down");
        let successor = self.waiting.pop_front();
        self.has_leader = successor.is_some();
        successor
    }
}

/// What a waiting writer should do when it wakes up.
pub(super) enum WriterTurn {
    Lead,
    /// The writer inserts its own batch, which follows sequence number `before` and ends at `lsn` in the WAL.
    Insert {
        ticket: Ticket,
        before: SeqNum,
        lsn: Lsn,
    },
    Done(Result<CommitInfo>),
}

/// One writer in the queue.
pub(super) struct Waiter {
    /// `None` requests leadership without a group.
    commit: Option<PendingCommit>,
    turn: Mutex<Option<WriterTurn>>,
    wake: Condvar,
    /// Set along with `turn`, so that the writer can spin without taking the lock.
    has_turn: AtomicBool,
}

impl Waiter {
    pub(super) fn commit(&self) -> Option<&PendingCommit> {
        self.commit.as_ref()
    }

    /// Wakes the writer and tells it what to do.
    pub(super) fn give_turn(&self, turn: WriterTurn) {
        debug_assert!(!self.has_turn.load(Ordering::Relaxed), "a writer was woken twice");
        *self.turn.lock() = Some(turn);
        self.has_turn.store(true, Ordering::Release);
        self.wake.notify_one();
    }

    /// Blocks until this writer is the leader, or another leader has taken its batch.
    pub(super) fn wait(&self) -> WriterTurn {
        threads::spin(|| self.has_turn.load(Ordering::Acquire));

        let mut slot = self.turn.lock();
        loop {
            if let Some(turn) = slot.take() {
                return turn;
            }
            self.wake.wait(&mut slot);
        }
    }
}

/// The followers whose batches the leader commits after its own. On drop, any that are still waiting get an error
/// saying that the leader panicked.
pub(super) struct CommitGroup(Vec<Arc<Waiter>>);

/// A follower whose batch has been assigned sequence numbers.
pub(super) struct GroupMember<'g> {
    pub(super) waiter: &'g Waiter,
    pub(super) batch: &'g WriteBatch,
    /// The last sequence number before the batch.
    pub(super) before: SeqNum,
}

impl CommitGroup {
    pub(super) fn new() -> CommitGroup {
        CommitGroup(Vec::new())
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the commit of the writer at `index`.
    pub(super) fn get(&self, index: usize) -> Option<&PendingCommit> {
        self.0.get(index)?.commit()
    }

    /// Iterates over `leader_commit` followed by the followers' commits.
    pub(super) fn commits_after<'g>(
        &'g self,
        leader_commit: &'g PendingCommit,
    ) -> impl Iterator<Item = &'g PendingCommit> + Clone {
        std::iter::once(leader_commit).chain(self.0.iter().filter_map(|waiter| waiter.commit()))
    }

    /// Like [`commits_after`](Self::commits_after), but yields only the batches.
    pub(super) fn batches_after<'g>(
        &'g self,
        leader_commit: &'g PendingCommit,
    ) -> impl Iterator<Item = &'g WriteBatch> + Clone {
        self.commits_after(leader_commit).map(|commit| &*commit.batch)
    }

    /// Iterates over the followers in order, numbering their operations from `seq + 1`.
    pub(super) fn members(&self, mut seq: SeqNum) -> impl Iterator<Item = GroupMember<'_>> {
        self.0.iter().map(move |waiter| {
            let batch = &*waiter.commit().expect("every group member has a batch").batch;
            let before = seq;
            seq = last_seq_in(batch, before);
            GroupMember { waiter, batch, before }
        })
    }

    /// Iterates over the [`members`](Self::members) that have not been woken yet.
    pub(super) fn waiting_members(&self, seq: SeqNum) -> impl Iterator<Item = GroupMember<'_>> {
        self.members(seq).filter(|member| !member.waiter.has_turn.load(Ordering::Relaxed))
    }

    /// Removes the writer at `index`, and fails its commit.
    pub(super) fn refuse(&mut self, index: usize, error: Error) {
        self.0.remove(index).give_turn(WriterTurn::Done(Err(error)));
    }

    /// Fails every follower's commit with `error`.
    pub(super) fn fail(&self, error: &Error) {
        for waiter in &self.0 {
            waiter.give_turn(WriterTurn::Done(Err(error.clone())));
        }
    }
}

impl Drop for CommitGroup {
    fn drop(&mut self) {
        for waiter in &self.0 {
            if !waiter.has_turn.load(Ordering::Acquire) {
                waiter
                    .give_turn(WriterTurn::Done(Err(Error::panicked(LEADER, "see the panic message of that thread"))));
            }
        }
    }
}
