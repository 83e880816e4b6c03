//! [`inspect`]: reduces serde's `Serializer` interface to two events, a node and each of its children.

use serde::ser::{self, Serialize, Serializer};
use std::fmt::{self, Display};

/// The types of serde's data model. An enum variant has the kind of its content.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) enum NodeKind {
    Bool,
    I8,
    I16,
    I32,
    I64,
    I128,
    U8,
    U16,
    U32,
    U64,
    U128,
    F32,
    F64,
    Char,
    String,
    Bytes,
    None,
    Some,
    #[default]
    Unit,
    Newtype,
    Sequence,
    Tuple,
    /// Its children are keys and values in turn.
    Map,
    Struct,
}

/// What a node holds apart from its children.
#[derive(Clone, Copy)]
pub(super) enum NodeData<'a> {
    Empty,
    Integer(u128),
    Float(f64),
    Text(&'a str),
    Bytes(&'a [u8]),
    TypeName(&'static str),
    Variant { type_name: &'static str, index: u32, name: &'static str },
}

/// Receives one node of a value, and then its children, which it can pass to other inspectors.
pub(super) trait Inspector {
    fn is_human_readable(&self) -> bool;

    fn node(&mut self, kind: NodeKind, data: NodeData<'_>) -> Inspected;

    /// `field` is empty unless the node is a struct.
    fn child<T: Serialize + ?Sized>(&mut self, field: &'static str, value: &T) -> Inspected;

    /// Takes the place of `child` for a field that `skip_serializing_if` omits.
    fn omitted(&mut self, _field: &'static str) -> Inspected {
        Ok(())
    }
}

pub(super) type Inspected<T = ()> = Result<T, InspectError>;

/// Ends a traversal. It has no message, so that results fit in a register.
#[derive(Debug)]
pub(super) struct InspectError;

impl Display for InspectError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("its `Serialize` implementation failed")
    }
}

impl std::error::Error for InspectError {}

impl ser::Error for InspectError {
    fn custom<T: Display>(_: T) -> Self {
        InspectError
    }
}

impl serde::de::Error for InspectError {
    fn custom<T: Display>(_: T) -> Self {
        InspectError
    }
}

/// Ends the traversal unless `condition` holds.
#[inline]
pub(super) fn require(condition: bool) -> Inspected {
    if condition { Ok(()) } else { stop() }
}

#[cold]
#[inline]
pub(super) fn stop<T>() -> Inspected<T> {
    Err(InspectError)
}

#[cfg_attr(not(debug_assertions), inline(always))]
pub(super) fn inspect<T: Serialize + ?Sized>(value: &T, inspector: &mut impl Inspector) -> Inspected {
    value.serialize(Adapter(inspector))
}

struct Adapter<'a, I>(&'a mut I);

impl<I: Inspector> Adapter<'_, I> {
    #[cfg_attr(not(debug_assertions), inline(always))]
    fn open(self, kind: NodeKind, data: NodeData<'_>) -> Inspected<Self> {
        self.0.node(kind, data)?;
        Ok(self)
    }
}

type Name = &'static str;

macro_rules! leaves {
    ($($method:ident($($argument:ident: $type:ty),*) => $kind:ident, $data:expr;)*) => {$(
        #[cfg_attr(not(debug_assertions), inline(always))]
        fn $method(self, $($argument: $type),*) -> Inspected {
            self.0.node(NodeKind::$kind, $data)
        }
    )*};
}

macro_rules! wrappers {
    ($($method:ident($($argument:ident: $type:ty),*) => $kind:ident, $data:expr;)*) => {$(
        #[cfg_attr(not(debug_assertions), inline(always))]
        fn $method<T: Serialize + ?Sized>(self, $($argument: $type,)* value: &T) -> Inspected {
            self.open(NodeKind::$kind, $data)?.0.child("", value)
        }
    )*};
}

macro_rules! containers {
    ($($method:ident($($argument:ident: $type:ty),*) => $kind:ident, $data:expr;)*) => {$(
        #[cfg_attr(not(debug_assertions), inline(always))]
        fn $method(self, $($argument: $type),*) -> Inspected<Self> {
            self.open(NodeKind::$kind, $data)
        }
    )*};
}

