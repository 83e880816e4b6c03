//! Tests that read-only views see the right data and modify nothing, on a real file system.

use super::ops::{Content, collect, content, fill, image, names};
use super::{key, open, tiny, value};
use crate::base::ErrorKind;
use crate::lsm::{DB, Durability, KeyspaceOptions, Options, ReadOnly, WriteBatch};
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

fn view_content(view: &ReadOnly) -> BTreeMap<String, Content> {
    let names = view.keyspaces().into_iter();
    let named = names.map(|name| (name.clone(), collect(view.keyspace(&name).unwrap().iter())));
    named.chain([(String::new(), collect(view.iter()))]).collect()
}

#[test]
fn read_only_view_is_unchanged_until_refreshed() {
    let dir = tempfile::tempdir().unwrap();
    let db = open(&dir);
    fill(&db, 0..700);
    let events = db.keyspace("events", KeyspaceOptions::default()).unwrap();
    events.put("first", "event").unwrap();
    db.persist(Durability::Os).unwrap();
    let before = content(&db);
    let view = DB::open_read_only(dir.path(), tiny()).unwrap();
    assert_eq!((view.visible_seq(), view_content(&view)), (db.visible_seq(), before.clone()));
    for number in 0..700 {
        db.delete(key(number)).unwrap();
    }

    db.put("after", "everything").unwrap();
    events.put("second", "event").unwrap();
    db.force_compaction().unwrap();
    assert_eq!(view_content(&view), before);
    assert_eq!(view.get(key(3)).unwrap().unwrap(), value(3));
    assert!(view.verify().is_sound() && view.path() == dir.path());
    assert_eq!(view.clone().refresh().unwrap(), db.visible_seq());
    assert_eq!(view_content(&view), content(&db));
    assert!(view.contains_key("after").unwrap() && !view.contains_key(key(3)).unwrap());
    let table_bytes = |view: &ReadOnly| view.tables().unwrap().iter().map(|(_, table)| table.file_bytes).sum::<u64>();
    assert_eq!(view.statistics().table_bytes(), table_bytes(&view) + table_bytes(&view.keyspace("events").unwrap()));
    assert_eq!(view.statistics().keyspaces, 1);
}

#[test]
fn read_only_open_after_crash_modifies_nothing() {
    let dir = tempfile::tempdir().unwrap();
    // All data stays in the first segment of the log, so no background work changes the files during the copy.
    let options = Options { memtable_bytes: 64 << 20, wal_segment_bytes: 16 << 20, ..tiny() };
    let db = DB::open(dir.path(), options).unwrap();
    fill(&db, 0..300);
    db.persist(Durability::Sync).unwrap();
    let scratch = tempfile::tempdir().unwrap();
    let copy = scratch.path().join("copy");
    for (path, bytes) in image(dir.path()) {
        let to = copy.join(path.strip_prefix(dir.path()).unwrap());
        fs::create_dir_all(to.parent().unwrap()).unwrap();
        fs::write(to, bytes).unwrap();
    }

    let before = image(&copy);
    let view = DB::open_read_only(&copy, tiny()).unwrap();
    assert_eq!(view_content(&view), content(&db));
    drop(view);
    assert_eq!(image(&copy), before);
}

#[test]
fn read_only_view_of_a_checkpoint_needs_no_log() {
    let dir = tempfile::tempdir().unwrap();
    let scratch = tempfile::tempdir().unwrap();
    let db = open(&dir);
    fill(&db, 0..300);
    db.flush().unwrap();
    db.checkpoint(scratch.path()).unwrap();
    let view = DB::open_read_only(scratch.path(), tiny()).unwrap();
    assert_eq!(view_content(&view), content(&db));
    assert!(!scratch.path().join("wal").exists());
}

