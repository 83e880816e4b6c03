//! Builds the shape of one value, from what its type asks for while it is decoded.
//!
//! A trace with a guide must not run application code. Whether a type is derived shows only after it has been entered,
//! so the trace fails before each type that the guide does not show to be derived. It then starts over without the
//! field that has failed, whose length it takes from the guide.
//!
//! A guide can be mistaken, because code changes, and because neither 0.4.0 nor `Serialize` tells who reads a struct.
//! Such a type is unwound at its first request. To carry on could deadlock on a lock that the caller holds, and so
//! could an error, which the type may replace by a default. Programs that have run on 0.4.0 tolerate unwinding at this
//! point.

use super::emit::emit;
use super::encoding::FieldKind;
use super::graph::{Field, Group, Layout, Name, ShapeGraph};
use super::{EmittedParts, Shape, Trace, TraceLimits};
use crate::base::coding::Decoder;
use crate::typed::fingerprint::{self, LayoutHasher};
use crate::typed::trace::known_types;
use crate::typed::trace::postcard::{Input, decode};
use crate::typed::trace::{
    Names, NodeKind, ReadObserver, Request, Role, Tracer, ValuePart, VisitorInfo, without_arguments,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::any::TypeId;
use std::mem::{ManuallyDrop, needs_drop};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

/// The payload with which a trace leaves application code.
struct Stopped;

impl Shape {
    pub(in crate::typed) fn of<V: Serialize + DeserializeOwned, const IS_UNCHECKED: bool>() -> &'static Shape {
        const {
            &Shape {
                id: typeid::of::<V>,
                is_unchecked: IS_UNCHECKED,
                trace: |value, limits| {
                    trace(value, limits, IS_UNCHECKED && needs_drop::<V>(), &|input, tracer| {
                        let copy = ManuallyDrop::new(decode::<V>(input, tracer).ok()?);
                        let emitted = if limits.is_lenient { emit(&*copy) } else { ShapeGraph::default() };
                        if !IS_UNCHECKED {
                            drop(ManuallyDrop::into_inner(copy));
                        }
                        Some(emitted)
                    })
                },
                fingerprint: |value| {
                    let hasher = LayoutHasher::default();
                    fingerprint::decode::<V>(value, &hasher).ok().and_then(|_| hasher.fingerprint())
                },
            }
        }
    }
}

impl EmittedParts {
    pub(in crate::typed) fn of(value: &impl Serialize) -> EmittedParts {
        EmittedParts(emit(value))
    }
}

/// Decodes a value, and returns [`Trace::emitted`] if that succeeds.
type Decode<'d> = &'d dyn for<'a> Fn(&'a Input<'a>, &'a Tracer<dyn ReadObserver + 'a>) -> Option<ShapeGraph>;

fn trace(value: &[u8], limits: TraceLimits<'_>, keeps_copies: bool, decode: Decode<'_>) -> Trace {
    let TraceLimits { guide, depth_max, is_lenient } = limits;
    let input = Input::new(value);
    let mut skipped = Vec::new();
    loop {
        let new = || Builder {
            input: &input,
            graph: ShapeGraph::default(),
            known: Vec::new(),
            parts: Vec::new(),
            layouts: Vec::new(),
            depth: 0,
            varying: Vec::new(),
            guide,
            depth_max,
            is_lenient,
            is_too_deep: false,
            keeps_copies,
            skipped: &skipped,
            failed_field: None,
            is_stopped: !skipped.is_empty(),
        };
        let tracer = || Tracer { is_guided: guide.is_some(), ..Tracer::new(new()) };
        let (emitted, mut builder) = input.observe(tracer, |input, tracer| {
            catch_unwind(AssertUnwindSafe(|| decode(input, tracer)))
                .unwrap_or_else(|payload| if payload.is::<Stopped>() { None } else { resume_unwind(payload) })
        });
        while !builder.parts.is_empty() {
            builder.leave(false);
        }
        let Builder { graph: mut parts, varying, failed_field, is_stopped, is_too_deep, .. } = builder;

        parts.groups[0].layouts_max = 1;
        for group in varying {
            parts.groups[group].layouts_max = 0;
        }
        let may_go_on = is_stopped && guide.is_some_and(|guide| !guide.conflicts_with(&parts));
        match failed_field.filter(|field| may_go_on && !skipped.contains(field)) {
            Some(field) => skipped.push(field),
            None => {
                let is_decoded = emitted.is_some();
                return Trace { parts, emitted: emitted.unwrap_or_default(), is_decoded, is_stopped, is_too_deep };
            }
        }
    }
}

/// A field of a derived struct, by its visitor and position.
type FieldId = (TypeId, usize);

