//! [`LockTable`]: key locks for pessimistic transactions.
//!
//! Transactions call it on their own threads, and wait here. The table identifies transactions by number and keys by
//! name. A key need not exist to be locked.
//!
//! - Any number of transactions hold a lock in shared mode, or one holds it exclusively.
//! - Waiters are served in FIFO order, except that a holder upgrading its shared lock goes ahead of non-holders, which
//!   would otherwise deadlock with it.
//! - A transaction waits for one lock at a time, and starts and stops waiting under the wait-for graph's lock. It
//!   therefore sees all other waiters. The transaction that closes a cycle detects the deadlock and fails immediately.
//!   There are no false positives, because the others in the cycle are blocked and cannot release anything.
//! - Lock order: the graph, then a *stripe* (one shard of the table). Taking a free lock needs only its stripe.

use super::describe_key;
use crate::base::hash::hash64;
use crate::base::sorted_map::{SortedMap, SortedSet};
use crate::base::{Error, Result};
use crate::lsm::versions::tree::Tree;
use aidb_env::planted;
use aidb_env::{Condvar, Env, Mutex, MutexGuard, hooks};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

const STRIPES: u64 = 32;

/// A lock mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::lsm) enum Mode {
    Shared,
    Exclusive,
}

impl Mode {
    fn is_compatible_with(self, other: Mode) -> bool {
        self == Mode::Shared && other == Mode::Shared
    }
}

/// A key qualified by its keyspace.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::lsm) struct LockKey {
    pub(in crate::lsm) keyspace: u32,
    pub(in crate::lsm) key: Vec<u8>,
}

struct Waiter {
    transaction: u64,
    mode: Mode,
    /// True if the transaction already holds the lock in shared mode.
    is_upgrade: bool,
    wake: Arc<Condvar>,
}

struct Lock {
    holders: Vec<(u64, Mode)>,
    queue: VecDeque<Waiter>,
}

impl Lock {
    fn held_by(&self, transaction: u64) -> Option<Mode> {
        self.holders.iter().find(|(holder, _)| *holder == transaction).map(|(_, mode)| *mode)
    }

    /// Returns true if no other holder conflicts with `transaction`.
    fn is_free(&self, transaction: u64, mode: Mode) -> bool {
        self.holders.iter().all(|(holder, held)| *holder == transaction || held.is_compatible_with(mode))
    }

    fn grant(&mut self, transaction: u64, mode: Mode) {
        match self.holders.iter_mut().find(|(holder, _)| *holder == transaction) {
            Some((_, held)) => *held = mode.max(*held),
            None => self.holders.push((transaction, mode)),
        }
    }

    /// Grants the lock to waiters in queue order, stopping at the first that conflicts with a holder.
    fn grant_to_waiters(&mut self) {
        while let Some(first) = self.queue.front()
            && self.is_free(first.transaction, first.mode)
        {
            let Some(first) = self.queue.pop_front() else { return };
            self.grant(first.transaction, first.mode);
            first.wake.notify_one();
        }
    }

    /// Returns the transactions that block `transaction`, which is waiting.
    fn blockers(&self, transaction: u64) -> Vec<u64> {
        let Some(index) = self.queue.iter().position(|waiter| waiter.transaction == transaction) else {
            return Vec::new();
        };
        let mode = self.queue[index].mode;
        let before = self.queue.iter().take(index).map(|waiter| (waiter.transaction, waiter.mode));
        let all = self.holders.iter().copied().chain(before);
        all.filter(|(other, held)| *other != transaction && !held.is_compatible_with(mode))
            .map(|(other, _)| other)
            .collect()
    }
}

/// One hash partition of the lock table.
type Stripe = BTreeMap<Arc<LockKey>, Lock>;

/// An engine's key locks.
pub(in crate::lsm) struct LockTable {
    pub(in crate::lsm) env: Env,
    stripes: Vec<Mutex<Stripe>>,
    /// The wait-for graph, which maps each transaction to the lock that it most recently waited for.
    waiting: Mutex<SortedMap<u64, Arc<LockKey>>>,
    next_transaction: AtomicU64,
}

impl LockTable {
    pub(in crate::lsm) fn new(env: &Env) -> LockTable {
        LockTable {
            env: env.clone(),
            stripes: (0..STRIPES).map(|_| Mutex::new(BTreeMap::new())).collect(),
            waiting: Mutex::new(SortedMap::new()),
            next_transaction: AtomicU64::new(1),
        }
    }

    /// Returns a unique transaction number.
    pub(in crate::lsm) fn number(&self) -> u64 {
        self.next_transaction.fetch_add(1, Ordering::Relaxed)
    }

