//! A node acts on its copy of the roster: it tells each group its wish, prepares new replicas, and drops those that are released.
//!
//! The copy may be out of date. It then never drops a replica that a later roster has named, since it does not know that number.
//!
//! **Tripped by** `cluster_copy_dropped_early`.

use super::{NODES_MIN, Roster};
use crate::cluster::Node;
use crate::env::{Env, NodeId};
use crate::raft::{ReplicaId, Wish};
use std::collections::BTreeMap;

impl<E: Env> Node<E> {
    /// Brings the groups of this node in line with `roster`. Call it a few times a second, also without a change: a full disk puts changes
    /// off, and a snapshot may arrive for a replica that is already released.
    pub fn follow_roster(&self, roster: &Roster) {
        self.follow_roster_without(roster, &BTreeMap::new());
    }

    /// Does the same while some nodes are `silent`. Each has true if it is lost: silent for so long that its copies are made anew.
    #[doc(hidden)]
    pub fn follow_roster_without(&self, roster: &Roster, silent: &BTreeMap<NodeId, bool>) {
        let drops_early = self.engine().env().planted("cluster_copy_dropped_early");
        for (group, placement) in roster.groups.iter().enumerate().take(self.groups()) {
            self.wish(
                group,
                if group == roster.own_group() { self.own_wish(roster, silent) } else { roster.wish(group) },
            );
            let own = self.replica(group);
            match placement.kept_by(own.node()).filter(|_| !drops_early || placement.is_on(own.node())) {
                Some(kept) => self.renew(group, kept),
                // A node that joins gets the roster before its copy names it there, and one that is let go ends anyway.
                None if group == roster.own_group() => {}
                None if own.count() <= roster.count_max && !self.members(group).is_empty() => {
                    self.renew(group, ReplicaId::new(own.node(), own.count() + 1));
                }
                None => {}
            }
        }
    }

    /// Returns the wish for the roster's own group. A lost node without copies of slots only learns there, until it answers again.
    fn own_wish(&self, roster: &Roster, silent: &BTreeMap<NodeId, bool>) -> Wish {
        let group = roster.own_group();
        let (mut wish, members) = (roster.wish(group), self.members(group));
        for replica in wish.voters.clone() {
            let Some(is_lost) = silent.get(&replica.node()) else { continue };
            let has_copies = roster.groups[..group].iter().any(|placement| placement.is_on(replica.node()));
            // A silent learner cannot catch up, so a wish for its vote would hold up later changes.
            let learns = members.contains(replica) && !members.votes(replica) && wish.voters.len() > 1;
            if !has_copies && (learns || (*is_lost && wish.voters.len() > NODES_MIN)) {
                wish.voters.retain(|voter| *voter != replica);
                wish.learners.push(replica);
            }
        }
        wish
    }
}
