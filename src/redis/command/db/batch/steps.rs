//! Writes large results in steps, so that a command needs little memory and never holds up other writers for long.
//!
//! A command builds its result under a new collection id and calls [`ResultBuilder::step`] as it goes, which moves the
//! buffered elements to the store. Readers cannot see them, because no record refers to the id until the batch commits.
//! The first step also writes a [copy marker](crate::command::db::format::copy_key), a key that flags the id as
//! unfinished. The commit deletes it.
//!
//! A large removal uses the same mechanism: it copies the remaining elements to a new id, and the commit drops the old
//! id with one range deletion. [`StepPolicy::should_rewrite`] chooses between that and individual deletions,
//! which take about 350 bytes of memory for each short element, or more with replication.
//!
//! **Invariant:** elements without a record have a marker. A marker whose key is not locked belongs to a command that
//! failed, was rolled back or was interrupted by a crash. [Maintenance](crate::command::db::upkeep::leftovers) deletes
//! it along with its elements. **Tripped by** `cmd_step_unmarked`, `cmd_step_marker_kept` and `cmd_step_in_live_set`.
//!
//! **Limits:** the old and the new value both take disk space until the next compaction.

use super::elements::Elements;
use super::services::BatchServices;
use crate::command::db::format::copy_key;
use crate::command::db::{Ctx, Use, records};
use crate::command::store::Store;
use crate::command::{Failure, Outcome};
use aidb_engine::lsm::WriteBatch;
use aidb_env::{hooks, planted};
use std::ops::ControlFlow;

/// The size of a step, and of a reply chunk.
const STEP_BYTES: u64 = 256 << 10;
/// The largest [string result](StepPolicy::keeps_in_batch) that a lone command commits at once, delaying other writers.
const BATCHED_RESULT_BYTES_MAX: usize = 16 << 20;
/// What an element counts in addition to its length. This also bounds the time that a step of tiny elements takes.
pub(super) const ELEMENT_WEIGHT: usize = 64;

/// The most operations in one store write of a step. Other writers wait while the engine inserts them.
const WRITE_OPERATIONS_MAX: usize = 256;
/// In a cluster, a command waits for a majority after this many steps.
const UNREPLICATED_STEPS_MAX: u64 = 4;
/// After this many steps, a command that adds data fails instead of using the disk space reserved for compactions.
const STEPS_IN_RESERVE_MAX: u64 = 64;

/// Counts elements until they fill a step.
#[derive(Clone, Copy, Debug)]
pub(in crate::command) struct StepBudget(usize);

impl StepBudget {
    /// Counts an element, and breaks if the step is now full.
    #[inline]
    pub(in crate::command) fn spend(&mut self, bytes: usize) -> ControlFlow<()> {
        self.0 = self.0.saturating_sub(bytes + ELEMENT_WEIGHT);
        if self.is_spent() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }

    #[inline]
    pub(in crate::command) fn is_spent(self) -> bool {
        self.0 == 0
    }

    /// Returns the remaining bytes.
    pub(in crate::command) fn bytes(self) -> usize {
        self.0
    }
}

/// Writes elements to the store ahead of their batch.
pub(super) struct StepWriter<'c> {
    pub(super) store: &'c dyn Store,
    pub(super) shared: &'c dyn BatchServices,
    /// Whether the command may write to a nearly full disk.
    pub(super) may_use_reserve: bool,
    steps: u64,
}

impl StepWriter<'_> {
    /// Writes one step, and clears `writes`. The first step under each id must begin with its marker,
    /// because a step is not atomic.
    pub(super) fn write(&mut self, writes: &mut WriteBatch) -> Outcome {
        self.steps += 1;
        if self.steps > STEPS_IN_RESERVE_MAX
            && !self.may_use_reserve
            && let Some(refusal) = self.shared.space_refusal()
        {
            return Err(refusal);
        }
        if self.steps.is_power_of_two() {
            self.store.yield_thread();
        }

        let written = self.write_in_parts(writes);
        self.shared.note_copy_marker();
        written?;
        if self.steps.is_multiple_of(UNREPLICATED_STEPS_MAX) {
            self.store.await_replication()?;
        }
        Ok(())
    }

    fn write_in_parts(&self, writes: &mut WriteBatch) -> aidb_engine::base::Result<()> {
        let operations_max = hooks::limit("cmd.step_operations", WRITE_OPERATIONS_MAX as u64) as usize;
        if writes.len() <= operations_max {
            return self.store.write(writes).map(drop);
        }

        writes.accepted()?;
        let mut part = WriteBatch::new();
        for (number, operation) in (1..).zip(writes.iter()) {
            part.push(operation);
            if part.len() == operations_max || number == writes.len() {
                self.store.write(&mut part)?;
            }
        }
        writes.clear();
        Ok(())
    }
}

