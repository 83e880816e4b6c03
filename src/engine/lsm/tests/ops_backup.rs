//! Tests backups on a real file system: a restore matches the original, and corruption is reported.

use super::ops::{content, existing, fill, image};
use super::{key, open, value};
use crate::base::test_scale::scaled;
use crate::base::{Error, ErrorKind};
use crate::lsm::handles::ops::backup::{list, purge, restore, verify};
use crate::lsm::{DB, KeyspaceOptions, Options, WriteBatch};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use tempfile::TempDir;

/// Returns a path for the backups, inside a temporary directory.
fn scratch() -> (TempDir, PathBuf) {
    let scratch = tempfile::tempdir().unwrap();
    let backups = scratch.path().join("backups");
    (scratch, backups)
}

fn restored(backups: &Path, number: u64) -> (TempDir, DB) {
    let target = tempfile::tempdir().unwrap();
    let report = restore(backups, Some(number), target.path()).unwrap();
    let db = DB::open(target.path(), existing()).unwrap();
    assert_eq!((report.number, report.seq), (number, db.visible_seq()));
    assert!(db.validate_integrity().unwrap().is_sound());
    (target, db)
}

/// Returns the file and offset from a corruption error.
#[track_caller]
fn corruption_location(error: &Error) -> (PathBuf, u64) {
    match error.kind() {
        ErrorKind::Corruption { file, offset } => (file.clone(), *offset),
        _ => panic!("expected a corruption error: {error}"),
    }
}

#[test]
fn each_backup_restores_its_own_point_in_time() {
    let (_scratch, backups) = scratch();
    let dir = tempfile::tempdir().unwrap();
    let db = open(&dir);
    let mut history = Vec::new();
    for round in 0..5u64 {
        fill(&db, 100 * round..100 * round + 300);
        let name = format!("keyspace {round}");
        let keyspace = db.keyspace(&name, KeyspaceOptions::default()).unwrap();
        for number in 0..round * 40 {
            keyspace.put(key(number), value(round)).unwrap();
        }

        db.delete(key(round)).unwrap();
        if round == 3 {
            db.drop_keyspace("keyspace 1").unwrap();
            db.force_compaction().unwrap();
        }

        let report = db.backup(&backups).unwrap();
        assert_eq!((report.number, report.seq), (round + 1, db.visible_seq()));
        history.push(content(&db));
    }

    db.close().unwrap();
    drop(dir);
    assert!(verify(&backups).unwrap().is_sound());
    for (number, expected) in (1..).zip(&history) {
        let (target, db) = restored(&backups, number);
        assert_eq!(content(&db), *expected, "backup {number}");
        // The restored database is writable.
        fill(&db, 5000..5200);
        db.force_compaction().unwrap();
        db.close().unwrap();
        assert_eq!(open(&target).get(key(5199)).unwrap().unwrap(), value(5199));
    }

    let listed = list(&backups).unwrap();
    assert!(listed.problems.is_empty());
    assert_eq!(listed.backups.iter().map(|backup| backup.number).collect::<Vec<_>>(), [1, 2, 3, 4, 5]);
    assert!(listed.backups.windows(2).all(|pair| pair[0].seq < pair[1].seq && pair[0].created <= pair[1].created));
}

#[test]
fn tables_are_deduplicated_by_content() {
    let (scratch, backups) = scratch();
    let dir = tempfile::tempdir().unwrap();
    let db = open(&dir);
    fill(&db, 0..600);
    db.flush().unwrap();
    let first = db.backup(&backups).unwrap();
    assert!(first.tables > 1 && first.tables_new == first.tables && first.bytes_new == first.bytes);
    let next_backup = db.backup(&backups).unwrap();
    assert_eq!((next_backup.tables, next_backup.tables_new, next_backup.bytes_new), (first.tables, 0, 0));

    // Two engines with a common origin have the same file numbers and sequence numbers, but different contents.
    let sides = ["left", "right"].map(|side| {
        let path = scratch.path().join(side);
        restore(&backups, Some(next_backup.number), &path).unwrap();
        let db = DB::open(&path, existing()).unwrap();
        for number in 0..200 {
            db.put(key(number), side).unwrap();
        }
        db.flush().unwrap();
        (db.backup(&backups).unwrap().number, db)
    });
    for (number, db) in &sides {
        assert_eq!(content(&restored(&backups, *number).1), content(db));
    }
    assert!(verify(&backups).unwrap().is_sound());
}

