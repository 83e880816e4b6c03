//! The golden file for a table with a partitioned index and filter.

use super::golden::TABLE_NO;
use super::{corpus, rewriting};
use aidb_engine::base::key::{SeqNum, Tag, ValueKind};
use aidb_engine::log::test_env::TestEnv;
use aidb_engine::lsm::cache::BlockCache;
use aidb_engine::lsm::table::{Compression, Table, TableBuilder, TableOptions};
use std::fs;
use std::path::Path;

const TABLE: &str = "formats/v8/table_partitions.sst";
/// Enough for three partitions.
const KEYS: u64 = 600;

fn entry(number: u64) -> (String, Tag, String) {
    (format!("key {number:04}"), Tag::new(SeqNum(number + 1), ValueKind::Put), format!("value {number:06}"))
}

fn table() -> Vec<u8> {
    let env = TestEnv::in_memory();
    let path = Path::new("/table");
    let options = TableOptions { block_bytes: 64, compression: Compression::None, ..TableOptions::default() };
    let mut builder = TableBuilder::create(&env, path, TABLE_NO, options).unwrap();
    builder.partition_above(0);
    for (key, tag, value) in (0..KEYS).map(entry) {
        builder.add(key.as_bytes(), tag, value.as_bytes()).unwrap();
    }
    builder.finish().unwrap();
    env.get(path).unwrap()
}

#[test]
fn a_table_with_partitions() {
    if rewriting() {
        return fs::write(corpus(TABLE), table()).unwrap();
    }
    let bytes = fs::read(corpus(TABLE)).unwrap();
    assert!(bytes == table(), "{TABLE} differs from what is written");

    let env = TestEnv::in_memory();
    let path = Path::new("/table");
    env.put(path, bytes);
    let table = Table::open(&env, path, TABLE_NO, None, BlockCache::new(1 << 20)).unwrap();
    assert_eq!(&table.verify().unwrap(), table.info());
    assert!((80..400).contains(&table.pinned_bytes()), "the top index has {} bytes", table.pinned_bytes());
    for (key, tag, value) in (0..KEYS).map(entry) {
        let (found_tag, found) = table.get(key.as_bytes(), SeqNum::MAX).unwrap().unwrap();
        assert_eq!((found_tag, &found[..]), (tag, value.as_bytes()));
    }
}
