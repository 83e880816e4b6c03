//! [`TypeProbe`]: a deserializer that follows a path into a type, notes what the type asks for there, and stops.
//!
//! Feeding a type invented data would run its validation on values that were never stored. A probe instead selects
//! fields and variants by name, and stops by unwinding, which does not call the panic hook. Without unwinding it returns
//! an error. Only a tuple cannot skip elements, so those get placeholders if they are standard or derived types.
//!
//! **Invariant:** with unwinding, a handwritten `Deserialize` receives neither data nor an error.
//! **Checked by** `handwritten_code_sees_no_invented_data`.

use crate::base::panics::catch_panic;
use crate::typed::round_trip::{known_types, variant_id};
use serde::de::value::StrDeserializer;
use serde::de::{DeserializeSeed, Deserializer, EnumAccess, MapAccess, SeqAccess, VariantAccess, Visitor};
use std::any::{TypeId, type_name};
use std::cell::Cell;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

/// Ends the placeholder of an enum whose first variant is recursive.
const PLACEHOLDER_DEPTH_MAX: usize = 16;

type Names = &'static [&'static str];
type Probed<T> = Result<T, ProbeEnd>;
pub(super) type RunProbe = fn(TypeProbe<'_>);

#[derive(Clone, Copy)]
pub(super) enum PartKind {
    Primitive(&'static str),
    Bytes(&'static str),
    Tuple(usize),
    Struct(Names),
    Enum(Names),
    /// An option, list or map, and the number of parts per element.
    Container(&'static str, usize),
}

#[derive(Clone, Copy, Default)]
pub(super) struct Findings {
    /// What is at the end of the path, and the type of its visitor.
    pub(super) part: Option<(PartKind, TypeId)>,
    /// Identifies the last field or variant on the path.
    pub(super) member: u64,
}

pub(super) fn run(run: RunProbe, path: &[usize], may_drop: bool) -> Findings {
    let findings = Cell::default();
    let probe = TypeProbe { goal: Goal::Follow(path), findings: &findings, may_drop };
    // A real panic leaves the part unknown.
    let _ = catch_panic("a `Deserialize` implementation", || match catch_unwind(AssertUnwindSafe(|| run(probe))) {
        Err(payload) if !payload.is::<ProbeEnd>() => resume_unwind(payload),
        _ => {}
    });
    findings.get()
}

#[derive(Debug)]
pub(super) struct ProbeEnd;

fn stop() -> ProbeEnd {
    if cfg!(panic = "unwind") { resume_unwind(Box::new(ProbeEnd)) } else { ProbeEnd }
}

impl fmt::Display for ProbeEnd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the type is only being inspected")
    }
}

impl std::error::Error for ProbeEnd {}

impl serde::de::Error for ProbeEnd {
    fn custom<T: fmt::Display>(_: T) -> ProbeEnd {
        stop()
    }
}

#[derive(Clone, Copy)]
enum Goal<'a> {
    Follow(&'a [usize]),
    Placeholder { type_name: &'static str, depth: usize },
}

#[derive(Clone, Copy)]
pub(super) struct TypeProbe<'a> {
    goal: Goal<'a>,
    findings: &'a Cell<Findings>,
    /// Whether a placeholder may be of an application type that could have a destructor.
    may_drop: bool,
}

/// Hands out the children of a part.
struct Children<'a> {
    /// The probe for the `target`.
    probe: TypeProbe<'a>,
    /// The child that the path leads to, or `None` within a placeholder.
    target: Option<usize>,
    names: Names,
    next: usize,
    len: usize,
}

impl<'a> TypeProbe<'a> {
    fn enter<'de, V: Visitor<'de>>(self, part: PartKind) -> Probed<Children<'a>> {
        self.enter_erased(
            part,
            typeid::of::<V>(),
            type_name::<V>(),
            type_name::<V::Value>(),
            std::mem::needs_drop::<V::Value>(),
        )
    }

    fn enter_erased(
        self,
        part: PartKind,
        id: TypeId,
        visitor: &str,
        value: &'static str,
        needs_drop: bool,
    ) -> Probed<Children<'a>> {
        let is_trusted =
            known_types::is_derived_visitor(visitor) || visitor.trim_start_matches('<').starts_with("serde");
        let (names, len) = match part {
            PartKind::Struct(_) | PartKind::Enum(_) if !is_trusted => return Err(stop()),
            PartKind::Struct(names) | PartKind::Enum(names) => (names, names.len()),
            PartKind::Tuple(len) => (&[][..], len),
            _ => (&[][..], 0),
        };
        match self.goal {
            Goal::Follow([]) => {
                self.findings.update(|findings| Findings { part: Some((part, id)), ..findings });
                Err(stop())
            }
            Goal::Follow([target, rest @ ..]) => {
                let probe = TypeProbe { goal: Goal::Follow(rest), ..self };
                // This stands if the elements before the target get no placeholders.
                if rest.is_empty()
                    && let Some(part) = primitive_element(value, *target)
                {
                    self.findings.update(|findings| Findings { part: Some((part, id)), ..findings });
                }
                // All elements of an array have the type of the first.
                let target = if value.starts_with('[') { 0 } else { *target };
                if target > 0 && !is_trusted && matches!(part, PartKind::Tuple(_)) {
                    return Err(stop());
                }
                Ok(Children { probe, target: Some(target), names, next: 0, len: target + 1 })
            }
            Goal::Placeholder { type_name, depth } => {
                let is_safe = is_trusted && type_name == value || known_types::is_lossless(type_name);
                let may_have_destructor = needs_drop && known_types::is_derived_visitor(visitor);
                if !is_safe || may_have_destructor && !self.may_drop || depth > PLACEHOLDER_DEPTH_MAX {
                    return Err(stop());
                }
                Ok(Children { probe: self, target: None, names, next: 0, len })
            }
        }
    }

    fn placeholder(self, type_name: &'static str) -> TypeProbe<'a> {
        let depth = if let Goal::Placeholder { depth, .. } = self.goal { depth + 1 } else { 0 };
        TypeProbe { goal: Goal::Placeholder { type_name: known_types::without_pointers(type_name), depth }, ..self }
    }
}

