//! Replica consistency checker for the `cluster` and `node` profiles.
//!
//! **Invariant.** No two nodes lead in the same term. The last applied entry determines a node's data: all nodes have
//! the same data at the same entry, before and after crashes.
//!
//! A replica votes only once it has data. A node must not drop a voting replica until the group has removed it from the
//! membership.
//!
//! **Tripped by** `raft_learner_promoted_early` and `cluster_copy_dropped_early`.

use aidb_consensus::raft::{Members, ReplicaId};
use aidb_engine::base::hash::hash64;
use std::collections::{BTreeMap, BTreeSet};

/// The observed state of the nodes so far.
#[derive(Debug, Default)]
pub struct Replicas {
    /// The leader of each term.
    leaders: BTreeMap<u64, u8>,
    /// For each applied index, the data hash and the first node that reported it.
    contents: BTreeMap<u64, (u64, u8)>,
    /// The latest membership applied by any node.
    members: Members,
    /// Every replica that the group has ever removed. A leader with a stale target may have re-added some.
    removed: BTreeSet<ReplicaId>,
    /// The replicas that have been voters or have received a snapshot.
    initialized: BTreeSet<ReplicaId>,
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

    /// Records a membership that a node has applied.
    pub fn has_members(&mut self, members: &Members) {
        if self.members.is_empty() || members.changed_at() > self.members.changed_at() {
            self.removed.extend(self.members.all().filter(|replica| !members.contains(*replica)));
            self.members.clone_from(members);
        }
    }

    /// Records that a replica has received a snapshot.
    pub(crate) fn has_data(&mut self, replica: ReplicaId) {
        self.initialized.insert(replica);
    }

    /// Like [`has_members`](Self::has_members), but fails if `members` promotes a learner that has no data.
    pub(crate) fn applied(&mut self, members: &Members) -> Result<(), String> {
        let is_later = members.changed_at() > self.members.changed_at();
        let was_learner = |voter: &ReplicaId| self.members.contains(*voter) && !self.members.votes(*voter);
        let empty = members.voters().filter(was_learner).find(|voter| is_later && !self.initialized.contains(voter));
        self.initialized.extend(members.voters().chain(members.former_voters()));
        self.has_members(members);
        empty.map_or(Ok(()), |voter| Err(format!("replica {voter} is a voter but has not received any data")))
    }

    /// Checks that a node may run `replica`, which implies that it has dropped all earlier ones.
    ///
    /// # Errors
    /// A dropped replica is still a voter.
    pub fn runs(&self, replica: ReplicaId) -> Result<(), String> {
        let is_dropped = |voter: &ReplicaId| voter.node() == replica.node() && *voter < replica;
        let mut dropped = self.members.voters().chain(self.members.former_voters()).filter(is_dropped);
        match dropped.find(|voter| !self.removed.contains(voter)) {
            Some(voter) => Err(format!("node {} dropped replica {voter}, which is still a voter", voter.node())),
            None => Ok(()),
        }
    }

    /// Records and checks the data on `node` at applied index `applied`.
    ///
    /// # Errors
    /// Another node had different data at the same index.
    pub fn holds<'a>(
        &mut self,
        node: u8,
        applied: u64,
        content: impl Iterator<Item = (&'a [u8], &'a [u8])>,
    ) -> Result<(), String> {
        let hash = content.fold(0, |hash, (key, value)| hash64(value, hash64(key, hash)));
        let (first_hash, first_node) = *self.contents.entry(applied).or_insert((hash, node));
        if first_hash == hash {
            return Ok(());
        }
        Err(format!("after entry {applied}, node {node} has different data than node {first_node}"))
    }
}
