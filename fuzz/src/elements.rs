//! Stored elements of strings, lists, hashes, sets, sorted sets and streams: decoded data round-trips.

use aidb_redis::command::format::Kind;
use aidb_redis::command::hyperloglog::format::RegisterRun;
use aidb_redis::command::list::format as list;
use aidb_redis::command::member_table::format as members;
use aidb_redis::command::packed::format as packed;
use aidb_redis::command::stream::format as stream;
use aidb_redis::command::string::format as string;
use aidb_redis::command::zset::format as zset;

/// Decodes `input` as each kind of element. Its first byte is the length of the store key, and the value follows that
/// key.
pub fn element(input: &[u8]) {
    let Some((key, value)) = input.split_first().and_then(|(len, rest)| rest.split_at_checked((*len).into())) else {
        return;
    };
    let _ = (
        string::parse_number(key),
        RegisterRun::decode(value),
        list::ElementPosition::parse(key),
        list::parse_count(key, value),
    );
    if let Some(payload) = list::Payload::decode(value) {
        assert_eq!(list::Payload::decode(&payload.encode()), Some(payload));
    }
    for kind in [Kind::Hash, Kind::Set] {
        if let Some((member, cell)) = members::decode_element(kind, key, value) {
            let again = members::encode_element(kind, member, cell);
            assert_eq!(members::decode_element(kind, key, &again), Some((member, cell)));
        }
    }
    let _ = (members::decode_removed(value), zset::parse_member(key, value), zset::parse_entry(key, value));
    let _ = (zset::parse_fence(key, value), zset::parse_split_payload(value));
    of_stream(key, value);
    of_patches(key, value);
}

fn of_patches(base: &[u8], value: &[u8]) {
    assert!(packed::DetachedPayload::decode(value).is_none_or(|payload| payload.encode() == value));
    let mut items = Vec::new();
    packed::put_patched(&mut items, base, value);
    assert!(items.len() <= base.len() + value.len());
}

fn of_stream(key: &[u8], value: &[u8]) {
    let _ = (stream::parse_entry(key), stream::parse_pending(key), stream::parse_owned(key), stream::parse_inside(key));
    if let Some(payload) = stream::Payload::decode(value) {
        assert_eq!(stream::Payload::decode(&payload.encode()), Some(payload));
    }
    if let Some((name, group)) = stream::Group::parse(key, value) {
        assert_eq!(stream::Group::parse(key, &group.encode(name)), Some((name, group)));
    }
    if let Some((name, consumer)) = stream::Consumer::parse(key, value) {
        assert_eq!(stream::Consumer::parse(key, &consumer.encode(name)), Some((name, consumer)));
    }
    if let Some(pending) = stream::Pending::decode(value) {
        assert_eq!(stream::Pending::decode(&pending.encode()), Some(pending));
    }
    if let Some((_, fields)) = stream::decode_entry(value) {
        assert!(fields.map(<[u8]>::len).sum::<usize>() < value.len());
    }
}
