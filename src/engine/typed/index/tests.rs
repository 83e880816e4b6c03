//! Declaring, changing and checking indexes. The simulator compares their contents with a model.

use crate::lsm::Lifetime;
use crate::typed::migrate_tests::assert_fails;
use crate::{DB, ErrorKind, Index, IndexedMap, MapDef, Result, TransactionOptions};
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

const NAMES: MapDef<u32, String> = MapDef::new("names");
const BY_NAME: Index<String, String> = Index::unique("name", |name| Some(name.to_lowercase()));
const BY_LETTER: Index<String, u8> = Index::multi("letter", |name| name.bytes().take(8).collect());

fn indexed(db: &DB) -> Result<IndexedMap<u32, String>> {
    db.migrate(NAMES).with(BY_LETTER).with(BY_NAME).open()
}

fn open() -> (DB, IndexedMap<u32, String>) {
    let db = DB::builder_in_memory().open().unwrap();
    let names = indexed(&db).unwrap();
    names.put(&1, "Ada").unwrap();
    names.put(&2, "Bob").unwrap();
    (db, names)
}

#[test]
fn duplicates_in_a_new_index_leave_the_map_as_it_was() {
    for rows in [1, 40, 1500] {
        let db = DB::builder_in_memory().open().unwrap();
        db.map(NAMES).unwrap().ingest((0..=rows).map(|key| (key, format!("{:300}", key % rows)))).unwrap();
        let error = assert_fails(indexed(&db), &format!("rows 0 and {rows}"));
        assert_eq!((error.kind(), error.index()), (&ErrorKind::Duplicate, Some("name")));

        db.map(NAMES).unwrap().delete(&rows).unwrap();
        let report = indexed(&db).unwrap().check_indexes().unwrap();
        assert!(report.is_ok() && report.entries == 2 * u64::from(rows), "{report:?}");
    }
}

#[test]
fn no_handle_bypasses_an_index() {
    let (db, names) = open();
    assert_fails(db.map(NAMES), "has the index \"letter\"");
    assert_fails(db.migrate(NAMES).with(BY_LETTER).open(), "has the index \"name\"");
    assert_fails(db.migrate(NAMES).with(BY_LETTER).without("name").open(), "in use");
    assert_fails(db.migrate(NAMES).with(BY_NAME).with(BY_NAME).open(), "declared twice");
    assert_fails(db.migrate(NAMES).with(Index::new("a,b", |_| Some(()))).open(), "needs a name");
    assert_fails(names.by(BY_NAME.version(2)).iter().next().unwrap(), "was not declared");
    indexed(&db).unwrap();
    assert_eq!(db.keyspaces(), ["names"]);
    drop(names);

    db.migrate(NAMES).without("name").without("letter").open().unwrap();
    db.map(NAMES).unwrap().put(&1, "Cy").unwrap();
    let before = db.snapshot();
    let names = indexed(&db).unwrap();
    assert_fails(before.map(&names).by(BY_NAME).get("cy"), "began before");
    assert_eq!(["ada", "cy"].map(|name| names.by(BY_NAME).get(name).unwrap().is_some()), [false, true]);

    assert!(db.find_keyspace("__aidb_index/1/name").is_some() && db.drop_keyspace("names").unwrap());
    assert!(db.find_keyspace("__aidb_index/1/name").is_none() && db.map(NAMES).is_ok());
}

#[test]
#[expect(clippy::disallowed_methods, reason = "deletes real files")]
fn a_new_indexed_map_is_repaired_from_the_wal_alone() {
    let dir = tempfile::tempdir().unwrap();
    let copy = tempfile::tempdir().unwrap();
    let db = DB::builder(dir.path()).open().unwrap();
    indexed(&db).unwrap().put(&1, "Ada").unwrap();
    std::fs::create_dir(copy.path().join("wal")).unwrap();
    for file in std::fs::read_dir(dir.path().join("wal")).unwrap().map(Result::unwrap) {
        std::fs::copy(file.path(), copy.path().join("wal").join(file.file_name())).unwrap();
    }

    crate::repair(copy.path(), crate::RepairOptions::default()).unwrap();
    let db = DB::builder(copy.path()).open().unwrap();
    assert_eq!(indexed(&db).unwrap().by(BY_NAME).get("ada").unwrap(), Some((1, "Ada".into())));
}

const BY_EXACT_NAME: Index<String, String> = Index::unique("name", |name| Some(name.clone()));

/// Returns a database whose only name with a capital is far from both ends.
fn with_one_capital(dir: &tempfile::TempDir) -> DB {
    let db = DB::builder(dir).open().unwrap();
    db.map(NAMES)
        .unwrap()
        .ingest((0..1000).map(|id| (id, if id == 500 { "Ada".into() } else { id.to_string() })))
        .unwrap();
    db.migrate(NAMES).with(BY_EXACT_NAME).open().unwrap();
    db
}

