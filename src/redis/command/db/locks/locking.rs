//! [`LockManager`]: gives each batch its [`KeyLocks`], which it holds from its [`Plan`] to its commit.
//!
//! Threads wait in [`LockManager::lock`] and async tasks wait on a [`Ticket`], both in the same
//! [lock table](super::lock_table) queue. A running command may turn out to need an undeclared key, all keys or a lock
//! upgrade, which it tries to acquire without waiting ([`Reach`]). If that fails, the command is rolled back and
//! requeued with a [wider](Plan::widen) plan.
//!
//! A pipeline waits only for its first request's locks, then [adds](KeyLocks::try_extend) subsequent requests for as
//! long as their keys are free. It therefore never holds another request's keys while waiting.
//!
//! **Invariants**
//! - **Isolation:** a batch holds the lock of each key that it has used, until it has committed. A script or
//!   transaction that lists or counts keys holds all of them. **Tripped by** `cmd_listing_unlocked`.
//! - **Time:** a command reads the clock after acquiring its locks ([`Batch::read_clock`]), and cannot add a key that
//!   another batch has used since. Time therefore never goes backward for any key. **Tripped by**
//!   `server_clock_before_locks`.
//! - A batch that locks a key exclusively also holds the locks needed to serve the clients blocked on it.
//! - Only a batch that holds all keys locks the layout (each database's current generation, or *epoch*) exclusively, so
//!   it never waits for another batch there.

use super::lock_table::{Claim, LockId, LockTable, RequestId, WHOLE, lock_of, lock_of_key};
use super::releases::{Listener, Releases};
use super::watchers::KeyWatchers;
use crate::command::db::{Batch, Plan, State, only_reads};
use crate::command::model::format::key_hash;
use crate::command::registry::{EXCLUSIVE, REACHES, Spec};
use aidb_env::RwLock;
use aidb_env::planted;
use aidb_env::{RwLockReadGuard, RwLockWriteGuard};
use std::collections::BTreeSet;
use std::fmt;
use std::ops::Deref;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

/// Number of attempts that may fail on a missing lock before all keys are locked.
const ATTEMPTS_MAX: u32 = 4;

/// How much of the databases a batch locks. Each scope includes those before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::command::db) enum Scope {
    /// The batch's keys, with shared locks on those that it only reads.
    SharedReads,
    /// The batch's keys, all locked exclusively.
    #[default]
    Keys,
    All,
    /// All keys plus the database epochs, as needed to flush or swap databases.
    Layout,
}

/// The locks that a batch needs.
#[derive(Debug, Default)]
pub(in crate::command::db) struct LockSet {
    /// Key hashes for the batch's write set and read set.
    pub(in crate::command::db) written: Vec<u64>,
    pub(in crate::command::db) read: Vec<u64>,
    pub(in crate::command::db) scope: Scope,
    /// The number of attempts that failed on a missing lock.
    attempts: u32,
}

impl LockSet {
    pub(in crate::command::db) fn clear(&mut self) {
        self.written.clear();
        self.read.clear();
        self.scope = Scope::default();
        self.attempts = 0;
    }

    pub(in crate::command::db) fn raise(&mut self, scope: Scope) {
        self.scope = self.scope.max(scope);
    }

    /// Adds the locks that the previous attempt was `missing`.
    pub(in crate::command::db) fn widen(&mut self, missing: &mut LockSet) {
        self.attempts += 1;
        self.written.append(&mut missing.written);
        self.raise(missing.scope);
        if self.attempts >= ATTEMPTS_MAX {
            self.raise(Scope::All);
        }
    }

    /// Returns the claims in sorted order.
    #[inline]
    fn claims(&self, table: &LockTable) -> Claims {
        if self.scope >= Scope::All {
            return Claims::Listed(vec![Claim::exclusive(WHOLE)]);
        }

        let one_key = |hash, is_shared| Claims::OneKey([Claim::new(WHOLE, true), Claim::new(lock_of(hash), is_shared)]);
        match (&self.written[..], &self.read[..]) {
            (&[hash], []) => one_key(hash, false),
            ([], &[hash]) => one_key(hash, self.scope == Scope::SharedReads),
            _ => Claims::Listed(self.sorted_claims(table)),
        }
    }

