//! Golden file for a table with a lost range and a range tombstone, which a compaction wrote around a corrupt block.

use super::{corpus, rewriting};
use aidb_engine::base::key::SeqNum;
use aidb_engine::lsm::cache::BlockCache;
use aidb_engine::lsm::table::Table;
use aidb_engine::lsm::table::format::FOOTER_BYTES;
use aidb_engine::lsm::table::salvage::Salvage;
use aidb_engine::{DB, Options};
use aidb_env::Env;
use std::fs;
use std::path::{Path, PathBuf};

const TABLE: &str = "formats/v12/table_lost_range.sst";

fn only_table(dir: &Path) -> PathBuf {
    let mut paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    paths.find(|path| path.extension().is_some_and(|extension| extension == "sst")).unwrap()
}

/// Loses `a` and `c`, and then writes `b` and deletes `x..z` under a snapshot.
fn table() -> Vec<u8> {
    let dir = tempfile::tempdir().unwrap();
    let db = DB::open(dir.path(), Options { block_cache_bytes: 0, ..Options::default() }).unwrap();
    db.put("a", "1").and_then(|_| db.put("c", "3")).and_then(|_| db.flush()).unwrap();
    let mut file = fs::File::options().write(true).open(only_table(dir.path())).unwrap();
    std::io::Write::write_all(&mut file, b"corrupt").unwrap();

    let _snapshot = db.snapshot();
    db.put("b", "2").and_then(|_| db.delete_range("x".."z")).unwrap();
    db.force_compaction().unwrap();
    fs::read(only_table(dir.path())).unwrap()
}

#[test]
fn a_table_with_a_lost_range_stays_readable() {
    let path = corpus(TABLE);
    if rewriting() {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, table()).unwrap();
    }

    let bytes = fs::read(&path).unwrap();
    let file_no = u64::from_le_bytes(*bytes[bytes.len() - FOOTER_BYTES..].first_chunk().unwrap());
    let table = Table::open(&Env::current(), &path, file_no, None, BlockCache::new(0)).unwrap();
    assert_eq!(&table.get(b"b", SeqNum::MAX).unwrap().unwrap().1[..], b"2");
    assert!(table.verify().unwrap_err().is_corruption());

    let salvage = Salvage::open(&Env::current(), &path, file_no, None).unwrap();
    let [lost] = salvage.problems() else { panic!("{:?}", salvage.problems()) };
    assert_eq!((lost.after.as_deref(), lost.before.as_deref()), (Some(&b"a"[..]), Some(&b"c\0"[..])));
    assert_eq!(salvage.ranges().len(), 1);
}
