//! Golden files for the first log and engine format version, and for later MANIFEST versions. The tests check their
//! content, and that the current version is still written byte for byte.

use super::golden_encryption::ring;
use super::golden_log::v2;
use super::{corpus, rewriting};
use aidb_engine::base::key::{SeqNum, Tag, ValueKind};
use aidb_engine::log::names::segment_name;
use aidb_engine::log::test_env::TestEnv;
use aidb_engine::log::{Append as LogAppend, FrameKind, Log, LogOptions, Lsn};
use aidb_engine::lsm::batch::format::{Operation, decode_record, put_operation, record_header};
use aidb_engine::lsm::cache::BlockCache;
use aidb_engine::lsm::cold::format::Mark;
use aidb_engine::lsm::internal_iterator::InternalIterator;
use aidb_engine::lsm::manifest::format as manifest;
use aidb_engine::lsm::merge::Append;
use aidb_engine::lsm::table::{Table, TableBuilder, TableInfo, TableOptions};
use aidb_engine::{Compression, DB, KeyspaceOptions, Options, WriteBatch};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub(crate) fn v1(name: &str) -> PathBuf {
    corpus("formats/v1").join(name)
}

fn v3(name: &str) -> PathBuf {
    corpus("formats/v3").join(name)
}

pub(crate) fn v4(name: &str) -> PathBuf {
    corpus("formats/v4").join(name)
}

/// Returns where a file with LZ4 blocks is kept as it is written today. The encoder has changed, but not the format, so
/// the released copy of the file is only read.
pub(crate) fn with_current_lz4(name: &str) -> PathBuf {
    corpus("formats/v11").join(name)
}

fn current_table(name: &str, compression: Compression) -> PathBuf {
    if compression == Compression::Lz4 { with_current_lz4(name) } else { v1(name) }
}

/// Compares `bytes` with the golden file `name`.
pub(crate) fn same(name: &str, bytes: &[u8]) {
    same_as(&v1(name), bytes);
}

/// Like [`same`], for the file `golden` of a log. Earlier versions kept the preallocated zeros when a log was closed.
pub(crate) fn same_log(golden: &Path, mut bytes: Vec<u8>) {
    let ahead = fs::metadata(golden).map_or(0, |file| file.len() as usize);
    bytes.resize(bytes.len().max(ahead), 0);
    same_as(golden, &bytes);
}

pub(crate) fn same_as(golden: &Path, bytes: &[u8]) {
    let name = golden.display();
    let golden = fs::read(golden).unwrap_or_else(|error| panic!("{name}: {error}"));
    let differs = golden.iter().zip(bytes).position(|(golden, written)| golden != written);
    assert_eq!(differs, None, "{name} differs from the golden file at this offset");
    assert_eq!(golden.len(), bytes.len(), "{name} differs from the golden file in length");
}

/// Writes every golden file.
pub(crate) fn write_all() {
    let dir = v1("");
    fs::create_dir_all(&dir).unwrap();
    let write = |name: &str, bytes: &[u8]| fs::write(v1(name), bytes).unwrap();
    write("segment.log", &written_segment());
    for (name, compression) in TABLES {
        fs::write(current_table(name, compression), written_table(compression)).unwrap();
    }

    fs::create_dir_all(v3("")).unwrap();
    fs::create_dir_all(v4("")).unwrap();
    fs::write(v4(MANIFEST), written_manifest()).unwrap();
    fs::write(v4("COLD"), cold_mark().encode()).unwrap();
    fs::write(v3(BATCH), written_batch_3()).unwrap();
    write("CURRENT", manifest::encode_current(3).as_bytes());
    write("wal_batch", &written_batch());
    write_database("database", database_options());
    write_database("encrypted", encrypted());
}

// --- log segment --------------------------------------------------------------------------------------------------------

