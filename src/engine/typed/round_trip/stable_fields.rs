//! Compares a value that serializes differently each time, such as one with a random nonce, field by field.
//!
//! A field is *stable* if it serializes the same way in every attempt. Only stable fields can be compared with a copy.
//! All elements of a sequence count as one field, so that their order does not matter.

use super::fingerprint::{Outline, mix};
use super::inspect::{Inspected, Inspector, NodeData, NodeKind, inspect};
use crate::base::hash::{Map, hash64};
use crate::typed::CodecError;
use serde::Serialize;

/// Enough attempts that not even one random bit looks stable.
const ATTEMPTS: usize = 64;

/// The fields of a value, by a hash of their path.
#[derive(Default)]
pub(super) struct Fields(Map<u64, Field>);

#[derive(PartialEq)]
struct Field {
    /// The innermost name on the path, if it has any.
    name: &'static str,
    /// Excludes nested fields.
    content: u64,
}

impl Fields {
    pub(super) fn of(value: &impl Serialize, is_human_readable: bool) -> Result<Fields, CodecError> {
        let mut fields = Fields::default();
        let content = fields.visit(value, 0, "", is_human_readable)?;
        fields.add(0, "", content);
        Ok(fields)
    }

    /// Adds the fields inside `value`, and returns a hash of the rest.
    fn visit<T>(&mut self, value: &T, path: u64, name: &'static str, is_human_readable: bool) -> Inspected<u64>
    where
        T: Serialize + ?Sized,
    {
        let kind = NodeKind::default();
        let mut node = Node { fields: self, path, name, kind, content: 0, position: 0, key: None, is_human_readable };
        inspect(value, &mut node)?;

        // A length can be stable although the elements are not.
        let Node { kind, content, position, .. } = node;
        if matches!(kind, NodeKind::Sequence | NodeKind::Map | NodeKind::Some) {
            self.add(mix(path, kind as u64), name, position);
        }
        Ok(content)
    }

    fn add(&mut self, path: u64, name: &'static str, content: u64) {
        let field = self.0.entry(path).or_insert(Field { name, content: 0 });
        field.content = field.content.wrapping_add(content);
    }
}

/// Describes a stable field that reads back changed. `written` serializes the value again, and `read_back` a new copy.
pub(super) fn difference(
    mut copy: Fields,
    written: &dyn Fn() -> Result<Fields, CodecError>,
    read_back: &dyn Fn() -> Result<Fields, CodecError>,
) -> Result<Option<String>, CodecError> {
    let mut changed = written()?.0;
    for _ in 0..ATTEMPTS {
        let again = written()?.0;
        changed.retain(|path, field| again.get(path) == Some(field) && copy.0.get(path) != Some(field));
        if changed.is_empty() {
            return Ok(None);
        }
        // Another thread may have updated a shared counter since the last copy was made.
        copy = read_back()?;
    }

    Ok(changed.values().map(|field| field.name).max().map(|name| match name {
        "" => "part of the value would read back changed".into(),
        _ => format!("the field `{name}` would read back as a different value"),
    }))
}

struct Node<'a> {
    fields: &'a mut Fields,
    path: u64,
    name: &'static str,
    kind: NodeKind,
    content: u64,
    /// The number of children so far.
    position: u64,
    /// The hash of a map key whose value comes next.
    key: Option<u64>,
    is_human_readable: bool,
}

impl Inspector for Node<'_> {
    fn is_human_readable(&self) -> bool {
        self.is_human_readable
    }

    fn node(&mut self, kind: NodeKind, data: NodeData<'_>) -> Inspected {
        self.kind = kind;
        self.content = Outline::hash_node(kind, data)?;
        Ok(())
    }

    fn child<T: Serialize + ?Sized>(&mut self, field: &'static str, value: &T) -> Inspected {
        self.position += 1;
        let step = match self.kind {
            NodeKind::Struct => Some(hash64(field.as_bytes(), self.content)),
            NodeKind::Tuple | NodeKind::Newtype => Some(mix(self.content, self.position)),
            _ => self.key.take(),
        };
        let path = step.map_or(self.path, |step| mix(self.path, step));
        let name = if field.is_empty() { self.name } else { field };

        let content = self.fields.visit(value, path, name, self.is_human_readable)?;
        if step.is_some() {
            self.fields.add(path, name, content);
        } else {
            self.content = self.content.wrapping_add(content);
            self.key = (self.kind == NodeKind::Map).then_some(content);
        }
        Ok(())
    }
}
