//! [`Tracer`]: reports what a type asks for while a real deserializer answers.
//!
//! The observer is a trait object, so that a type's `Deserialize` is compiled only once more for all observers.

use super::visitors::identify;
use super::{DecodeScalar, Names, NodeKind, VisitorInfo, scalar};
use serde::de::value::StrDeserializer;
use serde::de::{DeserializeSeed, Deserializer, EnumAccess, Error, MapAccess, SeqAccess, VariantAccess, Visitor};
use std::any::{TypeId, type_name};
use std::cell::{Cell, RefCell};
use std::fmt;
use std::marker::PhantomData;

pub(in crate::typed) trait ReadObserver {
    /// Starts a part. Returns false to skip its events, including `leave`.
    fn enter(&mut self, part: &ValuePart) -> bool;

    /// Comes before the deserializer sees the request. Returns false to skip the parts inside.
    fn request(&mut self, request: &Request) -> bool;

    fn leave(&mut self, is_ok: bool);

    /// Returns true if the part that has just started must fail before its type sees it. Only derived and standard code
    /// may be on the stack then.
    fn stops(&mut self) -> bool {
        false
    }

    /// Returns true if the observer has moved the input past the field at `position` of the current struct.
    fn skips_field(&mut self, _position: usize) -> bool {
        false
    }
}

/// The whole value, or something inside it.
pub(in crate::typed) struct ValuePart {
    pub(in crate::typed) role: Role,
    /// The ID, name and scalar decoder of its type. Missing for a variant, and for the content of an option.
    pub(in crate::typed) value_type: Option<ValueType>,
}

type ValueType = (TypeId, &'static str, DecodeScalar);

#[derive(Clone, Copy, PartialEq)]
pub(in crate::typed) enum Role {
    /// The whole value, or what an option, newtype or newtype variant holds.
    Content,
    /// The element or struct field at this position.
    Element(usize),
    Key,
    /// The value of a map entry, whose type was chosen before its key was read.
    Value,
    /// The value of a map entry, whose type may depend on its key.
    ValueAfterKey,
    /// The position is known if the enum is derived.
    Variant(Option<usize>),
}

pub(in crate::typed) struct Request {
    pub(in crate::typed) kind: NodeKind,
    /// Missing for leaves, and for unit and newtype variants.
    pub(in crate::typed) visitor: Option<&'static VisitorInfo>,
    #[cfg_attr(not(feature = "postcard"), expect(dead_code))]
    pub(in crate::typed) type_name: &'static str,
    /// The fields or variants, with their aliases.
    pub(in crate::typed) names: Names,
    /// The length of a tuple.
    pub(in crate::typed) len: usize,
}

impl Request {
    const fn leaf(kind: NodeKind) -> Request {
        Request { kind, visitor: None, type_name: "", names: &[], len: 0 }
    }
}

pub(in crate::typed) struct Tracer<O: ?Sized> {
    /// Set if a struct was read by name to learn its aliases. The outcome may then differ from that of a plain read.
    pub(in crate::typed) has_learned: Cell<bool>,
    /// Whether the observer may stop the read and skip fields.
    pub(in crate::typed) is_guided: bool,
    pub(in crate::typed) observer: RefCell<O>,
}

type Shared<'a> = &'a Tracer<dyn ReadObserver + 'a>;

impl<O> Tracer<O> {
    pub(in crate::typed) fn new(observer: O) -> Self {
        Tracer { has_learned: Cell::new(false), is_guided: false, observer: RefCell::new(observer) }
    }
}

impl<'a> Tracer<dyn ReadObserver + 'a> {
    pub(in crate::typed) fn root<V>(&'a self) -> TracedSeed<'a, PhantomData<V>> {
        TracedSeed(PhantomData, Role::Content, self)
    }

    #[inline]
    fn enter(&self, role: Role, value_type: Option<ValueType>) -> bool {
        self.observer.borrow_mut().enter(&ValuePart { role, value_type })
    }

    #[inline]
    fn request(&self, request: &Request) -> bool {
        self.observer.borrow_mut().request(request)
    }

    fn read<T, E: Error>(&self, read: impl FnOnce() -> Result<T, E>) -> Result<T, E> {
        let stops = self.is_guided && self.observer.borrow_mut().stops();
        self.leave(if stops { Err(E::custom("stopped")) } else { read() })
    }

    fn leave<T, E>(&self, result: Result<T, E>) -> Result<T, E> {
        self.observer.borrow_mut().leave(result.is_ok());
        result
    }
}

pub(in crate::typed) struct TracedSeed<'a, S>(S, Role, Shared<'a>);

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for TracedSeed<'_, S> {
    type Value = S::Value;

    fn deserialize<D: Deserializer<'de>>(self, real: D) -> Result<S::Value, D::Error> {
        let TracedSeed(seed, role, tracer) = self;
        if !tracer.enter(role, Some((typeid::of::<S::Value>(), type_name::<S::Value>(), scalar::decode::<S>))) {
            return seed.deserialize(real);
        }
        if typeid::of::<S>() == typeid::of::<PhantomData<Vec<u8>>>() {
            tracer.request(&Request::leaf(NodeKind::Bytes));
            return tracer.leave(seed.deserialize(real));
        }
        tracer.read(|| seed.deserialize(Traced(real, tracer)))
    }
}

