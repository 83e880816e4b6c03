//! Corrupt values in blob files: compactions continue, and a discard deletes exactly the affected keys.

use super::support::{
    DIR, Db, content, run_fault_free, run_once, run_with_state, shuffled, sync_fails, verified, with_planted_bug,
};
use aidb::env::{Env, OpenMode, SyncKind, read_file};
use aidb::lsm::merge::Append;
use aidb::lsm::{CompactionFilter, Verdict};
use aidb::{CompactionStyle, Compression, CorruptValue, DB, KeyRing, KeyspaceOptions, Options, Result};
use aidb_sim::story::{at_each, crash_at_each, healed};
use aidb_sim::{Harness, Loss, Outcome};
use std::cell::Cell;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// [`corrupt`] changes every stored value that contains this text.
const DOOMED: &str = "doomed";
const KEYS: usize = 8;

fn options() -> Options {
    Options {
        memtable_bytes: 16 << 10,
        block_cache_bytes: 0,
        compression: Compression::None,
        l0_compaction_files: 2,
        l0_stall_files: 4,
        levels_max: 3,
        table_bytes: 4 << 10,
        wal_segment_bytes: 8 << 10,
        separated_value_bytes_min: Some(100),
        ..Options::default()
    }
}

fn open(env: &Env, options: Options) -> Result<Db> {
    DB::open_in(env.clone(), DIR, options)
}

fn large(text: &str) -> String {
    format!("{text:200}")
}

fn write_others(db: &Db) -> Result<()> {
    for number in 0..KEYS {
        db.put(number.to_string(), large("intact"))?;
    }
    db.flush()
}

fn corrupt(env: &Env) -> std::io::Result<()> {
    for entry in env.disk().list(Path::new(DIR))?.iter().filter(|entry| entry.name.to_string_lossy().ends_with(".val"))
    {
        let path = Path::new(DIR).join(&entry.name);
        let bytes = read_file(env.disk(), &path)?;
        let file = env.disk().open(&path, OpenMode::ReadWrite)?;
        for at in (0..bytes.len()).filter(|at| bytes[*at..].starts_with(DOOMED.as_bytes())) {
            file.write_at(b"?", at as u64)?;
        }
        file.sync(SyncKind::All)?;
    }
    Ok(())
}

/// Stores a doomed value for `bad` above an older one, which must never reappear.
fn open_populated(env: &Env) -> Result<Db> {
    let db = open(env, options())?;
    db.put("bad", "older")?;
    db.force_compaction()?;
    db.put("bad", large(DOOMED))?;
    write_others(&db)?;
    Ok(db)
}

fn keys_of(values: Vec<CorruptValue>) -> Vec<String> {
    let mut keys: Vec<_> =
        values.iter().map(|value| format!("{}/{}", value.keyspace, value.key.escape_ascii())).collect();
    keys.sort();
    keys
}

fn assert_healthy(db: &Db, keys: usize) -> Result<()> {
    assert!(db.corruption_errors().is_empty(), "{:?}", db.corruption_errors());
    assert_eq!(content(verified(db)?)?.len(), keys);
    db.close()
}

/// Fails the test's reads if it is ever shown a blob reference instead of a value.
struct RemoveShort;

impl CompactionFilter for RemoveShort {
    fn name(&self) -> &str {
        "remove short"
    }

    fn filter(&self, _level: usize, _key: &[u8], value: &[u8]) -> Verdict {
        if value.len() < 100 { Verdict::Remove } else { Verdict::Keep }
    }
}

#[test]
fn writes_and_compactions_continue_past_corrupt_values() {
    let variants = [
        options(),
        Options { compaction_style: CompactionStyle::Tiered, ..options() },
        Options { compaction_filter: Some(Arc::new(RemoveShort)), ..options() },
        Options { merge_operator: Some(Arc::new(Append::new(""))), ..options() },
    ];
    for options in variants {
        run_fault_free(move |env| {
            // Two corrupt files share one table, so garbage collection must not alternate between them forever.
            let db = open(env, options.clone())?;
            let pause = db.pause_compactions()?;
            db.put("bad", large(DOOMED))?;
            write_others(&db)?;
            db.put_with_ttl("expiring", large(DOOMED), Duration::from_secs(1 << 20))?;
            write_others(&db)?;
            corrupt(env).unwrap();
            drop(pause);
            if options.merge_operator.is_some() {
                db.merge("bad", "more")?;
                db.merge("expiring", "more")?;
            }

            for _ in 0..2 * options.l0_stall_files {
                write_others(&db)?;
            }
            db.compact_in_steps(&mut |_| true)?;
            db.force_compaction()?;
            let compactions = db.statistics().compactions;
            env.sleep(Duration::from_secs(100));
            assert_eq!(db.statistics().compactions, compactions);

            assert_eq!(db.corruption_errors().len(), 2);
            assert!(db.get("bad").unwrap_err().to_string().contains("discard_corrupt_values"));
            assert_eq!(keys_of(db.find_corrupt_values()?), ["/bad", "/expiring"]);
            assert_eq!(keys_of(db.discard_corrupt_values()?), ["/bad", "/expiring"]);
            assert_healthy(&db, KEYS)
        });
    }
}

