//! [`Members`]: the nodes of a cluster, with their addresses, and the number of this server among them.
//!
//! A cluster begins with the list of `cluster-nodes`, the same for every node. The position of a node in it is its permanent number. Later
//! the roster adds and removes nodes, see [`Members::follow`]. The list stays the sign by which nodes of a cluster know each other. Names
//! are looked up at each attempt to connect, so a node may move to another address under its name. A node without a name tells the others
//! where it has moved, see `place`.
//!
//! **Which entry is a new node?** The first rule that leaves one entry decides:
//!
//! 1. the entry that `cluster-announce-ip` or `cluster-announce-hostname` names, with the port of this node;
//! 2. the only entry with the port of this node;
//! 3. the only one of these with an address of `bind`;
//! 4. the only one of these with an address of this machine.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use crate::base::hash::hash64;
use crate::env::{Env, NodeId};
use crate::server::config::Config;
use crate::server::host::{Host, HostEnv, Runtime};

#[cfg(target_os = "linux")]
use super::membership::join::Admission;
#[cfg(target_os = "linux")]
use crate::cluster::roster::{Member, Roster, Standing};
#[cfg(target_os = "linux")]
use crate::raft::wire::format::Status;

/// The difference between the port for clients and that for other nodes, unless an entry has both.
pub(super) const PORT_OFFSET: u16 = 10_000;

/// Returns the number of groups that the slots are divided into, unless they are all in one.
pub(super) fn many_groups() -> usize {
    HostEnv.limit("cluster_groups", 32) as usize
}

/// An entry of the list: `HOST:PORT`, or `HOST:PORT@LINK_PORT`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ListedNode {
    /// An IP address, or a name in lower case.
    pub(super) host: String,
    /// The port for clients.
    pub(super) port: u16,
    /// The port for other nodes.
    pub(super) link_port: u16,
}

/// A node of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
struct KnownNode {
    listed: ListedNode,
    /// Its name for clients, if the roster has one.
    name: Option<String>,
}

/// The nodes of a cluster by their numbers, and the number of this server; see the module.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Members {
    /// The first nodes of the cluster. This never changes.
    founders: Vec<ListedNode>,
    nodes: BTreeMap<NodeId, KnownNode>,
    /// The nodes that the cluster has let go, and when, in milliseconds since 1970.
    gone: BTreeMap<NodeId, u64>,
    /// The number of this node.
    pub(super) own: NodeId,
    /// The number of groups of slots.
    pub(super) groups: usize,
}

/// The names and addresses that a machine knows.
struct Machine<'m> {
    /// Looks up a name.
    addresses_of: &'m dyn Fn(&str) -> Vec<IpAddr>,
    /// Returns whether this machine has an address.
    has: &'m dyn Fn(IpAddr) -> bool,
}

impl ListedNode {
    pub(super) fn parse(text: &str) -> Result<ListedNode, String> {
        let no_address = || format!("{text} is no address; expected is a list such as db1:6379,db2:6379,db3:6379");
        let (address, link_port) = text.split_once('@').map_or((text, None), |(address, port)| (address, Some(port)));
        let (host, port) = address.rsplit_once(':').ok_or_else(no_address)?;
        let bare = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
        let host = match bare.unwrap_or(host).parse::<IpAddr>() {
            Ok(ip) if ip.is_ipv6() == bare.is_some() => ip.to_string(),
            Err(_) if bare.is_none() && is_name(host) => host.to_ascii_lowercase(),
            _ => return Err(no_address()),
        };
        let port: u16 = port.parse().map_err(|_| no_address())?;
        let link_port = match link_port {
            Some(link_port) => link_port.parse().ok(),
            None => port.checked_add(PORT_OFFSET),
        };
        let Some(link_port) = link_port.filter(|link_port| port != 0 && *link_port != 0 && *link_port != port) else {
            let most = u16::MAX - PORT_OFFSET;
            return Err(format!(
                "{text}: nodes reach each other at the port + {PORT_OFFSET}; use one from 1 to {most}, or HOST:PORT@PORT_FOR_NODES"
            ));
        };
        Ok(ListedNode { host, port, link_port })
    }

