//! Encodes snapshot contents; see [`format`](mod@super::format).
//!
//! All functions append to a buffer. [`Saver`](super::Saver) writes it to a file, and `DUMP` replies with it.

use super::format::{self, types};
use super::lzf;
use super::stream;
use crate::persistence::value::{KeyUse, Kind, Piece, Shape};
use aidb_engine::base::checksum::Crc64;
use aidb_engine::base::coding::put_u64;
use std::path::Path;

/// Minimum length at which a string is compressed.
const COMPRESSED_BYTES_MIN: usize = 21;
/// Maximum length at which a string is compressed. Longer ones would take too much time.
const COMPRESSED_BYTES_MAX: usize = 16 << 20;

/// Appends a string in the shortest encoding.
pub fn put_string(out: &mut Vec<u8>, text: &[u8]) {
    put_string_as(out, text, true);
}

/// Like [`put_string`], but only compresses if `compresses` is set.
pub(super) fn put_string_as(out: &mut Vec<u8>, text: &[u8], compresses: bool) {
    const DIGITS_MAX: usize = 11;
    if text.len() <= DIGITS_MAX
        && let Some(number) = std::str::from_utf8(text).ok().and_then(|text| text.parse::<i64>().ok())
        && number.to_string().as_bytes() == text
        && format::put_integer(out, number)
    {
        return;
    }

    if compresses
        && (COMPRESSED_BYTES_MIN..=COMPRESSED_BYTES_MAX).contains(&text.len())
        && let Some(compressed) = lzf::compress(text)
    {
        format::put_compressed(out, compressed.len() as u64, text.len() as u64);
        out.extend_from_slice(&compressed);
        return;
    }
    format::put_len(out, text.len() as u64);
    out.extend_from_slice(text);
}

/// Appends the file header: the magic prefix and the version.
pub(super) fn put_header(out: &mut Vec<u8>, version: u16) {
    let (magic, digits) = if version == format::VALKEY_VERSION { (format::VALKEY, 3) } else { (format::MAGIC, 4) };
    out.extend_from_slice(magic);
    out.extend_from_slice(format!("{version:0digits$}").as_bytes());
}

/// Appends an auxiliary field, such as the version of the server that wrote the file.
pub fn put_about(out: &mut Vec<u8>, name: &str, value: &str) {
    out.push(format::AUX);
    put_string(out, name.as_bytes());
    put_string(out, value.as_bytes());
}

/// Appends a function library.
pub fn put_library(out: &mut Vec<u8>, code: &[u8]) {
    out.push(format::LIBRARY);
    put_string(out, code);
}

/// Starts a database that has `keys` keys, `expires` of which have a TTL.
pub fn put_database(out: &mut Vec<u8>, db: u64, keys: u64, expires: u64) {
    out.push(format::DATABASE);
    format::put_len(out, db);
    out.push(format::SIZES);
    format::put_len(out, keys);
    format::put_len(out, expires);
}

/// Encodes one value, one piece (an element or string chunk) at a time.
#[derive(Debug)]
pub struct Body {
    shape: Shape,
    compresses: bool,
    /// Whether to use Valkey's encoding for field expiry.
    is_valkey: bool,
    piece_count: u64,
    /// The pieces of a compressed string, which are held back because their total length comes first.
    compressed: Option<Vec<u8>>,
    stream: stream::Packer,
}

/// Appends the expiry and LRU/LFU metadata that precede a key.
pub(super) fn put_key_metadata(out: &mut Vec<u8>, expiry: Option<u64>, usage: KeyUse) {
    if let Some(expiry) = expiry {
        out.push(format::EXPIRY_MILLIS);
        put_u64(out, expiry);
    }
    if let Some(seconds) = usage.idle_seconds {
        out.push(format::IDLE);
        format::put_len(out, seconds.into());
    }
    out.extend(usage.frequency.into_iter().flat_map(|count| [format::FREQUENCY, count]));
}

impl Body {
    /// Starts a key in a snapshot of RDB `version`. Long strings are compressed if `compresses` is set.
    pub(super) fn of_key(
        out: &mut Vec<u8>,
        version: u16,
        key: &[u8],
        expiry: Option<u64>,
        shape: Shape,
        compresses: bool,
    ) -> Body {
        let is_valkey = version == format::VALKEY_VERSION;
        put_key_metadata(out, expiry, KeyUse::default());
        out.push(encoding_for(&shape, is_valkey));
        put_string_as(out, key, compresses);
        Body::begin(out, shape, compresses, is_valkey)
    }

    /// Starts a `DUMP` payload. Long strings are compressed if `compresses` is set.
    pub fn of_payload(out: &mut Vec<u8>, shape: Shape, compresses: bool) -> Body {
        out.push(encoding_for(&shape, false));
        Body::begin(out, shape, compresses, false)
    }

