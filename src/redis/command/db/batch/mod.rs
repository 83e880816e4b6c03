//! [`Batch`]: runs the commands of one read buffer together, and commits them as one write.
//!
//! A batch stays on one thread and holds its locks from `begin` to `commit`. Dropping it without committing discards
//! its changes, and a failed command leaves no changes behind. If the commit fails, nothing takes effect and every
//! reply since the first change is invalid, so [`CommitFailure::rewrite`](commit::CommitFailure::rewrite) replaces
//! those replies with the error.

pub(super) mod changed_records;
pub(super) mod changes;
pub(super) mod commit;
mod corrupt_record;
pub(super) mod ctx;
mod database_set;
pub(super) mod dispatch;
mod editor;
pub(super) mod element_access;
pub(super) mod elements;
mod expiry;
pub(super) mod in_place;
pub(super) mod inline_key;
pub(super) mod keys;
pub(super) mod large_reply;
mod mover;
pub(super) mod nested;
pub(super) mod observed;
pub(super) mod output;
pub(super) mod overlay;
pub(super) mod payload;
pub(super) mod reads;
pub(super) mod receipts;
pub(super) mod record_access;
pub(super) mod reserve;
pub(super) mod rights;
pub(super) mod services;
pub(super) mod sort_order;
pub(super) mod sorter;
pub(super) mod steps;
mod transaction;
mod tuning;
pub(super) mod working_set;

use self::changes::{Called, Change, Message, Notice};
use self::ctx::Ctx;
use self::observed::Observed;
use self::overlay::CommandsRun;
use super::locks::blocked::{BlockOptions, ServedClient};
use super::locks::fan_out::FanOut;
use super::locks::locking::{KeyLocks, Scope};
use super::{Context, Databases, EmptyReply, Plan, WaitingLine, only_reads};
use crate::command::model::failure::Stopped;
use crate::command::model::slot::{SLOTS, slot};
use crate::command::registry::{REACHES, READONLY, Spec};
use crate::command::store::ElementTrees;
use crate::command::{CommandFn, Failure};
use crate::psync::StreamPosition;
use crate::resp::Encoder;
use aidb_env::planted;
use std::ops::Range;
use std::sync::atomic::Ordering;

/// Runs commands under their key locks and commits them atomically. Dropping it discards uncommitted changes.
pub struct Batch<'d> {
    pub(super) databases: &'d Databases,
    trees: Option<ElementTrees<'d>>,
    pub(super) locks: KeyLocks<'d>,
    pub(super) plan: &'d mut Plan,
    pub(super) context: Context,
    /// The sub-millisecond part of the timestamp, in microseconds.
    pub(super) micros: u16,
    pub(super) served: Vec<ServedClient>,
    pub(super) fan_out: Option<Box<FanOut>>,
    /// The options for blocking the client of the last command.
    pub(super) block_options: BlockOptions,
    pub(super) retry_ms: Option<u64>,
    pub(super) line: Option<WaitingLine>,
    /// Every `(database, epoch)` pair produced by a flush or swap in this batch, even if it was later swapped back. An
    /// epoch is one generation of a database.
    exchanged: Vec<(usize, u32)>,
    /// Whether this batch swaps in newly loaded data.
    is_load: bool,
    /// Whether the memory limit applies to commands, and the bytes of arguments executed so far.
    pub(super) is_limited: bool,
    pub(super) taken: u64,
    /// The replication position after this batch. Set only for batches from a master.
    pub(super) stream_position: Option<StreamPosition>,
}

/// The outcome of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum Executed {
    /// The command has written its reply.
    Done,
    /// A blocking command found no data, and `out` holds its empty reply. The caller may instead remove the reply and
    /// [`wait`](Batch::wait).
    Empty(EmptyReply),
    /// The command has changed nothing and written no reply. The caller commits or drops the batch, gets what was
    /// missing, for example with [`Plan::widen`], and runs the command again.
    Stopped(Stopped),
}

