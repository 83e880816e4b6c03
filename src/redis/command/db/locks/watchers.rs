//! [`KeyWatchers`]: the clients that watch a key, or are blocked on it.
//!
//! Watched and awaited keys are indexed by lock id in shards, with counters that let batches skip empty shards. A batch
//! triggers the watches on its changed keys once its write is in the store. Blocked clients are served within the batch
//! ([`blocked`](super::blocked)), so no other client can see the element first.
//!
//! **Invariants:** a watch or wait is registered under its key's lock, but removed without it so that a slow script
//! cannot delay a timeout. A triggered watch stays triggered. A blocked client stays queued on all of its keys until it
//! is served or leaves. **Tripped by** `cmd_watch_after_unlock` and `cmd_waiter_lost`. **Checked by**
//! `changing_a_watched_key_aborts_the_transaction`.

use super::lock_table::{LockId, lock_of_key};
use super::waiters::Waiters;
use crate::command::Failure;
use crate::command::db::batch::Batch;
use crate::command::db::batch::observed::Observed;
use crate::command::db::{Class, Common};
use aidb_engine::base::Result;
use aidb_env::planted;
use aidb_env::{Condvar, Mutex};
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

/// A watched key and its state when the watch started.
#[derive(Clone, Debug)]
pub struct WatchedKey {
    /// The database index.
    pub db: usize,
    /// The key.
    pub key: Vec<u8>,
    /// The key's expiry time. Expiring counts as a change, even though no command causes it.
    pub expiry: Option<u64>,
}

/// One client's watch on one key.
#[derive(Clone)]
struct KeyWatch {
    flag: Arc<WatchFlag>,
    /// Whether the key existed when the watch began.
    existed: bool,
}

/// The clients that watch one key, or are blocked on it.
struct KeyClients {
    db: usize,
    key: Vec<u8>,
    watches: Vec<KeyWatch>,
    waiters: Waiters,
}

impl KeyClients {
    fn is(&self, db: usize, key: &[u8]) -> bool {
        self.db == db && self.key == key
    }

    /// Returns whether any client is blocked on the key, and whether deleting the key would unblock one.
    fn awaited(&self) -> [bool; 2] {
        [!self.waiters.is_empty(), self.waiters.has_failing()]
    }
}

struct Shard {
    by_lock: Mutex<BTreeMap<LockId, Vec<KeyClients>>>,
    /// The number of keys in this shard.
    len: AtomicUsize,
}

/// A sharded index of the keys that clients watch or are blocked on.
pub(in crate::command::db) struct KeyWatchers {
    shards: Vec<Shard>,
    len: AtomicUsize,
    /// The arrival number for the next blocked client.
    arrivals: AtomicU64,
    /// Holds the awaited key counters shared by all groups.
    common: Arc<Common>,
}

impl KeyWatchers {
    pub(in crate::command::db) fn new(common: Arc<Common>) -> KeyWatchers {
        let shard = |_| Shard { by_lock: Mutex::default(), len: AtomicUsize::new(0) };
        let shards = (0..SHARDS).map(shard).collect();
        KeyWatchers { shards, len: AtomicUsize::new(0), arrivals: AtomicU64::new(0), common }
    }

    #[inline]
    pub(in crate::command::db) fn is_empty(&self) -> bool {
        self.len.load(Ordering::Acquire) == 0
    }

    /// Allocates the next arrival number.
    pub(super) fn next_arrival(&self) -> u64 {
        self.arrivals.fetch_add(1, Ordering::Relaxed)
    }

    /// Calls `visit` with a key's blocked clients. Does nothing if the key has no watches or waiters.
    pub(super) fn visit_waiters(&self, db: usize, key: &[u8], visit: &mut dyn FnMut(&Waiters)) {
        self.visit(lock_of_key(key), &mut |clients| {
            if clients.is(db, key) {
                visit(&clients.waiters);
            }
        });
    }

    /// Calls `change` with mutable access to a key's blocked clients.
    pub(super) fn change_waiters(&self, db: usize, key: &[u8], change: &mut dyn FnMut(&mut Waiters)) {
        self.change(db, key, &mut |clients| change(&mut clients.waiters));
    }

    /// Removes a client's watches on `keys`.
    pub(in crate::command::db) fn unwatch(&self, keys: &[WatchedKey], flag: &Arc<WatchFlag>) {
        for WatchedKey { db, key, .. } in keys {
            self.change(*db, key, &mut |clients| clients.watches.retain(|watch| !Arc::ptr_eq(&watch.flag, flag)));
        }
    }

    /// Triggers the watches on a changed key. An expiry affects only the watches that began while the key existed.
    pub(in crate::command::db) fn raise(&self, db: usize, key: &[u8], expired: bool) {
        self.visit(lock_of_key(key), &mut |clients| {
            if !clients.is(db, key) {
                return;
            }
            for watch in &clients.watches {
                if watch.existed || !expired {
                    watch.flag.raise();
                }
            }
        });
    }

    /// Triggers the watches on all keys in database `db` for which `changed` returns true. The callback receives
    /// whether the key existed, and the key.
    pub(in crate::command::db) fn raise_all(&self, db: usize, changed: &mut dyn FnMut(bool, &[u8]) -> bool) {
        // `changed` may read the store, so call it without holding a shard lock.
        let mut watches = Vec::new();
        self.visit_all(db, &mut |clients| {
            watches.extend(clients.watches.iter().map(|watch| (clients.key.clone(), watch.clone())))
        });

        for (key, watch) in watches {
            if !watch.flag.is_raised() && changed(watch.existed, &key) {
                watch.flag.raise();
            }
        }
    }

