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
//! - No lock request times out in a cycle that has existed for long: a deadlock is detected at once.
//! - When all have ended, every key is free (checked by `profile/txn/process.rs`).
//!
//! **Tripped by** `txn_lock_not_taken`, `txn_upgrade_ignores_readers`, `txn_deadlock_unseen`,
//! `txn_rollback_keeps_lock`.

use super::history::Time;
use crate::check::value::KeyId;
use std::collections::{BTreeMap, BTreeSet};

/// If every transaction of a cycle has waited this long at a timeout, the deadlock was missed. In nanoseconds.
const STALLED_NS: u64 = 400_000_000;

/// How a key is locked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mode {
    /// Shared with others.
    Shared,
    /// Exclusive.
    Exclusive,
}

/// The answer to a call for a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The lock was granted.
    Given,
    /// The request timed out.
    TimedOut,
    /// The request would close a cycle of waiting transactions.
    Deadlock,
    /// Another error; the lock may be held.
    Failed,
}

/// The kinds of violation. Shrinking keeps the kind of the original failure.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Two transactions hold a key.
    TwoHolders(String),
    /// A refusal without a cause.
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
    fn reaches(&self, since: Time) -> bool {
        self.until.is_none_or(|until| until >= since)
    }
}

#[derive(Clone, Copy, Debug)]
struct Call {
    key: KeyId,
    mode: Mode,
    since: Time,
    since_ns: u64,
}

#[derive(Clone, Debug, Default)]
struct Transaction {
    held: BTreeMap<KeyId, Mode>,
    call: Option<Call>,
    may: Vec<Interval>,
    waited: Vec<Interval>,
}

/// The transactions since the database was opened, by number, and their locks.
#[derive(Clone, Debug, Default)]
pub struct Locks(BTreeMap<u64, Transaction>);

impl Locks {
    /// Records that transaction `me` requests a lock.
    pub fn called(&mut self, me: u64, key: KeyId, mode: Mode, since: Time, since_ns: u64) {
        let own = self.0.entry(me).or_default();
        own.call = Some(Call { key, mode, since, since_ns });
        own.may.push(Interval { key, until: None });
        own.waited.push(Interval { key, until: None });
    }

    /// Records the answer to the request.
    ///
    /// # Errors
    /// The answer is wrong.
    pub fn answered(&mut self, me: u64, answer: Answer, now: Time, now_ns: u64) -> Result<(), Fault> {
        let Some(call) = self.0.get(&me).and_then(|own| own.call) else { return Ok(()) };
        let verdict = match answer {
            Answer::Given => self.given(me, call),
            Answer::TimedOut => self.timed_out(me, call, now_ns),
            Answer::Deadlock => self.deadlock(me, call),
            Answer::Failed => Ok(()),
        };

        let own = self.0.entry(me).or_default();
        own.call = None;
        for waited in own.waited.iter_mut().filter(|waited| waited.until.is_none()) {
            waited.until = Some(now);
        }

        if answer == Answer::Given {
            let held = own.held.entry(call.key).or_insert(call.mode);
            *held = call.mode.max(*held);
        } else if answer != Answer::Failed
            && let Some(last) = own.may.last_mut()
        {
            last.until = Some(now);
        }
        verdict
    }

    /// Records that the transaction starts to release all locks except `kept`.
    pub fn letting_go(&mut self, me: u64, kept: &BTreeMap<KeyId, Mode>) {
        if let Some(own) = self.0.get_mut(&me) {
            own.held = kept.clone();
        }
    }

    /// Records that the release has ended.
    pub fn release(&mut self, me: u64, now: Time) {
        if let Some(own) = self.0.get_mut(&me) {
            let held = &own.held;
            let over = own.may.iter_mut().filter(|may| may.until.is_none() && !held.contains_key(&may.key));
            for may in over {
                may.until = Some(now);
            }
        }
    }

    /// Returns the locks that the transaction holds.
    pub fn held(&self, me: u64) -> BTreeMap<KeyId, Mode> {
        self.0.get(&me).map(|own| own.held.clone()).unwrap_or_default()
    }

    fn given(&self, me: u64, call: Call) -> Result<(), Fault> {
        let other = self.0.iter().find(|(other, txn)| {
            let held = txn.held.get(&call.key).copied();
            **other != me && held.is_some_and(|held| held.max(call.mode) == Mode::Exclusive)
        });
        other.map_or(Ok(()), |(other, txn)| {
            let held = txn.held[&call.key];
            Err(Fault::TwoHolders(format!(
                "transaction {me} locked key {} as {:?} while transaction {other} held it as {held:?}",
                call.key, call.mode
            )))
        })
    }

