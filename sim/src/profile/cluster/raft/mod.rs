//! The `raft` part of the `cluster` profile: constant membership changes and snapshots, without a server or commands.
//!
//! Clients write directly to the groups' stores while they move replicas between nodes, transfer leadership, make
//! followers lag behind a tiny log, request resyncs, and crash or replace nodes. Every state that a node exposes is
//! compared with the model in `check::versions`, including during a snapshot install.
//!
//! Steps are valid in any order, because they choose their nodes when they run.
//!
//! | file | holds |
//! |---|---|
//! | `workload.rs` | the workload as plain data |
//! | `generate.rs` | from a seed to a workload and a network |
//! | `drive.rs` | the run |
//! | `client.rs` | executes steps from outside the nodes |
//! | `placement.rs` | target memberships, in place of the cluster metadata |
//! | `shared.rs` | state that survives the nodes |
//! | `process.rs` | one process of a node |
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
mod shared;
#[cfg(target_os = "linux")]
mod slow_link;
pub(crate) mod workload;

#[cfg(target_os = "linux")]
pub(crate) use drive::run;
pub(crate) use generate::generate;

/// The planted bugs that the rest of `cluster` cannot reach. If any is enabled, every seed runs this part.
pub(crate) const PLANTED: &[&str] = &[
    "raft_change_before_known",
    "raft_chunk_resent_early",
    "raft_entries_resent_early",
    "raft_learner_promoted_early",
    "raft_life_named_early",
    "raft_member_commit_not_synced",
    "raft_replica_number_reused",
    "raft_tombstone_not_synced",
];
