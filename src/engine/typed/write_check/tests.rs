//! Compares the verdict of the check with that of `==` and of a plain decode, over serde's data model and attributes.
#![allow(clippy::disallowed_types, reason = "applications store hash tables and locks")]

use super::*;
use crate::typed::{Codec, Json, Postcard, Verified};
use crate::{DB, MapDef};
use proptest::collection::{btree_map, hash_map, hash_set, vec};
use proptest::option;
use proptest::prelude::*;
use serde::{Deserialize, Deserializer, Serializer};
use std::any::type_name;
use std::borrow::Cow;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, HashMap, HashSet, VecDeque};
use std::fmt::Debug;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::{Mutex, RwLock};

fn rejection<C: Codec<V>, V>(value: &V) -> Option<String> {
    C::encode(value, &mut Vec::new()).err().map(|error| error.to_string())
}

fn verdict<F: SerdeFormat, V: Serialize>(value: &V) -> Verdict {
    Schema::of(typeid::of::<V>(), F::IS_HUMAN_READABLE).check::<F>(value, &RefCell::default())
}

/// Asserts that `Json` and `Postcard` accept `value` as `expected`, whether or not their schema has seen it.
#[track_caller]
fn assert_verdicts<V: Serialize + DeserializeOwned + Debug>(value: &V, expected: [bool; 2]) {
    let decoded = [Json::encode_and_decode(value, &mut vec![0]), Postcard::encode_and_decode(value, &mut vec![0])];
    assert_eq!(decoded.each_ref().map(Result::is_ok), expected, "{value:?}: {decoded:?}");
    for _ in 0..3 {
        let rejections = [rejection::<Json, V>(value), rejection::<Postcard, V>(value)];
        assert_eq!(rejections.each_ref().map(Option::is_none), expected, "{value:?}: {rejections:?}");
    }
}

fn read_back<C: Codec<V>, V>(value: &V) -> Option<V> {
    let mut bytes = Vec::new();
    C::encode(value, &mut bytes).and_then(|()| C::decode(&bytes)).ok()
}

fn copies<V: Serialize + DeserializeOwned>(value: &V) -> [Option<V>; 2] {
    [read_back::<Unchecked<Json>, V>(value), read_back::<Unchecked<Postcard>, V>(value)]
}

/// For a type without conversions: asserts that `value` is accepted exactly if it reads back equal, and returns that.
#[track_caller]
fn check<V: Serialize + DeserializeOwned + PartialEq + Debug>(value: V) -> [bool; 2] {
    let expected = copies(&value).map(|copy| copy.as_ref() == Some(&value));
    assert_verdicts(&value, expected);
    expected
}

/// For a type with conversions: asserts that `value` is accepted exactly if it decodes, and by `Verified` if it is equal.
#[track_caller]
fn check_converted<V: Serialize + DeserializeOwned + PartialEq + Debug>(value: V) {
    let copies = copies(&value);
    assert_verdicts(&value, copies.each_ref().map(Option::is_some));
    let verified = [rejection::<Verified<Json>, V>(&value), rejection::<Verified<Postcard>, V>(&value)];
    assert_eq!(verified.map(|error| error.is_none()), copies.map(|copy| copy.as_ref() == Some(&value)), "{value:?}");
}

macro_rules! serde_types {
    ($($item:item)*) => {$(
        #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
        $item
    )*};
}

