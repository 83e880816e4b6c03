//! [`ClusterMetadata`]: the nodes of a cluster, and the replicas that each group should have.
//!
//! It is the data of a Raft group of its own, the meta group. So all nodes agree on each number, on the removed nodes, and on the replicas
//! of each group. The meta group records each group's target membership, and that group's leader [applies](crate::raft::Node::set_target)
//! it step by step. Nothing is half done when a node dies in between.
//!
//! | file | content |
//! |---|---|
//! | `plan`, `leaders` | choose the next target: replace lost copies, empty draining nodes, spread copies and leaders |
//! | `follow` | a node acts on its copy of the metadata |
//! | [`mod@format`], [`stored`] | the keys and values that the group stores |
//!
//! **Invariants:** the number of a node is given once, even if its owner never comes. So is that of a replica (D7). A removed node
//! stays in the metadata, so that its old directory is refused by name. The metadata names a replica until its group has done without it
//! (D16). **Tripped by** `raft_replica_number_reused` and `cluster_copy_dropped_early`. **Checked by** `a_number_is_given_once` and
//! `a_replica_keeps_its_number_until_it_is_released`.
//!
//! **The meta group** has a replica on every node. Its entries are rare, so their cost does not matter. Nodes serve only while this group
//! has a majority, so only nodes with copies of slots vote there. A spare node only learns, and so does a dead one whose copies are made
//! anew.

mod follow;
pub mod format;
mod leaders;
mod plan;
pub mod stored;

pub use plan::{Change, NodeReport, Seen, plan};

use crate::env::NodeId;
use crate::raft::{GroupId, ReplicaId, TargetMembership};
use std::collections::{BTreeMap, BTreeSet};

/// The most nodes of a cluster, without the removed ones.
pub const NODES_MAX: usize = 16;
/// The fewest nodes that go on when one of them stops.
pub const NODES_MIN: usize = 3;
/// The name of the [setting](ClusterMetadata::settings) for the number of replicas of each group.
pub const COPIES: &str = "cluster-copies";

/// The replicas that a group should have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placement {
    /// The preferred leader, one of the nodes with a replica.
    pub home: NodeId,
    /// The target replicas, each on another node.
    pub replicas: BTreeSet<ReplicaId>,
    /// Replicas of earlier targets that may still be members. Their nodes keep the data.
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

    /// Returns the replica that `node` has to keep: one of the target, or a former one.
    pub fn kept_by(&self, node: NodeId) -> Option<ReplicaId> {
        self.replicas.iter().chain(&self.former).copied().find(|replica| replica.node() == node)
    }
}

/// The state of a node in its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeState {
    /// It has replicas, or gets some.
    Active,
    /// Its replicas move to other nodes, and then it is removed.
    Draining,
    /// It was forgotten or replaced. Its data is out of date.
    Removed,
}

/// A node of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The random number with which it asked to join, 0 for one of the first nodes.
    pub token: u64,
    /// Its state.
    pub standing: NodeState,
    /// The time of the last change of that, in milliseconds since 1970.
    pub since_ms: u64,
    /// The name for clients: 40 hexadecimal digits.
    pub name: String,
    /// Its address as in a list of nodes: `HOST:PORT`, or `HOST:PORT@PORT_FOR_NODES`.
    pub address: String,
}

/// An event of the leases on the metadata, for the checkers of the simulator.
#[doc(hidden)]
#[derive(Clone, Copy, Debug)]
pub enum LeaseEvent {
    /// This node may act on its metadata until that time.
    Renewed(crate::env::Mono),
    /// A change of the cluster with this number is acknowledged, with that revision.
    Acknowledged(u64, u64),
}

/// A node that asks to join.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// A random number. The same one gets the same answer again.
    pub token: u64,
    /// As [`Member::name`].
    pub name: String,
    /// As [`Member::address`].
    pub address: String,
}

/// The users that all nodes of a cluster let in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SharedUsers {
    /// The [revision](ClusterMetadata::revision) with which they changed last.
    pub revision: u64,
    /// The users, as the lines of an ACL file.
    pub lines: Vec<u8>,
}

/// The nodes of a cluster and the target membership of its groups, see the module.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterMetadata {
    /// The version of messages and entries that all nodes understand. It falls again if a node returns to an earlier release.
    pub version: u32,
    /// The random number of the cluster.
    pub cluster: u64,
    /// Counts the changes of the metadata.
    pub revision: u64,
    /// All nodes that were ever there.
    pub nodes: BTreeMap<NodeId, Member>,
    /// The placement of each group, by its [index](GroupId::index). The last one is the meta group.
    pub groups: Vec<Placement>,
    /// The settings that hold for all nodes, by name.
    pub settings: BTreeMap<String, String>,
    /// The revision with which the libraries of functions changed last. They lie beside the metadata.
    pub libraries: u64,
    /// The users of all nodes; `None` while each node has those of its own settings.
    pub users: Option<SharedUsers>,
    next_node: u16,
    /// The highest [count](ReplicaId::count) of any replica so far.
    count_max: u64,
}

