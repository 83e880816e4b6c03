//! [`KeyLocks`]: the locks of a batch, from its [`Plan`] to its commit.
//!
//! A thread waits for them in [`Databases::begin`], and a task with a [`Ticket`]. Both stand in the one queue of the
//! [table](super::lock_table). A running command may need more: a key that it did not name, all keys, or a shared lock for itself. It tries
//! to get them ([`Reach`]). If that fails, it is undone, and queues again with a [wider](Plan::widen) plan.
//!
//! A pipeline waits only for the locks of its first request, and then [adds](Databases::try_extend) the following ones while their keys are
//! free. So it holds no key of an earlier or later request while it waits.
//!
//! **Invariants**
//! - **Isolation:** a batch holds the lock of each key that it has used, until it has committed. A script or transaction that lists or
//!   counts keys holds all of them. **Tripped by** `cmd_listing_unlocked`.
//! - **Time:** a command reads the clock after it has its locks ([`Batch::read_clock`]). It reaches no further key that another batch has
//!   used since. So on one key, time never goes back. **Tripped by** `server_clock_before_locks`.
//! - With the exclusive lock of a key, a batch holds those that it needs to serve the clients blocked on that key.
//! - Only the holder of all keys locks the layout exclusively, so it waits for no batch there.

use super::lock_table::{Claim, LockId, LockTable, RequestId, WHOLE, lock_of};
use super::releases::Listener;
use crate::command::db::{Batch, Databases, Plan, State, only_reads};
use crate::command::model::format::key_hash;
use crate::command::registry::{EXCLUSIVE, REACHES, Spec};
use crate::env::Env;
use crate::planted;
use lock_api::{RwLockReadGuard, RwLockWriteGuard};
use std::collections::BTreeSet;
use std::fmt;
use std::ops::Deref;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

/// After so many attempts that lacked a lock, the next one locks all keys.
const ATTEMPTS_MAX: u32 = 4;

/// How much of the databases a batch locks. Each scope includes those before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::command::db) enum Scope {
    /// Its keys. It shares those that it only reads.
    SharedReads,
    /// Its keys, exclusively.
    #[default]
    Keys,
    All,
    /// All keys and the epochs of the databases, to flush or swap them.
    Layout,
}

/// The locks that a batch needs.
#[derive(Debug, Default)]
pub(in crate::command::db) struct LockSet {
    /// The hashes of the keys that it may write, and of those that it reads.
    pub(in crate::command::db) written: Vec<u64>,
    pub(in crate::command::db) read: Vec<u64>,
    pub(in crate::command::db) scope: Scope,
    /// The number of attempts that have lacked a lock.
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

    /// Adds the locks that an attempt has `lacked`.
    pub(in crate::command::db) fn widen(&mut self, lacked: &mut LockSet) {
        self.attempts += 1;
        self.written.append(&mut lacked.written);
        self.raise(lacked.scope);
        if self.attempts >= ATTEMPTS_MAX {
            self.raise(Scope::All);
        }
    }

    /// Lists the claims in order.
    #[inline]
    fn claims<E: Env>(&self, table: &LockTable<E>) -> Claims {
        let one_key = |hash, is_shared| Claims::OneKey([Claim::new(WHOLE, true), Claim::new(lock_of(hash), is_shared)]);
        match (&self.written[..], &self.read[..]) {
            _ if self.scope >= Scope::All => Claims::Listed(vec![Claim::exclusive(WHOLE)]),
            (&[hash], []) => one_key(hash, false),
            ([], &[hash]) => one_key(hash, self.scope == Scope::SharedReads),
            _ => Claims::Listed(self.sorted_claims(table)),
        }
    }

    fn sorted_claims<E: Env>(&self, table: &LockTable<E>) -> Vec<Claim> {
        let mut claims = Vec::with_capacity(1 + self.written.len() + self.read.len());
        claims.push(Claim::new(WHOLE, true));
        claims.extend(self.written.iter().map(|hash| Claim::exclusive(lock_of(*hash))));
        claims.extend(self.read.iter().map(|hash| Claim::new(lock_of(*hash), self.scope == Scope::SharedReads)));
        for claim in &claims {
            table.prefetch(claim.lock());
        }
        claims.sort_unstable();
        claims.dedup_by_key(|claim| claim.lock());
        claims
    }
}

