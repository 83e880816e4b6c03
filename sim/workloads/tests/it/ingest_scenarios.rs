//! Tests that sorted ingest is atomic by injecting a crash, power loss or disk error at each operation in turn.

use super::support::{
    Content, DIR, Db, content, fail_everywhere, finished, power_fails, read_and_close, run_once, run_with_state,
    shuffled, small, sync_fails, verified, with_planted_bug, write_fails,
};
use aidb::env::Env;
use aidb::lsm::{DB, Options};
use aidb_engine::base::{ErrorKind, Result};
use aidb_engine::lsm::{INGEST_PLANTED_BUGS, PLANTED_BUGS};
use aidb_env::JoinHandle;
use aidb_sim::story::{healed, world};
use aidb_sim::test_scale::{sampled, scaled};
use aidb_sim::{At, Fault, FaultEvent, Loss, Outcome, Simulated, WorldConfig, run};
use std::cell::Cell;
use std::time::Duration;

/// The number of ingested keys.
const KEYS: u32 = 40;

fn open(env: &Env) -> Result<DB> {
    let options = Options { table_bytes: 1 << 10, ..small() };
    DB::open_in(env.clone(), DIR, options)
}

fn key(number: u32) -> String {
    format!("key {number:03}")
}

/// Ingests over older values in a table and the memtable, and then overwrites one key. `acknowledged` becomes 1 after
/// the ingest and 2 after the overwrite.
fn workload(env: &Env, acknowledged: &Cell<u32>) -> Result<()> {
    let db = open(env)?;
    for number in [0, 7, 11] {
        db.put(key(number), "old")?;
    }

    db.flush()?;
    db.put(key(7), "in the memtable")?;
    let before = db.snapshot();
    db.ingest((0..KEYS).map(|number| (key(number), format!("ingested {}", "x".repeat(60)))))?;
    acknowledged.set(1);
    assert!(db.get(key(7))?.is_some_and(|value| value.starts_with(b"ingested")), "an older value is seen");
    assert_eq!(before.get(key(7))?.as_deref(), Some(&b"in the memtable"[..]));
    assert!(before.get(key(1))?.is_none(), "an older snapshot sees the ingest");
    db.put(key(3), "later")?;
    acknowledged.set(2);
    drop(before);
    db.force_compaction()?;
    db.close()
}

/// Closes the database, checks that reopening it yields the same contents, and returns them.
fn close_and_compare(env: &Env, db: &Db) -> Result<Content> {
    let expected = read_and_close(db, content)?;
    assert_eq!(read_and_close(&open(env)?, content)?, expected);
    Ok(expected)
}

fn check(env: &Env, acknowledged: u32) -> Result<()> {
    let db = open(env)?;
    let found = content(verified(&db)?)?;
    let ingested = found.values().filter(|value| value.starts_with(b"ingested")).count() as u32;
    let later = found.get(key(3).as_bytes()).is_some_and(|value| value == b"later");
    assert!([0, KEYS - u32::from(later)].contains(&ingested), "{ingested} of {KEYS} keys were recovered");
    assert!(acknowledged < 1 || ingested > 0, "an acknowledged ingest was lost");
    assert!(acknowledged < 2 || later, "the write after the ingest was lost");
    assert!(ingested > 0 || !later, "the ingest was lost, but a later write survived");
    // This write only survives a restart if its sequence number is higher than the ingest's.
    db.put(key(5), "after")?;
    assert_eq!(close_and_compare(env, &db)?[key(5).as_bytes()], b"after");
    Ok(())
}

fn scenario(config: &WorldConfig) -> Outcome {
    run(config, |harness| {
        let acknowledged = run_with_state(harness, workload);
        harness.power_loss(Loss::ALL);
        healed(harness, move |env| check(env, acknowledged.get()));
    })
}

/// Injects every fault at every disk operation, and returns the first violation.
fn first_violation(planted: Option<&str>) -> Option<String> {
    fail_everywhere(planted, scenario, |io| {
        vec![
            FaultEvent::process_crash(io, false),
            FaultEvent::process_crash(io, true),
            power_fails(io, false),
            power_fails(io, true),
            FaultEvent::power_loss(io, true, Loss::ALL),
            sync_fails(io),
            write_fails(io),
            FaultEvent { at: At::Io(io), fault: Fault::NoSpace { ios: 3, salt: io } },
        ]
    })
}

