//! Tests encryption on a real file system: no plaintext on disk, key rotation, a missing key failing without side
//! effects, and support in every administrative operation.

use super::ops::content;
use super::tiny;
use crate::lsm::config::merge::Append;
use crate::lsm::handles::ops::backup::{list_in, purge, restore_in, verify_in};
use crate::lsm::handles::ops::repair::{RepairOptions, repair};
use crate::lsm::{DB, KeyStatistics, KeyspaceOptions, Options, WriteBatch};
use crate::{ErrorKind, KeyRing};
use aidb_env::Env;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;

/// Plaintext that must not appear in any file. The tests put it in keys, values, operands, range bounds and keyspace
/// names.
const SECRET: &[u8] = b"secret";

fn key_ring(current: u32, ids: &[u32]) -> KeyRing {
    KeyRing::new(current, ids.iter().map(|id| (*id, [*id as u8; 32]))).unwrap()
}

fn options_with(keys: KeyRing) -> Options {
    Options { encryption: Some(keys), merge_operator: Some(Arc::new(Append::new(","))), ..tiny() }
}

fn key(number: u64) -> String {
    format!("secret key {number:05}")
}

/// Writes every kind of data to the tables, the WAL and the MANIFEST.
fn populate(db: &DB, round: u64) {
    let events = db.keyspace("secret events", KeyspaceOptions::default()).unwrap();
    for number in 0..400 {
        let mut batch = WriteBatch::new();
        batch.put(key(number * 7 % 300), format!("secret value {number} of {round}"));
        batch.put_in(&events, key(number % 50), "secret event");
        batch.merge_in(&events, key(number % 50), "secret operand");
        db.write(batch).unwrap();
    }

    db.put_with_ttl(key(7000), "secret for a while", Duration::from_secs(1 << 30)).unwrap();
    db.ingest((0..50).map(|number| (key(1000 + number), "secret and sorted"))).unwrap();
    db.delete_range(key(20)..key(25 + round)).unwrap();
    db.flush().unwrap();
    db.put(key(8000), format!("secret in the log of {round}")).unwrap();
    db.delete_range(key(30)..key(33)).unwrap();
}

/// Recursively reads every file in `dir` except lock files.
fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        match entry.is_dir() {
            true => found.extend(files(&entry)),
            false if entry.ends_with("LOCK") => {}
            false => {
                found.insert(entry.clone(), fs::read(&entry).unwrap());
            }
        }
    }
    found
}

fn plaintext_files(dir: &Path) -> Vec<PathBuf> {
    let has_plaintext = |bytes: &[u8]| bytes.windows(SECRET.len()).any(|window| window == SECRET);
    files(dir).into_iter().filter(|(_, bytes)| has_plaintext(bytes)).map(|(path, _)| path).collect()
}

fn tables(dir: &Path) -> Vec<PathBuf> {
    let is_table =
        |path: &PathBuf| path.parent() == Some(dir) && path.extension().is_some_and(|extension| extension == "sst");
    files(dir).into_keys().filter(is_table).collect()
}

#[test]
fn no_file_contains_plaintext_and_every_copy_opens() {
    let scratch = TempDir::new().unwrap();
    let [dir, copy, backups, restored] = ["db", "copy", "backups", "again"].map(|name| scratch.path().join(name));
    let keys = key_ring(1, &[1]);
    let db = DB::open(&dir, options_with(keys.clone())).unwrap();
    for round in 0..3 {
        populate(&db, round);
        db.backup(&backups).unwrap();
    }

    let expected = content(&db);
    db.checkpoint(&copy).unwrap();
    let view = DB::open_read_only(&dir, options_with(keys.clone())).unwrap();
    assert_eq!(view.iter().count(), db.iter().count());
    assert!(view.verify().is_sound());
    db.close().unwrap();
    assert_eq!(plaintext_files(scratch.path()), Vec::<PathBuf>::new());
    restore_in(&Env::current(), &backups, None, &restored, Some(&keys)).unwrap();
    assert!(verify_in(&Env::current(), &backups, Some(&keys)).unwrap().is_sound());
    for dir in [&dir, &copy, &restored] {
        let db = DB::open(dir, options_with(keys.clone())).unwrap();
        assert_eq!(content(&db), expected);
        assert!(db.validate_integrity().unwrap().is_sound());
        db.close().unwrap();
    }
    assert_eq!(plaintext_files(scratch.path()), Vec::<PathBuf>::new());
}

#[test]
fn keys_rotate_and_old_ones_can_be_dropped_after_a_forced_compaction() {
    let dir = TempDir::new().unwrap();
    let open = |keys| DB::open(dir.path(), Options { encryption: keys, ..options_with(key_ring(1, &[1])) });
    let mut expected = None;
    // Start unencrypted, enable encryption, rotate the key, and disable encryption again.
    for (round, (current, key_ids)) in
        [(0, vec![]), (1, vec![1]), (2, vec![1, 2]), (0, vec![2])].into_iter().enumerate()
    {
        let db = open(Some(key_ring(current, &key_ids))).unwrap();
        if let Some(expected) = expected {
            assert_eq!(content(&db), expected);
        }

        let before = db.statistics().keys;
        assert!(round == 0 || before.iter().any(|usage| usage.key != current && usage.tables > 0), "{before:?}");
        if round % 2 == 0 {
            populate(&db, round as u64);
        }

        db.force_compaction().unwrap();
        let keys = db.statistics().keys;
        assert!(
            matches!(keys[..], [KeyStatistics { key, tables: 1.., log_segments: 1.. }] if key == current),
            "{keys:?}"
        );
        expected = Some(content(&db));
        db.close().unwrap();
        assert_eq!(plaintext_files(dir.path()).is_empty(), current != 0);

        // The other keys are no longer needed.
        let db = open((current != 0).then(|| key_ring(current, &[current]))).unwrap();
        assert_eq!(Some(content(&db)), expected);
        assert!(db.validate_integrity().unwrap().is_sound());
        db.close().unwrap();
    }
}

