//! Tests reading a snapshot while the engine replaces its files.

use super::{Client, numbered};
use crate::command::db::DatabaseSnapshot;
use crate::command::store::{EngineStore, Store};
use aidb_engine::lsm::{DB, Options};
use aidb_env::Env;
use std::path::PathBuf;
use std::sync::Arc;

#[test]
fn a_long_visit_sees_each_key_once_and_releases_compacted_tables() {
    const KEYS: usize = 1200;
    let dir = tempfile::tempdir().unwrap();
    let store = Arc::new(EngineStore::new(DB::open_in(Env::current(), dir.path(), Options::default()).unwrap()));
    let mut client = Client::new(store.clone());
    client.run_all(&numbered("MSET", KEYS, "old:# value"));
    store.engine().flush().unwrap();
    let files = std::fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().path());
    let tables: Vec<PathBuf> = files.filter(|path| path.extension().is_some_and(|it| it == "sst")).collect();
    let has_old_tables = || tables.iter().any(|table| table.exists());

    let snapshot = DatabaseSnapshot::of(store.freeze().unwrap(), 0).unwrap();
    let mut keys = Vec::new();
    let visited = snapshot.visit(0, &mut |_, key| {
        keys.push(String::from_utf8_lossy(key).into_owned());
        if keys.len() == 1 {
            client.run_all(&numbered("DEL", KEYS, "old:#"));
            client.run_all(&numbered("MSET", KEYS, "new:# value"));
            store.engine().compact_range::<&[u8]>(..).unwrap();
            assert!(has_old_tables(), "the walk is still reading them");
        } else if keys.len() == KEYS {
            // A compaction deletes unused files, and closing waits for a background thread that got there first.
            store.engine().compact_range::<&[u8]>(..).unwrap();
            store.engine().close().unwrap();
            assert!(!has_old_tables());
        }
        Ok(())
    });
    assert!(visited.is_ok());

    let mut expected: Vec<String> = (0..KEYS).map(|number| format!("old:{number}")).collect();
    expected.sort();
    keys.sort();
    assert_eq!(keys, expected);
}
