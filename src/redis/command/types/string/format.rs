//! Storage format of long strings: 4 KiB chunks, under the id in the record.
//!
//! Strings of up to 16 KiB are stored inline. A longer string's record holds only its [id and length](Header::split),
//! so it does not slow down key scans. The bytes are in zone 2 of [`command::format`](crate::command::model::format):
//!
//! | part | rest of the key | value |
//! |---|---|---|
//! | 1 | number u32, big-endian | up to 4 KiB of the string, starting at offset number * 4,096 |
//!
//! **Missing bytes read as zeros**, whether at the end of a chunk or as whole chunks, so a write far past the end of a
//! string stores only the bytes written. **Validity:** no chunk is empty or extends past the end of the string.
//!
//! **Wide chunks.** A string of up to 512 KiB that is written whole uses 32 KiB chunks, numbered in steps of eight. Its
//! record payload is `08`, and it requires the `wide-pieces` feature. The first partial update splits them all,
//! so that later updates write 4 KiB. A longer string uses regular chunks, which the engine moves to blob files
//! if they were written in bulk.
//!
//! With the `edited-collections` feature, a string larger than 1 KiB also moves into one wide chunk when it is renamed
//! or its expiry changes again. Subsequent changes of that kind write only the record.
//!
//! **The `patched-strings` feature** allows a single wide chunk for short edited strings and for short
//! JSON documents. It also extends the record payload to a layout byte followed by patches:
//!
//! | layout | chunks |
//! |---|---|
//! | `01`, omitted if there are no patches | regular |
//! | `08` | wide |
//!
//! | size | field of a patch |
//! |---|---|
//! | 4 | offset in the string, u32, little-endian |
//! | 1 | length, at least 1 |
//! | that many | bytes that take precedence over the chunks |
//!
//! Patches are sorted, do not overlap, and end within the string.
//!
//! **Why not always inline?** On disk, that would save a quarter of the cost for a 100 KB `SET` and half for an
//! uncached `GET`; in memory, nothing. But `SCAN` would read every value, and `EXPIRE` would rewrite it.
//!
//! Release 0.1.0 stored strings of any length inline. They remain readable, and are split on the next write.
//!
//! Example: a `SET` of 40,000 bytes creates wide chunks 0 and 8. After `SETRANGE key 258 a`, the payload is
//! `01 | 02 01 00 00 01 61` and there are chunks 0 to 9, the last holding 3,136 bytes.

use crate::command::model::format::ELEMENT_PREFIX_BYTES;
#[cfg(doc)]
use crate::command::model::format::Header;

const CHUNKS: u8 = 1;

/// Maximum length of a string stored inline in its record.
pub const WHOLE_BYTES_MAX: usize = 16 << 10;
/// Maximum size of a regular (not wide) chunk.
pub const CHUNK_BYTES: usize = 4 << 10;
/// How many chunk numbers a wide chunk spans.
const WIDE: u32 = 8;
/// Maximum size of a wide chunk, which is large enough to go to a blob file.
pub(in crate::command) const WIDE_BYTES: usize = WIDE as usize * CHUNK_BYTES;
/// The longest string that may use wide chunks.
pub(super) const WIDE_STRING_BYTES_MAX: u64 = 512 << 10;
/// Size of a patch's offset and length.
pub(super) const PATCH_HEADER_BYTES: usize = 5;

/// The sizes of a string's chunks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ChunkLayout {
    Regular = 1,
    Wide = 8,
}

impl ChunkLayout {
    /// Splits a record payload into its layout and its encoded patches.
    pub(super) fn parse(payload: &[u8]) -> Option<(ChunkLayout, &[u8])> {
        let Some((tag, patches)) = payload.split_first() else { return Some((ChunkLayout::Regular, payload)) };
        let layouts = [ChunkLayout::Regular, ChunkLayout::Wide];
        Some((layouts.into_iter().find(|layout| *layout as u8 == *tag)?, patches))
    }

    /// Returns the payload byte that precedes `patches`, if one is needed.
    pub(super) fn tag(self, patches: &[u8]) -> Option<u8> {
        (self != ChunkLayout::Regular || !patches.is_empty()).then_some(self as u8)
    }

    /// Returns the distance in bytes between the offsets at which chunks can start.
    pub(super) fn stride(self) -> usize {
        if self == ChunkLayout::Wide { WIDE_BYTES } else { CHUNK_BYTES }
    }
}

/// Bytes that replace part of a chunked string.
#[derive(Clone, Copy)]
pub(super) struct StringPatch<'p> {
    pub(super) at: u64,
    pub(super) bytes: &'p [u8],
}

impl<'p> StringPatch<'p> {
    /// Consumes the next patch. Returns `None` if the input is empty or truncated.
    #[inline]
    pub(super) fn take(encoded: &mut &'p [u8]) -> Option<StringPatch<'p>> {
        let ([at @ .., len], rest) = encoded.split_first_chunk::<PATCH_HEADER_BYTES>()?;
        let (bytes, rest) = rest.split_at_checked(usize::from(*len))?;
        *encoded = rest;
        Some(StringPatch { at: u32::from_le_bytes(*at).into(), bytes })
    }

    /// Encodes the patch, as several if it is long and as none if it is empty.
    pub(super) fn put(self, encoded: &mut Vec<u8>) {
        let mut at = u32::try_from(self.at).expect("bounded by the maximum string length");
        for part in self.bytes.chunks(u8::MAX.into()) {
            encoded.extend_from_slice(&at.to_le_bytes());
            encoded.push(part.len() as u8);
            encoded.extend_from_slice(part);
            at += part.len() as u32;
        }
    }

    #[inline]
    pub(super) fn end(self) -> u64 {
        self.at + self.bytes.len() as u64
    }
}

/// Appends a chunk number to a store key prefix.
pub fn put_number(raw: &mut Vec<u8>, number: u32) {
    raw.push(CHUNKS);
    raw.extend_from_slice(&number.to_be_bytes());
}

/// Parses the chunk number from a store key.
pub fn parse_number(raw: &[u8]) -> Option<u32> {
    let (&CHUNKS, number) = raw.get(ELEMENT_PREFIX_BYTES..)?.split_first()? else { return None };
    Some(u32::from_be_bytes(number.try_into().ok()?))
}
