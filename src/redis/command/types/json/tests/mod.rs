//! Tests documents against `serde_json` trees and the storage formats against each other, using tiny leaves and pages.

mod reference;

use super::format::{LEAF_BYTES, Link, Summary, cut};
use super::{cbor, text};
use crate::command::db::{Context, Executed, Plan};
use crate::command::model::format::{Header, Kind, Zone};
use crate::command::testing::{Counted, called, split};
use crate::command::{CommandFn, Databases, MemoryStore};
use crate::persistence::rdb::end_payload;
use crate::persistence::rdb::module::{Field, ModuleId};
use crate::resp::{Encoder, Protocol};
use aidb_engine::base::test_scale::scaled;
use aidb_engine::lsm::WriteBatch;
use proptest::prelude::*;
use proptest::sample::select;
use serde_json::{Value, json};
use std::sync::Arc;

/// In-memory databases.
struct Server {
    databases: Databases,
}

impl Server {
    fn new() -> Server {
        let store = Arc::new(MemoryStore::new().in_place());
        Server { databases: Databases::open(store, 1).unwrap() }
    }

    fn run_bytes(&self, args: &[&[u8]]) -> String {
        let reply = self.databases.reply_to(Context { now_ms: 1, seed: 1 }, 0, Protocol::Resp2, args);
        String::from_utf8(reply).unwrap()
    }

    fn run(&self, args: &[&str]) -> String {
        self.run_bytes(&args.iter().map(|arg| arg.as_bytes()).collect::<Vec<_>>())
    }

    /// Stores the document `k` like a string, as release 0.1.1 did for any size.
    fn store_whole(&self, text: &str) {
        let put: CommandFn = |ctx, args, _| ctx.put(args[1], Header::new(Kind::Json), &[args[2]]);
        let args = [&b"SET"[..], b"k", text.as_bytes()];
        let mut plan = Plan::new();
        let mut batch = self.databases.begin(plan.only(&[&args]), Context { now_ms: 1, seed: 1 });
        assert_eq!(batch.execute(0, put, called(&args).unwrap(), &args, &mut Encoder::default()), Executed::Done);
        batch.commit().unwrap();
    }

    /// Returns the last line of a reply.
    fn last_reply_line(&self, args: &[&str]) -> String {
        self.run(args).lines().last().unwrap().to_owned()
    }

    fn elements(&self) -> Vec<Vec<u8>> {
        let mut walk = self.databases.store().walk(&[Zone::Element as u8], &[Zone::Expiry as u8], false).unwrap();
        let mut keys = Vec::new();
        while let Some(key) = walk.key() {
            keys.push(key.to_vec());
            walk.next().unwrap();
        }
        keys
    }

    fn check(&self) {
        assert_eq!(self.databases.check().unwrap(), [""; 0]);
    }
}

const NAMES: &[&str] = &["a", "b", "c", "d~e", "f\"g", "é"];

fn scalar() -> impl Strategy<Value = Value> {
    let strings =
        ["", "a", "ab", "],\"a\":{", "\\", "\n", "é", "a string that is longer than one of the leaves in tests"];
    prop_oneof![
        3 => (-2..4).prop_map(Value::from),
        1 => select(vec![json!(1.0), json!(2.5), json!(-0.0), json!(0.0), json!(u64::MAX), json!(i64::MAX)]),
        1 => select(vec![json!(null), json!(true), json!(false)]),
        2 => select(strings.to_vec()).prop_map(Value::from),
    ]
}

fn value() -> impl Strategy<Value = Value> {
    scalar().prop_recursive(4, 60, 6, |inner| {
        let members = prop::collection::vec((select(NAMES), inner.clone()), 0..7);
        prop_oneof![prop::collection::vec(inner, 0..7).prop_map(Value::from), members.prop_map(Value::from_iter)]
    })
}

fn document() -> impl Strategy<Value = Value> {
    (value(), prop::collection::vec(value(), 0..8), value()).prop_map(|(a, b, c)| json!({"a": a, "b": b, "c": c}))
}

