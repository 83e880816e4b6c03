//! The key and value types of the simulated maps. They wrap the key IDs and values that the checkers know.

use crate::check::value::KeyId;
use aidb::typed::Codec;
use aidb::{Json, Plain, Postcard};
use serde::{Deserialize, Serialize, Serializer};
use std::collections::BTreeMap;
use std::fmt;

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
#[derive(PartialEq, Serialize, Deserialize, postcard_schema::Schema)]
pub(super) struct Record<S = Shape<i64>> {
    payload: Vec<u8>,
    ratio: f64,
    shape: S,
    nested: Option<Option<()>>,
    #[serde(serialize_with = "display_note")]
    #[postcard(schema = String)]
    note: String,
}

#[derive(PartialEq, Serialize, Deserialize, postcard_schema::Schema)]
pub(super) enum Shape<Number> {
    Unit,
    Newtype(BTreeMap<String, u64>),
    Tuple(Number, (bool, f32)),
    Struct { name: String, wide: u128 },
}

/// A [`Shape`] with one more variant.
#[derive(Serialize, Deserialize, postcard_schema::Schema)]
pub(super) enum ExtendedShape<Number> {
    Unit,
    Newtype(BTreeMap<String, u64>),
    Tuple(i64, (bool, f32)),
    Struct { name: String, wide: u128 },
    Appended(Number),
}

/// A [`Record`] that has lost its [`REMOVED_FIELDS`].
#[derive(Serialize, Deserialize)]
pub(super) struct ReducedRecord {
    payload: Vec<u8>,
}

pub(super) const REMOVED_FIELDS: &[&str] = &["ratio", "shape", "nested", "note"];

/// Serializes `note` through a `Display` that fails if it is empty.
fn display_note<S: Serializer>(note: &str, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&fmt::from_fn(|f| if note.is_empty() { Err(fmt::Error) } else { f.write_str(note) }))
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
        Record { payload, ratio: len as f64 / 100.0 * 1.19, shape, nested: None, note: "é".to_owned() }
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
        Some(Record { note: String::new(), ..Record::new(Vec::new()) })
    }
}
