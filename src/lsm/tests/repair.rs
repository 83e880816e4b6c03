//! Tests repair on a real file system: corrupt data is salvaged and every loss is reported.

use super::{key, tiny, value};
use crate::base::test_scale::scaled;
use crate::lsm::handles::ops::repair::{RepairOptions, RepairReport, repair};
use crate::lsm::parts::merge::Append;
use crate::lsm::{DB, Durability, KeyspaceOptions, Options};
use crate::{ErrorKind, Result};
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tempfile::TempDir;

type Content = BTreeMap<Vec<u8>, Vec<u8>>;

fn fix(dir: &Path) -> RepairReport {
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

/// Returns every file below `dir`, except locks.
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

fn find(dir: &Path, what: &str) -> Vec<PathBuf> {
    files(dir).into_keys().filter(|path| path.strip_prefix(dir).unwrap().to_str().unwrap().starts_with(what)).collect()
}

fn tables(dir: &Path) -> Vec<PathBuf> {
    files(dir)
        .into_keys()
        .filter(|path| path.parent() == Some(dir) && path.extension().is_some_and(|is| is == "sst"))
        .collect()
}

/// Creates several levels, a second keyspace, deletes, and a log with commits that are in no table.
fn life(dir: &Path) {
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
    life(dir.path());
    let before = files(dir.path());
    let report = fix(dir.path());
    assert!(!report.needed && report.to_string().starts_with("sound"), "{report}");
    assert_eq!(files(dir.path()), before);
    let db = DB::open(dir.path(), tiny()).unwrap();
    let refused = repair(dir.path(), RepairOptions::default()).unwrap_err();
    assert_eq!(refused.kind(), &ErrorKind::Locked);
    drop(db);
    let empty = TempDir::new().unwrap();
    assert_eq!(repair(empty.path(), RepairOptions::default()).unwrap_err().kind(), &ErrorKind::InvalidArgument);
}

#[test]
fn without_current_or_manifest_nothing_is_lost() {
    for damage in 0..5 {
        let dir = TempDir::new().unwrap();
        let dir = dir.path();
        life(dir);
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
        let report = fix(dir);
        assert!(report.needed && !report.loses_entries(), "{report}");
        assert_eq!(report.tables_written == 0, damage < 2, "{report}");
        assert_eq!(content(dir), before);
        assert!(!fix(dir).needed);
    }
}

#[test]
fn a_corrupt_block_loses_only_its_own_entries() {
    let dir = TempDir::new().unwrap();
    let dir = dir.path();
    life(dir);
    let before = content(dir);

    // Choose the largest table, because the newest one may be a single block.
    let table = tables(dir).into_iter().max_by_key(|table| fs::metadata(table).unwrap().len()).unwrap();
    let mut bytes = fs::read(&table).unwrap();
    bytes[10] ^= 1;
    fs::write(&table, &bytes).unwrap();
    let report = fix(dir);
    assert_eq!((report.lost.len(), report.tables_written), (1, 1), "{report}");
    assert!(report.loses_entries() && report.to_string().contains("keys from"), "{report}");
    let set_aside = dir.join("lost").join(table.file_name().unwrap());
    assert!(report.moved.contains(&set_aside) && fs::read(&set_aside).unwrap() == bytes, "{report}");
    let after = content(dir);
    let wrong = |of: usize| before[of].iter().filter(|(key, value)| after[of].get(*key) != Some(value)).count();
    assert!(wrong(0) + wrong(1) <= 20 && (wrong(0) == 0 || wrong(1) == 0), "{} and {}", wrong(0), wrong(1));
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
    let report = fix(dir);
    assert_eq!(report.log_gaps.len(), 1, "{report}");
    let lost: u64 = report.lost_seqs.iter().map(|(first, last)| last.0 - first.0 + 1).sum();
    let after = content(dir);
    assert!(lost >= 1 && report.loses_entries(), "{report}");
    assert_eq!(after[0].len() as u64 + lost, WRITTEN, "{report}");
    assert!(!fix(dir).needed);
}

/// Every write to each key of the default keyspace: sequence number and value.
type Past = BTreeMap<Vec<u8>, Vec<(u64, Option<Vec<u8>>)>>;

fn random_life(dir: &Path, random: &mut impl FnMut(u64) -> u64) -> Past {
    let mut past = Past::new();
    let mut db = DB::open(dir, tiny()).unwrap();
    let mut seq = 0;
    for _ in 0..100 + random(700) {
        let of = key(random(120));
        let choice = random(100);
        let new = (choice < 80).then(|| value(seq));
        match &new {
            Some(new) => db.put(&of, new).unwrap(),
            None => db.delete(&of).unwrap(),
        }

        seq += 1;
        past.entry(of).or_default().push((seq, new));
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
    past
}

/// Damages one file in a random way.
fn damage(dir: &Path, random: &mut impl FnMut(u64) -> u64) -> String {
    let mut all: Vec<PathBuf> =
        files(dir).into_iter().filter(|(_, bytes)| !bytes.is_empty()).map(|(path, _)| path).collect();
    all.retain(|path| path.extension().is_none_or(|is| is != "spare"));
    let path = all.swap_remove(random(all.len() as u64) as usize);
    let mut bytes = fs::read(&path).unwrap();
    let at = random(bytes.len() as u64) as usize;
    let how = random(5);

    match how {
        0 => fs::remove_file(&path).unwrap(),
        1 => bytes.truncate(at),
        2 => {
            for byte in bytes[at..].iter_mut().take(200) {
                *byte = 0;
            }
        }
        _ => bytes[at] ^= 1 << random(8),
    }

    if how > 0 {
        fs::write(&path, bytes).unwrap();
    }
    format!("{} in way {how} at {at}", path.display())
}

#[test]
fn the_report_lists_every_loss_for_any_corruption() {
    for seed in 0..scaled(12, 40) {
        let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
        let mut random = |below: u64| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (state >> 33) % below
        };
        let dir = TempDir::new().unwrap();
        let dir = dir.path();
        let past = random_life(dir, &mut random);
        let what = damage(dir, &mut random);
        let report = fix(dir);
        let db = DB::open(dir, tiny()).unwrap_or_else(|error| panic!("seed {seed}, {what}: {error}\n{report}"));
        let last = db.visible_seq().0;

        for (key, versions) in &past {
            let found = db.get(key).unwrap().map(|value| value.to_vec());
            let (seq, newest) = versions.last().unwrap();
            if found == *newest {
                continue;
            }

            let is_old = versions.iter().any(|(_, old)| *old == found) || found.is_none();
            assert!(is_old, "seed {seed}, {what}: {key:?} has an invented value\n{report}");
            let inside = |lost: &crate::lsm::handles::ops::repair::Lost| {
                lost.loses_entries
                    && lost.keys.0.as_ref().is_none_or(|from| from <= key)
                    && lost.keys.1.as_ref().is_none_or(|to| key <= to)
            };
            let told = report.lost.iter().any(inside)
                || report.lost_seqs.iter().any(|(first, last)| (first.0..=last.0).contains(seq))
                || *seq > last
                || newest.is_none() && !report.notes.is_empty();
            assert!(told, "seed {seed}, {what}: {key:?} is lost and not told of, written at {seq}\n{report}");
        }

        let invented = db.iter().map(|entry| entry.unwrap().key).find(|key| !past.contains_key(key));
        assert_eq!(invented, None, "seed {seed}, {what}");
        assert!(db.validate_integrity().unwrap().is_sound());
        db.close().unwrap();
        assert!(!fix(dir).needed, "seed {seed}, {what}");
    }
}

/// Tests the treatment of ingested tables without any MANIFEST, and the report about them.
#[test]
fn an_unfinished_ingest_is_distinguished_from_a_possibly_finished_one() {
    let ingested = |dir: &Path| {
        let db = DB::open(dir, tiny()).unwrap();
        db.put(key(1), "before").unwrap();
        db.ingest([(key(2), "ingested")]).unwrap();
        db.put(key(3), "behind").unwrap();
        db.close().unwrap();
    };

    let lose_manifest = |dir: &Path| {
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
    lose_manifest(dir);
    let report = fix(dir);
    assert!(report.to_string().contains("an ingest that may not have finished"), "{report}");
    assert!(report.to_string().contains("the merge operators are unknown"), "{report}");
    assert_eq!(content(dir)[0].len(), 3);

    // The same table beside a log without any ingest.
    let other = TempDir::new().unwrap();
    let other = other.path();
    let db = DB::open(other, tiny()).unwrap();
    for number in 0..5 {
        db.put(key(10 + number), "here").unwrap();
    }

    drop(db);
    lose_manifest(other);
    fs::write(other.join(table.file_name().unwrap()), bytes).unwrap();
    let report = fix(other);
    assert!(report.to_string().contains("from an unfinished ingest and is quarantined"), "{report}");
    assert!(report.moved.contains(&other.join("lost").join(table.file_name().unwrap())), "{report}");
    assert_eq!(content(other)[0].len(), 5);
}

/// A MANIFEST without its last edit looks like one with a torn tail. A log that continues behind the ingest reveals the loss.
#[test]
fn an_ingest_missing_from_the_manifest_is_detected_and_recovered() {
    for goes_on in [true, false] {
        let dir = TempDir::new().unwrap();
        let dir = dir.path();
        let db = DB::open(dir, tiny()).unwrap();
        db.put(key(1), "before").unwrap();
        db.ingest([(key(2), "ingested")]).unwrap();
        if goes_on {
            db.put(key(3), "behind").unwrap();
        }

        db.close().unwrap();
        let manifest = find(dir, "MANIFEST-").remove(0);
        let bytes = fs::read(&manifest).unwrap();
        fs::write(&manifest, &bytes[..bytes.len() - 8]).unwrap();
        if goes_on {
            for error in [DB::open(dir, tiny()).map(drop), DB::open_read_only(dir, tiny()).map(drop)] {
                let error = error.unwrap_err();
                assert!(error.to_string().contains("an ingest that is not in the manifest"), "{error}");
            }
            let report = fix(dir);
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

    // The log is as a crash would have left it.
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