#[test]
#[ignore = "long: run with --ignored"]
fn an_interrupted_ingest_is_atomic() {
    assert_eq!(first_violation(None), None);
}

/// Covers fjall 1202338, where the sequence number was wrong after an ingest.
#[test]
#[ignore = "minutes: run with --include-ignored, as .ci/run all does"]
fn detects_planted_ingest_bugs() {
    for (bug, _) in PLANTED_BUGS.iter().filter(|(bug, _)| bug.starts_with("ingest_")) {
        let found = first_violation(Some(bug)).or_else(|| ingest_during_flushes(Some(bug)));
        assert!(found.is_some(), "{bug} was not detected");
    }
}

/// Runs ingests, a writer and a reader under many schedules, and returns the first violation. The writer's memtables
/// span the ingested keys without containing any of them. The reader checks that snapshot reads are repeatable.
fn ingest_during_flushes(planted: Option<&str>) -> Option<String> {
    (0..150).find_map(|seed| {
        let outcome = run_once(&with_planted_bug(planted, shuffled(seed, 3)), |env| {
            let db = open(env)?;
            let writer = db.clone();
            let reader = db.clone();
            let writer_thread = env.spawn_local("writer", move || {
                for number in 0..40u32 {
                    let tag = ["a", "z"][number as usize % 2];
                    writer.put(format!("{tag}{number}"), "w".repeat(900)).expect("no I/O errors are injected");
                }
            });

            let reader_thread = env.spawn_local("reader", move || {
                for _ in 0..10 {
                    let snapshot = reader.snapshot();
                    let read_key =
                        || snapshot.get(key(1)).expect("no I/O errors are injected").map(|value| value.to_vec());
                    assert_eq!(read_key(), read_key(), "a snapshot changed");
                }
            });

            for round in 0..6 {
                let entries = (0..4).map(|number| (key(number), format!("round {round}")));
                db.ingest(entries)?;
            }

            writer_thread.join();
            reader_thread.join();
            assert_eq!(close_and_compare(env, &db)?.len(), 44);
            Ok(())
        });
        outcome.violation.map(|violation| format!("seed {seed}: {violation}"))
    })
}

#[test]
#[ignore = "long: run with --ignored"]
fn ingest_during_flushes_preserves_data_and_snapshots() {
    assert_eq!(ingest_during_flushes(None), None);
}

/// Under any schedule, readers see all of an ingest or none of it, and the last write to a key wins.
#[test]
fn an_ingest_is_atomic_for_concurrent_readers_and_writers() {
    for seed in 0..scaled(20, 60) {
        let outcome = run_once(&shuffled(seed, 3), |env| {
            let db = open(env)?;
            let writer = db.clone();
            let writer_thread = env.spawn_local("writer", move || {
                for number in 0..60u32 {
                    writer.put(key(number % 20), format!("written {number}")).expect("no I/O errors are injected");
                }
            });

            for round in 0..4 {
                let entries = (0..KEYS).map(|number| (key(number), format!("round {round}")));
                let seq = db.ingest(entries)?.seq;
                let snapshot = db.snapshot();
                assert!(snapshot.seq() >= seq);
                // The writer does not write these keys.
                let seen: Vec<Vec<u8>> = snapshot
                    .range(key(20)..)
                    .map(|entry| entry.expect("no I/O errors are injected").value.to_vec())
                    .collect();
                assert_eq!(seen.len(), 20);
                assert!(seen.iter().all(|value| *value == format!("round {round}").into_bytes()));
            }
            writer_thread.join();
            close_and_compare(env, &db).map(drop)
        });
        assert_eq!(outcome.violation, None, "seed {seed}");
    }
}

