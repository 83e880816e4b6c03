//! [`Template`]: an error message with placeholders, which can be both formatted and parsed.
//!
//! Error replies and exit messages cross process boundaries as plain text. The sender and the parser share one
//! template, so that rewording a message cannot change how it is classified and no other error is mistaken for it.

use std::fmt::{Display, Write};

/// A message in which each `{}` is a placeholder for a value.
#[derive(Clone, Copy, Debug)]
pub struct Template(pub &'static str);

const PLACEHOLDER: &str = "{}";

impl Template {
    /// Substitutes `values` for the placeholders.
    ///
    /// # Panics
    /// Panics if the number of values differs from the number of placeholders.
    pub fn fill(self, values: &[&dyn Display]) -> String {
        assert_eq!(values.len(), self.0.matches(PLACEHOLDER).count(), "wrong number of values for {self:?}");
        let mut text = String::with_capacity(2 * self.0.len());
        for (at, literal) in self.0.split(PLACEHOLDER).enumerate() {
            text.push_str(literal);
            if let Some(value) = values.get(at) {
                write!(text, "{value}").expect("writing to a String cannot fail");
            }
        }
        text
    }

    /// Extracts the values if the whole of `text` matches. All placeholders except the last are non-greedy.
    pub fn values(self, text: &str) -> Option<Vec<&str>> {
        let Some((first, tail)) = self.0.split_once(PLACEHOLDER) else { return (text == self.0).then(Vec::new) };
        let mut literals: Vec<&str> = tail.split(PLACEHOLDER).collect();
        let last = literals.pop()?;
        let mut rest = text.strip_prefix(first)?.strip_suffix(last)?;

        let mut values = Vec::new();
        for literal in literals {
            let (value, after) = rest.split_once(literal)?;
            values.push(value);
            rest = after;
        }
        values.push(rest);
        Some(values)
    }

    /// Returns whether the whole of `text` matches this template.
    pub fn matches(self, text: &str) -> bool {
        self.values(text).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_only_complete_messages() {
        let template = Template("cannot load {}, at offset {}: {}.");
        let text = template.fill(&[&"a: b", &7, &"it is cut: off"]);
        assert_eq!(text, "cannot load a: b, at offset 7: it is cut: off.");
        assert_eq!(template.values(&text), Some(vec!["a: b", "7", "it is cut: off"]));

        assert!(!template.matches(&format!("so it {text}")));
        assert!(!template.matches(&format!("{text} Sorry")));
        assert!(!template.matches("cannot load a."));
        assert!(Template("fixed").matches("fixed") && !Template("fixed").matches("fixed!"));
    }
}