#[test]
fn read_only_open_reports_error_kinds() {
    let dir = tempfile::tempdir().unwrap();
    let kind = |dir: &Path| DB::open_read_only(dir, tiny()).unwrap_err().kind().clone();
    assert_eq!(kind(&dir.path().join("nothing")), ErrorKind::Io);
    assert_eq!(kind(dir.path()), ErrorKind::InvalidArgument);
    assert!(names(dir.path()).is_empty());
    let db = open(&dir);
    fill(&db, 0..500);
    db.force_compaction().unwrap();
    drop(db);
    let table = names(dir.path()).into_iter().find(|name| name.ends_with(".sst")).unwrap();
    let table = dir.path().join(table);
    fs::remove_file(&table).unwrap();
    assert_eq!(kind(dir.path()), ErrorKind::Corruption { file: table, offset: 0 });
}

#[test]
fn read_only_view_tracks_created_and_dropped_keyspaces() {
    let dir = tempfile::tempdir().unwrap();
    let db = open(&dir);
    let view = DB::open_read_only(dir.path(), tiny()).unwrap();
    assert_eq!(view.keyspace("events").unwrap_err().kind(), &ErrorKind::NotFound);
    let events = db.keyspace("events", KeyspaceOptions::default()).unwrap();
    events.put("key", "value").unwrap();
    db.persist(Durability::Os).unwrap();
    view.refresh().unwrap();
    let events_view = view.keyspace("events").unwrap();
    assert_eq!(events_view.get("key").unwrap().unwrap(), b"value");
    assert!(!view.contains_key("key").unwrap());
    assert_eq!(view.keyspaces(), ["events"]);
    db.drop_keyspace("events").unwrap();
    assert_eq!(events_view.get("key").unwrap().unwrap(), b"value");
    events_view.refresh().unwrap();
    for result in [
        events_view.get("key").map(|_| ()),
        events_view.tables().map(|_| ()),
        events_view.iter().next().unwrap().map(|_| ()),
    ] {
        assert_eq!(result.unwrap_err().kind(), &ErrorKind::InvalidArgument);
    }
    assert!(view.keyspaces().is_empty() && view.get("key").unwrap().is_none());
}

#[test]
fn read_only_views_during_writes_see_a_prefix() {
    let dir = tempfile::tempdir().unwrap();
    let db = open(&dir);
    let other = db.keyspace("other", KeyspaceOptions::default()).unwrap();
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for number in 0..3000u64 {
                let mut batch = WriteBatch::new();
                batch.put(key(number % 97), number.to_string());
                batch.put_in(&other, key(number % 97), number.to_string());
                db.write(batch).unwrap();
            }
        });

        let view = DB::open_read_only(dir.path(), tiny()).unwrap();
        let other_view = view.keyspace("other").unwrap();
        let mut last = view.visible_seq();
        while !writer.is_finished() {
            match view.refresh() {
                Ok(seq) => assert!(seq >= last, "the view moved backwards"),
                Err(error) => assert_eq!(*error.kind(), ErrorKind::WouldBlock, "{error}"),
            }
            last = view.visible_seq();
            assert_eq!(collect(view.iter()), collect(other_view.iter()), "both keyspaces at {last}");
        }
    });
}

#[test]
fn a_read_only_snapshot_ignores_refreshes() {
    const COUNTS: crate::MapDef<u8, u8> = crate::MapDef::new("counts");
    let dir = tempfile::tempdir().unwrap();
    let db = DB::open(dir.path(), Options::default()).unwrap();
    let counts = db.map(COUNTS).unwrap();
    counts.put(&1, &1).unwrap();
    let view = DB::open_read_only(dir.path(), Options::default()).unwrap();
    let snapshot = view.snapshot();
    for count in 2..4 {
        counts.put(&1, &count).unwrap();
        view.refresh().unwrap();
        assert_eq!([&snapshot, &view].map(|view| view.map(COUNTS).unwrap().get(&1).unwrap()), [Some(1), Some(count)]);
        db.force_compaction().unwrap();
    }
    assert_eq!(*snapshot.refresh().unwrap_err().kind(), ErrorKind::InvalidArgument);
}
