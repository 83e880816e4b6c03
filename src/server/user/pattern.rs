//! Key and channel patterns. Exact names and prefixes such as `app:*` bypass the glob matcher.

use aidb_redis::command::glob;

/// A glob pattern, classified so that simple cases match quickly.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Pattern {
    text: Vec<u8>,
    kind: PatternKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PatternKind {
    /// A literal name.
    Exact,
    /// A literal prefix followed by `*`.
    Prefix,
    Glob,
}

impl Pattern {
    pub(super) fn new(text: &[u8]) -> Pattern {
        let is_literal = |text: &[u8]| !text.iter().any(|byte| b"*?[\\".contains(byte));
        let kind = match text {
            text if is_literal(text) => PatternKind::Exact,
            [prefix @ .., b'*'] if is_literal(prefix) => PatternKind::Prefix,
            _ => PatternKind::Glob,
        };
        Pattern { text: text.to_vec(), kind }
    }

    /// Returns the pattern as it was written.
    pub(super) fn text(&self) -> &[u8] {
        &self.text
    }

    #[inline]
    pub(super) fn matches(&self, name: &[u8]) -> bool {
        match self.kind {
            PatternKind::Exact => self.text == name,
            PatternKind::Prefix => name.starts_with(&self.text[..self.text.len() - 1]),
            PatternKind::Glob => glob::matches(&self.text, name),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fast_paths_agree_with_the_glob_matcher() {
        for text in ["", "a", "a*", "*", "a**", "a?", "[ab]*", "a\\*", "a*b", "a\\"] {
            for name in ["", "a", "ab", "a*", "b", "aab", "a\\"] {
                let text = text.as_bytes();
                let name = name.as_bytes();
                assert_eq!(Pattern::new(text).matches(name), glob::matches(text, name), "{text:?} {name:?}");
            }
        }
    }
}
