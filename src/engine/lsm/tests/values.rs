//! Tests blob files: reads, rewrites and space reclamation.

use super::{key, tiny};
use crate::lsm::config::merge::Append;
use crate::lsm::{CompactionFilter, Compression, DB, Durability, KeyspaceOptions, MergeOperator, Options, Verdict};
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;

fn options() -> Options {
    Options { separated_value_bytes_min: Some(100), compression: Compression::None, ..tiny() }
}

fn open(dir: &TempDir) -> DB {
    DB::open(dir.path(), options()).unwrap()
}

fn large_value(number: u64, round: u64) -> Vec<u8> {
    format!("{round} of {number} ").repeat(30).into_bytes()
}

fn assert_sound(db: &DB) {
    let report = db.validate_integrity().unwrap();
    assert!(report.is_sound(), "{report}");
}

/// Returns the number of tables and the number of blob files.
fn files(dir: &TempDir) -> (usize, usize) {
    let names: Vec<_> = std::fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    let count = |suffix: &str| names.iter().filter(|name| name.to_string_lossy().ends_with(suffix)).count();
    (count(".sst"), count(".val"))
}

#[test]
fn value_separation_does_not_change_reads() {
    let dir = tempfile::tempdir().unwrap();
    let merge_operator = Some(Arc::new(Append::new("+")) as Arc<dyn MergeOperator>);
    let options = Options { merge_operator, ..options() };
    let db = DB::open(dir.path(), options.clone()).unwrap();
    for number in 0..50 {
        db.put(key(number), if number % 2 == 0 { large_value(number, 0) } else { b"small".to_vec() }).unwrap();
    }

    db.put_with_ttl("ttl long", large_value(7, 7), Duration::from_secs(3600)).unwrap();
    db.put_with_ttl("ttl short", large_value(8, 8), Duration::from_micros(1)).unwrap();
    let snapshot = db.snapshot();
    db.flush().unwrap();
    db.merge(key(2), "more").unwrap();
    db.delete(key(4)).unwrap();
    db.put(key(6), large_value(6, 1)).unwrap();
    db.flush().unwrap();
    let check = |db: &DB| {
        assert_eq!(db.get(key(0)).unwrap().unwrap(), large_value(0, 0));
        assert_eq!(db.get(key(1)).unwrap().unwrap(), b"small");
        assert_eq!(db.get(key(2)).unwrap().unwrap(), [&large_value(2, 0)[..], b"+more"].concat());
        assert_eq!(db.get(key(4)).unwrap(), None);
        assert_eq!(db.get(key(6)).unwrap().unwrap(), large_value(6, 1));
        assert_eq!(db.get("ttl long").unwrap().unwrap(), large_value(7, 7));
        assert_eq!(db.get("ttl short").unwrap(), None);
        let forward: Vec<_> = db.iter().map(Result::unwrap).collect();
        let mut backward: Vec<_> = db.iter().rev().map(Result::unwrap).collect();
        backward.reverse();
        assert_eq!(forward, backward);
        assert_eq!(forward.len(), 50);
        assert!(forward.iter().all(|entry| db.get(&entry.key).unwrap().as_ref() == Some(&entry.value)));
        assert_sound(db);
    };
    check(&db);
    assert_eq!(snapshot.get(key(4)).unwrap().unwrap(), large_value(4, 0));
    db.force_compaction().unwrap();
    check(&db);
    assert_eq!(snapshot.get(key(4)).unwrap().unwrap(), large_value(4, 0));
    assert_eq!(snapshot.get(key(6)).unwrap().unwrap(), large_value(6, 0));
    drop(snapshot);
    db.close().unwrap();
    drop(db);
    check(&DB::open(dir.path(), options.clone()).unwrap());

    // Without the option, separated values stay readable.
    check(&DB::open(dir.path(), Options { separated_value_bytes_min: None, ..options }).unwrap());
}