    /// Returns the entry for a host and its ports; by default the one for nodes follows from that for clients.
    pub(crate) fn at(host: &str, port: u64, link_port: Option<u64>) -> Result<ListedNode, String> {
        let host = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
        ListedNode::parse(&format!("{host}:{port}{}", link_port.map(|port| format!("@{port}")).unwrap_or_default()))
    }

    /// Returns what the entry says of the node's addresses.
    #[cfg(target_os = "linux")]
    pub(super) fn status(&self) -> Status {
        let (ip, hostname) = match self.ip() {
            Some(_) => (self.host.clone(), String::new()),
            None => (String::new(), self.host.clone()),
        };
        Status { port: self.port, link_port: self.link_port, ip, hostname, ..Status::default() }
    }

    /// Returns the address, if the entry has no name.
    pub(super) fn ip(&self) -> Option<IpAddr> {
        self.host.parse().ok()
    }

    /// Returns the entry of a node that was seen at `ip`. That replaces an unspecified address.
    pub(super) fn seen_at(self, ip: IpAddr) -> ListedNode {
        match self.ip().is_some_and(|own| own.is_unspecified()) {
            true => ListedNode { host: ip.to_canonical().to_string(), ..self },
            false => self,
        }
    }

    /// Returns whether only this machine reaches the entry.
    pub(super) fn is_loopback(&self) -> bool {
        self.ip().map_or(self.host == "localhost", |ip| ip.to_canonical().is_loopback())
    }
}

impl std::fmt::Display for ListedNode {
    /// Writes the entry as it stands in the list. Released versions hash this text.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.ip() {
            Some(ip) => write!(f, "{}", SocketAddr::new(ip, self.port))?,
            None => write!(f, "{}:{}", self.host, self.port)?,
        }
        match self.port.checked_add(PORT_OFFSET) == Some(self.link_port) {
            true => Ok(()),
            false => write!(f, "@{}", self.link_port),
        }
    }
}

/// Returns whether `host` may be the name of a machine.
fn is_name(host: &str) -> bool {
    const BYTES_MAX: usize = 253;
    let is_known = |c: char| c.is_ascii_alphanumeric() || ['-', '_', '.'].contains(&c);
    // The last part of an IPv4 address has only digits.
    let has_letter =
        host.trim_end_matches('.').rsplit('.').next().is_some_and(|last| last.contains(char::is_alphabetic));
    host.len() <= BYTES_MAX && host.chars().all(is_known) && has_letter && !host.starts_with(['.', '-'])
}

/// Reads the entries of the setting; none if it is empty.
pub(super) fn parse_list(config: &Config) -> Result<Vec<ListedNode>, String> {
    parse_nodes(&config.text("cluster-nodes"))
}

pub(super) fn parse_nodes(text: &str) -> Result<Vec<ListedNode>, String> {
    let mut nodes: Vec<ListedNode> = Vec::new();
    for entry in text.split([',', ' ']).filter(|entry| !entry.is_empty()) {
        let node = ListedNode::parse(entry)?;
        if nodes.iter().any(|other| (&other.host, other.port) == (&node.host, node.port)) {
            return Err(format!("{entry} is there twice"));
        }
        nodes.push(node);
    }
    match nodes.len() {
        0 | 1 | 3..=7 => Ok(nodes),
        count => Err(format!("{count} nodes; a cluster has 1, or 3 to 7, of which a majority has to run")),
    }
}

