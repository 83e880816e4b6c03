//! Key and channel patterns. Exact names and prefixes such as `app:*` bypass the glob matcher.

use crate::command::glob;

/// A glob pattern and its form.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Pattern {
    text: Vec<u8>,
    form: Form,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Form {
    /// A literal name.
    Exact,
    /// A literal prefix followed by `*`.
    Prefix,
    Glob,
}

impl Pattern {
    pub(super) fn new(text: &[u8]) -> Pattern {
        let is_plain = |text: &[u8]| !text.iter().any(|byte| b"*?[\\".contains(byte));
        let form = match text {
            text if is_plain(text) => Form::Exact,
            [prefix @ .., b'*'] if is_plain(prefix) => Form::Prefix,
            _ => Form::Glob,
        };
        Pattern { text: text.to_vec(), form }
    }

    /// Returns the pattern as it was written.
    pub(super) fn text(&self) -> &[u8] {
        &self.text
    }

    #[inline]
    pub(super) fn matches(&self, name: &[u8]) -> bool {
        match self.form {
            Form::Exact => self.text == name,
            Form::Prefix => name.starts_with(&self.text[..self.text.len() - 1]),
            Form::Glob => glob::matches(&self.text, name),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_form_matches_as_its_glob() {
        for text in ["", "a", "a*", "*", "a**", "a?", "[ab]*", "a\\*", "a*b", "a\\"] {
            for name in ["", "a", "ab", "a*", "b", "aab", "a\\"] {
                let text = text.as_bytes();
                let name = name.as_bytes();
                assert_eq!(Pattern::new(text).matches(name), glob::matches(text, name), "{text:?} {name:?}");
            }
        }
    }
}
