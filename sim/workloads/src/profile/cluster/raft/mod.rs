//! The Raft workload: tests the production replication code on nodes with separate disks, without a server.
//!
//! Clients write directly to the groups' stores, and send batches of commands to the leaders. Meanwhile they transfer
//! leadership, make followers lag, cut leaders off, and crash or restart nodes. Every state that a node exposes is
//! compared with the model in `check::versions`, including during a snapshot install, and the batches must be
//! linearizable.
//!
//! Runs that reconfigure also move replicas between nodes behind a tiny log, request resyncs and replace nodes. Runs
//! with fixed membership have longer faults instead, and their nodes may lose their disks.
//!
//! Steps are valid in any order, because they choose their nodes when they run.
//!
//! | file | holds |
//! |---|---|
//! | `workload.rs` | the workload as plain data |
//! | `generate.rs` | from a seed to a workload and a network |
//! | `drive.rs` | the run |
//! | `recovery.rs` | the liveness checks after the last fault |
//! | `client.rs`, `command_client.rs` | execute steps from outside the nodes |
//! | `placement.rs` | target memberships, in place of the cluster metadata |
//! | `shared.rs` | state that survives the nodes |
//! | `process.rs` | one process of a node |
//! | `commands.rs` | runs batches of commands on a node |
//! | `transport.rs` | checks the messages that a node sends |
//! | `data.rs` | generates writes and verifies scans |
//! | `inspect.rs` | checks a replica's applied state |
//! | `observe.rs` | checks events as they happen, and crashes nodes at them |
//! | `slow_link.rs` | makes a follower catch up over a slow link |
//!
//! **Limits:** corruption is only reported to a replica, never injected, so no snapshot chunk is relayed. The `node`
//! profile covers that, along with backups and seed data.

#[cfg(target_os = "linux")]
mod client;
#[cfg(target_os = "linux")]
mod command_client;
#[cfg(target_os = "linux")]
mod commands;
#[cfg(target_os = "linux")]
mod data;
#[cfg(target_os = "linux")]
mod drive;
mod generate;
#[cfg(target_os = "linux")]
mod inspect;
#[cfg(target_os = "linux")]
mod observe;
#[cfg(target_os = "linux")]
mod placement;
#[cfg(target_os = "linux")]
mod process;
#[cfg(target_os = "linux")]
mod recovery;
#[cfg(target_os = "linux")]
mod shared;
#[cfg(target_os = "linux")]
mod slow_link;
#[cfg(target_os = "linux")]
mod transport;
pub(crate) mod workload;

#[cfg(target_os = "linux")]
pub(crate) use drive::run;
pub(crate) use generate::generate;

/// The planted bugs that profile `raft` must detect, because they need membership changes or a tiny log.
pub(crate) const PLANTED: &[&str] = &[
    "raft_change_before_known",
    "raft_chunk_resent_early",
    "raft_entries_resent_early",
    "raft_learner_promoted_early",
    "raft_life_named_early",
    "raft_member_commit_not_synced",
    "raft_replica_number_reused",
    "raft_snapshot_keeps_unfinished",
    "raft_tombstone_not_synced",
];
