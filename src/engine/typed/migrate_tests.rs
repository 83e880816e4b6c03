//! Migrations, moves, drops, and the calls that read a row before they write it.

use crate::base::fixtures::read_golden;
use crate::{DB, Error, ErrorKind, Index, KeyspaceOptions, Map, MapDef, Result, TransactionOptions, WriteBatch};
use std::time::Duration;

const V1: MapDef<u32, u32> = MapDef::new("map");
const V2: MapDef<u32, i64> = MapDef::new("map").version(2);
const V3: MapDef<u32, String> = MapDef::new("map").version(3);
const COPY: MapDef<i64, String> = MapDef::new("copy");
const BY_VALUE: Index<u32, u32> = Index::unique("value", |value| Some(*value));
const HOUR: Duration = Duration::from_secs(3600);

fn filled(rows: u32) -> DB {
    let db = DB::builder_in_memory().open().unwrap();
    let map = db.map(V1).unwrap();
    map.ingest((0..rows).map(|key| (key, key))).unwrap();
    map.put_with_ttl(&0, &0, HOUR).unwrap();
    db
}

fn to_v2(db: &DB) -> Result<Map<u32, i64>> {
    db.migrate(V2).from(1, |old: u32| -i64::from(old)).open()
}

fn padded(value: impl ToString) -> String {
    value.to_string() + &" ".repeat(150_000)
}

#[track_caller]
pub(super) fn assert_fails<T>(result: Result<T>, message: &str) -> Error {
    let error = result.err().expect(message);
    assert!(error.to_string().contains(message), "{error}");
    error
}

#[test]
fn migrations_go_up_and_down_and_keep_the_expiry() {
    for rows in [2, 60, 3000] {
        let db = filled(rows);
        assert_fails(db.map(V3), "is at version 1");
        for _ in 0..2 {
            let steps = db.migrate(V3).from(2, |old: i64| format!("{old:300}"));
            let map = steps.from(1, |old: u32| -i64::from(old)).open().unwrap();
            assert!(map.iter().map(Result::unwrap).eq((0..rows).map(|key| (key, format!("{:300}", -i64::from(key))))));
        }
        assert_fails(db.map(V1), "is at version 3");
        assert_fails(to_v2(&db), "no step from version 3");

        let map = db.migrate(V2).try_from(3, |new: String| Ok(new.trim().parse::<i64>()?)).open().unwrap();
        assert_eq!(map.multi_get([1, rows]).unwrap(), [Some(-1), None]);
        assert!(map.ttl(&0).unwrap().unwrap() < HOUR && map.ttl(&1).unwrap().is_none());
    }
}

#[test]
fn a_failing_migration_changes_nothing() {
    let db = filled(10);
    let seq = db.visible_seq();
    let first = || db.migrate(V3).from(1, |old: u32| i64::from(old));
    let rejects = first().try_from(2, |old: i64| if old < 9 { Ok(padded(old)) } else { Err("too large".into()) });
    let panics = first().from(2, |old: i64| if old < 9 { padded(old) } else { panic!("too large") });
    for (migration, kind) in [(rejects, ErrorKind::InvalidArgument), (panics, ErrorKind::Panicked)] {
        let error = assert_fails(migration.open(), "too large");
        assert_eq!((error.kind(), error.key()), (&kind, Some(9u32)));
    }
    assert_fails(first().open(), "no step from version 2");
    assert_fails(
        first().from(2, padded as fn(u64) -> String).open(),
        "returns `i64`, but version 2 has the type `u64`",
    );
    assert_fails(db.migrate(V2).from(1, |old: i32| i64::from(old)).open(), "`plain u32` values");
    assert_fails(db.migrate(V1).from(1, |old: u32| old).open(), "starts at the declared version");
    assert_fails(db.migrate(V1.version(2)).from(1, |old: u32| old % 9).with(BY_VALUE).open(), "rows 0 and 9");
    assert_fails(db.map(V1.version(0)), "versions start at 1");
    assert_eq!(db.visible_seq(), seq);

    db.map(V1).unwrap().raw().put([0, 0, 0, 5], "?").unwrap();
    assert_eq!(assert_fails(to_v2(&db), "cannot decode").key(), Some(5u32));
    assert_eq!(db.map(V1).unwrap().get(&5).unwrap_err().key(), Some(5u32));
}

#[test]
fn nothing_from_before_a_migration_reaches_the_map() {
    let dir = tempfile::tempdir().unwrap();
    let db = DB::builder(&dir).open().unwrap();
    let old = db.map(V1).unwrap();
    old.put(&1, &1).unwrap();
    let reader = DB::builder(&dir).open_read_only().unwrap();
    let read_only = reader.map(V1).unwrap();
    let snapshot = db.snapshot();
    let mut batch = WriteBatch::new();
    batch.map(&old).put(&2, &2).unwrap();
    let mut tx = db.transaction(TransactionOptions::default());
    tx.map(&old).put(&3, &3).unwrap();

    assert_fails(to_v2(&db), "in use");
    drop(old);
    let new = to_v2(&db).unwrap();
    assert_fails(snapshot.map(&new).get(&1), "began before");
    assert_fails(tx.map(&new).get(&1), "began before");
    assert_fails(tx.commit(), "began before");
    assert_fails(db.write(batch), "began before");
    assert_eq!(db.snapshot().map(&new).last().unwrap(), Some((1, -1)));

    assert_eq!(read_only.get(&1).unwrap(), Some(1));
    reader.refresh().unwrap();
    assert_fails(read_only.get(&1), "was migrated");
    assert_eq!(reader.map(V2).unwrap().get(&1).unwrap(), Some(-1));
}

