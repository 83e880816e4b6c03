//! [`WorkingSet`]: reserves a batch's memory in its client's share of the memory pool.
//!
//! The working set consists of the batch's replies, its changes with the copies that the commit will make, the Lua
//! state of a running script, and whatever the running command has [collected](super::collected). A command whose
//! reservation is denied ends like one that lacks a lock: it is rolled back, and its session runs it again later.

use super::Batch;
use super::overlay::BatchOverlay;
use crate::base::{Error, Result};
use crate::command::db::{Ctx, Plan};
use crate::command::model::request_memory::{RequestMemory, SMALL_BYTES_MAX};
use crate::command::{Failure, Outcome};
use crate::env::Env;
use std::sync::Arc;

/// The memory that a changed key or element takes besides its bytes, in each of its copies.
pub(super) const CHANGE_BYTES: usize = 128;

/// The memory of one batch. Maintenance batches are not charged.
#[derive(Clone, Debug, Default)]
pub(in crate::command::db) struct WorkingSet {
    memory: Option<Arc<RequestMemory>>,
    /// How many copies of a change exist during the commit.
    pub(super) copies: usize,
    /// Whether the running command cannot be repeated, and therefore takes its memory regardless of the limits.
    pub(in crate::command::db) is_forced: bool,
    /// How much a replica may take regardless of the limits, because it has no session that could wait.
    pub(in crate::command::db) replica_bytes_max: usize,
    /// The replies of completed commands and the Lua state.
    other_bytes: usize,
    /// The whole working set at the end of the last command.
    pub(super) settled_bytes: usize,
}

impl WorkingSet {
    /// Starts a batch.
    #[inline]
    pub(super) fn reset(&mut self) {
        self.is_forced = false;
        self.other_bytes = 0;
        self.settled_bytes = 0;
        if let Some(memory) = &self.memory {
            memory.set_shortage(0);
        }
    }

    /// Makes sure that the running command may hold `bytes` in total.
    ///
    /// # Errors
    /// The pool is short of memory. The command has to pass the error on.
    #[inline]
    pub(super) fn reserve(&self, bytes: usize) -> Result<()> {
        let total = self.settled_bytes + bytes;
        if total <= SMALL_BYTES_MAX { Ok(()) } else { self.grow(total) }
    }

    #[cold]
    fn grow(&self, total: usize) -> Result<()> {
        match &self.memory {
            Some(memory) if self.repeatable().is_some() && memory.try_continue(total) => {}
            Some(memory) if memory.try_reserve(total) => {}
            Some(memory) if self.is_forced || total <= self.replica_bytes_max => memory.set(memory.buffers(), total),
            Some(memory) => {
                memory.set_shortage(total);
                return Err(Error::invalid_argument("the memory pool is exhausted"));
            }
            None => {}
        }
        Ok(())
    }

    /// Returns the client's share of the pool, if the running command can be repeated after a shortage.
    pub(super) fn repeatable(&self) -> Option<&Arc<RequestMemory>> {
        if self.is_forced || self.replica_bytes_max > 0 { None } else { self.memory.as_ref() }
    }

    /// Returns the size of a reply that can be built and copied before it is reserved.
    pub(super) fn unreserved_bytes_max(&self) -> usize {
        self.memory.as_ref().map_or(usize::MAX, |memory| (memory.headroom() / 3).max(SMALL_BYTES_MAX / 2))
    }

    /// Returns the allocator's free pages to the OS if memory would be short after allocating `bytes`.
    #[cold]
    pub(super) fn make_room(&self, bytes: usize) {
        if let Some(memory) = &self.memory {
            memory.make_room(bytes);
        }
    }

    fn is_denied(&self) -> bool {
        !self.is_forced && self.memory.as_ref().is_some_and(|memory| memory.shortage() > 0)
    }
}

