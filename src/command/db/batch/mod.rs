//! [`Batch`]: runs the commands of one read buffer together, and commits them as one write.
//!
//! A batch lives on one thread and holds its locks from `begin` to `commit`. Dropping it without a commit discards its changes. A failed
//! command leaves no changes in the batch. If the commit fails, none of the changes took effect, so every reply since the first change is
//! wrong. [`CommitFailure::rewrite`] replaces those replies with the error.

pub(super) mod change_count;
pub(super) mod changed_records;
pub(super) mod changes;
pub(super) mod collected;
pub(super) mod ctx;
pub(super) mod elements;
pub(super) mod in_place;
pub(super) mod inline_key;
pub(super) mod keys;
pub(super) mod large_copy;
pub(super) mod nested;
pub(super) mod observed;
pub(super) mod output;
pub(super) mod overlay;
pub(super) mod payload;
pub(super) mod reads;
pub(super) mod rights;

use self::changed_records::{Delta, KeyState};
use self::changes::{Called, Change, Class, Message, Notice};
use self::ctx::{BatchServices, Ctx};
use self::observed::{Observed, ObservedCommit, Occasion};
use self::overlay::{BatchOverlay, CommandsRun, Refusal};
use super::format::{self, LAYOUT_KEY, Layout};
use super::locks::blocked::{BlockOptions, BlockedClient};
use super::locks::locking::{KeyLocks, Scope};
use super::{Context, Databases, Db, EmptyReply, Plan, State, WaitingLine, only_reads};
use crate::base::{Error, ErrorKind};
use crate::command::CommandFn;
use crate::command::Failure;
use crate::command::model::format::{self as records, Header, Zone};
use crate::command::model::slot::{SLOTS, slot};
use crate::command::registry::{REACHES, READONLY, Spec};
use crate::command::store::{ElementTrees, Position};
use crate::env::Env;
use crate::lsm::WriteBatch;
use crate::planted;
use crate::replication::StreamPosition;
use crate::replication::position::POSITION_KEY;
use crate::resp::Encoder;
use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// A batch of this size frees its changed elements before the store writes them.
const LARGE_WRITE_BYTES: usize = 1 << 20;

/// Runs commands under their locks; see the module.
pub struct Batch<'d, E: Env> {
    pub(super) databases: &'d Databases<E>,
    trees: Option<ElementTrees<'d>>,
    pub(super) locks: KeyLocks<'d, E>,
    pub(super) plan: &'d mut Plan,
    pub(super) context: Context,
    /// The microseconds beyond the time of the context.
    pub(super) micros: u16,
    /// Blocked clients that this batch has served, each with its reply and the number of changes before that.
    pub(super) served: Vec<(Arc<BlockedClient<E>>, Vec<u8>, usize)>,
    /// The options for blocking the client of the last command.
    pub(super) block_options: BlockOptions,
    pub(super) retry_ms: Option<u64>,
    pub(super) line: Option<WaitingLine>,
    /// Databases that the batch has flushed or swapped, even if a later command has swapped them back.
    exchanged: Vec<usize>,
    /// Whether it ends a load.
    is_load: bool,
    /// Whether the memory limit applies to commands, and the bytes of arguments executed so far.
    pub(super) is_limited: bool,
    pub(super) taken: u64,
    /// The position behind this batch in the stream that the databases follow. Other batches have none.
    pub(super) stream_position: Option<StreamPosition>,
}

/// The outcome of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum Executed {
    /// The command has written its reply.
    Done,
    /// A blocking command found nothing. `out` has the reply for that. The caller may instead remove the reply and [`wait`](Batch::wait).
    Empty(EmptyReply),
    /// The command needs a lock that the batch does not hold. It has changed nothing and written no reply. The caller commits or drops the
    /// batch, calls [`Plan::widen`], and runs the command again.
    Unlocked,
}

/// The result of a commit.
#[derive(Clone, Copy, Debug, Default)]
pub struct Commit {
    /// The position up to which [`Databases::sync_to`] must sync before the replies are durable; `None` if nothing was written.
    pub position: Option<Position>,
}

/// A commit that the store refused. No change of the batch took effect.
#[derive(Debug)]
pub struct CommitFailure {
    error: Error,
    replies: Vec<(usize, usize)>,
}

