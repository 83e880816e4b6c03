//! Async batches, puts, transactions and closes.
//!
//! The checkers order commits by sequence number, which puts, transactions and cancelled writes do not report. If no
//! other commit overlaps such a write, the database's own sequence number reveals its outcome. Otherwise the outcome
//! stays unknown, as for a write interrupted by a crash: it may be present or absent, but only as a whole.
//!
//! **Invariant:** a cancelled write that was polled is applied before any later write or close, and one that was never
//! polled is not applied. **Tripped by** `async_cancelled_write_overtaken` and `async_close_overtakes_writes`.

use super::{AsyncHandles, AsyncStep};
use crate::check::history::{Ending, Promise};
use crate::check::value::{StepId, VALUE_BYTES_MIN};
use crate::host::block_on;
use crate::profile::engine::Shared;
use crate::profile::engine::client::{changes_of, note_ttls_committed, note_ttls_started, sights_of};
use crate::profile::engine::mirrored_db::{Change, Opened};
use crate::profile::engine::workload::{Api, Level, Write};
use crate::runtime::env::is_damaged;
use crate::{Fault, FaultEvent, SimEnv};
use aidb::env::Env;
use aidb::{AsyncKeyspace, ErrorKind, Transaction, WriteBatch, WriteOptions};

/// Limit on commits with unknown outcomes, because the durability checker tries every ordering of them.
const UNKNOWN_COMMITS_MAX: usize = 3;
/// The first step ID for writes issued just before a close. No workload's steps come near it.
const FIRST_CLOSING_ID: StepId = 3_900_000;

#[derive(Clone, Copy, PartialEq, Eq)]
enum WriteCall {
    Batch,
    /// A single-operation call such as `put` or `delete`.
    Single,
    Transaction,
}

/// A write that has been recorded in the history but not yet resolved.
struct PendingWrite {
    index: usize,
    /// The sequence number when the write started, or `None` if another commit was unresolved.
    seq_before: Option<u64>,
}

impl<'a> AsyncStep<'a> {
    pub(super) fn write(&mut self, writes: &[Write], level: Level) {
        let AsyncStep { shared, opened, handles, id, .. } = *self;
        let (call, polls_max) = self.choose_call(writes, level);
        let (pending, mut changes) = self.begin(writes, call, level);
        let options = WriteOptions { durability: Some(level.durability()) };
        let write = async || match call {
            WriteCall::Batch => handles.db.write_opt(opened.batch(changes), options).await.map(Some),
            WriteCall::Single => apply(&handles.db.default_keyspace(), changes.remove(0)).await.map(|()| None),
            WriteCall::Transaction => transact(shared, handles, id, writes).await.map(|()| None),
        };

        let result = match self.drive(write(), polls_max) {
            Some(Ok(Some(commit))) => {
                shared.commit_acknowledged(pending.index, commit.seq.0);
                Ok(())
            }
            Some(Ok(None)) => {
                self.resolve(&pending, opened.engine.visible_seq().0, true);
                Ok(())
            }
            // Blocking writers can make a transaction run out of attempts.
            Some(Err(error)) if *error.kind() == ErrorKind::Conflict => return self.mark_absent(&pending),
            Some(Err(error)) => Err(error),
            None if polls_max == Some(0) => return self.mark_absent(&pending),
            // Some cancelled writes stay queued while the client moves on.
            None if self.random.one_in(8) => return,
            None => {
                let barrier = block_on(handles.db.write_opt(WriteBatch::new(), options));
                barrier.map(|end| self.resolve_cancelled(&pending, end.seq.0, call))
            }
        };

        note_ttls_committed(shared, id, writes);
        if let Err(error) = result {
            shared.record_error(|| format!("async write in step {id}"), &error);
            shared.commit_failed(pending.index, &error);
        }
    }

