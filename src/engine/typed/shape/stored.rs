//! The stored forms of a shape, which use the [key encoding](crate::typed::format).
//!
//! A list is a `u32` count and then its items. A graph is a `bool`, which is true if the type runs application
//! code, a list of groups, and in that case a list of the names of the types with such code. Unless all four are empty
//! or false, the list of derived types and the flags `is_sampled`, `is_emitted` and `is_disputed` follow.
//!
//! | Item | Content |
//! |---|---|
//! | group | list of variant names; list of layouts, sorted by variant |
//! | layout | variant as `u32`; list of its names; list of fields; list of (name, `u32` position); optional `u32` gap |
//! | field | the name of its kind; its content group as `u32` |
//!
//! Release 0.4.0 stored up to 16 shapes of whole types in another record. Storing a graph empties that record, so if
//! it has shapes, 0.4.0 was the last to open the map, and it takes precedence.
//! Each of its shapes is a sequence of groups, and a group is a list of (label, kind, `u32` content). A label has the name of each
//! enclosing field after a `.`, and its aliases after a `|`. An enum's group has fields of the kind `variant`, and the
//! kind `unknown` stands for any number of fields.

use super::encoding::FieldKind;
use super::graph::{Field, Group, Layout, Name, ShapeGraph};
use super::guard::RecordedShape;
use crate::base::concat_map::ConcatMap;
use crate::base::{Error, ErrorKind, Result};
use crate::typed::{EncodeKey, Key, KeyWriter};

/// The encoded shape records of one version of a map.
#[derive(Clone, Debug, Default)]
pub struct StoredShapes {
    /// The graph, if one has been stored.
    pub graph: Option<Vec<u8>>,
    /// The shapes that release 0.4.0 has stored.
    pub legacy: Vec<Vec<u8>>,
}

type LegacyField = (String, String, u32);

impl StoredShapes {
    pub(in crate::typed) fn decode(&self) -> Result<RecordedShape> {
        let invalid = || {
            let message = "the catalog has an invalid shape record; open the map once with `reset_shape`";
            Error::new(ErrorKind::Decode, message.into())
        };
        if let (Some(encoded), []) = (&self.graph, &self.legacy[..]) {
            return Ok(RecordedShape { graph: decode_graph(encoded).ok_or_else(invalid)?, is_partial: false });
        }

        let mut graph = ShapeGraph::default();
        for encoded in &self.legacy {
            graph = graph.union(&decode_legacy(encoded).ok_or_else(invalid)?);
        }
        Ok(RecordedShape { is_partial: graph.is_empty() || graph.has_gaps(), graph })
    }
}

impl ShapeGraph {
    pub(in crate::typed) fn encode(&self) -> Vec<u8> {
        let mut out = KeyWriter::of(&self.runs_application_code());
        put_list(&mut out, &self.groups, |out, group| {
            put_list(out, &group.variants, put_name);
            put_list(out, &group.layouts, |out, layout| {
                layout.variant.encode_key(out);
                put_list(out, &layout.variant_names, put_name);
                put_list(out, &layout.fields, |out, field| {
                    put_name(out, &field.kind.name().into());
                    (field.content as u32).encode_key(out);
                });
                put_list(out, &layout.names, |out, (name, position)| {
                    put_name(out, name);
                    (*position as u32).encode_key(out);
                });
                EncodeKey::<Option<u32>>::encode_key(&layout.gap.map(|gap| gap as u32), out);
            });
        });
        if self.runs_application_code() {
            put_list(&mut out, &self.application_types, put_name);
        }
        if !self.derived_types.is_empty() || self.is_inexact() {
            put_list(&mut out, &self.derived_types, put_name);
            self.is_sampled.encode_key(&mut out);
            self.is_emitted.encode_key(&mut out);
            self.is_disputed.encode_key(&mut out);
        }
        out.as_ref().to_vec()
    }

    fn validated(self) -> Option<ShapeGraph> {
        let is_valid_field =
            |field: &Field| field.content < self.groups.len() && field.kind.has_content() == (field.content != 0);
        let is_valid = |group: &Group| {
            group.layouts.is_sorted_by_key(|layout| layout.variant)
                && group.layouts.iter().concat_map(|layout| &layout.fields).all(is_valid_field)
        };
        (!self.groups.is_empty() && self.groups.iter().all(is_valid)).then_some(self)
    }
}