/// Returns the date of a time in milliseconds since 1970, such as `2027-01-31`.
#[cfg(target_os = "linux")]
fn day_of(ms: u64) -> String {
    let is_leap = |year: u64| year.is_multiple_of(4) && (!year.is_multiple_of(100) || year.is_multiple_of(400));
    let (mut day, mut year, mut month) = (ms / 86_400_000, 1970, 1);
    while day >= 365 + u64::from(is_leap(year)) {
        day -= 365 + u64::from(is_leap(year));
        year += 1;
    }
    for days in [31, 28 + u64::from(is_leap(year)), 31, 30, 31, 30, 31, 31, 30, 31, 30] {
        if day < days {
            break;
        }
        (day, month) = (day - days, month + 1);
    }
    format!("{year}-{month:02}-{:02}", day + 1)
}

/// Looks up a name. The caller may block.
fn look_up(host: &str) -> Vec<IpAddr> {
    Host::look_up(host).unwrap_or_default()
}

/// Returns the port at which clients reach this node.
pub(super) fn own_port(config: &Config) -> u64 {
    Some(config.number("cluster-announce-port")).filter(|port| *port != 0).unwrap_or(config.port.into())
}

/// Lists the IP addresses in the setting `bind`.
pub(super) fn bound_ips(config: &Config) -> impl Iterator<Item = IpAddr> {
    config.bind.iter().filter_map(|name| match name.trim_start_matches('-') {
        "*" => Some([0; 4].into()),
        "::*" => Some([0; 16].into()),
        "localhost" => Some([127, 0, 0, 1].into()),
        ip => ip.parse().ok(),
    })
}

/// Finds this node in the list.
fn own_of(nodes: &[ListedNode], config: &Config, machine: &Machine<'_>) -> Result<NodeId, String> {
    let port = own_port(config);
    let announced = ["cluster-announce-ip", "cluster-announce-hostname"].map(|name| config.text(name).to_lowercase());
    let alike: Vec<usize> = (0..nodes.len()).filter(|at| u64::from(nodes[*at].port) == port).collect();
    let only = |holds: &dyn Fn(&ListedNode) -> bool| -> Vec<usize> {
        alike.iter().copied().filter(|at| holds(&nodes[*at])).collect()
    };
    let named = only(&|node| announced.contains(&node.host));
    let own = match (&named[..], &alike[..]) {
        ([own], _) | (_, [own]) => *own,
        (_, []) => return Err(format!("this node is not on the list: no address there has its --port {port}")),
        _ => {
            let bound: Vec<IpAddr> = bound_ips(config).collect();
            let bound = only(&|node| (machine.addresses_of)(&node.host).iter().any(|ip| bound.contains(ip)));
            let here = only(&|node| (machine.addresses_of)(&node.host).into_iter().any(machine.has));
            match (&bound[..], &here[..]) {
                ([own], _) | (_, [own]) => *own,
                (_, []) => {
                    let count = alike.len();
                    return Err(format!(
                        "none of {count} entries with port {port} is of this machine: see --cluster-announce-ip"
                    ));
                }
                _ => {
                    return Err(format!(
                        "several addresses have the port {port} of this node: see --cluster-announce-ip"
                    ));
                }
            }
        }
    };
    Ok(NodeId(own as u64 + 1))
}

impl Members {
    /// Reads the list from `config`; none if it has no list. Names may be looked up, which blocks.
    ///
    /// # Errors
    /// The list is invalid, or lacks this server; the text gives the reason.
    pub fn of(config: &Config) -> Result<Option<Members>, String> {
        let read = parse_list(config).and_then(|nodes| match nodes.is_empty() {
            true => Ok(None),
            false => {
                let own = own_of(&nodes, config, &Machine { addresses_of: &look_up, has: &Host::has_address })?;
                Ok(Some(Members::founding(nodes, own)))
            }
        });
        read.map_err(|why| format!("cluster-nodes: {why}"))
    }

    pub(super) fn founding(founders: Vec<ListedNode>, own: NodeId) -> Members {
        let nodes = founders.iter().map(|listed| KnownNode { listed: listed.clone(), name: None });
        Members {
            nodes: (1..).map(NodeId).zip(nodes).collect(),
            gone: BTreeMap::new(),
            founders,
            own,
            groups: many_groups(),
        }
    }

