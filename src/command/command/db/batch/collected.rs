//! [`Collected`]: limits the memory that a single command may use to buffer elements.
//!
//! An on-disk collection can be larger than RAM. Most commands therefore work in bounded [steps](super::steps) and
//! [stream their replies](super::large_reply). The others count the elements that they buffer, and fail at the limit.
//! Everything that is counted here is also reserved in the [working set](super::working_set).
//!
//! Modified Bloom filter chunks and undo values have a separate, higher limit. Clients have no other way to make such a
//! change atomically, so it is rejected only if the process would not survive it.
//!
//! Neither limit applies on a replica, which must apply whatever its master executed.

use super::working_set::WorkingSet;
use crate::base::{Error, Result};
use crate::command::Failure;
use crate::command::db::Ctx;
use crate::command::registry::{DENYOOM, Spec, WRITE};
use std::cell::Cell;

/// Memory overhead per element.
const ELEMENT_BYTES: u64 = 16;
/// A write command holds several copies of each element: as read, as modified, and in the write batch.
const COPIES_PER_WRITE: u64 = 4;

/// Divides the limit for a single scan call, because its reply is copied and its buffers grow by doubling.
const SCAN_SHARE: u64 = 4;

/// Memory accounting for the elements that the running command buffers.
#[derive(Clone, Debug, Default)]
pub(in crate::command) struct Collected {
    /// The limit in bytes; 0 for none.
    pub(in crate::command::db) bytes_max: u64,
    bytes: Cell<u64>,
    /// The byte limit for pending changes and undo values; 0 means unlimited.
    pub(in crate::command::db) changed_bytes_max: u64,
    changed_bytes: Cell<u64>,
    /// How many copies of each element are charged.
    copies: u64,
    /// Memory that only the pool limits.
    held_bytes: Cell<usize>,
    /// Whether the command can only remove data.
    pub(super) is_cleanup: bool,
    pub(in crate::command::db) working_set: WorkingSet,
}

impl Collected {
    /// Starts a command.
    #[inline]
    pub(in crate::command::db) fn begin(&mut self, spec: &Spec) {
        let writes = spec.has(WRITE);
        self.is_cleanup = writes && !spec.has(DENYOOM);
        self.held_bytes = Cell::new(0);
        self.bytes = Cell::new(0);
        self.changed_bytes = Cell::new(0);
        self.copies = if writes { COPIES_PER_WRITE } else { 1 };
    }

    /// Counts an element.
    ///
    /// # Errors
    /// The limit is exceeded. The command must propagate the error, which [`explain`](Self::explain) converts to a
    /// reply.
    #[inline]
    pub(in crate::command) fn add(&self, bytes: usize) -> Result<()> {
        self.bytes.set(self.bytes.get() + (bytes as u64 + ELEMENT_BYTES) * self.copies);
        self.check()
    }

    /// Reserves memory in the pool until the command ends. It does not count toward the per-command limits.
    ///
    /// # Errors
    /// Same as [`add`](Self::add).
    #[inline]
    pub(in crate::command) fn hold(&self, bytes: usize) -> Result<()> {
        self.held_bytes.set(self.held_bytes.get() + bytes);
        self.check()
    }

    /// Like [`hold`](Self::hold), for memory that is freed before the command allocates more.
    pub(in crate::command) fn hold_briefly(&self, bytes: usize) -> Result<()> {
        let held = self.held();
        self.hold(bytes)?;
        self.release_to(held);
        Ok(())
    }

    /// Returns the number of bytes beyond which [`add`](Self::add) is certain to fail.
    pub(in crate::command) fn bytes_left(&self) -> usize {
        if self.bytes_max == 0 { usize::MAX } else { self.bytes_max.saturating_sub(self.bytes.get()) as usize }
    }

    /// Returns the current count, for [`release_to`](Self::release_to).
    pub(in crate::command) fn held(&self) -> usize {
        self.held_bytes.get()
    }

    /// Records that the command has freed everything that it counted since `held`.
    pub(in crate::command) fn release_to(&self, held: usize) {
        self.held_bytes.set(held);
    }

    /// Counts memory for a change that the command has not written yet.
    ///
    /// # Errors
    /// Same as [`add`](Self::add).
    #[inline]
    pub(in crate::command) fn add_changed(&self, bytes: usize) -> Result<()> {
        self.changed_bytes.set(self.changed_bytes.get() + bytes as u64);
        self.check()
    }

    /// Returns whether `bytes` of elements would use at most half of the remaining budget.
    #[cfg(feature = "json")]
    pub(in crate::command) fn can_spare(&self, bytes: usize) -> bool {
        self.bytes_max == 0 || self.bytes.get() + 2 * bytes as u64 * self.copies <= self.bytes_max
    }

    /// Checks that `bytes` of undo values fit in addition to the pending changes.
    ///
    /// # Errors
    /// Same as [`add`](Self::add).
    #[inline]
    pub(in crate::command::db) fn check_undo(&self, bytes: usize) -> Result<()> {
        let fits = self.changed_bytes_max == 0 || self.changed_bytes.get() + bytes as u64 <= self.changed_bytes_max;
        if fits { self.working_set.reserve(self.changed_bytes.get() as usize + bytes) } else { self.add_changed(bytes) }
    }

    #[inline]
    fn check(&self) -> Result<()> {
        match self.exceeded_limit() {
            Some(_) => Err(Error::invalid_argument("the command exceeds its memory limit")),
            None => self.working_set.reserve(self.total()),
        }
    }

    /// Returns all memory that the running command has counted.
    #[inline]
    pub(super) fn total(&self) -> usize {
        (self.bytes.get() + self.changed_bytes.get()) as usize + self.held_bytes.get()
    }

    /// Returns whether the last command exceeded a per-command limit.
    pub(in crate::command::db) fn is_exceeded(&self) -> bool {
        self.exceeded_limit().is_some()
    }

    /// Returns the limit that the command has exceeded.
    #[inline]
    fn exceeded_limit(&self) -> Option<u64> {
        if self.bytes_max != 0 && self.bytes.get() > self.bytes_max {
            return Some(self.bytes_max);
        }
        if self.changed_bytes_max != 0 && self.changed_bytes.get() > self.changed_bytes_max {
            return Some(self.changed_bytes_max);
        }
        None
    }

    /// Returns the reply size at which a scan call stops, regardless of `COUNT`.
    pub(in crate::command) fn scan_bytes_max(&self) -> usize {
        match self.bytes_max / SCAN_SHARE {
            0 => usize::MAX,
            bytes => usize::try_from(bytes).unwrap_or(usize::MAX).min(self.working_set.unreserved_bytes_max()),
        }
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
}

impl Ctx<'_> {
    /// Returns the running command's memory accounting.
    pub(in crate::command) fn collected(&self) -> &Collected {
        &self.work.collected
    }

    /// Returns whether the running command holds all elements that it iterates over.
    pub(in crate::command::db) fn collects(&self) -> bool {
        const ALL: [&str; 5] = ["dump", "xautoclaim", "xclaim", "xpending", "xreadgroup"];

        self.work.collected.bytes_max != 0 && ALL.contains(&self.command)
    }
}