/// Stalls one disk operation for 30 seconds, keeping L0 full, while three threads ingest and write. Returns the first
/// violation.
fn ingest_on_a_slow_disk(planted: Option<&str>) -> Option<String> {
    let options = Options { l0_compaction_files: 1, l0_stall_files: 2, immutable_memtables_max: 1, ..small() };
    sampled(40..400, if planted.is_some() { 60 } else { 10 }).find_map(|op| {
        let mut config = world(vec![FaultEvent { at: At::Op(op), fault: Fault::Stall { ns: 30_000_000_000 } }]);
        // A correct run needs about a tenth of this limit.
        config.steps_max = 200_000;
        let options = options.clone();
        let outcome = run_once(&with_planted_bug(planted, config), move |env| {
            let db = DB::open_in(env.clone(), DIR, options)?;
            let threads = [0, 1, 2].map(|tag| {
                let db = db.clone();
                env.spawn_local("ingester", move || {
                    for round in 0..6 {
                        db.put(format!("other {tag}"), format!("put {round}")).expect("no I/O errors are injected");
                        db.ingest([(key(tag), format!("ingested {round}"))]).expect("no I/O errors are injected");
                    }
                })
            });
            assert!(threads.into_iter().all(JoinHandle::join), "a thread panicked");
            let found = content(verified(&db)?)?;
            assert!(found.len() == 6 && found.values().all(|value| value.ends_with(b" 5")), "{found:?}");
            db.close()
        });
        outcome.violation.map(|violation| format!("operation {op}: {violation}"))
    })
}

#[test]
fn ingests_wait_for_a_slow_disk() {
    assert_eq!(ingest_on_a_slow_disk(None), None);
}

#[test]
fn detects_planted_concurrent_ingest_bugs() {
    for (bug, _) in INGEST_PLANTED_BUGS {
        assert!(ingest_on_a_slow_disk(Some(bug)).is_some(), "{bug} was not detected");
    }
}

/// Briefly fills the disk at each write in turn. The ingest must fail without leaking files, the handle must stay
/// usable, and all acknowledged writes must survive a power loss.
#[test]
#[ignore = "long: run with --ignored"]
fn ingest_on_full_disk_fails_cleanly() {
    for copy_on_write in [false, true] {
        let run_with = |events: Vec<FaultEvent>| {
            let mut config = world(events.clone());
            config.faults.copy_on_write = copy_on_write;
            let outcome = run(&config, |harness| {
                finished(harness, ingest_repeatedly).expect("only out-of-space errors are injected");
                harness.power_loss(Loss::ALL);
                healed(harness, |env| {
                    let found = content(verified(&open(env)?)?)?;
                    assert!(found.len() as u32 == KEYS + 1 && found[key(3).as_bytes()] == b"last", "{found:?}");
                    Ok(())
                });
            });
            assert_eq!(outcome.violation, None, "copy-on-write: {copy_on_write}, {events:?}");
            outcome.mutating_ios
        };

        // This salt never fails a sync. Failed syncs are out of scope here, because they may lose earlier writes.
        let full = |io, ios| FaultEvent { at: At::Io(io), fault: Fault::NoSpace { ios, salt: 3 * io + 1 } };
        for io in sampled(0..run_with(Vec::new()), 60) {
            run_with(vec![full(io, 1)]);
            run_with((0..6).map(|later| full(io + 4 * later, 3)).collect());
        }
    }
}

fn ingest_repeatedly(env: &Env) -> Result<()> {
    let db = retry_on_no_space(env, || open(env))?;
    let ingest_all = |value: &str| db.ingest((0..KEYS).map(|number| (key(number), value.to_owned()))).map(drop);
    for round in 0..3 {
        for result in [db.put("other", "x".repeat(round)), ingest_all("early")] {
            assert!(result.as_ref().err().is_none_or(|error| *error.kind() == ErrorKind::NoSpace), "{result:?}");
        }
        assert!(db.validate_integrity()?.is_sound(), "files are left over");
    }
    retry_on_no_space(env, || db.put("other", ""))?;
    retry_on_no_space(env, || ingest_all("last"))
}

fn retry_on_no_space<T>(env: &Env, operation: impl Fn() -> Result<T>) -> Result<T> {
    loop {
        match operation() {
            Err(error) if *error.kind() == ErrorKind::NoSpace => env.sleep(Duration::from_secs(1)),
            result => return result,
        }
    }
}
