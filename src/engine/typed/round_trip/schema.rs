//! [`Schema`]: the input that a type is known to deserialize without loss, and the test of a value against it.
//!
//! The rules are those that hold for both JSON and postcard: every field and variant has the name, position and type
//! that the deserializer expects, floats are finite, and `Some` holds nothing that JSON writes as `null`.

use super::inspect::{InspectError, Inspected, Inspector, NodeData, NodeKind, inspect, require};
use serde::Serialize;
use std::any::type_name;

/// What a type asks its deserializer for.
#[derive(Clone, Copy, Default, PartialEq)]
pub(super) enum SchemaKind {
    /// Not traced yet, or handled by the application's own code. No value matches.
    #[default]
    Unknown,
    /// Whatever the input contains, as an untagged enum does. No value matches.
    Any,
    /// One of the variants in `children`.
    Enum,
    /// A node of this kind, where `Some` stands for any option.
    Node(NodeKind),
}

#[derive(Default)]
pub(super) struct Schema {
    pub(super) kind: SchemaKind,
    /// The name of the field or variant, if this is one.
    pub(super) name: &'static str,
    pub(super) type_name: &'static str,
    /// True for types such as `String` and `Vec<u8>`, whose values all match and need not be visited.
    pub(super) always_matches: bool,
    pub(super) children: Vec<Schema>,
}

impl Schema {
    /// Returns true if `value` is certain to read back unchanged.
    #[inline]
    pub(super) fn matches<T: Serialize>(&self, value: &T, is_human_readable: bool) -> bool {
        self.always_matches || self.visit(value, is_human_readable).is_ok()
    }

    pub(super) fn is_self_describing(&self) -> bool {
        self.kind == SchemaKind::Any
    }

    #[inline]
    fn visit<T: Serialize + ?Sized>(&self, value: &T, is_human_readable: bool) -> Inspected {
        let mut matcher = Matcher { schema: self, remaining: &[], repeated: &[], is_human_readable };
        inspect(value, &mut matcher)?;
        require(matcher.remaining.is_empty())
    }

    #[inline]
    fn can_be_null(&self) -> bool {
        matches!(self.without_newtypes().kind, SchemaKind::Node(NodeKind::Unit | NodeKind::Some))
    }

    #[inline]
    pub(super) fn without_newtypes(&self) -> &Schema {
        let mut schema = self;
        while let (SchemaKind::Node(NodeKind::Newtype), [inner]) = (schema.kind, &schema.children[..]) {
            schema = inner;
        }
        schema
    }
}

struct Matcher<'a> {
    schema: &'a Schema,
    /// The children that must still follow.
    remaining: &'a [Schema],
    /// The children that may then follow any number of times.
    repeated: &'a [Schema],
    is_human_readable: bool,
}

// Inlining turns the names into constants, which are compared without a call.
impl Inspector for Matcher<'_> {
    fn is_human_readable(&self) -> bool {
        self.is_human_readable
    }

    #[inline(always)]
    fn node(&mut self, kind: NodeKind, data: NodeData<'_>) -> Inspected {
        let mut schema = self.schema;
        match data {
            NodeData::Variant { index, name, .. } => {
                require(schema.kind == SchemaKind::Enum)?;
                schema = schema.children.get(index as usize).ok_or_else(InspectError::default)?;
                require(name == schema.name)?;
            }
            NodeData::Float(float) => require(float.is_finite())?,
            _ => {}
        }

        match kind {
            NodeKind::None => return require(schema.kind == SchemaKind::Node(NodeKind::Some)),
            NodeKind::Some if schema.children.iter().any(Schema::can_be_null) => return Err(InspectError::default()),
            NodeKind::Sequence | NodeKind::Map => self.repeated = &schema.children,
            _ => self.remaining = &schema.children,
        }
        require(schema.kind == SchemaKind::Node(kind))
    }

    #[inline(always)]
    fn child<T: Serialize + ?Sized>(&mut self, field: &'static str, value: &T) -> Inspected {
        if self.remaining.is_empty() {
            self.remaining = self.repeated;
        }
        let schema = self.remaining.split_off_first().ok_or_else(InspectError::default)?;

        // Only standard collections repeat, and their own type fixes that of their elements.
        require(!self.repeated.is_empty() || field == schema.name && type_name::<T>() == schema.type_name)?;
        if schema.always_matches { Ok(()) } else { schema.visit(value, self.is_human_readable) }
    }
}
