//! Tests repair on a real file system: corrupt data is salvaged and every loss is reported.

use super::{key, tiny, value};
use crate::base::test_scale::scaled;
use crate::lsm::config::merge::Append;
use crate::lsm::handles::ops::repair::{RepairOptions, RepairReport, repair};
use crate::lsm::{DB, Durability, KeyspaceOptions, Options};
use crate::{ErrorKind, Result};
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tempfile::TempDir;

type Content = BTreeMap<Vec<u8>, Vec<u8>>;

fn run_repair(dir: &Path) -> RepairReport {
    repair(dir, RepairOptions { options: tiny(), ..RepairOptions::default() }).unwrap()
}

fn content(dir: &Path) -> [Content; 2] {
    let db = DB::open(dir, tiny()).unwrap();
    assert!(db.validate_integrity().unwrap().is_sound());
    let events = db.keyspace("events", KeyspaceOptions::default()).unwrap();
    let all = |iter: crate::lsm::DbIterator| {
        iter.map(|entry| entry.map(|entry| (entry.key, entry.value.to_vec()))).collect::<Result<Content>>().unwrap()
    };
    [all(db.iter()), all(events.iter())]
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

fn find(dir: &Path, label: &str) -> Vec<PathBuf> {
    files(dir).into_keys().filter(|path| path.strip_prefix(dir).unwrap().to_str().unwrap().starts_with(label)).collect()
}

fn tables(dir: &Path) -> Vec<PathBuf> {
    files(dir)
        .into_keys()
        .filter(|path| path.parent() == Some(dir) && path.extension().is_some_and(|extension| extension == "sst"))
        .collect()
}

/// Creates a database with several levels, a second keyspace, tombstones, and unflushed commits in the WAL.
fn populate(dir: &Path) {
    let db = DB::open(dir, tiny()).unwrap();
    let events = db.keyspace("events", KeyspaceOptions::default()).unwrap();
    for number in 0..600 {
        db.put(key(number * 7 % 400), value(number)).unwrap();
        events.put(key(number % 50), value(number)).unwrap();
        if number % 83 == 0 {
            db.delete_range(key(number % 400)..key(number % 400 + 9)).unwrap();
        }
        if number % 5 == 0 {
            db.delete(key(number * 3 % 400)).unwrap();
        }
    }

    db.flush().unwrap();
    for number in 0..20 {
        db.put(key(1000 + number), value(number)).unwrap();
    }
    db.close().unwrap();
}

#[test]
fn a_healthy_directory_is_left_unchanged() {
    let dir = TempDir::new().unwrap();
    populate(dir.path());
    let before = files(dir.path());
    let report = run_repair(dir.path());
    assert!(!report.needed && report.to_string().starts_with("sound"), "{report}");
    assert_eq!(files(dir.path()), before);
    let db = DB::open(dir.path(), tiny()).unwrap();
    let error = repair(dir.path(), RepairOptions::default()).unwrap_err();
    assert_eq!(error.kind(), &ErrorKind::Locked);
    drop(db);
    let empty = TempDir::new().unwrap();
    assert_eq!(repair(empty.path(), RepairOptions::default()).unwrap_err().kind(), &ErrorKind::InvalidArgument);
}

#[test]
fn without_current_or_manifest_nothing_is_lost() {
    for damage in 0..5 {
        let dir = TempDir::new().unwrap();
        let dir = dir.path();
        populate(dir);
        let before = content(dir);
        let manifest = find(dir, "MANIFEST-").remove(0);
        match damage {
            0 => fs::remove_file(dir.join("CURRENT")).unwrap(),
            1 => fs::write(dir.join("CURRENT"), "MANIFEST-000001 12345678\n").unwrap(),
            2 => fs::remove_file(&manifest).unwrap(),
            3 => fs::write(&manifest, "not any more").unwrap(),
            _ => {
                fs::remove_file(&manifest).unwrap();
                fs::remove_file(dir.join("CURRENT")).unwrap();
            }
        }

        assert!(DB::open(dir, tiny()).is_err());
        let image = files(dir);
        let dry = repair(dir, RepairOptions { dry_run: true, options: tiny() }).unwrap();
        assert!(dry.needed && dry.to_string().starts_with("needs repair"));
        assert_eq!(files(dir), image);
        let report = run_repair(dir);
        assert!(report.needed && !report.loses_entries(), "{report}");
        assert_eq!(report.tables_written == 0, damage < 2, "{report}");
        assert_eq!(content(dir), before);
        assert!(!run_repair(dir).needed);
    }
}

#[test]
fn a_corrupt_block_loses_only_its_own_entries() {
    let dir = TempDir::new().unwrap();
    let dir = dir.path();
    populate(dir);
    let before = content(dir);

    // Choose the largest table, because the newest one may be a single block.
    let table = tables(dir).into_iter().max_by_key(|table| fs::metadata(table).unwrap().len()).unwrap();
    let mut bytes = fs::read(&table).unwrap();
    bytes[10] ^= 1;
    fs::write(&table, &bytes).unwrap();
    let report = run_repair(dir);
    assert_eq!((report.lost.len(), report.tables_written), (1, 1), "{report}");
    assert!(report.loses_entries() && report.to_string().contains("keys from"), "{report}");
    let quarantined = dir.join("lost").join(table.file_name().unwrap());
    assert!(report.moved.contains(&quarantined) && fs::read(&quarantined).unwrap() == bytes, "{report}");
    let after = content(dir);
    let mismatches =
        |target: usize| before[target].iter().filter(|(key, value)| after[target].get(*key) != Some(value)).count();
    assert!(
        mismatches(0) + mismatches(1) <= 20 && (mismatches(0) == 0 || mismatches(1) == 0),
        "{} and {}",
        mismatches(0),
        mismatches(1)
    );
}

#[test]
fn records_after_a_log_gap_are_recovered() {
    let dir = TempDir::new().unwrap();
    let dir = dir.path();
    let options = Options { memtable_bytes: 1 << 20, wal_segment_bytes: 8 << 10, ..tiny() };
    let db = DB::open(dir, options).unwrap();
    const WRITTEN: u64 = 300;
    for number in 0..WRITTEN {
        db.put(key(number), value(number)).unwrap();
    }

    // The entries are only in the log. Do not reopen the directory before damaging it, because that would flush them.
    db.close().unwrap();
    let segment = find(dir, "wal").into_iter().find(|path| path.extension().is_some_and(|kind| kind == "log")).unwrap();
    let mut bytes = fs::read(&segment).unwrap();
    bytes[4096 + 60] ^= 1;
    fs::write(&segment, bytes).unwrap();
    assert!(DB::open(dir, tiny()).unwrap_err().is_corruption());
    let report = run_repair(dir);
    assert_eq!(report.log_gaps.len(), 1, "{report}");
    let lost: u64 = report.lost_seqs.iter().map(|(first, last)| last.0 - first.0 + 1).sum();
    let after = content(dir);
    assert!(lost >= 1 && report.loses_entries(), "{report}");
    assert_eq!(after[0].len() as u64 + lost, WRITTEN, "{report}");
    assert!(!run_repair(dir).needed);
}

#[test]
fn corruption_that_no_commit_follows_is_reported_as_a_loss() {
    let zero_header: fn(&mut [u8]) = |segment| segment[..512].fill(0);
    let flip_last_value: fn(&mut [u8]) = |segment| {
        let at = segment.windows(10).position(|window| window == b"last value").unwrap();
        segment[at] ^= 1;
    };
    for corrupt in [zero_header, flip_last_value] {
        let dir = TempDir::new().unwrap();
        let dir = dir.path();
        let db = DB::open(dir, Options { wal_segment_bytes: 1 << 20, ..tiny() }).unwrap();
        db.put("first", "first value").unwrap();
        db.put("last", "last value").unwrap();
        db.close().unwrap();

        let is_segment = |path: &PathBuf| path.extension().is_some_and(|kind| kind == "log");
        let segment = find(dir, "wal").into_iter().rfind(is_segment).unwrap();
        let mut bytes = fs::read(&segment).unwrap();
        corrupt(&mut bytes);
        fs::write(&segment, bytes).unwrap();

        let report = run_repair(dir);
        assert!(!content(dir)[0].contains_key(&b"last"[..]));
        assert!(report.loses_entries(), "{report}");
    }
}

/// The sequence number and value of every write to each key in the default keyspace.
type History = BTreeMap<Vec<u8>, Vec<(u64, Option<Vec<u8>>)>>;

fn populate_randomly(dir: &Path, random: &mut impl FnMut(u64) -> u64) -> History {
    let mut history = History::new();
    let mut db = DB::open(dir, tiny()).unwrap();
    let mut seq = 0;
    for _ in 0..100 + random(700) {
        let target = key(random(120));
        let choice = random(100);
        let new = (choice < 80).then(|| value(seq));
        match &new {
            Some(new) => db.put(&target, new).unwrap(),
            None => db.delete(&target).unwrap(),
        }

        seq += 1;
        history.entry(target).or_default().push((seq, new));
        match random(200) {
            0 => db.flush().unwrap(),
            1 => db.force_compaction().unwrap(),
            2 => {
                db.close().unwrap();
                db = DB::open(dir, tiny()).unwrap();
            }
            _ => {}
        }
    }
    db.close().unwrap();
    history
}

/// Corrupts or deletes a random file, and returns a description of the change.
fn damage(dir: &Path, random: &mut impl FnMut(u64) -> u64) -> String {
    let mut all: Vec<PathBuf> =
        files(dir).into_iter().filter(|(_, bytes)| !bytes.is_empty()).map(|(path, _)| path).collect();
    all.retain(|path| path.extension().is_none_or(|extension| extension != "spare"));
    let path = all.swap_remove(random(all.len() as u64) as usize);
    let mut bytes = fs::read(&path).unwrap();
    let offset = random(bytes.len() as u64) as usize;
    let mode = random(5);

    match mode {
        0 => fs::remove_file(&path).unwrap(),
        1 => bytes.truncate(offset),
        2 => {
            for byte in bytes[offset..].iter_mut().take(200) {
                *byte = 0;
            }
        }
        _ => bytes[offset] ^= 1 << random(8),
    }

    if mode > 0 {
        fs::write(&path, bytes).unwrap();
    }
    format!("{} with corruption mode {mode} at {offset}", path.display())
}

#[test]
fn the_report_lists_every_loss_for_any_corruption() {
    for seed in 0..scaled(12, 40) {
        let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
        let mut random = |bound: u64| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (state >> 33) % bound
        };
        let dir = TempDir::new().unwrap();
        let dir = dir.path();
        let history = populate_randomly(dir, &mut random);
        let label = damage(dir, &mut random);
        let report = run_repair(dir);
        let db = DB::open(dir, tiny()).unwrap_or_else(|error| panic!("seed {seed}, {label}: {error}\n{report}"));
        let last = db.visible_seq().0;

        for (key, versions) in &history {
            let found = db.get(key).unwrap().map(|value| value.to_vec());
            let (seq, newest) = versions.last().unwrap();
            if found == *newest {
                continue;
            }

            let is_old = versions.iter().any(|(_, old)| *old == found) || found.is_none();
            assert!(is_old, "seed {seed}, {label}: {key:?} has a value that was never written\n{report}");
            let covers_key = |lost: &crate::lsm::handles::ops::repair::Lost| {
                lost.loses_entries
                    && lost.keys.0.as_ref().is_none_or(|from| from <= key)
                    && lost.keys.1.as_ref().is_none_or(|to| key <= to)
            };
            let is_reported = report.lost.iter().any(covers_key)
                || report.lost_seqs.iter().any(|(first, last)| (first.0..=last.0).contains(seq))
                || *seq > last
                || newest.is_none() && !report.notes.is_empty();
            assert!(is_reported, "seed {seed}, {label}: {key:?} was lost but not reported, written at {seq}\n{report}");
        }

        let unexpected = db.iter().map(|entry| entry.unwrap().key).find(|key| !history.contains_key(key));
        assert_eq!(unexpected, None, "seed {seed}, {label}");
        assert!(db.validate_integrity().unwrap().is_sound());
        db.close().unwrap();
        assert!(!run_repair(dir).needed, "seed {seed}, {label}");
    }
}

