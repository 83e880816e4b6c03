//! [`KeyWatchers`]: the clients that watch a key, or are blocked on it.
//!
//! Watched and awaited keys are listed by their lock, in shards. Counters let batches skip the shards that are empty. After
//! its write is in the store, a batch raises the watches of the changed keys. It serves blocked clients as part of itself
//! ([`waiting`](super::blocked)), so no other client sees the element in between.
//!
//! **Invariants:** a watch or a wait begins under the lock of its key. It ends without that lock, so no slow script delays a timeout. A
//! raised watch stays raised. A blocked client is in the queue of each of its keys until it is served or leaves.

use super::lock_table::LockId;
use super::waiters::Waiters;
use crate::base::Result;
use crate::command::Failure;
use crate::command::db::batch::Batch;
use crate::command::db::batch::observed::Observed;
use crate::command::db::{Context, Databases, Plan};
use crate::env::{Condvar, Env, EnvCondvar, Mutex};
use crate::planted;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

const SHARDS: usize = 64;

/// Records whether a key that a client watches has changed.
#[derive(Debug, Default)]
pub struct WatchFlag(AtomicBool);

impl WatchFlag {
    /// Returns true once a watched key has changed.
    pub fn is_raised(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }

    fn raise(&self) {
        self.0.store(true, Ordering::Release);
    }
}

/// A watched key, in its state when the watch began.
#[derive(Clone, Debug)]
pub struct WatchedKey {
    /// The number of the database.
    pub db: usize,
    /// The key.
    pub key: Vec<u8>,
    /// Its expiry time. It then changes without any command.
    pub expiry: Option<u64>,
}

pub(super) struct Interested<E: Env> {
    db: usize,
    key: Vec<u8>,
    /// Each watch, and whether the key existed when the watch began.
    watches: Vec<(Arc<WatchFlag>, bool)>,
    pub(super) waiters: Waiters<E>,
}

impl<E: Env> Interested<E> {
    fn is(&self, db: usize, key: &[u8]) -> bool {
        self.db == db && self.key == key
    }

    /// Returns whether a client is blocked on the key, and whether its removal would end a wait.
    fn awaited(&self) -> [bool; 2] {
        [!self.waiters.is_empty(), self.waiters.has_failing()]
    }
}

struct Shard<E: Env> {
    by_lock: Mutex<E, BTreeMap<LockId, Vec<Interested<E>>>>,
    /// The number of its keys.
    len: AtomicUsize,
}

/// The watched and awaited keys; see the module.
pub(in crate::command::db) struct KeyWatchers<E: Env> {
    shards: Vec<Shard<E>>,
    len: AtomicUsize,
    /// The number of clients that were ever blocked.
    arrivals: AtomicU64,
}

impl<E: Env> Default for KeyWatchers<E> {
    fn default() -> Self {
        let shard = |_| Shard { by_lock: Mutex::<E, _>::default(), len: AtomicUsize::new(0) };
        KeyWatchers { shards: (0..SHARDS).map(shard).collect(), len: AtomicUsize::new(0), arrivals: AtomicU64::new(0) }
    }
}

impl<E: Env> KeyWatchers<E> {
    #[inline]
    pub(in crate::command::db) fn is_empty(&self) -> bool {
        self.len.load(Ordering::Acquire) == 0
    }

    /// Visits the keys of a lock, which the caller holds.
    fn visit(&self, lock: LockId, visit: &mut dyn FnMut(&Interested<E>)) {
        let shard = &self.shards[lock as usize % SHARDS];
        if shard.len.load(Ordering::Acquire) > 0 {
            shard.by_lock.lock().get(&lock).into_iter().flatten().for_each(visit);
        }
    }

    /// Visits the keys of database `db`. The caller holds all locks.
    fn visit_all(&self, db: usize, visit: &mut dyn FnMut(&Interested<E>)) {
        for shard in self.shards.iter().filter(|shard| shard.len.load(Ordering::Acquire) > 0) {
            shard.by_lock.lock().values().flatten().filter(|known| known.db == db).for_each(&mut *visit);
        }
    }

    /// Returns the number of a client that blocks now.
    pub(super) fn next_arrival(&self) -> u64 {
        self.arrivals.fetch_add(1, Ordering::Relaxed)
    }

    /// Visits the clients that are blocked on a key, if it is watched or awaited.
    pub(super) fn visit_waiters(&self, lock: LockId, db: usize, key: &[u8], visit: &mut dyn FnMut(&Waiters<E>)) {
        self.visit(lock, &mut |known| {
            if known.is(db, key) {
                visit(&known.waiters);
            }
        });
    }

    /// Raises the watches of a changed key. An expiry affects only the watches that began while the key existed.
    pub(in crate::command::db) fn raise(&self, lock: LockId, db: usize, key: &[u8], expired: bool) {
        self.visit(lock, &mut |known| {
            let raised = known.watches.iter().filter(|(_, existed)| known.is(db, key) && (*existed || !expired));
            for (watch, _) in raised {
                watch.raise();
            }
        });
    }

    /// Raises the watches of all keys in database `db` for which `changed` returns true. It gets whether the key existed, and its name.
    pub(in crate::command::db) fn raise_all(&self, db: usize, changed: &mut dyn FnMut(bool, &[u8]) -> bool) {
        let mut watches = Vec::new();
        self.visit_all(db, &mut |known| {
            watches.extend(known.watches.iter().map(|watch| (known.key.clone(), watch.clone())))
        });
        for (key, (watch, existed)) in watches {
            if !watch.is_raised() && changed(existed, &key) {
                watch.raise();
            }
        }
    }