#[test]
fn compaction_does_not_rewrite_live_blobs() {
    let dir = tempfile::tempdir().unwrap();
    let db = DB::open(dir.path(), Options { memtable_bytes: 1 << 20, l0_compaction_files: 4, ..options() }).unwrap();
    // The keys of the two tables interleave, so neither table can simply be moved.
    for first in [0, 1] {
        for number in (first..100).step_by(2) {
            db.put(key(number), large_value(number, 0)).unwrap();
        }
        db.flush().unwrap();
    }

    let before = db.statistics();
    assert!(before.value_bytes > 4 * before.table_bytes(), "{before}");
    assert_eq!(before.value_garbage_bytes, 0);
    db.force_compaction().unwrap();
    let after = db.statistics();
    assert!(after.compactions > 0);
    assert_eq!((after.value_files, after.value_bytes), (before.value_files, before.value_bytes), "{after}");
    assert!(after.compaction_bytes_written < before.value_bytes / 2, "{after}");
}

#[test]
fn garbage_is_counted_collected_and_reclaimed() {
    let dir = tempfile::tempdir().unwrap();
    let db = open(&dir);
    for round in 0..6 {
        for number in 0..60 {
            db.put(key(number), large_value(number, round)).unwrap();
        }
        db.flush().unwrap();
    }

    db.force_compaction().unwrap();
    let full = db.statistics();
    assert!(full.value_garbage_bytes <= full.value_bytes, "{full}");
    for number in 0..60 {
        assert_eq!(db.get(key(number)).unwrap().unwrap(), large_value(number, 5));
        if number % 4 != 0 {
            db.delete(key(number)).unwrap();
        }
    }

    db.force_compaction().unwrap();
    let after_deletes = db.statistics();
    assert!(
        after_deletes.value_bytes < full.value_bytes / 3
            && after_deletes.value_garbage_bytes <= after_deletes.value_bytes,
        "{after_deletes}"
    );
    assert_sound(&db);

    // Close first, because a background compaction may still be deleting its inputs.
    db.close().unwrap();
    let value_files = db.statistics().value_files;
    drop(db);
    assert_eq!(files(&dir).1 as u64, value_files);
    let db = open(&dir);
    db.delete_range::<&[u8]>(..).unwrap();
    db.force_compaction().unwrap();
    db.close().unwrap();
    drop(db);
    assert_eq!(files(&dir).1, 0);
    assert_eq!(open(&dir).statistics().value_files, 0);
}

#[test]
fn a_cursor_over_keys_reads_no_values() {
    let dir = tempfile::tempdir().unwrap();
    let db = DB::open(dir.path(), Options { block_cache_bytes: 0, ..options() }).unwrap();
    for number in 0..40 {
        db.put(key(number), large_value(number, 0)).unwrap();
    }

    db.flush().unwrap();
    let file = std::fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().path());
    for path in file.filter(|path| path.extension().is_some_and(|suffix| suffix == "val")) {
        let bytes = std::fs::metadata(&path).unwrap().len() as usize;
        std::fs::write(path, vec![0; bytes]).unwrap();
    }

    let mut cursor = db.iter().into_cursor().unwrap();
    cursor.seek_to_first().unwrap();
    for number in 0..40 {
        assert_eq!(cursor.key(), key(number));
        cursor.next().unwrap();
    }

    cursor.seek_to_last().unwrap();
    assert_eq!(cursor.key(), key(39));
    assert!(cursor.value().unwrap_err().is_corruption());
    assert!(db.get(key(3)).unwrap_err().is_corruption());
    assert!(db.contains_key(key(3)).unwrap());
    assert!(!db.validate_integrity().unwrap().is_sound());
}

/// A filter that removes values from round 1, and adds a prefix to those from round 2.
struct RoundFilter;

impl CompactionFilter for RoundFilter {
    fn name(&self) -> &str {
        "rounds"
    }
    fn filter(&self, _level: usize, _key: &[u8], value: &[u8]) -> Verdict {
        match value.first() {
            Some(b'1') => Verdict::Remove,
            Some(b'2') => Verdict::Change([b"marked ", value].concat()),
            _ => Verdict::Keep,
        }
    }
}

