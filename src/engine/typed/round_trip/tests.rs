//! Compares the verdict of the check with that of `==`, over serde's data model and its attributes.
#![allow(clippy::disallowed_types, reason = "the check must tolerate the random order of hash tables")]

use super::*;
use crate::typed::{Json, Postcard};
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

fn rejection<C: Codec<V>, V>(value: &V) -> Option<String> {
    C::encode(value, &mut Vec::new()).err().map(|error| error.to_string())
}

fn schema<V, F: SerdeFormat>() -> &'static Schema {
    Schema::of(typeid::of::<V>(), F::IS_HUMAN_READABLE)
}

/// Asserts that `Json` and `Postcard` accept `value` exactly if it reads back equal, and returns whether they do.
#[track_caller]
fn check<V: Serialize + DeserializeOwned + PartialEq + Debug>(value: V) -> [bool; 2] {
    fn round_trips<C: Codec<V>, V: PartialEq>(value: &V) -> bool {
        let mut bytes = Vec::new();
        C::encode(value, &mut bytes).is_ok() && C::decode(&bytes).is_ok_and(|copy| copy == *value)
    }
    let expected = [round_trips::<Unchecked<Json>, V>(&value), round_trips::<Unchecked<Postcard>, V>(&value)];
    // The first write may extend the schema, which must not change the verdict.
    for _ in 0..2 {
        let rejections = [rejection::<Json, V>(&value), rejection::<Postcard, V>(&value)];
        assert_eq!(rejections.each_ref().map(Option::is_none), expected, "{value:?}: {rejections:?}");
    }
    expected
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
    struct Swapped { #[serde(rename(serialize = "b"))] a: u8, #[serde(rename(serialize = "a"))] b: u8 }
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
        (optional, surprising) in (option::of(0..2u8), option::of(0..2u8)),
    ) {
        check([Internal::Unit, Internal::Struct { model: model.clone() }]);
        check([Adjacent::Unit, Adjacent::Newtype(model)]);
        check(Flattened { a, rest });
        let numbers = [Untagged::Small(a), Untagged::Large(200 * u64::from(a)), Untagged::Float(a.into())];
        for untagged in numbers.into_iter().chain([Untagged::Short { a }, Untagged::Long { a, b }, Untagged::Null]) {
            check(Some(untagged));
        }
        let twin = || if a == b { Twins::User(a) } else { Twins::Group(a) };
        check(twin());
        check(Some(Owned { note: optional, opaque: Clamped(0), owner: twin() }));
        check((Aliased { first_field: a, second_field: b }, vec![Twins::User(0), twin()]));
        check(HashMap::from([(a, Chain::Link(Box::new(Chain::End(twin()))))]));
        check(Wrapper(if a == b { Blank::Unset } else { Blank::Cleared }));
        check(Reordered { list: vec![a, b], text: None });
        check(Reordered { list: vec![], text: Some(format!("{a}{b}")) });
        check(Shadowed { a: vec![0; a.into()], rest: [(["a", "b", "c"][usize::from(b)].into(), vec![1])].into() });
        check([Renamed::First(a), Renamed::Second { b }]);
        check(Some(Id(optional)));
        check(Sparse { required: vec![b; a.into()], optional, surprising });
        check(WriteOnly { a });
        check(ReadOnly { a, b });
        check(Aliased { first_field: a, second_field: b });
        check(Swapped { a, b });
        for shifted in [Shifted::A, Shifted::B, Shifted::C, Shifted::D] {
            check(shifted);
        }
        check(Doubled(a));
        check(Clamped(a));
        check(Some(Even(a)));
        check(Wrapper(Validated(a)));
        check(vec![Label("a".into()), Label(["a", "B", ""][usize::from(a)].into())]);
        check(Wrapper(optional.map(|number| Magnitude(i32::from(number) - i32::from(a)))));
        check(Wrapper(Widened(100 * a)));
        check([Id(optional), Id(surprising)]);
        check(Wrapper(Some(Id(optional))));
    }

    #[test]
    fn finite_floats_are_exact(floats in vec(any::<(f32, f64)>(), 20), cents in 0..100_000) {
        prop_assert_eq!(check((floats, f64::from(cents) / 100.0 * 1.19)), [true; 2]);
    }
}

