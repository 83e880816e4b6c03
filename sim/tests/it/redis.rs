//! The commands under simulation, in amounts that fit plain `cargo test`; `sim swarm --profile redis` runs them without a limit.

use aidb_sim::campaign::{self, Campaign, fingerprint};
use aidb_sim::profile::Profile;
use aidb_sim::test_scale::scaled;

#[test]
fn no_seed_violates_anything() {
    let runs = scaled(10, 1_200);
    let totals = campaign::check(Profile::Redis, 0..runs);
    assert!(totals.crash_runs > runs / 8, "only {} of the runs crashed", totals.crash_runs);
    assert!(totals.recoveries > runs, "only {} recoveries were checked", totals.recoveries);
}

#[test]
fn the_same_seed_is_the_same_run() {
    for seed in 0..scaled(2, 40) {
        assert_eq!(fingerprint(Profile::Redis, seed), fingerprint(Profile::Redis, seed), "seed {seed}");
    }
}

#[test]
#[ignore = "minutes: run with --include-ignored, as .ci/run all does"]
fn planted_bugs_are_found() {
    let found = campaign::mutants(&Campaign::default(), Profile::Redis, &[], 10_000, &|_| {});
    let missed: Vec<_> = found.iter().filter(|mutant| mutant.found.is_none()).map(|mutant| mutant.name).collect();
    assert!(missed.is_empty(), "not found in 10,000 seeds: {missed:?}");
}
