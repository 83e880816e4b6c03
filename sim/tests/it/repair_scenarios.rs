//! Repairs of damaged directories, with a crash, a power loss and a failing read at each of their disk operations.

use super::support::{Content, DIR, both_keyspaces, planting, power_fails, read_and_close, small};
use aidb::base::Result;
use aidb::env::{Disk, Env, read_file, write_file_atomic};
use aidb::lsm::ops::repair::{RepairOptions, RepairReport, repair_in};
use aidb::lsm::{Engine, KeyspaceOptions, Options, PLANTED_BUGS, REPAIR_PLANTED_BUGS, WriteBatch};
use aidb_sim::story::{files, flip, healed, process, world};
use aidb_sim::test_scale::sampled;
use aidb_sim::{At, Fault, FaultEvent, Harness, Outcome, SimEnv, WorldConfig, run};
use std::ops::Range;
use std::path::{Path, PathBuf};

fn options() -> Options {
    Options { l0_compaction_files: 4, separated_value_bytes_min: Some(500), ..small() }
}

fn open(env: &SimEnv) -> Result<Engine<SimEnv>> {
    Engine::open_in(env.clone(), DIR, options())
}

fn fix(env: &SimEnv) -> Result<RepairReport> {
    repair_in(env, DIR, RepairOptions { dry_run: false, options: options() })
}

/// Tables in two levels and both keyspaces, installed one after another, and a log with data that no table has.
fn life(env: &SimEnv) -> Result<[Content; 2]> {
    let db = open(env)?;
    let other = db.keyspace("other", KeyspaceOptions::default())?;
    for round in 0..4 {
        for number in 0..8 {
            let mut batch = WriteBatch::new();
            batch.put(format!("key {number}"), format!("value {number} of round {round} {}", "x".repeat(700)));
            batch.put_in(&other, format!("key {number}"), format!("{round}"));
            db.write(batch)?;
        }
        db.flush()?;
        if round == 1 {
            db.force_compaction()?;
        }
    }

    for number in 0..8 {
        db.put(format!("log {number}"), "y".repeat(100))?;
    }
    read_and_close(&db, both_keyspaces)
}

