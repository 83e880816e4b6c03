//! Sorted sets: members ordered by score, and by their bytes if the scores are equal.
//!
//! On disk, a large set is divided into *pages*, each with a *fence* that stores its upper bound and entry count.
//!
//! | module | content |
//! |---|---|
//! | `format` | the format: sortable scores, packed sets, members, entries, fences |
//! | `handle` | `Zset`, which every command uses |
//! | `packed`, `pages`, `ranked` | small sets in their record; large ones on disk, and in memory |
//! | `members` | the scores of a large set, by member |
//! | `directory`, `cached_page` | the fences in memory, and the cached pages |
//! | `long`, `run_index`, `block_list` | the order of long members that share a prefix, and its cache |
//! | `large`, `store` | replies, removals and new sets that may not fit in memory |
//! | `span`, `bounds` | ranges of a set, and their syntax |
//! | `add`, `read`, `range`, `remove`, `pick`, `combine` | the commands, a family each |
//! | `blocking` | blocking commands |
//! | `transfer` | sorted sets in dumps and files |
//!
//! Source: `t_zset.c` of Redis 7, for the order of checks and the error texts.

mod add;
mod block_list;
mod blocking;
mod bounds;
mod cached_page;
mod check;
mod combine;
mod directory;
pub mod format;
mod handle;
mod large;
mod long;
mod members;
mod packed;
mod pages;
mod pick;
mod range;
mod ranked;
mod read;
mod remove;
mod run_index;
mod span;
mod store;
mod transfer;

pub(in crate::command) use add::{Options as AddOptions, add};
pub(in crate::command) use bounds::parse_score;
pub(in crate::command) use handle::Zset;
pub(in crate::command) use ranked::warm_outermost;
pub(in crate::command) use store::NewZset;

use super::transfer::{FileFormat, Parts};
use super::{SizeQuery, ValueType};
use crate::command::db::Upkeep;
use crate::command::model::format::{Encoding, Kind};
use crate::persistence::value;

pub(super) const TYPE: ValueType = ValueType {
    kind: Kind::Zset,
    file_form: FileFormat::Pieces(value::Kind::Zset),
    commands: &[
        add::COMMANDS,
        blocking::COMMANDS,
        read::COMMANDS,
        range::COMMANDS,
        remove::COMMANDS,
        pick::COMMANDS,
        combine::COMMANDS,
        super::geo::COMMANDS,
    ],
    upkeep: Upkeep { check: check::check, ..super::packed::UPKEEP },
    encoding: |object| if object.header().encoding == Encoding::ByValue { "listpack" } else { "skiplist" },
    // Each member is stored twice: by name and by score.
    element_bytes: |ctx, query| super::collection_bytes(ctx, SizeQuery { len: 2 * query.len, ..query }),
    export: transfer::export,
    importer: || Parts::importer(transfer::import),
};
