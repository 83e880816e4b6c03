//! Which changes of a `Postcard` type open a map, and how a map without a schema gets one.

use crate::typed::message::MessageCodec;
use crate::typed::migrate_tests::{assert_fails, load_golden};
use crate::{DB, Error, ErrorKind, MapDef, Postcard, Result, Unchecked};
use postcard_schema::Schema;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

trait Stored: Serialize + DeserializeOwned + Schema + 'static {}

impl<V: Serialize + DeserializeOwned + Schema + 'static> Stored for V {}

macro_rules! stored_types {
    ($($item:item)*) => {$(
        #[derive(Debug, PartialEq, Serialize, Deserialize, Schema)]
        $item
    )*};
}

stored_types! {
    struct Point { x: u32, y: u32 }
    struct Swapped { y: u32, x: u32 }
    struct Renamed { left: u32, top: u64 }
    struct Shifted { y: u32, z: u32 }
    struct Wrapper<T>(T);
    struct Line { from: Point, to: Point }
    struct Reversed { to: Point, from: Point }

    enum Short { Open, Paid(u32) }
    enum Long { Open, Paid(u32), Void(u64) }
    enum Rival { Open, Paid(u32), Debt(i64) }
    enum Inserted { Open, Held(u32), Paid(u32) }
    enum Relabeled { New, Settled(u32) }
}

fn map<V: Stored>() -> MapDef<'static, u8, V, Postcard> {
    MapDef::new("map")
}

fn unchecked<V: Stored>() -> MapDef<'static, u8, V, Unchecked<Postcard>> {
    MapDef::new("map").version(1)
}

fn recorded_as<V: Stored>() -> DB {
    let db = DB::builder_in_memory().open().unwrap();
    db.map(map::<V>()).unwrap();
    db
}

/// Returns what each way to read a map says about a change from `Old` to `New`, which they all have to agree on.
fn change<Old: Stored, New: Stored>() -> Result<(), Error> {
    let dir = tempfile::tempdir().unwrap();
    let db = DB::builder(&dir).open().unwrap();
    drop(db.map(map::<Old>()).unwrap());
    let read_only = DB::builder(&dir).open_read_only().unwrap().map(map::<New>()).is_ok();
    let nested = recorded_as::<Option<Vec<(u8, Old)>>>().map(map::<Option<Vec<(u8, New)>>>()).is_ok();
    let step = recorded_as::<Old>().migrate(map::<u8>().version(2)).from(1, |_: New| 0u8).open().is_ok();

    let opened = db.map(map::<New>()).map(drop);
    assert_eq!([read_only, nested, step], [opened.is_ok(); 3]);
    opened
}

#[test]
fn misreading_types_are_refused() {
    assert_fails(change::<u64, i64>(), "`value` has i64 in place of u64");
    assert_fails(change::<u8, u16>(), "u16 in place of u8");
    assert_fails(change::<u64, u32>(), "u32 in place of u64");
    assert_fails(change::<f32, f64>(), "f64 in place of f32");
    assert_fails(change::<bool, Option<()>>(), "option in place of bool");
    assert_fails(change::<Point, Swapped>(), "`x` has changed its position");
    assert_fails(change::<Point, Shifted>(), "`y` has changed its position");
    assert_fails(change::<Line, Reversed>(), "`from` has changed its position");
    assert_fails(change::<Point, (u32, u32, u32)>(), "has gained a field");
    assert_fails(change::<[u8; 4], [u8; 3]>(), "has lost a field");
    assert_fails(change::<Long, Short>(), "has lost a variant");
    assert_fails(change::<Long, Rival>(), "`value.Debt` has i64 in place of u64");
    assert_fails(change::<Short, Inserted>(), "`Paid` has changed its position");
    assert_fails(change::<Vec<(u8, u8)>, BTreeMap<u8, u8>>(), "a map in place of a list");
}

#[test]
fn harmless_changes_open() {
    change::<Point, Renamed>().unwrap();
    change::<Point, (u32, Wrapper<u128>)>().unwrap();
    change::<Wrapper<i16>, i64>().unwrap();
    change::<Short, Long>().unwrap();
    change::<Short, Relabeled>().unwrap();
    change::<BTreeMap<String, u16>, BTreeMap<String, u32>>().unwrap();
}

