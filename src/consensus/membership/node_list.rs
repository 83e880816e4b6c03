//! [`NodeList`]: the cluster's nodes and their addresses, plus this node's ID.
//!
//! A cluster starts from an initial node list that is identical on every node, and a node's position in it is its
//! permanent ID. The metadata adds and removes nodes later (see [`NodeList::follow`]), but members still recognize each
//! other by the initial list. Host names are resolved on each connection attempt, so a named node can change its IP
//! address. A node without a name announces its new address instead (see `addresses`).

use jiff::Timestamp;
use std::fmt::Write as _;

use super::address::ListedNode;
use super::node_dir::{NodeDir, NodeFile};
use super::{Failure, Program};
use crate::cluster::frames::format::Status;
use crate::cluster::metadata::{ClusterMetadata, Member, NodeState};
use aidb_engine::base::hash::hash64;
use aidb_engine::base::logging;
use aidb_engine::base::sorted_map::SortedMap;
use aidb_env::{NodeId, hooks};

/// An entry in the node list.
#[derive(Clone, Debug, PartialEq, Eq)]
struct KnownNode {
    listed: ListedNode,
    /// The node's client-visible name, if the metadata has one.
    name: Option<String>,
}

/// The cluster's nodes by ID, plus this node's own ID.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeList {
    /// The initial node list, which never changes.
    founders: Vec<ListedNode>,
    nodes: SortedMap<NodeId, KnownNode>,
    /// The nodes that the cluster has removed, and when, in milliseconds since 1970.
    removed: SortedMap<NodeId, u64>,
    /// This node's ID.
    pub own: NodeId,
    /// The number of data groups.
    pub groups: usize,
    pub(crate) program: Program,
}

