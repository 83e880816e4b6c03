//! Tests for the wire and storage formats of a replicated map.

use super::*;

fn attempt(session: u64, requests: &[Request<'_>]) -> Vec<u8> {
    let requests = requests.iter().flat_map(|request| request.encode());
    Attempt::head(1, session, 0).into_iter().chain(requests).collect()
}

#[test]
fn the_example_is_what_is_sent() {
    let body = attempt(0, &[Request::Get(&user_key(b"a"))]);
    assert_eq!((body[0], &body[1..24], &body[24..]), (1, &[0; 23][..], &[5, 2, 0x6b, 0x61][..]));
}

#[test]
fn an_attempt_has_reads_or_writes() {
    let swap = Request::Swap { key: b"k", old: None, new: Some(b"") };
    let writes = [Request::Write(b"w"), swap, Request::Command { name: b"c", once: Some(b"o"), argument: b"a" }];
    assert_eq!(Attempt::decode(&attempt(7, &writes)).unwrap().requests, writes);
    assert!(Attempt::decode(&attempt(0, &[Request::Begin])).is_some());
    for (session, requests) in [(0, &writes[..]), (7, &[swap, Request::Index]), (7, &[]), (7, &[swap; 257])] {
        assert_eq!(Attempt::decode(&attempt(session, requests)), None);
    }
}

#[test]
fn an_error_arrives_with_its_kind_and_text() {
    let sent = Error::conflict("seat 3 is taken");
    let arrived = decode_reply(&encode_reply(Err(&sent))).unwrap().unwrap_err();
    assert_eq!((arrived.kind(), arrived.to_string()), (sent.kind(), sent.to_string()));
    assert_eq!(decode_reply(&encode_reply(Ok(Some(b"")))).unwrap().unwrap(), Some(Vec::new()));
}

#[test]
fn the_key_layout_is_frozen() {
    assert_eq!(reply_key(2, 257), b"r\0\0\0\0\0\0\0\x02\x01");
    assert_eq!((deadline_key(b"kx"), deadline_key(USER_KEYS.1)), (b"dx".to_vec(), b"e".to_vec()));
    assert_eq!(schedule_key(258, b"kx"), b"e\0\0\0\0\0\0\x01\x02x");
    assert_eq!(scheduled(&schedule_key(258, b"kx")), Some((258, &b"x"[..])));
    assert_eq!((version_key(b"kx"), version_key(USER_KEYS.1)), (b"vx".to_vec(), b"w".to_vec()));
    assert_eq!(attached(&attachment_key(258, b"kx")), Some(&b"kx"[..]));
    assert_eq!(queue_key(b"ab", 258), b"y\x02ab\0\0\0\0\0\0\x01\x02");
    assert_eq!([lease_key(258), silence_key(258)], [b"w\0\0\0\0\0\0\x01\x02", b"z\0\0\0\0\0\0\x01\x02"]);
    assert_eq!(provisional_key(b"kx"), b"px");
    assert_eq!(session_of(&session_key(2)), Some(2));
    assert_eq!(expiry_key(258, b"x"), b"t\0\0\0\0\0\0\x01\x02x");
    assert_eq!(SessionRecord { last_call: 1, used_ms: 2 }.encode(), b"\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0");
}

#[test]
fn high_water_marks_are_frozen_and_checksummed() {
    let marks = HighWaterMarks { index: 258, lease: 7 };
    let mut bytes = marks.encode();
    assert_eq!(&bytes[..16], b"\x02\x01\0\0\0\0\0\0\x07\0\0\0\0\0\0\0");
    assert_eq!(HighWaterMarks::decode(&bytes), Some(marks));
    assert_eq!(HighWaterMarks::decode(&bytes[..23]), None);
    bytes[1] ^= 1;
    assert_eq!(HighWaterMarks::decode(&bytes), None);
}