    fn timed_out(&self, me: u64, call: Call, now_ns: u64) -> Result<(), Fault> {
        let in_the_way = |interval: &Interval| interval.key == call.key && interval.reaches(call.since);
        let others = self.0.iter().filter(|(other, _)| **other != me);
        if !others.flat_map(|(_, txn)| txn.may.iter().chain(&txn.waited)).any(in_the_way) {
            return Err(Fault::Refused(format!("transaction {me} timed out on an uncontended lock; key {}", call.key)));
        }

        let stalled = |txn: &Transaction| txn.call.filter(|call| now_ns.saturating_sub(call.since_ns) > STALLED_NS);
        let blockers = |waiter: u64| -> Vec<u64> {
            let Some(call) = self.0.get(&waiter).and_then(stalled) else { return Vec::new() };
            let holds = |txn: &Transaction| {
                txn.held.get(&call.key).is_some_and(|held| held.max(&call.mode) == &Mode::Exclusive)
            };
            self.0.iter().filter(|(other, txn)| **other != waiter && holds(txn)).map(|(other, _)| *other).collect()
        };

        match in_wait_cycle(me, blockers) {
            false => Ok(()),
            true => Err(Fault::Missed(format!(
                "transaction {me} timed out on key {} in a long-standing deadlock that was not detected",
                call.key
            ))),
        }
    }

    fn deadlock(&self, me: u64, call: Call) -> Result<(), Fault> {
        let blockers = |waiter: u64| -> Vec<u64> {
            let Some(own) = self.0.get(&waiter) else { return Vec::new() };
            let wanted = own.waited.iter().filter(|waited| waited.reaches(call.since));
            let wanted: BTreeSet<KeyId> = wanted.map(|waited| waited.key).collect();
            let has = |txn: &Transaction| {
                let mut all = txn.may.iter().chain(&txn.waited);
                all.any(|interval| wanted.contains(&interval.key) && interval.reaches(call.since))
            };
            self.0.iter().filter(|(other, txn)| **other != waiter && has(txn)).map(|(other, _)| *other).collect()
        };

        match in_wait_cycle(me, blockers) {
            true => Ok(()),
            false => Err(Fault::Refused(format!(
                "transaction {me} got a deadlock error on key {}, but was not part of a wait cycle",
                call.key
            ))),
        }
    }
}

/// Returns whether `me` waits for itself through others.
fn in_wait_cycle(me: u64, blockers: impl Fn(u64) -> Vec<u64>) -> bool {
    let mut seen = BTreeSet::new();
    let mut next = vec![me];
    while let Some(waiter) = next.pop() {
        for blocker in blockers(waiter) {
            if blocker == me {
                return true;
            }
            if seen.insert(blocker) {
                next.push(blocker);
            }
        }
    }
    false
}

/// Aliases for the names used in the first release.
#[doc(hidden)]
impl Locks {
    pub fn let_go(&mut self, me: u64, now: Time) {
        self.release(me, now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LATE_NS: u64 = 2 * STALLED_NS;

    fn given(locks: &mut Locks, me: u64, key: KeyId, mode: Mode, at: Time) -> Result<(), Fault> {
        locks.called(me, key, mode, at, 0);
        locks.answered(me, Answer::Given, at, 0)
    }

    #[test]
    fn shared_locks_coexist_and_exclusive_locks_do_not() {
        let mut locks = Locks::default();
        assert_eq!(given(&mut locks, 1, 7, Mode::Shared, 1), Ok(()));
        assert_eq!(given(&mut locks, 2, 7, Mode::Shared, 2), Ok(()));
        assert!(matches!(given(&mut locks, 1, 7, Mode::Exclusive, 3), Err(Fault::TwoHolders(_))));
        assert!(matches!(given(&mut locks, 3, 7, Mode::Shared, 4), Err(Fault::TwoHolders(_))));
        // A transaction that has started its release may have released the lock already.
        for me in [1, 2, 3] {
            locks.letting_go(me, &BTreeMap::new());
        }
        assert_eq!(given(&mut locks, 4, 7, Mode::Exclusive, 5), Ok(()));
    }

    #[test]
    fn a_lock_failure_requires_contention() {
        let mut locks = Locks::default();
        locks.called(1, 7, Mode::Exclusive, 1, 0);
        assert!(matches!(locks.answered(1, Answer::TimedOut, 2, 0), Err(Fault::Refused(_))));
        assert_eq!(given(&mut locks, 2, 7, Mode::Exclusive, 3), Ok(()));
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
        assert_eq!(given(&mut locks, 1, 7, Mode::Exclusive, 1), Ok(()));
        assert_eq!(given(&mut locks, 2, 8, Mode::Exclusive, 2), Ok(()));
        locks.called(1, 8, Mode::Exclusive, 3, 0);
        locks.called(2, 7, Mode::Exclusive, 4, 0);
        let mut missed = locks.clone();
        assert_eq!(locks.answered(2, Answer::Deadlock, 5, 0), Ok(()));
        assert!(matches!(missed.answered(1, Answer::TimedOut, 6, LATE_NS), Err(Fault::Missed(_))));
    }
}