/// Decides whether the running command works in steps, and how large they are.
#[derive(Clone, Copy)]
pub(in crate::command) struct StepPolicy<'a, 'c> {
    ctx: &'a Ctx<'c>,
}

impl<'c> StepPolicy<'_, 'c> {
    /// Lets other sessions run on another thread, because this command will take long.
    pub(in crate::command) fn yield_thread(self) {
        self.ctx.store.yield_thread();
    }

    /// Returns whether large commands work in steps. They do not if all data is in memory anyway.
    #[inline]
    pub(in crate::command) fn are_taken(self) -> bool {
        self.ctx.trees.is_none() && self.ctx.shared.writes_in_steps()
    }

    /// Returns the budget for one step, which is unlimited unless the command [takes steps](Self::are_taken).
    #[inline]
    pub(in crate::command) fn budget(self) -> StepBudget {
        StepBudget(if self.are_taken() { hooks::limit("cmd.step_bytes", STEP_BYTES) as usize } else { usize::MAX })
    }

    /// Returns whether a string result of `bytes` for `key` stays in the batch, and reserves memory for it if so. Steps
    /// reach the WAL even if the batch goes on to replace or delete the result, which is how temporary bitmaps are used.
    pub(in crate::command) fn keeps_in_batch(self, key: &[u8], bytes: usize) -> Result<bool, Failure> {
        if bytes / 4 <= self.budget().bytes() {
            return Ok(true);
        }

        // The undo log holds the replaced result until the commit makes its copies. A script's may hold two.
        let copies = self.ctx.work.working_set.copies.max(2) + usize::from(self.ctx.is_called);
        let bytes_max = if self.ctx.memory().is_atomic() || self.ctx.work.locks.planned.repeats(key) {
            self.ctx.memory().attainable_bytes() / copies
        } else {
            (self.ctx.memory().spare_bytes() / 16).min(BATCHED_RESULT_BYTES_MAX)
        };
        if bytes as u64 > hooks::limit("cmd.batched_result_bytes", bytes_max.max(1) as u64) {
            return Ok(false);
        }
        // The first result reserves for its replacements too, because a later shortage would end the batch.
        let reserved = self.ctx.work.changed_bytes() * self.ctx.work.working_set.copies;
        let needed = (bytes * copies).saturating_sub(reserved);
        self.ctx.reserve(Use::Scratch, if self.ctx.is_called { needed.max(bytes) } else { needed })?;
        Ok(true)
    }

    pub(super) fn writer(self) -> StepWriter<'c> {
        let may_use_reserve = self.ctx.source().is_replayed() || self.ctx.work.working_set.is_cleanup;
        StepWriter { store: self.ctx.store, shared: self.ctx.shared, may_use_reserve, steps: self.ctx.work.steps }
    }

    /// Returns how many more elements with names of `name_bytes` the batch can delete individually.
    pub(in crate::command) fn deletions_max(self, name_bytes: usize) -> u64 {
        if !self.are_taken() {
            return u64::MAX;
        }

        // Small removals never cause a rewrite, however full the batch is.
        let in_one_step = self.budget().bytes() / (name_bytes + ELEMENT_WEIGHT);
        (self.ctx.memory().spare_bytes() / self.ctx.memory().deletion_bytes(name_bytes)).max(in_one_step) as u64
    }

    /// Returns whether to copy the `kept` elements of a collection instead of deleting the `removed` ones, either
    /// because that is cheaper or because the deletions do not fit in memory. An average element has `element_bytes`,
    /// of which `name_bytes` are in its store key.
    pub(in crate::command) fn should_rewrite(
        self,
        removed: u64,
        kept: u64,
        element_bytes: usize,
        name_bytes: usize,
    ) -> bool {
        let deleted_weight = removed.saturating_mul((ELEMENT_WEIGHT + name_bytes) as u64);
        // Copying an element costs at least twice as much as deleting one.
        let copied_weight = kept.saturating_mul(2 * (ELEMENT_WEIGHT + element_bytes) as u64);
        if deleted_weight <= self.budget().bytes() as u64 {
            return false;
        }
        removed > self.deletions_max(name_bytes)
            || copied_weight <= deleted_weight && !self.ctx.shared.is_disk_nearly_full()
    }
}