const LOG_DIR: &str = "/log";
const FRAMES: [(FrameKind, u16, u64, u32, &[u8]); 4] = [
    (FrameKind::Data, 1, 7, 3, b"hello"),
    (FrameKind::Data, 2, 8, 0, b"two records of sixteen bytes...."),
    (FrameKind::Meta, 0, 0, u32::MAX, &[0, 255, 0]),
    (FrameKind::Rewrite, 1, 8, 1, b"again"),
];

fn log_options() -> LogOptions {
    LogOptions { segment_bytes: 8192, spare_segments: 0, ..LogOptions::default() }
}

fn written_segment() -> Vec<u8> {
    let env = TestEnv::in_memory();
    let (log, _) = Log::open(env.env(), Path::new(LOG_DIR), log_options(), &mut |_| Ok(())).unwrap();
    for (kind, count, first_id, tag, payload) in FRAMES {
        let append = LogAppend { kind, count, first_id: Some(first_id), tag, parts: &[payload] };
        let end = log.append(&append).unwrap().end;
        log.sync_to(end).unwrap();
    }
    log.close().unwrap();
    env.get(&Path::new(LOG_DIR).join(segment_name(1))).unwrap()
}

#[test]
fn log_segment() {
    if rewriting() {
        return;
    }
    same_log(&v1("segment.log"), written_segment());
    let env = TestEnv::in_memory();
    env.put(&Path::new(LOG_DIR).join(segment_name(1)), fs::read(v1("segment.log")).unwrap());
    let mut frames = Vec::new();
    let (_, report) = Log::open(env.env(), Path::new(LOG_DIR), log_options(), &mut |frame| {
        frames.push((frame.kind, frame.count, frame.first_id, frame.tag, frame.payload.to_vec()));
        Ok(())
    })
    .unwrap();
    let expected = FRAMES.map(|(kind, count, first_id, tag, payload)| (kind, count, first_id, tag, payload.to_vec()));
    assert_eq!(frames, expected);
    assert_eq!(report.torn_bytes, 0);
}

// --- tables -------------------------------------------------------------------------------------------------------------

const TABLES: [(&str, Compression); 4] = [
    ("table_none.sst", Compression::None),
    ("table_lz4.sst", Compression::Lz4),
    ("table_snappy.sst", Compression::Snappy),
    ("table_zstd.sst", Compression::Zstd),
];
pub(crate) const TABLE_NO: u64 = 12;

/// Two hundred keys; every fifth also has an older version, every seventh is deleted.
fn table_entries() -> Vec<(Vec<u8>, Tag, Vec<u8>)> {
    let mut entries = Vec::new();
    for number in 0..200u64 {
        let key = format!("user:{:04}:name", number * 3).into_bytes();
        let kind = if number % 7 == 0 { ValueKind::Delete } else { ValueKind::Put };
        let value = if kind == ValueKind::Put { "value ".repeat(number as usize % 9).into_bytes() } else { Vec::new() };
        entries.push((key.clone(), Tag::new(SeqNum(1000 + number), kind), value));
        if number % 5 == 0 {
            entries.push((key, Tag::new(SeqNum(number + 1), ValueKind::Put), b"older".to_vec()));
        }
    }
    entries
}

fn written_table(compression: Compression) -> Vec<u8> {
    let env = TestEnv::in_memory();
    let path = Path::new("/table");
    let options = TableOptions { block_bytes: 1024, compression, ..TableOptions::default() };
    let mut builder = TableBuilder::create(&env, path, TABLE_NO, options).unwrap();
    for (key, tag, value) in table_entries() {
        builder.add(&key, tag, &value).unwrap();
    }
    builder.finish().unwrap();
    env.get(path).unwrap()
}

