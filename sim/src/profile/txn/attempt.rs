//! One attempt at a transaction: runs the step's operations, and stores its own writes and its reads of others' writes.
//!
//! Reads of the transaction's own writes are checked immediately, and other reads are left to the checkers. Reads from
//! a failed attempt are still checked, against its snapshot or, if made under a lock, against the state at the time of
//! the call.
//!
//! **Every conflict has a cause:** either a commit since the transaction began wrote a key that it accessed without a
//! lock, or a writer that ignores locks changed a key that it locked and read.

use super::opened::Opened;
use super::workload::{Act, Lock, Manner, is_account};
use super::{Shared, State};
use crate::SimEnv;
use crate::check::bank;
use crate::check::history::{Commit, Ending, Sight, Time};
use crate::check::locks::{Answer, Fault, Mode};
use crate::check::txn_history::{Txn, TxnEnd};
use crate::check::value::{KeyId, Stamp, StepId, VALUE_BYTES_MIN, encode};
use crate::profile::engine::workload::{Level, Scan, Walk};
use crate::profile::walk::{Walker, bounds};
use aidb::ErrorKind;
use aidb::env::Env;
use aidb::lsm::{Savepoint, Transaction, TransactionOptions};
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

/// Why an attempt ended early.
pub(super) enum Aborted {
    /// A conflict with another transaction.
    Conflict,
    /// Any other error.
    Failed,
}

/// A savepoint, and the tracking state to restore when rolling back to it.
struct SavepointState {
    savepoint: Savepoint,
    write_count: usize,
    locked: usize,
    held: BTreeMap<KeyId, Mode>,
}

/// A read under a lock.
struct LockedRead {
    called: Time,
    sight: Sight,
}

/// Everything that the attempt has read and written so far.
#[derive(Default)]
struct Accesses {
    /// The transaction's own writes, in order.
    writes: Vec<(KeyId, Option<Stamp>)>,
    /// For each range delete, the indexes of its entries in `writes`.
    ranges: Vec<Range<usize>>,
    savepoints: Vec<SavepointState>,
    reads: Vec<Sight>,
    locked: Vec<LockedRead>,
    /// Every range read without a lock.
    unlocked_ranges: Vec<(KeyId, KeyId)>,
    /// Full scans whose balances can be checked only after a successful commit.
    whole: Vec<Vec<(KeyId, Stamp)>>,
}

/// A running transaction.
pub(super) struct Attempt<'a> {
    env: &'a SimEnv,
    opened: &'a Opened,
    shared: &'a Shared,
    id: StepId,
    number: u64,
    pessimistic: bool,
    /// `None` after commit or rollback.
    txn: Option<Transaction<SimEnv>>,
    begun: Time,
    /// The history index of the snapshot's view.
    view: usize,
    accesses: Accesses,
    /// The number of values that the step has written so far, in all attempts.
    written: &'a mut u32,
}

impl<'a> Attempt<'a> {
    pub(super) fn begin(
        env: &'a SimEnv,
        opened: &'a Opened,
        shared: &'a Shared,
        (id, manner): (StepId, Manner),
        written: &'a mut u32,
    ) -> Attempt<'a> {
        let mut options = TransactionOptions::default();
        if let Manner::Pessimistic { timeout_us } = manner {
            options.pessimistic = true;
            options.lock_timeout = Duration::from_micros(timeout_us.into());
        }

