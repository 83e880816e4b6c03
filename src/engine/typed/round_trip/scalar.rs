//! Checks an opaque field that is stored as one integer or string, such as an ID or a URL, without decoding the rest.
//!
//! The scalar is passed straight to the field's `Deserialize`, through the visitor method that the format would call.
//! This happens only if tracing saw the type ask for exactly this kind of scalar, so that its request cannot fail.

use super::erased::TypeHandle;
use super::inspect::{InspectError, Inspected, Inspector, NodeData, NodeKind, inspect, require, stop};
use super::schema::{Schema, SchemaKind};
use serde::de::Visitor;
use serde::{Deserializer, Serialize};

/// Succeeds if `value` is a scalar, possibly inside newtypes and options, and reads back unchanged.
#[inline(never)]
pub(super) fn replay<T: Serialize + ?Sized>(value: &T, schema: &Schema, is_human_readable: bool) -> Inspected {
    let handle = schema.handle.get().ok_or(InspectError)?;
    inspect(value, &mut Replayer { value, handle, schema, options: 0, is_human_readable })
}

struct Replayer<'a, T: ?Sized> {
    value: &'a T,
    handle: &'a TypeHandle,
    /// What the type asks for inside the options seen so far.
    schema: &'a Schema,
    options: usize,
    is_human_readable: bool,
}

impl<T: Serialize + ?Sized> Inspector for Replayer<'_, T> {
    fn is_human_readable(&self) -> bool {
        self.is_human_readable
    }

    #[inline]
    fn node(&mut self, kind: NodeKind, data: NodeData<'_>) -> Inspected {
        let Replayer { value, handle, schema, options, is_human_readable } = *self;
        match (kind, data) {
            (NodeKind::Some, _) => {
                require(matches!(schema.kind(), Some(SchemaKind::Node(NodeKind::Some) | SchemaKind::OpaqueOption)))?;
                self.schema = schema.children().first().ok_or(InspectError)?;
                self.options += 1;
            }
            (NodeKind::Newtype, NodeData::TypeName(_)) => {}
            // JSON stores bytes as an array.
            (NodeKind::Bytes, _) if is_human_readable => return stop(),
            _ if schema.kind() == Some(SchemaKind::OpaqueScalar(kind)) => {
                let mut scalar = Scalar { kind, data, options, is_human_readable, is_consumed: false };
                handle.reads_back(&mut scalar, value)?;
                require(scalar.is_consumed)?;
            }
            _ => return stop(),
        }
        Ok(())
    }

    #[inline]
    fn child<C: Serialize + ?Sized>(&mut self, _: &'static str, value: &C) -> Inspected {
        inspect(value, self)
    }
}

pub(super) struct Scalar<'a> {
    kind: NodeKind,
    data: NodeData<'a>,
    /// How many `Some`s are around it.
    options: usize,
    pub(super) is_human_readable: bool,
    is_consumed: bool,
}

impl<'a> Scalar<'a> {
    #[inline]
    fn consume(&mut self, kind: NodeKind) -> Inspected<NodeData<'a>> {
        self.is_consumed = self.kind == kind && self.options == 0;
        require(self.is_consumed).map(|()| self.data)
    }
}

macro_rules! integers {
    ($($method:ident $visit:ident $kind:ident,)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Inspected<V::Value> {
            let NodeData::Integer(bits) = self.consume(NodeKind::$kind)? else { return stop() };
            match u64::try_from(bits) {
                _ if !self.is_human_readable => visitor.$visit(bits as _),
                Ok(unsigned) => visitor.visit_u64(unsigned),
                Err(_) => visitor.visit_i64(bits as i64),
            }
        }
    )*};
}

impl<'de> Deserializer<'de> for &mut Scalar<'de> {
    type Error = InspectError;

    integers! {
        deserialize_i8 visit_i8 I8,
        deserialize_i16 visit_i16 I16,
        deserialize_i32 visit_i32 I32,
        deserialize_i64 visit_i64 I64,
        deserialize_u8 visit_u8 U8,
        deserialize_u16 visit_u16 U16,
        deserialize_u32 visit_u32 U32,
        deserialize_u64 visit_u64 U64,
    }

    serde::forward_to_deserialize_any! {
        bool i128 u128 f32 f64 char byte_buf unit unit_struct newtype_struct seq tuple tuple_struct map struct enum
        identifier ignored_any
    }

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Inspected<V::Value> {
        stop()
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Inspected<V::Value> {
        let NodeData::Text(text) = self.consume(NodeKind::String)? else { return stop() };
        // JSON cannot lend a string that it has to unescape. Without an early exit, the search is vectorized.
        let is_escaped = self.is_human_readable
            && text.bytes().fold(false, |found, byte| found | matches!(byte, ..b' ' | b'"' | b'\\'));
        if is_escaped { visitor.visit_str(text) } else { visitor.visit_borrowed_str(text) }
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Inspected<V::Value> {
        self.deserialize_str(visitor)
    }

    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Inspected<V::Value> {
        let NodeData::Bytes(bytes) = self.consume(NodeKind::Bytes)? else { return stop() };
        visitor.visit_borrowed_bytes(bytes)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Inspected<V::Value> {
        require(self.options > 0)?;
        self.options -= 1;
        visitor.visit_some(self)
    }

    fn is_human_readable(&self) -> bool {
        self.is_human_readable
    }
}
