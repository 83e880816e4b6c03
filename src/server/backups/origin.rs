//! [`Origin`]: the ID that distinguishes a standalone server's backups, stored in its data directory.
//!
//! Because a copy of the directory has the same ID, the file also records when this directory started its latest
//! backups. If the origin's newest backup has a different timestamp, a copy must have written it, and the server
//! generates a new origin.
//!
//! The file is one line of hexadecimal numbers: the origin, then up to two times in milliseconds.

use std::io;
use std::path::{Path, PathBuf};

use super::write_file;
use crate::error::{ServerError, failure};
use aidb_env::{Env, read_file};
use aidb_redis::repository::Repository;
use aidb_redis::repository::format::BackupManifest;
use aidb_redis::repository::restore::ORIGIN_FILE;

/// A data directory's origin ID and latest backup timestamps.
pub(super) struct Origin {
    dir: PathBuf,
    number: u64,
    /// When the last backup known to have completed, and the last attempt, were started.
    start_times_ms: Vec<u64>,
}

impl Origin {
    /// Reads the origin of `dir`. If the file is missing, generates an origin for [`begin_backup`](Self::begin_backup)
    /// to persist.
    pub(super) fn read(dir: &Path) -> Result<Origin, ServerError> {
        let path = dir.join(ORIGIN_FILE);
        let text = match read_file(Env::current().disk(), &path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                format!("{:x}", Env::current().rand_u64()).into_bytes()
            }
            read => read.map_err(|error| failure!("{}: {error}", path.display()))?,
        };
        let numbers: Option<Vec<u64>> =
            String::from_utf8_lossy(&text).split_whitespace().map(|word| u64::from_str_radix(word, 16).ok()).collect();
        match numbers.as_deref() {
            Some([number, start_times_ms @ ..]) => {
                Ok(Origin { dir: dir.to_owned(), number: *number, start_times_ms: start_times_ms.to_vec() })
            }
            _ => Err(failure!("{} is corrupt (expected hexadecimal numbers): delete it", path.display())),
        }
    }

    /// Returns the origin file's contents for a directory restored from `backup`.
    pub(super) fn after(backup: &BackupManifest) -> Vec<u8> {
        encode(&[backup.related_origin(Env::current().rand_u64())])
    }

    /// Returns whether `backup` is one of the latest backups started from this directory.
    pub(super) fn has_begun(&self, backup: &BackupManifest) -> bool {
        backup.origin == self.number && self.start_times_ms.contains(&backup.created_ms)
    }

    /// Durably records that a backup is starting at `now_ms`, and returns the origin to use for it.
    pub(super) fn begin_backup(self, repository: &Repository, now_ms: u64) -> Result<u64, ServerError> {
        let last = repository.newest_of(self.number)?;
        let line = match last {
            Some(last) if self.has_begun(&last) => vec![self.number, last.created_ms, now_ms],
            Some(last) => {
                let number = last.number;
                let dir = self.dir.display();
                tracing::warn!(
                    %dir,
                    backup = %number,
                    "a copy of the data directory wrote a backup; this server will not prune it or earlier backups"
                );
                vec![Env::current().rand_u64(), now_ms]
            }
            None => vec![self.number, now_ms],
        };
        write_file(&self.dir.join(ORIGIN_FILE), &encode(&line)).map(|()| line[0])
    }
}

fn encode(numbers: &[u64]) -> Vec<u8> {
    let words: Vec<String> = numbers.iter().map(|number| format!("{number:016x}")).collect();
    (words.join(" ") + "\n").into_bytes()
}
