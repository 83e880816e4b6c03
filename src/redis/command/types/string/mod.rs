//! The string commands.
//!
//! | module | content |
//! |---|---|
//! | `whole` | set and get whole strings, including multi-key commands |
//! | `compare` | conditions on the value of a string; digests |
//! | `substring` | lengths, ranges, appending |
//! | `number` | strings that are numbers |
//! | `increx` | `INCREX`: a number with bounds and an expiry |
//! | `body` | access to parts of a string |
//! | `chunks` | long strings, stored in chunks |
//! | `patches` | small writes to chunked strings, kept in the record |
//! | `stored` | writes, moves, deletes and checks whole strings |
//! | `transfer` | strings in dumps and files |
//! | [`format`](mod@format) | the format |
//!
//! The dispatcher checks the arity before calling a handler. Handlers read and validate everything before making any
//! change.
//!
//! Source: `t_string.c` of Redis 7.0, for the order of checks and the error texts.

mod body;
mod chunks;
mod compare;
pub mod format;
mod increx;
mod lcs;
mod number;
mod patches;
mod stored;
mod substring;
#[cfg(test)]
mod tests;
mod transfer;
mod whole;

pub(in crate::command) use body::Body;
pub(in crate::command) use chunks::Text;
pub(in crate::command) use stored::put_detached;
pub(in crate::command) use stored::{ChunkWriter, UPKEEP};
pub(in crate::command) use whole::counted_pairs;

use super::ValueType;
use super::transfer::FileFormat;
use crate::command::db::Object;
use crate::command::model::format::{Encoding, Kind};
use crate::command::model::number::parse_integer;
use crate::persistence::value;

pub(super) const TYPE: ValueType = ValueType {
    kind: Kind::String,
    file_form: FileFormat::Pieces(value::Kind::String),
    commands: &[
        whole::COMMANDS,
        substring::COMMANDS,
        number::COMMANDS,
        increx::COMMANDS,
        compare::COMMANDS,
        lcs::COMMANDS,
        super::bit::COMMANDS,
        super::hyperloglog::COMMANDS,
    ],
    upkeep: UPKEEP,
    encoding,
    element_bytes: |_, query| Ok(query.len),
    export: transfer::export,
    importer: || Box::<transfer::TextImporter>::default(),
};

/// Maximum string length (`proto-max-bulk-len`).
pub(in crate::command) const STRING_BYTES_MAX: u64 = 512 * 1024 * 1024;

/// Returns the name that `OBJECT ENCODING` reports for a string.
fn encoding(object: &Object<'_>) -> &'static str {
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
