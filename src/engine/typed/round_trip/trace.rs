//! [`schema_of`]: finds the [`Schema`] of a type by deserializing placeholder values, once per process.
//!
//! Each pass takes one variant of every enum, until all have been seen. Tracing gives up at anything whose result could
//! depend on the data: a handwritten `Deserialize`, `deserialize_with`, `from`, `flatten`, `tag` or `untagged`. It also
//! gives up at recursive types.
//!
//! Standard types and derived visitors are recognized by their type names. If the compiler or serde changes these,
//! types lose their schema, which costs only time, and `derived_types_are_not_decoded` fails.

use super::inspect::{InspectError, Inspected, NodeKind, require};
use super::schema::{Schema, SchemaKind};
use serde::de::value::U32Deserializer;
use serde::de::{self, DeserializeOwned, DeserializeSeed, Deserializer, Visitor};
use std::any::type_name;
use std::marker::PhantomData;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::OnceLock;

/// Ends the trace of a recursive type, well before the 128 levels that `serde_json` does not parse.
const DEPTH_MAX: usize = 24;
const PASSES_MAX: usize = 1024;
/// A prime, because function addresses are aligned.
const BUCKETS: usize = 61;

const LISTS: Names = &["alloc::vec::Vec<", "alloc::collections::vec_deque::VecDeque<"];
const SETS: Names = &["alloc::collections::btree::set::BTreeSet<", "std::collections::hash::set::HashSet<"];
const MAPS: Names = &["alloc::collections::btree::map::BTreeMap<", "std::collections::hash::map::HashMap<"];

type Names = &'static [&'static str];
type TracePass = fn(&mut Schema) -> Inspected;

/// An insert-only hash table. Value types need not be `'static`, so the key is the address of their [`TracePass`].
static SCHEMAS: [OnceLock<Box<CachedSchema>>; BUCKETS] = [const { OnceLock::new() }; BUCKETS];

struct CachedSchema {
    address: usize,
    schema: Schema,
    next: OnceLock<Box<CachedSchema>>,
}

pub(super) fn schema_of<V: DeserializeOwned>() -> &'static Schema {
    cached(|schema| Tracer { schema, depth: 0 }.trace(PhantomData::<V>).map(drop))
}

fn cached(pass: TracePass) -> &'static Schema {
    let address = pass as usize;
    let mut slot = &SCHEMAS[address % BUCKETS];
    loop {
        match slot.get() {
            Some(entry) if entry.address == address => return &entry.schema,
            Some(entry) => slot = &entry.next,
            // The application's code runs before the slot is locked. If another type takes it, try the next one.
            None => drop(slot.set(Box::new(CachedSchema { address, schema: trace_all(pass), next: OnceLock::new() }))),
        }
    }
}

#[cold]
fn trace_all(pass: TracePass) -> Schema {
    let mut schema = Schema::default();
    for _ in 0..PASSES_MAX {
        // A handwritten `Deserialize` may unwrap the error with which the tracer gives up.
        if !matches!(catch_unwind(AssertUnwindSafe(|| pass(&mut schema))), Ok(Ok(()))) {
            break;
        }
        if is_complete(&schema) {
            return schema;
        }
    }
    if schema.is_self_describing() { schema } else { Schema::default() }
}

fn is_complete(schema: &Schema) -> bool {
    schema.kind != SchemaKind::Unknown && schema.children.iter().all(is_complete)
}

fn has_type(schema: &Schema, prefixes: Names) -> bool {
    prefixes.iter().any(|prefix| schema.type_name.starts_with(prefix))
}

/// Validates a node whose children have been traced.
fn finish(schema: &mut Schema) -> Inspected {
    // The application's code may have swallowed the tracer's error.
    require(!matches!(schema.kind, SchemaKind::Unknown | SchemaKind::Any))?;

    // Compound keys could become equal by losing a skipped field.
    if has_type(schema, SETS) || has_type(schema, MAPS) {
        let key = schema.children[0].without_newtypes();
        require(key.always_matches && key.children.is_empty())?;
    }
    if matches!(schema.kind, SchemaKind::Node(NodeKind::Sequence | NodeKind::Map)) || has_type(schema, &["(", "["]) {
        schema.always_matches = schema.children.iter().all(|child| child.always_matches);
    }
    Ok(())
}

