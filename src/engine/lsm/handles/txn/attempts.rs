//! [`Attempts`]: the retry policy of all calls that run a transaction again after a conflict.
//!
//! The first retries use randomized exponential backoff, which gives the best throughput on a hot key. Later ones
//! [reserve](crate::lsm::core::isolation::reservations) what the previous attempt read. If that is not enough, because
//! each attempt reads other keys, they reserve the whole keyspaces.

use super::{SyncCommit, Transaction};
use crate::base::Result;
use crate::base::concat_map::ConcatMap;
use crate::lsm::config::knobs;
use crate::lsm::core::commit::CommitInfo;
use crate::lsm::core::isolation::held_locks::HeldLocks;
use crate::lsm::core::isolation::read_set::ReadSet;
use crate::lsm::core::isolation::reservations::{Committer, ReservationGuard, ReservedKeys};
use crate::lsm::core::state::Core;
use aidb_env::Mono;
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of times that a transaction closure runs.
const ATTEMPTS_MAX: u32 = 20;
/// Maximum backoff after the first attempt. It doubles with each further attempt, up to `BACKOFF_MAX`.
const BACKOFF_MIN: Duration = Duration::from_micros(100);
const BACKOFF_MAX: Duration = Duration::from_millis(20);
/// A reservation lasts this many times as long as the last attempt without one, plus a margin for scheduling delays.
const RESERVATION_FACTOR: u32 = 4;
const RESERVATION_MARGIN: Duration = Duration::from_millis(20);

/// The attempts of one call.
pub(super) struct Attempts<'a> {
    core: &'a Core,
    /// The number of the current attempt, starting at 1.
    current: u32,
    /// How many retries skip the backoff.
    immediate_retries: u32,
    starving: Option<Box<Starving<'a>>>,
}

/// The state of a call from its last attempt before the first reservation.
struct Starving<'a> {
    /// Kept across attempts, so that the transaction eventually becomes the oldest.
    number: u64,
    reads: ReadSet,
    /// When the last attempt without a reservation began, and how long it took.
    started: Mono,
    duration: Duration,
    reserved: Option<Arc<ReservedKeys>>,
    guard: Option<ReservationGuard<'a>>,
}

impl<'a> Attempts<'a> {
    pub(super) fn new(core: &'a Core) -> Self {
        Attempts { core, current: 1, immediate_retries: 0, starving: None }
    }

    pub(super) fn with_immediate_retry(self) -> Self {
        Attempts { immediate_retries: 1, ..self }
    }

    pub(super) fn has_more(&self) -> bool {
        self.current < ATTEMPTS_MAX
    }

    /// Commits the current attempt. Its reservation ends before `sync` is called.
    #[inline(never)]
    pub(super) fn commit(&mut self, transaction: Transaction, sync: SyncCommit) -> Result<CommitInfo> {
        let mut committer = Committer { locks: None, reservation: None, is_retried: self.has_more() };
        if let Some(starving) = &mut self.starving {
            starving.reads.extend(&transaction.reads.lock());
            for (tree, key, _) in transaction.held_locks.iter().concat_map(HeldLocks::reads) {
                starving.reads.note(tree, key);
            }
            committer.reservation = starving.guard.take();
        }
        transaction.commit_then(self.core.options.durability, committer, sync)
    }

    /// Waits until the next attempt can begin. The previous transaction must have been dropped.
    #[inline(never)]
    pub(super) fn prepare_retry(&mut self) {
        let core = self.core;
        let backoffs = self.current - self.immediate_retries;
        self.current = self.current.saturating_add(1);
        if self.starving.as_mut().is_some_and(|starving| starving.reserve(core)) {
            return;
        }

        if backoffs > 0 {
            let delay_max = BACKOFF_MIN.saturating_mul(1 << (backoffs - 1).min(16)).min(BACKOFF_MAX);
            core.env.sleep(Duration::from_nanos(core.env.rand_u64() % (1 + delay_max.as_nanos() as u64)));
        }
        if let Some(starving) = &mut self.starving {
            starving.started = core.env.now();
        } else if knobs::UNRESERVED_ATTEMPTS.is_reached(self.current) {
            self.starving = Some(Box::new(Starving {
                number: core.locks.number(),
                reads: ReadSet::new(usize::MAX),
                started: core.env.now(),
                duration: Duration::ZERO,
                reserved: None,
                guard: None,
            }));
        }
    }
}

impl<'a> Starving<'a> {
    /// Reserves keys for the next attempt. Returns false if it has to run without them.
    fn reserve(&mut self, core: &'a Core) -> bool {
        // The guard is still here if the attempt ended in a deadlock, for which backoff is the remedy.
        let has_deadlocked = self.guard.take().is_some();
        match self.reserved.take() {
            _ if has_deadlocked || self.reads.is_empty() => return false,
            // The closure has become slower, or it waited for a writer. Only an unreserved attempt can tell which.
            Some(previous) if previous.is_revoked() => return false,
            Some(_) => self.reads.cover_keyspaces(),
            None => self.duration = core.env.now().since(self.started),
        }

        let mut keys = ReadSet::new(usize::MAX);
        keys.extend(&self.reads);
        let reserved = self.reserved.insert(ReservedKeys::new(self.number, keys));
        self.guard = Some(core.reserve(Arc::clone(reserved), self.duration * RESERVATION_FACTOR + RESERVATION_MARGIN));
        true
    }
}
