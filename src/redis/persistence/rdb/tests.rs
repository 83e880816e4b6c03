//! Tests snapshots in every encoding, built byte by byte or by the writer, as well as corrupt ones.

use super::read::read_whole;
use super::strings::{load_strings, save_strings};
use super::*;
use crate::persistence::value::{Content, Head, Kind, Piece, PieceResult, Shape, StreamId, StreamState};
use aidb_engine::base::Result;
use aidb_engine::base::checksum::Crc64;
use aidb_env::Env;
use proptest::prelude::*;
use std::path::Path;

/// Records everything that the reader emits, as text.
#[derive(Default)]
struct Recorder(Vec<String>);

impl Recorder {
    fn record(&mut self, what: String) -> PieceResult {
        self.0.push(what);
        Ok(())
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn describe(piece: Piece<'_>) -> String {
    match piece {
        Piece::Text(bytes) | Piece::Item(bytes) => text(bytes),
        Piece::Scored(score, member) => format!("{}={score}", text(member)),
        Piece::Field { name, value, expiry: None } => format!("{}={}", text(name), text(value)),
        Piece::Field { name, value, expiry: Some(time) } => format!("{}={}@{time}", text(name), text(value)),
        Piece::Entry(id, fields) => {
            format!("{}-{} {}", id.ms, id.seq, fields.iter().map(|field| text(field)).collect::<Vec<_>>().join(" "))
        }
        other => format!("{other:?}"),
    }
}

impl Content for Recorder {
    fn library(&mut self, code: &[u8]) -> PieceResult {
        self.record(format!("library {}", text(code)))
    }

    fn database(&mut self, db: u64) -> PieceResult {
        self.record(format!("db {db}"))
    }

    fn key(&mut self, head: Head<'_>) -> PieceResult {
        self.record(format!("{:?} {} {:?}", head.kind, text(head.key), head.expiry))
    }

    fn piece(&mut self, piece: Piece<'_>) -> PieceResult {
        self.record(describe(piece))
    }

    fn end_key(&mut self) -> PieceResult {
        Ok(())
    }
}

/// Parses an in-memory file both directly and on a background thread, and checks that the results match.
fn read(bytes: &[u8]) -> Result<Vec<String>> {
    let mut events = Recorder::default();
    let mut parallel_events = Recorder::default();
    let copy = bytes.to_vec();
    let result = read_into(bytes, &mut events);
    let read = move |content: &mut dyn Content| read_into(&copy, content);
    let other = read_beside(&Env::current(), Path::new("memory"), read, &mut parallel_events, &mut || ());
    let stringify = |result: Result<()>| result.map_err(|error| error.to_string());
    assert_eq!((stringify(other), parallel_events.0), (stringify(result.clone()), events.0.clone()));
    result.map(|()| events.0)
}

fn read_into(bytes: &[u8], content: &mut dyn Content) -> Result<()> {
    let read_at = |into: &mut [u8], at: u64| {
        // Simulate short reads.
        let count = into.len().min(7).min(bytes.len() - at as usize);
        into[..count].copy_from_slice(&bytes[at as usize..at as usize + count]);
        Ok(count)
    };
    let mut input = Input::new(Path::new("memory"), 0, bytes.len() as u64, &read_at);
    read_whole(&mut input, content, &mut |_, _| ())
}

/// Wraps `sections` in a header, an end marker and a checksum.
fn file(sections: &[u8]) -> Vec<u8> {
    let mut bytes = [b"REDIS0010", sections, b"\xff"].concat();
    let mut sum = Crc64::redis();
    sum.update(&bytes);
    bytes.extend_from_slice(&sum.value().to_le_bytes());
    bytes
}

/// Decodes a single value and describes its pieces.
fn value(encoding: u8, body: &[u8]) -> Result<Vec<String>> {
    read(&file(&[&[encoding, 1, b'k'], body].concat())).map(|events| events[1..].to_vec())
}

#[test]
fn sections_in_any_order() {
    let sections = b"\xfa\x01a\x01b\xfc\x05\0\0\0\0\0\0\0\xfe\x02\xfb\x02\x01\xf9\x07\0\x01a\x01b\xfd\x02\0\0\0\xf8\x07\0\xc0\x05\xc1\xff\xff\xf5\x01l\xf4\x01\x01\x00";
    let expected = ["db 2", "String a Some(5)", "b", "String 5 Some(2000)", "-1", "library l"];
    assert_eq!(read(&file(sections)).unwrap(), expected);
}

#[test]
fn plain_values() {
    assert_eq!(value(1, b"\x02\x01a\xc0\x07").unwrap(), ["a", "7"]);
    assert_eq!(value(0, b"\xc3\x05\x05\x01ab\x20\x01").unwrap(), ["ababa"]);
    assert_eq!(value(3, b"\x03\x01a\x03-.5\x01b\xfe\x01c\xff").unwrap(), ["a=-0.5", "b=inf", "c=-inf"]);
    assert_eq!(value(5, b"\x01\x01a\0\0\0\0\0\0\xf8\x3f").unwrap(), ["a=1.5"]);
    assert_eq!(value(4, b"\x01\x01a\x01b").unwrap(), ["a=b"]);
    assert_eq!(value(24, b"\x09\0\0\0\0\0\0\0\x02\x03\x01a\x01b\0\x01c\x01d").unwrap(), ["a=b@11", "c=d"]);
    assert_eq!(value(22, b"\x01\x0b\x01a\x01b").unwrap(), ["a=b@11"]);
}

#[test]
fn reads_valkey_9_files() {
    let times = [&(-1i64).to_le_bytes()[..], &9i64.to_le_bytes()].map(<[u8]>::to_vec);
    let hash = [b"\x16\x01h\x02\x01a\x01b", &times[0][..], b"\x01c\x01d", &times[1]].concat();
    let file = [b"VALKEY080\x00\x01k\x01v", &hash[..], b"\xff\0\0\0\0\0\0\0\0"].concat();
    assert_eq!(read(&file).unwrap(), ["String k None", "v", "Hash h None", "a=b", "c=d@9"]);
    let unknown = [&b"VALKEY080\x18\x01h\x01"[..], &[0; 20]].concat();
    assert!(read(&unknown).unwrap_err().to_string().contains("unknown type 24"), "type 24 is Redis-only");
    assert!(read(b"VALKEY083\xff\0\0\0\0\0\0\0\0").unwrap().is_empty());
    assert!(read(b"VALKEY080\xf3\x01").unwrap_err().to_string().contains("importing slots"));

    let mut payload = [&hash[..1], &hash[3..], &80u16.to_le_bytes()].concat();
    let mut sum = Crc64::redis();
    sum.update(&payload);
    payload.extend_from_slice(&sum.value().to_le_bytes());
    let mut events = Vec::new();
    assert!(is_whole(&payload));
    read_payload(&payload, &mut |piece| {
        events.push(describe(piece));
        Ok(())
    })
    .unwrap();
    assert_eq!(events, ["a=b", "c=d@9"]);
}

/// Encodes a short RDB string.
fn string(bytes: &[u8]) -> Vec<u8> {
    [&[bytes.len() as u8], bytes].concat()
}

#[test]
fn packed_values() {
    let listpack = string(b"\x0d\0\0\0\x02\0\x81a\x02\x07\x01\xff");
    assert_eq!(value(20, &listpack).unwrap_err().to_string().matches("length mismatch").count(), 1);
    let listpack = string(b"\x0c\0\0\0\x02\0\x81a\x02\x07\x01\xff");
    assert_eq!(value(20, &listpack).unwrap(), ["a", "7"]);
    assert_eq!(value(16, &listpack).unwrap(), ["a=7"]);
    assert_eq!(value(17, &listpack).unwrap(), ["a=7"]);
    assert_eq!(value(18, &[b"\x02\x01\x01x\x02", &listpack[..]].concat()).unwrap(), ["x", "a", "7"]);
    let triple = string(b"\x0e\0\0\0\x03\0\x81a\x02\x07\x01\x09\x01\xff");
    assert_eq!(value(25, &[b"\x09\0\0\0\0\0\0\0", &triple[..]].concat()).unwrap(), ["a=7@9"]);
    assert_eq!(value(23, &triple).unwrap(), ["a=7@9"]);
    assert!(value(16, &triple).unwrap_err().to_string().contains("ends within a pair"));
    let ziplist = string(b"\x10\0\0\0\x0d\0\0\0\x02\0\0\x01a\x03\xf8\xff");
    assert_eq!(value(10, &ziplist).unwrap(), ["a", "7"]);
    assert_eq!(value(12, &ziplist).unwrap(), ["a=7"]);
    assert_eq!(value(13, &ziplist).unwrap(), ["a=7"]);
    assert_eq!(value(14, &[b"\x02", &ziplist[..], &ziplist].concat()).unwrap(), ["a", "7", "a", "7"]);
    assert_eq!(value(11, &string(b"\x02\0\0\0\x01\0\0\0\xff\xff")).unwrap(), ["-1"]);
    assert_eq!(value(9, &string(b"\x01\x01a\x01\0b\xff")).unwrap(), ["a=b"]);
}

#[test]
fn errors_report_their_cause_and_offset() {
    let error_message = |bytes: &[u8]| read(bytes).unwrap_err().to_string();
    assert!(error_message(b"").contains("offset 0: not an RDB file"));
    assert!(error_message(b"REDIS0000\xff").contains("version 0"));
    assert!(error_message(&file(b"\x08\x01k")).contains("offset 9: key \"k\" has a value of unknown type 8"));
    assert!(error_message(b"REDIS0014\x1c\x01k").contains("key \"k\" has a Redis 8 array"));
    assert!(error_message(&file(b"\0\x01k\x3f")).contains("offset 13: 63 bytes should follow"));
    assert!(error_message(&file(b"\x01\x01k\x81\xff\0\0\0\0\0\0\0")).contains("bytes should follow"));
    assert!(error_message(&file(b"\x05\x01k\x01\x01a\0\0\0\0\0\0\xf8\x7f")).contains("not a number"));
    let mut corrupt = file(b"\0\x01k\x01v");
    corrupt[13] ^= 1;
    assert!(error_message(&corrupt).contains("checksum"));
}

#[test]
fn module_data_is_reported_or_skipped() {
    let id = b"\x81\x12\x34\x56\x78\x90\xab\xcc\0";
    let data = [&b"\xf7"[..], id, b"\x02\x02\x02\x07\x05\x01x\x03abcd\0\0\x01k\x01v"].concat();
    assert_eq!(read(&file(&data)).unwrap(), ["String k None", "v"]);
    let value = [&b"\x07\x01k"[..], id, b"\x02\x07\0"].concat();
    assert!(read(&file(&value)).unwrap_err().to_string().contains("module type EjRWeJCrz"));
}

#[test]
fn strings_of_any_length_round_trip() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("dump.rdb");
    let value = |text: String, expiry| (bytes::Bytes::from(text), expiry);
    let first = DatabaseData::from([
        ("number".into(), value("-1234567".into(), None)),
        ("long".into(), value("ab".repeat(100_000), Some(u64::MAX >> 1))),
        ("".into(), value("".into(), None)),
    ]);
    let databases = [first, DatabaseData::new(), DatabaseData::from([("k".into(), value("0012".into(), None))])];
    save_strings(&Env::current(), &path, &databases).unwrap();
    assert_eq!(load_strings(&Env::current(), &path).unwrap(), databases);
    save_strings(&Env::current(), &path, &databases[2..]).unwrap();
    assert_eq!(load_strings(&Env::current(), &path).unwrap(), databases[2..]);
    assert_eq!(dir.path().read_dir().unwrap().count(), 1, "no temporary file may remain");
}

#[test]
fn corruption_is_always_detected() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("dump.rdb");
    let database =
        DatabaseData::from([("a".into(), ("b".into(), Some(u64::MAX >> 1))), ("c".into(), ("12345".into(), None))]);
    save_strings(&Env::current(), &path, &[database]).unwrap();
    let intact = aidb_env::read_file(Env::current().disk(), &path).unwrap();
    assert!(read(&intact).is_ok());

