//! [`Shape`]: the structure of `Postcard` values, which the catalog records because the values do not describe it.
//!
//! A shape is a type's compile-time [schema](postcard_schema) without anything that takes up no bytes. Opening a map
//! [compares](compare) it with the recorded one, so reads and writes need no check.
//!
//! Releases up to 0.5.0 recorded only what they had seen of a type. Such a shape is *approximate*: a schema has to agree
//! with it and decode every row, and then replaces it.
//!
//! **Invariant:** an exact record covers every schema that has opened the map, and none of them can take a value of
//! another for something else. **Checked by** `misreading_types_are_refused` and `harmless_changes_open`.
//! **Tripped by** `map_shape_not_extended`.

mod compare;
pub mod format;
#[cfg(feature = "postcard")]
mod schema;
#[cfg(all(test, feature = "postcard"))]
mod tests;

pub use format::StoredShapes;

use compare::{Comparison, Rule};

/// Marks the content of a map, whose duplicate keys are lost if it was written as a list of pairs.
const MAP_ENTRY: &str = "(map entry)";

/// What a codec says about the structure of its values. Applications cannot name it.
#[derive(Debug)]
pub enum DeclaredShape {
    /// The codec's ID or the values themselves describe it.
    NotNeeded,
    /// The type has this schema.
    Schema(Shape),
    /// Only the map's version stands for it.
    Unchecked,
}

/// The first group is the whole value. Each other one is the content of an option, list, string or enum.
#[derive(Clone, Debug, PartialEq)]
pub struct Shape {
    groups: Vec<Group>,
    /// The IDs of the schemas that it covers. An approximate shape has none.
    schemas: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq)]
struct Group {
    /// One for each variant, in order. An approximate shape can have none or several.
    layouts: Vec<Layout>,
    /// All names that the variants of an enum have had.
    variants: Vec<String>,
}

/// Consecutive fields. Structs, tuples and newtypes add no bytes, so they are flattened and only contribute names.
#[derive(Clone, Debug, Default, PartialEq)]
struct Layout {
    variant: u32,
    variant_names: Vec<String>,
    fields: Vec<Field>,
    /// The position at which each current or former name starts.
    names: Vec<(String, usize)>,
    /// In an approximate shape, the position of any number of unknown fields.
    gap: Option<usize>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct Field {
    kind: FieldKind,
    /// The group of the content, or 0 if there is none.
    content: usize,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum FieldKind {
    Bool,
    /// The number of bits.
    Unsigned(u8),
    Signed(u8),
    Float(u8),
    Char,
    String,
    List,
    Option,
    Enum,
}

impl DeclaredShape {
    /// Returns the shape that has to replace the `recorded` one before this type writes, or how the two differ.
    pub(super) fn check(&self, recorded: &Shape) -> Result<Option<Shape>, String> {
        match self {
            DeclaredShape::Schema(declared) => recorded.extended_by(declared),
            DeclaredShape::Unchecked if recorded.is_exact() => {
                Err("it has a schema, which `Unchecked` cannot be compared with".into())
            }
            DeclaredShape::Unchecked | DeclaredShape::NotNeeded => Ok(None),
        }
    }

    pub(super) fn schema(&self) -> Option<&Shape> {
        if let DeclaredShape::Schema(shape) = self { Some(shape) } else { None }
    }
}

impl Default for Shape {
    fn default() -> Shape {
        Shape { groups: vec![Group::default()], schemas: Vec::new() }
    }
}

impl Shape {
    pub(super) fn is_empty(&self) -> bool {
        self.groups[0].layouts.is_empty()
    }

    pub(super) fn is_exact(&self) -> bool {
        !self.schemas.is_empty()
    }

    /// Returns the shape for rows that could not all be checked, which the next open therefore checks again.
    pub(super) fn into_approximate(self) -> Shape {
        Shape { schemas: Vec::new(), ..self }
    }

    /// Returns the record after the exact shape `new` has been accepted, unless it covers that already.
    pub(super) fn extended_by(&self, new: &Shape) -> Result<Option<Shape>, String> {
        if !self.is_exact() {
            return self.check_agrees(new).map(|()| Some(new.clone()));
        }
        if new.schemas.iter().all(|schema| self.schemas.contains(schema)) {
            return Ok(None);
        }

        let comparison = Comparison::run(self, new, Rule::Extends)?;
        let mut extended = new.clone();
        add_missing(&mut extended.schemas, &self.schemas);
        // A release that still has the former names may write again, so they must keep their positions.
        for (old, new) in comparison.paired_groups() {
            let (old, new) = (&self.groups[old], &mut extended.groups[new]);
            add_missing(&mut new.variants, &old.variants);
            for (old, new) in old.layouts.iter().zip(&mut new.layouts) {
                add_missing(&mut new.variant_names, &old.variant_names);
                add_missing(&mut new.names, &old.names);
            }
        }
        Ok(Some(extended))
    }

    /// Fails if the shape `reader` could decode a value of this one as something else.
    pub(super) fn check_agrees(&self, reader: &Shape) -> Result<(), String> {
        Comparison::run(self, reader, Rule::Agrees).map(drop)
    }
}

fn add_missing<T: Clone + PartialEq>(list: &mut Vec<T>, items: &[T]) {
    if list != items {
        let missing = Vec::from_iter(items.iter().filter(|item| !list.contains(item)).cloned());
        list.extend(missing);
    }
}
