//! Runs a few seeds of the replicated map profile under `cargo test`. Use `sim sweep --profile replicated` for an
//! unbounded run.

use crate::support::{assert_deterministic, assert_found};
use aidb_sim::test_scale::scaled;
use aidb_workloads::campaign;
use aidb_workloads::profile::Profile;

#[test]
fn the_same_seed_is_the_same_run() {
    assert_deterministic(Profile::Replicated, 0..scaled(1, 20));
}

#[test]
#[ignore = "long: run with --ignored"]
fn no_seed_violates_anything() {
    let runs = scaled(10, 1000);
    let totals = campaign::check(Profile::Replicated, 0..runs);
    assert!(totals.operations >= runs * 30, "only {} operations", totals.operations);
}

#[test]
#[ignore = "minutes: run with --include-ignored, as .ci/run all does"]
fn planted_bugs_are_found() {
    assert_found(Profile::Replicated, &[], 500);
}
