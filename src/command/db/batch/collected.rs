//! [`Collected`]: limits the memory that a single command may use to buffer elements.
//!
//! An on-disk collection can be larger than RAM, so a command that returns all of it, or builds another collection from
//! it, could get the process OOM-killed, followed by every replica. Such commands account for the elements that they
//! read and fail at the limit. Commands that only stream through elements are not charged.
//!
//! Modified Bloom filter chunks and undo values have a separate, higher limit. Clients have no other way to make such a
//! change atomically, so it is rejected only if the process would not survive it.
//!
//! Neither limit applies on a replica, which must apply whatever its master executed.

use super::working_set::WorkingSet;
use crate::base::{Error, Result};
use crate::command::Failure;
use crate::command::db::Ctx;
use std::cell::Cell;

/// Memory overhead per element.
const ELEMENT_BYTES: u64 = 16;
/// A write command holds several copies of each element: as read, as modified, and in the write batch.
const COPIES_OF_WRITES: u64 = 4;

/// Divides the limit for a single scan call, because its reply is copied and its buffers grow by doubling.
const SCAN_SHARE: u64 = 4;

/// Memory accounting for the elements that the running command buffers.
#[derive(Clone, Debug, Default)]
pub(in crate::command) struct Collected {
    /// The limit in bytes; 0 for none.
    pub(in crate::command::db) bytes_max: u64,
    bytes: Cell<u64>,
    /// The limit for changes and their undo; 0 for none.
    pub(in crate::command::db) changed_bytes_max: u64,
    changed_bytes: Cell<u64>,
    /// How many copies of each element are charged.
    copies: u64,
    /// Whether the command pops or samples more than one element.
    wants_multiple: bool,
    pub(in crate::command::db) working_set: WorkingSet,
}

impl Collected {
    /// Starts a command.
    #[inline]
    pub(in crate::command::db) fn begin(&mut self, writes: bool) {
        self.bytes = Cell::new(0);
        self.changed_bytes = Cell::new(0);
        self.copies = if writes { COPIES_OF_WRITES } else { 1 };
        self.wants_multiple = false;
    }

    /// Counts an element.
    ///
    /// # Errors
    /// The limit is exceeded. The command has to pass the error on, and [`explain`](Self::explain) makes it a reply.
    #[inline]
    pub(in crate::command) fn add(&self, bytes: usize) -> Result<()> {
        self.bytes.set(self.bytes.get() + (bytes as u64 + ELEMENT_BYTES) * self.copies);
        self.check()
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
            None => self.working_set.reserve((self.bytes.get() + self.changed_bytes.get()) as usize),
        }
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
            bytes => usize::try_from(bytes).unwrap_or(usize::MAX),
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

    /// Declares that the running command pops or samples `count` elements. A single element is always allowed.
    pub(in crate::command) fn will_collect(&mut self, count: u64) {
        self.work.collected.wants_multiple = count > 1;
    }

    /// Returns whether the running command holds all elements that it iterates over.
    pub(in crate::command::db) fn collects(&self) -> bool {
        const ALL: [&str; 22] = [
            "dump",
            "hgetall",
            "hkeys",
            "hvals",
            "lrange",
            "smembers",
            "sort",
            "sort_ro",
            "xautoclaim",
            "xclaim",
            "xinfo|stream",
            "xpending",
            "xrange",
            "xread",
            "xreadgroup",
            "xrevrange",
            "zdiff",
            "zdiffstore",
            "zinter",
            "zinterstore",
            "zunion",
            "zunionstore",
        ];
        const FAMILIES: [&str; 5] = ["georadius", "geosearch", "zrange", "zremrange", "zrevrange"];

        let collected = &self.work.collected;
        if collected.bytes_max == 0 {
            return false;
        }
        collected.wants_multiple
            || ALL.contains(&self.command)
            || FAMILIES.iter().any(|family| self.command.starts_with(family))
    }
}