#[test]
fn a_changed_function_is_found_in_any_row() {
    let leaves_out = Index::unique("name", |name: &String| (name != "Ada").then(|| name.clone()));
    let adds_key = Index::unique_multi("name", |name: &String| vec![name.clone(), name.to_lowercase()]);
    for (changed, entries) in [(BY_NAME, 1000), (leaves_out, 999), (adds_key, 1001)] {
        let dir = tempfile::tempdir().unwrap();
        let db = with_one_capital(&dir);
        let reader = DB::builder(&dir).open_read_only().unwrap();
        assert_fails(reader.migrate(NAMES).with(changed).open(), "not built as declared");
        reader.migrate(NAMES).with(BY_EXACT_NAME).open().unwrap();

        let report = db.migrate(NAMES).with(changed).open().unwrap().check_indexes().unwrap();
        assert!(report.is_ok() && report.entries == entries, "{report:?}");
    }
}

#[test]
fn each_build_verifies_once_unless_another_has_run_since() {
    static CALLS: AtomicU32 = AtomicU32::new(0);
    let counting = Index::unique("name", |name: &String| {
        CALLS.fetch_add(1, Relaxed);
        Some(name.clone())
    });
    let dir = tempfile::tempdir().unwrap();
    drop(with_one_capital(&dir));
    let calls_at_start = |index| {
        DB::builder(&dir).open().unwrap().migrate(NAMES).with(index).open().unwrap();
        CALLS.swap(0, Relaxed)
    };

    let again = if cfg!(target_os = "linux") { 0 } else { 1000 };
    let starts = [counting, counting, counting.unverified(), counting, BY_EXACT_NAME, counting, counting];
    assert_eq!(starts.map(calls_at_start), [1000, again, 0, 1000, 0, 1000, again]);

    // Without a WAL, a checkpoint's MANIFEST looks like that of 0.5.0, which writes rows and leaves the stamp alone.
    let copy = tempfile::tempdir().unwrap();
    let db = DB::builder(&dir).open().unwrap();
    db.flush().unwrap();
    db.checkpoint(copy.path().join("db")).unwrap();
    // A process that does not open the map must not make the stamp valid again.
    drop(DB::builder(copy.path().join("db")).open().unwrap());
    DB::builder(copy.path().join("db")).open().unwrap().migrate(NAMES).with(counting).open().unwrap();
    assert_eq!(CALLS.load(Relaxed), 1000);
}

#[cfg(feature = "serde-json")]
#[test]
fn rows_with_a_newer_field_are_verified_too() {
    #[derive(serde::Serialize, serde::Deserialize)]
    struct Old {
        name: String,
    }
    let db = DB::builder_in_memory().open().unwrap();
    let by_name = Index::unique("name", |row: &serde_json::Value| row["name"].as_str().map(str::to_lowercase));
    let newer = db.migrate(MapDef::<u32, _, crate::Json>::new("users")).with(by_name).open().unwrap();
    newer.put(&1, &serde_json::json!({ "name": "Ada", "nick": "A" })).unwrap();
    drop(newer);

    let older =
        |index: Index<Old, String>| db.migrate(MapDef::<u32, Old, crate::Json>::new("users")).with(index).open();
    assert_fails(older(Index::unique("name", |row| Some(row.name.clone()))).map(drop), "`nick`");
    let same = older(Index::unique("name", |row| Some(row.name.to_lowercase()))).unwrap();
    assert_fails(same.put(&2, &Old { name: "ADA".into() }), "duplicate key");
}

#[test]
fn two_functions_cannot_maintain_an_index_at_once() {
    let db = DB::builder_in_memory().open().unwrap();
    let _exact = db.migrate(NAMES).with(BY_EXACT_NAME).open().unwrap();
    assert_fails(db.migrate(NAMES).with(BY_NAME).open(), "share one `Index`");
}

#[test]
fn a_failed_write_leaves_nothing_in_its_transaction() {
    let (db, names) = open();
    let (_, mut changes) = names.watch(..).unwrap();
    let mut tx = db.transaction(TransactionOptions::default());
    tx.map(&names).put(&3, "Cy").unwrap();
    assert_eq!(assert_fails(tx.map(&names).put(&1, "CY"), "duplicate key \"cy\"").key(), Some(3u32));
    assert_fails(tx.map(&names).put(&1, &"x".repeat(70_000)), "index a prefix");
    tx.commit().unwrap();

    let report = names.check_indexes().unwrap();
    assert!(report.is_ok() && report.rows == 3, "{report:?}");
    assert_eq!(std::iter::from_fn(|| changes.next_within(Duration::ZERO)).count(), 1);
}

