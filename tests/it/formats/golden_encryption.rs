//! Golden files for encryption: a table, a MANIFEST that lists it, and a backup's log. The environment's random numbers
//! are fixed, so that the files are reproducible.

use super::golden::{manifest_edits, same_as, v4, with_current_lz4};
use super::rewriting;
use aidb_engine::KeyRing;
use aidb_engine::base::key::{SeqNum, Tag, ValueKind};
use aidb_engine::log::test_env::TestEnv;
use aidb_engine::lsm::cache::BlockCache;
use aidb_engine::lsm::crypt::{FileKey, FileKind};
use aidb_engine::lsm::manifest::format::{
    TreeEdit, VersionEdit, decode_file, key_header, put_file_header, put_record, salvaged_key_header,
};
use aidb_engine::lsm::table::{Table, TableBuilder, TableInfo, TableOptions};
use std::fs;
use std::path::Path;

const TABLE: &str = "table_encrypted.sst";
const MANIFEST: &str = "manifest_encrypted";
const TABLE_NO: u64 = 12;
const MANIFEST_NO: u64 = 3;

pub(crate) fn ring() -> KeyRing {
    KeyRing::new(7, [(7, *b"thirty-two bytes of a golden key")]).unwrap()
}

fn entry(number: u64) -> (Vec<u8>, Tag, Vec<u8>) {
    let value = "secret ".repeat(number as usize % 5).into_bytes();
    (format!("user:{number:04}").into_bytes(), Tag::new(SeqNum(number + 1), ValueKind::Put), value)
}

fn written_table() -> (Vec<u8>, TableInfo) {
    let env = TestEnv::in_memory();
    let path = Path::new("/table");
    let options = TableOptions { block_bytes: 512, encryption: Some(ring()), ..TableOptions::default() };
    let mut builder = TableBuilder::create(&env, path, TABLE_NO, options).unwrap();
    for (key, tag, value) in (0..100).map(entry) {
        builder.add(&key, tag, &value).unwrap();
    }
    let info = builder.finish().unwrap();
    (env.get(path).unwrap(), info)
}

/// Checks the entries of a golden table, and returns its description.
fn read_table(file: &Path) -> TableInfo {
    let env = TestEnv::in_memory();
    let path = Path::new("/table");
    env.put(path, fs::read(file).unwrap());
    let table = Table::open(&env, path, TABLE_NO, Some(&ring()), BlockCache::new(1 << 20)).unwrap();
    assert_eq!((&table.verify().unwrap(), table.info().key_id), (table.info(), 7));
    for (key, tag, value) in (0..100).map(entry) {
        let (found, bytes) = table.get(&key, SeqNum::MAX).unwrap().unwrap();
        assert_eq!((found, bytes.as_slice()), (tag, &value[..]));
    }
    table.info().clone()
}

fn edits() -> Vec<VersionEdit> {
    let named = TreeEdit { added: vec![(1, read_table(&v4(TABLE)))], ..TreeEdit::default() };
    [manifest_edits(), vec![VersionEdit { trees: vec![named], ..VersionEdit::default() }]].concat()
}

fn written_manifest() -> Vec<u8> {
    let key = FileKey::create(&TestEnv::in_memory(), Some(&ring()), FileKind::Manifest, MANIFEST_NO);
    let mut bytes = Vec::new();
    put_file_header(&mut bytes, MANIFEST_NO, key.as_ref());
    for edit in edits() {
        let offset = bytes.len() as u64;
        put_record(&mut bytes, MANIFEST_NO, offset, &edit, key.as_ref());
    }
    bytes
}

/// Writes every golden file.
pub(crate) fn write_all() {
    fs::create_dir_all(v4("")).unwrap();
    fs::write(with_current_lz4(TABLE), written_table().0).unwrap();
    fs::write(v4(MANIFEST), written_manifest()).unwrap();
}

#[test]
fn encrypted_table_and_manifest() {
    if rewriting() {
        return;
    }
    let (table, info) = written_table();
    same_as(&with_current_lz4(TABLE), &table);
    assert_eq!(read_table(&with_current_lz4(TABLE)), info);
    same_as(&v4(MANIFEST), &written_manifest());

    let path = Path::new("/manifest");
    let keys = ring();
    let mut bytes = fs::read(v4(MANIFEST)).unwrap();
    let header = key_header(&bytes, MANIFEST_NO).unwrap().unwrap();
    let key = FileKey::open(Some(&keys), FileKind::Manifest, MANIFEST_NO, header, path).unwrap();
    assert_eq!(decode_file(&bytes, MANIFEST_NO, Some(&key)), Ok((edits(), bytes.len() as u64)));
    bytes[20] ^= 1;
    assert!(key_header(&bytes, MANIFEST_NO).is_err());
    assert_eq!(salvaged_key_header(&bytes, MANIFEST_NO), Some(header));
}
