//! Processes the raft-rs `Ready` in each *round* (one pass of the worker loop): outgoing messages, state to sync, and
//! committed entries.
//!
//! ```text
//! begin: send the messages that depend on no new state, stage the frame
//! -> sync the frame -> end: send the other messages, return committed entries
//! ```
//!
//! **Invariants:**
//! - No message is sent before the state it depends on is durable. A leader's entries depend only on its term and
//!   vote.
//! - Committed entries are returned only once they are locally durable.
//! - A membership change is returned only once the durable state shows that it is committed.
//!
//! **Tripped by** `raft_vote_before_sync` and `raft_member_commit_not_synced`. **Checked by**
//! `entries_are_handed_out_when_they_are_durable_here`.

use super::RaftCore;
use crate::raft::convert::{entry_from_proto, message_from_proto};
use crate::raft::knobs;
use crate::raft::members::is_change;
use crate::raft::types::{Entry, EntryId, Generation, HardState};
use crate::raft::wire::format::{Message, MessageKind};
use ::raft::eraftpb as proto;
use ::raft::{ReadState, Ready};
use aidb_engine::base::coding::get_u64;
use aidb_engine::log::Lsn;
use aidb_env::planted;

/// A raft-rs `Ready` whose frame is not durable yet.
pub(in crate::raft) struct PendingReady {
    ready: Ready,
    restored: Option<(Generation, EntryId)>,
    /// Messages held back because this leader, the only voter, has not synced its own vote yet.
    held_back: Vec<proto::Message>,
}

/// Committed entries and confirmed reads.
#[derive(Debug, Default)]
pub(in crate::raft) struct Committed {
    /// An installed snapshot, which replaces everything up to its entry.
    pub(in crate::raft) restored: Option<(Generation, EntryId)>,
    /// Committed entries, each returned once, in order.
    pub(in crate::raft) entries: Vec<Entry>,
    /// Confirmed reads, as the request context and the index that the read must observe. Each proves that this node was
    /// the leader when the request was made.
    pub(in crate::raft) read_indexes: Vec<(u64, u64)>,
}

impl RaftCore {
    /// Returns whether [`begin`](Self::begin) has any work to do.
    pub(in crate::raft) fn has_work(&self) -> bool {
        if !self.has_begun() {
            return false;
        }

        let has_output = !self.recovery_messages.is_empty() || !self.committed.is_empty();
        let must_write_state = self.owes_commit || self.is_replacing() || self.node.store().log.joins();
        has_output || must_write_state || self.node.has_ready()
    }

    /// Sends the messages that need no sync, and adds to `frame` the state that must be durable before
    /// [`end`](Self::end).
    pub(in crate::raft) fn begin(&mut self, frame: &mut Vec<u8>, send: &mut dyn FnMut(Message)) -> PendingReady {
        for message in std::mem::take(&mut self.recovery_messages) {
            send(message);
        }

        let mut ready = self.node.ready();
        let entries: Vec<Entry> = ready.take_entries().into_iter().map(entry_from_proto).collect();
        let current = self.current_hard_state();
        let durable = self.node.store().log.hard_state();
        let has_voted = ready.hs().is_some_and(|hard| (hard.term, hard.vote) != (durable.term, durable.vote));

        // A leader may send entries before they are locally durable, but only once its own vote is durable.
        let mut held_back = ready.take_messages();
        if !has_voted {
            for message in held_back.drain(..) {
                self.send(message, send);
            }
        }

        let hard_state = self.take_hard_state_to_sync(current, has_voted, &entries);
        planted!("raft_vote_not_logged" => let hard_state =
            hard_state.map(|hard| HardState { vote: 0, ..hard }));

        // All other messages wait for the frame, unless this group needs no sync.
        let may_send = hard_state.is_none() && !ready.must_sync();
        planted!("raft_vote_before_sync" => let may_send = may_send || hard_state.is_some());
        if may_send {
            for message in ready.take_persisted_messages() {
                self.send(message, send);
            }
        }

        let restored = self.take_restored(&ready);
        if let Some(restored) = restored {
            self.log().stage_restored(frame, current, restored, entries);
        } else if hard_state.is_some() || !entries.is_empty() {
            self.log().stage(frame, hard_state, entries);
        }
        PendingReady { ready, restored, held_back }
    }

    /// Returns the in-memory term, vote and commit index, which may not be durable yet.
    fn current_hard_state(&self) -> HardState {
        let hard = self.node.raft.hard_state();
        HardState { term: hard.term, vote: hard.vote, commit: hard.commit }
    }

    /// Returns the hard state to write alongside `entries`, if any. A new commit index alone usually needs no sync.
    fn take_hard_state_to_sync(&mut self, current: HardState, has_voted: bool, entries: &[Entry]) -> Option<HardState> {
        let owes_commit = std::mem::take(&mut self.owes_commit);
        let records_commit = self.last_at_tick.is_some() && !entries.is_empty();
        if has_voted || owes_commit || records_commit || self.commits_membership_change(current.commit, entries) {
            return Some(current);
        }

        // Only a STATE record can end recovery, so rewrite the current one.
        let log = &self.node.store().log;
        log.joins().then_some(log.hard_state())
    }