    /// Returns the nodes of a cluster that this server has joined.
    ///
    /// # Errors
    /// An address is malformed.
    #[cfg(target_os = "linux")]
    pub(super) fn joined(admission: &Admission) -> Result<Members, String> {
        let Admission { own, groups, list, nodes, .. } = admission;
        let known = |(node, address, name): &(NodeId, String, String)| {
            ListedNode::parse(address).map(|listed| (*node, KnownNode { listed, name: Some(name.clone()) }))
        };
        let nodes = nodes.iter().map(known).collect::<Result<_, _>>()?;
        Ok(Members { founders: parse_nodes(list)?, nodes, gone: BTreeMap::new(), own: *own, groups: *groups })
    }

    /// Returns the nodes on the roster, and those that have joined later. This server stays among them even if it is gone. Known nodes keep
    /// their addresses, since the roster hears of a move last.
    #[cfg(target_os = "linux")]
    pub(super) fn follow(&self, roster: &Roster) -> Members {
        let known = |(node, member): (NodeId, &Member)| {
            let listed = self.address(node).cloned().or_else(|| ListedNode::parse(&member.address).ok())?;
            Some((node, KnownNode { listed, name: Some(member.name.clone()) }))
        };
        let kept =
            self.nodes.clone().into_iter().filter(|(node, _)| *node == self.own || !roster.nodes.contains_key(node));
        let nodes = kept.chain(roster.present().filter_map(known)).collect();
        let gone = roster.nodes.iter().filter(|(_, member)| member.standing == Standing::Gone);
        let gone = gone.map(|(node, member)| (*node, member.since_ms)).collect();
        Members { nodes, gone, ..self.clone() }
    }

    /// Returns the same nodes with `node` at another address. An unknown node is added.
    pub(super) fn with_address(&self, node: NodeId, listed: ListedNode) -> Members {
        let (mut members, name) = (self.clone(), self.nodes.get(&node).and_then(|known| known.name.clone()));
        members.nodes.insert(node, KnownNode { listed, name });
        members
    }

    /// Returns whether a node has joined after all known ones.
    pub(super) fn is_later(&self, node: NodeId) -> bool {
        u16::try_from(node.0).is_ok() && self.nodes.keys().chain(self.gone.keys()).all(|known| *known < node)
    }

    /// Returns the nodes as the files of a node record them.
    #[cfg(target_os = "linux")]
    pub(super) fn admission(&self, own: NodeId, cluster: u64) -> Admission {
        let nodes = self.all().map(|node| (node, self.node(node).to_string(), self.name(node))).collect();
        Admission { own, cluster, groups: self.groups, list: self.founders(), nodes }
    }

    /// Returns what to tell a node that the cluster has let go.
    #[cfg(target_os = "linux")]
    pub(super) fn farewell(&self, node: NodeId) -> Option<String> {
        let day = day_of(*self.gone.get(&node)?);
        Some(format!(
            "the cluster has let this node go on {day}, and its data is out of date: an empty --dir makes it a new node"
        ))
    }

    /// Returns whether `config` names a cluster, without looking for this server in it.
    ///
    /// # Errors
    /// The list is invalid; the text gives the reason.
    pub(crate) fn are_in(config: &Config) -> Result<bool, String> {
        let nodes = parse_list(config).map_err(|why| format!("cluster-nodes: {why}"))?;
        Ok(!nodes.is_empty() || config.is_in_cluster())
    }

