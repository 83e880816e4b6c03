//! [`Merge`]: adds the parts of one shape to another, and notes where they contradict each other.
//!
//! Names are not stored in values, so a new name is harmless. A name that both shapes have in different positions is not.

use super::graph::{Field, Group, Layout, Name, ShapeGraph};
use crate::base::sort::SharedSort;
use crate::base::sorted_map::SortedSet;
use std::borrow::Cow;

/// A variant with this many layouts accepts any other, so that a type cannot make the record grow with its data.
const LAYOUTS_MAX: usize = 64;

pub(super) struct Merge<'a> {
    /// Borrowed unless it has changed.
    pub(super) graph: Cow<'a, ShapeGraph>,
    pub(super) adds_layouts: bool,
    /// Describes the first contradiction. The graph has both layouts.
    pub(super) conflict: Option<String>,
    /// True if data would end up under another field's or variant's name.
    pub(super) is_reordered: bool,
    new: &'a ShapeGraph,
    /// The pairs of old and new groups that have been merged, which ends the descent into a recursive type.
    visited: Vec<(usize, usize)>,
    path: Vec<&'a str>,
}

enum Difference<'a> {
    Moved(Name),
    /// The position of the new field, what has changed, and whether it has traded places with another.
    Changed(&'a Layout, usize, String, bool),
}

impl ShapeGraph {
    /// Returns the parts of both graphs, even if they contradict each other.
    pub(in crate::typed) fn union(&self, new: &ShapeGraph) -> ShapeGraph {
        Merge::of(self, new).graph.into_owned()
    }

    pub(in crate::typed) fn conflicts_with(&self, new: &ShapeGraph) -> bool {
        Merge::of(self, new).conflict.is_some()
    }

    /// Returns the union with the record of a writer that may not have seen all of this one, or their contradiction.
    /// If that writer's type `may_vary`, it could have written either layout.
    pub(in crate::typed) fn extended_by(&self, new: &ShapeGraph, may_vary: bool) -> Result<ShapeGraph, String> {
        let Merge { graph, conflict, .. } = Merge::of(self, new);
        match conflict {
            Some(_) if new.is_emitted => Ok(ShapeGraph { is_disputed: true, ..graph.into_owned() }),
            Some(conflict) if !may_vary => Err(conflict),
            _ => Ok(graph.into_owned()),
        }
    }

    /// Returns the graph without the layouts of `reader`, wherever a variant has others too.
    pub(super) fn rivals_of(&self, reader: &ShapeGraph) -> ShapeGraph {
        let mut rivals = self.clone();
        for (old_group, new_group) in Merge::of(self, reader).visited {
            let (Some(old), new) = (rivals.groups.get_mut(old_group), &reader.groups[new_group]) else { continue };
            let is_rival = |layout: &Layout| {
                new.layouts_of(layout.variant).all(|at| difference(old, layout, new, &new.layouts[at]).is_some())
            };
            let is_kept = |layout: &&Layout| {
                is_rival(layout) || !old.layouts[old.layouts_of(layout.variant)].iter().any(is_rival)
            };
            old.layouts = old.layouts.iter().filter(is_kept).cloned().collect();
        }
        rivals
    }
}

