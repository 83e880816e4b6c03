//! The key and value types of the simulated maps. They wrap the key IDs and values that the checkers know.

use crate::check::value::KeyId;
use aidb::typed::Codec;
use aidb::{Json, Plain, Postcard};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The number of consecutive keys that share their first field.
pub(super) const GROUP_KEYS: KeyId = 4;

/// A composite key that sorts like its ID, with negative numbers and bytes that need escaping.
pub(super) type MapKey = (i16, String, Option<bool>, Vec<u8>, [u16; 1]);

pub(super) fn map_key(id: KeyId) -> MapKey {
    let (name, flag) = [("", Some(true)), ("\0", None), ("\0", Some(false)), ("é", None)][usize::from(id % GROUP_KEYS)];
    ((id / GROUP_KEYS) as i16 - 2, name.to_owned(), flag, vec![0xff, 0, id as u8], [id])
}

/// A value type and its codec.
pub(super) trait Schema: 'static {
    type Value: PartialEq + Send + Sync + 'static;
    type Codec: Codec<Self::Value>;

    fn wrap(payload: Vec<u8>, version: u32) -> Self::Value;
    fn payload(value: &Self::Value) -> &[u8];
    /// Returns a value that would not read back unchanged, if there is one.
    fn lossy() -> Option<Self::Value>;
}

impl Schema for Plain {
    type Value = Vec<u8>;
    type Codec = Plain;

    fn wrap(payload: Vec<u8>, _version: u32) -> Vec<u8> {
        payload
    }

    fn payload(value: &Vec<u8>) -> &[u8] {
        value
    }

    fn lossy() -> Option<Vec<u8>> {
        None
    }
}

/// A value that uses most of serde's data model.
#[derive(PartialEq, Serialize, Deserialize)]
pub(super) struct Record<Number = i64> {
    payload: Vec<u8>,
    ratio: f64,
    shape: Shape<Number>,
    nested: Option<Option<()>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    note: Option<char>,
}

#[derive(PartialEq, Serialize, Deserialize)]
enum Shape<Number> {
    Unit,
    Newtype(BTreeMap<String, u64>),
    Tuple(Number, (bool, f32)),
    Struct { name: String, wide: u128 },
}

impl Record {
    fn new(payload: Vec<u8>) -> Record {
        let len = payload.len();
        let shape = match len % 4 {
            0 => Shape::Unit,
            1 => Shape::Newtype(BTreeMap::from([("a".to_owned(), u64::MAX), (len.to_string(), 0)])),
            2 => Shape::Tuple(i64::MIN, (true, len as f32 / 7.0)),
            _ => Shape::Struct { name: "\"\0\n".to_owned(), wide: u128::MAX },
        };
        Record { payload, ratio: len as f64 / 100.0 * 1.19, shape, nested: None, note: Some('é') }
    }
}

/// A type that decodes every [`Record`] from postcard, but misreads one variant.
pub(super) type UnsignedRecord = Record<u64>;

impl UnsignedRecord {
    pub(super) fn is_misread(&self) -> bool {
        matches!(self.shape, Shape::Tuple(..))
    }
}

impl Schema for Json {
    type Value = Record;
    type Codec = Json;

    fn wrap(payload: Vec<u8>, _version: u32) -> Record {
        Record::new(payload)
    }

    fn payload(value: &Record) -> &[u8] {
        &value.payload
    }

    fn lossy() -> Option<Record> {
        Some(Record { nested: Some(None), ..Record::new(Vec::new()) })
    }
}

impl Schema for Postcard {
    type Value = Record;
    type Codec = Postcard;

    fn wrap(payload: Vec<u8>, _version: u32) -> Record {
        Record::new(payload)
    }

    fn payload(value: &Record) -> &[u8] {
        &value.payload
    }

    fn lossy() -> Option<Record> {
        Some(Record { note: None, ..Record::new(Vec::new()) })
    }
}
