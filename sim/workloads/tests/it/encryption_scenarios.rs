//! Tests key rotation by injecting a crash and a power loss at each disk operation in turn.

use super::support::{Content, DIR, collected, finished, read_and_close, verified};
use aidb::lsm::{DB, KeyspaceOptions, Options};
use aidb::{ErrorKind, KeyRing};
use aidb_engine::base::Result;
use aidb_env::Env;
use aidb_sim::Harness;
use aidb_sim::story::{crash_at_each, files, flip, healed, process, told};

/// Opens the engine with the keys `ids`; new files use `current`.
fn open(env: &Env, current: u32, ids: &[u32]) -> Result<DB> {
    let encryption = Some(KeyRing::new(current, ids.iter().map(|id| (*id, [*id as u8; 32])))?);
    let options = Options {
        memtable_bytes: 4 << 10,
        block_cache_bytes: 0,
        levels_max: 3,
        table_bytes: 4 << 10,
        wal_segment_bytes: 8 << 10,
        background_threads: 1,
        encryption,
        ..Options::default()
    };
    DB::open_in(env.clone(), DIR, options)
}

fn read(db: &DB) -> Result<Content> {
    let other = db.keyspace("secret", KeyspaceOptions::default())?;
    collected(db.iter().chain(other.iter()))
}

/// Writes tables in two keyspaces, and leaves some unflushed data in the WAL.
fn populate(env: &Env, key: u32, ids: &[u32]) -> Result<Content> {
    let db = open(env, key, ids)?;
    let other = db.keyspace("secret", KeyspaceOptions::default())?;
    for number in 0..9 {
        db.put(format!("secret {number}"), format!("secret value {number} {}", "x".repeat(600)))?;
        other.put(format!("other secret {number}"), "secret value")?;
        if number == 4 {
            db.force_compaction()?;
        }
    }
    read_and_close(&db, read)
}

fn find_plaintext_file(harness: &Harness) -> Option<String> {
    let has_plaintext = |bytes: &[u8]| bytes.windows(6).any(|window| window == b"secret");
    harness.files().into_iter().find(|file| has_plaintext(&file.bytes)).map(|file| file.path)
}

/// Rotates from key `from` to key `to`, where 0 means unencrypted. The database must stay readable throughout, and must
/// no longer need the old key at the end.
fn rotate_key(harness: &mut Harness, from: u32, to: u32) {
    let both_keys: Vec<u32> = [from, to].into_iter().filter(|key| *key != 0).collect();
    let populate_keys = both_keys.clone();
    let rotation_keys = both_keys.clone();
    let written = process(harness, move |env| populate(env, from, &populate_keys)).1.and_then(Result::ok);
    process(harness, move |env| {
        let db = open(env, to, &rotation_keys)?;
        db.force_compaction()?;
        db.close()
    });
    let rewritten = healed(harness, move |env| {
        let db = open(env, to, &both_keys)?;
        db.force_compaction()?;
        let keys = db.statistics().keys;
        assert!(keys.iter().all(|usage| usage.key == to), "{keys:?}");
        read_and_close(&db, read)
    });
    assert!(written.is_none_or(|written| written == rewritten), "the rotation changed the data");
    if to != 0 {
        assert_eq!(find_plaintext_file(harness), None);
    }

    let without_old = healed(harness, move |env| {
        let keys: Vec<u32> = [to].into_iter().filter(|key| *key != 0).collect();
        read(verified(&open(env, to, &keys)?)?)
    });
    assert_eq!(without_old, rewritten);
}

#[test]
fn an_interrupted_key_rotation_resumes_and_completes() {
    crash_at_each(|harness| rotate_key(harness, 1, 2));
}

#[test]
fn enabling_encryption_survives_any_crash() {
    crash_at_each(|harness| rotate_key(harness, 0, 1));
}

#[test]
fn disabling_encryption_survives_any_crash() {
    crash_at_each(|harness| rotate_key(harness, 1, 0));
}

#[test]
fn distinguishes_missing_key_from_corruption() {
    told(Vec::new(), |harness| {
        healed(harness, |env| populate(env, 1, &[1]));
        assert_eq!(finished(harness, |env| open(env, 2, &[2]).map(drop).unwrap_err()).kind(), &ErrorKind::Key);
        let table = files(harness, DIR, ".sst").remove(0);
        flip(harness, &table, 100);
        let problems =
            finished(harness, |env| open(env, 1, &[1])?.validate_integrity()).expect("validation should run").problems;
        assert!(problems.len() == 1 && problems[0].is_corruption(), "{problems:?}");
    });
}
