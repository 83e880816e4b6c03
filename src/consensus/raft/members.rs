//! [`Members`]: a group's replicas and their roles, which change through `MemberChange` log entries.
//!
//! ```text
//! voters 1 2 3 -> add learner 4 -> joint state: majorities of 1 2 3 and of 1 2 4 -> voters 1 2 4
//! ```
//!
//! A new replica starts as a learner, which receives all data but does not count toward a quorum. A single change
//! then replaces the voters using *joint consensus*, during which every decision needs a majority of both the outgoing
//! and the incoming voters. An empty change leaves the joint state.
//!
//! **Invariant:** the `raft` crate derives the same membership from each change, which `core` verifies. **Checked by**
//! `a_change_that_no_leader_appends_is_an_error` and `members_change_and_nothing_is_lost`.
//!
//! Source: Ongaro, "Consensus: Bridging Theory and Practice", 4.3.

use super::types::{Entry, ReplicaId};
use ::bytes::Bytes;
use aidb_engine::base::coding::{Decoder, put_u64};
use std::collections::{BTreeMap, BTreeSet};

/// A voter. During joint consensus, an incoming voter.
const VOTER: u8 = 1;
/// A learner, which receives all data but does not vote.
const LEARNER: u8 = 2;
/// An outgoing voter, until the joint state ends.
const OUTGOING_VOTER: u8 = 4;
/// An outgoing voter that becomes a learner when the joint state ends.
const NEXT_LEARNER: u8 = 8;
/// The two valid role combinations, which only occur during joint consensus.
const STAYS_VOTER: u8 = OUTGOING_VOTER | VOTER;
const BECOMES_LEARNER: u8 = OUTGOING_VOTER | NEXT_LEARNER;

/// Prefix of a membership change entry. A state machine never proposes data with this prefix.
const CHANGE_PREFIX: &[u8] = b"\0members";

/// A group's membership as of a log entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Members {
    roles: BTreeMap<ReplicaId, u8>,
    changed_at: u64,
}

impl Members {
    /// Returns the initial membership, in which nodes `1..=nodes` are voters.
    pub fn initial(nodes: u64) -> Members {
        Members { roles: (1..=nodes).map(|node| (ReplicaId(node), VOTER)).collect(), changed_at: 0 }
    }

    /// Restores members from their [roles](Self::roles). Returns `None` if a role is unknown.
    pub fn from_roles(roles: impl IntoIterator<Item = (ReplicaId, u8)>, changed_at: u64) -> Option<Members> {
        let roles: BTreeMap<ReplicaId, u8> = roles.into_iter().collect();
        let is_known = |role: &u8| matches!(*role, VOTER | LEARNER | OUTGOING_VOTER | STAYS_VOTER | BECOMES_LEARNER);
        roles.values().all(is_known).then_some(Members { roles, changed_at })
    }

