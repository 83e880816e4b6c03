//! Builds the shape of one value from what its `Serialize` emits, for writes that must not run `Deserialize`.
//!
//! This shows less than a [trace](super::trace): no aliases, no unused variants, and not which code is handwritten.
//! **Checked by** `a_value_emits_the_parts_that_it_is_read_by`.

use super::encoding::FieldKind;
use super::graph::{Field, Group, Layout, ShapeGraph};
use crate::typed::trace::{Inspector, NodeData, NodeKind, inspect};
use serde::Serialize;
use std::any::TypeId;

/// Returns the parts that `value` uses.
pub(super) fn emit<V: Serialize>(value: &V) -> ShapeGraph {
    let graph = ShapeGraph { application_types: vec!["".into()], is_emitted: true, ..ShapeGraph::default() };
    let mut builder = Builder { graph, known: Vec::new(), open: vec![(0, Layout::default())] };
    builder.graph.groups[0].layouts_max = 1;
    builder.visit(value);
    builder.end_layout();
    builder.graph
}

struct Builder {
    graph: ShapeGraph,
    /// The content group of each option, list and enum so far, by its type. This ties up recursive types.
    known: Vec<((TypeId, FieldKind), usize)>,
    /// The layouts that are being filled in, each with its group.
    open: Vec<(usize, Layout)>,
}

impl Builder {
    fn visit<T: Serialize + ?Sized>(&mut self, value: &T) {
        let depth = self.open.len();
        let mut node = Node { builder: self, id: typeid::of::<T>(), depth, content: 0, is_map: false };
        if inspect(value, &mut node).is_err() {
            node.omitted("");
        }
        while self.open.len() > depth {
            self.end_layout();
        }
    }

    fn layout(&mut self) -> &mut Layout {
        &mut self.open.last_mut().expect("the whole value is open").1
    }

    fn end_layout(&mut self) {
        let (group, mut layout) = self.open.pop().expect("the layout has been started");
        layout.end_at_gap();
        self.graph.groups[group].insert(&layout);
    }

    fn content_group(&mut self, id: TypeId, kind: FieldKind) -> usize {
        if let Some((_, group)) = self.known.iter().find(|known| known.0 == (id, kind)) {
            return *group;
        }
        self.known.push(((id, kind), self.graph.groups.len()));
        let layouts_max = if kind == FieldKind::Enum { usize::MAX } else { 1 };
        self.graph.groups.push(Group { layouts_max, ..Group::default() });
        self.graph.groups.len() - 1
    }
}

struct Node<'a> {
    builder: &'a mut Builder,
    id: TypeId,
    /// The number of layouts that are open around it.
    depth: usize,
    /// The group of its elements, if it is an option, a list or a map.
    content: usize,
    is_map: bool,
}

impl Node<'_> {
    /// Returns the position of the child, and whether it completes an element.
    fn enter(&mut self) -> (usize, bool) {
        let starts_element = self.content != 0 && self.builder.open.len() == self.depth;
        if starts_element {
            self.builder.open.push((self.content, Layout::default()));
        }
        (self.builder.layout().fields.len(), self.content != 0 && !(self.is_map && starts_element))
    }

    fn leave(&mut self, field: &'static str, (position, ends_element): (usize, bool)) {
        let layout = self.builder.layout();
        if !field.is_empty() && layout.fields.len() > position {
            layout.names.push((field.into(), position));
        }
        if ends_element {
            self.builder.end_layout();
        }
    }
}

impl Inspector for Node<'_> {
    const IS_HUMAN_READABLE: bool = false;

    fn node(&mut self, node: NodeKind, data: NodeData<'_>) {
        let is_variant = matches!(data, NodeData::Variant { .. });
        let Some(kind) = FieldKind::of(if is_variant { NodeKind::Enum } else { node }) else { return };
        let content = if kind.has_content() { self.builder.content_group(self.id, kind) } else { 0 };
        self.builder.layout().fields.push(Field { kind, content });

        if let NodeData::Variant { index, name } = data {
            let layout = Layout { variant: index, variant_names: vec![name.into()], ..Layout::default() };
            self.builder.open.push((content, layout));
        } else if matches!(node, NodeKind::Char | NodeKind::String | NodeKind::Bytes) {
            self.builder.graph.groups[content].insert(&Layout::byte());
        } else {
            (self.content, self.is_map) = (content, node == NodeKind::Map);
        }
    }

    fn child<T: Serialize + ?Sized>(&mut self, field: &'static str, value: &T) {
        let child = self.enter();
        self.builder.visit(value);
        self.leave(field, child);
    }

    fn omitted(&mut self, _: &'static str) {
        let layout = self.builder.layout();
        layout.gap.get_or_insert(layout.fields.len());
    }
}
