//! Runs several writers back to back under random faults, so that their memtable inserts overlap and finish out of
//! order.
//!
//! Each batch sets all of a writer's keys to the same value. A snapshot must contain only complete batches, include its
//! thread's last commit, and never change.

use super::support::said;
use aidb::lsm::{DB, Snapshot};
use aidb::{Durability, KeyspaceOptions, Options, Result, WriteBatch};
use aidb_engine::lsm::PIPELINE_PLANTED_BUGS;
use aidb_env::Env;
use aidb_sim::Simulated;
use aidb_sim::test_scale::scaled;

/// How many keys each writer owns. The count also serves as the writer's ID.
const WIDTHS: [u8; 4] = [1, 2, 5, 18];

fn open(env: &Env) -> Result<DB> {
    let durability = Durability::Os;
    let memtable_bytes = 8 << 10;
    let wal_segment_bytes = 16 << 10;
    DB::open_in(env.clone(), "/db", Options { durability, memtable_bytes, wal_segment_bytes, ..Options::default() })
}

/// Returns each writer's value in the snapshot.
fn read(snapshot: &Snapshot) -> Result<[Option<u8>; 4]> {
    let entries = snapshot.iter().collect::<Result<Vec<_>>>()?;
    Ok(WIDTHS.map(|width| {
        let values: Vec<u8> =
            entries.iter().filter(|entry| entry.key[1] == width).map(|entry| entry.value[0]).collect();
        values
            .first()
            .copied()
            .inspect(|first| assert_eq!(values, vec![*first; width.into()], "a batch is partially visible"))
    }))
}

fn write(db: &DB, writer: usize) -> Result<()> {
    let width = WIDTHS[writer];
    let other = db.keyspace("other", KeyspaceOptions::default())?;
    let mut snapshots = Vec::new();
    for round in 0..10 {
        let mut batch = WriteBatch::new();
        if (round + width).is_multiple_of(7) {
            // A range delete makes the group leader insert the batch itself.
            batch.delete_range([0, width]..=[0, width]);
        }

        for key in 0..width {
            batch.put([key, width], [round]);
        }
        batch.put_in(&other, [width], [round]);
        db.write(batch)?;
        let snapshot = db.snapshot();
        let values = read(&snapshot)?;
        let own_values = [values[writer], other.get([width])?.map(|value| value[0])];
        assert_eq!(own_values, [Some(round); 2], "an acknowledged commit is not visible");
        snapshots.push((snapshot, values));
    }

    for (snapshot, values) in snapshots {
        assert_eq!(read(&snapshot)?, values, "a snapshot has changed");
    }
    Ok(())
}

fn run(test: aidb_sim::Test) {
    let program = |env: &Env, _: &()| {
        let db = open(env)?;
        let spawn = |writer| {
            let db = db.clone();
            // The writer stops at its first disk error.
            env.spawn_local("writer", move || drop(write(&db, writer)))
        };
        for writer in [0, 1, 2, 3].map(spawn) {
            writer.join();
        }
        db.close()
    };
    test.run(program, |env, _| read(&open(env)?.snapshot()).map(drop));
}

#[test]
fn concurrent_commits_are_atomic_and_ordered() {
    run(aidb_sim::test(0..scaled(6, 300)));
}

#[test]
#[ignore = "long: run with --ignored"]
fn detects_planted_pipeline_bugs() {
    for (bug, _) in PIPELINE_PLANTED_BUGS {
        let report = said(|| run(aidb_sim::test(0..200).plant(*bug).shrink_runs(0)));
        assert!(report.contains("'writer': "), "{bug}: {report}");
    }
}