    /// Lists the replicas with their role bits: 1 voter, 2 learner, 4 outgoing voter, 8 learner after the joint state.
    pub fn roles(&self) -> impl ExactSizeIterator<Item = (ReplicaId, u8)> + '_ {
        self.roles.iter().map(|(replica, role)| (*replica, *role))
    }

    fn with_role(&self, role: u8) -> impl Iterator<Item = ReplicaId> + '_ {
        self.roles().filter(move |(_, roles)| roles & role != 0).map(|(replica, _)| replica)
    }

    /// Lists all replicas.
    pub fn all(&self) -> impl Iterator<Item = ReplicaId> + '_ {
        self.roles.keys().copied()
    }

    /// Lists the voters. During joint consensus, these are the incoming voters.
    pub fn voters(&self) -> impl Iterator<Item = ReplicaId> + '_ {
        self.with_role(VOTER)
    }

    /// Lists the outgoing voters. Empty except during joint consensus.
    pub fn former_voters(&self) -> impl Iterator<Item = ReplicaId> + '_ {
        self.with_role(OUTGOING_VOTER)
    }

    /// Lists the learners, which receive all data but do not vote.
    pub fn learners(&self) -> impl Iterator<Item = ReplicaId> + '_ {
        self.with_role(LEARNER)
    }

    /// Lists the outgoing voters that become learners when the joint state ends.
    pub(super) fn next_learners(&self) -> impl Iterator<Item = ReplicaId> + '_ {
        self.with_role(NEXT_LEARNER)
    }

    /// Returns whether the group is in joint consensus, where decisions need two majorities.
    pub fn is_joint(&self) -> bool {
        self.former_voters().next().is_some()
    }

    /// Returns whether `replica` is a member.
    pub fn contains(&self, replica: ReplicaId) -> bool {
        self.roles.contains_key(&replica)
    }

    /// Returns whether `replica` is a voter and will remain one after any joint state ends.
    pub fn votes(&self, replica: ReplicaId) -> bool {
        self.roles.get(&replica).is_some_and(|role| role & VOTER != 0)
    }

    /// Returns the index of the last membership change, or 0 if there was none.
    pub fn changed_at(&self) -> u64 {
        self.changed_at
    }

    /// Returns whether the membership is empty, as it is on a joining replica that has not learned it yet.
    pub fn is_empty(&self) -> bool {
        self.roles.is_empty()
    }

    /// Returns whether these members match `target`.
    pub fn are(&self, target: &TargetMembership) -> bool {
        let same = |actual: BTreeSet<ReplicaId>, wanted: &[ReplicaId]| actual == wanted.iter().copied().collect();
        !self.is_joint()
            && same(self.voters().collect(), &target.voters)
            && same(self.learners().collect(), &target.learners)
    }

    /// Returns whether `change` is valid for this membership: it names each replica once, keeps at least one voter, and
    /// ends a joint state if and only if there is one.
    pub(super) fn allow(&self, change: &MemberChange) -> bool {
        let listed: BTreeSet<ReplicaId> = change.0.iter().map(|(replica, _)| *replica).collect();
        let is_well_formed = listed.len() == change.0.len() && !listed.contains(&ReplicaId(0));
        if !is_well_formed || change.ends_joint() != self.is_joint() {
            return false;
        }

        let has_voter = |members: &Members| members.voters().next().is_some();
        has_voter(self) && has_voter(&self.after(change, 0))
    }

    /// Returns the membership that results from applying `change` at log index `index`.
    pub(super) fn after(&self, change: &MemberChange, index: u64) -> Members {
        let mut roles = self.roles.clone();
        if change.ends_joint() {
            for role in roles.values_mut() {
                *role = if *role & NEXT_LEARNER != 0 { LEARNER } else { *role & !OUTGOING_VOTER };
            }
        } else if change.is_joint() {
            // The current voters become the outgoing voters.
            for role in roles.values_mut().filter(|role| **role & VOTER != 0) {
                *role |= OUTGOING_VOTER;
            }
        }

        // An outgoing voter keeps its vote until the joint state ends, whatever its new role is.
        for (replica, new_role) in &change.0 {
            let role = roles.entry(*replica).or_default();
            let outgoing = *role & OUTGOING_VOTER;
            *role = match new_role {
                NewRole::Voter => outgoing | VOTER,
                NewRole::Learner if outgoing != 0 => BECOMES_LEARNER,
                NewRole::Learner => LEARNER,
                NewRole::Removed => outgoing,
            };
        }

        roles.retain(|_, role| *role != 0);
        Members { roles, changed_at: index }
    }
}

/// The membership that a group should converge to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TargetMembership {
    /// The voters. The first one is the preferred leader.
    pub voters: Vec<ReplicaId>,
    /// The learners, which receive all data but do not vote.
    pub learners: Vec<ReplicaId>,
    /// The highest [count](ReplicaId::count) that any replica had when the target was set. A member with a higher one
    /// shows that the target is out of date, and a leader then waits for a newer one. `None` if replicas are not
    /// counted.
    pub count_max: Option<u64>,
}

impl From<Vec<ReplicaId>> for TargetMembership {
    fn from(voters: Vec<ReplicaId>) -> TargetMembership {
        TargetMembership { voters, ..TargetMembership::default() }
    }
}

impl TargetMembership {
    fn all(&self) -> impl Iterator<Item = ReplicaId> + '_ {
        self.voters.iter().chain(&self.learners).copied()
    }

    /// Returns whether both targets have the same voters and learners.
    pub(super) fn has_members_of(&self, other: &TargetMembership) -> bool {
        let set = |replicas: &[ReplicaId]| replicas.iter().copied().collect::<BTreeSet<_>>();
        set(&self.voters) == set(&other.voters) && set(&self.learners) == set(&other.learners)
    }

    /// Returns whether this target is stale, because a later one has added a replica to `members`.
    pub(super) fn is_older_than(&self, members: &Members) -> bool {
        self.count_max.is_some_and(|count_max| members.all().any(|replica| replica.count() > count_max))
    }

    /// Returns a target replica that is not a member yet.
    pub(super) fn missing(&self, members: &Members) -> Option<ReplicaId> {
        self.all().find(|replica| !members.contains(*replica))
    }

    /// Returns the change from `members` to the target. All target replicas must be members.
    pub(super) fn change(&self, members: &Members) -> MemberChange {
        assert_eq!(self.missing(members), None, "a new member must be a learner before it becomes a voter (D14)");

        let is_unwanted = |replica: &ReplicaId| self.all().all(|wanted| wanted != *replica);
        let voters = self.voters.iter().map(|replica| (*replica, NewRole::Voter));
        let learners = self.learners.iter().map(|replica| (*replica, NewRole::Learner));
        let removed = members.all().filter(is_unwanted).map(|replica| (replica, NewRole::Removed));
        MemberChange(voters.chain(learners).chain(removed).collect())
    }
}

/// The role that a change gives to a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NewRole {
    Voter = 1,
    Learner = 2,
    Removed = 3,
}

impl NewRole {
    const ALL: [NewRole; 3] = [NewRole::Voter, NewRole::Learner, NewRole::Removed];
}

