//! [`Reservations`] keep a transaction that conflicts repeatedly from starving.
//!
//! Before its next attempt, such a transaction reserves the keys that it read. Commits that write one of them wait
//! until the attempt has ended, and all others proceed. Validation is unchanged, so isolation never depends on this.
//!
//! - Reservations are stored under the commit queue's lock. A commit is therefore either queued before a reservation
//!   starts, and then visible to the attempt, or it sees the reservation.
//! - Overlapping reservations take turns, oldest first. Commits that one of them held up go before the next.
//! - A transaction that has a reservation waits only for older ones, so they cannot form a cycle.
//! - The application can still form one, because a closure may wait for a writer. Each reservation therefore has a
//!   deadline, at which a waiter revokes it.
//!
//! **Invariant:** a reservation delays a commit for a bounded time, and never fails a plain write. **Checked by**
//! `a_closure_can_wait_for_a_conflicting_writer`.

use super::held_locks::HeldLocks;
use super::read_set::ReadSet;
use super::recent_commits::WrittenKeys;
use crate::lsm::core::commit::CommitQueue;
use crate::lsm::core::state::Core;
use crate::lsm::data::batch::WriteBatch;
use aidb_env::planted;
use aidb_env::{Condvar, Mono, MutexGuard, ThreadMark};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The keys that one attempt reserves.
pub(in crate::lsm) struct ReservedKeys {
    /// The transaction's number. Lower ones are older.
    number: u64,
    keys: ReadSet,
    is_revoked: AtomicBool,
    /// Signaled when the reservation starts, ends or is removed. Used with the commit queue's lock.
    changed: Condvar,
}

impl ReservedKeys {
    pub(in crate::lsm) fn new(number: u64, keys: ReadSet) -> Arc<Self> {
        Arc::new(ReservedKeys { number, keys, is_revoked: AtomicBool::new(false), changed: Condvar::default() })
    }

    pub(in crate::lsm) fn is_revoked(&self) -> bool {
        self.is_revoked.load(Ordering::Relaxed)
    }

    fn is_written_by(&self, batch: &WriteBatch) -> bool {
        batch.iter().any(|operation| self.keys.find(WrittenKeys::by(&operation)).is_some())
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Phase {
    Queued,
    Active { deadline: Mono },
    Ended,
}

struct Slot {
    reserved: Arc<ReservedKeys>,
    phase: Phase,
    waiting_commits: usize,
}

/// The reservations of an engine, oldest first.
pub(in crate::lsm) struct Reservations(Vec<Slot>);

impl Reservations {
    pub(in crate::lsm) fn new() -> Self {
        Reservations(Vec::new())
    }

    pub(in crate::lsm) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn find(&mut self, reserved: &Arc<ReservedKeys>) -> Option<&mut Slot> {
        self.0.iter_mut().find(|slot| Arc::ptr_eq(&slot.reserved, reserved))
    }

    /// Returns a reservation that has to end before `reserved` can start. It prefers the next older one, so that
    /// waiters form a chain and each turn wakes only the next.
    fn ahead_of(&self, reserved: &ReservedKeys) -> Option<&Slot> {
        let (older, others) = self.0.split_at(self.0.partition_point(|slot| slot.reserved.number < reserved.number));
        let started = others.iter().filter(|slot| slot.phase != Phase::Queued);
        older.iter().rev().chain(started).find(|slot| slot.reserved.keys.overlaps(&reserved.keys))
    }

    /// Returns an active reservation with a number below `before` that holds up `batch`.
    fn blocking(&mut self, batch: &WriteBatch, before: u64) -> Option<&mut Slot> {
        let mut active = self.0.iter_mut().filter(|slot| matches!(slot.phase, Phase::Active { .. }));
        active.find(|slot| slot.reserved.number < before && slot.reserved.is_written_by(batch))
    }

    /// Ends `reserved`, and removes it unless commits have yet to wake up from it.
    fn end(&mut self, reserved: &Arc<ReservedKeys>) {
        let Some(at) = self.0.iter().position(|slot| Arc::ptr_eq(&slot.reserved, reserved)) else { return };
        let previous = std::mem::replace(&mut self.0[at].phase, Phase::Ended);
        if self.0[at].waiting_commits == 0 {
            self.0.remove(at);
        } else if previous == Phase::Ended {
            return;
        }
        reserved.changed.notify_all();
    }
}

/// Ends a reservation when it is dropped, which must happen on the thread that acquired it.
pub(in crate::lsm) struct ReservationGuard<'a> {
    core: &'a Core,
    reserved: Arc<ReservedKeys>,
    _mark: ThreadMark,
}

impl Drop for ReservationGuard<'_> {
    fn drop(&mut self) {
        self.core.queue.lock().reservations.end(&self.reserved);
    }
}

