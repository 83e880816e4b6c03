//! Shared options that locate a log: its directory, optional key file and optional archive.

use crate::keys::read;
use aidb_engine::aof::ArchiveConfig;
use aidb_engine::aof::archive::{ArchiveStorage, location};
use aidb_engine::log::KeyRing;
use aidb_env::Env;
use clap::Args;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The key file option, for commands that read payloads.
#[derive(Args, Clone, Debug, Default)]
pub(super) struct Keys {
    /// Encryption key file, with a key ID and 64 hexadecimal digits per line. The last key encrypts new segments.
    #[arg(long = "keys", visible_alias = "key-file", value_name = "FILE")]
    pub(super) keys_file: Option<PathBuf>,
}

/// Options for commands that can use an archive.
#[derive(Args, Clone, Debug)]
pub(super) struct Archived {
    /// The log's archive, if it has one: a directory or s3://BUCKET/PREFIX.
    #[arg(long, value_name = "TARGET")]
    archive: Option<String>,
    /// Prefix for object keys in the archive.
    #[arg(long, default_value = "aidb")]
    prefix: String,
}

/// The options that commands on a whole log share.
#[derive(Args, Clone, Debug)]
pub(super) struct StoreLocation {
    /// The log's directory.
    pub dir: PathBuf,
    #[command(flatten)]
    pub keys: Keys,
}

/// Formats an engine error for printing.
pub(super) fn error_text(error: aidb_engine::Error) -> String {
    error.to_string()
}

/// Returns `dir` if it exists: otherwise the command would create an empty log there.
pub(super) fn existing(dir: &Path) -> Result<&Path, String> {
    match dir.is_dir() {
        true => Ok(dir),
        false => Err(format!("{} is not a directory", dir.display())),
    }
}

/// Returns `dir` if it contains log files. The mount point of a missing volume has none.
pub(super) fn with_log(dir: &Path) -> Result<&Path, String> {
    let entries = Env::current().disk().list(existing(dir)?).map_err(|error| format!("{}: {error}", dir.display()))?;
    let is_segment = |name: &str| name.strip_suffix(".log").is_some_and(|number| number.parse::<u64>().is_ok());
    match entries.iter().any(|entry| entry.name == "manifest" || entry.name.to_str().is_some_and(is_segment)) {
        true => Ok(dir),
        false => Err(format!("{} has no log: is its volume mounted?", dir.display())),
    }
}

impl Archived {
    /// Opens the archive for writing, if one was given.
    pub(super) fn for_writing(&self) -> Result<Option<ArchiveConfig>, String> {
        self.config(|target| location::open(Env::current(), target))
    }

    /// Like `for_writing`, but never creates a directory, and retries during a bucket outage.
    pub(super) fn for_reading(&self) -> Result<Option<ArchiveConfig>, String> {
        self.config(|target| location::connect(Env::current(), target, || false))
    }

    fn config(
        &self,
        open: fn(&str) -> aidb_engine::Result<Arc<dyn ArchiveStorage>>,
    ) -> Result<Option<ArchiveConfig>, String> {
        let Some(target) = &self.archive else { return Ok(None) };
        let archive = ArchiveConfig::new(open(target).map_err(error_text)?);
        Ok(Some(ArchiveConfig {
            prefix: self.prefix.clone(),
            cache_bytes: within_container(archive.cache_bytes as u64) as usize,
            ..archive
        }))
    }
}

impl Keys {
    /// Reads the key file, if one was given. Errors never include key material.
    pub(super) fn ring(&self) -> Result<Option<KeyRing>, String> {
        self.keys_file.as_deref().map(read).transpose()
    }
}

/// Limits a buffer or cache size to an eighth of the container's memory.
pub(super) fn within_container(bytes: u64) -> u64 {
    aidb_env::memory_limit::container_bytes(&Env::current()).map_or(bytes, |limit| bytes.min(limit / 8))
}
