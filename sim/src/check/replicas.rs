//! Replica consistency checker for the `cluster` and `node` profiles.
//!
//! **Invariant.** No two nodes lead in the same term. The last applied entry determines the content of a node's engine:
//! at the same entry all nodes have the same content, before and after crashes.
//!
//! A replica votes only once it has data (D14). Its node keeps it until the group has removed that voter (D16).
//!
//! **Tripped by** `raft_learner_promoted_early` and `cluster_copy_dropped_early`.

use aidb::base::hash::hash64;
use aidb::raft::{Members, ReplicaId};
use std::collections::{BTreeMap, BTreeSet};

/// The observed state of the nodes so far.
#[derive(Debug, Default)]
pub struct Replicas {
    /// The leader of each term.
    leaders: BTreeMap<u64, u8>,
    /// The content after each entry: its hash, and the first node that had it.
    contents: BTreeMap<u64, (u64, u8)>,
    /// The latest members that any node has applied.
    members: Members,
    /// The replicas that the group has removed at some time. A leader with an older target may have added one again.
    removed: BTreeSet<ReplicaId>,
    /// The replicas that have voted, or have received a snapshot.
    filled: BTreeSet<ReplicaId>,
}

impl Replicas {
    /// Records that `node` leads in `term`.
    ///
    /// # Errors
    /// Another node leads in this term.
    pub fn leads(&mut self, node: u8, term: u64) -> Result<(), String> {
        let leader = *self.leaders.entry(term).or_insert(node);
        if leader == node { Ok(()) } else { Err(format!("nodes {leader} and {node} are both leaders in term {term}")) }
    }

    /// Records the members as a node has applied them.
    pub fn has_members(&mut self, members: &Members) {
        if self.members.is_empty() || members.changed_at() > self.members.changed_at() {
            self.removed.extend(self.members.all().filter(|replica| !members.contains(*replica)));
            self.members.clone_from(members);
        }
    }

    /// Records that a replica has received a snapshot.
    pub(crate) fn has_data(&mut self, replica: ReplicaId) {
        self.filled.insert(replica);
    }

    /// As [`has_members`](Self::has_members); fails if they promote a learner that never got data.
    pub(crate) fn applied(&mut self, members: &Members) -> Result<(), String> {
        let is_later = members.changed_at() > self.members.changed_at();
        let was_learner = |voter: &ReplicaId| self.members.contains(*voter) && !self.members.votes(*voter);
        let empty = members.voters().filter(was_learner).find(|voter| is_later && !self.filled.contains(voter));
        self.filled.extend(members.voters().chain(members.former_voters()));
        self.has_members(members);
        empty.map_or(Ok(()), |voter| Err(format!("replica {voter} is a voter but has not received any data")))
    }

    /// Checks that a node may run `replica`, which implies that it has dropped all earlier ones.
    ///
    /// # Errors
    /// One of those is a voter.
    pub fn runs(&self, replica: ReplicaId) -> Result<(), String> {
        let is_dropped = |voter: &ReplicaId| voter.node() == replica.node() && *voter < replica;
        let mut dropped = self.members.voters().chain(self.members.former_voters()).filter(is_dropped);
        match dropped.find(|voter| !self.removed.contains(voter)) {
            Some(voter) => Err(format!("node {} dropped replica {voter}, which is still a voter", voter.node())),
            None => Ok(()),
        }
    }

    /// Records the content of `node` when `applied` is its last applied entry.
    ///
    /// # Errors
    /// Another node had a different content.
    pub fn holds<'a>(
        &mut self,
        node: u8,
        applied: u64,
        content: impl Iterator<Item = (&'a [u8], &'a [u8])>,
    ) -> Result<(), String> {
        let hash = content.fold(0, |hash, (key, value)| hash64(value, hash64(key, hash)));
        let (first, by) = *self.contents.entry(applied).or_insert((hash, node));
        if first == hash {
            return Ok(());
        }
        Err(format!("after entry {applied}, node {node} has different data than node {by}"))
    }
}