    /// Checks that other machines can reach this one and are let in, if there are any.
    ///
    /// # Errors
    /// They cannot, or nodes could not know each other. The text says what to set.
    pub(super) fn check_reach(&self, config: &Config) -> Result<(), String> {
        let own = self.node(self.own);
        let is_open = |node: &&ListedNode| !node.is_loopback();
        if config.text("cluster-secret-file").is_empty()
            && let Some(open) = self.others().map(|node| self.node(node)).find(is_open).or(Some(own).filter(is_open))
        {
            let host = &open.host;
            let is = if *host == own.host { "can be reached from other machines" } else { "is another machine" };
            return Err(format!("cluster-nodes: {host} {is}: nodes need --cluster-secret-file to know each other"));
        }
        if own.is_loopback() {
            return Ok(());
        }
        let is_local = |name: &String| {
            let name = name.trim_start_matches('-');
            name.parse::<IpAddr>().map_or(name == "localhost", |ip| ip.to_canonical().is_loopback())
        };
        if config.bind.iter().all(is_local) {
            let bind = config.bind.join(" ");
            return Err(format!("clients are sent to {own}, and this server listens on {bind} alone: add --bind"));
        }
        // Users may have passwords too.
        let has_users = !config.users.is_empty() || !config.text("aclfile").is_empty();
        if config.protected_mode && config.requirepass.is_empty() && !has_users {
            return Err("other machines are refused without a password: set --requirepass, the same on all nodes, or \
                        --protected-mode no"
                .to_owned());
        }
        Ok(())
    }

    /// Returns whether all nodes are on this machine.
    pub(super) fn are_on_one_machine(&self) -> bool {
        self.nodes.values().all(|known| known.listed.is_loopback())
    }

    /// Looks up the IP address at which clients reach this node; empty if it is not known. The caller may block.
    pub(super) fn own_ip(&self, config: &Config) -> String {
        let own = self.node(self.own);
        // Some systems look up their own name as a loopback address, which no other machine reaches.
        let is_reached = |ip: &IpAddr| own.is_loopback() || !(ip.is_loopback() || ip.is_unspecified());
        let ip = look_up(&own.host).into_iter().chain(bound_ips(config)).find(is_reached);
        ip.map(|ip| ip.to_string()).unwrap_or_default()
    }

    /// Returns a short name of a node without a colon, which would divide a line of `CLUSTER INFO`.
    pub(super) fn short_name(&self, node: NodeId) -> String {
        let ListedNode { host, port, .. } = self.node(node);
        match self.nodes.values().filter(|other| other.listed.host == *host).count() {
            1 if !host.contains(':') => host.clone(),
            _ => format!("port {port}"),
        }
    }

    /// Returns the number of nodes.
    pub(super) fn len(&self) -> usize {
        self.nodes.len()
    }

    /// Returns whether a node belongs to the cluster.
    pub(super) fn has(&self, node: NodeId) -> bool {
        self.nodes.contains_key(&node)
    }

    /// Returns the address of a node.
    ///
    /// # Panics
    /// The cluster [has](Self::has) no such node.
    pub(super) fn node(&self, node: NodeId) -> &ListedNode {
        &self.nodes[&node].listed
    }

    /// As [`node`](Self::node), for a node that may be gone.
    pub(super) fn address(&self, node: NodeId) -> Option<&ListedNode> {
        self.nodes.get(&node).map(|known| &known.listed)
    }

    /// Returns the index of a node in [`all`](Self::all).
    #[cfg(target_os = "linux")]
    pub(super) fn place(&self, node: NodeId) -> Option<usize> {
        self.nodes.keys().position(|known| *known == node)
    }

    /// Lists all nodes.
    pub(super) fn all(&self) -> impl Iterator<Item = NodeId> + use<> {
        self.nodes.keys().copied().collect::<Vec<_>>().into_iter()
    }

    /// Lists the other nodes.
    pub(super) fn others(&self) -> impl Iterator<Item = NodeId> + use<> {
        let own = self.own;
        self.all().filter(move |node| *node != own)
    }

    /// Returns the number of the first nodes.
    pub(super) fn founder_count(&self) -> usize {
        self.founders.len()
    }

    /// Returns the list of the first nodes, as in `cluster-nodes`.
    pub(super) fn founders(&self) -> String {
        self.founders.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
    }

