//! [`ScalarInput`]: gives one scalar to one part of a type, exactly as `serde_json` or `postcard` would.
//!
//! **Checked by** `a_scalar_reaches_its_type_as_it_does_in_a_read`.

use super::visitors::stateless_seed;
use serde::de::value::Error;
use serde::de::{DeserializeSeed, Deserializer, Error as _, Visitor};

/// Deserializes and drops a value, and returns true if that succeeds.
pub(in crate::typed) type DecodeScalar = fn(&ScalarInput<'_>) -> bool;

/// The caller must know that the type asks for this scalar, inside any number of options.
pub(in crate::typed) struct ScalarInput<'a> {
    pub(in crate::typed) scalar: Scalar<'a>,
    pub(in crate::typed) is_json: bool,
}

#[derive(Clone, Copy)]
pub(in crate::typed) enum Scalar<'a> {
    None,
    /// Sign-extended if it is signed.
    Integer(u64),
    Text(&'a str),
    Bytes(&'a [u8]),
}

/// The [`DecodeScalar`] of `S`, which must have been a seed for part of a `DeserializeOwned` type.
pub(super) fn decode<'de, S: DeserializeSeed<'de>>(input: &ScalarInput<'_>) -> bool {
    #[expect(
        unsafe_code,
        reason = "serde reveals a field's type for one input lifetime, and formats lend their strings"
    )]
    // SAFETY: only a lifetime changes. `S` was reached from a `DeserializeOwned` type, so the code that chose it was
    // checked for an arbitrary `'de`, and cannot rely on the input outliving its value. Lifetimes do not affect the
    // compiled code. `S` has no state that could keep the input, and its value is dropped before the input is.
    let input = unsafe { std::mem::transmute::<&ScalarInput<'_>, &ScalarInput<'de>>(input) };
    stateless_seed::<S>().is_some_and(|seed| seed.deserialize(input).is_ok())
}

macro_rules! integers {
    ($($method:ident $visit:ident $type:ty,)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            match self.scalar {
                Scalar::Integer(bits) if !self.is_json => visitor.$visit(bits as $type),
                Scalar::Integer(bits) if <$type>::MIN != 0 && (bits as i64) < 0 => visitor.visit_i64(bits as i64),
                Scalar::Integer(bits) => visitor.visit_u64(bits),
                _ => self.deserialize_any(visitor),
            }
        }
    )*};
}

impl<'de> Deserializer<'de> for &ScalarInput<'de> {
    type Error = Error;

    integers! {
        deserialize_i8 visit_i8 i8, deserialize_i16 visit_i16 i16, deserialize_i32 visit_i32 i32,
        deserialize_i64 visit_i64 i64, deserialize_u8 visit_u8 u8, deserialize_u16 visit_u16 u16,
        deserialize_u32 visit_u32 u32, deserialize_u64 visit_u64 u64,
    }

    serde::forward_to_deserialize_any! {
        bool i128 u128 f32 f64 char unit unit_struct newtype_struct seq tuple tuple_struct map struct enum identifier
        ignored_any
    }

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        Err(Error::custom("the type has changed its request"))
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let Scalar::Text(text) = self.scalar else { return self.deserialize_any(visitor) };
        // JSON cannot lend a string that it has to unescape. Without an early exit, the search is vectorized.
        let is_escaped =
            self.is_json && text.bytes().fold(false, |found, byte| found | matches!(byte, ..b' ' | b'"' | b'\\'));
        if is_escaped { visitor.visit_str(text) } else { visitor.visit_borrowed_str(text) }
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.scalar {
            Scalar::Text(text) if !self.is_json => visitor.visit_str(text),
            _ => self.deserialize_str(visitor),
        }
    }

    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let Scalar::Bytes(bytes) = self.scalar else { return self.deserialize_any(visitor) };
        visitor.visit_borrowed_bytes(bytes)
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let Scalar::Bytes(bytes) = self.scalar else { return self.deserialize_any(visitor) };
        visitor.visit_bytes(bytes)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if matches!(self.scalar, Scalar::None) { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn is_human_readable(&self) -> bool {
        self.is_json
    }
}
