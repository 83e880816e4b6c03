//! Delays a thread at each switch point in turn, for long enough that a flush and a compaction can finish. A switch
//! point is a call where the scheduler may switch threads.

use super::support::{DIR, Db, run_once, with_planted_bug};
use aidb::env::Env;
use aidb::lsm::merge::Append;
use aidb::lsm::{DB, KeyspaceOptions, Options, WriteBatch};
use aidb_engine::lsm::BEHIND_PLANTED_BUGS;
use aidb_sim::story::world;
use aidb_sim::test_scale::scaled;
use aidb_sim::{At, Fault, FaultEvent, Simulated, Violation};
use std::sync::Arc;
use std::time::Duration;

/// A delay that is long enough for the other threads to finish all their operations.
const DELAY: Fault = Fault::Behind { ns: 50_000_000 };

/// Takes snapshots of a key that another thread overwrites, flushes and compacts.
fn snapshot_during_compaction(env: &Env, db: &Db) {
    db.put("key", "first").expect("no I/O errors are injected");
    let reader_db = db.clone();
    let reader = env.spawn_local("reader", move || {
        for _ in 0..3 {
            let found = reader_db.snapshot().get("key").expect("no I/O errors are injected");
            assert!(found.is_some(), "a snapshot is missing a key that always has a value");
        }
    });

    for _ in 0..3 {
        db.put("key", "next").expect("no I/O errors are injected");
        db.force_compaction().expect("no I/O errors are injected");
    }
    assert!(reader.join(), "the reader panicked");
}

/// Scans while another thread repeatedly ingests two keys and then writes a third.
fn scan_during_ingest(env: &Env, db: &Db) {
    let write = |round| {
        db.ingest([("a", [round]), ("b", [round])]).expect("no I/O errors are injected");
        db.put("c", [round]).expect("no I/O errors are injected");
    };
    write(1);
    let reader_db = db.clone();
    let reader = env.spawn_local("reader", move || {
        for _ in 0..3 {
            let found: Vec<_> =
                reader_db.iter().map(|entry| entry.expect("no I/O errors are injected").value[0]).collect();
            let is_legal = |round| found == [round, round, round] || found == [round, round, round - 1];
            assert!((1..4).any(is_legal), "a scan sees {found:?}");
        }
    });
    write(2);
    write(3);
    assert!(reader.join(), "the reader panicked");
}

/// Merges into two values that expire together, while one of them is compacted after it has expired.
fn merge_during_expiry(env: &Env, db: &Db) {
    const TTL: Duration = Duration::from_millis(20);
    let options = KeyspaceOptions { merge_operator: Some(Arc::new(Append::new(""))), ..KeyspaceOptions::default() };
    let keyspaces =
        ["compacted", "untouched"].map(|name| db.keyspace(name, options.clone()).expect("no I/O errors are injected"));

    let (mut puts, mut merges) = (WriteBatch::new(), WriteBatch::new());
    for keyspace in &keyspaces {
        puts.put_with_ttl_in(keyspace, "key", "base", TTL);
        merges.merge_in(keyspace, "key", "operand");
    }
    // A manual compaction would wait for the writer, so prepare a background one.
    let pause = db.pause_compactions().expect("no I/O errors are injected");
    for _ in 0..4 {
        db.write(puts.clone()).expect("no I/O errors are injected");
        keyspaces[0].flush().expect("no I/O errors are injected");
    }

    let writer_db = db.clone();
    let writer = env.spawn_local("writer", move || {
        writer_db.write(merges).expect("no I/O errors are injected");
    });
    env.sleep(TTL);
    drop(pause);
    assert!(writer.join(), "the writer panicked");

    let [compacted, untouched] = keyspaces.map(|keyspace| keyspace.get("key").expect("no I/O errors are injected"));
    assert_eq!(compacted, untouched, "a compaction has changed the result of a merge");
}

/// Runs the scenario with a delay at every `step`th switch point in turn, and returns the first violation.
fn first_violation(scenario: fn(&Env, &Db), step: u64, planted: Option<&str>) -> Option<Violation> {
    let runs = (0..).step_by(step as usize).map(|at| {
        run_once(&with_planted_bug(planted, world(vec![FaultEvent { at: At::Point(at), fault: DELAY }])), move |env| {
            let db = DB::open_in(env.clone(), DIR, Options::default())?;
            scenario(env, &db);
            db.close()
        })
    });
    runs.take_while(|outcome| !outcome.fired.is_empty()).find_map(|outcome| outcome.violation)
}

#[test]
fn delayed_snapshot_survives_concurrent_compaction() {
    assert_eq!(first_violation(snapshot_during_compaction, scaled(23, 1), None), None);
}

#[test]
fn delayed_scan_sees_ingests_and_writes_in_order() {
    assert_eq!(first_violation(scan_during_ingest, scaled(23, 1), None), None);
}

#[test]
fn delayed_merge_expires_with_its_base_value() {
    assert_eq!(first_violation(merge_during_expiry, scaled(23, 1), None), None);
}

#[test]
#[ignore = "long: run with --ignored"]
fn detects_planted_delayed_thread_bugs() {
    for (bug, _) in BEHIND_PLANTED_BUGS {
        let scenario = match *bug {
            "expiry_overtakes_merge" => merge_during_expiry,
            "ingest_between_reads" => scan_during_ingest,
            _ => snapshot_during_compaction,
        };
        assert!(first_violation(scenario, 1, Some(bug)).is_some(), "{bug} was not detected");
    }
}
