//! [`ClusterMetadata`]: the nodes of a cluster, and the replicas that each group should have.
//!
//! The metadata is stored in a dedicated Raft group, the *meta group*, so all nodes agree on IDs, removed nodes and
//! replica placement. It records each group's target membership, which that group's leader
//! [applies](crate::raft::Node::set_target) step by step, so a crash never leaves a change half done.
//!
//! | file | content |
//! |---|---|
//! | `plan`, `leaders` | choose the next target: replace lost replicas, drain nodes, balance replicas and leaders |
//! | `follow` | a node acts on its copy of the metadata |
//! | [`mod@format`], [`stored`] | the keys and values that the group stores |
//!
//! **Invariants:** a node ID is never reused, even if the node never shows up, and neither is a replica ID. A
//! removed node stays in the metadata so that its old directory is recognized and rejected. A replica stays listed
//! until its group has completed its removal. **Tripped by** `raft_replica_number_reused` and
//! `cluster_copy_dropped_early`. **Checked by** `node_ids_are_never_reused` and
//! `replica_keeps_its_id_until_released`.
//!
//! **The meta group** has a replica on every node, which is cheap because it is rarely written. Nodes serve only while
//! it has a quorum, so only nodes with data replicas are voters. The others are learners, including dead nodes whose
//! replicas have been rebuilt elsewhere.

mod follow;
pub mod format;
mod leaders;
mod plan;
pub mod stored;

pub use plan::{Change, NodeReport, Seen, plan};

use crate::raft::{GroupId, ReplicaId, TargetMembership};
use aidb_engine::base::sort::SharedSort;
use aidb_env::NodeId;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of nodes in a cluster, excluding removed ones.
pub const NODES_MAX: usize = 16;
/// Minimum number of nodes needed to tolerate one failure.
pub const NODES_MIN: usize = 3;
/// Name of the [setting](ClusterMetadata::settings) that holds the replication factor.
pub const COPIES: &str = "cluster-copies";
const LEADER_ZONE: &str = "cluster-leader-zone";

/// A group's target replica placement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placement {
    /// The preferred leader, which must host one of the replicas.
    pub home: NodeId,
    /// The target replicas, each on a different node.
    pub replicas: BTreeSet<ReplicaId>,
    /// Replicas from earlier targets that may still be members, so their nodes must keep the data.
    pub former: BTreeSet<ReplicaId>,
}

impl Placement {
    /// Lists the nodes with a target replica.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.replicas.iter().map(|replica| replica.node())
    }

    /// Returns whether `node` has a target replica.
    pub fn is_on(&self, node: NodeId) -> bool {
        self.nodes().any(|other| other == node)
    }

    /// Returns the replica that `node` must keep, from either the current target or an earlier one.
    pub fn kept_by(&self, node: NodeId) -> Option<ReplicaId> {
        self.replicas.iter().chain(&self.former).copied().find(|replica| replica.node() == node)
    }
}

/// A node's lifecycle state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeState {
    /// The node hosts replicas or is eligible to.
    Active,
    /// The node's replicas are being moved elsewhere, after which it will be removed.
    Draining,
    /// The node was forgotten or replaced, and its data is stale.
    Removed,
}

/// A node's record in the cluster metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The random token from the node's join request, or 0 for an initial node.
    pub token: u64,
    /// The node's lifecycle state.
    pub standing: NodeState,
    /// When the state last changed, in milliseconds since 1970.
    pub since_ms: u64,
    /// The client-visible node name: 40 hexadecimal digits.
    pub name: String,
    /// The address in node list syntax: `HOST:PORT` or `HOST:PORT@PORT_FOR_NODES`.
    pub address: String,
}

/// A metadata lease event, for the simulator's checkers.
#[derive(Clone, Copy, Debug)]
pub enum LeaseEvent {
    /// The lease was renewed, so this node may rely on its metadata until the given time.
    Renewed(aidb_env::Mono),
    /// A change was acknowledged. Holds the cluster ID and the revision.
    Acknowledged(u64, u64),
}

/// A node that is asking to join the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// A random idempotency token. Retrying with the same token gives the same answer.
    pub token: u64,
    /// See [`Member::name`].
    pub name: String,
    /// See [`Member::address`].
    pub address: String,
}

/// The ACL users shared by all nodes in a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SharedUsers {
    /// The [revision](ClusterMetadata::revision) at which the users last changed.
    pub revision: u64,
    /// The users, in ACL file format.
    pub lines: Vec<u8>,
}

