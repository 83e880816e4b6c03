//! This node's view of the cluster, as text for the log and as a [`Report`] for commands.

use super::node::Cluster;
use super::view::{Health, LeaseState, Peer, Report, Traffic};
use crate::config::value::EndpointType;
use crate::config::{Config, setting};
use aidb_consensus::cluster::frames::format::Status;
use aidb_consensus::cluster::metadata::{ClusterMetadata, NodeState, Placement};
use aidb_consensus::membership::bus::clock::Reading;
use aidb_consensus::membership::node_list::NodeList;
use aidb_consensus::runtime::tasks::run_blocking;
use aidb_engine::base::health::HealthState;
use aidb_env::{Env, NodeId};
use aidb_redis::command::db::stored_sizes;

impl Cluster {
    /// Returns the state of the cluster.
    pub(crate) fn report(&self) -> Report {
        let mut applied = 0;
        let mut entries = 0;
        for group in 0..self.groups() {
            let (applied_index, last_index) = self.node.progress(group);
            applied += applied_index;
            entries += last_index;
        }
        let members = self.links.members();
        let leader = |group| self.leader(group).and_then(|leader| members.index(leader));
        Report {
            nodes: members.all().map(|node| self.peer(&members, node)).collect(),
            own: members.index(self.number).expect("a node is always in its own member list"),
            leaders: (0..self.groups()).map(leader).collect(),
            shown_leaders: self.leaders_for_clients().into_iter().map(|leader| members.index(leader?)).collect(),
            term: (0..self.groups()).map(|group| self.node.term(group)).max().unwrap_or_default(),
            entries,
            applied,
            clock_correction_ms: self.links.clocks.correction_ms(Reading::now()),
            lacks_lease: self.lease_state() != LeaseState::Held,
        }
    }

    /// Returns each group's leader, or the one that is transferring its leadership.
    pub(super) fn leaders_for_clients(&self) -> Vec<Option<NodeId>> {
        let now = Env::current().now();
        let is_connected = |node| self.answers(node) && self.has_majority();
        let mut shown = self.shown_leaders.lock();
        (0..self.groups()).map(|group| shown.update(group, self.leader(group), now, is_connected)).collect()
    }

    /// Counts total and expiring keys per database across this node's replicas. A corrupt replica may count as empty.
    pub(crate) fn stored_keys(&self) -> Vec<(u64, u64)> {
        let of_group = |group| stored_sizes(&*self.node.store(group).applied_data()).unwrap_or_default();
        let mut sum = Vec::new();
        for sizes in run_blocking(|| (0..self.groups()).map(of_group).collect::<Vec<_>>()) {
            sum.resize(sum.len().max(sizes.len()), (0, 0));
            for (sum, (keys, expires)) in sum.iter_mut().zip(sizes) {
                *sum = (sum.0 + keys, sum.1 + expires);
            }
        }
        sum
    }

    /// Returns the number of syncs of the Raft log, and their time.
    pub(crate) fn syncs(&self) -> (u64, std::time::Duration) {
        self.node.syncs()
    }

    /// Returns the counters and status text that only `CLUSTER INFO` shows.
    pub(crate) fn health(&self) -> Health {
        let members = self.links.members();
        let metadata = self.metadata();
        let reports = self.reports();
        let copies = metadata.as_ref().map_or(members.len(), |metadata| metadata.copies());
        let answering = |group: usize| match &metadata {
            Some(metadata) => metadata.groups[group].nodes().filter(|node| self.answers(*node)).count(),
            None => members.all().filter(|node| self.answers(*node)).count(),
        };

        // Only a group's leader knows which of its assigned replicas are complete.
        let reached = |group: usize| {
            let led = reports.values().flat_map(|status| &status.leads).filter(|led| led.group.index() == group);
            led.max_by_key(|led| led.term).map_or_else(|| answering(group), |led| led.copies.into())
        };
        let traffic = |(messages, bytes)| Traffic { messages, bytes };
        Health {
            // Clients split each line of `CLUSTER INFO` at its only colon.
            status: self.describe_state(&members, &|node| members.short_name(node)),
            copies,
            elections: (0..self.groups()).map(|group| self.node.term(group)).sum(),
            copies_missing: (0..self.groups()).map(|group| copies.saturating_sub(reached(group))).sum(),
            groups_here: (0..self.groups()).filter(|group| self.has_replica(*group)).count(),
            differing: self.differing_settings().into_keys().collect(),
            sent: traffic(self.links.sent.read()),
            received: traffic(self.links.received.read()),
            snapshot_bytes_received: self.node.raft().received_bytes(),
        }
    }

