//! [`NodeList`]: the nodes of a cluster, with their addresses, and the number of this server among them.
//!
//! A cluster begins with the list of `cluster-nodes`, the same for every node. The position of a node in it is its permanent number. Later
//! the metadata adds and removes nodes, see [`NodeList::follow`]. The list stays the sign by which nodes of a cluster know each other.
//! Names are looked up at each attempt to connect, so a node may move to another address under its name. A node without a name tells the
//! others where it has moved, see `index`.
//!
//! **Which entry is a new node?** The first rule that leaves one entry decides:
//!
//! 1. the entry that `cluster-announce-ip` or `cluster-announce-hostname` names, with the port of this node;
//! 2. the only entry with the port of this node;
//! 3. the only one of these with an address of `bind`;
//! 4. the only one of these with an address of this machine.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::IpAddr;

use super::node_dir::{NodeDir, NodeFile};
use crate::base::hash::hash64;
use crate::cluster::bus::format::Status;
use crate::cluster::metadata::{ClusterMetadata, Member, NodeState};
use crate::env::{Env, NodeId};
use crate::server::config::address::{ListedNode, bind_ip, parse_nodes};
use crate::server::config::{Config, setting};
use crate::server::error::{ServerError, failure};
use crate::server::host::{Host, HostEnv, Runtime};

/// Returns the number of groups that the slots are divided into, unless they are all in one.
pub(super) fn many_groups() -> usize {
    HostEnv.limit("cluster_groups", 32) as usize
}

/// A node of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
struct KnownNode {
    listed: ListedNode,
    /// Its name for clients, if the metadata has one.
    name: Option<String>,
}

/// The nodes of a cluster by their numbers, and the number of this server; see the module.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeList {
    /// The first nodes of the cluster. This never changes.
    founders: Vec<ListedNode>,
    nodes: BTreeMap<NodeId, KnownNode>,
    /// The nodes that the cluster has removed, and when, in milliseconds since 1970.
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

/// Returns the date of a time in milliseconds since 1970, such as `2027-01-31`.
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
pub(super) fn own_port(config: &Config) -> u16 {
    Some(config.value(setting::CLUSTER_ANNOUNCE_PORT)).filter(|port| *port != 0).unwrap_or(config.port)
}

/// Lists the IP addresses in the setting `bind`.
pub(crate) fn bound_ips(config: &Config) -> impl Iterator<Item = IpAddr> {
    config.bind.iter().filter_map(|entry| bind_ip(entry).ok())
}

/// Finds this node in the list.
fn own_of(nodes: &[ListedNode], config: &Config, machine: &Machine<'_>) -> Result<NodeId, ServerError> {
    let port = own_port(config);
    let announced = [setting::CLUSTER_ANNOUNCE_IP, setting::CLUSTER_ANNOUNCE_HOSTNAME]
        .map(|name| config.value(name).to_lowercase());
    let alike: Vec<usize> = (0..nodes.len()).filter(|at| nodes[*at].port == port).collect();
    let only = |holds: &dyn Fn(&ListedNode) -> bool| -> Vec<usize> {
        alike.iter().copied().filter(|at| holds(&nodes[*at])).collect()
    };
    let named = only(&|node| announced.contains(&node.host));
    let own = match (&named[..], &alike[..]) {
        ([own], _) | (_, [own]) => *own,
        (_, []) => return Err(failure!("this node is not on the list: no address there has its --port {port}")),
        _ => {
            let bound: Vec<IpAddr> = bound_ips(config).collect();
            let bound = only(&|node| (machine.addresses_of)(&node.host).iter().any(|ip| bound.contains(ip)));
            let here = only(&|node| (machine.addresses_of)(&node.host).into_iter().any(machine.has));
            match (&bound[..], &here[..]) {
                ([own], _) | (_, [own]) => *own,
                (_, []) => {
                    let count = alike.len();
                    return Err(failure!(
                        "none of {count} entries with port {port} is of this machine: see --cluster-announce-ip"
                    ));
                }
                _ => {
                    return Err(failure!(
                        "several addresses have the port {port} of this node: see --cluster-announce-ip"
                    ));
                }
            }
        }
    };
    Ok(NodeId(own as u64 + 1))
}

impl NodeList {
    /// Reads the list from `config`; none if it has no list. Names may be looked up, which blocks.
    ///
    /// # Errors
    /// The list is invalid, or lacks this server; the text gives the reason.
    pub fn of(config: &Config) -> Result<Option<NodeList>, String> {
        let nodes = config.listed_nodes()?;
        if nodes.is_empty() {
            return Ok(None);
        }
        let own = own_of(&nodes, config, &Machine { addresses_of: &look_up, has: &Host::has_address });
        Ok(Some(NodeList::founding(nodes, own.map_err(|why| format!("cluster-nodes: {why}"))?)))
    }