    /// Appends the destination key hashes for all clients blocked under `lock`.
    pub(super) fn put_targets(&self, lock: LockId, hashes: &mut Vec<u64>) {
        self.visit(lock, &mut |clients| hashes.extend(clients.waiters.targets()));
    }

    /// Returns the keys in database `db` that have blocked clients.
    pub(super) fn awaited(&self, db: usize) -> Vec<Vec<u8>> {
        let mut keys = Vec::new();
        self.visit_all(db, &mut |clients| {
            if !clients.waiters.is_empty() {
                keys.push(clients.key.clone());
            }
        });
        keys
    }

    fn shard(&self, lock: LockId) -> &Shard {
        &self.shards[lock as usize % SHARDS]
    }

    /// Visits the keys covered by `lock`, which the caller must hold.
    fn visit(&self, lock: LockId, visit: &mut dyn FnMut(&KeyClients)) {
        let shard = self.shard(lock);
        if shard.len.load(Ordering::Acquire) == 0 {
            return;
        }

        let by_lock = shard.by_lock.lock();
        let Some(keys) = by_lock.get(&lock) else { return };
        for clients in keys {
            visit(clients);
        }
    }

    /// Visits the keys in database `db`. The caller must have locked all keys.
    fn visit_all(&self, db: usize, visit: &mut dyn FnMut(&KeyClients)) {
        for shard in &self.shards {
            if shard.len.load(Ordering::Acquire) == 0 {
                continue;
            }

            let by_lock = shard.by_lock.lock();
            for clients in by_lock.values().flatten() {
                if clients.db == db {
                    visit(clients);
                }
            }
        }
    }

    /// Modifies a key's watches and waiters, creating or removing its entry and updating the counters as needed.
    fn change(&self, db: usize, key: &[u8], change: &mut dyn FnMut(&mut KeyClients)) {
        let lock = lock_of_key(key);
        let shard = self.shard(lock);
        let mut by_lock = shard.by_lock.lock();
        let keys = by_lock.entry(lock).or_default();

        let at = match keys.iter().position(|clients| clients.is(db, key)) {
            Some(at) => at,
            None => {
                shard.len.fetch_add(1, Ordering::AcqRel);
                self.len.fetch_add(1, Ordering::AcqRel);
                keys.push(KeyClients { db, key: key.to_vec(), watches: Vec::new(), waiters: Waiters::default() });
                keys.len() - 1
            }
        };

        let clients = &mut keys[at];
        let before = clients.awaited();
        change(clients);
        self.count_awaited(before, clients.awaited());

        if clients.watches.is_empty() && clients.waiters.is_empty() {
            shard.len.fetch_sub(1, Ordering::AcqRel);
            self.len.fetch_sub(1, Ordering::AcqRel);
            keys.swap_remove(at);
        }
        if keys.is_empty() {
            by_lock.remove(&lock);
        }
    }

    /// Updates the process-wide counts for a key whose [state](KeyClients::awaited) has changed.
    fn count_awaited(&self, before: [bool; 2], after: [bool; 2]) {
        for (at, count) in self.common.awaited_keys.iter().enumerate() {
            if after[at] && !before[at] {
                count.fetch_add(1, Ordering::Relaxed);
            } else if before[at] && !after[at] {
                count.fetch_sub(1, Ordering::Relaxed);
            }
        }
    }
}

impl Batch<'_> {
    /// Like [`Databases::watch`](crate::command::Databases::watch), for a planned key. Watching must not delete an
    /// expired key, so the caller drops the batch.
    pub fn watch(&mut self, db: usize, key: &[u8], watch: &Arc<WatchFlag>) -> Result<WatchedKey> {
        self.begin_command();
        let header = match self.ctx(db).header(key) {
            Ok(header) => header,
            Err(Failure::Store(error)) => return Err(error),
            Err(_) => None,
        };

        let existed = header.is_some();
        let watchers = self.databases.locks.watchers();
        watchers.change(db, key, &mut |clients| clients.watches.push(KeyWatch { flag: watch.clone(), existed }));
        self.databases.observe(|| Observed::Watched { db, key, now_ms: self.context.now_ms });
        Ok(WatchedKey { db, key: key.to_vec(), expiry: header.and_then(|header| header.expiry) })
    }

    /// Returns true if none of the watched keys has changed or expired. The plan must include them.
    pub fn unchanged(&self, keys: &[WatchedKey], watch: &WatchFlag) -> bool {
        let now_ms = self.context.now_ms;
        let has_expired = keys.iter().any(|key| key.expiry.is_some_and(|expiry| expiry <= now_ms));
        planted!("cmd_watch_ignores_expiry" => let has_expired = false);

        let is_changed = has_expired || watch.is_raised();
        if is_changed {
            self.databases.observe(|| Observed::Aborted { now_ms });
            self.databases.reached(if has_expired { "cmd.watch_expired" } else { "cmd.watch_raised" });
        }
        !is_changed
    }

    /// Releases the locks first and triggers the watches after a delay. Only used by a planted bug.
    pub(in crate::command::db) fn raise_watches_unlocked(self) {
        let changes = self.plan.changes().filter(|change| change.modifies);
        let keys: Vec<_> =
            changes.map(|change| (change.db, change.key.to_vec(), change.class == Class::Expired)).collect();
        let databases = self.databases;
        drop(self);

        // A batch has no `Env` to sleep with, so time out on a condition variable that is never notified.
        Condvar::default().wait_for(&mut Mutex::new(()).lock(), Duration::from_millis(1));
        for (db, key, expired) in &keys {
            databases.locks.watchers().raise(*db, key, *expired);
        }
    }
}