#[test]
fn untyped_writes_are_refused_while_the_map_has_indexes() {
    let dir = tempfile::tempdir().unwrap();
    let open = || DB::builder(dir.path()).open().unwrap();
    let accepted = |db: &DB, raw: &crate::lsm::Keyspace| {
        let in_transaction = db.try_transact(|transaction| transaction.delete_in(raw, [0; 4]));
        [raw.put([0; 4], ""), raw.ingest([([0; 4], "")]).map(drop), raw.clear(), in_transaction]
            .map(|write| write.is_ok())
    };

    let db = open();
    let older = db.map(NAMES).unwrap().raw().clone();
    db.migrate(NAMES).with(BY_NAME).open().unwrap();
    assert_eq!(accepted(&db, &older), [false; 4]);
    db.close().unwrap();

    let db = open();
    let raw = db.find_keyspace("names").unwrap();
    assert_eq!(accepted(&db, &raw), [false; 4]);
    db.migrate(NAMES).without("name").open().unwrap();
    assert_eq!(accepted(&db, &raw), [true; 4]);

    db.internal_keyspace(&format!("__aidb_index/{}/leftover", raw.id())).unwrap();
    db.map(NAMES).unwrap().put(&1, "Ada").unwrap();
}

#[test]
fn the_check_finds_untyped_writes_and_a_rebuild_fixes_them() {
    let (db, names) = open();
    let raw = db.find_keyspace("names").unwrap();
    // Release 0.3.0 does not refuse such writes.
    let put =
        |id, value: &[u8], lifetime| db.try_transact(|tx| tx.put_for(&raw, &[0, 0, 0, id], value, lifetime)).unwrap();
    put(1, &[0xff], Lifetime::Forever);
    assert!(names.check_indexes().unwrap().problems[0].contains("cannot decode"));
    names.put(&1, "Al").unwrap();
    assert!(names.check_indexes().unwrap().is_ok(), "a row that does not decode can be overwritten");

    db.try_transact(|tx| tx.delete_row(&raw, &[0, 0, 0, 1])).unwrap();
    put(2, b"Bob", Lifetime::For(Duration::MAX));
    put(3, b"Cy", Lifetime::Forever);
    let problems = names.check_indexes().unwrap().problems;
    for problem in ["a stale entry for row 1", "the wrong expiry for row 2", "no entry for row 3"] {
        assert!(problems.contains(&format!("index \"name\" has {problem}")), "{problems:?}");
    }
    drop(names);
    let rebuilt = db.migrate(NAMES).without("name").without("letter").with(BY_NAME).open().unwrap();
    assert!(rebuilt.check_indexes().unwrap().is_ok());
}

#[cfg(not(loom))]
#[tokio::test]
async fn async_reads_agree_with_blocking_ones_whether_cached_or_not() {
    let test = async {
        let db = DB::builder_in_memory().open_async().await?;
        db.map(NAMES).await?.ingest((10..20).map(|key| (key, key.to_string()))).await?;
        let names = db.migrate(NAMES.version(2)).from(1, |old: String| old + "!").with(BY_NAME).open().await?;
        let before = db.snapshot().await?.map(&names);
        for step in 0..60 {
            let key = step * 7 % 30;
            names.update(&key, move |old| old.xor(Some(format!("{key}!")))).await?;
            if step % 8 == 0 {
                db.run(DB::flush).await?;
            }
            let blocking = names.as_ref();
            assert_eq!([names.first().await?, names.last().await?], [blocking.first()?, blocking.last()?]);
            assert_eq!(names.by(BY_NAME).get("12!").await?.map(|row| row.1), blocking.get(&12)?);
            assert_eq!(before.first().await?, before.by(BY_NAME).get("10!").await?);
        }
        assert_eq!(names.multi_get([10, 99]).await?, [Some("10!".into()), None]);
        assert_eq!(names.by(BY_NAME).prefix("1").rev().keys().next_page(1).await?, [("19!".into(), 19)]);
        db.close().await
    };
    // Spawning also proves that the futures are `Send`.
    tokio::spawn(test).await.unwrap().unwrap();
}

#[cfg(not(loom))]
#[tokio::test]
async fn async_writes_keep_their_order_even_if_cancelled() {
    let db = DB::builder_in_memory().open_async().await.unwrap();
    let names = db.migrate(NAMES).with(BY_NAME).open().await.unwrap();
    let context = &mut std::task::Context::from_waker(std::task::Waker::noop());
    let _ = Box::pin(names.put(&1, "0")).as_mut().poll(context);
    for digit in 1..10 {
        let _ = Box::pin(names.update(&1, move |old| Some(format!("{}{digit}", old?)))).as_mut().poll(context);
    }
    assert_eq!(names.update(&1, |old| old).await.unwrap().unwrap(), "0123456789");
}

/// A crash can set the clock back, which would revive any expired part beside the new row.
#[test]
fn a_write_deletes_the_expired_rows_and_entries_that_it_replaces() {
    let (db, names) = open();
    names.put_with_ttl(&1, "Cy", Duration::ZERO).unwrap();
    names.put_with_ttl(&2, "Di", Duration::ZERO).unwrap();
    names.put(&1, "E").unwrap();
    names.put(&3, "DI").unwrap();

    let rows = db.find_keyspace("names").unwrap();
    let stored = |name: &str| db.find_keyspace(name).unwrap().iter().including_expired().count();
    let entries = |index: &str| stored(&crate::lsm::index_keyspace_name(rows.id(), index));
    assert_eq!((stored("names"), entries("name"), entries("letter")), (2, 2, 3));
}
