//! Which changes of a `Postcard` type open a map, and which are refused.

use crate::{DB, ErrorKind, MapDef, Postcard, Result, Unchecked};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

macro_rules! serde_types {
    ($($item:item)*) => {$(#[derive(Debug, Serialize, Deserialize)] $item)*};
}

serde_types! {
    struct Point { x: u32, y: u32 }
    struct Swapped { y: u32, x: u32 }
    struct Renamed { #[serde(alias = "x", alias = "a")] left: Id, top: u64 }
    struct Nested { point: Point }
    struct Longer { x: u32, y: u32, z: u32 }
    struct Padded { x: u32, y: u32, #[serde(deserialize_with = "or_default")] z: u32 }
    struct Id(u32);
    enum Role { Guest, Admin, Owner(u32) }
    enum MoreRoles { Visitor, Admin, Owner { id: u32 }, Bot }
    enum SwappedRoles { Admin, Guest, Owner(u32) }
    enum FewerRoles { Guest, Owner(u32) }
    enum Tree<T> { Node(Vec<Tree<T>>, T), Leaf }
}

fn or_default<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u32, D::Error> {
    Ok(u32::deserialize(deserializer).unwrap_or_default())
}

type Definition<V> = MapDef<'static, u8, V, Postcard>;

fn open() -> DB {
    DB::builder_in_memory().open().unwrap()
}

/// Stores `value`, and opens the map as `New`: first without a version, then with one.
fn reopen<Old: Serialize + DeserializeOwned, New: Serialize + DeserializeOwned>(value: &Old) -> [Result<()>; 2] {
    let db = open();
    [Definition::<New>::new("lenient"), Definition::new("strict").version(1)].map(|new| {
        let old = db.map(Definition::<Old>::new(new.name())).unwrap();
        old.raw().put([1], postcard::to_stdvec(value).unwrap()).unwrap();
        db.map(new).map(drop)
    })
}

#[test]
fn misreading_types_are_refused() {
    let point = Point { x: 1, y: 2 };
    let tree = Tree::Node(vec![Tree::Leaf], 8u16);
    let cases = [
        (reopen::<_, (u8, bool)>(&(true, 0u8)), "has u8 in place of bool"),
        (reopen::<_, (String, i64)>(&("Ada".to_owned(), 1000u64)), "has i64 in place of u64"),
        (reopen::<_, Swapped>(&point), "`x` has changed its position"),
        (reopen::<_, SwappedRoles>(&Role::Guest), "`Guest` has changed its position"),
        (reopen::<_, Tree<i16>>(&tree), "`value.Node` has i16"),
        (reopen::<_, BTreeMap<u8, Option<i8>>>(&BTreeMap::from([(1u8, Some(200u8))])), "has i8"),
        (reopen::<_, (Point, Role, Duration, [i32; 2])>(&(point, Role::Admin, Duration::ZERO, [3u32; 2])), "has i32"),
    ];
    for (results, message) in cases {
        for error in results.map(|result| result.expect_err(message)) {
            assert!(*error.kind() == ErrorKind::InvalidArgument && error.to_string().contains(message), "{error}");
        }
    }
}

#[test]
fn harmless_changes_open() {
    let point = Point { x: 1, y: 2 };
    let compatible = [
        reopen::<_, Renamed>(&point),
        reopen::<_, Nested>(&point),
        reopen::<_, [u32; 2]>(&point),
        reopen::<_, MoreRoles>(&Role::Owner(7)),
        reopen::<_, Role>(&MoreRoles::Admin),
        reopen::<_, Vec<u8>>(&"Ada".to_owned()),
        reopen::<_, Vec<(u8, Option<u8>)>>(&BTreeMap::from([(1u8, Some(200u8))])),
    ];
    for result in compatible.into_iter().flatten() {
        result.unwrap();
    }

    // These types read the stored value correctly, or reject it.
    let tolerated = [
        reopen::<_, Padded>(&point),
        reopen::<_, Id>(&Role::Admin),
        reopen::<_, Id>(&7u8),
        reopen::<_, FewerRoles>(&Role::Guest),
        reopen::<_, Longer>(&point),
    ];
    for [lenient, strict] in tolerated {
        lenient.unwrap();
        strict.unwrap_err();
    }
}

#[test]
fn a_type_without_names_does_not_erase_the_recorded_ones() {
    let db = open();
    db.map(Definition::<Point>::new("map")).unwrap().put(&1, &Point { x: 1, y: 2 }).unwrap();
    db.map(Definition::<[u32; 2]>::new("map")).unwrap();
    let seq = db.visible_seq();
    db.map(Definition::<Swapped>::new("map")).unwrap_err();
    db.migrate(Definition::<u32>::new("map").version(2)).from(1, |old: Swapped| old.x).open().unwrap_err();
    db.map(Definition::<Point>::new("map")).unwrap();
    db.map(MapDef::<u8, Swapped, Unchecked<Postcard>>::new("map")).unwrap();
    assert_eq!(db.visible_seq(), seq, "known shapes are not recorded again");
}

#[test]
fn a_map_from_an_earlier_release_adopts_a_type_that_reads_it() {
    let db = open();
    let unrecorded = db.map(MapDef::<u8, Point, Unchecked<Postcard>>::new("map")).unwrap();
    unrecorded.put(&1, &Point { x: 1, y: 2 }).unwrap();
    db.map(Definition::<Longer>::new("map")).unwrap();
    db.map(Definition::<Point>::new("map").version(1)).unwrap();
    db.map(Definition::<Swapped>::new("map")).unwrap_err();

    db.migrate(Definition::<Swapped>::new("map")).reset_shape().open().unwrap();
    db.map(Definition::<Point>::new("map")).unwrap_err();
}

#[test]
fn an_unversioned_map_drops_no_placeholder() {
    static DROPS: AtomicU32 = AtomicU32::new(0);
    serde_types! { struct Guard(u8); }
    impl Drop for Guard {
        fn drop(&mut self) {
            DROPS.fetch_add(1, Ordering::Relaxed);
        }
    }

    let db = open();
    db.map(Definition::<(Guard, u32)>::new("map")).unwrap();
    assert_eq!(DROPS.load(Ordering::Relaxed), 0);
    db.map(Definition::<(Guard, i32)>::new("map").version(1)).unwrap_err();
}

#[test]
fn handwritten_code_sees_no_invented_data() {
    static RESULTS: AtomicU32 = AtomicU32::new(0);
    #[derive(Debug, Serialize)]
    struct Email;
    impl<'de> Deserialize<'de> for Email {
        fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Email, D::Error> {
            let result = String::deserialize(deserializer);
            RESULTS.fetch_add(1, Ordering::Relaxed);
            result.map(|_| Email)
        }
    }
    serde_types! { struct User<T> { email: Email, pair: (Email, u8), age: T } }

    let db = open();
    db.map(Definition::<User<u8>>::new("map")).unwrap();
    let error = db.map(Definition::<User<i8>>::new("map").version(1)).unwrap_err();
    assert!(error.to_string().contains("`value.age` has i8"), "{error}");
    assert_eq!(RESULTS.load(Ordering::Relaxed), 0);
}
