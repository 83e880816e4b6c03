//! [`Schema`]: the input that a type is known to deserialize without loss, and the test of a value against it.
//!
//! Every field and variant must have the name, position and type that the deserializer expects. For JSON, floats must
//! also be finite, the nesting shallow, and the content of `Some` not written as `null`.

use super::SerdeFormat;
use super::erased::{TypeHandle, type_id};
use super::inspect::{InspectError, Inspected, Inspector, NodeData, NodeKind, inspect, require, stop};
use super::scalar;
use serde::Serialize;
use std::any::TypeId;
use std::marker::PhantomData;
use std::sync::OnceLock;

/// `serde_json` parses 127 levels. A visited node adds at most two, and the unvisited ones below it 25 in all.
const JSON_DEPTH_MAX: u8 = 50;

/// What a type asks its deserializer for.
#[derive(Clone, Copy, Default, PartialEq)]
pub(super) enum SchemaKind {
    /// Handled by code whose result may depend on the data. Only a [scalar] that reads back matches.
    #[default]
    Opaque,
    /// A field with `deserialize_with`. No value matches.
    DeserializeWith,
    /// An untagged enum. No value matches.
    Untagged,
    /// A `serde_json::Value`.
    JsonTree,
    /// The same as `ancestor`.
    Recursive,
    /// One of the variants in `children`.
    Enum,
    /// A node of this kind, where `Some` stands for any option.
    Node(NodeKind),
}

#[derive(Default)]
pub(super) struct Schema {
    pub(super) kind: SchemaKind,
    /// True for types such as `String` and `Vec<u8>`, whose values all match, whatever `kind` says.
    pub(super) always_matches: bool,
    /// The same for postcard, which also stores every float and option.
    pub(super) always_matches_postcard: bool,
    /// The name of the field or variant, if this is one.
    pub(super) name: &'static str,
    pub(super) aliases: Vec<&'static str>,
    /// Equal for the names of one field or variant.
    pub(super) member_id: Option<u64>,
    /// Missing for variants and for the content of an option.
    pub(super) handle: Option<TypeHandle>,
    /// The name of the type, without any `Box` or `Arc` around it.
    pub(super) type_name: &'static str,
    /// The ID of that inner type, if its `Deserialize` is derived.
    pub(super) derived_id: Option<TypeId>,
    pub(super) children: Vec<Schema>,
    pub(super) ancestor: OnceLock<&'static Schema>,
    /// Set once a value that omitted this field has read back from JSON, which shows that its default is omitted too.
    pub(super) may_be_omitted: OnceLock<()>,
    pub(super) keys_may_collide: bool,
    /// False if no node in this subtree is `Untagged` or `DeserializeWith`, the kinds that refine a fingerprint.
    pub(super) has_hints: bool,
    pub(super) is_traced: bool,
}

impl Schema {
    /// Returns true if `value` is certain to read back unchanged.
    #[inline]
    pub(super) fn matches<F: SerdeFormat>(&self, value: &impl Serialize) -> bool {
        self.needs_no_visit::<F>() || self.visit::<F, _>(value, Context::default()).is_ok()
    }

    #[inline]
    fn needs_no_visit<F: SerdeFormat>(&self) -> bool {
        if F::IS_HUMAN_READABLE { self.always_matches } else { self.always_matches_postcard }
    }

    /// Remembers the fields that `value` omits. It must have read back unchanged.
    pub(super) fn learn_from<F: SerdeFormat>(&self, value: &impl Serialize) {
        if F::IS_HUMAN_READABLE {
            drop(self.visit::<F, _>(value, Context { is_verified: true, ..Context::default() }));
        }
    }

    #[cfg_attr(not(debug_assertions), inline(always))]
    fn visit<F: SerdeFormat, T: Serialize + ?Sized>(&self, value: &T, context: Context) -> Inspected {
        let (schema, format) = (self.resolved(), PhantomData::<F>);
        let mut matcher = Matcher { schema, remaining: &[], repeated: &[], context, format };
        inspect(value, &mut matcher)?;
        require(matcher.remaining.is_empty())
    }

    #[inline]
    fn resolved(&self) -> &Schema {
        if self.kind == SchemaKind::Recursive { self.ancestor.get().map_or(self, |schema| schema) } else { self }
    }

    #[cfg_attr(not(debug_assertions), inline(always))]
    fn has_name(&self, name: &str) -> bool {
        name == self.name || self.has_alias(name)
    }

    #[cold]
    fn has_alias(&self, name: &str) -> bool {
        self.aliases.contains(&name)
    }

    /// Finds a field, variant or element, which is at `position` unless something before it was skipped.
    pub(super) fn child(&self, position: usize, name: &str) -> Option<&Schema> {
        let child = match self.kind {
            SchemaKind::Node(NodeKind::Sequence) => self.children.first(),
            SchemaKind::Node(NodeKind::Map) => self.children.get(position % 2),
            _ => self.children.iter().skip(position).chain(&self.children).find(|child| child.has_name(name)),
        };
        child.map(Schema::resolved)
    }
}

#[cfg_attr(not(debug_assertions), inline(always))]
fn is_lossless_primitive<F: SerdeFormat, T: ?Sized>() -> bool {
    macro_rules! is {
        ($($type:ty),+) => { $(type_id::<T>() == TypeId::of::<$type>())||+ };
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
        let mut schema = self.schema;
        if F::IS_HUMAN_READABLE {
            self.context.enter(kind, data)?;
            if kind != NodeKind::Struct && schema.kind == SchemaKind::JsonTree {
                self.repeated = std::slice::from_ref(schema);
                return Ok(());
            }
        }
        if let NodeData::Variant { index, name, .. } = data {
            require(schema.kind == SchemaKind::Enum)?;
            schema = schema.children.get(index as usize).ok_or(InspectError)?;
            require(schema.has_name(name))?;
        }

        match kind {
            NodeKind::None => return require(schema.kind == SchemaKind::Node(NodeKind::Some)),
            NodeKind::Sequence | NodeKind::Map if schema.keys_may_collide => return stop(),
            NodeKind::Some | NodeKind::Sequence | NodeKind::Map => self.repeated = &schema.children,
            _ => self.remaining = &schema.children,
        }
        require(schema.kind == SchemaKind::Node(kind))
    }

    #[cfg_attr(not(debug_assertions), inline(always))]
    fn child<T: Serialize + ?Sized>(&mut self, field: &'static str, value: &T) -> Inspected {
        // Only standard containers repeat, and their own type fixes that of their elements.
        let is_element = field.is_empty() && !self.repeated.is_empty();
        if is_element && self.remaining.is_empty() {
            self.remaining = self.repeated;
        }
        let schema = self.remaining.split_off_first().ok_or(InspectError)?;
        require(is_element || schema.has_name(field) && schema.handle.as_ref().is_some_and(TypeHandle::is::<T>))?;

        // The first test is a constant, which removes the rest of the code for most fields.
        if is_lossless_primitive::<F, T>()
            || schema.needs_no_visit::<F>()
            || schema.visit::<F, T>(value, self.context).is_ok()
        {
            return Ok(());
        }

        // Tracing does not finish a type that panics on an error, which replay would also cause.
        require(schema.is_traced)?;
        scalar::replay(value, schema.handle.as_ref().ok_or(InspectError)?, F::IS_HUMAN_READABLE)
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