    for at in 0..intact.len() {
        for mask in [1, 0x80, 0xff] {
            let mut corrupt = intact.clone();
            corrupt[at] ^= mask;
            assert!(read(&corrupt).is_err(), "byte {at} changed by {mask}");
        }
        // A version 1 file may omit the checksum entirely, but a partial checksum is an error.
        assert!(read(&intact[..at]).is_err() || at == intact.len() - 8, "{at} bytes");
    }
}

/// Writes a value as `DUMP` does, and reads it back.
fn round_trip(shape: Shape, pieces: &[Piece<'_>]) -> Vec<String> {
    let mut payload = Vec::new();
    let mut body = Body::of_payload(&mut payload, shape, true);
    for piece in pieces {
        body.piece(&mut payload, *piece);
    }

    assert!(body.end(&mut payload));
    end_payload(&mut payload);
    assert!(is_whole(&payload));
    assert_eq!(payload_kind(&payload), Some(shape.kind));
    let mut events = Vec::new();
    let emit = &mut |piece: Piece<'_>| {
        events.push(describe(piece));
        Ok(())
    };
    read_payload(&payload, emit).unwrap();
    events
}

#[test]
fn every_kind_round_trips_through_a_payload() {
    let id = |ms, seq| StreamId { ms, seq };
    let entries: Vec<[&[u8]; 2]> = (0..250).map(|_| [&b"name"[..], b"value"]).collect();
    let mut stream: Vec<Piece<'_>> =
        entries.iter().zip(0..).map(|(fields, at)| Piece::Entry(id(1000 + at * 70_000, at), fields)).collect();
    stream.push(Piece::Stream(StreamState { last: id(u64::MAX, 1), max_deleted: id(7, 8), added: 300 }));
    stream.push(Piece::Group { name: b"g", last: id(1000, 0), read: None });
    stream.push(Piece::Consumer { name: b"c", seen_ms: 5, active_ms: Some(5) });
    stream.push(Piece::Pending { id: id(1000, 0), delivered_ms: 6, count: 2 });
    stream.push(Piece::Consumer { name: b"d", seen_ms: 6, active_ms: Some(6) });
    let shape = |kind, len| Shape { kind, len, first_expiry: None };
    let field = |name, value, expiry| Piece::Field { name, value, expiry };

    for (shape, pieces) in [
        (shape(Kind::String, 5), vec![Piece::Text(b"ab"), Piece::Text(b"cde")]),
        (shape(Kind::List, 2), vec![Piece::Item(b"a"), Piece::Item(b"a")]),
        (shape(Kind::Set, 1), vec![Piece::Item(b"17")]),
        (shape(Kind::Zset, 2), vec![Piece::Scored(f64::NEG_INFINITY, b"x"), Piece::Scored(0.1, b"")]),
        (shape(Kind::Hash, 1), vec![field(b"a", b"b", None)]),
        (
            Shape { first_expiry: Some(7), ..shape(Kind::Hash, 3) },
            vec![field(b"a", b"b", Some(7)), field(b"c", b"d", None), field(b"e", b"f", Some(9))],
        ),
        (shape(Kind::Stream, 250), stream),
    ] {
        let expected: Vec<String> = match shape.kind {
            Kind::String => vec!["abcde".into()],
            _ => pieces.iter().map(|piece| describe(*piece)).collect(),
        };
        assert_eq!(round_trip(shape, &pieces), expected);
    }
}

