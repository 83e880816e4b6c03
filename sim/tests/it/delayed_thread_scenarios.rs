//! One thread is delayed, at each of its steps in turn, for longer than a flush and a compaction take.

use super::support::{DIR, Db, planting, run_once};
use aidb::env::EnvJoin;
use aidb::lsm::{BEHIND_PLANTED_BUGS, Engine, Options};
use aidb_sim::story::world;
use aidb_sim::test_scale::scaled;
use aidb_sim::{At, Fault, FaultEvent, SimEnv, Violation};

/// Longer than all operations of the other threads meanwhile.
const BEHIND: Fault = Fault::Behind { ns: 50_000_000 };

/// Takes snapshots of a key that another thread overwrites, flushes and compacts.
fn snapshots_beside_compactions(env: &SimEnv, db: &Db) {
    db.put("key", "first").expect("the disk is well");
    let theirs = db.clone();
    let reader = env.spawn_local("reader", move || {
        for _ in 0..3 {
            let found = theirs.snapshot().get("key").expect("the disk is well");
            assert!(found.is_some(), "a snapshot misses a key that always has a value");
        }
    });

    for _ in 0..3 {
        db.put("key", "next").expect("the disk is well");
        db.force_compaction().expect("the disk is well");
    }
    assert!(reader.join(), "the reader ends well");
}

/// Scans keys that another thread ingests, and one that it writes afterwards.
fn scans_beside_ingests(env: &SimEnv, db: &Db) {
    let write = |round| {
        db.ingest([("a", [round]), ("b", [round])]).expect("the disk is well");
        db.put("c", [round]).expect("the disk is well");
    };
    write(1);
    let theirs = db.clone();
    let reader = env.spawn_local("reader", move || {
        for _ in 0..3 {
            let found: Vec<_> = theirs.iter().map(|entry| entry.expect("the disk is well").value[0]).collect();
            let is_legal = |round| found == [round, round, round] || found == [round, round, round - 1];
            assert!((1..4).any(is_legal), "a scan sees {found:?}");
        }
    });
    write(2);
    write(3);
    assert!(reader.join(), "the reader ends well");
}

/// Delays the thread that reaches a switch point, for every `step`th point; returns the first violation.
fn first_wrong(scenario: fn(&SimEnv, &Db), step: u64, planted: Option<&str>) -> Option<Violation> {
    let runs = (0..).step_by(step as usize).map(|at| {
        run_once(&planting(planted, world(vec![FaultEvent { at: At::Point(at), fault: BEHIND }])), move |env| {
            let db = Engine::open_in(env.clone(), DIR, Options::default())?;
            scenario(env, &db);
            db.close()
        })
    });
    runs.take_while(|outcome| !outcome.fired.is_empty()).find_map(|outcome| outcome.violation)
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