fn put_list<T>(out: &mut KeyWriter, items: &[T], put: impl Fn(&mut KeyWriter, &T)) {
    (items.len() as u32).encode_key(out);
    for item in items {
        put(out, item);
    }
}

fn put_name(out: &mut KeyWriter, name: &Name) {
    EncodeKey::<String>::encode_key(&**name, out);
}

fn list<T>(input: &mut &[u8], item: impl Fn(&mut &[u8]) -> Option<T>) -> Option<Vec<T>> {
    (0..u32::decode_key(input)?).map(|_| item(input)).collect()
}

fn name(input: &mut &[u8]) -> Option<Name> {
    String::decode_key(input).map(Name::from)
}

fn index(input: &mut &[u8]) -> Option<usize> {
    u32::decode_key(input).map(|index| index as usize)
}

fn decode_graph(mut input: &[u8]) -> Option<ShapeGraph> {
    let layout = |input: &mut &[u8]| {
        Some(Layout {
            variant: u32::decode_key(input)?,
            variant_names: list(input, name)?,
            fields: list(input, |input| {
                Some(Field { kind: FieldKind::named(&name(input)?)?, content: index(input)? })
            })?,
            names: list(input, |input| Some((name(input)?, index(input)?)))?,
            gap: Option::<u32>::decode_key(input)?.map(|gap| gap as usize),
        })
    };
    let group =
        |input: &mut &[u8]| Some(Group { variants: list(input, name)?, layouts: list(input, layout)?, layouts_max: 0 });
    let runs_application_code = bool::decode_key(&mut input)?;
    let groups = list(&mut input, group)?;
    let application_types = if runs_application_code { list(&mut input, name)? } else { Vec::new() };
    let mut graph = ShapeGraph { groups, application_types, ..ShapeGraph::default() };
    if !input.is_empty() {
        graph.derived_types = list(&mut input, name)?;
        (graph.is_sampled, graph.is_emitted, graph.is_disputed) = Key::decode_key(&mut input)?;
    }
    if input.is_empty() { graph.validated() } else { None }
}

fn decode_legacy(mut input: &[u8]) -> Option<ShapeGraph> {
    let mut legacy = Vec::new();
    while !input.is_empty() {
        legacy.push(list(&mut input, LegacyField::decode_key)?);
    }

    let mut groups = Vec::new();
    for fields in &legacy {
        let mut group = Group::default();
        if fields.first().is_none_or(|field| field.1 != "variant") {
            group.layouts.push(legacy_layout(fields)?);
        }
        for (variant, (label, _, content)) in (0..).zip(fields.iter().filter(|field| field.1 == "variant")) {
            let variant_names = Vec::from_iter(label.split(['.', '|']).skip(1).map(|name| name.to_owned().into()));
            group.variants.extend(variant_names.iter().cloned());
            group.layouts.push(Layout { variant, variant_names, ..legacy_layout(legacy.get(*content as usize)?)? });
        }
        groups.push(group);
    }
    // A handwritten type that reads a string was recorded like a string.
    ShapeGraph { groups, application_types: vec!["".into()], ..ShapeGraph::default() }.validated()
}

/// Everything from the first to the last unknown field becomes one gap.
fn legacy_layout(fields: &[LegacyField]) -> Option<Layout> {
    let is_unknown = |field: &LegacyField| field.1 == "unknown";
    let mut layout = Layout { gap: fields.iter().position(is_unknown), ..Layout::default() };
    let unknown = layout.gap.unwrap_or(0)..fields.iter().rposition(is_unknown).map_or(0, |last| last + 1);

    let mut previous = "";
    for (at, (label, kind, content)) in fields.iter().enumerate() {
        let shared = previous.split('.').zip(label.split('.')).take_while(|(a, b)| a == b).count();
        previous = label;
        if unknown.contains(&at) {
            continue;
        }
        for name in label.split('.').skip(shared).concat_map(|names| names.split('|')) {
            layout.names.push((name.to_owned().into(), layout.fields.len()));
        }
        layout.fields.push(Field { kind: FieldKind::named(kind)?, content: *content as usize });
    }
    Some(layout)
}
