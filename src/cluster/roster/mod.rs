//! [`Roster`]: the nodes of a cluster, and the replicas that each group should have.
//!
//! It is data of a replicated group of its own. So all nodes agree on each number, on the nodes that are gone, and on the replicas of each
//! group. The roster only records wishes: the leader of a group [brings](crate::raft::Node::wish) its members there step by step. Nothing is
//! half done when a node dies in between.
//!
//! | file | content |
//! |---|---|
//! | `plan`, `homes` | choose the next wish: replace lost copies, empty leaving nodes, spread copies and leaders |
//! | `follow` | a node acts on its copy of the roster |
//! | [`mod@format`], [`stored`] | the keys and values that the group stores |
//!
//! **Invariants:** the number of a node is given once, even if its owner never comes. So is that of a replica (D7). A node that is gone
//! stays on the roster, so that its old directory is refused by name. The roster names a replica until its group has done without it (D16).
//!
//! **The roster's own group** has a voter on every node. That survives as many deaths as three or five voters would, and no vote has to move
//! when a node dies. Its entries are rare, so their cost does not matter. Nodes serve only while this group has a majority. So a dead node
//! whose copies are made anew becomes a learner, and the others survive one more death.

mod follow;
pub mod format;
mod homes;
mod plan;
pub mod stored;

pub use plan::{Change, NodeReport, Seen, plan};

use crate::env::NodeId;
use crate::raft::{GroupId, ReplicaId, Wish};
use std::collections::{BTreeMap, BTreeSet};

/// The most nodes of a cluster, without those that are gone.
pub const NODES_MAX: usize = 16;
/// The fewest nodes that go on when one of them stops.
pub const NODES_MIN: usize = 3;
/// The name of the [setting](Roster::settings) for the number of replicas of each group.
pub const COPIES: &str = "cluster-copies";

/// The replicas that a group should have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placement {
    /// The preferred leader, one of the nodes with a replica.
    pub home: NodeId,
    /// The wished replicas, each on another node.
    pub replicas: BTreeSet<ReplicaId>,
    /// Replicas of earlier wishes that may still be members. Their nodes keep the data.
    pub former: BTreeSet<ReplicaId>,
}

impl Placement {
    /// Lists the nodes with a wished replica.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.replicas.iter().map(|replica| replica.node())
    }

    /// Returns whether `node` has a wished replica.
    pub fn is_on(&self, node: NodeId) -> bool {
        self.nodes().any(|wished| wished == node)
    }

    /// Returns the replica that `node` has to keep: a wished one, or a former one.
    pub fn kept_by(&self, node: NodeId) -> Option<ReplicaId> {
        self.replicas.iter().chain(&self.former).copied().find(|replica| replica.node() == node)
    }
}

/// The part of a node in its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// It has replicas, or gets some.
    In,
    /// Its replicas move to other nodes, and then it is gone.
    Leaves,
    /// It was forgotten or replaced. Its data is out of date.
    Gone,
}

/// A node on the roster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The random number with which it asked to join, 0 for one of the first nodes.
    pub token: u64,
    /// Its part in the cluster.
    pub standing: Standing,
    /// The time of the last change of that, in milliseconds since 1970.
    pub since_ms: u64,
    /// The name for clients: 40 hexadecimal digits.
    pub name: String,
    /// Its address as in a list of nodes: `HOST:PORT`, or `HOST:PORT@PORT_FOR_NODES`.
    pub address: String,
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
    /// The [revision](Roster::revision) with which they changed last.
    pub revision: u64,
    /// The users, as the lines of an ACL file.
    pub lines: Vec<u8>,
}

/// The nodes and the wishes of a cluster, see the module.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Roster {
    /// The version of messages and entries that all nodes understand. It only grows.
    pub version: u32,
    /// The random number of the cluster.
    pub cluster: u64,
    /// Counts the changes of the roster.
    pub revision: u64,
    /// All nodes that were ever there.
    pub nodes: BTreeMap<NodeId, Member>,
    /// The wish of each group, by its [place](GroupId::place). The last one is the group of the roster itself.
    pub groups: Vec<Placement>,
    /// The settings that hold for all nodes, by name.
    pub settings: BTreeMap<String, String>,
    /// The revision with which the libraries of functions changed last. They lie beside the roster.
    pub libraries: u64,
    /// The users of all nodes; `None` while each node has those of its own settings.
    pub users: Option<SharedUsers>,
    next_node: u16,
    /// The highest [count](ReplicaId::count) of any replica so far.
    count_max: u64,
}

