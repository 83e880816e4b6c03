//! Moves a group toward its [`TargetMembership`]. The leader takes one step per tick, and the next leader resumes an
//! interrupted step.
//!
//! | Condition (first match) | Step |
//! |---|---|
//! | a member is newer than the target | wait for the target that added it |
//! | no majority knows yet that the last change is committed | wait |
//! | the group is in joint consensus | leave it; a leader that would lose its vote transfers leadership first |
//! | a target replica is not a member | add it as a learner, which receives a snapshot |
//! | all target voters are nearly caught up, and a majority is active | switch to the target by joint consensus |
//!
//! A dead voter stays until its replacement has the data, because removing it earlier gains nothing.

use super::group::GroupDriver;
use super::members::{MemberChange, TargetMembership};
use super::types::ReplicaId;
use aidb_engine::base::logging;
use aidb_env::planted;
use std::sync::atomic::Ordering;

impl GroupDriver {
    /// Sets the target membership and its sequence number. Its first voter becomes the preferred leader.
    pub(super) fn set_target(&mut self, number: u64, target: TargetMembership) {
        if let Some(first) = target.voters.first() {
            self.prefer(first.node());
        }
        self.target = Some((number, target));
    }

    /// Proposes the next membership change toward the target, if one is possible now.
    pub(super) fn change_members(&mut self) {
        let Some((number, target)) = &self.target else { return };
        let members = self.core.members();
        let is_leader = self.core.lead().is_some();
        let is_last_change_known = self.core.is_change_known();

        let is_settled = is_leader && is_last_change_known && members.are(target);
        self.group.settled.store(if is_settled { *number } else { 0 }, Ordering::Release);
        if is_settled || !is_leader || !is_last_change_known {
            return;
        }

        let can_propose = self.transfer.is_none() && !self.group.is_full.load(Ordering::Relaxed);
        if !can_propose || target.is_older_than(members) {
            return;
        }
        let Some(change) = self.next_change(target) else { return };

        // Staged writes may depend on getting the next index. If so, defer the change until they are proposed.
        if !self.group.machine.yield_index() {
            self.is_change_deferred = true;
            return;
        }

        logging::debug!(group = self.group.id.0, ?change, "changing the members");
        self.core.change(&change);
    }

    /// Returns the next change toward `target`, or `None` if none is possible yet.
    fn next_change(&self, target: &TargetMembership) -> Option<MemberChange> {
        let core = &self.core;
        let members = core.members();

        if members.is_joint() {
            // A leader must not remove itself.
            let keeps_vote = members.votes(core.own());
            return keeps_vote.then(MemberChange::end_of_joint);
        }

        // A new member starts as a learner.
        if let Some(missing) = target.missing(members) {
            return Some(MemberChange::learner(missing));
        }

        let has_data = |replica: &ReplicaId| members.votes(*replica) || core.is_close(*replica);
        let all_have_data = target.voters.iter().all(has_data);
        planted!("raft_learner_promoted_early" => let all_have_data = true);
        if !all_have_data || !core.has_active_majority(&target.voters) {
            return None;
        }
        Some(target.change(members))
    }
}
