//! The stored forms of a shape, which use the [key encoding](crate::typed::format).
//!
//! A list is a `u32` count and then its items. A shape consists of:
//!
//! 1. a `bool`, the list of groups, and a list of type names if that `bool` is true;
//! 2. optionally a list of labels and three `bool`s.
//!
//! | Item | Content |
//! |---|---|
//! | group | list of variant names; list of layouts, sorted by variant |
//! | layout | variant as `u32`; list of its names; list of fields; list of (name, `u32` position); optional `u32` gap |
//! | field | the name of its kind; its content group as `u32` |
//!
//! A label such as `schema 00c0ffee00c0ffee` has the hash of the first part for one schema that the shape covers. Only
//! release 0.5.0 uses the type names, the `bool`s and other labels. It reads an exact shape like one of its own, and
//! keeps the labels.
//!
//! Release 0.4.0 stored up to 16 shapes in another record. Storing a shape empties that record, so if it has any, 0.4.0
//! was the last to open the map, and they take precedence. Each is a sequence of groups, and a group is a list of
//! (path, kind, `u32` content). A path has the name of each enclosing field after a `.`, and its aliases after a `|`.
//! An enum's group has fields of the kind `variant`, and the kind `unknown` stands for any number of fields.

use super::{Field, FieldKind, Group, Layout, Shape};
use crate::base::concat_map::ConcatMap;
use crate::base::{Error, ErrorKind, Result};
use crate::typed::{EncodeKey, Key, KeyWriter};

const SCHEMA_LABEL: &str = "schema ";

/// The encoded shape records of one version of a map.
#[derive(Clone, Debug, Default)]
pub struct StoredShapes {
    /// The shape, if one has been stored.
    pub graph: Option<Vec<u8>>,
    /// The shapes that release 0.4.0 has stored.
    pub legacy: Vec<Vec<u8>>,
}

type LegacyField = (String, String, u32);

impl StoredShapes {
    pub(in crate::typed) fn decode(&self) -> Result<Shape> {
        if let (Some(encoded), []) = (&self.graph, &self.legacy[..]) {
            return Shape::decode(encoded);
        }

        let mut all = Shape::default();
        for encoded in &self.legacy {
            let mut groups = decode_legacy(encoded).ok_or_else(invalid_shape)?.groups;
            let fields = groups.iter_mut().concat_map(|group| &mut group.layouts).concat_map(|it| &mut it.fields);
            for field in fields.filter(|field| field.content != 0) {
                field.content += all.groups.len() - 1;
            }
            all.groups[0].layouts.append(&mut groups[0].layouts);
            all.groups.extend(groups.drain(1..));
        }
        Ok(all)
    }
}

fn invalid_shape() -> Error {
    Error::new(
        ErrorKind::Decode,
        "the catalog has an invalid shape record; open the map once with `reset_shape`".into(),
    )
}

impl Shape {
    pub(in crate::typed) fn decode(encoded: &[u8]) -> Result<Shape> {
        decode_shape(encoded).ok_or_else(invalid_shape)
    }

    pub(in crate::typed) fn encode(&self) -> Vec<u8> {
        let mut out = KeyWriter::of(&false);
        put_list(&mut out, &self.groups, |out, group| {
            put_names(out, &group.variants);
            put_list(out, &group.layouts, put_layout);
        });
        if self.is_exact() {
            put_names(&mut out, &self.schemas);
            out.write(&[0; 3]);
        }
        out.as_ref().to_vec()
    }

    #[cfg(feature = "postcard")]
    pub(super) fn schema_id(&self) -> String {
        format!("{SCHEMA_LABEL}{:016x}", crate::base::hash::hash64(&self.encode(), 0))
    }

    fn validated(self) -> Option<Shape> {
        let is_valid =
            |field: &Field| field.content < self.groups.len() && field.kind.has_content() == (field.content != 0);
        let layouts = self.groups.iter().concat_map(|group| &group.layouts);
        let has_valid_fields = layouts.concat_map(|layout| &layout.fields).all(is_valid);
        (has_valid_fields && !self.groups.is_empty()).then_some(self)
    }
}

impl FieldKind {
    pub(super) fn name(self) -> String {
        match self {
            FieldKind::Unsigned(bits) => format!("u{bits}"),
            FieldKind::Signed(bits) => format!("i{bits}"),
            FieldKind::Float(bits) => format!("f{bits}"),
            FieldKind::Bool => "bool".into(),
            FieldKind::Char => "char".into(),
            FieldKind::String => "string".into(),
            FieldKind::List => "list".into(),
            FieldKind::Option => "option".into(),
            FieldKind::Enum => "enum".into(),
        }
    }

    fn named(name: &str) -> Option<FieldKind> {
        use FieldKind::{Bool, Char, Enum, Float, List, Option, Signed, String, Unsigned};
        let bits = name.get(1..)?.parse().unwrap_or(0);
        let kinds = [Unsigned(bits), Signed(bits), Float(bits), Bool, Char, String, List, Option, Enum];
        kinds.into_iter().find(|kind| kind.name() == name)
    }

