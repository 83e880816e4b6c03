//! [`Logged`]: a batch's entries for the command log and the replication stream.
//!
//! A command that changes data is logged verbatim, unless its effect depends on randomness, the clock or blocking, in
//! which case it calls [`Ctx::propagate_as`]. Commands and options missing from Redis 7.4 do the same so that any
//! replica can apply them; only `XNACK` has no older equivalent. An expired key's deletion is logged before the command
//! that found it.
//!
//! **Invariant: the log records what was executed.** An entry is either the client's request or built from parsed
//! values, never an edited request. An undo drops all entries since its savepoint. Replaying the log at any time
//! therefore produces the same data. **Tripped by** `cmd_first_expiry_logged`.
//!
//! A script, or another command that calls commands, is not logged itself. Each command that it calls is logged.
//!
//! A removal whose effect does not fit in memory leaves a *gap* instead ([`CommandLog::limit`]). Its batch then starts a
//! new replication history, so that every replica needs a full resync.
//!
//! Without a log and a stream, nothing is recorded here, and each command only checks a flag.

use crate::command::db::batch::overlay::Refusal;
use crate::command::db::{Batch, Ctx};
use crate::persistence::append_only::LoggedCommand;
use crate::persistence::append_only::format::put_command;
use crate::psync::{ReplicationId, StreamCommand, StreamPosition};
use std::ops::Range;

#[derive(Debug)]
struct Command {
    db: u32,
    bytes: Range<usize>,
    /// Replicas apply consecutive entries with the same number atomically.
    group: u32,
}

/// The commands that a batch will log and replicate.
#[derive(Debug, Default)]
pub(in crate::command::db) struct Logged {
    /// Whether there is a command log, or a stream to replicas.
    pub(in crate::command::db) on: bool,
    commands: Vec<Command>,
    bytes: Vec<u8>,
    /// Whether to skip logging the running command verbatim.
    pub(in crate::command::db) replaced: bool,
    /// The current group number. All commands in a transaction share it.
    group: u32,
    pub(in crate::command::db) is_transaction: bool,
    /// For a batch from a master, the position at which it ends. Its bytes are already in the stream.
    pub(in crate::command::db) relayed: Option<StreamPosition>,
    /// The index of the placeholder for the first dropped entries, and the ID of the history that follows the batch.
    pub(super) gap: Option<(usize, ReplicationId)>,
}

impl Logged {
    /// Collects commands that do not target a database.
    pub(in crate::command::db) fn aside<'a>(commands: &[impl AsRef<[&'a [u8]]>]) -> Logged {
        let mut logged = Logged::default();
        for command in commands {
            logged.push(0, command.as_ref());
        }
        logged
    }

    /// Returns the bytes of all commands.
    pub(in crate::command::db) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub(in crate::command::db) fn clear(&mut self) {
        self.commands.clear();
        self.bytes.clear();
        self.group = 0;
        self.is_transaction = false;
        self.relayed = None;
        self.gap = None;
    }

    pub(in crate::command::db) fn begin_command(&mut self) {
        if !self.is_transaction {
            self.group += 1;
        }
    }

    /// Returns the current position, for [`undo_to`](Self::undo_to).
    pub(in crate::command::db) fn undo_point(&self) -> usize {
        self.commands.len()
    }

    /// Drops all but the first `kept` entries.
    pub(in crate::command::db) fn undo_to(&mut self, kept: usize) {
        self.commands.truncate(kept);
        self.gap.take_if(|(at, _)| *at >= kept);
        let end = self.commands.last().map_or(0, |command| command.bytes.end);
        self.bytes.truncate(end);
    }

    pub(in crate::command::db) fn push<A: AsRef<[u8]>>(&mut self, db: usize, args: &[A]) {
        let start = self.bytes.len();
        put_command(&mut self.bytes, args);
        self.commands.push(Command { db: db as u32, bytes: start..self.bytes.len(), group: self.group });
    }

    /// Returns whether there is no command.
    pub(in crate::command::db) fn is_empty(&self) -> bool {
        self.commands.is_empty()
    }

    /// Lists the commands for the stream.
    pub(super) fn stream_commands(&self) -> impl Iterator<Item = StreamCommand<'_>> {
        self.commands.iter().map(|command| StreamCommand {
            group: command.group,
            database: command.db,
            bytes: &self.bytes[command.bytes.clone()],
        })
    }

    /// Lists the commands for the log.
    pub(super) fn entries(&self) -> impl Iterator<Item = LoggedCommand<'_>> {
        self.commands.iter().map(|command| (command.db, &self.bytes[command.bytes.clone()]))
    }
}

