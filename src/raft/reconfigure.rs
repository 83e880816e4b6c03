//! The leader of a group brings its members to the [`Wish`], one step a tick. A step that breaks off goes on under the next leader.
//!
//! | found, in this order | step |
//! |---|---|
//! | a member is newer than the wish | wait for the wish that has named it |
//! | no majority knows yet that the last change is committed | wait (D16) |
//! | the members are in a joint state | end it; a leader without a vote after it hands over first |
//! | a wished replica is no member | add it as a learner, which gets a snapshot |
//! | each wished voter has almost all entries, and a majority of them was heard | change to the wish by a joint state |
//!
//! A dead voter stays until its successor has the data: to remove it first gains nothing.

use super::group::GroupDriver;
use super::members::{MemberChange, Wish};
use crate::env::Env;
use std::sync::atomic::Ordering;

impl<E: Env> GroupDriver<E> {
    /// Takes the wish with this number. Its first voter becomes the preferred leader.
    pub(super) fn wish(&mut self, number: u64, wish: Wish) {
        if let Some(first) = wish.voters.first() {
            self.prefer(first.node());
        }
        self.wish = Some((number, wish));
    }

    /// Takes the next step to the wish, see the module.
    pub(super) fn change_members(&mut self) {
        let Some((number, wish)) = &self.wish else { return };
        let (core, members) = (&self.core, self.core.members());
        let (leads, is_known) = (core.lead().is_some(), core.is_change_known());
        let is_settled = leads && is_known && members.are(wish);
        self.group.settled.store(if is_settled { *number } else { 0 }, Ordering::Release);
        let has_room = !self.group.is_full.load(Ordering::Relaxed);
        if is_settled || !is_known || !leads || self.leaving.is_some() || !has_room || wish.is_older_than(members) {
            return;
        }
        let promotes_early = self.group.env.planted("raft_learner_promoted_early");
        let is_whole = |replica| members.votes(replica) || core.is_close(replica) || promotes_early;
        let change = if members.is_joint() {
            members.votes(core.own()).then(MemberChange::end_of_joint)
        } else if let Some(missing) = wish.missing(members) {
            Some(MemberChange::learner(missing))
        } else {
            let may_vote = wish.voters.iter().all(|replica| is_whole(*replica)) && core.are_there(&wish.voters);
            may_vote.then(|| wish.change(members))
        };
        if let Some(change) = change {
            tracing::debug!(group = self.group.id.0, ?change, "changing the members");
            self.core.change(&change);
        }
    }
}
