//! [`LineFormat`]: the entries of a map as JSON lines, after a header with its formats.
//!
//! ```text
//! {"key_format":"(string, u64)","value_format":"json @v2"}
//! {"key":["ada",7],"value":{"total":1250},"expires_at":"2030-01-01T00:00:00Z"}
//! ```
//!
//! **Invariant:** importing a line restores the bytes that it was exported from. Whatever would not survive the
//! conversion is written as `key_hex` or `value_hex`. **Checked by** `every_codec_survives_export_and_import`.

use super::json::{self, quote, unquote};
use super::key_type::KeyType;
use super::timestamp;
use crate::output::{escape, unescape};
use aidb_engine::base::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use aidb_engine::lsm::ttl::format::EXPIRY_BYTES;
use aidb_engine::typed::KeyWriter;
use aidb_engine::typed::shape::StoredShapes;
use aidb_engine::typed::transfer::MapFormats;

const MICROS_PER_SECOND: u64 = 1_000_000;

pub(super) struct Entry {
    pub(super) key: Vec<u8>,
    pub(super) value: Vec<u8>,
    /// In microseconds since 1970.
    pub(super) expires_at: Option<u64>,
}

pub(super) struct LineFormat {
    pub(super) key: Column,
    pub(super) value: Column,
}

impl LineFormat {
    pub(super) fn new(formats: &MapFormats) -> LineFormat {
        let typed = |id| KeyType::of(id).map_or(Encoding::Opaque, Encoding::Typed);
        let codec = formats.codec();
        let encoding = match (&*codec, formats.is_terminated) {
            ("json", _) => Encoding::Json,
            ("plain string", None | Some(false)) => Encoding::Text,
            ("plain bytes", None | Some(false)) => Encoding::Bytes,
            _ => codec.strip_prefix("plain ").map_or(Encoding::Opaque, typed),
        };
        LineFormat {
            key: Column { name: "key", id: formats.keys.clone(), encoding: typed(&formats.keys) },
            value: Column { name: "value", id: codec, encoding },
        }
    }

    pub(super) fn write(&self, key: &[u8], value: Option<&[u8]>, expires_at: Option<u64>) -> String {
        let mut fields = vec![self.key.write(key)];
        fields.extend(value.map(|value| self.value.write(value)));
        if let Some(micros) = expires_at {
            let nanos = (micros % MICROS_PER_SECOND) as u32 * 1000;
            let time = timestamp::format((micros / MICROS_PER_SECOND).cast_signed(), nanos);
            fields.push(format!("\"expires_at\":\"{time}\""));
        }
        format!("{{{}}}", fields.join(","))
    }

    pub(super) fn read(&self, mut fields: Fields<'_>) -> Result<Entry, String> {
        let expires_at = fields.parse("expires_at", "a time such as \"2030-01-31T12:00:00Z\"", |json| {
            let (seconds, nanos) = timestamp::parse(&unquote(json)?)?;
            seconds.max(0).cast_unsigned().checked_mul(MICROS_PER_SECOND)?.checked_add(u64::from(nanos / 1000))
        })?;
        let key = self.key.read(&mut fields, KEY_BYTES_MAX)?;
        let value = self.value.read(&mut fields, VALUE_BYTES_MAX - expires_at.map_or(0, |_| EXPIRY_BYTES))?;
        fields.finish()?;
        Ok(Entry { key, value, expires_at })
    }
}

pub(super) struct Header {
    pub(super) formats: MapFormats,
    /// The number of entries that follow, which shows whether an export is complete. Short exports have none.
    pub(super) entries: Option<u64>,
}

pub(super) fn write_header(formats: &MapFormats, entries: Option<u64>) -> String {
    let mut fields = vec![
        format!("\"key_format\":{}", quote(&formats.keys)),
        format!("\"value_format\":{}", quote(&formats.values)),
    ];
    fields.extend(formats.is_terminated.map(|is_newtype| format!("\"newtype\":{is_newtype}")));
    if !formats.shapes.legacy.is_empty() {
        let shapes = Vec::from_iter(formats.shapes.legacy.iter().map(|shape| quote(&hex::encode(shape))));
        fields.push(format!("\"shapes\":[{}]", shapes.join(",")));
    } else if let Some(graph) = &formats.shapes.graph {
        fields.push(format!("\"shape\":{}", quote(&hex::encode(graph))));
    }
    fields.extend(entries.map(|entries| format!("\"entries\":{entries}")));
    format!("{{{}}}", fields.join(","))
}

/// Returns `None` if the object is an entry.
pub(super) fn read_header(fields: &mut Fields<'_>) -> Result<Option<Header>, String> {
    let Some(keys) = fields.parse("key_format", "a string", unquote)? else { return Ok(None) };
    let values = fields.parse("value_format", "a string", unquote)?.ok_or("\"value_format\" is missing")?;
    let is_terminated = fields.parse("newtype", "true or false", |json| json.parse().ok())?;
    let graph = fields.parse("shape", "as exported", unhex)?;
    let legacy =
        fields.parse("shapes", "as exported", |json| json::elements(json)?.into_iter().map(unhex).collect())?;
    let entries = fields.parse("entries", "a number", |json| json.parse().ok())?;
    fields.finish()?;
    let shapes = StoredShapes { graph, legacy: legacy.unwrap_or_default() };
    Ok(Some(Header { formats: MapFormats { keys, values, is_terminated, shapes }, entries }))
}

/// The keys or the values of a map.
pub(super) struct Column {
    name: &'static str,
    id: String,
    encoding: Encoding,
}

