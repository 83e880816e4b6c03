//! The [`Postcard`] codec.

use super::codec::{Codec, CodecError};
use super::round_trip::{SerdeFormat, Unchecked, encode_checked};

/// Stores serde values in the compact postcard format. Needs the `postcard` feature.
///
/// Field names are not stored, nor are types, so changing the fields makes old values fail or decode wrongly. To evolve
/// a type, make the value an enum and append a variant for each version. Serde attributes that need a self-describing
/// format, such as `flatten`, `tag`, `untagged` and `skip_serializing_if`, do not work. A write fails if the value
/// [would not read back unchanged](super#checked-writes).
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Postcard;

impl SerdeFormat for Postcard {
    const IS_HUMAN_READABLE: bool = false;
    const ADVICE: &str = "postcard does not support `tag`, `untagged`, `flatten`, `skip_serializing_if` or skipped \
        variants; change the type, use `Json`, or use `Unchecked<Postcard>` to store the value anyway";
}

impl<V: serde::Serialize + serde::de::DeserializeOwned> Codec<V> for Postcard {
    fn format_id() -> String {
        <Unchecked<Postcard> as Codec<V>>::format_id()
    }

    fn encode(value: &V, out: &mut Vec<u8>) -> Result<(), CodecError> {
        encode_checked::<V, Postcard>(value, out)
    }

    fn decode(bytes: &[u8]) -> Result<V, CodecError> {
        Unchecked::<Postcard>::decode(bytes)
    }
}

impl<V: serde::Serialize + serde::de::DeserializeOwned> Codec<V> for Unchecked<Postcard> {
    fn format_id() -> String {
        "postcard".into()
    }

    fn encode(value: &V, out: &mut Vec<u8>) -> Result<(), CodecError> {
        postcard::to_io(value, out)?;
        Ok(())
    }

    fn decode(bytes: &[u8]) -> Result<V, CodecError> {
        match postcard::take_from_bytes(bytes)? {
            (value, []) => Ok(value),
            (_, rest) => Err(format!("{} bytes are left over", rest.len()).into()),
        }
    }
}
