//! [`Learner`]: extends the [`Schema`] of a type by watching it deserialize a value that has passed the check.
//!
//! It follows only derived and standard code. Anything whose result could depend on the data stays opaque: a
//! handwritten `Deserialize`, `deserialize_with`, `from`, and `transparent`, which looks the same. So do `flatten`, `tag`
//! and `untagged`, which read from a private buffer.

use super::scalar::ScalarSchema;
use super::schema::{Schema, SchemaKind, SchemaShape};
use crate::typed::trace::known_types::{self, LISTS, MAPS, SETS, TUPLES, is_one_of};
use crate::typed::trace::{DecodeScalar, NodeKind, ReadObserver, Request, Role, ValuePart, VisitorInfo};
use std::iter::repeat_n;
use std::sync::OnceLock;

pub(super) struct Learner {
    root: &'static Schema,
    is_human_readable: bool,
    open: Vec<OpenPart>,
}

#[derive(Clone, Copy)]
struct OpenPart {
    schema: &'static Schema,
    /// Without any `Box` or `Arc` around it. Empty for a variant.
    type_name: &'static str,
    is_variant: bool,
    /// A derived struct or enum, whose members are known only once it has asked for one.
    pending: Option<(NodeKind, &'static VisitorInfo)>,
    /// Missing for a variant, and for the content of an option.
    decode: Option<DecodeScalar>,
    /// The number of options that it has asked for, and what it has asked for inside them.
    options: u8,
    content: Option<NodeKind>,
    is_opaque: bool,
}

impl Learner {
    pub(super) fn new(root: &'static Schema, is_human_readable: bool) -> Learner {
        Learner { root, is_human_readable, open: Vec::new() }
    }

    /// Returns the schema that holds the shape for all uses of a derived type.
    fn shared(&self, part: &OpenPart, visitor: Option<&VisitorInfo>) -> &'static Schema {
        match visitor {
            Some(visitor) if visitor.is_derived && !part.is_variant => Schema::of(visitor.id, self.is_human_readable),
            _ => part.schema,
        }
    }

    /// Returns the shape of `part`, after recording its members if they have become known.
    fn shape(&self, part: &OpenPart) -> Option<&'static SchemaShape> {
        if let Some((kind, visitor)) = part.pending {
            let shape = self.shared(part, Some(visitor)).shape.get_or_init(|| match visitor.members() {
                None | Some([]) => SchemaShape { kind: SchemaKind::Opaque, children: &[] },
                Some(members) => SchemaShape::new(SchemaKind::Node(kind), members.iter().map(|member| member.names)),
            });
            part.schema.shape.get_or_init(|| *shape);
        }
        part.schema.shape.get()
    }

    fn child(&self, parent: &OpenPart, role: Role) -> Option<&'static Schema> {
        let shape = self.shape(parent)?;
        shape.children.get(match role {
            Role::Element(_) if shape.kind == SchemaKind::Node(NodeKind::Sequence) => 0,
            Role::Element(position) | Role::Variant(Some(position)) => position,
            Role::Content | Role::Key => 0,
            Role::Value => 1,
            Role::ValueAfterKey | Role::Variant(None) => return None,
        })
    }
}

impl ReadObserver for Learner {
    fn enter(&mut self, part: &ValuePart) -> bool {
        let is_variant = matches!(part.role, Role::Variant(_));
        let (schema, parent_name) = match self.open.last() {
            None => (self.root, ""),
            Some(parent) => match self.child(parent, part.role) {
                Some(child) => (child, parent.type_name),
                // The events of a variant cannot be skipped. They add nothing to its enum's schema, which is opaque.
                // Nor does the content of an opaque option, which is followed in case it is a scalar.
                None if part.value_type.is_none() => (parent.schema, ""),
                None => return false,
            },
        };

        let type_name = match part.value_type {
            Some((id, name, _)) => {
                schema.record_type(id);
                name
            }
            None => known_types::option_content(parent_name).unwrap_or(""),
        };
        let type_name = known_types::without_pointers(type_name);
        if !is_variant && (schema.always_matches() || schema.classify(type_name, self.is_human_readable)) {
            return false;
        }
        let decode = part.value_type.map(|(_, _, decode)| decode);
        let (pending, options, content, is_opaque) = Default::default();
        self.open.push(OpenPart { schema, type_name, is_variant, pending, decode, options, content, is_opaque });
        true
    }

    fn request(&mut self, request: &Request) -> bool {
        let Some(mut part) = self.open.pop() else { return false };
        let is_derived = part.is_variant
            || request.visitor.is_some_and(|visitor| visitor.is_derived_impl && visitor.value_name == part.type_name);
        let is_standard = |names| is_one_of(part.type_name, names);
        let children = match request.kind {
            NodeKind::Some if known_types::option_content(part.type_name).is_some() => Some(1),
            NodeKind::Sequence if is_standard(LISTS) || is_standard(SETS) => Some(1),
            NodeKind::Map if is_standard(MAPS) => Some(2),
            NodeKind::Tuple if is_derived || is_standard(TUPLES) => Some(request.len),
            NodeKind::Newtype if is_derived => Some(1),
            NodeKind::Unit | NodeKind::Struct | NodeKind::Enum if is_derived => Some(request.names.len()),
            _ => None,
        };

        match (children, request.visitor) {
            (None, _) => part.schema.record(SchemaKind::Opaque),
            (Some(_), Some(visitor)) if !request.names.is_empty() => part.pending = Some((request.kind, visitor)),
            (Some(children), visitor) => {
                let new = || SchemaShape::new(SchemaKind::Node(request.kind), repeat_n(&[][..], children));
                let shape = self.shared(&part, visitor).shape.get_or_init(new);
                part.schema.shape.get_or_init(|| *shape);
            }
        }
        part.is_opaque = children.is_none();
        match request.kind {
            NodeKind::Some => part.options = 1,
            kind => part.content = Some(kind),
        }
        self.open.push(part);
        children.is_some() || request.kind == NodeKind::Some
    }

    fn leave(&mut self, is_ok: bool) {
        let Some(part) = self.open.pop() else { return };
        // After an error, the type may not have had the chance to show its shape.
        if is_ok && self.shape(&part).is_none() {
            part.schema.record(SchemaKind::Opaque);
        }
        part.schema.summarize(part.type_name, self.is_human_readable);

        if !is_ok || !part.is_opaque || part.is_variant {
            return;
        }
        if let Some(decode) = part.decode {
            let new = || ScalarSchema { decode, is_option: part.options > 0, content: OnceLock::new() };
            let scalar = part.schema.scalar.get_or_init(new);
            // Nested options that end in `None` count as something other than a scalar.
            if let Some(kind) = part.content.or((part.options > 1).then_some(NodeKind::None)) {
                scalar.content.get_or_init(|| (kind, part.options));
            }
        } else if let Some(option) = self.open.last_mut() {
            (option.options, option.content, option.is_opaque) = (part.options.saturating_add(1), part.content, true);
        }
    }
}
