//! [`Cache`]: an in-memory copy of the keys under a prefix, which a [follower](super::follower) keeps up to date.

use std::fmt;

use super::follower::{Followed, FollowedKeys, Update};
use super::persistent_map::PersistentMap;
use crate::replicated::format::successor;
use crate::replicated::{AsyncReplicated, Change, ChangeKind, Revision, View, Wait, Watch};
use aidb_engine::base::Result;
use aidb_engine::lsm::Value;

/// An immutable snapshot of a [`Cache`] at one revision. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Cached {
    entries: PersistentMap,
    revision: Revision,
}

impl Cached {
    /// Returns the value of a key. Keys include the prefix.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Option<&Value> {
        self.entries.get(key.as_ref())
    }

    /// Iterates over the keys and values in lexicographic key order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (&[u8], &Value)> + ExactSizeIterator {
        self.entries.iter()
    }

    /// Returns the number of keys.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns whether the snapshot contains no keys.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the revision at which the contents were last changed or loaded.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    fn apply(&mut self, change: Change) {
        match (change.kind, change.value) {
            (ChangeKind::DeleteRange { end }, _) => self.entries.remove_range(&change.key, end.as_deref()),
            (_, Some(value)) => self.entries.insert(&change.key, value),
            (_, None) => self.entries.remove_range(&change.key, Some(&successor(&change.key))),
        }
        self.revision = change.revision;
    }
}

/// The keys of a cache.
struct Prefix(Vec<u8>);

impl FollowedKeys<Cached> for Prefix {
    fn name(&self) -> &str {
        "untyped keys"
    }

    fn load(&self, view: &View) -> Result<Cached> {
        let mut entries = PersistentMap::default();
        for entry in view.prefix(&self.0) {
            let entry = entry?;
            entries.insert(&entry.key, entry.value);
        }
        Ok(Cached { entries, revision: view.revision() })
    }

    fn watch(&self, calls: &AsyncReplicated, after: Revision) -> Watch {
        calls.watch(&self.0, after)
    }

    fn decode(&self, change: Change, updates: &mut Vec<Update<Cached>>) -> Result<()> {
        updates.push(Box::new(|cached| cached.apply(change)));
        Ok(())
    }
}

/// An automatically updated in-memory copy of the keys under a prefix; see
/// [`Replicated::cache`](crate::replicated::Replicated::cache).
///
/// Reads never block. As with [`local`](crate::replicated::Replicated::local), they may miss the latest writes, and
/// during an outage they return the last known state. Writes from one batch become visible atomically.
pub struct Cache {
    followed: Followed<Cached>,
}

impl Cache {
    /// Loads the keys from `view` and spawns the background task. Must be called on the node's runtime.
    pub(crate) fn start(calls: AsyncReplicated, prefix: Vec<u8>, view: &View) -> Result<Cache> {
        Ok(Cache { followed: Followed::on_task(calls, Prefix(prefix), view)? })
    }

    /// Returns the value of a key. Keys include the prefix.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Option<Value> {
        self.followed.read(|cached| cached.get(key).cloned())
    }

    /// Returns a snapshot of all keys. It shares unchanged keys with the cache, so it is cheap to take and to keep.
    pub fn current(&self) -> Cached {
        self.followed.read(Cached::clone)
    }

    /// Waits until the keys have changed or been reloaded since the previous call (or the initial load), and returns a
    /// snapshot.
    ///
    /// # Errors
    /// Fails once the node has stopped. The cache keeps its last contents.
    pub fn changed(&mut self) -> Wait<'_, Result<Cached>> {
        Wait::new(self.followed.changed(Cached::clone))
    }
}

impl fmt::Debug for Cache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cached = self.current();
        f.debug_struct("Cache").field("keys", &cached.len()).field("revision", &cached.revision).finish_non_exhaustive()
    }
}
