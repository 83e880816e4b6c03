//! [`Logged`]: the entries of a batch for the command log, and for the stream to replicas.
//!
//! A command that has changed data is logged as it arrived. If its effect depends on random numbers, the clock or a wait, it calls
//! [`Ctx::propagate_as`]. So do commands and options that Redis 7.4 lacks, so that every replica can follow; `XNACK` alone has no older form. An
//! expired key is logged as removed before the command that found it.
//!
//! **Invariant: the log has what was done.** An entry is the client's request, or is built from parsed values; no request is edited. An
//! undo drops all entries since its mark. So loading the log at any time gives the same data. **Tripped by** `cmd_first_expiry_logged`.
//!
//! A script, or another command that calls commands, is not logged itself. Each command that it calls is logged ([`Ctx::run`]).
//!
//! Without a log and a stream, nothing is recorded here, and each command only checks a flag.

use crate::base::Result;
use crate::command::db::batch::change_count::changes;
use crate::command::db::batch::overlay::{CommandsRun, Refusal};
use crate::command::db::format::LAYOUT_KEY;
use crate::command::db::{Batch, Ctx, DatabaseSnapshot, Databases};
use crate::command::registry::{Spec, WRITE};
use crate::command::{CommandFn, Failure, Outcome};
use crate::env::Env;
use crate::lsm::WriteBatch;
use crate::persistence::append_only::format::put_command;
use crate::persistence::append_only::{CommandLog, LoggedCommand};
use crate::planted;
use crate::replication::{Annotation, StreamCommand, StreamPosition};
use crate::resp::Encoder;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

#[derive(Debug)]
struct Command {
    db: u32,
    bytes: Range<usize>,
    /// Replicas show consecutive entries with the same number at once.
    group: u32,
}

/// Collects the commands of a batch; see the module.
#[derive(Debug, Default)]
pub(in crate::command::db) struct Logged {
    /// Whether there is a command log, or a stream to replicas.
    pub(in crate::command::db) on: bool,
    commands: Vec<Command>,
    bytes: Vec<u8>,
    /// The running command is not logged as it arrived.
    replaced: bool,
    /// The current group. The commands of a transaction form one.
    group: u32,
    pub(in crate::command::db) is_transaction: bool,
    /// The position behind a batch that comes from a master, whose bytes are in the stream already.
    pub(in crate::command::db) relayed: Option<StreamPosition>,
}

impl Logged {
    /// Collects commands that are about no database.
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
    }

    pub(in crate::command::db) fn begin_command(&mut self) {
        self.group += u32::from(!self.is_transaction);
    }

    /// Returns the current position, for [`undo_to`](Self::undo_to).
    pub(in crate::command::db) fn mark(&self) -> usize {
        self.commands.len()
    }

    /// Drops all but the first `kept` entries.
    pub(in crate::command::db) fn undo_to(&mut self, kept: usize) {
        self.commands.truncate(kept);
        self.bytes.truncate(self.commands.last().map_or(0, |command| command.bytes.end));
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
    fn entries(&self) -> impl Iterator<Item = LoggedCommand<'_>> {
        self.commands.iter().map(|command| (command.db, &self.bytes[command.bytes.clone()]))
    }
}