#[test]
fn tables() {
    if rewriting() {
        return;
    }
    for (name, compression) in TABLES {
        same_as(&current_table(name, compression), &written_table(compression));
    }

    let released = TABLES.map(|(name, _)| v1(name));
    for file in released.into_iter().chain([with_current_lz4("table_lz4.sst")]) {
        let name = file.display();
        let env = TestEnv::in_memory();
        let path = Path::new("/table");
        env.put(path, fs::read(&file).unwrap());
        let table = Arc::new(Table::open(&env, path, TABLE_NO, None, BlockCache::new(1 << 20)).unwrap());
        assert_eq!(&table.verify().unwrap(), table.info());
        let mut cursor = table.iter(true);
        cursor.seek_to_first().unwrap();
        for (key, tag, value) in table_entries() {
            assert_eq!((cursor.key(), cursor.tag(), cursor.value()), (key.as_slice(), tag, value.as_slice()), "{name}");
            assert_eq!(table.get(&key, tag.seq()).unwrap().unwrap().1, value);
            cursor.next().unwrap();
        }
        assert!(!cursor.valid());
    }
}

// --- MANIFEST, CURRENT, log record, records of keys ---------------------------------------------------------------------

const MANIFEST: &str = "MANIFEST-000003";

pub(crate) fn manifest_edits() -> Vec<manifest::VersionEdit> {
    let tag = |seq, kind| Tag::new(SeqNum(seq), kind);
    let info = |file_no: u64| TableInfo {
        file_no,
        file_bytes: 4096 * file_no,
        entries: 300,
        tombstones: 1,
        raw_bytes: 70_000,
        smallest: (b"a".to_vec(), tag(130, ValueKind::Put)),
        largest: (vec![0xff; 130], tag(1, ValueKind::Delete)),
        seq_min: SeqNum(1),
        seq_max: SeqNum(130),
        ranges: None,
        is_cold: false,
        key_id: 0,
        values: Vec::new(),
    };

    let default = manifest::TreeEdit::default;
    let first = manifest::VersionEdit {
        next_file: Some(4),
        last_seq: Some(SeqNum(0)),
        wal_lsn: Some(Lsn(0)),
        trees: vec![manifest::TreeEdit { flushed: Some(SeqNum(0)), ..default() }],
        ..manifest::VersionEdit::default()
    };

    let flushed =
        manifest::TreeEdit { flushed: Some(SeqNum(130)), added: vec![(0, info(4)), (0, info(5))], ..default() };
    let flush = manifest::VersionEdit {
        next_file: Some(6),
        last_seq: Some(SeqNum(130)),
        wal_lsn: Some(Lsn(1 << 33)),
        trees: vec![flushed],
        ..manifest::VersionEdit::default()
    };

    let compacted = manifest::TreeEdit { removed: vec![(0, 4), (0, 5)], added: vec![(6, info(6))], ..default() };
    let compaction =
        manifest::VersionEdit { next_file: Some(7), trees: vec![compacted], ..manifest::VersionEdit::default() };
    vec![first, flush, compaction]
}

/// Edits that version 2 added.
fn keyspace_edits() -> Vec<manifest::VersionEdit> {
    let default = manifest::TreeEdit::default;
    let created =
        manifest::TreeEdit { keyspace: 300, created: Some("events".into()), flushed: Some(SeqNum(130)), ..default() };
    let dropped = manifest::TreeEdit { keyspace: 300, dropped: true, ..default() };
    vec![
        manifest::VersionEdit {
            next_keyspace: Some(301),
            trees: vec![default(), created],
            ..manifest::VersionEdit::default()
        },
        manifest::VersionEdit { trees: vec![dropped], ..manifest::VersionEdit::default() },
    ]
}

/// Edits that version 3 added.
fn operator_edits() -> Vec<manifest::VersionEdit> {
    let merge_operator = Some("aidb.max".into());
    let named = manifest::TreeEdit { merge_operator, ..manifest::TreeEdit::default() };
    vec![manifest::VersionEdit { trees: vec![named], ..manifest::VersionEdit::default() }]
}

