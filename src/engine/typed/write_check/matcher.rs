//! Tests whether a value matches its [`Schema`], and so is certain to pass the check.
//!
//! Every field and variant must have the name, position and type that the deserializer expects. For JSON, floats must
//! also be finite, the nesting shallow, and the content of `Some` not written as `null`. Opaque parts are not entered,
//! so a `Mutex` or a handwritten `Serialize` inside them is not touched here. Those that are one
//! [scalar](super::scalar) match, and are checked while the value is encoded.

use super::SerdeFormat;
use super::scalar::{ScalarSchema, ScalarTypes};
use super::schema::{Schema, SchemaKind};
use crate::typed::trace::{Inspector, NodeData, NodeKind, inspect};
use serde::Serialize;
use std::any::TypeId;
use std::cell::RefCell;
use std::marker::PhantomData;

/// `serde_json` parses 127 levels. A visited node adds at most two, and the unvisited ones below it 25 in all.
const JSON_DEPTH_MAX: u8 = 50;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Verdict {
    Matches,
    /// Only decoding can tell.
    Differs,
    /// The same, but the schema can learn from this value.
    UsesNewPart,
    OmitsNewField,
}

/// Fails with any verdict but `Matches`.
type Matched = Result<(), Verdict>;

#[inline]
fn require(condition: bool) -> Matched {
    if condition { Ok(()) } else { Err(Verdict::Differs) }
}

impl Schema {
    /// A match leaves the parts to the caller whose types it adds to `scalars`.
    #[inline]
    pub(super) fn check<F: SerdeFormat>(
        &'static self,
        value: &impl Serialize,
        scalars: &RefCell<ScalarTypes>,
    ) -> Verdict {
        if self.always_matches() {
            return Verdict::Matches;
        }
        self.visit::<F, _>(value, Context::default(), scalars).err().unwrap_or(Verdict::Matches)
    }

    /// Remembers the fields that `value` omits. It must have passed the check.
    pub(super) fn allow_omissions<F: SerdeFormat>(&'static self, value: &impl Serialize) {
        let _ = self.visit::<F, _>(value, Context { has_passed: true, ..Context::default() }, &RefCell::default());
    }

    #[cfg_attr(not(debug_assertions), inline(always))]
    fn visit<F: SerdeFormat, T: Serialize + ?Sized>(
        &'static self,
        value: &T,
        context: Context,
        scalars: &RefCell<ScalarTypes>,
    ) -> Matched {
        require(self.kind().ok_or(Verdict::UsesNewPart)? != SchemaKind::Opaque)?;
        let mut matcher = Matcher {
            schema: self,
            remaining: &[],
            repeated: &[],
            context,
            scalars,
            result: Ok(()),
            format: PhantomData::<F>,
        };
        let is_serialized = inspect(value, &mut matcher).is_ok();
        matcher.result?;
        require(is_serialized && matcher.remaining.is_empty())
    }
}

#[cfg_attr(not(debug_assertions), inline(always))]
pub(super) fn is_lossless_primitive<F: SerdeFormat, T: ?Sized>() -> bool {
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
    has_passed: bool,
}

