//! Command logs, Redis' append-only files: every command that changed data, in order.
//!
//! | file | content |
//! |---|---|
//! | `format` | the format of commands |
//! | `manifest` | the list of the log's files |
//! | `read` | reads a file's commands, and distinguishes a torn tail from corruption |
//! | `load` | finds the files and loads them |
//! | `locate` | finds the log that a path names, and any others next to it |
//! | `snapshots` | finds the other RDB files in a data directory |
//! | `append` | appends whole commands to a file |
//! | `base` | writes a snapshot as commands |
//! | `log` | the server's multi-part log, and rewriting it |
//! | `writer` | a single-file log for applications |

mod append;
mod base;
pub mod format;
pub mod load;
pub mod locate;
mod log;
pub mod manifest;
mod read;
pub mod snapshots;
#[cfg(test)]
mod tests;
mod writer;

pub use base::CommandFile;
pub use load::{Files, Loaded, LogPaths, Replay};
pub use log::LACKS_LOADED_DATA;
pub use log::{CommandLog, LoggedCommand, Prepared, Switched};
pub use read::{Reader, Step};
pub use writer::{AofSyncPolicy, AofWriter, load_aof};
