//! The log as a store under simulation, in amounts that fit plain `cargo test`; `sim swarm --profile aof` runs it
//! without a limit. A failure prints the command that replays it.

use super::support::assert_deterministic;
use aidb_sim::campaign::{self};
use aidb_sim::profile::Profile;
use aidb_sim::test_scale::scaled;

#[test]
fn no_seed_violates_anything() {
    let runs = scaled(10, 300);
    let totals = campaign::check(Profile::Aof, 0..runs);
    assert_eq!(totals.runs, runs);
    assert!(totals.recoveries > runs * 2, "only {} recoveries were checked", totals.recoveries);
}

#[test]
fn the_same_seed_is_the_same_run() {
    assert_deterministic(Profile::Aof, [81, 6]);
}
