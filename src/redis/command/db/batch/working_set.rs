//! [`WorkingSet`]: reserves a batch's memory in its client's share of the memory pool.
//!
//! The working set consists of the batch's replies, its changes with the copies that the commit will make, the Lua
//! state of a running script, and whatever the running command has [reserved](super::reserve). A command whose
//! reservation is denied is rolled back with [`Stopped::Memory`], and its session runs it again later.
//!
//! Two *per-command limits* apply in addition, and exceeding one is an error. The first covers buffered elements,
//! because an on-disk collection can be larger than RAM. Modified Bloom filter chunks and undo values have a higher
//! one: clients have no other way to make such a change atomically, so it is rejected only if the process would not
//! survive it. Neither limit applies on a replica, which must apply whatever its master executed.

use super::Batch;
use super::overlay::BatchOverlay;
use crate::command::db::{Ctx, Plan};
use crate::command::model::failure::Stopped;
use crate::command::model::request_memory::{RequestMemory, SMALL_BYTES_MAX};
use crate::command::registry::{DENYOOM, Spec, WRITE};
use crate::command::{Failure, Outcome};
use aidb_engine::base::{Error, Result};
use std::cell::Cell;
use std::sync::Arc;

/// The memory that a changed key or element takes besides its bytes, in each of its copies.
pub(super) const CHANGE_BYTES: usize = 128;
/// Memory overhead per buffered element.
const ELEMENT_BYTES: u64 = 16;
/// A write command holds several copies of each element: as read, as modified, and in the write batch.
const COPIES_PER_WRITE: u64 = 4;

/// The memory of one batch. Maintenance batches are not charged.
#[derive(Clone, Debug, Default)]
pub(in crate::command) struct WorkingSet {
    memory: Option<Arc<RequestMemory>>,
    /// How many copies of a change exist during the commit.
    pub(super) copies: usize,
    /// Whether the running command cannot be repeated, and therefore takes its memory regardless of the limits.
    pub(in crate::command::db) is_forced: bool,
    /// How much a replica may take without waiting, regardless of the pool's limits.
    pub(in crate::command::db) replica_bytes_max: usize,
    /// The replies of completed commands and the Lua state.
    pub(in crate::command::db) other_bytes: usize,
    /// The whole working set at the end of the last command.
    pub(super) settled_bytes: usize,

    /// The per-command limits for `element_bytes` and `changed_bytes`; 0 means unlimited.
    pub(in crate::command::db) bytes_max: u64,
    pub(in crate::command::db) changed_bytes_max: u64,
    /// What the running command has reserved. Only the pool limits `scratch_bytes`.
    pub(super) element_bytes: Cell<u64>,
    pub(super) changed_bytes: Cell<u64>,
    pub(super) scratch_bytes: Cell<u64>,
    /// How many copies of each buffered element are charged.
    pub(super) element_copies: u64,
    /// Whether the running command can only remove data.
    pub(super) is_cleanup: bool,
}

impl WorkingSet {
    /// Starts a batch.
    #[inline]
    pub(super) fn reset(&mut self) {
        self.is_forced = false;
        self.other_bytes = 0;
        self.settled_bytes = 0;
    }

    /// Starts a command.
    #[inline]
    pub(in crate::command::db) fn begin(&mut self, spec: &Spec) {
        let writes = spec.has(WRITE);
        self.is_cleanup = writes && !spec.has(DENYOOM);
        self.element_bytes = Cell::new(0);
        self.changed_bytes = Cell::new(0);
        self.scratch_bytes = Cell::new(0);
        self.element_copies = if writes { COPIES_PER_WRITE } else { 1 };
    }

    /// Adds `bytes` to one of the running command's counters.
    ///
    /// # Errors
    /// The pool is short, or a limit is exceeded. The bytes stay counted, for [`explain`](Self::explain).
    #[inline]
    pub(super) fn count(&self, counter: &Cell<u64>, bytes: u64) -> Result<()> {
        counter.set(counter.get() + bytes);
        match self.exceeded_limit() {
            Some(_) => Err(Error::invalid_argument("the command exceeds its memory limit")),
            None => self.reserve(self.total()),
        }
    }

    /// Returns what a buffered element of `bytes` is charged.
    #[inline]
    pub(super) fn element_weight(&self, bytes: usize) -> u64 {
        (bytes as u64 + ELEMENT_BYTES) * self.element_copies
    }

    /// Counts a buffered element, for an iterator that has no access to the context.
    #[inline]
    pub(in crate::command) fn count_element(&self, bytes: usize) -> Result<()> {
        self.count(&self.element_bytes, self.element_weight(bytes))
    }