fn plain_segment() -> impl Strategy<Value = String> {
    let bound =
        || prop::option::of(-5..6).prop_map(|bound| bound.map_or(String::new(), |bound: i32| bound.to_string()));
    let typical =
        [".a", ".b", ".b", ".*", "[*]", "..*", "..a", "..[0]", ".d~e", "['é','f\"g']", "[0,0,-1]", "..['b',1]"];
    prop_oneof![
        6 => select(typical.to_vec()).prop_map(str::to_owned),
        1 => (-4..5).prop_map(|index| format!("[{index}]")),
        1 => (bound(), bound(), bound()).prop_map(|(start, end, step)| format!("[{start}:{end}:{step}]")),
    ]
}

fn condition() -> impl Strategy<Value = String> {
    let operand = || {
        let segments = prop::collection::vec(plain_segment(), 0..2);
        prop_oneof![
            3 => (select(vec!["@", "@", "@", "$"]), segments).prop_map(|(start, segments)| start.to_owned() + &segments.concat()),
            2 => select(vec!["1", "1.0", "0", "2.5", "'a'", "'^a.'", "true", "false", "null", "@[?@>1]"]).prop_map(str::to_owned),
        ]
    };
    let comparison = (operand(), select(&reference::OPERATORS[..6]), operand());
    let test = prop_oneof![
        1 => operand(),
        1 => operand().prop_map(|left| format!("{left} =~ '^a.?$'")),
        4 => comparison.prop_map(|(left, operator, right)| format!("{left} {operator} {right}")),
    ];
    test.prop_recursive(2, 4, 2, |inner| {
        let joined = (inner.clone(), select(vec!["&&", "||"]), inner.clone());
        prop_oneof![inner.prop_map(|test| format!("!({test})")), joined.prop_map(|(a, op, b)| format!("{a} {op} {b}"))]
    })
}

fn path() -> impl Strategy<Value = String> {
    let filter = (select(vec!["", "", ".."]), condition()).prop_map(|(start, test)| format!("{start}[?({test})]"));
    let segment = prop_oneof![3 => plain_segment(), 1 => filter];
    prop::collection::vec(segment, 0..4).prop_map(|segments| format!("${}", segments.concat()))
}

/// Generates a request that modifies the document `k`.
fn change() -> impl Strategy<Value = Vec<String>> {
    let requests = vec![
        "SET V",
        "MERGE V",
        "MERGE V",
        "ARRAPPEND V V",
        "ARRINSERT 0 V",
        "ARRINSERT -1 V",
        "ARRPOP",
        "ARRPOP 0",
        "ARRTRIM 1 -2",
        "NUMINCRBY -1000",
        "STRAPPEND \"\\n\"",
        "TOGGLE",
        "DEL",
        "CLEAR",
    ];

    let target = prop::collection::vec(plain_segment(), 1..3).prop_map(|segments| format!("${}", segments.concat()));
    (select(requests), target, value()).prop_map(|(request, path, value)| {
        let mut words: Vec<String> =
            request.split(' ').map(|word| if word == "V" { value.to_string() } else { word.to_owned() }).collect();
        words[0].insert_str(0, "JSON.");
        words.splice(1..1, ["k".to_owned(), path]);
        words
    })
}

/// Applies a JSON merge patch (RFC 7396).
fn merge_patch(value: Value, patch: &Value) -> Value {
    let Value::Object(patch) = patch else { return patch.clone() };
    let mut members = value.as_object().cloned().unwrap_or_default();
    for (name, patch) in patch {
        let old = members.remove(name).unwrap_or_default();
        if !patch.is_null() {
            members.insert(name.clone(), merge_patch(old, patch));
        }
    }
    members.into()
}

/// Copies a tree bottom-up, applying `change` to a node once for each time it appears in `targets`. If `change` returns
/// `None`, the node is deleted.
fn map_targets(value: &Value, targets: &[&Value], change: &dyn Fn(Value) -> Option<Value>) -> Option<Value> {
    let inner = |child| map_targets(child, targets, change);
    let copy = match value {
        Value::Array(items) => items.iter().filter_map(inner).collect(),
        Value::Object(members) => {
            members.iter().filter_map(|(name, member)| Some((name.clone(), inner(member)?))).collect()
        }
        scalar => scalar.clone(),
    };
    targets.iter().filter(|target| std::ptr::eq(**target, value)).try_fold(copy, |copy, _| change(copy))
}

