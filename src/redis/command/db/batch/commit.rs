//! Commits a [`Batch`]: turns its changes into one atomic store write, then makes them visible to other clients.
//!
//! Every step runs under the batch's locks:
//! 1. [`collect`] converts the changed records and elements into store operations, including index updates.
//! 2. The key counts, layout (which generation, or *epoch*, each database is in) and replication position are added to
//!    the same write.
//! 3. After the write, in-memory state is updated and watches are triggered. Blocked clients get their replies last.
//!
//! **Invariant:** a failed commit changes nothing. Counts and layout in memory change only after the store has accepted
//! the write. **Checked by** `a_failed_commit_changes_nothing_and_retracts_its_replies`.

use super::Batch;
use super::changed_records::{ChangedRecords, Delta, KeyState};
use super::changes::Class;
use super::observed::{Observed, ObservedCommit, Occasion, show_locked};
use super::output::Tally;
use super::overlay::{BatchOverlay, CommandsRun, Refusal};
use super::services::BatchServices;
use crate::command::db::format::{self, LAYOUT_KEY, Layout};
use crate::command::db::{Databases, Db, Plan, State, names};
use crate::command::model::format::{self as records, Header, Zone};
use crate::command::store::{Position, Store};
use crate::psync::position::POSITION_KEY;
use crate::resp::Encoder;
use aidb_engine::base::{Error, ErrorKind};
use aidb_engine::lsm::WriteBatch;
use aidb_env::planted;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// A batch of this size frees its overlay before the store write.
const LARGE_WRITE_BYTES: usize = 1 << 20;

/// The result of a commit.
#[derive(Clone, Copy, Debug, Default)]
pub struct Commit {
    /// The position up to which [`Databases::sync_to`] must sync before the replies are durable; `None` if nothing was
    /// written.
    pub position: Option<Position>,
}

/// A commit that the store refused. No change of the batch took effect.
#[derive(Debug)]
pub struct CommitFailure {
    error: Error,
    /// The invalidated replies, as start and end offsets in the reply buffer.
    replies: Vec<(usize, usize)>,
}

impl CommitFailure {
    /// Returns the cause.
    pub fn error(&self) -> &Error {
        &self.error
    }

    /// Returns whether the reply ending at `end` precedes the first change or message, and is therefore left in place.
    pub fn spares(&self, end: usize) -> bool {
        self.replies.first().is_none_or(|(first, _)| end <= *first)
    }

    /// Replaces each invalidated reply with an error. `out` must be the batch's encoder, unmodified since except by
    /// appends.
    pub fn rewrite(&self, out: &mut Encoder) {
        // The reply of a blocked client was already removed.
        let len = out.len();
        let replies = self.replies.iter().copied().filter(|(_, to)| *to <= len);
        let mut given = out.take_replies();

        // Keep the bytes between the invalidated replies.
        let mut at = 0;
        for (from, to) in replies {
            out.put_back(&mut given, at..from);
            out.error(self.to_string());
            at = to;
        }
        out.put_back(&mut given, at..len);
    }
}

impl fmt::Display for CommitFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.error.kind() {
            // The storage is healthy, but the request exceeds its limits.
            ErrorKind::InvalidArgument => write!(f, "ERR {}", self.error),
            _ => write!(f, "MISCONF Errors writing to storage: {}", self.error),
        }
    }
}

impl std::error::Error for CommitFailure {}

