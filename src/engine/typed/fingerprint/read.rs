//! Decodes a postcard value, and hashes what its type asks for.

use super::hasher::{Container, END, LayoutHasher, name_hash, type_hash};
use crate::typed::CodecError;
use crate::typed::postcard_codec::check_nothing_left;
use crate::typed::postcard_error::decode_error;
use crate::typed::trace::{Names, NodeKind};
use serde::de::{self, DeserializeOwned, DeserializeSeed, Deserializer, IntoDeserializer, Visitor};
use std::fmt;
use std::marker::PhantomData;

/// Deeper parts get the real deserializer, which needs less stack space.
const DEPTH_MAX: usize = 128;

/// Has the outcome of a plain read.
#[inline(never)]
pub(in crate::typed) fn decode<V: DeserializeOwned>(bytes: &[u8], hasher: &LayoutHasher) -> Result<V, CodecError> {
    let root = hasher.root();
    let mut real = postcard::Deserializer::from_bytes(bytes);
    let value = Hashed(PhantomData, &root).deserialize(&mut real).map_err(decode_error)?;
    root.end_element();
    check_nothing_left(real.finalize().map_err(decode_error)?).map(|()| value)
}

/// A real seed, deserializer or visitor, or its access to the parts of a value.
struct Hashed<'a, T>(T, &'a Container<'a>);

/// The visitor of a list, or its access to the elements.
struct List<'a, T>(T, &'a Container<'a>);

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for Hashed<'_, S> {
    type Value = S::Value;

    #[inline]
    fn deserialize<D: Deserializer<'de>>(self, real: D) -> Result<S::Value, D::Error> {
        let Hashed(seed, container) = self;
        container.add(type_hash::<S::Value>());
        container.note_failure(seed.deserialize(Hashed(real, container)))
    }
}

macro_rules! leaves {
    ($($method:ident $kind:ident,)*) => {$(
        #[inline]
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
            self.1.add_node(NodeKind::$kind);
            self.0.$method(visitor)
        }
    )*};
}

macro_rules! structs {
    ($($method:ident($($argument:ident: $type:ty),*) => $hash:expr;)*) => {$(
        #[inline]
        fn $method<V: Visitor<'de>>(self, $($argument: $type,)* visitor: V) -> Result<V::Value, D::Error> {
            let Hashed(real, container) = self;
            container.add(type_hash::<V>() ^ $hash);
            let value = real.$method($($argument,)* Hashed(visitor, container));
            container.add(END);
            container.note_failure(value)
        }
    )*};
}

macro_rules! containers {
    ($($method:ident($($argument:ident: $type:ty),*) => $kind:ident, $wrapper:ident, $hash:expr;)*) => {$(
        #[inline]
        fn $method<V: Visitor<'de>>(self, $($argument: $type,)* visitor: V) -> Result<V::Value, D::Error> {
            let Hashed(real, outer) = self;
            if outer.depth == DEPTH_MAX {
                outer.give_up();
                return real.$method($($argument,)* visitor);
            }
            outer.add_node(NodeKind::$kind);
            let container = outer.open(type_hash::<V>() ^ $hash);
            let value = real.$method($($argument,)* $wrapper(visitor, &container));
            container.close();
            container.note_failure(value)
        }
    )*};
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for Hashed<'_, D> {
    type Error = D::Error;

    leaves! {
        deserialize_i8 I8, deserialize_i16 I16, deserialize_i32 I32, deserialize_i64 I64, deserialize_i128 I128,
        deserialize_u8 U8, deserialize_u16 U16, deserialize_u32 U32, deserialize_u64 U64, deserialize_u128 U128,
        deserialize_str String, deserialize_string String, deserialize_bytes Bytes, deserialize_byte_buf Bytes,
        deserialize_bool Bool, deserialize_f32 F32, deserialize_f64 F64, deserialize_char Char, deserialize_unit Unit,
        deserialize_any Any, deserialize_identifier Any, deserialize_ignored_any Any,
    }

    structs! {
        deserialize_tuple(len: usize) => len as u64;
        deserialize_unit_struct(name: &'static str) => name_hash(name.as_bytes());
        deserialize_newtype_struct(name: &'static str) => name_hash(name.as_bytes());
        deserialize_tuple_struct(name: &'static str, len: usize) => name_hash(name.as_bytes()) ^ (len as u64) << 32;
        deserialize_struct(name: &'static str, fields: Names) => name_hash(name.as_bytes()) << 1 ^ name_hash(fields);
    }

    containers! {
        deserialize_option() => Some, Hashed, 1;
        deserialize_seq() => Sequence, List, 2;
        deserialize_map() => Map, Hashed, 3;
        deserialize_enum(name: &'static str, variants: Names) => Enum, Hashed, name_hash(variants);
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

impl<'de, V: Visitor<'de>> Visitor<'de> for Hashed<'_, V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.expecting(f)
    }

    #[inline]
    fn visit_unit<E: de::Error>(self) -> Result<V::Value, E> {
        self.0.visit_unit()
    }

    #[inline]
    fn visit_none<E: de::Error>(self) -> Result<V::Value, E> {
        self.0.visit_none()
    }

    #[inline]
    fn visit_some<D: Deserializer<'de>>(self, real: D) -> Result<V::Value, D::Error> {
        self.0.visit_some(Hashed(real, self.1)).inspect(|_| self.1.end_element())
    }

    #[inline]
    fn visit_newtype_struct<D: Deserializer<'de>>(self, real: D) -> Result<V::Value, D::Error> {
        self.0.visit_newtype_struct(Hashed(real, self.1))
    }

    #[inline]
    fn visit_seq<A: de::SeqAccess<'de>>(self, real: A) -> Result<V::Value, A::Error> {
        self.0.visit_seq(Hashed(real, self.1))
    }

    #[inline]
    fn visit_map<A: de::MapAccess<'de>>(self, real: A) -> Result<V::Value, A::Error> {
        self.0.visit_map(Hashed(real, self.1))
    }

    #[inline]
    fn visit_enum<A: de::EnumAccess<'de>>(self, real: A) -> Result<V::Value, A::Error> {
        self.0.visit_enum(Hashed(real, self.1)).inspect(|_| self.1.end_element())
    }
}

