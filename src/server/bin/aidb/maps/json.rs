//! Reads JSON as the text of its parts. Parsing it into values would round numbers and reorder fields.

use serde::de::{Deserializer, Error as _, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;
use std::cell::Cell;
use std::fmt;
use std::io::{self, BufRead, Read};

pub(super) fn quote(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

pub(super) fn unquote(json: &str) -> Option<String> {
    serde_json::from_str(json).ok()
}

pub(super) fn is_valid(json: &str) -> bool {
    serde_json::from_str::<IgnoredAny>(json).is_ok()
}

/// Returns the elements of an array.
pub(super) fn elements(json: &str) -> Option<Vec<&str>> {
    let elements: Vec<&RawValue> = serde_json::from_str(json).ok()?;
    Some(elements.into_iter().map(RawValue::get).collect())
}

/// Returns the fields of an object, including repeated ones.
pub(super) fn fields(json: &str) -> Option<Vec<(String, &str)>> {
    serde_json::Deserializer::from_str(json).deserialize_map(FieldList).ok()
}

struct FieldList;

impl<'j> Visitor<'j> for FieldList {
    type Value = Vec<(String, &'j str)>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'j>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut fields = Vec::new();
        while let Some((name, value)) = map.next_entry::<String, &RawValue>()? {
            fields.push((name, value.get()));
        }
        Ok(fields)
    }
}

/// Calls `visit` with each value of `input`, whether they are lines, indented, or in an array. Errors name the line.
pub(super) fn read_values(
    input: &mut dyn BufRead,
    visit: &mut dyn FnMut(&str) -> Result<(), String>,
) -> Result<(), String> {
    let start = input.fill_buf().map_err(super::error_text)?;
    let text = start.strip_prefix("\u{feff}".as_bytes()).unwrap_or(start);
    let is_array = text.trim_ascii_start().starts_with(b"[");
    let skipped = start.len() - text.len();
    input.consume(skipped);

    let line = Cell::new(1);
    let mut rejection = None;
    let mut accept = |value: &RawValue| {
        // Indentation would otherwise be stored with the value. No string can span lines.
        let lines = value.get().split(['\n', '\r']).map(str::trim_ascii);
        let first_line = || line.get() - value.get().matches('\n').count();
        rejection = visit(&String::from_iter(lines)).err().map(|why| format!("line {}: {why}", first_line()));
        rejection.is_none()
    };
    let mut json = serde_json::Deserializer::from_reader(LineCounter { input, line: &line });
    let read = if is_array {
        json.deserialize_seq(EachElement(&mut accept)).and_then(|()| json.end())
    } else {
        let mut values = json.into_iter::<Box<RawValue>>();
        values.find(|value| !value.as_ref().is_ok_and(|value| accept(value))).transpose().map(drop)
    };

    match (rejection, read) {
        (Some(why), _) => Err(why),
        (None, Ok(())) => Ok(()),
        (None, Err(error)) if error.is_io() => Err(error.to_string()),
        (None, Err(error)) if error.is_eof() => {
            Err(format!("line {}: a closing bracket is missing, or the file is truncated", error.line()))
        }
        (None, Err(error)) => Err(format!("line {}: invalid JSON: {error}", error.line())),
    }
}

/// Passes on each element of an array, until the function returns false.
struct EachElement<'f>(&'f mut dyn FnMut(&RawValue) -> bool);

impl<'j> Visitor<'j> for EachElement<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an array")
    }

    fn visit_seq<A: SeqAccess<'j>>(self, mut elements: A) -> Result<(), A::Error> {
        while let Some(element) = elements.next_element::<Box<RawValue>>()? {
            if !(self.0)(&element) {
                return Err(A::Error::custom("an element was rejected"));
            }
        }
        Ok(())
    }
}

struct LineCounter<'a> {
    input: &'a mut dyn BufRead,
    line: &'a Cell<usize>,
}

impl Read for LineCounter<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.input.read(buffer)?;
        self.line.update(|line| line + buffer[..count].iter().filter(|byte| **byte == b'\n').count());
        Ok(count)
    }
}
