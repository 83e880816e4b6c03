//! Keeps a delayed rejection from moving a follower's next index back over entries that it has acknowledged.
//!
//! raft-rs 0.7.0 trusts a rejection's hint while it probes. It then resends acknowledged entries, one message per
//! heartbeat, or offers a needless snapshot if the log has dropped them.
//!
//! **Invariant:** a follower's next index is above its match index. **Checked by**
//! `a_delayed_rejection_resends_no_acknowledged_entry`.
//!
//! Source: tikv/raft-rs, pull request 557.

use super::RaftCore;
use crate::raft::types::ReplicaId;
use crate::raft::wire::format::Message;
use ::raft::ProgressState;

impl RaftCore {
    /// Raises a rejection's hint to the sender's match index. Returns `None` if the sender has since acknowledged the
    /// entry that it rejects.
    pub(super) fn bound_rejection(&self, rejection: Message) -> Option<Message> {
        let raft = &self.node.raft;
        let Some(progress) = raft.prs().get(rejection.sender().0) else { return Some(rejection) };
        let uses_hint = progress.state != ProgressState::Replicate && rejection.snapshot_min == 0;
        if !self.is_leader() || rejection.term != raft.term || !uses_hint {
            return Some(rejection);
        }
        if rejection.index <= progress.matched {
            return None;
        }

        // Given a term, raft-rs would search backward from the hint, so do that here and pass only the result.
        let hint = match rejection.log_term {
            0 => rejection.refusal_hint,
            term => raft.raft_log.find_conflict_by_term(rejection.refusal_hint, term).0,
        };
        Some(Message { refusal_hint: hint.max(progress.matched), log_term: 0, ..rejection })
    }

    /// Returns whether this leader would send `follower` an entry that it has acknowledged.
    pub(super) fn resends_acknowledged(&self, follower: ReplicaId) -> bool {
        let progress = self.node.raft.prs().get(follower.0);
        self.is_leader() && progress.is_some_and(|progress| progress.next_idx <= progress.matched)
    }
}
