//! An operator moves, swaps or deletes the directories of an open database, on the real file system.
#![cfg(unix)]
#![expect(clippy::disallowed_methods, reason = "the tests act as an operator")]

use crate::lsm::files::file_names::FileType;
use crate::{ColdStorage, DB, Durability, Error, Options, Result, WriteBatch, WriteOptions};
use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

fn options(cold: Option<&Path>) -> Options {
    let cold = cold.map(ColdStorage::at);
    Options {
        durability: Durability::Os,
        memtable_bytes: 32 << 10,
        wal_segment_bytes: 32 << 10,
        cold,
        ..Options::default()
    }
}

/// Writes enough to roll the WAL, and compacts it.
fn fill(db: &DB, rows: Range<u8>) {
    for row in rows {
        db.put([row], [row; 2000]).unwrap();
    }
    db.force_compaction().unwrap();
}

fn put_synced(db: &DB) -> Result<()> {
    let mut batch = WriteBatch::new();
    batch.put([0], "synced");
    db.write_opt(batch, WriteOptions { durability: Some(Durability::Sync) }).map(drop)
}

fn count(db: &DB) -> usize {
    db.iter().map(Result::unwrap).count()
}

fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            found.append(&mut files(&path));
        } else {
            found.insert(path.clone(), fs::read(path).unwrap());
        }
    }
    found
}

fn move_contents(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        fs::rename(entry.path(), to.join(entry.file_name())).unwrap();
    }
}

fn assert_deleted<T>(result: Result<T>) {
    let error: Error = result.err().expect("the call must fail");
    assert!(error.is_deleted() && error.to_string().contains("was deleted"), "{error}");
}

#[test]
fn restored_backup_in_place_of_an_open_database_is_untouched() {
    let root = tempfile::tempdir().unwrap();
    let [dir, aside, backups] = ["data", "aside", "backups"].map(|name| root.path().join(name));
    let db = DB::open(&dir, options(None)).unwrap();
    fill(&db, 0..10);
    db.backup(&backups).unwrap();
    let view = DB::open_read_only(&dir, options(None)).unwrap();

    fs::rename(&dir, &aside).unwrap();
    crate::backup::restore(&backups, None, &dir).unwrap();
    let restored = files(&dir);
    fill(&db, 10..60);
    put_synced(&db).unwrap();
    view.refresh().unwrap();
    assert_eq!(view.iter().count(), 60);
    assert_eq!(db.path(), dir);
    assert!(files(&dir) == restored);

    // The new directory can be used while the old handle is open.
    let successor = DB::open(&dir, options(None)).unwrap();
    fill(&successor, 100..105);
    db.close().unwrap();
    assert_eq!(count(&successor), 15);
    assert_eq!(count(&DB::open(&aside, options(None)).unwrap()), 60);
}

#[test]
fn switched_symlink_and_moved_cold_directory_are_not_followed() {
    let root = tempfile::tempdir().unwrap();
    let [current, blue, green] = ["current", "blue", "green"].map(|name| root.path().join(name));
    fs::create_dir(&blue).unwrap();
    symlink(&blue, &current).unwrap();
    let db = DB::open(current.join("data"), options(Some(&current.join("cold")))).unwrap();
    fill(&db, 0..30);

    for name in ["data", "cold"] {
        fs::create_dir_all(green.join(name)).unwrap();
    }
    fs::remove_file(&current).unwrap();
    symlink(&green, &current).unwrap();
    fill(&db, 30..60);
    db.close().unwrap();

    assert!(files(&green).is_empty());
    assert_eq!(count(&DB::open(blue.join("data"), options(Some(&blue.join("cold")))).unwrap()), 60);
}

#[test]
fn writes_and_close_fail_after_a_deletion_while_reads_work() {
    let probes: [fn(&DB); 3] = [|db| assert_deleted(put_synced(db)), DB::check_files, |_| {}];
    for (victim, probe) in
        ["data", "data/wal", "cold"].into_iter().flat_map(|victim| probes.map(|probe| (victim, probe)))
    {
        let root = tempfile::tempdir().unwrap();
        let db = DB::open(root.path().join("data"), options(Some(&root.path().join("cold")))).unwrap();
        fill(&db, 0..3);
        put_synced(&db).unwrap();

        // Hard links keep the files alive, but no restart would find them.
        let victim = root.path().join(victim);
        for (number, path) in files(&victim).keys().enumerate() {
            let _ = fs::hard_link(path, root.path().join(number.to_string()));
        }
        fs::remove_dir_all(&victim).unwrap();

        probe(&db);
        assert_eq!(count(&db), 3);
        assert_deleted(db.close());
        assert!(!victim.exists());
    }
}

#[test]
fn unsynced_writes_fail_after_a_deletion() {
    for durability in [Durability::Os, Durability::Buffered] {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("data");
        let db = DB::open(&dir, Options { durability, ..Options::default() }).unwrap();
        fs::remove_dir_all(&dir).unwrap();

        let put_slowly = |_| {
            std::thread::sleep(std::time::Duration::from_millis(10));
            db.put("key", "value")
        };
        assert_deleted((0..6000).map(put_slowly).find(Result::is_err).unwrap_or(Ok(())));
    }
}

#[test]
fn exchanged_contents_are_untouched() {
    let root = tempfile::tempdir().unwrap();
    let [dir, aside, copy] = ["data", "aside", "copy"].map(|name| root.path().join(name));
    let db = DB::open(&dir, options(None)).unwrap();
    fill(&db, 0..3);
    db.checkpoint(&copy).unwrap();
    db.put([3], "acknowledged").unwrap();

    move_contents(&dir, &aside);
    move_contents(&copy, &dir);
    let restored = files(&dir);
    db.force_compaction().unwrap_err();
    assert_deleted(put_synced(&db));
    db.close().unwrap_err();

    assert!(files(&dir) == restored);
    assert_eq!(count(&DB::open(&aside, options(None)).unwrap()), 4);
}