#[test]
fn a_discard_finds_unread_corruption_in_any_keyspace() {
    for (count, bytes) in [(1, 200_000), (20, 2000), (300, 100)] {
        run_fault_free(move |env| {
            let db = open(env, options())?;
            let other = db.keyspace("other", KeyspaceOptions::default())?;
            let value = |number| if number % 2 == 0 { DOOMED } else { "intact" }.to_owned() + &" ".repeat(bytes);
            other.ingest((0..2 * count).map(|number| (format!("{number:03}"), value(number))))?;
            corrupt(env).unwrap();

            let expected: Vec<_> = (0..count).map(|number| format!("other/{:03}", 2 * number)).collect();
            assert_eq!(keys_of(db.discard_corrupt_values()?), expected);
            assert_eq!(other.iter().collect::<Result<Vec<_>>>()?.len(), count);
            assert_healthy(&db, 0)
        });
    }
}

#[test]
fn a_snapshot_keeps_its_error_and_the_corrupt_file() {
    run_fault_free(|env| {
        let db = open_populated(env)?;
        corrupt(env).unwrap();
        let snapshot = db.snapshot();
        assert_eq!(keys_of(db.discard_corrupt_values()?), ["/bad"]);
        assert!(db.find_corrupt_values()?.is_empty());
        assert!(snapshot.get("bad").unwrap_err().is_corruption());
        assert_eq!(db.corruption_errors().len(), 1);

        drop(snapshot);
        db.compact_corrupt_blob_files()?;
        assert_healthy(&db, KEYS)
    });
}

#[test]
fn a_key_rotation_fails_until_corrupt_values_are_discarded() {
    run_fault_free(|env| {
        open_populated(env)?.close()?;
        corrupt(env).unwrap();
        let db = open(env, Options { encryption: Some(KeyRing::new(1, [(1, [7; 32])])?), ..options() })?;
        assert!(db.force_compaction().unwrap_err().to_string().contains("key rotation is incomplete"));

        db.discard_corrupt_values()?;
        db.force_compaction()?;
        assert_healthy(&db, KEYS)
    });
}

/// Overwrites a corrupt value during a discard, and checks that the new value survives.
fn race_with_overwrite(seed: u64, bug: Option<&str>) -> Outcome {
    run_once(&with_planted_bug(bug, shuffled(seed, 2)), move |env| {
        let db = open_populated(env)?;
        corrupt(env).unwrap();
        let writer = db.clone();
        let overwrite = env.spawn("writer", move || {
            // Each failed read takes as long as one by the discard, which moves the write through its stages.
            for _ in 0..seed {
                let _ = writer.get("bad");
            }
            writer.put("bad", "newer").unwrap();
        });

        db.discard_corrupt_values()?;
        assert!(overwrite.unwrap().join());
        assert_eq!(db.get("bad")?.as_deref(), Some(&b"newer"[..]));
        db.close()
    })
}

#[test]
fn a_discard_keeps_concurrent_overwrites() {
    for seed in 0..20 {
        assert_eq!(race_with_overwrite(seed, None).violation, None, "seed {seed}");
    }
    assert!((0..20).any(|seed| race_with_overwrite(seed, Some("txn_validation_skipped")).violation.is_some()));
}

#[derive(Clone, Copy, Default, PartialEq)]
enum Stage {
    #[default]
    Preparing,
    Corrupted,
    Discarded,
}

/// Runs a discard that a fault may interrupt, and checks what survives a power loss.
fn check_interrupted_discard(harness: &mut Harness) {
    let stage = run_with_state(harness, |env, stage: &Cell<Stage>| {
        let db = open_populated(env).ok()?;
        corrupt(env).ok()?;
        stage.set(Stage::Corrupted);
        // This moves the intact values, and carries the corrupt one's reference to a new table.
        db.find_corrupt_values().and_then(|_| db.compact_corrupt_blob_files()).ok()?;
        db.discard_corrupt_values().ok()?;
        stage.set(Stage::Discarded);
        db.close().ok()
    });
    let stage = stage.get();
    if stage == Stage::Preparing {
        return;
    }

    harness.power_loss(Loss::ALL);
    healed(harness, move |env| {
        let db = open(env, options())?;
        match db.get("bad") {
            Ok(value) => assert_eq!(value, None),
            Err(error) => assert!(error.is_corruption() && stage != Stage::Discarded, "{error}"),
        }
        db.discard_corrupt_values()?;
        assert!(content(&db)?.values().all(|value| *value == large("intact").into_bytes()));
        assert_healthy(&db, KEYS)
    });
}

#[test]
fn discarding_corrupt_values_survives_any_crash() {
    crash_at_each(check_interrupted_discard);
}

#[test]
fn discarding_corrupt_values_survives_any_failed_sync() {
    at_each(sync_fails, check_interrupted_discard);
}
