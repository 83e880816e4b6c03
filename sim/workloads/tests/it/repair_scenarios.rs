//! Repairs corrupt databases, injecting a crash, power loss or read error at each disk operation in turn.

use super::support::{Content, DIR, both_keyspaces, power_fails, read_and_close, small, with_planted_bug};
use aidb::env::{Env, read_file, write_file_atomic};
use aidb::lsm::{DB, KeyspaceOptions, Options, WriteBatch};
use aidb_engine::base::Result;
use aidb_engine::lsm::ops::repair::{RepairOptions, RepairReport, repair_in};
use aidb_engine::lsm::{PLANTED_BUGS, REPAIR_PLANTED_BUGS};
use aidb_sim::story::{files, flip, healed, process, world};
use aidb_sim::test_scale::{sampled, scaled};
use aidb_sim::{At, Fault, FaultEvent, Harness, Loss, LossMode, Outcome, WorldConfig, run};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The number of ways in which a whole run tears the sectors of each write.
const SECTOR_PATTERNS: u64 = 48;

const TRUSTS_MANIFEST: &str = "repair_trusts_damaged_manifest";

fn options() -> Options {
    Options { l0_compaction_files: 4, separated_value_bytes_min: Some(500), ..small() }
}

fn open(env: &Env) -> Result<DB> {
    DB::open_in(env.clone(), DIR, options())
}

fn run_repair(env: &Env) -> Result<RepairReport> {
    repair_in(env, DIR, RepairOptions { dry_run: false, options: options() })
}

