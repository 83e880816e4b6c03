//! Runs commands within a command, for scripts.
//!
//! A nested call shares its caller's locks but is otherwise a separate command: if it fails, only its own changes are
//! rolled back. The script then either continues or fails too, which rolls back everything since its [`UndoPoint`].

use super::changes::{Called, Message};
use super::ctx::{Ctx, epoch_of};
use super::dispatch::run_command;
use super::overlay::{Memo, SurvivingEffects, UndoPoint};
use crate::command::db::locks::locking::Scope;
use crate::command::model::slot::SLOTS;
use crate::command::registry::{DENYOOM, EXCLUSIVE, READONLY, Spec, WHOLE};
use crate::command::{CommandFn, Failure, Outcome};
use crate::resp::Encoder;
use std::any::Any;

impl Ctx<'_> {
    /// Runs a nested command in the current database and appends its reply. The caller must be allowed to access
    /// undeclared keys.
    ///
    /// # Errors
    /// If the nested command fails, its changes are rolled back and its error is returned. The caller must propagate
    /// any failure that has [stopped](Failure::stopped) the command.
    pub fn call(&mut self, run: CommandFn, spec: &Spec, args: &[&[u8]], out: &mut Encoder) -> Outcome {
        admit_call(self, spec)?;

        let reply_start = out.len();
        let point = self.work.undo_point();
        let Err(failure) = run_nested(self, run, spec, args, out) else { return Ok(()) };

        out.truncate(reply_start);
        let block_options = std::mem::take(&mut self.work.output.block_options);
        let keeps_changes = block_options.keeps && matches!(failure, Failure::Empty(_));
        if !keeps_changes {
            self.undo_to(point);
        }

        // A nested command never blocks. It returns its empty reply instead.
        let Failure::Empty(empty) = failure else { return Err(failure) };
        empty.reply(out);
        Ok(())
    }

    /// Returns a savepoint within the running command.
    pub fn mark(&self) -> UndoPoint {
        self.work.undo_point()
    }

    /// Rolls the running command back to `point`. Expired keys stay deleted, because their expiry may have caused the
    /// failure.
    pub fn undo_to(&mut self, point: UndoPoint) {
        let db = self.db;
        let SurvivingEffects { expired, missed } = self.work.undo_to(self.trees, point);

        // The rollback may also revert an expiry time or a database swap, so check each key again.
        for at in expired {
            let entry = &self.work.records.entries[at];
            let owner_db = (0..self.db_count()).find(|db| epoch_of(self.state, self.work, *db) == entry.epoch);
            let has_expired = entry.header().is_some_and(|header| header.expired(self.now_ms));
            if has_expired && let Some(owner_db) = owner_db {
                let key = entry.key(&self.work.records.keys).to_vec();
                self.select(owner_db);
                self.expiry().remove_expired(at, &key);
            }
        }

        self.work.output.changes.restore(missed);
        self.select(db);
    }

    /// Compacts the undo log between nested calls. After this, the running command can only be rolled back in full.
    pub fn compact_undo(&mut self) {
        self.work.compact_command(self.trees);
    }

    /// Queues a message to be published after the batch commits.
    pub fn publish(&mut self, message: Message) {
        self.work.output.changes.publish(message);
    }

    /// Records a nested call for monitoring.
    pub fn note_call(&mut self, called: Called) {
        self.work.output.called.push(called);
    }
}

impl<'c> Ctx<'c> {
    /// Returns the data that the server has attached for its own commands.
    pub fn attached<T: Any>(&self) -> Option<&'c T> {
        self.shared.attached()?.downcast_ref()
    }
}

/// Checks that a nested call is allowed, and locks all keys if the callee requires it.
#[inline]
fn admit_call(ctx: &mut Ctx<'_>, spec: &Spec) -> Outcome {
    if spec.flags & WHOLE != 0 && ctx.slots != (0..SLOTS) {
        return Err(Failure::ALL_SLOTS);
    }
    if spec.has(EXCLUSIVE) && !ctx.exclusive {
        ctx.work.locks.lacked.raise(Scope::Layout);
        return Err(Failure::Unlocked);
    }
    if spec.has(WHOLE)
        && let Some(locks) = &mut ctx.locks
        && !locks.reach_all(&mut ctx.work.locks.lacked)
    {
        return Err(Failure::Unlocked);
    }

    // A caller that has already written is allowed to finish, even over the memory limit.
    if ctx.is_full && spec.has(DENYOOM) && !ctx.work.changed {
        return Err(Failure::OUT_OF_MEMORY);
    }
    Ok(())
}

/// Runs a nested command with its own name and flags, then restores the caller's.
#[inline]
fn run_nested(ctx: &mut Ctx<'_>, run: CommandFn, spec: &Spec, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let outer_command = std::mem::replace(&mut ctx.command, spec.name);
    let outer_reading = std::mem::replace(&mut ctx.reading, spec.has(READONLY));
    let outer_no_touch = ctx.no_touch;
    let outer_tags = ctx.tags;
    ctx.is_called = true;

    // The memo is keyed by address, and a previous call may have used the same addresses.
    ctx.work.memo = Memo::default();
    ctx.work.output.changes.begin_call();
    let result = run_command(ctx, run, spec, args, out);
    ctx.work.output.reads.note(spec, args);
    ctx.work.memo = Memo::default();

    ctx.command = outer_command;
    ctx.reading = outer_reading;
    ctx.no_touch = outer_no_touch;
    ctx.tags = outer_tags;
    ctx.is_called = false;
    result
}