/// A cluster's nodes and each group's target membership, as stored in the meta group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterMetadata {
    /// The protocol version that all nodes support for messages and entries. It decreases if a node is downgraded.
    pub version: u32,
    /// The random cluster ID.
    pub cluster: u64,
    /// Incremented on every metadata change.
    pub revision: u64,
    /// All nodes, including removed ones.
    pub nodes: BTreeMap<NodeId, Member>,
    /// The placement of each group, by its [index](GroupId::index). The last one is the meta group.
    pub groups: Vec<Placement>,
    /// Cluster-wide settings, by name.
    pub settings: BTreeMap<String, String>,
    /// The revision at which the function libraries last changed. They are stored alongside the metadata.
    pub libraries: u64,
    /// The shared users, or `None` while each node uses its own configuration.
    pub users: Option<SharedUsers>,
    next_node: u16,
    /// The highest [count](ReplicaId::count) of any replica so far.
    count_max: u64,
}

impl ClusterMetadata {
    /// Creates the initial metadata, with nodes numbered from 1. Every node gets a replica of all `groups` data groups
    /// and of the meta group. The replication factor is the node count, but at least three.
    ///
    /// # Panics
    /// Panics if `nodes` is empty or has more than [`NODES_MAX`] entries.
    pub fn bootstrap(version: u32, cluster: u64, nodes: Vec<Member>, groups: usize) -> ClusterMetadata {
        assert!((1..=NODES_MAX).contains(&nodes.len()), "{} nodes", nodes.len());
        let count = nodes.len();
        let target = |index| Placement {
            home: NodeId(1 + (index * count / groups) as u64),
            replicas: (1..=count as u64).map(ReplicaId).collect(),
            former: BTreeSet::new(),
        };
        ClusterMetadata {
            version,
            cluster,
            revision: 1,
            groups: (0..groups).chain([0]).map(target).collect(),
            nodes: (1..).map(NodeId).zip(nodes).collect(),
            settings: [(COPIES.to_owned(), count.max(NODES_MIN).to_string())].into(),
            libraries: 0,
            users: None,
            next_node: count as u16 + 1,
            count_max: 0,
        }
    }

    /// Returns the effective replication factor: the [configured](COPIES) one, capped at the number of active nodes.
    pub fn copies(&self) -> usize {
        let set = self.settings.get(COPIES).and_then(|copies| copies.parse().ok());
        set.unwrap_or(NODES_MIN).max(NODES_MIN).min(self.staying().count())
    }

    /// Returns the zone in which leaders should be, if there is one.
    pub(crate) fn leader_zone(&self) -> Option<&String> {
        self.settings.get(LEADER_ZONE).filter(|zone| !zone.is_empty())
    }

    /// Estimates how many replicas remain to be created, by summing each node's shortfall from an even share.
    pub fn copies_to_come(&self) -> usize {
        let groups = &self.groups[..self.meta_group()];
        let share = (groups.len() * self.copies()).checked_div(self.staying().count()).unwrap_or(0);
        let count = |node| groups.iter().filter(|placement| placement.is_on(node)).count();
        self.staying().map(|node| share.saturating_sub(count(node))).sum()
    }

    /// Updates a cluster-wide setting, or removes it if `value` is `None`.
    pub fn set(&mut self, name: &str, value: Option<&str>) {
        let previous = match value {
            Some(value) => self.settings.insert(name.to_owned(), value.to_owned()),
            None => self.settings.remove(name),
        };
        self.revision += u64::from(previous.as_deref() != value);
    }

    /// Updates a node's address. Does nothing if the node is unknown.
    pub fn set_address(&mut self, node: NodeId, address: String) {
        if let Some(member) = self.nodes.get_mut(&node).filter(|member| member.address != address) {
            member.address = address;
            self.revision += 1;
        }
    }

    /// Records a change to the function libraries.
    pub fn note_libraries(&mut self) {
        self.revision += 1;
        self.libraries = self.revision;
    }

    /// Replaces the cluster-wide ACL users.
    pub fn set_users(&mut self, lines: Vec<u8>) {
        self.revision += 1;
        self.users = Some(SharedUsers { revision: self.revision, lines });
    }

    /// Returns the target membership for the group at `index`, with the preferred leader listed first.
    fn target(&self, index: usize) -> TargetMembership {
        let Placement { home, replicas, .. } = &self.groups[index];
        let mut voters: Vec<ReplicaId> = replicas.iter().copied().collect();
        voters.order_by_key(|replica| replica.node() != *home);
        TargetMembership { voters, learners: Vec::new(), count_max: Some(self.count_max) }
    }