#[test]
fn harmless_differences_are_accepted() {
    #[track_caller]
    fn assert_accepted<V: Serialize + DeserializeOwned>(value: V) {
        assert_eq!([rejection::<Json, V>(&value), rejection::<Postcard, V>(&value)], [None, None]);
    }
    assert_accepted((Cached { id: 1, cache: 2 }, BinaryHeap::from_iter(0..100)));
    assert_accepted(Cow::<[u8]>::Borrowed(&[1]));
    assert_accepted(Joined(('a'..='z').collect()));
    assert_accepted(Salted(Cell::new(0), Some(0.5)));
    assert_eq!(check(Cow::Borrowed(&Twins::User(1))), [true, false]);
    assert_eq!(rejection::<Postcard, _>(&f64::NAN), None);

    assert!(rejection::<Json, _>(&Salted(Cell::new(0), Some(f64::NAN))).is_some());
    assert_eq!(check(BTreeSet::from([0, 1].map(|cache| Cached { id: 1, cache }))), [false; 2]);
}

#[test]
fn fields_beside_a_nonce_are_compared() {
    serde_types! {
        struct Sealed { nonce: Salted, level: Clamped }
    }
    let sealed = |level| Sealed { nonce: Salted(Cell::new(0), None), level: Clamped(level) };
    for len in [1, 100] {
        let mut value = HashMap::from([(1, vec![sealed(1); len]), (2, vec![sealed(0)])]);
        assert_eq!(rejection::<Json, _>(&value), None);

        value.entry(1).or_default().push(sealed(2));
        assert!(rejection::<Json, _>(&value).unwrap().starts_with("the field `level` would read back"));
    }
}

#[test]
fn a_rejection_names_the_place_and_the_remedy() {
    for len in [0, 10, 10_000] {
        let mut models = vec![Model::Floats { single: 0.0, double: None }; len];
        models.push(Model::Floats { single: 0.0, double: Some(f64::NAN) });
        let message = rejection::<Json, _>(&models).unwrap();
        let expected = format!("`value[{len}].double` would read back as None instead of Some");
        assert!(message.starts_with(&expected) && message.contains("Unchecked<Json>"), "{message}");
    }
}

#[test]
fn derived_types_are_not_decoded() {
    fn assert_no_allocations<V: Serialize + DeserializeOwned>(value: V) {
        assert_eq!([rejection::<Json, V>(&value), rejection::<Postcard, V>(&value)], [None, None]);
        assert!(schema::<V, Json>().matches::<Json>(&value), "{}", type_name::<V>());
        assert!(schema::<V, Postcard>().matches::<Postcard>(&value), "{}", type_name::<V>());
        let mut out = Vec::with_capacity(1 << 20);
        let allocations = allocation_counter::measure(|| {
            Json::encode(&value, &mut out).unwrap();
            Postcard::encode(&value, &mut out).unwrap();
        });
        assert_eq!(allocations.count_total, 0);
    }
    for len in [1, 1000] {
        assert_no_allocations((vec![Id(u64::MAX); len], Some(Id(i64::MIN)), Magnitude(1)));
        assert_no_allocations(vec![Model::Map([(1, Some(0.1)), (2, None)].into()); len]);
        assert_no_allocations(vec![Model::Structs(vec![Marker], [Pair('a', true)]); len]);
    }
    assert_no_allocations((BTreeSet::<Cached>::new(), None::<Twins>, Id(Some(1)), [0u8; 0], ()));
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
fn an_omitted_field_is_decoded_only_once() {
    let value = Wrapper(Sparse { required: vec![1], optional: None, surprising: Some(0) });
    let schema = schema::<Wrapper<Sparse>, Json>();
    assert!(!schema.matches::<Json>(&value));
    assert_eq!(check(value.clone()), [true, false]);
    assert!(schema.matches::<Json>(&value));
    assert_eq!(check(Wrapper(Sparse { surprising: None, ..value.0 })), [false; 2]);
}

#[test]
fn json_trees_and_recursive_types_are_rejected_where_json_loses_them() {
    use serde_json::{Value, json};
    let mut tree = json!({"a": [null, true, -1, u64::MAX, 0.1, "b"]});
    check(Value::Null);
    assert!(schema::<Value, Json>().matches::<Json>(&tree));
    assert_eq!(check(Some(Value::Null)), [false; 2]);
    check(json!({"$serde_json::private::RawValue": "1"}));

    let mut chain = Chain::End(vec![vec![1]]);
    for depth in 1..130 {
        (tree, chain) = (Value::Array(vec![tree]), Chain::Named { next: Box::new(chain) });
        assert_eq!(check(tree.clone()), [depth < 126, false]);
        assert_eq!(check(chain.clone()), [depth < 63, true]);
    }
}

#[test]
fn only_copies_of_real_values_are_dropped() {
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
        assert_eq!((rejection::<Json, _>(&value), DROPS.load(Relaxed)), (None, 1));
    }
}

