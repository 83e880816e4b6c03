//! Compares values by what they serialize: [`Fingerprint`] without allocating, and [`Outline`] to locate a difference.
//!
//! Both see more than a format stores, such as `Some`, the width of a number and the name of a struct. They ignore the
//! order within sequences and maps, because hash tables do not keep it and no format changes it. The [`Schema`] adds
//! two hints: which variant an untagged enum has, and that order does count in a field that `deserialize_with` reads.

use super::inspect::{Inspected, Inspector, NodeData, NodeKind, inspect};
use super::known_types::{LISTS, is_one_of};
use super::schema::{Schema, SchemaKind};
use crate::base::hash::{Set, hash64, scatter};
use serde::Serialize;
use std::any::type_name;

type Hints = Option<&'static Schema>;

#[derive(Clone, Copy, Default, PartialEq)]
pub(super) struct Fingerprint {
    content: u64,
    /// True if the value uses a part of the schema that is still unknown, so that hints may be missing.
    pub(super) needs_trace: bool,
}

impl Fingerprint {
    #[cfg_attr(not(debug_assertions), inline(always))]
    pub(super) fn of<T: Serialize + ?Sized>(
        value: &T,
        hints: Hints,
        is_human_readable: bool,
    ) -> Inspected<Fingerprint> {
        let mut hasher = NodeHasher::new(value, hints, is_human_readable);
        inspect(value, &mut hasher)?;
        Ok(hasher.fingerprint)
    }
}

#[derive(Default)]
struct NodeHasher {
    fingerprint: Fingerprint,
    kind: NodeKind,
    /// The hash of a map key whose value comes next.
    key: Option<u64>,
    hints: Hints,
    /// The position of the next child.
    position: usize,
    untagged_variant: u64,
    is_ordered: bool,
    is_human_readable: bool,
}

impl NodeHasher {
    #[cfg_attr(not(debug_assertions), inline(always))]
    fn new<T: ?Sized>(value: &T, hints: Hints, is_human_readable: bool) -> NodeHasher {
        let hints = hints.filter(|schema| !schema.is_plain());
        let mut hasher = NodeHasher { hints, is_human_readable, ..NodeHasher::default() };
        let Some(schema) = hints else { return hasher };
        match (schema.kind(), schema.handle.get()) {
            (None, _) => hasher.fingerprint.needs_trace = true,
            (Some(SchemaKind::Untagged), Some(handle)) => {
                hasher.untagged_variant = handle.variant_id(value).unwrap_or(0)
            }
            (Some(SchemaKind::DeserializeWith), _) => hasher.is_ordered = keeps_order(type_name::<T>()),
            _ => {}
        }
        hasher
    }

    #[cfg_attr(not(debug_assertions), inline(always))]
    fn child_hints(&mut self, field: &str) -> Hints {
        let schema = self.hints?;
        self.position += 1;
        if self.is_ordered { Some(schema) } else { schema.child(self.position - 1, field) }
    }

    #[cfg_attr(not(debug_assertions), inline(always))]
    fn add<T: ?Sized>(&mut self, field: &str, child: Fingerprint) {
        let Fingerprint { content, needs_trace } = &mut self.fingerprint;
        *needs_trace |= child.needs_trace;
        match (self.kind, self.key.take()) {
            (NodeKind::Sequence, _) if !self.is_ordered => *content = content.wrapping_add(scatter(child.content)),
            // Under `flatten`, only its type tells the name of a field from an equal key of a map.
            (NodeKind::Map, None) => {
                self.key = Some(child.content ^ u64::from(typeid::of::<T>() == typeid::of::<str>()))
            }
            (NodeKind::Map, Some(key)) => *content = content.wrapping_add(mix(key, child.content)),
            _ => *content = mix(*content ^ hash64(field.as_bytes(), 0), child.content),
        }
    }
}

impl Inspector for NodeHasher {
    fn is_human_readable(&self) -> bool {
        self.is_human_readable
    }

    #[cfg_attr(not(debug_assertions), inline(always))]
    fn node(&mut self, kind: NodeKind, data: NodeData<'_>) -> Inspected {
        let data = match data {
            NodeData::Empty => 0,
            NodeData::Integer(integer) => scatter((integer >> 64) as u64) ^ integer as u64,
            // A type that writes NaN as text or `null` loses only its sign and payload.
            NodeData::Float(float) if float.is_nan() => u64::MAX,
            NodeData::Float(float) => float.to_bits(),
            NodeData::Text(text) => hash64(text.as_bytes(), 0),
            NodeData::Bytes(bytes) => hash64(bytes, 0),
            NodeData::TypeName(name) => hash64(name.as_bytes(), 0),
            NodeData::Variant { type_name, index, name } => {
                self.hints = self.hints.and_then(|schema| schema.child(index as usize, name));
                self.fingerprint.needs_trace |= self.hints.is_some_and(|variant| variant.kind().is_none());
                mix(hash64(type_name.as_bytes(), 0), index.into())
            }
        };
        self.fingerprint.content = mix(scatter(kind as u64), data) ^ self.untagged_variant;
        self.kind = kind;
        Ok(())
    }