impl Roster {
    /// Writes the first roster of a cluster whose nodes have the numbers from 1 on. Each has a replica of the `groups` groups of slots, and of
    /// the roster's own group. The groups keep as many copies, three at least.
    ///
    /// # Panics
    /// There are more than [`NODES_MAX`] nodes.
    pub fn found(version: u32, cluster: u64, nodes: Vec<Member>, groups: usize) -> Roster {
        assert!((1..=NODES_MAX).contains(&nodes.len()), "{} nodes", nodes.len());
        let count = nodes.len();
        let wish = |place| Placement {
            home: NodeId(1 + (place * count / groups) as u64),
            replicas: (1..=count as u64).map(ReplicaId).collect(),
            former: BTreeSet::new(),
        };
        Roster {
            version,
            cluster,
            revision: 1,
            groups: (0..groups).chain([0]).map(wish).collect(),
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
        let groups = &self.groups[..self.own_group()];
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

    /// Records the address of a node, if it is on the roster.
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

    /// Returns the wish for the group at `place`, the preferred leader first.
    fn wish(&self, place: usize) -> Wish {
        let Placement { home, replicas, .. } = &self.groups[place];
        let mut voters: Vec<ReplicaId> = replicas.iter().copied().collect();
        voters.sort_by_key(|replica| replica.node() != *home);
        Wish { voters, learners: Vec::new(), count_max: Some(self.count_max) }
    }

    /// Returns the [place](GroupId::place) of the roster's own group.
    pub fn own_group(&self) -> usize {
        self.groups.len() - 1
    }

    /// Lists the nodes that are not gone.
    pub fn present(&self) -> impl Iterator<Item = (NodeId, &Member)> {
        self.nodes.iter().filter(|(_, member)| member.standing != Standing::Gone).map(|(node, member)| (*node, member))
    }

    /// Returns whether a node is on the roster, and not gone.
    pub fn has(&self, node: NodeId) -> bool {
        self.present().any(|(present, _)| present == node)
    }

    /// Lists the nodes that stay.
    pub fn staying(&self) -> impl Iterator<Item = NodeId> {
        self.present().filter(|(_, member)| member.standing == Standing::In).map(|(node, _)| node)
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
                Standing::Gone => {
                    Err(format!("{address} was forgotten before it had joined: start it with an empty --dir"))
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
            self.set_standing(before, Standing::Gone, now_ms);
        }
        let node = NodeId(self.next_node.into());
        self.next_node += 1;
        self.nodes.insert(node, Member { token, standing: Standing::In, since_ms: now_ms, name, address });
        self.revision += 1;
        Ok(node)
    }

    /// Lets a node go: a dead one at once, a living one once its replicas have moved to other nodes.
    ///
    /// # Errors
    /// Too few nodes would stay. The text says so to the operator.
    pub fn forget(&mut self, node: NodeId, now_ms: u64, is_dead: bool) -> Result<(), String> {
        let standing = self.nodes.get(&node).map(|member| member.standing);
        let left = self.staying().count() - usize::from(standing == Some(Standing::In));
        match standing {
            None => return Err(format!("node {node} is not on the roster")),
            Some(Standing::In) if left < NODES_MIN => {
                let left = if left == 2 { "two nodes".to_owned() } else { format!("{left} node") };
                return Err(format!("{left} would be left, which stop when one does: add one first"));
            }
            Some(Standing::In | Standing::Leaves) if is_dead => self.set_standing(node, Standing::Gone, now_ms),
            Some(Standing::In) => self.set_standing(node, Standing::Leaves, now_ms),
            Some(Standing::Leaves | Standing::Gone) => {}
        }
        Ok(())
    }

    fn set_standing(&mut self, node: NodeId, standing: Standing, now_ms: u64) {
        let member = self.nodes.get_mut(&node).expect("a node on the roster");
        (member.standing, member.since_ms) = (standing, now_ms);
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
                let before = self.groups[group.place()].clone();
                let replica = |node: &NodeId| before.kept_by(*node).unwrap_or_else(|| self.new_replica(*group, *node));
                let replicas: BTreeSet<ReplicaId> = nodes.iter().map(replica).collect();
                let former = &(&before.replicas | &before.former) - &replicas;
                self.groups[group.place()] = Placement { home: *home, replicas, former };
            }
            Change::Release(group) => self.groups[group.place()].former.clear(),
            Change::LetGo { node, now_ms } => return self.set_standing(*node, Standing::Gone, *now_ms),
        }
        self.revision += 1;
    }

