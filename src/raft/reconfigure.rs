//! The leader of a group brings its members to the [`TargetMembership`], one step a tick. A step that breaks off goes on under the next
//! leader.
//!
//! | found, in this order | step |
//! |---|---|
//! | a member is newer than the target | wait for the target that has named it |
//! | no majority knows yet that the last change is committed | wait (D16) |
//! | the members are in a joint state | end it; a leader without a vote after it hands over first |
//! | a target replica is no member | add it as a learner, which gets a snapshot |
//! | each target voter has almost all entries, and a majority of them was heard | change to the target by a joint state |
//!
//! A dead voter stays until its successor has the data: to remove it first gains nothing.

use super::group::GroupDriver;
use super::members::{MemberChange, TargetMembership};
use super::types::ReplicaId;
use crate::env::Env;
use crate::planted;
use std::sync::atomic::Ordering;

impl<E: Env> GroupDriver<E> {
    /// Takes the target with this number. Its first voter becomes the preferred leader.
    pub(super) fn set_target(&mut self, number: u64, target: TargetMembership) {
        if let Some(first) = target.voters.first() {
            self.prefer(first.node());
        }
        self.target = Some((number, target));
    }

    /// Takes the next step to the target, see the module.
    pub(super) fn change_members(&mut self) {
        let Some((number, target)) = &self.target else { return };
        let core = &self.core;
        let members = self.core.members();
        let leads = core.lead().is_some();
        let is_known = core.is_change_known();
        let is_settled = leads && is_known && members.are(target);
        self.group.settled.store(if is_settled { *number } else { 0 }, Ordering::Release);
        let has_room = !self.group.is_full.load(Ordering::Relaxed);
        if is_settled || !is_known || !leads || self.leaving.is_some() || !has_room || target.is_older_than(members) {
            return;
        }

        let is_whole = |replica: &ReplicaId| members.votes(*replica) || core.is_close(*replica);
        let change = if members.is_joint() {
            members.votes(core.own()).then(MemberChange::end_of_joint)
        } else if let Some(missing) = target.missing(members) {
            Some(MemberChange::learner(missing))
        } else {
            let are_whole = target.voters.iter().all(is_whole);
            planted!(self.group.env, "raft_learner_promoted_early" => let are_whole = true);
            let may_vote = are_whole && core.are_there(&target.voters);
            may_vote.then(|| target.change(members))
        };
        let Some(change) = change else { return };

        if !self.group.machine.yield_index() {
            self.is_change_put_off = true;
            return;
        }
        tracing::debug!(group = self.group.id.0, ?change, "changing the members");
        self.core.change(&change);
    }
}
