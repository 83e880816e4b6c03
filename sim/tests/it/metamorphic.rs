//! One operation log under many sets of options gives the same answers; `sim meta` does the same without a limit.

use aidb_sim::profile::engine::meta::{self, Difference};
use aidb_sim::test_scale::scaled;
use std::collections::BTreeSet;

#[test]
fn every_set_of_options_gives_the_same_answers() {
    for seed in 0..scaled(2, 60) {
        if let Some(difference) = meta::check(seed, 6, &BTreeSet::new()) {
            panic!("{}", difference.reduced(3_000));
        }
    }
}

/// Searches for a difference under a planted bug, and reduces it.
fn found(bug: &str) -> Difference {
    let planted = BTreeSet::from([bug.to_owned()]);
    let found = (0..200).find_map(|seed| meta::check(seed, 6, &planted));
    found.unwrap_or_else(|| panic!("{bug} gives the same answers to 200 logs")).reduced(2_000)
}

#[test]
#[ignore = "long: run with --ignored"]
fn level_0_searched_oldest_first_answers_differently() {
    let small = found("l0_newest_order_wrong");
    assert!(small.log.steps.len() <= 8 && small.changed().len() <= 4, "{small}");
}

#[test]
#[ignore = "minutes: run with --include-ignored, as .ci/run all does"]
fn dropping_tombstones_early_changes_results() {
    let small = found("compaction_drops_tombstone_early");
    assert!(small.log.steps.len() <= 20 && small.changed().len() <= 8, "{small}");
}

#[test]
#[ignore = "long: run with --ignored"]
fn dropping_versions_visible_to_a_snapshot_changes_results() {
    let small = found("compaction_ignores_snapshots");
    assert!(small.log.steps.len() <= 20 && small.changed().len() <= 8, "{small}");
}
