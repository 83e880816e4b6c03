//! Tells every replica how far the slowest one has got, so that all of them retain the entries that it lacks.
//!
//! Only the leader tracks match indexes, so it reports the lowest one in its heartbeats. Otherwise, a failover would
//! force a lagging replica to install a snapshot, which its peers cannot provide if their tables are corrupt.
//!
//! **Invariant:** within the limits here and in `group::truncation`, a replica keeps every entry that a peer may
//! lack. After a restart, that means all entries until the first heartbeat. **Tripped by** `repair_follower_truncates`.

use super::RaftCore;
use crate::env::Env;
use crate::planted;
use crate::raft::knobs;
use crate::raft::wire::format::{Message, MessageKind};
use aidb_engine::internal::CurrentEnv;

impl<E: Env> RaftCore<E> {
    /// Returns the slowest peer's match index, unless this is a follower that should leave that peer to the leader.
    /// `log_bytes` is the size of the shared log, and `is_full` says whether the node has no space for more entries.
    pub(in crate::raft) fn match_index_to_retain(&mut self, log_bytes: u64, is_full: bool) -> Option<u64> {
        let matched = self.match_index_min()?;
        if self.is_leader() {
            return Some(matched);
        }

        // Index 0 means that the peer's position is not known yet.
        let needs_snapshot = (1..self.log().entries().base().index).contains(&matched);
        let has_room = !knobs::FOLLOWER_LOG_BYTES_MAX.is_exceeded(&CurrentEnv, log_bytes) && !is_full;
        (has_room && !needs_snapshot).then_some(matched)
    }

    /// Returns the last index known to be in the log of every other replica. Returns `None` if there is no other
    /// replica, or if the leader is too old to report the index.
    pub(super) fn match_index_min(&self) -> Option<u64> {
        if !self.is_leader() {
            planted!(self.node.store().log, "repair_follower_truncates" => return None);
            return self.reported_match_min;
        }

        let raft = &self.node.raft;
        let others = raft.prs().iter().filter(|(id, _)| **id != raft.id);
        others.map(|(_, progress)| progress.matched).min()
    }

    pub(super) fn attach_match_index_min(&self, message: &mut Message) {
        if message.kind == MessageKind::Heartbeat {
            message.index = self.match_index_min().map_or(0, |matched| matched.saturating_add(1));
        }
    }

    pub(super) fn record_match_index_min(&mut self, heartbeat: &Message) {
        if heartbeat.term >= self.node.raft.term && !heartbeat.announces_silence() {
            self.reported_match_min = heartbeat.index.checked_sub(1);
        }
    }
}