/// Applies a request generated by [`change`] to one value. The request must be one that succeeds.
fn apply_request(mut value: Value, words: &[&str]) -> Option<Value> {
    let operand = |at: usize| words[at].parse::<Value>().unwrap();
    match (&words[0]["JSON.".len()..], &mut value) {
        ("DEL", _) => return None,
        ("SET", _) => value = operand(3),
        ("MERGE", _) => value = merge_patch(value, &operand(3)),
        ("ARRAPPEND", Value::Array(items)) => items.extend([operand(3), operand(4)]),
        ("ARRINSERT", Value::Array(items)) => {
            items.insert(if words[3] == "0" { 0 } else { items.len() - 1 }, operand(4))
        }
        ("ARRPOP", Value::Array(items)) if !items.is_empty() => {
            items.remove(if words.len() > 3 { 0 } else { items.len() - 1 });
        }
        ("ARRTRIM", Value::Array(items)) => {
            *items = items.get(1..items.len().saturating_sub(1)).unwrap_or_default().to_vec()
        }
        ("NUMINCRBY", Value::Number(number)) => match number.as_i128() {
            Some(integer) => value = (integer - 1000).to_string().parse().unwrap(),
            None => value = (number.as_f64().unwrap() - 1000.0).into(),
        },
        ("STRAPPEND", Value::String(text)) => text.push('\n'),
        ("TOGGLE", Value::Bool(truth)) => *truth = !*truth,
        ("CLEAR", Value::Array(items)) => items.clear(),
        ("CLEAR", Value::Object(members)) => members.clear(),
        ("CLEAR", Value::Number(number)) if number.as_f64() != Some(0.0) => value = 0.into(),
        _ => {}
    }
    Some(value)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(scaled(48, 3000) as u32))]

    #[test]
    fn paths_match_reference(root in document(), paths in prop::collection::vec(path(), 6)) {
        let server = Server::new();
        server.run(&["JSON.SET", "k", "$", &format!("{root:#}")]);
        for path in paths {
            let expected = serde_json::to_string(&reference::find(&path, &root).expect(&path)).unwrap();
            let found = server.last_reply_line(&["JSON.GET", "k", &path]);
            prop_assert!(found == expected || found.contains("too long"), "{path}: {found} is not {expected}");
        }
    }

    #[test]
    fn edits_apply_in_every_encoding(mut root in document(), requests in prop::collection::vec(change(), 6)) {
        let [in_leaves, as_string] = [Server::new(), Server::new()];
        for server in [&in_leaves, &as_string] {
            server.run(&["JSON.SET", "k", "$", &root.to_string()]);
        }
        for request in requests {
            let words: Vec<&str> = request.iter().map(String::as_str).collect();
            let targets = reference::find(words[2], &root).unwrap();
            if as_string.last_reply_line(&["EXISTS", "k"]) == ":1" {
                as_string.store_whole(&as_string.last_reply_line(&["JSON.GET", "k"]));
            }
            let reply = in_leaves.run(&words);
            prop_assert_eq!(&reply, &as_string.run(&words));
            in_leaves.check();

            let text = in_leaves.last_reply_line(&["JSON.GET", "k"]);
            prop_assert_eq!(&text, &as_string.last_reply_line(&["JSON.GET", "k"]));
            let actual: Value = if text == "$-1" { json!({}) } else { text.parse().unwrap() };
            if reply.starts_with('-') {
                prop_assert_eq!(&actual, &root, "{:?}", request);
            } else if !targets.is_empty() {
                let expected = map_targets(&root, &targets, &|value| apply_request(value, &words));
                prop_assert_eq!(Some(&actual), expected.as_ref(), "{:?}", request);
            }
            root = actual;
        }
    }

    #[test]
    fn leaf_summaries_compose(root in document(), from in 0..6_usize) {
        let text = root.to_string();
        let leaves: Vec<&[u8]> = cut(text.as_bytes(), LEAF_BYTES).skip(from).take(5).collect();
        let links: Vec<Link> = leaves.iter().map(|leaf| Link::to_leaf(0, leaf)).collect();
        prop_assert_eq!(Summary::of_all(&links), Link::to_leaf(0, &leaves.concat()).summary);
    }

    #[test]
    fn parser_accepts_what_serde_json_accepts(text in r#"(\[|\]|\{"a":|\}|,|,"a":| |-|0|1|\.5|[eE]-?1|"|\\n|\\u00e9|\\ud800|\t|true|null){1,7}"#) {
        let parsed = text::compact(text.as_bytes()).ok().map(|compact| String::from_utf8(compact.text).unwrap());
        prop_assert_eq!(parsed.is_some(), text.parse::<Value>().is_ok(), "{}", text);
    }
}