/// Tests how repair handles and reports ingested tables when the MANIFEST is lost.
#[test]
fn an_unfinished_ingest_is_distinguished_from_a_possibly_finished_one() {
    let ingested = |dir: &Path| {
        let db = DB::open(dir, tiny()).unwrap();
        db.put(key(1), "before").unwrap();
        db.ingest([(key(2), "ingested")]).unwrap();
        db.put(key(3), "behind").unwrap();
        db.close().unwrap();
    };

    let delete_manifest = |dir: &Path| {
        fs::remove_file(dir.join("CURRENT")).unwrap();
        for manifest in find(dir, "MANIFEST-") {
            fs::remove_file(manifest).unwrap();
        }
    };

    let dir = TempDir::new().unwrap();
    let dir = dir.path();
    ingested(dir);
    let table = tables(dir).pop().unwrap();
    let bytes = fs::read(&table).unwrap();
    delete_manifest(dir);
    let report = run_repair(dir);
    assert!(report.to_string().contains("an ingest that may not have finished"), "{report}");
    assert!(report.to_string().contains("the merge operators are unknown"), "{report}");
    assert_eq!(content(dir)[0].len(), 3);

    // Put the same table in a database whose WAL records no ingest.
    let other = TempDir::new().unwrap();
    let other = other.path();
    let db = DB::open(other, tiny()).unwrap();
    for number in 0..5 {
        db.put(key(10 + number), "here").unwrap();
    }

    drop(db);
    delete_manifest(other);
    fs::write(other.join(table.file_name().unwrap()), bytes).unwrap();
    let report = run_repair(other);
    assert!(report.to_string().contains("from an unfinished ingest and is quarantined"), "{report}");
    assert!(report.moved.contains(&other.join("lost").join(table.file_name().unwrap())), "{report}");
    assert_eq!(content(other)[0].len(), 5);
}