    #[cfg_attr(not(debug_assertions), inline(always))]
    fn child<T: Serialize + ?Sized>(&mut self, field: &'static str, value: &T) -> Inspected {
        let child = Fingerprint::of(value, self.child_hints(field), self.is_human_readable)?;
        self.add::<T>(field, child);
        Ok(())
    }
}

fn keeps_order(type_name: &str) -> bool {
    let name = type_name.trim_start_matches('&');
    is_one_of(name, LISTS) || is_one_of(name, &["alloc::string::String", "core::option::Option<"])
}

#[inline]
pub(super) fn mix(state: u64, word: u64) -> u64 {
    scatter(state.rotate_left(23) ^ word)
}

/// A value as a tree of fingerprints. It also ignores the order within a string, which may be a joined hash set.
pub(super) struct Outline {
    field: &'static str,
    hasher: NodeHasher,
    children: Vec<Outline>,
}

impl Outline {
    pub(super) fn of<T: Serialize + ?Sized>(value: &T, hints: Hints, is_human_readable: bool) -> Inspected<Outline> {
        let hasher = NodeHasher::new(value, hints, is_human_readable);
        let mut outline = Outline { field: "", hasher, children: Vec::new() };
        inspect(value, &mut outline)?;
        Ok(outline)
    }

    /// Hashes a node without its children.
    pub(super) fn hash_node(kind: NodeKind, data: NodeData<'_>) -> Inspected<u64> {
        let mut outline = Outline { field: "", hasher: NodeHasher::default(), children: Vec::new() };
        outline.node(kind, data)?;
        Ok(outline.content())
    }

    /// Describes a place where `copy` differs. It shows no data, because errors end up in logs.
    pub(super) fn difference(&self, copy: &Outline) -> Option<String> {
        if self.content() == copy.content() {
            return None;
        }

        let mut path = String::from("value");
        let (mut written, mut read) = (self, copy);
        while let Some((index, counterpart)) = written.changed_child(read) {
            match written.hasher.kind {
                NodeKind::Struct => path += &format!(".{}", written.children[index].field),
                NodeKind::Tuple => path += &format!(".{index}"),
                NodeKind::Sequence => path += &format!("[{index}]"),
                NodeKind::Map => path += "[..]",
                _ => {}
            }
            (written, read) = (&written.children[index], counterpart);
        }

        let (before, after) = (written.hasher.kind, read.hasher.kind);
        Some(if before != after {
            format!("`{path}` would read back as {after:?} instead of {before:?}")
        } else if written.hasher.untagged_variant != read.hasher.untagged_variant {
            format!("`{path}` would read back as another enum variant")
        } else if written.children.len() != read.children.len() {
            format!("`{path}` would read back with a different number of fields or elements")
        } else {
            format!("`{path}` would read back as a different value")
        })
    }

    /// Returns the index of a child that changed, and what it became in `copy`.
    fn changed_child<'a>(&self, copy: &'a Outline) -> Option<(usize, &'a Outline)> {
        if self.hasher.kind != copy.hasher.kind || self.children.len() != copy.children.len() {
            return None;
        }

        // Elements that merely moved are not the cause.
        let is_unordered = matches!(self.hasher.kind, NodeKind::Sequence | NodeKind::Map);
        let index = if is_unordered {
            self.first_child_missing_from(copy)?
        } else {
            self.children.iter().zip(&copy.children).position(|(a, b)| a.content() != b.content())?
        };
        let moved_to = if is_unordered { copy.first_child_missing_from(self) } else { None };
        Some((index, &copy.children[moved_to.unwrap_or(index)]))
    }

    fn first_child_missing_from(&self, other: &Outline) -> Option<usize> {
        let present: Set<u64> = other.children.iter().map(Outline::content).collect();
        self.children.iter().position(|child| !present.contains(&child.content()))
    }

    fn content(&self) -> u64 {
        self.hasher.fingerprint.content
    }
}

impl Inspector for Outline {
    fn is_human_readable(&self) -> bool {
        self.hasher.is_human_readable
    }

    fn node(&mut self, kind: NodeKind, mut data: NodeData<'_>) -> Inspected {
        if let NodeData::Text(text) = data
            && !self.hasher.is_ordered
        {
            data = NodeData::Integer(text.bytes().map(|byte| u128::from(scatter(byte.into()))).sum());
        }
        self.hasher.node(kind, data)
    }

    fn child<T: Serialize + ?Sized>(&mut self, field: &'static str, value: &T) -> Inspected {
        let child = Outline { field, ..Outline::of(value, self.hasher.child_hints(field), self.is_human_readable())? };
        self.hasher.add::<T>(field, child.hasher.fingerprint);
        self.children.push(child);
        Ok(())
    }
}
