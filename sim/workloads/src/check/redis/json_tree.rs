//! JSON documents as plain trees, and paths into them.
//!
//! **Limits:** text must be compact and free of escapes, and a path may only use `.name`, `..name` and `[index]`.

use std::fmt;

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum JsonTree {
    Null,
    Boolean(bool),
    Integer(i64),
    Float(f64),
    String(String),
    Array(Vec<JsonTree>),
    Object(Vec<(String, JsonTree)>),
}

/// The child indexes that lead from the root to a value. These sort in document order.
pub(super) type TreePosition = Vec<usize>;

pub(super) enum PathStep {
    Member(String),
    Descendants(String),
    Index(usize),
}

pub(super) struct TreePath {
    pub(super) steps: Vec<PathStep>,
    /// Whether the path lacks the leading `$`, in which case a command replies for one match only.
    pub(super) is_legacy: bool,
}

impl TreePath {
    pub(super) fn parse(text: &[u8]) -> Option<TreePath> {
        let text = str::from_utf8(text).ok()?;
        let mut rest = if text == "." { "" } else { text.strip_prefix('$').unwrap_or(text) };
        let mut steps = Vec::new();
        while !rest.is_empty() {
            if let Some(index) = rest.strip_prefix('[') {
                let (index, tail) = index.split_once(']')?;
                steps.push(PathStep::Index(index.parse().ok()?));
                rest = tail;
                continue;
            }
            let step = if rest.starts_with("..") { PathStep::Descendants } else { PathStep::Member };
            let tail = rest.strip_prefix('.')?.trim_start_matches('.');
            let (name, tail) = tail.split_at(tail.find(|letter: char| !letter.is_alphanumeric()).unwrap_or(tail.len()));
            steps.push(step(name.to_owned()));
            rest = tail;
        }
        Some(TreePath { steps, is_legacy: !text.starts_with('$') })
    }
}

fn parse_string(rest: &mut &str) -> Option<String> {
    let (text, tail) = rest.strip_prefix('"')?.split_once('"')?;
    *rest = tail;
    (!text.contains('\\')).then(|| text.to_owned())
}

/// Parses a bracketed, comma-separated list.
fn parse_list<T>(rest: &mut &str, close: char, item: fn(&mut &str) -> Option<T>) -> Option<Vec<T>> {
    *rest = &rest[1..];
    let mut items = Vec::new();
    while !rest.starts_with(close) {
        if !items.is_empty() {
            *rest = rest.strip_prefix(',')?;
        }
        items.push(item(rest)?);
    }
    *rest = &rest[1..];
    Some(items)
}

fn parse_member(rest: &mut &str) -> Option<(String, JsonTree)> {
    let name = parse_string(rest)?;
    *rest = rest.strip_prefix(':')?;
    Some((name, parse_value(rest)?))
}

fn parse_value(rest: &mut &str) -> Option<JsonTree> {
    match rest.as_bytes().first()? {
        b'"' => return parse_string(rest).map(JsonTree::String),
        b'[' => return parse_list(rest, ']', parse_value).map(JsonTree::Array),
        b'{' => return parse_list(rest, '}', parse_member).map(JsonTree::Object),
        _ => {}
    }
    let (word, tail) = rest.split_at(rest.find([',', ']', '}']).unwrap_or(rest.len()));
    *rest = tail;
    match word {
        "null" => Some(JsonTree::Null),
        "true" | "false" => Some(JsonTree::Boolean(word == "true")),
        _ if word.contains(['.', 'e']) => word.parse().ok().map(JsonTree::Float),
        _ => word.parse().ok().map(JsonTree::Integer),
    }
}

impl JsonTree {
    pub(crate) fn parse(text: &[u8]) -> Option<JsonTree> {
        let mut rest = str::from_utf8(text).ok()?;
        let value = parse_value(&mut rest)?;
        rest.is_empty().then_some(value)
    }

    pub(super) fn children(&mut self) -> Vec<&mut JsonTree> {
        match self {
            JsonTree::Array(items) => items.iter_mut().collect(),
            JsonTree::Object(members) => members.iter_mut().map(|(_, value)| value).collect(),
            _ => Vec::new(),
        }
    }

    pub(super) fn at(&mut self, position: &[usize]) -> &mut JsonTree {
        position.iter().fold(self, |parent, index| parent.children().swap_remove(*index))
    }

    /// Returns the matches in reply order, in which an object's own member precedes those of its descendants.
    pub(super) fn find(&mut self, steps: &[PathStep]) -> Vec<TreePosition> {
        let Some((step, rest)) = steps.split_first() else { return vec![Vec::new()] };
        let selected = match (step, &*self) {
            (PathStep::Index(index), JsonTree::Array(items)) => (*index < items.len()).then_some(*index),
            (PathStep::Member(name) | PathStep::Descendants(name), JsonTree::Object(members)) => {
                members.iter().position(|(member, _)| member == name)
            }
            _ => None,
        };

        let mut found = Vec::new();
        let mut search = |index: usize, child: &mut JsonTree, steps: &[PathStep]| {
            found.extend(child.find(steps).into_iter().map(|below| [vec![index], below].concat()));
        };
        if let Some(index) = selected {
            search(index, self.at(&[index]), rest);
        }
        if matches!(step, PathStep::Descendants(_)) {
            for (index, child) in self.children().into_iter().enumerate() {
                search(index, child, steps);
            }
        }
        found
    }

    /// Applies a merge patch, as defined in RFC 7396.
    pub(super) fn merge(&mut self, patch: &JsonTree) {
        let JsonTree::Object(changes) = patch else { return self.clone_from(patch) };
        let mut members = if let JsonTree::Object(members) = self { std::mem::take(members) } else { Vec::new() };
        for (name, change) in changes {
            let at = members.iter().position(|(member, _)| member == name).unwrap_or_else(|| {
                members.push((name.clone(), JsonTree::Null));
                members.len() - 1
            });
            if *change == JsonTree::Null {
                members.remove(at);
            } else {
                members[at].1.merge(change);
            }
        }
        *self = JsonTree::Object(members);
    }

    pub(super) fn as_float(&self) -> Option<f64> {
        match self {
            JsonTree::Integer(integer) => Some(*integer as f64),
            JsonTree::Float(float) => Some(*float),
            _ => None,
        }
    }
}

impl fmt::Display for JsonTree {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            JsonTree::Null => write!(f, "null"),
            JsonTree::Boolean(boolean) => write!(f, "{boolean}"),
            JsonTree::Integer(integer) => write!(f, "{integer}"),
            JsonTree::Float(float) => write!(f, "{}", serde_json::Value::from(*float)),
            JsonTree::String(text) => write!(f, "\"{text}\""),
            JsonTree::Array(items) => {
                write!(f, "[{}]", Vec::from_iter(items.iter().map(JsonTree::to_string)).join(","))
            }
            JsonTree::Object(members) => {
                let members = members.iter().map(|(name, value)| format!("\"{name}\":{value}"));
                write!(f, "{{{}}}", Vec::from_iter(members).join(","))
            }
        }
    }
}
