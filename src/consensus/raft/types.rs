//! Basic Raft types: entries, log positions and durable state.

use ::bytes::Bytes;
use aidb_env::NodeId;

/// Identifies a Raft group, a set of replicas on different nodes that share one log. Numbered from 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct GroupId(pub u32);

impl GroupId {
    /// Converts a zero-based group index to an ID.
    ///
    /// # Panics
    /// Panics if the ID does not fit in a `u32`.
    pub fn at(index: usize) -> GroupId {
        GroupId(u32::try_from(index + 1).expect("the group count is small"))
    }

    /// Returns the zero-based group index.
    pub fn index(self) -> usize {
        self.0 as usize - 1
    }
}

/// Identifies a replica. IDs are never reused within a group.
///
/// The low 16 bits are the node ID, and the remaining bits count the node's replicas from 0. A replica that loses its
/// log also loses its votes, so its replacement gets a different ID.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReplicaId(pub u64);

const NODE_BITS: u32 = 16;

impl ReplicaId {
    /// Builds a replica ID from its node and a replica counter.
    ///
    /// # Panics
    /// Panics if the node ID exceeds 65,535.
    pub fn new(node: NodeId, count: u64) -> ReplicaId {
        assert!(node.0 >> NODE_BITS == 0, "node {node}");
        ReplicaId(count << NODE_BITS | node.0)
    }

    /// Returns the node that hosts this replica.
    pub fn node(self) -> NodeId {
        NodeId(self.0 & ((1 << NODE_BITS) - 1))
    }

    /// Returns the replica counter, which is 0 for a node's first replica and higher for each replacement.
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
    /// The log index, starting at 1.
    pub index: u64,
    /// The term, starting at 1. Terms never decrease along the log.
    pub term: u64,
}

/// Identifies one copy of a group's data on a node. Generations are unique across the node's groups, and each received
/// snapshot gets a new one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Generation(pub u32);

impl Generation {
    /// The lowest valid generation. Generations number the successive copies of a replica's data.
    pub const FIRST: Generation = Generation(1);

    /// Returns a group's initial generation.
    pub fn first_of(group: GroupId) -> Generation {
        Generation(group.0)
    }
}

/// A Raft log entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Entry {
    /// The entry's index and term.
    pub mark: EntryId,
    /// The proposed data. Empty for the no-op entry that starts each leader's term.
    pub data: Bytes,
}

/// The durable Raft state: term, vote and commit index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HardState {
    /// The latest term that the node has seen.
    pub term: u64,
    /// The candidate that this node voted for in `term`, or 0 if it has not voted.
    pub vote: u64,
    /// The commit index. After a restart it may be lower than the true one.
    pub commit: u64,
}
