//! [`PersistenceConfig`], the settings for an application that stores its own data in Redis file formats.
//!
//! The server has separate settings, which use Redis' names.

use super::{AofSyncPolicy, AofWriter};
use crate::error::AikvError;
use std::path::PathBuf;
use std::time::Duration;

/// Which persistence files an application writes, and how often.
///
/// ```
/// use aikv::persistence::PersistenceConfig;
/// use std::time::Duration;
/// let config = PersistenceConfig { rdb_save_interval: 60, ..PersistenceConfig::default() };
/// assert!(config.is_save_due(Duration::from_secs(61)));
/// assert!(config.open_aof()?.is_none(), "the AOF is disabled by default");
/// # Ok::<(), aikv::AikvError>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PersistenceConfig {
    /// Whether to write snapshots. Default true.
    pub enable_rdb: bool,
    /// The path of the snapshot. Default `dump.rdb`.
    pub rdb_path: PathBuf,
    /// Seconds between two snapshots; see [`is_save_due`](Self::is_save_due). Default 300.
    pub rdb_save_interval: u64,
    /// Whether to log commands. Default false.
    pub enable_aof: bool,
    /// The path of the log. Default `appendonly.aof`.
    pub aof_path: PathBuf,
    /// When to sync logged commands. Default once a second.
    pub aof_sync_policy: AofSyncPolicy,
}

impl Default for PersistenceConfig {
    fn default() -> PersistenceConfig {
        PersistenceConfig {
            enable_rdb: true,
            rdb_path: PathBuf::from("dump.rdb"),
            rdb_save_interval: 300,
            enable_aof: false,
            aof_path: PathBuf::from("appendonly.aof"),
            aof_sync_policy: AofSyncPolicy::EverySecond,
        }
    }
}

impl PersistenceConfig {
    /// Opens the log, if `enable_aof` is set.
    ///
    /// # Errors
    /// Same as [`AofWriter::new`].
    pub fn open_aof(&self) -> Result<Option<AofWriter>, AikvError> {
        if !self.enable_aof {
            return Ok(None);
        }
        AofWriter::new(&self.aof_path, self.aof_sync_policy).map(Some)
    }

    /// Returns true if a snapshot is due, given the time since the last one.
    pub fn is_save_due(&self, since_last: Duration) -> bool {
        self.enable_rdb && since_last.as_secs() >= self.rdb_save_interval
    }
}
