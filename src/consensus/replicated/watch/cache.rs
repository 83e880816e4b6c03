//! [`Cache`]: an in-memory copy of the keys under a prefix. A background task applies changes to it, and reloads it if
//! its revision has been compacted away.
//!
//! **Invariant:** the cache shows the keys as of its revision, and keeps advancing while the node keeps up with a
//! leader. **Tripped by** `replicated_cache_never_reloads`.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use super::persistent_map::PersistentMap;
use crate::base::{Error, Result};
use crate::env::{Mutex, StdEnv};
use crate::lsm::Value;
use crate::planted;
use crate::replicated::format::successor;
use crate::replicated::sync::wakeup::Wakeup;
use crate::replicated::{AsyncReplicated, Change, ChangeKind, Revision, View, Wait};
use crate::runtime::tasks::{Latch, run_blocking, sleep};
use crate::runtime::{Platform, Runtime};

/// Delay before retrying a failed load.
const RELOAD_RETRY_DELAY: Duration = Duration::from_millis(200);

/// An immutable snapshot of a [`Cache`] at one revision. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Cached {
    entries: PersistentMap,
    revision: Revision,
}

impl Cached {
    fn load(view: &View, prefix: &[u8]) -> Result<Cached> {
        let mut entries = PersistentMap::default();
        for entry in view.prefix(prefix) {
            let entry = entry?;
            entries.insert(&entry.key, entry.value);
        }
        Ok(Cached { entries, revision: view.revision() })
    }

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

struct CacheContent {
    cached: Cached,
    /// Incremented on every change.
    version: u64,
    /// The task has stopped applying changes.
    has_ended: bool,
}

/// The state that a cache shares with its task.
struct SharedCache<P: Platform> {
    calls: AsyncReplicated<P>,
    prefix: Vec<u8>,
    content: Mutex<P, CacheContent>,
    changed: Wakeup<P>,
    dropped: Latch,
}

/// An automatically updated in-memory copy of the keys under a prefix; see
/// [`Replicated::cache`](crate::replicated::Replicated::cache).
///
/// Reads never block. As with [`local`](crate::replicated::Replicated::local), they may miss the latest writes, and
/// during an outage they return the last known state. Writes from one batch become visible atomically.
pub struct Cache<P: Platform = StdEnv> {
    shared: Arc<SharedCache<P>>,
    /// The version last returned by [`changed`](Self::changed).
    seen: u64,
}

impl<P: Platform> Cache<P> {
    /// Loads the keys from `view` and spawns the background task. Must be called on the node's runtime.
    pub(crate) fn start(calls: AsyncReplicated<P>, prefix: Vec<u8>, view: &View) -> Result<Cache<P>> {
        let cached = run_blocking::<P, _>(|| Cached::load(view, &prefix))?;
        let content = Mutex::<P, _>::new(CacheContent { cached, version: 0, has_ended: false });
        let shared =
            Arc::new(SharedCache { calls, prefix, content, changed: Wakeup::default(), dropped: Latch::default() });

        let follower = CacheFollower(shared.clone());
        P::Runtime::spawn("cache", async move {
            tokio::select! {
                biased;
                () = follower.0.dropped.wait() => {}
                () = follower.run() => {}
            }
        });
        Ok(Cache { shared, seen: 0 })
    }

    /// Returns the value of a key. Keys include the prefix.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Option<Value> {
        self.shared.content.lock().cached.get(key).cloned()
    }

    /// Returns a snapshot of all keys. It shares unchanged keys with the cache, so it is cheap to take and to keep.
    pub fn current(&self) -> Cached {
        self.shared.content.lock().cached.clone()
    }

    /// Waits until the keys have changed or been reloaded since the previous call (or the initial load), and returns a
    /// snapshot.
    ///
    /// # Errors
    /// Fails once the node has stopped. The cache keeps its last contents.
    pub fn changed(&mut self) -> Wait<'_, Result<Cached>, P> {
        let Cache { shared, seen } = self;
        Wait::new(async move {
            let should_wake = || {
                let content = shared.content.lock();
                content.version != *seen || content.has_ended
            };
            shared.changed.until(should_wake).await;

            let content = shared.content.lock();
            if content.version == *seen {
                drop(content);
                return Err(shared.calls.shared.failure().unwrap_or_else(Error::closed));
            }
            *seen = content.version;
            Ok(content.cached.clone())
        })
    }
}

impl<P: Platform> Drop for Cache<P> {
    fn drop(&mut self) {
        self.shared.dropped.set();
    }
}

impl<P: Platform> fmt::Debug for Cache<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cached = self.current();
        f.debug_struct("Cache").field("keys", &cached.len()).field("revision", &cached.revision).finish_non_exhaustive()
    }
}

/// A cache's background task. It reports that it has stopped even if the runtime drops it.
struct CacheFollower<P: Platform>(Arc<SharedCache<P>>);

impl<P: Platform> CacheFollower<P> {
    /// Keeps the cache up to date until the node stops.
    async fn run(&self) {
        loop {
            self.follow().await;
            planted!(P::current(), "replicated_cache_never_reloads" => return);

            let Some(mut loaded) = self.reload().await else { return };
            self.change(|cached| std::mem::swap(cached, &mut loaded));
            // Freeing the previous keys must not block readers or lease renewals.
            run_blocking::<P, _>(|| drop(loaded));
        }
    }

    /// Loads the keys from an up-to-date view, retrying on errors. Returns `None` once the node has stopped.
    async fn reload(&self) -> Option<Cached> {
        let SharedCache { calls, prefix, .. } = &*self.0;
        while calls.shared.failure().is_none() {
            let view = calls.snapshot().await;
            let loaded = view.and_then(|view| run_blocking::<P, _>(|| Cached::load(&view, prefix)));
            if let Ok(loaded) = loaded {
                return Some(loaded);
            }
            sleep::<P>(RELOAD_RETRY_DELAY).await;
        }
        None
    }

    /// Applies changes until the watch ends.
    async fn follow(&self) {
        let revision = self.0.content.lock().cached.revision;
        let mut watch = self.0.calls.watch(&self.0.prefix, revision);
        let mut batch = Vec::new();

        while let Ok(change) = watch.recv().await {
            let ends_batch = change.ends_batch;
            batch.push(change);
            if ends_batch {
                self.change(|cached| {
                    for change in std::mem::take(&mut batch) {
                        cached.apply(change);
                    }
                });
                // Yield, because the node's network tasks share this thread.
                P::Runtime::yield_now().await;
            }
        }
    }

    fn change(&self, change: impl FnOnce(&mut Cached)) {
        let mut content = self.0.content.lock();
        change(&mut content.cached);
        content.version += 1;
        drop(content);
        self.0.changed.notify();
    }
}

impl<P: Platform> Drop for CacheFollower<P> {
    fn drop(&mut self) {
        self.0.content.lock().has_ended = true;
        self.0.changed.notify();
    }
}
