//! Incremental backups. A backup directory holds several past states of a database, which share unchanged tables.
//!
//! | Module | Purpose |
//! |---|---|
//! | `create` | [`DB::backup`](crate::DB::backup): adds the current state |
//! | `restore` | [`restore`]: creates an engine's directory from a backup |
//! | `verify` | [`verify`]: reads every byte |
//! | `purge` | [`purge`]: keeps the newest ones |
//! | `owners` | which database made each backup, and which may add one |
//! | `store`, `log`, [`mod@format`] | directory layout, backup logs, file formats |
//!
//! ```text
//! OWNERS                     the databases that made the backups
//! BACKUP-000001              the manifest for backup 1
//! tables/000007-CRC.sst      table 7 with that checksum, shared by all backups that refer to it
//! tables/000008-CRC.val      blob file 8, likewise
//! logs/000001.log            unflushed commits in backup 1
//! ```
//!
//! - A backup exists once its manifest does. The manifest is written last, after every file that it lists is durable.
//!   Files left by an interrupted backup are reused or removed later.
//! - Number and checksum together identify a table, because a restored copy reuses the original's file numbers.
//! - [`purge`] durably removes manifests before removing the files that they list.
//! - A directory lock allows only one process at a time to add or remove backups. Any number can read concurrently.

mod create;
pub mod format;
mod log;
mod owners;
mod purge;
mod restore;
mod store;
mod verify;

pub use create::BackupReport;
pub use purge::{PurgeReport, purge, purge_in};
pub use restore::{RestoreReport, restore, restore_in};
pub use verify::{VerifyReport, verify, verify_in};

use crate::base::key::SeqNum;
use crate::base::{Error, Result};
use aidb_env::Env;
use std::fmt;
use std::path::Path;
use store::Store;

/// Summary of one backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupInfo {
    /// The backup's number; later backups have higher numbers.
    pub number: u64,
    /// Creation time in microseconds since 1970.
    pub created: u64,
    /// The sequence number of the newest commit in the backup.
    pub seq: SeqNum,
    /// Number of tables in the backup.
    pub tables: u64,
    /// Total size of the backup's tables, blob files and log, including files shared with other backups.
    pub bytes: u64,
    /// Number of records in the backup's log.
    pub records: u64,
}

impl fmt::Display for BackupInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let BackupInfo { number, seq, tables, bytes, records, .. } = self;
        write!(f, "backup {number}: sequence number {seq}, {tables} tables, {bytes} bytes, {records} log records")
    }
}

/// The contents of a backup directory.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Backups {
    /// The backups, oldest first.
    pub backups: Vec<BackupInfo>,
    /// Manifests that cannot be read.
    pub problems: Vec<Error>,
}

/// Lists the backups in `dir`. Reads only their manifests.
///
/// # Errors
/// The directory cannot be listed. Corrupt manifests are reported in [`Backups::problems`].
pub fn list(dir: impl AsRef<Path>) -> Result<Backups> {
    list_in(&Env::current(), dir)
}

/// Like [`list`], but runs in `env`.
///
/// # Errors
/// Same as [`list`].
pub fn list_in(env: &Env, dir: impl AsRef<Path>) -> Result<Backups> {
    let store = Store::new(env, dir.as_ref());
    let mut backups = Backups::default();
    for number in store.numbers()? {
        match store.read(number) {
            Ok(manifest) => backups.backups.push(BackupInfo::of(number, &manifest)),
            Err(error) => backups.problems.push(error),
        }
    }
    Ok(backups)
}

impl BackupInfo {
    fn of(number: u64, manifest: &format::Outline) -> BackupInfo {
        let log = manifest.log.map_or((0, 0), |log| (log.bytes, log.records));
        let tables: u64 =
            manifest.tables.iter().chain(&manifest.values).fold(0, |sum, table| sum.saturating_add(table.bytes));
        BackupInfo {
            number,
            created: manifest.created,
            seq: manifest.seq,
            tables: manifest.tables.len() as u64,
            bytes: tables.saturating_add(log.0),
            records: log.1,
        }
    }
}