/// A MANIFEST that has lost its last edit looks like it has a torn tail. The loss is only detectable if the WAL has
/// writes after the ingest.
#[test]
fn an_ingest_missing_from_the_manifest_is_detected_and_recovered() {
    for writes_after_ingest in [true, false] {
        let dir = TempDir::new().unwrap();
        let dir = dir.path();
        let db = DB::open(dir, tiny()).unwrap();
        db.put(key(1), "before").unwrap();
        db.ingest([(key(2), "ingested")]).unwrap();
        if writes_after_ingest {
            db.put(key(3), "behind").unwrap();
        }

        // A close rewrites the MANIFEST, so put back the one that a crash would leave.
        let manifest = find(dir, "MANIFEST-").remove(0);
        let bytes = fs::read(&manifest).unwrap();
        let current = fs::read(dir.join("CURRENT")).unwrap();
        db.close().unwrap();
        fs::remove_file(find(dir, "MANIFEST-").remove(0)).unwrap();
        fs::write(dir.join("CURRENT"), current).unwrap();
        fs::write(&manifest, &bytes[..bytes.len() - 8]).unwrap();
        if writes_after_ingest {
            for error in [DB::open(dir, tiny()).map(drop), DB::open_read_only(dir, tiny()).map(drop)] {
                let error = error.unwrap_err();
                assert!(error.to_string().contains("an ingest that is not in the manifest"), "{error}");
            }
            let report = run_repair(dir);
            assert!(report.to_string().contains("the MANIFEST is truncated"), "{report}");
            assert_eq!(content(dir)[0].len(), 3);
        } else {
            // The state is the same as after a crash during the ingest. Later writes must survive.
            for number in 3..6 {
                let db = DB::open(dir, tiny()).unwrap();
                db.put(key(number), "later").unwrap();
                db.close().unwrap();
            }
            assert_eq!(content(dir)[0].len(), 4);
        }
    }
}

#[test]
fn an_operand_in_the_log_and_in_a_compacted_table_counts_once() {
    let dir = TempDir::new().unwrap();
    let options = || Options { merge_operator: Some(Arc::new(Append::new(","))), ..tiny() };
    let db = DB::open(dir.path(), options()).unwrap();
    db.put("list", "a").unwrap();
    db.merge("list", "b").unwrap();
    db.persist(Durability::Sync).unwrap();
    let wal = dir.path().join("wal");
    let log = files(&dir.path().join("wal"));
    db.force_compaction().unwrap();
    drop(db);

    // Restore the old WAL, as if the process had crashed before trimming it.
    for path in files(&wal).keys() {
        fs::remove_file(path).unwrap();
    }

    for (path, bytes) in &log {
        fs::write(path, bytes).unwrap();
    }
    fs::remove_file(find(dir.path(), "MANIFEST-").remove(0)).unwrap();
    let report = repair(dir.path(), RepairOptions { options: options(), ..RepairOptions::default() }).unwrap();
    assert!(report.log_records > 0, "the log still has the operand: {report}");
    assert_eq!(DB::open(dir.path(), options()).unwrap().get("list").unwrap().as_deref(), Some(&b"a,b"[..]));
}
