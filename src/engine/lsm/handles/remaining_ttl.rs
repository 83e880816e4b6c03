//! Looking up the remaining time to live (TTL) of a key.

use super::db::DB;
use super::keyspace::Keyspace;
use super::snapshot::Snapshot;
use crate::base::Result;
use std::time::Duration;

impl DB {
    /// Returns the remaining time before the value of `key` expires, or `None` if it does not expire or does not exist.
    ///
    /// See [`put_with_ttl`](DB::put_with_ttl). Use [`contains_key`](DB::contains_key) to distinguish the two
    /// cases of `None`.
    ///
    /// If an expired value reappears after a crash, below an operand that was merged after its expiry, the result is
    /// `None`, because that operand keeps the key alive when the value expires again.
    ///
    /// ```
    /// # use aidb_engine as aidb;
    /// # use std::time::Duration;
    /// # let dir = tempfile::tempdir()?;
    /// # let db = aidb::DB::open(dir.path(), aidb::Options::default())?;
    /// db.put_with_ttl("session", "ada", Duration::from_secs(3600))?;
    /// assert!(db.ttl("session")?.unwrap() > Duration::from_secs(3500));
    /// db.put("session", "ada")?; // clears the TTL
    /// assert_eq!(db.ttl("session")?, None);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// Same as [`DB::get`].
    pub fn ttl(&self, key: impl AsRef<[u8]>) -> Result<Option<Duration>> {
        self.reader().ttl(key.as_ref())
    }
}

impl Keyspace {
    /// Returns the remaining time before the value of `key` expires; see [`DB::ttl`].
    ///
    /// # Errors
    /// Same as [`Keyspace::get`].
    pub fn ttl(&self, key: impl AsRef<[u8]>) -> Result<Option<Duration>> {
        self.reader().ttl(key.as_ref())
    }
}

impl Snapshot {
    /// Returns the time from now until the value of `key` expires; see [`DB::ttl`].
    ///
    /// A value that has expired but is still visible here has zero time left.
    ///
    /// # Errors
    /// Same as [`get`](Self::get).
    pub fn ttl(&self, key: impl AsRef<[u8]>) -> Result<Option<Duration>> {
        self.reader().ttl(key.as_ref())
    }
}
