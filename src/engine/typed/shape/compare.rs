//! Compares two shapes without looking at any data.
//!
//! Names are not stored in values, so a new name is harmless. A name that both shapes have in different positions is not.

use super::{Shape, ShapeField};

pub(super) struct ShapeDiff<'a> {
    old: &'a Shape,
    new: &'a Shape,
    /// The pairs of groups that have been compared, which ends the descent into a recursive type.
    visited: Vec<(usize, usize)>,
    /// Describes the first incompatible change.
    pub(super) first: Option<String>,
    /// The old groups whose data would end up under another field's or variant's name.
    pub(super) reordered: Vec<usize>,
}

impl<'a> ShapeDiff<'a> {
    pub(super) fn between(old: &'a Shape, new: &'a Shape) -> ShapeDiff<'a> {
        let mut diff = ShapeDiff { old, new, visited: Vec::new(), first: None, reordered: Vec::new() };
        diff.compare(0, 0, "value", false);
        diff
    }

    fn compare(&mut self, old_group: usize, new_group: usize, path: &str, is_enum: bool) {
        if self.visited.contains(&(old_group, new_group)) {
            return;
        }
        self.visited.push((old_group, new_group));

        let (mut old, mut new) = (&self.old.groups[old_group][..], &self.new.groups[new_group][..]);
        // An unknown part may stand for any number of fields, so the positions after it cannot be matched.
        if let Some(end) = old.iter().zip(new).position(|(a, b)| (a.kind == "unknown") != (b.kind == "unknown")) {
            (old, new) = (&old[..end], &new[..end]);
        }

        let mut seen = Vec::new();
        for name in old.iter().flat_map(names) {
            if seen.contains(&name) {
                continue;
            }
            seen.push(name);
            let (before, after) = (positions(old, name), positions(new, name));
            if is_subset(&before, &after) || is_subset(&after, &before) {
                continue;
            }
            self.first.get_or_insert_with(|| format!("`{name}` has changed its position in `{path}`"));
            if is_enum {
                self.reordered.extend(before.iter().chain(&after).filter_map(|at| Some(old.get(*at)?.content)));
            } else {
                self.reordered.push(old_group);
            }
        }

        for (before, after) in old.iter().zip(new) {
            let path = format!("{path}{}", after.label);
            if encoding(&before.kind) != encoding(&after.kind) {
                self.first.get_or_insert_with(|| format!("`{path}` has {} in place of {}", after.kind, before.kind));
                // Unnamed fields can only be seen to have traded places by their kinds.
                if old.iter().zip(new).any(|(a, b)| a.kind == after.kind && b.kind == before.kind) {
                    self.reordered.push(old_group);
                }
            } else if before.content != 0 {
                self.compare(before.content, after.content, &path, before.kind == "enum");
            }
        }

        if !is_enum && let Some(field) = new.get(old.len()).or(old.get(new.len())) {
            let change = if new.len() > old.len() { "added" } else { "removed" };
            self.first.get_or_insert_with(|| format!("the {} at `{path}{}` was {change}", field.kind, field.label));
        }
    }
}

/// Groups the kinds that encode equal values as equal bytes.
pub(super) fn encoding(kind: &str) -> &str {
    match kind {
        "u16" | "u32" | "u64" | "u128" => "varint",
        "i16" | "i32" | "i64" | "i128" => "zigzag",
        "string" | "char" => "list",
        other => other,
    }
}

fn names(field: &ShapeField) -> impl Iterator<Item = &str> {
    field.label.split(['.', '|']).skip(1)
}

fn positions(fields: &[ShapeField], name: &str) -> Vec<usize> {
    (0..fields.len()).filter(|at| names(&fields[*at]).any(|other| other == name)).collect()
}

fn is_subset(part: &[usize], sorted: &[usize]) -> bool {
    part.iter().all(|at| sorted.binary_search(at).is_ok())
}