impl Ctx<'_> {
    /// Returns whether commands are logged. If not, [`propagate_as`](Self::propagate_as) does nothing.
    #[inline]
    pub fn is_logged(&self) -> bool {
        self.work.logged.on
    }

    /// Returns whether commands that write fail because of too few replicas.
    #[doc(hidden)]
    pub fn lacks_replicas(&self) -> bool {
        self.work.refusal == Refusal::LacksReplicas
    }

    /// Sets the command that is logged for the running one. It must have the same effect on the same data at any time. Several calls log
    /// several commands, in order. Call it after the key was read or written: that may log its expiry, which has to come first.
    pub fn propagate_as(&mut self, args: &[&[u8]]) {
        self.also_propagate(args);
        self.work.logged.replaced = true;
    }

    /// Logs nothing for the running command, except the commands passed to [`propagate_as`](Self::propagate_as).
    pub fn propagate_nothing(&mut self) {
        self.work.logged.replaced = true;
    }

    /// Logs another command before the running one, which is logged too.
    pub(in crate::command) fn also_propagate(&mut self, args: &[&[u8]]) {
        if self.is_logged() {
            self.work.logged.push(self.db, args);
        }
    }

    /// Runs a command, and logs it if it has changed something. Batches call it for their commands, and scripts for those that they call.
    ///
    /// # Errors
    /// The errors of the command. Then nothing is logged, and the caller undoes the command.
    #[inline]
    pub(in crate::command::db) fn run(
        &mut self,
        run: CommandFn,
        spec: &Spec,
        args: &[&[u8]],
        out: &mut Encoder,
    ) -> Outcome {
        self.work.ran = self.work.ran.max(if spec.has(WRITE) { CommandsRun::Write } else { CommandsRun::OnlyReads });
        if self.work.refusal != Refusal::None
            && spec.has(WRITE)
            && let Some(failure) = self.refusal_of(spec)
        {
            return Err(failure);
        }

        let start = out.len();
        let counted = self.work.output.tally.changed;
        let outer_changed = std::mem::replace(&mut self.work.changed, false);
        let outer_replaced = std::mem::replace(&mut self.work.logged.replaced, false);
        self.work.collected.begin(spec.has(WRITE));
        let result = run(self, args, out).map_err(|failure| self.work.collected.explain(spec.name, failure));
        let changed = self.work.changed;
        if changed && result.is_ok() && self.work.output.tally.changed == counted {
            self.work.output.tally.changed += changes(spec.name, args, &out.bytes()[start..]);
        }

        self.work.changed |= outer_changed;
        if result.is_err() {
            self.work.logged.replaced = outer_replaced;
        } else if self.is_logged() {
            self.log_changed(changed, spec, args);
            self.work.logged.replaced |= outer_replaced;
        }
        result
    }

    /// Returns the error of a command that writes, if it is refused.
    #[cold]
    fn refusal_of(&self, spec: &Spec) -> Option<Failure> {
        let lacks_space = match self.work.refusal {
            // Once a script has changed something, finish it.
            Refusal::LacksSpace | Refusal::LacksSpaceForScripts if self.is_called => !self.work.changed,
            Refusal::LacksSpace => true,
            refusal => return refusal.failure(),
        };
        (lacks_space && spec.has(crate::command::registry::DENYOOM)).then_some(Failure::LACKS_SPACE)
    }

    /// Logs a command as it arrived, if it has changed something and has not replaced its entry.
    fn log_changed(&mut self, changed: bool, spec: &Spec, args: &[&[u8]]) {
        let logged = &mut self.work.logged;
        if changed && !logged.replaced && spec.has(WRITE) {
            logged.push(self.db, args);
            logged.replaced = true;
        }
    }
}

impl<E: Env> Batch<'_, E> {
    /// Lets the commands of a log or a master write. They were admitted when they first ran, so no limit of this server applies.
    pub(in crate::command) fn admit_logged(&mut self) {
        self.plan.work.refusal = Refusal::None;
        self.plan.work.collected.bytes_max = 0;
        self.admit_all();
    }

    /// Makes the commands of this batch one transaction, which replicas show at once.
    pub fn begin_transaction(&mut self) {
        self.plan.work.logged.is_transaction = true;
    }
}

impl<E: Env> Databases<E> {
    /// Returns the command log, if there is one.
    pub fn command_log(&self) -> Option<Arc<CommandLog<E>>> {
        if self.replication.is_logged.load(Ordering::Relaxed) { self.replication.log.read().clone() } else { None }
    }

    /// Logs a command that has changed data outside of the databases. Repeating it must have the same effect.
    ///
    /// # Errors
    /// The device failed or is full.
    pub fn log_aside(&self, args: &[&[u8]]) -> Result<()> {
        self.log_batch(&Logged::aside(&[args]), None)
    }

    /// Appends the commands of a batch to the command log, if there is one. `position` is that of the stream behind them.
    ///
    /// The caller holds the locks of the batch and its turn in the stream, so that the log has the order of both. It writes to the store
    /// afterwards, since the log may refuse a write, and a store in memory never does.
    pub(super) fn log_batch(&self, logged: &Logged, position: Option<StreamPosition>) -> Result<()> {
        if !self.replication.is_logged.load(Ordering::Relaxed) {
            return Ok(());
        }
        let Some(log) = &*self.replication.log.read() else { return Ok(()) };
        planted!(log, "repl_place_unlogged" => if position.is_some() && logged.is_empty() { return Ok(()) });
        match position {
            None => log.append(logged.entries()),
            Some(position) if logged.is_empty() => log.append_annotations(|out| Annotation::Reached(position).put(out)),
            Some(position) => log.append_behind(|out| Annotation::Place(position).put(out), logged.entries()),
        }
    }

