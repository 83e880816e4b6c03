//! Finds the fields of a JSON text that its decoded copy has lost.
//!
//! The copy is encoded again, and the two texts are compared by their field names, so rounding and hash order do not
//! matter. A name can be missing although nothing is lost, as with an alias. A read therefore *probes* such a field: it
//! decodes the text with the field repeated, which makes no difference only if the type ignores it.

use super::fields::{Field, Fields};
use crate::base::sorted_map::{SortedMap, SortedSet};
use std::borrow::Cow;

/// Each probe decodes the whole value.
const PROBES_MAX: usize = 256;
/// Error messages show this much of a path, which can contain the keys of maps.
const SHOWN_CHARS_MAX: usize = 200;

/// A text, and what decoding and encoding have made of it.
pub(super) struct RoundTrip<'a> {
    original: Fields<'a>,
    copy: Fields<'a>,
    /// The offsets of the fields that the type is known to have ignored.
    ignored: &'a [usize],
}

/// Decodes a text, and encodes the result. Returns `None` if it does not decode.
pub(super) type Recode<'a> = &'a dyn Fn(&[u8]) -> Option<Vec<u8>>;

/// What has become of a field.
#[derive(Clone, Copy, PartialEq)]
enum Fate {
    Kept,
    /// The type has read it or a field around it, but writes that under another name or not at all.
    Renamed,
    Removed,
}

impl<'a> RoundTrip<'a> {
    pub(super) fn new(original: &'a [u8], copy: &'a [u8], ignored: &'a [usize]) -> Self {
        RoundTrip { original: Fields::of(original), copy: Fields::of(copy), ignored }
    }

    /// Returns the path of the first lost field that is not `removed`. Without `recode`, every missing name counts.
    pub(super) fn lost_field(&self, removed: &[&str], recode: Option<Recode<'_>>) -> Option<String> {
        let RoundTrip { original, copy, ignored } = self;
        if ignored.is_empty() && original.digest() == copy.digest() {
            return None;
        }

        let by_path = Shortage::new(self, |field| field.path);
        let by_name = Shortage::new(self, |field| field.name_hash);
        let rewritten = SortedSet::from_iter(copy.list.iter().map(|field| copy.content_hash(field)));
        let mut probes = recode.map(|recode| Probes::new(self, recode));
        let mut fates = Vec::with_capacity(original.list.len());
        for field in &original.list {
            let outer = field.parent.map_or(Fate::Kept, |parent| fates[parent]);
            let is_ignored = ignored.binary_search(&field.start).is_ok();
            let is_suspect = match outer {
                Fate::Removed => false,
                // The type can ignore what it computes itself, such as the tag of a struct.
                _ if is_ignored => !rewritten.contains(&original.content_hash(field)),
                Fate::Kept => by_path.includes(field),
                Fate::Renamed => by_name.includes(field),
            };
            if !is_suspect {
                fates.push(outer);
                continue;
            }

            let path = original.names_to(field);
            if removed.iter().any(|pattern| matches(&segments(pattern), &path)) {
                fates.push(Fate::Removed);
            } else if !is_ignored && probes.as_mut().is_some_and(|probes| probes.is_read(field)) {
                fates.push(Fate::Renamed);
            } else {
                return Some(path.join(".").chars().take(SHOWN_CHARS_MAX).collect());
            }
        }
        None
    }
}

/// Tells which fields occur less often in the copy, by some key.
struct Shortage {
    key: fn(&Field<'_>) -> u64,
    original: SortedMap<u64, usize>,
    copy: SortedMap<u64, usize>,
}

impl Shortage {
    fn new(texts: &RoundTrip<'_>, key: fn(&Field<'_>) -> u64) -> Shortage {
        Shortage { key, original: texts.original.count_by(key), copy: texts.copy.count_by(key) }
    }

    fn includes(&self, field: &Field<'_>) -> bool {
        let key = (self.key)(field);
        self.copy.get(&key) < self.original.get(&key)
    }
}

struct Probes<'a> {
    texts: &'a RoundTrip<'a>,
    recode: Recode<'a>,
    /// A hash of the names in each object, which stands for its type.
    object_types: SortedMap<usize, u64>,
    /// The object type and name of each field that has passed.
    passed: SortedSet<(u64, u64)>,
}

impl<'a> Probes<'a> {
    fn new(texts: &'a RoundTrip<'a>, recode: Recode<'a>) -> Self {
        let mut object_types = SortedMap::<usize, u64>::new();
        for field in &texts.original.list {
            *object_types.entry(field.object).or_default() ^= field.name_hash;
        }
        Probes { texts, recode, object_types, passed: SortedSet::default() }
    }

    /// Returns true if the type is known to read `field`.
    fn is_read(&mut self, field: &Field<'_>) -> bool {
        if !self.passed.insert((self.object_types[&field.object], field.name_hash)) {
            return true;
        }
        // The error for the duplicate may also make the type fall back to `None` or to another variant.
        let has_changed = |copy: Vec<u8>| Fields::of(&copy).digest() != self.texts.copy.digest();
        self.passed.len() <= PROBES_MAX
            && (self.recode)(&self.texts.original.with_duplicate(field)).is_none_or(has_changed)
    }
}

fn segments(path: &str) -> Vec<&str> {
    path.split('.').collect()
}

fn matches(pattern: &[&str], path: &[Cow<'_, str>]) -> bool {
    match (pattern, path) {
        (["**", rest @ ..], _) => (0..=path.len()).any(|skipped| matches(rest, &path[skipped..])),
        (["*", rest @ ..], [_, path @ ..]) => matches(rest, path),
        // A name can contain dots too.
        (_, [name, path @ ..]) => pattern.strip_prefix(&*segments(name)).is_some_and(|rest| matches(rest, path)),
        (_, []) => pattern.is_empty(),
    }
}