impl Context {
    /// Fails if JSON cannot hold the node here, and otherwise becomes the context of its children.
    #[cfg_attr(not(debug_assertions), inline(always))]
    fn enter(&mut self, kind: NodeKind, data: NodeData<'_>) -> Matched {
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

struct Matcher<'a, F> {
    schema: &'static Schema,
    /// The children that must still follow.
    remaining: &'static [Schema],
    /// The children that may then follow any number of times.
    repeated: &'static [Schema],
    context: Context,
    scalars: &'a RefCell<ScalarTypes>,
    result: Matched,
    format: PhantomData<F>,
}

// Inlining turns the kinds, names and type IDs into constants, which are compared without a call. In a debug
// build it would only enlarge the stack frames of recursive types.
impl<F: SerdeFormat> Matcher<'_, F> {
    #[cfg_attr(not(debug_assertions), inline(always))]
    fn match_node(&mut self, kind: NodeKind, data: NodeData<'_>) -> Matched {
        let mut shape = self.schema.shape.get().ok_or(Verdict::UsesNewPart)?;
        if F::IS_HUMAN_READABLE {
            self.context.enter(kind, data)?;
            if kind != NodeKind::Struct && shape.kind == SchemaKind::JsonTree {
                self.repeated = std::slice::from_ref(self.schema);
                return Ok(());
            }
        }
        if let NodeData::Variant { index, name } = data {
            require(shape.kind == SchemaKind::Node(NodeKind::Enum))?;
            let variant = shape.children.get(index as usize).ok_or(Verdict::Differs)?;
            require(variant.has_name(name))?;
            shape = variant.shape.get().ok_or(Verdict::UsesNewPart)?;
        }

        match kind {
            NodeKind::None => return require(shape.kind == SchemaKind::Node(NodeKind::Some)),
            NodeKind::Some | NodeKind::Sequence | NodeKind::Map => self.repeated = shape.children,
            _ => self.remaining = shape.children,
        }
        require(shape.kind == SchemaKind::Node(kind))
    }

    #[cfg_attr(not(debug_assertions), inline(always))]
    fn match_child<T: Serialize + ?Sized>(&mut self, field: &'static str, value: &T) -> Matched {
        // Only standard containers repeat, and their own type fixes that of their elements.
        let is_element = field.is_empty() && !self.repeated.is_empty();
        if is_element && self.remaining.is_empty() {
            self.remaining = self.repeated;
        }
        let schema = self.remaining.split_off_first().ok_or(Verdict::Differs)?;
        let is_expected = is_element || schema.has_name(field) && schema.has_type::<T>();
        if !is_expected {
            let is_new = schema.has_name(field) && schema.kind().is_none();
            return Err(if is_new { Verdict::UsesNewPart } else { Verdict::Differs });
        }

        // Some features of `serde_json` give certain keys a meaning, so these strings have to be inspected.
        let is_in_tree = F::IS_HUMAN_READABLE && is_element && schema.kind() == Some(SchemaKind::JsonTree);
        // The second test is a constant, which removes the rest of the code for most fields.
        if !is_in_tree && (is_lossless_primitive::<F, T>() || schema.always_matches()) {
            return Ok(());
        }
        match schema.scalar.get() {
            Some(scalar) if scalar.may_be_scalar::<F>() => self.match_scalar(typeid::of::<T>(), scalar),
            _ => schema.visit::<F, T>(value, self.context, self.scalars),
        }
    }

    #[inline]
    fn match_scalar(&mut self, id: TypeId, scalar: &'static ScalarSchema) -> Matched {
        require(!(scalar.is_option && self.context.is_inside_some))?;
        let mut scalars = self.scalars.borrow_mut();
        if !scalars.iter().any(|(other, _)| *other == id) {
            scalars.push((id, scalar));
        }
        Ok(())
    }

    #[inline]
    fn match_omitted(&mut self, field: &'static str) -> Matched {
        let schema = self.remaining.split_off_first().ok_or(Verdict::Differs)?;
        require(F::IS_HUMAN_READABLE && schema.has_name(field))?;
        if self.context.has_passed {
            schema.may_be_omitted.get_or_init(|| ());
        }
        schema.may_be_omitted.get().copied().ok_or(Verdict::OmitsNewField)
    }
}

impl<F: SerdeFormat> Inspector for Matcher<'_, F> {
    const IS_HUMAN_READABLE: bool = F::IS_HUMAN_READABLE;

    #[cfg_attr(not(debug_assertions), inline(always))]
    fn node(&mut self, kind: NodeKind, data: NodeData<'_>) {
        self.result = self.match_node(kind, data);
    }

    #[cfg_attr(not(debug_assertions), inline(always))]
    fn child<T: Serialize + ?Sized>(&mut self, field: &'static str, value: &T) {
        if self.result.is_ok() {
            self.result = self.match_child(field, value);
        }
    }

    #[inline]
    fn omitted(&mut self, field: &'static str) {
        if self.result.is_ok() {
            self.result = self.match_omitted(field);
        }
    }
}
