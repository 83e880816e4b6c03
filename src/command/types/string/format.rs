//! Format of long strings in the store: pieces of 4 KiB under the id in the record.
//!
//! Strings of up to 16 KiB lie whole in their records. The record of a longer one has [id and length](Header::split), so
//! scans over keys pass it as fast as any other; zone 2 of [`command::format`](crate::command::model::format) has the bytes:
//!
//! | part | rest of the key | value |
//! |---|---|---|
//! | 1 | number u32, big-endian | up to 4 KiB: the bytes of the string from number * 4,096 on |
//!
//! **Missing bytes are zeros**, both at the end of a piece and as whole pieces. So a write far beyond the end of a string stores only the
//! written bytes. **Validity:** no piece is empty, or goes on behind the end of the string.
//!
//! **Wide pieces.** A string of up to 512 KiB that is set whole has pieces of 32 KiB, with every eighth number. Its record has the payload
//! `08`, and its store the feature `wide-pieces`. The first change of a part divides them all, so that later ones write 4 KiB.
//!
//! A string above 1 KiB also moves into one wide piece when it is renamed, or when its expiry changes again, with the feature
//! `edited-collections`. Further such changes then write only the record.
//!
//! **Why not in one piece:** on disk that saves a quarter of a `SET` of 100 KB and half of a `GET` that misses the cache, and in memory
//! nothing. But `SCAN` would read each value, and `EXPIRE` would write it again.
//!
//! Release 0.1.0 stored strings of any length whole. They can still be read, and the next write splits them into pieces.
//!
//! Example: `SET` of 40,000 bytes makes the wide pieces 0 and 8. After `SETBIT` there are pieces 0 to 9, the last one of 3,136 bytes.

use crate::command::model::format::ELEMENT_PREFIX_BYTES;
#[cfg(doc)]
use crate::command::model::format::Header;

const PIECES: u8 = 1;

/// The longest string that lies whole in its record.
pub const WHOLE_BYTES_MAX: usize = 16 << 10;
/// Longest piece, unless it is wide.
pub const PIECE_BYTES: usize = 4 << 10;
/// The numbers that a wide piece covers, and the longest string in such pieces.
pub(super) const WIDE: u8 = 8;
pub(super) const WIDE_STRING_BYTES_MAX: usize = 512 << 10;

/// Reads from the payload of a record how many numbers each piece covers.
pub(super) fn parse_width(payload: &[u8]) -> Option<u8> {
    match payload {
        [] => Some(1),
        [WIDE] => Some(WIDE),
        _ => None,
    }
}

/// Appends the number of a piece to the prefix of its store key.
pub fn put_number(raw: &mut Vec<u8>, number: u32) {
    raw.push(PIECES);
    raw.extend_from_slice(&number.to_be_bytes());
}

/// Reads the number of a piece from its store key.
pub fn parse_number(raw: &[u8]) -> Option<u32> {
    let (&PIECES, number) = raw.get(ELEMENT_PREFIX_BYTES..)?.split_first()? else { return None };
    Some(u32::from_be_bytes(number.try_into().ok()?))
}

/// Returns whether this is a valid piece of a string of `len` bytes.
pub(in crate::command) fn is_piece(raw: &[u8], piece: &[u8], len: u64, width: u8) -> bool {
    let end = |number| u64::from(number) * PIECE_BYTES as u64 + piece.len() as u64;
    (1..=PIECE_BYTES * usize::from(width)).contains(&piece.len())
        && parse_number(raw).is_some_and(|number| end(number) <= len && number.is_multiple_of(width.into()))
}
