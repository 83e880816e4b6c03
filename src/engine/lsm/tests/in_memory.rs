//! Tests that in-memory databases support the same operations as on-disk ones, and leave no files behind.

use super::{key, tiny, value};
use crate::ErrorKind;
use crate::lsm::{DB, KeyspaceOptions, Options};
use aidb_env::Env;
use tempfile::TempDir;

#[test]
fn behaves_like_an_on_disk_database() {
    let dir = TempDir::new().unwrap();
    let options = Options { separated_value_bytes_min: Some(64), durability: crate::Durability::Sync, ..tiny() };
    let db = DB::open_in_memory(options.clone()).unwrap();
    let second_db = DB::open_in_memory(options.clone()).unwrap();
    let other = db.keyspace("other", KeyspaceOptions::default()).unwrap();
    for number in 0..2000 {
        db.put(key(number % 700), value(number)).unwrap();
        other.put(key(number % 70), value(number)).unwrap();
    }

    db.delete_range(key(100)..key(200)).unwrap();
    db.force_compaction().unwrap();
    assert!(db.statistics().table_bytes() > 0 && db.validate_integrity().unwrap().is_sound());
    assert_eq!(db.get(key(99)).unwrap().unwrap(), value(1499));
    assert!(second_db.is_empty().unwrap(), "in-memory databases should be independent");
    assert_eq!(*DB::open(db.path(), options.clone()).unwrap_err().kind(), ErrorKind::Locked);

    let copy = dir.path().join("copy");
    db.checkpoint(&copy).unwrap();
    let copy = DB::open(&copy, options).unwrap();
    let same = db.iter().zip(copy.iter()).all(|(one, other)| one.unwrap() == other.unwrap());
    assert!(same && db.iter().count() == 600 && copy.iter().count() == 600);

    let path = db.path().to_path_buf();
    let open_iter = db.iter();
    db.close().unwrap();
    assert!(Env::os().disk().list(&path).is_err(), "closing should remove the files");
    assert_eq!(open_iter.map(Result::unwrap).count(), 600, "an open iterator should stay valid");
}

#[test]
fn dropped_data_uses_no_memory() {
    let db = DB::open_in_memory(Options::default()).unwrap();
    db.put("key", "value").unwrap();
    let path = db.path().to_path_buf();
    drop(db);
    assert!(Env::os().disk().list(&path).is_err());
    let result = DB::open_in_memory(Options { levels_max: 0, ..Options::default() });
    assert_eq!(*result.unwrap_err().kind(), ErrorKind::InvalidArgument);
}