enum Encoding {
    Typed(KeyType),
    Text,
    Bytes,
    Json,
    Opaque,
}

impl Column {
    /// Encodes a key from the command line. If `is_partial` is set, a tuple may lack its last fields.
    pub(super) fn argument(&self, text: &str, is_partial: bool) -> Result<Vec<u8>, String> {
        let Encoding::Typed(key_type) = &self.encoding else { return unescape(text) };
        let json = if key_type.is_text() || !json::is_valid(text) { quote(text) } else { text.trim().into() };
        self.encode(&json, is_partial).ok_or_else(|| self.mismatch(text))
    }

    pub(super) fn prefix_argument(&self, text: &str) -> Result<Vec<u8>, String> {
        let mut prefix = self.argument(text, true)?;
        if matches!(&*self.id, "string" | "bytes") {
            // Without its terminator, it also matches longer strings.
            prefix.pop();
        }
        Ok(prefix)
    }

    /// Formats a value on its own, where text needs no quotes.
    pub(super) fn display(&self, bytes: &[u8]) -> String {
        match (self.to_json(bytes), &self.encoding) {
            (None, _) => hex::encode(bytes),
            (Some(json), Encoding::Json) => json,
            (Some(json), _) => unquote(&json).unwrap_or(json),
        }
    }

    fn write(&self, bytes: &[u8]) -> String {
        match self.to_json(bytes) {
            Some(json) => format!("\"{}\":{json}", self.name),
            None => format!("\"{}_hex\":\"{}\"", self.name, hex::encode(bytes)),
        }
    }

    fn read(&self, fields: &mut Fields<'_>, bytes_max: usize) -> Result<Vec<u8>, String> {
        let name = self.name;
        let bytes = match fields.parse(&format!("{name}_hex"), "pairs of hexadecimal digits", unhex)? {
            Some(bytes) => bytes,
            None => {
                let json = fields.take(name).ok_or_else(|| format!("\"{name}\" is missing"))?;
                self.encode(json, false).ok_or_else(|| self.mismatch(json))?
            }
        };
        if bytes.len() > bytes_max {
            return Err(format!("the {name} has {} bytes, but the limit is {bytes_max}", bytes.len()));
        }
        Ok(bytes)
    }

    fn to_json(&self, bytes: &[u8]) -> Option<String> {
        let json = match &self.encoding {
            Encoding::Typed(key_type) => key_type.show(&mut &*bytes)?,
            Encoding::Text => quote(str::from_utf8(bytes).ok()?),
            Encoding::Bytes => quote(&escape(bytes)),
            Encoding::Json => {
                let json =
                    str::from_utf8(bytes).ok().filter(|json| !json.contains(['\n', '\r']) && json::is_valid(json))?;
                json.trim().to_owned()
            }
            Encoding::Opaque => return None,
        };
        (self.encode(&json, false)? == bytes).then_some(json)
    }

    fn encode(&self, json: &str, is_partial: bool) -> Option<Vec<u8>> {
        match &self.encoding {
            Encoding::Typed(key_type) => {
                let mut out = KeyWriter::default();
                key_type.encode(json, is_partial, &mut out).map(|()| out.as_ref().to_vec())
            }
            Encoding::Text => unquote(json).map(String::into_bytes),
            Encoding::Bytes => unescape(&unquote(json)?).ok(),
            Encoding::Json => Some(json.into()),
            Encoding::Opaque => None,
        }
    }

    fn mismatch(&self, text: &str) -> String {
        let Column { name, id, encoding } = self;
        let hint = match encoding {
            Encoding::Opaque => return format!("a `{id}` {name} has no JSON form; give its bytes as \"{name}_hex\""),
            Encoding::Typed(KeyType::Tuple(_) | KeyType::Array(..)) => "; write it as a JSON array, like [\"ada\",7]",
            _ if id.contains("time") => "; write it like 2030-01-31T12:00:00Z",
            _ => "",
        };
        format!("the {name} {text:.80} is not a valid `{id}`{hint}")
    }
}

/// The fields of an object that have not been used yet, as JSON.
pub(super) struct Fields<'a>(Vec<(String, &'a str)>);

impl<'a> Fields<'a> {
    pub(super) fn new(object: &'a str) -> Result<Fields<'a>, String> {
        json::fields(object).map(Fields).ok_or_else(|| r#"expected a JSON object such as {"key":1,"value":2}"#.into())
    }

    fn take(&mut self, name: &str) -> Option<&'a str> {
        let at = self.0.iter().position(|(other, _)| other == name)?;
        Some(self.0.remove(at).1)
    }

    /// Takes a field that may be missing or null.
    fn parse<T>(&mut self, name: &str, expected: &str, parse: fn(&str) -> Option<T>) -> Result<Option<T>, String> {
        let json = self.take(name).filter(|json| *json != "null");
        json.map(|json| parse(json).ok_or_else(|| format!("\"{name}\" is {json:.80}, but must be {expected}")))
            .transpose()
    }

    /// Rejects other fields, because ignoring a misspelled `expires_at` would keep the entry forever.
    fn finish(&self) -> Result<(), String> {
        let Some((name, _)) = self.0.first() else { return Ok(()) };
        Err(format!("the field {name:?} is unknown or repeated; entries have \"key\", \"value\" and \"expires_at\""))
    }
}

fn unhex(json: &str) -> Option<Vec<u8>> {
    hex::decode(unquote(json)?).ok()
}