/// The claims of a batch in order, beginning with [`WHOLE`]. Most batches have one key, and then need no allocation and no sort.
enum Claims {
    OneKey([Claim; 2]),
    Listed(Vec<Claim>),
}

impl Claims {
    fn list_mut(&mut self) -> &mut Vec<Claim> {
        if let Claims::OneKey(claims) = self {
            *self = Claims::Listed(claims.to_vec());
        }
        let Claims::Listed(claims) = self else { unreachable!("they were listed above") };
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

/// The lock of the layout.
pub(in crate::command::db) enum Access<'d, E: Env> {
    Shared(RwLockReadGuard<'d, E::RawRwLock, State>),
    Exclusive(RwLockWriteGuard<'d, E::RawRwLock, State>),
}

impl<E: Env> Access<'_, E> {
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

/// The locks of a plan.
pub struct KeyLocks<'d, E: Env> {
    // Fields drop in this order: the layout before the keys.
    pub(in crate::command::db) access: Access<'d, E>,
    pub(in crate::command::db) keys: HeldKeys<'d, E>,
}

/// Holds locks of the table until it is dropped.
pub(in crate::command::db) struct HeldKeys<'d, E: Env> {
    databases: &'d Databases<E>,
    /// The planned locks.
    claims: Claims,
    /// The exclusive locks that were added since.
    reached: BTreeSet<LockId>,
    /// The locks that others have released since the batch read the clock for a command that may reach keys.
    listener: Option<Listener<'d, E>>,
}

impl<E: Env> Drop for HeldKeys<'_, E> {
    fn drop(&mut self) {
        self.listener = None;
        if !self.reached.is_empty() {
            self.claims.list_mut().extend(self.reached.iter().copied().map(Claim::exclusive));
        }
        self.databases.releases.note(&self.claims);
        self.databases.locks.release(&self.claims);
    }
}

impl<'d, E: Env> HeldKeys<'d, E> {
    fn new(databases: &'d Databases<E>, claims: Claims) -> Self {
        HeldKeys { databases, claims, reached: BTreeSet::new(), listener: None }
    }

    fn has_all(&self) -> bool {
        !self.claims[0].is_shared()
    }

    fn find(&self, lock: LockId) -> Option<usize> {
        self.claims.binary_search_by_key(&lock, |claim| claim.lock()).ok()
    }

    fn covers(&self, wanted: Claim) -> bool {
        self.has_all()
            || self.find(wanted.lock()).is_some_and(|at| self.claims[at] <= wanted)
            || self.reached.contains(&wanted.lock())
    }

    /// Returns a number that concurrent batches seldom share.
    pub(in crate::command::db) fn last_lock(&self) -> u32 {
        self.claims[self.claims.len() - 1].lock() as u32
    }

    /// Tries to take one lock exclusively.
    fn try_add(&mut self, lock: LockId) -> bool {
        let table = &self.databases.locks;
        match self.find(lock) {
            Some(at) if table.try_upgrade(lock) => self.claims.list_mut()[at] = Claim::exclusive(lock),
            None if table.try_acquire(&[Claim::exclusive(lock)]) => _ = self.reached.insert(lock),
            _ => return false,
        }
        self.listener.as_mut().is_none_or(|listener| listener.is_unused(lock))
    }

    /// Tries to share one lock.
    fn try_share(&mut self, lock: LockId) -> bool {
        let claim = Claim::new(lock, true);
        if self.covers(claim) {
            return true;
        }

        let is_taken = self.databases.locks.try_acquire(&[claim]);
        if is_taken {
            let at = self.claims.partition_point(|other| *other < claim);
            self.claims.list_mut().insert(at, claim);
        }
        is_taken
    }

    /// Tries to lock the keys with the `hashes` from index `from` on. It appends the keys that their blocked clients write.
    fn try_add_keys(&mut self, hashes: &mut Vec<u64>, mut from: usize) -> bool {
        let mut added = Vec::new();
        while let Some(lock) = hashes.get(from).map(|hash| lock_of(*hash)) {
            from += 1;
            if self.covers(Claim::exclusive(lock)) {
                continue;
            }

            if !self.try_add(lock) {
                // The batch could not serve the clients that are blocked on these keys.
                added.retain(|claim: &Claim| self.reached.remove(&claim.lock()));
                self.databases.locks.release(&added);
                return false;
            }

            self.databases.watchers.put_targets(lock, hashes);
            if from < hashes.len() {
                added.push(Claim::exclusive(lock));
            }
        }
        true
    }

