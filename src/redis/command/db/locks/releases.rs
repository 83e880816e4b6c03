//! [`Releases`]: the locks that batches have released while a script runs.
//!
//! A script sees a single timestamp throughout. It may access an undeclared key only if no other batch has used that
//! key since, because time would otherwise go backward for the key. While a script is [listening](Listener), batches
//! therefore record their locks here before releasing them.
//!
//! **Invariant:** a listener that holds a lock knows whether another batch has released it since the listener began.
//! **Checked by** `a_listener_knows_exactly_the_later_releases`.
//!
//! **Limits:** the list holds a million locks across all groups. A script that falls further behind treats every key as
//! used.

use super::lock_table::{Claim, LockId};
use crate::command::model::slot::SLOTS;
use aidb_engine::base::hash::Set;
use aidb_env::Mutex;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

const LOCKS_MAX: usize = 1 << 20;
const LOCKS_MIN: usize = 1 << 15;
/// List capacity retained while no script is running.
const IDLE_CAPACITY: usize = 1024;

/// A bounded list of the locks released while scripts are running.
pub(in crate::command::db) struct Releases {
    listeners: AtomicUsize,
    /// Total number of releases recorded so far. Only modified while `latest` is locked.
    end: AtomicU64,
    /// The most recently released locks, oldest first.
    latest: Mutex<VecDeque<LockId>>,
    locks_max: usize,
}

impl Releases {
    /// Creates a list sized for `slots` hash slots.
    pub(in crate::command::db) fn new(slots: usize) -> Releases {
        Releases {
            listeners: AtomicUsize::new(0),
            end: AtomicU64::new(0),
            latest: Mutex::default(),
            locks_max: (LOCKS_MAX / usize::from(SLOTS) * slots).max(LOCKS_MIN),
        }
    }

    /// Starts listening for releases. Must be called before reading the clock.
    pub(super) fn listen(&self) -> Listener<'_> {
        self.listeners.fetch_add(1, Ordering::SeqCst);
        Listener { releases: self, next: self.end.load(Ordering::SeqCst), used: Set::default(), has_lagged: false }
    }

    /// Records the locks that a batch is about to release.
    #[inline]
    pub(super) fn note(&self, claims: &[Claim]) {
        if self.listeners.load(Ordering::SeqCst) == 0 {
            return;
        }

        let mut latest = self.latest.lock();
        latest.extend(claims.iter().map(|claim| claim.lock()));
        let excess = latest.len().saturating_sub(self.locks_max);
        latest.drain(..excess);
        self.end.fetch_add(claims.len() as u64, Ordering::SeqCst);
    }
}

/// The locks that other batches have released since the listener was created.
pub(super) struct Listener<'r> {
    releases: &'r Releases,
    /// The sequence number of the first release not yet added to `used`.
    next: u64,
    used: Set<LockId>,
    /// Whether the listener has fallen behind and must treat every lock as used.
    has_lagged: bool,
}

impl Listener<'_> {
    /// Returns whether no other batch has released `lock`, which the caller holds.
    pub(super) fn is_unused(&mut self, lock: LockId) -> bool {
        if self.releases.end.load(Ordering::SeqCst) > self.next && !self.has_lagged {
            self.catch_up();
        }
        !self.has_lagged && !self.used.contains(&lock)
    }

    /// Adds the releases recorded since the last call to `used`.
    fn catch_up(&mut self) {
        let latest = self.releases.latest.lock();
        let end = self.releases.end.load(Ordering::SeqCst);
        let unread = usize::try_from(end - self.next).unwrap_or(usize::MAX);
        self.next = end;

        if unread > latest.len() || self.used.len() > self.releases.locks_max {
            self.has_lagged = true;
            return;
        }
        self.used.extend(latest.range(latest.len() - unread..));
    }
}

impl Drop for Listener<'_> {
    fn drop(&mut self) {
        let Releases { listeners, end, latest, .. } = self.releases;
        let is_last = listeners.fetch_sub(1, Ordering::SeqCst) == 1;
        let has_seen_releases = end.load(Ordering::SeqCst) > self.next || !self.used.is_empty() || self.has_lagged;
        if !is_last || !has_seen_releases {
            return;
        }

        // Clearing is safe because a listener created after this check only needs later releases.
        let mut latest = latest.lock();
        if listeners.load(Ordering::SeqCst) == 0 {
            latest.clear();
            latest.shrink_to(IDLE_CAPACITY);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listener_knows_exactly_the_later_releases() {
        let releases = Releases::new(1);
        let mut first = releases.listen();
        releases.note(&[Claim::exclusive(1)]);
        let mut second = releases.listen();
        releases.note(&[Claim::new(2, true)]);

        assert_eq!([1, 2, 3].map(|lock| first.is_unused(lock)), [false, false, true]);
        drop(first);
        assert_eq!([1, 2, 3].map(|lock| second.is_unused(lock)), [true, false, true]);
        drop(second);
        assert!(releases.latest.lock().is_empty());
    }

    #[test]
    fn a_lagging_listener_treats_every_lock_as_used() {
        let releases = Releases::new(1);
        let mut listener = releases.listen();
        releases.note(&[Claim::exclusive(1)]);
        releases.note(&vec![Claim::exclusive(2); LOCKS_MIN]);

        assert!(!listener.is_unused(1) && !listener.is_unused(3));
    }
}
