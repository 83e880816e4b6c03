//! Tells every replica how far the slowest one has got, so that all of them retain the entries that it lacks.
//!
//! Only the leader tracks match indexes, so it reports the lowest one in its heartbeats. Otherwise, a failover would
//! force a lagging replica to install a snapshot, which its peers cannot provide if their tables are corrupt.
//!
//! Heartbeats also name the oldest snapshot that a follower is fetching. The next leader then has the entries after it,
//! so that the transfer need not start again.
//!
//! **Invariant:** within the limits here and in `group::truncation`, a replica keeps every entry that a peer may
//! lack. After a restart, that means all entries until the first heartbeat. **Tripped by** `repair_follower_truncates`.

use super::RaftCore;
use crate::raft::knobs;
use crate::raft::types::ReplicaId;
use crate::raft::wire::format::{Message, MessageKind};
use aidb_env::planted;

impl RaftCore {
    /// Returns the slowest peer's match index, unless this is a follower that should leave that peer to the leader.
    /// `log_bytes` is the size of the shared log, and `is_full` says whether the node has no space for more entries.
    pub(in crate::raft) fn match_index_to_retain(&mut self, log_bytes: u64, is_full: bool) -> Option<u64> {
        let matched = self.match_index_min()?;
        if self.is_leader() {
            return Some(matched);
        }

        // Index 0 means that the peer's position is not known yet.
        let needs_snapshot = (1..self.log().entries().base().index).contains(&matched);
        let has_room = !knobs::FOLLOWER_LOG_BYTES_MAX.is_exceeded(log_bytes) && !is_full;
        (has_room && !needs_snapshot).then_some(matched)
    }

    /// Returns the last index known to be in the log of every other replica. Returns `None` if there is no other
    /// replica, or if the leader is too old to report the index.
    pub(super) fn match_index_min(&self) -> Option<u64> {
        if !self.is_leader() {
            planted!("repair_follower_truncates" => return None);
            return self.reported_match_min;
        }

        let raft = &self.node.raft;
        let others = raft.prs().iter().filter(|(id, _)| **id != raft.id);
        others.map(|(_, progress)| progress.matched).min()
    }

    /// Returns the index of the oldest snapshot that a peer is fetching, if the log has the entries after it.
    pub(in crate::raft) fn fetched_snapshot(&self) -> Option<u64> {
        let base = self.node.store().log.entries().base().index;
        self.fetched_snapshot.filter(|index| *index >= base)
    }

    /// Lets `replica` finish an earlier leader's snapshot at `index` instead of the one offered. Returns false if it
    /// awaits no later snapshot.
    pub(in crate::raft) fn await_earlier_snapshot(&mut self, replica: ReplicaId, index: u64) -> bool {
        let is_earlier = self.offered(replica).is_some_and(|offered| index <= offered);
        if is_earlier && let Some(progress) = self.node.raft.mut_prs().get_mut(replica.0) {
            progress.pending_snapshot = index;
        }
        is_earlier
    }

    /// Records the oldest snapshot that the leader awaits. Until it has heard from all replicas, a leader may not know
    /// of an earlier leader's.
    fn note_fetched_snapshot(&mut self, awaited: Option<u64>) {
        let earlier = if self.match_index_min() == Some(0) { self.fetched_snapshot() } else { None };
        self.fetched_snapshot = earlier.into_iter().chain(awaited).min();
    }

    pub(super) fn attach_match_index_min(&mut self, message: &mut Message) {
        if message.kind == MessageKind::Heartbeat {
            let awaited = self.others().filter_map(|replica| self.offered(replica)).min();
            self.note_fetched_snapshot(awaited);
            message.index = self.match_index_min().map_or(0, |matched| matched.saturating_add(1));
            message.log_term = awaited.unwrap_or(0);
        }
    }

    pub(super) fn record_match_index_min(&mut self, heartbeat: &Message) {
        if heartbeat.term >= self.node.raft.term && !heartbeat.announces_silence() {
            self.reported_match_min = heartbeat.index.checked_sub(1);
            self.note_fetched_snapshot(Some(heartbeat.log_term).filter(|index| *index > 0));
        }
    }
}