#[test]
fn a_filter_sees_the_value() {
    let dir = tempfile::tempdir().unwrap();
    let compaction_filter = Some(Arc::new(RoundFilter) as Arc<dyn CompactionFilter>);
    let db = DB::open(dir.path(), Options { compaction_filter, ..options() }).unwrap();
    for number in 0..9 {
        db.put(key(number), large_value(number, number % 3)).unwrap();
    }

    db.put_with_ttl("ttl", large_value(9, 2), Duration::from_secs(3600)).unwrap();
    db.flush().unwrap();
    let before = db.statistics().value_bytes;
    db.force_compaction().unwrap();
    for number in 0..9 {
        let expected = match number % 3 {
            0 => Some(large_value(number, 0)),
            1 => None,
            _ => Some([b"marked ", &large_value(number, 2)[..]].concat()),
        };
        assert_eq!(db.get(key(number)).unwrap().map(|value| value.to_vec()), expected);
    }

    assert!(db.get("ttl").unwrap().unwrap().starts_with(b"marked 2"));
    assert!(db.statistics().value_bytes < before);
    assert_sound(&db);
}

#[test]
fn ingests_keyspaces_and_checkpoints_support_blob_files() {
    let dir = tempfile::tempdir().unwrap();
    let db = DB::open(dir.path().join("db"), tiny()).unwrap();
    let blob_options = KeyspaceOptions { separated_value_bytes_min: Some(200), ..KeyspaceOptions::default() };
    let blobs = db.keyspace("blobs", blob_options).unwrap();
    blobs.ingest((0..30).map(|number| (key(number), large_value(number, 0)))).unwrap();
    db.ingest((0..30).map(|number| (key(number), large_value(number, 1)))).unwrap();
    let statistics = db.statistics();
    assert!(statistics.value_files > 0 && statistics.value_bytes > 0);
    let report = db.checkpoint(dir.path().join("copy")).unwrap();
    assert_eq!(report.values, statistics.value_files);
    db.drop_keyspace("blobs").unwrap();
    assert_eq!(blobs.get(key(0)).unwrap_err().kind(), &crate::ErrorKind::InvalidArgument);
    assert_eq!(db.statistics().value_files, 0);
    assert_sound(&db);
    let copy = DB::open(dir.path().join("copy"), tiny()).unwrap();
    let blobs = copy.keyspace("blobs", KeyspaceOptions::default()).unwrap();
    for number in 0..30 {
        assert_eq!(blobs.get(key(number)).unwrap().unwrap(), large_value(number, 0));
    }

    assert_sound(&copy);
    let view = DB::open_read_only(dir.path().join("copy"), tiny()).unwrap();
    assert_eq!(view.keyspace("blobs").unwrap().get(key(7)).unwrap().unwrap(), large_value(7, 0));
    assert!(view.verify().is_sound() && view.verify().values == 30);
}

/// Overwrites 4 MiB of values five times in random order, and returns the write and space amplification.
fn measure_amplification(value_bytes: usize, separated_value_bytes_min: Option<usize>) -> (f64, f64) {
    let dir = tempfile::tempdir().unwrap();
    let options = Options {
        durability: Durability::Buffered,
        memtable_bytes: 256 << 10,
        table_bytes: 256 << 10,
        level_bytes_base: 1 << 20,
        level_size_multiplier: 4,
        compression: Compression::None,
        separated_value_bytes_min,
        ..Options::default()
    };
    let db = DB::open(dir.path(), options).unwrap();
    let keys = (4 << 20) / value_bytes as u64;
    let mut seed = 1u64;
    for step in 0..6 * keys {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        let number = if step < keys { step } else { (seed >> 33) % keys };
        db.put(key(number), vec![seed as u8; value_bytes]).unwrap();
    }

    db.flush().unwrap();
    let busy = db.statistics();
    db.force_compaction().unwrap();
    let idle = db.statistics();
    assert_sound(&db);
    let written = busy.flush_bytes + busy.compaction_bytes_written;
    let on_disk = idle.table_bytes() + idle.value_bytes + idle.value_garbage_bytes;
    (written as f64 / busy.write_bytes as f64, on_disk as f64 / (keys * value_bytes as u64) as f64)
}

/// The measured results are documented on `Options::separated_value_bytes_min`.
#[test]
#[ignore = "long: run with --ignored"]
fn overwriting_large_values_writes_less() {
    for value_bytes in [1 << 10, 16 << 10] {
        let inline = measure_amplification(value_bytes, None);
        let separated = measure_amplification(value_bytes, Some(512));
        println!(
            "{value_bytes} bytes: in tables {inline:.2?}, in blob files {separated:.2?} (write and space amplification)"
        );
        assert!(separated.0 < inline.0, "{separated:?} instead of {inline:?}");
        assert!(separated.1 < 2.2, "{separated:?}");
    }
}
