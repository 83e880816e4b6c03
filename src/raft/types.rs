//! Basic Raft types: entries, log positions and durable state.

use crate::env::NodeId;
use ::bytes::Bytes;

/// Aliases for names used in the first release.
#[doc(hidden)]
pub use self::{EntryId as Mark, Generation as Life};

/// Identifies a Raft group, a set of replicas on different nodes that share one log. Numbered from 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct GroupId(pub u32);

impl GroupId {
    /// Returns the group at an index of the list of all groups, counted from 0.
    ///
    /// # Panics
    /// The index is above 4 billion.
    pub fn at(index: usize) -> GroupId {
        GroupId(u32::try_from(index + 1).expect("the group count is small"))
    }

    /// Returns the index in the list of all groups.
    pub fn index(self) -> usize {
        self.0 as usize - 1
    }
}

/// Identifies a replica. IDs are never reused within a group (D7).
///
/// The low 16 bits are the node ID, and the remaining bits count the node's replicas from 0. A replica that loses its
/// log also loses its votes, so its replacement gets a different ID.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReplicaId(pub u64);

const NODE_BITS: u32 = 16;

impl ReplicaId {
    /// Returns the replica that `node` has after `count` others.
    ///
    /// # Panics
    /// The number of the node is above 65,535.
    pub fn new(node: NodeId, count: u64) -> ReplicaId {
        assert!(node.0 >> NODE_BITS == 0, "node {node}");
        ReplicaId(count << NODE_BITS | node.0)
    }

    /// Returns its node.
    pub fn node(self) -> NodeId {
        NodeId(self.0 & ((1 << NODE_BITS) - 1))
    }

    /// Returns how many replicas its node had before.
    pub fn count(self) -> u64 {
        self.0 >> NODE_BITS
    }
}

impl std::fmt::Display for ReplicaId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.count() {
            0 => self.node().fmt(f),
            count => write!(f, "{}.{count}", self.node()),
        }
    }
}

/// A log index and the term of the leader that appended the entry. Two logs that contain the same entry ID are
/// identical up to that entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct EntryId {
    /// Counted from 1.
    pub index: u64,
    /// Counted from 1; grows along the log.
    pub term: u64,
}

/// Identifies one copy of a group's data on a node. Generations are unique across the node's groups, and each received
/// snapshot gets a new one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Generation(pub u32);

impl Generation {
    /// The lowest number.
    pub const FIRST: Generation = Generation(1);

    /// Returns a group's initial generation.
    pub fn first_of(group: GroupId) -> Generation {
        Generation(group.0)
    }
}

/// An entry of the log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Entry {
    /// Its position.
    pub mark: EntryId,
    /// The proposed data. Empty for the no-op entry that starts each leader's term.
    pub data: Bytes,
}

/// The durable Raft state: term, vote and commit index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HardState {
    /// The latest term that the node has seen.
    pub term: u64,
    /// The node that it voted for in that term, 0 for none.
    pub vote: u64,
    /// The commit index. After a restart it may be lower than the true one.
    pub commit: u64,
}
