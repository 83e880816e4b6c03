//! The [`Verified`] codec.

use super::shape::DeclaredShape;
use super::{Codec, CodecError};
use std::marker::PhantomData;

/// The codec `C`, with a check that each value reads back equal by `==`.
///
/// `Json` and `Postcard` answer only for the format. This wrapper also catches what the type itself changes, such as a
/// skipped field, a rounded timestamp, or an untagged variant that reads back as another one with the same fields.
/// It decodes every value that is written, and rejects any that is not equal to itself, such as NaN. The stored format
/// is that of `C`, so an existing map can be opened either way.
///
/// ```
/// # use aidb_engine as aidb;
/// # #[cfg(feature = "serde-json")] {
/// use aidb::{DB, Json, MapDef, Verified};
///
/// #[derive(PartialEq, serde::Serialize, serde::Deserialize)]
/// #[serde(untagged)]
/// enum Owner { User(u64), Group(u64) }
///
/// const OWNERS: MapDef<u64, Owner, Verified<Json>> = MapDef::new("owners");
///
/// let owners = DB::builder_in_memory().open()?.map(OWNERS)?;
/// owners.put(&1, &Owner::User(7))?;
/// assert!(owners.put(&2, &Owner::Group(7)).is_err());
/// # }
/// # Ok::<(), aidb::Error>(())
/// ```
#[derive(Clone, Copy, Debug)]
pub struct Verified<C>(PhantomData<C>);

impl<V: PartialEq, C: Codec<V>> Codec<V> for Verified<C> {
    fn format_id() -> String {
        C::format_id()
    }

    fn encode(value: &V, out: &mut Vec<u8>) -> Result<(), CodecError> {
        let start = out.len();
        C::encode(value, out)?;
        compare::<V, C>(value, &out[start..])
    }

    fn decode(bytes: &[u8]) -> Result<V, CodecError> {
        C::decode(bytes)
    }

    fn decode_without(bytes: &[u8], removed_fields: &[&str]) -> Result<V, CodecError> {
        C::decode_without(bytes, removed_fields)
    }

    fn shape() -> DeclaredShape {
        C::shape()
    }
}

fn compare<V: PartialEq, C: Codec<V>>(value: &V, encoded: &[u8]) -> Result<(), CodecError> {
    let problem = match C::decode(encoded) {
        Ok(copy) if copy == *value => return Ok(()),
        Ok(_) => "it would not read back equal".into(),
        Err(cause) => format!("it could not be read back: {cause}"),
    };
    Err(format!("{problem}; change the value or its type, or remove `Verified` to accept the difference").into())
}
