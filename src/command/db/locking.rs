//! [`KeyLocks`]: the locks of a batch. A batch waits for locks in a queue, and a running command may try for more. While a command runs long,
//! batches do not wait.
//!
//! A batch acquires its locks in one order, which prevents deadlocks. A command that accesses keys it did not name tries to acquire their
//! locks while it runs ([`Reached`]), and never waits for them.
//!
//! **Long commands**, above all scripts, would block every thread that waits for one of their locks, until no thread is left to receive
//! `SCRIPT KILL`. So such a command starts again as a *long* one ([`Databases::hold_long`]). It waits until no thread is queued for a lock.
//! From then on [`Databases::hold`] returns without the locks instead of waiting.
//!
//! **Invariants:** a thread queued for a key lock holds the layout lock, and has checked under it that no long command runs. A long command
//! is counted under the exclusive layout lock. A thread that needs the databases exclusively ([`Databases::lock_exclusive`]) first waits until no
//! long command runs, and then for the layout lock, which blocks all others.

use super::{Databases, Guarded, Plan, STRIPES, State};
use crate::base::prefetch::prefetch;
use crate::env::{Condvar, Env, EnvCondvar, Mutex, MutexGuard};
use lock_api::{RwLockReadGuard, RwLockWriteGuard};
use std::sync::atomic::{AtomicUsize, Ordering};

pub(super) enum Access<'d, E: Env> {
    Shared(RwLockReadGuard<'d, E::RawRwLock, State>),
    Exclusive(RwLockWriteGuard<'d, E::RawRwLock, State>),
}

impl<E: Env> Access<'_, E> {
    pub(super) fn state(&self) -> &State {
        match self {
            Access::Shared(guard) => guard,
            Access::Exclusive(guard) => guard,
        }
    }
}

/// The locks of a plan.
pub struct KeyLocks<'d, E: Env> {
    // Fields drop in this order: stripes before the layout.
    pub(super) stripes: Vec<MutexGuard<'d, E, Guarded<E>>>,
    pub(super) access: Access<'d, E>,
    pub(super) long: Option<LongCommandGuard<'d, E>>,
}

/// Counts the long commands that run.
pub(super) struct LongCommands<E: Env> {
    running: AtomicUsize,
    /// Held to count a long command, and to wait for the exclusive layout lock.
    gate: Mutex<E, ()>,
    ended: Condvar<E>,
}

impl<E: Env> Default for LongCommands<E> {
    fn default() -> Self {
        LongCommands { running: AtomicUsize::new(0), gate: Mutex::<E, _>::new(()), ended: Condvar::<E>::default() }
    }
}

/// Counts a long command until it is dropped.
pub(super) struct LongCommandGuard<'d, E: Env>(&'d LongCommands<E>);

impl<E: Env> Drop for LongCommandGuard<'_, E> {
    fn drop(&mut self) {
        // The command's locks are free by now, and a thread that holds the gate does not wait for long commands.
        let _gate = self.0.gate.lock();
        self.0.running.fetch_sub(1, Ordering::AcqRel);
        self.0.ended.notify_all();
    }
}

impl<E: Env> Databases<E> {
    /// Returns whether a long command runs. Then do not wait for locks.
    #[inline]
    pub fn is_busy(&self) -> bool {
        self.long.running.load(Ordering::Acquire) > 0
    }

