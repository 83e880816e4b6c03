//! [`KeyType`]: a key format ID from the catalog, which converts encoded keys to and from JSON.

use super::json::{self, quote, unquote};
use super::timestamp;
use crate::output::{escape, unescape};
use aidb_engine::typed::{EncodeKey, Key, KeyWriter};
use std::fmt::Display;
use std::str::FromStr;

/// Larger integers are written as strings, because tools that use floats would round them.
const EXACT_INTEGER_MAX: u64 = 1 << 53;
/// These limit the recursion and output that the format ID in an imported file can cause.
const ID_BYTES_MAX: usize = 1000;
const ARRAY_LEN_MAX: usize = 1 << 16;

pub(super) enum KeyType {
    /// `show` returns JSON, and `encode` takes the text of a JSON scalar without its quotes.
    Scalar {
        is_text: bool,
        show: fn(&mut &[u8]) -> Option<String>,
        encode: fn(&str) -> Option<KeyWriter>,
    },
    Option(Box<KeyType>),
    /// Has the JSON of the key that it wraps.
    Reverse(Box<KeyType>),
    Array(Box<KeyType>, usize),
    Tuple(Vec<KeyType>),
}

impl KeyType {
    /// Returns `None` for an application's own encoding.
    pub(super) fn of(id: &str) -> Option<KeyType> {
        if id.len() > ID_BYTES_MAX {
            return None;
        }
        let (parsed, rest) = KeyType::parse(id)?;
        rest.is_empty().then_some(parsed)
    }

    fn parse(id: &str) -> Option<(KeyType, &str)> {
        if let Some(rest) = id.strip_prefix("option<") {
            let (inner, rest) = KeyType::parse(rest)?;
            return Some((KeyType::Option(inner.into()), rest.strip_prefix('>')?));
        }
        if let Some(rest) = id.strip_prefix("reverse<") {
            let (inner, rest) = KeyType::parse(rest)?;
            return Some((KeyType::Reverse(inner.into()), rest.strip_prefix('>')?));
        }
        if let Some(rest) = id.strip_prefix('[') {
            let (element, rest) = KeyType::parse(rest)?;
            let (len, rest) = rest.strip_prefix("; ")?.split_once(']')?;
            return Some((KeyType::Array(element.into(), len.parse().ok().filter(|len| *len <= ARRAY_LEN_MAX)?), rest));
        }
        if let Some(mut rest) = id.strip_prefix('(') {
            let mut fields = Vec::new();
            while !rest.starts_with(')') {
                let (field, after) = KeyType::parse(rest.trim_start_matches(", "))?;
                fields.push(field);
                rest = after;
            }
            return Some((KeyType::Tuple(fields), &rest[1..]));
        }
        let (name, rest) = id.split_at(id.find([',', ';', ')', '>']).unwrap_or(id.len()));
        Some((scalar(name)?, rest))
    }

    /// Returns true if its JSON is always a string, which the command line then takes without quotes.
    pub(super) fn is_text(&self) -> bool {
        match self {
            KeyType::Reverse(inner) => inner.is_text(),
            _ => matches!(self, KeyType::Scalar { is_text: true, .. }),
        }
    }

    /// Decodes a key from the front of `input`, as JSON.
    pub(super) fn show(&self, input: &mut &[u8]) -> Option<String> {
        match self {
            KeyType::Scalar { show, .. } => show(input),
            KeyType::Option(inner) => {
                if bool::decode_key(input)? {
                    inner.show(input)
                } else {
                    Some("null".into())
                }
            }
            KeyType::Reverse(inner) => {
                let restored = flipped(input);
                let mut rest = &restored[..];
                let json = inner.show(&mut rest)?;
                *input = &input[input.len() - rest.len()..];
                Some(json)
            }
            KeyType::Array(..) | KeyType::Tuple(_) => {
                let fields = self.fields().into_iter().map(|field| field.show(input)).collect::<Option<Vec<_>>>()?;
                Some(format!("[{}]", fields.join(",")))
            }
        }
    }