    fn sorted_claims(&self, table: &LockTable) -> Vec<Claim> {
        let mut claims = Vec::with_capacity(1 + self.written.len() + self.read.len());
        claims.push(Claim::new(WHOLE, true));
        claims.extend(self.written.iter().map(|hash| Claim::exclusive(lock_of(*hash))));
        claims.extend(self.read.iter().map(|hash| Claim::new(lock_of(*hash), self.scope == Scope::SharedReads)));

        for claim in &claims {
            table.prefetch(claim.lock());
        }

        // Exclusive claims sort before shared ones, so deduplication keeps the stronger claim.
        claims.sort_unstable();
        claims.dedup_by_key(|claim| claim.lock());
        claims
    }
}

/// A batch's sorted claims, starting with [`WHOLE`]. The common single-key case avoids allocating and sorting.
enum Claims {
    OneKey([Claim; 2]),
    Listed(Vec<Claim>),
}

impl Claims {
    fn list_mut(&mut self) -> &mut Vec<Claim> {
        if let Claims::OneKey(claims) = self {
            *self = Claims::Listed(claims.to_vec());
        }
        let Claims::Listed(claims) = self else { unreachable!("converted to a list above") };
        claims
    }
}

impl Deref for Claims {
    type Target = [Claim];

    #[inline]
    fn deref(&self) -> &[Claim] {
        match self {
            Claims::OneKey(claims) => claims,
            Claims::Listed(claims) => claims,
        }
    }
}

/// A guard for the layout lock.
pub(in crate::command::db) enum Access<'d> {
    Shared(RwLockReadGuard<'d, State>),
    Exclusive(RwLockWriteGuard<'d, State>),
}

impl Access<'_> {
    pub(in crate::command::db) fn state(&self) -> &State {
        match self {
            Access::Shared(guard) => guard,
            Access::Exclusive(guard) => guard,
        }
    }

    pub(in crate::command::db) fn state_mut(&mut self) -> &mut State {
        let Access::Exclusive(guard) = self else { unreachable!("the layout changes under its exclusive lock") };
        guard
    }
}

/// A guard that holds a plan's locks.
pub struct KeyLocks<'d> {
    // Field order matters: the layout lock is released before the key locks.
    pub(in crate::command::db) access: Access<'d>,
    pub(in crate::command::db) keys: HeldKeys<'d>,
}

impl KeyLocks<'_> {
    /// Tries to acquire the locks for one more request before the batch starts.
    pub(in crate::command::db) fn try_extend(&mut self, plan: &mut Plan, spec: &Spec, args: &[&[u8]]) -> bool {
        if spec.has(EXCLUSIVE) && plan.locks.scope < Scope::Layout {
            return false;
        }

        if spec.has(REACHES) && plan.locks.scope == Scope::SharedReads {
            // A script may write to any key that its batch has locked.
            if !self.keys.upgrade(&mut LockSet::default()) {
                return false;
            }
            plan.locks.raise(Scope::Keys);
        }

        // A pipeline that had to wait often repeats the contended key, which then needs no allocation.
        let is_shared = plan.locks.scope == Scope::SharedReads && only_reads(spec);
        let mut hashes = Vec::new();
        spec.key_positions(args, &mut |at| {
            let hash = key_hash(args[at]);
            if !self.keys.covers(Claim::new(lock_of(hash), is_shared)) {
                hashes.push(hash);
            }
        });
        if !is_shared {
            return self.keys.try_add_keys(&mut hashes, 0);
        }

        for hash in hashes {
            if !self.keys.try_share(lock_of(hash)) {
                return false;
            }
        }
        true
    }
}

/// A guard that releases its key locks when dropped.
pub(in crate::command::db) struct HeldKeys<'d> {
    manager: &'d LockManager,
    /// The planned locks.
    claims: Claims,
    /// Exclusive locks acquired after the planned ones.
    extra_locks: BTreeSet<LockId>,
    /// Tracks locks released by other batches since this one read the clock. Only needed for commands that may access
    /// undeclared keys.
    listener: Option<Listener<'d>>,
}

impl Drop for HeldKeys<'_> {
    fn drop(&mut self) {
        self.listener = None;
        if !self.extra_locks.is_empty() {
            self.claims.list_mut().extend(self.extra_locks.iter().copied().map(Claim::exclusive));
        }

        // Record the release first, so that a script that acquires one of these locks sees it.
        self.manager.releases.note(&self.claims);
        self.manager.table.release(&self.claims);
    }
}