impl<'c> Ctx<'c> {
    #[inline]
    pub(in crate::command) fn steps(&self) -> StepPolicy<'_, 'c> {
        StepPolicy { ctx: self }
    }

    #[inline(always)]
    pub(in crate::command) fn builder(&mut self) -> ResultBuilder<'_, 'c> {
        ResultBuilder { ctx: self }
    }
}

/// Moves the elements of a collection that the running command has created to the store, step by step.
pub(in crate::command) struct ResultBuilder<'a, 'c> {
    ctx: &'a mut Ctx<'c>,
}

impl ResultBuilder<'_, '_> {
    /// Writes the buffered elements of collection `id` to the store if they fill a step. The running command must have
    /// created that id for `key`, and must either store it in a record or fail.
    pub(in crate::command) fn step(&mut self, key: &[u8], id: u64) -> Outcome {
        let step_bytes = self.ctx.steps().budget().bytes();
        // Take smaller steps once the batch is large, because each command leaves its last one in memory.
        let is_batch_large = self.ctx.work.elements.weight() / 16 > step_bytes;
        if self.ctx.work.elements.weight_since_step() < if is_batch_large { step_bytes / 32 } else { step_bytes } {
            return Ok(());
        }

        let (low, high) = records::element_range(self.ctx.epoch, id);
        self.ctx.reserve_changes()?;
        self.write_step(key, id, |elements, writes| elements.take_step(&low, &high, writes))
    }

    fn write_step(&mut self, key: &[u8], id: u64, fill: impl FnOnce(&mut Elements, &mut WriteBatch)) -> Outcome {
        let mut writes = WriteBatch::new();
        let marker = copy_key(self.ctx.epoch, id);
        let is_first = self.ctx.work.elements.get(&marker).is_none();
        planted!("cmd_step_unmarked" => let is_first = false);
        planted!("cmd_step_marker_kept" => let is_first = { writes.put(&marker, key); false });
        if is_first {
            writes.put(&marker, key);
        }
        fill(&mut self.ctx.work.elements, &mut writes);
        // This comes last, because a step only drops the undo entries at the end of the log.
        if is_first {
            self.ctx.delete_element(&marker);
        }

        self.ctx.steps().writer().write(&mut writes)?;
        self.ctx.work.steps += 1;
        Ok(())
    }

    /// Copies collection `id` to a new id, under which any number of its elements can be changed in steps.
    pub(in crate::command) fn relocate(&mut self, key: &[u8], id: u64) -> Result<u64, Failure> {
        self.copy_elements(self.ctx.epoch, id, key)
    }

    /// Copies collection `id` in `epoch` to a new id for `key`, in the selected database. Returns that id.
    pub(super) fn copy_elements(&mut self, epoch: u32, id: u64, key: &[u8]) -> Result<u64, Failure> {
        let new_id = self.ctx.new_id(key)?;
        let prefix = self.ctx.element_prefix(new_id);
        let (low, high) = records::element_range(epoch, id);
        let mut source = super::large_reply::ElementCursor::new(low, high, false, u64::MAX);
        let mut copies = Vec::new();
        loop {
            let is_complete = source.visit(self.ctx, self.ctx.steps().budget(), |raw, value| {
                copies.push(([&prefix, &raw[prefix.len()..]].concat(), value.to_vec()));
                Ok(())
            })?;
            if is_complete {
                break;
            }

            // Full steps bypass the overlay, because nothing reads them first.
            self.write_step(key, new_id, |_, writes| {
                for (raw, value) in copies.drain(..) {
                    writes.put(raw, value);
                }
            })?;
        }

        for (raw, value) in copies {
            self.ctx.put_element(&raw, value);
        }
        self.step(key, new_id)?;
        Ok(new_id)
    }
}