    fn begin(out: &mut Vec<u8>, shape: Shape, compresses: bool, is_valkey: bool) -> Body {
        if !is_valkey && let Some(first) = shape.first_expiry {
            put_u64(out, first);
        }
        match shape.kind {
            Kind::String => {}
            Kind::Stream => format::put_len(out, stream::packs(shape.len)),
            _ => format::put_len(out, shape.len),
        }
        Body { shape, compresses, is_valkey, piece_count: 0, compressed: None, stream: stream::Packer::default() }
    }

    /// Adds the next piece, which must match the value's type.
    pub fn piece(&mut self, out: &mut Vec<u8>, piece: Piece<'_>) {
        self.piece_count += 1;
        let put_string = |out: &mut Vec<u8>, text: &[u8]| put_string_as(out, text, self.compresses);
        match piece {
            Piece::Text(text) if self.piece_count == 1 && text.len() as u64 == self.shape.len => put_string(out, text),
            Piece::Text(text) => self.put_partial_text(out, text),
            Piece::Item(item) => put_string(out, item),
            Piece::Scored(score, member) => {
                put_string(out, member);
                put_u64(out, score.to_bits());
            }
            Piece::Field { name, value, expiry } => {
                if !self.is_valkey
                    && let Some(first) = self.shape.first_expiry
                {
                    // Store the offset from the earliest expiry plus 1, because 0 means no expiry.
                    format::put_len(out, expiry.map_or(0, |expiry| expiry.saturating_sub(first) + 1));
                }
                put_string(out, name);
                put_string(out, value);
                if self.is_valkey && self.shape.first_expiry.is_some() {
                    // -1 means no expiry.
                    put_u64(out, expiry.unwrap_or(u64::MAX));
                }
            }
            _ => self.stream.put(out, piece),
        }
    }

    /// Adds one of several pieces of a string.
    fn put_partial_text(&mut self, out: &mut Vec<u8>, text: &[u8]) {
        if self.compresses && self.shape.len <= COMPRESSED_BYTES_MAX as u64 {
            let all = self.compressed.get_or_insert_default();
            // Separately compressed pieces form a valid LZF string when they are concatenated.
            match lzf::compress(text) {
                Some(compressed) => all.extend(compressed),
                None => lzf::put_literals(all, text),
            }
            return;
        }

        if self.piece_count == 1 {
            format::put_len(out, self.shape.len);
        }
        out.extend_from_slice(text);
    }

    /// Finishes the value and returns whether it had the declared number of pieces. If not, the output is corrupt.
    #[must_use]
    pub fn end(self, out: &mut Vec<u8>) -> bool {
        match &self.compressed {
            Some(compressed) if (compressed.len() as u64) < self.shape.len => {
                format::put_compressed(out, compressed.len() as u64, self.shape.len);
                out.extend_from_slice(compressed);
            }
            Some(incompressible) => {
                format::put_len(out, self.shape.len);
                out.reserve(incompressible.len());
                lzf::expand_into(out, incompressible, 0, usize::MAX).expect("the compressor's output is valid");
            }
            None => {}
        }
        match self.shape.kind {
            Kind::String => self.piece_count > 0,
            Kind::Stream => self.stream.end(out, self.shape.len),
            _ => self.piece_count == self.shape.len,
        }
    }
}

fn encoding_for(shape: &Shape, is_valkey: bool) -> u8 {
    match shape.kind {
        Kind::String => types::STRING,
        Kind::List => types::LIST,
        Kind::Set => types::SET,
        Kind::Zset => types::ZSET,
        Kind::Hash if shape.first_expiry.is_some() && is_valkey => types::HASH_TIMED_DRAFT,
        Kind::Hash if shape.first_expiry.is_some() => types::HASH_TIMED,
        Kind::Hash => types::HASH,
        Kind::Stream => types::STREAM,
    }
}

/// Finishes a `DUMP` payload by appending the version and checksum.
pub fn end_payload(out: &mut Vec<u8>) {
    let has_field_expiry = out.first() == Some(&types::HASH_TIMED);
    let version = if has_field_expiry { format::VERSION_TIMED } else { format::VERSION_CHECKED };
    out.extend_from_slice(&[version as u8, (version >> 8) as u8]);
    let mut crc = Crc64::redis();
    crc.update(out);
    put_u64(out, crc.value());
}

/// Returns a temporary path next to `path`. The random `nonce` keeps concurrent saves from colliding.
pub(super) fn temporary(path: &Path, nonce: u64) -> std::path::PathBuf {
    let mut name = path.file_name().unwrap_or_default().to_os_string();
    name.push(format!(".{nonce:016x}.tmp"));
    path.with_file_name(name)
}
