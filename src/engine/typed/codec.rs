//! Value codecs, and the errors for entries that do not encode or decode.

use super::MapContext;
use super::format::decode_exact;
use super::key::Key;
use super::shape::DeclaredShape;
use crate::base::{Error, ErrorKind, Result};

/// The initial buffer size for an encoded value.
const VALUE_BYTES_TYPICAL: usize = 128;
/// Error messages show this much of a key.
const SHOWN_KEY_CHARS_MAX: usize = 200;

/// The reason why a value could not be encoded or decoded.
pub type CodecError = Box<dyn std::error::Error + Send + Sync>;

/// Converts the values of a [`Map`](super::Map) to and from bytes.
///
/// ```
/// # use aidb_engine as aidb;
/// use aidb::MapDef;
/// use aidb::typed::{Codec, CodecError};
///
/// struct Float;
///
/// impl Codec<f64> for Float {
///     fn format_id() -> String {
///         "f64-le".into()
///     }
///
///     fn encode(value: &f64, out: &mut Vec<u8>) -> Result<(), CodecError> {
///         out.extend(value.to_le_bytes());
///         Ok(())
///     }
///
///     fn decode(bytes: &[u8]) -> Result<f64, CodecError> {
///         Ok(f64::from_le_bytes(bytes.try_into()?))
///     }
/// }
///
/// const PRICES: MapDef<String, f64, Float> = MapDef::new("prices");
/// ```
pub trait Codec<V>: 'static {
    /// Identifies the encoding. It is stored with the map, so it must not change when a type is renamed.
    fn format_id() -> String;

    /// Appends the encoding of `value` to `out`. It should fail if [`decode`](Self::decode) would not restore the value.
    ///
    /// # Errors
    /// An error fails the write with [`ErrorKind::InvalidArgument`].
    fn encode(value: &V, out: &mut Vec<u8>) -> Result<(), CodecError>;

    /// Decodes a value from `bytes`.
    ///
    /// # Errors
    /// An error fails the read with [`ErrorKind::Decode`].
    fn decode(bytes: &[u8]) -> Result<V, CodecError>;

    /// Like [`decode`](Self::decode), for a map with [removed fields](super::MapDef::removed_fields).
    #[doc(hidden)]
    #[inline]
    fn decode_without(bytes: &[u8], _removed_fields: &[&str]) -> Result<V, CodecError> {
        Self::decode(bytes)
    }

    /// Returns the structure of the values, if the catalog has to record it. Only this crate can name the result.
    #[doc(hidden)]
    fn shape() -> DeclaredShape {
        DeclaredShape::NotNeeded
    }
}

/// An argument for `put`: a `V`, or with the [`Plain`] codec also a `str` for `String` and a `[u8]` for `Vec<u8>`.
#[diagnostic::on_unimplemented(message = "`{Self}` cannot be stored as a value of type `{V}`")]
pub trait EncodeValue<V, C> {
    /// Appends the bytes that `C` would produce for the equivalent `V`.
    ///
    /// # Errors
    /// Those of [`Codec::encode`].
    fn encode_value(&self, out: &mut Vec<u8>) -> Result<(), CodecError>;
}

impl<V, C: Codec<V>> EncodeValue<V, C> for V {
    #[inline]
    fn encode_value(&self, out: &mut Vec<u8>) -> Result<(), CodecError> {
        C::encode(self, out)
    }
}

impl EncodeValue<String, Plain> for str {
    fn encode_value(&self, out: &mut Vec<u8>) -> Result<(), CodecError> {
        out.extend_from_slice(self.as_bytes());
        Ok(())
    }
}

impl EncodeValue<Vec<u8>, Plain> for [u8] {
    fn encode_value(&self, out: &mut Vec<u8>) -> Result<(), CodecError> {
        out.extend_from_slice(self);
        Ok(())
    }
}

/// The default codec, for values of any [`Key`] type. Strings and byte strings are stored verbatim.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Plain;

impl<V: Key> Codec<V> for Plain {
    fn format_id() -> String {
        format!("plain {}", V::format_id())
    }

    fn encode(value: &V, out: &mut Vec<u8>) -> Result<(), CodecError> {
        value.encode_plain(out);
        Ok(())
    }

    fn decode(bytes: &[u8]) -> Result<V, CodecError> {
        V::decode_plain(bytes).ok_or_else(|| format!("{} bytes are not a valid {}", bytes.len(), V::format_id()).into())
    }
}

#[inline]
pub(crate) fn encode_value<V, C>(map: &str, value: &(impl EncodeValue<V, C> + ?Sized)) -> Result<Vec<u8>> {
    let mut out = Vec::with_capacity(VALUE_BYTES_TYPICAL);
    match value.encode_value(&mut out) {
        Ok(()) => Ok(out),
        Err(cause) => Err(encoding_error(map, &cause)),
    }
}

#[cold]
fn encoding_error(map: &str, cause: &CodecError) -> Error {
    Error::invalid_argument(format_args!("cannot encode a value for map {map:?}: {cause}"))
}

#[inline]
pub(crate) fn decode_key<K: Key>(map: &MapContext, key: &[u8]) -> Result<K> {
    decode_exact(key).ok_or_else(|| {
        let message = format!(
            "key {} in map {map:?} is not a valid {}; read or delete it through the raw keyspace",
            show_key::<K>(key),
            K::format_id()
        );
        Error::at_key(ErrorKind::Decode, message, key, None)
    })
}

#[inline]
pub(crate) fn decode_value<K: Key, V, C: Codec<V>>(map: &MapContext, key: &[u8], value: &[u8]) -> Result<V> {
    C::decode_without(value, map.removed_fields).map_err(|cause| {
        let message = format!(
            "cannot decode the value of key {} in map {map:?}: {cause}; \
             make the value type accept the stored data, migrate the map, or overwrite the entry",
            show_key::<K>(key)
        );
        Error::at_key(ErrorKind::Decode, message, key, None)
    })
}

#[inline]
pub(crate) fn decode_entry<K: Key, V, C: Codec<V>>(map: &MapContext, key: &[u8], value: &[u8]) -> Result<(K, V)> {
    Ok((decode_key(map, key)?, decode_value::<K, V, C>(map, key, value)?))
}

impl Error {
    /// Returns the key of the map entry that did not decode or convert. For a [`Duplicate`](ErrorKind::Duplicate) in an
    /// index, it is the row that already has the index key. `K` must be the map's key type.
    pub fn key<K: Key>(&self) -> Option<K> {
        decode_exact(self.raw_key()?)
    }
}

#[cold]
pub(super) fn show_key<K: Key>(encoded: &[u8]) -> String {
    let text = match decode_exact::<K>(encoded) {
        Some(key) => format!("{key:?}"),
        None => format!("b\"{}\"", encoded.escape_ascii()),
    };
    match text.char_indices().nth(SHOWN_KEY_CHARS_MAX) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text,
    }
}
