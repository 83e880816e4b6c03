//! Layer 5: [`Repository`], the backups of one server or cluster, in a directory or in a bucket.
//!
//! A backup has up to three parts:
//! - the files of an engine, with the sequence number at which each group of slots is read. So tables of a later moment hold a cut;
//! - an RDB file with the keys that are in no engine of this process: in memory, or at other nodes;
//! - the users.
//!
//! Files are cut into pieces. A backup shares the pieces of unchanged tables with the one before. The engine's own
//! [backups](crate::backup) do the same, but need renames and locks, which a bucket lacks.
//!
//! **Invariants:**
//! - A backup exists once its manifest does. That is written last, and no object is ever replaced.
//! - Creating the manifest decides among the writers of a number. A writer that finds an unfinished backup fences it off by an empty
//!   manifest, and only then uses or deletes its pieces. So of two overlapping backups one fails, and neither harms the other.
//! - A purge deletes manifests before their pieces. It keeps the newest backup, the only one whose pieces a running one may share.
//! - No backup depends on a delete, or shares a piece that has failed a check.
//!
//! **Tripped by** [`PLANTED_BUGS`].
//!
//! | file | job |
//! |---|---|
//! | `format` | names of objects, and the bytes of a manifest |
//! | `create` | adds a backup |
//! | `remains` | the pieces of unfinished backups |
//! | `scrub` | finds pieces that have rotted |
//! | `catalog` | lists the backups with their damage, and chooses one |
//! | `retention`, `purge` | the backups that stay; deletes the others |
//! | `read`, `restore` | reads one back; fills the directory of a server with it |

mod catalog;
mod create;
pub mod format;
mod purge;
mod read;
mod remains;
pub mod restore;
mod retention;
mod scrub;
#[cfg(test)]
mod tests;

pub use catalog::{Choice, ListedBackup};
pub use create::{BackupContext, BackupSource, CreatedBackup};
pub use read::OpenBackup;
pub use retention::{Periods, Retention};

use crate::aof::archive::{ArchiveStorage, ObjectInfo, location};
use crate::base::{Error, ErrorKind, Result};
use crate::env::{Disk, Env};
use crate::log::KeyRing;
use format::{BackupManifest, MANIFEST_BYTES_MAX, MANIFESTS, PIECES, PieceId, manifest_key, manifest_number};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The planted bugs that the simulator finds by running the whole server: the name and the effect of each.
pub const PLANTED_BUGS: &[(&str, &str)] = &[
    ("repository_failed_delete_ignored", "a purge deletes the pieces of a backup whose manifest has stayed"),
    ("repository_ignores_cut", "a backup has each group as of the flush, not as of the cut"),
    ("repository_purges_shared", "a purge deletes pieces that a later backup shares"),
    ("repository_put_error_ignored", "a backup lacks a piece that its full target has refused"),
    ("repository_shares_unread", "a new backup shares a piece that has rotted"),
];

/// The file that marks a directory while a restore fills it. The engine refuses such a directory too.
pub const INCOMPLETE: &str = crate::lsm::file_names::INCOMPLETE;

/// The backups at one location; see the module. Every call blocks.
#[derive(Clone)]
pub struct Repository<E: Env> {
    env: E,
    location: String,
    storage: Arc<dyn ArchiveStorage>,
    keys: Option<KeyRing>,
}

/// Returns whether `location` names a repository, and no other kind of directory.
pub fn is_repository<E: Env>(env: &E, location: &str) -> bool {
    let has = |dir: &&str| env.disk().list(&Path::new(location).join(dir)).is_ok();
    location::is_remote(location) || [MANIFESTS, PIECES].iter().any(has)
}

impl<E: Env> Repository<E> {
    /// Opens a directory or `s3://BUCKET/PREFIX`. The `keys` of the data encrypt and decrypt its backups.
    ///
    /// # Errors
    /// As [`location::open`].
    pub fn open(env: E, location: &str, keys: Option<KeyRing>) -> Result<Repository<E>> {
        let repository = Repository::connect(env, location, keys, || false)?;
        repository.create_dir().map(|()| repository)
    }

