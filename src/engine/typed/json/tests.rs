//! Compares the checks of `Json` with `==` over serde's data model and attributes, and reads rows of other releases.
#![allow(clippy::disallowed_types, reason = "applications store hash tables")]

use crate::typed::migrate_tests::assert_fails;
use crate::typed::{Codec, Json, Unchecked, Verified};
use crate::{DB, ErrorKind, Index, MapDef};
use proptest::collection::{btree_map, hash_map, hash_set, vec};
use proptest::option;
use proptest::prelude::*;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::fmt::{self, Debug};

macro_rules! serde_types {
    ($($item:item)*) => {$(
        #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
        $item
    )*};
}

serde_types! {
    struct Marker;
    struct Wrapper<T>(T);
    enum Model {
        Unit,
        Integers(u8, i64, u128, i128),
        Floats { single: f32, double: Option<f64> },
        Nulls(Option<Option<bool>>, Option<()>, Option<Wrapper<Marker>>),
        Set(HashSet<String>),
        Map(HashMap<String, Option<f32>>),
    }

    #[serde(tag = "type")]
    enum Internal<T> { Unit, Holds { inner: T } }
    #[serde(tag = "type", content = "content")]
    enum Adjacent<T> { Holds(T) }
    #[serde(untagged)]
    enum Untagged<T> { Holds(T), Other { other: u8 } }
    struct Flattened<T> { id: u8, #[serde(flatten)] rest: T }
    enum External<T> { Holds { inner: T } }

    #[serde(untagged)]
    enum Payment { Plain { cents: u8 }, Refunded { cents: u8, refund: u8 } }
    #[serde(untagged)]
    enum Twins { User(u8), Group(u8) }
    struct Sparse { #[serde(skip_serializing_if = "Vec::is_empty")] required: Vec<u8> }
    struct WriteOnly { #[serde(skip_deserializing)] cache: u8 }
    #[serde(tag = "kind")]
    struct Tagged { set: HashSet<u8> }
    struct Rounded { #[serde(deserialize_with = "round")] ratio: f64, names: HashMap<u8, u8> }
    struct Restored { #[serde(deserialize_with = "null_as_nan")] ratio: f64 }

    struct Old { name: String }
    struct New { name: String, nick: Option<String> }
    struct Aliased { #[serde(alias = "name")] title: String, #[serde(skip_serializing_if = "Option::is_none")] nick: Option<String> }
    struct Nested { #[serde(alias = "people")] staff: BTreeMap<String, Old> }
}

fn round<'de, D: Deserializer<'de>>(deserializer: D) -> Result<f64, D::Error> {
    f64::deserialize(deserializer).map(f64::round)
}

fn null_as_nan<'de, D: Deserializer<'de>>(deserializer: D) -> Result<f64, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or(f64::NAN))
}

fn encode<C: Codec<V>, V>(value: &V) -> Result<Vec<u8>, String> {
    let mut json = Vec::new();
    C::encode(value, &mut json).map(|()| json).map_err(|error| error.to_string())
}

/// Asserts that `value` is accepted exactly if it reads back equal, and that it can then be read.
#[track_caller]
fn check<V: Serialize + DeserializeOwned + PartialEq + Debug>(value: V) {
    let copy = encode::<Unchecked<Json>, V>(&value).ok().and_then(|json| Unchecked::<Json>::decode(&json).ok());
    let accepted = encode::<Json, V>(&value);
    assert_eq!(accepted.is_ok(), copy.as_ref() == Some(&value), "{value:?}: {accepted:?}");
    if let Ok(json) = accepted {
        assert_eq!(<Json as Codec<V>>::decode(&json).unwrap(), value);
    }
}

fn model() -> impl Strategy<Value = Model> {
    let single = || prop_oneof![4 => any::<f32>(), 1 => Just(f32::NEG_INFINITY)];
    let text = || "[a\"\\\\:,{é]{0,4}";
    let marker = option::of(Just(Wrapper(Marker)));
    prop_oneof![
        Just(Model::Unit),
        any::<(u8, i64, u128, i128)>().prop_map(|(a, b, c, d)| Model::Integers(a, b, c, d)),
        (single(), any::<Option<f64>>()).prop_map(|(single, double)| Model::Floats { single, double }),
        (any::<Option<Option<bool>>>(), any::<Option<()>>(), marker).prop_map(|(a, b, c)| Model::Nulls(a, b, c)),
        hash_set(text(), 0..6).prop_map(Model::Set),
        hash_map(text(), option::of(single()), 0..6).prop_map(Model::Map),
    ]
}

proptest! {
    #[test]
    fn values_round_trip_or_are_refused(
        model in model(),
        rest in btree_map("id|[ab]", model(), 0..3),
        refunds in vec(option::of(0..3u8), 0..4),
        required in vec(0..2u8, 0..2),
        cache in 0..2u8,
    ) {
        check(model.clone());
        check(Internal::Holds { inner: model.clone() });
        check(Adjacent::Holds(model));
        check(Flattened { id: 0, rest });
        check(Sparse { required });
        check(WriteOnly { cache });

        let payment = |refund: Option<u8>| refund.map_or(Payment::Plain { cents: 1 }, |refund| Payment::Refunded { cents: 1, refund });
        check(Vec::from_iter(refunds.into_iter().map(payment)));
    }
}

#[test]
fn only_names_are_compared_unless_the_codec_is_verified() {
    let rounded = Rounded { ratio: 0.4, names: (0..50).map(|key| (key, key)).collect() };
    assert!(encode::<Json, _>(&rounded).is_ok() && encode::<Verified<Json>, _>(&rounded).is_err());
    assert!(encode::<Json, _>(&Twins::Group(1)).is_ok() && encode::<Verified<Json>, _>(&Twins::Group(1)).is_err());
    assert!(encode::<Json, _>(&Restored { ratio: f64::NAN }).is_ok());
    check(Tagged { set: (0..50).collect() });

    let refusal = encode::<Json, _>(&[Payment::Refunded { cents: 10, refund: 4 }]).unwrap_err();
    assert!(refusal.contains("without the field `refund`"), "{refusal}");
}

/// Returns the field that a read of `written` as an `R` reports as lost.
fn lost_field<R: Serialize + DeserializeOwned>(written: &impl Serialize, removed: &[&str]) -> Option<String> {
    let error = <Json as Codec<R>>::decode_without(&serde_json::to_vec_pretty(written).unwrap(), removed).err()?;
    Some(error.to_string().split('`').nth(1).unwrap_or_else(|| panic!("{error}")).to_owned())
}

/// Reads `written` as an `R` in each of the ways in which serde can nest it. Returns the paths of the lost fields.
fn lost_fields<R: Serialize + DeserializeOwned>(written: &impl Serialize, removed: &[&str]) -> [Option<String>; 7] {
    [
        lost_field::<R>(written, removed),
        lost_field::<Vec<Option<R>>>(&[written], removed),
        lost_field::<Untagged<R>>(written, removed),
        lost_field::<Flattened<R>>(&Flattened { id: 1, rest: written }, removed),
        lost_field::<Internal<R>>(&Internal::Holds { inner: written }, removed),
        lost_field::<Adjacent<R>>(&Adjacent::Holds(written), removed),
        lost_field::<External<R>>(&External::Holds { inner: written }, removed),
    ]
}

#[test]
fn a_field_that_the_type_ignores_fails_the_read() {
    let paths = ["nick", "nick", "nick", "nick", "inner.nick", "content.nick", "Holds.inner.nick"];
    for nick in [None, Some("A".into())] {
        let new = New { name: "Ada".into(), nick };
        assert_eq!(lost_fields::<Old>(&new, &[]), paths.map(|path| Some(path.to_owned())));
        assert_eq!(lost_fields::<Old>(&new, &["name", "*.*.*.nick"]), paths.map(|path| Some(path.to_owned())));
        for removed in [&["nick", "*.nick", "Holds.inner.nick"][..], &["**.nick"]] {
            assert_eq!(lost_fields::<Old>(&new, removed), [const { None }; 7]);
        }
    }
    assert_eq!(lost_field::<Old>(&serde_json::json!({ "name": "", "a\"b": { "c": 1 } }), &[]).unwrap(), "a\"b");

    let by_address = serde_json::json!({ "ada@example.org": { "name": "Ada", "nick": "A" } });
    let lost = |removed| lost_field::<std::collections::BTreeMap<String, Old>>(&by_address, &[removed]);
    assert_eq!(lost("ada@example.nick").unwrap(), "ada@example.org.nick");
    assert_eq!(["*.nick", "ada@example.org.nick"].map(lost), [None, None]);
}

#[test]
fn a_field_that_the_type_reads_under_another_name_is_not_lost() {
    let new = New { name: "Ada".into(), nick: None };
    assert_eq!(lost_fields::<Aliased>(&new, &[]), [const { None }; 7]);
    assert_eq!(lost_fields::<New>(&Old { name: "Ada".into() }, &[]), [const { None }; 7]);

    let people = |person: &serde_json::Value| {
        BTreeMap::from([("people", BTreeMap::from_iter((0..1000).map(|id| (id, person.clone()))))])
    };
    assert_eq!(lost_fields::<Nested>(&people(&serde_json::json!({ "name": "" })), &[]), [const { None }; 7]);
    let lost = lost_fields::<Nested>(&people(&serde_json::to_value(&new).unwrap()), &[]);
    assert!(lost.iter().all(|path| path.as_ref().is_some_and(|path| path.ends_with("people.0.nick"))), "{lost:?}");
}

#[test]
fn removed_fields_apply_to_reads_indexes_and_steps() {
    const STRICT: MapDef<u8, Old, Json> = MapDef::new("users");
    const LENIENT: MapDef<u8, Old, Json> = STRICT.removed_fields(&["nick"]);
    const BY_NAME: Index<Old, String> = Index::new("name", |user| Some(user.name.clone()));
    let db = DB::builder_in_memory().open().unwrap();
    let new = New { name: "Ada".into(), nick: Some("A".into()) };
    db.map(MapDef::<u8, New, Json>::new("users")).unwrap().put(&1, &new).unwrap();

    let error = assert_fails(db.map(STRICT).unwrap().update(&1, |user| user), "the stored field `nick`");
    assert_eq!((error.kind(), error.key()), (&ErrorKind::Decode, Some(1u8)));
    assert_fails(db.migrate(STRICT.version(2)).from(1, |user: Old| user).open(), "`nick`");
    assert!(db.map(MapDef::<u8, Old, Unchecked<Json>>::new("users")).unwrap().get(&1).is_ok());

    assert!(db.migrate(LENIENT).with(BY_NAME).open().unwrap().by(BY_NAME).get("Ada").unwrap().is_some());
    db.migrate(LENIENT.version(2)).from(1, |user: Old| user).without("name").open().unwrap();
    assert!(db.map(STRICT.version(2)).unwrap().get(&1).is_ok());
}

#[derive(Deserialize)]
struct BrokenText;

impl Serialize for BrokenText {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&fmt::from_fn(|f| f.write_str("half").and(Err(fmt::Error))))
    }
}

#[test]
fn a_failing_display_is_refused_by_every_codec() {
    let value = External::Holds { inner: vec![BrokenText] };
    let mut errors = vec![encode::<Json, _>(&value), encode::<Unchecked<Json>, _>(&value)];
    #[cfg(feature = "postcard")]
    errors.push(encode::<Unchecked<crate::Postcard>, _>(&value));
    for error in errors {
        assert!(error.unwrap_err().contains("the field `inner` holds a value whose `Display` has failed"));
    }
}

#[test]
fn an_f32_under_a_tag_keeps_its_last_bit() {
    #[derive(Serialize, Deserialize, Debug, PartialEq)]
    #[serde(tag = "kind")]
    enum Reading {
        Level { value: f32 },
    }

    for value in [super::ROUNDS_TWICE, -super::ROUNDS_TWICE] {
        let mut bytes = Vec::new();
        Json::encode(&Reading::Level { value }, &mut bytes).unwrap();
        assert_eq!(<Json as Codec<Reading>>::decode(&bytes).unwrap(), Reading::Level { value });
    }
}
