//! Golden files for merges onto expiring values: a table with timestamped operands and an expired value's tombstone, a
//! WAL record, and a MANIFEST edit that stores the database clock after the wall clock was wrong.

use super::golden::TABLE_NO;
use super::{corpus, rewriting};
use aidb_engine::base::key::{SeqNum, Tag, ValueKind};
use aidb_engine::log::test_env::TestEnv;
use aidb_engine::lsm::batch::format::{Operation, decode_record, put_operation, record_header};
use aidb_engine::lsm::cache::BlockCache;
use aidb_engine::lsm::manifest::format::VersionEdit;
use aidb_engine::lsm::table::{Compression, Table, TableBuilder, TableOptions};
use std::fs;
use std::path::Path;

const TABLE: &str = "formats/v6/table_merges.sst";
const RECORD: &str = "formats/v6/wal_batch_merges";
const EDIT: &str = "formats/v6/version_edit_clock";

/// Each value starts with an 8-byte timestamp.
const ENTRIES: [(&[u8], u64, ValueKind, &[u8]); 4] = [
    (b"counter", 9, ValueKind::TimedMerge, b"\x07\0\0\0\0\0\0\0one"),
    (b"counter", 8, ValueKind::Expired, b"\x06\0\0\0\0\0\0\0"),
    (b"other", 5, ValueKind::TimedMerge, b"\x04\0\0\0\0\0\0\0"),
    (b"other", 4, ValueKind::PutTtl, b"\xFF\xFF\xFF\xFF\xFF\xFF\xFF\x7Fvalue"),
];

const OPERATIONS: [Operation<'_>; 2] = [
    Operation { keyspace: 0, kind: ValueKind::TimedMerge, key: b"counter", value: b"\x07\0\0\0\0\0\0\0one" },
    Operation { keyspace: 300, kind: ValueKind::TimedMerge, key: b"", value: b"\x07\0\0\0\0\0\0\0" },
];

fn table() -> Vec<u8> {
    let env = TestEnv::in_memory();
    let path = Path::new("/table");
    let options = TableOptions { compression: Compression::None, ..TableOptions::default() };
    let mut builder = TableBuilder::create(&env, path, TABLE_NO, options).unwrap();
    for (key, seq, kind, value) in ENTRIES {
        builder.add(key, Tag::new(SeqNum(seq), kind), value).unwrap();
    }
    builder.finish().unwrap();
    env.get(path).unwrap()
}

fn record() -> Vec<u8> {
    let mut bytes = record_header(SeqNum(0x1234), OPERATIONS.len() as u32).to_vec();
    for operation in OPERATIONS {
        put_operation(&mut bytes, operation);
    }
    bytes
}

fn edit() -> VersionEdit {
    VersionEdit { clock: Some(300), wall: Some(7), ..VersionEdit::default() }
}

fn written_edit() -> Vec<u8> {
    let mut bytes = Vec::new();
    edit().encode(&mut bytes);
    bytes
}

/// Writes every golden file.
pub(crate) fn write_all() {
    fs::write(corpus(TABLE), table()).unwrap();
    fs::write(corpus(RECORD), record()).unwrap();
    fs::write(corpus(EDIT), written_edit()).unwrap();
}

#[test]
fn a_database_clock_that_differs_from_the_wall_clock() {
    if rewriting() {
        return write_all();
    }
    let bytes = fs::read(corpus(EDIT)).unwrap();
    assert_eq!((VersionEdit::decode(&bytes), written_edit()), (Ok(edit()), bytes));
}

#[test]
fn merges_with_their_commit_times() {
    if rewriting() {
        return write_all();
    }
    let bytes = fs::read(corpus(TABLE)).unwrap();
    assert!(bytes == table(), "{TABLE} differs from what is written");
    let env = TestEnv::in_memory();
    let path = Path::new("/table");
    env.put(path, bytes);
    let table = Table::open(&env, path, TABLE_NO, None, BlockCache::new(1 << 20)).unwrap();
    assert_eq!(&table.verify().unwrap(), table.info());
    for (key, seq, kind, value) in ENTRIES {
        let (tag, found) = table.get(key, SeqNum(seq)).unwrap().unwrap();
        assert_eq!((tag, &found[..]), (Tag::new(SeqNum(seq), kind), value));
    }

    let bytes = fs::read(corpus(RECORD)).unwrap();
    assert_eq!(bytes, record());
    let read = decode_record(&bytes).unwrap();
    assert_eq!(read.operations().map(Result::unwrap).collect::<Vec<_>>(), OPERATIONS);
}