impl BatchOverlay {
    #[inline]
    pub(super) fn changed_bytes(&self) -> usize {
        // Records leave more free pages behind than elements. A replica counts them twice, because its limit has no
        // margin for that.
        let record_bytes = self.records.bytes * if self.collected.working_set.replica_bytes_max > 0 { 2 } else { 1 };
        // A command that writes in steps may log far more than it buffers.
        (record_bytes + self.elements.bytes()).max(self.logged.bytes().len())
    }
}

impl Ctx<'_> {
    /// Reserves the memory that a finished command leaves behind, and returns the command's final outcome.
    #[inline]
    pub(in crate::command::db) fn settle_memory(&mut self, outcome: Outcome, reply_bytes: usize) -> Outcome {
        let changed_bytes = self.work.changed_bytes();
        // The memory engine copies records into its store, which no estimate covers if a script wrote them.
        let stored_bytes = if self.is_called && self.is_in_place() { self.work.records.bytes } else { 0 };
        let set = &mut self.work.collected.working_set;
        if outcome.is_err() {
            return if set.is_denied() { Err(Failure::Unlocked) } else { outcome };
        }

        // The reply to a script's call becomes part of the Lua state.
        if !self.is_called {
            set.other_bytes += reply_bytes;
        }
        set.settled_bytes = set.other_bytes + changed_bytes * set.copies;
        set.reserve(stored_bytes).map_err(|_| Failure::Unlocked)
    }

    /// Returns how much the running command's changes have added to the working set.
    #[inline]
    fn unsettled_bytes(&self) -> usize {
        let set = &self.work.collected.working_set;
        (set.other_bytes + self.work.changed_bytes() * set.copies).saturating_sub(set.settled_bytes)
    }

    /// Reserves memory for the changes so far. Commands call this if their arguments do not bound their changes.
    #[inline]
    pub(in crate::command) fn reserve_changes(&self) -> Outcome {
        self.reserve_deletions(0, 0)
    }

    /// Like [`reserve_changes`](Self::reserve_changes), plus `count` deletions of elements with names of `name_bytes`.
    #[inline]
    pub(in crate::command) fn reserve_deletions(&self, count: u64, name_bytes: usize) -> Outcome {
        let bytes =
            self.unsettled_bytes() + self.work.collected.total() + count as usize * self.deletion_bytes(name_bytes);
        Ok(self.work.collected.working_set.reserve(bytes)?)
    }

    /// Returns the memory that deleting an element takes until the commit.
    #[inline]
    pub(super) fn deletion_bytes(&self, name_bytes: usize) -> usize {
        const KEY_PREFIX_BYTES: usize = 24;
        (CHANGE_BYTES + KEY_PREFIX_BYTES + name_bytes) * self.work.collected.working_set.copies.max(2)
    }

    /// Returns whether the running command is part of a transaction or script.
    pub(super) fn is_atomic(&self) -> bool {
        self.is_called || self.work.logged.is_transaction
    }

    /// Returns how much more memory the running command can count on, though it may have to wait for it.
    pub(super) fn spare_bytes(&self) -> usize {
        // With full caches, the hard limit is twice the shared limit.
        let of_pool = self.shared.pool().map_or(usize::MAX, |pool| (pool.shared_limit() / 4).saturating_mul(7));
        // A replica cannot wait for priority, so it has a fixed limit.
        let of_pool = match self.work.collected.working_set.replica_bytes_max {
            0 => of_pool,
            bytes_max => of_pool.min(bytes_max / 8 * 7),
        };
        // A pipeline can commit its earlier commands first, but a transaction or script cannot.
        let earlier = if self.is_atomic() { self.work.collected.working_set.settled_bytes } else { 0 };
        of_pool.saturating_sub(earlier + self.unsettled_bytes()).min(self.work.collected.bytes_left().saturating_mul(2))
    }

    /// Like [`spare_bytes`](Self::spare_bytes), but includes what the server can free by shrinking its caches.
    pub(super) fn attainable_bytes(&self) -> usize {
        /// Matters only in the smallest containers, where the program itself takes half.
        const FIXED_BYTES: u64 = 8 << 20;

        let set = &self.work.collected.working_set;
        // A batch that cannot wait, such as a replica's, cannot commit its earlier commands first either.
        let Some(memory) = set.repeatable() else { return self.spare_bytes().saturating_sub(set.settled_bytes) };

        // Half of the process's limit, of which `changed_bytes_max` is a third.
        let of_process = (self.work.collected.changed_bytes_max / 2 * 3).saturating_sub(FIXED_BYTES) as usize;
        let earlier = if self.is_atomic() { set.settled_bytes } else { 0 };
        let bytes = self.spare_bytes().max(of_process.saturating_sub(earlier));
        bytes.saturating_sub(memory.other_bytes() + memory.buffers())
    }

    /// Reserves memory for a reply that is about to grow to `bytes`.
    #[inline]
    pub(in crate::command) fn reserve_reply(&self, bytes: usize) -> Outcome {
        Ok(self.work.collected.working_set.reserve(bytes)?)
    }

    /// Reserves memory for the `bytes` of elements that a command has read so far, if it keeps them all because it takes
    /// no steps. A script gets a second copy. Removals are exempt, because they are the way to free memory.
    #[inline]
    pub(in crate::command) fn reserve_visited(&self, bytes: usize) -> Outcome {
        if bytes <= SMALL_BYTES_MAX || self.takes_steps() || self.work.collected.is_cleanup {
            return Ok(());
        }
        self.reserve_reply(if self.is_called { 2 * bytes } else { bytes })
    }

    /// Changes the memory reserved for the running script from `before` to `now` bytes.
    ///
    /// # Errors
    /// Returns [`Failure::Unlocked`] if the pool is short of memory. The script must end with that failure.
    #[doc(hidden)]
    pub fn resize_script_memory(&mut self, before: usize, now: usize) -> Outcome {
        let set = &mut self.work.collected.working_set;
        set.other_bytes = set.other_bytes + now - before;
        set.settled_bytes = set.settled_bytes + now - before;
        if now <= before { Ok(()) } else { set.reserve(0).map_err(|_| Failure::Unlocked) }
    }

    /// Returns the client's share of the pool, if the running command can be repeated after a shortage.
    #[doc(hidden)]
    pub fn request_memory(&self) -> Option<&RequestMemory> {
        self.work.collected.working_set.repeatable().map(Arc::as_ref)
    }
}

