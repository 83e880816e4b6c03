//! Shows that the checkers find every planted bug of `Replicated`, with one test for each bug.
//!
//! A test starts at a seed that is known to find its bug, so it usually needs only that one. If a code change has
//! shifted the schedule, it goes on to the following seeds. Run a slow test with `--nocapture` to see its new seed.

use super::disks::{self, Scenario};
use super::{deadlines, said};
use aidb::Result;
use aidb_consensus::replicated::PLANTED_BUGS;
use aidb_sim::Test;
use aidb_workloads::profile::Profile;
use std::cell::Cell;
use std::collections::BTreeSet;

/// How many seeds a random workload gets. The rarest bugs need several hundred.
const SEEDS_MAX: u64 = 2000;
/// A scenario finds its bug in most seeds.
const SCENARIO_SEEDS_MAX: u64 = 8;

/// Defines a test for each bug, which passes the bug's name to the search, and lists the names in `TESTED`.
macro_rules! searches {
    ($($bug:ident: $search:ident($($argument:expr),*),)*) => {
        const TESTED: &[&str] = &[$(stringify!($bug)),*];
        $(
            #[test]
            fn $bug() {
                $search(stringify!($bug), $($argument),*);
            }
        )*
    };
}

searches! {
    replicated_timer_from_stale_clock: with_pauses(12, "a call overran its deadline"),

    replicated_cache_never_reloads: in_profile(78, "no-progress"),
    replicated_clock_dispute_ignored: in_profile(35, "wrong-expiry"),
    replicated_dispatch_misses_range: in_profile(23, "wrong-change"),
    replicated_equal_value_keeps_deadline: in_profile(49, "wrong-expiry"),
    replicated_expiry_early: in_profile(4, "wrong-expiry"),
    replicated_holder_trusts_too_long: in_profile(9, "false-holder"),
    replicated_lagging_waiter_stays: in_profile(55, "idle-lock"),
    replicated_lease_not_restarted: in_profile(12, "false-holder"),
    replicated_live_lock_orphaned: in_profile(9, "false-holder"),
    replicated_lock_jumps_queue: in_profile(53, "false-holder"),
    replicated_lock_owner_not_loaded: in_profile(26, "idle-lock"),
    replicated_map_record_not_merged: in_profile(0, "wrong-read"),
    replicated_mirror_read_stale: in_profile(16, "wrong-mirror"),
    replicated_mirror_splits_batch: in_profile(16, "wrong-mirror"),
    replicated_open_call_refused: in_profile(4, "wrong-outcome"),
    replicated_orphans_kept: in_profile(41, "idle-lock"),
    replicated_overdue_key_seen: in_profile(966, "wrong-read"),
    replicated_plain_lease_orphaned: in_profile(26, "false-holder"),
    replicated_range_deletes_maps: in_profile(7, "wrong-outcome"),
    replicated_repeated_after_expiry: in_profile(20, "wrong-outcome"),
    replicated_reply_unconfirmed: in_profile(7, "wrong-read"),
    replicated_revision_kept: in_profile(3, "wrong-revision"),
    replicated_schedule_not_loaded: in_profile(21, "wrong-expiry"),
    replicated_session_not_recorded: in_profile(21, "wrong-outcome"),
    replicated_silence_forgotten: in_profile(48, "no-progress"),
    replicated_time_not_stored: in_profile(12, "wrong-expiry"),
    replicated_unlock_not_retried: in_profile(179, "no-progress"),
    replicated_watch_repeats_entry: in_profile(49, "wrong-change"),
    replicated_watch_skips_gap: in_profile(0, "wrong-change"),
    replicated_writes_under_later_lead: in_profile(27, "wrong-outcome"),


    repair_counts_empty_peer: in_scenario(0, disks::only_peer_is_behind, "all nodes are repaired"),
    repair_discards_last_copy: in_scenario(0, disks::all_nodes_corrupt, "a corrupt replica was deleted"),
    repair_trusts_lossy_tables: in_scenario(0, disks::all_need_manual_repair, "a node served incomplete tables"),
    repair_copies_at_once: in_scenario(2, disks::transient_read_errors, "intact tables were replaced"),
    recovery_spares_former_nodes: in_scenario(0, disks::old_majority_returns, "the old cluster acknowledged"),
    repair_forgets_set_aside: in_scenario(0, disks::all_nodes_quarantined, "all nodes are repaired"),
    repair_follower_truncates: in_scenario(0, disks::peers_restart_before_corruption, "all nodes are repaired"),
    repair_keeps_last_entries: in_scenario(0, disks::healthy_node_lags, "all nodes are repaired"),
    repair_stops_logging: in_scenario(0, disks::two_corrupt_nodes, "a quorum must keep logging"),
}

#[test]
fn every_planted_bug_has_a_search() {
    let planted: BTreeSet<&str> = PLANTED_BUGS.iter().map(|(bug, _)| *bug).collect();
    assert_eq!(planted, TESTED.iter().copied().collect());
}

/// Asserts that the `replicated` profile finds `bug` as a violation of the given `kind`.
fn in_profile(bug: &str, first_seed: u64, kind: &str) {
    let planted = [bug.to_owned()].into();
    let finds_bug = |seed: &u64| {
        let violation = Profile::Replicated.case(*seed, &planted).run().outcome.violation;
        violation.is_some_and(|violation| violation.kind == kind)
    };
    let seed = (first_seed..first_seed + SEEDS_MAX).find(finds_bug);
    println!("seed {} failed", seed.unwrap_or_else(|| panic!("no seed finds {bug} as {kind}")));
}

fn with_pauses(bug: &str, first_seed: u64, finding: &str) {
    assert_finds(bug, aidb_sim::test(first_seed..first_seed + SEEDS_MAX), finding, deadlines::run_with_pauses);
}

fn in_scenario(bug: &str, first_seed: u64, scenario: Scenario, finding: &str) {
    let test = aidb_sim::test(first_seed..first_seed + SCENARIO_SEEDS_MAX);
    let has_failed = Cell::new(false);
    assert_finds(bug, test, finding, |test| {
        disks::run_scenario_with(test, disks::options(), move |fixture, nodes| {
            until_failure(&has_failed, || scenario(fixture, nodes))
        });
    });
}

/// Runs `body` unless an earlier call has failed or panicked. A [`Test`] would otherwise repeat the failure several
/// times for its timeline, whereas it reports one that does not repeat with just the original message.
fn until_failure(has_failed: &Cell<bool>, body: impl FnOnce() -> Result<()>) -> Result<()> {
    if !has_failed.replace(true) {
        body()?;
        has_failed.set(false);
    }
    Ok(())
}

/// Asserts that `run` fails with a report that contains `finding`, once `bug` is planted in `test`.
fn assert_finds(bug: &str, test: Test, finding: &str, run: impl FnOnce(Test)) {
    let report = said(|| run(test.plant(bug).shrink_runs(0)));
    assert!(report.contains(finding), "{bug}: {report}");
}
