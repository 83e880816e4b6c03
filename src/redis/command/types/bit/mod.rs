//! Bitmap commands. Bit 0 is the most significant bit of a string's first byte.
//!
//! | file | content |
//! |---|---|
//! | `single` | one bit |
//! | `range` | count and find bits |
//! | `combine` | combines strings bit by bit |
//! | `field` | integers of any width, at any bit |
//!
//! On long strings, they access only the chunks that they need (`string::Body`).
//!
//! Source: `bitops.c` of Redis 7, for the order of checks and the error texts.

mod combine;
mod field;
mod range;
mod single;
#[cfg(test)]
mod tests;

use super::string::STRING_BYTES_MAX;
use crate::command::model::number::parse_integer;
use crate::command::registry::{BITMAP, DENYOOM, FAST, Keys, READONLY, WRITE};
use crate::command::{Command, Failure};

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    Command::new("bitcount", range::bitcount, "key [start end [BYTE|BIT]]", Keys::FIRST, READONLY)
        .docs(BITMAP, "2.6.0", "O(bytes of the range)", "Counts the 1 bits in a string, or in a range of it."),
    Command::new("bitfield", field::bitfield,
        "key [GET encoding offset | [OVERFLOW WRAP|SAT|FAIL] (SET encoding offset value:integer | INCRBY encoding offset increment)]+",
        Keys::FIRST, WRITE | DENYOOM)
        .docs(BITMAP, "3.2.0", "O(operations)", "Reads and changes integer bit fields in a string.")
        .key_flags(&["RW access update variable_flags"]).key_flags_by(field::uses),
    Command::new("bitfield_ro", field::bitfield_ro, "key [GET encoding offset]+", Keys::FIRST, READONLY | FAST)
        .docs(BITMAP, "6.0.0", "O(operations)", "Reads integer bit fields in a string."),
    Command::new("bitop", combine::bitop, "AND|OR|XOR|NOT|DIFF|DIFF1|ANDOR|ONE destkey (key)+", Keys::Range { first: 2, last: -1, step: 1 }, WRITE | DENYOOM)
        .docs(BITMAP, "2.6.0", "O(bytes of all strings)", "Combines strings bit by bit and stores the result.")
        .key_flags(&["OW update", "RO access"]),
    Command::new("bitpos", range::bitpos, "key bit [start [end [BYTE|BIT]]]", Keys::FIRST, READONLY)
        .docs(BITMAP, "2.8.7", "O(bytes of the range)", "Returns the position of the first 1 or 0 in a string."),
    Command::new("getbit", single::getbit, "key offset", Keys::FIRST, READONLY | FAST)
        .docs(BITMAP, "2.2.0", "O(1)", "Returns the bit at an offset of a string."),
    Command::new("setbit", single::setbit, "key offset value:integer", Keys::FIRST, WRITE | DENYOOM)
        .docs(BITMAP, "2.2.0", "O(1)",
            "Writes one bit of a string and returns its old value.").key_flags(&["RW access update"]),
];

/// Parses a bit offset. If `width` is given, `#N` is also accepted and means `N * width`.
fn offset(text: &[u8], width: Option<u32>) -> Result<u64, Failure> {
    let number = match (text, width) {
        ([b'#', number @ ..], Some(width)) => parse_integer(number).and_then(|number| number.checked_mul(width.into())),
        _ => parse_integer(text),
    };
    let offset = number.and_then(|number| u64::try_from(number).ok()).filter(|offset| offset / 8 < STRING_BYTES_MAX);
    offset.ok_or(Failure::Text("ERR bit offset is not an integer or out of range"))
}