#[test]
fn a_missing_or_wrong_key_is_reported_and_changes_nothing() {
    let scratch = TempDir::new().unwrap();
    let [dir, backups, target] = ["db", "backups", "target"].map(|name| scratch.path().join(name));
    let db = DB::open(&dir, options_with(key_ring(5, &[5]))).unwrap();
    populate(&db, 0);
    db.backup(&backups).unwrap();
    db.close().unwrap();
    let before = files(scratch.path());
    let wrong = KeyRing::new(5, [(5, [6; 32])]).unwrap();

    for (keys, expected) in [
        (None, "no keys were given"),
        (Some(key_ring(4, &[4])), "not among the given keys"),
        (Some(wrong), "is not the key this file was written with"),
    ] {
        let options = Options { encryption: keys.clone(), ..tiny() };
        let fix = RepairOptions { options: options.clone(), ..RepairOptions::default() };
        let errors = [
            ("MANIFEST-", DB::open(&dir, options.clone()).map(drop).unwrap_err()),
            ("MANIFEST-", DB::open_read_only(&dir, options).map(drop).unwrap_err()),
            ("MANIFEST-", repair(&dir, fix).map(drop).unwrap_err()),
            ("BACKUP-", restore_in(&Env::current(), &backups, None, &target, keys.as_ref()).unwrap_err()),
            ("BACKUP-", verify_in(&Env::current(), &backups, keys.as_ref()).unwrap().problems.remove(0)),
        ];

        for (file, error) in errors {
            let text = error.to_string();
            assert_eq!(error.kind(), &ErrorKind::Key, "{text}");
            assert!(text.contains(file) && text.contains("key 5") && text.contains(expected), "{text}");
        }
    }

    assert_eq!(files(scratch.path()), before);
    // Listing and purging backups needs no keys.
    assert_eq!(list_in(&Env::current(), &backups).unwrap().backups.len(), 1);
    purge(&backups, 1).unwrap();
    assert!(verify_in(&Env::current(), &backups, Some(&key_ring(5, &[5]))).unwrap().is_sound());
}

#[test]
fn repair_salvages_corrupt_encrypted_table() {
    let dir = TempDir::new().unwrap();
    let keys = key_ring(1, &[1]);
    let db = DB::open(dir.path(), options_with(keys.clone())).unwrap();
    for number in 0..300 {
        db.put(key(number), "secret").unwrap();
    }

    db.force_compaction().unwrap();
    db.close().unwrap();
    let table = tables(dir.path()).remove(0);
    let mut bytes = fs::read(&table).unwrap();
    bytes[700] ^= 1;
    fs::write(&table, &bytes).unwrap();
    let db = DB::open(dir.path(), options_with(keys.clone())).unwrap();
    let report = db.validate_integrity().unwrap();
    let points_at_table =
        |kind: &ErrorKind| matches!(kind, ErrorKind::Corruption { file, offset: 1..=700 } if *file == table);
    assert!(report.problems.len() == 1 && points_at_table(report.problems[0].kind()), "{report}");
    db.close().unwrap();
    let fix = || {
        repair(dir.path(), RepairOptions { options: options_with(keys.clone()), ..RepairOptions::default() }).unwrap()
    };
    let report = fix();
    assert!(report.loses_entries(), "{report}");
    let remaining = DB::open(dir.path(), options_with(keys.clone())).unwrap().iter().count();
    assert!((250..300).contains(&remaining), "{remaining} are left");

    // A file is unreadable without its key header, so repair corrects single-byte errors there. Test this in a table
    // and then in the MANIFEST.
    for in_table in [true, false] {
        let manifest = files(dir.path()).into_keys().find(|path| {
            path.parent() == Some(dir.path()) && path.file_name().unwrap().to_str().unwrap().starts_with("MANIFEST-")
        });
        let file = if in_table { tables(dir.path()).remove(0) } else { manifest.unwrap() };
        let mut bytes = fs::read(&file).unwrap();
        let at = if in_table { bytes.len() - 152 - 10 } else { 30 };
        bytes[at] ^= 0x20;
        fs::write(&file, &bytes).unwrap();
        assert!(DB::open(dir.path(), options_with(keys.clone())).unwrap_err().is_corruption());
        let report = fix();
        assert!(report.needed && !report.loses_entries(), "{report}");
        assert_eq!(DB::open(dir.path(), options_with(keys.clone())).unwrap().iter().count(), remaining);
    }
    assert_eq!(plaintext_files(dir.path()), Vec::<PathBuf>::new());
}

#[test]
fn rejects_plaintext_table_substitution() {
    let scratch = TempDir::new().unwrap();
    let write = |name: &str, options: Options| {
        let dir = scratch.path().join(name);
        let db = DB::open(&dir, options).unwrap();
        db.put(key(1), "secret").unwrap();
        db.flush().unwrap();
        db.close().unwrap();
        (tables(&dir).remove(0), dir)
    };
    let (table, dir) = write("encrypted", options_with(key_ring(1, &[1])));
    let (plain, _) = write("plain", tiny());
    assert_eq!(plain.file_name(), table.file_name());
    fs::copy(plain, &table).unwrap();
    assert!(DB::open(&dir, options_with(key_ring(1, &[1]))).unwrap_err().is_corruption());
}