        let begun = shared.tick();
        let txn = opened.engine.transaction(options);
        let view = shared.view(id, begun, Some(txn.seq().0));
        let number = shared.with(|state| {
            state.own.txns_started += 1;
            state.own.txns_started
        });
        let pessimistic = options.pessimistic;
        let accesses = Accesses::default();
        Attempt { env, opened, shared, id, number, pessimistic, txn: Some(txn), begun, view, accesses, written }
    }

    pub(super) fn act(&mut self, act: &Act) -> Result<(), Aborted> {
        let count = self.shared.keys().count();
        match act {
            Act::Get { key, lock } => {
                self.get(*key, *lock)?;
            }
            Act::Scan(scan) => {
                let range = (scan.start.min(count), scan.end.min(count));
                for part in self.opened.parts(range) {
                    self.walk(scan, part);
                }
            }
            Act::Put { key, bytes } if !is_account(*key) => self.write(*key, Some(*bytes))?,
            Act::Delete { key, as_range: true } if !is_account(*key) => self.delete_range((*key, key + 1))?,
            Act::Delete { key, .. } if !is_account(*key) => self.write(*key, None)?,
            Act::Move { from, to, amount } if is_account(*from) && is_account(*to) && from != to => {
                let from_balance = self.amount(*from)?;
                let to_balance = self.amount(*to)?;
                self.set_balance(*from, from_balance - i64::from(*amount))?;
                self.set_balance(*to, to_balance + i64::from(*amount))?;
            }
            Act::Collect { start, end, into, back, clear } if is_account(*into) => {
                let range = (*start.min(&count), *end.min(&count));
                let found = self.all(range, *back)?;
                let inside = (*start..*end).contains(into);
                let mut sum = if inside { 0 } else { self.amount(*into)? };
                for (key, stamp) in found.into_iter().filter(|(key, _)| is_account(*key)) {
                    sum += self.balance_of(key, stamp);
                    if !clear {
                        self.write(key, None)?;
                    }
                }

                if *clear {
                    self.delete_range(range)?;
                }
                self.set_balance(*into, sum)?;
            }
            Act::Settle { key, back } if is_account(*key) => {
                let found = self.all((0, count), *back)?;
                let others = found.into_iter().filter(|(other, _)| other != key);
                let sum: i64 = others.map(|(key, stamp)| self.balance_of(key, stamp)).sum();
                self.set_balance(*key, -sum)?;
            }
            Act::Savepoint => self.set_savepoint(),
            Act::RollBack { to } => self.roll_back(*to)?,
            Act::Sleep { us } => self.env.sleep(Duration::from_micros((*us).into())),
            _ => {}
        }
        Ok(())
    }

    /// Classifies a failed call, and records the error unless it is a conflict.
    fn abort_reason(&self, what: &str, error: &aidb::Error) -> Aborted {
        if error.is_retryable() {
            return Aborted::Conflict;
        }
        self.shared.record_error(|| format!("{what} in step {}", self.id), error);
        Aborted::Failed
    }

    /// Runs a call that may lock `key`, and reports the result to the lock checker.
    fn with_lock<T>(
        &mut self,
        key: KeyId,
        mode: Mode,
        call: impl FnOnce(&mut Transaction<SimEnv>) -> aidb::Result<T>,
    ) -> aidb::Result<T> {
        let txn_id = self.number;
        let held = self.shared.with(|state| state.own.locks.held(txn_id).get(&key).copied());
        let requests_lock = self.pessimistic && held < Some(mode);
        if requests_lock {
            let now_ns = self.env.now().0;
            self.shared.with(|state| state.own.locks.called(txn_id, key, mode, state.history.tick(), now_ns));
        }

        let result = call(self.txn.as_mut().expect("the transaction is active"));
        if requests_lock {
            let answer = match result.as_ref().map_err(aidb::Error::kind) {
                Ok(_) => Answer::Given,
                Err(ErrorKind::TimedOut) => Answer::TimedOut,
                Err(ErrorKind::Deadlock) => Answer::Deadlock,
                Err(_) => Answer::Failed,
            };

            let now_ns = self.env.now().0;
            let verdict =
                self.shared.with(|state| state.own.locks.answered(txn_id, answer, state.history.tick(), now_ns));
            if let Err(fault) = verdict {
                let (kind, message) = match fault {
                    Fault::TwoHolders(message) => ("two-holders", message),
                    Fault::Refused(message) => ("refused-lock", message),
                    Fault::Missed(message) => ("deadlock-missed", message),
                };
                self.shared.fail(kind, format!("step {}: {message}", self.id));
            }
        }
        result
    }

    fn get(&mut self, key: KeyId, lock: Lock) -> Result<Option<Stamp>, Aborted> {
        let shared = self.shared;
        let keyspace = self.opened.keyspace_of(key).cloned();
        let bytes = shared.keys().bytes(key);
        let lock = if self.pessimistic { lock } else { Lock::None };
        let is_own = self.accesses.writes.iter().any(|(own, _)| *own == key);
        let was_locked = self.accesses.locked.iter().any(|read| read.sight.start == key);
        let reads_latest = !is_own && (lock != Lock::None || was_locked);
        let called = shared.tick();
        let value = match (lock, &keyspace) {
            (Lock::None, None) => self.active_txn().get(bytes),
            (Lock::None, Some(keyspace)) => self.active_txn().get_in(keyspace, bytes),
            (Lock::Share, None) => self.with_lock(key, Mode::Shared, |txn| txn.get_for_share(bytes)),
            (Lock::Share, Some(keyspace)) => {
                self.with_lock(key, Mode::Shared, |txn| txn.get_for_share_in(keyspace, bytes))
            }
            (Lock::Update, None) => self.with_lock(key, Mode::Exclusive, |txn| txn.get_for_update(bytes)),
            (Lock::Update, Some(keyspace)) => {
                self.with_lock(key, Mode::Exclusive, |txn| txn.get_for_update_in(keyspace, bytes))
            }
        };
        let value = value.map_err(|error| self.abort_reason("get", &error))?;
        let found = match value {
            Some(value) => vec![shared.entry(self.id, bytes, &value).ok_or(Aborted::Failed)?],
            None => Vec::new(),
        };
        let stamp = found.first().map(|(_, stamp)| *stamp);
        let sight = Sight { start: key, end: key + 1, found };

        if reads_latest {
            let view = shared.view(self.id, called, None);
            shared.saw(view, [sight.clone()]);
            self.accesses.locked.push(LockedRead { called, sight });
        } else {
            self.accesses.unlocked_ranges.push((key, key + 1));
            self.saw(sight);
        }
        Ok(stamp)
    }

    fn active_txn(&self) -> &Transaction<SimEnv> {
        self.txn.as_ref().expect("the transaction is active")
    }

    /// Scans a range within one keyspace and returns the entries seen.
    fn walk(&mut self, scan: &Scan, part: (KeyId, KeyId)) -> Vec<Sight> {
        self.accesses.unlocked_ranges.push(part);
        let iterator = self.opened.seen_by(self.shared, self.active_txn(), part);
        let sights = Walker { env: self.env, shared: self.shared, id: self.id, scan, range: part }.walk(iterator);
        for sight in &sights {
            self.saw(sight.clone());
        }
        sights
    }

    /// Reads an entire range, failing if the scan stops early.
    fn all(&mut self, range: (KeyId, KeyId), back: bool) -> Result<Vec<(KeyId, Stamp)>, Aborted> {
        let mut all = Vec::new();
        for part in self.opened.parts(range) {
            let sights = self.walk(&whole(part, back), part);
            let sight = sights.into_iter().find(|sight| (sight.start, sight.end) == part).ok_or(Aborted::Failed)?;
            all.extend(sight.found);
        }

        if range == (0, self.shared.keys().count()) {
            // Locked reads may be newer than the snapshot, so defer the balance check until a commit confirms that they
            // agree.
            match self.pessimistic {
                true => self.accesses.whole.push(all.clone()),
                false => {
                    self.shared.check_balance(|| format!("the transaction of step {}", self.id), all.iter().copied())
                }
            }
        }
        Ok(all)
    }

    /// Checks a read of the transaction's own writes, and records any other read.
    fn saw(&mut self, sight: Sight) {
        let own_writes: BTreeMap<KeyId, Option<Stamp>> = self.accesses.writes.iter().copied().collect();
        let mut start = sight.start;
        let mut others = Vec::new();
        for (key, written) in own_writes.range(sight.start..sight.end.max(sight.start)) {
            let found = sight.found.iter().find(|(found, _)| found == key).map(|(_, stamp)| *stamp);
            if found != *written {
                let message =
                    format!("step {} wrote {written:?} to key {key} in its transaction and read {found:?}", self.id);
                self.shared.fail("own-write", message);
            }
            others.push((start, *key));
            start = key + 1;
        }

        others.push((start, sight.end));
        for (start, end) in others.into_iter().filter(|(start, end)| start < end) {
            let found = sight.found.iter().filter(|(key, _)| (start..end).contains(key)).copied().collect();
            let sight = Sight { start, end, found };
            self.accesses.reads.push(sight.clone());
            self.shared.saw(self.view, [sight]);
        }
    }

    fn amount(&mut self, key: KeyId) -> Result<i64, Aborted> {
        let stamp = self.get(key, Lock::Update)?;
        Ok(stamp.map_or(0, |stamp| self.balance_of(key, stamp)))
    }

    fn balance_of(&self, key: KeyId, stamp: Stamp) -> i64 {
        self.shared.with(|state| state.own.amounts.get(&(key, stamp)).copied().unwrap_or(0))
    }

    /// Sets an account's balance. A zero balance deletes the key.
    fn set_balance(&mut self, key: KeyId, amount: i64) -> Result<(), Aborted> {
        if amount == 0 {
            return self.write(key, None);
        }
        self.write(key, Some(VALUE_BYTES_MIN))?;
        if let Some((key, Some(stamp))) = self.accesses.writes.last().copied() {
            self.shared.with(|state| state.own.amounts.insert((key, stamp), amount));
        }
        Ok(())
    }

    /// Puts a value of about `bytes` bytes, or deletes the key.
    fn write(&mut self, key: KeyId, bytes: Option<u32>) -> Result<(), Aborted> {
        *self.written += 1;
        // Vary the length so that each value written by this step is distinguishable.
        let stamp = bytes.map(|bytes| Stamp::put(self.id, bytes + *self.written));
        let name = self.shared.keys().bytes(key);
        let keyspace = self.opened.keyspace_of(key).cloned();
        let result =
            self.with_lock(key, Mode::Exclusive, |txn| match (keyspace, stamp.map(|stamp| encode(key, stamp))) {
                (None, Some(value)) => txn.put(name, value),
                (None, None) => txn.delete(name),
                (Some(keyspace), Some(value)) => txn.put_in(&keyspace, name, value),
                (Some(keyspace), None) => txn.delete_in(&keyspace, name),
            });
        result.map_err(|error| self.abort_reason("write", &error))?;
        self.accesses.writes.push((key, stamp));
        Ok(())
    }

    /// Deletes a key range, using one range delete per keyspace.
    fn delete_range(&mut self, range: (KeyId, KeyId)) -> Result<(), Aborted> {
        for part in self.opened.parts(range) {
            let bounds = bounds(self.shared.keys(), part);
            let txn = self.txn.as_mut().expect("the transaction is active");
            let result = match self.opened.keyspace_of(part.0) {
                None => txn.delete_range::<&[u8]>(bounds),
                Some(keyspace) => txn.delete_range_in::<&[u8]>(keyspace, bounds),
            };
            result.map_err(|error| self.abort_reason("delete_range", &error))?;
            let first = self.accesses.writes.len();
            self.accesses.writes.extend((part.0..part.1).map(|key| (key, None)));
            self.accesses.ranges.push(first..self.accesses.writes.len());
        }
        Ok(())
    }

    /// Returns the commit's operation count: one per range delete, plus one per key whose last write is not a range
    /// delete.
    fn operations(&self) -> u64 {
        let last: BTreeMap<KeyId, usize> =
            self.accesses.writes.iter().enumerate().map(|(at, (key, _))| (*key, at)).collect();
        let by_range = |at: &usize| self.accesses.ranges.iter().any(|range| range.contains(at));
        (self.accesses.ranges.len() + last.values().filter(|at| !by_range(at)).count()) as u64
    }

    fn set_savepoint(&mut self) {
        let savepoint = self.txn.as_mut().expect("the transaction is active").savepoint();
        let held = self.shared.with(|state| state.own.locks.held(self.number));
        let write_count = self.accesses.writes.len();
        let locked = self.accesses.locked.len();
        self.accesses.savepoints.push(SavepointState { savepoint, write_count, locked, held });
    }

    fn roll_back(&mut self, to: u8) -> Result<(), Aborted> {
        let Some(at) = self.accesses.savepoints.len().checked_sub(1 + usize::from(to)) else { return Ok(()) };
        self.accesses.savepoints.truncate(at + 1);
        let saved = &self.accesses.savepoints[at];
        let savepoint = saved.savepoint;
        let write_count = saved.write_count;
        let locked = saved.locked;
        self.shared.with(|state| state.own.locks.letting_go(self.number, &saved.held));
        let result = self.txn.as_mut().expect("the transaction is active").rollback_to(savepoint);
        self.release();
        result.map_err(|error| self.abort_reason("rollback_to", &error))?;
        self.accesses.writes.truncate(write_count);
        self.accesses.ranges.retain(|range| range.end <= write_count);
        self.accesses.locked.truncate(locked);
        self.accesses.whole.clear();
        Ok(())
    }

    fn release(&self) {
        self.shared.with(|state| state.own.locks.release(self.number, state.history.tick()));
    }

    /// Commits or rolls back by calling `finish`, and reports the lock release to the checker.
    fn end<T>(&mut self, finish: impl FnOnce(Transaction<SimEnv>) -> T) -> T {
        self.shared.with(|state| state.own.locks.letting_go(self.number, &BTreeMap::new()));
        let ended = finish(self.txn.take().expect("the transaction is active"));
        self.release();
        ended
    }

    /// Rolls the transaction back, explicitly if `call` is set and otherwise by dropping it.
    pub(super) fn undo(mut self, call: bool) {
        self.end(|txn| if call { txn.rollback() } else { drop(txn) });
    }

    /// Commits the transaction and records the outcome.
    pub(super) fn commit(mut self, level: Level) -> Result<(), Aborted> {
        let shared = self.shared;
        let id = self.id;
        let begun = self.begun;
        let operations = self.operations();
        let has_ranges = !self.accesses.ranges.is_empty();
        let writes: BTreeMap<KeyId, Option<Stamp>> = self.accesses.writes.drain(..).collect();
        let mut reads = std::mem::take(&mut self.accesses.reads);
        reads.extend(self.accesses.locked.iter().map(|read| read.sight.clone()));
        let index = if writes.is_empty() {
            None
        } else {
            Some(shared.commit_called(id, writes.into_iter().collect(), operations, level.promise()))
        };

        if let Some(index) = index {
            shared.with(|state| {
                let end = TxnEnd::Commit(index);
                state.own.txns.push(Txn { step: id, begun, reads: std::mem::take(&mut reads), end });
                // A range delete ignores locks.
                state.own.locked.extend((self.pessimistic && !has_ranges).then_some(index));
            });
        }

        match (self.end(|txn| txn.commit_with(level.durability())), index) {
            (Ok(info), Some(index)) => shared.commit_acknowledged(index, info.seq.0),
            (Ok(info), None) => shared.with(|state| {
                let end = TxnEnd::Read { at: state.history.tick(), seq: info.seq.0 };
                state.own.txns.push(Txn { step: id, begun, reads, end });
            }),
            (Err(error), _) if error.is_retryable() => {
                if let Some(index) = index {
                    shared.with(|state| state.history.commits[index].ending = Ending::Refused);
                }
                self.check_conflict_cause(&error);
                return Err(Aborted::Conflict);
            }
            (Err(error), index) => {
                shared.record_error(|| format!("commit in step {id}"), &error);
                if let Some(index) = index {
                    shared.commit_failed(index, &error);
                }
                return Err(Aborted::Failed);
            }
        }

        for found in self.accesses.whole.drain(..) {
            shared.check_balance(|| format!("the transaction of step {id}"), found);
        }
        Ok(())
    }

    /// Reports a violation unless a concurrent write explains the conflict.
    fn check_conflict_cause(&self, error: &aidb::Error) {
        let has_cause = self.shared.with(|state| {
            let was_read =
                |key: KeyId| self.accesses.unlocked_ranges.iter().any(|(start, end)| (*start..*end).contains(&key));
            let written = commits_since(state, self.begun).flat_map(|(_, commit)| &commit.writes);
            let has_read_conflict = written.map(|(key, _)| *key).any(was_read);
            let was_overwritten = |read: &LockedRead| {
                let unlocked = commits_since(state, read.called).filter(|(at, _)| !state.own.locked.contains(at));
                unlocked.flat_map(|(_, commit)| &commit.writes).any(|(key, _)| *key == read.sight.start)
            };
            has_read_conflict || self.accesses.locked.iter().any(was_overwritten)
        });

        if !has_cause {
            let unlocked_ranges = &self.accesses.unlocked_ranges;
            let locked: Vec<KeyId> = self.accesses.locked.iter().map(|read| read.sight.start).collect();
            let message = format!(
                "step {} requested {unlocked_ranges:?} and locked {locked:?}, but no other write explains the conflict: {error}",
                self.id
            );
            self.shared.fail("conflict-without-cause", message);
        }
    }
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        if self.txn.is_some() {
            self.end(drop);
        }
    }
}

/// Returns the commits that may have taken effect after `moment`.
fn commits_since(state: &State, moment: Time) -> impl Iterator<Item = (usize, &Commit)> {
    state.history.commits.iter().enumerate().filter(move |(_, commit)| match commit.ending {
        Ending::Acknowledged { at, .. } => at > moment,
        Ending::Unknown => true,
        Ending::Refused => false,
    })
}

/// Returns a scan that covers all of `part`.
pub(super) fn whole(part: (KeyId, KeyId), back: bool) -> Scan {
    let walk = if back { Walk::Backward } else { Walk::Forward };
    Scan { start: part.0, end: part.1, prefix: None, walk, limit: u16::MAX, pause_us: 0 }
}

impl Shared {
    /// Checks that the account balances sum to zero.
    pub(super) fn check_balance(&self, who: impl FnOnce() -> String, found: impl IntoIterator<Item = (KeyId, Stamp)>) {
        if let Err(message) = self.with(|state| bank::check(found, &state.own.amounts)) {
            self.fail("bank", format!("{} sees: {message}", who()));
        }
    }
}
