//! Profiles `cluster` and `raft`: test the production replication code on nodes with separate disks, over a network
//! that drops, duplicates, delays and blocks frames.
//!
//! Both run the workload in `raft`. The membership is fixed in `cluster`, and keeps changing in `raft`.
//! Backups are server operations, so the [`node`](super::node) profile generates them.
//!
//! **Limits:** no at-rest corruption is injected. Like the cluster itself, these profiles run only on Linux.

pub(crate) mod raft;

/// Planted bugs that are left to `aidb`'s own tests, because they require a failing device, a precisely timed crash
/// during a snapshot or membership change, a delayed rejection, or a lost replica that votes again.
const BUGS_COVERED_BY_TESTS: [&str; 6] = [
    "cluster_load_not_flushed",
    "raft_empty_replica_votes",
    "raft_members_apart_from_applied",
    "raft_restored_replica_abstains",
    "raft_snapshot_awaited_for_ever",
    "raft_sync_error_ignored",
];

/// Planted bugs that the `node` profile must detect, because they require a membership change or a backup.
pub(super) const BY_SERVERS: [&str; 6] = [
    "cluster_copy_dropped_early",
    "cluster_leader_opens_once",
    "cluster_moment_in_batch",
    "cluster_moment_not_held",
    "raft_learner_promoted_early",
    "raft_replica_number_reused",
];

/// A coverage point that only membership changes reach.
pub(super) const RENEWED: &str = "raft.replica_renewed";

/// Returns the declared coverage points.
pub(crate) fn coverage_points() -> Vec<&'static str> {
    #[cfg(target_os = "linux")]
    return aidb_consensus::raft::MARKS.iter().copied().filter(|point| *point != RENEWED).collect();
    #[cfg(not(target_os = "linux"))]
    Vec::new()
}

/// Returns all planted bugs in the Raft and cluster layers.
pub(super) fn all_planted_bugs() -> Vec<(&'static str, &'static str)> {
    #[cfg(target_os = "linux")]
    return [aidb_consensus::raft::PLANTED_BUGS, aidb_consensus::cluster::PLANTED_BUGS].concat();
    #[cfg(not(target_os = "linux"))]
    Vec::new()
}

/// Returns the planted bugs that profile `cluster` must detect.
pub(super) fn planted_bugs() -> Vec<(&'static str, &'static str)> {
    let mut bugs = all_planted_bugs();
    bugs.retain(|(bug, _)| {
        !(raft::PLANTED.contains(bug) || BUGS_COVERED_BY_TESTS.contains(bug) || BY_SERVERS.contains(bug))
    });
    bugs
}

/// Returns the planted bugs that profile `raft` must detect.
pub(super) fn reconfiguration_bugs() -> Vec<(&'static str, &'static str)> {
    all_planted_bugs().into_iter().filter(|(bug, _)| raft::PLANTED.contains(bug)).collect()
}
