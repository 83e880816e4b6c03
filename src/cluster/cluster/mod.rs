//! Layer 5: databases replicated over several nodes. A confirmed write survives the loss of any minority of them.
//!
//! This layer is generic over the environment and the network, which the server or a simulation provides. It knows
//! nothing about client sessions.
//!
//! | file | content |
//! |---|---|
//! | [`node`] | one process of the cluster, and the groups that it serves |
//! | `databases` | serves the Redis databases on a node, with the `databases` feature |
//! | [`replica`] | a group's store: uncommitted writes layered over the engine |
//! | `merged_walk` | a scan over both |
//! | `frozen` | a snapshot of both |
//! | `bootstrap` | loads a new cluster's seed data |
//! | [`cut`] | a consistent snapshot across all groups, for backups |
//! | [`bus`] | the frames between nodes |
//! | `stopped`, `spliced` | read the data of stopped nodes, working around corruption in each |
//! | `features` | adds format markers before storing data that older releases would misread |
//! | `apply` | applies committed entries to the engine |
//! | `generations` | copies of the data: the current one, and those sent to or received from other nodes |
//! | `repair` | finds the groups in corrupt tables, and drops the tables once those groups are resynced |
//! | `unquarantine` | restores a quarantined engine that turns out to be readable |
//! | `lossy_marker` | marks tables from which a manual repair has dropped entries |
//! | [`mod@format`] | the format of entries and of the engine's keys |
//! | [`metadata`] | the nodes of the cluster, and the replicas that each group should have |
//!
//! The leader replicates the writes that commands produce rather than the commands themselves, so random values,
//! timestamps and scripts are evaluated only once.
//!
//! The slots are divided among groups. Each group has its own databases, log and leader, so every node leads some of
//! them. See [`raft`](crate::raft) for the log.
//!
//! Nodes join and leave online, as described in [`raft`](crate::raft). The cluster [`metadata`] records which nodes
//! host each group.

mod aliases;
mod apply;
mod bootstrap;
pub mod bus;
pub mod cut;
#[cfg(feature = "databases")]
mod databases;
mod features;
pub mod format;
mod frozen;
mod generations;
mod incoming;
pub(crate) mod lossy_marker;
mod merged_walk;
pub mod metadata;
pub mod node;
#[cfg(feature = "replicated")]
pub(crate) mod repair;
pub mod replica;
mod spliced;
mod stopped;
#[cfg(all(test, feature = "databases"))]
mod tests;
#[cfg(feature = "replicated")]
pub(crate) mod unquarantine;

#[doc(hidden)]
pub use aliases::{Founding, moment, roster};
pub use bootstrap::Bootstrap;
#[cfg(feature = "databases")]
pub use databases::Latest;
#[cfg(feature = "replicated")]
pub(crate) use features::FeatureKeys;
pub use lossy_marker::{has_tables_of_node, repair_tables_of_node};
pub use node::Node;
#[cfg(feature = "replicated")]
pub(crate) use replica::PositionedWrites;
pub use replica::ReplicaStore;
pub use stopped::{Stopped, find_node};

/// Planted bugs that tests can enable in this layer, with a description of each.
pub const PLANTED_BUGS: &[(&str, &str)] = &[
    ("cluster_copy_dropped_early", "a node drops its copy of a group while it is still a voter there (D16)"),
    ("cluster_generation_reused", "two generations on a node get the same number"),
    ("cluster_leader_opens_once", "a leader that could not read its databases never tries again"),
    ("cluster_load_not_flushed", "a cluster bootstraps before its seed data is durable"),
    ("cluster_moment_in_batch", "a cut's snapshot includes later entries from the same batch"),
    ("cluster_moment_not_held", "replies after a cut are sent before all groups have marked it (D15)"),
    ("raft_applied_apart", "applied writes and the applied index are not written atomically (D5)"),
    ("raft_members_apart_from_applied", "a membership change and its index are not written atomically (D8)"),
    ("raft_old_life_applied", "entries after a snapshot are applied to the previous generation"),
    ("raft_part_begins_late", "a snapshot chunk skips the first key after the previous chunk"),
    ("raft_pending_survives_lead", "uncommitted writes stay visible in the node's next term as leader"),
    ("raft_unknown_repeated", "uncommitted writes are proposed again in the node's next term as leader (D10)"),
];