impl<'de, V: Visitor<'de>> Visitor<'de> for List<'_, V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.expecting(f)
    }

    #[inline]
    fn visit_seq<A: de::SeqAccess<'de>>(self, real: A) -> Result<V::Value, A::Error> {
        self.0.visit_seq(List(real, self.1))
    }
}

impl<'de, A: de::SeqAccess<'de>> de::SeqAccess<'de> for Hashed<'_, A> {
    type Error = A::Error;

    #[inline]
    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error> {
        self.0.next_element_seed(Hashed(seed, self.1))
    }

    fn size_hint(&self) -> Option<usize> {
        self.0.size_hint()
    }
}

impl<'de, A: de::SeqAccess<'de>> de::SeqAccess<'de> for List<'_, A> {
    type Error = A::Error;

    #[inline]
    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error> {
        let List(real, list) = self;
        if typeid::of::<S>() == typeid::of::<PhantomData<u8>>() {
            return Ok(real.next_element_seed(seed)?.inspect(|_| list.bytes.update(|bytes| bytes + 1)));
        }
        Ok(real.next_element_seed(Hashed(seed, list))?.inspect(|_| list.end_element()))
    }

    fn size_hint(&self) -> Option<usize> {
        self.0.size_hint()
    }
}

impl<'de, A: de::MapAccess<'de>> de::MapAccess<'de> for Hashed<'_, A> {
    type Error = A::Error;

    #[inline]
    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error> {
        self.0.next_key_seed(Hashed(seed, self.1))
    }

    #[inline]
    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        self.0.next_value_seed(Hashed(seed, self.1)).inspect(|_| self.1.end_element())
    }

    fn size_hint(&self) -> Option<usize> {
        self.0.size_hint()
    }
}

impl<'de, 'a, A: de::EnumAccess<'de>> de::EnumAccess<'de> for Hashed<'a, A> {
    type Error = A::Error;
    type Variant = Hashed<'a, A::Variant>;

    /// Postcard, too, passes the seed a `u32` through `into_deserializer`.
    #[inline]
    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self::Variant), A::Error> {
        let (index, real) = self.1.note_failure(self.0.variant::<u32>())?;
        self.1.add(index.into());
        Ok((self.1.note_failure(seed.deserialize(index.into_deserializer()))?, Hashed(real, self.1)))
    }
}

impl<'de, D: de::VariantAccess<'de>> de::VariantAccess<'de> for Hashed<'_, D> {
    type Error = D::Error;

    structs! {
        tuple_variant(len: usize) => len as u64;
        struct_variant(fields: Names) => name_hash(fields);
    }

    #[inline]
    fn unit_variant(self) -> Result<(), D::Error> {
        self.1.add_node(NodeKind::Unit);
        self.0.unit_variant()
    }

    #[inline]
    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, D::Error> {
        self.0.newtype_variant_seed(Hashed(seed, self.1))
    }
}