    /// Appends the hashes of the further keys that the clients blocked under a lock write.
    pub(super) fn put_targets(&self, lock: LockId, hashes: &mut Vec<u64>) {
        self.visit(lock, &mut |known| hashes.extend(known.waiters.targets()));
    }

    /// Lists the keys of database `db` on which clients are blocked.
    pub(super) fn awaited(&self, db: usize) -> Vec<Vec<u8>> {
        let mut keys = Vec::new();
        self.visit_all(db, &mut |known| {
            if !known.waiters.is_empty() {
                keys.push(known.key.clone());
            }
        });
        keys
    }
}

impl<E: Env> Databases<E> {
    /// Changes the watches and waiters of a key, and updates the counts of such keys.
    pub(super) fn change_watchers(&self, db: usize, key: &[u8], change: &mut dyn FnMut(&mut Interested<E>)) {
        let lock = self.lock_of(key);
        let shard = &self.watchers.shards[lock as usize % SHARDS];
        let lens = [&shard.len, &self.watchers.len];
        let mut by_lock = shard.by_lock.lock();
        let keys = by_lock.entry(lock).or_default();
        let at = keys.iter().position(|known| known.is(db, key)).unwrap_or_else(|| {
            for len in lens.iter() {
                len.fetch_add(1, Ordering::AcqRel);
            }
            keys.push(Interested { db, key: key.to_vec(), watches: Vec::new(), waiters: Waiters::default() });
            keys.len() - 1
        });
        let awaited = keys[at].awaited();
        change(&mut keys[at]);
        for ((count, was), is) in self.common.awaited_keys.iter().zip(awaited).zip(keys[at].awaited()) {
            match (was, is) {
                (false, true) => _ = count.fetch_add(1, Ordering::Relaxed),
                (true, false) => _ = count.fetch_sub(1, Ordering::Relaxed),
                _ => {}
            }
        }

        if keys[at].watches.is_empty() && keys[at].waiters.is_empty() {
            for len in lens.iter() {
                len.fetch_sub(1, Ordering::AcqRel);
            }
            keys.swap_remove(at);
        }

        if keys.is_empty() {
            by_lock.remove(&lock);
        }
    }

    /// Starts to watch `key`: a change raises `watch`.
    ///
    /// # Errors
    /// The store fails.
    pub fn watch(
        &self,
        plan: &mut Plan,
        context: Context,
        db: usize,
        key: &[u8],
        watch: &Arc<WatchFlag>,
    ) -> Result<WatchedKey> {
        plan.clear();
        plan.add_key(key);
        self.begin(plan, context).watch(db, key, watch)
    }

    /// Ends a watch.
    pub fn unwatch(&self, keys: &[WatchedKey], watch: &Arc<WatchFlag>) {
        for WatchedKey { db, key, .. } in keys {
            self.change_watchers(*db, key, &mut |key| key.watches.retain(|(other, _)| !Arc::ptr_eq(other, watch)));
        }
    }
}

impl<E: Env> Batch<'_, E> {
    /// As [`Databases::watch`], for a planned key. Watching removes no expired key, so the caller drops the batch.
    #[doc(hidden)]
    pub fn watch(&mut self, db: usize, key: &[u8], watch: &Arc<WatchFlag>) -> Result<WatchedKey> {
        self.begin_command();
        let header = match self.ctx(db).header(key) {
            Ok(header) => header,
            Err(Failure::Store(error)) => return Err(error),
            Err(_) => None,
        };
        self.databases.change_watchers(db, key, &mut |key| key.watches.push((watch.clone(), header.is_some())));
        self.databases.observe(|| Observed::Watched { db, key, now_ms: self.context.now_ms });
        Ok(WatchedKey { db, key: key.to_vec(), expiry: header.and_then(|header| header.expiry) })
    }

    /// Returns true if none of the watched keys has changed or expired. The plan must include them.
    pub fn unchanged(&self, keys: &[WatchedKey], watch: &WatchFlag) -> bool {
        let now_ms = self.context.now_ms;
        let has_expired = keys.iter().any(|key| key.expiry.is_some_and(|expiry| expiry <= now_ms));
        planted!(self.databases, "cmd_watch_ignores_expiry" => let has_expired = false);
        let is_changed = has_expired || watch.is_raised();
        if is_changed {
            self.databases.observe(|| Observed::Aborted { now_ms });
            self.databases.reached(if has_expired { "cmd.watch_expired" } else { "cmd.watch_raised" });
        }
        !is_changed
    }

    /// Releases the locks, and raises the watches a moment later. Only a planted bug does that.
    pub(in crate::command::db) fn raise_watches_unlocked(self) {
        let changes = self.plan.changes().filter(|change| change.modifies);
        let keys: Vec<_> = changes
            .map(|change| (change.db, change.key.to_vec(), change.class == crate::command::db::Class::Expired))
            .collect();
        let databases = self.databases;
        drop(self);
        Condvar::<E>::default().wait_for(&mut Mutex::<E, _>::new(()).lock(), Duration::from_millis(1));
        for (db, key, expired) in &keys {
            databases.watchers.raise(databases.lock_of(key), *db, key, *expired);
        }
    }
}
