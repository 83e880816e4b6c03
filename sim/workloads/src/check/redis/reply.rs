//! Structured replies, for comparing the server's wire output with the model's results.

use crate::check::text::Text;
use std::fmt;

/// The reply to a command. Null values and null arrays are equal here.
#[derive(Clone, PartialEq)]
pub enum Reply {
    /// A simple string, such as `OK`.
    Simple(String),
    /// An error. The model produces only the error code.
    Error(String),
    /// A number.
    Integer(i64),
    /// A bulk string.
    Bulk(Vec<u8>),
    /// Null.
    Null,
    /// An array.
    Array(Vec<Reply>),
    /// An array whose order is unspecified. Only the model produces this variant.
    Unordered(Vec<Reply>),
}

impl Reply {
    /// Returns `OK`.
    pub fn ok() -> Reply {
        Reply::Simple("OK".into())
    }

    /// Creates a bulk string, or null for `None`.
    pub fn maybe(bytes: Option<impl AsRef<[u8]>>) -> Reply {
        bytes.map_or(Reply::Null, |bytes| Reply::Bulk(bytes.as_ref().to_vec()))
    }

    /// Creates an integer reply from a length or count.
    pub fn count(count: usize) -> Reply {
        Reply::Integer(count as i64)
    }

    /// Creates an array of bulk strings.
    pub fn bulks(items: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Reply {
        Reply::Array(items.into_iter().map(|item| Reply::Bulk(item.as_ref().to_vec())).collect())
    }

    /// Marks an array's order as unspecified.
    #[must_use]
    pub fn in_any_order(self) -> Reply {
        match self {
            Reply::Array(items) => Reply::Unordered(items),
            other => other,
        }
    }

    /// Reads one reply from the front of `bytes`, mapping RESP3 types to their RESP2 equivalents. Returns `None` if the
    /// reply is incomplete or invalid.
    pub fn read(bytes: &mut &[u8]) -> Option<Reply> {
        let end = bytes.windows(2).position(|pair| pair == b"\r\n")?;
        let kind = *bytes.first()?;
        let line = String::from_utf8_lossy(bytes.get(1..end)?).into_owned();
        *bytes = &bytes[end + 2..];
        match kind {
            b'+' => Some(Reply::Simple(line)),
            b'-' => Some(Reply::Error(line)),
            b':' => line.parse().ok().map(Reply::Integer),
            b'$' | b'*' if line == "-1" => Some(Reply::Null),
            b'_' => Some(Reply::Null),
            b',' | b'#' | b'(' => Some(Reply::Bulk(line.into())),
            b'$' | b'=' => {
                let length: usize = line.parse().ok()?;
                let value = bytes.get(..length)?.to_vec();
                *bytes = bytes[length..].strip_prefix(b"\r\n")?;
                Some(Reply::Bulk(value))
            }
            b'*' | b'~' | b'>' | b'%' => {
                let count = line.parse::<usize>().ok()? * if kind == b'%' { 2 } else { 1 };
                (0..count).map(|_| Reply::read(bytes)).collect::<Option<_>>().map(Reply::Array)
            }
            _ => None,
        }
    }

    /// Returns the elements, or an empty slice if the reply is not an array.
    pub fn elements(&self) -> &[Reply] {
        match self {
            Reply::Array(items) | Reply::Unordered(items) => items,
            _ => &[],
        }
    }

    /// Returns the contents if the reply is a bulk string.
    pub fn bytes(&self) -> Option<&[u8]> {
        match self {
            Reply::Bulk(bytes) => Some(bytes),
            _ => None,
        }
    }

    /// Returns the message if the reply is an error.
    pub(crate) fn error(&self) -> Option<&str> {
        if let Reply::Error(text) = self { Some(text) } else { None }
    }

    /// Returns whether two replies match after passing through a script, which rounds large numbers and may reword
    /// errors.
    pub(crate) fn is_like(&self, other: &Reply) -> bool {
        match (self, other) {
            (Reply::Error(this), Reply::Error(other)) => this.split(' ').next() == other.split(' ').next(),
            (Reply::Integer(this), Reply::Integer(other)) => *this as f64 == *other as f64,
            (Reply::Array(this), Reply::Array(other)) => {
                this.len() == other.len() && this.iter().zip(other).all(|(this, other)| this.is_like(other))
            }
            _ => self == other,
        }
    }

    /// Returns whether the store failed during the command, which then had no effect.
    pub fn is_storage_error(&self) -> bool {
        matches!(self, Reply::Error(text) if text.starts_with("ERR storage: "))
    }

    /// Returns whether `given` matches the model's reply.
    pub fn allows(&self, given: &Reply) -> bool {
        match (self, given) {
            (Reply::Error(code), Reply::Error(text)) => text.split(' ').next() == Some(code),
            (Reply::Array(items), Reply::Array(given)) => {
                items.len() == given.len() && items.iter().zip(given).all(|(item, given)| item.allows(given))
            }
            (Reply::Unordered(items), Reply::Array(given)) => {
                let mut unmatched: Vec<&Reply> = given.iter().collect();
                let mut take = |item: &Reply| {
                    unmatched.iter().position(|given| item.allows(given)).map(|at| unmatched.swap_remove(at))
                };
                items.len() == given.len() && items.iter().all(|item| take(item).is_some())
            }
            // Redis writes a score with many digits in scientific notation.
            (Reply::Bulk(this), Reply::Bulk(given)) if this != given && given.contains(&b'e') => {
                String::from_utf8_lossy(given).parse::<f64>().is_ok_and(|score| score.to_string().as_bytes() == this)
            }
            (expected, given) => expected.is_like(given),
        }
    }
}

impl fmt::Debug for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Reply::Simple(text) => write!(f, "Simple({text:?})"),
            Reply::Error(text) => write!(f, "Error({text:?})"),
            Reply::Integer(value) => write!(f, "Integer({value})"),
            Reply::Bulk(bytes) => write!(f, "Bulk({:?})", Text(bytes)),
            Reply::Null => write!(f, "Null"),
            Reply::Array(items) => write!(f, "Array({items:?})"),
            Reply::Unordered(items) => write!(f, "Unordered({items:?})"),
        }
    }
}