impl Batch<'_> {
    /// Writes the changes of the batch in one store write, and releases the locks. [`Plan::changes`] then lists them.
    ///
    /// # Durability
    /// The write survives a process crash. It survives power loss once [`Databases::sync_to`] has succeeded for the
    /// returned position.
    ///
    /// # Errors
    /// The store refused the write, and no change of the batch took effect.
    pub fn commit(self) -> Result<Commit, CommitFailure> {
        self.commit_and_notify(|_| ())
    }

    /// Commits, and calls `notify` with the changes while still holding the locks, before any blocked client gets its
    /// reply.
    ///
    /// # Errors
    /// Same as [`commit`](Self::commit). `notify` is not called on failure.
    pub fn commit_and_notify(mut self, notify: impl FnOnce(&Plan)) -> Result<Commit, CommitFailure> {
        let written = self.write()?;
        self.databases.companions.give_back(&mut self.plan.work.companions);

        notify(self.plan);
        self.observe_end(Observed::Committed { has_written: written.position.is_some() });
        self.deliver(None);
        planted!("cmd_watch_after_unlock" => self.raise_watches_unlocked());
        Ok(written)
    }

    #[inline(always)]
    fn observe_end(&self, event: Observed<'_>) {
        self.databases.observe(|| event);
        if self.is_load {
            show_locked(self.databases, Occasion::Replacement, self.locks.access.state());
        }
    }

    fn write(&mut self) -> Result<Commit, CommitFailure> {
        let databases = self.databases;
        let tally = std::mem::take(&mut self.plan.work.output.tally);
        let stats = databases.stats();
        count(&stats.keyspace_hits, tally.hits);
        count(&stats.keyspace_misses, tally.misses);

        if self.plan.work.changed && self.must_keep_expired() {
            databases.reached("cmd.expired_kept");
            let work = &mut self.plan.work;
            work.changed = false;
            work.layout = None;
            work.output.changes.drop_modifying();
        }

        databases.observe(|| Observed::Committing(ObservedCommit::of(self.plan, self.context.now_ms)));
        if !self.plan.work.changed {
            self.raise_watches();
            return Ok(Commit::default());
        }

        // A load supplies precomputed counts for its epochs.
        debug_assert!(
            self.is_load || self.plan.work.records.deltas_match(),
            "key count deltas must match the changed records"
        );
        databases.begin_uses(self.context.now_ms);
        let totals = collect(databases, &mut self.plan.work, databases.names.is_maintained());

        let work = &self.plan.work;
        if work.writes.is_empty() && work.in_place.len() == 0 && work.layout.is_none() {
            // A later command or an unblocked client removed everything that the batch added.
            stats.changes.fetch_add(tally.changed, Ordering::Relaxed);
            self.raise_watches();
            return Ok(Commit::default());
        }

        let is_tracked = databases.unsynced.begin_write();
        let written = self.write_to_store();
        if is_tracked {
            if written.is_ok() {
                databases.unsynced.stamp(self.locks.keys.locks(true));
            }
            databases.unsynced.end_write();
        }

        match written {
            Ok(position) => {
                self.finish_written(&tally, &totals);
                Ok(Commit { position: Some(position) })
            }
            Err(error) => Err(self.fail(error)),
        }
    }

    /// Writes the collected operations, together with position, counts and layout.
    #[inline]
    fn write_to_store(&mut self) -> Result<Position, Error> {
        self.put_position();
        if self.plan.work.layout.is_some() {
            self.note_exchanged();
        }

        self.plan.work.in_place.check_size()?;
        match self.plan.work.layout.take() {
            Some(layout) => self.write_layout(layout),
            None => self.write_counted(),
        }
    }

    /// Updates the state in memory, once the store has accepted the write.
    #[inline]
    fn finish_written(&mut self, tally: &Tally, totals: &Totals) {
        let databases = self.databases;
        let work = &mut self.plan.work;
        work.in_place.clear();
        // A client may have cached a key between a swap and the swap back.
        work.output.exchanged |= !self.exchanged.is_empty();

        let stats = databases.stats();
        // Expiry, eviction and loads run no command, but they too make the last snapshot outdated.
        count(&stats.changes, if tally.changed > 0 { tally.changed } else { totals.changes.max(1) });
        count(&stats.expired_fields, tally.expired_fields);
        count(&stats.expired_keys, work.records.expired.len() as u64);

        if databases.names.is_maintained() {
            databases.names.filters.insert_created(&work.records.created);
            work.records.created.clear();
        }
        databases.due.lower_to(totals.due);
        databases.evictor.uses().apply_touches(work);
        self.raise_watches();
    }

    /// Returns whether the batch's lazy expirations must be discarded, as on a replica or while expiry is paused.
    fn must_keep_expired(&self) -> bool {
        let only_reads = self.plan.work.ran == CommandsRun::OnlyReads;
        if self.plan.work.refusal == Refusal::Follows {
            planted!("repl_read_expires" => return !only_reads);
            planted!("repl_maintains" => return only_reads);
            // Only the master deletes expired keys.
            return true;
        }
        only_reads && self.stream_position.is_none() && self.databases.is_expiry_paused(self.context.now_ms)
    }

    /// Withdraws the events and replies of a batch that the store has refused.
    #[cold]
    fn fail(&mut self, error: Error) -> CommitFailure {
        self.observe_end(Observed::Refused);
        self.databases.reached("cmd.batch_refused");
        self.plan.work.output.changes.clear();
        self.plan.work.records.created.clear();

        let replies = std::mem::take(&mut self.plan.work.output.replies);
        planted!("cmd_refusal_untold" => let replies = Default::default());
        let failure = CommitFailure { error, replies };
        self.deliver(Some(&failure.to_string()));
        failure
    }

    /// Adds the replication position to the write, so that it is stored atomically with the data.
    fn put_position(&mut self) {
        let Some(position) = self.stream_position else { return };
        planted!("repl_place_apart" => {
            let mut writes = WriteBatch::new();
            writes.put(POSITION_KEY, position.encode());
            let _ = self.databases.store.write(&mut writes);
            return;
        });
        self.plan.work.writes.put(POSITION_KEY, position.encode());
    }

    /// Notifies watchers of the changes, which are in the store by then.
    fn raise_watches(&mut self) {
        let databases = self.databases;
        let watchers = databases.locks.watchers();
        if watchers.is_empty() {
            return;
        }

        for change in self.plan.changes().filter(|change| change.modifies) {
            planted!("cmd_watch_after_unlock" => break);
            let expired = change.class == Class::Expired;
            planted!("cmd_watch_raises_itself" => let expired = false);
            watchers.raise(change.db, change.key, expired);
        }

        for (db, epoch) in std::mem::take(&mut self.exchanged) {
            self.raise_exchanged(db, epoch);
        }
    }

    /// After a flush or swap, triggers the watches on keys that existed before or that exist in the new `epoch`.
    fn raise_exchanged(&mut self, db: usize, epoch: u32) {
        let store = &*self.databases.store;
        let now_ms = self.context.now_ms;

        let mut changed = |existed: bool, key: &[u8]| {
            let mut raw = Vec::new();
            records::put_record_key(&mut raw, epoch, records::position(key, records::key_hash(key)), key);
            existed || may_exist(store, &raw, now_ms)
        };
        self.databases.locks.watchers().raise_all(db, &mut changed);
    }

    /// Switches the databases to already populated epochs at commit. `counts` holds their key counts, and `libraries`
    /// replaces all function libraries.
    pub(in crate::command::db) fn exchange(
        &mut self,
        epochs: Vec<u32>,
        counts: Vec<Delta>,
        libraries: &BTreeMap<Vec<u8>, Vec<u8>>,
    ) {
        self.is_load = true;
        let work = &mut self.plan.work;

        let (low, high) = format::function_keys();
        work.writes.delete_range(low..high);
        for (name, text) in libraries {
            work.writes.put(format::function_key(name), format::encode_library(text));
        }

        work.layout = Some(Layout { epochs, ..self.locks.access.state().layout() });
        work.records.deltas = counts;
        work.changed = true;
    }

    /// Makes the batch consist of raw `writes`, which change the key counts by `deltas`. Clients must assume that any
    /// key has changed. The batch must hold the exclusive lock.
    pub(in crate::command::db) fn repair(&mut self, writes: WriteBatch, deltas: Vec<Delta>) {
        self.is_load = true;
        let work = &mut self.plan.work;
        work.writes = writes;
        work.records.deltas = deltas;
        work.output.exchanged = true;
        work.changed = true;
    }

    /// Writes a batch that changes no epoch.
    fn write_counted(&mut self) -> Result<Position, Error> {
        let work = &mut self.plan.work;
        let state = self.locks.access.state();
        work.records.deltas.retain(|delta| !delta.is_zero());

        let is_live = |epoch| state.of_epoch(epoch).is_some();
        let position = write_counts(self.databases, self.locks.keys.last_lock(), &is_live, work)?;

        for delta in &work.records.deltas {
            state.of_epoch(delta.epoch).expect("a batch without flush writes to live epochs").add(*delta);
        }
        Ok(position)
    }

    /// Writes a batch that changes epochs. It holds the exclusive lock.
    fn write_layout(&mut self, layout: Layout) -> Result<Position, Error> {
        let state = self.locks.access.state_mut();
        let work = &mut self.plan.work;
        assert_eq!(layout.epochs.len(), state.dbs.len(), "no batch changes the number of databases");
        assert!(layout.next_epoch >= state.next_epoch, "no epoch is issued twice");
        let is_live = |epoch: u32| layout.epochs.contains(&epoch);

        // These deletions come last, since the batch may have written to a database before it flushed it.
        let is_written = |epoch: &u32| work.records.entries.iter().any(|entry| entry.epoch == *epoch);
        let old_epochs = state.dbs.iter().map(|db| db.epoch);
        let new_epochs = (state.next_epoch..layout.next_epoch).filter(is_written);
        for epoch in old_epochs.chain(new_epochs) {
            planted!("cmd_flush_keeps_range" => continue);
            if !is_live(epoch) {
                delete_epoch(&mut work.writes, epoch);
                if self.databases.names.is_maintained() {
                    names::delete_epoch(&mut work.writes, epoch);
                }
            }
        }

        work.writes.put(LAYOUT_KEY, layout.encode());
        work.records.deltas.retain(|delta| is_live(delta.epoch) && !delta.is_zero());
        let position = write_counts(self.databases, 0, &is_live, work)?;

        let mut dbs = Vec::with_capacity(layout.epochs.len());
        for &epoch in &layout.epochs {
            let db = Db::new(epoch, state.of_epoch(epoch).map_or((0, 0), Db::counts));
            for delta in work.records.deltas.iter().filter(|delta| delta.epoch == epoch) {
                db.add(*delta);
            }
            dbs.push(Arc::new(db));
        }

        work.output.exchanged = state.dbs.iter().zip(&dbs).any(|(old, new)| old.epoch != new.epoch);
        *self.databases.sizes.lock() = dbs.clone();
        *state = State { dbs, next_epoch: layout.next_epoch };
        Ok(position)
    }
}