impl<'d> HeldKeys<'d> {
    fn new(manager: &'d LockManager, claims: Claims) -> Self {
        debug_assert_eq!(claims[0].lock(), WHOLE, "each batch claims the lock of all keys first");
        debug_assert!(claims.is_sorted(), "claims are found by binary search");
        HeldKeys { manager, claims, extra_locks: BTreeSet::new(), listener: None }
    }

    fn has_all(&self) -> bool {
        !self.claims[0].is_shared()
    }

    fn find(&self, lock: LockId) -> Option<usize> {
        self.claims.binary_search_by_key(&lock, |claim| claim.lock()).ok()
    }

    fn covers(&self, wanted: Claim) -> bool {
        if self.has_all() {
            return true;
        }
        // An exclusive claim satisfies a shared one and sorts before it.
        let is_claimed = self.find(wanted.lock()).is_some_and(|at| self.claims[at] <= wanted);
        is_claimed || self.extra_locks.contains(&wanted.lock())
    }

    /// Returns the locks that are held, or only the exclusive ones. [`WHOLE`] is listed only if it is exclusive.
    pub(in crate::command::db) fn locks(&self, only_exclusive: bool) -> impl Iterator<Item = LockId> {
        let is_listed = move |claim: &&Claim| !claim.is_shared() || !only_exclusive && claim.lock() != WHOLE;
        self.claims.iter().filter(is_listed).map(|claim| claim.lock()).chain(self.extra_locks.iter().copied())
    }

    /// Returns a hint that spreads concurrent batches across counter stripes.
    pub(in crate::command::db) fn last_lock(&self) -> u32 {
        self.claims[self.claims.len() - 1].lock() as u32
    }

    /// Tries to take one lock exclusively. It also fails if another batch has used the lock since this one read the
    /// clock.
    fn try_add(&mut self, lock: LockId) -> bool {
        let table = &self.manager.table;
        if let Some(at) = self.find(lock) {
            if !table.try_upgrade(lock) {
                return false;
            }
            self.claims.list_mut()[at] = Claim::exclusive(lock);
        } else {
            if !table.try_acquire(&[Claim::exclusive(lock)]) {
                return false;
            }
            self.extra_locks.insert(lock);
        }

        self.listener.as_mut().is_none_or(|listener| listener.is_unused(lock))
    }

    /// Tries to acquire one lock in shared mode.
    fn try_share(&mut self, lock: LockId) -> bool {
        let claim = Claim::new(lock, true);
        if self.covers(claim) {
            return true;
        }

        let is_taken = self.manager.table.try_acquire(&[claim]);
        if is_taken {
            let at = self.claims.partition_point(|other| *other < claim);
            self.claims.list_mut().insert(at, claim);
        }
        is_taken
    }

    /// Tries to lock the keys in `hashes[from..]`. The destination keys of any clients blocked on them are appended to
    /// `hashes` and locked too.
    fn try_add_keys(&mut self, hashes: &mut Vec<u64>, mut from: usize) -> bool {
        let mut added = Vec::new();
        while let Some(&hash) = hashes.get(from) {
            let lock = lock_of(hash);
            from += 1;
            if self.covers(Claim::exclusive(lock)) {
                continue;
            }

            if !self.try_add(lock) {
                // Release these keys again, because the batch lacks the locks to serve the clients blocked on them.
                added.retain(|claim: &Claim| self.extra_locks.remove(&claim.lock()));
                self.manager.table.release(&added);
                return false;
            }

            self.manager.watchers.put_targets(lock, hashes);
            if from < hashes.len() {
                added.push(Claim::exclusive(lock));
            }
        }
        true
    }

    /// Tries to lock the destination keys of clients blocked on this batch's keys, and appends them to `hashes`.
    #[inline]
    fn try_add_targets(&mut self, hashes: &mut Vec<u64>) -> bool {
        let watchers = &self.manager.watchers;
        let from = hashes.len();
        if watchers.is_empty() {
            return true;
        }

        for claim in self.claims.iter().filter(|claim| !claim.is_shared()) {
            watchers.put_targets(claim.lock(), hashes);
        }
        self.try_add_keys(hashes, from)
    }
}

