//! One thread is delayed, at each of its steps in turn, for longer than a flush and a compaction take.

use aidb::env::{Env, EnvJoin};
use aidb::lsm::{BEHIND_PLANTED_BUGS, Engine, Options};
use aidb_sim::story::{process, world};
use aidb_sim::test_scale::scaled;
use aidb_sim::{At, Fault, FaultEvent, run};

/// Longer than all operations of the other threads meanwhile.
const BEHIND: Fault = Fault::Behind { ns: 50_000_000 };

/// Takes snapshots of a key that another thread overwrites, flushes and compacts. The thread that reaches switch point `at` is delayed.
/// Returns the violation, and whether there is such a point.
fn snapshots_beside_compactions(at: u64, planted: Option<&str>) -> (Option<String>, bool) {
    let mut config = world(vec![FaultEvent { at: At::Point(at), fault: BEHIND }]);
    config.planted.extend(planted.map(str::to_owned));
    let outcome = run(&config, |harness| {
        process(harness, |env| {
            let db = Engine::open_in(env.clone(), "/db", Options::default()).expect("the disk is well");
            db.put("key", "first").expect("the disk is well");
            let reader = env.spawn("reader", {
                let db = db.clone();
                move || {
                    for _ in 0..3 {
                        let found = db.snapshot().get("key").expect("the disk is well");
                        assert!(found.is_some(), "a snapshot misses a key that always has a value");
                    }
                }
            });
            for _ in 0..3 {
                db.put("key", "next").expect("the disk is well");
                db.force_compaction().expect("the disk is well");
            }
            assert!(reader.expect("there is room for a thread").join(), "the reader ends well");
            db.close().expect("the disk is well");
        });
    });
    (outcome.violation.map(|violation| violation.to_string()), !outcome.fired.is_empty())
}

/// As [`snapshots_beside_compactions`], for scans of keys that another thread ingests, and of one that it writes afterwards.
fn scans_beside_ingests(at: u64, planted: Option<&str>) -> (Option<String>, bool) {
    let mut config = world(vec![FaultEvent { at: At::Point(at), fault: BEHIND }]);
    config.planted.extend(planted.map(str::to_owned));
    let outcome = run(&config, |harness| {
        process(harness, |env| {
            let db = Engine::open_in(env.clone(), "/db", Options::default()).expect("the disk is well");
            let write = |round| {
                db.ingest([("a", [round]), ("b", [round])]).expect("the disk is well");
                db.put("c", [round]).expect("the disk is well");
            };
            write(1);
            let reader = env.spawn("reader", {
                let db = db.clone();
                move || {
                    for _ in 0..3 {
                        let found: Vec<_> = db.iter().map(|entry| entry.expect("the disk is well").value[0]).collect();
                        let is_legal = |round| found == [round, round, round] || found == [round, round, round - 1];
                        assert!((1..4).any(is_legal), "a scan sees {found:?}");
                    }
                }
            });
            (2..4).for_each(write);
            assert!(reader.expect("there is room for a thread").join(), "the reader ends well");
            db.close().expect("the disk is well");
        });
    });
    (outcome.violation.map(|violation| violation.to_string()), !outcome.fired.is_empty())
}

/// Runs a scenario with a delay at a point, and with a planted bug. Returns the violation, and whether there is such a point.
type Scenario = fn(u64, Option<&str>) -> (Option<String>, bool);

/// Returns the first violation, over every `step`th point.
fn first_wrong(scenario: Scenario, step: u64, planted: Option<&str>) -> Option<String> {
    let runs = (0..).step_by(step as usize).map(|at| scenario(at, planted));
    runs.take_while(|(_, is_there)| *is_there).find_map(|(wrong, _)| wrong)
}

#[test]
fn a_snapshot_taken_slowly_sees_what_a_compaction_meanwhile_hides() {
    assert_eq!(first_wrong(snapshots_beside_compactions, scaled(23, 1), None), None);
}

#[test]
fn a_scan_begun_slowly_sees_an_ingest_if_it_sees_later_writes() {
    assert_eq!(first_wrong(scans_beside_ingests, scaled(23, 1), None), None);
}

#[test]
#[ignore = "long: run with --ignored"]
fn planted_bugs_of_threads_that_fall_behind_are_found() {
    for (bug, _) in BEHIND_PLANTED_BUGS {
        let scenario = if bug.starts_with("ingest") { scans_beside_ingests } else { snapshots_beside_compactions };
        assert!(first_wrong(scenario, 1, Some(bug)).is_some(), "{bug} is not found");
    }
}
