//! [`Ctx::reserve`]: how a command handler accounts for the memory that it allocates.
//!
//! ```text
//! let mut held = ctx.reserve(Use::Element, bytes)?;   released when `held` is dropped
//! held.grow(more)?;
//! held.keep();                                        or held until the command ends
//! ```
//!
//! The pool gets released bytes back only after the batch, so a guard that is dropped at once still covers memory that
//! the command frees before it reserves more. A handler must pass on the error, which either makes the request wait
//! or becomes an `OOM` reply; see [`working_set`](super::working_set).

use super::working_set::{CHANGE_BYTES, WorkingSet};
use crate::command::db::Ctx;
use crate::command::model::request_memory::SMALL_BYTES_MAX;
use crate::command::{Failure, Outcome};
use std::cell::Cell;

/// Divides the limit for a single scan call, because its reply is copied and its buffers grow by doubling.
const SCAN_SHARE: u64 = 4;

/// What memory is reserved for, which determines its overhead and the limit that applies.
#[derive(Clone, Copy)]
pub(in crate::command) enum Use {
    /// One buffered element, which counts toward the per-command limit.
    Element,
    /// A change that the command has not written yet, which counts toward the limit for changes.
    Change,
    /// Reply bytes that stay in memory. A script or a blocked client gets a second copy of them.
    Reply,
    /// All elements read so far, which a command keeps unless it takes steps. Removals are exempt, because they are the
    /// way to free memory.
    Visited,
    /// The command's writes so far, and this many deletions of elements whose names have the given size.
    Deletions(u64),
    /// Anything else.
    Scratch,
}

/// Memory that the running command holds until this guard is dropped.
pub(in crate::command) struct Reserved<'a, 'c> {
    ctx: &'a Ctx<'c>,
    purpose: Use,
    counter: &'a Cell<u64>,
    bytes: u64,
}

impl Reserved<'_, '_> {
    /// Reserves `bytes` more for the same use.
    #[inline(always)]
    pub(in crate::command) fn grow(&mut self, bytes: usize) -> Outcome {
        let ctx = self.ctx;
        let set = &ctx.work.working_set;
        let weight = match self.purpose {
            Use::Element => set.element_weight(bytes),
            Use::Visited if bytes <= SMALL_BYTES_MAX || ctx.steps().are_taken() || set.is_cleanup => return Ok(()),
            Use::Visited if ctx.is_called => 2 * bytes as u64,
            Use::Reply if ctx.is_called || ctx.is_served => 2 * bytes as u64,
            Use::Deletions(count) => {
                ctx.memory().unsettled_bytes() as u64 + count * ctx.memory().deletion_bytes(bytes) as u64
            }
            Use::Change | Use::Reply | Use::Visited | Use::Scratch => bytes as u64,
        };
        // After a failure the bytes stay counted, because the error reply depends on which limit they exceed.
        set.count(self.counter, weight).inspect_err(|_| self.bytes = 0)?;
        self.bytes += weight;
        Ok(())
    }

    /// Holds the memory until the command ends.
    #[inline]
    pub(in crate::command) fn keep(mut self) {
        self.bytes = 0;
    }
}

impl Drop for Reserved<'_, '_> {
    #[inline]
    fn drop(&mut self) {
        self.counter.set(self.counter.get() - self.bytes);
    }
}

impl<'c> Ctx<'c> {
    /// Reserves `bytes` for the running command.
    #[inline(always)]
    pub(in crate::command) fn reserve(&self, purpose: Use, bytes: usize) -> Result<Reserved<'_, 'c>, Failure> {
        let set = &self.work.working_set;
        let counter = match purpose {
            Use::Element => &set.element_bytes,
            Use::Change => &set.changed_bytes,
            _ => &set.scratch_bytes,
        };
        let mut reserved = Reserved { ctx: self, purpose, counter, bytes: 0 };
        reserved.grow(bytes)?;
        Ok(reserved)
    }

    /// Reserves memory for the writes so far, which the batch owns. Commands call this if their arguments do not bound
    /// their changes.
    #[inline]
    pub(in crate::command) fn reserve_changes(&self) -> Outcome {
        let set = &self.work.working_set;
        Ok(set.reserve(self.memory().unsettled_bytes() + set.total())?)
    }

    #[inline]
    pub(in crate::command) fn memory(&self) -> CommandMemory<'_, 'c> {
        CommandMemory { ctx: self }
    }
}

/// The memory that is available to the running command, for handlers that adapt to it.
#[derive(Clone, Copy)]
pub(in crate::command) struct CommandMemory<'a, 'c> {
    ctx: &'a Ctx<'c>,
}

