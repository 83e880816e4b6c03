//! Several writers commit without a pause, under the faults of a seed. Their inserts overlap and overtake each other.
//!
//! Each writer gives all its keys one value in one batch. A snapshot must have whole batches, the last commit of its
//! thread, and must never change.

use super::programs::said;
use aidb::env::EnvJoin;
use aidb::lsm::{Engine, PIPELINE_PLANTED_BUGS, Snapshot};
use aidb::{Durability, KeyspaceOptions, Options, Result, WriteBatch};
use aidb_sim::SimEnv;
use aidb_sim::test_scale::scaled;

/// The number of keys of each writer, which also names it.
const WIDTHS: [u8; 4] = [1, 2, 5, 18];

fn open(env: &SimEnv) -> Result<Engine<SimEnv>> {
    let durability = Durability::Os;
    let memtable_bytes = 8 << 10;
    let wal_segment_bytes = 16 << 10;
    Engine::open_in(env.clone(), "/db", Options { durability, memtable_bytes, wal_segment_bytes, ..Options::default() })
}

/// Returns the value of each writer.
fn read(snapshot: &Snapshot<SimEnv>) -> Result<[Option<u8>; 4]> {
    let entries = snapshot.iter().collect::<Result<Vec<_>>>()?;
    Ok(WIDTHS.map(|width| {
        let values: Vec<u8> =
            entries.iter().filter(|entry| entry.key[1] == width).map(|entry| entry.value[0]).collect();
        values.first().copied().inspect(|first| assert_eq!(values, vec![*first; width.into()], "half a batch"))
    }))
}

fn write(db: &Engine<SimEnv>, writer: usize) -> Result<()> {
    let width = WIDTHS[writer];
    let other = db.keyspace("other", KeyspaceOptions::default())?;
    let mut seen = Vec::new();
    for round in 0..10 {
        let mut batch = WriteBatch::new();
        if (round + width).is_multiple_of(7) {
            // The leader inserts such a batch itself.
            batch.delete_range([0, width]..=[0, width]);
        }

        for key in 0..width {
            batch.put([key, width], [round]);
        }
        batch.put_in(&other, [width], [round]);
        db.write(batch)?;
        let snapshot = db.snapshot();
        let values = read(&snapshot)?;
        let own = [values[writer], other.get([width])?.map(|value| value[0])];
        assert_eq!(own, [Some(round); 2], "a commit has returned, and is not visible");
        seen.push((snapshot, values));
    }

    for (snapshot, values) in seen {
        assert_eq!(read(&snapshot)?, values, "a snapshot has changed");
    }
    Ok(())
}

fn run(test: aidb_sim::Test) {
    let program = |env: &SimEnv, _: &()| {
        let db = open(env)?;
        let spawn = |writer| {
            let db = db.clone();
            // A fault of the disk ends a writer.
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
fn commits_of_busy_writers_become_visible_whole_and_in_order() {
    run(aidb_sim::test(0..scaled(6, 300)));
}

#[test]
#[ignore = "long: run with --ignored"]
fn planted_bugs_of_the_pipeline_are_found() {
    for (bug, _) in PIPELINE_PLANTED_BUGS {
        let said = said(|| run(aidb_sim::test(0..200).plant(*bug).shrink_runs(0)));
        assert!(said.contains("'writer': "), "{bug}: {said}");
    }
}