#[test]
fn backup_of_an_empty_database_restores_empty() {
    let (scratch, backups) = scratch();
    let dir = tempfile::tempdir().unwrap();
    assert_eq!(open(&dir).backup(&backups).unwrap().tables, 0);
    assert!(content(&restored(&backups, 1).1)[""].is_empty());
    let empty_dir = scratch.path().join("none");
    fs::create_dir(&empty_dir).unwrap();
    let error = restore(&empty_dir, None, scratch.path().join("x")).unwrap_err();
    assert_eq!(*error.kind(), ErrorKind::NotFound, "{error}");
    let error = restore(&backups, Some(2), scratch.path().join("x")).unwrap_err();
    assert_eq!(*error.kind(), ErrorKind::NotFound, "{error}");
    assert!(!scratch.path().join("x").exists());
    assert!(list(&empty_dir).unwrap().backups.is_empty() && list(scratch.path().join("nowhere")).is_err());
}

#[test]
fn restore_requires_an_empty_directory() {
    let (_scratch, backups) = scratch();
    let dir = tempfile::tempdir().unwrap();
    let db = open(&dir);
    fill(&db, 0..50);
    db.backup(&backups).unwrap();
    assert_eq!(*restore(&backups, None, dir.path()).unwrap_err().kind(), ErrorKind::Locked);
    db.close().unwrap();
    let before = image(dir.path());
    assert_eq!(*restore(&backups, None, dir.path()).unwrap_err().kind(), ErrorKind::InvalidArgument);
    assert_eq!(image(dir.path()), before);
}

/// Creates two backups that share tables, each with a log.
fn create_two_backups(backups: &Path) {
    let dir = tempfile::tempdir().unwrap();
    let db = open(&dir);
    fill(&db, 0..300);
    db.force_compaction().unwrap();
    fill(&db, 300..310);
    db.backup(backups).unwrap();
    fill(&db, 310..330);
    db.backup(backups).unwrap();
}

#[test]
fn corruption_is_reported_and_affects_only_the_backups_that_share_it() {
    let (_scratch, backups) = scratch();
    create_two_backups(&backups);
    let originals = image(&backups);
    for (path, bytes) in originals.iter().filter(|(path, _)| path.file_name().is_some_and(|name| name != "LOCK")) {
        let step = 1 + bytes.len() / scaled(3, 7) as usize;
        for at in (0..bytes.len()).step_by(step).chain([bytes.len() - 1]) {
            let mut changed = bytes.clone();
            changed[at] ^= 0x10;
            fs::write(path, &changed).unwrap();
            let report = verify(&backups).unwrap();
            assert_eq!(report.problems.len(), 1, "{} byte {at}: {report}", path.display());
            let (file, offset) = corruption_location(&report.problems[0]);
            assert_eq!(file, *path);
            assert!(offset <= at as u64, "{} byte {at} is reported at {offset}", path.display());
            let is_in_backup = |number: u64| {
                let name = path.file_name().unwrap().to_str().unwrap();
                name.ends_with(".sst")
                    || name.starts_with(&format!("{number:06}"))
                    || name == format!("BACKUP-{number:06}")
            };

            for number in [1, 2] {
                let target = tempfile::tempdir().unwrap();
                match restore(&backups, Some(number), target.path()) {
                    Ok(_) => assert!(!is_in_backup(number), "{} byte {at}", path.display()),
                    Err(error) => {
                        assert!(is_in_backup(number), "{error}");
                        assert_eq!(corruption_location(&error), (file.clone(), offset));
                        assert!(image(target.path()).keys().all(|path| path.ends_with("LOCK")), "{error}");
                    }
                }
            }
        }

        for cut in [0, bytes.len() / 2, bytes.len() - 1] {
            fs::write(path, &bytes[..cut]).unwrap();
            assert_eq!(corruption_location(&verify(&backups).unwrap().problems[0]).0, *path);
        }

        fs::remove_file(path).unwrap();
        let is_optional = path.parent() == Some(&*backups);
        assert_eq!(verify(&backups).unwrap().is_sound(), is_optional, "{}", path.display());
        fs::write(path, bytes).unwrap();
    }
    assert!(verify(&backups).unwrap().is_sound());
}

