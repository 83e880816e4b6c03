//! [`IncrementalParser`]: validates and compacts JSON text that arrives in chunks, to import documents of any size.
//!
//! It checks the structure itself, and passes each scalar and member name to [`text::compact_onto`].
//!
//! **Limits:** earlier output is already stored, so a duplicate member name is an error. No server exports one. Names
//! are compared by hash, and only the first [`NAMES_MAX`] in the open objects are checked.

use super::{text, token};
use crate::command::{Failure, Outcome};
use aidb_engine::base::hash::hash64;

const NAMES_MAX: usize = 1 << 18;

/// What may come next.
#[derive(Clone, Copy, Default, PartialEq)]
enum Expected {
    #[default]
    Value,
    Name,
    Colon,
    /// A comma or a closing bracket, or the end of the text if no container is open.
    Separator,
}

#[derive(Default)]
pub(super) struct IncrementalParser {
    expected: Expected,
    /// Whether the last token opened a container.
    is_container_empty: bool,
    /// Each open container's closing bracket, and where its `names` begin.
    open: Vec<(u8, usize)>,
    names: Vec<u64>,
}

fn invalid(reason: &str) -> Failure {
    Failure::Message(format!("ERR invalid JSON: {reason}"))
}

fn is_space(byte: u8) -> bool {
    matches!(byte, b' ' | b'\n' | b'\r' | b'\t')
}

/// Returns the length of the token at the start of `json`, which is all of it if the token may continue.
fn token_len(json: &[u8]) -> usize {
    let is_delimiter = |byte: &u8| is_space(*byte) || b"[]{},:".contains(byte);
    match json[0] {
        b'"' => token::string_end(json, 0),
        _ => json.iter().position(is_delimiter).map_or(json.len(), |len| len.max(1)),
    }
}

impl IncrementalParser {
    /// Removes the complete tokens from `input`, and returns them as compact text.
    pub(super) fn parse(&mut self, input: &mut Vec<u8>, is_last: bool) -> Result<Vec<u8>, Failure> {
        let mut out = Vec::with_capacity(input.len());
        let mut rest = &input[..];
        while !rest.is_empty() {
            let (token, after) = rest.split_at(token_len(rest));
            if after.is_empty() && !is_last {
                break;
            }
            if !is_space(token[0]) {
                self.push(token, &mut out)?;
            }
            rest = after;
        }
        *input = rest.to_vec();

        if is_last && (self.expected != Expected::Separator || !self.open.is_empty()) {
            return Err(invalid("unexpected end"));
        }
        Ok(out)
    }

    fn push(&mut self, token: &[u8], out: &mut Vec<u8>) -> Outcome {
        let may_close = std::mem::take(&mut self.is_container_empty) || self.expected == Expected::Separator;
        let closing = self.open.last().map(|(bracket, _)| *bracket);
        self.expected = match (token[0], self.expected) {
            (bracket, _) if may_close && closing == Some(bracket) => {
                out.push(bracket);
                self.close()?;
                Expected::Separator
            }
            (bracket @ (b'[' | b'{'), Expected::Value) => {
                out.push(bracket);
                self.open.push((if bracket == b'[' { b']' } else { b'}' }, self.names.len()));
                text::check_depth(self.open.len())?;
                self.is_container_empty = true;
                if bracket == b'[' { Expected::Value } else { Expected::Name }
            }
            (b',', Expected::Separator) if closing.is_some() => {
                out.push(b',');
                if closing == Some(b']') { Expected::Value } else { Expected::Name }
            }
            (b'"', Expected::Name) => {
                let start = out.len();
                *out = text::compact_onto(std::mem::take(out), token)?.text;
                if self.names.len() < NAMES_MAX {
                    self.names.push(hash64(&out[start..], 0));
                }
                // The colon is written early, because it must be in the same leaf as its name.
                out.push(b':');
                Expected::Colon
            }
            (b':', Expected::Colon) => Expected::Value,
            (_, Expected::Value) => {
                *out = text::compact_onto(std::mem::take(out), token)?.text;
                Expected::Separator
            }
            _ => return Err(invalid("unexpected token")),
        };
        Ok(())
    }

    fn close(&mut self) -> Outcome {
        let (_, first) = self.open.pop().expect("a container is open");
        let names = &mut self.names[first..];
        names.sort_unstable();
        if names.windows(2).any(|pair| pair[0] == pair[1]) {
            return Err(invalid("duplicate member name"));
        }
        self.names.truncate(first);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_in_chunks(json: &[u8], chunk_bytes: usize) -> Option<Vec<u8>> {
        let mut parser = IncrementalParser::default();
        let mut input = Vec::new();
        let mut out = Vec::new();
        for chunk in json.chunks(chunk_bytes) {
            input.extend_from_slice(chunk);
            out.extend(parser.parse(&mut input, false).ok()?);
        }
        out.extend(parser.parse(&mut input, true).ok()?);
        Some(out)
    }

    #[test]
    fn agrees_with_the_whole_text_parser() {
        let json = r#" {"one" : [1.50, -0,{},[ ],"é\"\u0041\\"],"other":{"one":null}} "#.as_bytes();
        assert!(parse_in_chunks(json, 1).is_some());
        for at in 0..json.len() {
            for replacement in ["", " ", ",", ":", "[", "]", "{", "}", "\"", "1"] {
                let json = [&json[..at], replacement.as_bytes(), &json[at + 1..]].concat();
                let expected = text::compact(&json).ok().map(|compact| compact.text);
                assert_eq!(parse_in_chunks(&json, 1 + at % 5), expected, "{}", json.escape_ascii());
            }
        }
        assert_eq!(parse_in_chunks(br#"{"A":1,"\u0041":2}"#, 3), None);
    }
}