/// Acquires extra locks for a running command without waiting. Each method records the keys it needs in `missing`, for
/// the next attempt.
pub(in crate::command::db) trait Reach {
    fn holds(&self, key_hash: u64) -> bool;

    fn reach(&mut self, key_hash: u64, missing: &mut LockSet) -> bool;

    fn reach_all(&mut self, missing: &mut LockSet) -> bool;

    /// Upgrades all shared key locks to exclusive.
    fn upgrade(&mut self, missing: &mut LockSet) -> bool;
}

impl Reach for HeldKeys<'_> {
    fn holds(&self, key_hash: u64) -> bool {
        self.covers(Claim::new(lock_of(key_hash), true))
    }

    fn reach(&mut self, key_hash: u64, missing: &mut LockSet) -> bool {
        let from = missing.written.len();
        missing.written.push(key_hash);
        self.try_add_keys(&mut missing.written, from)
    }

    fn reach_all(&mut self, missing: &mut LockSet) -> bool {
        planted!("cmd_listing_unlocked" => return true);
        missing.raise(Scope::All);
        self.has_all() || self.try_add(WHOLE)
    }

    fn upgrade(&mut self, missing: &mut LockSet) -> bool {
        // The first claim is the global lock, which stays shared.
        for at in 1..self.claims.len() {
            let claim = self.claims[at];
            if claim.is_shared() && !self.try_add(claim.lock()) {
                return false;
            }
        }
        self.try_add_targets(&mut missing.written)
    }
}

/// An async task's place in the lock queue. It joins the queue when first polled, and completes when it reaches the
/// front.
///
/// The task must then [`redeem`](crate::command::Databases::redeem) or drop it before it waits for anything else.
pub struct Ticket {
    table: Arc<LockTable>,
    locks: LockSet,
    request: Option<RequestId>,
}

impl Future for Ticket {
    type Output = ();

    fn poll(self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<()> {
        let Ticket { table, locks, request } = self.get_mut();
        let id = *request.get_or_insert_with(|| table.enqueue(locks.claims(table).to_vec(), task.waker()));
        table.poll(id, task.waker())
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        if let Some(request) = self.request {
            self.table.cancel(request);
        }
    }
}

impl fmt::Debug for Ticket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ticket").field("request", &self.request).finish_non_exhaustive()
    }
}

/// Owns the key locks, the layout lock, and the watching and blocked clients.
pub(in crate::command::db) struct LockManager {
    table: Arc<LockTable>,
    releases: Releases,
    layout: RwLock<State>,
    /// Watching and blocked clients. Serving a blocked client may require additional locks.
    watchers: KeyWatchers,
}

impl LockManager {
    pub(in crate::command::db) fn new(
        table: LockTable,
        releases: Releases,
        layout: RwLock<State>,
        watchers: KeyWatchers,
    ) -> LockManager {
        LockManager { table: Arc::new(table), releases, layout, watchers }
    }

    #[inline]
    pub(in crate::command::db) fn watchers(&self) -> &KeyWatchers {
        &self.watchers
    }