struct Tracer<'a> {
    schema: &'a mut Schema,
    depth: usize,
}

impl<'a> Tracer<'a> {
    fn trace<'de, S: DeserializeSeed<'de>>(self, seed: S) -> Inspected<S::Value> {
        let Tracer { schema, depth } = self;
        schema.type_name = type_name::<S::Value>();
        require(depth < DEPTH_MAX && !schema.type_name.contains("__DeserializeWith"))?;
        let value = seed.deserialize(Tracer { schema, depth })?;
        finish(schema)?;
        Ok(value)
    }

    /// Gives up unless serde derived `V` as part of the `Deserialize` implementation of the very type being traced.
    fn derived<'de, V: Visitor<'de>>(self) -> Inspected<Self> {
        require(type_name::<V::Value>() == self.schema.type_name && is_derived(type_name::<V>()))?;
        Ok(self)
    }

    fn open(self, kind: NodeKind, children: usize) -> ChildTracers<'a> {
        self.schema.kind = SchemaKind::Node(kind);
        self.schema.children.resize_with(children, Schema::default);
        ChildTracers { schemas: self.schema.children.iter_mut(), depth: self.depth + 1 }
    }

    fn name_children(&mut self, names: Names) -> Inspected {
        self.schema.children.resize_with(names.len(), Schema::default);
        for (index, name) in names.iter().enumerate() {
            require(!names[..index].contains(name))?;
            self.schema.children[index].name = name;
        }
        Ok(())
    }

    fn visit_children<'de, V: Visitor<'de>>(self, kind: NodeKind, len: usize, visitor: V) -> Inspected<V::Value> {
        let mut children = self.open(kind, len);
        let value = visitor.visit_seq(&mut children)?;
        // The names of a struct's fields include their aliases, and then do not tell the positions.
        require(children.next().is_none())?;
        Ok(value)
    }
}

fn is_derived(visitor: &str) -> bool {
    ["::_::<impl serde", "::Deserialize", ">::deserialize::__Visitor"].iter().all(|part| visitor.contains(part))
}

macro_rules! primitives {
    ($($method:ident $visit:ident $kind:ident: $($type:ty),+;)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Inspected<V::Value> {
            require([$(type_name::<$type>()),+].contains(&self.schema.type_name))?;
            self.schema.kind = SchemaKind::Node(NodeKind::$kind);
            self.schema.always_matches = !matches!(NodeKind::$kind, NodeKind::F32 | NodeKind::F64);
            visitor.$visit(Default::default())
        }
    )*};
}

macro_rules! untraceable {
    ($($method:ident)*) => {$(
        fn $method<V: Visitor<'de>>(self, _: V) -> Inspected<V::Value> {
            Err(InspectError::default())
        }
    )*};
}

