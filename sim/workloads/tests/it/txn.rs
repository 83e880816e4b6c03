//! Runs the transaction simulation with few enough seeds for `cargo test`. Use `sim swarm --profile txn` to run it
//! indefinitely.

use super::support::{assert_deterministic, assert_found, assert_survives_crashes};
use aidb_sim::test_scale::scaled;
use aidb_workloads::campaign::{self, Campaign};
use aidb_workloads::profile::Profile;

#[test]
#[ignore = "long: run with --ignored"]
fn random_seeds_pass() {
    let runs = scaled(60, 1_200);
    let totals = campaign::check(Profile::Txn, 0..runs);
    assert!(totals.crash_runs > runs * 29 / 100, "only {} of the runs crashed", totals.crash_runs);
    let missed: Vec<_> = aidb_engine::lsm::TXN_MARKS.iter().filter(|mark| !totals.marks.contains_key(**mark)).collect();
    assert!(missed.is_empty(), "never reached: {missed:?}");
}

#[test]
#[ignore = "long: run with --ignored"]
fn transactions_are_atomic_at_every_crash_point() {
    assert_survives_crashes(Profile::Txn, 2, 3, 40);
}

#[test]
fn runs_are_deterministic() {
    assert_deterministic(Profile::Txn, 0..scaled(5, 40));
}

#[test]
#[ignore = "minutes: run with --include-ignored, as .ci/run all does"]
fn planted_bugs_are_found_by_every_checker() {
    assert_found(Profile::Txn, &[], 2_000);
    // Each checker must also detect a bug by itself.
    for (bug, kinds) in [
        ("txn_validation_skipped", ["bank", "not-serial", "cycle"].as_slice()),
        ("txn_lock_not_taken", &["two-holders"]),
        ("txn_deadlock_unseen", &["deadlock-missed"]),
        ("txn_rollback_keeps_lock", &["lock-left"]),
        ("txn_lock_released_early", &["conflict-without-cause"]),
    ] {
        let campaign = Campaign { planted: [bug.to_owned()].into(), failures_max: 100, ..Campaign::default() };
        let totals = campaign::swarm(&campaign, Profile::Txn, 0..600, &mut |_| {});
        for kind in kinds {
            let has_kind = |case: &aidb_workloads::case::Case| {
                case.violation.as_ref().is_some_and(|violation| violation.kind == *kind)
            };
            assert!(totals.failures.iter().any(has_kind), "{bug} does not trip '{kind}'");
        }
    }
}