#[test]
fn the_next_backup_replaces_a_damaged_file() {
    let (scratch, backups) = scratch();
    let options = Options { separated_value_bytes_min: Some(1000), ..Options::default() };
    let db = DB::open(scratch.path().join("db"), options).unwrap();
    db.put("large", vec![7; 100_000]).unwrap();
    db.flush().unwrap();
    db.backup(&backups).unwrap();

    let files = image(&backups.join("tables"));
    assert_eq!(files.len(), 2, "a table and a blob file");
    for (path, bytes) in files {
        let mut flipped = bytes.clone();
        flipped[bytes.len() / 2] ^= 1;
        for damaged in [Some(flipped), Some(bytes[..bytes.len() - 1].to_vec()), Some(bytes.repeat(2)), None] {
            damaged.map_or_else(|| fs::remove_file(&path), |damaged| fs::write(&path, damaged)).unwrap();
            assert!(!verify(&backups).unwrap().is_sound());
            assert_eq!(db.backup(&backups).unwrap().bytes_new, bytes.len() as u64);
            assert!(verify(&backups).unwrap().is_sound());
        }
    }
    assert_eq!(content(&restored(&backups, 1).1), content(&db));
}

#[test]
fn a_corrupt_backup_does_not_displace_an_intact_one() {
    let (scratch, backups) = scratch();
    let options = Options { separated_value_bytes_min: Some(1000), ..Options::default() };
    let db = DB::open(scratch.path().join("db"), options).unwrap();
    db.backup(&backups).unwrap();
    let older = image(&backups);
    db.put("large", vec![7; 100_000]).unwrap();
    db.flush().unwrap();
    db.put("logged", "value").unwrap();
    db.backup(&backups).unwrap();

    let newer = Vec::from_iter(image(&backups).into_iter().filter(|(path, _)| !older.contains_key(path)));
    assert_eq!(newer.len(), 4, "a manifest, a table, a blob file and a log");
    for (path, bytes) in newer {
        let mut flipped = bytes.clone();
        flipped[bytes.len() / 2] ^= 1;
        for damaged in [flipped, bytes[..bytes.len() - 1].to_vec()] {
            fs::write(&path, damaged).unwrap();
            assert!(purge(&backups, 1).unwrap_err().is_corruption(), "{}", path.display());
        }
        fs::write(&path, bytes).unwrap();
    }
    assert_eq!(purge(&backups, 1).unwrap().backups, 1);
}

fn numbers(backups: &Path) -> Vec<u64> {
    list(backups).unwrap().backups.iter().map(|backup| backup.number).collect()
}

#[track_caller]
fn assert_refused(db: &DB, backups: &Path) {
    let before = image(backups);
    let error = db.backup(backups).unwrap_err();
    assert!(error.to_string().contains("holds the backups of another database"), "{error}");
    assert_eq!(image(backups), before);
}

