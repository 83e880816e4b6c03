//! Layer 5: [`Repository`], the backups of one server or cluster, in a directory or in a bucket.
//!
//! A backup has up to three parts:
//! - the engine's files, with the sequence number at which to read each slot group, so that tables captured later still
//!   yield a consistent snapshot;
//! - an RDB file with the keys that are not in a local engine, because they are in memory or on other nodes;
//! - the ACL users.
//!
//! Files are split into chunks called *pieces*, each stored as one object. Backups are incremental: the pieces of
//! unchanged tables are shared with the previous backup. The engine's own [backups](aidb_engine::backup) are incremental too,
//! but need renames and locks, which object stores lack.
//!
//! **Invariants:**
//! - A backup exists once its manifest does. The manifest is written last, and no object is ever overwritten.
//! - Writers that race for a backup number are arbitrated by manifest creation. A writer that finds an unfinished
//!   backup fences it with an empty manifest before reusing or deleting its pieces. When two backups overlap, one fails
//!   and neither corrupts the other.
//! - A purge deletes manifests before their pieces. It always keeps the newest backup, because a backup in progress may
//!   share its pieces.
//! - Backups succeed even if deletes are denied, and never share a piece that has failed verification.
//!
//! **Tripped by** [`PLANTED_BUGS`].
//!
//! | file | job |
//! |---|---|
//! | `format` | object names and the manifest format |
//! | `create` | adds a backup |
//! | `abandonable` | lets a backup stop waiting for a target that hangs |
//! | `leftovers` | the pieces of unfinished backups |
//! | `scrub` | detects corrupt pieces |
//! | `catalog` | lists backups and their health, and selects one |
//! | `retention`, `purge` | the retention policy; deleting expired backups |
//! | `read`, `restore` | reading a backup; restoring it to a data directory |
//! | `dataset` | what a data directory remembers about its data |
//! | `saved_history` | the password history that accompanies a backup's users |
//! | `key_rotation` | moving the files beside a server's engine to the current encryption key |

mod abandonable;
mod catalog;
mod create;
pub mod dataset;
pub mod format;
pub mod key_rotation;
mod leftovers;
mod purge;
mod read;
pub mod restore;
mod retention;
pub mod saved_history;
mod scrub;
#[cfg(test)]
mod tests;

pub use catalog::{Choice, ListedBackup};
pub use create::{BackupContext, BackupSource, CreatedBackup};
pub use read::OpenBackup;
pub use retention::{Periods, Retention};

use aidb_engine::aof::archive::{ArchiveStorage, ObjectInfo, location};
use aidb_engine::base::{Error, ErrorKind, Result};
use aidb_engine::log::KeyRing;
use aidb_env::Env;
use format::{BackupManifest, MANIFEST_BYTES_MAX, MANIFESTS, PIECES, PieceId, manifest_key, manifest_number};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The name and effect of each planted bug. The simulator detects these by running the whole server.
pub const PLANTED_BUGS: &[(&str, &str)] = &[
    ("repository_failed_delete_ignored", "a purge deletes the pieces of a backup whose manifest could not be deleted"),
    ("repository_ignores_cut", "a backup has each group as of the flush, not as of the cut"),
    ("repository_purges_shared", "a purge deletes pieces that a later backup shares"),
    ("repository_put_error_ignored", "a backup lacks a piece that its full target has refused"),
    ("repository_shares_unread", "a new backup shares a corrupt piece"),
];

/// The marker file for a restore in progress. The engine also refuses to open a directory that contains it.
pub const INCOMPLETE: &str = aidb_engine::lsm::file_names::INCOMPLETE;

/// A set of incremental backups in a directory or bucket. All methods block.
#[derive(Clone)]
pub struct Repository {
    env: Env,
    location: String,
    storage: Arc<dyn ArchiveStorage>,
    keys: Option<KeyRing>,
}

/// Returns whether `location` is a bucket, or a directory that contains a backup repository.
pub fn is_repository(env: &Env, location: &str) -> bool {
    let has = |dir: &&str| env.disk().list(&Path::new(location).join(dir)).is_ok();
    location::is_remote(location) || [MANIFESTS, PIECES].iter().any(has)
}

impl Repository {
    /// Opens a directory or `s3://BUCKET/PREFIX`. Backups are encrypted with the same `keys` as the data.
    ///
    /// # Errors
    /// Same as [`location::open`].
    pub fn open(env: Env, location: &str, keys: Option<KeyRing>) -> Result<Repository> {
        let repository = Repository::connect(env, location, keys, || false)?;
        repository.create_dir().map(|()| repository)
    }

    /// Like [`open`](Self::open), but does not create a missing directory until the first backup. Requests are retried
    /// during a bucket outage unless `gives_up` returns true.
    ///
    /// # Errors
    /// Same as [`location::connect`].
    pub fn connect(
        env: Env,
        location: &str,
        keys: Option<KeyRing>,
        gives_up: impl Fn() -> bool + Send + Sync + 'static,
    ) -> Result<Repository> {
        let storage = location::connect(env.clone(), location, gives_up)?;
        Ok(Repository { storage, env, location: location.to_owned(), keys })
    }