impl CommitFailure {
    /// Returns the cause.
    pub fn error(&self) -> &Error {
        &self.error
    }

    /// Returns whether the reply that ends at `end` came before the first change or message. It stays where it is.
    #[doc(hidden)]
    pub fn spares(&self, end: usize) -> bool {
        self.replies.first().is_none_or(|(first, _)| end <= *first)
    }

    /// Replaces each wrong reply with an error. `out` is the encoder of the batch, to which the caller has only appended since.
    pub fn rewrite(&self, out: &mut Encoder) {
        // The reply of a blocked client was already removed.
        let len = out.len();
        let replies = || self.replies.iter().copied().filter(|(_, to)| *to <= len);
        let Some((first, _)) = replies().next() else { return };
        let given = out.bytes()[first..].to_vec();
        out.truncate(first);
        let mut at = first;
        for (from, to) in replies() {
            out.raw(&given[at - first..from - first]);
            out.error(self.to_string());
            at = to;
        }
        out.raw(&given[at - first..]);
    }
}

impl fmt::Display for CommitFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.error.kind() {
            // The storage works, but the request asks too much of it.
            ErrorKind::InvalidArgument => write!(f, "ERR {}", self.error),
            _ => write!(f, "MISCONF Errors writing to storage: {}", self.error),
        }
    }
}

impl std::error::Error for CommitFailure {}

impl<E: Env> Drop for Batch<'_, E> {
    fn drop(&mut self) {
        planted!(self.databases, "cmd_elements_outlive_batch" => return);
        self.plan.work.in_place.undo_to(self.trees, 0);
    }
}

