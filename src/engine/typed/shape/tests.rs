//! Which changes of a `Postcard` type open a map, and which are refused.

use super::emit::emit;
use super::merge::Merge;
use super::walker::Walker;
use super::{SAMPLE_ROWS, Shape, ShapeGraph, StoredShapes, TraceLimits};
use crate::typed::Codec;
use crate::typed::fingerprint::KnownLayouts;
use crate::{DB, ErrorKind, Index, MapDef, Postcard, Result, Unchecked, WriteBatch};
use proptest::prelude::*;
use serde::de::{DeserializeOwned, Error, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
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
    #[serde(transparent)]
    struct Wrapped(u32);
    struct Account<T> { name: String, limit: Option<T> }
}

/// Two fields, with a handwritten visitor.
#[derive(Debug, Serialize)]
struct Money<T>(u64, T);

/// A tag, and then an unsigned or a signed number as the tag says.
#[derive(Debug, PartialEq)]
struct Tagged(i64);

struct Handwritten<T>(PhantomData<T>);

impl<'de, T: Deserialize<'de>> Visitor<'de> for Handwritten<Money<T>> {
    type Value = Money<T>;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("an amount")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut fields: A) -> Result<Money<T>, A::Error> {
        fields.next_element()?.zip(fields.next_element()?).map(|(a, b)| Money(a, b)).ok_or(Error::custom("too short"))
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Money<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_struct("Money", &["cents", "rest"], Handwritten::<Self>(PhantomData))
    }
}

impl<'de> Visitor<'de> for Handwritten<Tagged> {
    type Value = Tagged;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a tagged number")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut fields: A) -> Result<Tagged, A::Error> {
        let number = match fields.next_element()? {
            Some(true) => fields.next_element()?,
            _ => fields.next_element::<u64>()?.map(|number| number as i64),
        };
        number.map(Tagged).ok_or(Error::custom("too short"))
    }
}

impl<'de> Deserialize<'de> for Tagged {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_tuple(2, Handwritten::<Self>(PhantomData))
    }
}

impl Serialize for Tagged {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match u64::try_from(self.0) {
            Ok(number) => (false, number).serialize(serializer),
            Err(_) => (true, self.0).serialize(serializer),
        }
    }
}

/// Stands for a type whose `Deserialize` takes a lock.
#[derive(Debug, PartialEq, Serialize)]
struct Counted<T>(T);

thread_local!(static DECODES: Cell<u64> = const { Cell::new(0) });

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Counted<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        DECODES.set(DECODES.get() + 1);
        T::deserialize(deserializer).map(Counted)
    }
}

fn count_decodes(action: impl FnOnce()) -> u64 {
    DECODES.set(0);
    action();
    DECODES.get()
}

fn or_default<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u32, D::Error> {
    Ok(u32::deserialize(deserializer).unwrap_or_default())
}

type Definition<V> = MapDef<'static, u8, V, Postcard>;

fn open() -> DB {
    DB::builder_in_memory().open().unwrap()
}

fn trace<V: Serialize + DeserializeOwned>(value: &[u8]) -> (ShapeGraph, bool) {
    let trace = (Shape::of::<V, false>().trace)(value, TraceLimits::DEFAULT);
    (trace.parts, trace.is_decoded)
}