    /// Returns the [index](GroupId::index) of the meta group.
    pub fn meta_group(&self) -> usize {
        self.groups.len() - 1
    }

    /// Iterates over the nodes that have not been removed.
    pub fn present(&self) -> impl Iterator<Item = (NodeId, &Member)> {
        self.nodes
            .iter()
            .filter(|(_, member)| member.standing != NodeState::Removed)
            .map(|(node, member)| (*node, member))
    }

    /// Returns whether `node` has joined and has not been removed.
    pub fn has(&self, node: NodeId) -> bool {
        self.present().any(|(present, _)| present == node)
    }

    /// Lists the active nodes, which are neither draining nor removed.
    pub fn staying(&self) -> impl Iterator<Item = NodeId> {
        self.present().filter(|(_, member)| member.standing == NodeState::Active).map(|(node, _)| node)
    }

    /// Adds a node and returns its ID. It replaces a node with the same address if `is_dead` reports that node as dead.
    ///
    /// # Errors
    /// Returns an operator-facing message if a live node has that address or the cluster is full.
    pub fn join(
        &mut self,
        candidate: Candidate,
        now_ms: u64,
        is_dead: impl Fn(NodeId) -> bool,
    ) -> Result<NodeId, String> {
        let Candidate { token, name, address } = candidate;
        if let Some((node, member)) = self.nodes.iter().find(|(_, member)| member.token == token && token != 0) {
            return match member.standing {
                NodeState::Removed => {
                    Err(format!("{address} was removed before it finished joining: start it with an empty directory"))
                }
                _ => Ok(*node),
            };
        }

        let previous = self.present().find(|(_, member)| member.address == address).map(|(node, _)| node);
        if let Some(previous) = previous.filter(|previous| !is_dead(*previous)) {
            return Err(format!(
                "{address} is node {previous} of this cluster and is still running: stop it first, or use another port"
            ));
        }

        if self.present().count() - usize::from(previous.is_some()) >= NODES_MAX {
            return Err(format!("the cluster already has the maximum of {NODES_MAX} nodes: forget one first"));
        }
        if let Some(previous) = previous {
            self.set_state(previous, NodeState::Removed, now_ms);
        }

        let node = NodeId(self.next_node.into());
        self.next_node += 1;
        self.nodes.insert(node, Member { token, standing: NodeState::Active, since_ms: now_ms, name, address });
        self.revision += 1;
        Ok(node)
    }

    /// Removes a dead node immediately, or a live node once it has been drained.
    ///
    /// # Errors
    /// Returns an operator-facing message if too few nodes would remain.
    pub fn forget(&mut self, node: NodeId, now_ms: u64, is_dead: bool) -> Result<(), String> {
        let state = self.nodes.get(&node).map(|member| member.standing);
        let remaining = self.staying().count() - usize::from(state == Some(NodeState::Active));
        match state {
            None => return Err(format!("node {node} is not in the cluster metadata")),
            Some(NodeState::Active) if remaining < NODES_MIN => {
                let remaining = if remaining == 2 { "two nodes".to_owned() } else { format!("{remaining} node") };
                return Err(format!(
                    "only {remaining} would be left, too few to survive a node failure: add one first"
                ));
            }
            Some(NodeState::Active | NodeState::Draining) if is_dead => {
                self.set_state(node, NodeState::Removed, now_ms)
            }
            Some(NodeState::Active) => self.set_state(node, NodeState::Draining, now_ms),
            Some(NodeState::Draining | NodeState::Removed) => {}
        }
        Ok(())
    }

    fn set_state(&mut self, node: NodeId, state: NodeState, now_ms: u64) {
        let member = self.nodes.get_mut(&node).expect("a known node");
        member.standing = state;
        member.since_ms = now_ms;
        self.revision += 1;
    }

    /// Applies a change returned by [`plan`].
    ///
    /// # Panics
    /// Panics if the change gives the preferred leader no replica.
    pub fn change(&mut self, change: &Change) {
        match change {
            Change::Wish { group, home, nodes } => {
                assert!(nodes.contains(home), "{change:?}");
                let previous = self.groups[group.index()].clone();
                let replica =
                    |node: &NodeId| previous.kept_by(*node).unwrap_or_else(|| self.new_replica(*group, *node));
                let replicas: BTreeSet<ReplicaId> = nodes.iter().map(replica).collect();
                let former = &(&previous.replicas | &previous.former) - &replicas;
                self.groups[group.index()] = Placement { home: *home, replicas, former };
            }
            Change::Release(group) => self.groups[group.index()].former.clear(),
            Change::LetGo { node, now_ms } => return self.set_state(*node, NodeState::Removed, *now_ms),
        }
        self.revision += 1;
    }

