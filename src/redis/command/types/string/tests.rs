//! Tests strings of all lengths against a byte vector, and the cost of commands on long strings and neighboring keys.

use super::format::{CHUNK_BYTES, WHOLE_BYTES_MAX};
use crate::command::db::Ctx;
use crate::command::model::format::{Encoding, Header};
use crate::command::testing::Counted;
use crate::command::{Failure, Outcome};
use crate::resp::Encoder;
use aidb_engine::base::test_scale::scaled;
use proptest::prelude::*;

#[derive(Clone, Debug)]
enum Step {
    Set(usize),
    Append(usize),
    SetRange(usize, usize),
    GetRange(usize, usize),
    Expire,
    Rename,
    Copy,
}

/// Generates lengths, biased towards the chunk size and the inline size limit.
fn length() -> impl Strategy<Value = usize> {
    let boundaries = prop::sample::select(vec![0, 1, CHUNK_BYTES, WHOLE_BYTES_MAX, 2 * WHOLE_BYTES_MAX]);
    prop_oneof![
        (boundaries, 0usize..3).prop_map(|(boundary, delta)| (boundary + delta).saturating_sub(1)),
        0usize..70_000
    ]
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        2 => length().prop_map(Step::Set),
        3 => length().prop_map(Step::Append),
        3 => (length(), length()).prop_map(|(at, len)| Step::SetRange(at, len / 4)),
        3 => (length(), length()).prop_map(|(from, to)| Step::GetRange(from, to)),
        1 => Just(Step::Expire),
        1 => Just(Step::Rename),
        1 => Just(Step::Copy),
    ]
}

/// Generates test data that varies with both the offset and `seed`.
fn bytes(len: usize, seed: usize) -> Vec<u8> {
    (0..len).map(|at| (at / 7 + at + seed * 31) as u8 | 1).collect()
}

fn bulk(bytes: &[u8]) -> Vec<u8> {
    [format!("${}\r\n", bytes.len()).as_bytes(), bytes, b"\r\n"].concat()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: scaled(12, 48) as u32, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn strings_agree_with_a_vector(steps in prop::collection::vec(step(), 1..25)) {
        let mut client = Counted::new();
        let mut model: Vec<u8> = Vec::new();
        client.run(&[b"SET", b"k", b""]);
        for (number, step) in steps.iter().enumerate() {
            match step {
                Step::Set(len) => {
                    model = bytes(*len, number);
                    client.run(&[b"SET", b"k", &model]);
                }
                Step::Append(len) => {
                    let added = bytes(*len, number);
                    model.extend_from_slice(&added);
                    let (reply, _) = client.run(&[b"APPEND", b"k", &added]);
                    prop_assert_eq!(reply, format!(":{}\r\n", model.len()).into_bytes());
                }
                Step::SetRange(at, len) => {
                    let part = bytes(*len, number);
                    if *len > 0 {
                        model.resize(model.len().max(at + len), 0);
                        model[*at..at + len].copy_from_slice(&part);
                    }
                    let (reply, _) = client.run(&[b"SETRANGE", b"k", at.to_string().as_bytes(), &part]);
                    prop_assert_eq!(reply, format!(":{}\r\n", model.len()).into_bytes());
                }
                Step::GetRange(from, to) => {
                    let args = [from, to].map(|at| at.to_string().into_bytes());
                    let (reply, _) = client.run(&[b"GETRANGE", b"k", &args[0], &args[1]]);
                    let end = (to + 1).min(model.len());
                    prop_assert_eq!(reply, bulk(model.get(*from..end).unwrap_or_default()));
                }
                Step::Expire => {
                    client.run(&[b"EXPIRE", b"k", b"1000"]);
                }
                Step::Rename => {
                    client.run(&[b"RENAME", b"k", b"other"]);
                    client.run(&[b"RENAME", b"other", b"k"]);
                }
                Step::Copy => {
                    client.run(&[b"COPY", b"k", b"other", b"REPLACE"]);
                    client.run(&[b"APPEND", b"k", b"not in the copy"]);
                    client.run(&[b"RENAME", b"other", b"k"]);
                }
            }
            prop_assert_eq!(client.run(&[b"GET", b"k"]).0, bulk(&model));
            client.check();
        }
        client.run(&[b"DEL", b"k"]);
        client.check();
    }
}

