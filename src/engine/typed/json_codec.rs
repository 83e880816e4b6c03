//! The [`Json`] codec.

use super::codec::{Codec, CodecError};
use super::write_check::{SerdeFormat, Unchecked, encode_checked};

/// Stores serde values as JSON. Needs the `serde-json` feature.
///
/// Choose it if the value type will change: you can reorder or remove fields, and add `#[serde(default)]` ones.
///
/// Finite floats are stored exactly. A write fails if the value
/// [would not decode, or JSON would change it](super#checked-writes), for example because it contains NaN, infinity or
/// `Some(None)`, or is nested 128 levels deep.
///
/// To read floats exactly, the feature turns on `float_roundtrip` in `serde_json`, which affects your whole
/// application.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Json;

impl<V: serde::Serialize + serde::de::DeserializeOwned> Codec<V> for Json {
    fn format_id() -> String {
        <Unchecked<Json> as Codec<V>>::format_id()
    }

    fn encode(value: &V, out: &mut Vec<u8>) -> Result<(), CodecError> {
        encode_checked::<V, Json>(value, out).map(drop)
    }

    fn decode(bytes: &[u8]) -> Result<V, CodecError> {
        Unchecked::<Json>::decode(bytes)
    }
}

impl<V: serde::Serialize + serde::de::DeserializeOwned> Codec<V> for Unchecked<Json> {
    fn format_id() -> String {
        "json".into()
    }

    fn encode(value: &V, out: &mut Vec<u8>) -> Result<(), CodecError> {
        Json::write(value, out)
    }

    fn decode(bytes: &[u8]) -> Result<V, CodecError> {
        Ok(serde_json::from_slice(bytes)?)
    }
}