    /// Acquires only the layout lock, in shared mode. While it is held, no database changes its epoch or is reopened.
    pub(in crate::command::db) fn layout(&self) -> RwLockReadGuard<'_, State> {
        self.layout.read()
    }

    /// Like [`layout`](Self::layout), but returns `None` instead of waiting.
    pub(in crate::command::db) fn try_layout(&self) -> Option<RwLockReadGuard<'_, State>> {
        self.layout.try_read()
    }

    /// Returns whether a key's lock currently has no holders or waiters.
    pub(in crate::command::db) fn is_free(&self, key: &[u8]) -> bool {
        self.table.is_free(Claim::exclusive(lock_of_key(key)))
    }

    /// Returns whether a batch holds or awaits the global lock at this moment.
    pub(in crate::command::db) fn is_all_locked(&self) -> bool {
        !self.table.is_free(Claim::new(WHOLE, true))
    }

    /// Acquires `plan`'s locks if they are all available and have no waiters.
    pub(in crate::command::db) fn try_hold(&self, plan: &mut Plan) -> Option<KeyLocks<'_>> {
        let claims = plan.locks.claims(&self.table);
        if !self.table.try_acquire(&claims) {
            return None;
        }
        self.finish_locking(HeldKeys::new(self, claims), &mut plan.locks)
    }

    /// Blocks until `plan`'s locks are acquired or `keeps_waiting` returns false.
    pub(in crate::command::db) fn hold_while(
        &self,
        plan: &mut Plan,
        keeps_waiting: &mut dyn FnMut() -> bool,
    ) -> Option<KeyLocks<'_>> {
        loop {
            let claims = plan.locks.claims(&self.table);
            let is_acquired = self.table.try_acquire(&claims) || self.table.acquire(&claims, keeps_waiting);
            if !is_acquired {
                return None;
            }

            if let Some(held) = self.finish_locking(HeldKeys::new(self, claims), &mut plan.locks) {
                return Some(held);
            }
        }
    }

    /// Blocks until `plan`'s locks are acquired.
    pub(in crate::command::db) fn lock(&self, plan: &mut Plan) -> KeyLocks<'_> {
        self.hold_while(plan, &mut || true).expect("the wait cannot be cancelled")
    }

    /// Blocks until all keys and the layout are locked exclusively.
    pub(in crate::command::db) fn lock_exclusive(&self) -> KeyLocks<'_> {
        let mut plan = Plan::new();
        plan.locks.raise(Scope::Layout);
        self.lock(&mut plan)
    }

    /// Returns a ticket for `plan`'s locks and clears the plan.
    pub(in crate::command::db) fn ticket(&self, plan: &mut Plan) -> Ticket {
        let locks = std::mem::take(&mut plan.locks);
        plan.clear();
        Ticket { table: self.table.clone(), locks, request: None }
    }

    /// Like [`try_hold`](Self::try_hold), but uses the locks granted to `ticket`.
    pub(in crate::command::db) fn redeem(&self, mut ticket: Ticket, plan: &mut Plan) -> Option<KeyLocks<'_>> {
        // The task rebuilt its plan after waiting, so restore the locks that earlier attempts added.
        plan.locks.raise(ticket.locks.scope);
        plan.locks.attempts = ticket.locks.attempts;
        if ticket.locks.written != plan.locks.written {
            plan.locks.written.append(&mut ticket.locks.written);
        }

        // A ticket from another lock table cannot be redeemed here, and is cancelled when dropped.
        let is_valid = Arc::ptr_eq(&ticket.table, &self.table);
        planted!("cmd_lock_jumps_queue" => let is_valid = false);
        let request = if is_valid { ticket.request.take() } else { None };
        let granted = request.and_then(|request| self.table.pick_up(request));
        drop(ticket);

        if let Some(claims) = granted {
            let keys = HeldKeys::new(self, Claims::Listed(claims));
            let covers_plan = plan.locks.claims(&self.table).iter().all(|claim| keys.covers(*claim));
            if covers_plan {
                return self.finish_locking(keys, &mut plan.locks);
            }
            drop(keys);
        }
        self.try_hold(plan)
    }

    /// Acquires the layout lock and the locks needed to serve blocked clients. On contention, adds the missing key to
    /// `locks` for the next attempt.
    #[inline]
    fn finish_locking<'d>(&'d self, mut keys: HeldKeys<'d>, locks: &mut LockSet) -> Option<KeyLocks<'d>> {
        if !keys.try_add_targets(&mut locks.written) {
            return None;
        }

        let access = if locks.scope == Scope::Layout {
            assert!(keys.has_all(), "only the holder of all keys locks the layout exclusively");
            Access::Exclusive(self.layout.write())
        } else {
            Access::Shared(self.layout.read())
        };
        Some(KeyLocks { access, keys })
    }
}

impl Batch<'_> {
    /// Sets the timestamp for subsequent commands. `now_us` returns Unix time in microseconds. If `may_reach` is set,
    /// the commands may access undeclared keys.
    #[inline]
    pub fn read_clock(&mut self, may_reach: bool, now_us: &dyn Fn() -> u64) {
        // Start listening before reading the clock, so that no later release is missed.
        if may_reach {
            self.locks.keys.listener = Some(self.databases.locks.releases.listen());
        }

        let now_us = now_us();
        self.context.now_ms = now_us / 1000;
        self.micros = (now_us % 1000) as u16;
    }
}
