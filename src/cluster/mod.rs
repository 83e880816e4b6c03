//! Layer 5: databases replicated over several nodes. A confirmed write survives the loss of any minority of them.
//!
//! This layer runs over any environment and network, and knows no sessions. The server provides both, and so can a simulation.
//!
//! | file | content |
//! |---|---|
//! | [`node`] | one process of the cluster, and the groups that it serves |
//! | [`replica`] | the store below the databases of a group: writes that wait for a majority, and the engine |
//! | `walk` | a scan over both |
//! | `frozen` | a snapshot of both |
//! | `bootstrap` | the data with which a cluster begins |
//! | [`cut`] | one state of all groups, for a backup |
//! | [`bus`] | the frames between nodes |
//! | `stopped`, `spliced` | read the data of stopped nodes, around the damage of each |
//! | `sealed` | encrypts small files of a node |
//! | `apply` | applies committed entries to the engine |
//! | `generations` | copies of the data: the current one, and those sent to or received from other nodes |
//! | `repair` | finds the groups in damaged tables, and drops those once all are replaced |
//! | `take_back` | brings back an engine that was set aside, and opens after all |
//! | `lossy` | marks tables from which a repair by hand has dropped entries |
//! | [`mod@format`] | the format of entries and of the engine's keys |
//! | [`metadata`] | the nodes of the cluster, and the replicas that each group should have |
//!
//! The leader replicates the writes that its commands produce, not the commands. So random values, times and scripts are evaluated once.
//!
//! The slots are divided among groups. Each group has its own databases, log and leader, so every node leads some of them. See
//! [`raft`](crate::raft) for the log.
//!
//! Nodes join and leave while the others serve; [`raft`](crate::raft) tells how. The cluster [`metadata`] says which nodes have each group.

mod apply;
mod bootstrap;
pub mod bus;
pub mod cut;
mod features;
pub mod format;
mod former_names;
mod frozen;
mod generations;
pub(crate) mod lossy;
pub mod metadata;
pub mod node;
#[cfg(feature = "replicated")]
pub(crate) mod repair;
pub mod replica;
mod spliced;
mod stopped;
#[cfg(feature = "replicated")]
pub(crate) mod take_back;
#[cfg(test)]
mod tests;
mod walk;

pub use bootstrap::Bootstrap;
#[cfg(feature = "replicated")]
pub(crate) use features::FeatureKeys;
#[doc(hidden)]
pub use former_names::{Founding, moment, roster};
pub use lossy::{has_tables_of_node, repair_tables_of_node};
pub use node::Node;
#[cfg(feature = "replicated")]
pub(crate) use replica::PlacedWrites;
pub use replica::ReplicaStore;
pub use stopped::{Latest, Stopped, find_node};

/// Bugs that a test can switch on in this layer, each with its effect.
pub const PLANTED_BUGS: &[(&str, &str)] = &[
    ("cluster_copy_dropped_early", "a node drops its copy of a group while it is still a voter there (D16)"),
    ("cluster_generation_reused", "two copies on a node get the same number"),
    ("cluster_leader_opens_once", "a leader that could not read its databases never tries again"),
    ("cluster_load_not_flushed", "a cluster begins before the data that was loaded for it is durable"),
    ("cluster_moment_in_batch", "the snapshot of a cut has entries behind it, which were applied with it"),
    ("cluster_moment_not_held", "replies behind a cut leave although other groups have none yet (D15)"),
    ("raft_applied_apart", "what was applied and how far that goes are not one batch of the engine (D5)"),
    ("raft_members_apart_from_applied", "a change of the members and its index are not one batch of the engine (D8)"),
    ("raft_old_life_applied", "after a snapshot, entries go on to the data from before"),
    ("raft_part_begins_late", "a part of a snapshot lacks the entry behind the part before it"),
    ("raft_pending_survives_lead", "writes that were not decided when a lead was lost are still seen in the next one"),
    (
        "raft_unknown_repeated",
        "writes that were not decided when a lead was lost are written again in the next one (D10)",
    ),
];