    /// Makes earlier writes durable, sometimes with a transaction that deletes everything and then rolls back.
    pub(super) fn persist(&mut self, level: Level) {
        let db = &self.handles.db;
        if level != Level::Sync || self.random.one_in(2) {
            let persist = || block_on(db.persist(level.durability()));
            return self.shared.durability_barrier(self.id, "async persist", level.promise(), persist);
        }

        let rollback = db.try_transact(|transaction| Err(transaction.delete_range::<&[u8]>(..).err()));
        self.shared.durability_barrier(self.id, "async rollback", Promise::Power, || match block_on(rollback) {
            Err(None) => Ok(()),
            Err(Some(error)) => Err(error),
            Ok(()) => unreachable!("the closure returns an error"),
        });
    }

    /// Chooses the API for a write, and when to cancel it.
    fn choose_call(&mut self, writes: &[Write], level: Level) -> (WriteCall, Option<u32>) {
        if self.unknown_commits() >= UNKNOWN_COMMITS_MAX {
            return (WriteCall::Batch, None);
        }

        let call = match self.random.pick(&[WriteCall::Batch, WriteCall::Single, WriteCall::Transaction]) {
            // Only a batch can override the database's default durability.
            _ if level != Level::Sync => WriteCall::Batch,
            WriteCall::Single if writes.len() > 1 || self.handles.twin.is_some() => WriteCall::Batch,
            call => call,
        };
        (call, self.polls_max())
    }

    fn unknown_commits(&self) -> usize {
        self.shared.with(|state| state.history.commits.iter().filter(|commit| commit.ending == Ending::Unknown).count())
    }

    /// Infers a write's outcome from `seq_after`. Leaves it unknown if another commit overlapped with it.
    fn resolve(&self, pending: &PendingWrite, seq_after: u64, must_apply: bool) {
        let Some(seq_before) = pending.seq_before else { return };
        if self.shared.with(|state| state.history.commits.len()) > pending.index + 1 {
            return;
        }

        if seq_after > seq_before {
            self.shared.commit_acknowledged(pending.index, seq_after);
        } else if must_apply {
            let message = format!("step {}: the write was queued, but not applied before a later call", self.id);
            self.shared.fail("async-order", message);
        } else {
            self.mark_absent(pending);
        }
    }

    /// Like [`resolve`](Self::resolve), unless a disk fault may have failed the write after its future was dropped.
    fn resolve_cancelled(&self, pending: &PendingWrite, seq_after: u64, call: WriteCall) {
        let fails_io = |event: &FaultEvent| {
            use Fault::{NoSpace, ReadError, SyncFail, WriteFail};
            matches!(event.fault, SyncFail { .. } | WriteFail { .. } | NoSpace { .. } | ReadError { .. })
        };
        if !is_damaged() && !self.env().fired().iter().any(fails_io) {
            self.resolve(pending, seq_after, call != WriteCall::Transaction);
        }
    }

    fn mark_absent(&self, pending: &PendingWrite) {
        self.shared.with(|state| state.history.commits[pending.index].ending = Ending::Refused);
    }

    /// Records the start of a write in the history and returns the changes to apply.
    fn begin(&self, writes: &[Write], call: WriteCall, level: Level) -> (PendingWrite, Vec<Change<'a>>) {
        let (changes, effects) = changes_of(self.shared.keys(), self.id, writes);
        let operations = match call {
            // A transaction may combine operations, so its last sequence number stands for all of them.
            WriteCall::Transaction => 1,
            WriteCall::Batch | WriteCall::Single => self.opened.batch(changes.clone()).len() as u64,
        };

        note_ttls_started(self.shared, self.id, writes);
        let seq_before = (self.unknown_commits() == 0).then(|| self.opened.engine.visible_seq().0);
        let index = self.shared.commit_called(self.id, effects, operations, level.promise());
        (PendingWrite { index, seq_before }, changes)
    }