/// A real deserializer.
struct Traced<'a, D>(D, Shared<'a>);

macro_rules! leaves {
    ($($method:ident $kind:ident,)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
            self.1.request(&const { Request::leaf(NodeKind::$kind) });
            self.0.$method(visitor)
        }
    )*};
}

/// The arguments have the names of the fields of `Request`.
macro_rules! containers {
    ($($method:ident($($argument:ident: $type:ty),*) => $kind:ident;)*) => {$(
        fn $method<V: Visitor<'de>>(self, $($argument: $type,)* visitor: V) -> Result<V::Value, D::Error> {
            let info = VisitorInfo::of::<V>();
            let request = Request { visitor: Some(info), $($argument,)* ..Request::leaf(NodeKind::$kind) };
            if !self.1.request(&request) {
                return self.0.$method($($argument,)* visitor);
            }
            let scope = Scope { tracer: self.1, info, names: request.names, position: 0 };
            self.0.$method($($argument,)* Scoped(visitor, scope))
        }
    )*};
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for Traced<'_, D> {
    type Error = D::Error;

    leaves! {
        deserialize_i8 I8, deserialize_i16 I16, deserialize_i32 I32, deserialize_i64 I64, deserialize_i128 I128,
        deserialize_u8 U8, deserialize_u16 U16, deserialize_u32 U32, deserialize_u64 U64, deserialize_u128 U128,
        deserialize_str String, deserialize_string String, deserialize_bytes Bytes, deserialize_byte_buf Bytes,
        deserialize_bool Bool, deserialize_f32 F32, deserialize_f64 F64, deserialize_char Char, deserialize_unit Unit,
        deserialize_any Any, deserialize_identifier Any, deserialize_ignored_any Any,
    }

    containers! {
        deserialize_option() => Some;
        deserialize_seq() => Sequence;
        deserialize_map() => Map;
        deserialize_tuple(len: usize) => Tuple;
        deserialize_unit_struct(type_name: &'static str) => Unit;
        deserialize_newtype_struct(type_name: &'static str) => Newtype;
        deserialize_tuple_struct(type_name: &'static str, len: usize) => Tuple;
        deserialize_struct(type_name: &'static str, names: Names) => Struct;
        deserialize_enum(type_name: &'static str, names: Names) => Enum;
    }

    fn is_human_readable(&self) -> bool {
        self.0.is_human_readable()
    }
}

/// A real deserializer's access to a variant, whose part has been entered.
struct TracedVariant<'a, D>(D, Shared<'a>);

impl<'de, D: VariantAccess<'de>> TracedVariant<'_, D> {
    containers! {
        tuple_variant(len: usize) => Tuple;
        struct_variant(names: Names) => Struct;
    }
}

impl<'de, D: VariantAccess<'de>> VariantAccess<'de> for TracedVariant<'_, D> {
    type Error = D::Error;

    fn unit_variant(self) -> Result<(), D::Error> {
        self.1.request(&Request::leaf(NodeKind::Unit));
        self.1.leave(self.0.unit_variant())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, D::Error> {
        self.1.request(&Request::leaf(NodeKind::Newtype));
        self.1.leave(self.0.newtype_variant_seed(TracedSeed(seed, Role::Content, self.1)))
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, D::Error> {
        self.1.leave(TracedVariant::tuple_variant(self, len, visitor))
    }

    fn struct_variant<V: Visitor<'de>>(self, names: Names, visitor: V) -> Result<V::Value, D::Error> {
        self.1.leave(TracedVariant::struct_variant(self, names, visitor))
    }
}

/// The request whose parts are being read.
#[derive(Clone, Copy)]
struct Scope<'a> {
    tracer: Shared<'a>,
    info: &'static VisitorInfo,
    names: Names,
    /// The position of the next element, or of the field whose name has just been read.
    position: usize,
}

impl Scope<'_> {
    fn has_members(&self) -> bool {
        self.info.is_derived && !self.names.is_empty()
    }
}

/// A real visitor, or a real deserializer's access to the parts of a request.
struct Scoped<'a, T>(T, Scope<'a>);

