//! [`trace`]: extends the [`Schema`] of a type by watching it deserialize a value that was just encoded.
//!
//! The wrappers here sit between the real deserializer and derived or standard visitors. Variants, options and
//! collections that the value leaves unused stay unknown until another value uses them.
//!
//! Anything whose result could depend on the data stays opaque: a handwritten `Deserialize`, `deserialize_with`, `from`
//! and `transparent`, which looks the same. So do `flatten`, `tag` and `untagged`, which read from a private buffer.
//!
//! **Invariant:** application code receives only the data and errors that a read of the value would give it.
//! **Checked by** `an_unwrapping_deserialize_never_panics` and `only_copies_of_real_values_are_dropped`.

use super::SerdeFormat;
use super::erased::{stateless_seed, variant_id};
use super::inspect::{InspectError, NodeKind};
use super::known_types::{self, LISTS, MAPS, Names, SETS, TUPLES, is_one_of};
use super::schema::{Schema, SchemaKind, SchemaShape};
use serde::de::value::StrDeserializer;
use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, Error, MapAccess, SeqAccess, VariantAccess, Visitor,
};
use std::any::type_name;
use std::fmt;
use std::marker::PhantomData;

/// Learns as much of `schema` as `encoded` shows. Whether it decodes is for the caller to find out.
#[cold]
pub(super) fn trace<V: DeserializeOwned, F: SerdeFormat>(schema: &'static Schema, encoded: &[u8]) {
    let root = Tracer { schema, shared: schema, type_name: "", is_human_readable: F::IS_HUMAN_READABLE };
    F::feed(encoded, root.seed(Some(schema), PhantomData::<V>));
}

/// The part of the schema that is being deserialized.
#[derive(Clone, Copy)]
struct Tracer {
    schema: &'static Schema,
    /// Holds the shape for all uses of a derived type. For other types it is `schema`.
    shared: &'static Schema,
    /// Without any `Box` or `Arc` around it. Empty for a variant, and inside opaque code.
    type_name: &'static str,
    is_human_readable: bool,
}

impl Tracer {
    fn descend(self, schema: &'static Schema, type_name: &'static str) -> Tracer {
        let type_name = known_types::without_pointers(type_name);
        schema.classify(type_name, self.is_human_readable);
        Tracer { schema, shared: schema, type_name, ..self }
    }

    fn seed<'de, S: DeserializeSeed<'de>>(self, child: Option<&'static Schema>, seed: S) -> TracedSeed<S> {
        let tracer = child.map(|child| {
            child.record_type::<S>();
            self.descend(child, type_name::<S::Value>())
        });
        TracedSeed(seed, tracer)
    }

    fn option_content(self) -> Option<Tracer> {
        // The visitor deserializes the content without a seed that would give its type.
        Some(self.descend(self.schema.children().first()?, known_types::option_content(self.type_name).unwrap_or("")))
    }

    /// Succeeds if serde derived `V` as part of the `Deserialize` implementation of the very type being traced.
    fn derived<'de, V: Visitor<'de>>(self) -> Option<Tracer> {
        (type_name::<V::Value>() == self.type_name && known_types::is_derived_visitor(type_name::<V>()))
            .then(|| Tracer { shared: Schema::of(typeid::of::<V>(), self.is_human_readable), ..self })
    }

    fn standard(self, types: Names) -> Option<Tracer> {
        is_one_of(self.type_name, types).then_some(self)
    }

    fn open(self, kind: SchemaKind, children: usize) -> Tracer {
        let shape = self.shared.shape.get_or_init(|| SchemaShape::new(kind, children));
        self.schema.shape.get_or_init(|| *shape);
        self
    }

    fn open_members(self, kind: SchemaKind, names: Names, identify: fn(&str) -> Option<u64>) {
        let shape = self.shared.shape.get_or_init(|| match members(names, identify) {
            Some(members) => SchemaShape { kind, children: members.leak() },
            None => SchemaShape::new(SchemaKind::Opaque, 0),
        });
        self.schema.shape.get_or_init(|| *shape);
    }

