//! Lock checker: verifies mutual exclusion, and that every failed lock request has a cause.
//!
//! Clients report when they request a lock, when they get it or not, and when they start to release it. Between a call
//! and its answer the state is unknown. So each transaction has locks that it **holds** (they were granted, and their
//! release has not begun) and locks that it **may hold** (from the call until the release has ended).
//!
//! **Invariant.**
//! - Two transactions never hold a key at once, unless both hold it shared.
//! - A transaction that timed out waited for a key that another one may have held, or waited for, meanwhile.
//! - A transaction that was refused because of a deadlock was in a cycle of waiting transactions.
//! - No lock request times out in a cycle that has persisted, because deadlocks are detected immediately.
//! - Once all transactions have ended, every key is free (checked by `profile/engine/attempt.rs`).
//!
//! **Tripped by** `txn_lock_not_taken`, `txn_upgrade_ignores_readers`, `txn_deadlock_unseen`,
//! `txn_rollback_keeps_lock`.

use super::history::Time;
use crate::check::value::KeyId;
use std::collections::{BTreeMap, BTreeSet};

/// A timeout counts as a missed deadlock if every transaction in the wait cycle has been blocked this long.
const STALLED_NS: u64 = 400_000_000;

/// How a key is locked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mode {
    /// Shared with others.
    Shared,
    /// Exclusive.
    Exclusive,
}

/// The result of a lock request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The lock was granted.
    Given,
    /// The request timed out.
    TimedOut,
    /// The request would close a cycle of waiting transactions.
    Deadlock,
    /// The request failed for another reason, and may still have acquired the lock.
    Failed,
}

/// A locking violation. Shrinking preserves the variant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Two transactions hold conflicting locks on a key.
    TwoHolders(String),
    /// A request failed without the contention that would justify it.
    Refused(String),
    /// A deadlock that was not detected.
    Missed(String),
}

/// A period in which a transaction may have held a key, or waited for it.
#[derive(Clone, Copy, Debug)]
struct Interval {
    key: KeyId,
    until: Option<Time>,
}

impl Interval {
    fn was_active_since(&self, since: Time) -> bool {
        self.until.is_none_or(|until| until >= since)
    }
}

#[derive(Clone, Copy, Debug)]
struct Request {
    key: KeyId,
    mode: Mode,
    since: Time,
    since_ns: u64,
}

#[derive(Clone, Debug, Default)]
struct Transaction {
    held: BTreeMap<KeyId, Mode>,
    call: Option<Request>,
    maybe_held: Vec<Interval>,
    waited: Vec<Interval>,
}

/// The lock state of every transaction since the database was opened, by transaction ID.
#[derive(Clone, Debug, Default)]
pub struct Locks(BTreeMap<u64, Transaction>);

impl Locks {
    /// Records that transaction `txn_id` requests a lock.
    pub fn called(&mut self, txn_id: u64, key: KeyId, mode: Mode, since: Time, since_ns: u64) {
        let state = self.0.entry(txn_id).or_default();
        state.call = Some(Request { key, mode, since, since_ns });
        state.maybe_held.push(Interval { key, until: None });
        state.waited.push(Interval { key, until: None });
    }

    /// Records and checks the result of the transaction's pending request.
    ///
    /// # Errors
    /// The result violates the invariant.
    pub fn answered(&mut self, txn_id: u64, answer: Answer, now: Time, now_ns: u64) -> Result<(), Fault> {
        let Some(call) = self.0.get(&txn_id).and_then(|state| state.call) else { return Ok(()) };
        let verdict = match answer {
            Answer::Given => self.check_grant(txn_id, call),
            Answer::TimedOut => self.check_timeout(txn_id, call, now_ns),
            Answer::Deadlock => self.check_deadlock(txn_id, call),
            Answer::Failed => Ok(()),
        };

        let state = self.0.entry(txn_id).or_default();
        state.call = None;
        for waited in state.waited.iter_mut().filter(|waited| waited.until.is_none()) {
            waited.until = Some(now);
        }

        if answer == Answer::Given {
            let held = state.held.entry(call.key).or_insert(call.mode);
            *held = call.mode.max(*held);
        } else if answer != Answer::Failed
            && let Some(last) = state.maybe_held.last_mut()
        {
            last.until = Some(now);
        }
        verdict
    }

