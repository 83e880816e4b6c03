//! The [`Postcard`] codec.

use super::Unchecked;
use super::codec::{Codec, CodecError};
use super::postcard_branches::Branches;
use super::postcard_error::{decode_error, encode_error};
use super::serializer::Watched;
use super::shape::{DeclaredShape, Shape};
use postcard_schema::Schema;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::convert::Infallible;

/// Stores serde values in the compact postcard format. Needs the `postcard` feature.
///
/// Values have no field names or types, so the type also has to derive `Schema` from the `postcard-schema` crate. The
/// database records that schema, and opening a map with a type that could misread it fails with
/// [`InvalidArgument`](crate::ErrorKind::InvalidArgument).
///
/// ```
/// # use aidb_engine as aidb;
/// use serde::{Deserialize, Serialize};
/// use std::time::SystemTime;
///
/// #[derive(Serialize, Deserialize, postcard_schema::Schema)]
/// struct Account {
///     cents: i64,
///     // A foreign type that has no schema names one that serializes in the same way.
///     #[serde(with = "SystemTime")]
///     #[postcard(schema = (u64, u32))]
///     opened: SystemTime,
/// }
///
/// const ACCOUNTS: aidb::MapDef<u64, Account, aidb::Postcard> = aidb::MapDef::new("accounts");
/// ```
///
/// The derive refuses recursive types, and the attributes that it cannot describe, such as `skip`, `flatten`,
/// `untagged`, `transparent`, `rename_all` and `into`. For such a type, implement `Schema` yourself or use
/// [`Unchecked`]. A schema that you write is trusted. The first write of each variant, `Some` and nonempty collection in
/// a type is decoded, and refused if that fails.
///
/// # Changing the type
/// You need no new [version](super::MapDef::version) to rename fields and variants, add or remove newtypes, append
/// variants, or widen an integer of 16 bits or more with the same signedness. A type that has opened the map before
/// still does, so you can roll such a change back, and a value that does not fit it is a
/// [`Decode`](crate::ErrorKind::Decode) error. Any other change needs a [migration](crate::DB::migrate), including
/// another order of the fields.
///
/// No schema shows a new meaning for the same bytes, such as seconds in place of milliseconds, or a set in place of a
/// list.
///
/// # Rows without a schema
/// A map that an earlier release, `Unchecked` or untyped code has written adopts the first schema that agrees with what
/// is recorded about it and decodes all its rows. That first open reads the whole map.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Postcard;

impl<V: Serialize + DeserializeOwned + Schema> Codec<V> for Postcard {
    fn format_id() -> String {
        <Unchecked<Postcard> as Codec<V>>::format_id()
    }

    #[inline]
    fn encode(value: &V, out: &mut Vec<u8>) -> Result<(), CodecError> {
        let start = out.len();
        // Two types share this address only if they have the same code.
        let type_id = <Self as Codec<V>>::encode as fn(&V, &mut Vec<u8>) -> _ as usize;
        let branches = Branches::of(Some(type_id as u64));
        write(value, out, &branches)?;
        branches.check(|| match <Self as Codec<V>>::decode(&out[start..]) {
            Ok(_) => Ok(()),
            Err(cause) => Err(format!("it would not read back: {cause}").into()),
        })
    }

    #[inline]
    fn decode(bytes: &[u8]) -> Result<V, CodecError> {
        Unchecked::<Postcard>::decode(bytes)
    }

    fn shape() -> DeclaredShape {
        DeclaredShape::Schema(Shape::of_schema(V::SCHEMA))
    }
}

impl<V: Serialize + DeserializeOwned> Codec<V> for Unchecked<Postcard> {
    fn format_id() -> String {
        "postcard".into()
    }

    fn encode(value: &V, out: &mut Vec<u8>) -> Result<(), CodecError> {
        write(value, out, &Branches::of(None))
    }

    fn decode(bytes: &[u8]) -> Result<V, CodecError> {
        let (value, rest) = postcard::take_from_bytes(bytes).map_err(decode_error)?;
        if rest.is_empty() { Ok(value) } else { Err(format!("{} bytes are left over", rest.len()).into()) }
    }

    fn shape() -> DeclaredShape {
        DeclaredShape::Unchecked
    }
}

fn write(value: &impl Serialize, out: &mut Vec<u8>, branches: &Branches) -> Result<(), CodecError> {
    let written = Watched::new(value, branches).serialize(&mut postcard::Serializer::from_flavor(Append(out)));
    match branches.hazard.get() {
        Some((field, hazard)) => Err(hazard.describe(field).into()),
        None => written.map_err(encode_error),
    }
}

/// Appends to a buffer, faster than `postcard::to_extend` does.
struct Append<'a>(&'a mut Vec<u8>);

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
        // Most lengths and numbers take a single byte, which is not worth a call to `memcpy`.
        match bytes {
            [byte] => self.0.push(*byte),
            _ => self.0.extend_from_slice(bytes),
        }
        Ok(())
    }

    fn finalize(self) -> Result<(), Infallible> {
        Ok(())
    }
}