impl Drop for Batch<'_> {
    fn drop(&mut self) {
        planted!("cmd_elements_outlive_batch" => return);
        self.plan.work.in_place.undo_to(self.trees, 0);
    }
}

impl<'d> Batch<'d> {
    pub(super) fn begin(
        databases: &'d Databases,
        locks: KeyLocks<'d>,
        plan: &'d mut Plan,
        context: Context,
    ) -> Batch<'d> {
        databases.observe(|| Observed::Began);
        plan.work.reset();
        plan.work.output.reads.reset(plan.notes_reads);

        // Read this first: by the time a replica is promoted, its own replication stream is already active.
        plan.work.refusal = databases.refusal();
        plan.work.logged.on = databases.propagator.wants_commands();

        plan.work.output.changes.all = databases.common.records_all_events.load(Ordering::Relaxed);
        plan.work.working_set.bytes_max = databases.common.collected_bytes_max.load(Ordering::Relaxed);
        plan.work.working_set.changed_bytes_max = databases.common.changed_bytes_max.load(Ordering::Relaxed);
        plan.work.output.changes.may_merge = databases.common.has_no_events.load(Ordering::Relaxed);

        Batch {
            databases,
            trees: databases.element_trees(),
            locks,
            plan,
            context,
            micros: 0,
            served: Vec::new(),
            fan_out: None,
            block_options: BlockOptions::default(),
            retry_ms: None,
            line: None,
            exchanged: Vec::new(),
            is_load: false,
            is_limited: databases.evictor.limit().is_some(),
            taken: 0,
            stream_position: None,
        }
    }

    /// Returns the number of changes so far.
    pub fn changes(&self) -> usize {
        self.plan.work.output.changes.len()
    }

    /// Returns whether a write command has run. Even one with no net effect depends on other clients' writes.
    pub fn ran_write_command(&self) -> bool {
        self.plan.work.ran == CommandsRun::Write || self.changes() > 0
    }

    /// Returns whether the batch may have read a tracked write that is not synced yet. `reads_all` says whether it has
    /// run a command that lists or counts keys.
    pub fn has_read_unsynced(&self, reads_all: impl FnOnce() -> bool) -> bool {
        let unsynced = &self.databases.unsynced;
        unsynced.has_any() && (unsynced.has_any_of(self.locks.keys.locks(false)) || reads_all())
    }

    /// Runs one command in database `db`, and appends its reply or error to `out`.
    ///
    /// The caller then has to [`serve`](Self::serve) the clients blocked on the changed keys.
    ///
    /// # Panics
    /// The request is not in the plan, has too few arguments for `spec`, or there is no database `db`.
    #[inline]
    pub fn execute(&mut self, db: usize, run: CommandFn, spec: &Spec, args: &[&[u8]], out: &mut Encoder) -> Executed {
        let start = out.len();
        self.begin_command();
        if self.is_limited {
            if !self.admits(spec, args) {
                self.databases.reached("cmd.out_of_memory");
                out.error(Failure::OUT_OF_MEMORY.text().as_bytes());
                return Executed::Done;
            }
            self.charge_memory(args);
        }

        let is_full = self.is_limited && spec.has(REACHES) && !self.databases.evictor.fits(0);
        let shares = self.plan.locks.scope == Scope::SharedReads && only_reads(spec);
        let mut ctx = self.ctx(db);
        ctx.command = spec.name;
        ctx.is_full = is_full;
        ctx.shares = shares;
        ctx.reading = spec.has(READONLY);
        ctx.reaches = spec.has(REACHES);
        // In a cluster, a command that accesses undeclared keys is confined to its first key's slot.
        if ctx.reaches && ctx.slots != (0..SLOTS) {
            ctx.slots = named_slot(spec, args);
        }

        let result = dispatch::run_command(&mut ctx, run, spec, args, out);
        ctx.work.output.reads.note(spec, args);
        let has_upgraded = shares && !ctx.shares;
        if has_upgraded {
            self.plan.locks.raise(Scope::Keys);
        }

        let mut outcome = Executed::Done;
        if let Err(failure) = result {
            self.block_options = std::mem::take(&mut self.plan.work.output.block_options);
            self.retry_ms = self.plan.work.output.retry_ms;
            self.line = self.plan.work.output.line;

            let keeps_changes = self.block_options.keeps && matches!(failure, Failure::Empty(_));
            if !keeps_changes {
                self.undo();
            }

            out.truncate(start);
            match failure {
                Failure::Empty(empty) => {
                    empty.reply(out);
                    outcome = Executed::Empty(empty);
                }
                _ if let Some(stopped) = failure.stopped() => {
                    self.databases.reached("cmd.lacked_lock");
                    self.plan.work.output.called.clear();
                    return Executed::Stopped(stopped);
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

    /// Queues a message after those that earlier commands published.
    pub fn publish(&mut self, message: Message) {
        self.plan.work.output.changes.publish(message);
    }

    /// Reverts the changes of the running command.
    pub(super) fn undo(&mut self) {
        planted!("cmd_undo_keeps_elements" => self.plan.work.elements.begin_command());
        planted!("cmd_directory_outlives_undo" => self.plan.work.companions.begin_command());
        let mut start = self.plan.work.take_command_start();
        planted!("cmd_undo_keeps_elements" => start.in_place = usize::MAX);
        self.ctx(0).undo_to(start);
    }

    /// Returns the context of one command in database `db`.
    #[inline(always)]
    pub(super) fn ctx(&mut self, db: usize) -> Ctx<'_> {
        let databases = self.databases;
        let state = self.locks.access.state();
        Ctx {
            trees: self.trees,
            locks: Some(&mut self.locks.keys),
            exclusive: self.plan.locks.scope == Scope::Layout,
            slots: databases.slots.clone(),
            uses: databases.evictor.uses().at(self.context.now_ms),
            no_touch: self.plan.no_touch,
            rights: self.plan.rights.as_deref(),
            micros: self.micros,
            ..Ctx::unlocked(&*databases.store, databases, state, &mut self.plan.work, self.context, db)
        }
    }

    /// Starts a command: later undos keep all earlier changes.
    pub(super) fn begin_command(&mut self) {
        let has_layout = self.plan.work.layout.is_some();
        planted!("cmd_swap_back_unwatched" => let has_layout = false);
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
        let Some(layout) = &self.plan.work.layout else { return };
        let committed_dbs = &self.locks.access.state().dbs;
        for (db, (epoch, committed)) in layout.epochs.iter().zip(committed_dbs).enumerate() {
            if *epoch != committed.epoch && !self.exchanged.contains(&(db, *epoch)) {
                self.exchanged.push((db, *epoch));
            }
        }
    }

    /// Deletes a store key that belongs to no record.
    pub(super) fn delete_raw(&mut self, raw: &[u8]) {
        self.plan.work.writes.delete(raw);
        self.plan.work.changed = true;
    }
}

/// Returns the first key's slot as a range, which is empty if the request has no keys.
fn named_slot(spec: &Spec, args: &[&[u8]]) -> Range<u16> {
    let mut first = None;
    spec.key_positions(args, &mut |at| first = first.or(Some(at)));

    let Some(at) = first else { return 0..0 };
    let slot = slot(args[at]);
    slot..slot + 1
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

    /// Lists the database of each `FLUSHDB` in the last batch, with `None` for a `FLUSHALL`.
    #[inline]
    pub fn flushes(&self) -> &[Option<usize>] {
        &self.work.output.flushes
    }

    /// Lists the messages published in the last batch, in order. The list is empty if its commit failed.
    pub fn messages(&self) -> &[Message] {
        self.work.output.changes.messages()
    }

    /// Lists the changes and the messages of the last batch, in the order of their commands.
    pub fn notices(&self) -> impl Iterator<Item = Notice<'_>> {
        self.work.output.changes.notices()
    }
}
