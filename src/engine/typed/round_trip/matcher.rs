//! Tests whether a value matches its [`Schema`], and so is certain to read back.
//!
//! Every field and variant must have the name, position and type that the deserializer expects. For JSON, floats must
//! also be finite, the nesting shallow, and the content of `Some` not written as `null`.

use super::SerdeFormat;
use super::inspect::{InspectError, Inspected, Inspector, NodeData, NodeKind, inspect, require};
use super::scalar;
use super::schema::{Schema, SchemaKind};
use serde::Serialize;
use std::any::TypeId;
use std::marker::PhantomData;

/// `serde_json` parses 127 levels. A visited node adds at most two, and the unvisited ones below it 25 in all.
const JSON_DEPTH_MAX: u8 = 50;

impl Schema {
    /// Returns true if `value` is certain to read back unchanged.
    #[inline]
    pub(super) fn matches<F: SerdeFormat>(&self, value: &impl Serialize) -> bool {
        self.always_matches() || self.visit::<F, _>(value, Context::default()).is_ok()
    }

    /// Remembers the fields that `value` omits. It must have read back unchanged.
    pub(super) fn learn_from<F: SerdeFormat>(&self, value: &impl Serialize) {
        if F::IS_HUMAN_READABLE {
            drop(self.visit::<F, _>(value, Context { is_verified: true, ..Context::default() }));
        }
    }

    #[cfg_attr(not(debug_assertions), inline(always))]
    fn visit<F: SerdeFormat, T: Serialize + ?Sized>(&self, value: &T, context: Context) -> Inspected {
        let mut matcher = Matcher { schema: self, remaining: &[], repeated: &[], context, format: PhantomData::<F> };
        inspect(value, &mut matcher)?;
        require(matcher.remaining.is_empty())
    }
}

#[cfg_attr(not(debug_assertions), inline(always))]
fn is_lossless_primitive<F: SerdeFormat, T: ?Sized>() -> bool {
    macro_rules! is {
        ($($type:ty),+) => { $(typeid::of::<T>() == TypeId::of::<$type>())||+ };
    }
    is!(bool, u8, u16, u32, u64, i32, i64, String) || !F::IS_HUMAN_READABLE && is!(f32, f64)
}

/// What a node inherits from its parent. Only JSON needs it.
#[derive(Clone, Copy, Default)]
struct Context {
    depth: u8,
    is_inside_some: bool,
    is_verified: bool,
}

struct Matcher<'a, F> {
    schema: &'a Schema,
    /// The children that must still follow.
    remaining: &'a [Schema],
    /// The children that may then follow any number of times.
    repeated: &'a [Schema],
    context: Context,
    format: PhantomData<F>,
}

impl Context {
    /// Fails if JSON cannot hold the node here, and otherwise becomes the context of its children.
    #[cfg_attr(not(debug_assertions), inline(always))]
    fn enter(&mut self, kind: NodeKind, data: NodeData<'_>) -> Inspected {
        match (kind, data) {
            (_, NodeData::Float(float)) => require(float.is_finite())?,
            // Some features of `serde_json` reserve these keys.
            (_, NodeData::Text(text)) => require(!text.starts_with("$serde_json::"))?,
            (_, NodeData::Variant { .. }) => self.is_inside_some = false,
            (NodeKind::None | NodeKind::Unit, _) => require(!self.is_inside_some)?,
            (NodeKind::Newtype, _) => {}
            _ => self.is_inside_some = kind == NodeKind::Some,
        }
        self.depth += 1;
        require(self.depth <= JSON_DEPTH_MAX)
    }
}

// Inlining turns the kinds, names and type IDs into constants, which are compared without a call. In a debug
// build it would only enlarge the stack frames of recursive types.
impl<F: SerdeFormat> Inspector for Matcher<'_, F> {
    fn is_human_readable(&self) -> bool {
        F::IS_HUMAN_READABLE
    }

    #[cfg_attr(not(debug_assertions), inline(always))]
    fn node(&mut self, kind: NodeKind, data: NodeData<'_>) -> Inspected {
        let mut shape = self.schema.shape.get().ok_or(InspectError)?;
        if F::IS_HUMAN_READABLE {
            self.context.enter(kind, data)?;
            if kind != NodeKind::Struct && shape.kind == SchemaKind::JsonTree {
                self.repeated = std::slice::from_ref(self.schema);
                return Ok(());
            }
        }
        if let NodeData::Variant { index, name, .. } = data {
            require(shape.kind == SchemaKind::Enum)?;
            let variant = shape.children.get(index as usize).ok_or(InspectError)?;
            require(variant.has_name(name))?;
            shape = variant.shape.get().ok_or(InspectError)?;
        }

        match kind {
            NodeKind::None => return require(shape.kind == SchemaKind::Node(NodeKind::Some)),
            NodeKind::Sequence | NodeKind::Map if shape.kind == SchemaKind::Keyed(kind) => {
                // Otherwise only an empty collection matches.
                if self.schema.keeps_keys_distinct() {
                    self.repeated = shape.children;
                }
                return Ok(());
            }
            NodeKind::Some | NodeKind::Sequence => self.repeated = shape.children,
            _ => self.remaining = shape.children,
        }
        require(shape.kind == SchemaKind::Node(kind))
    }

    #[cfg_attr(not(debug_assertions), inline(always))]
    fn child<T: Serialize + ?Sized>(&mut self, field: &'static str, value: &T) -> Inspected {
        // Only standard containers repeat, and their own type fixes that of their elements.
        let is_element = field.is_empty() && !self.repeated.is_empty();
        if is_element && self.remaining.is_empty() {
            self.remaining = self.repeated;
        }
        let schema = self.remaining.split_off_first().ok_or(InspectError)?;
        require(is_element || schema.has_name(field) && schema.has_type::<T>())?;

        // Some features of `serde_json` give certain keys a meaning, so these strings have to be inspected.
        if F::IS_HUMAN_READABLE && is_element && schema.kind() == Some(SchemaKind::JsonTree) {
            return schema.visit::<F, T>(value, self.context);
        }

        // The first test is a constant, which removes the rest of the code for most fields.
        if is_lossless_primitive::<F, T>()
            || schema.always_matches()
            || schema.visit::<F, T>(value, self.context).is_ok()
        {
            return Ok(());
        }
        scalar::replay(value, schema, F::IS_HUMAN_READABLE)
    }

    #[inline]
    fn omitted(&mut self, field: &'static str) -> Inspected {
        let schema = self.remaining.split_off_first().ok_or(InspectError)?;
        require(F::IS_HUMAN_READABLE && schema.has_name(field))?;
        if self.context.is_verified {
            schema.may_be_omitted.get_or_init(|| ());
        }
        require(schema.may_be_omitted.get().is_some())
    }
}
