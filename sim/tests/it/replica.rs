//! A master and its replicas under simulation, in amounts that fit plain `cargo test`; `sim swarm --profile replica` runs them without a limit.

use aidb_sim::campaign::{self, Campaign, fingerprint};
use aidb_sim::profile::Profile;
use aidb_sim::test_scale::scaled;

#[test]
fn no_seed_violates_anything() {
    let runs = scaled(12, 2_000);
    let totals = campaign::check(Profile::Replica, 0..runs);
    assert!(totals.operations > runs * 20, "only {} operations", totals.operations);
}

#[test]
fn the_same_seed_is_the_same_run() {
    for seed in 0..scaled(2, 40) {
        assert_eq!(fingerprint(Profile::Replica, seed), fingerprint(Profile::Replica, seed), "seed {seed}");
    }
}

#[test]
#[ignore = "a minute: run with --include-ignored, as .ci/run does in turns"]
fn planted_bugs_are_found() {
    let found = campaign::mutants(&Campaign::default(), Profile::Replica, &[], 2_000, &|_| {});
    let missed: Vec<_> = found.iter().filter(|mutant| mutant.found.is_none()).map(|mutant| mutant.name).collect();
    assert!(missed.is_empty(), "not found in 2,000 seeds: {missed:?}");
}