/// Overwrites files in place, as `cp -a from/. to/` does.
fn copy_over(from: &Path, to: &Path) {
    for (path, bytes) in files(from) {
        let target = to.join(path.strip_prefix(from).unwrap());
        fs::create_dir_all(target.parent().unwrap()).unwrap();
        fs::write(target, bytes).unwrap();
    }
}

#[test]
fn writes_and_close_fail_after_files_are_copied_over_the_database() {
    let sources: [fn(&DB, &Path); 4] = [
        |db, copy| db.checkpoint(copy).map(drop).unwrap(),
        |db, copy| {
            let backups = copy.with_extension("backups");
            db.backup(&backups).unwrap();
            crate::backup::restore(&backups, None, copy).unwrap();
        },
        |db, copy| copy_over(db.path(), copy),
        |_, copy| DB::open(copy, Options::default()).unwrap().put("other", "database").unwrap(),
    ];
    for (case, (source, flushes)) in sources.into_iter().flat_map(|it| [(it, false), (it, true)]).enumerate() {
        let root = tempfile::tempdir().unwrap();
        let [dir, copy] = ["data", "copy"].map(|name| root.path().join(name));
        let db = DB::open(&dir, Options::default()).unwrap();
        put_synced(&db).unwrap();
        source(&db, &copy);
        db.put([1], "after the copy").unwrap();
        if flushes {
            fill(&db, 2..30);
        }

        copy_over(&copy, &dir);
        db.core().files_due_ms.store(0, std::sync::atomic::Ordering::Relaxed);
        db.check_files();
        let error = put_synced(&db).expect_err(&format!("case {case} must fail"));
        assert!(error.is_deleted(), "case {case}: {error}");
        db.close().unwrap_err();
        assert_eq!(fs::read(dir.join("CURRENT")).unwrap(), fs::read(copy.join("CURRENT")).unwrap(), "case {case}");
    }
}

#[test]
fn a_deleted_table_is_reported_and_a_discard_rewrites_it_without_loss() {
    for discards in [false, true] {
        let root = tempfile::tempdir().unwrap();
        let db = DB::open(&root, options(None)).unwrap();
        fill(&db, 0..30);
        db.put([30], vec![7; 1 << 20]).unwrap();
        db.force_compaction().unwrap();
        let mut victims = Vec::from_iter(files(root.path()).into_keys());
        victims.retain(|path| FileType::parse(path.file_name().unwrap()).number().is_some());
        victims.retain(|path| path.parent() == Some(root.path()) && path.extension().is_some());
        for victim in &victims {
            fs::remove_file(victim).unwrap();
        }

        if !discards {
            assert!(db.close().unwrap_err().to_string().contains("the file is missing"));
            continue;
        }
        db.core().files_due_ms.store(0, std::sync::atomic::Ordering::Relaxed);
        db.check_files();
        assert_eq!(db.corruption_errors().len(), victims.len());
        assert!(db.discard_corrupt_values().unwrap().is_empty() && db.corruption_errors().is_empty());
        db.close().unwrap();
        assert_eq!(count(&DB::open(&root, options(None)).unwrap()), 31);
    }
}

#[test]
fn a_diverged_copy_over_a_closed_database_is_refused() {
    let run = |dir: &Path, key: u8| DB::open(dir, Options::default()).unwrap().put([key], "same size").unwrap();
    let marker_bytes = |dir: &Path| {
        let mut markers = files(&dir.join("wal"));
        markers.retain(|path, _| path.file_name().unwrap().as_encoded_bytes().starts_with(b"END-"));
        markers.into_values().next().unwrap().len()
    };
    let root = tempfile::tempdir().unwrap();
    let [dir, copy] = ["data", "copy"].map(|name| root.path().join(name));
    run(&dir, 1);
    copy_over(&dir, &copy);
    run(&copy, 7);
    run(&dir, 2);
    run(&dir, 3);
    // One pair of copies in 4,096 has markers of the same length.
    if marker_bytes(&dir) == marker_bytes(&copy) {
        run(&dir, 4);
    }

    copy_over(&copy, &dir);
    for error in [DB::open(&dir, options(None)).err(), DB::open_read_only(&dir, options(None)).err()] {
        assert!(error.unwrap().to_string().contains("one was copied over the other"));
    }
    assert!(crate::repair(&dir, crate::RepairOptions::default()).unwrap().loses_entries());
    DB::open(&dir, options(None)).unwrap();
}

#[test]
fn a_deleted_manifest_is_written_again() {
    for name in ["CURRENT", "MANIFEST-"] {
        let root = tempfile::tempdir().unwrap();
        let [dir, crashed] = ["data", "crashed"].map(|name| root.path().join(name));
        let db = DB::open(&dir, Options::default()).unwrap();
        fill(&db, 0..3);
        let is_victim = |path: &PathBuf| path.file_name().unwrap().to_str().unwrap().starts_with(name);
        fs::remove_file(files(&dir).into_keys().find(is_victim).unwrap()).unwrap();

        db.core().files_due_ms.store(0, std::sync::atomic::Ordering::Relaxed);
        db.check_files();
        put_synced(&db).unwrap();
        copy_over(&dir, &crashed);
        assert_eq!(count(&DB::open(&crashed, Options::default()).unwrap()), 3);
    }
}
