//! Converts the CBOR in which Redis 8.8 stores a document to JSON text.
//!
//! A homogeneous numeric array is encoded as a tagged byte string. As in Redis, its floats are printed with the fewest
//! digits that round-trip at their own precision, and infinity and NaN load as `null`.
//!
//! Sources: RFC 8949; RFC 8746 for typed arrays.

use super::{text, token};
use crate::command::{Failure, Outcome};
use ciborium_ll::{Decoder, Header, simple};
use half::{bf16, f16};
use std::ops::RangeInclusive;

/// Typed array tags. The low five bits hold the float, signed and little-endian flags, followed by a two-bit size.
const TYPED_ARRAYS: RangeInclusive<u64> = 64..=87;
/// Redis' private tag for little-endian bfloat16 arrays.
const BFLOAT_ARRAY: u64 = 0x1_0000;
/// Decimal digits needed to round-trip any 16-bit float.
const HALF_DIGITS_MAX: i32 = 5;

fn malformed(problem: &str) -> Failure {
    Failure::Message(format!("ERR a JSON document in CBOR has {problem}"))
}

/// Converts a CBOR document to JSON text of at most `bytes_max`.
pub(super) fn to_json(cbor: &[u8], bytes_max: Option<usize>) -> Result<Vec<u8>, Failure> {
    let mut converter = Converter { rest: cbor, out: Vec::new(), bytes_max };
    let header = converter.header()?;
    converter.value(header, 0)?;
    if !converter.rest.is_empty() {
        return Err(malformed("trailing bytes"));
    }
    Ok(converter.out)
}

/// A typed array's element type.
#[derive(Clone, Copy)]
enum ElementType {
    Unsigned,
    Signed,
    Float,
    Bfloat,
}

struct Converter<'c> {
    rest: &'c [u8],
    out: Vec<u8>,
    bytes_max: Option<usize>,
}

impl<'c> Converter<'c> {
    fn header(&mut self) -> Result<Header, Failure> {
        let mut decoder = Decoder::from(self.rest);
        let header = decoder.pull().map_err(|_| malformed("an invalid or truncated item"))?;
        self.rest = &self.rest[decoder.offset()..];
        Ok(header)
    }