impl<'a> Merge<'a> {
    pub(super) fn of(old: &'a ShapeGraph, new: &'a ShapeGraph) -> Merge<'a> {
        let (visited, path) = (Vec::new(), vec!["value"]);
        let graph = Cow::Borrowed(old);
        let mut merge = Merge { graph, adds_layouts: false, conflict: None, is_reordered: false, new, visited, path };
        merge.groups(0, 0);
        for name in missing_from(&old.application_types, &new.application_types) {
            merge.graph.to_mut().application_types.push(name);
        }
        for name in missing_from(&old.derived_types, &new.derived_types) {
            merge.graph.to_mut().derived_types.push(name);
        }
        if new.is_sampled && !old.is_sampled {
            merge.graph.to_mut().is_sampled = true;
        }
        if new.is_disputed && !old.is_disputed {
            merge.graph.to_mut().is_disputed = true;
        }
        if new.is_emitted && !old.is_emitted && merge.adds_layouts {
            merge.graph.to_mut().is_emitted = true;
        }
        merge
    }

    pub(super) fn has_changed(&self) -> bool {
        matches!(self.graph, Cow::Owned(_))
    }

    /// Returns true if the new graph has different types in places that share one in the old graph.
    pub(super) fn splits_group(&self) -> bool {
        let old_groups = SortedSet::from_iter(self.visited.iter().map(|pair| pair.0));
        old_groups.len() < self.visited.len()
    }

    fn groups(&mut self, old_group: usize, new_group: usize) {
        if self.visited.contains(&(old_group, new_group)) {
            return;
        }
        self.visited.push((old_group, new_group));

        let new = &self.new.groups[new_group];
        for layouts in new.layouts.chunk_by(|a, b| a.variant == b.variant) {
            self.path.extend(layouts[0].variant_names.first().map(Name::as_ref));
            self.variant(old_group, new, layouts);
            self.path.truncate(self.path.len() - layouts[0].variant_names.len().min(1));
        }

        let old = &self.graph.groups[old_group];
        let variants = missing_from(&old.variants, &new.variants);
        if !variants.is_empty() {
            self.graph.to_mut().groups[old_group].variants.extend(variants);
        }
    }

    /// Merges the new `layouts` of one variant.
    fn variant(&mut self, group: usize, new: &Group, layouts: &'a [Layout]) {
        let find = |old: &Group, layout: &Layout| {
            old.layouts_of(layout.variant).find(|at| difference(old, &old.layouts[*at], new, layout).is_none())
        };
        let old = &self.graph.groups[group];
        let known = old.layouts_of(layouts[0].variant);

        // A type that has one of the old layouts and also others chooses between them by the data.
        if !known.is_empty() && layouts.iter().all(|layout| find(old, layout).is_none()) {
            let first = old.layouts[known.start].clone();
            self.note(difference(old, &first, new, &layouts[0]));
            self.contents(&first, &layouts[0]);
        }

        for layout in layouts {
            let old = &self.graph.groups[group];
            match find(old, layout) {
                Some(at) if old.layouts_of(layout.variant).len() == 1 && fills_gap(&old.layouts[at], layout) => {
                    let partial = self.graph.to_mut().groups[group].layouts.remove(at);
                    self.contents(&partial, layout);
                    self.add(group, new, layout);
                }
                Some(at) => self.extend(group, at, layout, !new.variants.is_empty()),
                None => self.add(group, new, layout),
            }
        }
    }

    /// Adds the names and contents of `new` to the layout that it matches. Only the names of all variants can show that
    /// one has been renamed rather than replaced.
    fn extend(&mut self, group: usize, at: usize, new: &'a Layout, has_all_variants: bool) {
        let old = &self.graph.groups[group].layouts[at];
        let contents = paired_contents(old, new);
        let names = if old.gap.or(new.gap).is_none() { missing_from(&old.names, &new.names) } else { Vec::new() };
        let variant_names = missing_from(&old.variant_names, if has_all_variants { &new.variant_names } else { &[] });
        if !names.is_empty() || !variant_names.is_empty() {
            let old = &mut self.graph.to_mut().groups[group].layouts[at];
            old.names.extend(names);
            old.variant_names.extend(variant_names);
        }
        self.descend(new, contents);
    }

    fn contents(&mut self, old: &Layout, new: &'a Layout) {
        self.descend(new, paired_contents(old, new));
    }

    fn descend(&mut self, new: &'a Layout, contents: Vec<(usize, usize)>) {
        for (old_content, position) in contents {
            let depth = self.path.len();
            self.path.extend(name_at(new, position));
            self.groups(old_content, new.fields[position].content);
            self.path.truncate(depth);
        }
    }

    fn add(&mut self, group: usize, new: &Group, layout: &'a Layout) {
        self.share_contents(group, layout);
        let mut layout = layout.clone();
        for field in layout.fields.iter_mut().filter(|field| field.content != 0) {
            field.content = self.counterpart(field.content);
        }

        self.adds_layouts = true;
        let old = &mut self.graph.to_mut().groups[group];
        let known = old.layouts_of(layout.variant);
        let is_steady = known.is_empty() && (old.layouts.is_empty() || old.layouts_max == new.layouts_max);
        old.layouts_max = if is_steady { new.layouts_max } else { 0 };
        if known.len() >= LAYOUTS_MAX {
            layout = Layout { variant: layout.variant, gap: Some(0), ..Layout::default() };
        }
        old.layouts.insert(known.end, layout);
    }

    /// Gives a new layout the content groups of the others as far as they start alike, because a
    /// [fingerprint](crate::typed::fingerprint) knows an element only by the fields before it.
    fn share_contents(&mut self, group: usize, layout: &'a Layout) {
        let old = &self.graph.groups[group];
        let mut contents = Vec::new();
        for other in &old.layouts[old.layouts_of(layout.variant)] {
            let pairs = other.known_fields().iter().zip(layout.known_fields()).enumerate();
            let alike = pairs.take_while(|(_, (old, new))| old.kind == new.kind);
            contents.extend(alike.filter(|(_, (old, _))| old.content != 0).map(|(at, (old, _))| (old.content, at)));
        }

        // The layouts are known to differ, so a difference inside them is no new contradiction.
        let before = (self.conflict.take(), self.is_reordered);
        self.descend(layout, contents);
        (self.conflict, self.is_reordered) = before;
    }

    /// Returns the old group for a new one, which it creates if necessary.
    fn counterpart(&mut self, new_group: usize) -> usize {
        if let Some((old_group, _)) = self.visited.iter().find(|pair| pair.1 == new_group) {
            return *old_group;
        }
        let old_group = self.graph.groups.len();
        self.graph.to_mut().groups.push(Group::default());
        self.groups(old_group, new_group);
        old_group
    }

    fn note(&mut self, difference: Option<Difference<'_>>) {
        let path = self.path.join(".");
        let (description, is_reordered) = match difference {
            None => return,
            Some(Difference::Moved(name)) => (format!("`{name}` has changed its position in `{path}`"), true),
            Some(Difference::Changed(layout, position, change, is_reordered)) => match name_at(layout, position) {
                Some(name) => (format!("`{path}.{name}` {change}"), is_reordered),
                None => (format!("`{path}` {change}"), is_reordered),
            },
        };
        self.conflict.get_or_insert(description);
        self.is_reordered |= is_reordered;
    }
}