/// Recognizes a primitive element by the type name of its tuple.
fn primitive_element(tuple: &'static str, position: usize) -> Option<PartKind> {
    let mut depth = 0;
    let mut elements = tuple.strip_prefix('(')?.strip_suffix(')')?.split(|c| {
        depth += i32::from("(<[".contains(c)) - i32::from(")>]".contains(c));
        c == ',' && depth == 0
    });
    let name = elements.nth(position)?.trim();
    let mut primitives = "bool u8 u16 u32 u64 u128 i8 i16 i32 i64 i128 f32 f64".split(' ');
    primitives.find(|primitive| *primitive == name).map(PartKind::Primitive)
}

macro_rules! leaves {
    ($($method:ident: $part:ident($kind:expr) => $visit:ident($($placeholder:expr)?);)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Probed<V::Value> {
            self.enter::<V>(PartKind::$part($kind))?;
            visitor.$visit($($placeholder)?)
        }
    )*};
}

impl<'de> Deserializer<'de> for TypeProbe<'_> {
    type Error = ProbeEnd;

    // The placeholders also suit `NonZero`, `Uuid` and `DateTime`.
    leaves! {
        deserialize_bool: Primitive("bool") => visit_bool(false);
        deserialize_u8: Primitive("u8") => visit_u8(1);
        deserialize_u16: Primitive("u16") => visit_u16(1);
        deserialize_u32: Primitive("u32") => visit_u32(1);
        deserialize_u64: Primitive("u64") => visit_u64(1);
        deserialize_u128: Primitive("u128") => visit_u128(1);
        deserialize_i8: Primitive("i8") => visit_i8(1);
        deserialize_i16: Primitive("i16") => visit_i16(1);
        deserialize_i32: Primitive("i32") => visit_i32(1);
        deserialize_i64: Primitive("i64") => visit_i64(1);
        deserialize_i128: Primitive("i128") => visit_i128(1);
        deserialize_f32: Primitive("f32") => visit_f32(1.0);
        deserialize_f64: Primitive("f64") => visit_f64(1.0);
        deserialize_char: Bytes("char") => visit_char('a');
        deserialize_str: Bytes("string") => visit_str("2000-01-01T00:00:00Z");
        deserialize_string: Bytes("string") => visit_str("");
        deserialize_bytes: Bytes("list") => visit_bytes(&[0; 16]);
        deserialize_byte_buf: Bytes("list") => visit_bytes(&[]);
        deserialize_unit: Tuple(0) => visit_unit();
    }

    serde::forward_to_deserialize_any!(identifier ignored_any);

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Probed<V::Value> {
        Err(stop())
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Probed<V::Value> {
        let children = self.enter::<V>(PartKind::Container("option", 1))?;
        if children.target.is_some() { visitor.visit_some(children.probe) } else { visitor.visit_none() }
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Probed<V::Value> {
        self.deserialize_unit(visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Probed<V::Value> {
        let children = self.enter::<V>(PartKind::Tuple(1))?;
        if children.target.is_some() {
            visitor.visit_newtype_struct(children.probe)
        } else {
            visitor.visit_seq(children)
        }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Probed<V::Value> {
        visitor.visit_seq(self.enter::<V>(PartKind::Container("list", 1))?)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, len: usize, visitor: V) -> Probed<V::Value> {
        visitor.visit_seq(self.enter::<V>(PartKind::Tuple(len))?)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(self, _: &str, len: usize, visitor: V) -> Probed<V::Value> {
        self.deserialize_tuple(len, visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Probed<V::Value> {
        visitor.visit_map(self.enter::<V>(PartKind::Container("list", 2))?)
    }

    fn deserialize_struct<V: Visitor<'de>>(self, _: &str, fields: Names, visitor: V) -> Probed<V::Value> {
        let children = self.enter::<V>(PartKind::Struct(fields))?;
        if children.target.is_some() { visitor.visit_map(children) } else { visitor.visit_seq(children) }
    }

    fn deserialize_enum<V: Visitor<'de>>(self, _: &str, variants: Names, visitor: V) -> Probed<V::Value> {
        visitor.visit_enum(self.enter::<V>(PartKind::Enum(variants))?)
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

impl Children<'_> {
    /// Selects the target field or variant, or the first variant for a placeholder.
    fn select<'de, S: DeserializeSeed<'de>>(&mut self, seed: S) -> Probed<S::Value> {
        let name = std::mem::take(&mut self.names).get(self.target.unwrap_or(0)).ok_or_else(stop)?;
        let identifier = seed.deserialize(StrDeserializer::new(name))?;
        if self.target.is_some() {
            self.probe.findings.set(Findings { member: variant_id(&identifier), part: None });
        }
        Ok(identifier)
    }
}

impl<'de> SeqAccess<'de> for Children<'_> {
    type Error = ProbeEnd;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Probed<Option<S::Value>> {
        if self.next == self.len {
            return Ok(None);
        }
        let is_target = self.target == Some(self.next);
        self.next += 1;
        seed.deserialize(if is_target { self.probe } else { self.probe.placeholder(type_name::<S::Value>()) }).map(Some)
    }
}

impl<'de> MapAccess<'de> for Children<'_> {
    type Error = ProbeEnd;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Probed<Option<S::Value>> {
        self.select(seed).map(Some)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Probed<S::Value> {
        seed.deserialize(self.probe)
    }

    fn next_entry_seed<K: DeserializeSeed<'de>, V: DeserializeSeed<'de>>(
        &mut self,
        key: K,
        value: V,
    ) -> Probed<Option<(K::Value, V::Value)>> {
        match self.target {
            None => Ok(None),
            Some(0) => key.deserialize(self.probe).map(|_| None),
            Some(_) => value.deserialize(self.probe).map(|_| None),
        }
    }
}

impl<'de, 'a> EnumAccess<'de> for Children<'a> {
    type Error = ProbeEnd;
    type Variant = TypeProbe<'a>;

    fn variant_seed<S: DeserializeSeed<'de>>(mut self, seed: S) -> Probed<(S::Value, TypeProbe<'a>)> {
        Ok((self.select(seed)?, self.probe))
    }
}

impl<'de> VariantAccess<'de> for TypeProbe<'_> {
    type Error = ProbeEnd;

    fn unit_variant(self) -> Probed<()> {
        self.newtype_variant()
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Probed<S::Value> {
        seed.deserialize(if let Goal::Follow(_) = self.goal { self } else { self.placeholder(type_name::<S::Value>()) })
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Probed<V::Value> {
        self.deserialize_tuple(len, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, fields: Names, visitor: V) -> Probed<V::Value> {
        self.deserialize_struct("", fields, visitor)
    }
}
