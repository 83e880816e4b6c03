//! [`Fields`]: the names in a JSON text, and where they are.

use crate::base::hash::hash64;
use crate::base::sorted_map::SortedMap;
use std::borrow::Cow;

pub(super) struct Field<'a> {
    name: Cow<'a, [u8]>,
    pub(super) name_hash: u64,
    /// A hash of its name and those around it. All elements of an array have the same path.
    pub(super) path: u64,
    /// The position of the field around it.
    pub(super) parent: Option<usize>,
    /// The offset of the object that it is in.
    pub(super) object: usize,
    /// The offset of its name, after the quote.
    pub(super) start: usize,
    /// The offset of the closing quote of its name.
    name_end: usize,
    end: usize,
}

/// All fields at any depth, in the order of the text.
pub(super) struct Fields<'a> {
    json: &'a [u8],
    pub(super) list: Vec<Field<'a>>,
}

impl<'a> Fields<'a> {
    /// `json` must be valid or empty.
    pub(super) fn of(json: &'a [u8]) -> Fields<'a> {
        let mut list: Vec<Field<'a>> = Vec::new();
        // The offset of each open object or array, and the field whose value it is part of.
        let mut open: Vec<(usize, Option<usize>)> = Vec::new();
        let mut current = None;
        let mut at = 0;
        while let Some(byte) = json.get(at) {
            let (object, parent) = open.last().copied().unwrap_or_default();
            match byte {
                b'"' => {
                    let start = at + 1;
                    at = closing_quote(json, start);
                    if json.get(at + 1..).is_some_and(|rest| rest.trim_ascii_start().starts_with(b":")) {
                        let name = unquote(&json[start - 1..=at]);
                        let name_hash = hash64(&name, 0);
                        let path = hash64(&name, parent.map_or(0, |parent| list[parent].path));
                        current = Some(list.len());
                        list.push(Field { name, name_hash, path, parent, object, start, name_end: at, end: at });
                    }
                }
                b'{' | b'[' => open.push((at, current)),
                b',' | b'}' | b']' => {
                    if let Some(ended) = current.filter(|field| Some(*field) != parent) {
                        list[ended].end = at;
                    }
                    current = parent;
                    if *byte != b',' {
                        open.pop();
                    }
                }
                _ => {}
            }
            at += 1;
        }
        Fields { json, list }
    }

    /// Returns a hash of all paths, which does not depend on their order.
    pub(super) fn digest(&self) -> u64 {
        self.list.iter().fold(0, |sum, field| sum.wrapping_add(field.path))
    }

    /// Returns how many fields have each key.
    pub(super) fn count_by(&self, key: fn(&Field<'_>) -> u64) -> SortedMap<u64, usize> {
        let mut counts = SortedMap::new();
        for field in &self.list {
            *counts.entry(key(field)).or_default() += 1;
        }
        counts
    }

    /// Returns a hash of the path and the value.
    pub(super) fn content_hash(&self, field: &Field<'_>) -> u64 {
        hash64(&self.json[field.name_end..field.end], field.path)
    }

    /// Returns the names from the outermost one to that of `field`.
    pub(super) fn names_to<'f>(&'f self, field: &'f Field<'a>) -> Vec<Cow<'f, str>> {
        let outward = std::iter::successors(Some(field), |field| Some(&self.list[field.parent?]));
        let mut names = Vec::from_iter(outward.map(|field| String::from_utf8_lossy(&field.name)));
        names.reverse();
        names
    }

    /// Returns the text with another field of the same name in front of `field`.
    pub(super) fn with_duplicate(&self, field: &Field<'_>) -> Vec<u8> {
        [&self.json[..field.name_end], b"\":null,\"", &self.json[field.start..]].concat()
    }
}

fn closing_quote(json: &[u8], mut at: usize) -> usize {
    while let Some(byte) = json.get(at).filter(|byte| **byte != b'"') {
        at += if *byte == b'\\' { 2 } else { 1 };
    }
    at
}

fn unquote(quoted: &[u8]) -> Cow<'_, [u8]> {
    let unescaped = quoted.contains(&b'\\').then(|| serde_json::from_slice::<String>(quoted).ok()).flatten();
    unescaped.map_or(Cow::Borrowed(&quoted[1..quoted.len() - 1]), |name| name.into_bytes().into())
}
