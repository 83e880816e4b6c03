//! Layer 5: databases replicated over several nodes. A confirmed write survives the loss of any minority of them.
//!
//! This layer runs on the environment and the network that the server or a simulation provides. It knows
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
//! | [`frames`] | the frames between nodes |
//! | `stopped`, `spliced` | read the data of stopped nodes, working around corruption in each |
//! | `features` | adds format markers before storing data that older releases would misread |
//! | `apply` | applies committed entries to the engine |
//! | `generations` | copies of the data: the current one, and those sent to or received from other nodes |
//! | `repair` | finds the groups in corrupt tables, and drops the tables once those groups are resynced |
//! | `unquarantine` | restores a quarantined engine that turns out to be readable |
//! | `lossy_marker` | marks tables from which a manual repair has dropped entries |
//! | [`mod@format`] | the format of entries and of the engine's keys |
//! | [`metadata`] | the nodes of the cluster, and the replicas that each group should have |
//! | `knobs` | thresholds that the simulator lowers |
//!
//! The leader replicates the writes that commands produce rather than the commands themselves, so random values,
//! timestamps and scripts are evaluated only once.
//!
//! The slots are divided among groups. Each group has its own databases, log and leader, so every node leads some of
//! them. See [`raft`](crate::raft) for the log.
//!
//! Nodes join and leave online, as described in [`raft`](crate::raft). The cluster [`metadata`] records which nodes
//! host each group.

mod apply;
mod bootstrap;
pub mod cut;
mod features;
pub mod format;
pub mod frames;
mod frozen;
mod generations;
mod incoming;
pub(crate) mod knobs;
pub mod lossy_marker;
mod merged_walk;
pub mod metadata;
pub mod node;
mod planted;
pub mod repair;
pub mod replica;
mod spliced;
mod stopped;
#[cfg(test)]
mod tests;
pub mod unquarantine;

pub use bootstrap::Bootstrap;
pub(crate) use features::{FeatureKeys, TYPED_MAPS_KEY};
pub use features::{NeedOfKey, reject_feature_keys};
pub use lossy_marker::{has_tables_of_node, repair_tables_of_node};
pub use node::Node;
pub use planted::PLANTED_BUGS;
pub(crate) use replica::PositionedWrites;
pub use replica::ReplicaStore;
pub use stopped::{ReplicaData, Stopped, find_node};
