//! The cluster as the rest of the server sees it. Builds without clusters have these types too.

use std::ops::RangeInclusive;
use std::sync::Arc;

use crate::auth::users::Users;
use crate::clients::Clients;
use crate::clients::notify::Notifier;
use crate::config::settings::Settings;
use crate::script::Scripts;
use aidb_consensus::runtime::tasks::Latch;
use aidb_engine::base::health::NodeHealth;
use aidb_redis::command::slot::slots_of;

/// The master name for Sentinel clients. Redis' examples use it, and many clients default to it.
pub(crate) const SENTINEL_MASTER: &str = "mymaster";

/// The server components that a cluster node depends on.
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

/// Whether a node knows that its users, functions and shared settings are up to date.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(not(target_os = "linux"), expect(dead_code, reason = "this build has no cluster support"))]
pub(crate) enum LeaseState {
    Held,
    /// There is no lease, and clients are waiting for one.
    Awaited,
    /// The wait for a lease has timed out, and clients are rejected.
    Missing,
}

/// One node's view of the cluster state.
#[derive(Clone, Debug, Default)]
pub(crate) struct Report {
    /// All nodes, ordered by node number.
    pub(crate) nodes: Vec<Peer>,
    /// This node's index in `nodes`.
    pub(crate) own: usize,
    /// Each slot group's leader, as an index into `nodes`.
    pub(crate) leaders: Vec<Option<usize>>,
    /// The same, except that a group in a transfer still has its previous leader, which then covers its slots.
    pub(crate) shown_leaders: Vec<Option<usize>>,
    /// The highest term in any group.
    pub(crate) term: u64,
    /// The last log index and the applied index, each summed over all groups.
    pub(crate) entries: u64,
    pub(crate) applied: u64,
    /// The correction applied to this node's clock, in milliseconds. See `clock`.
    pub(crate) clock_correction_ms: i64,
    /// Whether the node is rejecting clients because its users and functions may be stale.
    pub(crate) lacks_lease: bool,
}

/// Replica health and a textual cluster status.
#[derive(Debug, Default)]
pub(crate) struct Health {
    pub(crate) status: String,
    /// The replication factor, and the total number of incomplete or unresponsive replicas.
    pub(crate) copies: usize,
    pub(crate) copies_missing: usize,
    /// The current term, summed over all groups.
    pub(crate) elections: u64,
    /// The number of groups with a replica on this node.
    pub(crate) groups_here: usize,
    /// The settings whose values differ on another node.
    pub(crate) differing: Vec<String>,
    pub(crate) sent: Traffic,
    pub(crate) received: Traffic,
    pub(crate) snapshot_bytes_received: u64,
}

/// Cluster bus traffic in one direction since startup.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Traffic {
    pub(crate) messages: u64,
    pub(crate) bytes: u64,
}

impl Report {
    /// Returns each slot range with its leader, omitting leaderless slots.
    pub(crate) fn ranges(&self) -> Vec<(RangeInclusive<u16>, usize)> {
        self.ranges_with(None)
    }

    /// Returns the routing table for this node's clients. Clients give up on a cluster with unassigned slots, so
    /// leaderless slots are routed to this node, where commands wait for the election. A node without a quorum omits
    /// them instead, so that clients try another node.
    pub(crate) fn routes(&self) -> Vec<(RangeInclusive<u16>, usize)> {
        self.ranges_with(self.has_majority().then_some(self.own))
    }

    /// Returns each slot range with its leader, merging adjacent ranges. Leaderless slots are assigned to `fallback`,
    /// if given.
    fn ranges_with(&self, fallback: Option<usize>) -> Vec<(RangeInclusive<u16>, usize)> {
        let mut ranges: Vec<(RangeInclusive<u16>, usize)> = Vec::new();
        for (group, leader) in self.leaders.iter().enumerate() {
            let shown = self.shown_leaders.get(group).copied().flatten();
            let Some(leader) = leader.or(shown).or(fallback) else { continue };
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

    /// Returns the slot ranges led by `node`.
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
    /// The IP address, or an empty string if unknown.
    pub(crate) ip: String,
    /// The host name, or an empty string if there is none.
    pub(crate) hostname: String,
    /// Whether `cluster-preferred-endpoint-type` asks for host names.
    pub(crate) prefers_hostname: bool,
    /// The plaintext client port, or 0 if there is none.
    pub(crate) port: u16,
    /// The TLS client port, or 0 if there is none.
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
    /// Returns the port that a TLS or plaintext client should connect to, or else the only one.
    pub(crate) fn port_for(&self, has_tls: bool) -> u16 {
        if self.port == 0 || has_tls && self.tls_port != 0 { self.tls_port } else { self.port }
    }

    /// Formats the redirect target as Redis does. IPv6 addresses are not bracketed, because clients split at the last
    /// colon.
    #[cfg(any(test, target_os = "linux"))]
    pub(crate) fn endpoint(&self, has_tls: bool) -> String {
        format!("{}:{}", self.host.as_deref().unwrap_or_default(), self.port_for(has_tls))
    }

    /// Returns the IP address, falling back to the host name.
    pub(crate) fn address(&self) -> &str {
        if self.ip.is_empty() { &self.hostname } else { &self.ip }
    }

    /// Returns the host for Sentinel clients. As in Redis, that is a name only if the operator has asked for one.
    pub(crate) fn sentinel_host(&self) -> &str {
        if self.prefers_hostname && !self.hostname.is_empty() { &self.hostname } else { self.address() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merges_adjacent_slots_with_the_same_leader() {
        let leaders = [Some(0), Some(0), Some(1), None, Some(1), Some(1), Some(0), Some(0)].to_vec();
        let report = Report { leaders, ..Report::default() };
        let ranges = [(0..=4095, 0), (4096..=6143, 1), (8192..=12287, 1), (12288..=16383, 0)];
        assert_eq!(report.ranges(), ranges);
        assert_eq!(report.ranges_of(1).collect::<Vec<_>>(), [4096..=6143, 8192..=12287]);
    }

    #[test]
    fn slots_stay_covered_during_a_transfer() {
        let report =
            Report { leaders: vec![Some(0), None], shown_leaders: vec![Some(0), Some(1)], ..Report::default() };
        assert_eq!(report.ranges(), [(0..=8191, 0), (8192..=16383, 1)]);
    }

    #[test]
    fn formats_endpoints_like_redis() {
        let peer = |host: &str| Peer { host: Some(host.to_owned()), port: 7001, tls_port: 7101, ..Peer::default() };
        assert_eq!(peer("127.0.0.1").endpoint(false), "127.0.0.1:7001");
        assert_eq!(peer("::1").endpoint(false), "::1:7001");
        assert_eq!(peer("db1").endpoint(true), "db1:7101");
        assert_eq!(Peer { port: 7001, ..Peer::default() }.endpoint(true), ":7001");
        assert_eq!(Peer { tls_port: 7101, ..Peer::default() }.endpoint(false), ":7101");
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

    #[test]
    fn sentinel_clients_get_a_host_name_if_it_is_preferred() {
        let peer = |hostname: &str, prefers_hostname| Peer {
            ip: "10.0.0.1".to_owned(),
            hostname: hostname.to_owned(),
            prefers_hostname,
            ..Peer::default()
        };
        assert_eq!(peer("db1", true).sentinel_host(), "db1");
        assert_eq!(peer("db1", false).sentinel_host(), "10.0.0.1");
        assert_eq!(peer("", true).sentinel_host(), "10.0.0.1");
    }
}
