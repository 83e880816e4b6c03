//! The cluster as the rest of the server sees it. Builds without clusters have these types too.

use std::ops::RangeInclusive;
use std::sync::Arc;

use crate::base::health::NodeHealth;
use crate::command::slot::slots_of;
use crate::server::auth::users::Users;
use crate::server::clients::Clients;
use crate::server::clients::notify::Notifier;
use crate::server::config::settings::Settings;
use crate::server::host::Latch;
use crate::server::script::Scripts;

/// The master name for Sentinel clients. Redis' examples use it, and many clients default to it.
pub(crate) const SENTINEL_MASTER: &str = "mymaster";

/// The parts of the server that a node works with.
#[cfg_attr(not(target_os = "linux"), expect(dead_code, reason = "this build has no cluster support"))]
pub(crate) struct Parts {
    pub(crate) settings: Arc<Settings>,
    pub(crate) users: Arc<Users>,
    pub(crate) scripts: Arc<Scripts>,
    pub(crate) clients: Arc<Clients>,
    pub(crate) notifier: Notifier,
    /// Set on shutdown, which also cancels a pending join.
    pub(crate) stopping: Arc<Latch>,
}

/// Whether a node knows that its users, functions and common settings are the latest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(not(target_os = "linux"), expect(dead_code, reason = "this build has no cluster support"))]
pub(crate) enum LeaseState {
    Held,
    /// There is no lease, and clients are waiting for one.
    Awaited,
    /// The wait for a lease has timed out, and clients are rejected.
    Missing,
}

/// The state of the cluster, as a node knows it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Report {
    /// All nodes, by their numbers.
    pub(crate) nodes: Vec<Peer>,
    /// The index of this node.
    pub(crate) own: usize,
    /// The index of the leader of each group of slots.
    pub(crate) leaders: Vec<Option<usize>>,
    /// The largest term of all groups.
    pub(crate) term: u64,
    /// The last index of the log, summed over all groups, and the same for applied entries.
    pub(crate) entries: u64,
    pub(crate) applied: u64,
    /// The milliseconds added to this node's clock, see `clock`.
    pub(crate) clock_correction_ms: i64,
    /// The node refuses clients, since its users and functions may be out of date.
    pub(crate) lacks_lease: bool,
}

/// Replica health and a textual cluster status.
#[derive(Debug, Default)]
pub(crate) struct Health {
    pub(crate) status: String,
    /// The replication factor, and the total number of incomplete or unresponsive replicas.
    pub(crate) copies: usize,
    pub(crate) copies_missing: usize,
    /// The sum of the terms of all groups.
    pub(crate) elections: u64,
    /// The number of groups with a replica on this node.
    pub(crate) groups_here: usize,
    /// The settings in which another node differs from this one.
    pub(crate) differing: Vec<String>,
    pub(crate) sent: Traffic,
    pub(crate) received: Traffic,
}

/// The messages on the links to other nodes in one direction, since the start.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Traffic {
    pub(crate) messages: u64,
    pub(crate) bytes: u64,
}

impl Report {
    /// Lists the slots of each node, without those that no node serves.
    pub(crate) fn ranges(&self) -> Vec<(RangeInclusive<u16>, usize)> {
        self.ranges_with(None)
    }

    /// Lists where clients of this node should send requests. Slots without a leader point to this node, where commands
    /// wait for the election, since clients give up on a cluster that lacks slots. A node without a majority does not
    /// claim them, so that clients ask another one.
    pub(crate) fn routes(&self) -> Vec<(RangeInclusive<u16>, usize)> {
        self.ranges_with(self.has_majority().then_some(self.own))
    }

    /// Lists the slots of each node, with adjacent ones as one range. Slots without a leader go to `stand_in`, if there
    /// is one.
    fn ranges_with(&self, stand_in: Option<usize>) -> Vec<(RangeInclusive<u16>, usize)> {
        let mut ranges: Vec<(RangeInclusive<u16>, usize)> = Vec::new();
        for (group, leader) in self.leaders.iter().enumerate() {
            let Some(leader) = leader.or(stand_in) else { continue };
            let slots = slots_of(group, self.leaders.len());
            let last = slots.end - 1;
            match ranges.last_mut() {
                Some((range, node)) if *node == leader && *range.end() + 1 == slots.start => {
                    *range = *range.start()..=last;
                }
                _ => ranges.push((slots.start..=last, leader)),
            }
        }
        ranges
    }

