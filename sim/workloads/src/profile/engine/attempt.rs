//! One attempt at a transaction: runs the step's operations, and stores its own writes and its reads of others' writes.
//!
//! Reads of the transaction's own writes are checked immediately, and other reads are left to the checkers. Reads from
//! a failed attempt are still checked, against its snapshot or, if made under a lock, against the state at the time of
//! the call.
//!
//! **Every conflict has a cause:** either a commit since the transaction began wrote a key that it accessed without a
//! lock, or a writer that ignores locks changed a key that it locked and read. An ingest, or a range delete that ends
//! between two keys, may conflict with anything.

use super::client::Caller;
use super::edits::{Edit, Edits};
use super::op::{Act, Change, Close, Level, Lock, Manner, Scan, Span, Walk};
use super::opened::Part;
use super::space::{Reader, Source};
use super::walk::Walker;
use super::workload::{Layout, is_account};
use super::{Shared, State, typed};
use crate::check::bank::{self, Amounts};
use crate::check::history::{Commit, Ending, Sight, Time};
use crate::check::locks::{Answer, Fault, Locks, Mode};
use crate::check::txn_history::{Txn, TxnEnd};
use crate::check::value::{KeyId, Stamp, StepId, VALUE_BYTES_MIN};
use crate::check::watches::Events;
use aidb::ErrorKind;
use aidb::lsm::{Savepoint, Transaction, TransactionOptions};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

/// What the checkers know about transactions. Only the amounts and the count outlast an open.
#[derive(Default)]
pub(super) struct TransactionHistory {
    /// The committed transactions, if the run's values are unique.
    pub(super) finished: Vec<Txn>,
    /// Indexes of the commits that locked every key they wrote.
    pub(super) locking_commits: BTreeSet<usize>,
    /// Indexes of the commits that may conflict with a read of keys that they did not write.
    pub(super) imprecise_commits: BTreeSet<usize>,
    pub(super) locks: Locks,
    /// The balance that each account value represents.
    pub(super) amounts: Amounts,
    started: u64,
}

/// Why an attempt ended early.
enum Aborted {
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
    edits: Edits,
    savepoints: Vec<SavepointState>,
    reads: Vec<Sight>,
    locked: Vec<LockedRead>,
    /// Every range read without a lock.
    unlocked_ranges: Vec<Range<KeyId>>,
    /// Full scans whose balances can be checked only after a successful commit.
    whole: Vec<Vec<(KeyId, Stamp)>>,
}

/// A running transaction.
struct Attempt<'a> {
    caller: &'a Caller<'a>,
    shared: &'a Shared,
    id: StepId,
    number: u64,
    pessimistic: bool,
    /// `None` after commit or rollback.
    txn: Option<Transaction>,
    begun: Time,
    /// The history index of the snapshot's view.
    view: usize,
    accesses: Accesses,
    /// The number of values that the step has written so far, in all attempts.
    written: &'a mut u32,
}

impl Caller<'_> {
    /// Runs `acts` in a transaction, and up to `tries` more times after a conflict.
    pub(super) fn transaction(&self, manner: Manner, acts: &[Act], close: Close, tries: u8) {
        let mut written = 0;
        for _ in 0..=tries {
            let mut attempt = Attempt::begin(self, manner, &mut written);
            let result = attempt.run(acts);
            if self.shared.failed() {
                return;
            }

            let result = result.and_then(|()| match close {
                Close::Commit(level) => attempt.commit(self.workload().level(level)),
                Close::RollBack | Close::Drop => {
                    attempt.end(|txn| if close == Close::RollBack { txn.rollback() } else { drop(txn) });
                    Ok(())
                }
            });
            if !matches!(result, Err(Aborted::Conflict)) {
                return;
            }
        }
    }

    /// Checks that every key can be locked, after all transactions have ended.
    pub(super) fn check_no_leaked_locks(&self) {
        if self.shared.with(|state| state.own.transactions.started) == 0 {
            return;
        }
        let options =
            TransactionOptions { pessimistic: true, lock_timeout: Duration::ZERO, ..TransactionOptions::default() };
        let mut txn = self.opened.engine.transaction(options);
        for key in 0..self.keys().count() {
            match self.part_of(key).space.get_locked(&mut txn, key, Lock::Update) {
                Err(error) if error.is_retryable() => {
                    let message = format!("a lock is still held after all transactions ended: {error}");
                    return self.shared.fail("lock-left", message);
                }
                Err(error) => self.shared.record_error(|| "get_for_update at the end".into(), &error),
                Ok(_) => {}
            }
        }
    }
}

