//! The archive of sealed segments: [`ArchiveStorage`], a store of immutable objects.
//!
//! Called by the log's background thread (upload, collection) and by cursors (reads); implementations may block, retry
//! and be called from several threads at once.
//!
//! **The log requires** that [`put_new`](ArchiveStorage::put_new) never replaces an object, and that an object which it
//! has created can be [`read`](ArchiveStorage::read) until it is deleted. **The log does not assume** that a failed
//! call had no effect, that its effect came before the error, or that bytes are returned unchanged. So it verifies
//! uploads by reading them back.

#[cfg(feature = "s3")]
pub mod s3;

pub mod cache;
pub mod filesystem;
pub mod format;
mod garbage;
mod identity;
#[cfg(test)]
mod identity_tests;
pub mod image;
#[cfg(test)]
mod lifecycle_tests;
pub mod location;
pub mod object;
#[cfg(test)]
mod object_tests;
pub mod reconcile;
pub mod remote;
mod retrying;
#[cfg(test)]
pub(in crate::aof) mod test_storage;
pub mod upload;
mod verify;

pub use filesystem::FilesystemArchiveStorage;
pub use reconcile::ReconcileReport;

use crate::base::Result;
use std::fmt::Debug;
use std::ops::Range;

/// The outcome of a conditional put.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PutOutcome {
    /// The object was created by this call.
    Created,
    /// An object with that key already existed and is unchanged. It may come from an earlier attempt of the same call.
    Exists,
}

/// An entry in an object listing.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ObjectInfo {
    /// The object key.
    pub key: String,
    /// The object size in bytes.
    pub bytes: u64,
}

/// The identity of an archive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ArchiveId {
    /// A human-readable location: a path or URL.
    pub name: String,
    /// A single-line identifier that stays the same even if the archive is renamed.
    pub id: String,
}

/// The contents of an object to upload, which the storage reads as it sends them.
pub trait ObjectSource {
    /// Returns the object's length.
    fn bytes(&self) -> u64;

    /// Fills `buffer` from `offset`.
    ///
    /// # Errors
    /// Any read error.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<()>;
}

impl ObjectSource for &[u8] {
    fn bytes(&self) -> u64 {
        self.len() as u64
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<()> {
        let at = offset as usize;
        buffer.copy_from_slice(&self[at..at + buffer.len()]);
        Ok(())
    }
}

/// A store of immutable objects, whose keys consist of the characters `a-z0-9/-.`.
///
/// Errors are [`LogError::RemoteStorage`](crate::log::LogError::RemoteStorage) unless stated otherwise.
pub trait ArchiveStorage: Debug + Send + Sync + 'static {
    /// Returns the archive's identity, which the log uses to make sure that all its segments go to the same archive.
    /// The default returns `None`, which disables the check.
    ///
    /// # Errors
    /// The store could not be reached, or does not exist.
    fn place(&self) -> Result<Option<ArchiveId>> {
        Ok(None)
    }

    /// Creates the object `key` unless it already exists.
    ///
    /// # Errors
    /// After an error, the object may or may not exist, and may still appear later.
    fn put_new(&self, key: &str, source: &dyn ObjectSource) -> Result<PutOutcome>;

    /// Returns the length of the object `key`, or `None` if it does not exist.
    ///
    /// # Errors
    /// The store could not be reached.
    fn head(&self, key: &str) -> Result<Option<u64>>;

    /// Reads exactly `range` from the object `key`.
    ///
    /// # Errors
    /// [`NotFound`](crate::ErrorKind::NotFound) if the object does not exist; or the store could not be reached.
    fn read(&self, key: &str, range: Range<u64>) -> Result<Vec<u8>>;

    /// Lists all objects whose keys begin with `prefix`, sorted by key.
    ///
    /// # Errors
    /// The store could not be reached.
    fn list(&self, prefix: &str) -> Result<Vec<ObjectInfo>>;

    /// Removes the object `key`; a missing object is not an error.
    ///
    /// # Errors
    /// After an error, the object may or may not have been deleted.
    fn delete(&self, key: &str) -> Result<()>;
}
