//! [`schema_of`]: finds the [`Schema`] of a type by watching what it asks a deserializer for, once per process.
//!
//! Each pass descends to one untraced node and fails there, so that an opaque field does not hide the others and no
//! value is built. The exception is a tuple, whose later elements are reached through placeholders for earlier ones.
//!
//! Anything whose result could depend on the data stays opaque: a handwritten `Deserialize`, `deserialize_with`, `from`
//! and `transparent`, which looks the same. So do `flatten`, `tag` and `untagged`, which read from a private buffer.

use super::erased::{TypeHandle, type_id, variant_id};
use super::inspect::{InspectError, Inspected, NodeKind, require, stop};
use super::known_types::{self, JSON_TREES, LISTS, MAPS, Names, SETS, Sample, TUPLES, is_one_of};
use super::schema::{Schema, SchemaKind};
use serde::de::value::SeqDeserializer;
use serde::de::{self, DeserializeOwned, DeserializeSeed, Deserializer, IntoDeserializer, Visitor};
use std::any::{TypeId, type_name};
use std::marker::PhantomData;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::OnceLock;

/// Whatever lies beyond these limits stays opaque.
const DEPTH_MAX: usize = 24;
const PASSES_MAX: usize = 4096;
/// A prime, because function addresses are aligned.
const BUCKETS: usize = 61;

type TracePass = fn(Tracer<'_>);

/// An insert-only hash table. Value types need not be `'static`, so the key is the address of their [`TracePass`].
static SCHEMAS: [OnceLock<Box<CachedSchema>>; BUCKETS] = [const { OnceLock::new() }; BUCKETS];

struct CachedSchema {
    address: usize,
    schema: &'static Schema,
    next: OnceLock<Box<CachedSchema>>,
}

pub(super) fn schema_of<V: DeserializeOwned>() -> &'static Schema {
    cached(|tracer| drop(tracer.trace(PhantomData::<V>)))
}

fn cached(pass: TracePass) -> &'static Schema {
    let address = pass as usize;
    let mut slot = &SCHEMAS[address % BUCKETS];
    loop {
        match slot.get() {
            Some(entry) if entry.address == address => return entry.schema,
            Some(entry) => slot = &entry.next,
            // The application's code runs before the slot is locked. If another type takes it, try the next one.
            None => drop(slot.set(Box::new(CachedSchema { address, schema: trace_all(pass), next: OnceLock::new() }))),
        }
    }
}

#[cold]
fn trace_all(pass: TracePass) -> &'static Schema {
    let schema = Box::leak(Box::<Schema>::default());
    for _ in 0..PASSES_MAX {
        let tracer = Tracer { schema, path: Vec::new() };
        // A handwritten `Deserialize` may unwrap the error that ends the pass.
        if catch_unwind(AssertUnwindSafe(|| pass(tracer))).is_err() || schema.is_traced {
            break;
        }
    }
    summarize(schema);
    link(schema, &mut Vec::new());
    schema
}

/// Derives the properties that depend on a node's children.
fn summarize(schema: &mut Schema) {
    for child in &mut schema.children {
        summarize(child);
    }
    schema.has_hints =
        matches!(schema.kind, SchemaKind::Untagged | SchemaKind::DeserializeWith | SchemaKind::Recursive)
            || schema.children.iter().any(|child| child.has_hints);

    let is = |names| is_one_of(schema.type_name, names);
    schema.always_matches_postcard = schema.always_matches || matches!(schema.type_name, "f32" | "f64");
    let Some(mut key) = schema.children.first() else { return };
    while let (SchemaKind::Node(NodeKind::Newtype), [inner]) = (key.kind, &key.children[..]) {
        key = inner;
    }
    // Compound keys could become equal by losing a skipped field.
    schema.keys_may_collide = (is(SETS) || is(MAPS)) && !key.always_matches;

    let is_collection = [LISTS, SETS, MAPS, TUPLES].into_iter().any(is) && !schema.keys_may_collide;
    schema.always_matches = is_collection && schema.children.iter().all(|child| child.always_matches);
    schema.always_matches_postcard = (is_collection || schema.kind == SchemaKind::Node(NodeKind::Some))
        && schema.children.iter().all(|child| child.always_matches_postcard);
}

fn link(schema: &'static Schema, ancestors: &mut Vec<&'static Schema>) {
    if schema.kind == SchemaKind::Recursive
        && let Some(ancestor) = ancestors.iter().find(|ancestor| ancestor.derived_id == schema.derived_id)
    {
        schema.ancestor.get_or_init(|| ancestor);
    }
    ancestors.push(schema);
    for child in &schema.children {
        link(child, ancestors);
    }
    ancestors.pop();
}

/// Explores `schema`, or builds a placeholder if it is already traced.
struct Tracer<'a> {
    schema: &'a mut Schema,
    /// The `derived_id` of each ancestor.
    path: Vec<Option<TypeId>>,
}

