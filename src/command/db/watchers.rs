//! [`KeyWatchers`]: the clients that watch a key, or are blocked on it.
//!
//! Each key lock guards a table of its watched and awaited keys. A shared counter lets batches skip the tables while all are empty. After
//! its write is in the store, a batch raises the watches of the changed keys. It serves blocked clients as part of itself
//! ([`waiting`](super::blocked)), so no other client sees the element in between.
//!
//! **Invariants:** a table is accessed only under its lock, or under the exclusive layout lock. A raised watch stays raised. A blocked
//! client is in the queue of each of its keys until it is served or leaves.

use super::batch::Batch;
use super::blocked::BlockedClient;
use super::{Context, Databases, Plan};
use crate::base::Result;
use crate::command::Failure;
use crate::env::Env;
use crate::planted;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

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
    /// Each watch, and whether the key existed when the watch began.
    watches: Vec<(Arc<WatchFlag>, bool)>,
    pub(super) waiters: VecDeque<Arc<BlockedClient<E>>>,
}

impl<E: Env> Interested<E> {
    /// Returns whether a client is blocked on the key, and whether its removal would end a wait.
    fn awaited(&self) -> [bool; 2] {
        [!self.waiters.is_empty(), self.waiters.iter().any(|waiter| waiter.fails)]
    }
}

/// The watched and awaited keys of one lock; see the module.
pub(super) struct KeyWatchers<E: Env>(BTreeMap<Name, Interested<E>>);

impl<E: Env> Default for KeyWatchers<E> {
    fn default() -> Self {
        KeyWatchers(BTreeMap::new())
    }
}

/// Identifies a key in a table: the database, then the key, so that a database is a range.
type Name = (usize, Vec<u8>);

impl<E: Env> KeyWatchers<E> {
    pub(super) fn get_mut(&mut self, db: usize, key: &[u8]) -> Option<&mut Interested<E>> {
        if self.0.is_empty() { None } else { self.0.get_mut(&(db, key.to_vec())) }
    }

    /// Changes the watches and waiters of a key, and updates the shared count of such keys.
    pub(super) fn change(
        &mut self,
        databases: &Databases<E>,
        db: usize,
        key: &[u8],
        change: impl FnOnce(&mut Interested<E>),
    ) {
        let before = self.0.len();
        let name = (db, key.to_vec());
        let interested =
            self.0.entry(name.clone()).or_insert_with(|| Interested { watches: Vec::new(), waiters: VecDeque::new() });
        let awaited = interested.awaited();
        change(interested);
        for ((count, was), is) in databases.common.awaited_keys.iter().zip(awaited).zip(interested.awaited()) {
            match (was, is) {
                (false, true) => _ = count.fetch_add(1, Ordering::Relaxed),
                (true, false) => _ = count.fetch_sub(1, Ordering::Relaxed),
                _ => {}
            }
        }
        if interested.watches.is_empty() && interested.waiters.is_empty() {
            self.0.remove(&name);
        }
        match self.0.len().cmp(&before) {
            std::cmp::Ordering::Less => drop(databases.interesting.fetch_sub(1, Ordering::AcqRel)),
            std::cmp::Ordering::Equal => {}
            std::cmp::Ordering::Greater => drop(databases.interesting.fetch_add(1, Ordering::AcqRel)),
        }
    }

    fn of(&self, db: usize) -> impl Iterator<Item = (&Name, &Interested<E>)> {
        self.0.range((db, Vec::new())..(db + 1, Vec::new()))
    }

    /// Raises the watches of a changed key. An expiry affects only the watches that began while the key existed.
    pub(super) fn raise(&mut self, db: usize, key: &[u8], expired: bool) {
        if let Some(interested) = self.get_mut(db, key) {
            let told = interested.watches.iter().filter(|(_, existed)| *existed || !expired);
            told.for_each(|(watch, _)| watch.raise());
        }
    }

    /// Raises the watches of all keys in database `db` for which `changed` returns true. It gets whether the key existed, and its name.
    pub(super) fn raise_all(&self, db: usize, changed: &mut dyn FnMut(bool, &[u8]) -> bool) {
        for ((_, key), interested) in self.of(db) {
            for (watch, existed) in interested.watches.iter().filter(|(watch, _)| !watch.is_raised()) {
                if changed(*existed, key) {
                    watch.raise();
                }
            }
        }
    }

    /// Lists the further locks that may be needed to serve the clients blocked here.
    pub(super) fn targets(&self) -> impl Iterator<Item = u16> {
        self.0.values().flat_map(|interested| interested.waiters.iter()).flat_map(|waiter| waiter.targets()).copied()
    }

    /// Lists the keys of database `db` on which clients are blocked.
    pub(super) fn awaited(&self, db: usize) -> Vec<Vec<u8>> {
        let awaited = self.of(db).filter(|(_, interested)| !interested.waiters.is_empty());
        awaited.map(|((_, key), _)| key.clone()).collect()
    }
}

impl<E: Env> Databases<E> {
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
        let mut batch = self.begin(plan, context);
        batch.begin_command();
        let header = match batch.ctx(db).header(key) {
            Ok(header) => header,
            Err(Failure::Store(error)) => return Err(error),
            Err(_) => None,
        };
        // Watching a key removes nothing, even if the key has expired.
        batch.plan.work.only_looks = true;
        // The batch may hold several locks, if a client is blocked on the key: serving it may need others.
        let guarded = batch.stripe_mut(key);
        planted!(self, "cmd_watch_under_first_lock" => let guarded = &mut *batch.stripes[0]);
        guarded.interests.change(self, db, key, |key| key.watches.push((watch.clone(), header.is_some())));
        let watched = WatchedKey { db, key: key.to_vec(), expiry: header.and_then(|header| header.expiry) };
        batch.commit().map_err(|failure| failure.error().clone())?;
        Ok(watched)
    }

    /// Ends a watch.
    pub fn unwatch(&self, keys: &[WatchedKey], watch: &Arc<WatchFlag>) {
        for WatchedKey { db, key, .. } in keys {
            let _state = self.state.read();
            let mut stripe = self.stripe_of(key).lock();
            stripe.interests.change(self, *db, key, |key| key.watches.retain(|(other, _)| !Arc::ptr_eq(other, watch)));
        }
    }
}

impl<E: Env> Batch<'_, E> {
    /// Returns true if none of the watched keys has changed or expired. The plan must include them.
    pub fn unchanged(&self, keys: &[WatchedKey], watch: &WatchFlag) -> bool {
        let now_ms = self.context.now_ms;
        !watch.is_raised() && !keys.iter().any(|key| key.expiry.is_some_and(|expiry| expiry <= now_ms))
    }
}