/// Edits that version 4 added.
fn cold_edits() -> Vec<manifest::VersionEdit> {
    let (_, table) = manifest_edits().remove(2).trees.remove(0).added.remove(0);
    let moved = TableInfo { file_no: 7, is_cold: true, ..table };
    let tree = manifest::TreeEdit { removed: vec![(6, 6)], added: vec![(6, moved)], ..manifest::TreeEdit::default() };
    let settled = Some(SeqNum(131));
    vec![manifest::VersionEdit { settled, trees: vec![tree], ..manifest::VersionEdit::default() }]
}

fn cold_mark() -> Mark {
    Mark { pair: 0x0123_4567_89ab_cdef, levels: 1, other: "/srv/large disk/db".into() }
}

fn written_manifest() -> Vec<u8> {
    let mut bytes = Vec::new();
    manifest::put_file_header(&mut bytes, 3, None);
    for edit in [manifest_edits(), keyspace_edits(), operator_edits(), cold_edits()].concat() {
        let offset = bytes.len() as u64;
        manifest::put_record(&mut bytes, 3, offset, &edit, None);
    }
    bytes
}

#[test]
fn manifest_and_current() {
    if rewriting() {
        return;
    }
    same_as(&v4(MANIFEST), &written_manifest());
    same_as(&v4("COLD"), cold_mark().encode().as_bytes());
    same("CURRENT", manifest::encode_current(3).as_bytes());
    let bytes = fs::read(v1("MANIFEST-000003")).unwrap();
    assert_eq!(manifest::decode_file(&bytes, 3, None), Ok((manifest_edits(), bytes.len() as u64)));
    let bytes = fs::read(v2(MANIFEST)).unwrap();
    let edits = [manifest_edits(), keyspace_edits()].concat();
    assert_eq!(manifest::decode_file(&bytes, 3, None), Ok((edits, bytes.len() as u64)));
    let edits = [manifest_edits(), keyspace_edits(), operator_edits()].concat();
    let bytes = fs::read(v3(MANIFEST)).unwrap();
    assert_eq!(manifest::decode_file(&bytes, 3, None), Ok((edits.clone(), bytes.len() as u64)));
    let bytes = fs::read(v4(MANIFEST)).unwrap();
    let edits = [edits, cold_edits()].concat();
    assert_eq!(manifest::decode_file(&bytes, 3, None), Ok((edits, bytes.len() as u64)));
    assert_eq!(Mark::decode(&fs::read(v4("COLD")).unwrap()), Ok(cold_mark()));
    assert_eq!(manifest::decode_current(&fs::read(v1("CURRENT")).unwrap()), Ok(3));
}

const LONG: &[u8] = &[b'x'; 300];
const OPERATIONS: [Operation<'_>; 4] = [
    Operation { keyspace: 0, kind: ValueKind::Put, key: b"apple", value: b"red" },
    Operation { keyspace: 0, kind: ValueKind::Delete, key: b"pear", value: b"" },
    Operation { keyspace: 0, kind: ValueKind::Put, key: b"", value: b"" },
    Operation { keyspace: 0, kind: ValueKind::Put, key: LONG, value: LONG },
];

fn written_batch() -> Vec<u8> {
    let mut bytes = record_header(SeqNum(0x1234), OPERATIONS.len() as u32).to_vec();
    for operation in OPERATIONS {
        put_operation(&mut bytes, operation);
    }
    bytes
}

const BATCH: &str = "wal_batch";
/// Kinds that later versions added.
const OPERATIONS_3: [Operation<'_>; 3] = [
    Operation { keyspace: 0, kind: ValueKind::Merge, key: b"apple", value: b"+1" },
    Operation { keyspace: 300, kind: ValueKind::Merge, key: b"", value: LONG },
    Operation { keyspace: 0, kind: ValueKind::PutTtl, key: b"pear", value: b"\x00\x01\0\0\0\0\0\0green" },
];