    /// Tries to lock the keys that the clients blocked on its own keys write, and appends them to `hashes`.
    #[inline]
    fn try_add_targets(&mut self, hashes: &mut Vec<u64>) -> bool {
        let watchers = &self.databases.watchers;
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

/// Gets further locks for a running command, without waiting. Each method adds the keys that it wants to `lacked`, for the next attempt.
pub(in crate::command::db) trait Reach {
    fn holds(&self, key_hash: u64) -> bool;

    fn reach(&mut self, key_hash: u64, lacked: &mut LockSet) -> bool;

    fn reach_all(&mut self, lacked: &mut LockSet) -> bool;

    /// Makes the shared locks of keys exclusive.
    fn upgrade(&mut self, lacked: &mut LockSet) -> bool;
}

impl<E: Env> Reach for HeldKeys<'_, E> {
    fn holds(&self, key_hash: u64) -> bool {
        self.covers(Claim::new(lock_of(key_hash), true))
    }

    fn reach(&mut self, key_hash: u64, lacked: &mut LockSet) -> bool {
        let from = lacked.written.len();
        lacked.written.push(key_hash);
        self.try_add_keys(&mut lacked.written, from)
    }

    fn reach_all(&mut self, lacked: &mut LockSet) -> bool {
        planted!(self.databases, "cmd_listing_unlocked" => return true);
        lacked.raise(Scope::All);
        self.has_all() || self.try_add(WHOLE)
    }

    fn upgrade(&mut self, lacked: &mut LockSet) -> bool {
        (1..self.claims.len()).all(|at| !self.claims[at].is_shared() || self.try_add(self.claims[at].lock()))
            && self.try_add_targets(&mut lacked.written)
    }
}

/// The place of a task in the queue for locks. It joins the queue when it is first polled, and completes when its turn has come.
///
/// The task must then [`redeem`](Databases::redeem) or drop it before it waits for anything else.
#[doc(hidden)]
pub struct Ticket<E: Env> {
    table: Arc<LockTable<E>>,
    locks: LockSet,
    request: Option<RequestId>,
}

impl<E: Env> Future for Ticket<E> {
    type Output = ();

    fn poll(self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<()> {
        let Ticket { table, locks, request } = self.get_mut();
        table.poll(
            *request.get_or_insert_with(|| table.enqueue(locks.claims(table).to_vec(), task.waker())),
            task.waker(),
        )
    }
}

impl<E: Env> Drop for Ticket<E> {
    fn drop(&mut self) {
        for request in &self.request {
            self.table.cancel(*request);
        }
    }
}

impl<E: Env> fmt::Debug for Ticket<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ticket").field("request", &self.request).finish_non_exhaustive()
    }
}

