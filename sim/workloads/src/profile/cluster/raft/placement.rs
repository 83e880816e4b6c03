//! [`Placement`]: the replicas that a group should have, which every node follows as it would the cluster metadata.
//!
//! **Invariant:** a replica is released only once a leader has settled on a target without it.

use aidb::env::NodeId;
use aidb_consensus::raft::{ReplicaId, TargetMembership};
use aidb_sim::base::chooser::Salted;
use aidb_sim::runtime::scheduler::NODES_MAX;

#[derive(Clone)]
pub(super) struct Placement {
    /// Counts the targets so far.
    pub(super) revision: u64,
    pub(super) is_settled: bool,
    pub(super) voters: Vec<u8>,
    learners: Vec<u8>,
    /// For each node: its replica counter, and whether a target has listed that replica.
    replicas: [(u64, bool); NODES_MAX + 1],
}

impl Placement {
    pub(super) fn new(voters: Vec<u8>) -> Placement {
        let replicas = std::array::from_fn(|node| (0, voters.contains(&(node as u8))));
        Placement { revision: 1, is_settled: false, voters, learners: Vec::new(), replicas }
    }

    /// Returns the replica that `node` should host, which stays empty until a target lists it.
    pub(super) fn replica(&self, node: u8) -> ReplicaId {
        ReplicaId::new(NodeId(node.into()), self.replicas[usize::from(node)].0)
    }

    pub(super) fn nodes(&self) -> Vec<u8> {
        [&self.voters[..], &self.learners].concat()
    }

    pub(super) fn target(&self) -> TargetMembership {
        let replicas = |nodes: &[u8]| nodes.iter().map(|node| self.replica(*node)).collect();
        let count_max = Some(self.revision);
        TargetMembership { voters: replicas(&self.voters), learners: replicas(&self.learners), count_max }
    }

    pub(super) fn set(&mut self, voters: &[u8], learners: &[u8]) {
        self.revision += 1;
        self.is_settled = false;
        self.voters = voters.to_vec();
        self.learners = learners.to_vec();
        for node in self.nodes() {
            self.replicas[usize::from(node)].1 = true;
        }
    }

    /// Chooses a target among `nodes`, usually favoring those that need a snapshot. The node that may discard its data
    /// is never the only voter.
    pub(super) fn shuffle(&mut self, random: &mut Salted, nodes: &[u8], discarding: Option<u8>) {
        let mut nodes = nodes.to_vec();
        for at in 1..nodes.len() {
            nodes.swap(at, random.below(at as u64 + 1) as usize);
        }
        let mut members_min = 0;
        if !random.one_in(4) {
            let (used, empty): (Vec<u8>, Vec<u8>) = nodes.iter().partition(|node| self.replicas[usize::from(**node)].1);
            members_min = empty.len();
            nodes = [empty, used].concat();
        }

        let voters_min = if discarding == Some(nodes[0]) { 2 } else { 1 };
        let (voters, rest) = nodes.split_at(random.pick(&[1, 1, 2, 2, 3, 3, 3, 5]).clamp(voters_min, nodes.len()));
        let learners = usize::from(random.one_in(6)).clamp(members_min.saturating_sub(voters.len()), rest.len());
        self.set(voters, &rest[..learners]);
    }

    /// Records that the group has reached the target with this revision, and releases all other replicas.
    pub(super) fn settle(&mut self, revision: u64) {
        if revision != self.revision {
            return;
        }

        self.is_settled = true;
        let members = self.nodes();
        for (node, (count, is_used)) in (0..).zip(&mut self.replicas) {
            if *is_used && !members.contains(&node) {
                *count = revision + 1;
                *is_used = false;
            }
        }
    }
}
