//! Tests the encodings of floats, times, UUIDs, newtypes, enums and descending keys.

use crate::typed::format::decode_exact;
use crate::typed::{Key, KeyWriter};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

fn encode<K: Key>(key: &K) -> Vec<u8> {
    KeyWriter::of::<K>(key).as_ref().to_vec()
}

fn assert_ascending<K: Key>(keys: &[K]) {
    assert!(keys.iter().map(encode).is_sorted_by(|a, b| a < b));
    for bytes in keys.iter().map(encode) {
        assert_eq!(encode(&decode_exact::<K>(&bytes).unwrap()), bytes);
    }
}

#[test]
fn floats_sort_in_their_total_order() {
    assert_ascending(&[-f64::NAN, f64::NEG_INFINITY, -2.0, -1.5, -5e-324, -0.0, 0.0, 5e-324, 1.0, f64::MAX, f64::NAN]);
    assert_ascending(&[f32::MIN, -1.0, -0.0, 0.0, 0.1, f32::INFINITY]);
    assert_eq!(encode(&(1.0f32, -1.0f64)), b"\xbf\x80\0\0\x40\x0f\xff\xff\xff\xff\xff\xff");
    assert_eq!(<(f32, f64, SystemTime)>::format_id(), "(f32, f64, time)");
}

#[test]
fn times_sort_on_both_sides_of_1970() {
    let [tick, second, years] = [100, 1_000_000_000, 1 << 60].map(Duration::from_nanos);
    let before = [years, second + tick, second, tick].map(|span| UNIX_EPOCH - span);
    let after = [Duration::ZERO, tick, second, years].map(|span| UNIX_EPOCH + span);
    assert_ascending(&[before, after].concat());
    assert_eq!(encode(&(UNIX_EPOCH - tick)), encode(&(-1i64, 999_999_900u32)));
    assert_eq!(decode_exact::<SystemTime>(&encode(&(0i64, 1_000_000_000u32))), None);
}

#[cfg(feature = "uuid")]
#[test]
fn a_uuid_is_stored_as_its_bytes() {
    assert_ascending(&[0, 255, 256, u128::MAX].map(uuid::Uuid::from_u128));
    assert_eq!((encode(&uuid::Uuid::from_u128(7)), uuid::Uuid::format_id()), (encode(&7u128), "uuid".into()));
}

#[test]
fn a_newtype_has_the_encoding_of_its_field() {
    #[derive(Debug)]
    struct Email(String);
    crate::key_newtype!(Email(String));

    assert_ascending(&["", "a", "a\0", "b"].map(|text| Email(text.into())));
    assert_eq!((encode(&Email("a".into())), Email::format_id()), (b"a\0".to_vec(), "string".into()));
}

#[test]
fn reversed_keys_and_fields_descend() {
    use std::cmp::Reverse;
    assert_ascending(&["b", "ab", "a\u{1}", "a\0", "a", ""].map(|text| Reverse(text.to_owned())));
    assert_ascending(&[(0, 9, 0), (0, 9, 1), (0, -1, 0), (1, 9, 0)].map(|(a, b, c): (u8, i64, u8)| (a, Reverse(b), c)));
    assert_ascending(&[Some(vec![1u8, 0]), Some(vec![1]), None].map(|bytes| (Reverse(bytes), 0u8)));
    assert_ne!(Reverse::<u8>::format_id(), u8::format_id());
}

#[test]
fn an_enum_sorts_by_its_declared_numbers() {
    #[derive(Debug)]
    enum Status {
        Shipped,
        Open,
    }
    crate::key_enum!(Status { Shipped = 7, Open = 2 });
    assert_ascending(&[Status::Open, Status::Shipped]);
    assert!(Status::decode_key(&mut &[3][..]).is_none());
}
