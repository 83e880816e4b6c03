//! Builds the shape of one value, from what its type asks for while it is decoded.

use super::Shape;
use super::encoding::FieldKind;
use super::graph::{Field, Group, Layout, Name, ShapeGraph};
use crate::base::coding::Decoder;
use crate::env::{Mutex, StdEnv};
use crate::typed::trace::known_types;
use crate::typed::trace::postcard::{Decode, Input, decode};
use crate::typed::trace::{Names, NodeKind, ReadObserver, Request, Role, ValuePart, VisitorInfo};
use serde::de::DeserializeOwned;
use std::any::TypeId;

/// Options, lists and enums inside more than this many others are not traced, because tracing needs extra stack space.
const DEPTH_MAX: usize = 128;

/// The copies that must never be dropped. They stay reachable, so that a leak detector does not report them.
static KEPT_COPIES: Mutex<StdEnv, Vec<usize>> = Mutex::<StdEnv, _>::new(Vec::new());

impl Shape {
    pub(in crate::typed) fn of<V: DeserializeOwned>() -> &'static Shape {
        const {
            &Shape {
                id: typeid::of::<V>,
                keeps_copies: false,
                trace: |value| trace(value, |input, tracer| decode::<V>(input, tracer).map(drop)),
            }
        }
    }

    /// For a type whose `Drop` may have side effects.
    pub(in crate::typed) fn keeping_copies<V: DeserializeOwned>() -> &'static Shape {
        fn keep<V>(copy: V) {
            let address = Box::into_raw(Box::new(copy)).expose_provenance();
            KEPT_COPIES.lock().push(address);
        }
        const {
            &Shape {
                id: typeid::of::<V>,
                keeps_copies: std::mem::needs_drop::<V>(),
                trace: |value| {
                    trace(value, |input, tracer| {
                        decode::<V>(input, tracer).map(if std::mem::needs_drop::<V>() { keep } else { drop })
                    })
                },
            }
        }
    }
}

fn trace(value: &[u8], decode: Decode<()>) -> (ShapeGraph, bool) {
    let input = Input::new(value);
    let (decoded, mut builder) = input.observe(decode, || Builder {
        input: &input,
        graph: ShapeGraph::default(),
        known: Vec::new(),
        parts: Vec::new(),
        layouts: Vec::new(),
        depth: 0,
        varying: Vec::new(),
    });

    builder.graph.groups[0].layouts_max = 1;
    for group in builder.varying {
        builder.graph.groups[group].layouts_max = 0;
    }
    (builder.graph, decoded.is_ok())
}

struct Builder<'a> {
    input: &'a Input<'a>,
    graph: ShapeGraph,
    /// The content group of each option, list and enum so far, by its visitor. This ties up recursive types.
    known: Vec<((TypeId, FieldKind), usize)>,
    parts: Vec<OpenPart>,
    /// The first `depth` are being filled in, each for a group. The rest keep their buffers for the next element.
    layouts: Vec<(usize, Layout)>,
    depth: usize,
    /// The groups in which application code has chosen what to read after seeing data.
    varying: Vec<usize>,
}

#[derive(Default)]
struct OpenPart {
    /// The names of the field that it is, and its position in the layout.
    names: Names,
    position: usize,
    /// Without any `Box` or `Arc` around it. Empty for a variant.
    type_name: &'static str,
    /// The number of layouts that are open, including its own.
    depth: usize,
    ends_layout: bool,
    /// These describe its request.
    visitor: Option<&'static VisitorInfo>,
    members: Names,
    content: usize,
    offset: usize,
}

impl OpenPart {
    fn is_handwritten(&self) -> bool {
        self.visitor.is_some_and(|visitor| !visitor.is_from_serde)
    }

    fn runs_application_code(&self, request: &Request) -> bool {
        let name = self.type_name;
        let is_derived = request.visitor.is_some_and(|visitor| visitor.is_derived_impl && visitor.value_name == name);
        !is_derived && !name.is_empty() && !known_types::is_standard(name)
    }

    /// Returns the names of a field or variant.
    fn member(&self, position: usize) -> Names {
        match self.visitor.and_then(VisitorInfo::members) {
            Some(members) => members.get(position).map_or(&[], |member| member.names),
            None => self.members.get(position..).and_then(|rest| rest.get(..1)).unwrap_or(&[]),
        }
    }
}