impl ClusterMetadata {
    /// Writes the first metadata of a cluster whose nodes have the numbers from 1 on. Each has a replica of the `groups` groups of slots,
    /// and of the meta group. The groups keep as many copies, three at least.
    ///
    /// # Panics
    /// There are more than [`NODES_MAX`] nodes.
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

    /// Returns how many replicas each group of slots should have: as many as are [set](COPIES), if so many nodes stay.
    pub fn copies(&self) -> usize {
        let set = self.settings.get(COPIES).and_then(|copies| copies.parse().ok());
        set.unwrap_or(NODES_MIN).max(NODES_MIN).min(self.staying().count())
    }

    /// Estimates how many copies of groups are still to be made: those that the nodes lack of an even share.
    pub fn copies_to_come(&self) -> usize {
        let groups = &self.groups[..self.meta_group()];
        let share = (groups.len() * self.copies()).checked_div(self.staying().count()).unwrap_or(0);
        let count = |node| groups.iter().filter(|placement| placement.is_on(node)).count();
        self.staying().map(|node| share.saturating_sub(count(node))).sum()
    }

    /// Sets a setting for all nodes, or removes it.
    pub fn set(&mut self, name: &str, value: Option<&str>) {
        let before = match value {
            Some(value) => self.settings.insert(name.to_owned(), value.to_owned()),
            None => self.settings.remove(name),
        };
        self.revision += u64::from(before.as_deref() != value);
    }

    /// Records the address of a node, if it is known.
    #[doc(hidden)]
    pub fn set_address(&mut self, node: NodeId, address: String) {
        if let Some(member) = self.nodes.get_mut(&node).filter(|member| member.address != address) {
            member.address = address;
            self.revision += 1;
        }
    }

    /// Records a change of the libraries of functions.
    pub fn note_libraries(&mut self) {
        self.revision += 1;
        self.libraries = self.revision;
    }

    /// Replaces the users of all nodes.
    pub fn set_users(&mut self, lines: Vec<u8>) {
        self.revision += 1;
        self.users = Some(SharedUsers { revision: self.revision, lines });
    }

    /// Returns the target for the group at `index`, the preferred leader first.
    fn target(&self, index: usize) -> TargetMembership {
        let Placement { home, replicas, .. } = &self.groups[index];
        let mut voters: Vec<ReplicaId> = replicas.iter().copied().collect();
        voters.sort_by_key(|replica| replica.node() != *home);
        TargetMembership { voters, learners: Vec::new(), count_max: Some(self.count_max) }
    }

    /// Returns the [index](GroupId::index) of the meta group.
    pub fn meta_group(&self) -> usize {
        self.groups.len() - 1
    }

    /// Lists the nodes that are not removed.
    pub fn present(&self) -> impl Iterator<Item = (NodeId, &Member)> {
        self.nodes
            .iter()
            .filter(|(_, member)| member.standing != NodeState::Removed)
            .map(|(node, member)| (*node, member))
    }

    /// Returns whether a node is known, and not removed.
    pub fn has(&self, node: NodeId) -> bool {
        self.present().any(|(present, _)| present == node)
    }

    /// Lists the nodes that stay.
    pub fn staying(&self) -> impl Iterator<Item = NodeId> {
        self.present().filter(|(_, member)| member.standing == NodeState::Active).map(|(node, _)| node)
    }

