//! The string commands.
//!
//! | module | content |
//! |---|---|
//! | `whole` | set and get strings, also several at once |
//! | `compare` | conditions on the value of a string; digests |
//! | `part` | lengths, ranges, appending |
//! | `number` | strings that are numbers |
//! | `bounded` | `INCREX`: a number with bounds and an expiry |
//! | `body` | access to parts of a string |
//! | `pieces` | long strings, stored in pieces |
//! | `transfer` | strings in dumps and files |
//! | [`format`](mod@format) | the format |
//!
//! The dispatcher calls the function of a command with a checked number of arguments. The function reads and validates everything before it
//! changes anything.
//!
//! Source: `t_string.c` of Redis 7.0, for the order of checks and the error texts.

mod body;
mod bounded;
mod compare;
pub mod format;
mod number;
mod part;
mod pieces;
#[cfg(test)]
mod tests;
mod transfer;
mod whole;

pub(super) use body::Body;
pub(super) use bounded::COMMANDS as BOUNDED;
pub(super) use compare::COMMANDS as COMPARE;
pub(super) use number::COMMANDS as NUMBERS;
pub(super) use part::COMMANDS as PARTS;
pub(super) use pieces::{Text, forget, put};
pub(super) use transfer::tell;
pub(super) use whole::{COMMANDS as WHOLE, counted_pairs};

use super::db::Object;
use super::format::Encoding;
use super::number::parse_integer;

/// The longest string: the setting `proto-max-bulk-len`.
pub(super) const STRING_BYTES_MAX: u64 = 512 * 1024 * 1024;

/// Returns the encoding of a string for `OBJECT ENCODING`.
pub(super) fn encoding(object: &Object<'_>) -> &'static str {
    const EMBEDDED_BYTES_MAX: usize = 44;
    let value = object.payload();
    match object.header().encoding {
        _ if object.header().split.is_some() => "raw",
        Encoding::Raw => "raw",
        Encoding::ByValue if parse_integer(value).is_some() => "int",
        _ if value.len() <= EMBEDDED_BYTES_MAX => "embstr",
        _ => "raw",
    }
}
