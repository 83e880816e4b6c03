//! Sorted ingest, with a crash, a power loss or a disk error at each of its operations: it takes effect completely or
//! not at all.

use super::support::{
    Content, DIR, Db, content, fail_everywhere, finished, noting, planting, power_fails, read_and_close, run_once,
    shuffled, small, sync_fails, verified, write_fails,
};
use aidb::base::{ErrorKind, Result};
use aidb::env::{Env, EnvJoin};
use aidb::lsm::{Engine, INGEST_PLANTED_BUGS, Options, PLANTED_BUGS};
use aidb_sim::story::{healed, world};
use aidb_sim::test_scale::{sampled, scaled};
use aidb_sim::{At, Fault, FaultEvent, Loss, Outcome, SimEnv, WorldConfig, run};
use std::cell::Cell;
use std::time::Duration;

/// The number of ingested keys.
const KEYS: u32 = 40;

fn open(env: &SimEnv) -> Result<Engine<SimEnv>> {
    let options = Options { table_bytes: 1 << 10, ..small() };
    Engine::open_in(env.clone(), DIR, options)
}

fn key(number: u32) -> String {
    format!("key {number:03}")
}

/// Older values of some keys in a table and in the memtable, the ingest over both, then a newer value. `acknowledged`
/// counts the last two.
fn life(env: &SimEnv, acknowledged: &Cell<u32>) -> Result<()> {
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
    assert!(before.get(key(1))?.is_none(), "an older snapshot sees it");
    db.put(key(3), "later")?;
    acknowledged.set(2);
    drop(before);
    db.force_compaction()?;
    db.close()
}

/// Closes the database, and returns its content after checking that the next opening finds the same.
fn close_and_compare(env: &SimEnv, db: &Db) -> Result<Content> {
    let expected = read_and_close(db, content)?;
    assert_eq!(read_and_close(&open(env)?, content)?, expected);
    Ok(expected)
}

fn check(env: &SimEnv, acknowledged: u32) -> Result<()> {
    let db = open(env)?;
    let found = content(verified(&db)?)?;
    let ingested = found.values().filter(|value| value.starts_with(b"ingested")).count() as u32;
    let later = found.get(key(3).as_bytes()).is_some_and(|value| value == b"later");
    assert!([0, KEYS - u32::from(later)].contains(&ingested), "{ingested} of {KEYS} keys are there");
    assert!(acknowledged < 1 || ingested > 0, "what was acknowledged is lost");
    assert!(acknowledged < 2 || later, "the write behind it is lost");
    assert!(ingested > 0 || !later, "the write behind it is there, and it is not");
    // Later sequence numbers follow those of the ingest, so this write is found at the next start.
    db.put(key(5), "after")?;
    assert_eq!(close_and_compare(env, &db)?[key(5).as_bytes()], b"after");
    Ok(())
}

fn story(config: &WorldConfig) -> Outcome {
    run(config, |harness| {
        let acknowledged = noting(harness, life);
        harness.power_loss(Loss::ALL);
        healed(harness, move |env| check(env, acknowledged.get()));
    })
}