    fn new_replica(&mut self, group: GroupId, node: NodeId) -> ReplicaId {
        if group.place() == self.own_group() {
            // A node learns numbers from the roster, so the one for the roster itself is fixed. It joins that group once.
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
            standing: Standing::In,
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
        let mut roster = Roster::found(4, 9, members(3), 32);
        let is_dead = |node| node == NodeId(2);
        assert_eq!(roster.join(candidate("db4:6379", 7), 5, is_dead), Ok(NodeId(4)));
        assert_eq!(roster.join(candidate("db4:6379", 7), 6, is_dead), Ok(NodeId(4)), "the answer was lost");
        let refused = roster.join(candidate("db1:6379", 8), 6, is_dead).unwrap_err();
        assert_eq!(refused, "db1:6379 is node 1 of this cluster, and runs: stop it first, or use another port");
        assert_eq!(roster.join(candidate("db2:6379", 9), 7, is_dead), Ok(NodeId(5)), "it replaces the dead one");
        assert_eq!((roster.nodes[&NodeId(2)].standing, roster.nodes[&NodeId(2)].since_ms), (Standing::Gone, 7));
        assert!(!roster.has(NodeId(2)) && roster.has(NodeId(5)));
        for token in 10..22 {
            roster.join(candidate(&format!("db{token}:6379"), token), 8, is_dead).unwrap();
        }
        assert!(roster.join(candidate("db99:6379", 99), 8, is_dead).unwrap_err().contains("16 nodes"));
    }

    #[test]
    fn a_replica_keeps_its_number_until_it_is_released() {
        let (mut roster, group) = (Roster::found(4, 9, members(4), 32), GroupId(7));
        let wish = |roster: &mut Roster, nodes: [u64; 3]| {
            roster.change(&Change::Wish { group, home: NodeId(1), nodes: nodes.map(NodeId).into() });
            roster.groups[group.place()].kept_by(NodeId(4))
        };
        assert_eq!(wish(&mut roster, [1, 2, 3]), Some(ReplicaId(4)), "it may still be a member");
        assert_eq!(wish(&mut roster, [1, 2, 4]), Some(ReplicaId(4)));
        wish(&mut roster, [1, 2, 3]);
        roster.change(&Change::Release(group));
        assert_eq!(roster.groups[group.place()].kept_by(NodeId(4)), None);
        assert_eq!(wish(&mut roster, [1, 2, 4]), Some(ReplicaId::new(NodeId(4), 1)));
    }

    #[test]
    fn three_nodes_stay() {
        let mut roster = Roster::found(4, 9, members(3), 32);
        let refused = "two nodes would be left, which stop when one does: add one first";
        assert_eq!(roster.forget(NodeId(1), 5, false).unwrap_err(), refused);
        assert_eq!(roster.forget(NodeId(1), 5, true).unwrap_err(), refused);
        roster.join(candidate("db4:6379", 7), 5, |_| false).unwrap();
        roster.forget(NodeId(1), 6, false).unwrap();
        assert_eq!(roster.nodes[&NodeId(1)].standing, Standing::Leaves);
        assert!(roster.forget(NodeId(2), 6, true).is_err());
        roster.forget(NodeId(1), 8, true).unwrap();
        assert_eq!(roster.nodes[&NodeId(1)].standing, Standing::Gone, "it died while it left");
        assert!(roster.forget(NodeId(9), 8, true).is_err());
    }
}
