//! Runs a few seeds of the replicated map profile under `cargo test`. Use `sim sweep --profile replicated` for an
//! unbounded run.

use crate::support::{assert_deterministic, assert_found};
use aidb_sim::campaign;
use aidb_sim::profile::Profile;
use aidb_sim::profile::replicated::{FIRST_SEED, PLANTED};
use aidb_sim::test_scale::scaled;

#[test]
fn the_same_seed_is_the_same_run() {
    assert_deterministic(Profile::Cluster, FIRST_SEED..FIRST_SEED + scaled(1, 20));
}

#[test]
#[ignore = "long: run with --ignored"]
fn no_seed_violates_anything() {
    let runs = scaled(10, 1000);
    let totals = campaign::check(Profile::Cluster, FIRST_SEED..FIRST_SEED + runs);
    assert!(totals.operations >= runs * 30, "only {} operations", totals.operations);
}

#[test]
#[ignore = "minutes: run with --include-ignored, as .ci/run all does"]
fn planted_bugs_are_found() {
    let names: Vec<String> = PLANTED.iter().map(|name| (*name).to_owned()).collect();
    assert_found(Profile::Cluster, &names, 500);
}