fn written_batch_3() -> Vec<u8> {
    let mut bytes = record_header(SeqNum(0x1234), OPERATIONS_3.len() as u32).to_vec();
    for operation in OPERATIONS_3 {
        put_operation(&mut bytes, operation);
    }
    bytes
}

#[test]
fn log_record_of_later_kinds() {
    if rewriting() {
        return;
    }
    same_as(&v3(BATCH), &written_batch_3());
    let bytes = fs::read(v3(BATCH)).unwrap();
    let record = decode_record(&bytes).unwrap();
    assert!(record.operations().map(Result::unwrap).eq(OPERATIONS_3));
}

#[test]
fn log_record_of_a_batch() {
    if rewriting() {
        return;
    }
    same("wal_batch", &written_batch());
    let bytes = fs::read(v1("wal_batch")).unwrap();
    let record = decode_record(&bytes).unwrap();
    assert_eq!((record.first, record.count), (SeqNum(0x1234), 4));
    assert_eq!(record.operations().map(Result::unwrap).collect::<Vec<_>>(), OPERATIONS);
}

// --- a whole database ---------------------------------------------------------------------------------------------------

/// The files of the golden databases in `corpus/formats/v1/database` to `v4/database`, one per MANIFEST version.
const DATABASE_FILES: &[&str] =
    &["000002.sst", "CURRENT", "MANIFEST-000001", "wal/00000000000000000001.log", "wal/00000000000000000002.spare"];

const DATABASE_2_FILES: &[&str] = &[
    "000002.sst",
    "000003.sst",
    "CURRENT",
    "MANIFEST-000001",
    "wal/00000000000000000001.log",
    "wal/00000000000000000002.spare",
];

const DATABASE_3_FILES: &[&str] = &[
    "000002.sst",
    "000003.sst",
    "CURRENT",
    "MANIFEST-000001",
    "wal/00000000000000000001.log",
    "wal/00000000000000000002.log",
    "wal/00000000000000000002.spare",
];

fn database_options() -> Options {
    Options { wal_segment_bytes: 8192, block_bytes: 256, background_threads: 1, ..Options::default() }
}

/// One of the databases of version 4 is encrypted.
fn encrypted() -> Options {
    Options { encryption: Some(ring()), ..database_options() }
}

fn database_key(number: u64) -> String {
    format!("key{number:03}")
}

/// The content of the golden database: 0..100 from a table, of which the log deletes 50..60 and overwrites 0..10.
fn database_entries() -> Vec<(Vec<u8>, Vec<u8>)> {
    let kept = (0..100).filter(|number| !(50..60).contains(number));
    let value = |number| format!("{} {number}", if number < 10 { "newer" } else { "value" });
    kept.map(|number| (database_key(number).into_bytes(), value(number).into_bytes())).collect()
}

/// The content of its keyspace in version 2: the first five from a table, the rest in the log.
fn keyspace_entries() -> Vec<(Vec<u8>, Vec<u8>)> {
    (0..10).map(|number| (database_key(number).into_bytes(), format!("event {number}").into_bytes())).collect()
}

/// The content of its keyspace in version 3: the log merges operands onto the first five.
fn merged_entries() -> Vec<(Vec<u8>, Vec<u8>)> {
    let more = |(at, (key, value)): (usize, (Vec<u8>, Vec<u8>))| {
        (key, if at < 5 { [&value[..], b",more"].concat() } else { value })
    };
    keyspace_entries().into_iter().enumerate().map(more).collect()
}

fn appending() -> KeyspaceOptions {
    KeyspaceOptions { merge_operator: Some(Arc::new(Append::new(","))), ..KeyspaceOptions::default() }
}

