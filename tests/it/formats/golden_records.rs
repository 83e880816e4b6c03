//! Golden bytes of the records in the server's databases: records, store keys, counters, layout.
//!
//! `v1` was written by release 0.1.0 and must decode forever. `v5` is the current version.

use super::golden::{same_as, v1};
use super::{corpus, rewriting};
use aidb_redis::command::db::format::{Layout, count_key, decode_counts, encode_counts};
use aidb_redis::command::format::{
    Encoding, Header, Kind, Zone, element_range, key_hash, position, put_expiry_key, put_record_key, put_time_key,
};
use aidb_redis::command::list::format as list;
use aidb_redis::command::list::format::{ElementPosition, Payload};
use aidb_redis::command::member_table::format as hashed;
use aidb_redis::command::member_table::format::Cell;
use aidb_redis::command::stream::format as stream;
use aidb_redis::command::stream::id::Id;
use aidb_redis::command::string::format as string;
use aidb_redis::command::zset::format as zset;
use std::fs;
use std::path::PathBuf;

const FILE: &str = "command_records.txt";

fn v5(name: &str) -> PathBuf {
    corpus("formats/v5").join(name)
}

/// The headers shared with release 0.1.0, followed by those that only the current version writes.
fn headers() -> Vec<(&'static str, Header)> {
    let split = |kind| Header { split: Some((9, 1 << 20)), ..Header::new(kind) }.with_payload_offset();
    vec![
        ("string", Header::string(Encoding::ByValue, None)),
        ("string_grown", Header::string(Encoding::Raw, None)),
        ("string_expiring", Header::string(Encoding::Text, Some(1_700_000_000_123))),
        ("hash_split", split(Kind::Hash)),
        (
            "hash_fields",
            Header { fields: Some(1_700_000_000_456), expiry: Some(7), ..split(Kind::Hash) }.with_payload_offset(),
        ),
        ("set_large", Header { encoding: Encoding::Raw, ..split(Kind::Set) }),
        ("zset_packed", Header::new(Kind::Zset)),
        (
            "string_split",
            Header { split: Some((9, 20_000)), ..Header::string(Encoding::Raw, None) }.with_payload_offset(),
        ),
    ]
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Returns the lines that both versions have, and those of the current version only.
fn lines() -> (Vec<String>, Vec<String>) {
    let mut common = Vec::new();
    for (name, header) in headers() {
        let mut record = Vec::new();
        header.encode(&mut record);
        record.extend_from_slice(b"payload");
        common.push(format!("{name} {}", hex(&record)));
    }

    let mut today = common.split_off(4);
    let position = position(b"user", key_hash(b"user"));
    let mut record_key = Vec::new();
    let mut expiry_key = Vec::new();
    let mut fields_key = Vec::new();
    put_record_key(&mut record_key, 2, position, b"user");
    put_expiry_key(&mut expiry_key, 2, 1_700_000_000_123, position, b"user");
    put_time_key(&mut fields_key, Zone::Fields, 2, 1_700_000_000_123, position, b"user");
    common.push(format!("record_key {}", hex(&record_key)));
    common.push(format!("expiry_key {}", hex(&expiry_key)));
    today.push(format!("fields_key {}", hex(&fields_key)));
    today.push(format!("element_keys {}", hex(&element_range(2, 0x1562_0000_0000_0009).0)));
    today.extend(list_lines());
    today.extend(table_lines());
    today.extend(zset_lines());
    today.extend(stream_lines());
    let mut chunk = element_range(2, 0x1562_0000_0000_0009).0;
    string::put_number(&mut chunk, 4);
    assert_eq!(string::parse_number(&chunk), Some(4));
    today.push(format!("string_piece_key {}", hex(&chunk)));
    today.push(format!("count_key {}", hex(&count_key(2, 4095))));
    today.push(format!("counts {}", hex(&encode_counts((1000, -10)))));
    today.push(format!("layout {}", hex(&Layout { next_epoch: 5, epochs: vec![0, 4, 2] }.encode())));
    (common, today)
}

/// The parts of split lists: the payload of the record, an element's key with a fraction, a stretch with its count.
fn list_lines() -> [String; 4] {
    let payload = Payload { first: (1 << 63) - 2, last: 1 << 63, uneven: 1, weight: 4011 };
    assert_eq!(Payload::decode(&payload.encode()), Some(payload));
    let mut element = element_range(2, 0x1562_0000_0000_0009).0;
    let mut stretch = element.clone();
    let location = ElementPosition { position: 1 << 63, fraction: 0x1080 << 112 };
    location.put(&mut element);
    assert_eq!(ElementPosition::parse(&element), Some(location));
    list::put_stretch(&mut stretch, 1 << 55);
    assert_eq!(list::parse_count(&stretch, &list::encode_count(257)), Some((1 << 55, 257)));
    [
        format!("list_payload {}", hex(&payload.encode())),
        format!("list_element_key {}", hex(&element)),
        format!("list_stretch_key {}", hex(&stretch)),
        format!("list_stretch {}", hex(&list::encode_count(257))),
    ]
}

/// The parts of hashes and sets: packed and split, with and without expiry times, short and long members.
fn table_lines() -> Vec<String> {
    let cell = Cell { value: b"value", expiry: Some(1_700_000_000_123) };
    let long = vec![b'm'; 1024];
    let mut lines = Vec::new();
    let mut add = |name: &str, bytes: &[u8]| lines.push(format!("{name} {}", hex(bytes)));
    for (name, kind, timed) in
        [("set", Kind::Set, false), ("hash", Kind::Hash, false), ("hash_timed", Kind::Hash, true)]
    {
        let mut packed = Vec::new();
        hashed::put_packed(&mut packed, kind, timed, b"member", cell);
        hashed::put_packed(&mut packed, kind, timed, b"", Cell::default());
        add(&format!("{name}_packed"), &packed);
    }

    for (name, member) in [("member", &b"member"[..]), ("long_member", &long)] {
        let mut key = element_range(2, 0x1562_0000_0000_0009).0;
        let mut time = key.clone();
        let mut location = Vec::new();
        hashed::put_member_key(&mut key, member);
        hashed::put_sort_key(&mut location, member);
        hashed::put_time_key(&mut time, 1_700_000_000_123, &location);
        add(&format!("{name}_key"), &key);
        add(&format!("{name}_time_key"), &time);

        for (name, kind, cell) in [
            (format!("{name}_of_set"), Kind::Set, Cell::default()),
            (format!("{name}_of_hash"), Kind::Hash, Cell { expiry: None, ..cell }),
            (format!("{name}_of_hash_timed"), Kind::Hash, cell),
        ] {
            let element = hashed::encode_element(kind, member, cell);
            assert_eq!(hashed::decode_element(kind, &location, &element), Some((member, cell)), "{name}");
            add(&name, &element);
        }
    }
    add("removed", &hashed::encode_removed(1000));
    lines
}

/// The parts of split sorted sets: the payload of the record, then keys and values of a member, its entry and a fence.
fn zset_lines() -> [String; 7] {
    let keys = zset::Keys::new(element_range(2, 0x1562_0000_0000_0009).0);
    let member = keys.member(b"m");
    let entry = keys.entry(3, &zset::sort_key(-1.5, b"m"));
    assert_eq!(zset::parse_entry(&entry, b""), Some((3, -1.5, &b"m"[..])));
    let score = zset::member_value(-1.5, b"m");
    assert_eq!(zset::parse_member(&member, &score).map(|(_, name, score)| (name, score)), Some((&b"m"[..], -1.5)));
    let page = zset::Page { number: 3, live: 200, dead: 17 };
    let fence = keys.fence(b"\xc0");
    let counts = zset::fence_value(page);
    assert_eq!(zset::parse_fence(&fence, &counts), Some((&b"\xc0"[..], page)));
    assert_eq!(zset::parse_split_payload(&zset::split_payload(4)), Some(4));
    let long = zset::member_value(2.0, &[b'm'; 1024]);
    [
        format!("zset_payload {}", hex(&zset::split_payload(4))),
        format!("zset_member_key {}", hex(&member)),
        format!("zset_member {}", hex(&score)),
        format!("zset_member_long {}", hex(&long[..10])),
        format!("zset_entry_key {}", hex(&entry)),
        format!("zset_fence_key {}", hex(&fence)),
        format!("zset_fence {}", hex(&counts)),
    ]
}

/// The parts of streams: the payload of the record, then keys and values of an entry, a group, a consumer and a pending
/// entry.
fn stream_lines() -> [String; 11] {
    let id = |ms, seq| Id { ms, seq };
    let payload =
        stream::Payload { last: id(9, 8), first: id(7, 6), deleted: id(5, 4), added: 3, next_group: 2, groups: 1 };
    assert_eq!(stream::Payload::decode(&payload.encode()), Some(payload));
    let keys = stream::Keys::new(element_range(2, 0x1562_0000_0000_0009).0);
    let entry = stream::encode_entry(&[b"field", b"value", b"", b"x"]);
    let fields: Vec<&[u8]> = stream::decode_entry(&entry).into_iter().flat_map(|(_, fields)| fields).collect();
    assert_eq!(fields, [&b"field"[..], b"value", b"", b"x"]);
    assert_eq!(stream::parse_entry(&keys.entry(id(9, 8))), Some(id(9, 8)));
    let group = stream::Group {
        number: 1,
        last: id(9, 8),
        read: Some(3),
        top: id(9, 7),
        pending: 2,
        consumers: 4,
        next_consumer: 5,
        round: 6,
        removed: 1000,
    };
    assert_eq!(stream::Group::parse(&keys.group(b"group"), &group.encode(b"group")), Some((&b"group"[..], group)));
    let consumer = stream::Consumer { number: 4, seen: 1_700_000_000_123, active: None, pending: 2 };
    let consumer_key = keys.consumer(1, b"alice");
    assert_eq!(stream::Consumer::parse(&consumer_key, &consumer.encode(b"alice")), Some((&b"alice"[..], consumer)));
    let pending = stream::Pending { time: 1_700_000_000_123, count: 2, consumer: b"alice".to_vec() };
    assert_eq!(stream::Pending::decode(&pending.encode()), Some(pending.clone()));
    [
        format!("stream_payload {}", hex(&payload.encode())),
        format!("stream_entry_key {}", hex(&keys.entry(id(9, 8)))),
        format!("stream_entry {}", hex(&entry)),
        format!("stream_group_key {}", hex(&keys.group(b"group"))),
        format!("stream_group {}", hex(&group.encode(b"group"))),
        format!("stream_group_long {}", hex(&group.encode(&[b'g'; 1024])[80..90])),
        format!("stream_consumer_key {}", hex(&consumer_key)),
        format!("stream_consumer {}", hex(&consumer.encode(b"alice"))),
        format!("stream_pending_key {}", hex(&keys.pending(&group, id(9, 7)))),
        format!("stream_pending {}", hex(&pending.encode())),
        format!("stream_owned_key {}", hex(&keys.owned(&group, 4, id(9, 7)))),
    ]
}

#[test]
fn records_and_keys_of_the_databases() {
    let (common, today) = lines();
    let title = "# Records and store keys of the databases, in hexadecimal.".to_owned();
    let text = [title].iter().chain(&common).chain(&today).map(|line| format!("{line}\n")).collect::<String>();
    if rewriting() {
        return fs::write(v5(FILE), text).unwrap();
    }

    let released = fs::read_to_string(v1(FILE)).unwrap();
    assert!(common.iter().all(|line| released.contains(line)), "{common:?}");
    let bytes = |name: &str| {
        let line = released.lines().find_map(|line| line.strip_prefix(name)).unwrap().trim();
        let byte = |at: usize| u8::from_str_radix(&line[at..at + 2], 16).unwrap();
        (0..line.len()).step_by(2).map(byte).collect::<Vec<u8>>()
    };
    assert_eq!(decode_counts(&bytes("counts ")), Some((1000, 10)));
    assert_eq!(Layout::decode(&bytes("layout ")), Some(Layout { next_epoch: 5, epochs: vec![0, 4, 2] }));

    same_as(&v5(FILE), text.as_bytes());
    for (name, header) in headers() {
        let mut record = Vec::new();
        header.encode(&mut record);
        assert_eq!(Header::decode(&record), Some(header), "{name}");
    }
}