fn move_rows(db: &DB, new_key: fn(u32) -> i64) -> Result<Map<i64, String>> {
    db.migrate(COPY).move_from(V1, COPY, |key, value, rows| Ok(rows.put(&new_key(key), &padded(value))?)).open()
}

#[test]
fn a_move_takes_every_entry_or_none() {
    let db = filled(10);
    let error = assert_fails(move_rows(&db, |key| (key % 9).into()), "new key 0");
    assert_eq!((error.kind(), error.key()), (&ErrorKind::Duplicate, Some(9u32)));
    assert_eq!((db.map_version("copy").unwrap(), db.map(V1).unwrap().len().unwrap()), (None, 10));

    let negate = || move_rows(&db, |key| -i64::from(key));
    db.map(COPY).unwrap().put(&1, "taken").unwrap();
    assert_fails(negate(), "not empty");
    db.map(COPY).unwrap().clear().unwrap();
    for _ in 0..2 {
        let map = negate().unwrap();
        assert!(map.iter().keys().map(Result::unwrap).eq(-9..=0) && map.ttl(&0).unwrap().is_some());
    }
    assert_fails(db.map(V1), "has moved to \"copy\"");

    let move_back = || db.migrate(V1).move_from(COPY, V1, |key, _, rows| Ok(rows.put(&(-key as u32), &0)?)).open();
    for _ in 0..2 {
        assert_eq!(move_back().unwrap().len().unwrap(), 10);
    }
    assert_fails(db.map(COPY), "has moved to");
    assert!(negate().unwrap().iter().keys().map(Result::unwrap).eq(-9..=0));

    assert!(db.drop_map(V1).unwrap());
    assert_eq!(db.map(V1).unwrap().len().unwrap(), 0);
}

#[test]
fn only_an_unused_map_of_the_given_version_is_dropped() {
    let db = filled(3);
    let map = db.migrate(V1).with(BY_VALUE).open().unwrap();
    assert_fails(db.drop_map(V1), "in use");
    drop(map);
    assert_eq!(*db.drop_map(V2).unwrap_err().kind(), ErrorKind::VersionMismatch { stored: 1, declared: 2 });

    let without_types = MapDef::<(), ()>::new("map");
    assert_eq!([db.drop_map(without_types).unwrap(), db.drop_map(V1).unwrap()], [true, false]);
    assert!(db.map(V3).unwrap().is_empty().unwrap());
    db.keyspace("copy", KeyspaceOptions::default()).unwrap();
    assert_fails(db.drop_map(COPY), "is not a map");
}

#[test]
fn update_keeps_the_expiry() {
    let db = filled(2);
    let map = db.map(V1).unwrap();
    let mut left = map.ttl(&0).unwrap().unwrap();
    for count in 1..20 {
        assert_eq!(map.update(&0, |old| Some(old? + 1)).unwrap(), Some(count));
        let before = std::mem::replace(&mut left, map.ttl(&0).unwrap().unwrap());
        assert!(left <= before);
    }

    let mut tx = db.transaction(TransactionOptions::default());
    tx.map(&map).put_with_ttl(&5, &5, HOUR).unwrap();
    for key in [0, 0, 5, 6] {
        tx.map(&map).update(&key, |_| Some(7)).unwrap();
    }
    tx.map(&map).update(&1, |_| None).unwrap();
    tx.commit().unwrap();
    assert_eq!([0, 5, 6].map(|key| map.ttl(&key).unwrap().is_some()), [true, true, false]);
    assert_eq!([0, 1].map(|key| map.put_if_absent(&key, &9).unwrap()), [false, true]);
}

#[test]
fn prefix_ranges_include_or_exclude_whole_prefixes() {
    use std::ops::Bound::{Excluded, Unbounded};
    let db = filled(0);
    let pairs = db.map(MapDef::<(u8, u8), ()>::new("pairs")).unwrap();
    pairs.ingest([(1, 0), (1, 255), (2, 0), (255, 255)].map(|key| (key, ()))).unwrap();
    assert_eq!([pairs.prefix_range((1,)..(2,)).count(), pairs.prefix_range((1,)..=(255,)).count()], [2, 4]);
    assert_eq!([1, 255].map(|first| pairs.prefix_range((Excluded((first,)), Unbounded)).count()), [2, 0]);

    let words = db.map(MapDef::<String, ()>::new("words")).unwrap();
    words.ingest(["ada", "bob", "cy"].map(|word| (word, ()))).unwrap();
    assert_eq!(words.prefix_range("a"..="b").count(), 2);
}

