//! [`Schema`]: what is known so far about the input that a type deserializes without loss.
//!
//! There is one schema per type and format, which all threads share and the [learner](super::learner) fills in. Each
//! fact is set once and holds for every value, and a missing fact only causes a decode, so readers need no lock.

use super::scalar::ScalarSchema;
use crate::typed::trace::known_types::{self, JSON_TREES, LISTS, MAPS, SETS, TUPLES, is_one_of};
use crate::typed::trace::{Names, NodeKind, TypeTable, hash_bits};
use std::any::TypeId;
use std::sync::OnceLock;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU64};

/// The deepest nesting of collections that is accepted without a visit.
const UNVISITED_DEPTH_MAX: usize = 24;

static SCHEMAS: [TypeTable<Schema>; 2] = [const { TypeTable::new() }; 2];

/// What a type asks its deserializer for.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum SchemaKind {
    /// Handled by code whose result may depend on the data. No value matches.
    Opaque,
    /// A `serde_json::Value`.
    JsonTree,
    Node(NodeKind),
}

#[derive(Clone, Copy)]
pub(super) struct SchemaShape {
    pub(super) kind: SchemaKind,
    /// All uses of a derived type share its children, so a recursive type forms a cycle.
    pub(super) children: &'static [Schema],
}

impl SchemaShape {
    pub(super) fn new(kind: SchemaKind, children: impl Iterator<Item = Names>) -> SchemaShape {
        let child = |names: Names| Schema { name: names.first().unwrap_or(&""), names, ..Schema::default() };
        SchemaShape { kind, children: Box::leak(children.map(child).collect()) }
    }
}

#[derive(Default)]
pub(super) struct Schema {
    /// The first of `names`, or empty.
    name: &'static str,
    /// The name and aliases of the field or variant, if this is one.
    names: Names,
    /// Missing until a value has used this part of the type.
    pub(super) shape: OnceLock<SchemaShape>,
    /// Set if the type is opaque, or an option of an opaque type.
    pub(super) scalar: OnceLock<ScalarSchema>,
    /// Set once a value that omitted this field has been decoded from JSON.
    pub(super) may_be_omitted: OnceLock<()>,
    /// A hash of the type, or zero. Every field of every value is tested against it, with a single load.
    type_hash: AtomicU64,
    always_matches: AtomicBool,
}

impl Schema {
    #[inline]
    pub(super) fn of(id: TypeId, is_human_readable: bool) -> &'static Schema {
        SCHEMAS[usize::from(is_human_readable)].get_or_insert(id, &Schema::default)
    }

    #[inline]
    pub(super) fn kind(&self) -> Option<SchemaKind> {
        self.shape.get().map(|shape| shape.kind)
    }

    /// True for types such as `String` and `Vec<u8>`, whose values all match, whatever their kind says.
    #[inline]
    pub(super) fn always_matches(&self) -> bool {
        self.always_matches.load(Acquire)
    }

    #[cfg_attr(not(debug_assertions), inline(always))]
    pub(super) fn has_name(&self, name: &str) -> bool {
        name == self.name || self.has_alias(name)
    }

    #[cold]
    fn has_alias(&self, name: &str) -> bool {
        self.names.contains(&name)
    }

    #[cfg_attr(not(debug_assertions), inline(always))]
    pub(super) fn has_type<T: ?Sized>(&self) -> bool {
        self.type_hash.load(Relaxed) == hash_bits(typeid::of::<T>())
    }

    pub(super) fn record_type(&self, id: TypeId) {
        self.type_hash.store(hash_bits(id), Relaxed);
    }

    /// Sets a shape without children, unless the shape is already known.
    pub(super) fn record(&self, kind: SchemaKind) {
        self.shape.get_or_init(|| SchemaShape { kind, children: &[] });
    }

    /// Records what the name of the type alone reveals. Returns false if that is nothing.
    pub(super) fn classify(&self, type_name: &str, is_human_readable: bool) -> bool {
        self.record(match type_name {
            "f32" => SchemaKind::Node(NodeKind::F32),
            "f64" => SchemaKind::Node(NodeKind::F64),
            "()" => SchemaKind::Node(NodeKind::Unit),
            _ if known_types::is_lossless(type_name) => SchemaKind::Opaque,
            _ if is_one_of(type_name, JSON_TREES) => SchemaKind::JsonTree,
            _ => return false,
        });
        self.summarize(type_name, is_human_readable);
        true
    }

    /// Notes whether all values match, which depends on the children.
    pub(super) fn summarize(&self, type_name: &str, is_human_readable: bool) {
        let Some(&SchemaShape { kind, children }) = self.shape.get() else { return };
        let is_lossless = match kind {
            SchemaKind::Node(NodeKind::F32 | NodeKind::F64 | NodeKind::Some) => !is_human_readable,
            _ if children.is_empty() => known_types::is_lossless(type_name),
            _ => [LISTS, SETS, MAPS, TUPLES].into_iter().any(|names| is_one_of(type_name, names)),
        };
        if is_lossless
            && children.iter().all(Schema::always_matches)
            && type_name.matches(['<', '[', '(']).count() <= UNVISITED_DEPTH_MAX
        {
            self.always_matches.store(true, Release);
        }
    }
}