    /// Returns a hash of the list of the first nodes. Nodes with different hashes refuse each other.
    pub(super) fn hash(&self) -> u64 {
        hash64(self.founders().as_bytes(), u64::from(self.groups == 1))
    }

    /// Returns the name of a node for clients: 40 digits, of which those of the first nodes follow from their list.
    pub(super) fn name(&self, node: NodeId) -> String {
        if let Some(name) = &self.nodes[&node].name {
            return name.clone();
        }
        let address = self.founders.get(node.0 as usize - 1).unwrap_or(self.node(node)).to_string();
        let digits: String =
            (1..4).map(|part| format!("{:016x}", hash64(address.as_bytes(), self.hash() ^ part))).collect();
        digits[..40].to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns settings of a node in the test network: `db1` to `db3` have the addresses 10.0.0.1 to 10.0.0.3.
    fn config(settings: &[(&str, &str)]) -> Config {
        let mut config = Config::default();
        settings.iter().for_each(|(name, value)| config.set(name, value).unwrap());
        config
    }

    /// Reads the list at the machine with the address `own`.
    fn read(own: &str, config: &Config) -> Result<Members, String> {
        let addresses_of = |host: &str| {
            let known = host.strip_prefix("db").map(|number| format!("10.0.0.{number}"));
            known.as_deref().unwrap_or(host).parse().into_iter().collect()
        };
        let has = |ip: IpAddr| ip.is_loopback() || ip.to_string() == own;
        let nodes = parse_list(config)?;
        let own = own_of(&nodes, config, &Machine { addresses_of: &addresses_of, has: &has })?;
        Ok(Members::founding(nodes, own))
    }

    #[test]
    fn a_place_in_the_list_is_a_number() {
        let read = |list: &str, port: &str| read("10.0.0.1", &config(&[("cluster-nodes", list), ("port", port)]));
        let members = read("127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003", "7002").unwrap();
        assert_eq!((members.own, members.others().collect::<Vec<_>>()), (NodeId(2), vec![NodeId(1), NodeId(3)]));
        assert_eq!(members.node(NodeId(3)).link_port, 17003);
        assert_eq!(members.name(NodeId(1)).len(), 40);
        assert_ne!(members.name(NodeId(1)), members.name(NodeId(2)));
        for (list, port, why) in [
            ("127.0.0.1:7001,127.0.0.1:7002", "7001", "1, or 3 to 7"),
            ("127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7002", "7001", "twice"),
            ("127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003", "6379", "--port 6379"),
            ("127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:60000", "7001", "from 1 to 55535"),
            ("127.0.0.2:7001,127.0.0.3:7001,127.0.0.1:7002", "7001", "several"),
            ("db2:6379,db3:6379,db4:6379", "6379", "none of 3 entries with port 6379 is of this machine"),
            ("7001,7002,7003", "7001", "is no address"),
            ("10.0.0.300:1,::1:2,db_1:3", "1", "10.0.0.300:1 is no address"),
        ] {
            let refused = read(list, port).unwrap_err();
            assert!(refused.contains(why), "{refused}");
        }
    }

    #[test]
    fn a_machine_finds_itself_among_equal_ports() {
        let list = ("cluster-nodes", "db1:6379,DB2:6379,db3:6379@7000");
        for (own, settings, expected) in [
            ("10.0.0.2", &[][..], 2),
            ("172.17.0.5", &[("cluster-announce-ip", "db3")], 3),
            (
                "172.17.0.5",
                &[("cluster-announce-hostname", "db1"), ("port", "7777"), ("cluster-announce-port", "6379")],
                1,
            ),
        ] {
            let members = read(own, &config(&[&[list], settings].concat())).unwrap();
            assert_eq!(members.own, NodeId(expected));
            assert_eq!((&*members.node(NodeId(2)).host, members.node(NodeId(3)).link_port), ("db2", 7000));
        }
        let alike = ("cluster-nodes", "127.0.0.1:7001,127.0.0.2:7001,127.0.0.3:7001");
        let members = read("10.0.0.1", &config(&[alike, ("port", "7001"), ("bind", "127.0.0.2")])).unwrap();
        assert_eq!(members.own, NodeId(2));
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn the_roster_changes_the_nodes_and_not_the_list() {
        let list = "127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003";
        let first = read("10.0.0.1", &config(&[("cluster-nodes", list), ("port", "7001")])).unwrap();
        let member = |node| Member {
            token: 0,
            standing: Standing::In,
            since_ms: 1_801_353_600_000,
            name: first.name(node),
            address: first.node(node).to_string(),
        };
        let mut roster = Roster::found(4, 9, first.all().map(member).collect(), 32);
        assert_eq!(first.follow(&roster).all().map(|node| first.name(node)).collect::<Vec<_>>().len(), 3);
        roster.nodes.get_mut(&NodeId(2)).unwrap().standing = Standing::Gone;
        roster.nodes.insert(NodeId(4), Member { address: "db4:6379".to_owned(), ..member(NodeId(2)) });
        let members = first.follow(&roster);
        assert_eq!(members.all().collect::<Vec<_>>(), [NodeId(1), NodeId(3), NodeId(4)]);
        assert_eq!((members.hash(), &*members.node(NodeId(4)).host), (first.hash(), "db4"));
        assert!(members.farewell(NodeId(2)).unwrap().contains("on 2027-01-31"));
        assert_eq!(members.farewell(NodeId(4)), None);
        assert_eq!(["1970-01-01", "2024-02-29", "2023-12-31"], [0, 1_709_164_800_000, 1_704_067_199_999].map(day_of));
    }

    #[test]
    fn released_nodes_have_the_same_hash_of_a_list() {
        let read = |list| read("10.0.0.1", &config(&[("cluster-nodes", list), ("port", "7001")])).unwrap();
        let members = read("127.0.0.1:7001 [::1]:7002,127.0.0.1:7003");
        assert_eq!(members.hash(), hash64(b"127.0.0.1:7001,[::1]:7002,127.0.0.1:7003", 0));
        assert_ne!(Members { groups: 1, ..members.clone() }.hash(), members.hash());
        assert_ne!(read("127.0.0.1:7001 [::1]:7002@1,127.0.0.1:7003").hash(), members.hash());
    }

    #[test]
    fn a_cluster_that_nobody_reaches_is_refused() {
        let list = ("cluster-nodes", "db1:6379,db2:6379,db3:6379");
        let (secret, bind) = (("cluster-secret-file", "secret"), ("bind", "10.0.0.1"));
        let check = |settings: &[(&str, &str)]| {
            let config = config(settings);
            read("10.0.0.1", &config).unwrap().check_reach(&config)
        };
        let refused = |settings: &[(&str, &str)]| check(settings).unwrap_err();
        assert_eq!(
            refused(&[list, bind]),
            "cluster-nodes: db2 is another machine: nodes need --cluster-secret-file to know each other"
        );
        assert_eq!(
            refused(&[list, secret]),
            "clients are sent to db1:6379, and this server listens on 127.0.0.1 alone: add --bind"
        );
        assert!(refused(&[list, secret, bind]).starts_with("other machines are refused without a password"));
        assert_eq!(check(&[list, secret, bind, ("requirepass", "secret")]), Ok(()));
        assert_eq!(check(&[list, secret, bind, ("protected-mode", "no")]), Ok(()));
        let ports = "10.0.0.1:6379,10.0.0.1:6380,10.0.0.1:6381";
        assert!(refused(&[("cluster-nodes", ports)]).contains("10.0.0.1 can be reached from other machines"));
        let local = "127.0.0.1:6379,localhost:6380,[::1]:6381";
        assert_eq!(check(&[("cluster-nodes", local)]), Ok(()));
    }
}