    /// Adds a node, and returns its number. It takes the place of a dead node with the same address, which `is_dead` tells.
    ///
    /// # Errors
    /// A living node has that address, or there are too many. The text says so to the operator.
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
                    Err(format!("{address} was forgotten before it had joined: start it with an empty directory"))
                }
                _ => Ok(*node),
            };
        }

        let before = self.present().find(|(_, member)| member.address == address).map(|(node, _)| node);
        if let Some(before) = before.filter(|before| !is_dead(*before)) {
            return Err(format!(
                "{address} is node {before} of this cluster, and runs: stop it first, or use another port"
            ));
        }

        if self.present().count() - usize::from(before.is_some()) >= NODES_MAX {
            return Err(format!("the cluster has {NODES_MAX} nodes, which is the most: forget one first"));
        }
        if let Some(before) = before {
            self.set_state(before, NodeState::Removed, now_ms);
        }

        let node = NodeId(self.next_node.into());
        self.next_node += 1;
        self.nodes.insert(node, Member { token, standing: NodeState::Active, since_ms: now_ms, name, address });
        self.revision += 1;
        Ok(node)
    }

    /// Removes a node: a dead one at once, a living one once its replicas have moved to other nodes.
    ///
    /// # Errors
    /// Too few nodes would stay. The text says so to the operator.
    pub fn forget(&mut self, node: NodeId, now_ms: u64, is_dead: bool) -> Result<(), String> {
        let state = self.nodes.get(&node).map(|member| member.standing);
        let left = self.staying().count() - usize::from(state == Some(NodeState::Active));
        match state {
            None => return Err(format!("node {node} is not in the cluster metadata")),
            Some(NodeState::Active) if left < NODES_MIN => {
                let left = if left == 2 { "two nodes".to_owned() } else { format!("{left} node") };
                return Err(format!("{left} would be left, which stop when one does: add one first"));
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

    /// Records a change of the [`plan`].
    ///
    /// # Panics
    /// The preferred leader has no replica.
    pub fn change(&mut self, change: &Change) {
        match change {
            Change::Wish { group, home, nodes } => {
                assert!(nodes.contains(home), "{change:?}");
                let before = self.groups[group.index()].clone();
                let replica = |node: &NodeId| before.kept_by(*node).unwrap_or_else(|| self.new_replica(*group, *node));
                let replicas: BTreeSet<ReplicaId> = nodes.iter().map(replica).collect();
                let former = &(&before.replicas | &before.former) - &replicas;
                self.groups[group.index()] = Placement { home: *home, replicas, former };
            }
            Change::Release(group) => self.groups[group.index()].former.clear(),
            Change::LetGo { node, now_ms } => return self.set_state(*node, NodeState::Removed, *now_ms),
        }
        self.revision += 1;
    }

    fn new_replica(&mut self, group: GroupId, node: NodeId) -> ReplicaId {
        if group.index() == self.meta_group() {
            // A node learns numbers from the metadata, so its number in the meta group is fixed. It joins that group once.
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
    fn a_number_is_given_once() {
        let mut metadata = ClusterMetadata::bootstrap(4, 9, members(3), 32);
        let is_dead = |node| node == NodeId(2);
        assert_eq!(metadata.join(candidate("db4:6379", 7), 5, is_dead), Ok(NodeId(4)));
        assert_eq!(metadata.join(candidate("db4:6379", 7), 6, is_dead), Ok(NodeId(4)), "the answer was lost");
        let refused = metadata.join(candidate("db1:6379", 8), 6, is_dead).unwrap_err();
        assert_eq!(refused, "db1:6379 is node 1 of this cluster, and runs: stop it first, or use another port");
        assert_eq!(metadata.join(candidate("db2:6379", 9), 7, is_dead), Ok(NodeId(5)), "it replaces the dead one");
        assert_eq!((metadata.nodes[&NodeId(2)].standing, metadata.nodes[&NodeId(2)].since_ms), (NodeState::Removed, 7));
        assert!(!metadata.has(NodeId(2)) && metadata.has(NodeId(5)));
        for token in 10..22 {
            metadata.join(candidate(&format!("db{token}:6379"), token), 8, is_dead).unwrap();
        }
        assert!(metadata.join(candidate("db99:6379", 99), 8, is_dead).unwrap_err().contains("16 nodes"));
    }

    #[test]
    fn a_replica_keeps_its_number_until_it_is_released() {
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
    fn three_nodes_stay() {
        let mut metadata = ClusterMetadata::bootstrap(4, 9, members(3), 32);
        let refused = "two nodes would be left, which stop when one does: add one first";
        assert_eq!(metadata.forget(NodeId(1), 5, false).unwrap_err(), refused);
        assert_eq!(metadata.forget(NodeId(1), 5, true).unwrap_err(), refused);
        metadata.join(candidate("db4:6379", 7), 5, |_| false).unwrap();
        metadata.forget(NodeId(1), 6, false).unwrap();
        assert_eq!(metadata.nodes[&NodeId(1)].standing, NodeState::Draining);
        assert!(metadata.forget(NodeId(2), 6, true).is_err());
        metadata.forget(NodeId(1), 8, true).unwrap();
        assert_eq!(metadata.nodes[&NodeId(1)].standing, NodeState::Removed, "it died while it left");
        assert!(metadata.forget(NodeId(9), 8, true).is_err());
    }
}
