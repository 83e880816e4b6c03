//! [`Text`]: formats keys and values for violation messages.

use std::collections::BTreeMap;
use std::fmt;

/// Formats bytes as an escaped, quoted string instead of a list of numbers.
#[derive(Clone, Copy)]
pub(crate) struct Text<'a>(pub(crate) &'a [u8]);

impl fmt::Debug for Text<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Violation signatures treat every quote as the end of a string, even an escaped one.
        let escaped = self.0.escape_ascii().to_string().replace("\\\"", "\\x22");
        write!(f, "\"{escaped}\"")
    }
}

/// Wraps each byte string in [`Text`].
pub(crate) fn texts<'a>(all: impl IntoIterator<Item = &'a Vec<u8>>) -> Vec<Text<'a>> {
    all.into_iter().map(|bytes| Text(bytes)).collect()
}

/// Formats a map with its keys as [`Text`].
pub(crate) struct ByText<'a, V>(pub(crate) &'a BTreeMap<Vec<u8>, V>);

impl<V: fmt::Debug> fmt::Debug for ByText<'_, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.0.iter().map(|(key, value)| (Text(key), value))).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_format_as_one_quoted_string() {
        assert_eq!(format!("{:?}", Text(b"a\"b\\\n\xff")), r#""a\x22b\\\n\xff""#);
    }
}