impl<'de> Deserializer<'de> for Tracer<'_> {
    type Error = InspectError;

    primitives! {
        deserialize_bool visit_bool Bool: bool;
        deserialize_i8 visit_i8 I8: i8;
        deserialize_i16 visit_i16 I16: i16;
        deserialize_i32 visit_i32 I32: i32;
        deserialize_i64 visit_i64 I64: i64, isize;
        deserialize_i128 visit_i128 I128: i128;
        deserialize_u8 visit_u8 U8: u8;
        deserialize_u16 visit_u16 U16: u16;
        deserialize_u32 visit_u32 U32: u32;
        deserialize_u64 visit_u64 U64: u64, usize;
        deserialize_u128 visit_u128 U128: u128;
        deserialize_f32 visit_f32 F32: f32;
        deserialize_f64 visit_f64 F64: f64;
        deserialize_char visit_char Char: char;
        deserialize_string visit_str String: String, Box<str>, std::sync::Arc<str>, std::borrow::Cow<'_, str>;
    }

    untraceable!(deserialize_str deserialize_bytes deserialize_byte_buf deserialize_identifier deserialize_ignored_any);

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Inspected<V::Value> {
        self.schema.kind = SchemaKind::Any;
        Err(InspectError::default())
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Inspected<V::Value> {
        require(self.schema.type_name == type_name::<()>())?;
        self.open(NodeKind::Unit, 0);
        visitor.visit_unit()
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Inspected<V::Value> {
        let inner = self.schema.type_name.strip_prefix("core::option::Option<").and_then(|rest| rest.strip_suffix('>'));
        let inner = inner.ok_or_else(InspectError::default)?;
        let Tracer { schema, depth } = self.open(NodeKind::Some, 1).expect_next()?;

        // The visitor deserializes the content without a seed that would name its type.
        schema.type_name = inner;
        let value = visitor.visit_some(Tracer { schema, depth })?;
        finish(schema)?;
        Ok(value)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Inspected<V::Value> {
        require(has_type(self.schema, LISTS) || has_type(self.schema, SETS))?;
        self.visit_children(NodeKind::Sequence, 1, visitor)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, len: usize, visitor: V) -> Inspected<V::Value> {
        require(has_type(self.schema, &["(", "["]))?;
        self.visit_children(NodeKind::Tuple, len, visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Inspected<V::Value> {
        require(has_type(self.schema, MAPS))?;
        visitor.visit_map(self.open(NodeKind::Map, 2))
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Inspected<V::Value> {
        self.derived::<V>()?.open(NodeKind::Unit, 0);
        visitor.visit_unit()
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Inspected<V::Value> {
        self.derived::<V>()?.visit_children(NodeKind::Newtype, 1, visitor)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(self, _: &str, len: usize, visitor: V) -> Inspected<V::Value> {
        self.derived::<V>()?.visit_children(NodeKind::Tuple, len, visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(self, _: &str, fields: Names, visitor: V) -> Inspected<V::Value> {
        de::VariantAccess::struct_variant(self.derived::<V>()?, fields, visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(self, _: &str, variants: Names, visitor: V) -> Inspected<V::Value> {
        let mut tracer = self.derived::<V>()?;
        tracer.name_children(variants)?;
        tracer.schema.kind = SchemaKind::Enum;
        visitor.visit_enum(tracer)
    }
}

impl<'de> de::EnumAccess<'de> for Tracer<'_> {
    type Error = InspectError;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Inspected<(S::Value, Self)> {
        let index = self.schema.children.iter().position(|variant| !is_complete(variant)).unwrap_or(0);
        let schema = self.schema.children.get_mut(index).ok_or_else(InspectError::default)?;
        let variant = seed.deserialize(U32Deserializer::<InspectError>::new(index as u32))?;
        Ok((variant, Tracer { schema, depth: self.depth + 1 }))
    }
}

impl<'de> de::VariantAccess<'de> for Tracer<'_> {
    type Error = InspectError;

    fn unit_variant(self) -> Inspected {
        self.open(NodeKind::Unit, 0);
        Ok(())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Inspected<S::Value> {
        self.open(NodeKind::Newtype, 1).expect_next()?.trace(seed)
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Inspected<V::Value> {
        self.visit_children(NodeKind::Tuple, len, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(mut self, fields: Names, visitor: V) -> Inspected<V::Value> {
        self.name_children(fields)?;
        self.visit_children(NodeKind::Struct, fields.len(), visitor)
    }
}

struct ChildTracers<'a> {
    schemas: std::slice::IterMut<'a, Schema>,
    depth: usize,
}

impl<'a> ChildTracers<'a> {
    fn next(&mut self) -> Option<Tracer<'a>> {
        Some(Tracer { schema: self.schemas.next()?, depth: self.depth })
    }

    fn expect_next(&mut self) -> Inspected<Tracer<'a>> {
        self.next().ok_or_else(InspectError::default)
    }
}

impl<'de> de::SeqAccess<'de> for ChildTracers<'_> {
    type Error = InspectError;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Inspected<Option<S::Value>> {
        let Some(tracer) = self.next() else { return Ok(None) };
        Ok(Some(tracer.trace(seed)?))
    }
}

impl<'de> de::MapAccess<'de> for ChildTracers<'_> {
    type Error = InspectError;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Inspected<Option<S::Value>> {
        de::SeqAccess::next_element_seed(self, seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Inspected<S::Value> {
        self.expect_next()?.trace(seed)
    }
}
