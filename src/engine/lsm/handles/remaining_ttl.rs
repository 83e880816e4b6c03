//! Looking up the remaining time to live (TTL) of a key.

use super::db::Engine;
use super::keyspace::Keyspace;
use super::snapshot::Snapshot;
use crate::base::Result;
use crate::env::Env;
use std::time::Duration;

impl<E: Env> Engine<E> {
    /// Returns the remaining time before the value of `key` expires, or `None` if it does not expire or does not exist.
    ///
    /// See [`put_with_ttl`](Engine::put_with_ttl). Use [`contains_key`](Engine::contains_key) to distinguish the two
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
    /// Same as [`Engine::get`].
    pub fn ttl(&self, key: impl AsRef<[u8]>) -> Result<Option<Duration>> {
        self.reader().ttl(key.as_ref())
    }
}

impl<E: Env> Keyspace<E> {
    /// Returns the remaining time before the value of `key` expires; see [`Engine::ttl`].
    ///
    /// # Errors
    /// Same as [`Keyspace::get`].
    pub fn ttl(&self, key: impl AsRef<[u8]>) -> Result<Option<Duration>> {
        self.reader().ttl(key.as_ref())
    }
}

impl<E: Env> Snapshot<E> {
    /// Returns the time from now until the value of `key` expires; see [`Engine::ttl`].
    ///
    /// A value that has expired but is still visible here has zero time left.
    ///
    /// # Errors
    /// Same as [`get`](Self::get).
    pub fn ttl(&self, key: impl AsRef<[u8]>) -> Result<Option<Duration>> {
        self.reader().ttl(key.as_ref())
    }
}
