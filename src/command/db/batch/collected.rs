//! [`Collected`]: the limits for the elements that one command holds in memory.
//!
//! A collection on disk may be larger than the memory. A command that returns all of it, or builds another one from it, would get the process
//! killed, and then each replica. Such a command counts the elements that it reads, and fails at the limit. Commands that only pass over
//! elements count nothing.
//!
//! The changed pieces of a Bloom filter and the values for an undo have a second, higher limit. A client has no other way to make such a
//! change atomic, so it is refused only if the process would not survive it.
//!
//! A replica has no limits: it has to apply what its master has executed.

use crate::base::{Error, Result};
use crate::command::Failure;
use crate::command::db::Ctx;
use std::cell::Cell;

/// The memory of an element besides its bytes.
const ELEMENT_BYTES: u64 = 16;
/// A command that writes holds each element several times: as read, as changed, and in the write of the store.
const COPIES_OF_WRITES: u64 = 4;

/// One call of a scan fills at most this part of the limit, as its reply is copied and its buffers grow by doubling.
const SCAN_SHARE: u64 = 4;

/// The elements of the running command; see the module.
#[derive(Clone, Debug, Default)]
pub(in crate::command) struct Collected {
    /// The limit in bytes; 0 for none.
    pub(in crate::command::db) bytes_max: u64,
    bytes: Cell<u64>,
    /// The limit for changes and their undo; 0 for none.
    pub(in crate::command::db) changed_bytes_max: u64,
    changed_bytes: Cell<u64>,
    /// How often each element counts.
    copies: u64,
    /// Whether its arguments ask for several elements.
    is_asked: bool,
}

impl Collected {
    /// Starts a command.
    #[inline]
    pub(in crate::command::db) fn begin(&mut self, writes: bool) {
        self.bytes = Cell::new(0);
        self.changed_bytes = Cell::new(0);
        self.copies = if writes { COPIES_OF_WRITES } else { 1 };
        self.is_asked = false;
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
    /// As [`add`](Self::add).
    #[inline]
    pub(in crate::command) fn add_changed(&self, bytes: usize) -> Result<()> {
        self.changed_bytes.set(self.changed_bytes.get() + bytes as u64);
        self.check()
    }

    /// Returns whether elements of so many `bytes` would take at most half of the memory that is left.
    #[cfg(feature = "json")]
    pub(in crate::command) fn can_spare(&self, bytes: usize) -> bool {
        self.bytes_max == 0 || self.bytes.get() + 2 * bytes as u64 * self.copies <= self.bytes_max
    }

    /// Checks that the values for an undo, of so many `bytes`, fit beside the changes.
    ///
    /// # Errors
    /// As [`add`](Self::add).
    #[inline]
    pub(in crate::command::db) fn check_undo(&self, bytes: usize) -> Result<()> {
        let fits = self.changed_bytes_max == 0 || self.changed_bytes.get() + bytes as u64 <= self.changed_bytes_max;
        if fits { Ok(()) } else { self.add_changed(bytes) }
    }

    #[inline]
    fn check(&self) -> Result<()> {
        match self.exceeded_limit() {
            Some(_) => Err(Error::invalid_argument("too many elements for the memory")),
            None => Ok(()),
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

    /// Returns the size of its reply at which one call of a scan ends, whatever its `COUNT` is.
    pub(in crate::command) fn scan_bytes_max(&self) -> usize {
        match self.bytes_max / SCAN_SHARE {
            0 => usize::MAX,
            bytes => usize::try_from(bytes).unwrap_or(usize::MAX),
        }
    }

    /// Returns the reply to a command that has failed.
    #[cold]
    pub(in crate::command) fn explain(&self, command: &str, failure: Failure) -> Failure {
        let (Some(bytes_max), Failure::Store(_)) = (self.exceeded_limit(), &failure) else { return failure };
        Failure::Message(format!(
            "OOM '{command}' would hold more than {bytes_max} bytes in memory: work on parts, by ranges or a scan, or give the \
             server more memory; see maxmemory"
        ))
    }
}

impl Ctx<'_> {
    /// Returns the count of the running command.
    pub(in crate::command) fn collected(&self) -> &Collected {
        &self.work.collected
    }

    /// Announces that the running command pops or draws `count` elements. A single one is never refused.
    pub(in crate::command) fn will_collect(&mut self, count: u64) {
        self.work.collected.is_asked = count > 1;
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
        collected.is_asked
            || ALL.contains(&self.command)
            || FAMILIES.iter().any(|family| self.command.starts_with(family))
    }
}