/// Returns the first violation over every fault at every operation.
fn wrong(planted: Option<&str>) -> Option<String> {
    fail_everywhere(planted, story, |io| {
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
    assert_eq!(wrong(None), None);
}

/// fjall 1202338: a wrong sequence number after an ingest.
#[test]
#[ignore = "minutes: run with --include-ignored, as .ci/run all does"]
fn planted_bugs_of_ingest_are_found() {
    for (bug, _) in PLANTED_BUGS.iter().filter(|(bug, _)| bug.starts_with("ingest_")) {
        let found = wrong(Some(bug)).or_else(|| flush_beside_it(Some(bug)));
        assert!(found.is_some(), "{bug} is not found");
    }
}

/// Returns the first violation, over schedules of concurrent ingests, a writer and a reader. The writer's memtables
/// span the ingested keys without containing any of them, and the reader reads twice through each snapshot.
fn flush_beside_it(planted: Option<&str>) -> Option<String> {
    (0..150).find_map(|seed| {
        let outcome = run_once(&planting(planted, shuffled(seed, 3)), |env| {
            let db = open(env)?;
            let writer = db.clone();
            let reader = db.clone();
            let writing = env.spawn_local("writer", move || {
                for number in 0..40u32 {
                    let of = ["a", "z"][number as usize % 2];
                    writer.put(format!("{of}{number}"), "w".repeat(900)).expect("the disk is well");
                }
            });

            let reading = env.spawn_local("reader", move || {
                for _ in 0..10 {
                    let snapshot = reader.snapshot();
                    let look = || snapshot.get(key(1)).expect("the disk is well").map(|value| value.to_vec());
                    assert_eq!(look(), look(), "a snapshot changes");
                }
            });

            for round in 0..6 {
                let entries = (0..4).map(|number| (key(number), format!("round {round}")));
                db.ingest(entries)?;
            }

            writing.join();
            reading.join();
            assert_eq!(close_and_compare(env, &db)?.len(), 44);
            Ok(())
        });
        outcome.violation.map(|violation| format!("seed {seed}: {violation}"))
    })
}

#[test]
#[ignore = "long: run with --ignored"]
fn an_ingest_beside_flushes_opens_again_and_changes_no_snapshot() {
    assert_eq!(flush_beside_it(None), None);
}

/// Under every schedule readers see none or all of an ingest, and the last of two writers of a key wins.
#[test]
fn an_ingest_is_atomic_for_concurrent_readers_and_writers() {
    for seed in 0..scaled(20, 60) {
        let outcome = run_once(&shuffled(seed, 3), |env| {
            let db = open(env)?;
            let writer = db.clone();
            let writing = env.spawn_local("writer", move || {
                for number in 0..60u32 {
                    writer.put(key(number % 20), format!("written {number}")).expect("the disk is well");
                }
            });

            for round in 0..4 {
                let entries = (0..KEYS).map(|number| (key(number), format!("round {round}")));
                let seq = db.ingest(entries)?.seq;
                let snapshot = db.snapshot();
                assert!(snapshot.seq() >= seq);
                // The writer does not write these keys.
                let seen: Vec<Vec<u8>> =
                    snapshot.range(key(20)..).map(|entry| entry.expect("the disk is well").value.to_vec()).collect();
                assert_eq!(seen.len(), 20);
                assert!(seen.iter().all(|value| *value == format!("round {round}").into_bytes()));
            }
            writing.join();
            close_and_compare(env, &db).map(drop)
        });
        assert_eq!(outcome.violation, None, "seed {seed}");
    }
}

/// Returns the first violation while two threads ingest and write, and one operation of the disk takes half a minute.
/// Level 0 stays full for as long.
fn ingest_on_a_slow_disk(planted: Option<&str>) -> Option<String> {
    let options = Options { l0_compaction_files: 1, l0_stall_files: 2, immutable_memtables_max: 1, ..small() };
    sampled(40..400, if planted.is_some() { 60 } else { 10 }).find_map(|op| {
        let mut config = world(vec![FaultEvent { at: At::Op(op), fault: Fault::Stall { ns: 30_000_000_000 } }]);
        // A correct run takes a tenth of that.
        config.steps_max = 200_000;
        let options = options.clone();
        let outcome = run_once(&planting(planted, config), move |env| {
            let db = Engine::open_in(env.clone(), DIR, options)?;
            let crowd = [0, 1, 2].map(|of| {
                let db = db.clone();
                env.spawn_local("ingester", move || {
                    for round in 0..6 {
                        db.put(format!("other {of}"), format!("put {round}")).expect("the disk is well");
                        db.ingest([(key(of), format!("ingested {round}"))]).expect("the disk is well");
                    }
                })
            });
            assert!(crowd.into_iter().all(EnvJoin::join), "nobody panics");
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
fn planted_bugs_of_crowded_ingests_are_found() {
    for (bug, _) in INGEST_PLANTED_BUGS {
        assert!(ingest_on_a_slow_disk(Some(bug)).is_some(), "{bug} is not found");
    }
}

/// The device is full for a moment, at each write in turn. The ingest is refused and leaves no file, and the same
/// handle continues to work. After a power loss, the next opening finds all acknowledged writes.
#[test]
#[ignore = "long: run with --ignored"]
fn an_ingest_without_space_is_refused_and_the_engine_goes_on() {
    for copies in [false, true] {
        let tell = |events: Vec<FaultEvent>| {
            let mut config = world(events.clone());
            config.faults.copy_on_write = copies;
            let outcome = run(&config, |harness| {
                finished(harness, ingest_again_and_again).expect("only space is lacking");
                harness.power_loss(Loss::ALL);
                healed(harness, |env| {
                    let found = content(verified(&open(env)?)?)?;
                    assert!(found.len() as u32 == KEYS + 1 && found[key(3).as_bytes()] == b"last", "{found:?}");
                    Ok(())
                });
            });
            assert_eq!(outcome.violation, None, "copies: {copies}, {events:?}");
            outcome.mutating_ios
        };

        // With such a salt no sync fails. A failed sync would be another case, because it may lose earlier writes.
        let full = |io, ios| FaultEvent { at: At::Io(io), fault: Fault::NoSpace { ios, salt: 3 * io + 1 } };
        for io in sampled(0..tell(Vec::new()), 60) {
            tell(vec![full(io, 1)]);
            tell((0..6).map(|later| full(io + 4 * later, 3)).collect());
        }
    }
}

fn ingest_again_and_again(env: &SimEnv) -> Result<()> {
    let db = once_there_is_space(env, || open(env))?;
    let all = |value: &str| db.ingest((0..KEYS).map(|number| (key(number), value.to_owned()))).map(drop);
    for round in 0..3 {
        for done in [db.put("other", "x".repeat(round)), all("early")] {
            assert!(done.as_ref().err().is_none_or(|error| *error.kind() == ErrorKind::NoSpace), "{done:?}");
        }
        assert!(db.validate_integrity()?.is_sound(), "files are left over");
    }
    once_there_is_space(env, || db.put("other", ""))?;
    once_there_is_space(env, || all("last"))
}

fn once_there_is_space<T>(env: &SimEnv, act: impl Fn() -> Result<T>) -> Result<T> {
    loop {
        match act() {
            Err(error) if *error.kind() == ErrorKind::NoSpace => env.sleep(Duration::from_secs(1)),
            done => return done,
        }
    }
}