    /// Acquires the locks of `plan`, and waits for them. While a long command runs, it never waits, and returns `None` if a lock is taken.
    pub fn hold<'d>(&'d self, plan: &mut Plan) -> Option<KeyLocks<'d, E>> {
        if !self.is_busy() {
            let access = if plan.locks.exclusive { self.exclusive() } else { Some(Access::Shared(self.state.read())) };
            if let Some(access) = access.filter(|_| !self.is_busy()) {
                return self.stripes_of(plan, access, true);
            }
        }
        self.try_hold(plan)
    }

    /// Waits for the exclusive layout lock, unless a long command runs.
    fn exclusive(&self) -> Option<Access<'_, E>> {
        let _gate = self.long.gate.lock();
        (!self.is_busy()).then(|| Access::Exclusive(self.state.write()))
    }

    /// Waits until no long command runs, without blocking other threads, and acquires the exclusive layout lock.
    pub(super) fn lock_exclusive(&self) -> RwLockWriteGuard<'_, E::RawRwLock, State> {
        let mut gate = self.long.gate.lock();
        while self.is_busy() {
            self.long.ended.wait(&mut gate);
        }
        self.state.write()
    }

    /// Acquires the locks of `plan` for a long command. It lets all queued threads finish, then tries for as long as `again` returns true.
    /// After that it returns `None`.
    pub fn hold_long<'d>(&'d self, plan: &mut Plan, mut again: impl FnMut() -> bool) -> Option<KeyLocks<'d, E>> {
        let gate = self.long.gate.lock();
        // The first long command waits until no thread is queued. While it runs no thread queues, so further ones need not wait.
        let alone = if self.is_busy() { None } else { Some(self.state.write()) };
        self.long.running.fetch_add(1, Ordering::AcqRel);
        drop((alone, gate));
        let running = LongCommandGuard(&self.long);
        loop {
            if let Some(held) = self.try_hold(plan) {
                return Some(KeyLocks { long: Some(running), ..held });
            }
            if !again() {
                return None;
            }
        }
    }

    #[doc(hidden)]
    pub fn hold_free<'d>(&'d self, plan: &mut Plan) -> Option<KeyLocks<'d, E>> {
        self.try_hold(plan)
    }

    /// Acquires the locks of `plan` if all of them are free.
    pub fn try_hold<'d>(&'d self, plan: &mut Plan) -> Option<KeyLocks<'d, E>> {
        let access = if plan.locks.exclusive {
            Access::Exclusive(self.state.try_write()?)
        } else {
            Access::Shared(self.state.try_read()?)
        };
        self.stripes_of(plan, access, false)
    }

    /// Acquires the locks, and waits for them even if a long command runs.
    pub(super) fn hold_in_line<'d>(&'d self, plan: &mut Plan) -> KeyLocks<'d, E> {
        let access = if plan.locks.exclusive {
            Access::Exclusive(self.state.write())
        } else {
            Access::Shared(self.state.read())
        };
        self.stripes_of(plan, access, true).expect("it waits for every lock")
    }

    fn stripes_of<'d>(&'d self, plan: &mut Plan, access: Access<'d, E>, waits: bool) -> Option<KeyLocks<'d, E>> {
        if plan.locks.exclusive {
            plan.locks.stripes = (0..STRIPES as u16).collect();
        }
        let mut stripes = Vec::with_capacity(plan.locks.stripes.len().min(STRIPES));
        plan.locks.stripes.iter().for_each(|&stripe| prefetch(&self.stripes[usize::from(stripe)]));
        loop {
            plan.locks.stripes.sort_unstable();
            plan.locks.stripes.dedup();
            for &stripe in &plan.locks.stripes {
                let lock = &self.stripes[usize::from(stripe)].0;
                stripes.push(if waits { lock.lock() } else { lock.try_lock()? });
            }
            let missing = self.missing_targets(&stripes, &plan.locks.stripes);
            if missing.is_empty() {
                return Some(KeyLocks { stripes, access, long: None });
            }
            // Locks must be acquired in order to prevent deadlocks, so start again.
            stripes.clear();
            plan.locks.stripes.extend(missing);
        }
    }
}

/// Acquires locks for a running command.
pub(super) trait Reach {
    /// Tries to acquire a lock that is not among the `planned` ones. Returns false if another batch has it.
    fn reach(&mut self, stripe: u16, planned: &[u16]) -> bool;
}

/// The locks that a running command has acquired, ascending.
pub(super) struct Reached<'d, E: Env> {
    databases: &'d Databases<E>,
    pub(super) numbers: Vec<u16>,
    pub(super) stripes: Vec<MutexGuard<'d, E, Guarded<E>>>,
}

impl<'d, E: Env> Reached<'d, E> {
    pub(super) fn new(databases: &'d Databases<E>) -> Self {
        Reached { databases, numbers: Vec::new(), stripes: Vec::new() }
    }
}

impl<E: Env> Reach for Reached<'_, E> {
    fn reach(&mut self, stripe: u16, planned: &[u16]) -> bool {
        let mut wanted = vec![stripe];
        let mut taken = Vec::new();
        while let Some(stripe) = wanted.pop() {
            let Err(at) = self.numbers.binary_search(&stripe) else { continue };
            if planned.binary_search(&stripe).is_ok() {
                continue;
            }
            let Some(guard) = self.databases.stripes[usize::from(stripe)].0.try_lock() else {
                for stripe in taken {
                    if let Ok(at) = self.numbers.binary_search(&stripe) {
                        self.numbers.remove(at);
                        drop(self.stripes.remove(at));
                    }
                }
                return false;
            };
            // This batch may serve a client blocked on a key of this lock. That client's command may change a key of another lock.
            wanted.extend(guard.interests.targets());
            taken.push(stripe);
            self.numbers.insert(at, stripe);
            self.stripes.insert(at, guard);
        }
        true
    }
}