/// A way to damage a directory, and the data that it costs.
struct Case {
    name: &'static str,
    damage: fn(&Harness),
    /// The prefix of the lost keys, and their maximum number.
    loses: Option<(&'static str, usize)>,
}

fn remove(harness: &Harness, path: &Path) {
    harness.env().disk().remove(path).expect("it is there");
}

fn manifest(harness: &Harness) -> PathBuf {
    let all = harness.files().into_iter().map(|file| PathBuf::from(file.path));
    all.filter(|path| path.starts_with(DIR) && path.to_string_lossy().contains("MANIFEST-"))
        .max()
        .expect("there is one")
}

const CASES: &[Case] = &[
    Case { name: "CURRENT is gone", damage: |harness| remove(harness, Path::new("/db/CURRENT")), loses: None },
    Case { name: "the MANIFEST is gone", damage: |harness| remove(harness, &manifest(harness)), loses: None },
    Case {
        name: "the MANIFEST is damaged behind its first record",
        damage: |harness| {
            // The last edits are readable, so the damage is no torn tail.
            let path = manifest(harness);
            let len =
                harness.files().iter().find(|file| Path::new(&file.path) == path).expect("there").bytes.len() as u64;
            flip(harness, &path, len / 2);
        },
        loses: None,
    },
    Case {
        name: "the MANIFEST lacks its end",
        damage: |harness| {
            let path = manifest(harness);
            let env = harness.env();
            let bytes = read_file(env.disk(), &path).expect("it is there");
            // The cut is within its second record, so that it looks like an interrupted write.
            write_file_atomic(env.disk(), &path, &bytes[..bytes.len() / 2]).expect("the disk is well");
        },
        loses: None,
    },
    Case {
        name: "a block is damaged",
        damage: |harness| flip(harness, &files(harness, DIR, ".sst")[0], 20),
        loses: Some(("key", 8)),
    },
    Case {
        name: "the log is damaged",
        damage: |harness| flip(harness, files(harness, "/db/wal", ".log").last().expect("there is one"), 4096 + 60),
        loses: Some(("log", 1)),
    },
];

/// The disk operations of a story's first repair.
#[derive(Default)]
struct Span {
    /// Among the mutating operations.
    ios: Range<u64>,
    /// Among all operations.
    ops: Range<u64>,
}

/// Writes, damages, repairs under `events`, repairs again without them, and checks the content.
fn story(case: &'static Case, config: &WorldConfig, span: &mut Span) -> Outcome {
    run(config, |harness| {
        let before = healed(harness, life);
        (case.damage)(harness);
        span.ios.start = harness.mutating_ios();
        span.ops.start = harness.disk_ops();
        harness.set_faults(true);
        harness.set_crashes(true);
        let (_, first) = process(harness, fix);
        span.ios.end = harness.mutating_ios();
        span.ops.end = harness.disk_ops();
        let was_whole = matches!(first, Some(Ok(_)));
        let again = healed(harness, fix);
        assert!(!(was_whole && again.needed), "{}: a second repair finds more: {again}", case.name);
        let after = healed(harness, |env| read_and_close(&open(env)?, both_keyspaces));
        for (before, after) in before.iter().zip(&after) {
            for (key, value) in before {
                let may_be_lost = case.loses.is_some_and(|(of, _)| key.starts_with(of.as_bytes()));
                assert!(may_be_lost || after.get(key) == Some(value), "{}: {} is lost", case.name, key.escape_ascii());
            }
            assert!(after.keys().all(|key| before.contains_key(key)), "{}: a key is invented", case.name);
        }
        let lost = before.iter().zip(&after).map(|(before, after)| before.len() - after.len()).sum::<usize>();
        assert!(lost <= case.loses.map_or(0, |(_, most)| most), "{}: {lost} keys are lost", case.name);
    })
}

/// Tries every crash in the repair of every case; returns the first violation.
fn crash_everywhere(planted: Option<&str>) -> Option<String> {
    for case in CASES {
        let config = |events| planting(planted, world(events));
        let mut span = Span::default();
        let calm = story(case, &config(Vec::new()), &mut span).violation;
        if let Some(violation) = calm {
            return Some(violation.to_string());
        }

        assert!(span.ios.end > span.ios.start + 5, "{}: a repair of operations {:?}", case.name, span.ios);
        // A planted bug may show at a single operation only.
        for io in sampled(span.ios, if planted.is_some() { u64::MAX } else { 4 }) {
            for after in [false, true] {
                for event in [FaultEvent::process_crash(io, after), power_fails(io, after)] {
                    if let Some(violation) = story(case, &config(vec![event]), &mut Span::default()).violation {
                        return Some(format!("{}, operation {io}: {violation}", case.name));
                    }
                }
            }
        }
    }
    None
}

#[test]
#[ignore = "long: run with --ignored"]
fn a_second_repair_completes_an_interrupted_one() {
    assert_eq!(crash_everywhere(None), None);
}

#[test]
#[ignore = "long: run with --ignored"]
fn a_read_that_fails_for_a_moment_loses_nothing() {
    for case in CASES {
        let mut span = Span::default();
        assert_eq!(story(case, &world(Vec::new()), &mut span).violation, None, "{}", case.name);
        let mut fired = 0;
        for op in sampled(span.ops, 20) {
            let event = FaultEvent { at: At::Op(op), fault: Fault::ReadError { sticky: false } };
            let outcome = story(case, &world(vec![event]), &mut Span::default());
            assert_eq!(outcome.violation, None, "{}, operation {op}", case.name);
            fired += outcome.fired.len();
        }
        assert!(fired > 5, "{}: {fired} reads", case.name);
    }
}

#[test]
#[ignore = "minutes: run with --include-ignored, as .ci/run all does"]
fn planted_bugs_of_repairs_are_found() {
    // A kept case finds that of salvage.
    for (bug, _) in REPAIR_PLANTED_BUGS.iter().chain(PLANTED_BUGS).filter(|(bug, _)| bug.starts_with("repair_")) {
        assert!(crash_everywhere(Some(bug)).is_some(), "{bug} is not found");
    }
}
