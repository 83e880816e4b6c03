//! List commands. Lists are ordered by the client, and are mostly accessed at their ends.
//!
//! A small list is *packed* into its record, while a large one is *split* into one store entry per element. A *stretch*
//! is a block of 256 positions, which edits in the middle of the list make *uneven*.
//!
//! | module | content |
//! |---|---|
//! | `ends` | commands that push, pop and move |
//! | `blocking` | blocking commands |
//! | `elements` | commands on elements by index or value |
//! | `handle` | the list at a key; packed lists |
//! | `span`, `counts` | split lists: positions, uneven stretches |
//! | `cached_ends` | caches the head and tail elements |
//! | `weight` | the reply of `OBJECT ENCODING` |
//! | `transfer` | lists in dumps and files |
//! | [`format`](mod@format) | the format |
//! | `check` | checks the stored invariants |
//!
//! A command opens the list, validates, changes the list, and saves it.
//!
//! Source: `t_list.c` of Redis 7.0, for the order of checks and the error texts.

mod blocking;
mod cached_ends;
mod check;
mod counts;
mod elements;
mod ends;
pub mod format;
mod handle;
mod span;
#[cfg(test)]
mod tests;
mod transfer;
pub(super) mod weight;

pub(in crate::command) use handle::List;
pub(in crate::command) use span::End;

use super::ValueType;
use super::transfer::{FileFormat, Parts};
use crate::command::Failure;
use crate::command::db::Upkeep;
use crate::command::model::format::{Encoding, Kind};
use crate::persistence::value;

pub(super) const TYPE: ValueType = ValueType {
    kind: Kind::List,
    file_form: FileFormat::Pieces(value::Kind::List),
    commands: &[blocking::COMMANDS, ends::COMMANDS, elements::COMMANDS],
    upkeep: Upkeep {
        // Use a range delete even for a short split list, because a long-lived queue may have left many tombstones
        // before its head.
        delete_elements: |ctx, id, size| {
            super::packed::delete_unread(ctx, id, size);
            Ok(())
        },
        check: check::check,
        ..super::packed::UPKEEP
    },
    encoding: |object| if object.header().encoding == Encoding::ByValue { "listpack" } else { "quicklist" },
    element_bytes: super::collection_bytes,
    export: transfer::export,
    importer: || Parts::importer(transfer::import),
};

/// Parses `LEFT` or `RIGHT`.
fn end(word: &[u8]) -> Result<End, Failure> {
    match word {
        _ if word.eq_ignore_ascii_case(b"left") => Ok(End::Left),
        _ if word.eq_ignore_ascii_case(b"right") => Ok(End::Right),
        _ => Err(Failure::SYNTAX),
    }
}