#[cfg(feature = "serde-json")]
#[test]
fn an_ingest_with_a_rejected_value_loads_nothing() {
    let map = filled(0).map(MapDef::<u8, f64, crate::Json>::new("floats")).unwrap();
    assert_fails(map.ingest([(1, 0.5), (2, f64::NAN)]), "cannot encode");
    assert!(map.is_empty().unwrap());
}

/// Stores the entries of a golden file, whose keyspaces get the IDs that its records name.
pub(super) fn load_golden(file: &str) -> DB {
    fn unescape(text: &str) -> Vec<u8> {
        let mut chunks = text.split("\\x");
        let first = chunks.next().unwrap().bytes();
        let escaped = |chunk: &str| [&[u8::from_str_radix(&chunk[..2], 16).unwrap()], &chunk.as_bytes()[2..]].concat();
        first.chain(chunks.flat_map(escaped)).collect()
    }

    let db = DB::builder_in_memory().open().unwrap();
    db.keyspace("map", KeyspaceOptions::default()).unwrap();
    let mut keyspace = db.catalog().unwrap();
    let golden = String::from_utf8(read_golden(file)).unwrap();
    for line in golden.lines() {
        match line.split_once(" = ") {
            Some((key, value)) => keyspace.put(unescape(key), unescape(value)).unwrap(),
            None => keyspace = db.internal_keyspace(line.trim_matches(['[', ']'])).unwrap(),
        }
    }
    db
}

#[test]
fn a_migration_that_release_0_4_0_left_half_done_is_finished() {
    // Two of the four rows are at version 2, whose values are strings.
    let db = load_golden("map_migrating.txt");
    assert_fails(db.map(V1), "partly migrated");
    assert_fails(to_v2(&db), "`plain string`");
    let map = db.migrate(V3).from(1, |old: u32| padded(old)).from(2, |old: String| format!("{}!", old.trim()));
    assert!(map.open().unwrap().iter().map(|entry| entry.unwrap().1).eq(["0!", "1!", "2!", "3!"]));

    db.keyspace("copy", KeyspaceOptions::default()).unwrap().put([0; 8], "untyped").unwrap();
    assert_fails(db.migrate(COPY.version(2)).from(1, |old: String| old).open(), "unknown version");
}

#[test]
fn indexes_that_release_0_4_0_built_are_kept_and_maintained() {
    const IS_ODD: Index<u32, bool> = Index::new("odd", |value| Some(value % 2 == 1)).version(2);
    let db = load_golden("map_indexed.txt");
    let id = |name| db.find_keyspace(name).unwrap().id();
    let old_id = id("__aidb_index/1/value");

    let map = db.migrate(V1).with(BY_VALUE).with(IS_ODD).open().unwrap();
    map.put(&1, &2).unwrap();
    assert_eq!((map.by(BY_VALUE).get(&1).unwrap(), map.by(IS_ODD).get_all(&false).count()), (None, 2));
    assert_eq!((map.check_indexes().unwrap().is_ok(), id("__aidb_index/1/value")), (true, old_id));
}

/// Compares the entries of some keyspaces with a golden file.
#[cfg(feature = "postcard")]
fn assert_golden(db: &DB, file: &str, keyspaces: &[&str]) {
    let mut lines = Vec::new();
    for name in keyspaces {
        lines.push(format!("[{name}]"));
        let entries = db.find_keyspace(name).unwrap().iter().map(Result::unwrap);
        lines.extend(
            entries.map(|row| format!("{} = {}", row.key.escape_ascii(), row.value.trim_ascii().escape_ascii())),
        );
    }
    let golden = String::from_utf8(read_golden(file)).unwrap();
    assert!(golden.lines().eq(&lines), "{file} differs from:\n{}\n", lines.join("\n"));
}

#[test]
fn the_reverse_index_of_release_0_5_0_is_kept_and_maintained() {
    const IS_ODD: Index<u32, bool> = Index::new("odd", |value| Some(value % 2 == 1)).version(2);
    let db = load_golden("map_reverse_index.txt");
    let ids = || ["value", "odd", "by row"].map(|name| db.find_keyspace("map").unwrap().find_index(name).unwrap().id());
    let old_ids = ids();

    let map = db.migrate(V1).with(BY_VALUE).with(IS_ODD).open().unwrap();
    map.put(&1, &2).unwrap();
    assert_eq!((map.check_indexes().unwrap().is_ok(), map.by(BY_VALUE).get(&1).unwrap(), ids()), (true, None, old_ids));
}

#[cfg(feature = "postcard")]
#[test]
fn a_schema_and_a_fill_match_the_golden_file() {
    let db = filled(2);
    let new = MapDef::<u32, Result<Option<Duration>, String>, crate::Postcard>::new("new").version(3);
    let fill = db
        .migrate(new)
        .convert(V1, new, |key, value, rows| Ok(rows.put(&key, &Ok(Some(Duration::from_secs(value.into()))))?));
    fill.open().unwrap();
    assert_golden(&db, "map_schema.txt", &["__aidb_maps", "map", "new"]);
}