#[test]
fn an_earlier_type_still_opens_and_the_record_covers_both() {
    let db = recorded_as::<Short>();
    db.map(map::<Long>()).unwrap().put(&1, &Long::Void(1000)).unwrap();
    let seq = db.visible_seq();
    assert_eq!(db.map(map::<Short>()).unwrap().get(&1).unwrap_err().kind(), &ErrorKind::Decode);
    assert_fails(db.map(map::<Rival>()), "i64 in place of u64");
    assert_eq!((db.map(map::<Long>()).unwrap().get(&1).unwrap(), db.visible_seq()), (Some(Long::Void(1000)), seq));

    let db = recorded_as::<Point>();
    db.map(map::<(u32, u32)>()).unwrap();
    assert_fails(db.map(map::<Swapped>()), "has changed its position");
}

#[test]
fn a_read_only_handle_notices_a_contradicting_schema() {
    let dir = tempfile::tempdir().unwrap();
    let db = DB::builder(&dir).open().unwrap();
    db.map(map::<Short>()).unwrap();
    let reader = DB::builder(&dir).open_read_only().unwrap();
    let (short, rival) = (reader.map(map::<Short>()).unwrap(), reader.map(map::<Rival>()).unwrap());

    db.map(map::<Long>()).unwrap().put(&1, &Long::Void(1000)).unwrap();
    reader.refresh().unwrap();
    assert_fails(rival.get(&1), "has changed its type");
    assert_eq!(short.get(&2).unwrap(), None);
}

#[test]
fn a_map_adopts_the_first_schema_that_decodes_all_its_rows() {
    let db = DB::builder_in_memory().open().unwrap();
    assert_fails(db.map(MapDef::<u8, u8, Unchecked<Postcard>>::new("map")), "add `.version(1)`");
    db.map(unchecked::<u64>())
        .unwrap()
        .ingest((0..=255).map(|key| (key, if key == 130 { 1 << 40 } else { 1 })))
        .unwrap();

    assert_eq!(assert_fails(db.map(map::<u32>()), "decodes all its rows").key(), Some(130u8));
    db.map(map::<u64>()).unwrap();
    assert_fails(db.map(map::<i64>()), "i64 in place of u64");
    assert_fails(db.map(unchecked::<i64>()), "it has a schema");
}

#[test]
fn a_reset_replaces_the_schema_only_if_the_rows_decode() {
    let db = recorded_as::<u64>();
    let live = db.map(map::<u64>()).unwrap();
    live.put(&1, &1000).unwrap();
    assert_fails(db.migrate(map::<i64>()).reset_shape().open(), "in use");
    drop(live);

    assert_fails(db.migrate(map::<String>()).reset_shape().open(), "decodes all its rows");
    assert_fails(db.map(map::<i64>()), "i64 in place of u64");
    db.migrate(map::<i64>()).reset_shape().open().unwrap();
    assert_fails(db.map(map::<u64>()), "u64 in place of i64");
    db.migrate(unchecked::<u64>()).reset_shape().open().unwrap();
    assert_eq!(db.map(unchecked::<u64>()).unwrap().get(&1).unwrap(), Some(1000));
}

#[test]
fn the_shapes_that_earlier_releases_recorded_are_checked_and_replaced() {
    fn released<V: Stored>() -> MapDef<'static, u32, Result<Option<V>, String>, Postcard> {
        MapDef::new("new").version(3)
    }

    for file in ["map_versioned.txt", "map_shape.txt"] {
        let db = load_golden(file);
        assert_fails(db.map(released::<(i64, u32)>()), "has i64 in place of u64");
        let map = db.map(released::<Duration>()).unwrap();
        assert_eq!(map.get(&1).unwrap(), Some(Ok(Some(Duration::from_secs(1)))));
        assert_fails(db.map(released::<(u32, u32)>()), "has u32 in place of u64");
    }
}

#[test]
fn a_message_is_accepted_unless_its_shape_contradicts_the_receiver() {
    let sender = MessageCodec::new::<Long, Postcard>();
    assert!(MessageCodec::new::<Short, Postcard>().check(sender.shape()).is_ok());
    assert!(MessageCodec::new::<Rival, Postcard>().check(sender.shape()).is_err());
    assert!(sender.check(MessageCodec::new::<Short, Postcard>().shape()).is_ok() && sender.check(b"\xff").is_err());
}