    /// Records that the transaction starts to release all locks except `kept`.
    pub fn letting_go(&mut self, txn_id: u64, kept: &BTreeMap<KeyId, Mode>) {
        if let Some(state) = self.0.get_mut(&txn_id) {
            state.held = kept.clone();
        }
    }

    /// Records that the transaction has finished releasing its locks.
    pub fn release(&mut self, txn_id: u64, now: Time) {
        if let Some(state) = self.0.get_mut(&txn_id) {
            let held = &state.held;
            let released = state
                .maybe_held
                .iter_mut()
                .filter(|interval| interval.until.is_none() && !held.contains_key(&interval.key));
            for interval in released {
                interval.until = Some(now);
            }
        }
    }

    /// Returns the locks that the transaction holds.
    pub fn held(&self, txn_id: u64) -> BTreeMap<KeyId, Mode> {
        self.0.get(&txn_id).map(|state| state.held.clone()).unwrap_or_default()
    }

    fn check_grant(&self, txn_id: u64, call: Request) -> Result<(), Fault> {
        let other = self.0.iter().find(|(other, txn)| {
            let held = txn.held.get(&call.key).copied();
            **other != txn_id && held.is_some_and(|held| held.max(call.mode) == Mode::Exclusive)
        });
        other.map_or(Ok(()), |(other, txn)| {
            let held = txn.held[&call.key];
            Err(Fault::TwoHolders(format!(
                "transaction {txn_id} locked key {} as {:?} while transaction {other} held it as {held:?}",
                call.key, call.mode
            )))
        })
    }

    fn check_timeout(&self, txn_id: u64, call: Request, now_ns: u64) -> Result<(), Fault> {
        let conflicts = |interval: &Interval| interval.key == call.key && interval.was_active_since(call.since);
        let others = self.0.iter().filter(|(other, _)| **other != txn_id);
        if !others.flat_map(|(_, txn)| txn.maybe_held.iter().chain(&txn.waited)).any(conflicts) {
            return Err(Fault::Refused(format!(
                "transaction {txn_id} timed out on an uncontended lock; key {}",
                call.key
            )));
        }

        let stalled = |txn: &Transaction| txn.call.filter(|call| now_ns.saturating_sub(call.since_ns) > STALLED_NS);
        let blockers = |waiter: u64| -> Vec<u64> {
            let Some(call) = self.0.get(&waiter).and_then(stalled) else { return Vec::new() };
            let holds = |txn: &Transaction| {
                txn.held.get(&call.key).is_some_and(|held| held.max(&call.mode) == &Mode::Exclusive)
            };
            self.0.iter().filter(|(other, txn)| **other != waiter && holds(txn)).map(|(other, _)| *other).collect()
        };

        match in_wait_cycle(txn_id, blockers) {
            false => Ok(()),
            true => Err(Fault::Missed(format!(
                "transaction {txn_id} timed out on key {} in a long-standing deadlock that was not detected",
                call.key
            ))),
        }
    }

    fn check_deadlock(&self, txn_id: u64, call: Request) -> Result<(), Fault> {
        let blockers = |waiter: u64| -> Vec<u64> {
            let Some(state) = self.0.get(&waiter) else { return Vec::new() };
            let wanted = state.waited.iter().filter(|waited| waited.was_active_since(call.since));
            let wanted: BTreeSet<KeyId> = wanted.map(|waited| waited.key).collect();
            let may_block = |txn: &Transaction| {
                let mut all = txn.maybe_held.iter().chain(&txn.waited);
                all.any(|interval| wanted.contains(&interval.key) && interval.was_active_since(call.since))
            };
            self.0.iter().filter(|(other, txn)| **other != waiter && may_block(txn)).map(|(other, _)| *other).collect()
        };

        match in_wait_cycle(txn_id, blockers) {
            true => Ok(()),
            false => Err(Fault::Refused(format!(
                "transaction {txn_id} got a deadlock error on key {}, but was not part of a wait cycle",
                call.key
            ))),
        }
    }
}

