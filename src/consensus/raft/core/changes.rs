//! Proposing, validating and applying membership changes.
//!
//! **Invariants:** only one change is in progress at a time, and the next starts only after a majority knows that
//! it is committed. **Tripped by** `raft_change_before_known`.

use super::RaftCore;
use crate::raft::convert::{are_same, change_to_proto, entry_to_proto};
use crate::raft::members::{MemberChange, Members};
use crate::raft::types::{Entry, ReplicaId};
use aidb_engine::base::{Error, Result};
use aidb_env::planted;

impl RaftCore {
    /// Returns whether the membership has ever changed, or the log holds a pending change.
    pub(super) fn has_changed_members(&self) -> bool {
        self.members().changed_at() > 0 || self.node.store().log.entries().next_change(0).is_some()
    }

    /// Returns whether a majority of voters have reported the last membership change as committed, which allows the
    /// next one to start.
    pub(in crate::raft) fn is_change_known(&self) -> bool {
        let changed_at = self.members().changed_at();
        let raft = &self.node.raft;
        let has_committed = |replica: &ReplicaId| {
            raft.prs().get(replica.0).is_some_and(|progress| progress.committed_index >= changed_at)
        };

        let is_known = self.is_majority(self.others().filter(has_committed));
        planted!("raft_change_before_known" => let is_known = true);
        is_known && !raft.has_pending_conf()
    }

    /// Appends a membership change, which takes effect when it is applied.
    ///
    /// # Panics
    /// Panics if this node is not the [leader](Self::lead) or an earlier change has not been applied, because raft-rs
    /// would silently append an empty entry instead.
    pub(in crate::raft) fn change(&mut self, change: &MemberChange) {
        assert!(self.lead().is_some() && !self.node.raft.has_pending_conf(), "one change at a time, by a leader (D14)");

        let raft = &mut self.node.raft;
        let entry = Entry { data: change.encode().into(), ..Entry::default() };
        let is_appended = raft.append_entry(&mut [entry_to_proto(entry)]);
        assert!(is_appended, "uncommitted entries have no size limit");

        raft.pending_conf_index = raft.raft_log.last_index();
        raft.bcast_append();
    }

    /// If `entry` is a membership change, returns the change and the resulting membership.
    ///
    /// # Errors
    /// Fails if the change is invalid for the current membership.
    pub(in crate::raft) fn changed_by(&self, entry: &Entry) -> Result<Option<(MemberChange, Members)>> {
        let Some(change) = MemberChange::decode(&entry.data) else { return Ok(None) };
        let index = entry.mark.index;
        if !self.members().allow(&change) {
            return Err(Error::invalid_argument(format_args!(
                "entry {index} is an invalid membership change for its group: start this node with an empty directory"
            )));
        }

        let members = self.members().after(&change, index);
        Ok(Some((change, members)))
    }

    /// Activates a committed membership change for elections and commit quorums.
    pub(super) fn take_effect(&mut self, change: &MemberChange, members: Members) {
        let own = self.own();
        let has_vote = members.votes(own) || members.former_voters().any(|voter| voter == own);
        if self.is_leader() && !has_vote {
            // A previous leader proposed removing or demoting this node. Step down, because raft-rs would keep leading.
            // It would then panic on its next entry, or confirm reads on behalf of the only remaining voter.
            self.resign();
        }

        let derived = self.node.apply_conf_change(&change_to_proto(change)).expect("`changed_by` has checked it");
        assert!(are_same(&derived, &members), "{derived:?} is not {members:?}");

        self.contact_ticks.retain(|replica, _| members.contains(*replica));
        self.full.retain(|replica| members.contains(*replica));
        self.node.mut_store().members = members;
        self.set_timeout();
    }
}
