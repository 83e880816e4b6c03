//! Reads and writes Redis' persistence files without a server: snapshots (RDB) of strings, and command logs (AOF).
//!
//! A file is loaded completely or not at all. Errors are [`AikvError::Persistence`], and name the file and the offset.
//!
//! ```
//! use aikv::persistence::{AofSyncPolicy, AofWriter, DatabaseData, load_aof, load_rdb, save_rdb};
//! # let dir = tempfile::tempdir().unwrap();
//! # let (dump, log) = (dir.path().join("dump.rdb"), dir.path().join("appendonly.aof"));
//!
//! let database = DatabaseData::from([("apple".to_string(), ("red".into(), None))]);
//! save_rdb(&dump, &[database.clone()])?;
//! assert_eq!(load_rdb(&dump)?, [database]);
//!
//! AofWriter::new(&log, AofSyncPolicy::Always)?.log_command(&["DEL".to_string(), "apple".to_string()])?;
//! assert_eq!(load_aof(&log)?, [["DEL", "apple"]]);
//! # Ok::<(), aikv::AikvError>(())
//! ```

mod config;

pub use aidb_redis::persistence::append_only::AofSyncPolicy;
pub use aidb_redis::persistence::rdb::DatabaseData;
pub use config::PersistenceConfig;

use crate::error::AikvError;
use aidb_env::Env;
use aidb_redis::persistence::{append_only, rdb};
use std::path::Path;

/// Saves `databases`, numbered from 0, to an RDB file that any Redis server can load.
///
/// # Errors
/// Any I/O error.
///
/// # Durability
/// The file survives a power loss once this returns. At any time, `path` is either the old file or the new one.
pub fn save_rdb(path: impl AsRef<Path>, databases: &[DatabaseData]) -> Result<(), AikvError> {
    rdb::save_strings(&Env::current(), path.as_ref(), databases).map_err(AikvError::Persistence)
}

/// Loads an RDB file written by [`save_rdb`] or by any Redis server, skipping expired keys.
///
/// # Errors
/// The file is missing or corrupt, or contains anything but strings with UTF-8 keys. The server and `aidb import` read
/// all other data.
pub fn load_rdb(path: impl AsRef<Path>) -> Result<Vec<DatabaseData>, AikvError> {
    rdb::load_strings(&Env::current(), path.as_ref()).map_err(AikvError::Persistence)
}

/// Reads a log's commands as argument lists. An incomplete command or transaction at the end is skipped.
///
/// # Errors
/// The log is missing or corrupt, or an argument is not valid UTF-8.
pub fn load_aof(path: impl AsRef<Path>) -> Result<Vec<Vec<String>>, AikvError> {
    append_only::load_aof(&Env::current(), path).map_err(AikvError::Persistence)
}

/// A thread-safe writer that appends commands to a file.
#[derive(Debug)]
pub struct AofWriter(append_only::AofWriter);

impl AofWriter {
    /// Opens or creates the log at `path` for appending, truncating any torn tail.
    ///
    /// # Errors
    /// The log is corrupt, or an I/O error.
    pub fn new(path: impl AsRef<Path>, policy: AofSyncPolicy) -> Result<AofWriter, AikvError> {
        append_only::AofWriter::open_in(Env::current(), path, policy).map(AofWriter).map_err(AikvError::Persistence)
    }

    /// Appends a command, which is as durable as the [policy](AofSyncPolicy) says.
    ///
    /// # Errors
    /// The command is empty. On an I/O error or a full disk, nothing is appended. After a failed sync, every append fails.
    pub fn log_command(&self, command: &[String]) -> Result<(), AikvError> {
        self.0.log_command(command).map_err(AikvError::Persistence)
    }

    /// Makes everything logged so far durable.
    ///
    /// # Errors
    /// An I/O error, after which every append fails too.
    pub fn sync(&self) -> Result<(), AikvError> {
        self.0.sync().map_err(AikvError::Persistence)
    }
}
