//! Whole databases with every feature of an engine version: levels, range deletes, operands, values that expire,
//! ingested tables, kept and dropped keyspaces. Each feature appears in tables and in the log.
//!
//! With each new version of the MANIFEST, add a directory to [`VERSIONS`], written with `AIDB_REWRITE_GOLDEN=1`.
//! Earlier directories stay unchanged.

use super::golden::{copy, read};
use super::{corpus, rewriting};
use aidb_engine::lsm::merge::Append;
use aidb_engine::{Compression, DB, KeyspaceOptions, Options, WriteBatch};
use std::collections::BTreeMap;
use std::fs;
use std::sync::Arc;
use std::time::Duration;

/// The directory of each version, the newest last, and its files.
const VERSIONS: &[(&str, &[&str])] = &[("formats/v3/everything", FILES_3)];

const FILES_3: &[&str] = &[
    "000004.sst",
    "000005.sst",
    "000006.sst",
    "000008.sst",
    "000009.sst",
    "000010.sst",
    "CURRENT",
    "MANIFEST-000001",
    "wal/00000000000000000002.log",
];

const CENTURIES: Duration = Duration::from_secs(400 * 365 * 86_400);

type Content = BTreeMap<Vec<u8>, Vec<u8>>;

fn options() -> Options {
    Options {
        memtable_bytes: 16 << 10,
        block_bytes: 512,
        compression: Compression::Lz4,
        level_bytes_base: 4 << 10,
        level_size_multiplier: 4,
        levels_max: 4,
        table_bytes: 4 << 10,
        wal_segment_bytes: 16 << 10,
        background_threads: 1,
        merge_operator: Some(Arc::new(Append::new(","))),
        ..Options::default()
    }
}

fn appending() -> KeyspaceOptions {
    KeyspaceOptions {
        compression: Some(Compression::Snappy),
        merge_operator: Some(Arc::new(Append::new(";"))),
        ..KeyspaceOptions::default()
    }
}

fn key(number: u32) -> Vec<u8> {
    format!("key{number:03}").into_bytes()
}

/// Writes to a database and to its expected content.
struct Writer {
    db: DB,
    content: Content,
}

impl Writer {
    fn put(&mut self, numbers: std::ops::Range<u32>, value: &str) {
        let mut batch = WriteBatch::new();
        for number in numbers {
            let value = format!("{value} {number} {}", "x".repeat(number as usize % 40));
            batch.put(key(number), &value);
            self.content.insert(key(number), value.into_bytes());
        }
        self.db.write(batch).unwrap();
    }

    fn merge(&mut self, numbers: std::ops::Range<u32>, operand: &str) {
        for number in numbers {
            self.db.merge(key(number), operand).unwrap();
            let before = self.content.remove(&key(number)).map(|value| [&value[..], b","].concat());
            self.content.insert(key(number), [&before.unwrap_or_default(), operand.as_bytes()].concat());
        }
    }

    fn delete(&mut self, numbers: std::ops::Range<u32>) {
        self.db.delete_range(key(numbers.start)..key(numbers.end)).unwrap();
        self.content.retain(|held, _| *held < key(numbers.start) || *held >= key(numbers.end));
    }

    fn expire(&mut self, number: u32) {
        self.db.put_with_ttl(key(number), "gone", Duration::from_micros(1)).unwrap();
        self.content.remove(&key(number));
        self.db.put_with_ttl(key(number + 1), "lasts", CENTURIES).unwrap();
        self.content.insert(key(number + 1), b"lasts".to_vec());
    }

    fn ingest(&mut self, numbers: std::ops::Range<u32>) {
        self.db.ingest(numbers.clone().map(|number| (key(number), "ingested"))).unwrap();
        self.content.extend(numbers.map(|number| (key(number), b"ingested".to_vec())));
    }
}

/// Fills the database; returns its content, and that of its keyspace `events`.
fn live(db: &DB) -> [Content; 2] {
    let events = db.keyspace("events", appending()).unwrap();
    let dropped = db.keyspace("dropped", KeyspaceOptions::default()).unwrap();
    let mut writer = Writer { db: db.clone(), content: Content::new() };
    writer.put(0..400, "old");
    dropped.put("a", "b").unwrap();
    db.force_compaction().unwrap();

    // First into tables, then into the log alone.
    for (from, flush) in [(0, true), (200, false)] {
        writer.put(from..from + 20, "newer");
        writer.merge(from + 10..from + 30, "more");
        writer.delete(from + 40..from + 60);
        writer.put(from + 50..from + 55, "again");
        writer.expire(from + 70);
        events.put(key(from), "event").unwrap();
        events.merge(key(from), "more").unwrap();
        if flush {
            db.flush().unwrap();
            writer.ingest(80..120);
            assert!(db.drop_keyspace("dropped").unwrap());
        }
    }
    let merged_entry = |from| (key(from), b"event;more".to_vec());
    [writer.content, Content::from([merged_entry(0), merged_entry(200)])]
}

/// Writes the directory of the newest version.
pub(crate) fn write_all() {
    let dir = corpus(VERSIONS[VERSIONS.len() - 1].0);
    let _ = fs::remove_dir_all(&dir);
    let db = DB::open(&dir, options()).unwrap();
    live(&db);
    db.close().unwrap();
    drop(db);
    fs::remove_file(dir.join("LOCK")).unwrap();
    for spare in fs::read_dir(dir.join("wal")).unwrap().map(|entry| entry.unwrap().path()) {
        if spare.extension().is_some_and(|extension| extension == "spare") {
            fs::remove_file(spare).unwrap();
        }
    }
}

fn check(db: &DB, expected: &[Content; 2]) {
    let events = db.keyspace("events", appending()).unwrap();
    assert_eq!(db.keyspaces(), ["events"]);
    for (iter, expected) in [(db.iter(), &expected[0]), (events.iter(), &expected[1])] {
        let found: Content = read(iter).into_iter().collect();
        let differing = expected.iter().find(|(key, value)| found.get(*key) != Some(value));
        assert_eq!(differing.map(|(key, value)| (key.escape_ascii().to_string(), value)), None, "missing entry");
        assert_eq!(found.len(), expected.len());
    }

    for number in 0..400 {
        assert_eq!(db.get(key(number)).unwrap().as_deref(), expected[0].get(&key(number)).map(|value| &value[..]));
    }
    let report = db.validate_integrity().unwrap();
    assert!(report.is_sound(), "{report}");
}

#[test]
fn everything_that_a_version_wrote_is_read_rewritten_and_read_again() {
    if rewriting() {
        return;
    }
    let fresh = tempfile::tempdir().unwrap();
    let mut expected = live(&DB::open(fresh.path(), options()).unwrap());
    for (golden, files) in VERSIONS {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(copy(&corpus(golden), dir.path()), *files, "{golden}");
        let open = || DB::open(dir.path(), Options { create_if_missing: false, ..options() }).unwrap();
        check(&DB::open(dir.path(), options()).unwrap(), &expected);
        let db = open();
        check(&db, &expected);
        let mut writer = Writer { db: db.clone(), content: expected[0].clone() };
        writer.put(300..320, "newest");
        writer.merge(0..400, "last");
        writer.delete(100..110);
        let before = std::mem::replace(&mut expected[0], writer.content);
        check(&db, &expected);
        db.force_compaction().unwrap();
        check(&db, &expected);
        db.close().unwrap();
        drop((writer.db, db));
        check(&open(), &expected);
        expected[0] = before;
    }
}
