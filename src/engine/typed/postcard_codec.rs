//! The [`Postcard`] codec.

use super::codec::{Codec, CodecError};
use super::round_trip::{SerdeFormat, Unchecked, encode_checked};
use super::shape::Shape;

/// Stores serde values in the compact postcard format. Needs the `postcard` feature.
///
/// Values have no field names or types, so the database records the structure of the type and refuses one that would
/// misread them. Give the map a [version](super::MapDef::version), and [migrate](crate::Engine::migrate) it when the
/// fields change. Serde attributes that need a self-describing
/// format, such as `flatten`, `tag`, `untagged` and `skip_serializing_if`, do not work. A write fails if the value
/// [would not read back unchanged](super#checked-writes).
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Postcard;

impl SerdeFormat for Postcard {
    const IS_HUMAN_READABLE: bool = false;
    const ADVICE: &str = "postcard does not support `tag`, `untagged`, `flatten`, `skip_serializing_if` or skipped \
        variants; change the type, use `Json`, or use `Unchecked<Postcard>` to store the value anyway";

    fn feed<'de>(bytes: &'de [u8], seed: impl serde::de::DeserializeSeed<'de>) {
        drop(seed.deserialize(&mut postcard::Deserializer::from_bytes(bytes)));
    }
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

    fn value_shape(is_versioned: bool) -> Option<&'static Shape> {
        // Without unwinding, tracing would abort an existing program whose `Deserialize` unwraps errors.
        (is_versioned || cfg!(panic = "unwind")).then(|| Shape::of::<V>(is_versioned))
    }
}

impl<V: serde::Serialize + serde::de::DeserializeOwned> Codec<V> for Unchecked<Postcard> {
    fn format_id() -> String {
        "postcard".into()
    }

    fn encode(value: &V, out: &mut Vec<u8>) -> Result<(), CodecError> {
        Ok(postcard::serialize_with_flavor(value, Append(out))?)
    }

    fn decode(bytes: &[u8]) -> Result<V, CodecError> {
        match postcard::take_from_bytes(bytes)? {
            (value, []) => Ok(value),
            (_, rest) => Err(format!("{} bytes are left over", rest.len()).into()),
        }
    }

    fn value_shape(is_versioned: bool) -> Option<&'static Shape> {
        is_versioned.then(|| Shape::of::<V>(false))
    }
}

/// Appends to a buffer, faster than `postcard::to_io` does.
struct Append<'a>(&'a mut Vec<u8>);

impl postcard::ser_flavors::Flavor for Append<'_> {
    type Output = ();

    #[inline]
    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.0.push(byte);
        Ok(())
    }

    #[inline(always)]
    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        // Most lengths and numbers take a single byte, which is not worth a call to `memcpy`.
        match bytes {
            [byte] => self.0.push(*byte),
            _ => self.0.extend_from_slice(bytes),
        }
        Ok(())
    }

    fn finalize(self) -> postcard::Result<()> {
        Ok(())
    }
}
