//! The stream commands. A stream is a log of entries, each with fields, ordered by their ids. The consumers of a group
//! share the new entries, and the group records the entries that each consumer has not acknowledged.
//!
//! | module | content |
//! |---|---|
//! | [`id`] | the ids of entries |
//! | [`format`](mod@format) | the format |
//! | `handle`, `group` | the stream at a key, and a consumer group |
//! | `entries`, `trim` | commands on entries; trimming options |
//! | `read` | commands that read new entries, alone and in a group, and may block |
//! | `groups`, `pending`, `claim` | commands on groups and pending entries |
//! | `references` | entry deletion that takes consumer group references into account |
//! | `idempotent` | ignores the idempotent producers of Redis 8 |
//! | `info` | information about a stream |
//! | `logged` | logs consumer group changes |
//! | `transfer` | streams in dumps and files |
//! | `check` | checks the stored invariants |
//!
//! A command opens the stream, and the group if it needs one. It validates, changes them, and saves them.
//!
//! Source: `t_stream.c` of Redis 7.4, for the order of checks and the error texts; the replies of Redis 8.8 for later
//! commands.

mod check;
mod claim;
mod entries;
pub mod format;
mod group;
mod groups;
mod handle;
pub mod id;
mod idempotent;
mod info;
mod logged;
mod nodes;
mod pending;
mod read;
mod references;
#[cfg(test)]
mod tests;
mod transfer;
mod trim;

use super::transfer::FileFormat;
use super::{SizeQuery, ValueType};
use crate::command::db::Upkeep;
use crate::command::model::format::Kind;
use crate::command::{Ctx, Failure};
use crate::persistence::value;

pub(super) const TYPE: ValueType = ValueType {
    kind: Kind::Stream,
    file_form: FileFormat::Pieces(value::Kind::Stream),
    commands: &[
        entries::COMMANDS,
        read::COMMANDS,
        groups::COMMANDS,
        pending::COMMANDS,
        claim::COMMANDS,
        info::COMMANDS,
        references::COMMANDS,
        idempotent::COMMANDS,
    ],
    upkeep: Upkeep { check: check::check, ..Upkeep::PLAIN },
    encoding: |_| "stream",
    element_bytes,
    export: transfer::export,
    importer: || Box::<transfer::Parts>::default(),
};

fn element_bytes(ctx: &mut Ctx<'_>, query: SizeQuery<'_>) -> Result<u64, Failure> {
    if query.samples == u64::MAX {
        return super::sampled_bytes(ctx, query);
    }
    ctx.reads(false);
    let entries = super::sampled_bytes(ctx, SizeQuery { samples: query.samples.min(query.len), ..query })?;
    Ok(entries + group::group_bytes(ctx, query.key)?)
}
