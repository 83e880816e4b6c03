//! The traits for the keys of typed maps. `format.rs` implements them for the standard types.

use smallvec::SmallVec;
use std::fmt::Debug;

/// A type that can be the key of a [`Map`](super::Map).
///
/// It is implemented for fixed-width integers, floats, `bool`, `String`, `Vec<u8>`, `SystemTime`, `()`, `Uuid` (with the
/// `uuid` feature), and for options, arrays and tuples of keys. A map sorts them the same way as [`Ord`] does. Floats sort
/// by [`total_cmp`](f64::total_cmp), so `0.0` and `-0.0` are different keys. Wrap a key or one of its fields in
/// [`Reverse`](std::cmp::Reverse) to sort it in descending order.
///
/// # Implementing it
/// Delegate to one of those types, which [`key_newtype!`](crate::key_newtype) does for a struct with one field, and
/// [`key_enum!`](crate::key_enum) for an enum without fields. If you write your own bytes, they must sort in key order, and no encoded key may be a prefix of another.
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
    note = "keys are fixed-width numbers, `bool`, `String`, `Vec<u8>`, `SystemTime`, and options, arrays and tuples",
    note = "`Uuid` needs the `uuid` feature, a newtype needs `aidb::key_newtype!`, and an enum `aidb::key_enum!`",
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

/// Implements [`Key`] for a struct with one unnamed field, with the encoding and order of that field.
///
/// ```
/// # use aidb_engine as aidb;
/// #[derive(Debug)]
/// struct UserId(u64);
/// aidb::key_newtype!(UserId(u64));
///
/// const NAMES: aidb::MapDef<UserId, String> = aidb::MapDef::new("names");
/// ```
#[macro_export]
macro_rules! key_newtype {
    ($name:ident($inner:ty)) => {
        impl $crate::typed::EncodeKey for $name {
            fn encode_key(&self, out: &mut $crate::typed::KeyWriter) {
                <$inner as $crate::typed::EncodeKey>::encode_key(&self.0, out);
            }
        }

        impl $crate::typed::Key for $name {
            fn format_id() -> ::std::string::String {
                <$inner as $crate::typed::Key>::format_id()
            }

            fn decode_key(input: &mut &[u8]) -> ::std::option::Option<Self> {
                <$inner as $crate::typed::Key>::decode_key(input).map(Self)
            }
        }
    };
}

/// Implements [`Key`] for an enum without fields. Each variant is stored as the `u8` that is given here, and sorts by it.
///
/// The numbers are explicit so that reordering or inserting variants cannot change the meaning of stored keys.
///
/// ```
/// # use aidb_engine as aidb;
/// #[derive(Debug)]
/// enum Status { Open, Shipped }
/// aidb::key_enum!(Status { Open = 0, Shipped = 1 });
///
/// const ORDERS: aidb::MapDef<(Status, u64), String> = aidb::MapDef::new("orders");
/// ```
///
/// A missing variant or a repeated number does not compile:
///
/// ```compile_fail
/// # use aidb_engine as aidb;
/// # #[derive(Debug)]
/// # enum Status { Open, Shipped }
/// aidb::key_enum!(Status { Open = 0, Shipped = 0 });
/// ```
#[macro_export]
macro_rules! key_enum {
    ($name:ident { $($variant:ident = $number:literal),+ $(,)? }) => {
        const _: () = {
            #[allow(dead_code, reason = "the compiler rejects equal discriminants")]
            #[repr(u8)]
            enum DistinctNumbers { $($variant = $number),+ }
        };

        impl $crate::typed::EncodeKey for $name {
            fn encode_key(&self, out: &mut $crate::typed::KeyWriter) {
                out.write(&[match self { $($name::$variant => $number),+ }]);
            }
        }

        impl $crate::typed::Key for $name {
            fn format_id() -> ::std::string::String {
                <u8 as $crate::typed::Key>::format_id()
            }

            fn decode_key(input: &mut &[u8]) -> ::std::option::Option<Self> {
                match <u8 as $crate::typed::Key>::decode_key(input)? {
                    $($number => ::std::option::Option::Some($name::$variant),)+
                    _ => ::std::option::Option::None,
                }
            }
        }
    };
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
pub struct KeyWriter(SmallVec<u8, 64>);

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
        self.0.extend_from_slice_copy(bytes);
    }
}

impl AsRef<[u8]> for KeyWriter {
    #[inline]
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}