#[test]
fn long_string_commands_cost_what_they_return_or_change() {
    let mut client = Counted::new();
    client.run(&[b"SET", b"long", &vec![b'x'; 1 << 20]]);
    for (request, bytes_max) in [
        ("SET small 1", 200),
        ("APPEND long y", 4400),
        ("SETRANGE long 5000 y", 4400),
        ("EXPIRE long 1000", 400),
        ("RENAME long longer", 400),
        ("RENAME longer long", 400),
        ("SETRANGE far 500000000 y", 4400),
        ("GETRANGE long 10 20", 0),
        ("STRLEN long", 0),
        ("TYPE long", 0),
        ("SCAN 0 COUNT 10", 0),
    ] {
        let (_, cost) = client.words(request);
        assert!(cost.bytes <= bytes_max && cost.gets <= 4 && cost.steps <= 10, "{request}: {cost:?}");
    }

    assert_eq!(client.words("OBJECT ENCODING long").0, "$3\r\nraw\r\n");
    assert_eq!(client.words("GETRANGE far 499999999 -1").0, "$2\r\n\0y\r\n");
    client.check();
}

/// Stores a string inline regardless of its length, as release 0.1.0 did.
fn put_inline(ctx: &mut Ctx<'_>, args: &[&[u8]], _: &mut Encoder) -> Outcome {
    ctx.put_record(args[1], Header::string(Encoding::ByValue, None), &[args[2]])
}

#[test]
fn legacy_inline_string_is_chunked_on_next_write() {
    let value = bytes(50_000, 0);
    for (request, expected) in [
        ("APPEND k more", [&value[..], b"more"].concat()),
        ("EXPIRE k 1000", value.clone()),
        ("SETRANGE k 0 ab", [b"ab", &value[2..]].concat()),
        ("COPY k other", value.clone()),
    ] {
        let mut client = Counted::new();
        client.run_as(put_inline, &[b"SET", b"k", &value]);
        assert_eq!(client.run(&[b"GET", b"k"]).0, bulk(&value));
        assert_eq!(client.words("STRLEN k").0, ":50000\r\n");
        client.words(request);
        let key: &[u8] = if request.starts_with("COPY") { b"other" } else { b"k" };
        assert_eq!(client.run(&[b"GET", key]).0, bulk(&expected), "{request}");
        let (_, cost) = client.run(&[b"PERSIST", key]);
        assert!(cost.bytes < 400, "{request}: {cost:?}");
        client.check();
    }
}

#[test]
fn long_strings_are_not_numbers() {
    let mut client = Counted::new();
    client.run(&[b"SET", b"k", &vec![b'1'; 20_000]]);
    for (request, error) in
        [([&b"INCRBY"[..], b"k", b"1"], Failure::NOT_INTEGER), ([b"INCRBYFLOAT", b"k", b"1"], Failure::NOT_FLOAT)]
    {
        assert_eq!(client.run(&request).0, format!("-{}\r\n", error.text()).into_bytes());
    }
}

#[test]
fn wide_chunks_split_on_update() {
    let mut client = Counted::new();
    let mut value = bytes(100_000, 0);
    client.run(&[b"SET", b"k", &value]);
    let (reply, cost) = client.run(&[b"GET", b"k"]);
    assert!(reply == bulk(&value) && cost.steps == 4, "{cost:?}");
    client.check();

    client.words(&format!("BITFIELD k SET u8 #50000 {}", value[50_000]));
    client.check();
    client.words("SETRANGE k 50000 a");
    assert!(client.words("SETRANGE k 70000 b").1.bytes < 4400);
    (value[50_000], value[70_000]) = (b'a', b'b');
    assert_eq!(client.run(&[b"GET", b"k"]).0, bulk(&value));
    client.check();
}
