//! A node acts on its copy of the cluster metadata: it sets the target membership of each group, prepares new replicas, and drops those
//! that are released.
//!
//! The copy may be out of date. It then never drops a replica that a later revision has named, since it does not know that number.
//!
//! **Tripped by** `cluster_copy_dropped_early`.

use super::{ClusterMetadata, NODES_MIN};
use crate::cluster::Node;
use crate::env::{Env, NodeId};
use crate::planted;
use crate::raft::{ReplicaId, TargetMembership};
use std::collections::BTreeMap;

impl<E: Env> Node<E> {
    /// Brings the groups of this node in line with `metadata`. Call it a few times a second, also without a change: a full disk puts changes
    /// off, and a snapshot may arrive for a replica that is already released.
    pub fn follow_metadata(&self, metadata: &ClusterMetadata) {
        self.follow_metadata_without(metadata, &BTreeMap::new());
    }

    /// Does the same while some nodes are `silent`. Each has true if it is lost: silent for so long that its copies are made anew.
    #[doc(hidden)]
    pub fn follow_metadata_without(&self, metadata: &ClusterMetadata, silent: &BTreeMap<NodeId, bool>) {
        for (group, placement) in metadata.groups.iter().enumerate().take(self.groups()) {
            self.set_target(
                group,
                if group == metadata.meta_group() {
                    self.meta_target(metadata, silent)
                } else {
                    metadata.target(group)
                },
            );
            let own = self.replica(group);
            let kept = placement.kept_by(own.node());
            planted!(self.engine().env(), "cluster_copy_dropped_early" => let kept =
                kept.filter(|_| placement.is_on(own.node())));
            match kept {
                Some(kept) => self.renew(group, kept),
                // A node that joins gets the metadata before its copy names it there, and one that is removed ends anyway.
                None if group == metadata.meta_group() => {}
                None if own.count() <= metadata.count_max
                    && (!self.members(group).is_empty() || self.progress(group).1 > 0) =>
                {
                    self.renew(group, ReplicaId::new(own.node(), own.count() + 1));
                }
                None => {}
            }
        }
    }

    /// Returns the target for the meta group. A lost node without copies of slots only learns there, until it answers again.
    fn meta_target(&self, metadata: &ClusterMetadata, silent: &BTreeMap<NodeId, bool>) -> TargetMembership {
        let group = metadata.meta_group();
        let (mut target, members) = (metadata.target(group), self.members(group));
        for replica in target.voters.clone() {
            let Some(is_lost) = silent.get(&replica.node()) else { continue };
            let has_copies = metadata.groups[..group].iter().any(|placement| placement.is_on(replica.node()));
            // A silent learner cannot catch up, so a target with its vote would hold up later changes.
            let learns = members.contains(replica) && !members.votes(replica) && target.voters.len() > 1;
            if !has_copies && (learns || (*is_lost && target.voters.len() > NODES_MIN)) {
                target.voters.retain(|voter| *voter != replica);
                target.learners.push(replica);
            }
        }
        target
    }
}