impl Tracer<'_> {
    fn trace<'de, S: DeserializeSeed<'de>>(self, seed: S) -> Inspected<S::Value> {
        self.schema.handle = Some(TypeHandle::new::<S>());
        self.trace_as(type_name::<S::Value>(), |tracer| seed.deserialize(tracer))
    }

    fn trace_as<T>(mut self, name: &'static str, read: impl FnOnce(Tracer<'_>) -> Inspected<T>) -> Inspected<T> {
        self.classify(name);
        self.run(read)
    }

    fn classify(&mut self, name: &'static str) {
        let name = known_types::without_pointers(name);
        self.schema.type_name = name;
        self.schema.always_matches = known_types::lossless(name).is_some();
        self.schema.kind = match name {
            "f32" => SchemaKind::Node(NodeKind::F32),
            "f64" => SchemaKind::Node(NodeKind::F64),
            _ if is_one_of(name, JSON_TREES) => SchemaKind::JsonTree,
            _ if name.contains("__DeserializeWith") => SchemaKind::DeserializeWith,
            _ => self.schema.kind,
        };
    }

    fn run<T>(self, read: impl FnOnce(Tracer<'_>) -> Inspected<T>) -> Inspected<T> {
        let Tracer { schema, path } = self;
        let is_readable = path.len() < DEPTH_MAX && schema.kind != SchemaKind::DeserializeWith;
        let result = if is_readable { read(Tracer { schema, path }) } else { stop() };
        end_visit(schema);
        result
    }

    /// Stops unless serde derived `V` as part of the `Deserialize` implementation of the very type being traced.
    fn derived<'de, V: Visitor<'de>>(self) -> Inspected<Self> {
        require(type_name::<V::Value>() == self.schema.type_name && known_types::is_derived_visitor(type_name::<V>()))?;
        self.schema.derived_id = Some(type_id::<V::Value>());
        if self.path.contains(&self.schema.derived_id) {
            self.schema.kind = SchemaKind::Recursive;
            return stop();
        }
        Ok(self)
    }

    fn open(&mut self, kind: NodeKind, children: usize) {
        self.schema.kind = SchemaKind::Node(kind);
        self.schema.children.resize_with(children, Schema::default);
    }

    fn open_named(&mut self, kind: SchemaKind, names: Names) -> Inspected {
        if self.schema.kind != kind {
            require(names.iter().enumerate().all(|(index, name)| !names[..index].contains(name)))?;
            self.schema.kind = kind;
            self.schema.children = names.iter().map(|name| Schema { name, ..Schema::default() }).collect();
        }
        Ok(())
    }

    fn child(&mut self, index: usize) -> Inspected<Tracer<'_>> {
        let path = [&self.path[..], &[self.schema.derived_id]].concat();
        Ok(Tracer { schema: self.schema.children.get_mut(index).ok_or(InspectError)?, path })
    }

    /// Returns the first untraced child, or else the first one.
    fn next_child(&mut self) -> Inspected<Tracer<'_>> {
        self.child(self.schema.children.iter().position(|child| !child.is_traced).unwrap_or(0))
    }

    fn identify<'de, S: DeserializeSeed<'de>>(&mut self, seed: S) -> Inspected<S::Value> {
        let member = seed.deserialize(IntoDeserializer::<InspectError>::into_deserializer(self.schema.name))?;
        self.schema.member_id = Some(variant_id(&member));
        Ok(member)
    }

    fn visit_elements<'de, V: Visitor<'de>>(mut self, kind: NodeKind, len: usize, visitor: V) -> Inspected<V::Value> {
        self.open(kind, len);
        require(self.schema.is_traced || len > 0)?;
        visitor.visit_seq(Elements { parent: self, indexes: 0..len })
    }
}

/// Merges the aliases among the children, which serde lists next to each other, and notes whether any are left to trace.
fn end_visit(schema: &mut Schema) {
    schema.children.dedup_by(|alias, first| {
        let is_alias = alias.member_id.is_some() && alias.member_id == first.member_id;
        first.aliases.extend(is_alias.then_some(alias.name));
        is_alias
    });
    schema.is_traced |= schema.children.iter().all(|child| child.is_traced);
}

