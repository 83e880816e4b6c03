//! [`Arrivals`]: lets a new leader start as soon as the connections of the previous one have resumed.
//!
//! A new leader holds requests back for a moment, so that connections can restore their subscriptions and tracking
//! first. Each *entry node*, which holds client sockets, reports when all of its connections have done so in a term. The
//! wait ends early once every node has reported. A node that is down, has no replica or runs an earlier release reports
//! nothing, so the wait then takes its full time.

use super::subscribers::{KnownLeader, LeaderGuard, LeaderGuards};
use aidb_consensus::runtime::tasks::Changes;
use aidb_engine::base::sorted_map::SortedMap;
use aidb_env::Mutex;
use aidb_env::NodeId;

/// This node's resumable connections, and the nodes whose connections have all resumed.
#[derive(Default)]
pub(crate) struct Arrivals {
    own: LeaderGuards,
    /// The last term that each node has reported.
    reports: Mutex<SortedMap<NodeId, u64>>,
    changes: Changes,
}

impl Arrivals {
    /// Registers a connection of this node that has a session on `leader`.
    pub(crate) fn register(&self, leader: KnownLeader) -> LeaderGuard {
        self.own.register(leader)
    }

    /// Returns whether all connections of this node have a session on `leader`.
    pub(crate) fn are_own_at(&self, leader: KnownLeader) -> bool {
        !self.own.any(|attached| attached != leader)
    }

    /// Records that all connections of `node` have resumed in `term`.
    pub(crate) fn note_report(&self, node: NodeId, term: u64) {
        self.reports.lock().insert(node, term);
        self.changes.notify();
    }

    fn have_reported(&self, nodes: &[NodeId], term: u64) -> bool {
        let reports = self.reports.lock();
        nodes.iter().all(|node| reports.get(node) == Some(&term))
    }

    /// Completes when the connections of all `nodes` have resumed in `term`.
    pub(crate) async fn complete(&self, nodes: &[NodeId], term: u64) {
        self.changes.until(|| self.have_reported(nodes, term)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_term_starts_early_only_when_every_connection_has_resumed() {
        let arrivals = Arrivals::default();
        let [old, new] = [(1, 4), (2, 5)].map(|(node, term)| KnownLeader { node: NodeId(node), term });
        let behind = arrivals.register(old);
        let _resumed = arrivals.register(new);
        assert!(!arrivals.are_own_at(new));
        drop(behind);
        assert!(arrivals.are_own_at(new));
        assert!(!arrivals.are_own_at(KnownLeader { term: 6, ..new }), "the same leader starts new sessions too");

        let nodes = [NodeId(1), NodeId(2)];
        arrivals.note_report(NodeId(1), 4);
        arrivals.note_report(NodeId(2), 5);
        assert!(!arrivals.have_reported(&nodes, 5));
        arrivals.note_report(NodeId(1), 5);
        assert!(arrivals.have_reported(&nodes, 5));
    }
}