impl Builder<'_> {
    fn layout(&mut self) -> &mut Layout {
        &mut self.layouts[self.depth - 1].1
    }

    fn start_layout(&mut self, group: usize, variant: u32, variant_names: Names) {
        if self.depth == self.layouts.len() {
            self.layouts.push(Default::default());
        }
        self.layouts[self.depth].0 = group;
        self.depth += 1;

        let layout = self.layout();
        layout.variant = variant;
        layout.gap = None;
        layout.fields.clear();
        layout.names.clear();
        layout.variant_names.clear();
        layout.variant_names.extend(variant_names.iter().copied().map(Name::from));
    }

    fn end_layout(&mut self) {
        self.depth -= 1;
        let (group, layout) = &mut self.layouts[self.depth];
        if let Some(gap) = layout.gap {
            layout.fields.truncate(gap);
            layout.names.retain(|name| name.1 < gap);
        }

        let known = self.graph.groups[*group].layouts_of(layout.variant);
        let layouts = &mut self.graph.groups[*group].layouts;
        // After an error, the other elements of a list already say what its layout is.
        if known.is_empty() || layout.gap.is_none() && !layouts[known.clone()].contains(layout) {
            layouts.insert(known.end, layout.clone());
            if !known.is_empty() {
                self.varying.push(*group);
            }
        }
    }

    fn note_varying(&mut self, group: usize) {
        if !self.varying.contains(&group) {
            self.varying.push(group);
        }
    }

    fn content_group(&mut self, kind: FieldKind, request: &Request) -> usize {
        let key = request.visitor.map_or((TypeId::of::<u8>(), FieldKind::List), |visitor| (visitor.id, kind));
        if let Some((_, group)) = self.known.iter().find(|known| known.0 == key) {
            return *group;
        }

        let variants = request.names.iter().copied().map(Name::from).collect();
        let mut group = Group { layouts: Vec::new(), variants, layouts_max: 1 };
        if request.visitor.is_none() {
            group.layouts.push(Layout { fields: vec![Field { kind: FieldKind::U8, content: 0 }], ..Layout::default() });
        }
        self.known.push((key, self.graph.groups.len()));
        self.graph.groups.push(group);
        self.graph.groups.len() - 1
    }

    fn start_variant(&mut self, parent: &OpenPart) {
        let variant = Decoder::new(&self.input.bytes[parent.offset..]).varint().unwrap_or(0) as u32;
        let members = parent.visitor.and_then(VisitorInfo::members);
        let variants = members.map_or(parent.members.len(), <[_]>::len);
        self.graph.groups[parent.content].layouts_max = variants;
        if parent.is_handwritten() || variant as usize >= variants {
            self.note_varying(parent.content);
        }
        self.start_layout(parent.content, variant, parent.member(variant as usize));
    }
}

impl ReadObserver for Builder<'_> {
    fn enter(&mut self, part: &ValuePart) -> bool {
        let outer = self.parts.last().map_or("", |parent| parent.type_name);
        let type_name =
            part.value_type.map_or_else(|| known_types::option_content(outer).unwrap_or(""), |(_, name, _)| name);
        let mut open = OpenPart { type_name: known_types::without_pointers(type_name), ..OpenPart::default() };
        let Some(parent) = self.parts.pop() else {
            self.start_layout(0, 0, &[]);
            self.parts.push(OpenPart { depth: 1, ends_layout: true, ..open });
            return true;
        };

        match part.role {
            Role::Variant(_) => self.start_variant(&parent),
            Role::Value | Role::ValueAfterKey => {}
            _ if parent.content != 0 => self.start_layout(parent.content, 0, &[]),
            Role::Element(position) => open.names = parent.member(position),
            Role::Content | Role::Key => {}
        }
        let is_later_field = parent.content == 0 && matches!(part.role, Role::Element(1..));
        if parent.is_handwritten() && (is_later_field || part.role == Role::ValueAfterKey) {
            self.note_varying(self.layouts[self.depth - 1].0);
        }

        open.position = self.layout().fields.len();
        open.depth = self.depth;
        open.ends_layout = self.depth > parent.depth && part.role != Role::Key;
        self.parts.extend([parent, open]);
        true
    }

    fn request(&mut self, request: &Request) -> bool {
        let mut content = 0;
        if let Some(kind) = FieldKind::of(request.kind) {
            if kind == FieldKind::Enum || kind.encoding() == super::Encoding::Count {
                content = self.content_group(kind, request);
            }
            self.layout().fields.push(Field { kind, content });
        }

        if let Some(part) = self.parts.last_mut() {
            self.graph.runs_application_code = self.graph.runs_application_code || part.runs_application_code(request);
            part.visitor = request.visitor;
            part.members = if request.kind == NodeKind::Tuple { &[] } else { request.names };
            part.content = content;
            part.offset = self.input.offset.get();
        }
        content == 0 || self.depth <= DEPTH_MAX
    }

    fn leave(&mut self, is_ok: bool) {
        let Some(part) = self.parts.pop() else { return };
        // This ends a map entry whose value was never read.
        while self.depth > part.depth {
            self.layout().gap = Some(0);
            self.end_layout();
        }

        let layout = self.layout();
        // The rest of the layout is unknown, even if the type carries on with a default.
        if !is_ok {
            layout.gap.get_or_insert(layout.fields.len());
        }
        if layout.fields.len() > part.position {
            layout.names.extend(part.names.iter().map(|name| (Name::from(*name), part.position)));
        }
        if part.ends_layout {
            self.end_layout();
        }
    }
}
