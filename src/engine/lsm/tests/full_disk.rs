//! Tests that the engine opens, reads and deletes while another process keeps the disk full.

use super::{key, value};
use crate::ErrorKind;
use crate::log::test_env::TestEnv;
use crate::lsm::{DB, KeyspaceOptions, Options};
use aidb_env::OpenMode;
use std::path::Path;

const KEYSPACES: u64 = 150;

fn open(env: &TestEnv) -> DB {
    DB::open_in(env.env(), "/db", Options::default()).unwrap()
}

fn name(number: u64) -> String {
    format!("{number:0200}")
}

/// Returns a full disk that holds a closed database whose MANIFEST is larger than the default reserve.
fn full_disk() -> TestEnv {
    let env = TestEnv::default();
    let db = open(&env);
    for number in 0..KEYSPACES {
        db.keyspace(&name(number), KeyspaceOptions::default()).unwrap().put(key(number), value(number)).unwrap();
    }
    db.flush().unwrap();
    db.close().unwrap();
    env.set_room(Some(0));
    env
}

fn assert_readable(db: &DB, number: u64) {
    let keyspace = db.keyspace(&name(number), KeyspaceOptions::default()).unwrap();
    assert_eq!(keyspace.get(key(number)).unwrap().unwrap(), value(number));
}

#[test]
fn reads_and_deletes_work_across_restarts() {
    let env = full_disk();
    for start in 0..10 {
        env.set_room(Some(0));
        let db = open(&env);
        env.set_room(Some(0));
        assert_readable(&db, start);
        assert!(db.drop_keyspace(&name(start)).unwrap());
        db.delete_range(key(0)..key(9)).unwrap();
        db.close().unwrap();
    }
    assert_eq!(open(&env).keyspaces().len() as u64, KEYSPACES - 10);
}

#[test]
fn opens_without_space_for_new_manifest() {
    let env = full_disk();
    let file_exists = |name: &str| env.files().contains(&Path::new("/db").join(name));
    env.forget(Path::new("/db/RESERVE"));
    env.disk().open("/db/999999.sst".as_ref(), OpenMode::CreateNew).unwrap();
    for _ in 0..3 {
        let db = open(&env);
        assert_readable(&db, 7);
        assert_eq!(*db.put("new", "").unwrap_err().kind(), ErrorKind::NoSpace);
        assert!(db.validate_integrity().unwrap().is_sound() && file_exists("999999.sst"));
    }

    let db = open(&env);
    env.set_room(None);
    db.put("new", "").unwrap();
    assert!(db.validate_integrity().unwrap().is_sound() && !file_exists("999999.sst"));
    let db = open(&env.fork_durable());
    assert_readable(&db, 7);
    assert!(db.contains_key("new").unwrap());
}
