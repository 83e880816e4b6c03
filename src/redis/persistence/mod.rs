//! Reads and writes Redis persistence files: snapshots (RDB) and command logs (AOF).
//!
//! This layer sits below `command` and consists only of codecs over bytes and the [`Env`](aidb_env::Env) trait. It
//! streams file contents to a database without knowing how the server stores its data.
//!
//! A file is loaded completely or not at all. Errors name the file and the offset.
//!
//! | module | content |
//! |---|---|
//! | [`value`] | streaming values between files and databases |
//! | [`rdb`] | snapshots, and the payload of `DUMP` |
//! | [`append_only`] | command logs |

pub mod append_only;
pub mod rdb;
pub mod value;

/// This layer's planted bugs, which the simulator must detect, and their effects. Saved cases cover additional ones.
pub const PLANTED_BUGS: &[(&str, &str)] = &[
    ("cmdlog_batch_in_pieces", "a batch's commands are not logged atomically"),
    ("cmdlog_begins_unnamed", "a crash while creating the first log looks like a lost manifest"),
    ("cmdlog_manifest_first", "the manifest lists the new base before it is renamed into place"),
    ("cmdlog_tail_kept", "a torn final command is not truncated"),
    ("cmdlog_tail_not_renewed", "commands whose sync failed are treated as durable after a restart"),
    ("cmdlog_zeros_refused", "zeros that a power loss leaves at the end of the log prevent a restart"),
    ("rdb_dir_not_synced", "a snapshot is reported saved before its rename is durable"),
    ("rdb_named_before_sync", "a snapshot replaces the previous one before it is durable"),
];