serde_types! {
    struct Marker;
    struct Wrapper<T>(T);
    struct Pair(char, bool);

    enum Model {
        Unit,
        Empty(),
        Unsigned(u8, u16, u32, u64, u128),
        Signed((i8, i16, i32, i64, i128)),
        Floats { single: f32, double: Option<f64> },
        Nulls(Option<Option<bool>>, Option<()>, Option<Wrapper<Marker>>),
        Structs(Vec<Marker>, [Pair; 1]),
        Set(HashSet<String>),
        Map(HashMap<i128, Option<f32>>),
    }

    enum Tree {
        Leaf(Model),
        Bytes(std::ffi::CString),
        Branch(Vec<Tree>),
    }

    #[serde(tag = "type")]
    enum Internal { Unit, Struct { model: Model } }
    #[serde(tag = "type", content = "content")]
    enum Adjacent { Unit, Newtype(Model) }
    #[serde(untagged)]
    enum Untagged { Small(u8), Large(u64), Float(f64), Short { a: u8 }, Long { a: u8, b: u8 }, Null }
    #[serde(untagged)]
    enum Twins { User(u8), Group(u8) }
    struct Flattened { a: u8, #[serde(flatten)] rest: BTreeMap<String, Model> }
    #[serde(untagged)]
    enum Blank { Unset, Cleared }
    struct Owned { #[serde(skip_serializing_if = "Option::is_none")] note: Option<u8>, opaque: Clamped, owner: Twins }
    enum Chain<T> { Link(Box<Chain<T>>), Named { next: Box<Chain<T>> }, End(T) }
    enum Renamed { #[serde(alias = "A", alias = "Z")] First(u8), Second { #[serde(alias = "a")] b: u8 } }
    struct Reordered {
        #[serde(deserialize_with = "reverse_list")]
        list: Vec<u8>,
        #[serde(deserialize_with = "reverse_text")]
        text: Option<String>,
    }
    struct Shadowed {
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        a: Vec<u8>,
        #[serde(flatten)]
        rest: BTreeMap<String, Vec<u8>>,
    }
    #[serde(transparent)]
    struct Id<T>(T);
    #[serde(try_from = "String")]
    struct Label(String);
    #[serde(from = "i32")]
    struct Magnitude(i32);
    #[serde(from = "u16")]
    struct Widened(u8);

    struct Sparse {
        #[serde(skip_serializing_if = "Vec::is_empty")]
        required: Vec<u8>,
        #[serde(skip_serializing_if = "Option::is_none")]
        optional: Option<u8>,
        #[serde(skip_serializing_if = "Option::is_none", default = "one")]
        surprising: Option<u8>,
    }
    struct WriteOnly { #[serde(skip_deserializing)] a: u8 }
    struct ReadOnly { a: u8, #[serde(skip_serializing)] b: u8 }
    #[serde(rename_all = "camelCase", deny_unknown_fields)]
    struct Aliased { #[serde(alias = "a")] first_field: u8, second_field: u8 }
    struct Crossed { #[serde(rename(serialize = "b"))] a: u8, #[serde(rename(serialize = "a"))] b: u8 }
    struct Slipped { #[serde(skip_deserializing)] a: u8, b: u8, #[serde(skip_serializing)] c: u8 }
    struct Tail { a: u8, #[serde(default, skip_serializing_if = "Option::is_none")] note: Option<u8> }
    enum Hidden { #[serde(alias = "Z")] A, #[serde(skip)] B, C, D }
    enum Unreadable { #[serde(skip_deserializing)] A, B }
    #[serde(rename_all(serialize = "lowercase"))]
    enum Lowered { First, Second }
    #[serde(from = "u64")]
    struct Unsigned(i64);
    #[serde(from = "[u8; 4]")]
    struct Assembled(f32);
    #[serde(untagged)]
    enum Number { Float(f64), Wide(u128) }
    struct Restored {
        #[serde(deserialize_with = "null_as_nan")]
        ratio: f64,
        #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "present")]
        patch: Option<Option<u8>>,
    }
    struct Seconds(#[serde(serialize_with = "to_float", deserialize_with = "from_float")] std::time::Duration);
    struct Document(#[serde(serialize_with = "to_bytes", deserialize_with = "from_bytes")] HashMap<u8, Vec<u8>>);
    enum Shifted { A, #[serde(skip)] B, C, #[serde(other)] D }
    struct Doubled(#[serde(serialize_with = "double")] u8);
    struct Clamped(#[serde(deserialize_with = "clamp")] u8);
    #[serde(try_from = "Wrapper<u8>")]
    struct Even(u8);
    #[serde(remote = "Self")]
    struct Validated(u8);
    #[derive(Eq, PartialOrd, Ord)]
    struct Cached { id: u8, #[serde(skip)] cache: u8 }

    #[serde(from = "String", into = "String")]
    struct Joined(HashSet<char>);
    struct Salted(#[serde(serialize_with = "advance")] Cell<u8>, Option<f64>);
}

fn one() -> Option<u8> {
    Some(1)
}

fn double<S: Serializer>(number: &u8, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_u8(2 * number)
}

fn advance<S: Serializer>(nonce: &Cell<u8>, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_u8(nonce.replace(nonce.get() + 1))
}

fn clamp<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u8, D::Error> {
    Ok(u8::deserialize(deserializer)?.min(1))
}

fn reverse_list<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    Ok(Vec::deserialize(deserializer)?.into_iter().rev().collect())
}

fn reverse_text<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    Ok(Option::<String>::deserialize(deserializer)?.map(|text| text.chars().rev().collect()))
}

fn null_as_nan<'de, D: Deserializer<'de>>(deserializer: D) -> Result<f64, D::Error> {
    if deserializer.is_human_readable() {
        return Ok(Option::deserialize(deserializer)?.unwrap_or(f64::NAN));
    }
    f64::deserialize(deserializer)
}

fn present<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Option<u8>>, D::Error> {
    Option::deserialize(deserializer).map(Some)
}

fn to_float<S: Serializer>(duration: &std::time::Duration, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_f64(duration.as_secs_f64())
}

fn from_float<'de, D: Deserializer<'de>>(deserializer: D) -> Result<std::time::Duration, D::Error> {
    Ok(std::time::Duration::from_micros((f64::deserialize(deserializer)? * 1e6) as u64))
}

fn to_bytes<S: Serializer>(map: &HashMap<u8, Vec<u8>>, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(&serde_json::to_vec(&HashMap::<_, _>::from_iter(map)).unwrap())
}

fn from_bytes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<HashMap<u8, Vec<u8>>, D::Error> {
    Ok(serde_json::from_slice(&Vec::<u8>::deserialize(deserializer)?).unwrap())
}

impl From<u64> for Unsigned {
    fn from(number: u64) -> Unsigned {
        Unsigned(number as i64)
    }
}

impl From<[u8; 4]> for Assembled {
    fn from(bytes: [u8; 4]) -> Assembled {
        Assembled(f32::from_le_bytes(bytes))
    }
}

impl TryFrom<String> for Label {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Label, &'static str> {
        if text.is_empty() { Err("empty") } else { Ok(Label(text.to_lowercase())) }
    }
}

impl From<i32> for Magnitude {
    fn from(number: i32) -> Magnitude {
        Magnitude(number.abs())
    }
}

impl From<u16> for Widened {
    fn from(number: u16) -> Widened {
        Widened(number as u8)
    }
}

impl TryFrom<Wrapper<u8>> for Even {
    type Error = &'static str;

    fn try_from(Wrapper(number): Wrapper<u8>) -> Result<Even, &'static str> {
        if number.is_multiple_of(2) { Ok(Even(number)) } else { Err("odd") }
    }
}

impl Serialize for Validated {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Validated::serialize(self, serializer)
    }
}

impl<'de> Deserialize<'de> for Validated {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Validated, D::Error> {
        Ok(Validated(Validated::deserialize(deserializer).unwrap().0.min(1)))
    }
}

impl From<String> for Joined {
    fn from(text: String) -> Joined {
        Joined(text.chars().collect())
    }
}

impl From<Joined> for String {
    fn from(joined: Joined) -> String {
        joined.0.into_iter().collect()
    }
}

fn model() -> BoxedStrategy<Model> {
    let single = || prop_oneof![4 => any::<f32>(), 1 => Just(f32::NEG_INFINITY)];
    let double = prop_oneof![any::<f64>(), Just(f64::INFINITY)];
    let marker = option::of(Just(Wrapper(Marker)));
    prop_oneof![
        prop::sample::select(vec![Model::Unit, Model::Empty()]),
        any::<(u8, u16, u32, u64, u128)>().prop_map(|(a, b, c, d, e)| Model::Unsigned(a, b, c, d, e)),
        any::<(i8, i16, i32, i64, i128)>().prop_map(Model::Signed),
        (single(), option::of(double)).prop_map(|(single, double)| Model::Floats { single, double }),
        (any::<Option<Option<bool>>>(), any::<Option<()>>(), marker).prop_map(|(a, b, c)| Model::Nulls(a, b, c)),
        any::<(u8, char, bool)>().prop_map(|(len, a, b)| Model::Structs(vec![Marker; len.into()], [Pair(a, b)])),
        hash_set(vec(any::<char>(), 0..9).prop_map(String::from_iter), 0..6).prop_map(Model::Set),
        hash_map(any::<i128>(), option::of(single()), 0..6).prop_map(Model::Map),
    ]
    .boxed()
}

proptest! {
    #[test]
    fn the_data_model_round_trips_or_is_rejected(models in vec(model(), 0..4), bytes in vec(1u8.., 0..9)) {
        for model in &models {
            prop_assert!(check(model.clone())[1], "postcard stores the whole data model");
        }
        let tree = Tree::Branch(models.into_iter().map(Tree::Leaf).collect());
        check(tree.clone());
        // `CString` is opaque, so that the same values are also decoded and compared.
        check((tree, Tree::Bytes(std::ffi::CString::new(bytes).unwrap())));
    }

    #[test]
    fn attributes_round_trip_or_are_rejected(
        model in model(),
        rest in btree_map("[ab]", model(), 0..2),
        (a, b) in (0..3u8, 0..3u8),
        optional in option::of(0..2u8),
    ) {
        check([Internal::Unit, Internal::Struct { model: model.clone() }]);
        check([Adjacent::Unit, Adjacent::Newtype(model)]);
        check(Flattened { a, rest });
        check(Some(Untagged::Null));
        check([Renamed::First(a), Renamed::Second { b }]);
        check(Some(Id(optional)));
        check([Id(optional), Id(Some(a))]);
        check(Wrapper(Some(Id(optional))));
        check(Aliased { first_field: a, second_field: b });
        check(ReadOnly { a, b });
        check((Tail { a, note: optional }, 0u8, vec![b; a.into()]));
        check(Sparse { required: vec![b; a.into()], optional, surprising: Some(b) });
        for shifted in [Shifted::A, Shifted::B, Shifted::C, Shifted::D] {
            check(shifted);
        }
        for hidden in [Hidden::A, Hidden::B, Hidden::C, Hidden::D] {
            check(hidden);
        }
        check(vec![Unreadable::A; a.into()]);
        check([Lowered::First, Lowered::Second]);
        check(Unsigned(a.into()));
        check(Wrapper(Widened(100 * a)));
        check((Widened(100 * a), 1u8, vec![0u8]));
        check(Assembled(f32::from(a) / 7.0));
        check(Some(Even(a)));
    }

    #[test]
    fn conversions_are_left_to_the_application(
        (a, b) in (0..3u8, 0..3u8),
        optional in option::of(0..2u8),
        nanos in any::<u64>(),
        document in hash_map(any::<u8>(), vec(any::<u8>(), 0..40), 0..9),
    ) {
        for untagged in [Untagged::Large(200 * u64::from(a)), Untagged::Float(a.into()), Untagged::Long { a, b }] {
            check_converted(Some(untagged));
        }
        let twin = || if a == b { Twins::User(a) } else { Twins::Group(a) };
        check_converted(Some(Owned { note: Some(a), opaque: Clamped(b), owner: twin() }));
        check_converted(HashMap::from([(a, Chain::Link(Box::new(Chain::End(twin()))))]));
        check_converted(Wrapper(if a == b { Blank::Unset } else { Blank::Cleared }));
        check_converted(Reordered { list: vec![a, b], text: Some(format!("{a}{b}")) });
        check_converted(Shadowed { a: vec![0; a.into()], rest: [(["a", "b", "c"][usize::from(b)].into(), vec![1])].into() });
        check_converted(WriteOnly { a });
        check_converted(Doubled(a));
        check_converted(Wrapper(Validated(a)));
        check_converted(vec![Label("a".into()), Label(["a", "B", ""][usize::from(a)].into())]);
        check_converted(Wrapper(optional.map(|number| Magnitude(i32::from(number) - i32::from(a)))));
        check_converted(BTreeSet::from([a, b].map(|cache| Cached { id: 1, cache })));
        check_converted(Joined(('a'..='z').collect()));
        check_converted(Seconds(std::time::Duration::from_nanos(nanos)));
        check_converted(Document(document));
    }

    #[test]
    fn finite_floats_are_exact(floats in vec(any::<(f32, f64)>(), 20), cents in 0..100_000) {
        prop_assert_eq!(check((floats, f64::from(cents) / 100.0 * 1.19)), [true; 2]);
    }
}

#[test]
fn a_format_may_lose_only_what_the_type_restores() {
    assert_verdicts(&f64::NAN, [false, true]);
    assert_verdicts(&Salted(Cell::new(0), Some(0.5)), [true, true]);
    assert_verdicts(&Salted(Cell::new(0), Some(f64::NAN)), [false, true]);
    assert_verdicts(&Restored { ratio: f64::NAN, patch: Some(None) }, [true, false]);
    assert_verdicts(&Restored { ratio: f64::INFINITY, patch: None }, [false, false]);
    assert_verdicts(&Number::Wide(u128::MAX), [false, false]);
    assert_verdicts(&Crossed { a: 1, b: 2 }, [true, true]);
    assert_verdicts(&Slipped { a: 1, b: 2, c: 3 }, [false, false]);
    assert_verdicts(&(Cached { id: 1, cache: 2 }, BinaryHeap::from_iter(0..100)), [true, true]);
}

#[test]
fn a_rejection_names_the_place_and_the_remedy() {
    for len in [0, 10, 10_000] {
        let mut models = vec![Model::Floats { single: 0.0, double: None }; len];
        models.push(Model::Floats { single: 0.0, double: Some(f64::NAN) });
        let message = rejection::<Json, _>(&models).unwrap();
        assert!(
            message.starts_with("the field `double` holds NaN") && message.contains("Unchecked<Json>"),
            "{message}"
        );
    }
    let message = rejection::<Postcard, _>(&Hidden::C).unwrap();
    assert!(message.starts_with("the variant `C`") && message.contains("Unchecked<Postcard>"), "{message}");
}

#[test]
fn derived_types_are_not_decoded() {
    fn assert_no_allocations<V: Serialize + DeserializeOwned>(value: V) {
        assert_eq!([rejection::<Json, V>(&value), rejection::<Postcard, V>(&value)], [None, None]);
        let verdicts = [verdict::<Json, V>(&value), verdict::<Postcard, V>(&value)];
        assert_eq!(verdicts, [Verdict::Matches; 2], "{}", type_name::<V>());
        let mut out = Vec::with_capacity(1 << 20);
        let allocations = allocation_counter::measure(|| {
            Json::encode(&value, &mut out).unwrap();
            Postcard::encode(&value, &mut out).unwrap();
        });
        assert_eq!(allocations.count_total, 0);
    }
    for len in [1, 1000] {
        assert_no_allocations(vec![Model::Map([(1, Some(0.1)), (2, None)].into()); len]);
        assert_no_allocations(vec![Model::Structs(vec![Marker], [Pair('a', true)]); len]);
    }
    assert_no_allocations((BTreeSet::<Cached>::new(), None::<Twins>, vec![1u8], [0u8; 0], ()));
    assert_no_allocations((std::time::Duration::MAX, std::time::UNIX_EPOCH, std::net::IpAddr::from([1; 16]), 0.5));
    assert_no_allocations((
        Cow::Borrowed("a"),
        Box::<str>::from("b"),
        std::num::NonZeroU8::MAX,
        Box::<[u8]>::from([1]),
    ));
    assert_no_allocations((Aliased { first_field: 1, second_field: 2 }, [Renamed::First(1), Renamed::Second { b: 2 }]));
    assert_no_allocations(Chain::Link(Box::new(Chain::End(Tree::Branch(vec![Tree::Leaf(Model::Unit)])))));
    assert_no_allocations(BTreeMap::from([(1, (BTreeSet::from([2]), VecDeque::from([Cached { id: 1, cache: 2 }])))]));
}

#[test]
fn an_omitted_field_is_decoded_only_until_it_has_passed() {
    let value = Outer(Sparse { required: vec![1], optional: None, surprising: Some(0) });
    serde_types! { struct Outer(Sparse); }
    assert_eq!(check(value.clone()), [true, false]);
    assert_eq!(verdict::<Json, _>(&value), Verdict::Matches);
    assert_eq!(check(Outer(Sparse { required: vec![], ..value.0 })), [false; 2]);
}

#[test]
fn json_trees_and_recursive_types_are_rejected_where_json_loses_them() {
    use serde_json::{Value, json};
    let mut tree = json!({"a": [null, true, -1, u64::MAX, 0.1, "b"]});
    check(Value::Null);
    assert_eq!(verdict::<Json, _>(&tree), Verdict::Matches);
    assert_eq!(check(Some(Value::Null)), [false; 2]);
    check(json!({"$serde_json::private::RawValue": "1"}));

    let mut chain = Chain::End(vec![vec![1]]);
    for depth in 1..130 {
        (tree, chain) = (Value::Array(vec![tree]), Chain::Named { next: Box::new(chain) });
        assert_eq!(check(tree.clone()), [depth < 126, false]);
        assert_eq!(check(chain.clone()), [depth < 63, true]);
    }
}

/// Its implementations hold a lock, unwrap every result, and count what they see.
#[derive(Debug, PartialEq)]
struct Wary(u32);

static WARY_VALUES: Mutex<Vec<u32>> = Mutex::new(Vec::new());

impl Serialize for Wary {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let _values = WARY_VALUES.try_lock().unwrap();
        Ok(serializer.serialize_u32(self.0).unwrap())
    }
}

impl<'de> Deserialize<'de> for Wary {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Wary, D::Error> {
        let mut values = WARY_VALUES.try_lock().unwrap();
        let number = u32::deserialize(deserializer).unwrap();
        values.push(number);
        Ok(Wary(number))
    }
}

#[test]
fn application_code_sees_only_real_values() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Row {
        pair: (Wary, u8),
        unused: Option<Wary>,
    }
    fn store<C: Codec<Row>>(db: &DB, definition: MapDef<'_, u8, Row, C>) {
        let map = db.map(definition).unwrap();
        assert!(WARY_VALUES.lock().unwrap().is_empty(), "an empty map has no values to show");
        map.put(&1, &Row { pair: (Wary(7), 1), unused: None }).unwrap();
        assert_eq!(map.get(&1).unwrap().unwrap().pair, (Wary(7), 1));
        assert!(std::mem::take(&mut *WARY_VALUES.lock().unwrap()).iter().all(|number| *number == 7));
    }

    let db = DB::builder_in_memory().open().unwrap();
    store::<Json>(&db, MapDef::new("json"));
    store::<Postcard>(&db, MapDef::new("postcard"));
    store::<Postcard>(&db, MapDef::new("versioned").version(1));
    store::<Unchecked<Postcard>>(&db, MapDef::new("unchecked").version(1));
}

#[test]
fn application_code_is_not_reentered() {
    /// Yields its items only once, and fails where a lock would deadlock.
    #[derive(Deserialize)]
    struct Drained(std::cell::RefCell<Option<Vec<f32>>>);
    impl Serialize for Drained {
        fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            self.0.borrow_mut().take().map(Some).unwrap().serialize(serializer)
        }
    }
    #[derive(Serialize, Deserialize)]
    struct Page {
        views: Mutex<u64>,
        tags: RwLock<Vec<Option<String>>>,
        #[serde(serialize_with = "Drained::serialize")]
        items: Drained,
    }

    for _ in 0..3 {
        let page = || Page { views: 7.into(), tags: vec![None].into(), items: Drained(Some(vec![0.5]).into()) };
        assert_eq!([rejection::<Json, _>(&page()), rejection::<Postcard, _>(&page())], [None, None]);
    }
}

#[test]
fn a_handwritten_serialize_gets_no_error_from_the_schema() {
    #[derive(Debug, PartialEq, Deserialize)]
    struct Unwrapping(Option<f64>, Label);
    impl Serialize for Unwrapping {
        fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            use serde::ser::SerializeTupleStruct;
            let mut fields = serializer.serialize_tuple_struct("Unwrapping", 2).unwrap();
            fields.serialize_field(&self.0).unwrap();
            fields.serialize_field(&self.1).unwrap();
            fields.end()
        }
    }
    assert_eq!(check(Unwrapping(Some(0.5), Label("a".into()))), [true, true]);
    assert_eq!(check(Unwrapping(Some(f64::INFINITY), Label("a".into()))), [false, true]);
}

#[test]
fn a_matching_value_is_not_copied_again() {
    static DROPS: AtomicU32 = AtomicU32::new(0);
    serde_types! {
        enum Guard { Idle, File(String) }
    }
    impl Drop for Guard {
        fn drop(&mut self) {
            assert!(matches!(self, Guard::File(name) if name == "a"));
            DROPS.fetch_add(1, Relaxed);
        }
    }
    let value = (Guard::File("a".into()), None::<Guard>, 1);
    for _ in 0..3 {
        assert_eq!((rejection::<Json, _>(&value), DROPS.load(Relaxed)), (None, 2));
    }
}

#[test]
fn a_visitor_that_only_looks_derived_is_decoded() {
    /// Uses the derived visitor of another type, and then rejects some of its results.
    #[derive(Debug, PartialEq, Serialize)]
    #[serde(transparent)]
    struct Positive(Aliased);
    impl<'de> Deserialize<'de> for Positive {
        fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Positive, D::Error> {
            let fields = Aliased::deserialize(deserializer)?;
            if fields.first_field > 0 { Ok(Positive(fields)) } else { Err(serde::de::Error::custom("zero")) }
        }
    }
    for first_field in [1, 0] {
        assert_eq!(check([Positive(Aliased { first_field, second_field: 0 })]), [first_field > 0; 2]);
    }
}

#[test]
fn a_value_is_traced_only_if_it_uses_a_new_part_of_its_type() {
    serde_types! {
        enum Late { First, Second(Vec<Clamped>), Unused(u8) }
    }
    for (value, after) in [
        (Late::First, Verdict::Matches),
        (Late::Second(vec![]), Verdict::Matches),
        (Late::Second(vec![Clamped(1)]), Verdict::Differs),
    ] {
        assert_eq!(verdict::<Json, _>(&value), Verdict::UsesNewPart);
        assert_eq!(rejection::<Json, _>(&value), None);
        assert_eq!(verdict::<Json, _>(&value), after);
    }
}

#[test]
fn concurrent_writers_learn_one_schema_per_codec() {
    serde_types! {
        enum Raced { Float(f32), Owner { twin: Twins }, Checked(Even), List(Vec<Raced>) }
    }
    let cases = [
        (Raced::Float(0.5), [true, true]),
        (Raced::Float(f32::INFINITY), [false, true]),
        (Raced::Owner { twin: Twins::User(1) }, [true, false]),
        (Raced::Checked(Even(1)), [false, false]),
    ];
    std::thread::scope(|scope| {
        for (value, expected) in cases.iter().cycle().take(16) {
            scope.spawn(move || assert_eq!(check(Raced::List(vec![value.clone(); 1000])), *expected));
        }
    });
}

#[test]
fn only_the_scalar_of_an_opaque_part_is_decoded() {
    /// Decoding a row would allocate its name.
    #[derive(Serialize, Deserialize)]
    struct Row<T> {
        name: String,
        id: T,
    }
    #[derive(Deserialize)]
    #[serde(transparent)]
    struct Displayed(std::net::Ipv4Addr);
    impl Serialize for Displayed {
        fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            serializer.collect_str(&self.0)
        }
    }
    fn assert_not_decoded<C: Codec<Vec<Row<T>>>, T>(id: impl Fn(usize) -> T) {
        let rows = |len| Vec::from_iter((0..len).map(|at| Row { name: "Ada".into(), id: id(at) }));
        let (first, rows) = (rows(1), rows(1000));
        let mut out = Vec::with_capacity(1 << 20);
        assert_eq!([rejection::<C, _>(&first), rejection::<C, _>(&rows)], [None, None]);
        let allocations = allocation_counter::measure(|| C::encode(&rows, &mut out).unwrap());
        assert!(allocations.count_total < 100, "{}: {allocations:?}", type_name::<T>());
    }
    macro_rules! both_codecs {
        ($($id:expr),*) => {$(assert_not_decoded::<Json, _>($id); assert_not_decoded::<Postcard, _>($id);)*};
    }
    both_codecs!(Id, |at| Id(-(at as i32)), |at| Wrapper(Id(at)), |at| (Mutex::new(at), [Magnitude(1)]));
    both_codecs!(|at| (at % 2 == 1).then_some(Id(at)), |at| Id((at % 2 == 1).then_some(at)));

    // Formatting allocates once for each row, and decoding would do so again.
    let rows = Vec::from_iter((0..100).map(|_| Row { name: "Ada".into(), id: Displayed([1; 4].into()) }));
    assert_eq!(rejection::<Json, _>(&rows), None);
    assert!(allocation_counter::measure(|| drop(rejection::<Json, _>(&rows))).count_total < 150);
    assert_eq!(verdict::<Json, _>(&rows), Verdict::Matches);
}

#[test]
fn a_scalar_is_encoded_once_and_decoded_after_all_locks_are_released() {
    static LOCK: Mutex<()> = Mutex::new(());
    /// Counts its writes, and rejects the fourth.
    struct Ticket(Cell<u8>);
    impl Serialize for Ticket {
        fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            advance(&self.0, serializer)
        }
    }
    impl<'de> Deserialize<'de> for Ticket {
        fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Ticket, D::Error> {
            let _lock = LOCK.try_lock().unwrap();
            let number = u8::deserialize(deserializer).unwrap();
            if number < 3 { Ok(Ticket(number.into())) } else { Err(serde::de::Error::custom("used up")) }
        }
    }
    #[derive(Deserialize)]
    struct Locked(Ticket);
    impl Serialize for Locked {
        fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            let _lock = LOCK.try_lock().unwrap();
            serializer.serialize_newtype_struct("Locked", &self.0)
        }
    }

    let (value, mut out) = (Locked(Ticket(0.into())), Vec::new());
    for _ in 0..3 {
        Postcard::encode(&value, &mut out).unwrap();
    }
    assert_eq!((out, verdict::<Postcard, _>(&value)), (vec![0, 1, 2], Verdict::Matches));
    assert!(rejection::<Postcard, _>(&value).unwrap().contains("could not be read back"));
}

#[test]
fn a_scalar_reaches_its_type_as_it_does_in_a_read() {
    static VISITS: Mutex<Vec<String>> = Mutex::new(Vec::new());
    /// Notes which visitor method it gets. `KIND` selects its request.
    #[derive(Serialize, PartialEq, Eq, PartialOrd, Ord)]
    #[serde(transparent)]
    struct Spy<T, const KIND: u8>(Option<T>);
    struct Recorder;
    macro_rules! visits {
        ($($method:ident $type:ty),*) => {$(
            fn $method<E>(self, value: $type) -> Result<(), E> {
                VISITS.lock().unwrap().push(format!("{} {value:?}", stringify!($method)));
                Ok(())
            }
        )*};
    }
    impl<'de> serde::de::Visitor<'de> for Recorder {
        type Value = ();
        fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("a scalar")
        }
        visits!(visit_i16 i16, visit_i64 i64, visit_u64 u64, visit_str &str, visit_borrowed_str &'de str);
        visits!(visit_bytes &[u8], visit_borrowed_bytes &'de [u8]);
    }
    struct Content<const KIND: u8>;
    impl<'de, const KIND: u8> Deserialize<'de> for Content<KIND> {
        fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
            let visited = match KIND {
                0 => deserializer.deserialize_i16(Recorder),
                1 => deserializer.deserialize_u64(Recorder),
                2 => deserializer.deserialize_string(Recorder),
                3 => deserializer.deserialize_str(Recorder),
                4 => deserializer.deserialize_bytes(Recorder),
                _ => deserializer.deserialize_byte_buf(Recorder),
            };
            visited.map(|()| Content)
        }
    }
    impl<'de, T, const KIND: u8> Deserialize<'de> for Spy<T, KIND> {
        fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
            Option::<Content<KIND>>::deserialize(deserializer).map(|_| Spy(None))
        }
    }
    fn compare<C: Codec<V> + SerdeFormat, V: Serialize>(value: &V) {
        let mut bytes = Vec::new();
        assert_eq!((rejection::<C, V>(value), verdict::<C, V>(value)), (None, Verdict::Matches));
        VISITS.lock().unwrap().clear();
        C::encode(value, &mut bytes).unwrap();
        let checked = std::mem::take(&mut *VISITS.lock().unwrap());
        assert!(C::decode(&bytes).is_ok());
        assert_eq!(checked, *VISITS.lock().unwrap());
    }

    let texts = || ["", "größe\u{7f}/", "\"", "\\", "\u{1f}"].map(|text| Spy::<_, 2>(Some(text.to_owned())));
    let signed = || [i16::MIN, -1, 0, 1].map(|number| Spy::<_, 0>(Some(number)));
    let keys = (BTreeMap::from(signed().map(|key| (key, ()))), BTreeMap::from(texts().map(|key| (key, ()))));
    let value =
        (texts(), texts().map(|text| Spy::<_, 3>(text.0)), signed(), [Some(u64::MAX), None].map(Spy::<_, 1>), keys);
    compare::<Json, _>(&value);
    compare::<Postcard, _>(&value);
    compare::<Postcard, _>(&(Spy::<_, 4>(Some(c"a".to_owned())), Spy::<_, 5>(Some(c"b".to_owned()))));
}