    /// Returns whether `committed` covers a membership change, in the log or in `entries`, that the durable commit
    /// index does not. If so, the state must go into the same frame, because this replica may be about to
    /// acknowledge a later change.
    fn commits_membership_change(&self, committed: u64, entries: &[Entry]) -> bool {
        let log = &self.node.store().log;
        planted!("raft_member_commit_not_synced" => return false);

        let logged_change = log.entries().next_change(log.hard_state().commit);
        logged_change.is_some_and(|index| index <= committed)
            || entries.iter().any(|entry| is_change(&entry.data) && entry.mark.index <= committed)
    }

    /// Takes the new data generation and log base that this frame records after a snapshot install or a repair.
    fn take_restored(&mut self, ready: &Ready) -> Option<(Generation, EntryId)> {
        let snapshot = ready.snapshot().get_metadata();
        let base = EntryId { index: snapshot.index, term: snapshot.term };
        let installed = self.next_generation.take();
        assert_eq!(installed.is_some(), base.index > 0, "snapshots must go through `install_snapshot`");

        let replacement = self.repair.replacement.take();
        let Some(generation) = installed else { return replacement };

        // A bootstrap offer installs an empty generation, so the data is still missing.
        let is_bootstrap = self.bootstrap_offer.take().is_some();
        self.node.mut_store().lacks_data = is_bootstrap;
        self.stop_asking();
        Some((generation, base))
    }

    /// Sends a raft-rs message. However old the message is, a snapshot refers to the anchor (the index held for a
    /// repair; see `group::splice`) if there is one, and otherwise to the current data.
    fn send(&mut self, message: proto::Message, send: &mut dyn FnMut(Message)) {
        let mut message = message_from_proto(message);
        if message.kind == MessageKind::InstallSnapshot {
            message.index = self.anchor().map_or(self.applied_to(), |anchor| anchor.index);
            message.log_term = self.term_at(message.index).unwrap_or(message.log_term);
            // A replica that asks for a snapshot needs this one, rather than any that the log can continue.
            let progress = self.node.raft.prs().get(message.to.0);
            let is_requested = progress.is_some_and(|progress| progress.pending_request_snapshot != 0)
                || self.condition_of(message.receiver()).asks_for_snapshot;
            message.snapshot_min = if is_requested { 0 } else { self.log().entries().base().index + 1 };
        }

        self.attach_match_index_min(&mut message);
        self.attach_condition(&mut message);
        send(message);
    }

    /// Completes the round once the frame is durable at `lsn`, sending the remaining messages and returning what has
    /// committed.
    pub(in crate::raft) fn end(&mut self, pending: PendingReady, lsn: Lsn, send: &mut dyn FnMut(Message)) -> Committed {
        let PendingReady { mut ready, restored, held_back } = pending;
        self.log().written(lsn);
        debug_assert!(
            ready.hs().is_none_or(|hard| hard.term == self.node.store().log.hard_state().term),
            "a term must be durable before its messages are sent (D1)"
        );
        for message in held_back.into_iter().chain(ready.take_persisted_messages()) {
            self.send(message, send);
        }

        // The leader's own log now counts toward the quorum, so more entries may commit.
        let mut committed = ready.take_committed_entries();
        let read_states = ready.take_read_states();
        let mut advanced = self.node.advance_append(ready);
        for message in advanced.take_messages() {
            self.send(message, send);
        }
        committed.extend(advanced.take_committed_entries());
        let is_cut_short = committed.last().is_some_and(|last| last.index < self.node.raft.raft_log.committed);
        knobs::COMMITTED_BYTES_MAX.record(is_cut_short);

        if self.is_paused() {
            // raft-rs restarts when the pause ends, and returns these entries again.
            committed.clear();
        }
        if restored.is_some() {
            self.committed.clear();
        }
        self.committed.extend(committed.into_iter().map(entry_from_proto));

        Committed {
            restored,
            entries: self.release_committed(),
            read_indexes: read_states.into_iter().filter_map(read_index_of).collect(),
        }
    }

    /// Returns the committed entries that precede the first membership change not yet durably marked committed.
    fn release_committed(&mut self) -> Vec<Entry> {
        let log = &self.node.store().log;
        debug_assert!(
            self.committed.back().is_none_or(|entry| entry.mark.index <= log.entries().last().index),
            "the state machine gets only entries that are durable here"
        );

        let change = log.entries().next_change(log.hard_state().commit);
        planted!("raft_member_commit_not_synced" => let change = None);
        let count = match change {
            Some(change) => self.committed.partition_point(|entry| entry.mark.index < change),
            None => self.committed.len(),
        };
        self.committed.drain(..count).collect()
    }
}

/// Extracts the request context and read index from a confirmed read.
fn read_index_of(state: ReadState) -> Option<(u64, u64)> {
    let context = get_u64(&state.request_ctx, 0)?;
    Some((context, state.index))
}
