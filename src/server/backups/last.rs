//! [`LastBackup`]: detects a backup target that has been lost or replaced.
//!
//! An unmounted share, an emptied bucket and a different endpoint all look like a new target. To detect them, a
//! standalone server records its last backup in the `backup-last` file, and a cluster records it in a shared setting.
//! The record holds the backup number, the origin (the writer's ID) in hexadecimal, and `backup-target`. It is ignored
//! for a target with a different name.

use std::io::ErrorKind;
use std::sync::Arc;

use super::write_file;
use crate::clustering::Cluster;
use crate::config::{Config, setting};
use crate::error::{ServerError, failure};
use aidb_env::planted;
use aidb_env::{Env, read_file};
use aidb_redis::repository::Repository;
use aidb_redis::repository::format::BackupManifest;

const NAME: &str = "backup-last";

/// Identifies the last backup written to the target.
#[derive(Clone, Copy)]
pub(super) struct LastBackup {
    pub(super) number: u64,
    origin: u64,
}

impl LastBackup {
    /// Reads the last backup recorded for the configured target, if any.
    pub(super) fn read(config: &Config, cluster: Option<&Arc<Cluster>>) -> Result<Option<LastBackup>, ServerError> {
        planted!("server_forgets_backup_target" => return Ok(None));
        let path = config.data_dir.join(NAME);
        let text = match cluster {
            Some(cluster) => cluster.shared_setting(&setting_name(config))?,
            None => match read_file(Env::current().disk(), &path) {
                Ok(bytes) => Some(String::from_utf8_lossy(&bytes).into_owned()),
                Err(error) if error.kind() == ErrorKind::NotFound => None,
                Err(error) => return Err(failure!("{}: {error}", path.display())),
            },
        };
        let Some(text) = text else { return Ok(None) };
        let mut words = text.trim_end_matches('\n').splitn(3, ' ');
        let mut next = |radix| u64::from_str_radix(words.next()?, radix).ok();
        let (number, origin) =
            next(10).zip(next(16)).ok_or_else(|| failure!("{} is corrupt: delete it", path.display()))?;
        Ok((words.next() == Some(&target_of(config))).then_some(LastBackup { number, origin }))
    }

    /// Records `backup` as the last one. In a cluster, blocks until the record is replicated.
    pub(super) fn write(
        backup: &BackupManifest,
        config: &Config,
        cluster: Option<&Arc<Cluster>>,
    ) -> Result<(), ServerError> {
        let text = format!("{} {:016x} {}", backup.number, backup.origin, target_of(config));
        match cluster {
            Some(cluster) => {
                cluster.share_setting(&setting_name(config), Some(&text)).map_err(|error| error.reason().into())
            }
            None => write_file(&config.data_dir.join(NAME), (text + "\n").as_bytes()),
        }
    }

    /// Returns whether `repository` contains this backup or one that supersedes it.
    pub(super) fn is_in(self, repository: &Repository) -> Result<bool, ServerError> {
        Ok(repository.has_reached(self.number, self.origin)?)
    }
}

/// Returns the shared setting's name. It includes a hash of the target path, because nodes may mount the same target at
/// different paths.
fn setting_name(config: &Config) -> String {
    format!("{NAME}-{:08x}", crc32fast::hash(target_of(config).as_bytes()))
}

fn target_of(config: &Config) -> String {
    config.value(setting::BACKUP_TARGET).trim_end_matches('/').to_owned()
}
