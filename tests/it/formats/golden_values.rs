//! Golden blob files, and the MANIFEST edit that adds one. The tests check their content, and that they are still
//! written byte for byte.

use super::golden::same_as;
use super::rewriting;
use aidb_engine::Compression;
use aidb_engine::base::key::{SeqNum, Tag, ValueKind};
use aidb_engine::log::test_env::TestEnv;
use aidb_engine::lsm::cache::BlockCache;
use aidb_engine::lsm::manifest::format::{TreeEdit, VersionEdit};
use aidb_engine::lsm::table::TableInfo;
use aidb_engine::lsm::values::{ValueFile, ValueFileInfo, ValueFileWriter, ValueUse};
use std::fs;
use std::path::Path;

pub(crate) use super::golden::v4;

pub(crate) const FILES: [&str; 1] = ["values_none.val"];
const FILE_NO: u64 = 13;
const EDIT: &str = "edit_values";

fn entries() -> Vec<(Vec<u8>, Vec<u8>)> {
    let value = |number: usize| format!("value {number}, ").repeat(1 + 10 * number).into_bytes();
    (0..12).map(|number| (format!("user:{number:04}:photo").into_bytes(), value(number))).collect()
}

fn written() -> Vec<u8> {
    let env = TestEnv::in_memory();
    let path = Path::new("/values");
    let mut writer = ValueFileWriter::create(&env, path, FILE_NO, Compression::None, None).unwrap();
    for (key, value) in entries() {
        writer.add(&key, &value).unwrap();
    }
    writer.finish().unwrap();
    env.get(path).unwrap()
}

fn edit() -> VersionEdit {
    let tag = Tag::new(SeqNum(9), ValueKind::PutRef);
    let table = TableInfo {
        file_no: 12,
        file_bytes: 4096,
        entries: 12,
        tombstones: 0,
        raw_bytes: 300,
        smallest: (b"user:0000:photo".to_vec(), tag),
        largest: (b"user:0011:photo".to_vec(), tag),
        seq_min: SeqNum(1),
        seq_max: SeqNum(12),
        ranges: None,
        is_cold: false,
        key_id: 0,
        values: vec![ValueUse { file_no: 13, records: 12, bytes: 3000 }],
    };

    let values = vec![ValueFileInfo { file_no: 13, file_bytes: 3080, records: 12 }];
    VersionEdit {
        trees: vec![TreeEdit { added: vec![(0, table)], values, ..TreeEdit::default() }],
        ..VersionEdit::default()
    }
}

fn written_edit() -> Vec<u8> {
    let mut bytes = Vec::new();
    edit().encode(&mut bytes);
    bytes
}

/// Writes every golden blob file.
pub(crate) fn write_all() {
    fs::create_dir_all(v4("")).unwrap();
    for name in FILES {
        fs::write(v4(name), written()).unwrap();
    }
    fs::write(v4(EDIT), written_edit()).unwrap();
}

#[test]
fn blob_files() {
    if rewriting() {
        return;
    }
    for name in FILES {
        same_as(&v4(name), &written());
        let env = TestEnv::in_memory();
        let path = Path::new("/values");
        env.put(path, fs::read(v4(name)).unwrap());
        let file = ValueFile::open(&env, path, FILE_NO, None, BlockCache::new(0)).unwrap();
        let mut found = Vec::new();
        file.records(&mut |_, key, value| {
            found.push((key.to_vec(), value.to_vec()));
            Ok(())
        })
        .unwrap();
        assert_eq!(found, entries());
    }
    same_as(&v4(EDIT), &written_edit());
    assert_eq!(VersionEdit::decode(&fs::read(v4(EDIT)).unwrap()), Ok(edit()));
}