impl fmt::Display for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Reply::Simple(text) => write!(f, "{text}"),
            Reply::Error(text) => write!(f, "error {text}"),
            Reply::Integer(value) => write!(f, "{value}"),
            Reply::Bulk(bytes) if bytes.len() > 40 => {
                write!(f, "\"{}..\" ({} bytes)", bytes[..20].escape_ascii(), bytes.len())
            }
            Reply::Bulk(bytes) => write!(f, "\"{}\"", bytes.escape_ascii()),
            Reply::Null => write!(f, "nothing"),
            Reply::Array(items) | Reply::Unordered(items) => {
                let shown: Vec<String> = items.iter().take(100).map(ToString::to_string).collect();
                write!(f, "{} [{}]", items.len(), shown.join(", "))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_are_read_and_compared() {
        let mut bytes = &b"*4\r\n$1\r\na\r\n:-7\r\n$-1\r\n-ERR no such key\r\n+OK\r\n"[..];
        let array = Reply::read(&mut bytes).unwrap();
        assert_eq!((array.elements().len(), Reply::read(&mut bytes)), (4, Some(Reply::ok())));
        assert_eq!((bytes.len(), Reply::read(&mut bytes)), (0, None));
        let expected = vec![Reply::Error("ERR".into()), Reply::Null, Reply::Integer(-7), Reply::Bulk(b"a".to_vec())];
        assert!(!Reply::Array(expected.clone()).allows(&array));
        assert!(Reply::Array(expected).in_any_order().allows(&array));
    }
}