/// What a transaction holds until its commit is visible.
pub(in crate::lsm) struct Committer<'a> {
    pub(in crate::lsm) locks: Option<HeldLocks>,
    pub(in crate::lsm) reservation: Option<ReservationGuard<'a>>,
    /// Whether a conflict leads to another attempt, instead of being returned to the application.
    pub(in crate::lsm) is_retried: bool,
}

impl Committer<'_> {
    /// Makes sure that a wait does not cause lock timeouts in other transactions. Returns how long it may last.
    fn prepare_to_wait(&mut self) -> Option<Duration> {
        if self.is_retried {
            // Validation also covers locked reads, so this risks only a conflict.
            self.locks = None;
        }
        self.locks.as_ref().map(|locks| locks.timeout() / 2)
    }
}

impl Core {
    /// Waits for its turn, and reserves the keys for at most `duration`. All earlier commits are then visible.
    pub(in crate::lsm) fn reserve(&self, reserved: Arc<ReservedKeys>, duration: Duration) -> ReservationGuard<'_> {
        let guard = ReservationGuard { core: self, reserved, _mark: ThreadMark::set(self.reserving_mark()) };
        let reserved = &guard.reserved;
        let mut queue = self.queue.lock();
        let slots = &mut queue.reservations.0;
        let at = slots.partition_point(|slot| slot.reserved.number <= reserved.number);
        slots.insert(at, Slot { reserved: Arc::clone(reserved), phase: Phase::Queued, waiting_commits: 0 });
        while let Some(slot) = queue.reservations.ahead_of(reserved) {
            let ahead = Arc::clone(&slot.reserved);
            if let Phase::Active { .. } = slot.phase {
                self.wait_for_end(&mut queue, &ahead, None);
            } else {
                ahead.changed.wait(&mut queue);
            }
        }

        let deadline = self.env.now().after(duration);
        queue.reservations.find(reserved).expect("queued above").phase = Phase::Active { deadline };
        drop(queue);
        // Queued reservations have to learn the deadline.
        reserved.changed.notify_all();

        self.counters.transaction_reservations.add(1);
        self.run_as_leader(|_| ());
        guard
    }

    /// Waits until `batch` may join the commit queue.
    #[cold]
    #[inline(never)]
    pub(in crate::lsm) fn wait_for_reservations(
        &self,
        queue: &mut MutexGuard<'_, CommitQueue>,
        batch: &WriteBatch,
        mut committer: Option<&mut Committer<'_>>,
    ) {
        planted!("txn_reservation_ignored" => return);
        let before = match committer.as_ref().and_then(|committer| committer.reservation.as_ref()) {
            Some(own) => own.reserved.number,
            // A closure that draws an ID or opens a map would be waiting for itself.
            None if ThreadMark::is_set(self.reserving_mark()) => return,
            None => self.locks.number(),
        };

        let arrived = self.env.now();
        while let Some(slot) = queue.reservations.blocking(batch, before) {
            slot.waiting_commits += 1;
            let reserved = Arc::clone(&slot.reserved);
            let wait_max = committer.as_mut().and_then(|committer| committer.prepare_to_wait());
            self.wait_for_end(queue, &reserved, wait_max.map(|wait| arrived.after(wait)));

            queue.reservations.find(&reserved).expect("kept while commits wait").waiting_commits -= 1;
            queue.reservations.end(&reserved);
        }
    }

    /// Waits while `reserved` is active. Revokes it at its deadline or at `limit`, whichever comes first.
    fn wait_for_end(&self, queue: &mut MutexGuard<'_, CommitQueue>, reserved: &Arc<ReservedKeys>, limit: Option<Mono>) {
        while let Some(Phase::Active { deadline }) = queue.reservations.find(reserved).map(|slot| slot.phase) {
            let remaining = limit.map_or(deadline, |limit| limit.min(deadline)).since(self.env.now());
            if remaining.is_zero() {
                reserved.is_revoked.store(true, Ordering::Relaxed);
                queue.reservations.end(reserved);
            } else {
                reserved.changed.wait_for(queue, remaining);
            }
        }
    }

    /// Returns the mark of threads that hold a reservation in this engine.
    fn reserving_mark(&self) -> usize {
        Arc::as_ptr(&self.identity).addr()
    }
}