struct Builder<'a> {
    input: &'a Input<'a>,
    graph: ShapeGraph,
    /// The content group of each option, list and enum so far, by its visitor. This ties up recursive types.
    known: Vec<((TypeId, FieldKind), usize)>,
    parts: Vec<OpenPart>,
    /// The first `depth` are being filled in, each for a group and with its counterpart in the guide. The rest keep
    /// their buffers for the next element.
    layouts: Vec<(usize, Layout, Option<&'a Layout>)>,
    depth: usize,
    /// The groups in which application code has chosen what to read after seeing data.
    varying: Vec<usize>,
    guide: Option<&'a ShapeGraph>,
    depth_max: usize,
    is_lenient: bool,
    is_too_deep: bool,
    keeps_copies: bool,
    /// The fields in which earlier passes have ended.
    skipped: &'a [FieldId],
    /// The innermost field in which this pass has ended, and that is not the last of its struct.
    failed_field: Option<FieldId>,
    is_stopped: bool,
}

#[derive(Default)]
struct OpenPart {
    /// The names of the field that it is, and its position in the layout.
    names: Names,
    position: usize,
    /// Set if it is a field of a derived struct, and others follow.
    field: Option<FieldId>,
    /// Without any `Box` or `Arc` around it. Empty for a variant.
    type_name: &'static str,
    /// The number of layouts that are open, including its own.
    depth: usize,
    ends_layout: bool,
    /// True if its visitor may choose what to read after seeing data.
    is_varying: bool,
    /// These describe its request.
    visitor: Option<&'static VisitorInfo>,
    members: Names,
    len: usize,
    content: usize,
    offset: usize,
}

impl OpenPart {
    fn is_handwritten(&self) -> bool {
        self.visitor.is_some_and(|visitor| !visitor.has_fixed_layout)
    }

    fn runs_application_code(&self, request: &Request) -> bool {
        let name = self.type_name;
        let is_derived = request.visitor.is_some_and(|visitor| visitor.is_derived_impl && visitor.value_name == name);
        !is_derived && !name.is_empty() && !known_types::is_standard(name)
    }

    /// Returns a name of its type that survives a move to another module.
    fn short_type_name(&self) -> &'static str {
        without_arguments(self.type_name).rsplit("::").next().unwrap_or("")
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
        let guide_group = match self.layouts[..self.depth].last() {
            None => Some(0),
            Some((_, outer, guide)) => {
                let field = outer.fields.len().checked_sub(1).and_then(|at| (*guide)?.known_fields().get(at));
                field.map(|field| field.content).filter(|content| *content != 0)
            }
        };
        self.layouts[self.depth].0 = group;
        self.layouts[self.depth].2 = self.guide.and_then(|guide| guide.groups[guide_group?].layout(variant));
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
        let (group, layout, _) = &mut self.layouts[self.depth];
        if self.graph.groups[*group].insert(layout) {
            self.varying.push(*group);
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
            group.layouts.push(Layout::byte());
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
        if variant as usize >= variants {
            self.note_varying(parent.content);
        }
        self.start_layout(parent.content, variant, parent.member(variant as usize));
    }

    /// Returns true if the guide has an enum or a struct where the innermost part starts.
    fn has_members_in_guide(&self) -> bool {
        let (_, layout, Some(guide)) = &self.layouts[self.depth - 1] else { return false };
        if layout.fields.iter().zip(&guide.fields).any(|(ours, theirs)| !ours.kind.is_like(theirs.kind)) {
            return false;
        }
        let position = layout.fields.len();
        let outer = self.parts.iter().filter(|part| (part.depth, part.position) == (self.depth, position));
        let is_inner = |name: &str| !outer.clone().any(|part| part.names.contains(&name));
        guide.known_fields().get(position).is_some_and(|field| {
            field.kind == FieldKind::Enum || guide.names.iter().any(|(name, at)| *at == position && is_inner(name))
        })
    }

    /// Takes a field of the current struct from the guide instead of the input, if the guide shows where it ends.
    fn copy_field(&mut self, position: usize) -> Option<()> {
        let (_, layout, guide) = &self.layouts[self.depth - 1];
        let guide = (*guide)?;
        let start = layout.fields.len();
        let next = self.parts.last()?.member(position + 1);
        let mut ends =
            guide.names.iter().filter(|(name, at)| *at > start && next.contains(&&**name)).map(|name| name.1);
        let end = ends.next().filter(|end| ends.all(|other| other == *end))?;
        let fields = guide.known_fields().get(start..=end)?.split_last()?.1;

        let rest = self.guide?.skip(fields, &self.input.bytes[self.input.offset.get()..], |_, _| {}).ok()?;
        self.input.offset.set(self.input.bytes.len() - rest.len());
        let unknown = self.graph.groups.len();
        self.graph.groups.push(Group::default());
        let copy = |field: &Field| Field { content: if field.content == 0 { 0 } else { unknown }, ..*field };
        self.layout().fields.extend(fields.iter().map(copy));
        Some(())
    }
}

fn insert(names: &mut Vec<Name>, name: Name) {
    if !name.is_empty() && !names.contains(&name) {
        names.push(name);
    }
}