/// A stream dumped by Redis 8.8. It has an idempotent producer and two pending entries, one of which was released with
/// `XNACK`.
const REDIS_88_STREAM: &str = "\
    1b01100000000000000001000000000000000139390000001400030100010101816102000102010001000101010401020101010001020104010201f4bd2666b1a201\
    000009dfff0203010401ff0381000001a2b16626be000101000003010167000081ffffffffffffffff02000000000000000100000000000000010500000000000000\
    0200000000000000020000000000000001000000000000000002010163be2666b1a2010000be2666b1a2010000010000000000000001000000000000000101000000\
    000000000200000000000000014064406401017001016981000001a2b16626be0001000e005e66e99d760cfa93";

#[test]
fn redis_8_stream_keeps_pending_entries() {
    let byte = |at| u8::from_str_radix(&REDIS_88_STREAM[2 * at..][..2], 16).unwrap();
    let payload: Vec<u8> = (0..REDIS_88_STREAM.len() / 2).map(byte).collect();
    assert!(is_whole(&payload));
    let events = value(27, &payload[1..payload.len() - 10]).unwrap();
    let pending = |ms, delivered_ms| describe(Piece::Pending { id: StreamId { ms, seq: 1 }, delivered_ms, count: 2 });
    assert_eq!(events[..3], ["1-1 a 1", "2-1 a 2", "1798272591550-0 a 3"]);
    assert_eq!((events.len(), &events[5], &events[7]), (8, &pending(2, 0), &pending(1, 5)));
    assert!(events[4].starts_with("Group") && events[6].starts_with("Consumer"), "{events:?}");
}

