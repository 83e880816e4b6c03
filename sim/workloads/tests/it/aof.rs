//! Runs the record log simulation with few enough seeds for `cargo test`. Use `sim swarm --profile aof` to run it
//! indefinitely. A failure prints the command that replays it.

use super::support::assert_deterministic;
use aidb_sim::test_scale::scaled;
use aidb_workloads::campaign::{self};
use aidb_workloads::profile::Profile;

#[test]
fn random_seeds_pass() {
    let runs = scaled(10, 300);
    let totals = campaign::check(Profile::Aof, 0..runs);
    assert_eq!(totals.runs, runs);
    assert!(totals.recoveries > runs * 2, "only {} recoveries were checked", totals.recoveries);
}

#[test]
fn runs_are_deterministic() {
    assert_deterministic(Profile::Aof, [81, 6]);
}
