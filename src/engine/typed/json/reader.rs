//! [`read`]: decodes JSON, and notes where the type may have left something out.

use serde::de::{self, DeserializeOwned, DeserializeSeed, Deserializer, Visitor};
use std::cell::{Cell, RefCell};
use std::fmt;

/// What a type has not read in the usual way.
#[derive(Default)]
pub(super) struct Omissions {
    /// The offsets of the names of the fields that it has ignored, in ascending order.
    pub(super) ignored: Vec<usize>,
    /// False if it has read every field by its type. Serde buffers the content for `flatten`, `tag` and `untagged`, and
    /// does not say what becomes of it.
    pub(super) are_possible: bool,
}

#[derive(Default)]
struct Notes {
    /// The address of the last string, unless it has escapes.
    last_text: Cell<Option<usize>>,
    ignored: RefCell<Vec<usize>>,
    may_omit: Cell<bool>,
}

pub(super) fn read<V: DeserializeOwned>(json: &[u8]) -> serde_json::Result<(V, Omissions)> {
    let notes = Notes::default();
    // Validating all text at once is faster than doing so for each string.
    let text = str::from_utf8(json).map_err(de::Error::custom)?;
    let mut real = serde_json::Deserializer::from_str(text);
    let value = V::deserialize(notes.around(&mut real))?;
    real.end()?;

    let mut ignored = notes.ignored.into_inner();
    for address in &mut ignored {
        *address = address.wrapping_sub(json.as_ptr().addr());
    }
    Ok((value, Omissions { ignored, are_possible: notes.may_omit.get() }))
}

impl Notes {
    #[inline]
    fn around<T>(&self, inner: T) -> Noting<'_, T> {
        Noting { inner, notes: self }
    }
}

/// Any of the parties to a deserialization, which wraps the others as it passes them on.
struct Noting<'a, T> {
    inner: T,
    notes: &'a Notes,
}

type Name = &'static str;

macro_rules! requests {
    ($($method:ident($($argument:ident: $type:ty),*))*) => {$(
        #[inline]
        fn $method<V: Visitor<'de>>(self, $($argument: $type,)* visitor: V) -> Result<V::Value, Self::Error> {
            self.inner.$method($($argument,)* self.notes.around(visitor))
        }
    )*};
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for Noting<'_, D> {
    type Error = D::Error;

    requests! {
        deserialize_bool() deserialize_char() deserialize_f32() deserialize_f64()
        deserialize_i8() deserialize_i16() deserialize_i32() deserialize_i64() deserialize_i128()
        deserialize_u8() deserialize_u16() deserialize_u32() deserialize_u64() deserialize_u128()
        deserialize_str() deserialize_string() deserialize_identifier() deserialize_bytes() deserialize_byte_buf()
        deserialize_option() deserialize_unit() deserialize_seq() deserialize_map()
        deserialize_unit_struct(name: Name)
        deserialize_newtype_struct(name: Name)
        deserialize_tuple(len: usize)
        deserialize_tuple_struct(name: Name, len: usize)
        deserialize_struct(name: Name, fields: &'static [Name])
        deserialize_enum(name: Name, variants: &'static [Name])
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.notes.may_omit.set(true);
        self.inner.deserialize_any(self.notes.around(visitor))
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.notes.may_omit.set(true);
        self.notes.ignored.borrow_mut().extend(self.notes.last_text.take());
        self.inner.deserialize_ignored_any(visitor)
    }
}

macro_rules! scalars {
    ($($method:ident($($argument:ident: $type:ty)?))*) => {$(
        #[inline]
        fn $method<E: de::Error>(self, $($argument: $type)?) -> Result<V::Value, E> {
            self.inner.$method($($argument)?)
        }
    )*};
}

macro_rules! nested {
    ($($method:ident($party:ident))*) => {$(
        #[inline]
        fn $method<A: de::$party<'de>>(self, party: A) -> Result<V::Value, A::Error> {
            self.inner.$method(self.notes.around(party))
        }
    )*};
}

impl<'de, V: Visitor<'de>> Visitor<'de> for Noting<'_, V> {
    type Value = V::Value;

    scalars! {
        visit_bool(value: bool) visit_char(value: char) visit_f32(value: f32) visit_f64(value: f64)
        visit_i8(value: i8) visit_i16(value: i16) visit_i32(value: i32) visit_i64(value: i64) visit_i128(value: i128)
        visit_u8(value: u8) visit_u16(value: u16) visit_u32(value: u32) visit_u64(value: u64) visit_u128(value: u128)
        visit_string(value: String) visit_none() visit_unit()
        visit_bytes(value: &[u8]) visit_borrowed_bytes(value: &'de [u8]) visit_byte_buf(value: Vec<u8>)
    }

    nested! {
        visit_some(Deserializer) visit_newtype_struct(Deserializer)
        visit_seq(SeqAccess) visit_map(MapAccess) visit_enum(EnumAccess)
    }

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.expecting(f)
    }

    #[inline]
    fn visit_borrowed_str<E: de::Error>(self, text: &'de str) -> Result<V::Value, E> {
        self.notes.last_text.set(Some(text.as_ptr().addr()));
        self.inner.visit_borrowed_str(text)
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<V::Value, E> {
        self.notes.last_text.set(None);
        self.inner.visit_str(text)
    }
}

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for Noting<'_, S> {
    type Value = S::Value;

    #[inline]
    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<S::Value, D::Error> {
        self.inner.deserialize(self.notes.around(deserializer))
    }
}

impl<'de, A: de::SeqAccess<'de>> de::SeqAccess<'de> for Noting<'_, A> {
    type Error = A::Error;

    #[inline]
    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error> {
        self.inner.next_element_seed(self.notes.around(seed))
    }
}

impl<'de, A: de::MapAccess<'de>> de::MapAccess<'de> for Noting<'_, A> {
    type Error = A::Error;

    #[inline]
    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error> {
        self.inner.next_key_seed(self.notes.around(seed))
    }

    #[inline]
    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        self.inner.next_value_seed(self.notes.around(seed))
    }
}

impl<'a, 'de, A: de::EnumAccess<'de>> de::EnumAccess<'de> for Noting<'a, A> {
    type Error = A::Error;
    type Variant = Noting<'a, A::Variant>;

    #[inline]
    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self::Variant), A::Error> {
        let (variant, content) = self.inner.variant_seed(seed)?;
        Ok((variant, self.notes.around(content)))
    }
}

impl<'de, A: de::VariantAccess<'de>> de::VariantAccess<'de> for Noting<'_, A> {
    type Error = A::Error;

    requests! {
        tuple_variant(len: usize)
        struct_variant(fields: &'static [Name])
    }

    #[inline]
    fn unit_variant(self) -> Result<(), A::Error> {
        self.inner.unit_variant()
    }

    #[inline]
    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, A::Error> {
        self.inner.newtype_variant_seed(self.notes.around(seed))
    }
}