/// Writes tables to two levels in both keyspaces over several flushes, and leaves unflushed data in the WAL.
fn populate(env: &Env) -> Result<[Content; 2]> {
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

/// A way to corrupt the database, and the data loss that it may cause.
struct Case {
    name: &'static str,
    corrupt: fn(&Harness),
    /// The prefix and maximum number of keys that may be lost.
    allowed_loss: Option<(&'static str, usize)>,
}

fn remove(harness: &Harness, path: &Path) {
    harness.env().disk().remove(path).expect("the file should exist");
}

fn manifest(harness: &Harness) -> PathBuf {
    let paths = harness.files().into_iter().map(|file| PathBuf::from(file.path));
    paths
        .filter(|path| path.starts_with(DIR) && path.to_string_lossy().contains("MANIFEST-"))
        .max()
        .expect("the file should exist")
}

const CASES: &[Case] = &[
    Case {
        name: "CURRENT is missing",
        corrupt: |harness| remove(harness, Path::new("/db/CURRENT")),
        allowed_loss: None,
    },
    Case {
        name: "the MANIFEST is missing",
        corrupt: |harness| remove(harness, &manifest(harness)),
        allowed_loss: None,
    },
    Case {
        name: "the MANIFEST is corrupt after its first record",
        corrupt: |harness| {
            // The last edits stay readable, so this cannot be mistaken for a torn tail.
            let path = manifest(harness);
            let len = harness
                .files()
                .iter()
                .find(|file| Path::new(&file.path) == path)
                .expect("the MANIFEST should exist")
                .bytes
                .len() as u64;
            flip(harness, &path, len / 2);
        },
        allowed_loss: None,
    },
    Case {
        name: "the MANIFEST is truncated",
        corrupt: |harness| {
            let path = manifest(harness);
            let env = harness.env();
            let bytes = read_file(env.disk(), &path).expect("the file should exist");
            // Truncate inside the second record, so that it looks like an interrupted write.
            write_file_atomic(env.disk(), &path, &bytes[..bytes.len() / 2]).expect("no I/O errors are injected");
        },
        allowed_loss: None,
    },
    Case {
        name: "a block is corrupt",
        corrupt: |harness| flip(harness, &files(harness, DIR, ".sst")[0], 20),
        allowed_loss: Some(("key", 8)),
    },
    Case {
        name: "the log is corrupt",
        corrupt: |harness| {
            flip(harness, files(harness, "/db/wal", ".log").last().expect("the file should exist"), 4096 + 60)
        },
        allowed_loss: Some(("log", 1)),
    },
];

/// The disk operations performed by the scenario's first repair.
#[derive(Default)]
struct RepairSpan {
    /// Their range, counting only mutating operations.
    ios: Range<u64>,
    /// Their range, counting all operations.
    ops: Range<u64>,
}

/// Corrupts a new database, repairs it with the faults in `config` and again without them, and checks its contents.
fn scenario(case: &'static Case, config: &WorldConfig, span: &mut RepairSpan) -> Outcome {
    run(config, |harness| {
        let before = healed(harness, populate);
        (case.corrupt)(harness);
        span.ios.start = harness.mutating_ios();
        span.ops.start = harness.disk_ops();
        harness.set_faults(true);
        harness.set_crashes(true);
        let (_, first) = process(harness, run_repair);
        span.ios.end = harness.mutating_ios();
        span.ops.end = harness.disk_ops();
        let first_completed = matches!(first, Some(Ok(_)));
        let second = healed(harness, run_repair);
        assert!(!(first_completed && second.needed), "{}: a second repair found more problems: {second}", case.name);
        let after = healed(harness, |env| read_and_close(&open(env)?, both_keyspaces));
        for (before, after) in before.iter().zip(&after) {
            for (key, value) in before {
                let may_be_lost = case.allowed_loss.is_some_and(|(prefix, _)| key.starts_with(prefix.as_bytes()));
                assert!(may_be_lost || after.get(key) == Some(value), "{}: {} is lost", case.name, key.escape_ascii());
            }
            assert!(
                after.keys().all(|key| before.contains_key(key)),
                "{}: found a key that was never written",
                case.name
            );
        }
        let lost = before.iter().zip(&after).map(|(before, after)| before.len() - after.len()).sum::<usize>();
        assert!(lost <= case.allowed_loss.map_or(0, |(_, max_lost)| max_lost), "{}: {lost} keys are lost", case.name);
    })
}

/// Injects crashes throughout each case's repair, and returns the first violation.
fn crash_everywhere(planted: Option<&str>) -> Option<String> {
    // Only about one pattern of lost sectors in twelve leaves a table that has readable blocks but no keyspace.
    let sector_patterns = if planted.is_some() { SECTOR_PATTERNS } else { scaled(3, SECTOR_PATTERNS) };
    for case in CASES {
        let config = |events| with_planted_bug(planted, world(events));
        let mut span = RepairSpan::default();
        let baseline = scenario(case, &config(Vec::new()), &mut span).violation;
        if let Some(violation) = baseline {
            return Some(violation.to_string());
        }

        assert!(span.ios.end > span.ios.start + 5, "{}: the repair only spans operations {:?}", case.name, span.ios);
        // Try every operation when a bug is planted, because only one of them may expose it.
        for io in sampled(span.ios, if planted.is_some() { u64::MAX } else { 4 }) {
            for after in [false, true] {
                let losses = [(LossMode::Prefix, 3), (LossMode::Sectors, sector_patterns)];
                let torn_writes = losses.into_iter().flat_map(|(mode, count)| {
                    (count * io..count * (io + 1))
                        .map(move |salt| FaultEvent::power_loss(io, after, Loss { mode, salt }))
                });
                for event in
                    [FaultEvent::process_crash(io, after), power_fails(io, after)].into_iter().chain(torn_writes)
                {
                    if let Some(violation) = scenario(case, &config(vec![event]), &mut RepairSpan::default()).violation
                    {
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
fn transient_read_error_loses_nothing() {
    for case in CASES {
        let mut span = RepairSpan::default();
        assert_eq!(scenario(case, &world(Vec::new()), &mut span).violation, None, "{}", case.name);
        let mut fired = 0;
        for op in sampled(span.ops, 20) {
            let event = FaultEvent { at: At::Op(op), fault: Fault::ReadError { sticky: false } };
            let outcome = scenario(case, &world(vec![event]), &mut RepairSpan::default());
            assert_eq!(outcome.violation, None, "{}, operation {op}", case.name);
            fired += outcome.fired.len();
        }
        assert!(fired > 5, "{}: {fired} reads", case.name);
    }
}

#[test]
#[ignore = "minutes: run with --include-ignored, as .ci/run all does"]
fn detects_planted_repair_bugs() {
    // The others need a MANIFEST with several edits, as in `all_tables_survive_a_corrupt_manifest`.
    let is_covered = |bug: &str| bug.starts_with("repair_") && bug != TRUSTS_MANIFEST;
    for (bug, _) in REPAIR_PLANTED_BUGS.iter().chain(PLANTED_BUGS).filter(|(bug, _)| is_covered(bug)) {
        assert!(crash_everywhere(Some(bug)).is_some(), "{bug} was not detected");
    }
}

/// Moves a table to a lower level, corrupts a later edit of the MANIFEST, and returns whether a repair keeps all tables.
fn keeps_all_tables(env: &Env) -> Result<bool> {
    let disk = env.disk();
    let current_path = Path::new(DIR).join("CURRENT");
    let read_manifest = || {
        let mut names = disk.list(Path::new(DIR)).expect("the disk works").into_iter().map(|entry| entry.name);
        let name = names.find(|name| name.to_string_lossy().starts_with("MANIFEST-")).expect("there is a MANIFEST");
        let path = Path::new(DIR).join(name);
        (read_file(disk, &path).expect("the disk works"), path)
    };

    let db = DB::open_in(env.clone(), DIR, Options { l0_compaction_files: 1, ..options() })?;
    db.put("moved", "value")?;
    db.flush()?;
    while db.statistics().levels[0].files > 0 {
        env.sleep(Duration::from_millis(1));
    }
    let moved_bytes = read_manifest().0.len();
    for key in ["x", "y"] {
        db.put(key, "value")?;
        db.flush()?;
    }

    // A close rewrites the MANIFEST, so put back the one that a crash would leave.
    let (mut bytes, path) = read_manifest();
    let current = read_file(disk, &current_path).expect("the disk works");
    db.close()?;
    disk.remove(&read_manifest().1).expect("the disk works");
    bytes[moved_bytes + 20] ^= 1;
    write_file_atomic(disk, &path, &bytes).expect("the disk works");
    write_file_atomic(disk, &current_path, &current).expect("the disk works");

    assert!(run_repair(env)?.needed);
    let db = open(env)?;
    let is_kept = db.iter().count() == 3;
    db.close().map(|()| is_kept)
}

#[test]
fn all_tables_survive_a_corrupt_manifest() {
    for bug in [None, Some("salvage_forgets_moved_tables"), Some(TRUSTS_MANIFEST)] {
        let outcome = run(&with_planted_bug(bug, world(Vec::new())), |harness| {
            harness.run_process(move |env| assert_eq!(keeps_all_tables(&env).unwrap(), bug.is_none()));
        });
        assert_eq!(outcome.violation, None, "{bug:?}");
    }
}
