//! Runs the cluster simulation with few enough seeds for `cargo test`. Use `sim swarm --profile cluster` to run it
//! indefinitely.
#![cfg(target_os = "linux")]

use super::support::{assert_deterministic, assert_found};
use aidb_sim::test_scale::scaled;
use aidb_workloads::campaign::{self};
use aidb_workloads::profile::Profile;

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
    assert_found(Profile::Raft, &[], 2_000);
}

#[test]
fn raft_runs_are_deterministic() {
    assert_deterministic(Profile::Raft, 0..scaled(2, 40));
}

#[test]
#[ignore = "long: run with --ignored"]
fn most_raft_seeds_install_snapshots_and_drop_replicas() {
    let runs = scaled(10, 1_000);
    let totals = campaign::check(Profile::Raft, 0..runs);
    for mark in ["raft.snapshot_taken", "raft.replica_renewed"] {
        assert!(totals.marks[mark] > runs / 2, "only {} of the runs reached {mark}", totals.marks[mark]);
    }
}

#[test]
fn a_few_raft_seeds_find_snapshot_and_membership_bugs() {
    const FIRST_SEED: u64 = 900_000_000_000_000;
    for bug in ["raft_part_begins_late", "raft_member_commit_not_synced", "raft_tombstone_not_synced"] {
        let planted = [bug.to_owned()].into();
        let fails = |seed| Profile::Raft.case(seed, &planted).run().outcome.violation.is_some();
        assert!((FIRST_SEED..FIRST_SEED + 5).any(fails), "{bug} was not found");
    }
}