impl<I: Inspector> Serializer for Adapter<'_, I> {
    type Ok = ();
    type Error = InspectError;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    leaves! {
        serialize_bool(value: bool) => Bool, NodeData::Integer(value.into());
        serialize_i8(value: i8) => I8, NodeData::Integer(value as u128);
        serialize_i16(value: i16) => I16, NodeData::Integer(value as u128);
        serialize_i32(value: i32) => I32, NodeData::Integer(value as u128);
        serialize_i64(value: i64) => I64, NodeData::Integer(value as u128);
        serialize_i128(value: i128) => I128, NodeData::Integer(value as u128);
        serialize_u8(value: u8) => U8, NodeData::Integer(value.into());
        serialize_u16(value: u16) => U16, NodeData::Integer(value.into());
        serialize_u32(value: u32) => U32, NodeData::Integer(value.into());
        serialize_u64(value: u64) => U64, NodeData::Integer(value.into());
        serialize_u128(value: u128) => U128, NodeData::Integer(value);
        serialize_f32(value: f32) => F32, NodeData::Float(value.into());
        serialize_f64(value: f64) => F64, NodeData::Float(value);
        serialize_char(value: char) => Char, NodeData::Integer(value.into());
        serialize_str(value: &str) => String, NodeData::Text(value);
        serialize_bytes(value: &[u8]) => Bytes, NodeData::Bytes(value);
        serialize_none() => None, NodeData::Empty;
        serialize_unit() => Unit, NodeData::Empty;
        serialize_unit_struct(name: Name) => Unit, NodeData::TypeName(name);
        serialize_unit_variant(type_name: Name, index: u32, name: Name)
            => Unit, NodeData::Variant { type_name, index, name };
    }

    wrappers! {
        serialize_some() => Some, NodeData::Empty;
        serialize_newtype_struct(name: Name) => Newtype, NodeData::TypeName(name);
        serialize_newtype_variant(type_name: Name, index: u32, name: Name)
            => Newtype, NodeData::Variant { type_name, index, name };
    }

    containers! {
        serialize_seq(_len: Option<usize>) => Sequence, NodeData::Empty;
        serialize_map(_len: Option<usize>) => Map, NodeData::Empty;
        serialize_tuple(_len: usize) => Tuple, NodeData::Empty;
        serialize_tuple_struct(name: Name, _len: usize) => Tuple, NodeData::TypeName(name);
        serialize_struct(name: Name, _len: usize) => Struct, NodeData::TypeName(name);
        serialize_tuple_variant(type_name: Name, index: u32, name: Name, _len: usize)
            => Tuple, NodeData::Variant { type_name, index, name };
        serialize_struct_variant(type_name: Name, index: u32, name: Name, _len: usize)
            => Struct, NodeData::Variant { type_name, index, name };
    }

    fn is_human_readable(&self) -> bool {
        self.0.is_human_readable()
    }
}

macro_rules! children {
    ($($trait:ident $(with $skip:ident)?: $($method:ident($($argument:ident)?) => $field:expr),+;)*) => {$(
        impl<I: Inspector> ser::$trait for Adapter<'_, I> {
            type Ok = ();
            type Error = InspectError;

            $(
                #[cfg_attr(not(debug_assertions), inline(always))]
                fn $method<T: Serialize + ?Sized>(&mut self, $($argument: Name,)? value: &T) -> Inspected {
                    self.0.child($field, value)
                }
            )+

            $(
                #[inline]
                fn $skip(&mut self, field: Name) -> Inspected {
                    self.0.omitted(field)
                }
            )?

            #[inline]
            fn end(self) -> Inspected {
                Ok(())
            }
        }
    )*};
}

children! {
    SerializeSeq: serialize_element() => "";
    SerializeTuple: serialize_element() => "";
    SerializeTupleStruct: serialize_field() => "";
    SerializeTupleVariant: serialize_field() => "";
    SerializeMap: serialize_key() => "", serialize_value() => "";
    SerializeStruct with skip_field: serialize_field(field) => field;
    SerializeStructVariant with skip_field: serialize_field(field) => field;
}
