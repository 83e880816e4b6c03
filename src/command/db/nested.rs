//! Runs commands within a command, for scripts.
//!
//! Except for its locks, a call is a separate command: it can fail alone, and then its changes are undone. The script either continues, or
//! fails itself. In that case everything since its [`UndoPoint`] is undone.

use super::changes::{Called, Message};
use super::ctx::Ctx;
use super::overlay::{Memo, UndoPoint};
use crate::command::registry::{DENYOOM, EXCLUSIVE, READONLY, Spec, WHOLE, WRITE};
use crate::command::slot::SLOTS;
use crate::command::{CommandFn, Failure, Outcome};
use crate::resp::Encoder;
use std::any::Any;

impl Ctx<'_> {
    /// Runs another command in this database and appends its reply. The running command must be allowed to access keys that it does not
    /// name.
    ///
    /// # Errors
    /// The errors of the command, whose changes are undone. After [`Failure::Unlocked`], the running command must return the same failure.
    pub fn call(&mut self, run: CommandFn, spec: &Spec, args: &[&[u8]], out: &mut Encoder) -> Outcome {
        if spec.flags & WHOLE != 0 && self.slots != (0..SLOTS) {
            return Err(Failure::ALL_SLOTS);
        }
        if spec.flags & EXCLUSIVE != 0 && !self.exclusive {
            self.work.wants_all = true;
            return Err(Failure::Unlocked);
        }
        // Once a command has changed something, finish it.
        if self.is_full && spec.has(DENYOOM) && !self.work.changed {
            return Err(Failure::OUT_OF_MEMORY);
        }
        let (start, mark) = (out.len(), self.work.mark());
        let outer = (self.command, self.reading, self.looks);
        (self.command, self.reading, self.is_called) = (spec.name, spec.has(READONLY), true);
        // The arguments of another call may have had the same addresses.
        self.work.memo = Memo::default();
        self.work.writes_data |= spec.has(WRITE);
        let result = self.run(run, spec, args, out);
        self.work.reads.note(spec, args);
        self.work.memo = Memo::default();
        (self.command, self.reading, self.looks) = outer;
        self.is_called = false;
        result.or_else(|failure| {
            out.truncate(start);
            let terms = std::mem::take(&mut self.work.terms);
            if !(terms.keeps && matches!(failure, Failure::Empty(_))) {
                self.undo_to(mark);
            }
            match failure {
                Failure::Empty(empty) => {
                    empty.reply(out);
                    Ok(())
                }
                failure => Err(failure),
            }
        })
    }

    /// Returns the current position within the running command.
    pub fn mark(&self) -> UndoPoint {
        self.work.mark()
    }

    /// Reverts the changes of the running command since `mark`, except for the removal of expired data.
    pub fn undo_to(&mut self, mark: UndoPoint) {
        self.work.undo_to(self.trees, mark);
        self.select(self.db);
    }

    /// Publishes a message once the batch is in the store.
    pub fn publish(&mut self, message: Message) {
        self.work.messages.push(message);
    }

    /// Records a call by the running command, for monitoring.
    pub fn note_call(&mut self, called: Called) {
        self.work.called.push(called);
    }

    /// Returns whether the running command may take long. Then it blocks only threads that need its locks.
    pub fn has_time(&self) -> bool {
        self.has_time
    }

    /// Requests to run again as a long command. The running command must return the resulting failure.
    pub fn want_time(&mut self) -> Failure {
        self.work.wants_time = true;
        Failure::Unlocked
    }
}

impl<'c> Ctx<'c> {
    /// Returns the data that the server has attached for its own commands.
    pub fn attached<T: Any>(&self) -> Option<&'c T> {
        self.shared.attached()?.downcast_ref()
    }
}