impl<E: Env> Databases<E> {
    /// Acquires the locks of `plan` if all of them are free, and nobody waits for one.
    pub fn try_hold<'d>(&'d self, plan: &mut Plan) -> Option<KeyLocks<'d, E>> {
        let claims = plan.locks.claims(&self.locks);
        let keys = self.locks.try_acquire(&claims).then(|| HeldKeys::new(self, claims))?;
        self.complete(keys, &mut plan.locks)
    }

    /// Tries to add the locks of a further request to those of `plan`, before their batch begins. If it returns true, the batch may execute
    /// that request. A later wait with `plan` does not include its keys.
    #[doc(hidden)]
    pub fn try_extend(&self, held: &mut KeyLocks<'_, E>, plan: &mut Plan, spec: &Spec, args: &[&[u8]]) -> bool {
        if spec.has(EXCLUSIVE) && plan.locks.scope < Scope::Layout {
            return false;
        }
        if spec.has(REACHES) && plan.locks.scope == Scope::SharedReads {
            // A script may write every key that its batch holds.
            if !held.keys.upgrade(&mut LockSet::default()) {
                return false;
            }
            plan.locks.raise(Scope::Keys);
        }

        let mut hashes = Vec::new();
        spec.key_positions(args, &mut |at| hashes.push(key_hash(args[at])));
        if plan.locks.scope == Scope::SharedReads && only_reads(spec) {
            hashes.iter().all(|hash| held.keys.try_share(lock_of(*hash)))
        } else {
            held.keys.try_add_keys(&mut hashes, 0)
        }
    }

    /// Blocks until it has the locks of `plan`. Ten times a second it asks `keeps_waiting`, and otherwise returns `None`.
    #[doc(hidden)]
    pub fn hold_while<'d>(
        &'d self,
        plan: &mut Plan,
        keeps_waiting: &mut dyn FnMut() -> bool,
    ) -> Option<KeyLocks<'d, E>> {
        loop {
            let claims = plan.locks.claims(&self.locks);
            if !self.locks.try_acquire(&claims) && !self.locks.acquire(&claims, keeps_waiting) {
                return None;
            }
            if let Some(held) = self.complete(HeldKeys::new(self, claims), &mut plan.locks) {
                return Some(held);
            }
        }
    }

    /// Blocks until it has the locks of `plan`.
    pub(in crate::command::db) fn lock<'d>(&'d self, plan: &mut Plan) -> KeyLocks<'d, E> {
        self.hold_while(plan, &mut || true).expect("it never gives up")
    }

    /// Returns whether nobody holds or awaits the lock of a key at this moment.
    pub(in crate::command::db) fn is_free(&self, key: &[u8]) -> bool {
        self.locks.is_free(Claim::exclusive(self.lock_of(key)))
    }

    /// Returns whether a batch holds or awaits the lock of all keys at this moment.
    pub(in crate::command::db) fn is_all_locked(&self) -> bool {
        !self.locks.is_free(Claim::new(WHOLE, true))
    }

    /// Blocks until it has all keys and the layout.
    pub(in crate::command::db) fn lock_exclusive(&self) -> KeyLocks<'_, E> {
        let mut plan = Plan::new();
        plan.locks.raise(Scope::Layout);
        self.lock(&mut plan)
    }

    /// Returns a ticket for the locks of `plan`, and clears the plan.
    #[doc(hidden)]
    pub fn ticket(&self, plan: &mut Plan) -> Ticket<E> {
        let locks = std::mem::take(&mut plan.locks);
        plan.clear();
        Ticket { table: self.locks.clone(), locks, request: None }
    }

    /// As [`try_hold`](Self::try_hold), for a task whose turn has come. It has planned its requests again, and `plan` gets back the locks
    /// that earlier attempts have added.
    #[doc(hidden)]
    pub fn redeem<'d>(&'d self, mut ticket: Ticket<E>, plan: &mut Plan) -> Option<KeyLocks<'d, E>> {
        plan.locks.raise(ticket.locks.scope);
        plan.locks.attempts = ticket.locks.attempts;
        if ticket.locks.written != plan.locks.written {
            plan.locks.written.append(&mut ticket.locks.written);
        }

        let is_valid = Arc::ptr_eq(&ticket.table, &self.locks);
        planted!(self, "cmd_lock_jumps_queue" => let is_valid = false);
        let granted = ticket.request.take_if(|_| is_valid).and_then(|request| self.locks.pick_up(request));
        drop(ticket);
        let is_enough = |keys: &HeldKeys<'_, E>| plan.locks.claims(&self.locks).iter().all(|claim| keys.covers(*claim));
        match granted.map(|claims| HeldKeys::new(self, Claims::Listed(claims))).filter(is_enough) {
            Some(keys) => self.complete(keys, &mut plan.locks),
            None => self.try_hold(plan),
        }
    }

    /// Adds the locks for blocked clients, and that of the layout. If one is taken, `locks` has it for the next attempt.
    #[inline]
    fn complete<'d>(&'d self, mut keys: HeldKeys<'d, E>, locks: &mut LockSet) -> Option<KeyLocks<'d, E>> {
        if !keys.try_add_targets(&mut locks.written) {
            return None;
        }
        let access = match locks.scope {
            Scope::Layout => Access::Exclusive(self.state.write()),
            _ => Access::Shared(self.state.read()),
        };
        Some(KeyLocks { access, keys })
    }
}

impl<E: Env> Batch<'_, E> {
    /// Sets the time of the next commands. `now_us` returns the microseconds since 1970. With `may_reach` the commands may use keys that
    /// they do not name.
    #[doc(hidden)]
    #[inline]
    pub fn read_clock(&mut self, may_reach: bool, now_us: &dyn Fn() -> u64) {
        if may_reach {
            self.locks.keys.listener = Some(self.databases.releases.listen());
        }
        let now_us = now_us();
        self.context.now_ms = now_us / 1000;
        self.micros = (now_us % 1000) as u16;
    }
}