#[test]
fn an_unwrapping_deserialize_never_panics() {
    // Counts errors as well, in case something catches the panic.
    static ERRORS: AtomicU32 = AtomicU32::new(0);
    macro_rules! check_unwrapping {
        ($written:ty, $read:ty, $convert:expr, $values:expr) => {{
            #[derive(Clone, Debug, PartialEq, Serialize)]
            struct Unwrapping($written);
            impl<'de> Deserialize<'de> for Unwrapping {
                fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                    let result = <$read>::deserialize(deserializer);
                    ERRORS.fetch_add(result.is_err().into(), Relaxed);
                    Ok(Unwrapping(result.map($convert).unwrap()))
                }
            }
            for value in $values.map(Unwrapping) {
                assert_eq!(check(value.clone()), [true; 2]);
                assert_eq!(check((value.clone(), vec![value])), [true; 2]);
            }
        }};
    }
    check_unwrapping!(String, String, |text| text, ["a", "\n"].map(String::from));
    check_unwrapping!(String, &str, String::from, ["a", ""].map(String::from));
    check_unwrapping!(u32, u64, |number| number as u32, [0, u32::MAX]);
    check_unwrapping!(u8, Wrapper<u8>, |wrapper| wrapper.0, [1]);
    check_unwrapping!(Option<bool>, Option<bool>, |flag| flag, [None, Some(true)]);
    assert_eq!(ERRORS.load(Relaxed), 0);
}

#[test]
fn a_scalar_is_lent_only_where_the_format_lends_it() {
    #[derive(Debug, PartialEq, Serialize)]
    struct Borrowing(String);
    impl<'de> Deserialize<'de> for Borrowing {
        fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
            <&str>::deserialize(deserializer).map(|text| Borrowing(text.into()))
        }
    }
    for character in '\0'..='é' {
        check([Borrowing(character.into())]);
    }
}

#[test]
fn a_value_is_traced_only_if_it_uses_a_new_part_of_its_type() {
    serde_types! {
        enum Late { First, Second(Vec<Twins>), Unused(u8) }
    }
    for (late, is_accepted) in
        [(Late::First, true), (Late::Second(vec![]), true), (Late::Second(vec![Twins::Group(1)]), false)]
    {
        let value = (Clamped(0), Adjacent::Unit, late);
        let schema = schema::<(Clamped, Adjacent, Late), Json>();
        let needs_trace = || Fingerprint::of(&value, Some(schema), true).unwrap().needs_trace;
        assert!(needs_trace());
        assert_eq!(rejection::<Json, _>(&value).is_none(), is_accepted);
        assert!(!needs_trace());
    }
}

#[test]
fn concurrent_writers_learn_one_schema_per_codec() {
    serde_types! {
        enum Raced { Float(f32), Owner { twin: Twins }, List(Vec<Raced>) }
    }
    let cases = [
        (Raced::Float(0.5), [true, true]),
        (Raced::Float(f32::INFINITY), [false, true]),
        (Raced::Owner { twin: Twins::User(1) }, [true, false]),
        (Raced::Owner { twin: Twins::Group(1) }, [false, false]),
    ];
    std::thread::scope(|scope| {
        for (value, expected) in cases.iter().cycle().take(16) {
            scope.spawn(move || assert_eq!(check(Raced::List(vec![value.clone(); 1000])), *expected));
        }
    });
}
