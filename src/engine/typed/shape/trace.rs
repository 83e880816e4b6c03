//! Builds the shape of a type from one [probe](super::probe) for each of its parts, once per process.

use super::probe::{self, Findings, PartKind, RunProbe};
use super::{Shape, ShapeField};
use crate::env::{Mutex, StdEnv};
use crate::typed::{EncodeKey, KeyWriter};
use serde::de::DeserializeOwned;
use std::any::TypeId;

/// Parts beyond these limits are unknown.
const DEPTH_MAX: usize = 128;
const PROBES_MAX: usize = 20_000;
/// The group of a single `u8`, which is the content of all strings.
const BYTE_GROUP: usize = 1;

/// A type, and whether tracing may drop its placeholders.
type ShapeKey = (TypeId, bool);

/// Never held while application code runs, so a simulated thread cannot be suspended with it.
static SHAPES: Mutex<StdEnv, Vec<(ShapeKey, &'static Shape)>> = Mutex::<StdEnv, _>::new(Vec::new());

impl Shape {
    /// With `may_drop`, tracing can run the destructor of an application type on a placeholder.
    pub(in crate::typed) fn of<V: DeserializeOwned>(may_drop: bool) -> &'static Shape {
        cached(typeid::of::<V>(), may_drop, |probe| std::mem::forget(V::deserialize(probe)))
    }
}

fn cached(id: TypeId, may_drop: bool, run: RunProbe) -> &'static Shape {
    if let Some((_, shape)) = SHAPES.lock().iter().find(|(other, _)| *other == (id, may_drop)) {
        return shape;
    }

    let byte = ShapeField { label: String::new(), kind: "u8".into(), content: 0 };
    let mut tracer = ShapeTracer { run, may_drop, groups: vec![Vec::new(), vec![byte]], known: Vec::new(), probes: 0 };
    let root = tracer.probe(&[]);
    tracer.append(0, "", &[], root);

    let mut encoded = KeyWriter::default();
    for group in &tracer.groups {
        (group.len() as u32).encode_key(&mut encoded);
        for field in group {
            field.label.encode_key(&mut encoded);
            field.kind.encode_key(&mut encoded);
            (field.content as u32).encode_key(&mut encoded);
        }
    }
    let shape = &*Box::leak(Box::new(Shape { groups: tracer.groups, encoded: encoded.as_ref().to_vec() }));
    SHAPES.lock().push(((id, may_drop), shape));
    shape
}

struct ShapeTracer {
    run: RunProbe,
    may_drop: bool,
    groups: Vec<Vec<ShapeField>>,
    /// The content group of each option, list and enum so far, by the type of its visitor.
    known: Vec<(TypeId, usize)>,
    probes: usize,
}

/// A field, element or variant: its label, its path, and what is there.
type Child = (String, Vec<usize>, Findings);

impl ShapeTracer {
    fn probe(&mut self, path: &[usize]) -> Findings {
        self.probes += 1;
        if self.probes > PROBES_MAX || path.len() > DEPTH_MAX {
            Findings::default()
        } else {
            probe::run(self.run, path, self.may_drop)
        }
    }

    /// Appends the fields of the part at `path` to `group`.
    fn append(&mut self, group: usize, label: &str, path: &[usize], findings: Findings) {
        let Some((part, visitor)) = findings.part else { return self.push(group, label, "unknown", 0) };
        let kind = match part {
            PartKind::Primitive(kind) => return self.push(group, label, kind, 0),
            PartKind::Bytes(kind) => return self.push(group, label, kind, BYTE_GROUP),
            PartKind::Tuple(_) | PartKind::Struct(_) => {
                for (name, path, findings) in self.children(path, part) {
                    self.append(group, &format!("{label}{name}"), &path, findings);
                }
                return;
            }
            PartKind::Container(kind, _) => kind,
            PartKind::Enum(_) => "enum",
        };
        if let Some((_, content)) = self.known.iter().find(|(other, _)| *other == visitor) {
            return self.push(group, label, kind, *content);
        }

        let content = self.push_with_content(group, label, kind);
        self.known.push((visitor, content));
        for (name, path, findings) in self.children(path, part) {
            let group = if kind == "enum" { self.push_with_content(content, &name, "variant") } else { content };
            self.append(group, "", &path, findings);
        }
    }

    fn children(&mut self, path: &[usize], part: PartKind) -> Vec<Child> {
        let (names, count) = match part {
            PartKind::Struct(names) | PartKind::Enum(names) => (names, names.len()),
            PartKind::Tuple(count) | PartKind::Container(_, count) => (&[][..], count),
            PartKind::Primitive(_) | PartKind::Bytes(_) => (&[][..], 0),
        };
        let mut children: Vec<Child> = Vec::new();
        for at in 0..count.min(PROBES_MAX) {
            let path = [path, &[at]].concat();
            let findings = self.probe(&path);
            match (names.get(at), children.last_mut()) {
                // Serde lists the aliases of a field or variant next to its name.
                (Some(alias), Some((label, _, previous))) if previous.member == findings.member => {
                    label.push('|');
                    label.push_str(alias);
                }
                (name, _) => children.push((name.map_or(String::new(), |name| format!(".{name}")), path, findings)),
            }
        }
        children
    }

    fn push(&mut self, group: usize, label: &str, kind: &str, content: usize) {
        self.groups[group].push(ShapeField { label: label.into(), kind: kind.into(), content });
    }

    fn push_with_content(&mut self, group: usize, label: &str, kind: &str) -> usize {
        let content = self.groups.len();
        self.groups.push(Vec::new());
        self.push(group, label, kind, content);
        content
    }
}
