//! Several nodes under simulation, in amounts that fit plain `cargo test`; `sim swarm --profile cluster` runs them
//! without a limit.
#![cfg(target_os = "linux")]

use super::support::{assert_deterministic, assert_found};
use aidb_sim::campaign::{self};
use aidb_sim::profile::Profile;
use aidb_sim::test_scale::scaled;

#[test]
#[ignore = "long: run with --ignored"]
fn no_seed_violates_anything() {
    let runs = scaled(10, 1_000);
    let totals = campaign::check(Profile::Cluster, 0..runs);
    assert!(totals.crash_runs > runs / 8, "only {} of the runs crashed", totals.crash_runs);
    assert!(totals.operations > runs * 30, "only {} operations", totals.operations);
    let faults =
        ["nodes apart", "node stands still", "frame lost", "frame doubled", "frame late", "power loss, every node"];
    for fault in faults {
        assert!(totals.faults.contains_key(fault), "no run met this: {fault}");
    }
}

#[test]
fn the_same_seed_is_the_same_run() {
    assert_deterministic(Profile::Cluster, 0..scaled(1, 40));
}

#[test]
#[ignore = "minutes: run with --include-ignored, as .ci/run all does"]
fn planted_bugs_are_found() {
    assert_found(Profile::Cluster, &[], 2_000);
}
