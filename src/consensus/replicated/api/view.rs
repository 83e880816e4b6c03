//! [`View`]: a read-only snapshot of the map.

use std::fmt;
use std::ops::RangeBounds;
use std::sync::Arc;
use std::time::SystemTime;

use super::command_data::checked;
use crate::replicated::format::user_key;
use crate::replicated::storage::expiry::{deadline_of, system_time};
use crate::replicated::storage::versions::{read_versioned, recording_of};
use crate::replicated::typed::open::OpenMaps;
use crate::replicated::typed::reserved::{check_untyped, has_maps, is_map_key};
use crate::replicated::{Revision, Scan, Versioned};
use aidb_engine::base::{Error, Result};
use aidb_engine::lsm::db_iter::bounds::Bounds;
use aidb_engine::lsm::{Entry, Value};
use aidb_engine::store::Store;

/// A snapshot of the map, read from this node's disk; see [`snapshot`](crate::replicated::Replicated::snapshot) and
/// [`local`](crate::replicated::Replicated::local).
///
/// Later writes and expiries do not affect it. The node retains overwritten values for as long as the view is alive.
#[derive(Clone)]
pub struct View {
    pub(crate) store: Result<Arc<dyn Store>>,
    pub(crate) revision: Revision,
    pub(crate) maps: Arc<OpenMaps>,
}

impl View {
    /// Returns the value of a key.
    ///
    /// # Errors
    /// Fails if the key is too long, on an I/O error, or if the node is closed.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Value>> {
        self.store.clone()?.get(&self.untyped_key(key.as_ref())?)
    }

    fn untyped_key(&self, key: &[u8]) -> Result<Vec<u8>> {
        check_untyped(is_map_key(key), || has_maps(&*self.store.clone()?))?;
        Ok(user_key(checked(key)?))
    }

    /// Returns a key's value and revisions.
    ///
    /// # Errors
    /// Fails if the map does not [track revisions](Versioned) yet, and in the same cases as [`get`](Self::get).
    pub fn get_versioned(&self, key: impl AsRef<[u8]>) -> Result<Option<Versioned>> {
        self.versioned(&self.untyped_key(key.as_ref())?)
    }

    pub(crate) fn versioned(&self, key: &[u8]) -> Result<Option<Versioned>> {
        let store = self.store.clone()?;
        let Some(recording) = recording_of(&*store, self.revision.cluster)? else {
            return Err(Error::invalid_argument(
                "this view predates revision tracking: call Replicated::get_versioned once, then take a new view",
            ));
        };

        let found = read_versioned(&*store, key, recording)?;
        Ok(found.map(|(version, value)| Versioned::new(version, value)))
    }

    /// Returns when a key expires in cluster time, or `None` if it has no TTL or does not exist.
    ///
    /// # Errors
    /// Same as [`get`](Self::get).
    pub fn expires_at(&self, key: impl AsRef<[u8]>) -> Result<Option<SystemTime>> {
        let store = self.store.clone()?;
        Ok(deadline_of(&*store, &self.untyped_key(key.as_ref())?)?.map(system_time))
    }

    /// Returns the view's revision. A [watch](crate::replicated::Replicated::watch) from this revision yields exactly
    /// the later changes.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Scans all untyped keys.
    pub fn iter(&self) -> Scan<'_> {
        self.prefix("")
    }

    /// Scans the keys in a range.
    pub fn range<K: AsRef<[u8]>>(&self, range: impl RangeBounds<K>) -> Scan<'_> {
        self.scan(Bounds::from_range(&range))
    }

    /// Scans the keys that begin with `prefix`.
    pub fn prefix(&self, prefix: impl AsRef<[u8]>) -> Scan<'_> {
        self.scan(Bounds::from_prefix(prefix.as_ref()))
    }

    fn scan(&self, bounds: Bounds) -> Scan<'_> {
        Scan::new(self.store.as_deref().map_err(Error::clone), bounds)
    }
}

impl<'a> IntoIterator for &'a View {
    type Item = Result<Entry>;
    type IntoIter = Scan<'a>;

    fn into_iter(self) -> Scan<'a> {
        self.iter()
    }
}

impl fmt::Debug for View {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("View").field("revision", &self.revision).finish_non_exhaustive()
    }
}
