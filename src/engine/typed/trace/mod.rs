//! Watches real values pass through serde, for the [write check](super::write_check) and for [shapes](super::shape).
//!
//! **Invariant:** application code gets only the data and errors that a plain write or read of the value would give it.
//! It is never called from inside itself, and an observer may fail a read only while no such code is on the stack. It
//! is unwound only if opening a map has taken it for derived code, as `shape/trace.rs` explains.
//! **Checked by** `application_code_sees_only_real_values` and `application_code_is_not_reentered`.

mod deserialize;
mod inspect;
pub(super) mod known_types;
#[cfg(feature = "postcard")]
pub(super) mod postcard;
mod scalar;
mod serialize;
mod visitors;

pub(super) use deserialize::{ReadObserver, Request, Role, Tracer, ValuePart};
pub(super) use inspect::{Inspector, inspect};
pub(super) use scalar::{DecodeScalar, Scalar, ScalarInput};
pub(super) use serialize::{Observed, WriteObserver};
#[cfg(feature = "postcard")]
pub(super) use visitors::{Member, without_arguments};
pub(super) use visitors::{TypeTable, VisitorInfo, hash_bits};

pub(super) type Names = &'static [&'static str];

/// The types of serde's data model. An enum variant has the kind of its content.
#[derive(Clone, Copy, Debug, PartialEq)]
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
    /// In a request, any option.
    Some,
    Unit,
    Newtype,
    Sequence,
    Tuple,
    /// Its children are keys and values in turn.
    Map,
    Struct,
    /// Only in a request.
    Enum,
    /// Only in a request, which leaves the choice to the format.
    Any,
}

/// What a node holds apart from its children.
#[derive(Clone, Copy)]
#[cfg_attr(not(feature = "serde-json"), expect(dead_code, reason = "only JSON looks at the data"))]
pub(super) enum NodeData<'a> {
    Empty,
    /// Whether a 128-bit integer needs more than 64 bits.
    IsWide(bool),
    /// An integer of up to 64 bits, sign-extended if it is signed.
    Integer(u64),
    Float(f64),
    Text(&'a str),
    Bytes(&'a [u8]),
    TypeName(&'static str),
    Variant {
        index: u32,
        name: &'static str,
    },
}

/// Passes the methods of `Serializer` to three macros, with the node that each of them starts.
macro_rules! serializer_methods {
    ($leaves:ident, $wrappers:ident, $containers:ident) => {
        $leaves! {
            serialize_bool(_value: bool) => Bool, NodeData::Empty;
            serialize_i8(value: i8) => I8, NodeData::Integer(value as u64);
            serialize_i16(value: i16) => I16, NodeData::Integer(value as u64);
            serialize_i32(value: i32) => I32, NodeData::Integer(value as u64);
            serialize_i64(value: i64) => I64, NodeData::Integer(value as u64);
            serialize_i128(value: i128) => I128, NodeData::IsWide(value < i64::MIN.into() || value > u64::MAX.into());
            serialize_u8(value: u8) => U8, NodeData::Integer(value.into());
            serialize_u16(value: u16) => U16, NodeData::Integer(value.into());
            serialize_u32(value: u32) => U32, NodeData::Integer(value.into());
            serialize_u64(value: u64) => U64, NodeData::Integer(value);
            serialize_u128(value: u128) => U128, NodeData::IsWide(value > u64::MAX.into());
            serialize_f32(value: f32) => F32, NodeData::Float(value.into());
            serialize_f64(value: f64) => F64, NodeData::Float(value);
            serialize_char(_value: char) => Char, NodeData::Empty;
            serialize_str(value: &str) => String, NodeData::Text(value);
            serialize_bytes(value: &[u8]) => Bytes, NodeData::Bytes(value);
            serialize_none() => None, NodeData::Empty;
            serialize_unit() => Unit, NodeData::Empty;
            serialize_unit_struct(_name: &'static str) => Unit, NodeData::Empty;
            serialize_unit_variant(_enum: &'static str, index: u32, name: &'static str)
                => Unit, NodeData::Variant { index, name };
        }

        $wrappers! {
            serialize_some() => Some, NodeData::Empty;
            serialize_newtype_struct(_name: &'static str) => Newtype, NodeData::Empty;
            serialize_newtype_variant(_enum: &'static str, index: u32, name: &'static str)
                => Newtype, NodeData::Variant { index, name };
        }

        $containers! {
            serialize_seq(_len: Option<usize>) -> SerializeSeq => Sequence, NodeData::Empty;
            serialize_map(_len: Option<usize>) -> SerializeMap => Map, NodeData::Empty;
            serialize_tuple(_len: usize) -> SerializeTuple => Tuple, NodeData::Empty;
            serialize_tuple_struct(name: &'static str, _len: usize)
                -> SerializeTupleStruct => Tuple, NodeData::TypeName(name);
            serialize_struct(name: &'static str, _len: usize) -> SerializeStruct => Struct, NodeData::TypeName(name);
            serialize_tuple_variant(_enum: &'static str, index: u32, name: &'static str, _len: usize)
                -> SerializeTupleVariant => Tuple, NodeData::Variant { index, name };
            serialize_struct_variant(_enum: &'static str, index: u32, name: &'static str, _len: usize)
                -> SerializeStructVariant => Struct, NodeData::Variant { index, name };
        }
    };
}

/// Passes the traits for the children of a node to a macro, with their methods and the field name of each child.
macro_rules! child_methods {
    ($children:ident) => {
        $children! {
            SerializeSeq: serialize_element() => "";
            SerializeTuple: serialize_element() => "";
            SerializeTupleStruct: serialize_field() => "";
            SerializeTupleVariant: serialize_field() => "";
            SerializeMap: serialize_key() => "", serialize_value() => "";
            SerializeStruct with skip_field: serialize_field(field) => field;
            SerializeStructVariant with skip_field: serialize_field(field) => field;
        }
    };
}

pub(super) use {child_methods, serializer_methods};