impl<'c> Ctx<'c> {
    /// Returns whether commands are logged. If not, [`propagate_as`](Self::propagate_as) does nothing.
    #[inline]
    pub fn is_logged(&self) -> bool {
        self.work.logged.on
    }

    /// Returns whether write commands are rejected for lack of replicas.
    pub fn lacks_replicas(&self) -> bool {
        self.work.refusal == Refusal::LacksReplicas
    }

    /// Logs a replacement for the running command, which must have the same effect on the same data whenever it is
    /// replayed. Repeated calls log several commands in order. Call this after accessing the key, because the access
    /// may log an expiry that has to come first.
    pub fn propagate_as(&mut self, args: &[&[u8]]) {
        self.log().push(args);
        self.work.logged.replaced = true;
    }

    /// Logs nothing for the running command, except the commands passed to [`propagate_as`](Self::propagate_as).
    pub fn propagate_nothing(&mut self) {
        self.work.logged.replaced = true;
    }

    #[inline]
    pub(in crate::command) fn log(&mut self) -> CommandLog<'_, 'c> {
        CommandLog { ctx: self }
    }
}

/// Adds a command's side effects to the batch's log, and bounds their size.
pub(in crate::command) struct CommandLog<'a, 'c> {
    ctx: &'a mut Ctx<'c>,
}

impl CommandLog<'_, '_> {
    /// Returns the current position in the batch's log, for [`limit`](Self::limit).
    pub(in crate::command) fn undo_point(&self) -> usize {
        self.ctx.work.logged.undo_point()
    }

    /// Drops what the running command has logged since `point` if that has outgrown memory, at the price of a full
    /// resync. Removals call this after each step, so that they succeed at any size.
    pub(in crate::command) fn limit(&mut self, point: usize) {
        let logged = &mut self.ctx.work.logged;
        if let Some((at, _)) = logged.gap {
            return logged.undo_to(point.max(at + 1));
        }
        let Some(first) = logged.commands.get(point) else { return };
        if logged.bytes.len() - first.bytes.start <= self.ctx.shared.logged_bytes_max() {
            return;
        }

        let id = ReplicationId::random(|| self.ctx.random());
        let logged = &mut self.ctx.work.logged;
        logged.undo_to(point);
        logged.bytes.shrink_to_fit();
        // The placeholder is never sent. It separates the savepoints before the gap from those after it.
        logged.push(self.ctx.db, &[b"PING"]);
        logged.gap = Some((point, id));
    }

    /// Logs another command before the running one, which is logged too.
    pub(in crate::command) fn push(self, args: &[&[u8]]) {
        if self.ctx.is_logged() {
            self.ctx.work.logged.push(self.ctx.db, args);
        }
    }
}

impl Batch<'_> {
    /// Allows writes by commands replayed from a log or a master. They were admitted when they first ran, so no limit
    /// of this server applies.
    pub(in crate::command) fn admit_logged(&mut self) {
        self.plan.work.refusal = Refusal::None;
        self.plan.work.working_set.bytes_max = 0;
        self.plan.work.working_set.changed_bytes_max = 0;
        self.admit_all();
    }

    /// Groups this batch's commands into a transaction, which replicas apply atomically.
    pub fn begin_transaction(&mut self) {
        self.plan.work.logged.is_transaction = true;
    }
}