/// Adds events to a counter that all threads share.
#[inline]
fn count(counter: &AtomicU64, events: u64) {
    if events > 0 {
        counter.fetch_add(events, Ordering::Relaxed);
    }
}

/// Returns whether the record at a store key exists, and has not expired.
fn may_exist(store: &dyn Store, raw: &[u8], now_ms: u64) -> bool {
    match store.get(raw) {
        Ok(Some(record)) => Header::decode(&record).is_some_and(|header| !header.expired(now_ms)),
        Ok(None) => false,
        // Trigger the watch: a transaction may abort spuriously, but must never succeed when it should not.
        Err(_) => true,
    }
}

/// The totals of [`collect`].
pub(in crate::command::db) struct Totals {
    /// The number of changed keys.
    changes: u64,
    /// The earliest new expiry time.
    pub(in crate::command::db) due: u64,
}

/// Converts changed keys and elements into store operations.
pub(in crate::command::db) fn collect(databases: &Databases, work: &mut BatchOverlay, indexes_names: bool) -> Totals {
    let BatchOverlay { records, elements, writes, raw, layout, working_set, .. } = work;
    // Nothing is undone from here on, so the write can take the place of the replaced values.
    if elements.saved_bytes() >= LARGE_WRITE_BYTES {
        elements.begin_command();
        working_set.make_room(elements.bytes());
    }

    // Range deletions come first, so that they hide no new data of this batch.
    elements.write_to(writes);
    planted!("cmd_range_last" => elements.write_ranges_to(writes));
    planted!("cmd_elements_written_first" => { let _ = databases.store.write(writes); });

    // Free the elements now, so that the store can reuse their memory when it copies the write.
    if writes.bytes() >= LARGE_WRITE_BYTES {
        elements.reset();
    }

    // Reserve up front, because incremental growth would leave as much memory again in freed buffers.
    if records.bytes >= LARGE_WRITE_BYTES {
        writes.reserve(records.bytes);
    }

    let mut totals = Totals { changes: 0, due: u64::MAX };
    for entry in &records.entries {
        let key = entry.key(&records.keys);
        let now = entry.header();
        let is_transient = entry.before.is_none() && now.is_none();
        if matches!(entry.now, KeyState::Unchanged) || is_transient {
            continue;
        }

        totals.changes += 1;
        raw.clear();
        records::put_record_key(raw, entry.epoch, entry.position, key);
        match &entry.now {
            KeyState::Present { record, .. } => writes.put(&*raw, record),
            _ => writes.delete(&*raw),
        }

        // Move the expiry index entry if the expiry time changed.
        let states = [entry.before.as_ref(), now];
        let expiry = states.map(|header| header?.expiry);
        let fields = states.map(|header| header?.fields);
        if expiry[0] == expiry[1] && fields[0] == fields[1] {
            continue;
        }
        for (zone, [old, new]) in [(Zone::Expiry, expiry), (Zone::Fields, fields)] {
            if old == new {
                continue;
            }
            if let Some(old) = old {
                raw.clear();
                records::put_time_key(raw, zone, entry.epoch, old, entry.position, key);
                writes.delete(&*raw);
            }
            if let Some(new) = new {
                raw.clear();
                records::put_time_key(raw, zone, entry.epoch, new, entry.position, key);
                writes.put(&*raw, b"");
                totals.due = totals.due.min(new);
            }
        }
    }

    if indexes_names {
        collect_names(records, writes, raw);
    }

    // A flush or swap still needs to know which databases were written.
    if records.bytes >= LARGE_WRITE_BYTES && layout.is_none() {
        records.free_entries();
    }
    totals
}