    fn member(self, id: u64) -> Option<&'static Schema> {
        self.schema.children().iter().find(|child| child.member_id == id)
    }

    fn finish<T, E>(self, result: Result<T, E>) -> Result<T, E> {
        // After an error, the type may not have had the chance to show its shape.
        if result.is_ok() {
            self.schema.record(SchemaKind::Opaque, 0);
        }
        self.schema.summarize(self.type_name, self.is_human_readable);
        result
    }
}

/// Groups the names of fields or variants with their aliases, which serde lists next to each other.
fn members(names: Names, identify: fn(&str) -> Option<u64>) -> Option<Vec<Schema>> {
    let mut members = Vec::<Schema>::new();
    for (index, name) in names.iter().enumerate() {
        let id = identify(name)?;
        match members.last_mut() {
            _ if names[..index].contains(name) => return None,
            Some(member) if member.member_id == id => member.aliases.push(name),
            _ => members.push(Schema::member(name, id)),
        }
    }
    Some(members)
}

/// Looks up a name in the identifier enum that serde derives, which runs no application code.
fn identify<'de, S: DeserializeSeed<'de>>(name: &str) -> Option<u64> {
    Some(variant_id(&stateless_seed::<S>()?.deserialize(StrDeserializer::<InspectError>::new(name)).ok()?))
}

struct TracedSeed<S>(S, Option<Tracer>);

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for TracedSeed<S> {
    type Value = S::Value;

    fn deserialize<D: Deserializer<'de>>(self, real: D) -> Result<S::Value, D::Error> {
        match self.1 {
            Some(tracer) if !tracer.schema.is_plain() => tracer.finish(self.0.deserialize(Traced(real, tracer))),
            _ => self.0.deserialize(real),
        }
    }
}

/// A real deserializer, or its access to a variant.
struct Traced<D>(D, Tracer);

macro_rules! leaves {
    ($($method:ident $($kind:ident)?,)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
            $(self.1.open(SchemaKind::OpaqueScalar(NodeKind::$kind), 0);)?
            self.0.$method(visitor)
        }
    )*};
}