impl<'de> Deserializer<'de> for Tracer<'_> {
    type Error = InspectError;

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf identifier ignored_any
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Inspected<V::Value> {
        // The variants of a `Cow` around an untagged enum mean the same.
        if type_name::<V>().contains("::ContentVisitor") && !self.schema.type_name.starts_with("alloc::borrow::Cow<") {
            self.schema.kind = SchemaKind::Untagged;
        }
        require(self.schema.is_traced)?;
        match (known_types::lossless(self.schema.type_name), self.schema.kind) {
            (Some(Sample::Bool), _) | (_, SchemaKind::JsonTree) => visitor.visit_bool(false),
            (Some(Sample::Number), _) | (_, SchemaKind::Node(NodeKind::F32 | NodeKind::F64)) => visitor.visit_u64(1),
            (Some(Sample::Numbers(len)), _) => visitor.visit_seq(SeqDeserializer::new(std::iter::repeat_n(1u8, len))),
            (Some(Sample::Text(text)), _) => visitor.visit_str(text),
            (None, _) => stop(),
        }
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Inspected<V::Value> {
        require(self.schema.type_name == "()")?;
        de::VariantAccess::unit_variant(self)?;
        visitor.visit_unit()
    }

    fn deserialize_option<V: Visitor<'de>>(mut self, visitor: V) -> Inspected<V::Value> {
        // The visitor deserializes the content without a seed that would give its type.
        let Some(inner) = known_types::argument_of("core::option::Option<", self.schema.type_name) else {
            return stop();
        };
        if self.schema.is_traced {
            return visitor.visit_none();
        }
        self.open(NodeKind::Some, 1);
        self.child(0)?.trace_as(inner, |tracer| visitor.visit_some(tracer))
    }

    fn deserialize_seq<V: Visitor<'de>>(mut self, visitor: V) -> Inspected<V::Value> {
        require(is_one_of(self.schema.type_name, LISTS) || is_one_of(self.schema.type_name, SETS))?;
        self.open(NodeKind::Sequence, 1);
        visitor.visit_seq(Elements { indexes: 0..usize::from(!self.schema.is_traced), parent: self })
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, len: usize, visitor: V) -> Inspected<V::Value> {
        if !is_one_of(self.schema.type_name, TUPLES) {
            return self.deserialize_any(visitor);
        }
        self.visit_elements(NodeKind::Tuple, len, visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(mut self, visitor: V) -> Inspected<V::Value> {
        require(is_one_of(self.schema.type_name, MAPS))?;
        self.open(NodeKind::Map, 2);
        visitor.visit_map(self)
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Inspected<V::Value> {
        de::VariantAccess::unit_variant(self.derived::<V>()?)?;
        visitor.visit_unit()
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Inspected<V::Value> {
        self.derived::<V>()?.visit_elements(NodeKind::Newtype, 1, visitor)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(self, _: &str, len: usize, visitor: V) -> Inspected<V::Value> {
        self.derived::<V>()?.visit_elements(NodeKind::Tuple, len, visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(self, _: &str, fields: Names, visitor: V) -> Inspected<V::Value> {
        if self.schema.always_matches {
            return self.deserialize_any(visitor);
        }
        de::VariantAccess::struct_variant(self.derived::<V>()?, fields, visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(self, _: &str, variants: Names, visitor: V) -> Inspected<V::Value> {
        let mut tracer = self.derived::<V>()?;
        tracer.open_named(SchemaKind::Enum, variants)?;
        tracer.next_child()?.run(|variant| visitor.visit_enum(variant))
    }
}

impl<'de> de::EnumAccess<'de> for Tracer<'_> {
    type Error = InspectError;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(mut self, seed: S) -> Inspected<(S::Value, Self)> {
        Ok((self.identify(seed)?, self))
    }
}

impl<'de> de::VariantAccess<'de> for Tracer<'_> {
    type Error = InspectError;

    fn unit_variant(mut self) -> Inspected {
        self.open(NodeKind::Unit, 0);
        require(self.schema.is_traced)
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(mut self, seed: S) -> Inspected<S::Value> {
        self.open(NodeKind::Newtype, 1);
        self.child(0)?.trace(seed)
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Inspected<V::Value> {
        self.visit_elements(NodeKind::Tuple, len, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(mut self, fields: Names, visitor: V) -> Inspected<V::Value> {
        self.open_named(SchemaKind::Node(NodeKind::Struct), fields)?;
        if self.schema.is_traced {
            return visitor.visit_seq(Elements { indexes: 0..self.schema.children.len(), parent: self });
        }
        visitor.visit_map(self)
    }
}

/// Structs ask for a key and then its value, and standard maps for whole entries.
impl<'de> de::MapAccess<'de> for Tracer<'_> {
    type Error = InspectError;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Inspected<Option<S::Value>> {
        self.next_child()?.identify(seed).map(Some)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Inspected<S::Value> {
        self.next_child()?.trace(seed)?;
        stop()
    }

    fn next_entry_seed<K, V>(&mut self, key: K, value: V) -> Inspected<Option<(K::Value, V::Value)>>
    where
        K: DeserializeSeed<'de>,
        V: DeserializeSeed<'de>,
    {
        if !self.child(0)?.schema.is_traced {
            self.next_value_seed(key)?;
        } else if !self.schema.is_traced {
            self.next_value_seed(value)?;
        }
        Ok(None)
    }
}

struct Elements<'a> {
    parent: Tracer<'a>,
    indexes: std::ops::Range<usize>,
}

impl<'de> de::SeqAccess<'de> for Elements<'_> {
    type Error = InspectError;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Inspected<Option<S::Value>> {
        let Some(index) = self.indexes.next() else { return Ok(None) };
        let child = self.parent.child(index)?;
        let is_placeholder = child.schema.is_traced;
        let element = child.trace(seed);

        // Without a placeholder, the later elements are out of reach.
        self.parent.schema.is_traced |= is_placeholder && element.is_err();
        element.map(Some)
    }
}