    /// Encodes valid JSON. If `is_partial` is set, a tuple may lack its last fields.
    pub(super) fn encode(&self, json: &str, is_partial: bool, out: &mut KeyWriter) -> Option<()> {
        match self {
            KeyType::Scalar { is_text, encode, .. } => {
                let text = unquote(json).or_else(|| (!is_text).then(|| json.to_owned()))?;
                out.write(encode(&text)?.as_ref());
            }
            KeyType::Option(_) if json == "null" => false.encode_key(out),
            KeyType::Option(inner) => {
                true.encode_key(out);
                inner.encode(json, is_partial, out)?;
            }
            KeyType::Reverse(inner) => {
                let mut ascending = KeyWriter::default();
                inner.encode(json, is_partial, &mut ascending)?;
                out.write(&flipped(ascending.as_ref()));
            }
            KeyType::Array(..) | KeyType::Tuple(_) => {
                let fields = self.fields();
                let parts = json::elements(json)?;
                if parts.len() > fields.len() || parts.len() < fields.len() && !is_partial {
                    return None;
                }
                for (field, part) in fields.into_iter().zip(parts) {
                    field.encode(part, false, out)?;
                }
            }
        }
        Some(())
    }

    fn fields(&self) -> Vec<&KeyType> {
        match self {
            KeyType::Array(element, len) => vec![element; *len],
            KeyType::Tuple(fields) => fields.iter().collect(),
            KeyType::Scalar { .. } | KeyType::Option(_) | KeyType::Reverse(_) => Vec::new(),
        }
    }
}

fn flipped(bytes: &[u8]) -> Vec<u8> {
    bytes.iter().map(|byte| !byte).collect()
}

fn scalar(name: &str) -> Option<KeyType> {
    let text = |show, encode| KeyType::Scalar { is_text: true, show, encode };
    Some(match name {
        "u8" => integer::<u8>(),
        "u16" => integer::<u16>(),
        "u32" => integer::<u32>(),
        "u64" => integer::<u64>(),
        "u128" => integer::<u128>(),
        "i8" => integer::<i8>(),
        "i16" => integer::<i16>(),
        "i32" => integer::<i32>(),
        "i64" => integer::<i64>(),
        "i128" => integer::<i128>(),
        "f32" => float::<f32>(),
        "f64" => float::<f64>(),
        "bool" => KeyType::Scalar {
            is_text: false,
            show: |input| Some(bool::decode_key(input)?.to_string()),
            encode: encode_parsed::<bool>,
        },
        "string" => text(|input| Some(quote(&String::decode_key(input)?)), encode_parsed::<String>),
        "bytes" => text(
            |input| Some(quote(&escape(&Vec::decode_key(input)?))),
            |text| Some(KeyWriter::of(&unescape(text).ok()?)),
        ),
        "time" => text(
            |input| Some(quote(&timestamp::format(i64::decode_key(input)?, u32::decode_key(input)?))),
            |text| Some(KeyWriter::of(&timestamp::parse(text)?)),
        ),
        "uuid" => text(show_uuid, encode_uuid),
        _ => return None,
    })
}

fn encode_parsed<K: Key + FromStr>(text: &str) -> Option<KeyWriter> {
    Some(KeyWriter::of::<K>(&text.parse::<K>().ok()?))
}

fn integer<K: Key + FromStr + Display>() -> KeyType {
    let show = |input: &mut &[u8]| {
        let digits = K::decode_key(input)?.to_string();
        let is_exact = digits.parse::<i64>().is_ok_and(|number| number.unsigned_abs() <= EXACT_INTEGER_MAX);
        Some(if is_exact { digits } else { quote(&digits) })
    };
    KeyType::Scalar { is_text: false, show, encode: encode_parsed::<K> }
}

fn float<K: Key + FromStr + Copy + Into<f64>>() -> KeyType {
    KeyType::Scalar {
        is_text: false,
        show: |input| {
            let number = K::decode_key(input)?;
            Some(if number.into().is_finite() { format!("{number:?}") } else { format!("\"{number:?}\"") })
        },
        encode: |text| {
            let number = text.parse::<K>().ok()?;
            let has_overflowed = number.into().is_infinite() && text.contains(|c: char| c.is_ascii_digit());
            (!has_overflowed).then(|| KeyWriter::of::<K>(&number))
        },
    }
}

fn show_uuid(input: &mut &[u8]) -> Option<String> {
    let digits = format!("{:032x}", u128::decode_key(input)?);
    Some(quote(&[0..8, 8..12, 12..16, 16..20, 20..32].map(|group| &digits[group]).join("-")))
}

fn encode_uuid(text: &str) -> Option<KeyWriter> {
    let digits = text.replace('-', "");
    let number = u128::from_str_radix(&digits, 16).ok()?;
    (digits.len() == 32).then(|| KeyWriter::of(&number))
}