#[test]
fn entries_without_an_owner_round_trip_through_a_payload() {
    let pending = |ms, delivered_ms| Piece::Pending { id: StreamId { ms, seq: 0 }, delivered_ms, count: 1 };
    let consumer = |name| Piece::Consumer { name, seen_ms: 5, active_ms: Some(5) };
    let group = |name| Piece::Group { name, last: StreamId::default(), read: None };
    let with_named_consumer = [group(b"g"), pending(1, 0), pending(3, 0), consumer(b"c"), pending(2, 5)];
    let with_unnamed_consumer = [group(b"h"), pending(2, 0), consumer(b""), pending(1, 5)];
    let pieces = [&[Piece::Stream(StreamState::default())][..], &with_named_consumer, &with_unnamed_consumer].concat();
    let events = round_trip(Shape { kind: Kind::Stream, len: 0, first_expiry: None }, &pieces);
    assert_eq!(events, pieces.into_iter().map(describe).collect::<Vec<_>>());
}

#[test]
fn accepts_newer_versions_and_key_metadata() {
    let key_metadata = b"\xf3\x01abcd\x02\x07\x05\x01x\0";
    let bytes = [b"REDIS0099", &key_metadata[..], b"\0\x01k\x01v\xff\0\0\0\0\0\0\0\0"].concat();
    assert_eq!(read(&bytes).unwrap(), ["String k None", "v"]);
    let payload = [&key_metadata[..], b"\0\x01v\x0f\0\0\0\0\0\0\0\0\0"].concat();
    assert!(is_whole(&payload) && payload_kind(&payload) == Some(Kind::String));
}

