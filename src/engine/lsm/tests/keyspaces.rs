//! Tests keyspaces on a real file system: cross-keyspace commits, the shared WAL, and cleanup after a drop.

use super::{key, open, tiny, value};
use crate::lsm::{DB, DbIterator, Keyspace, KeyspaceOptions, Options, WriteBatch};
use crate::{ErrorKind, Result};
use tempfile::TempDir;

fn keyspace(db: &DB, name: &str) -> Keyspace {
    db.keyspace(name, KeyspaceOptions::default()).unwrap()
}

fn keys(iter: DbIterator) -> Vec<Vec<u8>> {
    iter.map(|entry| Ok(entry?.key)).collect::<Result<_>>().unwrap()
}

#[test]
fn keyspaces_are_isolated_and_survive_reopening() {
    let dir = TempDir::new().unwrap();
    {
        let db = open(&dir);
        let users = keyspace(&db, "users");
        let events = keyspace(&db, "events");
        let mut batch = WriteBatch::new();
        batch.put("key", "default");
        batch.put_in(&users, "key", "users");
        batch.put_in(&events, "key", "events");
        batch.put_in(&events, "gone", "");
        batch.delete_in(&events, "gone");
        db.write(batch).unwrap();

        // Flush only one of the keyspaces before the engine closes.
        users.flush().unwrap();
        assert_eq!((users.levels()[0].files, events.levels()[0].files), (1, 0));
    }

    let db = open(&dir);
    assert_eq!(db.keyspaces(), ["users", "events"]);
    let users = keyspace(&db, "users");
    let events = keyspace(&db, "events");
    assert_eq!(db.get("key").unwrap().unwrap(), b"default");
    assert_eq!(users.get("key").unwrap().unwrap(), b"users");
    assert_eq!(events.get("key").unwrap().unwrap(), b"events");
    assert_eq!(keys(events.iter()), [b"key"]);
    assert!(db.validate_integrity().unwrap().is_sound());
}

#[test]
fn keyspaces_recover_from_shared_wal() {
    let dir = TempDir::new().unwrap();
    for round in 0..4 {
        let db = open(&dir);
        let names = ["a", "b", "c"];
        let spaces: Vec<Keyspace> = names.iter().map(|name| keyspace(&db, name)).collect();
        // The third keyspace is rarely written, so the others flush many times before it does.
        for number in 0..400u64 {
            let mut batch = WriteBatch::new();
            batch.put_in(&spaces[0], key(number), value(number + round));
            batch.put_in(&spaces[1], key(number / 3), value(number + round));
            if number % 100 == 7 {
                batch.put_in(&spaces[2], key(number), value(number + round));
            }
            db.write(batch).unwrap();
        }

        assert!(db.statistics().flushes > 3);
        drop((spaces, db));
        let db = open(&dir);
        for number in 0..400 {
            assert_eq!(keyspace(&db, "a").get(key(number)).unwrap().unwrap(), value(number + round));
            let newest = (number / 3 * 3 + 2).min(399);
            assert_eq!(keyspace(&db, "b").get(key(number / 3)).unwrap().unwrap(), value(newest + round));
            let rarely_written = keyspace(&db, "c").get(key(number)).unwrap();
            assert_eq!(rarely_written.as_deref(), (number % 100 == 7).then(|| value(number + round)).as_deref());
        }
    }
}

#[test]
fn a_keyspace_that_holds_back_the_log_is_flushed() {
    let dir = TempDir::new().unwrap();
    let db = DB::open(dir.path(), Options { wal_bytes_max: 64 << 10, ..tiny() }).unwrap();
    let rarely_written = keyspace(&db, "seldom");
    rarely_written.put("key", "value").unwrap();
    for number in 0..2_000 {
        db.put(key(number), value(number)).unwrap();
    }
    assert_eq!(rarely_written.levels()[0].files, 1);
    db.flush().unwrap();
    assert_eq!(rarely_written.get("key").unwrap().unwrap(), b"value");
}

#[test]
fn recreated_keyspace_is_empty() {
    let dir = TempDir::new().unwrap();
    {
        let db = open(&dir);
        let old = keyspace(&db, "name");
        for number in 0..300 {
            old.put(key(number), value(number)).unwrap();
        }

        let mut stale_batch = WriteBatch::new();
        stale_batch.put("other", "value");
        stale_batch.put_in(&old, "late", "value");
        let iter = old.iter();
        assert!(db.drop_keyspace("name").unwrap());
        assert!(!db.drop_keyspace("name").unwrap());
        assert_eq!(keys(iter).len(), 300, "an open iterator should stay valid");
        for result in [old.get(key(1)).map(|_| ()), old.put("key", "").map(|_| ()), db.write(stale_batch).map(|_| ())] {
            let error = result.unwrap_err();
            assert_eq!(*error.kind(), ErrorKind::InvalidArgument, "{error}");
        }

        assert!(old.iter().next().unwrap().is_err());
        assert!(db.get("other").unwrap().is_none(), "a rejected batch should have no effect");
        assert!(keys(keyspace(&db, "name").iter()).is_empty());
        assert_ne!(keyspace(&db, "name").id(), old.id());
    }

    let db = open(&dir);
    let new = keyspace(&db, "name");
    assert!(keys(new.iter()).is_empty());
    new.put("key", "value").unwrap();
    drop((new, db));
    let db = open(&dir);
    assert_eq!(keys(keyspace(&db, "name").iter()), [b"key"]);
    db.flush().unwrap();
    assert!(db.validate_integrity().unwrap().is_sound());
    assert_eq!(db.statistics().table_bytes(), keyspace(&db, "name").levels()[0].bytes);
}

