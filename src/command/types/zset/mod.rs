//! Sorted sets: members ordered by score, and by their bytes if the scores are equal.
//!
//! | module | content |
//! |---|---|
//! | `format` | the format: sortable scores, packed sets, members, entries, fences |
//! | `handle` | `Zset`, which every command uses |
//! | `packed`, `pages`, `ranked` | small sets in their record; large ones on disk, and in memory |
//! | `members` | the scores of a large set, by member |
//! | `directory`, `open` | the fences in memory, and the cached pages |
//! | `span`, `bounds` | ranges of a set, and their syntax |
//! | `add`, `read`, `range`, `remove`, `pick`, `combine` | the commands, a family each |
//! | `blocking` | blocking commands |
//! | `transfer` | sorted sets in dumps and files |
//!
//! Source: `t_zset.c` of Redis 7, for the order of checks and the error texts.

mod add;
mod blocking;
mod bounds;
mod check;
mod combine;
mod directory;
pub mod format;
mod handle;
mod long;
mod members;
mod open;
mod packed;
mod pages;
mod pick;
mod range;
mod ranked;
mod read;
mod remove;
mod span;
mod transfer;

pub(in crate::command) use add::{COMMANDS as ADD, Options as AddOptions, add};
pub(in crate::command) use blocking::COMMANDS as BLOCKING;
pub(in crate::command) use bounds::parse_score;
pub(in crate::command) use check::check;
pub(in crate::command) use combine::COMMANDS as COMBINE;
pub(in crate::command) use directory::Directory;
pub(in crate::command) use handle::{ScoredMember, Zset};
pub(in crate::command) use pick::COMMANDS as PICK;
pub(in crate::command) use range::{COMMANDS as RANGE, store};
pub(in crate::command) use read::COMMANDS as READ;
pub(in crate::command) use remove::COMMANDS as REMOVE;
pub(in crate::command) use transfer::{take, tell};

use crate::command::model::format::{Encoding, Header};

/// Returns the encoding that Redis would choose.
pub(in crate::command) fn encoding(header: &Header) -> &'static str {
    if header.encoding == Encoding::ByValue { "listpack" } else { "skiplist" }
}