/// Wraps the visitor if the closure returns a tracer and the names of any members.
macro_rules! containers {
    ($($method:ident($($argument:ident: $type:ty),*) => $open:expr;)*) => {$(
        fn $method<V: Visitor<'de>>(self, $($argument: $type,)* visitor: V) -> Result<V::Value, D::Error> {
            match Some(self.1).and_then($open) {
                Some((tracer, names)) => self.0.$method($($argument,)* TracedVisitor { visitor, tracer, names }),
                None => self.0.$method($($argument,)* visitor),
            }
        }
    )*};
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for Traced<D> {
    type Error = D::Error;

    leaves! {
        deserialize_i8 I8, deserialize_i16 I16, deserialize_i32 I32, deserialize_i64 I64, deserialize_i128,
        deserialize_u8 U8, deserialize_u16 U16, deserialize_u32 U32, deserialize_u64 U64, deserialize_u128,
        deserialize_str String, deserialize_string String, deserialize_bytes Bytes, deserialize_byte_buf,
        deserialize_bool, deserialize_f32, deserialize_f64, deserialize_char, deserialize_unit,
        deserialize_identifier, deserialize_ignored_any,
    }

    containers! {
        deserialize_option() => |tracer| match known_types::option_content(tracer.type_name) {
            Some(_) => Some((tracer.open(SchemaKind::Node(NodeKind::Some), 1), None)),
            None => Some((tracer.open(SchemaKind::OpaqueOption, 1), None)),
        };
        deserialize_seq() => |tracer| match tracer.standard(SETS) {
            Some(set) => Some((set.open(SchemaKind::Keyed(NodeKind::Sequence), 1), None)),
            None => Some((tracer.standard(LISTS)?.open(SchemaKind::Node(NodeKind::Sequence), 1), None)),
        };
        deserialize_map() => |tracer| Some((tracer.standard(MAPS)?.open(SchemaKind::Keyed(NodeKind::Map), 2), None));
        deserialize_tuple(len: usize)
            => |tracer| Some((tracer.standard(TUPLES)?.open(SchemaKind::Node(NodeKind::Tuple), len), None));
        deserialize_newtype_struct(name: &'static str)
            => |tracer| Some((tracer.derived::<V>()?.open(SchemaKind::Node(NodeKind::Newtype), 1), None));
        deserialize_tuple_struct(name: &'static str, len: usize)
            => |tracer| Some((tracer.derived::<V>()?.open(SchemaKind::Node(NodeKind::Tuple), len), None));
        deserialize_struct(name: &'static str, names: Names) => |tracer| Some((tracer.derived::<V>()?, Some(names)));
        deserialize_enum(name: &'static str, names: Names) => |tracer| Some((tracer.derived::<V>()?, Some(names)));
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(self, name: &'static str, visitor: V) -> Result<V::Value, D::Error> {
        if let Some(tracer) = self.1.derived::<V>() {
            tracer.open(SchemaKind::Node(NodeKind::Unit), 0);
        }
        self.0.deserialize_unit_struct(name, visitor)
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        // The variants of a `Cow` around an untagged enum mean the same.
        if type_name::<V>().contains("::ContentVisitor") && !self.1.type_name.starts_with("alloc::borrow::Cow<") {
            self.1.open(SchemaKind::Untagged, 0);
        }
        self.0.deserialize_any(visitor)
    }

    fn is_human_readable(&self) -> bool {
        self.0.is_human_readable()
    }
}

impl<'de, A: VariantAccess<'de>> VariantAccess<'de> for Traced<A> {
    type Error = A::Error;

    fn unit_variant(self) -> Result<(), A::Error> {
        self.1.open(SchemaKind::Node(NodeKind::Unit), 0).finish(self.0.unit_variant())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, A::Error> {
        let tracer = self.1.open(SchemaKind::Node(NodeKind::Newtype), 1);
        tracer.finish(self.0.newtype_variant_seed(tracer.seed(tracer.schema.children().first(), seed)))
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, A::Error> {
        let tracer = self.1.open(SchemaKind::Node(NodeKind::Tuple), len);
        tracer.finish(self.0.tuple_variant(len, TracedVisitor { visitor, tracer, names: None }))
    }

    fn struct_variant<V: Visitor<'de>>(self, names: Names, visitor: V) -> Result<V::Value, A::Error> {
        self.1.finish(self.0.struct_variant(names, TracedVisitor { visitor, tracer: self.1, names: Some(names) }))
    }
}

struct TracedVisitor<V> {
    visitor: V,
    tracer: Tracer,
    /// Present for structs and enums.
    names: Option<Names>,
}

impl<V> TracedVisitor<V> {
    fn access<A>(&self, real: A) -> TracedAccess<A> {
        TracedAccess { real, tracer: self.tracer, names: self.names.unwrap_or(&[]), position: 0, field: None }
    }
}

impl<'de, V: Visitor<'de>> Visitor<'de> for TracedVisitor<V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.visitor.expecting(f)
    }

    fn visit_none<E: Error>(self) -> Result<V::Value, E> {
        // The name of the content's type may say all there is to know.
        self.tracer.option_content();
        self.visitor.visit_none()
    }

    fn visit_some<D: Deserializer<'de>>(self, real: D) -> Result<V::Value, D::Error> {
        match self.tracer.option_content() {
            Some(tracer) => tracer.finish(self.visitor.visit_some(Traced(real, tracer))),
            None => self.visitor.visit_some(real),
        }
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, real: D) -> Result<V::Value, D::Error> {
        let access = self.access(NewtypeAsSequence(Some(real)));
        self.visitor.visit_seq(access)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, real: A) -> Result<V::Value, A::Error> {
        if self.names.is_some() {
            let fields = FieldsAsMap { real, schema: self.tracer.schema, position: 0 };
            return self.visit_map(fields);
        }
        let access = self.access(real);
        self.visitor.visit_seq(access)
    }

    fn visit_map<A: MapAccess<'de>>(self, real: A) -> Result<V::Value, A::Error> {
        let access = self.access(real);
        self.visitor.visit_map(access)
    }

    fn visit_enum<A: EnumAccess<'de>>(self, real: A) -> Result<V::Value, A::Error> {
        let access = self.access(real);
        self.visitor.visit_enum(access)
    }
}