fn write_database(name: &str, options: Options) {
    let dir = v4(name);
    let _ = fs::remove_dir_all(&dir);
    let db = DB::open(&dir, options).unwrap();
    let mut batch = WriteBatch::new();
    for number in 0..100 {
        batch.put(database_key(number), format!("value {number}"));
    }

    db.write(batch).unwrap();
    let events = db.keyspace("events", appending()).unwrap();
    let entries = keyspace_entries();
    let (old, new) = entries.split_at(5);
    for (key, value) in old {
        events.put(key, value).unwrap();
    }

    db.flush().unwrap();
    for (key, value) in new {
        events.put(key, value).unwrap();
    }

    for (key, _) in old {
        events.merge(key, "more").unwrap();
    }
    for number in 50..60 {
        db.delete(database_key(number)).unwrap();
    }

    for number in 0..10 {
        db.put(database_key(number), format!("newer {number}")).unwrap();
    }
    db.close().unwrap();
    drop((events, db));
    let _ = fs::remove_file(dir.join("LOCK"));
    let _ = fs::remove_file(dir.join("wal/00000000000000000001.spare"));
}

/// Copies the files below `from` to `to`.
pub(crate) fn copy(from: &Path, to: &Path) -> Vec<String> {
    fs::create_dir_all(to).unwrap();
    let mut names = Vec::new();
    for entry in fs::read_dir(from).unwrap() {
        let (path, name) = entry.map(|entry| (entry.path(), entry.file_name().into_string().unwrap())).unwrap();
        if path.is_dir() {
            names.extend(copy(&path, &to.join(&name)).into_iter().map(|inner| format!("{name}/{inner}")));
        } else {
            fs::copy(&path, to.join(&name)).unwrap();
            names.push(name);
        }
    }
    names.sort();
    names
}

pub(crate) fn read(iter: aidb_engine::lsm::DbIterator) -> Vec<(Vec<u8>, Vec<u8>)> {
    iter.map(|entry| entry.map(|entry| (entry.key, entry.value.into_vec())).unwrap()).collect()
}

/// Opens a copy of a golden database, reads it, writes to it, compacts it and opens it again.
fn open_golden(golden: &Path, files: &[&str], events: &[(Vec<u8>, Vec<u8>)], options: Options) {
    let dir = tempfile::tempdir().unwrap();
    assert_eq!(copy(golden, dir.path()), files);
    let open = || DB::open(dir.path(), Options { create_if_missing: false, ..options.clone() }).unwrap();
    let db = open();
    assert_eq!(read(db.iter()), database_entries());
    for (key, value) in database_entries() {
        assert_eq!(db.get(key).unwrap().unwrap(), value);
    }

    assert_eq!(db.keyspaces().len(), usize::from(!events.is_empty()));
    let keyspace = db.keyspace("events", appending()).unwrap();
    assert_eq!(read(keyspace.iter()), events);
    let report = db.validate_integrity().unwrap();
    assert!(report.is_sound(), "{report}");
    assert!(report.tables >= 1, "the golden database has a table");
    db.put("key999", "new").unwrap();
    db.force_compaction().unwrap();
    db.put("key999", "newest").unwrap();
    db.close().unwrap();
    drop((keyspace, db));
    let db = open();
    let mut entries = database_entries();
    entries.push((b"key999".to_vec(), b"newest".to_vec()));
    assert_eq!(read(db.iter()), entries);
    let report = db.validate_integrity().unwrap();
    assert!(report.is_sound(), "{report}");
}

#[test]
fn databases_of_every_version() {
    if rewriting() {
        return;
    }
    // Plain files become encrypted when they are rewritten.
    for options in [database_options(), encrypted()] {
        open_golden(&v1("database"), DATABASE_FILES, &[], options.clone());
        open_golden(&v2("database"), DATABASE_2_FILES, &keyspace_entries(), options.clone());
        open_golden(&v3("database"), DATABASE_3_FILES, &merged_entries(), options.clone());
        open_golden(&v4("database"), DATABASE_3_FILES, &merged_entries(), options);
    }
    open_golden(&v4("encrypted"), DATABASE_3_FILES, &merged_entries(), encrypted());
}