impl<'de, V: Visitor<'de>> Visitor<'de> for Scoped<'_, V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.expecting(f)
    }

    fn visit_unit<E: Error>(self) -> Result<V::Value, E> {
        self.0.visit_unit()
    }

    fn visit_none<E: Error>(self) -> Result<V::Value, E> {
        self.0.visit_none()
    }

    fn visit_some<D: Deserializer<'de>>(self, real: D) -> Result<V::Value, D::Error> {
        let tracer = self.1.tracer;
        if !tracer.enter(Role::Content, None) {
            return self.0.visit_some(real);
        }
        tracer.read(|| self.0.visit_some(Traced(real, tracer)))
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, real: D) -> Result<V::Value, D::Error> {
        if self.1.info.is_derived {
            return self.0.visit_seq(Scoped(NewtypeAsSequence(Some(real)), self.1));
        }
        self.0.visit_newtype_struct(Traced(real, self.1.tracer))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, real: A) -> Result<V::Value, A::Error> {
        let Scoped(visitor, scope) = self;
        match scope.info.members() {
            None if scope.has_members() => scope.tracer.has_learned.set(true),
            Some([_, ..]) if scope.tracer.is_guided => {}
            _ => return visitor.visit_seq(Scoped(real, scope)),
        }
        visitor.visit_map(FieldsAsMap { fields: Scoped(real, scope), has_skipped: false })
    }

    fn visit_map<A: MapAccess<'de>>(self, real: A) -> Result<V::Value, A::Error> {
        self.0.visit_map(Scoped(real, self.1))
    }

    fn visit_enum<A: EnumAccess<'de>>(self, real: A) -> Result<V::Value, A::Error> {
        self.0.visit_enum(Scoped(real, self.1))
    }
}

impl<'de, A: SeqAccess<'de>> SeqAccess<'de> for Scoped<'_, A> {
    type Error = A::Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error> {
        self.1.position += 1;
        self.0.next_element_seed(TracedSeed(seed, Role::Element(self.1.position - 1), self.1.tracer))
    }

    fn size_hint(&self) -> Option<usize> {
        self.0.size_hint()
    }
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for Scoped<'_, A> {
    type Error = A::Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error> {
        let Scoped(real, scope) = self;
        if !scope.has_members() {
            return real.next_key_seed(TracedSeed(seed, Role::Key, scope.tracer));
        }
        scope.info.learn_members(scope.names, identify::<S>);
        let key = real.next_key_seed(seed)?;
        scope.position = key.as_ref().and_then(|key| scope.info.position_of(key)).unwrap_or(usize::MAX);
        Ok(key)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        let role = if self.1.has_members() { Role::Element(self.1.position) } else { Role::ValueAfterKey };
        self.0.next_value_seed(TracedSeed(seed, role, self.1.tracer))
    }

    fn next_entry_seed<K, V>(&mut self, key: K, value: V) -> Result<Option<(K::Value, V::Value)>, A::Error>
    where
        K: DeserializeSeed<'de>,
        V: DeserializeSeed<'de>,
    {
        let tracer = self.1.tracer;
        self.0.next_entry_seed(TracedSeed(key, Role::Key, tracer), TracedSeed(value, Role::Value, tracer))
    }

    fn size_hint(&self) -> Option<usize> {
        self.0.size_hint()
    }
}

impl<'de, 'a, A: EnumAccess<'de>> EnumAccess<'de> for Scoped<'a, A> {
    type Error = A::Error;
    type Variant = TracedVariant<'a, A::Variant>;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self::Variant), A::Error> {
        let Scoped(real, scope) = self;
        if scope.has_members() {
            scope.info.learn_members(scope.names, identify::<S>);
        }
        let (variant, real) = real.variant_seed(seed)?;
        // An observer that follows an enum follows all of its variants.
        scope.tracer.enter(Role::Variant(scope.info.position_of(&variant)), None);
        Ok((variant, TracedVariant(real, scope.tracer)))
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

/// Names the fields of a sequence, because a derived struct reveals its aliases, and lets a field be skipped, only when it
/// reads a map.
struct FieldsAsMap<'a, A> {
    fields: Scoped<'a, A>,
    has_skipped: bool,
}

impl<'de, A: SeqAccess<'de>> MapAccess<'de> for FieldsAsMap<'_, A> {
    type Error = A::Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error> {
        let scope = &mut self.fields.1;
        scope.info.learn_members(scope.names, identify::<S>);
        while scope.tracer.observer.borrow_mut().skips_field(scope.position) {
            scope.position += 1;
            self.has_skipped = true;
        }

        let field = scope.info.members().and_then(|members| members.get(scope.position));
        if field.is_none() && self.has_skipped {
            // Otherwise the struct would be completed with defaults.
            return Err(Error::custom("stopped"));
        }
        field.map(|field| seed.deserialize(StrDeserializer::new(field.names[0]))).transpose()
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        self.fields.next_element_seed(seed)?.ok_or_else(|| Error::custom("a field is missing"))
    }
}