    /// Checks that `bytes` of undo values fit in addition to the pending changes.
    #[inline]
    pub(super) fn check_undo(&self, bytes: usize) -> Result<()> {
        let total = self.changed_bytes.get() + bytes as u64;
        let fits = self.changed_bytes_max == 0 || total <= self.changed_bytes_max;
        if fits { self.reserve(total as usize) } else { self.count(&self.changed_bytes, bytes as u64) }
    }

    /// Returns all memory that the running command has counted.
    #[inline]
    pub(super) fn total(&self) -> usize {
        (self.element_bytes.get() + self.changed_bytes.get() + self.scratch_bytes.get()) as usize
    }

    /// Returns whether the last command exceeded a per-command limit.
    pub(in crate::command::db) fn is_exceeded(&self) -> bool {
        self.exceeded_limit().is_some()
    }

    /// Returns the limit that the command has exceeded.
    #[inline]
    fn exceeded_limit(&self) -> Option<u64> {
        if self.bytes_max != 0 && self.element_bytes.get() > self.bytes_max {
            return Some(self.bytes_max);
        }
        if self.changed_bytes_max != 0 && self.changed_bytes.get() > self.changed_bytes_max {
            return Some(self.changed_bytes_max);
        }
        None
    }

    /// Replaces `failure` with an `OOM` error if the command exceeded a limit.
    #[cold]
    pub(in crate::command) fn explain(&self, command: &str, failure: Failure) -> Failure {
        let (Some(bytes_max), Failure::Store(_)) = (self.exceeded_limit(), &failure) else { return failure };
        Failure::Message(format!(
            "OOM '{command}' would hold more than {bytes_max} bytes in memory: use smaller ranges or a scan, or \
             give the server more memory; see maxmemory"
        ))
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
            Some(_) => return Err(Stopped::Memory { needed: total }.into_error()),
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
}

impl BatchOverlay {
    #[inline]
    pub(super) fn changed_bytes(&self) -> usize {
        // Records leave more free pages behind than elements. A replica counts them twice, because its limit has no
        // margin for that.
        let record_bytes = self.records.bytes * if self.working_set.replica_bytes_max > 0 { 2 } else { 1 };
        // A command that writes in steps may log far more than it buffers.
        (record_bytes + self.elements.bytes()).max(self.logged.bytes().len())
    }
}

impl Ctx<'_> {
    /// Reserves the memory that a finished command leaves behind.
    #[inline]
    pub(in crate::command::db) fn settle_memory(&mut self, reply_bytes: usize) -> Outcome {
        let changed_bytes = self.work.changed_bytes();
        // The memory engine copies records into its store, which no estimate covers if a script wrote them.
        let stored_bytes = if self.is_called && self.is_in_place() { self.work.records.bytes } else { 0 };
        let set = &mut self.work.working_set;

        // The reply to a script's call becomes part of the Lua state.
        if !self.is_called {
            set.other_bytes += reply_bytes;
        }
        set.settled_bytes = set.other_bytes + changed_bytes * set.copies;
        Ok(set.reserve(stored_bytes)?)
    }

    /// Changes the memory reserved for the running script from `before` to `now` bytes.
    ///
    /// # Errors
    /// Fails with [`Stopped::Memory`] if the pool is short of memory. The script must end with that failure.
    pub fn reserve_script_memory(&mut self, before: usize, now: usize) -> Outcome {
        let set = &mut self.work.working_set;
        set.other_bytes = set.other_bytes + now - before;
        set.settled_bytes = set.settled_bytes + now - before;
        if now <= before { Ok(()) } else { Ok(set.reserve(0)?) }
    }

    /// Returns the client's share of the pool, if the running command can be repeated after a shortage.
    pub fn request_memory(&self) -> Option<&RequestMemory> {
        self.work.working_set.repeatable().map(Arc::as_ref)
    }
}

impl Batch<'_> {
    /// Lets the remaining commands exceed the pool's limits, because the batch can no longer be repeated.
    pub fn force_memory(&mut self) {
        self.plan.work.working_set.is_forced = true;
    }
}

impl Plan {
    /// Creates a plan whose batches are charged to `memory`, with `copies` of each change.
    pub fn charged_to(memory: Arc<RequestMemory>, copies: usize) -> Plan {
        let mut plan = Plan::new();
        plan.work.working_set = WorkingSet { memory: Some(memory), copies, ..WorkingSet::default() };
        plan
    }

    /// Changes how many copies of each change are charged.
    #[inline]
    pub fn set_copies(&mut self, copies: usize) {
        self.work.working_set.copies = copies;
    }

    /// Returns the size of the last batch's changes, which the plan keeps until its next batch.
    #[inline]
    pub fn retained_bytes(&self) -> usize {
        self.work.changed_bytes()
    }
}