impl ReadObserver for Builder<'_> {
    fn enter(&mut self, part: &ValuePart) -> bool {
        let outer = self.parts.last().map_or("", |parent| parent.type_name);
        let type_name =
            part.value_type.map_or_else(|| known_types::option_content(outer).unwrap_or(""), |(_, name, _)| name);
        let mut open = OpenPart { type_name: known_types::without_pointers(type_name), ..OpenPart::default() };
        let Some(mut parent) = self.parts.pop() else {
            self.start_layout(0, 0, &[]);
            self.parts.push(OpenPart { depth: 1, ends_layout: true, ..open });
            return true;
        };

        match part.role {
            Role::Variant(_) => self.start_variant(&parent),
            Role::Value | Role::ValueAfterKey => {}
            _ if parent.content != 0 => self.start_layout(parent.content, 0, &[]),
            Role::Element(position) => {
                open.names = parent.member(position);
                let is_followed = self.guide.is_some() && !parent.member(position + 1).is_empty();
                open.field = if is_followed { parent.visitor.map(|visitor| (visitor.id, position)) } else { None };
            }
            Role::Content | Role::Key => {}
        }
        // The first field counts too, because it may be a tag that tells the visitor to read no others.
        if parent.is_handwritten() && (parent.len > 1 || matches!(part.role, Role::ValueAfterKey | Role::Variant(_))) {
            parent.is_varying = true;
            self.note_varying(self.layouts[self.depth - 1].0);
        }

        open.position = self.layout().fields.len();
        open.depth = self.depth;
        open.ends_layout = self.depth > parent.depth && part.role != Role::Key;
        self.parts.extend([parent, open]);
        true
    }

    fn request(&mut self, request: &Request) -> bool {
        if self.guide.is_some() && self.parts.last().is_some_and(|part| part.runs_application_code(request)) {
            self.is_stopped = true;
            resume_unwind(Box::new(Stopped));
        }

        let mut content = 0;
        if let Some(kind) = FieldKind::of(request.kind) {
            if kind.has_content() {
                content = self.content_group(kind, request);
            }
            self.layout().fields.push(Field { kind, content });
        }

        if let Some(part) = self.parts.last_mut() {
            let name = || Name::from(part.short_type_name());
            if part.runs_application_code(request) {
                insert(&mut self.graph.application_types, name());
            } else if request.names.is_empty() && request.visitor.is_some_and(|visitor| visitor.is_derived_impl) {
                insert(&mut self.graph.derived_types, name());
            }
            part.visitor = request.visitor;
            part.members = if request.kind == NodeKind::Tuple { &[] } else { request.names };
            part.len = request.len.max(request.names.len());
            part.content = content;
            part.offset = self.input.offset.get();
        }
        // With a guide, the parts inside must get the chance to stop.
        let is_traced = content == 0 || self.depth <= self.depth_max || self.guide.is_some();
        self.is_too_deep |= !is_traced;
        is_traced
    }

    fn leave(&mut self, is_ok: bool) {
        let Some(part) = self.parts.pop() else { return };
        // This ends a map entry whose value was never read.
        while self.depth > part.depth {
            self.layout().gap = Some(0);
            self.layout().end_at_gap();
            self.end_layout();
        }

        if !is_ok {
            self.failed_field = self.failed_field.or(part.field);
        }

        let is_lenient = self.is_lenient;
        let layout = self.layout();
        // The rest of the layout is unknown, even if the type carries on with a default.
        if !is_ok {
            layout.gap.get_or_insert(layout.fields.len());
        }
        if is_lenient && part.is_varying {
            layout.gap = Some(layout.gap.unwrap_or(usize::MAX).min(part.position));
        }
        // The fields after such a visitor stay, because they can be compared from the end.
        if !is_lenient || part.is_varying || !is_ok {
            layout.end_at_gap();
        }
        if layout.fields.len() > part.position {
            layout.names.extend(part.names.iter().map(|name| (Name::from(*name), part.position)));
        }
        if part.ends_layout {
            self.end_layout();
        }
    }

    fn stops(&mut self) -> bool {
        let (Some(guide), Some(part)) = (self.guide, self.parts.last()) else { return false };
        if known_types::is_standard(part.type_name) {
            return false;
        }
        // A later stop would drop this part.
        let must_be_kept = self.keeps_copies && self.parts.len() > 1;
        let is_in = |names: &[Name]| names.iter().any(|name| name == part.short_type_name());
        let is_derived =
            !is_in(&guide.application_types) && (is_in(&guide.derived_types) || self.has_members_in_guide());
        // Without unwinding, there would be no way out if the guide is mistaken.
        let stops = self.depth > self.depth_max || must_be_kept || !is_derived || !cfg!(panic = "unwind");
        self.is_stopped |= stops;
        stops
    }

    fn skips_field(&mut self, position: usize) -> bool {
        let field = self.parts.last().and_then(|parent| Some((parent.visitor?.id, position)));
        field.is_some_and(|field| self.skipped.contains(&field)) && self.copy_field(position).is_some()
    }
}