    /// As [`open`](Self::open), but a missing directory stays missing until the first backup. The outages of a bucket are waited out,
    /// unless the caller `gives_up`.
    ///
    /// # Errors
    /// As [`location::connect`].
    pub fn connect(
        env: E,
        location: &str,
        keys: Option<KeyRing>,
        gives_up: impl Fn() -> bool + Send + Sync + 'static,
    ) -> Result<Repository<E>> {
        let storage = location::connect(env.clone(), location, gives_up)?;
        Ok(Repository { storage, env, location: location.to_owned(), keys })
    }

    /// Makes the listed backups durable. A process may have ended before it had synced the name of the last one.
    #[doc(hidden)]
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
    /// The storage fails.
    pub fn numbers(&self) -> Result<Vec<u64>> {
        Ok(complete(&self.manifests()?))
    }

    /// Reads the manifest of backup `number`, or of the newest one. It needs no keys.
    ///
    /// # Errors
    /// [`NotFound`](crate::ErrorKind::NotFound) if there is none; it is damaged, or the storage fails.
    pub fn manifest(&self, number: Option<u64>) -> Result<BackupManifest> {
        let missing = |what: &str| Error::not_found(format_args!("there is no backup{what} in {}", self.location));
        let number = number.map_or_else(|| self.numbers()?.pop().ok_or_else(|| missing("")), Ok)?;
        let key = manifest_key(number);
        let bytes =
            self.storage.head(&key)?.filter(|bytes| *bytes > 0).ok_or_else(|| missing(&format!(" {number}")))?;
        let bytes = self.storage.read(&key, 0..bytes.min(MANIFEST_BYTES_MAX))?;
        BackupManifest::decode(&bytes, number).map_err(|what| Error::corruption(&self.path(&key), 0, what))
    }

    /// Reads the manifest of a listed backup; `None` if it is damaged, or was deleted meanwhile.
    fn intact_manifest(&self, number: u64) -> Result<Option<BackupManifest>> {
        match self.manifest(Some(number)) {
            Err(error) if is_lost(&error) => Ok(None),
            manifest => manifest.map(Some),
        }
    }

    /// Reads the newest intact manifest of `origin`, if there is one.
    ///
    /// # Errors
    /// The storage fails.
    pub fn newest_of(&self, origin: u64) -> Result<Option<BackupManifest>> {
        let manifests = self.numbers()?.into_iter().rev().map(|number| self.intact_manifest(number));
        let is_other = |manifest: &BackupManifest| manifest.origin != origin;
        manifests.filter_map(Result::transpose).find(|read| !read.as_ref().is_ok_and(is_other)).transpose()
    }

    /// Returns whether backup `number` of `origin` is here, or a later one that may have replaced it. A damaged manifest counts.
    ///
    /// # Errors
    /// The storage fails.
    pub fn has_reached(&self, number: u64, origin: u64) -> Result<bool> {
        for later in self.numbers()?.into_iter().filter(|later| *later >= number) {
            if self.intact_manifest(later)?.is_none_or(|manifest| manifest.is_related_to(origin)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Lists the length of each manifest.
    fn manifests(&self) -> Result<BTreeMap<u64, u64>> {
        self.list(MANIFESTS, manifest_number)
    }

    /// Lists the length of each piece.
    fn pieces(&self) -> Result<BTreeMap<PieceId, u64>> {
        self.list(PIECES, |key| PieceId::parse(PIECES, key))
    }

    fn list<K: Ord>(&self, prefix: &str, parse: fn(&str) -> Option<K>) -> Result<BTreeMap<K, u64>> {
        let known = |object: ObjectInfo| Some((parse(&object.key)?, object.bytes));
        Ok(self.storage.list(prefix)?.into_iter().filter_map(known).collect())
    }

    /// Returns the name of an object in errors.
    fn path(&self, key: &str) -> PathBuf {
        Path::new(&self.location).join(key)
    }
}

/// Returns whether an object is missing or damaged, and not just out of reach.
fn is_lost(error: &Error) -> bool {
    error.is_corruption() || *error.kind() == ErrorKind::NotFound
}

/// Returns the numbers of the manifests that are no fences.
fn complete(manifests: &BTreeMap<u64, u64>) -> Vec<u64> {
    manifests.iter().filter(|(_, bytes)| **bytes > 0).map(|(number, _)| *number).collect()
}