    /// Adds annotations to the command log, if there is one. If the disk refuses them, they go in front of the next append.
    pub(super) fn log_annotations(&self, annotations: impl IntoIterator<Item = Annotation>) {
        let Some(log) = self.command_log() else { return };
        log.defer_annotations(|out| {
            for annotation in annotations {
                annotation.put(out);
            }
        });
        // Ignore the result: without the annotations the log has an earlier state of the stream, which fits its commands.
        let _ = log.append_annotations(|_| ());
    }

    /// Makes commands that write fail, or allows them again.
    pub fn refuse_writes(&self, refuses: bool) {
        self.common.refuses_writes.store(refuses, Ordering::Relaxed);
    }

    /// Makes commands that write fail while too few replicas would get their data.
    pub fn set_lacks_replicas(&self, lacks: bool) {
        self.common.lacks_replicas.store(lacks, Ordering::Relaxed);
    }

    /// Returns whether commands that write fail because of too few replicas.
    pub fn lacks_replicas(&self) -> bool {
        self.common.lacks_replicas.load(Ordering::Relaxed)
    }

    /// Returns the error that a command gets now if it writes.
    #[doc(hidden)]
    pub fn write_refusal(&self) -> Option<Failure> {
        self.refusal().failure()
    }

    /// Syncs the command log.
    pub(in crate::command::db) fn sync_log(&self) -> Result<()> {
        // Sync outside of the lock, which batches need.
        self.command_log().map_or(Ok(()), |log| log.sync())
    }

    /// Tests whether writes succeed, with one that changes nothing. Returns false without a test while another thread needs the databases
    /// exclusively.
    ///
    /// # Errors
    /// Writes fail.
    pub fn try_write(&self) -> Result<bool> {
        if let Some(log) = self.command_log() {
            return log.try_append().map(|()| true);
        }
        let Some(state) = self.state.try_read() else { return Ok(false) };
        let mut writes = WriteBatch::new();
        writes.put(LAYOUT_KEY, state.layout().encode());
        self.store.write(&mut writes).map(|_| true)
    }

    /// Replaces the command log while no batch runs, so that the store and the log match.
    pub fn change_log<R>(&self, change: impl FnOnce(&mut Option<Arc<CommandLog<E>>>) -> R) -> R {
        let _alone = self.lock_exclusive();
        self.change_log_alone(change)
    }

    /// As [`change_log`](Self::change_log), and takes a snapshot at the moment of the change. The commands behind it begin with the
    /// position of the snapshot in a stream.
    ///
    /// # Errors
    /// The store or `change` fails.
    pub fn freeze_with_log<R>(
        &self,
        now_ms: u64,
        change: impl FnOnce(&mut Option<Arc<CommandLog<E>>>) -> Result<R>,
    ) -> Result<(R, DatabaseSnapshot)> {
        let alone = self.lock_exclusive();
        // Bytes without data move the position during a turn alone.
        let _turn = self.stream().turn();
        let snapshot = self.snapshot_of(alone.access.state(), now_ms)?;
        let history = self.stream_history()?;
        let position = self.stream_state()?.map(|(position, _)| position);
        let changed = self.change_log_alone(change)?;
        self.reached("cmd.log_switched");

        if let Some(log) = self.command_log().filter(|_| history.is_some()) {
            let annotations = [Annotation::History(history)].into_iter().chain(position.map(Annotation::Reached));
            log.defer_annotations(|out| {
                for annotation in annotations {
                    annotation.put(out);
                }
            });
        }
        Ok((changed, snapshot))
    }

    fn change_log_alone<R>(&self, change: impl FnOnce(&mut Option<Arc<CommandLog<E>>>) -> R) -> R {
        let mut log = self.replication.log.write();
        let changed = change(&mut log);
        self.replication.is_logged.store(log.is_some(), Ordering::Relaxed);
        changed
    }
}