struct TracedAccess<A> {
    real: A,
    tracer: Tracer,
    names: Names,
    /// The position of the next element.
    position: usize,
    /// The field whose value comes next.
    field: Option<&'static Schema>,
}

impl<'de, A: SeqAccess<'de>> SeqAccess<'de> for TracedAccess<A> {
    type Error = A::Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error> {
        let element = self.tracer.schema.child(self.position, "");
        self.position += 1;
        self.real.next_element_seed(self.tracer.seed(element, seed))
    }
}

/// Structs ask for a key and then its value, and standard maps for whole entries.
impl<'de, A: MapAccess<'de>> MapAccess<'de> for TracedAccess<A> {
    type Error = A::Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error> {
        self.tracer.open_members(SchemaKind::Node(NodeKind::Struct), self.names, identify::<S>);
        let key = self.real.next_key_seed(seed)?;
        self.field = key.as_ref().and_then(|key| self.tracer.member(variant_id(key)));
        Ok(key)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        self.real.next_value_seed(self.tracer.seed(self.field, seed))
    }

    fn next_entry_seed<K, V>(&mut self, key: K, value: V) -> Result<Option<(K::Value, V::Value)>, A::Error>
    where
        K: DeserializeSeed<'de>,
        V: DeserializeSeed<'de>,
    {
        let children = self.tracer.schema.children();
        self.real.next_entry_seed(self.tracer.seed(children.first(), key), self.tracer.seed(children.get(1), value))
    }
}

impl<'de, A: EnumAccess<'de>> EnumAccess<'de> for TracedAccess<A> {
    type Error = A::Error;
    type Variant = Traced<A::Variant>;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self::Variant), A::Error> {
        self.tracer.open_members(SchemaKind::Enum, self.names, identify::<S>);
        let (variant, real) = self.real.variant_seed(seed)?;
        // Only an opaque enum lacks the member, and nothing can be added to its schema.
        let schema = self.tracer.member(variant_id(&variant)).unwrap_or(self.tracer.schema);
        Ok((variant, Traced(real, self.tracer.descend(schema, ""))))
    }
}

/// A derived newtype reveals the type of its content only when it reads a sequence.
struct NewtypeAsSequence<D>(Option<D>);

impl<'de, D: Deserializer<'de>> SeqAccess<'de> for NewtypeAsSequence<D> {
    type Error = D::Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, D::Error> {
        self.0.take().map(|real| seed.deserialize(real)).transpose()
    }
}

/// A derived struct reveals which names are aliases only when it reads a map, so this names postcard's fields.
///
/// Its own errors end the trace. Only derived and standard code sees them, because opaque code has no traced structs.
struct FieldsAsMap<A> {
    real: A,
    schema: &'static Schema,
    position: usize,
}

impl<'de, A: SeqAccess<'de>> MapAccess<'de> for FieldsAsMap<A> {
    type Error = A::Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error> {
        if self.schema.kind() == Some(SchemaKind::Opaque) {
            return Err(Error::custom("the fields are unknown"));
        }
        let field = self.schema.children().get(self.position);
        self.position += 1;
        field.map(|field| seed.deserialize(StrDeserializer::new(field.name))).transpose()
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        self.real.next_element_seed(seed)?.ok_or_else(|| Error::custom("a field is missing"))
    }
}