/// Stores `value`, and opens and reads the map as `New`: first without a version, then with one.
fn reopen<Old: Serialize + DeserializeOwned, New: Serialize + DeserializeOwned>(value: &Old) -> [Result<()>; 2] {
    let db = open();
    [Definition::<New>::new("lenient"), Definition::new("strict").version(1)].map(|new| {
        let old = db.map(Definition::<Old>::new(new.name())).unwrap();
        old.put(&1, value).unwrap();
        let map = db.map(new)?;
        match map.get(&1) {
            Err(error) if error.to_string().contains("written with another type") => Err(error),
            _ => Ok(()),
        }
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
        (reopen::<_, Vec<Swapped>>(&Some(Point { x: 1, y: 2 })), "has list in place of option"),
        (reopen::<_, (Money<u8>, i64)>(&(250u64, 1u8, 1000u64)), "has i64 in place of u64"),
        (reopen::<_, Money<i64>>(&Money(250, 1000u64)), "has i64 in place of u64"),
        (reopen::<_, (Wrapped, i64)>(&(Wrapped(1), 1000u64)), "has i64 in place of u64"),
        (reopen::<_, (u8, u8)>(&Some(5u8)), "has u8 in place of option"),
        (reopen::<_, SwappedRoles>(&Role::Guest), "`Guest` has changed its position"),
        (reopen::<_, Tree<i16>>(&tree), "`value.Node` has i16"),
        (reopen::<_, BTreeMap<u8, Option<i8>>>(&BTreeMap::from([(1u8, Some(200u8))])), "has i8"),
        (reopen::<_, (Point, Role, Duration, [i32; 2])>(&(point, Role::Admin, Duration::ZERO, [3u32; 2])), "has i32"),
    ];
    for (results, message) in cases {
        for error in results.map(|result| result.expect_err(message)) {
            assert!(error.to_string().contains(message), "{error}");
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
        reopen::<_, FewerRoles>(&Role::Guest),
        reopen::<_, Money<u32>>(&point),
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
        reopen::<_, Option<String>>(&0u8),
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

type Accounts<T> = MapDef<'static, u64, Account<T>, Postcard>;
type Limits = MapDef<'static, u64, Option<i64>, Postcard>;
const RARE_KEY: u64 = 2 * SAMPLE_ROWS;

/// Fills a map so that only `RARE_KEY`, which no sample reaches, has a limit.
fn fill(db: &DB, definition: Accounts<u64>) {
    let accounts = db.map(definition).unwrap();
    let mut batch = WriteBatch::new();
    for id in 0..2 * RARE_KEY {
        batch
            .map(&accounts)
            .put(&id, &Account { name: "Ada".into(), limit: (id == RARE_KEY).then_some(1000) })
            .unwrap();
    }
    db.write(batch).unwrap();
}

#[track_caller]
fn assert_misread<T>(result: Result<T>, kind: ErrorKind) {
    let error = result.map(drop).unwrap_err();
    assert!(*error.kind() == kind && error.to_string().contains("`value.limit` has i64 in place of u64"), "{error}");
}

#[test]
fn a_part_outside_the_sample_is_checked_when_it_is_used() {
    for version in [None, Some(1)] {
        fn definition<T: Serialize + DeserializeOwned>(version: Option<u32>) -> Accounts<T> {
            version.map_or(MapDef::new("map"), |version| MapDef::new("map").version(version))
        }
        let dir = tempfile::tempdir().unwrap();
        fill(&DB::builder(&dir).open().unwrap(), definition(version));

        let db = DB::builder(&dir).open().unwrap();
        let signed = db.map(definition::<i64>(version)).unwrap();
        assert_eq!(signed.get(&0).unwrap().unwrap().limit, None);
        assert_misread(signed.get(&RARE_KEY), ErrorKind::Decode);
        assert_misread(signed.update(&RARE_KEY, |account| account), ErrorKind::Decode);
        assert_misread(signed.put(&0, &Account { name: "Bob".into(), limit: Some(-1) }), ErrorKind::InvalidArgument);
        assert_eq!(signed.iter().filter(Result::is_err).count(), 1);
        let reader = DB::builder(&dir).open_read_only().unwrap();
        assert_misread(reader.map(definition::<i64>(version)).unwrap().get(&RARE_KEY), ErrorKind::Decode);
        drop(signed);

        let by_limit = Index::new("limit", |account: &Account<i64>| account.limit);
        assert_misread(db.indexed(definition(version)).with(by_limit).open(), ErrorKind::Decode);
        let migration = db.migrate(Limits::new("map").version(2)).from(1, |old: Account<i64>| old.limit);
        assert_misread(migration.open(), ErrorKind::Decode);
        let copied = db.copy_map(definition::<i64>(version), Limits::new("copy"), |id, old| (id, old.limit));
        assert_misread(copied, ErrorKind::Decode);
        assert_eq!(db.map(definition::<u64>(version)).unwrap().get(&RARE_KEY).unwrap().unwrap().limit, Some(1000));
    }
}

#[test]
fn other_handles_see_a_part_that_is_recorded_later() {
    let dir = tempfile::tempdir().unwrap();
    let db = DB::builder(&dir).open().unwrap();
    let unsigned = db.map(Accounts::<u64>::new("map")).unwrap();
    unsigned.put(&0, &Account { name: "Ada".into(), limit: None }).unwrap();
    let signed = db.map(Accounts::<i64>::new("map")).unwrap();
    let reader = DB::builder(&dir).open_read_only().unwrap();
    let remote = reader.map(Accounts::<i64>::new("map")).unwrap();

    unsigned.put(&1, &Account { name: "Bob".into(), limit: Some(1000) }).unwrap();
    reader.refresh().unwrap();
    assert_misread(signed.get(&1), ErrorKind::Decode);
    assert_misread(remote.get(&1), ErrorKind::Decode);
}

#[test]
fn another_type_takes_over_an_unversioned_map_once_no_row_has_the_old_one() {
    let db = open();
    fill(&db, MapDef::new("map"));
    let unsigned = db.map(Accounts::<u64>::new("map")).unwrap();
    let signed = db.map(Accounts::<i64>::new("map")).unwrap();
    let eve = Account { name: "Eve".into(), limit: Some(-1) };
    assert_misread(signed.put(&2, &eve), ErrorKind::InvalidArgument);

    unsigned.delete(&RARE_KEY).unwrap();
    signed.put(&2, &eve).unwrap();
    unsigned.get(&2).unwrap_err();
}

#[test]
fn a_versioned_map_refuses_another_type_even_before_the_first_one_commits() {
    let db = open();
    let unsigned = db.map(Accounts::<u64>::new("map").version(1)).unwrap();
    let signed = db.map(Accounts::<i64>::new("map").version(1)).unwrap();
    let mut batch = WriteBatch::new();
    batch.map(&unsigned).put(&1, &Account { name: "Ada".into(), limit: Some(6) }).unwrap();

    assert_misread(signed.put(&2, &Account { name: "Bob".into(), limit: Some(-1) }), ErrorKind::InvalidArgument);
    db.write(batch).unwrap();
    assert_misread(signed.get(&1), ErrorKind::Decode);
}

#[test]
fn types_that_both_write_an_unversioned_map_share_it() {
    let dir = tempfile::tempdir().unwrap();
    let assert_own_rows_read = |db: &DB| {
        assert_eq!(db.map(Accounts::<u64>::new("map")).unwrap().get(&1).unwrap().unwrap().limit, Some(6));
        assert_eq!(db.map(Accounts::<i64>::new("map")).unwrap().get(&2).unwrap().unwrap().limit, Some(-1));
    };
    let db = DB::builder(&dir).open().unwrap();
    let unsigned = db.map(Accounts::<u64>::new("map")).unwrap();
    let signed = db.map(Accounts::<i64>::new("map")).unwrap();
    unsigned.put(&1, &Account { name: "Ada".into(), limit: Some(6) }).unwrap();
    assert_misread(signed.get(&1), ErrorKind::Decode);

    db.map(MapDef::<u64, f32, Postcard>::new("map")).unwrap();
    signed.put(&2, &Account { name: "Bob".into(), limit: Some(-1) }).unwrap();
    assert_own_rows_read(&db);

    drop((unsigned, signed, db));
    assert_own_rows_read(&DB::builder(&dir).open().unwrap());
}

#[test]
fn a_type_does_not_take_over_from_rows_in_an_open_batch_or_transaction() {
    let ada = || Account { name: "Ada".into(), limit: Some(6) };
    for case in 0..3 {
        let db = open();
        let unsigned = db.map(Accounts::<u64>::new("map")).unwrap();
        let (mut batch, mut transaction) = (WriteBatch::new(), db.transaction(Default::default()));
        match case {
            0 => batch.append(&{
                let mut part = WriteBatch::new();
                part.map(&unsigned).put(&1, &ada()).unwrap();
                part
            }),
            1 => transaction.map(&unsigned).put(&1, &ada()).unwrap(),
            _ => drop(transaction.map(&unsigned).update(&1, |_| Some(ada())).unwrap()),
        }

        let signed = db.map(Accounts::<i64>::new("map")).unwrap();
        signed.put(&2, &Account { name: "Bob".into(), limit: Some(-1) }).unwrap();
        transaction.commit().unwrap();
        db.write(batch).unwrap();
        assert_eq!(unsigned.get(&1).unwrap().unwrap().limit, Some(6));
        assert_eq!(signed.get(&2).unwrap().unwrap().limit, Some(-1));
    }
}

#[test]
fn opening_an_unversioned_map_runs_no_application_code() {
    let dir = tempfile::tempdir().unwrap();
    let definition = Accounts::<Counted<u64>>::new("map");
    let account = Account { name: "Ada".into(), limit: Some(Counted(7)) };
    DB::builder(&dir).open().unwrap().map(definition).unwrap().put(&1, &account).unwrap();

    let db = DB::builder(&dir).open().unwrap();
    assert_eq!(count_decodes(|| drop(db.map(definition).unwrap())), 0);
    assert_misread(db.map(Accounts::<i64>::new("map")).unwrap().get(&1), ErrorKind::Decode);
}

#[test]
fn an_unchecked_map_drops_no_copy() {
    static DROPS: AtomicU32 = AtomicU32::new(0);
    serde_types! { struct Guard(u64); }
    impl Drop for Guard {
        fn drop(&mut self) {
            DROPS.fetch_add(1, Relaxed);
        }
    }

    let db = open();
    let account = Account { name: "Ada".into(), limit: Some(Guard(7)) };
    let accounts = db.map(MapDef::<u64, Account<Guard>, Unchecked<Postcard>>::new("map").version(1)).unwrap();
    accounts.put(&1, &account).unwrap();
    assert_eq!(DROPS.load(Relaxed), 0);
    assert_misread(db.map(Accounts::<i64>::new("map").version(1)), ErrorKind::InvalidArgument);
}

#[test]
fn an_unchecked_map_records_new_parts_without_decoding() {
    type Rows<T> = MapDef<'static, u8, (Vec<Counted<Tagged>>, Account<T>), Unchecked<Postcard>>;

    let db = open();
    let map = db.map(Rows::<u64>::new("map").version(1)).unwrap();
    let row = |name: String, limit| (vec![Counted(Tagged(1)), Counted(Tagged(-1))], Account { name, limit });
    map.put(&1, &row("a".repeat(5 << 20), None)).unwrap();
    map.put(&1, &row("Ada".into(), None)).unwrap();
    map.put(&2, &row("Bob".into(), Some(1000))).unwrap();
    assert_eq!(DECODES.get(), 0);

    assert_misread(db.map(Rows::<i64>::new("map").version(1)).unwrap().get(&2), ErrorKind::Decode);
    assert_eq!(map.get(&2).unwrap().unwrap().1.limit, Some(1000));
}

#[test]
fn tracing_a_deep_value_stops_at_a_fixed_depth() {
    serde_types! { enum Chain { Link(Box<Chain>), End(u8) } }
    for (depth, layouts) in [(100, 2), (300, 1)] {
        let value = [vec![0; depth], vec![1, 7]].concat();
        let (parts, is_decoded) = trace::<Chain>(&value);
        assert!(is_decoded && parts.groups[1].layouts.len() == layouts, "{parts:?}");
    }
}

#[test]
fn a_part_that_only_deep_levels_use_is_checked() {
    serde_types! { enum Chain<T> { Link(Box<Chain<T>>), End(T) } }
    for depth in [200, 600] {
        let chain = (0..depth).fold(Chain::End(1000u64), |chain, _| Chain::Link(chain.into()));
        for result in reopen::<_, Chain<u64>>(&chain) {
            result.unwrap();
        }
        for error in reopen::<_, Chain<i64>>(&chain).map(Result::unwrap_err) {
            assert!(error.to_string().contains("has i64 in place of u64"), "{error}");
        }
    }

    let value = [vec![0; 20_000], vec![1, 7]].concat();
    let parts = Shape::of::<Chain<u64>, false>().trace_deep(&value, TraceLimits::DEFAULT).unwrap().parts;
    assert!(parts.is_complete() && parts.covers(&value));
}

#[test]
fn jobs_record_what_they_write() {
    let db = open();
    fill(&db, MapDef::new("map"));
    let migration = db.migrate(Accounts::<u64>::new("map").version(2));
    migration.from(1, |old: Account<u64>| old).open().unwrap();
    let signed = |name| db.map(Accounts::<i64>::new(name).version(2))?.get(&RARE_KEY);
    assert_misread(signed("map"), ErrorKind::Decode);

    let [old, new] = ["map", "copy"].map(|name| Accounts::<u64>::new(name).version(2));
    db.copy_map(old, new, |id, account| (id, account)).unwrap();
    assert_misread(signed("copy"), ErrorKind::Decode);
}

#[test]
fn a_map_without_a_record_is_sampled_and_then_extended_by_reads() {
    fn rows<T, C: Codec<(Counted<Tagged>, Account<T>)>>(
        is_versioned: bool,
    ) -> MapDef<'static, u64, (Counted<Tagged>, Account<T>), C> {
        if is_versioned { MapDef::new("map").version(1) } else { MapDef::new("map") }
    }
    let row = |id| {
        let account = Account { name: "Ada".into(), limit: (id == RARE_KEY).then_some(1000) };
        (id, (Counted(Tagged(if id == RARE_KEY + 1 { -1 } else { 1 })), account))
    };

    for is_versioned in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let open = || DB::builder(&dir).open().unwrap();
        open().map(rows::<u64, Unchecked<Postcard>>(false)).unwrap().ingest((0..8 * RARE_KEY).map(row)).unwrap();

        let unsigned = || open().map(rows::<u64, Postcard>(is_versioned)).unwrap();
        let decodes = count_decodes(|| drop(unsigned().get(&0).unwrap()));
        assert!(decodes < 3 * SAMPLE_ROWS, "{decodes}");

        unsigned().get(&RARE_KEY).unwrap();
        assert_misread(open().map(rows::<i64, Postcard>(is_versioned)).unwrap().get(&RARE_KEY), ErrorKind::Decode);
        // The sample has missed this layout.
        assert_eq!(unsigned().get(&(RARE_KEY + 1)).unwrap().unwrap().0.0, Tagged(-1));
    }
}

#[test]
fn an_unchecked_map_refuses_a_change_to_a_part_that_was_never_read() {
    type Rows<T> = MapDef<'static, u64, (Money<u8>, Account<T>), Unchecked<Postcard>>;
    fn row<T>(limit: Option<T>) -> (Money<u8>, Account<T>) {
        (Money(1, 2), Account { name: "Ada".into(), limit })
    }
    let db = open();
    db.map(Rows::<u64>::new("map").version(1)).unwrap().put(&1, &row(Some(1000))).unwrap();

    let signed = db.map(Rows::<i64>::new("map").version(1)).unwrap();
    assert_misread(signed.get(&1), ErrorKind::Decode);

    // A write cannot tell the changed type from one with two layouts. Nothing shows which type a row has after that.
    signed.put(&2, &row(Some(-1))).unwrap();
    assert_misread(signed.get(&1), ErrorKind::Decode);
    let unsigned = db.map(Rows::<u64>::new("map").version(1)).unwrap();
    let checked = db.map(MapDef::<u64, (Money<u8>, Account<u64>), Postcard>::new("map")).unwrap();
    unsigned.put(&3, &row(None)).unwrap();
    checked.put(&4, &row(Some(1))).unwrap_err();
    assert_eq!(*unsigned.get(&2).unwrap_err().kind(), ErrorKind::Decode);
    assert_eq!(*checked.get(&2).unwrap_err().kind(), ErrorKind::Decode);
    assert_eq!(unsigned.get(&3).unwrap().unwrap().1.limit, None);

    // The write cannot tell that a variant has moved, so it must not make the reads trust the type.
    type Roles<T> = MapDef<'static, u64, (Wrapped, T), Unchecked<Postcard>>;
    db.map(Roles::<Role>::new("roles").version(1)).unwrap().put(&1, &(Wrapped(1), Role::Guest)).unwrap();
    let swapped = db.map(Roles::<SwappedRoles>::new("roles").version(1)).unwrap();
    swapped.put(&2, &(Wrapped(1), SwappedRoles::Admin)).unwrap();
    assert_eq!(*swapped.get(&1).unwrap_err().kind(), ErrorKind::Decode);
}

#[test]
fn an_unchecked_map_accepts_a_type_that_reads_by_other_layouts_than_it_has_written() {
    fn narrow<S: serde::Serializer>(number: &u32, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_u8(*number as u8)
    }
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Narrow(#[serde(serialize_with = "narrow")] u32);
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Short(u8, #[serde(skip_serializing_if = "is_zero", deserialize_with = "or_default")] u32);
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct ShortNamed {
        #[serde(skip_serializing_if = "is_zero", deserialize_with = "or_default")]
        last: u32,
    }
    fn is_zero(number: &u32) -> bool {
        *number == 0
    }

    /// The same process writes both values, or each has its own. The first may have been read before the second.
    fn check<V: Serialize + DeserializeOwned + PartialEq + std::fmt::Debug>(values: [V; 2]) {
        let definition = MapDef::<u8, Counted<V>, Unchecked<Postcard>>::new("map").version(1);
        let values = values.map(Counted);
        for (chunk, is_read) in [(2, false), (2, true), (1, false), (1, true)] {
            let dir = tempfile::tempdir().unwrap();
            let open = || DB::builder(&dir).open().unwrap().map(definition).unwrap();
            let rows = Vec::from_iter((0..).zip(&values));
            for rows in rows.chunks(chunk) {
                let map = open();
                for (key, value) in rows {
                    assert_eq!(count_decodes(|| map.put(key, *value).unwrap()), 0, "{value:?}");
                    assert!(!is_read || map.get(key).unwrap().as_ref() == Some(*value));
                }
            }
            for (key, value) in rows.into_iter().rev() {
                assert_eq!(open().get(&key).unwrap().as_ref(), Some(value));
            }
        }
    }
    check([Tagged(2), Tagged(-2)]);
    check([Narrow(1), Narrow(2)]);
    check([ShortNamed { last: 0 }, ShortNamed { last: 7 }]);
    check([Short(1, 7), Short(1, 0)]);
    check([Short(1, 0), Short(1, 7)]);
}

#[test]
fn jobs_do_not_decode_what_they_write_to_an_unchecked_map() {
    type Rows<V> = MapDef<'static, u8, V, Unchecked<Postcard>>;
    type New<T> = (Counted<Tagged>, Account<T>);
    let convert = |old: i64| (Counted(Tagged(old)), Account { name: "Ada".into(), limit: u64::try_from(old).ok() });
    let db = open();
    for name in ["migrated", "old"] {
        db.map(Rows::<i64>::new(name).version(1)).unwrap().ingest([(1, -2), (2, 1000)]).unwrap();
    }

    let [migrated, copied] = ["migrated", "copied"].map(|name| Rows::<New<u64>>::new(name).version(2));
    let decodes = count_decodes(|| {
        db.migrate(migrated).from(1, convert).open().unwrap();
        db.copy_map(Rows::<i64>::new("old").version(1), copied, |key, old| (key, convert(old))).unwrap();
    });
    assert_eq!(decodes, 0);

    for definition in [migrated, copied] {
        let signed = db.map(Rows::<New<i64>>::new(definition.name()).version(2));
        assert_misread(signed.unwrap().get(&2), ErrorKind::Decode);
        let numbers = db.map(definition).unwrap().iter().map(|row| row.unwrap().1.0.0.0);
        assert_eq!(Vec::from_iter(numbers), [-2, 1000]);
    }
}

#[test]
fn a_value_emits_the_parts_that_it_is_read_by() {
    fn check<V: Serialize + DeserializeOwned>(value: V) {
        let bytes = postcard::to_vec(&value).unwrap();
        let (emitted, (traced, _)) = (super::emit::emit(&value), trace::<V>(&bytes));
        let merge = super::merge::Merge::of(&traced, &emitted);
        assert!(emitted.covers(&bytes) && merge.conflict.is_none() && !merge.adds_layouts, "{emitted:?}");
        assert!(!emitted.conflicts_with(&traced));
    }
    let point = || Point { x: 1, y: 2 };
    check((true, 1u8, -1i8, 300u16, -300i128, 0.5f32, 0.5f64, 'é', (), "Ada".to_owned(), vec![1u8, 200]));
    check(Tree::Node(vec![Tree::Leaf, Tree::Node(vec![], Some(Id(1)))], None));
    check(BTreeMap::from([((1u8, "a".to_owned()), Nested { point: point() })]));
    check([MoreRoles::Bot, MoreRoles::Owner { id: 7 }]);
    check((Duration::ZERO, 1..2, Ok::<_, u8>(Box::new(point())), std::net::IpAddr::from([1, 2, 3, 4])));
    check((Money(1, Wrapped(2)), vec![(); 3]));
}

#[test]
fn a_walker_accepts_exactly_the_short_values_that_its_graph_covers() {
    fn check<V: Serialize + DeserializeOwned>() {
        let digits =
            |len, number: u32| Vec::from_iter((0..len).map(|at| [0, 1, 2, 0x81][(number >> (2 * at)) as usize % 4]));
        let values = Vec::from_iter((0..6).flat_map(|len| (0..4u32.pow(len)).map(move |number| digits(len, number))));
        for (graph, _) in values.iter().map(|value| trace::<V>(value)).filter(|trace| trace.1).step_by(3) {
            let walker = Walker::new(&graph);
            // The walker may leave an overlong number, which postcard never writes, to the graph.
            let is_overlong = |value: &[u8]| value.windows(2).any(|pair| pair == [0x81, 0]);
            for value in &values {
                let (is_accepted, is_covered) = (walker.accepts(value), graph.covers(value));
                assert!(is_accepted == is_covered || is_covered && is_overlong(value), "{value:?}, {graph:?}");
            }
        }
    }
    check::<Vec<Tree<Option<(i8, Role)>>>>();
    check::<(Vec<Role>, Option<u32>)>();
    check::<(Vec<(u8, bool)>, String)>();
    check::<Vec<(Option<Role>, u16)>>();
    check::<(Option<f32>, Vec<Option<u8>>)>();
}

#[test]
fn a_type_may_choose_its_layout_by_the_data() {
    let dir = tempfile::tempdir().unwrap();
    let definition = Definition::<(Tagged, Option<Tagged>)>::new("map").version(1);
    for number in [2, -2, 4, -4] {
        let db = DB::builder(&dir).open().unwrap();
        let map = db.map(definition).unwrap();
        for number in [number, -number] {
            map.put(&1, &(Tagged(number), Some(Tagged(-number)))).unwrap();
            assert_eq!(map.get(&1).unwrap(), Some((Tagged(number), Some(Tagged(-number)))));
        }
    }
}

#[test]
fn a_type_may_read_nothing_after_a_tag() {
    #[derive(Debug, PartialEq, Serialize)]
    struct Maybe(bool, #[serde(skip_serializing_if = "Vec::is_empty")] Vec<u8>);
    impl<'de> Visitor<'de> for Handwritten<Maybe> {
        type Value = Maybe;

        fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("a tag")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut fields: A) -> Result<Maybe, A::Error> {
            let tag = fields.next_element()? == Some(true);
            Ok(Maybe(tag, if tag { fields.next_element()?.unwrap_or_default() } else { Vec::new() }))
        }
    }
    impl<'de> Deserialize<'de> for Maybe {
        fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
            deserializer.deserialize_tuple(2, Handwritten::<Self>(PhantomData))
        }
    }

    fn check<C: Codec<Maybe>>() {
        for keys in [[0, 1], [1, 0]] {
            let dir = tempfile::tempdir().unwrap();
            let open = || DB::builder(&dir).open().unwrap().map(MapDef::<u8, Maybe, C>::new("map").version(1)).unwrap();
            let value = |key| Maybe(key > 0, vec![7; usize::from(key)]);
            let map = open();
            for key in keys {
                map.put(&key, &value(key)).unwrap();
            }
            drop(map);
            for key in keys {
                assert_eq!(open().get(&key).unwrap(), Some(value(key)));
            }
        }
    }
    check::<Postcard>();
    check::<Unchecked<Postcard>>();
}

#[test]
fn two_fields_of_one_enum_may_gain_different_variants() {
    serde_types! { enum OtherRoles { Guest, Admin, Owner(u32), Service(String) } }
    fn open_as<V: Serialize + DeserializeOwned>(dir: &tempfile::TempDir) -> crate::Map<u8, V, Postcard> {
        DB::builder(dir).open().unwrap().map(Definition::new("map").version(1)).unwrap()
    }
    let dir = tempfile::tempdir().unwrap();
    open_as::<(Role, Role)>(&dir).put(&0, &(Role::Admin, Role::Owner(1))).unwrap();
    let open = || open_as::<(MoreRoles, OtherRoles)>(&dir);
    open().put(&1, &(MoreRoles::Bot, OtherRoles::Guest)).unwrap();
    open().put(&2, &(MoreRoles::Admin, OtherRoles::Service("mail".into()))).unwrap();
    assert!(open().iter().all(|row| row.is_ok()));

    let swapped = DB::builder(&dir).open().unwrap().map(Definition::<(OtherRoles, MoreRoles)>::new("map").version(1));
    swapped.unwrap_err();
}

#[test]
fn short_and_unreadable_rows_do_not_lock_out_the_type_that_is_recorded() {
    fn or_origin<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Point, D::Error> {
        Ok(Point::deserialize(deserializer).unwrap_or(Point { x: 0, y: 0 }))
    }
    serde_types! {
        struct Placed { tags: BTreeMap<String, u8>, id: u32, #[serde(deserialize_with = "or_origin")] at: Point }
    }
    let db = open();
    let placed = db.map(Definition::<Placed>::new("map")).unwrap();
    placed.raw().put([1], [0, 7]).unwrap();
    placed.raw().put([2], [1, 1, 0xff, 5, 7, 1, 2]).unwrap();
    placed.put(&3, &Placed { tags: [("a".into(), 1)].into(), id: 7, at: Point { x: 1, y: 2 } }).unwrap();

    let versioned = db.map(Definition::<Placed>::new("map").version(1)).unwrap();
    assert_eq!(Vec::from_iter(versioned.iter().map(|row| Some(row.ok()?.1.at.y))), [Some(0), None, Some(2)]);
    db.map(Definition::<(BTreeMap<String, u8>, u32, u32, i32)>::new("map")).unwrap().get(&3).unwrap_err();
}

#[test]
fn standard_types_do_not_choose_their_layout_by_the_data() {
    type Standard = (Duration, [u8; 2], BTreeMap<u8, (i8, i8)>, std::ops::Range<u8>, Option<Box<Point>>);
    let value: Standard = (Duration::ZERO, [1, 2], [(1, (2, 3))].into(), 1..2, Some(Point { x: 1, y: 2 }.into()));
    let (parts, _) = trace::<Standard>(&postcard::to_vec(&value).unwrap());
    assert!(parts.is_complete() && !parts.may_vary() && !parts.runs_application_code(), "{parts:?}");
}

#[test]
fn a_known_shape_costs_no_catalog_write() {
    let db = open();
    let trees = db.map(Definition::<Tree<u8>>::new("map")).unwrap();
    let mut tree = Tree::Node(vec![Tree::Leaf], 0);
    trees.put(&1, &tree).unwrap();

    let seq = db.visible_seq();
    for depth in 1..=20 {
        tree = Tree::Node(vec![Tree::Leaf, tree], depth);
        db.map(Definition::<Tree<u8>>::new("map")).unwrap().put(&1, &tree).unwrap();
    }
    assert_eq!(db.visible_seq().0, seq.0 + 20);
}

/// Encodes groups of (label, kind, content) as release 0.4.0 did.
pub(super) fn legacy(groups: &[&[(&str, &str, u32)]]) -> StoredShapes {
    let mut out = crate::typed::KeyWriter::default();
    for fields in groups {
        out.write(crate::typed::KeyWriter::of(&(fields.len() as u32)).as_ref());
        for field in *fields {
            out.write(crate::typed::KeyWriter::of::<(String, String, u32)>(field).as_ref());
        }
    }
    StoredShapes { graph: None, legacy: vec![out.as_ref().to_vec()] }
}

#[test]
fn an_unknown_part_of_a_legacy_shape_hides_nothing_around_it() {
    fn conflicts<V: Serialize + DeserializeOwned>(stored: &StoredShapes, value: V) -> bool {
        let (parts, is_decoded) = trace::<V>(&postcard::to_vec(&value).unwrap());
        assert!(is_decoded);
        stored.decode().unwrap().graph.conflicts_with(&parts)
    }
    let stored = legacy(&[&[("", "u8", 0), (".price", "unknown", 0), (".x", "u32", 0), (".y", "u32", 0)]]);
    assert!(stored.decode().unwrap().is_partial);
    assert!(!conflicts(&stored, (1u8, Money(1, 1i8), Point { x: 1, y: 2 })));
    assert!(conflicts(&stored, (1i8, Money(1, 1i8), Point { x: 1, y: 2 })));
    assert!(conflicts(&stored, (1u8, Money(1, 1i8), Swapped { x: 1, y: 2 })));
    assert!(conflicts(&stored, (1u8, Money(1, 1i8), 1u32, 2i32)));

    let stored = legacy(&[&[("", "enum", 1)], &[(".Guest", "variant", 2), (".Admin", "variant", 2)], &[]]);
    assert!(!stored.decode().unwrap().is_partial);
    let stale = Some(trace::<SwappedRoles>(&[0]).0.encode());
    let stored = StoredShapes { graph: stale, ..stored };
    assert!(!conflicts(&stored, MoreRoles::Bot) && conflicts(&stored, SwappedRoles::Admin));
}

#[test]
fn a_longer_list_has_no_new_layouts() {
    let of = |len: i64| {
        let value = postcard::to_vec(&Vec::from_iter((0..len).map(|at| Tagged(at % 2 - 1)))).unwrap();
        (Shape::of::<Vec<Tagged>, false>().fingerprint)(&value).unwrap()
    };
    let mut known = KnownLayouts::default();
    known.add(&of(1));
    assert!(!known.cover(&of(2)));
    known.add(&of(2));
    assert!(known.cover(&of(1000)));
}

#[test]
fn a_long_list_with_several_layouts_is_not_searched_in_every_way() {
    #[derive(Serialize, Deserialize)]
    #[serde(untagged)]
    enum Cell {
        Number(u8, u32),
        Text(u8, String),
    }

    let cell = |at: u32| if at.is_multiple_of(2) { Cell::Number(0, at) } else { Cell::Text(1, "text".into()) };
    let value = Vec::from_iter((0..100_000).map(cell));
    // A quadratic search would not end.
    assert!(super::emit::emit(&value).may_cover(&postcard::to_vec(&value).unwrap()));
}

proptest! {
    /// The walk imitates postcard, so it has to agree with the real decoder on every input.
    #[test]
    fn a_graph_covers_exactly_the_values_whose_parts_it_has(
        first in proptest::collection::vec(0..3u8, 0..12),
        second in proptest::collection::vec(prop_oneof![9 => 0..3u8, 1 => any::<u8>()], 0..12),
    ) {
        let trace = trace::<Vec<Tree<Option<(i8, Role)>>>>;
        let ((graph, true), (parts, is_decoded)) = (trace(&first), trace(&second)) else { return Ok(()) };
        let stored = StoredShapes { graph: Some(graph.encode()), legacy: Vec::new() }.decode().unwrap().graph;
        prop_assert!(stored.covers(&first) && stored.may_cover(&first));
        if is_decoded {
            prop_assert_eq!(stored.covers(&second), !super::merge::Merge::of(&graph, &parts).adds_layouts);
            prop_assert_eq!(stored.may_cover(&second), stored.covers(&second));
        }
    }

    #[test]
    fn a_value_with_known_layouts_has_no_new_parts(
        values in proptest::collection::vec(proptest::collection::vec((-1..1i64, 0..6u8), 0..3), 30),
    ) {
        type Element = (Option<Tagged>, Tagged, Tree<Tagged>, BTreeMap<u8, Tagged>);
        let element = |&(number, choice): &(i64, u8)| -> Element {
            let tagged = |choices: &[u8]| Tagged(-i64::from(choices.contains(&choice)));
            let tree = if choice < 3 { Tree::Leaf } else { Tree::Node(vec![Tree::Leaf], tagged(&[4])) };
            ((choice % 2 == 0).then(|| tagged(&[2])), Tagged(number), tree, [(0, tagged(&[1]))].into())
        };

        let mut read = (KnownLayouts::default(), ShapeGraph::default());
        let mut written = (KnownLayouts::default(), ShapeGraph::default());
        for seeds in values {
            let list = Vec::from_iter(seeds.iter().map(element));
            let mut value = Vec::new();
            let emitted = Unchecked::<Postcard>::encode_with_fingerprint(&list, &mut value).unwrap();
            let decoded = (Shape::of::<Vec<Element>, false>().fingerprint)(&value);
            let sides: [(_, _, &dyn Fn(Vec<Element>) -> ShapeGraph); 2] = [
                (&mut read, decoded, &|list| trace::<Vec<Element>>(&postcard::to_vec(&list).unwrap()).0),
                (&mut written, emitted, &|list| emit(&list)),
            ];
            for ((known, graph), fingerprint, parts_of) in sides {
                let fingerprint = fingerprint.unwrap();
                // The graph of a whole list also combines the layout of one element with the contents of another.
                let is_new = |seed: &(i64, u8)| Merge::of(graph, &parts_of(vec![element(seed)])).adds_layouts;
                prop_assert!(!known.cover(&fingerprint) || !seeds.iter().any(is_new));
                known.add(&fingerprint);
                *graph = graph.union(&parts_of(seeds.iter().map(element).collect()));
            }
        }
    }

    #[test]
    fn a_corrupt_record_is_an_error(position in 0..400usize, byte in any::<u8>()) {
        let value = postcard::to_vec(&Tree::Node(vec![Tree::Leaf], Point { x: 1, y: 2 })).unwrap();
        let (parts, _) = trace::<Tree<Point>>(&value);
        let mut encoded = parts.encode();
        let position = position % encoded.len();
        encoded[position] = byte;
        if let Ok(recorded) = (StoredShapes { graph: Some(encoded), legacy: Vec::new() }).decode() {
            prop_assert!(recorded.graph.covers(&value) || recorded.graph != parts);
            prop_assert!(!recorded.graph.union(&parts).conflicts_with(&parts));
        }
    }
}