#[test]
fn an_unrelated_database_is_refused_until_the_owner_is_forgotten() {
    let (scratch, backups) = scratch();
    let [first, second] = ["first", "second"].map(|name| DB::builder(scratch.path().join(name)).open().unwrap());
    first.backup(&backups).unwrap();
    assert_refused(&second, &backups);

    fs::remove_file(backups.join("OWNERS")).unwrap();
    second.backup(&backups).unwrap();
    second.backup(&backups).unwrap();
    assert_refused(&first, &backups);
    assert_eq!((purge(&backups, 1).unwrap().foreign, numbers(&backups)), (1, vec![1, 3]));

    // A directory without backups is free.
    for number in [1, 3] {
        fs::remove_file(backups.join(format!("BACKUP-{number:06}"))).unwrap();
    }
    first.backup(&backups).unwrap();
    assert_refused(&second, &backups);
}

#[test]
fn a_copy_takes_the_directory_over_until_the_original_returns() {
    let copiers: [fn(&DB, &Path, &Path); 3] = [
        |_, backups, to| _ = restore(backups, None, to).unwrap(),
        |db, _, to| _ = db.checkpoint(to).unwrap(),
        |db, _, to| {
            for (path, bytes) in image(db.path()) {
                let path = to.join(path.strip_prefix(db.path()).unwrap());
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                fs::write(path, bytes).unwrap();
            }
        },
    ];
    for make_copy in copiers {
        let (scratch, backups) = scratch();
        let original = DB::builder(scratch.path().join("original")).open().unwrap();
        original.backup(&backups).unwrap();
        make_copy(&original, &backups, &scratch.path().join("copy"));
        let copy = DB::open(scratch.path().join("copy"), existing()).unwrap();
        copy.backup(&backups).unwrap();
        copy.backup(&backups).unwrap();
        assert_eq!((purge(&backups, 1).unwrap().foreign, numbers(&backups)), (1, vec![1, 3]));

        original.backup(&backups).unwrap();
        assert_refused(&copy, &backups);
        purge(&backups, 1).unwrap();
        assert_eq!(numbers(&backups), [3, 4]);
    }
}

#[cfg(unix)]
#[test]
fn a_database_keeps_its_backups_under_another_path() {
    let (scratch, backups) = scratch();
    let path = |name: &str| scratch.path().join(name);
    let back_up = |name: &str| DB::builder(path(name)).open().unwrap().backup(&backups).unwrap();
    back_up("db");
    fs::rename(path("db"), path("moved")).unwrap();
    back_up("moved");
    std::os::unix::fs::symlink(path("moved"), path("current")).unwrap();
    back_up("current");
    back_up("moved");
    assert_eq!((purge(&backups, 1).unwrap().foreign, numbers(&backups)), (0, vec![4]));
}

#[test]
fn backups_of_older_releases_are_adopted_only_if_they_share_tables() {
    let (scratch, backups) = scratch();
    let [other, db] = ["other", "db"].map(|name| {
        let db = DB::builder(scratch.path().join(name)).open().unwrap();
        db.put("name", name).unwrap();
        db.flush().unwrap();
        db
    });
    for db in [&other, &other, &db, &db] {
        db.backup(&backups).unwrap();
        fs::remove_file(backups.join("OWNERS")).unwrap();
    }

    db.backup(&backups).unwrap();
    assert_eq!((purge(&backups, 1).unwrap().foreign, numbers(&backups)), (1, vec![2, 5]));
    assert_eq!(content(&restored(&backups, 2).1), content(&other));
}

#[test]
fn a_corrupt_engine_is_not_backed_up() {
    let (_scratch, backups) = scratch();
    let dir = tempfile::tempdir().unwrap();
    let db = open(&dir);
    fill(&db, 0..200);
    db.force_compaction().unwrap();
    db.backup(&backups).unwrap();
    fill(&db, 200..400);
    db.force_compaction().unwrap();
    let table = image(dir.path())
        .into_keys()
        .find(|path| path.extension().is_some_and(|extension| extension == "sst"))
        .unwrap();
    let mut bytes = fs::read(&table).unwrap();
    bytes[10] ^= 1;
    fs::write(&table, bytes).unwrap();
    assert_eq!(corruption_location(&db.backup(&backups).unwrap_err()).0, table);
    let report = verify(&backups).unwrap();
    assert!(report.is_sound() && report.backups == 1, "{report}");
    assert_eq!(content(&restored(&backups, 1).1)[""].len(), 200);
}