impl<'a> Attempt<'a> {
    fn begin(caller: &'a Caller<'a>, manner: Manner, written: &'a mut u32) -> Attempt<'a> {
        let Caller { shared, id, .. } = *caller;
        let mut options = TransactionOptions::default();
        // The lock checker knows one lock per key.
        if let Manner::Pessimistic { timeout_us } = manner
            && caller.workload().layout() != Layout::Mirrored
        {
            options.pessimistic = true;
            options.lock_timeout = Duration::from_micros(timeout_us.into());
        }

        let begun = shared.tick();
        let txn = caller.opened.engine.transaction(options);
        let view = shared.tentative_view(id, begun, Some(txn.seq().0));
        let number = shared.with(|state| {
            state.own.transactions.started += 1;
            state.own.transactions.started
        });
        let pessimistic = options.pessimistic;
        let mut accesses = Accesses::default();
        // An indexed write reads the list of the row's entries, and the entries of other rows.
        if caller.workload().is_indexed() {
            accesses.unlocked_ranges.push(0..shared.keys().count());
        }
        Attempt { caller, shared, id, number, pessimistic, txn: Some(txn), begun, view, accesses, written }
    }

    fn act(&mut self, act: &Act) -> Result<(), Aborted> {
        let count = self.shared.keys().count();
        match *act {
            Act::Get { key, lock } => _ = self.get(key, lock)?,
            Act::GetMany(keys) => self.multi_get(&keys)?,
            Act::Contains(key) => self.contains(key)?,
            Act::Edge { key, back } => self.edge(key, back)?,
            Act::Scan(scan) => {
                for part in self.caller.opened.spaces.read_by(self.id) {
                    self.walk(part, &scan)?;
                }
            }
            Act::Change(change) => self.change(change)?,
            Act::Upgrade { key, bytes, pause_us } => {
                self.get(key, Lock::Share)?;
                self.caller.env.sleep(Duration::from_micros(pause_us.into()));
                self.change(Change::Put { key, bytes })?;
            }
            Act::Move { from, to, amount } if is_account(from) && is_account(to) && from != to => {
                let from_balance = self.amount(from)?;
                let to_balance = self.amount(to)?;
                self.set_balance(from, from_balance - i64::from(amount))?;
                self.set_balance(to, to_balance + i64::from(amount))?;
            }
            Act::Collect { start, end, into, back, clear } if is_account(into) => {
                let span = Span::half_open(start, end).resolve(self.shared.keys());
                let found = self.all(span, back)?;
                let mut sum = if span.keys().contains(&into) { 0 } else { self.amount(into)? };
                for (key, stamp) in found.into_iter().filter(|(key, _)| is_account(*key)) {
                    sum += self.balance_of(key, stamp);
                    if !clear {
                        self.write(Edit::Delete { key })?;
                    }
                }

                if clear && span.start < span.end {
                    self.write(Edit::DeleteRange(span))?;
                }
                self.set_balance(into, sum)?;
            }
            Act::Settle { key, back } if is_account(key) => {
                let found = self.all(Span::half_open(0, count), back)?;
                let others = found.into_iter().filter(|(other, _)| *other != key);
                let sum: i64 = others.map(|(key, stamp)| self.balance_of(key, stamp)).sum();
                self.set_balance(key, -sum)?;
            }
            Act::Move { .. } | Act::Collect { .. } | Act::Settle { .. } => {}
            Act::Savepoint => self.set_savepoint(),
            Act::Undone(change) => {
                self.set_savepoint();
                self.change(change)?;
                self.roll_back(0)?;
            }
            Act::RollBack { to } => self.roll_back(to)?,
            Act::Sleep { us } => self.caller.env.sleep(Duration::from_micros(us.into())),
        }
        Ok(())
    }

    /// Reads everything in some transactions of a dense run. The others keep their small read sets.
    fn read_if_dense(&mut self) -> Result<(), Aborted> {
        if !self.caller.workload().settings.is_dense || self.id.is_multiple_of(3) {
            return Ok(());
        }
        let all = Span::all(self.shared.keys());
        for walk in [Walk::Forward, Walk::Backward] {
            self.act(&Act::Scan(Scan::of(all, walk)))?;
        }
        for key in all.keys() {
            self.get(key, Lock::None)?;
        }
        Ok(())
    }

    fn run(&mut self, acts: &[Act]) -> Result<(), Aborted> {
        for act in acts {
            self.act(act)?;
            self.read_if_dense()?;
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
        call: impl FnOnce(&mut Transaction) -> aidb::Result<T>,
    ) -> aidb::Result<T> {
        let txn_id = self.number;
        let held = self.shared.with(|state| state.own.transactions.locks.held(txn_id).get(&key).copied());
        // The checker does not know the locks on index entries.
        let requests_lock = self.pessimistic && held < Some(mode) && !self.caller.workload().is_indexed();
        if requests_lock {
            let now_ns = self.caller.env.now().0;
            self.shared
                .with(|state| state.own.transactions.locks.called(txn_id, key, mode, state.history.tick(), now_ns));
        }

        let result = call(self.txn.as_mut().expect("the transaction is active"));
        if requests_lock {
            let answer = match result.as_ref().map_err(aidb::Error::kind) {
                Ok(_) => Answer::Given,
                Err(ErrorKind::TimedOut) => Answer::TimedOut,
                Err(ErrorKind::Deadlock) => Answer::Deadlock,
                Err(_) => Answer::Failed,
            };

            let now_ns = self.caller.env.now().0;
            let verdict = self
                .shared
                .with(|state| state.own.transactions.locks.answered(txn_id, answer, state.history.tick(), now_ns));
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
        let part = self.caller.part_of(key);
        let lock = match lock {
            _ if !self.pessimistic => Lock::None,
            Lock::Share if self.caller.workload().is_typed() => Lock::Update,
            lock => lock,
        };
        let is_own = self.accesses.edits.net().contains_key(&key);
        let reads_latest = !is_own && (lock != Lock::None || self.has_locked(key));

        let called = shared.tick();
        let value = match lock {
            Lock::None => self.reader(part).get(key),
            Lock::Share => self.with_lock(key, Mode::Shared, |txn| part.space.get_locked(txn, key, lock)),
            Lock::Update => self.with_lock(key, Mode::Exclusive, |txn| part.space.get_locked(txn, key, lock)),
        };
        let value = value.map_err(|error| self.abort_reason("get", &error))?;
        let sight = self.caller.point_sights(&[key], vec![value]).pop().ok_or(Aborted::Failed)?;
        let stamp = sight.found.first().map(|(_, stamp)| *stamp);

        if reads_latest {
            shared.saw(shared.tentative_view(self.id, called, None), [sight.clone()]);
            self.accesses.locked.push(LockedRead { called, sight });
        } else {
            self.saw(sight);
        }
        Ok(stamp)
    }

    /// Returns whether a plain read of `key` returns the latest value instead of the snapshot's.
    fn has_locked(&self, key: KeyId) -> bool {
        self.accesses.locked.iter().any(|read| read.sight.start == key)
    }

    fn multi_get(&mut self, keys: &[KeyId]) -> Result<(), Aborted> {
        let part = self.caller.part_of(keys[0]);
        let keys = Vec::from_iter(keys.iter().copied().filter(|key| part.keys.contains(key) && !self.has_locked(*key)));
        let values = self.reader(part).multi_get(&keys);
        let values = values.map_err(|error| self.abort_reason("multi_get", &error))?;
        for sight in self.caller.point_sights(&keys, values) {
            self.saw(sight);
        }
        Ok(())
    }

    /// Only the absence of a key can enter the history, so a present one is read as well.
    fn contains(&mut self, key: KeyId) -> Result<(), Aborted> {
        let is_present = self.reader(self.caller.part_of(key)).contains_key(key);
        if is_present.map_err(|error| self.abort_reason("contains_key", &error))? || self.has_locked(key) {
            return self.get(key, Lock::None).map(drop);
        }
        self.saw(Sight { start: key, end: key + 1, found: Vec::new() });
        Ok(())
    }

    fn edge(&mut self, key: KeyId, back: bool) -> Result<(), Aborted> {
        let part = self.caller.part_of(key);
        self.accesses.unlocked_ranges.push(part.keys.clone());
        let sight = self.caller.edge_sight(&*self.reader(part), part, back);
        self.saw(sight.map_err(|error| self.abort_reason("first or last", &error))?.ok_or(Aborted::Failed)?);
        Ok(())
    }

    fn reader(&mut self, part: &'a Part) -> Box<dyn Reader + '_> {
        let source = Source::Transaction(self.txn.as_mut().expect("the transaction is active"));
        // A locked row can be newer than the snapshot, and so than its index entries.
        let reader = match self.pessimistic || self.id.is_multiple_of(3) {
            true => part.space.reader(source),
            false => part.space.index_reader(source),
        };
        reader.expect("a view of a transaction reads nothing yet")
    }

    /// Scans the keys of `scan` that are in `part`, and returns the entries seen.
    fn walk(&mut self, part: &'a Part, scan: &Scan) -> Result<Vec<Sight>, Aborted> {
        let span = scan.span.resolve(self.shared.keys()).within(part.keys.clone());
        if span.start == span.end {
            return Ok(Vec::new());
        }
        // A range delete of the key below also covers the gap above it, and an unbounded iterator may cover everything.
        let first = if span.covers_lower_gap() { span.start.saturating_sub(1) } else { span.start };
        self.accesses.unlocked_ranges.push(if span.narrows_an_iterator() {
            part.keys.clone()
        } else {
            first..span.end
        });

        let scan = Scan { span, ..*scan };
        let walker = Walker { shared: self.shared, id: self.id, scan: &scan };
        let sights = self.reader(part).entries(&scan).map(|entries| walker.walk(entries));
        let sights = sights.map_err(|error| self.abort_reason("a scan", &error))?;
        for sight in &sights {
            self.saw(sight.clone());
        }
        Ok(sights)
    }

    /// Reads an entire span, failing if the scan stops early.
    fn all(&mut self, span: Span, back: bool) -> Result<Vec<(KeyId, Stamp)>, Aborted> {
        let mut all = Vec::new();
        for part in self.caller.opened.spaces.read_by(self.id) {
            let keys = span.within(part.keys.clone()).keys();
            let sights = self.walk(part, &Scan::of(span, Walk::straight(back)))?;
            match sights.into_iter().find(|sight| (sight.start..sight.end) == keys) {
                Some(sight) => all.extend(sight.found),
                None if keys.is_empty() => {}
                None => return Err(Aborted::Failed),
            }
        }

        if span == Span::all(self.shared.keys()) {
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

    /// Checks a read of the transaction's own writes, and records any other read without a lock.
    fn saw(&mut self, sight: Sight) {
        self.accesses.unlocked_ranges.push(sight.start..sight.end);
        let mut start = sight.start;
        let mut others = Vec::new();
        for (key, written) in self.accesses.edits.net().range(sight.start..sight.end.max(sight.start)) {
            let found = sight.found.iter().find(|(found, _)| found == key).map(|(_, stamp)| *stamp);
            let is_right = match (written.stamp, found) {
                (Some(operand), Some(found)) if operand.is_operand() => found.step == operand.step && found.is_merged(),
                (Some(operand), None) if operand.is_operand() => self.caller.workload().values_can_vanish(),
                (Some(_), None) => written.ttl.is_some(),
                (written, found) => written == found,
            };
            if !is_right {
                let (id, written) = (self.id, written.stamp);
                let message = format!("step {id} wrote {written:?} to key {key} in its transaction and read {found:?}");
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
        self.shared.with(|state| state.own.transactions.amounts.get(&(key, stamp)).copied().unwrap_or(0))
    }

    /// Sets an account's balance. A zero balance deletes the key.
    fn set_balance(&mut self, key: KeyId, amount: i64) -> Result<(), Aborted> {
        if amount == 0 {
            return self.write(Edit::Delete { key });
        }
        let stamp = Stamp::put(self.id, self.distinct(VALUE_BYTES_MIN));
        self.shared.with(|state| state.own.transactions.amounts.insert((key, stamp), amount));
        self.write(Edit::put(key, stamp))
    }

    /// Returns a length of about `bytes`, by which a value differs from the others that this step writes.
    fn distinct(&mut self, bytes: u32) -> u32 {
        *self.written += 1;
        bytes + *self.written
    }

    fn change(&mut self, change: Change) -> Result<(), Aborted> {
        match self.accesses.edits.next(self.caller.workload(), self.shared.keys(), self.id, change) {
            Some(Edit::Put { key, stamp, ttl }) if stamp != Stamp::EMPTY => {
                let stamp = Stamp::put(self.id, self.distinct(stamp.bytes));
                self.write(Edit::Put { key, stamp, ttl })
            }
            Some(edit) => self.write(edit),
            None => Ok(()),
        }
    }

    fn write(&mut self, edit: Edit) -> Result<(), Aborted> {
        // An indexed write may read the row under its lock.
        if self.pessimistic && self.caller.workload().is_indexed() && !matches!(edit, Edit::DeleteRange(_)) {
            self.get(edit.keys().start, Lock::Update)?;
        }
        for (space, edit) in self.caller.opened.spaces.distribute(edit) {
            let result = match edit {
                Edit::DeleteRange(_) => space.apply_in(self.txn.as_mut().expect("the transaction is active"), edit),
                _ => self.with_lock(edit.keys().start, Mode::Exclusive, |txn| space.apply_in(txn, edit)),
            };
            match result {
                Err(error) if *error.kind() == ErrorKind::Duplicate => return self.check_duplicate(&error),
                result => result.map_err(|error| self.abort_reason("write", &error))?,
            }
        }
        self.accesses.edits.0.push(edit);

        // The model needs no record of this write, as long as it commits with another and takes no lock.
        if !self.pessimistic && self.id.is_multiple_of(2) {
            let neighbor = edit.keys().start.saturating_sub(1);
            let touched = self.caller.part_of(neighbor).space.touch(self.txn.as_mut().expect("it is active"), neighbor);
            touched.map_err(|error| self.abort_reason("update", &error))?;
        }
        Ok(())
    }

    /// Checks that the row which `error` names has this step's seat. The transaction goes on without the failed write.
    fn check_duplicate(&mut self, error: &aidb::Error) -> Result<(), Aborted> {
        let owner = error.raw_key().and_then(<[u8]>::last_chunk).map(|id| KeyId::from_be_bytes(*id));
        // A pessimistic write sees the latest owner, who may give up the seat at any moment.
        let has_seat = match owner {
            Some(_) if self.pessimistic => true,
            Some(owner) => {
                self.get(owner, Lock::None)?.is_some_and(|row| typed::seat(row.step) == typed::seat(self.id))
            }
            None => false,
        };
        if !has_seat || typed::seat(self.id).is_none() || error.index().is_none() {
            self.shared.fail("error-without-cause", format!("step {} is not a duplicate: {error}", self.id));
        }
        // Half a transfer would change the total.
        if self.caller.workload().has_accounts { Err(Aborted::Failed) } else { Ok(()) }
    }

    /// Returns the commit's operation count: one per range delete, plus one per key whose last write is not a range
    /// delete. Operands may be combined or not, and indexes add operations, so with them the last sequence number stands
    /// for all.
    fn operations(&self) -> u64 {
        let edits = &self.accesses.edits.0;
        if self.caller.workload().is_indexed() || edits.iter().any(|edit| matches!(edit, Edit::Merge { .. })) {
            return 1;
        }
        let is_kept = |(at, edit): &(usize, &Edit)| {
            let is_overwritten = edits[at + 1..].iter().any(|later| later.keys().contains(&edit.keys().start));
            matches!(edit, Edit::DeleteRange(_)) || !is_overwritten
        };
        let kept = edits.iter().enumerate().filter(is_kept);
        kept.map(|(_, edit)| self.caller.opened.spaces.distribute(*edit).len() as u64).sum()
    }

    fn set_savepoint(&mut self) {
        let savepoint = self.txn.as_mut().expect("the transaction is active").savepoint();
        let held = self.shared.with(|state| state.own.transactions.locks.held(self.number));
        let write_count = self.accesses.edits.0.len();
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
        self.shared.with(|state| state.own.transactions.locks.letting_go(self.number, &saved.held));
        let result = self.txn.as_mut().expect("the transaction is active").rollback_to(savepoint);
        self.release();
        result.map_err(|error| self.abort_reason("rollback_to", &error))?;
        self.accesses.edits.0.truncate(write_count);
        self.accesses.locked.truncate(locked);
        self.accesses.whole.clear();
        Ok(())
    }

    fn release(&self) {
        self.shared.with(|state| state.own.transactions.locks.release(self.number, state.history.tick()));
    }

    /// Commits or rolls back by calling `finish`, and reports the lock release to the checker.
    fn end<T>(&mut self, finish: impl FnOnce(Transaction) -> T) -> T {
        self.shared.with(|state| state.own.transactions.locks.letting_go(self.number, &BTreeMap::new()));
        let ended = finish(self.txn.take().expect("the transaction is active"));
        self.release();
        ended
    }

    /// Commits the transaction and records the outcome.
    fn commit(&mut self, level: Level) -> Result<(), Aborted> {
        let Attempt { shared, id, begun, .. } = *self;
        let operations = self.operations();
        let edits = std::mem::take(&mut self.accesses.edits);
        let index = (!edits.0.is_empty()).then(|| {
            let events = Events { effects: edits.events(), is_exact: false };
            shared.edits_called(id, &edits, events, operations, level.promise(), begun)
        });

        if let Some(index) = index {
            self.record(TxnEnd::Commit(index));
            // A range delete ignores locks.
            if self.pessimistic && !edits.0.iter().any(|edit| matches!(edit, Edit::DeleteRange(_))) {
                shared.with(|state| state.own.transactions.locking_commits.insert(index));
            }
        }

        let is_default = level == self.caller.workload().default_level();
        let committed = self.end(|txn| if is_default { txn.commit() } else { txn.commit_with(level.durability()) });
        shared.edits_returned(&edits);
        match (committed, index) {
            (Ok(info), Some(index)) => {
                shared.commit_logged(index, info);
                self.record_reads_at(info.seq.0 - 1);
            }
            (Ok(info), None) => {
                self.record(TxnEnd::Read { at: shared.tick(), seq: info.seq.0 });
                shared.confirm_view(self.view);
            }
            (Err(error), _) if error.is_retryable() => {
                if let Some(index) = index {
                    shared.commit_refused(index);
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

    /// Returns whether the serial replay and the cycle search apply. The latter is too slow for a dense run's reads.
    fn is_replayed(&self) -> bool {
        self.caller.workload().has_unique_values() && !self.caller.workload().settings.is_dense
    }

    fn record(&self, end: TxnEnd) {
        if self.is_replayed() {
            let locked = self.accesses.locked.iter().map(|read| &read.sight);
            let reads = self.accesses.reads.iter().chain(locked).cloned().collect();
            let txn = Txn { step: self.id, begun: self.begun, reads, end };
            self.shared.with(|state| state.own.transactions.finished.push(txn));
        }
    }

    /// Without a replay, leaves it to the versioned model to check that every read still held just before the commit.
    fn record_reads_at(&self, seq: u64) {
        if !self.is_replayed() {
            let shared = self.shared;
            shared.saw(shared.view(self.id, self.begun, Some(seq)), self.accesses.reads.iter().cloned());
            for read in &self.accesses.locked {
                shared.saw(shared.view(self.id, self.begun, Some(seq)), [read.sight.clone()]);
            }
        }
    }

    /// Reports a violation unless a concurrent write explains the conflict.
    fn check_conflict_cause(&self, error: &aidb::Error) {
        let has_cause = self.shared.with(|state| {
            let transactions = &state.own.transactions;
            let was_read = |key: KeyId| self.accesses.unlocked_ranges.iter().any(|range| range.contains(&key));
            let written = commits_since(state, self.begun).flat_map(|(_, commit)| &commit.writes);
            let has_read_conflict = written.map(|(key, _)| *key).any(was_read);
            let was_overwritten = |read: &LockedRead| {
                let unlocked =
                    commits_since(state, read.called).filter(|(at, _)| !transactions.locking_commits.contains(at));
                unlocked.flat_map(|(_, commit)| &commit.writes).any(|(key, _)| *key == read.sight.start)
            };
            let is_imprecise = |(at, _): (usize, &Commit)| transactions.imprecise_commits.contains(&at);
            has_read_conflict
                || commits_since(state, self.begun).any(is_imprecise)
                || self.accesses.locked.iter().any(was_overwritten)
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

impl Shared {
    /// Checks that the account balances sum to zero, if the run has accounts.
    pub(super) fn check_balance(&self, who: impl FnOnce() -> String, found: impl IntoIterator<Item = (KeyId, Stamp)>) {
        if self.plan().workload.has_accounts
            && let Err(message) = self.with(|state| bank::check(found, &state.own.transactions.amounts))
        {
            self.fail("bank", format!("{} sees: {message}", who()));
        }
    }
}