#[test]
fn snapshot_is_consistent_across_keyspaces() {
    let dir = TempDir::new().unwrap();
    let other_dir = TempDir::new().unwrap();
    let db = open(&dir);
    let left = keyspace(&db, "left");
    let right = keyspace(&db, "right");
    for number in 0..50 {
        let mut batch = WriteBatch::new();
        batch.put_in(&left, "key", value(number));
        batch.put_in(&right, "key", value(number));
        db.write(batch).unwrap();
    }

    let snapshot = db.snapshot();
    let left_snapshot = snapshot.of(&left).unwrap();
    let right_snapshot = snapshot.of(&right).unwrap();
    left.delete("key").unwrap();
    db.force_compaction().unwrap();
    assert_eq!(left_snapshot.get("key").unwrap(), right_snapshot.get("key").unwrap());
    assert_eq!(left_snapshot.get("key").unwrap().unwrap(), value(49));
    assert!(left.get("key").unwrap().is_none());
    let other = open(&other_dir);
    assert!(snapshot.of(&keyspace(&other, "left")).is_err());
}

#[test]
fn foreign_keyspaces_and_invalid_arguments_are_rejected() {
    let dir = TempDir::new().unwrap();
    let other_dir = TempDir::new().unwrap();
    let db = open(&dir);
    let other = open(&other_dir);
    let local = keyspace(&db, "name");
    let foreign = keyspace(&other, "name");
    let mut batch = WriteBatch::new();
    batch.put_in(&foreign, "key", "value");
    assert!(db.write(batch.clone()).unwrap_err().to_string().contains("another engine"));
    batch.put_in(&local, "key", "value");
    assert!(other.write(batch).unwrap_err().to_string().contains("two engines"));
    for name in ["", &"n".repeat(256)] {
        let error = db.keyspace(name, KeyspaceOptions::default()).unwrap_err();
        assert!(error.to_string().contains("must have 1 to 255"), "{error}");
    }
    let options = KeyspaceOptions { block_bytes: Some(1), ..KeyspaceOptions::default() };
    assert!(db.keyspace("name", options).unwrap_err().to_string().contains("block_bytes"));
}

#[test]
fn a_keyspace_has_its_own_memtable_size() {
    let dir = TempDir::new().unwrap();
    let db = open(&dir);
    let options = KeyspaceOptions { memtable_bytes: Some(1 << 20), ..KeyspaceOptions::default() };
    let large = db.keyspace("large", options).unwrap();
    let small = keyspace(&db, "small");
    for number in 0..500 {
        let mut batch = WriteBatch::new();
        batch.put_in(&large, key(number), value(number));
        batch.put_in(&small, key(number), value(number));
        db.write(batch).unwrap();
    }
    assert_eq!(large.levels().iter().map(|level| level.files).sum::<u64>(), 0);
    assert!(db.statistics().flushes > 3);
}

#[test]
fn memory_is_resized_while_the_engine_runs() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options { memtable_bytes: 1 << 20, block_cache_bytes: 1 << 20, ..tiny() };
    let db = DB::open(dir.path(), options).unwrap();
    let fill = || {
        for key in 0..200_u32 {
            db.put(format!("{key:04}"), [0; 100]).unwrap();
        }
    };
    fill();
    assert_eq!(db.statistics().memtable_bytes >> 20, 0);
    db.flush().unwrap();
    let before = db.statistics().flushes;
    db.set_memory(4 << 10, 64 << 10).unwrap();
    fill();
    db.flush().unwrap();
    let after = db.statistics();
    assert!(after.flushes > before + 1 && after.cache_capacity_bytes == 64 << 10, "{}", after.flushes - before);
    assert!(db.set_memory(1, 0).is_err());
}

#[test]
fn corruption_that_stops_compactions_is_forgotten_with_its_keyspace() {
    let dir = TempDir::new().unwrap();
    let compatible_with = Some(crate::Release::V0_5_0);
    let db = DB::open(dir.path(), Options { block_cache_bytes: 0, compatible_with, ..tiny() }).unwrap();
    let cache = keyspace(&db, "cache");
    let orders = keyspace(&db, "orders");

    // Each table spans all keys, so it overlaps the earlier ones.
    let add_table = |keyspace: &Keyspace| {
        keyspace.put(key(0), value(0))?;
        keyspace.put(key(9), value(9))?;
        keyspace.flush()
    };
    add_table(&cache).unwrap();
    let mut paths = std::fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().path());
    let table = paths.find(|path| path.extension().is_some_and(|extension| extension == "sst")).unwrap();
    let mut bytes = std::fs::read(&table).unwrap();
    bytes[30] ^= 4;
    std::fs::write(&table, bytes).unwrap();

    for _ in 0..20 {
        add_table(&cache).unwrap();
        add_table(&orders).unwrap();
    }
    assert!(db.statistics().background_error.is_some());

    assert!(db.drop_keyspace("cache").unwrap());
    assert_eq!(db.statistics().background_error, None);
}
