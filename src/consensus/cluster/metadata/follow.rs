//! Applies the local copy of the cluster metadata: sets each group's target membership, prepares new replicas, and
//! drops released ones.
//!
//! The copy may be stale. A replica added by a later revision has a higher ID than any that the copy lists, so it is
//! recognized as newer and is never dropped.
//!
//! **Tripped by** `cluster_copy_dropped_early` and `cluster_spares_vote`.

use super::{ClusterMetadata, NODES_MIN};
use crate::cluster::Node;
use crate::raft::{Members, ReplicaId, TargetMembership};
use aidb_engine::base::sort::SharedSort;
use aidb_env::NodeId;
use aidb_env::planted;
use std::collections::BTreeMap;

impl Node {
    /// Reconciles this node's groups with `metadata`. Call it a few times a second even if nothing changed, because a
    /// full disk defers changes and a snapshot may arrive for a replica that was already released.
    pub fn follow_metadata(&self, metadata: &ClusterMetadata) {
        self.follow_metadata_without(metadata, &BTreeMap::new());
    }

    /// Reconciles this node's groups while the nodes in `silent` are unresponsive. Only the map's keys are used.
    pub fn follow_metadata_without(&self, metadata: &ClusterMetadata, silent: &BTreeMap<NodeId, bool>) {
        for (group, placement) in metadata.groups.iter().enumerate().take(self.groups()) {
            let is_meta = group == metadata.meta_group();
            let target = if is_meta { self.meta_target(metadata, silent) } else { metadata.target(group) };
            self.set_target(group, target);

            let local = self.replica(group);
            let kept = placement.kept_by(local.node());
            planted!("cluster_copy_dropped_early" => let kept =
                if placement.is_on(local.node()) { kept } else { None });
            match kept {
                Some(kept) => self.renew(group, kept),
                // A joining node receives metadata before it is listed in it, and a removed node shuts down anyway.
                None if is_meta => {}
                None if local.count() <= metadata.count_max
                    && (!self.members(group).is_empty() || self.progress(group).1 > 0) =>
                {
                    self.renew(group, ReplicaId::new(local.node(), local.count() + 1));
                }
                None => {}
            }
        }
    }

    fn meta_target(&self, metadata: &ClusterMetadata, silent: &BTreeMap<NodeId, bool>) -> TargetMembership {
        planted!("cluster_spares_vote" => return metadata.target(metadata.meta_group()));
        meta_target(metadata, &self.members(metadata.meta_group()), |node| silent.contains_key(&node))
    }
}

/// Returns the meta group's target, given its current `members`. Nodes with data replicas are voters and the rest are
/// learners, so losing a *spare* (a node without data replicas) never costs the quorum.
fn meta_target(
    metadata: &ClusterMetadata,
    members: &Members,
    is_unresponsive: impl Fn(NodeId) -> bool,
) -> TargetMembership {
    let group = metadata.meta_group();
    let mut target = metadata.target(group);
    let has_data_replicas = |node| metadata.groups[..group].iter().any(|placement| placement.is_on(node));

    // An unresponsive learner cannot catch up, so making it a voter would block later changes.
    let mut ranked = target.voters.clone();
    ranked.retain(|replica| members.votes(*replica) || !is_unresponsive(replica.node()));
    ranked.order_by_key(|replica| {
        (!has_data_replicas(replica.node()), is_unresponsive(replica.node()), !members.votes(*replica))
    });

    // If too few nodes have replicas, add spares as voters so that the group survives one failure.
    let holders = ranked.iter().filter(|replica| has_data_replicas(replica.node())).count();
    ranked.truncate(holders.max(NODES_MIN));
    if !ranked.is_empty() {
        (target.voters, target.learners) = target.voters.iter().partition(|replica| ranked.contains(replica));
    }
    target
}

#[cfg(test)]
mod tests {
    use super::super::tests::{candidate, members};
    use super::*;
    use crate::cluster::metadata::Change;
    use crate::raft::GroupId;

    #[test]
    fn only_data_nodes_vote_in_meta_group() {
        let mut metadata = ClusterMetadata::bootstrap(4, 9, members(3), 1);
        for token in [4, 5] {
            metadata.join(candidate(&format!("db{token}:6379"), token), 0, |_| false).unwrap();
        }

        let place = |metadata: &mut ClusterMetadata, group, nodes: &[u64]| {
            let nodes = nodes.iter().copied().map(NodeId).collect();
            metadata.change(&Change::Wish { group: GroupId(group), home: NodeId(1), nodes });
        };
        let voters = |metadata: &ClusterMetadata, silent: u64| {
            let target = meta_target(metadata, &Members::initial(3), |node| node.0 == silent);
            assert_eq!(target.voters.len() + target.learners.len(), 5);
            target.voters.iter().map(|voter| voter.node().0).collect::<Vec<_>>()
        };

        place(&mut metadata, 2, &[1, 2, 3, 4, 5]);
        assert_eq!(voters(&metadata, 0), [1, 2, 3]);
        assert_eq!(voters(&metadata, 3), [1, 2, 3], "an unresponsive node stays a voter while it has a replica");

        place(&mut metadata, 1, &[1, 2, 5]);
        assert_eq!(voters(&metadata, 3), [1, 2, 5], "the vote moves with the replica");
        assert_eq!(voters(&metadata, 5), [1, 2, 3], "an unresponsive learner cannot catch up");
    }
}
