//! `clear` and `delete_prefix`, which are shorthands for a range delete.

use super::db::DB;
use super::keyspace::Keyspace;
use crate::base::Result;
use crate::lsm::versions::db_iter::Bounds;

impl DB {
    /// Atomically removes every key of the default keyspace. Maps and other keyspaces are not affected.
    ///
    /// # Errors
    /// Same as [`delete_range`](Self::delete_range).
    pub fn clear(&self) -> Result<()> {
        self.delete_prefix([])
    }

    /// Atomically removes every key that starts with `prefix`. The cost does not depend on the number of keys.
    ///
    /// # Errors
    /// Same as [`delete_range`](Self::delete_range).
    pub fn delete_prefix(&self, prefix: impl AsRef<[u8]>) -> Result<()> {
        self.delete_range(Bounds::from_prefix(prefix.as_ref()).into_range())
    }
}

impl Keyspace {
    /// Atomically removes every key. Existing handles to the keyspace remain valid.
    ///
    /// # Errors
    /// Same as [`delete_range`](Self::delete_range).
    pub fn clear(&self) -> Result<()> {
        self.delete_prefix([])
    }

    /// Atomically removes every key that starts with `prefix`. The cost does not depend on the number of keys.
    ///
    /// # Errors
    /// Same as [`delete_range`](Self::delete_range).
    pub fn delete_prefix(&self, prefix: impl AsRef<[u8]>) -> Result<()> {
        self.delete_range(Bounds::from_prefix(prefix.as_ref()).into_range())
    }
}