/// Updates the name index for the keys that a batch has created or removed.
#[inline(never)]
fn collect_names(records: &mut ChangedRecords, writes: &mut WriteBatch, raw: &mut Vec<u8>) {
    for entry in records.entries.iter().filter(|entry| entry.before.is_some() != entry.header().is_some()) {
        let key = entry.key(&records.keys);
        raw.clear();
        format::put_name_key(raw, entry.epoch, key);
        if entry.before.is_some() {
            planted!("cmd_name_outlives_key" => continue);
            writes.delete(&*raw);
        } else {
            writes.put(&*raw, b"");
            planted!("cmd_filter_misses_new_key" => continue);
            records.created.push(entry.epoch, entry.position, key);
        }
    }
}

/// Writes a batch with its changes to the [counts](crate::command::db::upkeep::counts).
#[inline]
fn write_counts(
    databases: &Databases,
    hint: u32,
    is_live: &dyn Fn(u32) -> bool,
    work: &mut BatchOverlay,
) -> Result<Position, Error> {
    let BatchOverlay { records, writes, in_place, logged, .. } = work;
    let write = |writes: &mut WriteBatch| {
        databases.propagator.write(writes, in_place, logged, || databases.reached("cmd.stored_before_stream"))
    };
    if records.deltas.is_empty() || !databases.store.persistent() {
        return write(writes);
    }

    let mut stripe = databases.counts.take(hint);
    planted!("cmd_count_outside_stripe" => stripe.number = 0);
    stripe.write(&records.deltas, is_live, writes, write)
}

/// Adds range deletions that cover all data in `epoch`, except for the name index.
pub(in crate::command::db) fn delete_epoch(writes: &mut WriteBatch, epoch: u32) {
    for zone in [Zone::Record, Zone::Element, Zone::Expiry, Zone::Fields] {
        let (low, high) = records::epoch_range(zone, epoch);
        writes.delete_range(low..high);
    }
    let (low, high) = format::count_range(epoch);
    writes.delete_range(low..high);
}
