//! The [`Postcard`] codec.

use super::codec::{Codec, CodecError};
use super::shape::{EmittedParts, Shape};
use super::write_check::{SerdeFormat, Unchecked, encode_checked};

/// Stores serde values in the compact postcard format. Needs the `postcard` feature.
///
/// Values have no field names or types, so the database records their structure and refuses a type that would misread
/// them. Give the map a [version](super::MapDef::version), and [migrate](crate::Engine::migrate) it when the fields
/// change. Serde attributes that need a self-describing format, such as `flatten`, `tag`, `untagged` and
/// `skip_serializing_if`, do not work. A write fails if the value
/// [would not decode, or postcard would change it](super#checked-writes).
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Postcard;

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

    fn value_shape(_: bool) -> Option<&'static Shape> {
        Some(Shape::of::<V, false>())
    }
}

impl<V: serde::Serialize + serde::de::DeserializeOwned> Codec<V> for Unchecked<Postcard> {
    fn format_id() -> String {
        "postcard".into()
    }

    fn encode(value: &V, out: &mut Vec<u8>) -> Result<(), CodecError> {
        Postcard::write(value, out)
    }

    fn decode(bytes: &[u8]) -> Result<V, CodecError> {
        match postcard::take_from_bytes(bytes)? {
            (value, []) => Ok(value),
            (_, rest) => Err(format!("{} bytes are left over", rest.len()).into()),
        }
    }

    fn value_shape(is_versioned: bool) -> Option<&'static Shape> {
        is_versioned.then(Shape::of::<V, true>)
    }

    fn emitted_parts(value: &V) -> Option<EmittedParts> {
        Some(EmittedParts::of(value))
    }
}

/// Appends to a buffer, faster than `postcard::to_io` does.
pub(super) struct Append<'a>(pub(super) &'a mut Vec<u8>);

impl postcard::ser_flavors::Flavor for Append<'_> {
    type Output = ();

    #[inline]
    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.0.push(byte);
        Ok(())
    }

    #[inline(always)]
    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        push_bytes(self.0, bytes);
        Ok(())
    }

    fn finalize(self) -> postcard::Result<()> {
        Ok(())
    }
}

#[inline(always)]
pub(super) fn push_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    // Most lengths and numbers take a single byte, which is not worth a call to `memcpy`.
    match bytes {
        [byte] => out.push(*byte),
        _ => out.extend_from_slice(bytes),
    }
}
