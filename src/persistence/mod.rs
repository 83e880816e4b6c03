//! Reads and writes the files of Redis: snapshots (RDB) and command logs (AOF).
//!
//! This layer has only codecs over bytes and the trait [`Env`](crate::env::Env), below `command`. It does not know how the server stores
//! its data. The content of a file reaches a database piece by piece.
//!
//! A file is loaded completely or not at all. Errors name the file and the offset.
//!
//! | module | content |
//! |---|---|
//! | [`value`] | a key's value, piece by piece, between files and databases |
//! | [`rdb`] | snapshots, and the payload of `DUMP` |
//! | [`append_only`] | command logs |

pub mod append_only;
mod config;
pub mod rdb;
pub mod value;

/// Bugs of this layer that the simulator can switch on and must find, each with its effect. Kept cases have others.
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

/// Names of the first release.
#[doc(hidden)]
pub use {crate::former_paths::psync, append_only as aof};
