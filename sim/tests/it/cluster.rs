//! Several nodes under simulation, in amounts that fit plain `cargo test`; `sim swarm --profile cluster` runs them without a limit.
#![cfg(target_os = "linux")]

use aidb_sim::campaign::{self, Campaign, fingerprint};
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
    for seed in 0..scaled(1, 40) {
        assert_eq!(fingerprint(Profile::Cluster, seed), fingerprint(Profile::Cluster, seed), "seed {seed}");
    }
}

#[test]
#[ignore = "minutes: run with --include-ignored, as .ci/run all does"]
fn planted_bugs_are_found() {
    let found = campaign::mutants(&Campaign::default(), Profile::Cluster, &[], 2_000, &|_| {});
    let missed: Vec<_> = found.iter().filter(|mutant| mutant.found.is_none()).map(|mutant| mutant.name).collect();
    assert!(missed.is_empty(), "not found in 2,000 seeds: {missed:?}");
}
