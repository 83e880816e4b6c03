//! A node acts on its copy of the roster: it tells each group its wish, prepares new replicas, and drops those that are released.
//!
//! The copy may be out of date. It then never drops a replica that a later roster has named, since it does not know that number.
//!
//! **Tripped by** `cluster_copy_dropped_early`.

use super::Roster;
use crate::cluster::Node;
use crate::env::Env;
use crate::raft::ReplicaId;

impl<E: Env> Node<E> {
    /// Brings the groups of this node in line with `roster`. Call it a few times a second, also without a change: a full disk puts changes
    /// off, and a snapshot may arrive for a replica that is already released.
    pub fn follow_roster(&self, roster: &Roster) {
        let drops_early = self.engine().env().planted("cluster_copy_dropped_early");
        for (group, placement) in roster.groups.iter().enumerate().take(self.groups()) {
            self.wish(group, roster.wish(group));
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
}
