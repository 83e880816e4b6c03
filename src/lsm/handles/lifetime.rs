//! The remaining time of values before they expire.

use super::db::Engine;
use super::keyspace::Keyspace;
use super::snapshot::Snapshot;
use crate::base::Result;
use crate::env::Env;
use crate::lsm::core::state::Core;
use crate::lsm::data::ttl::ReadPoint;
use crate::lsm::versions::db_iter::ReadView;
use crate::lsm::versions::tree::Tree;
use std::time::Duration;

impl<E: Env> Engine<E> {
    /// Returns the remaining time before the value of `key` expires, or `None` if it does not expire or does not exist.
    ///
    /// See [`put_with_ttl`](Engine::put_with_ttl). Use [`contains_key`](Engine::contains_key) to distinguish the two cases of `None`.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # let dir = tempfile::tempdir()?;
    /// # let db = aidb::DB::open(dir.path(), aidb::Options::default())?;
    /// db.put_with_ttl("session", "ada", Duration::from_secs(3600))?;
    /// assert!(db.ttl("session")?.unwrap() > Duration::from_secs(3500));
    /// db.put("session", "ada")?; // for good
    /// assert_eq!(db.ttl("session")?, None);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// As [`Engine::get`].
    pub fn ttl(&self, key: impl AsRef<[u8]>) -> Result<Option<Duration>> {
        let core = self.core();
        core.ttl_of(&core.tree, key.as_ref())
    }
}

impl<E: Env> Keyspace<E> {
    /// Returns the remaining time before the value of `key` expires; see [`Engine::ttl`].
    ///
    /// # Errors
    /// As [`Keyspace::get`].
    pub fn ttl(&self, key: impl AsRef<[u8]>) -> Result<Option<Duration>> {
        self.core().ttl_of(self.tree(), key.as_ref())
    }
}

impl<E: Env> Core<E> {
    #[inline(never)]
    fn ttl_of(&self, tree: &Tree<E>, key: &[u8]) -> Result<Option<Duration>> {
        let Some(expiry) = self.expiry_at(tree, key, None)? else { return Ok(None) };
        let left = expiry.saturating_sub(self.clock.now(&self.env));
        Ok((left > 0).then(|| Duration::from_micros(left)))
    }

    /// Returns the expiry time of the value of `key`, for `held` or at present. Returns `None` if it does not expire or does not exist.
    pub(super) fn expiry_at(&self, tree: &Tree<E>, key: &[u8], held: Option<&Snapshot<E>>) -> Result<Option<u64>> {
        self.check_open()?;
        tree.check_there()?;
        let at = held.map(Snapshot::at);
        let (current, seq) = match held {
            Some(held) => (held.current(tree), held.at().seq),
            None => self.newest(tree, || tree.current()),
        };
        let Some(found) = current.get(key, seq, &self.counters)? else { return Ok(None) };
        let time = at.map_or_else(|| self.clock.now(&self.env), |at| at.time);
        current.expiry(key, found, &ReadView::at(ReadPoint { seq, time }, tree.merger()))
    }
}
