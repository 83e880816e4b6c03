//! Runs the cluster simulation with few enough seeds for `cargo test`. Use `sim swarm --profile cluster` to run it
//! indefinitely.
#![cfg(target_os = "linux")]

use super::support::{assert_deterministic, assert_found};
use aidb_sim::campaign::{self};
use aidb_sim::profile::Profile;
use aidb_sim::test_scale::scaled;

/// The first of the seeds that `sim sweep` calls `raft`.
const RAFT_SEED: u64 = 900_000_000_000_000;

#[test]
#[ignore = "long: run with --ignored"]
fn random_seeds_pass() {
    let runs = scaled(10, 1_000);
    let totals = campaign::check(Profile::Cluster, 0..runs);
    assert!(totals.crash_runs > runs / 8, "only {} of the runs crashed", totals.crash_runs);
    assert!(totals.operations > runs * 30, "only {} operations", totals.operations);
    let faults =
        ["nodes apart", "node stands still", "frame lost", "frame doubled", "frame late", "power loss, every node"];
    for fault in faults {
        assert!(totals.faults.contains_key(fault), "this fault was never injected: {fault}");
    }
}

#[test]
fn runs_are_deterministic() {
    assert_deterministic(Profile::Cluster, 0..scaled(1, 40));
}

#[test]
#[ignore = "minutes: run with --include-ignored, as .ci/run all does"]
fn planted_bugs_are_found() {
    assert_found(Profile::Cluster, &[], 2_000);
}

#[test]
fn raft_runs_are_deterministic() {
    assert_deterministic(Profile::Cluster, RAFT_SEED..RAFT_SEED + scaled(2, 40));
}

#[test]
#[ignore = "long: run with --ignored"]
fn most_raft_seeds_install_snapshots_and_drop_replicas() {
    let runs = scaled(10, 1_000);
    let totals = campaign::check(Profile::Cluster, RAFT_SEED..RAFT_SEED + runs);
    for mark in ["raft.snapshot_taken", "raft.replica_renewed"] {
        assert!(totals.marks[mark] > runs / 2, "only {} of the runs reached {mark}", totals.marks[mark]);
    }
}

#[test]
fn a_few_raft_seeds_find_snapshot_and_membership_bugs() {
    for bug in ["raft_part_begins_late", "raft_member_commit_not_synced", "raft_tombstone_not_synced"] {
        let planted = [bug.to_owned()].into();
        let fails = |seed| Profile::Cluster.run(&Profile::Cluster.case(seed, &planted)).outcome.violation.is_some();
        assert!((RAFT_SEED..RAFT_SEED + 5).any(fails), "{bug} was not found");
    }
}
