//! Storage format of long strings: 4 KiB chunks, called *pieces* in the code, under the id in the record.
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
//! record payload is `08`, and it requires the `wide-pieces` feature. The first partial update splits them all, so that
//! later updates write 4 KiB.
//!
//! With the `edited-collections` feature, a string larger than 1 KiB also moves into one wide chunk when it is renamed
//! or its expiry changes again. Subsequent changes of that kind write only the record.
//!
//! **Why not always inline?** On disk, that would save a quarter of the cost for a 100 KB `SET` and half for an
//! uncached `GET`; in memory, nothing. But `SCAN` would read every value, and `EXPIRE` would rewrite it.
//!
//! Release 0.1.0 stored strings of any length inline. They remain readable, and are split on the next write.
//!
//! Example: a `SET` of 40,000 bytes creates wide chunks 0 and 8. After a `SETBIT` there are chunks 0 to 9, the last
//! holding 3,136 bytes.

use crate::command::model::format::ELEMENT_PREFIX_BYTES;
#[cfg(doc)]
use crate::command::model::format::Header;

const PIECES: u8 = 1;

/// Maximum length of a string stored inline in its record.
pub const WHOLE_BYTES_MAX: usize = 16 << 10;
/// Maximum size of a regular (not wide) chunk.
pub const PIECE_BYTES: usize = 4 << 10;
/// How many chunk numbers a wide chunk spans, and the longest string stored in wide chunks.
pub(super) const WIDE: u8 = 8;
pub(super) const WIDE_STRING_BYTES_MAX: usize = 512 << 10;

/// Parses a record payload into the chunk width: how many chunk numbers each chunk spans.
pub(super) fn parse_width(payload: &[u8]) -> Option<u8> {
    match payload {
        [] => Some(1),
        [WIDE] => Some(WIDE),
        _ => None,
    }
}

/// Appends a chunk number to a store key prefix.
pub fn put_number(raw: &mut Vec<u8>, number: u32) {
    raw.push(PIECES);
    raw.extend_from_slice(&number.to_be_bytes());
}

/// Parses the chunk number from a store key.
pub fn parse_number(raw: &[u8]) -> Option<u32> {
    let (&PIECES, number) = raw.get(ELEMENT_PREFIX_BYTES..)?.split_first()? else { return None };
    Some(u32::from_be_bytes(number.try_into().ok()?))
}

/// Returns whether a stored chunk is valid for a string that is `len` bytes long.
pub(in crate::command) fn is_piece(raw: &[u8], chunk: &[u8], len: u64, width: u8) -> bool {
    let end = |number| u64::from(number) * PIECE_BYTES as u64 + chunk.len() as u64;
    (1..=PIECE_BYTES * usize::from(width)).contains(&chunk.len())
        && parse_number(raw).is_some_and(|number| end(number) <= len && number.is_multiple_of(width.into()))
}
