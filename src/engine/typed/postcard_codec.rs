//! The [`Postcard`] codec.

use super::codec::{Codec, CodecError};
use super::fingerprint::{self, Fingerprint, LayoutHasher};
use super::postcard_error::decode_error;
use super::shape::{EmittedParts, Shape};
use super::write_check::{SerdeFormat, Unchecked, encode_checked};
use std::convert::Infallible;

/// Stores serde values in the compact postcard format. Needs the `postcard` feature.
///
/// Values have no field names or types, so the database records their structure and refuses a type that would misread
/// them. Give the map a [version](super::MapDef::version), and [migrate](crate::Engine::migrate) it when the fields
/// change. Serde attributes that need a self-describing format, such as `flatten`, `tag`, `untagged` and
/// `skip_serializing_if`, do not work. A write fails if the value
/// [would not decode, or postcard would change it](super#checked-writes).
///
/// # Changing the type
/// The recorded structure is called the *shape*. It holds the kinds and names of the fields, and of the options, lists
/// and variants that values have used. You need no new version to rename fields, add or remove newtypes, append
/// variants, or widen an integer of 16 bits or more with the same signedness.
///
/// A map with a declared version refuses other changes to a recorded part. Removing trailing variants or narrowing to
/// 16 bits or more still opens, and values that do not fit fail with [`Decode`](crate::ErrorKind::Decode). If two
/// fields of one type get different types, the stored rows decide. A map without a version refuses a changed type only if it would silently misread a stored value. No shape reveals a new
/// meaning for the same bytes, such as seconds in place of milliseconds.
///
/// | When | What is checked | Error |
/// |---|---|---|
/// | The map is opened | a sample of up to 256 rows from each end | `InvalidArgument` |
/// | A read meets a part that has not been checked, such as a rare variant | that row | `Decode` |
/// | A write does, unless it is `Unchecked` | that value | `InvalidArgument` |
///
/// The first value that uses a new part also writes to the catalog, even if it is only being added to a batch or a
/// transaction. If that part lies inside more than 128 options, lists and enums, the value is decoded once on a thread
/// with a larger stack, and is refused if that fails.
///
/// # Handwritten `Deserialize` implementations
/// The shape comes from decoding real values, so it covers handwritten code too, which includes `transparent`, `from`
/// and `with`. If a visitor chooses between several layouts by the data, only one has to match.
///
/// Opening a map does not run such code, so you may hold a lock that it needs. A versioned map checks the fields around
/// it, whereas an unversioned map with such parts, or with a shape from release 0.4.0, takes no sample. The rest is
/// checked at the first read or write. There are three exceptions:
///
/// - Rows are decoded if the map has indexes, is the source of a migration or a copy, or is opened with
///   [`reset_shape`](super::MapBuilder::reset_shape). So is the first row of a versioned map that has no shape.
/// - Handwritten code can stand where the shape has a struct or enum, if it is new or renamed, or if the shape comes
///   from 0.4.0 or from `Unchecked` writes. Opening then enters that code and unwinds out of it at its first read,
///   which poisons a `std` lock that it holds at that point. Take such a lock after reading, or reset the shape once.
/// - A row that contradicts an [approximate shape](#existing-rows-without-a-shape) is decoded before the map is
///   refused.
///
/// # Unchecked writes
/// [`Unchecked<Postcard>`](Unchecked) has a shape only if the map has a version. It takes a new part from a second call
/// of `Serialize`, and never decodes a value that it writes. The first read of each part decodes an extra copy, which
/// is never dropped.
///
/// Such a write cannot tell a changed type from one that has several layouts, so it succeeds even if it contradicts the
/// shape. From then on the map takes no sample, and a read fails with `Decode` if the row would mean something else in
/// a recorded layout that the reading type cannot account for. **After a write by a changed type, that also affects the
/// original type,** until you rewrite those rows and reset the shape.
///
/// # Several types in one map
/// Handles with different types can share an unversioned map. A type cannot write while it would misread a stored row,
/// unless another type has written since it first opened the map in this process, or still has uncommitted writes. In
/// those cases, and if the second type cannot decode the rows of the first, the shape accepts both, and your keys must
/// tell which type a row has.
///
/// # Existing rows without a shape
/// A map whose rows were written by release 0.3.0 or by untyped code trusts the first type that opens it, and records
/// the shape of the sample. That may be deferred to the first read or write, which then blocks even in an async task.
/// Other parts are added when they are first read or written, so **read every row once before you change the type of
/// such a map.** A change to a part that is not recorded yet cannot be detected.
///
/// A shape that comes from such a sample or from `Unchecked` writes is approximate: it allows any change inside a
/// handwritten visitor that asks for several fields or an enum.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Postcard;

impl<V: serde::Serialize + serde::de::DeserializeOwned> Codec<V> for Postcard {
    fn format_id() -> String {
        <Unchecked<Postcard> as Codec<V>>::format_id()
    }

    fn encode(value: &V, out: &mut Vec<u8>) -> Result<(), CodecError> {
        encode_checked::<V, Postcard>(value, out).map(drop)
    }

    fn encode_with_fingerprint(value: &V, out: &mut Vec<u8>) -> Result<Option<Fingerprint>, CodecError> {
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

    fn encode_with_fingerprint(value: &V, out: &mut Vec<u8>) -> Result<Option<Fingerprint>, CodecError> {
        let hasher = LayoutHasher::default();
        fingerprint::encode(value, out, &hasher, &()).map(|()| hasher.fingerprint())
    }

    fn decode(bytes: &[u8]) -> Result<V, CodecError> {
        let (value, rest) = postcard::take_from_bytes(bytes).map_err(decode_error)?;
        check_nothing_left(rest).map(|()| value)
    }

    fn value_shape(is_versioned: bool) -> Option<&'static Shape> {
        is_versioned.then(Shape::of::<V, true>)
    }

    fn emitted_parts(value: &V) -> Option<EmittedParts> {
        Some(EmittedParts::of(value))
    }
}

#[inline]
pub(super) fn check_nothing_left(rest: &[u8]) -> Result<(), CodecError> {
    if rest.is_empty() { Ok(()) } else { Err(format!("{} bytes are left over", rest.len()).into()) }
}

/// Appends to a buffer, faster than `postcard::to_extend` does.
pub(super) struct Append<'a>(pub(super) &'a mut Vec<u8>);

impl postcard::ser_flavors::Flavor for Append<'_> {
    type Output = ();
    type PushError = Infallible;
    type FinalizeError = Infallible;

    #[inline]
    fn try_push(&mut self, byte: u8) -> Result<(), Infallible> {
        self.0.push(byte);
        Ok(())
    }

    #[inline(always)]
    fn try_extend(&mut self, bytes: &[u8]) -> Result<(), Infallible> {
        push_bytes(self.0, bytes);
        Ok(())
    }

    fn finalize(self) -> Result<(), Infallible> {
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
