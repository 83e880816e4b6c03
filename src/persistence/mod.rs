//! Reads and writes Redis persistence files: snapshots (RDB) and command logs (AOF).
//!
//! This layer sits below `command` and consists only of codecs over bytes and the [`Env`](crate::env::Env) trait. It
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
mod config;
pub mod rdb;
pub mod value;

/// This layer's planted bugs, which the simulator must detect, and their effects. Saved cases cover additional ones.
pub const PLANTED_BUGS: &[(&str, &str)] = &[
    ("cmdlog_batch_in_pieces", "the commands of a batch are logged as if they had nothing to do with each other"),
    ("cmdlog_begins_unnamed", "a first log that a crash has cut short looks like one whose manifest is lost"),
    ("cmdlog_manifest_first", "the manifest names the new base before that has its name"),
    ("cmdlog_tail_kept", "what a crash has left of a last command is not cut off"),
    ("cmdlog_tail_not_renewed", "commands behind which a sync has failed are taken for durable by the next process"),
    ("rdb_dir_not_synced", "a snapshot is called written before its name is durable"),
    ("rdb_named_before_sync", "a snapshot takes the place of the last one before it is durable"),
];

pub use append_only::{AofSyncPolicy, AofWriter, load_aof};
pub use config::PersistenceConfig;
pub use rdb::{DatabaseData, load_rdb, save_rdb};

/// Aliases kept for compatibility with the first release.
#[doc(hidden)]
pub use {crate::path_aliases::psync, append_only as aof};