    fn stripe(&self, key: &LockKey) -> MutexGuard<'_, Stripe> {
        let hash = hash64(&key.key, u64::from(key.keyspace));
        self.stripes[(hash % STRIPES) as usize].lock()
    }

    /// Locks `key` for `txn`, upgrading its shared lock if it has one. Returns true if the transaction had to wait.
    ///
    /// # Errors
    /// Returns `Deadlock`, or `TimedOut` if the lock is not granted within `timeout`. Existing locks are unaffected.
    pub(in crate::lsm) fn lock(
        &self,
        txn: u64,
        key: &Arc<LockKey>,
        mode: Mode,
        timeout: Duration,
        tree: &Tree,
    ) -> Result<bool> {
        if self.try_acquire(&mut self.stripe(key), txn, key, mode) {
            return Ok(false);
        }
        hooks::reached("txn.wait");
        let deadline = self.env.now().after(timeout);
        let mut waiting = self.waiting.lock();
        let wake = Arc::new(Condvar::default());
        {
            let mut stripe = self.stripe(key);
            if self.try_acquire(&mut stripe, txn, key, mode) {
                return Ok(true);
            }
            enqueue(&mut stripe, key, txn, mode, Arc::clone(&wake));
        }

        waiting.insert(txn, Arc::clone(key));
        if self.would_deadlock(&waiting, txn) {
            waiting.remove(&txn);
            if !cancel_wait(&mut self.stripe(key), txn, key, mode) {
                return Ok(true);
            }
            hooks::reached("txn.deadlock");
            let description = describe_key(&key.key, tree);
            return Err(Error::deadlock(format_args!(
                "{description} is locked by transactions that are waiting for this one; roll back and retry"
            )));
        }

        let mut stripe = self.stripe(key);
        drop(waiting);
        while !holds(&stripe, txn, key, mode) {
            let remaining = deadline.since(self.env.now());
            if remaining.is_zero() || wake.wait_for(&mut stripe, remaining) {
                drop(stripe);
                return self.time_out(txn, key, mode, timeout, tree);
            }
        }
        Ok(true)
    }

    #[cold]
    fn time_out(&self, txn: u64, key: &Arc<LockKey>, mode: Mode, timeout: Duration, tree: &Tree) -> Result<bool> {
        let mut waiting = self.waiting.lock();
        if !cancel_wait(&mut self.stripe(key), txn, key, mode) {
            return Ok(true);
        }
        waiting.remove(&txn);
        hooks::reached("txn.lock_timeout");
        let description = describe_key(&key.key, tree);
        Err(Error::timed_out(format_args!("{description} was locked by another transaction for {timeout:?}")))
    }

    fn try_acquire(&self, stripe: &mut Stripe, txn: u64, key: &Arc<LockKey>, mode: Mode) -> bool {
        let lock =
            stripe.entry(Arc::clone(key)).or_insert_with(|| Lock { holders: Vec::new(), queue: VecDeque::new() });
        let is_upgrade = lock.held_by(txn).is_some();
        let free = lock.is_free(txn, mode) && (is_upgrade || lock.queue.is_empty());
        planted!("txn_lock_not_taken" => let free = true);
        planted!("txn_upgrade_ignores_readers" => let free = free || is_upgrade);
        if free {
            if is_upgrade {
                hooks::reached("txn.upgrade");
            }
            lock.grant(txn, mode);
        }
        free
    }

    /// Returns true if `txn`, which must already be in the wait-for graph, is part of a cycle.
    fn would_deadlock(&self, waiting: &SortedMap<u64, Arc<LockKey>>, txn: u64) -> bool {
        planted!("txn_deadlock_unseen" => return false);
        let mut seen = SortedSet::new();
        let mut next = vec![txn];
        while let Some(transaction) = next.pop() {
            let Some(key) = waiting.get(&transaction) else { continue };
            let blockers = self.stripe(key).get(key).map_or_else(Vec::new, |lock| lock.blockers(transaction));
            for blocker in blockers {
                if blocker == txn {
                    return true;
                }
                if seen.insert(blocker) {
                    next.push(blocker);
                }
            }
        }
        false
    }

    /// Releases the lock on `key`, or downgrades it to `keep`.
    pub(in crate::lsm) fn unlock(&self, txn: u64, key: &LockKey, keep: Option<Mode>) {
        let mut stripe = self.stripe(key);
        let Some(lock) = stripe.get_mut(key) else { return };
        match keep {
            Some(mode) => {
                for held in lock.holders.iter_mut().filter(|(holder, _)| *holder == txn) {
                    held.1 = mode;
                }
            }
            None => lock.holders.retain(|(holder, _)| *holder != txn),
        }

        lock.grant_to_waiters();
        if lock.holders.is_empty() && lock.queue.is_empty() {
            stripe.remove(key);
        }
    }

    /// Removes a finished transaction from the wait-for graph.
    pub(in crate::lsm) fn forget(&self, txn: u64) {
        self.waiting.lock().remove(&txn);
    }

    /// Returns the number of locked keys and the size of the wait-for graph.
    #[cfg(test)]
    pub(in crate::lsm) fn len(&self) -> (usize, usize) {
        (self.stripes.iter().map(|stripe| stripe.lock().len()).sum(), self.waiting.lock().len())
    }
}

fn enqueue(stripe: &mut Stripe, key: &Arc<LockKey>, txn: u64, mode: Mode, wake: Arc<Condvar>) {
    let lock = stripe.get_mut(key).expect("a held lock is in the lock table");
    let is_upgrade = lock.held_by(txn).is_some();
    let index = match is_upgrade {
        true => lock.queue.iter().take_while(|waiter| waiter.is_upgrade).count(),
        false => lock.queue.len(),
    };
    lock.queue.insert(index, Waiter { transaction: txn, mode, is_upgrade, wake });
}

fn holds(stripe: &Stripe, txn: u64, key: &LockKey, mode: Mode) -> bool {
    stripe.get(key).and_then(|lock| lock.held_by(txn)).is_some_and(|held| held >= mode)
}

/// Removes `txn` from the wait queue. Returns false if it has been granted the lock in the meantime.
fn cancel_wait(stripe: &mut Stripe, txn: u64, key: &LockKey, mode: Mode) -> bool {
    if holds(stripe, txn, key, mode) {
        return false;
    }
    if let Some(lock) = stripe.get_mut(key) {
        lock.queue.retain(|waiter| waiter.transaction != txn);
        // Removing this waiter may unblock the ones behind it.
        lock.grant_to_waiters();
    }
    true
}