    /// Returns the step that closes the database, or `None` if there are no async handles.
    fn closing(shared: &'a Shared, opened: &'a Opened) -> Option<AsyncStep<'a>> {
        let opening = shared.with(|state| state.counts.recoveries) as StepId;
        AsyncStep::new(shared, opened, FIRST_CLOSING_ID + opening, Api::Cancelled)
    }
}

/// Closes the database. With the async API, first cancels an unsynced write, which the close must still persist.
pub(in crate::profile::engine) fn close(shared: &Shared, opened: &Opened) -> aidb::Result<()> {
    let Some(mut step) = AsyncStep::closing(shared, opened) else { return opened.engine.close() };
    let db = &step.handles.db;
    let (pending, changes) = step.begin(&[Write::plain(0, Some(VALUE_BYTES_MIN))], WriteCall::Batch, Level::Buffered);
    let options = WriteOptions { durability: Some(Level::Buffered.durability()) };
    step.drive(db.write_opt(opened.batch(changes), options), Some(1));

    block_on(db.close())?;
    step.resolve_cancelled(&pending, opened.engine.visible_seq().0, WriteCall::Batch);
    Ok(())
}

/// Sometimes cancels a close before an async database is dropped, and checks that the close happens anyway.
pub(in crate::profile::engine) fn cancel_close(shared: &Shared, opened: &Opened) {
    let Some(mut step) = AsyncStep::closing(shared, opened) else { return };
    if step.random.one_in(2) {
        return;
    }

    let db = &step.handles.db;
    step.drive(db.close(), Some(1));
    let later = block_on(db.default_keyspace().delete(shared.keys().bytes(0)));
    if !later.as_ref().is_err_and(|error| *error.kind() == ErrorKind::Closed) {
        shared.fail("async-order", format!("a write after a cancelled close returned {later:?}"));
    }
}

async fn apply(keyspace: &AsyncKeyspace<SimEnv>, change: Change<'_>) -> aidb::Result<()> {
    match change {
        Change::Put(key, value) => keyspace.put(key, value).await,
        Change::Expiring(key, value, ttl) => keyspace.put_with_ttl(key, value, ttl).await,
        Change::Merge(key, operand) => keyspace.merge(key, operand).await,
        Change::Delete(key) => keyspace.delete(key).await,
        Change::DeleteRange(range) => keyspace.delete_range(range).await,
    }
}

/// Reads the first key of `writes`, so that concurrent writers cause retries, and then applies all of them.
async fn transact(shared: &Shared, handles: &AsyncHandles, id: StepId, writes: &[Write]) -> aidb::Result<()> {
    let keys = shared.keys().clone();
    let keyspaces: Vec<_> = [handles.db.default_keyspace()].into_iter().chain(handles.twin.clone()).collect();
    let read_key = writes[0].key;
    let writes = writes.to_vec();
    let mut is_retry = false;

    let body = move |transaction: &mut Transaction<SimEnv>| {
        if std::mem::replace(&mut is_retry, true) {
            SimEnv::RUNNING.reached("async.transaction_retried");
        }

        let value = transaction.get(keys.bytes(read_key))?;
        for keyspace in keyspaces.iter().map(AsRef::as_ref) {
            for change in changes_of(&keys, id, &writes).0 {
                match change {
                    Change::Put(key, value) => transaction.put_in(keyspace, key, value)?,
                    Change::Expiring(key, value, ttl) => transaction.put_with_ttl_in(keyspace, key, value, ttl)?,
                    Change::Merge(key, operand) => transaction.merge_in(keyspace, key, operand)?,
                    Change::Delete(key) => transaction.delete_in(keyspace, key)?,
                    Change::DeleteRange(range) => transaction.delete_range_in::<&[u8]>(keyspace, range)?,
                }
            }
        }
        Ok::<_, aidb::Error>((transaction.seq().0, value))
    };

    let called = shared.tick();
    let (seq, value) = handles.db.try_transact(body).await?;
    shared.saw(shared.view(id, called, Some(seq)), sights_of(shared, id, &[read_key], vec![value]).unwrap_or_default());
    Ok(())
}
