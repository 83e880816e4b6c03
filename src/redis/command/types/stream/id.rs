//! [`Id`]: a stream entry id, made of a millisecond timestamp and a sequence number, and parsers for its textual forms.

use crate::command::Failure;
use crate::command::model::number::parse_cursor;
use crate::resp::Encoder;
use std::fmt;
use std::io::Write;

/// Maximum length of an id argument.
const TEXT_BYTES_MAX: usize = 127;
const INVALID: Failure = Failure::Text("ERR Invalid stream ID specified as stream command argument");

/// A stream entry id. Entries are ordered by id.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Id {
    /// Milliseconds since 1970, or any number that the client chose.
    pub ms: u64,
    /// The sequence number within the millisecond.
    pub seq: u64,
}

impl Id {
    /// The smallest id, which sorts before every entry.
    pub const MIN: Id = Id { ms: 0, seq: 0 };
    /// The greatest possible id.
    pub const MAX: Id = Id { ms: u64::MAX, seq: u64::MAX };

    /// Returns the next id, or `None` on overflow.
    pub fn next(self) -> Option<Id> {
        match (self.seq.checked_add(1), self.ms.checked_add(1)) {
            (Some(seq), _) => Some(Id { seq, ..self }),
            (None, Some(ms)) => Some(Id { ms, seq: 0 }),
            (None, None) => None,
        }
    }

    /// Returns the previous id, or `None` on underflow.
    pub fn previous(self) -> Option<Id> {
        match (self.seq.checked_sub(1), self.ms.checked_sub(1)) {
            (Some(seq), _) => Some(Id { seq, ..self }),
            (None, Some(ms)) => Some(Id { ms, seq: u64::MAX }),
            (None, None) => None,
        }
    }

    /// Replies with the id.
    pub(super) fn reply(self, out: &mut Encoder) {
        // Room for two 20-digit numbers and a hyphen.
        let mut text = [0; 41];
        let mut unwritten = &mut text[..];
        write!(unwritten, "{self}").expect("the buffer fits any id");
        let len = 41 - unwritten.len();
        out.bulk(&text[..len]);
    }

    /// Parses `ms` or `ms-seq`, using `seq` if the sequence number is omitted.
    ///
    /// # Errors
    /// The text is not an id.
    pub(super) fn parse(text: &[u8], seq: u64) -> Result<Id, Failure> {
        if text.len() > TEXT_BYTES_MAX {
            return Err(INVALID);
        }

        let number = |text: &[u8]| if text.is_empty() { Err(INVALID) } else { parse_cursor(text).ok_or(INVALID) };
        match text.iter().position(|&byte| byte == b'-') {
            Some(hyphen) => Ok(Id { ms: number(&text[..hyphen])?, seq: number(&text[hyphen + 1..])? }),
            None => Ok(Id { ms: number(text)?, seq }),
        }
    }

    /// Parses several ids. Omitted sequence numbers default to 0.
    ///
    /// # Errors
    /// Any of the texts is not a valid id.
    pub(super) fn parse_all(texts: &[&[u8]]) -> Result<Vec<Id>, Failure> {
        texts.iter().map(|text| Id::parse(text, 0)).collect()
    }

    /// Like [`parse`](Self::parse), but also accepts `-` and `+` for the minimum and maximum id.
    ///
    /// # Errors
    /// The text is not an id.
    pub(super) fn parse_any(text: &[u8], seq: u64) -> Result<Id, Failure> {
        match text {
            b"-" => Ok(Id::MIN),
            b"+" => Ok(Id::MAX),
            text => Id::parse(text, seq),
        }
    }

    /// Parses the start of a range; a leading `(` excludes the id.
    ///
    /// # Errors
    /// The text is not an id, or excludes the last possible one.
    pub(super) fn parse_start(text: &[u8]) -> Result<Id, Failure> {
        match text {
            [b'(', id @ ..] if !id.is_empty() => {
                Id::parse(id, 0)?.next().ok_or(Failure::Text("ERR invalid start ID for the interval"))
            }
            id => Id::parse_any(id, 0),
        }
    }

    /// Parses the inclusive end of a range; a leading `(` excludes the id.
    ///
    /// # Errors
    /// The text is not an id, or excludes the first possible one.
    pub(super) fn parse_end(text: &[u8]) -> Result<Id, Failure> {
        match text {
            [b'(', id @ ..] if !id.is_empty() => {
                Id::parse(id, u64::MAX)?.previous().ok_or(Failure::Text("ERR invalid end ID for the interval"))
            }
            id => Id::parse_any(id, u64::MAX),
        }
    }
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.ms, self.seq)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn next_and_previous_carry_and_stop_at_bounds() {
        let id = |ms, seq| Id { ms, seq };
        assert_eq!([id(1, 2).next(), id(1, u64::MAX).next(), Id::MAX.next()], [Some(id(1, 3)), Some(id(2, 0)), None]);
        assert_eq!(
            [id(1, 2).previous(), id(1, 0).previous(), Id::MIN.previous()],
            [Some(id(1, 1)), Some(id(0, u64::MAX)), None]
        );
    }

    #[test]
    fn parses_client_id_syntax() {
        let read = |text: &str| Id::parse(text.as_bytes(), 7).ok().map(|id| id.to_string());
        for (text, expected) in [("5", "5-7"), ("5-6", "5-6"), ("18446744073709551615-0", "18446744073709551615-0")] {
            assert_eq!(read(text).as_deref(), Some(expected), "{text}");
        }

        for text in ["", "-", "+", "-5", "5-", "x", "5-x", "5-6-7", "5-*", "18446744073709551616", &"1".repeat(128)] {
            assert_eq!(read(text), None, "{text}");
        }
        let start = |text: &[u8]| Id::parse_start(text).ok().map(|id| id.to_string());
        assert_eq!(
            [start(b"(5"), start(b"-"), start(b"(-"), start(b"(")],
            [Some("5-1".into()), Some("0-0".into()), None, None]
        );
        assert_eq!(Id::parse_end(b"(5-0").ok(), Some(Id { ms: 4, seq: u64::MAX }));
        assert!(Id::parse_end(b"(0").is_ok() && Id::parse_end(b"(0-0").is_err());
    }
}