impl<'d, E: Env> Batch<'d, E> {
    pub(super) fn begin(
        databases: &'d Databases<E>,
        locks: KeyLocks<'d, E>,
        plan: &'d mut Plan,
        context: Context,
    ) -> Batch<'d, E> {
        databases.observe(|| Observed::Began);
        plan.work.reset();
        plan.work.output.reads.reset(plan.notes_reads);
        // Read this first: when databases stop to follow a master, their own stream is on already.
        plan.work.refusal = databases.refusal();
        plan.work.logged.on = databases.replication.is_logged.load(Ordering::Relaxed) || databases.stream().is_on();
        plan.work.output.changes.all = databases.common.records_all_events.load(Ordering::Relaxed);
        plan.work.collected.bytes_max = databases.common.collected_bytes_max.load(Ordering::Relaxed);
        plan.work.output.changes.may_merge = databases.common.has_no_events.load(Ordering::Relaxed);
        let served = Vec::new();
        let exchanged = Vec::new();
        let block_options = BlockOptions::default();
        let is_limited = databases.is_limited();
        Batch {
            databases,
            trees: databases.element_trees(),
            locks,
            plan,
            context,
            micros: 0,
            served,
            block_options,
            retry_ms: None,
            line: None,
            exchanged,
            is_load: false,
            is_limited,
            taken: 0,
            stream_position: None,
        }
    }

    /// Returns the number of changes so far.
    pub fn changes(&self) -> usize {
        self.plan.work.output.changes.len()
    }

    /// Returns whether a write has run. One that changes nothing, or is undone by another, still rests on the writes of others.
    #[doc(hidden)]
    pub fn ran_write_command(&self) -> bool {
        self.plan.work.ran == CommandsRun::Write || self.changes() > 0
    }

    /// Runs one command in database `db`, and appends its reply or error to `out`.
    ///
    /// The caller then has to [`serve`](Self::serve) the clients blocked on the changed keys.
    ///
    /// # Panics
    /// The request is not in the plan, has too few arguments for `spec`, or there is no database `db`.
    pub fn execute(&mut self, db: usize, run: CommandFn, spec: &Spec, args: &[&[u8]], out: &mut Encoder) -> Executed {
        let start = out.len();
        self.begin_command();
        if self.is_limited {
            if !self.admits(spec, args) {
                self.databases.reached("cmd.out_of_memory");
                out.error(Failure::OUT_OF_MEMORY.text().as_bytes());
                return Executed::Done;
            }
            self.take_room(args);
        }

        let is_full = self.is_limited && spec.has(REACHES) && !self.databases.fits_memory(0);
        let shares = self.plan.locks.scope == Scope::SharedReads && only_reads(spec);
        let mut ctx = self.ctx(db);
        ctx.is_full = is_full;
        ctx.shares = shares;
        ctx.reading = spec.has(READONLY);
        ctx.reaches = spec.has(REACHES);
        if ctx.reaches && ctx.slots != (0..SLOTS) {
            ctx.slots = named_slot(spec, args);
        }

        ctx.command = spec.name;
        let result = ctx.run(run, spec, args, out);
        ctx.work.output.reads.note(spec, args);
        if shares && !ctx.shares {
            self.plan.locks.raise(Scope::Keys);
        }

        let mut outcome = Executed::Done;
        if let Err(failure) = result {
            self.block_options = std::mem::take(&mut self.plan.work.output.block_options);
            self.retry_ms = self.plan.work.output.retry_ms;
            self.line = self.plan.work.output.line;
            if !(self.block_options.keeps && matches!(failure, Failure::Empty(_))) {
                self.undo();
            }

            out.truncate(start);
            match failure {
                Failure::Empty(empty) => {
                    empty.reply(out);
                    outcome = Executed::Empty(empty);
                }
                Failure::Unlocked => {
                    self.databases.reached("cmd.lacked_lock");
                    self.plan.work.output.called.clear();
                    return Executed::Unlocked;
                }
                failure => out.error(failure.text().as_bytes()),
            }
        }

        // A refused batch sends none of its messages either.
        if self.plan.work.changed || !self.plan.messages().is_empty() {
            self.plan.work.output.replies.push((start, out.len()));
        }
        self.databases.observe(|| Observed::Ran(self.ran(db, args, &out.bytes()[start..], out.protocol)));
        outcome
    }

    /// Takes the calls made by the last command.
    pub fn take_called(&mut self) -> Vec<Called> {
        std::mem::take(&mut self.plan.work.output.called)
    }

    /// Adds a message to those of the commands so far.
    #[doc(hidden)]
    pub fn publish(&mut self, message: Message) {
        self.plan.work.output.changes.publish(message);
    }

    /// Reverts the changes of the running command.
    pub(super) fn undo(&mut self) {
        planted!(self.databases, "cmd_undo_keeps_elements" => self.plan.work.elements.begin_command());
        planted!(self.databases, "cmd_directory_outlives_undo" => self.plan.work.companions.begin_command());
        let mut start = self.plan.work.take_command_start();
        planted!(self.databases, "cmd_undo_keeps_elements" => start.in_place = usize::MAX);
        self.ctx(0).undo_to(start);
    }

    /// Returns the context of one command in database `db`.
    pub(super) fn ctx(&mut self, db: usize) -> Ctx<'_> {
        let databases = self.databases;
        let state = self.locks.access.state();
        Ctx {
            trees: self.trees,
            locks: Some(&mut self.locks.keys),
            exclusive: self.plan.locks.scope == Scope::Layout,
            slots: databases.slots.clone(),
            uses: databases.uses(self.context.now_ms),
            no_touch: self.plan.no_touch,
            rights: self.plan.rights.as_deref(),
            micros: self.micros,
            ..Ctx::unlocked(&*databases.store, databases, state, &mut self.plan.work, self.context, db)
        }
    }

    /// Starts a command: later undos keep all earlier changes.
    pub(super) fn begin_command(&mut self) {
        let has_layout = self.plan.work.layout.is_some();
        planted!(self.databases, "cmd_swap_back_unwatched" => let has_layout = false);
        if has_layout {
            self.note_exchanged();
        }
        self.plan.work.compact_batch(self.trees);
        self.plan.work.begin_command();
        self.context = self.context.next();
    }

    /// Records the databases whose epochs differ from the committed ones.
    #[cold]
    fn note_exchanged(&mut self) {
        let epochs = self.plan.work.layout.iter().flat_map(|layout| &layout.epochs);
        for (db, (epoch, committed)) in epochs.zip(&self.locks.access.state().dbs).enumerate() {
            if *epoch != committed.epoch && !self.exchanged.contains(&db) {
                self.exchanged.push(db);
            }
        }
    }

    /// Deletes a store key that belongs to no record.
    pub(super) fn delete_raw(&mut self, raw: &[u8]) {
        self.plan.work.writes.delete(raw);
        self.plan.work.changed = true;
    }

    /// Writes the changes of the batch in one store write, and releases the locks. [`Plan::changes`] then lists them.
    ///
    /// # Durability
    /// The write survives the end of the process. It survives a power loss once [`Databases::sync_to`] of the returned position has
    /// succeeded.
    ///
    /// # Errors
    /// The store refused the write, and no change of the batch took effect.
    pub fn commit(self) -> Result<Commit, CommitFailure> {
        self.commit_and_notify(|_| ())
    }

    /// Commits, and calls `notify` with the changes before any blocked client gets its reply. `notify` runs under the locks.
    ///
    /// # Errors
    /// As [`commit`](Self::commit); `notify` is not called then.
    pub fn commit_and_notify(mut self, notify: impl FnOnce(&Plan)) -> Result<Commit, CommitFailure> {
        let written = self.write()?;
        self.databases.companions.give_back(&mut self.plan.work.companions);
        notify(self.plan);
        self.observe_end(Observed::Committed { has_written: written.position.is_some() });
        self.deliver(None);
        planted!(self.databases, "cmd_watch_after_unlock" => self.raise_watches_unlocked());
        Ok(written)
    }

    #[inline(always)]
    fn observe_end(&self, event: Observed<'_>) {
        self.databases.observe(|| event);
        if self.is_load {
            self.databases.show_locked(Occasion::Replacement, self.locks.access.state());
        }
    }

    fn write(&mut self) -> Result<Commit, CommitFailure> {
        let tally = std::mem::take(&mut self.plan.work.output.tally);
        let stats = &self.databases.common.stats;
        for (counter, events) in [(&stats.keyspace_hits, tally.hits), (&stats.keyspace_misses, tally.misses)] {
            if events > 0 {
                counter.fetch_add(events, Ordering::Relaxed);
            }
        }

        let is_dropped = self.plan.work.changed && self.must_keep_expired();
        let work = &mut self.plan.work;
        if is_dropped {
            self.databases.reached("cmd.expired_kept");
            work.changed = false;
            work.layout = None;
            work.output.changes.drop_modifying();
        }

        self.databases.observe(|| Observed::Committing(ObservedCommit::of(self.plan, self.context.now_ms)));
        if !self.plan.work.changed {
            self.raise_watches();
            return Ok(Commit::default());
        }

        self.databases.begin_uses(self.context.now_ms);
        let collected = collect(self.databases, &mut self.plan.work);
        if self.plan.work.writes.is_empty() && self.plan.work.in_place.len() == 0 && self.plan.work.layout.is_none() {
            // A later command, or a served client, has removed the new data again.
            stats.changes.fetch_add(tally.changed, Ordering::Relaxed);
            self.raise_watches();
            return Ok(Commit::default());
        }

        self.put_position();
        if self.plan.work.layout.is_some() {
            self.note_exchanged();
        }

        let written = self.plan.work.in_place.check_size().and_then(|()| match self.plan.work.layout.take() {
            Some(layout) => self.write_layout(layout),
            None => self.write_counted(),
        });
        match written {
            Ok(position) => {
                self.plan.work.in_place.clear();
                // A client may have cached a key between a swap and the swap back.
                self.plan.work.output.exchanged |= !self.exchanged.is_empty();
                // Elements may change while the record of their key stays the same.
                stats.changes.fetch_add(collected.changes.max(tally.changed).max(1), Ordering::Relaxed);
                if tally.expired_fields > 0 {
                    stats.expired_fields.fetch_add(tally.expired_fields, Ordering::Relaxed);
                }
                if !self.plan.work.records.expired.is_empty() {
                    stats.expired_keys.fetch_add(self.plan.work.records.expired.len() as u64, Ordering::Relaxed);
                }

                self.databases.due.sooner(collected.due);
                self.databases.apply_touches(&mut self.plan.work);
                self.raise_watches();
                Ok(Commit { position: Some(position) })
            }
            Err(error) => Err(self.fail(error)),
        }
    }

    /// Returns whether the batch has removed expired keys only for its own reads, so that they stay in the store.
    fn must_keep_expired(&self) -> bool {
        let only_reads = self.plan.work.ran == CommandsRun::OnlyReads;
        if self.plan.work.refusal == Refusal::Follows {
            planted!(self.databases, "repl_read_expires" => return !only_reads);
            planted!(self.databases, "repl_maintains" => return only_reads);
            // The master removes them.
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
        let replies = std::mem::take(&mut self.plan.work.output.replies);
        planted!(self.databases, "cmd_refusal_untold" => let replies = Default::default());
        let failure = CommitFailure { error, replies };
        self.deliver(Some(&failure.to_string()));
        failure
    }

    /// Adds the position in the stream, so that one write has both the data and the position.
    fn put_position(&mut self) {
        let Some(position) = self.stream_position else { return };
        planted!(self.databases, "repl_place_apart" => {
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
        if databases.watchers.is_empty() {
            return;
        }

        for change in self.plan.changes().filter(|change| change.modifies) {
            planted!(databases, "cmd_watch_after_unlock" => break);
            let expired = change.class == Class::Expired;
            planted!(databases, "cmd_watch_raises_itself" => let expired = false);
            databases.watchers.raise(databases.lock_of(change.key), change.db, change.key, expired);
        }

        for db in std::mem::take(&mut self.exchanged) {
            self.raise_exchanged(db);
        }
    }

    /// Raises the watches of a flushed or swapped database, for all keys that existed before or exist after it.
    fn raise_exchanged(&mut self, db: usize) {
        let store = &self.databases.store;
        let now_ms = self.context.now_ms;
        let epoch = self.locks.access.state().dbs[db].epoch;
        let mut changed = |existed: bool, key: &[u8]| {
            let mut raw = Vec::new();
            records::put_record_key(&mut raw, epoch, records::position(key, records::key_hash(key)), key);
            // If the store fails, raise the watch: a transaction may then fail without need, but never succeeds wrongly.
            let there = || store.get(&raw).map_or(true, |record| record.is_some_and(|record| exists(&record, now_ms)));
            existed || there()
        };
        self.databases.watchers.raise_all(db, &mut changed);
    }

    /// Switches the databases to other epochs at the commit. These epochs already have keys, and `counts` has their numbers. `libraries`
    /// replaces all libraries of functions.
    pub(super) fn exchange(&mut self, epochs: Vec<u32>, counts: Vec<Delta>, libraries: &BTreeMap<Vec<u8>, Vec<u8>>) {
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

    /// Writes a batch that changes no epoch.
    fn write_counted(&mut self) -> Result<Position, Error> {
        let work = &mut self.plan.work;
        let state = self.locks.access.state();
        work.records.deltas.retain(|delta| (delta.keys, delta.expires) != (0, 0));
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
        // These deletions come last, since the batch may have written to a database before it flushed it.
        let made = (state.next_epoch..layout.next_epoch)
            .filter(|epoch| work.records.entries.iter().any(|entry| entry.epoch == *epoch));
        for epoch in state.dbs.iter().map(|db| db.epoch).chain(made) {
            planted!(self.databases, "cmd_flush_keeps_range" => continue);
            if !layout.epochs.contains(&epoch) {
                delete_epoch(&mut work.writes, epoch);
            }
        }

        work.writes.put(LAYOUT_KEY, layout.encode());
        work.records
            .deltas
            .retain(|delta| layout.epochs.contains(&delta.epoch) && (delta.keys, delta.expires) != (0, 0));
        let position = write_counts(self.databases, 0, &|epoch| layout.epochs.contains(&epoch), work)?;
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

/// Returns the slot of the first key of a request as a range; an empty range if it has no keys.
fn named_slot(spec: &Spec, args: &[&[u8]]) -> Range<u16> {
    let mut first = None;
    spec.key_positions(args, &mut |at| _ = first.get_or_insert(at));
    first.map_or(0..0, |at| {
        let slot = slot(args[at]);
        slot..slot + 1
    })
}

fn exists(record: &[u8], now_ms: u64) -> bool {
    Header::decode(record).is_some_and(|header| !header.expired(now_ms))
}

/// The totals of [`collect`].
pub(super) struct Totals {
    /// The number of changed keys.
    changes: u64,
    /// The earliest new expiry time.
    pub(super) due: u64,
}

/// Converts changed keys and elements into store operations.
pub(super) fn collect<E: Env>(databases: &Databases<E>, work: &mut BatchOverlay) -> Totals {
    let BatchOverlay { records, elements, writes, raw, .. } = work;
    // Range deletions come first, so that they hide no new data of this batch.
    elements.write_to(writes);
    planted!(databases, "cmd_range_last" => elements.write_ranges_to(writes));
    planted!(databases, "cmd_elements_written_first" => _ = databases.store.write(writes));

    // The store copies a write once more, and can reuse this memory for that.
    if writes.bytes() >= LARGE_WRITE_BYTES {
        elements.reset();
    }

    let mut collected = Totals { changes: 0, due: u64::MAX };
    for entry in &records.entries {
        let key = entry.key(&records.keys);
        let now = entry.header();
        if matches!(entry.now, KeyState::Unchanged) || (entry.before.is_none() && now.is_none()) {
            continue;
        }

        collected.changes += 1;
        raw.clear();
        records::put_record_key(raw, entry.epoch, entry.position, key);
        match &entry.now {
            KeyState::Present { record, .. } => writes.put(&*raw, record),
            _ => writes.delete(&*raw),
        }

        let states = [entry.before.as_ref(), now.as_ref()];
        let expiry = states.map(|header| header?.expiry);
        let fields = states.map(|header| header?.fields);
        for (zone, [old, new]) in [(Zone::Expiry, expiry), (Zone::Fields, fields)] {
            // A key whose time has changed moves in the index by time.
            if let Some(old) = old.filter(|_| old != new) {
                raw.clear();
                records::put_time_key(raw, zone, entry.epoch, old, entry.position, key);
                writes.delete(&*raw);
            }
            if let Some(new) = new.filter(|_| old != new) {
                raw.clear();
                records::put_time_key(raw, zone, entry.epoch, new, entry.position, key);
                writes.put(&*raw, b"");
                collected.due = collected.due.min(new);
            }
        }
    }
    collected
}

/// Writes a batch with its changes to the [counts](super::upkeep::counts).
fn write_counts<E: Env>(
    databases: &Databases<E>,
    hint: u32,
    is_live: &dyn Fn(u32) -> bool,
    work: &mut BatchOverlay,
) -> Result<Position, Error> {
    let BatchOverlay { records, writes, in_place, logged, .. } = work;
    let deltas = &mut records.deltas;
    if deltas.is_empty() || !databases.store.persistent() {
        return databases.write(writes, in_place, logged);
    }
    let mut stripe = databases.counts.take(hint);
    planted!(databases, "cmd_count_outside_stripe" => stripe.number = 0);
    stripe.write(deltas, is_live, writes, |writes| databases.write(writes, in_place, logged))
}

/// Adds the deletion of all data of an epoch.
pub(super) fn delete_epoch(writes: &mut WriteBatch, epoch: u32) {
    for zone in [Zone::Record, Zone::Element, Zone::Expiry, Zone::Fields] {
        let (low, high) = records::epoch_range(zone, epoch);
        writes.delete_range(low..high);
    }
    let (low, high) = format::count_range(epoch);
    writes.delete_range(low..high);
}

impl Plan {
    /// Lists the changes of the last batch, in order. The list is empty if its commit failed.
    pub fn changes(&self) -> impl Iterator<Item = Change<'_>> {
        self.work.output.changes.iter()
    }

    /// Returns whether the last batch has flushed or swapped a database. No single change reports that.
    pub fn exchanged(&self) -> bool {
        self.work.output.exchanged
    }

    /// Lists the messages published in the last batch, in order. The list is empty if its commit failed.
    pub fn messages(&self) -> &[Message] {
        self.work.output.changes.messages()
    }

    /// Lists the changes and the messages of the last batch, in the order of their commands.
    #[doc(hidden)]
    pub fn notices(&self) -> impl Iterator<Item = Notice<'_>> {
        self.work.output.changes.notices()
    }
}