    /// Returns true if a group describes what follows its length or tag. That of a string has one `u8`.
    pub(super) fn has_content(self) -> bool {
        !matches!(self, FieldKind::Bool | FieldKind::Unsigned(_) | FieldKind::Signed(_) | FieldKind::Float(_))
    }
}

fn put_list<T>(out: &mut KeyWriter, items: &[T], put: impl Fn(&mut KeyWriter, &T)) {
    (items.len() as u32).encode_key(out);
    for item in items {
        put(out, item);
    }
}

fn put_names(out: &mut KeyWriter, names: &[String]) {
    put_list(out, names, |out, name| EncodeKey::<String>::encode_key(name, out));
}

fn put_layout(out: &mut KeyWriter, layout: &Layout) {
    let put_pair = |out: &mut KeyWriter, name: &str, number: usize| {
        EncodeKey::<(String, u32)>::encode_key(&(name, number as u32), out);
    };
    layout.variant.encode_key(out);
    put_names(out, &layout.variant_names);
    put_list(out, &layout.fields, |out, field| put_pair(out, &field.kind.name(), field.content));
    put_list(out, &layout.names, |out, (name, position)| put_pair(out, name, *position));
    EncodeKey::<Option<u32>>::encode_key(&layout.gap.map(|gap| gap as u32), out);
}

fn list<T>(input: &mut &[u8], item: impl Fn(&mut &[u8]) -> Option<T>) -> Option<Vec<T>> {
    (0..u32::decode_key(input)?).map(|_| item(input)).collect()
}

fn pair(input: &mut &[u8]) -> Option<(String, usize)> {
    <(String, u32)>::decode_key(input).map(|(name, number)| (name, number as usize))
}

fn decode_layout(input: &mut &[u8]) -> Option<Layout> {
    let field = |(kind, content): (String, usize)| Some(Field { kind: FieldKind::named(&kind)?, content });
    Some(Layout {
        variant: u32::decode_key(input)?,
        variant_names: list(input, String::decode_key)?,
        fields: list(input, |input| field(pair(input)?))?,
        names: list(input, pair)?,
        gap: Option::<u32>::decode_key(input)?.map(|gap| gap as usize),
    })
}

fn decode_shape(mut input: &[u8]) -> Option<Shape> {
    let input = &mut input;
    let has_type_names = bool::decode_key(input)?;
    let groups = list(input, |input| {
        Some(Group { variants: list(input, String::decode_key)?, layouts: list(input, decode_layout)? })
    })?;
    if has_type_names {
        list(input, String::decode_key)?;
    }

    let mut schemas = Vec::new();
    if !input.is_empty() {
        schemas = list(input, String::decode_key)?;
        schemas.retain(|label| label.starts_with(SCHEMA_LABEL));
        <[bool; 3]>::decode_key(input)?;
    }
    // Release 0.5.0 can have added the layouts of another type to an exact shape.
    let has_one_layout_each = |group: &Group| (0..).zip(&group.layouts).all(|(at, layout)| layout.variant == at);
    if !groups.iter().all(has_one_layout_each) {
        schemas.clear();
    }
    if input.is_empty() { Shape { groups, schemas }.validated() } else { None }
}

fn decode_legacy(mut input: &[u8]) -> Option<Shape> {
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
        for (variant, (path, _, content)) in (0..).zip(fields.iter().filter(|field| field.1 == "variant")) {
            let variant_names = Vec::from_iter(path.split(['.', '|']).skip(1).map(str::to_owned));
            group.variants.extend(variant_names.iter().cloned());
            group.layouts.push(Layout { variant, variant_names, ..legacy_layout(legacy.get(*content as usize)?)? });
        }
        groups.push(group);
    }
    Shape { groups, schemas: Vec::new() }.validated()
}

/// Everything from the first to the last unknown field becomes one gap.
fn legacy_layout(fields: &[LegacyField]) -> Option<Layout> {
    let is_unknown = |field: &LegacyField| field.1 == "unknown";
    let mut layout = Layout { gap: fields.iter().position(is_unknown), ..Layout::default() };
    let unknown = layout.gap.unwrap_or(0)..fields.iter().rposition(is_unknown).map_or(0, |last| last + 1);

    let mut previous = "";
    for (at, (path, kind, content)) in fields.iter().enumerate() {
        let shared = previous.split('.').zip(path.split('.')).take_while(|(a, b)| a == b).count();
        previous = path;
        if unknown.contains(&at) {
            continue;
        }
        for name in path.split('.').skip(shared).concat_map(|names| names.split('|')) {
            layout.names.push((name.to_owned(), layout.fields.len()));
        }
        layout.fields.push(Field { kind: FieldKind::named(kind)?, content: *content as usize });
    }
    Some(layout)
}