    fn new_replica(&mut self, group: GroupId, node: NodeId) -> ReplicaId {
        if group.index() == self.meta_group() {
            // A node learns its replica IDs from the metadata, so its ID in the meta group must be known in advance. A
            // fixed ID is safe because a node joins that group only once.
            return ReplicaId::new(node, 0);
        }
        self.count_max += 1;
        ReplicaId::new(node, self.count_max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn members(count: u64) -> Vec<Member> {
        let member = |number| Member {
            token: 0,
            standing: NodeState::Active,
            since_ms: 0,
            name: format!("{number:040}"),
            address: format!("db{number}:6379"),
        };
        (1..=count).map(member).collect()
    }

    pub(super) fn candidate(address: &str, token: u64) -> Candidate {
        Candidate { token, name: format!("{token:040}"), address: address.to_owned() }
    }

    #[test]
    fn node_ids_are_never_reused() {
        let mut metadata = ClusterMetadata::bootstrap(4, 9, members(3), 32);
        let is_dead = |node| node == NodeId(2);
        assert_eq!(metadata.join(candidate("db4:6379", 7), 5, is_dead), Ok(NodeId(4)));
        assert_eq!(
            metadata.join(candidate("db4:6379", 7), 6, is_dead),
            Ok(NodeId(4)),
            "a retried join gets the same ID"
        );
        let refused = metadata.join(candidate("db1:6379", 8), 6, is_dead).unwrap_err();
        assert_eq!(
            refused,
            "db1:6379 is node 1 of this cluster and is still running: stop it first, or use another port"
        );
        assert_eq!(metadata.join(candidate("db2:6379", 9), 7, is_dead), Ok(NodeId(5)), "replaces the dead node");
        assert_eq!((metadata.nodes[&NodeId(2)].standing, metadata.nodes[&NodeId(2)].since_ms), (NodeState::Removed, 7));
        assert!(!metadata.has(NodeId(2)) && metadata.has(NodeId(5)));
        for token in 10..22 {
            metadata.join(candidate(&format!("db{token}:6379"), token), 8, is_dead).unwrap();
        }
        assert!(metadata.join(candidate("db99:6379", 99), 8, is_dead).unwrap_err().contains("16 nodes"));
    }

    #[test]
    fn replica_keeps_its_id_until_released() {
        let mut metadata = ClusterMetadata::bootstrap(4, 9, members(4), 32);
        let group = GroupId(7);
        let target = |metadata: &mut ClusterMetadata, nodes: [u64; 3]| {
            metadata.change(&Change::Wish { group, home: NodeId(1), nodes: nodes.map(NodeId).into() });
            metadata.groups[group.index()].kept_by(NodeId(4))
        };
        assert_eq!(target(&mut metadata, [1, 2, 3]), Some(ReplicaId(4)), "it may still be a member");
        assert_eq!(target(&mut metadata, [1, 2, 4]), Some(ReplicaId(4)));
        target(&mut metadata, [1, 2, 3]);
        metadata.change(&Change::Release(group));
        assert_eq!(metadata.groups[group.index()].kept_by(NodeId(4)), None);
        assert_eq!(target(&mut metadata, [1, 2, 4]), Some(ReplicaId::new(NodeId(4), 1)));
    }

    #[test]
    fn cannot_shrink_below_three_nodes() {
        let mut metadata = ClusterMetadata::bootstrap(4, 9, members(3), 32);
        let refused = "only two nodes would be left, too few to survive a node failure: add one first";
        assert_eq!(metadata.forget(NodeId(1), 5, false).unwrap_err(), refused);
        assert_eq!(metadata.forget(NodeId(1), 5, true).unwrap_err(), refused);
        metadata.join(candidate("db4:6379", 7), 5, |_| false).unwrap();
        metadata.forget(NodeId(1), 6, false).unwrap();
        assert_eq!(metadata.nodes[&NodeId(1)].standing, NodeState::Draining);
        assert!(metadata.forget(NodeId(2), 6, true).is_err());
        metadata.forget(NodeId(1), 8, true).unwrap();
        assert_eq!(metadata.nodes[&NodeId(1)].standing, NodeState::Removed, "the node died while draining");
        assert!(metadata.forget(NodeId(9), 8, true).is_err());
    }
}
