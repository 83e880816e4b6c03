//! The [`Json`] codec.

use super::codec::{Codec, CodecError, check_readable};
use serde_json::ser::{Formatter, Serializer};
use std::io::{self, Write};

/// `serde_json` writes values of any depth, but does not parse this many levels.
const DEPTH_MAX: usize = 128;

/// Stores serde values as JSON. Needs the `serde-json` feature.
///
/// Choose it if the value type will change: you can reorder or remove fields, and add `#[serde(default)]` ones.
///
/// A write fails if the value contains a NaN or infinite float, or is nested 128 levels deep, because it could not be
/// read back. Inside an `Option`, such a float becomes `None`. Other floats round-trip exactly only with the
/// `float_roundtrip` feature of `serde_json`.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Json;

impl<V: serde::Serialize + serde::de::DeserializeOwned> Codec<V> for Json {
    fn format_id() -> String {
        "json".into()
    }

    fn encode(value: &V, out: &mut Vec<u8>) -> Result<(), CodecError> {
        let start = out.len();
        let mut watcher = LossWatcher::default();
        value.serialize(&mut Serializer::with_formatter(&mut *out, &mut watcher))?;
        if watcher.is_suspect { check_readable::<V, Self>(&out[start..]) } else { Ok(()) }
    }

    fn decode(bytes: &[u8]) -> Result<V, CodecError> {
        Ok(serde_json::from_slice(bytes)?)
    }
}

/// Writes compact JSON, and notices output that may not parse back: deep nesting, and `null`, which stands in for NaN.
#[derive(Default)]
struct LossWatcher {
    depth: usize,
    is_suspect: bool,
}

impl LossWatcher {
    fn enter(&mut self) {
        self.depth += 1;
        self.is_suspect |= self.depth >= DEPTH_MAX;
    }
}

impl Formatter for &mut LossWatcher {
    fn write_null<W: Write + ?Sized>(&mut self, writer: &mut W) -> io::Result<()> {
        self.is_suspect = true;
        writer.write_all(b"null")
    }

    fn begin_array<W: Write + ?Sized>(&mut self, writer: &mut W) -> io::Result<()> {
        self.enter();
        writer.write_all(b"[")
    }

    fn end_array<W: Write + ?Sized>(&mut self, writer: &mut W) -> io::Result<()> {
        self.depth -= 1;
        writer.write_all(b"]")
    }

    fn begin_object<W: Write + ?Sized>(&mut self, writer: &mut W) -> io::Result<()> {
        self.enter();
        writer.write_all(b"{")
    }

    fn end_object<W: Write + ?Sized>(&mut self, writer: &mut W) -> io::Result<()> {
        self.depth -= 1;
        writer.write_all(b"}")
    }
}
