//! Changes of the encryption key, with a crash and a power loss at each of their disk operations.

use super::support::{Content, DIR, collected, finished, read_and_close, verified};
use aidb::base::Result;
use aidb::lsm::{Engine, KeyspaceOptions, Options};
use aidb::{ErrorKind, KeyRing};
use aidb_sim::story::{crash_at_each, files, flip, healed, process, told};
use aidb_sim::{Harness, SimEnv};

/// Opens the engine with the keys `ids`; new files use `current`.
fn open(env: &SimEnv, current: u32, ids: &[u32]) -> Result<Engine<SimEnv>> {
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
    Engine::open_in(env.clone(), DIR, options)
}

fn read(db: &Engine<SimEnv>) -> Result<Content> {
    let other = db.keyspace("secret", KeyspaceOptions::default())?;
    collected(db.iter().chain(other.iter()))
}

/// Tables of two keyspaces, and a log with data that no table has.
fn life(env: &SimEnv, key: u32, ids: &[u32]) -> Result<Content> {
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

fn shows_secrets(harness: &Harness) -> Option<String> {
    let shows = |bytes: &[u8]| bytes.windows(6).any(|window| window == b"secret");
    harness.files().into_iter().find(|file| shows(&file.bytes)).map(|file| file.path)
}

/// Rewrites a database from key `from` to key `to`, 0 for none. It must be readable at every moment, and in the end
/// without the old key.
fn rotation(harness: &mut Harness, from: u32, to: u32) {
    let both: Vec<u32> = [from, to].into_iter().filter(|key| *key != 0).collect();
    let mine = both.clone();
    let theirs = both.clone();
    let written = process(harness, move |env| life(env, from, &mine)).1.and_then(Result::ok);
    process(harness, move |env| {
        let db = open(env, to, &theirs)?;
        db.force_compaction()?;
        db.close()
    });
    let rewritten = healed(harness, move |env| {
        let db = open(env, to, &both)?;
        db.force_compaction()?;
        let keys = db.statistics().keys;
        assert!(keys.iter().all(|of| of.key == to), "{keys:?}");
        read_and_close(&db, read)
    });
    assert!(written.is_none_or(|written| written == rewritten), "what was written is not what is there");
    if to != 0 {
        assert_eq!(shows_secrets(harness), None);
    }

    let without_old = healed(harness, move |env| {
        let keys: Vec<u32> = [to].into_iter().filter(|key| *key != 0).collect();
        read(verified(&open(env, to, &keys)?)?)
    });
    assert_eq!(without_old, rewritten);
}

#[test]
fn an_interrupted_key_rotation_resumes_and_completes() {
    crash_at_each(|harness| rotation(harness, 1, 2));
}

#[test]
fn a_plain_database_becomes_encrypted_through_every_crash() {
    crash_at_each(|harness| rotation(harness, 0, 1));
}

#[test]
fn an_encrypted_database_becomes_plain_through_every_crash() {
    crash_at_each(|harness| rotation(harness, 1, 0));
}

#[test]
fn a_lost_key_and_damage_are_told_apart() {
    told(Vec::new(), |harness| {
        healed(harness, |env| life(env, 1, &[1]));
        assert_eq!(finished(harness, |env| open(env, 2, &[2]).map(drop).unwrap_err()).kind(), &ErrorKind::Key);
        let table = files(harness, DIR, ".sst").remove(0);
        flip(harness, &table, 100);
        let problems = finished(harness, |env| open(env, 1, &[1])?.validate_integrity()).expect("checked").problems;
        assert!(problems.len() == 1 && problems[0].is_corruption(), "{problems:?}");
    });
}