    fn take(&mut self, len: usize) -> Result<&'c [u8], Failure> {
        self.rest.split_off(..len).ok_or_else(|| malformed("a truncated string"))
    }

    /// Reads a text or byte string. An indefinite-length string is a sequence of chunks of the same type.
    fn string(&mut self, header: Header) -> Result<Vec<u8>, Failure> {
        if let Header::Text(Some(len)) | Header::Bytes(Some(len)) = header {
            return self.take(len).map(<[u8]>::to_vec);
        }
        let mut bytes = Vec::new();
        loop {
            match (header, self.header()?) {
                (_, Header::Break) => return Ok(bytes),
                (Header::Text(_), Header::Text(Some(len))) | (Header::Bytes(_), Header::Bytes(Some(len))) => {
                    bytes.extend_from_slice(self.take(len)?);
                }
                _ => return Err(malformed("a string with a part of another type")),
            }
        }
    }

    /// Converts the item that begins with `header`, nested inside `depth` arrays and maps.
    fn value(&mut self, header: Header, depth: usize) -> Outcome {
        match header {
            Header::Positive(number) => token::put(&mut self.out, &number),
            Header::Negative(inverted) => token::put(&mut self.out, &(-1 - i128::from(inverted))),
            Header::Float(float) => token::put(&mut self.out, &float),
            Header::Simple(simple::FALSE) => self.out.extend_from_slice(b"false"),
            Header::Simple(simple::TRUE) => self.out.extend_from_slice(b"true"),
            Header::Simple(simple::NULL) => self.out.extend_from_slice(b"null"),
            Header::Text(_) => {
                let text = String::from_utf8(self.string(header)?).map_err(|_| malformed("invalid UTF-8"))?;
                token::put(&mut self.out, &text);
            }
            Header::Array(len) => self.container(*b"[]", len, depth + 1)?,
            Header::Map(len) => self.container(*b"{}", len, depth + 1)?,
            Header::Tag(tag) => self.typed_array(tag)?,
            Header::Simple(_) | Header::Bytes(_) | Header::Break => {
                return Err(malformed("an item with no JSON equivalent"));
            }
        }
        text::check_held(self.out.len(), self.bytes_max)?;
        text::check_size(self.out.len(), 0)
    }

    fn container(&mut self, [open, close]: [u8; 2], len: Option<usize>, depth: usize) -> Outcome {
        text::check_depth(depth)?;
        self.out.push(open);
        for position in 0..len.unwrap_or(usize::MAX) {
            let mut header = self.header()?;
            if len.is_none() && header == Header::Break {
                break;
            }

            text::check_size(0, position)?;
            if position > 0 {
                self.out.push(b',');
            }

            if open == b'{' {
                if !matches!(header, Header::Text(_)) {
                    return Err(malformed("a non-string key"));
                }
                self.value(header, depth)?;
                self.out.push(b':');
                header = self.header()?;
            }
            self.value(header, depth)?;
        }
        self.out.push(close);
        Ok(())
    }

    fn typed_array(&mut self, tag: u64) -> Outcome {
        let is_little_endian = tag == BFLOAT_ARRAY || tag & 4 != 0;
        let (element, size) = match tag {
            BFLOAT_ARRAY => (ElementType::Bfloat, 2),
            // Tag 76 is reserved, and 83 and 87 are 128-bit floats.
            _ if matches!(tag, 76 | 83 | 87) || !TYPED_ARRAYS.contains(&tag) => {
                return Err(malformed(&format!("the unknown tag {tag}")));
            }
            _ if tag & 16 != 0 => (ElementType::Float, 2 << (tag & 3)),
            _ if tag & 8 != 0 => (ElementType::Signed, 1 << (tag & 3)),
            _ => (ElementType::Unsigned, 1_usize << (tag & 3)),
        };

        let header @ Header::Bytes(_) = self.header()? else { return Err(malformed("a typed array without bytes")) };
        let mut bytes = self.string(header)?;
        if !bytes.len().is_multiple_of(size) {
            return Err(malformed("a typed array that ends within a number"));
        }

        self.out.push(b'[');
        let count = bytes.len() / size;
        for (position, number) in bytes.chunks_exact_mut(size).enumerate() {
            text::check_held(self.out.len(), self.bytes_max)?;
            text::check_size(self.out.len(), count)?;
            if position > 0 {
                self.out.push(b',');
            }
            if is_little_endian {
                number.reverse();
            }
            let bits = number.iter().fold(0, |bits, byte| bits << 8 | u64::from(*byte));
            put_element(&mut self.out, element, size, bits);
        }
        self.out.push(b']');
        Ok(())
    }
}

/// Appends a `size`-byte array element as a JSON number.
fn put_element(out: &mut Vec<u8>, element: ElementType, size: usize, bits: u64) {
    let unused_bits = 64 - 8 * size;
    match (element, size) {
        (ElementType::Unsigned, _) => token::put(out, &bits),
        (ElementType::Signed, _) => token::put(out, &((bits << unused_bits) as i64 >> unused_bits)),
        (ElementType::Bfloat, _) => {
            let exact = bf16::from_bits(bits as u16);
            token::put(out, &shortest_round_trip(exact.into(), |candidate| bf16::from_f64(candidate) == exact));
        }
        (ElementType::Float, 2) => {
            let exact = f16::from_bits(bits as u16);
            token::put(out, &shortest_round_trip(exact.into(), |candidate| f16::from_f64(candidate) == exact));
        }
        (ElementType::Float, 4) => token::put(out, &f32::from_bits(bits as u32)),
        (ElementType::Float, _) => token::put(out, &f64::from_bits(bits)),
    }
}

/// Rounds a 16-bit float to the fewest digits for which `round_trips` is true. Integral values are not rounded.
fn shortest_round_trip(exact: f64, round_trips: impl Fn(f64) -> bool) -> f64 {
    if !exact.is_finite() || exact.fract() == 0.0 {
        return exact;
    }
    let exponent = exact.abs().log10().floor() as i32;
    let mut rounded = (1..=HALF_DIGITS_MAX).map(|digits| {
        let scale = 10_f64.powi(digits - 1 - exponent);
        (exact * scale).round() / scale
    });
    rounded.find(|candidate| round_trips(*candidate)).unwrap_or(exact)
}