    /// Returns whether this node is connected to a majority, itself included.
    pub(crate) fn has_majority(&self) -> bool {
        let voters = || self.nodes.iter().filter(|node| !node.is_spare);
        voters().filter(|node| node.connected).count() * 2 > voters().count()
    }

    /// Lists the slots of one node.
    pub(crate) fn ranges_of(&self, node: usize) -> impl Iterator<Item = RangeInclusive<u16>> {
        self.ranges().into_iter().filter(move |(_, leader)| *leader == node).map(|(range, _)| range)
    }
}

/// A node as clients see it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Peer {
    pub(crate) name: String,
    /// The host used in redirects. `None` tells clients to reuse the host that they connected to.
    pub(crate) host: Option<String>,
    /// Its IP address; empty if it is not known.
    pub(crate) ip: String,
    /// Its host name; empty for none.
    pub(crate) hostname: String,
    pub(crate) port: u16,
    /// The port for clients that use TLS; 0 for none.
    pub(crate) tls_port: u16,
    /// The cluster bus port.
    pub(crate) link_port: u16,
    /// The node administration port, or 0 if there is none.
    pub(crate) node_port: u16,
    pub(crate) connected: bool,
    /// Whether the node is a non-voter, which does not count toward a majority.
    pub(crate) is_spare: bool,
    /// Whether the node is reachable only through other nodes.
    pub(crate) is_behind_broken_link: bool,
    /// When the link to the node was established, in Unix milliseconds.
    pub(crate) since_ms: u64,
    /// The node's reported health and its lag in log entries.
    pub(crate) health: Option<(NodeHealth, u64)>,
}

impl Peer {
    /// Returns the port for clients that connect with TLS, or without it.
    pub(crate) fn port_for(&self, has_tls: bool) -> u16 {
        if has_tls && self.tls_port != 0 { self.tls_port } else { self.port }
    }

    /// Returns where to send a client, as Redis writes it. Clients take everything before the last colon as the host,
    /// also for IPv6.
    #[cfg(any(test, target_os = "linux"))]
    pub(crate) fn endpoint(&self, has_tls: bool) -> String {
        format!("{}:{}", self.host.as_deref().unwrap_or_default(), self.port_for(has_tls))
    }

    /// Returns its IP address, or its name if that is not known.
    pub(crate) fn address(&self) -> &str {
        if self.ip.is_empty() { &self.hostname } else { &self.ip }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neighbouring_slots_of_one_node_are_one_range() {
        let leaders = [Some(0), Some(0), Some(1), None, Some(1), Some(1), Some(0), Some(0)].to_vec();
        let report = Report { leaders, ..Report::default() };
        let ranges = [(0..=4095, 0), (4096..=6143, 1), (8192..=12287, 1), (12288..=16383, 0)];
        assert_eq!(report.ranges(), ranges);
        assert_eq!(report.ranges_of(1).collect::<Vec<_>>(), [4096..=6143, 8192..=12287]);
    }

    #[test]
    fn addresses_are_written_as_redis_does() {
        let peer = |host: &str| Peer { host: Some(host.to_owned()), port: 7001, tls_port: 7101, ..Peer::default() };
        assert_eq!(peer("127.0.0.1").endpoint(false), "127.0.0.1:7001");
        assert_eq!(peer("::1").endpoint(false), "::1:7001");
        assert_eq!(peer("db1").endpoint(true), "db1:7101");
        assert_eq!(Peer { port: 7001, ..Peer::default() }.endpoint(true), ":7001");
    }

    #[test]
    fn leaderless_slots_route_to_a_node_with_a_majority() {
        let node = |connected| Peer { connected, ..Peer::default() };
        let leaders = [Some(0), None, Some(1), None].to_vec();
        let mut report = Report { leaders, nodes: vec![node(true), node(true), node(false)], ..Report::default() };
        assert_eq!(report.routes(), [(0..=8191, 0), (8192..=12287, 1), (12288..=16383, 0)]);

        report.nodes[1].connected = false;
        assert_eq!(report.routes(), report.ranges(), "the others may have a leader");
    }
}