    pub(super) fn founding(founders: Vec<ListedNode>, own: NodeId) -> NodeList {
        let nodes = founders.iter().map(|listed| KnownNode { listed: listed.clone(), name: None });
        NodeList {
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
    pub(super) fn joined(admission: &Admission) -> Result<NodeList, ServerError> {
        let Admission { own, groups, list, nodes, .. } = admission;
        let known = |(node, address, name): &(NodeId, String, String)| {
            ListedNode::parse(address).map(|listed| (*node, KnownNode { listed, name: Some(name.clone()) }))
        };
        let nodes = nodes.iter().map(known).collect::<Result<_, _>>()?;
        Ok(NodeList { founders: parse_nodes(list)?, nodes, gone: BTreeMap::new(), own: *own, groups: *groups })
    }

    /// Returns the nodes in the metadata, and those that have joined later. This server stays among them even if it is gone. Known nodes
    /// keep their addresses, since the metadata hears of a move last.
    pub(super) fn follow(&self, metadata: &ClusterMetadata) -> NodeList {
        let known = |(node, member): (NodeId, &Member)| {
            let listed = self.address(node).cloned().or_else(|| ListedNode::parse(&member.address).ok())?;
            Some((node, KnownNode { listed, name: Some(member.name.clone()) }))
        };
        let kept =
            self.nodes.clone().into_iter().filter(|(node, _)| *node == self.own || !metadata.nodes.contains_key(node));
        let nodes = kept.chain(metadata.present().filter_map(known)).collect();
        let gone = metadata.nodes.iter().filter(|(_, member)| member.standing == NodeState::Removed);
        let gone = gone.map(|(node, member)| (*node, member.since_ms)).collect();
        NodeList { nodes, gone, ..self.clone() }
    }

    /// Returns the same nodes with `node` at another address. An unknown node is added.
    pub(super) fn with_address(&self, node: NodeId, listed: ListedNode) -> NodeList {
        let (mut members, name) = (self.clone(), self.nodes.get(&node).and_then(|known| known.name.clone()));
        members.nodes.insert(node, KnownNode { listed, name });
        members
    }

    /// Returns whether a node has joined after all known ones.
    pub(super) fn is_later(&self, node: NodeId) -> bool {
        u16::try_from(node.0).is_ok() && self.nodes.keys().chain(self.gone.keys()).all(|known| *known < node)
    }

    /// Returns the nodes as the files of a node record them.
    pub(super) fn admission(&self, own: NodeId, cluster: u64) -> Admission {
        let nodes = self.all().map(|node| (node, self.node(node).to_string(), self.name(node))).collect();
        Admission { own, cluster, groups: self.groups, list: self.founders(), nodes }
    }

    /// Returns what to tell a node that the cluster has removed.
    pub(super) fn farewell(&self, node: NodeId) -> Option<String> {
        let day = day_of(*self.gone.get(&node)?);
        Some(format!(
            "the cluster has let this node go on {day}, and its data is out of date: an empty --dir makes it a new node"
        ))
    }

    /// Checks that other machines can reach this one and are let in, if there are any.
    ///
    /// # Errors
    /// They cannot, or nodes could not know each other. The text says what to set.
    pub(super) fn check_reach(&self, config: &Config) -> Result<(), ServerError> {
        let own = self.node(self.own);
        let is_open = |node: &&ListedNode| !node.is_loopback();
        if config.value(setting::CLUSTER_SECRET_FILE).is_empty()
            && let Some(open) = self.others().map(|node| self.node(node)).find(is_open).or(Some(own).filter(is_open))
        {
            let host = &open.host;
            let is = if *host == own.host { "can be reached from other machines" } else { "is another machine" };
            return Err(failure!("cluster-nodes: {host} {is}: nodes need --cluster-secret-file to know each other"));
        }
        if own.is_loopback() {
            return Ok(());
        }
        let is_local = |entry: &String| bind_ip(entry).is_ok_and(|ip| ip.to_canonical().is_loopback());
        if config.bind.iter().all(is_local) {
            let bind = config.bind.join(" ");
            return Err(failure!("clients are sent to {own}, and this server listens on {bind} alone: add --bind"));
        }
        // Users may have passwords too.
        let has_users = !config.sources.users.is_empty() || !config.value(setting::ACLFILE).is_empty();
        if config.protected_mode && config.requirepass.is_empty() && !has_users {
            return Err("other machines are refused without a password: set --requirepass, the same on all nodes, or \
                        --protected-mode no"
                .into());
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
    pub(super) fn index(&self, node: NodeId) -> Option<usize> {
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

impl ListedNode {
    /// Returns what the entry says of the node's addresses.
    pub(super) fn status(&self) -> Status {
        let (ip, hostname) = match self.ip() {
            Some(_) => (self.host.clone(), String::new()),
            None => (String::new(), self.host.clone()),
        };
        Status { port: self.port, link_port: self.link_port, ip, hostname, ..Status::default() }
    }
}

/// The place of a node in its cluster, as the file `MEMBER` has it; see `membership::join`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Admission {
    pub(crate) own: NodeId,
    pub(crate) cluster: u64,
    pub(crate) groups: usize,
    pub(crate) list: String,
    /// Each with its address and its name.
    pub(crate) nodes: Vec<(NodeId, String, String)>,
}

impl Admission {
    /// Returns the lines of the file.
    pub(crate) fn text(&self) -> String {
        let Admission { own, cluster, groups, list, nodes } = self;
        let mut text = format!("own {own}\ncluster {cluster:016x}\ngroups {groups}\nlist {list}\n");
        for (node, address, name) in nodes {
            let _ = writeln!(text, "node {node} {address} {name}");
        }
        text
    }

    pub(crate) fn parse(text: &str) -> Option<Admission> {
        let field = |name: &str| text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        let node = |line: &str| {
            let mut words = line.split(' ').skip(1).map(str::to_owned);
            Some((NodeId(words.next()?.parse().ok()?), words.next()?, words.next()?))
        };
        let nodes = text.lines().filter(|line| line.starts_with("node ")).map(node).collect::<Option<_>>()?;
        Some(Admission {
            own: NodeId(field("own")?.parse().ok()?),
            cluster: u64::from_str_radix(field("cluster")?, 16).ok()?,
            groups: field("groups")?.parse().ok()?,
            list: field("list")?.to_owned(),
            nodes,
        })
    }

    /// Reads the file in the directory of a node's data; none if the node has not joined a cluster, but founded it.
    ///
    /// # Errors
    /// The file cannot be read, or is damaged.
    pub(crate) fn read(dir: &NodeDir) -> Result<Option<Admission>, ServerError> {
        dir.read(NodeFile::Member, Admission::parse)
    }

    /// Writes the file, and creates `dir` first.
    pub(crate) fn write(&self, dir: &NodeDir) -> Result<(), ServerError> {
        dir.create()?;
        dir.write(NodeFile::Member, self.text())?;
        HostEnv.reached("server.joined");
        tracing::info!("this server joins a cluster as node {}", self.own);
        Ok(())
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
    fn read(own: &str, config: &Config) -> Result<NodeList, String> {
        let addresses_of = |host: &str| {
            let known = host.strip_prefix("db").map(|number| format!("10.0.0.{number}"));
            known.as_deref().unwrap_or(host).parse().into_iter().collect()
        };
        let has = |ip: IpAddr| ip.is_loopback() || ip.to_string() == own;
        let nodes = config.listed_nodes()?;
        let own = own_of(&nodes, config, &Machine { addresses_of: &addresses_of, has: &has })?;
        Ok(NodeList::founding(nodes, own))
    }

    #[test]
    fn an_index_in_the_list_is_a_number() {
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
            let refused = read(list, port).unwrap_err().to_string();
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
    fn the_metadata_changes_the_nodes_and_not_the_list() {
        let list = "127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003";
        let first = read("10.0.0.1", &config(&[("cluster-nodes", list), ("port", "7001")])).unwrap();
        let member = |node| Member {
            token: 0,
            standing: NodeState::Active,
            since_ms: 1_801_353_600_000,
            name: first.name(node),
            address: first.node(node).to_string(),
        };
        let mut metadata = ClusterMetadata::bootstrap(4, 9, first.all().map(member).collect(), 32);
        assert_eq!(first.follow(&metadata).all().map(|node| first.name(node)).collect::<Vec<_>>().len(), 3);
        metadata.nodes.get_mut(&NodeId(2)).unwrap().standing = NodeState::Removed;
        metadata.nodes.insert(NodeId(4), Member { address: "db4:6379".to_owned(), ..member(NodeId(2)) });
        let members = first.follow(&metadata);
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
        assert_ne!(NodeList { groups: 1, ..members.clone() }.hash(), members.hash());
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
        let refused = |settings: &[(&str, &str)]| check(settings).unwrap_err().to_string();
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