#[test]
fn compact_normalizes_and_deduplicates() {
    let json = r#" { "b" : 1E2, "\u0061": [-0, 18446744073709551615, 18446744073709551616, 2.2250738585072011e-308], "b": {"x":1,"x":"\/\u0001"} } "#;
    let expected =
        r#"{"b":{"x":"/\u0001"},"a":[-0.0,18446744073709551615,1.8446744073709552e+19,2.225073858507201e-308]}"#;
    assert_eq!(String::from_utf8(text::compact(json.as_bytes()).unwrap().text).unwrap(), expected);
}

#[test]
fn link_encoding_matches_documented_example() {
    assert_eq!(Link::encode_all(&[Link::to_leaf(5, br#"2],"b":[3"#)]), [5, 9, 2, 1, 1, 1, 1, 2, 0x07, 0xf8]);
}

/// Returns a document with an object and an array of `len` values each.
fn long_document(len: usize) -> String {
    let members: Vec<String> = (0..len).map(|number| format!(r#""n{number}":{number}"#)).collect();
    format!(r#"{{"map":{{{}}},"list":[{}],"last":1}}"#, members.join(","), vec!["[7]"; len].join(","))
}

#[test]
fn editing_long_document_touches_few_elements() {
    let mut client = Counted::new();
    client.words(&format!("JSON.SET k $ {}", long_document(3000)));
    for request in [
        "JSON.NUMINCRBY k $.last 1",
        "JSON.ARRAPPEND k $.list 1",
        "JSON.ARRPOP k $.list 1500",
        "JSON.CLEAR k $.list[-9]",
    ] {
        let (_, cost) = client.words(request);
        assert!(cost.gets <= 20 && cost.walks == 0 && cost.writes <= 6, "{request}: {cost:?}");
    }

    // A lookup by name reads the object's pages, but only those leaves whose filters match.
    let pages = client.words("JSON.DEBUG MEMORY k $.map").1.gets;
    let (reply, cost) = client.words("JSON.GET k $.map.n2999");
    assert!(reply.contains("[2999]") && cost.gets <= pages + 20, "{cost:?} for {pages} pages");
    client.check();
}

/// Without an index, each search would scan kilobytes, and together they would exceed the work limit.
#[test]
fn repeated_searches_stay_within_work_limit() {
    for is_whole in [true, false] {
        let server = Server::new();
        server.run(&["JSON.SET", "k", "$", &long_document(3000)]);
        if is_whole {
            server.store_whole(&server.last_reply_line(&["JSON.GET", "k"]));
        }

        let paths: Vec<String> = (0..3000).map(|number| format!("$.map.n{}", number * 7 % 3001)).collect();
        let words: Vec<&str> = ["JSON.GET", "k"].into_iter().chain(paths.iter().map(String::as_str)).collect();
        let found: Value = server.last_reply_line(&words).parse().unwrap();
        for (number, path) in paths.iter().enumerate() {
            let value = number * 7 % 3001;
            assert_eq!(found[path], if value < 3000 { json!([value]) } else { json!([]) }, "{path}");
        }

        let indexes: Vec<String> = (1..=3001).map(|index| format!("-{index}")).collect();
        let found = server.last_reply_line(&["JSON.GET", "k", &format!("$.list[{}][0]", indexes.join(","))]);
        assert_eq!(found, format!("[{}]", vec!["7"; 3000].join(",")));
    }
}

/// Follows the `literal` rule of the grammar of Redis 8.8 and 8.10, which allows these operators but not `@`.
#[test]
fn unspaced_operator_is_part_of_a_name_and_arithmetic_is_rejected() {
    let server = Server::new();
    for operator in ['+', '-', '/', '%'] {
        let member = format!(r#"{{"a{operator}1":5}}"#);
        assert_eq!(server.run(&["JSON.SET", "k", "$", &format!(r#"[{{"a":5}},{member}]"#)]), "+OK\r\n");
        let select = |operand: String| server.last_reply_line(&["JSON.GET", "k", &format!("$[?({operand}>=0)]")]);

        assert_eq!(select(format!("@.a{operator}1")), format!("[{member}]"));
        for (left, right) in [("@.a ", " 1"), ("@.a ", "1"), ("@.a", " 1"), ("@['a']", "1"), ("@.a", "@.a")] {
            let reply = select(format!("{left}{operator}{right}"));
            assert!(reply.starts_with("-ERR invalid JSON path"), "{left}{operator}{right}: {reply}");
        }
        assert_eq!(select(format!("@['a{operator}@'].a")), "[]");
        assert_eq!(server.last_reply_line(&["JSON.GET", "k", &format!("$.a{operator}@.a")]), "[]");
    }
}

#[test]
fn recursive_descent_works_with_end_index() {
    let server = Server::new();
    let closing: String = (0..120).map(|level| format!(r#","b":{level}}}"#)).collect();
    server.run(&["JSON.SET", "k", "$", &format!(r#"{}[{{"c":"]"}}]{closing}"#, r#"{"a":"#.repeat(120))]);

    let expected: Vec<String> = (0..120).rev().map(|level| level.to_string()).collect();
    assert_eq!(server.last_reply_line(&["JSON.GET", "k", "$..b"]), format!("[{}]", expected.join(",")));
    assert_eq!(server.last_reply_line(&["JSON.DEL", "k", "$..b"]), ":120");
    server.check();
}

#[test]
fn string_ends_at_first_unescaped_quote() {
    for before in 0..20 {
        for escape in ["", r"\\", r#"\""#, r#"\\\""#, "é#!"] {
            let string = format!(r#""{}{escape}""#, "x".repeat(before));
            for after in ["", r#","another string"]"#] {
                assert_eq!(
                    super::token::string_end(format!("{string}{after}").as_bytes(), 0),
                    string.len(),
                    "{string}"
                );
            }
        }
    }
}

#[test]
fn duplicate_match_is_edited_twice_across_leaf_split() {
    let long = "x".repeat(3 * LEAF_BYTES);
    let quoted = format!("\"{long}\"");
    for (command, expected) in [("JSON.STRAPPEND", format!("\"{long}{long}\"")), ("JSON.MERGE", quoted.clone())] {
        let server = Server::new();
        server.run(&["JSON.SET", "k", "$", r#"[1234567890,"",2]"#]);
        server.run(&[command, "k", "$[1,1]", &quoted]);
        assert_eq!(server.last_reply_line(&["JSON.GET", "k"]), format!("[1234567890,{expected},2]"));
        server.check();
    }
}

#[test]
fn array_used_as_queue_does_not_grow() {
    let server = Server::new();
    server.run(&["JSON.SET", "k", "$", &format!("[{}]", vec!["1000"; 100].join(","))]);
    for number in 1000..1500 {
        server.run(&["JSON.ARRAPPEND", "k", "$", &number.to_string()]);
        server.run(&["JSON.ARRPOP", "k", "$", "0"]);
    }
    assert_eq!(server.last_reply_line(&["JSON.GET", "k", "$[0,-1]"]), "[1400,1499]");
    assert!(server.elements().len() < 2 * 500 / LEAF_BYTES);
    server.check();
}

#[test]
fn encoding_depends_on_document_size() {
    let server = Server::new();
    let change = |request: &str| {
        assert!(!server.run_bytes(&split(request)).starts_with('-'), "{request}");
        server.check();
        server.elements().len()
    };
    server.store_whole(&long_document(3000));
    assert_eq!(change("PEXPIRE k 5000"), 2, "should stay in large string chunks");

    let in_leaves = change("JSON.TOGGLE k $.none").max(change("JSON.NUMINCRBY k $.last 1"));
    assert!(in_leaves > 1000);
    assert_eq!(change("RENAME k j"), in_leaves);
    assert_eq!(change("COPY j k"), 2 * in_leaves);
    assert_eq!(change("DEL j"), in_leaves);
    assert!(change(&format!("JSON.SET k $ {}", long_document(2000))) < in_leaves);

    change("JSON.NUMINCRBY k $.last 1");
    assert!(change("JSON.DEL k $.map") > 100);
    assert_eq!(change("JSON.CLEAR k $.list"), 0);
    assert_eq!(
        [server.last_reply_line(&["JSON.GET", "k"]), server.last_reply_line(&["PTTL", "k"])],
        [r#"{"list":[],"last":2}"#, ":5000"]
    );
}

#[test]
fn check_detects_leaf_link_mismatch() {
    for (text, wrong) in [(Some(&b"[1,2]"[..]), "differs from its link"), (None, "a link to a missing leaf")] {
        let server = Server::new();
        server.run(&["JSON.SET", "k", "$", &long_document(20)]);
        let mut writes = WriteBatch::new();
        match text {
            Some(text) => writes.put(&server.elements()[0], text),
            None => writes.delete(&server.elements()[0]),
        }
        server.databases.store().write(&mut writes).unwrap();
        assert!(server.databases.check().unwrap().concat().contains(wrong));
        assert!(server.run(&["JSON.GET", "k", "$.last"]).contains("inconsistent JSON document"));
    }
}

fn unhex(digits: &str) -> Vec<u8> {
    let digits = digits.replace(' ', "");
    (0..digits.len()).step_by(2).map(|at| u8::from_str_radix(&digits[at..at + 2], 16).unwrap()).collect()
}

#[test]
fn cbor_conversion_matches_redis() {
    for (cbor, expected) in [
        ("a3 617a f94480 6161 83 f5f4f6 6122 3863", r#"{"z":4.5,"a":[true,false,null],"\"":-100}"#),
        ("83 f94000 1bffffffffffffffff f97c00", "[2.0,18446744073709551615,null]"),
        ("bf 7f 6161 6162 ff 9f 01 ff ff", r#"{"ab":[1]}"#),
        ("84 d840 42 01ff d848 42 01ff d84d 44 2c01feff d841 42 012c", "[[1,255],[1,-1],[300,-2],[300]]"),
        ("82 d847 48 ffffffffffffffff d84f 48 0000000000000080", "[[18446744073709551615],[-9223372036854775808]]"),
        ("83 d854 44 cd340040 d855 44 9a99993e d856 48 9a9999999999b93f", "[[0.3,2.0],[0.3],[0.1]]"),
        ("82 da00010000 42 9a3e d855 40", "[[0.3],[]]"),
    ] {
        assert_eq!(String::from_utf8(cbor::to_json(&unhex(cbor), None).unwrap()).unwrap(), expected);
    }

    let deep = "81".repeat(129) + "00";
    for wrong in [
        "",
        "0000",
        "82 00",
        "a1 00 00",
        "41 00",
        "61 ff",
        "d84d 41 00",
        "d84c 40",
        "c1 00",
        "9b ffffffffffffffff",
        &deep,
    ] {
        assert!(cbor::to_json(&unhex(wrong), None).is_err(), "{wrong}");
    }
}

#[test]
fn payloads_of_each_version_are_restored() {
    use Field::{Double, Integer};
    fn string(part: &[u8]) -> Field<'_> {
        Field::Bytes { len: part.len() as u64, at: 0, part }
    }
    let restore = |version, fields: &[Field<'_>]| {
        let mut payload = Vec::new();
        for field in [&[Field::Begin(ModuleId::new(b"ReJSON-RL", version))], fields, &[Field::End]].concat() {
            field.put(&mut payload, None, false);
        }
        end_payload(&mut payload);
        let server = Server::new();
        server.run_bytes(&[b"RESTORE", b"k", b"0", &payload]);
        server.last_reply_line(&["JSON.GET", "k"])
    };

    let array = [
        Integer(0x40),
        Integer(4),
        Integer(8),
        Integer(-7_i64 as u64),
        Integer(4),
        Double(0.5),
        Integer(1),
        Integer(0x20),
        Integer(0),
    ];

    let names = [
        Integer(0x20),
        Integer(3),
        Integer(0x80),
        string(b"t"),
        Integer(0x10),
        string(b"1"),
        Integer(0x80),
        string(b"s"),
    ];
    let tree = [&names[..], &[Integer(2), string(b"\""), Integer(0x80), string(b"")], &array].concat();
    assert_eq!(restore(0, &tree), r#"{"t":true,"s":"\"","":[-7,0.5,null,{}]}"#);
    assert_eq!(restore(0, &tree[..tree.len() - 2]), "$-1");
    assert_eq!(restore(0, &[Integer(0x20), Integer(1), Integer(1)]), "$-1");
    assert_eq!(restore(2, &[string(b"[1, 2]"), Integer(1), string(b"index"), string(b"k")]), "[1,2]");
    assert_eq!(restore(3, &[string(b"[1, 2]"), Integer(1)]), "$-1");
    assert_eq!(restore(4, &[string(b"\x82\x01\x02")]), "[1,2]");
}
