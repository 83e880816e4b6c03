//! Checks that an operation log gives the same results under many option sets. Use `sim meta` for longer runs.

use aidb_sim::test_scale::scaled;
use aidb_workloads::profile::engine::meta::{self, Difference};
use std::collections::BTreeSet;

#[test]
fn options_do_not_change_results() {
    for seed in 0..scaled(2, 60) {
        if let Some(difference) = meta::check(seed, 6, &BTreeSet::new()) {
            panic!("{}", difference.reduced(3_000));
        }
    }
}

/// Plants `bug`, finds an operation log whose results depend on the options, and shrinks it.
fn difference_for(bug: &str) -> Difference {
    let planted = BTreeSet::from([bug.to_owned()]);
    let difference = (0..200).find_map(|seed| meta::check(seed, 6, &planted));
    difference.unwrap_or_else(|| panic!("{bug} caused no difference in 200 logs")).reduced(2_000)
}

#[test]
#[ignore = "long: run with --ignored"]
fn searching_l0_oldest_first_changes_results() {
    let shrunk = difference_for("l0_newest_order_wrong");
    assert!(shrunk.steps() <= 8 && shrunk.changed().len() <= 4, "{shrunk}");
}

#[test]
#[ignore = "minutes: run with --include-ignored, as .ci/run all does"]
fn dropping_tombstones_early_changes_results() {
    let shrunk = difference_for("compaction_drops_tombstone_early");
    assert!(shrunk.steps() <= 20 && shrunk.changed().len() <= 8, "{shrunk}");
}

#[test]
#[ignore = "long: run with --ignored"]
fn dropping_versions_visible_to_a_snapshot_changes_results() {
    let shrunk = difference_for("compaction_ignores_snapshots");
    assert!(shrunk.steps() <= 20 && shrunk.changed().len() <= 8, "{shrunk}");
}