/// Returns whether `txn_id` is part of a cycle in the wait-for graph.
fn in_wait_cycle(txn_id: u64, blockers: impl Fn(u64) -> Vec<u64>) -> bool {
    let mut seen = BTreeSet::new();
    let mut next = vec![txn_id];
    while let Some(waiter) = next.pop() {
        for blocker in blockers(waiter) {
            if blocker == txn_id {
                return true;
            }
            if seen.insert(blocker) {
                next.push(blocker);
            }
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    const LATE_NS: u64 = 2 * STALLED_NS;

    fn grant(locks: &mut Locks, txn_id: u64, key: KeyId, mode: Mode, at: Time) -> Result<(), Fault> {
        locks.called(txn_id, key, mode, at, 0);
        locks.answered(txn_id, Answer::Given, at, 0)
    }

    #[test]
    fn shared_locks_coexist_and_exclusive_locks_do_not() {
        let mut locks = Locks::default();
        assert_eq!(grant(&mut locks, 1, 7, Mode::Shared, 1), Ok(()));
        assert_eq!(grant(&mut locks, 2, 7, Mode::Shared, 2), Ok(()));
        assert!(matches!(grant(&mut locks, 1, 7, Mode::Exclusive, 3), Err(Fault::TwoHolders(_))));
        assert!(matches!(grant(&mut locks, 3, 7, Mode::Shared, 4), Err(Fault::TwoHolders(_))));
        // Once a transaction starts to release its locks, another may acquire them.
        for txn_id in [1, 2, 3] {
            locks.letting_go(txn_id, &BTreeMap::new());
        }
        assert_eq!(grant(&mut locks, 4, 7, Mode::Exclusive, 5), Ok(()));
    }

    #[test]
    fn a_lock_failure_requires_contention() {
        let mut locks = Locks::default();
        locks.called(1, 7, Mode::Exclusive, 1, 0);
        assert!(matches!(locks.answered(1, Answer::TimedOut, 2, 0), Err(Fault::Refused(_))));
        assert_eq!(grant(&mut locks, 2, 7, Mode::Exclusive, 3), Ok(()));
        locks.called(1, 7, Mode::Exclusive, 4, 0);
        assert_eq!(locks.answered(1, Answer::TimedOut, 5, 0), Ok(()));
        locks.called(1, 7, Mode::Exclusive, 6, 0);
        assert!(matches!(locks.answered(1, Answer::Deadlock, 7, 0), Err(Fault::Refused(_))));
        locks.letting_go(2, &BTreeMap::new());
        locks.release(2, 8);
        locks.called(1, 7, Mode::Exclusive, 9, 0);
        assert!(matches!(locks.answered(1, Answer::TimedOut, 10, 0), Err(Fault::Refused(_))));
    }

    #[test]
    fn a_wait_cycle_must_be_reported_as_a_deadlock() {
        let mut locks = Locks::default();
        assert_eq!(grant(&mut locks, 1, 7, Mode::Exclusive, 1), Ok(()));
        assert_eq!(grant(&mut locks, 2, 8, Mode::Exclusive, 2), Ok(()));
        locks.called(1, 8, Mode::Exclusive, 3, 0);
        locks.called(2, 7, Mode::Exclusive, 4, 0);
        let mut missed = locks.clone();
        assert_eq!(locks.answered(2, Answer::Deadlock, 5, 0), Ok(()));
        assert!(matches!(missed.answered(1, Answer::TimedOut, 6, LATE_NS), Err(Fault::Missed(_))));
    }
}
