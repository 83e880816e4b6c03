//! Measures, parses and prints JSON text.
//!
//! **Invariant:** text is measured before it is parsed. So its depth bounds every recursion, and its memory is known before it is used.

use crate::command::{Ctx, Failure, Outcome};
use serde::{Deserialize, Serialize};
use serde_json::ser::{CompactFormatter, Formatter};
use serde_json::{Deserializer, Serializer, Value};
use std::io::{self, Write};

const DEPTH_MAX: usize = 128;
const VALUES_MAX: usize = 10_000_000;
pub(super) const BYTES_MAX: usize = if cfg!(test) { 1 << 20 } else { 256 << 20 };

/// The size of a JSON text.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Extent {
    pub(super) bytes: usize,
    /// An empty array or object counts twice.
    pub(super) values: usize,
    /// The most arrays and objects around a value.
    pub(super) depth: usize,
}

impl Extent {
    /// Measures a text, which need not be valid.
    pub(super) fn of(text: &[u8]) -> Extent {
        let (mut extent, mut depth, mut rest) =
            (Extent { bytes: text.len(), values: 1, depth: 0 }, 0usize, text.iter());
        while let Some(byte) = rest.next() {
            match byte {
                b'"' => {
                    while rest.find(|byte| matches!(byte, b'"' | b'\\')) == Some(&b'\\') {
                        rest.next();
                    }
                }
                b'[' | b'{' => {
                    depth += 1;
                    (extent.values, extent.depth) = (extent.values + 1, extent.depth.max(depth));
                }
                b']' | b'}' => depth = depth.saturating_sub(1),
                b',' => extent.values += 1,
                _ => {}
            }
        }
        extent
    }

    /// Fails if a document of this size would exceed a limit.
    pub(super) fn check(self) -> Outcome {
        if self.depth > DEPTH_MAX {
            return Err(Failure::Message(format!(
                "ERR recursion limit exceeded: a JSON document has at most {DEPTH_MAX} levels"
            )));
        }
        if self.bytes > BYTES_MAX || self.values > VALUES_MAX { Err(too_large()) } else { Ok(()) }
    }

    /// Counts the memory for `copies` of the parsed text, and fails if they exceed a limit.
    pub(super) fn reserve(self, ctx: &Ctx<'_>, copies: usize) -> Outcome {
        let all =
            Extent { bytes: self.bytes.saturating_mul(copies), values: self.values.saturating_mul(copies), ..self };
        all.check()?;
        Ok(ctx.collected().add(all.bytes + all.values * size_of::<Value>())?)
    }
}

pub(super) fn too_large() -> Failure {
    Failure::Message(format!(
        "ERR a JSON document or reply has at most {BYTES_MAX} bytes and {VALUES_MAX} values: use several keys, or a narrower path"
    ))
}

/// Parses a text.
pub(super) fn parse(ctx: &Ctx<'_>, text: &[u8]) -> Result<(Value, Extent), Failure> {
    let extent = Extent::of(text);
    extent.reserve(ctx, 1)?;
    let mut parser = Deserializer::from_slice(text);
    // Its own limit is one level lower.
    parser.disable_recursion_limit();
    let parsed = Value::deserialize(&mut parser).and_then(|value| parser.end().map(|()| (value, extent)));
    parsed.map_err(|error| Failure::Message(format!("ERR invalid JSON: {error}")))
}

/// Prints a value without white space.
pub(super) fn compact(value: &impl Serialize) -> Result<Vec<u8>, Failure> {
    print(value, CompactFormatter)
}

/// Prints a value. It stops at [`BYTES_MAX`].
pub(super) fn print(value: &impl Serialize, formatter: impl Formatter) -> Result<Vec<u8>, Failure> {
    let mut printer = Serializer::with_formatter(BoundedText(Vec::with_capacity(128)), formatter);
    value.serialize(&mut printer).map_err(|_| too_large())?;
    Ok(printer.into_inner().0)
}

struct BoundedText(Vec<u8>);

impl Write for BoundedText {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_all(bytes).map(|()| bytes.len())
    }

    #[inline]
    fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.0.len() + bytes.len() > BYTES_MAX {
            Err(io::ErrorKind::FileTooLarge.into())
        } else {
            self.0.write_all(bytes)
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The white space that a client asks for.
#[derive(Default, PartialEq)]
pub(super) struct Spacing<'a> {
    pub(super) indent: &'a [u8],
    pub(super) newline: &'a [u8],
    pub(super) space: &'a [u8],
    depth: usize,
    /// Whether the innermost open array or object has no value yet.
    is_empty: bool,
}

impl Spacing<'_> {
    fn open<W: ?Sized + Write>(&mut self, out: &mut W, bracket: &[u8]) -> io::Result<()> {
        (self.depth, self.is_empty) = (self.depth + 1, true);
        out.write_all(bracket)
    }

    fn close<W: ?Sized + Write>(&mut self, out: &mut W, bracket: &[u8]) -> io::Result<()> {
        self.depth -= 1;
        if !std::mem::take(&mut self.is_empty) {
            self.break_line(out)?;
        }
        out.write_all(bracket)
    }

    fn break_line<W: ?Sized + Write>(&self, out: &mut W) -> io::Result<()> {
        out.write_all(self.newline)?;
        (0..self.depth).try_for_each(|_| out.write_all(self.indent))
    }
}

impl Formatter for Spacing<'_> {
    fn begin_array<W: ?Sized + Write>(&mut self, out: &mut W) -> io::Result<()> {
        self.open(out, b"[")
    }

    fn begin_array_value<W: ?Sized + Write>(&mut self, out: &mut W, is_first: bool) -> io::Result<()> {
        self.is_empty = false;
        out.write_all(if is_first { b"" } else { b"," })?;
        self.break_line(out)
    }

    fn end_array<W: ?Sized + Write>(&mut self, out: &mut W) -> io::Result<()> {
        self.close(out, b"]")
    }

    fn begin_object<W: ?Sized + Write>(&mut self, out: &mut W) -> io::Result<()> {
        self.open(out, b"{")
    }

    fn begin_object_key<W: ?Sized + Write>(&mut self, out: &mut W, is_first: bool) -> io::Result<()> {
        self.begin_array_value(out, is_first)
    }

    fn begin_object_value<W: ?Sized + Write>(&mut self, out: &mut W) -> io::Result<()> {
        out.write_all(b":")?;
        out.write_all(self.space)
    }

    fn end_object<W: ?Sized + Write>(&mut self, out: &mut W) -> io::Result<()> {
        self.close(out, b"}")
    }
}
