//! [`Schema`]: what is known so far about the input that a type deserializes without loss.
//!
//! There is one schema per type and format, which all threads share and [tracing](super::trace) fills in. Each fact is
//! set once and holds for every value, and a missing fact only causes a decode, so readers need no lock.

use super::erased::{TypeHandle, hash_bits};
use super::inspect::NodeKind;
use super::known_types::{self, JSON_TREES, LISTS, MAPS, SETS, TUPLES, is_one_of};
use serde::de::DeserializeSeed;
use std::any::TypeId;
use std::sync::OnceLock;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU64};

/// The deepest nesting of collections that is accepted without a visit.
const UNVISITED_DEPTH_MAX: usize = 24;
const BUCKETS: usize = 256;

/// An insert-only hash table.
static SCHEMAS: [[OnceLock<Box<CachedSchema>>; BUCKETS]; 2] = [const { [const { OnceLock::new() }; BUCKETS] }; 2];

struct CachedSchema {
    id: TypeId,
    schema: Schema,
    next: OnceLock<Box<CachedSchema>>,
}

/// What a type asks its deserializer for.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum SchemaKind {
    /// Handled by code whose result may depend on the data. No value matches.
    Opaque,
    /// Opaque code that asks for a [scalar](super::scalar) of this kind.
    OpaqueScalar(NodeKind),
    /// Opaque code that asks for an option, which may hold a scalar.
    OpaqueOption,
    /// A field with `deserialize_with`. No value matches.
    DeserializeWith,
    /// An untagged enum. No value matches.
    Untagged,
    /// A `serde_json::Value`.
    JsonTree,
    /// One of the variants in `children`.
    Enum,
    /// A set or map, which merges equal keys.
    Keyed(NodeKind),
    /// A node of this kind, where `Some` stands for any option.
    Node(NodeKind),
}

#[derive(Clone, Copy)]
pub(super) struct SchemaShape {
    pub(super) kind: SchemaKind,
    /// All uses of a derived type share its children, so a recursive type forms a cycle.
    pub(super) children: &'static [Schema],
}

impl SchemaShape {
    pub(super) fn new(kind: SchemaKind, children: usize) -> SchemaShape {
        SchemaShape { kind, children: Box::leak((0..children).map(|_| Schema::default()).collect()) }
    }
}

#[derive(Default)]
pub(super) struct Schema {
    /// The name of the field or variant, if this is one.
    pub(super) name: &'static str,
    pub(super) aliases: Vec<&'static str>,
    /// Identifies the field or variant among its siblings.
    pub(super) member_id: u64,
    /// Missing for variants and for the content of an option.
    pub(super) handle: OnceLock<TypeHandle>,
    /// Missing until a value has used this part of the type.
    pub(super) shape: OnceLock<SchemaShape>,
    /// Set once a value that omitted this field has read back from JSON, which shows that its default is omitted too.
    pub(super) may_be_omitted: OnceLock<()>,
    /// A hash of the type in `handle`, or zero. Every field of every value is tested against it, with a single load.
    type_hash: AtomicU64,
    always_matches: AtomicBool,
    is_plain: AtomicBool,
}

impl Schema {
    #[inline]
    pub(super) fn of(id: TypeId, is_human_readable: bool) -> &'static Schema {
        let mut slot = &SCHEMAS[usize::from(is_human_readable)][hash_bits(id) as usize % BUCKETS];
        loop {
            let entry =
                slot.get_or_init(|| Box::new(CachedSchema { id, schema: Schema::default(), next: OnceLock::new() }));
            if entry.id == id {
                return &entry.schema;
            }
            slot = &entry.next;
        }
    }

    pub(super) fn member(name: &'static str, member_id: u64) -> Schema {
        Schema { name, member_id, ..Schema::default() }
    }

    #[inline]
    pub(super) fn kind(&self) -> Option<SchemaKind> {
        self.shape.get().map(|shape| shape.kind)
    }

    #[inline]
    pub(super) fn children(&self) -> &'static [Schema] {
        self.shape.get().map_or(&[], |shape| shape.children)
    }

    /// True for types such as `String` and `Vec<u8>`, whose values all match, whatever their kind says.
    #[inline]
    pub(super) fn always_matches(&self) -> bool {
        self.always_matches.load(Acquire)
    }

    /// True if this subtree is fully traced, and has no `Untagged` or `DeserializeWith` node to refine a fingerprint.
    #[inline]
    pub(super) fn is_plain(&self) -> bool {
        self.is_plain.load(Acquire)
    }

    /// False if keys of this set or map could become equal, as compound keys do by losing a skipped field.
    pub(super) fn keeps_keys_distinct(&self) -> bool {
        self.children().first().is_some_and(|key| {
            key.always_matches() || key.kind() == Some(SchemaKind::Node(NodeKind::Newtype)) && key.keeps_keys_distinct()
        })
    }

    #[cfg_attr(not(debug_assertions), inline(always))]
    pub(super) fn has_name(&self, name: &str) -> bool {
        name == self.name || self.has_alias(name)
    }

    #[cold]
    fn has_alias(&self, name: &str) -> bool {
        self.aliases.contains(&name)
    }

    /// Finds a field, variant or element, which is at `position` unless something before it was skipped.
    pub(super) fn child(&self, position: usize, name: &str) -> Option<&'static Schema> {
        let SchemaShape { kind, children } = *self.shape.get()?;
        match kind {
            SchemaKind::Keyed(NodeKind::Map) => children.get(position % 2),
            SchemaKind::Keyed(_) | SchemaKind::Node(NodeKind::Sequence) => children.first(),
            _ => children.iter().skip(position).chain(children).find(|child| child.has_name(name)),
        }
    }

    #[cfg_attr(not(debug_assertions), inline(always))]
    pub(super) fn has_type<T: ?Sized>(&self) -> bool {
        self.type_hash.load(Relaxed) == hash_bits(typeid::of::<T>())
    }

    pub(super) fn record_type<'de, S: DeserializeSeed<'de>>(&self) {
        self.handle.get_or_init(|| {
            self.type_hash.store(hash_bits(typeid::of::<S::Value>()), Relaxed);
            TypeHandle::new::<S>()
        });
    }

    /// Sets the shape, unless it is already known.
    pub(super) fn record(&self, kind: SchemaKind, children: usize) {
        self.shape.get_or_init(|| SchemaShape::new(kind, children));
    }

    /// Records what the name of the type alone reveals.
    pub(super) fn classify(&self, type_name: &str, is_human_readable: bool) {
        let kind = match type_name {
            _ if self.kind().is_some() => return,
            "f32" => SchemaKind::Node(NodeKind::F32),
            "f64" => SchemaKind::Node(NodeKind::F64),
            "()" => SchemaKind::Node(NodeKind::Unit),
            _ if known_types::is_lossless(type_name) => SchemaKind::Opaque,
            _ if is_one_of(type_name, JSON_TREES) => SchemaKind::JsonTree,
            _ if type_name.contains("__DeserializeWith") => SchemaKind::DeserializeWith,
            _ => return,
        };
        self.record(kind, 0);
        self.summarize(type_name, is_human_readable);
    }

    /// Derives the properties that depend on the children.
    pub(super) fn summarize(&self, type_name: &str, is_human_readable: bool) {
        let Some(&SchemaShape { kind, children }) = self.shape.get() else { return };
        let is_lossless = match kind {
            SchemaKind::Untagged | SchemaKind::DeserializeWith => return,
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
        if children.iter().all(Schema::is_plain) {
            self.is_plain.store(true, Release);
        }
    }
}