    /// Makes the listed backups durable. A process may have crashed before syncing the last one's directory entry.
    pub fn sync_manifests(&self) -> Result<()> {
        if self.is_remote() {
            return Ok(());
        }
        let dir = Path::new(&self.location).join(MANIFESTS);
        self.env.disk().sync_dir(&dir).map_err(|error| Error::io("sync", &dir, error))
    }

    fn is_remote(&self) -> bool {
        location::is_remote(&self.location)
    }

    fn create_dir(&self) -> Result<()> {
        let dir = Path::new(&self.location);
        let created = if self.is_remote() { Ok(()) } else { self.env.disk().create_dir_all(dir) };
        created.map_err(|error| Error::io("create directory", dir, error))
    }

    /// Lists the numbers of all backups, oldest first.
    ///
    /// # Errors
    /// Any storage error.
    pub fn numbers(&self) -> Result<Vec<u64>> {
        Ok(complete(&self.manifests()?))
    }

    /// Reads the manifest of backup `number`, or of the newest backup if `None`. No encryption keys are needed.
    ///
    /// # Errors
    /// [`NotFound`](aidb_engine::ErrorKind::NotFound) if there is no such backup. Also fails on a corrupt manifest or a
    /// storage error.
    pub fn manifest(&self, number: Option<u64>) -> Result<BackupManifest> {
        let missing = |what: &str| Error::not_found(format_args!("there is no backup{what} in {}", self.location));
        let number = number.map_or_else(|| self.numbers()?.pop().ok_or_else(|| missing("")), Ok)?;
        let key = manifest_key(number);
        let bytes =
            self.storage.head(&key)?.filter(|bytes| *bytes > 0).ok_or_else(|| missing(&format!(" {number}")))?;
        let bytes = self.storage.read(&key, 0..bytes.min(MANIFEST_BYTES_MAX))?;
        BackupManifest::decode(&bytes, number).map_err(|what| Error::corruption(&self.path(&key), 0, what))
    }

    /// Reads a listed backup's manifest, or returns `None` if it is corrupt or has since been deleted.
    fn intact_manifest(&self, number: u64) -> Result<Option<BackupManifest>> {
        match self.manifest(Some(number)) {
            Err(error) if is_lost(&error) => Ok(None),
            manifest => manifest.map(Some),
        }
    }

    /// Reads the newest intact manifest of `origin`, if there is one.
    ///
    /// # Errors
    /// Any storage error.
    pub fn newest_of(&self, origin: u64) -> Result<Option<BackupManifest>> {
        let manifests = self.numbers()?.into_iter().rev().map(|number| self.intact_manifest(number));
        let has_other_origin = |manifest: &BackupManifest| manifest.origin != origin;
        manifests.filter_map(Result::transpose).find(|read| !read.as_ref().is_ok_and(has_other_origin)).transpose()
    }

    /// Returns whether the repository has backup `number` from `origin`, or a later one that may have replaced it. A
    /// corrupt manifest counts as a match.
    ///
    /// # Errors
    /// Any storage error.
    pub fn has_reached(&self, number: u64, origin: u64) -> Result<bool> {
        for later in self.numbers()?.into_iter().filter(|later| *later >= number) {
            if self.intact_manifest(later)?.is_none_or(|manifest| manifest.is_related_to(origin)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns manifest sizes by backup number. A size of 0 is a fence.
    fn manifests(&self) -> Result<BTreeMap<u64, u64>> {
        self.list(MANIFESTS, manifest_number)
    }

    /// Returns piece sizes by ID.
    fn pieces(&self) -> Result<BTreeMap<PieceId, u64>> {
        self.list(PIECES, |key| PieceId::parse(PIECES, key))
    }

    fn list<K: Ord>(&self, prefix: &str, parse: fn(&str) -> Option<K>) -> Result<BTreeMap<K, u64>> {
        let parse_object = |object: ObjectInfo| Some((parse(&object.key)?, object.bytes));
        Ok(self.storage.list(prefix)?.into_iter().filter_map(parse_object).collect())
    }

    /// Returns an object's full path, for error messages.
    fn path(&self, key: &str) -> PathBuf {
        Path::new(&self.location).join(key)
    }
}

/// Returns whether an object is missing or corrupt, rather than merely unreachable.
fn is_lost(error: &Error) -> bool {
    error.is_corruption() || *error.kind() == ErrorKind::NotFound
}

/// Returns the numbers of all manifests except fences.
fn complete(manifests: &BTreeMap<u64, u64>) -> Vec<u64> {
    manifests.iter().filter(|(_, bytes)| **bytes > 0).map(|(number, _)| *number).collect()
}