/// Formats a Unix timestamp in milliseconds as a date, such as `2027-01-31`.
fn format_date(ms: u64) -> String {
    let time = i64::try_from(ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    time.unwrap_or(Timestamp::MAX).strftime("%F").to_string()
}

impl NodeList {
    /// Creates the initial node list for a cluster with one data group.
    pub fn founding(program: Program, founders: Vec<ListedNode>, own: NodeId) -> NodeList {
        let nodes = founders.iter().map(|listed| KnownNode { listed: listed.clone(), name: None });
        NodeList {
            nodes: (1..).map(NodeId).zip(nodes).collect(),
            removed: SortedMap::new(),
            founders,
            own,
            groups: 1,
            program,
        }
    }

    /// Returns the nodes of a cluster that this node has joined.
    ///
    /// # Errors
    /// An address is malformed.
    pub fn joined(program: Program, admission: &Admission) -> Result<NodeList, Failure> {
        let Admission { own, groups, list, nodes, .. } = admission;
        let known = |(node, address, name): &(NodeId, String, String)| {
            program.address(address).map(|listed| (*node, KnownNode { listed, name: Some(name.clone()) }))
        };
        let nodes = nodes.iter().map(known).collect::<Result<_, _>>()?;
        Ok(NodeList {
            founders: program.list(list)?,
            program,
            nodes,
            removed: SortedMap::new(),
            own: *own,
            groups: *groups,
        })
    }

    /// Returns the nodes in the metadata plus any that joined later. This node is always included, even if it was
    /// removed. Known nodes keep their addresses, because the metadata is the last to learn of a move.
    pub fn follow(&self, metadata: &ClusterMetadata) -> NodeList {
        let known = |(node, member): (NodeId, &Member)| {
            let listed = self.address(node).cloned().or_else(|| self.program.address(&member.address).ok())?;
            Some((node, KnownNode { listed, name: Some(member.name.clone()) }))
        };
        let kept =
            self.nodes.clone().into_iter().filter(|(node, _)| *node == self.own || !metadata.nodes.contains_key(node));
        let nodes = kept.chain(metadata.present().filter_map(known)).collect();
        let removed = metadata.nodes.iter().filter(|(_, member)| member.standing == NodeState::Removed);
        let removed = removed.map(|(node, member)| (*node, member.since_ms)).collect();
        NodeList { nodes, removed, ..self.clone() }
    }

    /// Returns the same nodes with `node` at another address. An unknown node is added.
    pub(crate) fn with_address(&self, node: NodeId, listed: ListedNode) -> NodeList {
        let mut members = self.clone();
        let name = self.nodes.get(&node).and_then(|known| known.name.clone());
        members.nodes.insert(node, KnownNode { listed, name });
        members
    }

    /// Returns whether a node has joined after all known ones.
    pub(crate) fn is_later(&self, node: NodeId) -> bool {
        u16::try_from(node.0).is_ok() && self.nodes.keys().chain(self.removed.keys()).all(|known| *known < node)
    }

    /// Converts the list to the form that is stored in a node's directory.
    pub fn admission(&self, own: NodeId, cluster: u64) -> Admission {
        let nodes = self.all().map(|node| (node, self.node(node).to_string(), self.name(node))).collect();
        Admission { own, cluster, groups: self.groups, list: self.founders(), nodes }
    }

    /// Returns the removal notice for `node`, if it was removed from the cluster.
    pub fn farewell(&self, node: NodeId) -> Option<String> {
        let day = format_date(*self.removed.get(&node)?);
        let dir = self.program.names().dir;
        Some(super::exits::LET_GO.fill(&[&day, &dir]))
    }

    /// Returns whether a node is known to have been removed.
    pub fn has_left(&self, node: NodeId) -> bool {
        self.removed.contains_key(&node)
    }

    /// Returns a non-loopback address from the list, if any, preferring those of other nodes.
    pub fn open_address(&self) -> Option<&ListedNode> {
        self.others().chain([self.own]).map(|node| self.node(node)).find(|address| !address.is_loopback())
    }

    /// Returns whether all nodes are on this machine.
    pub fn are_on_one_machine(&self) -> bool {
        self.nodes.values().all(|known| known.listed.is_loopback())
    }

    /// Returns a short name for a node. It contains no colon, which is the field separator in `CLUSTER INFO`.
    pub fn short_name(&self, node: NodeId) -> String {
        let ListedNode { host, port, .. } = self.node(node);
        match self.nodes.values().filter(|other| other.listed.host == *host).count() {
            1 if !host.contains(':') => host.clone(),
            _ => format!("port {port}"),
        }
    }

    /// Returns the number of nodes.
    #[expect(clippy::len_without_is_empty, reason = "the list always contains this node")]
    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    /// Returns whether a node belongs to the cluster.
    pub fn has(&self, node: NodeId) -> bool {
        self.nodes.contains_key(&node)
    }

    /// Returns the address of a node.
    ///
    /// # Panics
    /// The cluster [has](Self::has) no such node.
    pub fn node(&self, node: NodeId) -> &ListedNode {
        &self.nodes[&node].listed
    }

    /// Like [`node`](Self::node), but returns `None` if the node is not in the list.
    pub fn address(&self, node: NodeId) -> Option<&ListedNode> {
        self.nodes.get(&node).map(|known| &known.listed)
    }

    /// Returns the index of a node in [`all`](Self::all).
    pub fn index(&self, node: NodeId) -> Option<usize> {
        self.nodes.keys().position(|known| *known == node)
    }

    /// Lists all nodes.
    pub fn all(&self) -> impl Iterator<Item = NodeId> + use<> {
        self.nodes.keys().copied().collect::<Vec<_>>().into_iter()
    }

    /// Lists the other nodes.
    pub fn others(&self) -> impl Iterator<Item = NodeId> + use<> {
        let own = self.own;
        self.all().filter(move |node| *node != own)
    }

    /// Returns the number of initial nodes.
    pub(crate) fn founder_count(&self) -> usize {
        self.founders.len()
    }

    /// Returns the initial node list as text.
    pub fn founders(&self) -> String {
        self.founders.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
    }

    /// Returns a hash of the initial node list. Nodes with different hashes reject each other.
    pub fn hash(&self) -> u64 {
        hash64(self.founders().as_bytes(), u64::from(self.groups == 1))
    }

    /// Returns a node's 40-digit client-visible name. Initial nodes derive theirs from the node list.
    pub fn name(&self, node: NodeId) -> String {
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
    /// Returns a status that contains only this entry's addresses.
    pub fn status(&self) -> Status {
        let (ip, hostname) = match self.ip() {
            Some(_) => (self.host.clone(), String::new()),
            None => (String::new(), self.host.clone()),
        };
        Status { port: self.port, link_port: self.link_port, ip, hostname, ..Status::default() }
    }
}

/// A node's cluster membership as stored in the `MEMBER` file; see `join`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Admission {
    pub own: NodeId,
    pub cluster: u64,
    pub groups: usize,
    pub list: String,
    /// Each node's ID, address and name.
    pub nodes: Vec<(NodeId, String, String)>,
}

impl Admission {
    /// Returns the lines of the file.
    pub fn text(&self) -> String {
        let Admission { own, cluster, groups, list, nodes } = self;
        let mut text = format!("own {own}\ncluster {cluster:016x}\ngroups {groups}\nlist {list}\n");
        for (node, address, name) in nodes {
            let _ = writeln!(text, "node {node} {address} {name}");
        }
        text
    }

    pub fn parse(text: &str) -> Option<Admission> {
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

    /// Reads the file from a node's data directory. Returns `None` if the node bootstrapped its cluster instead of
    /// joining it.
    ///
    /// # Errors
    /// Fails if the file is unreadable or corrupt.
    pub fn read(dir: &NodeDir) -> Result<Option<Admission>, Failure> {
        dir.read(NodeFile::Member, Admission::parse)
    }

    /// Writes the file, creating `dir` if necessary.
    pub fn write(&self, dir: &NodeDir) -> Result<(), Failure> {
        dir.create()?;
        dir.write(NodeFile::Member, self.text())?;
        hooks::reached("server.joined");
        logging::info!(node = %self.own, "joining a cluster");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_format_as_dates() {
        assert_eq!(
            ["1970-01-01", "2024-02-29", "2023-12-31"],
            [0, 1_709_164_800_000, 1_704_067_199_999].map(format_date)
        );
    }
}