#[test]
fn files_from_an_interrupted_backup_are_reused_or_removed() {
    let (_scratch, backups) = scratch();
    let dir = tempfile::tempdir().unwrap();
    let db = open(&dir);
    fill(&db, 0..300);
    db.backup(&backups).unwrap();
    fill(&db, 300..600);

    // Compact now, so that no compaction changes the tables between the two backups.
    db.force_compaction().unwrap();
    db.put("last", "one").unwrap();
    let second = db.backup(&backups).unwrap();

    // Simulate an interruption of the second backup before its manifest was written.
    fs::remove_file(backups.join("BACKUP-000002")).unwrap();
    fs::write(backups.join("tables/000099.tmp"), "half a table").unwrap();
    let report = verify(&backups).unwrap();
    assert!(report.is_sound() && report.unused > 1, "{report}");
    let next_backup = db.backup(&backups).unwrap();
    assert_eq!((next_backup.number, next_backup.tables_new, next_backup.records), (2, 0, second.records));
    assert!(!backups.join("tables/000099.tmp").exists());
    assert_eq!(content(&restored(&backups, 2).1), content(&db));
    fs::remove_file(backups.join("BACKUP-000002")).unwrap();
    let removed = purge(&backups, 1).unwrap();
    assert!(removed.backups == 0 && removed.files > 1 && removed.bytes > 0, "{removed}");
    let report = verify(&backups).unwrap();
    assert!(report.is_sound() && report.unused == 0, "{report}");
}

#[test]
fn purge_keeps_newest_backups_and_their_files() {
    let (_scratch, backups) = scratch();
    let dir = tempfile::tempdir().unwrap();
    let db = open(&dir);
    let mut history = Vec::new();
    for round in 0..6u64 {
        fill(&db, 50 * round..50 * round + 200);
        db.backup(&backups).unwrap();
        history.push(content(&db));
    }

    assert_eq!(*purge(&backups, 0).unwrap_err().kind(), ErrorKind::InvalidArgument);
    assert_eq!(purge(&backups, 6).unwrap().backups, 0);
    assert_eq!(purge(&backups, 2).unwrap().backups, 4);
    let report = verify(&backups).unwrap();
    assert!(report.is_sound() && report.backups == 2 && report.unused == 0, "{report}");
    for number in [5, 6] {
        assert_eq!(content(&restored(&backups, number).1), history[number as usize - 1]);
    }

    fs::write(backups.join("BACKUP-000006"), "no manifest").unwrap();
    let before = image(&backups);
    let error = purge(&backups, 1).unwrap_err();
    assert_eq!(corruption_location(&error).0, backups.join("BACKUP-000006"));
    assert_eq!(image(&backups), before);
    let listed = list(&backups).unwrap();
    assert_eq!((listed.backups.len(), listed.problems.len()), (1, 1));

    // A backup number is not reused while its manifest exists, even if that is corrupt.
    assert_eq!(db.backup(&backups).unwrap().number, 7);
}

#[test]
fn backups_during_writes_hold_a_prefix() {
    let (_scratch, backups) = scratch();
    let dir = tempfile::tempdir().unwrap();
    let db = open(&dir);
    let other = db.keyspace("other", KeyspaceOptions::default()).unwrap();
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut number = 0u64;
            while !done.load(Ordering::Relaxed) {
                let mut batch = WriteBatch::new();
                batch.put(key(number % 97), number.to_string());
                batch.put_in(&other, key(number % 97), number.to_string());
                db.write(batch).unwrap();
                number += 1;
            }
        });

        for _ in 0..6 {
            db.backup(&backups).unwrap();
        }
        done.store(true, Ordering::Relaxed);
    });

    for number in 1..=6 {
        let read = content(&restored(&backups, number).1);
        assert_eq!(read[""], read["other"], "backup {number}");
    }
    assert!(verify(&backups).unwrap().is_sound());
}