impl CommandMemory<'_, '_> {
    /// Returns the space that a new value may reserve. Replayed commands have no limit, because they must be applied.
    pub(in crate::command) fn free_bytes(self) -> u64 {
        if self.ctx.source().is_replayed() { u64::MAX } else { self.ctx.shared.free_bytes() }
    }

    /// Returns the size beyond which a [`Use::Element`] is certain to be refused.
    pub(in crate::command) fn bytes_left(self) -> usize {
        let set = &self.ctx.work.working_set;
        if set.bytes_max == 0 { usize::MAX } else { set.bytes_max.saturating_sub(set.element_bytes.get()) as usize }
    }

    /// Returns whether `bytes` of elements would use at most half of the remaining budget.
    pub(in crate::command) fn can_spare(self, bytes: usize) -> bool {
        2 * bytes * self.ctx.work.working_set.element_copies as usize <= self.bytes_left()
    }

    /// Returns the reply size at which a scan call stops, regardless of `COUNT`.
    pub(in crate::command) fn scan_bytes_max(self) -> usize {
        let set = &self.ctx.work.working_set;
        match set.bytes_max / SCAN_SHARE {
            0 => usize::MAX,
            bytes => usize::try_from(bytes).unwrap_or(usize::MAX).min(set.unreserved_bytes_max()),
        }
    }

    /// Releases [`Use::Scratch`] that was [kept](Reserved::keep) because its guard could not outlive a write.
    pub(in crate::command) fn release(self, bytes: usize) {
        let counter = &self.ctx.work.working_set.scratch_bytes;
        counter.set(counter.get().saturating_sub(bytes as u64));
    }

    /// Returns a copy of the accounts, for counting while the context is borrowed mutably.
    pub(in crate::command) fn fork(self) -> WorkingSet {
        self.ctx.work.working_set.clone()
    }

    /// Returns how much the running command's changes have added to the working set.
    #[inline]
    fn unsettled_bytes(self) -> usize {
        let set = &self.ctx.work.working_set;
        (set.other_bytes + self.ctx.work.changed_bytes() * set.copies).saturating_sub(set.settled_bytes)
    }

    /// Returns the memory that deleting an element takes until the commit.
    #[inline]
    pub(super) fn deletion_bytes(self, name_bytes: usize) -> usize {
        const KEY_PREFIX_BYTES: usize = 24;
        (CHANGE_BYTES + KEY_PREFIX_BYTES + name_bytes) * self.ctx.work.working_set.copies.max(2)
    }

    /// Returns whether the running command is part of a transaction or script.
    pub(super) fn is_atomic(self) -> bool {
        self.ctx.is_called || self.ctx.work.logged.is_transaction
    }

    /// Returns how much more memory the running command can count on, though it may have to wait for it.
    pub(super) fn spare_bytes(self) -> usize {
        // With full caches, the hard limit is twice the shared limit.
        let of_pool = self.ctx.shared.pool().map_or(usize::MAX, |pool| (pool.shared_limit() / 4).saturating_mul(7));
        // A replica cannot wait for priority, so it has a fixed limit.
        let of_pool = match self.ctx.work.working_set.replica_bytes_max {
            0 => of_pool,
            bytes_max => of_pool.min(bytes_max / 8 * 7),
        };
        // A pipeline can commit its earlier commands first, but a transaction or script cannot.
        let earlier = if self.is_atomic() { self.ctx.work.working_set.settled_bytes } else { 0 };
        of_pool.saturating_sub(earlier + self.unsettled_bytes()).min(self.bytes_left().saturating_mul(2))
    }

    /// Like [`spare_bytes`](Self::spare_bytes), but includes what the server can free by shrinking its caches.
    pub(super) fn attainable_bytes(self) -> usize {
        /// Matters only in the smallest containers, where the program itself takes half.
        const FIXED_BYTES: u64 = 8 << 20;

        let set = &self.ctx.work.working_set;
        // A batch that cannot wait, such as a replica's, cannot commit its earlier commands first either.
        let Some(memory) = set.repeatable() else { return self.spare_bytes().saturating_sub(set.settled_bytes) };

        // Half of the process's limit, of which `changed_bytes_max` is a third.
        let of_process = (self.ctx.work.working_set.changed_bytes_max / 2 * 3).saturating_sub(FIXED_BYTES) as usize;
        let earlier = if self.is_atomic() { set.settled_bytes } else { 0 };
        let bytes = self.spare_bytes().max(of_process.saturating_sub(earlier));
        bytes.saturating_sub(memory.other_bytes() + memory.buffers())
    }
}
