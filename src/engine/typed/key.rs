//! The traits for the keys of typed maps. `format.rs` implements them for the standard types.

use smallvec::SmallVec;
use std::fmt::Debug;

/// A type that can be the key of a [`Map`](super::Map).
///
/// It is implemented for fixed-width integers, `bool`, `String`, `Vec<u8>`, `()`, and for options, arrays and tuples
/// of keys. A map sorts them the same way as [`Ord`] does.
///
/// # Implementing it
/// Delegate to one of those types. That also works for a newtype around a type from another crate, such as a UUID. If
/// you write your own bytes, they must sort in key order, and no encoded key may be a prefix of another.
///
/// As a key, such a newtype is interchangeable with its inner type. As a [`Plain`](super::Plain) value, a newtype around
/// `String` or `Vec<u8>` is not, and a map that was created with one of the two does not open with the other.
///
/// ```
/// # use aidb_engine as aidb;
/// use aidb::typed::{EncodeKey, Key, KeyWriter};
///
/// #[derive(Debug)]
/// struct UserId(u64);
///
/// impl EncodeKey for UserId {
///     fn encode_key(&self, out: &mut KeyWriter) {
///         self.0.encode_key(out);
///     }
/// }
///
/// impl Key for UserId {
///     fn format_id() -> String {
///         u64::format_id()
///     }
///
///     fn decode_key(input: &mut &[u8]) -> Option<UserId> {
///         u64::decode_key(input).map(UserId)
///     }
/// }
/// ```
#[diagnostic::on_unimplemented(
    note = "keys are fixed-width integers, `bool`, `String`, `Vec<u8>`, and options, arrays and tuples of them",
    note = "if this is the value type, give the map a codec: `MapDef<_, {Self}, aidb::Json>`"
)]
pub trait Key: EncodeKey + Debug + Sized + 'static {
    /// Identifies the encoding. It is stored with the map, so it must not change when the type is renamed.
    fn format_id() -> String;

    /// Reads a key from the front of `input` and advances `input` past it. Returns `None` for invalid bytes.
    fn decode_key(input: &mut &[u8]) -> Option<Self>;

    /// Encodes a [`Plain`](super::Plain) value, which needs no terminator.
    #[doc(hidden)]
    fn encode_plain(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(KeyWriter::of(self).as_ref());
    }

    #[doc(hidden)]
    fn decode_plain(bytes: &[u8]) -> Option<Self> {
        super::format::decode_exact(bytes)
    }
}

/// A key of type `K`, or a borrowed form of one, such as `str` for `String` and `(u64, &str)` for `(u64, String)`.
#[diagnostic::on_unimplemented(message = "`{Self}` cannot be used as a key of type `{K}`")]
pub trait EncodeKey<K = Self> {
    /// Appends the encoded key.
    fn encode_key(&self, out: &mut KeyWriter);
}

impl<K, Q: EncodeKey<K> + ?Sized> EncodeKey<K> for &Q {
    #[inline]
    fn encode_key(&self, out: &mut KeyWriter) {
        Q::encode_key(self, out);
    }
}

/// The start of keys of type `K`: the first whole fields of a tuple, or the first part of a string or byte string.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a prefix of `{K}`",
    note = "the prefix of a tuple is a shorter tuple, such as `&(7,)`"
)]
pub trait KeyPrefix<K> {
    /// Appends the bytes that all matching keys start with.
    fn encode_prefix(&self, out: &mut KeyWriter);
}

/// The buffer that a key is encoded into. Short keys need no allocation.
///
/// Use it directly to build a key for the [raw](super::MapView::raw) keyspace of a map.
#[derive(Clone, Debug, Default)]
pub struct KeyWriter(SmallVec<[u8; 64]>);

impl KeyWriter {
    /// Returns the encoding of `key`.
    #[inline]
    pub fn of<K>(key: &(impl EncodeKey<K> + ?Sized)) -> KeyWriter {
        let mut out = KeyWriter::default();
        key.encode_key(&mut out);
        out
    }

    /// Appends `bytes` as they are.
    #[inline]
    pub fn write(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }
}

impl AsRef<[u8]> for KeyWriter {
    #[inline]
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}
