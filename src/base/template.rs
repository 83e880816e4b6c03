//! [`Template`]: an error message with placeholders, which can be both formatted and parsed.
//!
//! Error replies and exit messages cross process boundaries as plain text. The sender and the parser share one
//! template, so that rewording a message cannot change how it is classified and no other error is mistaken for it.

use std::fmt::{Display, Write};

/// A text in which each `{}` stands for a value.
#[derive(Clone, Copy, Debug)]
pub struct Template(pub &'static str);

const HOLE: &str = "{}";

impl Template {
    /// Substitutes `values` for the placeholders.
    ///
    /// # Panics
    /// Panics if the number of values differs from the number of placeholders.
    pub fn fill(self, values: &[&dyn Display]) -> String {
        assert_eq!(values.len(), self.0.matches(HOLE).count(), "wrong number of values for {self:?}");
        let mut text = String::with_capacity(2 * self.0.len());
        for (at, piece) in self.0.split(HOLE).enumerate() {
            text.push_str(piece);
            if let Some(value) = values.get(at) {
                write!(text, "{value}").expect("writing to a String cannot fail");
            }
        }
        text
    }

    /// Extracts the values if the whole of `text` matches. All placeholders except the last are non-greedy.
    pub fn values(self, text: &str) -> Option<Vec<&str>> {
        let Some((first, others)) = self.0.split_once(HOLE) else { return (text == self.0).then(Vec::new) };
        let mut pieces: Vec<&str> = others.split(HOLE).collect();
        let last = pieces.pop()?;
        let mut rest = text.strip_prefix(first)?.strip_suffix(last)?;

        let mut values = Vec::new();
        for piece in pieces {
            let (value, after) = rest.split_once(piece)?;
            values.push(value);
            rest = after;
        }
        values.push(rest);
        Some(values)
    }

    /// Returns whether all of `text` follows this template.
    pub fn matches(self, text: &str) -> bool {
        self.values(text).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_template_recognizes_its_own_texts_and_no_part_of_another() {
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