#[test]
fn writes_field_expiry_in_valkey_encoding() {
    let mut bytes = Vec::new();
    write::put_header(&mut bytes, format::VALKEY_VERSION);
    let shape = Shape { kind: Kind::Hash, len: 2, first_expiry: Some(9) };
    let mut body = Body::of_key(&mut bytes, format::VALKEY_VERSION, b"h", None, shape, true);
    body.piece(&mut bytes, Piece::Field { name: b"a", value: b"b", expiry: None });
    body.piece(&mut bytes, Piece::Field { name: b"c", value: b"d", expiry: Some(9) });
    assert!(body.end(&mut bytes));
    assert_eq!(bytes, [&b"VALKEY080\x16\x01h\x02\x01a\x01b"[..], &[0xff; 8], b"\x01c\x01d\x09", &[0; 7]].concat());
}

proptest! {
    #[test]
    fn arbitrary_input_does_not_panic(encoding in 0u8..28, body: Vec<u8>) {
        let payload = [&[encoding][..], &body, &[0; 10]].concat();
        let _ = read_payload(&payload, &mut |_| Ok(()));
        let _ = read(&file(&[&[encoding, 1, b'k'], &body[..]].concat()));
    }
}

#[test]
fn a_saved_snapshot_survives_a_power_loss() {
    for bug in ["", "rdb_dir_not_synced"] {
        aidb_env::testing::plant(bug);
        let env = aidb_engine::log::test_env::TestEnv::default();
        let path = Path::new("/data/dump.rdb");
        save_strings(&env, path, &[]).unwrap();
        env.lose_power();
        assert_eq!(load_strings(&env, path).is_ok(), bug.is_empty(), "{bug}");
    }
}
