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

pub(super) use add::{COMMANDS as ADD, Options as AddOptions, add};
pub(super) use blocking::COMMANDS as BLOCKING;
pub(super) use bounds::parse_score;
pub(super) use check::check;
pub(super) use combine::COMMANDS as COMBINE;
pub(super) use directory::Directory;
pub(super) use handle::{ScoredMember, Zset};
pub(super) use pick::COMMANDS as PICK;
pub(super) use range::{COMMANDS as RANGE, store};
pub(super) use read::COMMANDS as READ;
pub(super) use remove::COMMANDS as REMOVE;
pub(super) use transfer::{take, tell};

use super::format::{Encoding, Header};

/// Returns the encoding that Redis would choose.
pub(super) fn encoding(header: &Header) -> &'static str {
    if header.encoding == Encoding::ByValue { "listpack" } else { "skiplist" }
}