/// A membership change: a new role for each listed replica. See [`mod@format`](super::format) for the encoding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct MemberChange(pub(super) Vec<(ReplicaId, NewRole)>);

impl MemberChange {
    /// Returns the change that ends a joint state.
    pub(super) fn end_of_joint() -> MemberChange {
        MemberChange(Vec::new())
    }

    /// Returns the change that adds a learner.
    pub(super) fn learner(replica: ReplicaId) -> MemberChange {
        MemberChange(vec![(replica, NewRole::Learner)])
    }

    pub(super) fn ends_joint(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether the change enters joint consensus. Adding a single learner does not require it.
    pub(super) fn is_joint(&self) -> bool {
        !self.ends_joint() && !matches!(self.0[..], [(_, NewRole::Learner)])
    }

    /// Encodes the change as entry data.
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = CHANGE_PREFIX.to_vec();
        out.push(u8::try_from(self.0.len()).expect("the member count is small"));
        for (replica, role) in &self.0 {
            out.push(*role as u8);
            put_u64(&mut out, replica.0);
        }
        out
    }

    /// Decodes an entry's data. Returns `None` if it is malformed or not a membership change.
    pub(super) fn decode(data: &[u8]) -> Option<MemberChange> {
        let mut from = Decoder::new(data.strip_prefix(CHANGE_PREFIX)?);
        let count = from.u8()?;

        let mut changes = Vec::new();
        for _ in 0..count {
            let number = from.u8()?;
            let role = NewRole::ALL.into_iter().find(|role| *role as u8 == number)?;
            changes.push((ReplicaId(from.u64()?), role));
        }
        from.is_empty().then_some(MemberChange(changes))
    }
}

/// Returns the entry as state machines see it. Membership changes are internal to Raft, so their data is removed.
pub(super) fn without_change(entry: Entry) -> Entry {
    if is_change(&entry.data) { Entry { data: Bytes::new(), ..entry } } else { entry }
}

/// Returns whether `data` encodes a membership change.
pub(super) fn is_change(data: &[u8]) -> bool {
    data.starts_with(CHANGE_PREFIX)
}

/// A membership event on a replica. The simulator's checkers receive it as a (group, event) pair.
#[derive(Clone, Debug)]
pub enum MemberEvent {
    /// The replica applied this membership.
    Applied(Members),
    /// The replica finished receiving a snapshot.
    Restored(ReplicaId),
    /// The node replaced its replica with this empty one.
    Renewed(ReplicaId),
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(replicas: impl Iterator<Item = ReplicaId>) -> Vec<u64> {
        replicas.map(|replica| replica.0).collect()
    }

    #[test]
    fn voter_is_replaced_through_joint_consensus() {
        let successor = ReplicaId::new(aidb_env::NodeId(3), 1);
        let target = TargetMembership::from(vec![ReplicaId(1), ReplicaId(2), successor]);
        let initial = Members::initial(3);
        assert_eq!(target.missing(&initial), Some(successor));
        let with_learner = initial.after(&MemberChange::learner(successor), 7);
        assert_eq!(
            (ids(with_learner.voters()), ids(with_learner.learners()), with_learner.is_joint()),
            (vec![1, 2, 3], vec![65539], false)
        );
        let joint = with_learner.after(&target.change(&with_learner), 8);
        assert_eq!((ids(joint.voters()), ids(joint.former_voters())), (vec![1, 2, 65539], vec![1, 2, 3]));
        assert!(!joint.are(&target) && joint.contains(ReplicaId(3)) && !joint.votes(ReplicaId(3)));
        let after = joint.after(&MemberChange::end_of_joint(), 9);
        assert!(after.are(&target) && after.changed_at() == 9);
        assert_eq!(Members::from_roles(joint.roles(), 8), Some(joint));
        assert_eq!(Members::from_roles([(successor, 3)], 8), None);
    }

    #[test]
    fn a_voter_becomes_a_learner_once_the_joint_state_ends() {
        let target = TargetMembership { voters: vec![ReplicaId(1)], learners: vec![ReplicaId(2)], count_max: None };
        let joint = Members::initial(2).after(&target.change(&Members::initial(2)), 5);
        assert_eq!((ids(joint.learners()), ids(joint.next_learners())), (vec![], vec![2]));
        assert!(joint.after(&MemberChange::end_of_joint(), 6).are(&target));
    }

    #[test]
    fn membership_changes_round_trip() {
        let change = MemberChange(vec![(ReplicaId(4), NewRole::Voter), (ReplicaId(3), NewRole::Removed)]);
        let data = change.encode();
        assert_eq!(MemberChange::decode(&data), Some(change));
        assert!(is_change(&data) && MemberChange::decode(&data[..data.len() - 1]).is_none());
        assert_eq!(
            MemberChange::decode(&[CHANGE_PREFIX, &[1, 4, 0, 0, 0, 0, 0, 0, 0, 0]].concat()),
            None,
            "a later version"
        );
        assert!(MemberChange::decode(&MemberChange::end_of_joint().encode()).unwrap().ends_joint());
    }
}