impl<E: Env> Batch<'_, E> {
    /// Lets the remaining commands exceed the pool's limits, because the batch can no longer be repeated.
    #[doc(hidden)]
    pub fn force_memory(&mut self) {
        self.plan.work.collected.working_set.is_forced = true;
    }
}

impl Plan {
    /// Creates a plan whose batches are charged to `memory`, with `copies` of each change. After
    /// [`Executed::Unlocked`](super::Executed::Unlocked), the caller must check [`lacks_memory`](Self::lacks_memory).
    #[doc(hidden)]
    pub fn charged_to(memory: Arc<RequestMemory>, copies: usize) -> Plan {
        let mut plan = Plan::new();
        plan.work.collected.working_set = WorkingSet { memory: Some(memory), copies, ..WorkingSet::default() };
        plan
    }

    /// Changes how many copies of each change are charged.
    #[doc(hidden)]
    #[inline]
    pub fn set_copies(&mut self, copies: usize) {
        self.work.collected.working_set.copies = copies;
    }

    /// Returns whether the last command was rolled back because the pool is short of memory.
    #[doc(hidden)]
    pub fn lacks_memory(&self) -> bool {
        self.work.collected.working_set.is_denied()
    }

    /// Returns the size of the last batch's changes, which the plan keeps until its next batch.
    #[doc(hidden)]
    #[inline]
    pub fn retained_bytes(&self) -> usize {
        self.work.changed_bytes()
    }
}
