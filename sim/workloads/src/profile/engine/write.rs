//! A client's writes: batches, single calls, closures and ingests, blocking or async.
//!
//! The checkers order commits by sequence number, which only batches and ingests report. If no other commit overlaps
//! any other kind of write, the database's own sequence number reveals its outcome. Otherwise the outcome stays unknown,
//! as for a write interrupted by a crash: it may be present or absent, but only as a whole.
//!
//! **Invariant:** a cancelled write that was polled is applied before any later write or close, and one that was never
//! polled is not applied. **Tripped by** `async_cancelled_write_overtaken` and `async_close_overtakes_writes`, and
//! durability by `async_ack_before_sync` and `async_transaction_not_synced`.

use super::client::Caller;
use super::edits::{Edit, Edits};
use super::op::{Act, Change, Close, Level, Manner, Misuse, WriteWay};
use super::opened::Part;
use super::raw::on_keyspace;
use super::space::{Bytes, Source};
use super::workload::Layout;
use super::{ingest_order, typed};
use crate::check::history::{Ending, Promise};
use crate::check::value::{KeyId, Stamp, VALUE_BYTES_MIN, encode};
use crate::check::watches::{Effect, Events};
use aidb::lsm::CommitInfo;
use aidb::{ErrorKind, Keyspace, Result, Transaction, TransactionOptions, Value, WriteBatch, WriteOptions};
use aidb_env::hooks;
use aidb_sim::base::chooser::Salted;
use aidb_sim::host::{block_on, world};
use aidb_sim::runtime::env::is_damaged;
use aidb_sim::{Fault, FaultEvent, Simulated};

/// Limit on commits with unknown outcomes, because the durability checker tries every ordering of them.
const UNKNOWN_COMMITS_MAX: usize = 3;
const INDEXED_RETRIES: u8 = 2;
/// The documented limit on the queued bytes of cancelled writes.
const CANCELLED_BYTES_MAX: u64 = 16 << 20;

/// A write that has been recorded in the history but not yet resolved.
struct PendingWrite {
    index: usize,
    /// The sequence number when the write started, or `None` if another commit was unresolved.
    seq_before: Option<u64>,
}

/// What a write call revealed about its outcome.
enum Written {
    At(CommitInfo),
    Applied,
    /// It succeeded, but may have found that nothing needs to change.
    AppliedIfNeeded,
    Declined,
}