fn fills_gap(old: &Layout, new: &Layout) -> bool {
    old.gap.is_some() && new.gap.is_none()
}

/// Compares two layouts of the same variant, without their contents.
fn difference<'a>(old_group: &Group, old: &Layout, new_group: &Group, new: &'a Layout) -> Option<Difference<'a>> {
    if !old.variant_names.iter().any(|name| new.variant_names.contains(name)) {
        let mut moved = (old.variant_names.iter().filter(|name| new_group.has_variant(name)))
            .chain(new.variant_names.iter().filter(|name| old_group.has_variant(name)));
        if let Some(name) = moved.next() {
            return Some(Difference::Moved(name.clone()));
        }
    }

    if old.names != new.names || old.gap != new.gap {
        // Each element of an array repeats the same names.
        for &name in SortedSet::from_iter(old.names.iter().map(|name| &name.0)).iter() {
            let before = Vec::from_iter(positions(old, name).filter_map(|at| align(old, new, at)));
            let after = Vec::from_iter(positions(new, name).filter(|at| align(new, old, *at).is_some()));
            if positions_conflict(&sorted(before), &sorted(after)) {
                return Some(Difference::Moved(name.clone()));
            }
        }
    }

    if let Some((before, position)) = pairs(old, new).find(|(before, at)| !before.kind.is_like(new.fields[*at].kind)) {
        let after = new.fields[position].kind;
        // Unnamed fields can only be seen to have traded places by their kinds.
        let is_traded = pairs(old, new).any(|(field, at)| field.kind == after && new.fields[at].kind == before.kind);
        let change = format!("has {} in place of {}", after.name(), before.kind.name());
        return Some(Difference::Changed(new, position, change, is_traded));
    }

    let (change, field) = match (old.gap, new.gap) {
        (None, _) if new.fields.len() > old.fields.len() => ("gained", new.fields[old.fields.len()]),
        (_, None) if old.fields.len() > new.fields.len() => ("lost", old.fields[new.fields.len()]),
        _ => return None,
    };
    Some(Difference::Changed(new, usize::MAX, format!("has {change} a field of type {}", field.kind.name()), false))
}

/// Returns the position in `to` that corresponds to one in `from`. Positions after a gap count from the end.
fn align(from: &Layout, to: &Layout, position: usize) -> Option<usize> {
    let gap = from.gap.into_iter().chain(to.gap).min().unwrap_or(usize::MAX);
    if position < gap {
        return Some(position);
    }
    let aligned = (position + to.fields.len()).checked_sub(from.fields.len())?;
    (aligned >= gap && from.gap.and(to.gap).is_none()).then_some(aligned)
}

/// Returns each old field that has a counterpart, with the position of that.
fn pairs<'a>(old: &'a Layout, new: &'a Layout) -> impl Iterator<Item = (Field, usize)> + 'a {
    let aligned = old.fields.iter().enumerate().filter_map(|(at, field)| Some((*field, align(old, new, at)?)));
    aligned.filter(|(_, at)| *at < new.fields.len())
}

/// Returns the old content groups, each with the position of the new field that has its counterpart.
fn paired_contents(old: &Layout, new: &Layout) -> Vec<(usize, usize)> {
    let alike = pairs(old, new).filter(|(field, at)| {
        field.content != 0 && field.kind.encoding() == new.fields[*at].kind.encoding() && new.fields[*at].content != 0
    });
    alike.map(|(field, at)| (field.content, at)).collect()
}

fn positions<'a>(layout: &'a Layout, name: &'a str) -> impl Iterator<Item = usize> + 'a {
    layout.names.iter().filter(move |other| other.0 == name).map(|other| other.1)
}

fn sorted(mut positions: Vec<usize>) -> Vec<usize> {
    positions.order();
    positions
}

/// Returns true unless one side has a name at all the sorted positions where the other has it.
pub(in crate::typed) fn positions_conflict(a: &[usize], b: &[usize]) -> bool {
    let is_subset = |part: &[usize], whole: &[usize]| part.iter().all(|at| whole.binary_search(at).is_ok());
    !is_subset(a, b) && !is_subset(b, a)
}

fn name_at(layout: &Layout, position: usize) -> Option<&str> {
    layout.names.iter().find(|name| name.1 == position).map(|name| name.0.as_ref())
}

fn missing_from<T: Clone + PartialEq>(old: &[T], new: &[T]) -> Vec<T> {
    if old.starts_with(new) { Vec::new() } else { new.iter().filter(|item| !old.contains(item)).cloned().collect() }
}
