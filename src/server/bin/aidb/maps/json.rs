//! Splits JSON into the text of its parts. Parsing it into values would round numbers and reorder fields.

use serde::de::IgnoredAny;
use std::io::BufRead;

pub(super) fn quote(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

pub(super) fn unquote(json: &str) -> Option<String> {
    serde_json::from_str(json).ok()
}

pub(super) fn validate(json: &str) -> Result<(), String> {
    serde_json::from_str::<IgnoredAny>(json).map(drop).map_err(|error| {
        let message = error.to_string();
        format!("invalid JSON: {}", message.replace(" line 1 ", " "))
    })
}

/// Returns the elements of a valid array, or the names and values of an object in turn, if `json` starts with `opening`.
pub(super) fn parts(json: &str, opening: char) -> Option<Vec<&str>> {
    let inner = json.strip_prefix(opening)?.strip_suffix([']', '}'])?;
    let mut parts = Vec::new();
    let mut nesting = Nesting::default();
    let mut start = 0;
    for (at, byte) in inner.bytes().enumerate() {
        nesting.feed(byte);
        if nesting.depth == 0 && !nesting.in_string && matches!(byte, b',' | b':') {
            parts.push(inner[start..at].trim());
            start = at + 1;
        }
    }
    parts.extend(Some(inner[start..].trim()).filter(|last| !last.is_empty()));
    Some(parts)
}

#[derive(Default)]
struct Nesting {
    depth: usize,
    in_string: bool,
    is_escaped: bool,
}

impl Nesting {
    fn feed(&mut self, byte: u8) {
        match byte {
            _ if self.is_escaped => self.is_escaped = false,
            b'"' => self.in_string = !self.in_string,
            _ if self.in_string => self.is_escaped = byte == b'\\',
            b'[' | b'{' => self.depth += 1,
            b']' | b'}' => self.depth = self.depth.saturating_sub(1),
            _ => {}
        }
    }
}

/// Calls `visit` with each object of `input`, whether they are lines, indented, or in an array. Errors name the line.
pub(super) fn read_objects(
    input: &mut dyn BufRead,
    visit: &mut dyn FnMut(&str) -> Result<(), String>,
) -> Result<(), String> {
    let mut reader = ObjectReader::default();
    let mut line = Vec::new();
    for number in 1.. {
        line.clear();
        if input.read_until(b'\n', &mut line).map_err(super::error_text)? == 0 {
            break;
        }
        for &byte in line.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&line) {
            reader.feed(byte, number, visit).map_err(|error| format!("line {}: {error}", reader.first_line))?;
        }
    }
    if reader.in_array || !reader.object.is_empty() {
        return Err(format!("line {}: a closing bracket is missing, or the file is truncated", reader.first_line));
    }
    Ok(())
}

#[derive(Default)]
struct ObjectReader {
    /// The unfinished object, and the line on which it starts.
    object: Vec<u8>,
    first_line: u64,
    nesting: Nesting,
    in_array: bool,
}

impl ObjectReader {
    fn feed(&mut self, byte: u8, line: u64, visit: &mut dyn FnMut(&str) -> Result<(), String>) -> Result<(), String> {
        if self.object.is_empty() {
            self.first_line = line;
            match (byte, self.in_array) {
                (b'[', false) | (b']', true) => self.in_array = !self.in_array,
                (b'{' | b',' | b' ' | b'\t' | b'\r' | b'\n', _) => {}
                _ => return Err(r#"expected a JSON object such as {"key":1,"value":2}"#.into()),
            }
            if byte != b'{' {
                return Ok(());
            }
        }

        self.nesting.feed(byte);
        self.object.push(byte);
        if self.nesting.in_string && byte == b'\n' {
            return Err("a closing quote is missing".into());
        }
        if self.nesting.depth > 0 {
            return Ok(());
        }

        let object = String::from_utf8(std::mem::take(&mut self.object));
        let mut object = object.map_err(|_| "the text is not UTF-8; save the file in that encoding")?;
        validate(&object)?;
        if object.contains(['\n', '\r']) {
            // Indentation would otherwise be stored with the value.
            object.retain(|character| {
                self.nesting.feed(u8::try_from(character).unwrap_or(u8::MAX));
                self.nesting.in_string || !character.is_ascii_whitespace()
            });
        }
        visit(&object)
    }
}