    /// Describes a node for clients, using its announced addresses or, until those are known, its listed ones.
    pub(super) fn peer(&self, members: &NodeList, node: NodeId) -> Peer {
        let is_own = node == self.number;
        let listed = members.node(node);
        let config = self.parts.settings.get();
        let status = if is_own { Some(self.announced(&config)) } else { self.links.status(node) };
        let Status { port, tls_port, link_port, node_port, ip, hostname, .. } =
            status.unwrap_or_else(|| listed.status());
        let preferred = config.given(setting::CLUSTER_PREFERRED_ENDPOINT_TYPE);
        let host = match preferred {
            Some(EndpointType::Unknown) => None,
            Some(EndpointType::Hostname) => Some(if hostname.is_empty() { "?".to_owned() } else { hostname.clone() }),
            Some(EndpointType::Ip) => Some(if ip.is_empty() { listed.host.clone() } else { ip.clone() }),
            // By default, use the same address type as the node list.
            None if listed.ip().is_some() => Some(if ip.is_empty() { listed.host.clone() } else { ip.clone() }),
            None => Some(if hostname.is_empty() { listed.host.clone() } else { hostname.clone() }),
        };

        Peer {
            name: members.name(node),
            host,
            ip,
            hostname,
            prefers_hostname: matches!(preferred, Some(EndpointType::Hostname)),
            port,
            tls_port,
            link_port,
            node_port,
            connected: is_own || self.links.is_up(node),
            is_spare: !self.voting_nodes().contains(&node),
            is_behind_broken_link: self.links.is_behind_broken_link(node),
            since_ms: self.links.since_ms(node),
            health: self.links.vitals(node).map(|vitals| (vitals.health, vitals.behind)),
        }
    }

    /// Returns the leader of the only group, and the state of all nodes.
    pub(crate) fn master(&self) -> (Option<usize>, Report) {
        let report = self.report();
        (report.leaders.first().copied().flatten(), report)
    }

    /// Returns the addresses that this node announces under the current settings.
    pub(super) fn announced(&self, config: &Config) -> Status {
        let port = |name, own: u16| Some(config.value(name)).filter(|port| *port != 0).unwrap_or(own);
        let text = |name, own: &String| {
            Some(config.value(name)).filter(|text: &String| !text.is_empty()).unwrap_or(own.clone())
        };
        let tls_port = config.value(setting::TLS_PORT);
        let mut own = self.links.members().node(self.number).status();
        if own.ip.is_empty() {
            own.ip.clone_from(&self.own_ip.lock());
        }

        Status {
            port: if config.is_tls_only() { 0 } else { port(setting::CLUSTER_ANNOUNCE_PORT, own.port) },
            tls_port: port(setting::CLUSTER_ANNOUNCE_TLS_PORT, tls_port),
            link_port: port(setting::CLUSTER_ANNOUNCE_BUS_PORT, own.link_port),
            ip: text(setting::CLUSTER_ANNOUNCE_IP, &own.ip),
            hostname: text(setting::CLUSTER_ANNOUNCE_HOSTNAME, &own.hostname),
            zone: config.value(setting::AVAILABILITY_ZONE),
            node_port: self.node_port,
            program: env!("CARGO_PKG_VERSION").to_owned(),
            ..own
        }
    }

    /// Describes the membership change in progress.
    fn describe_change(
        &self,
        metadata: &ClusterMetadata,
        members: &NodeList,
        name: &dyn Fn(NodeId) -> String,
    ) -> String {
        let groups = &metadata.groups[..self.groups()];
        let leaving =
            metadata.present().find(|(node, member)| member.standing == NodeState::Draining && members.has(*node));
        if let Some((node, _)) = leaving {
            let count = groups.iter().filter(|placement| placement.kept_by(node).is_some()).count();
            return format!("{} leaves, {count} groups to go", name(node));
        }

        let unsettled = self.seen(metadata).unsettled;
        let copying = unsettled.iter().filter_map(|group| {
            let newest = groups.get(group.index())?.replicas.last().filter(|replica| replica.count() > 0)?;
            let is_copied = !self.node.members(group.index()).votes(*newest) && members.has(newest.node());
            is_copied.then_some((group.0, newest.node()))
        });

        match (copying.collect::<Vec<_>>().split_first(), unsettled.first()) {
            (Some(((group, node), others)), _) => {
                let more = others.len() + metadata.copies_to_come();
                format!("copying group {group} to {}, {more} more to come", name(*node))
            }
            (None, Some(group)) => format!("finishing the change of group {}", group.0),
            (None, None) => "spreading the groups over the nodes".to_owned(),
        }
    }

