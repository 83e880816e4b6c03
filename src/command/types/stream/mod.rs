//! The stream commands. A stream is a log of entries, each with fields, ordered by their ids. The consumers of a group share the new
//! entries, and the group records the entries that each consumer has not acknowledged.
//!
//! | module | content |
//! |---|---|
//! | [`id`] | the ids of entries |
//! | [`format`](mod@format) | the format |
//! | `handle`, `group` | the stream at a key, and a consumer group |
//! | `entries`, `trim` | commands on entries; trimming options |
//! | `read` | commands that read new entries, alone and in a group, and may block |
//! | `groups`, `pending`, `claim` | commands on groups and pending entries |
//! | `references` | removes entries with regard to the groups that refer to them |
//! | `idempotent` | ignores the idempotent producers of Redis 8 |
//! | `info` | information about a stream |
//! | `logged` | the command log of a group |
//! | `transfer` | streams in dumps and files |
//! | `check` | checks the stored invariants |
//!
//! A command opens the stream, and the group if it needs one. It validates, changes them, and saves them.
//!
//! Source: `t_stream.c` of Redis 7.4, for the order of checks and the error texts; the replies of Redis 8.8 for later commands.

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
mod pending;
mod read;
mod references;
#[cfg(test)]
mod tests;
mod transfer;
mod trim;

pub(in crate::command) use check::check;
pub(in crate::command) use claim::COMMANDS as CLAIM;
pub(in crate::command) use entries::COMMANDS as ENTRIES;
pub(in crate::command) use group::group_bytes;
pub(in crate::command) use groups::COMMANDS as GROUPS;
pub(in crate::command) use idempotent::COMMANDS as IDEMPOTENT;
pub(in crate::command) use info::COMMANDS as INFO;
pub(in crate::command) use pending::COMMANDS as PENDING;
pub(in crate::command) use read::COMMANDS as READ;
pub(in crate::command) use references::COMMANDS as REFERENCES;
pub(in crate::command) use transfer::{Parts, tell};