impl Caller<'_> {
    /// Commits `changes`. A batch also adds the step's ID to `scratch`. Returns whether that was acknowledged.
    pub(super) fn write(&self, changes: &[Change], level: Level, way: WriteWay, scratch: Option<&Keyspace>) -> bool {
        let edits = Edits::of(self.workload(), self.keys(), self.id, changes);
        if edits.0.is_empty() {
            return false;
        }

        let level = self.workload().level(level);
        let way = self.possible_way(&edits, level, way);
        // Only a transaction can change several indexed rows, and check why one is a duplicate.
        if self.workload().is_indexed() && (way != WriteWay::Single || typed::seat(self.id).is_some()) {
            let acts = Vec::from_iter(changes.iter().copied().map(Act::Change));
            self.transaction(Manner::Optimistic, &acts, Close::Commit(level), INDEXED_RETRIES);
            return false;
        }

        let scratch = if is_batch(way) { scratch } else { None };
        let pending = self.begin(&edits, level, way, u64::from(scratch.is_some()));
        let write = self.commit(&edits, level, way, scratch);
        let polls_max =
            if self.async_db().is_some() && self.can_infer_outcome() { self.poller.polls_max() } else { None };

        let mut is_acknowledged = false;
        let result = match self.poller.drive(write, polls_max) {
            Some(Ok(Written::At(commit))) => {
                self.shared.commit_logged(pending.index, commit);
                is_acknowledged = true;
                if way == WriteWay::SyncedLater { self.sync_to(&pending, commit) } else { Ok(()) }
            }
            Some(Ok(written @ (Written::Applied | Written::AppliedIfNeeded))) => {
                self.resolve(&pending, self.opened.engine.visible_seq().0, matches!(written, Written::Applied));
                Ok(())
            }
            Some(Ok(Written::Declined)) => self.check_declined(&pending),
            // Other writers can make a closure run out of attempts.
            Some(Err(error)) if *error.kind() == ErrorKind::Conflict => self.check_declined(&pending),
            Some(Err(error)) => Err(error),
            None if polls_max == Some(0) => {
                self.shared.commit_refused(pending.index);
                Ok(())
            }
            // Some cancelled writes stay queued while the client moves on.
            None if self.poller.one_in(8) => return false,
            None => block_on(self.write_batch(WriteBatch::new(), level))
                .map(|barrier| self.resolve_cancelled(&pending, barrier.seq.0, way)),
        };

        if let Err(error) = result {
            self.shared.record_error(|| format!("write in step {}", self.id), &error);
            match is_acknowledged {
                true => self.shared.note_write_failure(),
                false => self.shared.commit_failed(pending.index, &error),
            }
        }
        // A cancelled closure may still be running.
        if polls_max.is_none() || way != WriteWay::Transact {
            self.shared.edits_returned(&edits);
        }
        is_acknowledged
    }

    /// Returns `way`, or the nearest call that can express the write.
    fn possible_way(&self, edits: &Edits, level: Level, way: WriteWay) -> WriteWay {
        let workload = self.workload();
        // An exchange keeps the expiry of the old value.
        let is_exchange = matches!(edits.0[0], Edit::Put { ttl: None, .. } | Edit::Delete { .. })
            && !workload.is_typed()
            && !workload.values_can_vanish()
            && self.async_db().is_none();
        match way {
            WriteWay::SyncedLater if !workload.has_wal() => WriteWay::Batch,
            _ if is_batch(way) => way,
            // Only a batch can override the database's default durability.
            _ if level != workload.default_level() || !self.can_infer_outcome() => WriteWay::Batch,
            WriteWay::Transact => way,
            _ if self.operations(edits) > 1 => WriteWay::Batch,
            _ if !is_exchange => WriteWay::Single,
            _ => way,
        }
    }

    /// A typed map also commits to its catalog, which consumes sequence numbers that the history does not show.
    fn can_infer_outcome(&self) -> bool {
        let is_alone = self.workload().clients() == 1 && !self.poller.cancels();
        self.unknown_commits() < UNKNOWN_COMMITS_MAX && (is_alone || !self.workload().is_typed())
    }

    fn unknown_commits(&self) -> usize {
        self.shared.with(|state| state.history.commits.iter().filter(|commit| commit.ending == Ending::Unknown).count())
    }

    fn operations(&self, edits: &Edits) -> u64 {
        edits.0.iter().map(|edit| self.opened.spaces.distribute(*edit).len() as u64).sum()
    }

    fn begin(&self, edits: &Edits, level: Level, way: WriteWay, extra_operations: u64) -> PendingWrite {
        // A transaction may combine operations, so its last sequence number stands for all of them.
        let is_transaction = way == WriteWay::Transact;
        let operations = if is_transaction { 1 } else { self.operations(edits) + extra_operations };
        let needs_seq = !is_batch(way) || self.async_db().is_some();
        let seq_before = (needs_seq && self.unknown_commits() == 0).then(|| self.opened.engine.visible_seq().0);

        let events = Events { effects: edits.events(), is_exact: !is_transaction };
        let index = self.shared.edits_called(self.id, edits, events, operations, level.promise(), self.shared.tick());
        PendingWrite { index, seq_before }
    }

    /// Makes the call. With the blocking API, the future completes when it is first polled.
    async fn commit(&self, edits: &Edits, level: Level, way: WriteWay, scratch: Option<&Keyspace>) -> Result<Written> {
        let spaces = &self.opened.spaces;
        let mut batch = match way {
            WriteWay::Batch | WriteWay::SyncedLater => spaces.batch(&edits.0)?,
            WriteWay::Appended => {
                let (first, second) = edits.0.split_at(edits.0.len() / 2);
                let mut batch = WriteBatch::with_capacity(64);
                batch.put("discarded", "");
                batch.clear();
                spaces.fill(&mut batch, first)?;
                batch.append(&spaces.batch(second)?);
                batch
            }
            WriteWay::Single => {
                let (space, edit) = spaces.distribute(edits.0[0])[0];
                let applied = if self.async_db().is_some() { space.apply_async(edit).await } else { space.apply(edit) };
                return applied.map(|()| Written::Applied);
            }
            WriteWay::Transact => return self.transact(edits).await.map(|()| Written::Applied),
            WriteWay::FetchUpdate | WriteWay::CompareAndSet => return self.exchange(edits.0[0], way),
        };

        if let Some(scratch) = scratch {
            batch.put_in(scratch, self.id.to_be_bytes(), encode(0, Stamp::put(self.id, VALUE_BYTES_MIN)));
        }
        self.write_batch(batch, level).await.map(Written::At)
    }

    async fn write_batch(&self, batch: WriteBatch, level: Level) -> Result<CommitInfo> {
        let options = WriteOptions { durability: Some(level.durability()) };
        match (self.async_db(), level == self.workload().default_level() && self.id % 2 == 1) {
            (Some(db), true) => db.write(batch).await,
            (Some(db), false) => db.write_opt(batch, options).await,
            (None, true) => self.opened.engine.write(batch),
            (None, false) => self.opened.engine.write_opt(batch, options),
        }
    }

    fn sync_to(&self, pending: &PendingWrite, commit: CommitInfo) -> Result<()> {
        self.opened.engine.sync_to(commit.lsn)?;
        self.shared.with(|state| state.own.synced_later.push(pending.index));
        Ok(())
    }

    /// Reads the first key of `edits`, so that concurrent writers cause retries, and then applies all of them.
    async fn transact(&self, edits: &Edits) -> Result<()> {
        let key = edits.0[0].keys().start;
        let read_space = self.part_of(key).space.clone();
        let (spaces, edits) = (self.opened.spaces.clone(), edits.clone());
        let mut is_retry = false;
        let body = move |txn: &mut Transaction| {
            if std::mem::replace(&mut is_retry, true) {
                hooks::reached("async.transaction_retried");
            }

            let value = read_space.reader(Source::Transaction(txn))?.get(key)?;
            for (space, edit) in edits.0.iter().flat_map(|edit| spaces.distribute(*edit)) {
                space.apply_in(txn, edit)?;
            }
            Ok::<_, aidb::Error>((txn.seq().0, value))
        };

        let called = self.shared.tick();
        let (seq, value) = match (self.async_db(), self.id % 2) {
            (Some(db), 0) => db.try_transact(body).await,
            (Some(db), _) => db.try_transact_with(TransactionOptions::default(), body).await,
            (None, _) => self.opened.engine.try_transact(body),
        }?;
        self.shared.saw(self.shared.view(self.id, called, Some(seq)), self.point_sights(&[key], vec![value]));
        Ok(())
    }

    /// Replaces a value with a call that reveals the old one.
    fn exchange(&self, edit: Edit, way: WriteWay) -> Result<Written> {
        let key = edit.keys().start;
        let name = self.keys().bytes(key);
        let new: Option<Bytes> = if let Edit::Put { stamp, .. } = edit { Some(encode(key, stamp)) } else { None };

        let called = self.shared.tick();
        let (old, is_applied) = on_keyspace!(self.part_of(key).space.keyspace(), &self.opened.engine, handle => {
            if way == WriteWay::FetchUpdate {
                (handle.fetch_update(name, |_| new.as_ref())?, true)
            } else {
                let is_accepted = handle.compare_and_set(name, Some(b"never written"), None)?;
                self.shared.expect("compare_and_set with a wrong value", is_accepted, false);
                let old = handle.get(name)?;
                let is_applied = handle.compare_and_set(name, old.as_deref(), new.as_deref())?;
                (old, is_applied)
            }
        });

        let is_unchanged = old.as_deref() == new.as_deref();
        self.saw(None, called, self.point_sights(&[key], vec![old.map(Value::into_vec)]));
        Ok(match is_applied {
            true if is_unchanged => Written::AppliedIfNeeded,
            true => Written::Applied,
            false => Written::Declined,
        })
    }

    /// Records that a conditional write did not happen, which takes a concurrent one.
    fn check_declined(&self, pending: &PendingWrite) -> Result<()> {
        self.shared.commit_refused(pending.index);
        if pending.seq_before.is_some() && self.is_latest(pending) {
            self.shared
                .fail("conflict-without-cause", format!("step {}: no other write explains the conflict", self.id));
        }
        Ok(())
    }

    fn is_latest(&self, pending: &PendingWrite) -> bool {
        self.shared.with(|state| state.history.commits.len()) == pending.index + 1
    }

    /// Infers a write's outcome from `seq_after`. Leaves it unknown if another commit overlapped with it.
    fn resolve(&self, pending: &PendingWrite, seq_after: u64, must_apply: bool) {
        let Some(seq_before) = pending.seq_before else { return };
        if !self.is_latest(pending) {
            return;
        }

        if seq_after > seq_before {
            self.shared.commit_acknowledged(pending.index, seq_after);
        } else if must_apply {
            let message = format!("step {}: the write was queued, but not applied before a later call", self.id);
            self.shared.fail("async-order", message);
        } else {
            self.shared.commit_refused(pending.index);
        }
    }

    /// Like [`resolve`](Self::resolve), unless a disk fault may have failed the write after its future was dropped.
    fn resolve_cancelled(&self, pending: &PendingWrite, seq_after: u64, way: WriteWay) {
        let fails_io = |event: &FaultEvent| {
            use Fault::{NoSpace, ReadError, SyncFail, WriteFail};
            matches!(event.fault, SyncFail { .. } | WriteFail { .. } | NoSpace { .. } | ReadError { .. })
        };
        if !is_damaged() && !self.env.fired().iter().any(fails_io) {
            // Cancelled writes are dropped beyond a limit, which only a lowered knob brings within reach.
            let has_room = hooks::limit("async.cancelled_bytes", CANCELLED_BYTES_MAX) == CANCELLED_BYTES_MAX;
            self.resolve(pending, seq_after, way != WriteWay::Transact && has_room);
        }
    }

    /// Ingests `keys`. A sorted ingest takes only those that are in the keyspace of the first one.
    pub(super) fn ingest(&self, keys: &[KeyId], bytes: u32, is_unsorted: bool) {
        let workload = self.workload();
        let Some(part) = keys.first().map(|key| self.part_of(*key)) else { return };
        let uses_batch = is_unsorted && !workload.is_typed();
        let keys = keys.iter().copied().filter(|key| uses_batch || part.keys.contains(key));
        let changes = Vec::from_iter(keys.map(|key| Change::Put { key, bytes }));
        // A sorted ingest is not atomic across keyspaces. Without a WAL, any ingest is durable ahead of earlier commits.
        let is_possible = (uses_batch || workload.layout() != Layout::Mirrored) && workload.has_wal();
        let (Some(space), true) = (part.space.unindexed(), is_possible) else {
            self.write(&changes, Level::Sync, WriteWay::Batch, None);
            return;
        };

        let edits = Edits::of(workload, self.keys(), self.id, &changes);
        let keys = Vec::from_iter(edits.0.iter().map(|edit| edit.keys().start));
        let Some(&Edit::Put { stamp, .. }) = edits.0.first() else { return };
        let effect = |part: &Part| {
            let in_part = || keys.iter().filter(|key| part.keys.contains(key));
            Some((*in_part().min()?..in_part().max()? + 1, Effect::Ingest))
        };
        let effects = self.opened.spaces.read_by(self.id).iter().filter_map(effect).collect();

        // Each ingested table consumes a sequence number. The table count is unknown, so record only the last one.
        let events = Events { effects, is_exact: true };
        let index = self.shared.edits_called(self.id, &edits, events, 1, Promise::Power, self.shared.tick());
        let ingested = if uses_batch { self.ingest_unsorted(&keys, stamp) } else { space.ingest(&keys, stamp) };
        self.shared.committed(|| format!("ingest in step {}", self.id), index, ingested);
    }

    /// Adds the keys in a random order. Some come several times, of which only the last has the right value.
    fn ingest_unsorted(&self, keys: &[KeyId], stamp: Stamp) -> Result<CommitInfo> {
        let mut random = self.ingest_random();
        let order = ingest_order::unsorted(keys, &mut random);

        let mut batch = self.opened.engine.ingest_batch();
        for (at, &key) in order.iter().enumerate() {
            let is_superseded = order[at + 1..].contains(&key);
            let value = if is_superseded { vec![0xff; random.pick(&[1, 10, 600])] } else { encode(key, stamp) };
            for part in self.opened.spaces.all().iter().filter(|part| part.keys.contains(&key)) {
                match part.space.keyspace() {
                    Some(keyspace) => batch.put_in(keyspace, self.keys().bytes(key), &value)?,
                    None => batch.put(self.keys().bytes(key), &value)?,
                }
            }
        }
        batch.commit()
    }

    fn ingest_random(&self) -> Salted {
        Salted::new(aidb_sim::roll(world().seed(), "ingest order", self.id.into()))
    }

    /// Makes a call that writes `key` but is invalid as a whole. The model rejects any read that shows the value.
    pub(super) fn misuse(&self, misuse: Misuse, key: KeyId) -> Result<()> {
        let engine = &self.opened.engine;
        let stamp = Stamp::put(self.id, VALUE_BYTES_MIN);
        let space = &self.part_of(key).space;
        let result = match misuse {
            Misuse::OversizedKey => {
                let mut batch = WriteBatch::new();
                batch.put(self.keys().bytes(key), encode(key, stamp));
                batch.put(vec![0; 1 << 20], "");
                engine.write(batch).map(drop)
            }
            Misuse::OversizedTransaction => {
                let mut txn = engine.transaction(TransactionOptions { bytes_max: 1000, ..Default::default() });
                txn.put(self.keys().bytes(key), encode(key, stamp))?;
                txn.put("large", [0; 1000])
            }
            Misuse::UnsortedIngest => match space.unindexed() {
                Some(space) => {
                    let keys =
                        ingest_order::almost_ascending(self.part_of(key).keys.start..=key, &mut self.ingest_random());
                    space.ingest(&keys, stamp).map(drop)
                }
                None => return Ok(()),
            },
        };
        self.shared.expect(&format!("{misuse:?} is accepted"), result.is_ok(), false);
        Ok(())
    }

    /// Makes earlier writes durable, sometimes with a transaction that deletes everything and then rolls back.
    pub(super) fn persist(&self, level: Level) {
        let (shared, id) = (self.shared, self.id);
        let level = self.workload().level(level);
        let Some(db) = self.async_db() else {
            return shared
                .durability_barrier(id, "persist", level.promise(), || self.opened.engine.persist(level.durability()));
        };
        if level != self.workload().default_level() || self.poller.one_in(2) {
            return shared
                .durability_barrier(id, "persist", level.promise(), || block_on(db.persist(level.durability())));
        }

        let rollback = db.try_transact(|transaction| Err(transaction.delete_range::<&[u8]>(..).err()));
        let promise = if level == Level::Sync { Promise::Power } else { Promise::None };
        shared.durability_barrier(id, "async rollback", promise, || match block_on(rollback) {
            Err(None) => Ok(()),
            Err(Some(error)) => Err(error),
            Ok(()) => unreachable!("the closure returns an error"),
        });
    }

    /// Closes the database. With the async API, first cancels an unsynced write, which the close must still persist.
    pub(super) fn close(&self) -> Result<()> {
        let Some(db) = self.async_db() else { return self.opened.engine.close() };
        if self.workload().is_typed() {
            return block_on(db.close());
        }

        let edits = Edits(vec![Edit::put(0, Stamp::put(self.id, VALUE_BYTES_MIN))]);
        let pending = self.begin(&edits, Level::Buffered, WriteWay::Batch, 0);
        self.poller.drive(self.commit(&edits, Level::Buffered, WriteWay::Batch, None), Some(1));

        block_on(db.close())?;
        self.resolve_cancelled(&pending, self.opened.engine.visible_seq().0, WriteWay::Batch);
        Ok(())
    }

    /// Sometimes cancels a close before an async database is dropped, and checks that the close happens anyway.
    pub(super) fn cancel_close(&self) {
        let Some(db) = self.async_db() else { return };
        if !self.poller.one_in(2) {
            return;
        }

        self.poller.drive(db.close(), Some(1));
        let later = block_on(db.default_keyspace().delete(self.keys().bytes(0)));
        if !later.as_ref().is_err_and(|error| *error.kind() == ErrorKind::Closed) {
            self.shared.fail("async-order", format!("a write after a cancelled close returned {later:?}"));
        }
    }
}

fn is_batch(way: WriteWay) -> bool {
    matches!(way, WriteWay::Batch | WriteWay::Appended | WriteWay::SyncedLater)
}