    /// Lists unresponsive nodes, each with the time until its replicas are rebuilt if another node can host them.
    fn describe_missing(&self, members: &NodeList, name: &dyn Fn(NodeId) -> String) -> Vec<String> {
        let metadata = self.metadata();
        let minutes = |node| {
            let metadata = metadata.as_ref()?;
            let has_target = metadata.staying().filter(|node| self.answers(*node)).count() >= metadata.copies();
            let has_copies = metadata.groups[..self.groups()].iter().any(|placement| placement.is_on(node));
            let left = self.time_until_replaced(metadata, node)?;
            (has_target && has_copies).then_some(left.as_secs().div_ceil(60))
        };

        let words = |node| match minutes(node) {
            Some(minutes) => {
                format!("{} (its copies are made anew in {minutes} min, or after CLUSTER FORGET)", name(node))
            }
            None => name(node),
        };
        members.others().filter(|node| !self.links.is_up(*node)).map(words).collect()
    }

    /// Names the connected nodes that are not healthy, each after a semicolon.
    fn describe_unhealthy(&self, members: &NodeList, name: &dyn Fn(NodeId) -> String) -> String {
        let words = |node| {
            let health = self.links.vitals(node)?.health;
            let state = (health.state != HealthState::Healthy).then(|| format!("; {} is {}", name(node), health.state));
            Some(state.into_iter().chain(health.is_failing.then(|| format!("; the disk of {} is failing", name(node)))))
        };
        members.all().filter_map(words).flatten().collect()
    }

    /// Points out a leader zone that has no effect, after a semicolon.
    fn describe_leader_zone(&self, members: &NodeList) -> &'static str {
        let config = self.parts.settings.get();
        let zone = config.value(setting::CLUSTER_LEADER_ZONE);
        if zone.is_empty() {
            return "";
        }

        // A node that has not reported its zone may be in this one.
        let may_be_inside = |node| match node == self.number {
            true => config.value(setting::AVAILABILITY_ZONE) == zone,
            false => self.links.status(node).is_none_or(|status| status.zone == zone),
        };
        let lacks_replica = |metadata: &ClusterMetadata| {
            !metadata.groups[..self.groups()].iter().flat_map(Placement::nodes).any(may_be_inside)
        };
        if !members.all().any(may_be_inside) {
            "; no node's availability-zone matches cluster-leader-zone"
        } else if self.metadata().as_deref().is_some_and(lacks_replica) {
            "; no node in cluster-leader-zone has a replica, so raise cluster-copies or remove another node"
        } else {
            ""
        }
    }

    /// Describes the state of the cluster in words; `name` formats the address of a node. Scripts match the two healthy
    /// states, so their wording must not change.
    pub(super) fn describe_state(&self, members: &NodeList, name: &dyn Fn(NodeId) -> String) -> String {
        let leaders: Vec<Option<NodeId>> = (0..self.groups()).map(|group| self.leader(group)).collect();
        let led_by = |node: Option<NodeId>| leaders.iter().filter(|leader| **leader == node).count();
        let absent = self.describe_missing(members, name);
        let absent_names = absent.join(" and ");
        let leaderless = led_by(None);
        let missing = if absent.is_empty() { String::new() } else { format!("; missing: {absent_names}") };
        let missing = missing + &self.describe_unhealthy(members, name) + self.describe_leader_zone(members);
        let named = |node| format!("{}{}", name(node), if node == self.number { " (this node)" } else { "" });

        match self.metadata().filter(|metadata| self.is_changing(metadata)) {
            _ if self.node.is_new() && (absent.is_empty() || self.links.cluster() != 0) => {
                "joining: this node is receiving data from its peers".to_owned()
            }
            _ if self.node.is_new() => {
                format!("bootstrapping the cluster: waiting for {absent_names}")
            }
            _ if leaderless > 0 && !self.has_majority() => {
                let voters = self.voting_nodes().len();
                format!("waiting for {absent_names}; no quorum without {} of the {voters} nodes", voters / 2 + 1)
            }
            _ if leaderless > 0 => {
                format!("electing leaders for {leaderless} of {} groups{missing}", leaders.len())
            }
            _ if self.lease_state() != LeaseState::Held && self.links.cluster() == 0 => {
                format!("waiting for all {} initial nodes to bootstrap the cluster{missing}", members.len())
            }
            _ if self.lease_state() != LeaseState::Held => {
                format!(
                    "waiting for a majority of the {} nodes to confirm the cluster metadata{missing}",
                    self.voting_nodes().len()
                )
            }
            Some(metadata) => self.describe_change(&metadata, members, name) + &missing,
            None if self.has_one_group() => {
                let leader = members.all().find(|node| led_by(Some(*node)) > 0).map(named).unwrap_or_default();
                format!("{leader} leads{}", if missing.is_empty() { "; all nodes are there" } else { &missing })
            }
            None => {
                let nodes = members.all().filter(|node| led_by(Some(*node)) > 0);
                let nodes: Vec<String> =
                    nodes.map(|node| format!("{} leads {}", named(node), led_by(Some(node)))).collect();
                format!("all slots are served; of {} groups {}{missing}", leaders.len(), nodes.join(", "))
            }
        }
    }
}
