//! What the layer above needs to decide once, at the start of a transaction, whether all of its commands may run.
//!
//! A batch reads the server's refusal of writes when it begins and never again, so a transaction must be admitted by
//! that copy. If a command is still cut short by something other than its arguments and its data, the batch is
//! *interrupted*, and the transaction has to be dropped instead of committed.

use super::Batch;
use super::ctx::Ctx;
use super::overlay::Refusal;
use super::rights::Rights;
use crate::command::Failure;
use aidb_engine::base::ErrorKind;
use std::any::Any;
use std::sync::Arc;

impl Batch<'_> {
    /// Returns the error that every write command gets in this batch.
    pub fn write_refusal(&self) -> Option<Failure> {
        self.plan.work.refusal.failure()
    }

    /// Returns the error for commands that add data, if space was short when this batch began.
    pub fn space_refusal(&self) -> Option<Failure> {
        match self.plan.work.refusal {
            Refusal::LacksSpace(shortage) | Refusal::LacksSpaceForScripts(shortage) => Some(shortage.failure()),
            _ => None,
        }
    }

    /// Replaces the permissions that later scripts and `SORT` must respect.
    pub fn set_rights(&mut self, rights: Arc<dyn Rights>) {
        self.plan.rights = Some(rights);
    }

    /// Passes `pinned` to the handlers of all later commands of this plan.
    pub fn pin(&mut self, pinned: Arc<dyn Any + Send + Sync>) {
        self.plan.work.pinned = Some(pinned);
    }

    /// Returns the error text if a command has been interrupted, even one whose error a script has caught.
    pub fn interruption(&self) -> Option<&'static str> {
        self.plan.work.interruption
    }
}

impl Ctx<'_> {
    /// Returns what the layer above has [pinned](Batch::pin).
    pub fn pinned(&self) -> Option<Arc<dyn Any + Send + Sync>> {
        self.work.pinned.clone()
    }

    /// Records that the running command was interrupted.
    pub fn interrupt(&mut self, text: &'static str) {
        self.work.interruption = Some(text);
    }

    /// Records an interruption if an admitted command has failed because the disk filled up under it.
    #[cold]
    pub(super) fn note_failure(&mut self, failure: &Failure) {
        let is_no_space = matches!(failure, Failure::Store(error) if *error.kind() == ErrorKind::NoSpace);
        for refusal in [Failure::LACKS_SPACE, Failure::EXCEEDS_MAXDISK, Failure::CORRUPT_AT_MAXDISK] {
            if let Failure::Text(text) = refusal
                && (is_no_space || matches!(failure, Failure::Text(own) if *own == text))
            {
                return self.interrupt(text);
            }
        }
    }
}
