//! [`Comparison`]: finds the first way in which a new shape contradicts an old one.
//!
//! Values hold no names, so a new name is harmless. A name that both shapes have in different positions is not.

use super::{FieldKind, Group, Layout, MAP_ENTRY, Shape};
use crate::base::sorted_map::{SortedMap, SortedSet};

/// An imported shape must not overflow the stack.
const DEPTH_MAX: usize = 200;

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Rule {
    /// The new shape decodes every value of the old one.
    Extends,
    /// A value of the old shape keeps its meaning or fails to decode, as with a narrower integer or a missing variant.
    Agrees,
}

pub(super) struct Comparison<'a> {
    old: &'a Shape,
    new: &'a Shape,
    rule: Rule,
    /// The old and new groups that have been compared with each other.
    pairs: SortedSet<(usize, usize)>,
    depth: usize,
}

impl<'a> Comparison<'a> {
    /// Where `new` is approximate, only its first layout of each variant counts, unless that has a gap.
    pub(super) fn run(old: &'a Shape, new: &'a Shape, rule: Rule) -> Result<Comparison<'a>, String> {
        let mut comparison = Comparison { old, new, rule, pairs: SortedSet::default(), depth: 0 };
        comparison.groups(0, 0, "value").map(|()| comparison)
    }

    pub(super) fn paired_groups(&self) -> impl Iterator<Item = (usize, usize)> {
        self.pairs.iter().copied()
    }

    fn groups(&mut self, old: usize, new: usize, path: &str) -> Result<(), String> {
        if !self.pairs.insert((old, new)) {
            return Ok(());
        }

        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return Err(format!("it is nested more than {DEPTH_MAX} levels deep"));
        }

        let (old_group, new_group) = (&self.old.groups[old], &self.new.groups[new]);
        for old in &old_group.layouts {
            let first = new_group.layouts.get(new_group.layouts.partition_point(|new| new.variant < old.variant));
            let Some(new) = first.filter(|new| new.variant == old.variant && new.gap.is_none()) else {
                if self.rule == Rule::Extends {
                    return Err(format!("`{path}` has lost a variant"));
                }
                continue;
            };
            if let Some(name) = moved_variant(old_group, old, new_group, new) {
                return Err(format!("the variant `{name}` has changed its position in `{path}`"));
            }
            self.layouts(old, new, &child_path(path, new.variant_names.first()))?;
        }
        self.depth -= 1;
        Ok(())
    }

    fn layouts(&mut self, old: &Layout, new: &Layout, path: &str) -> Result<(), String> {
        let (old_len, new_len) = (old.fields.len(), new.fields.len());
        if new_len < old_len || new_len > old_len && old.gap.is_none() {
            let change = if new_len < old_len { "lost" } else { "gained" };
            return Err(format!("`{path}` has {change} a field"));
        }
        // The positions after a gap count from the end.
        let align = |at: usize| if old.gap.is_some_and(|gap| at >= gap) { at + new_len - old_len } else { at };

        let old_names = positions(old.names.iter().filter(|name| Some(name.1) != old.gap), align);
        let new_names = positions(new.names.iter(), |at| at);
        for (name, after) in &new_names {
            match old_names.get(name) {
                // Nested structs and arrays repeat a name, and only some of its uses may have been renamed.
                Some(before) if !is_subset(before, after) && !is_subset(after, before) => {
                    return Err(format!("`{name}` has changed its position in `{path}`"));
                }
                None if *name == MAP_ENTRY && self.old.is_exact() => {
                    return Err(format!("`{path}` has a map in place of a list"));
                }
                _ => {}
            }
        }

        for (at, before) in old.fields.iter().enumerate() {
            let after = new.fields[align(at)];
            let path = || child_path(path, name_at(new, align(at)));
            if !self.allows(before.kind, after.kind) {
                return Err(format!("`{}` has {} in place of {}", path(), after.kind.name(), before.kind.name()));
            }
            if before.content != 0 {
                self.groups(before.content, after.content, &path())?;
            }
        }
        Ok(())
    }

    fn allows(&self, before: FieldKind, after: FieldKind) -> bool {
        use FieldKind::{Char, List, Signed, String, Unsigned};
        match (before, after) {
            // Integers of 16 bits or more are varints.
            (Unsigned(before @ 16..), Unsigned(after @ 16..)) | (Signed(before @ 16..), Signed(after @ 16..)) => {
                before <= after || self.rule == Rule::Agrees
            }
            // Each is a length and its content.
            (Char | String | List, Char | String | List) => before == after || self.rule == Rule::Agrees,
            _ => before == after,
        }
    }
}

/// Returns a name that shows that the variant `new` has taken the place of `old`, rather than renamed it.
fn moved_variant<'a>(old_group: &Group, old: &'a Layout, new_group: &Group, new: &'a Layout) -> Option<&'a String> {
    if old.variant_names.iter().any(|name| new.variant_names.contains(name)) {
        return None;
    }
    let moved_away = old.variant_names.iter().find(|name| new_group.variants.contains(name));
    moved_away.or_else(|| new.variant_names.iter().find(|name| old_group.variants.contains(name)))
}

fn positions<'a>(
    names: impl Iterator<Item = &'a (String, usize)>,
    align: impl Fn(usize) -> usize,
) -> SortedMap<&'a str, SortedSet<usize>> {
    let mut positions = SortedMap::<_, SortedSet<_>>::new();
    for (name, at) in names {
        positions.entry(&**name).or_default().insert(align(*at));
    }
    positions
}

fn is_subset(part: &SortedSet<usize>, whole: &SortedSet<usize>) -> bool {
    part.iter().all(|at| whole.contains(at))
}

/// Returns the innermost name that starts at the field `at`.
fn name_at(layout: &Layout, at: usize) -> Option<&String> {
    layout.names.iter().rfind(|(name, start)| *start == at && name != MAP_ENTRY).map(|(name, _)| name)
}

fn child_path(path: &str, name: Option<&String>) -> String {
    name.map_or_else(|| path.to_owned(), |name| format!("{path}.{name}"))
}
