//! The [`Postcard`] codec.

use super::codec::{Codec, CodecError, check_readable};

/// Stores serde values in the compact postcard format. Needs the `postcard` feature.
///
/// Field names are not stored, nor are types, so changing the fields makes old values fail or decode wrongly. To evolve
/// a type, make the value an enum and append a variant for each version. Serde attributes that need a self-describing
/// format, such as `flatten`, `tag`, `untagged` and `skip_serializing_if`, do not work. Debug builds decode every
/// value before storing it, so that your tests catch this.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Postcard;

impl<V: serde::Serialize + serde::de::DeserializeOwned> Codec<V> for Postcard {
    fn format_id() -> String {
        "postcard".into()
    }

    fn encode(value: &V, out: &mut Vec<u8>) -> Result<(), CodecError> {
        let start = out.len();
        postcard::to_io(value, &mut *out)?;
        if cfg!(debug_assertions) { check_readable::<V, Self>(&out[start..]) } else { Ok(()) }
    }

    fn decode(bytes: &[u8]) -> Result<V, CodecError> {
        match postcard::take_from_bytes(bytes)? {
            (value, []) => Ok(value),
            (_, rest) => Err(format!("{} bytes are left over", rest.len()).into()),
        }
    }
}
