//! [`BatchOutput`]: everything that a batch produces besides writes, for its own client, other clients and statistics.

use super::changes::{Called, Changes};
use super::reads::Reads;
use crate::command::db::WaitingLine;
use crate::command::db::locks::blocked::BlockOptions;

/// A batch's notifications, reply offsets and statistics.
#[derive(Debug, Default)]
pub(in crate::command::db) struct BatchOutput {
    pub(in crate::command::db) changes: Changes,
    pub(in crate::command::db) reads: Reads,
    pub(in crate::command::db) tally: Tally,
    /// The replies since the first change, as start and end in the reply buffer.
    pub(in crate::command::db) replies: Vec<(usize, usize)>,
    /// Commands called by the running one.
    pub(in crate::command::db) called: Vec<Called>,
    /// The options for blocking the client of the running command.
    pub(in crate::command::db) block_options: BlockOptions,
    /// The retry delay for a blocked command that can succeed merely because time passes.
    pub(in crate::command::db) retry_ms: Option<u64>,
    /// The wait queue that the client joins if it blocks.
    pub(in crate::command::db) line: Option<WaitingLine>,
    /// The commit has flushed or swapped a database.
    pub(in crate::command::db) exchanged: bool,
    /// The database of each `FLUSHDB`, or `None` for `FLUSHALL`.
    pub(in crate::command::db) flushes: Vec<Option<usize>>,
}

/// Per-batch statistics, which are added to the shared counters at commit.
#[derive(Debug, Default)]
pub(in crate::command::db) struct Tally {
    pub(in crate::command::db) expired_fields: u64,
    pub(super) hits: u64,
    pub(in crate::command::db) misses: u64,
    /// Keys and elements changed by commands.
    pub(in crate::command::db) changed: u64,
}

impl BatchOutput {
    #[inline]
    pub(in crate::command::db) fn reset(&mut self) {
        self.changes.clear();
        self.replies.clear();
        self.called.clear();
        self.tally = Tally::default();
        self.exchanged = false;
        self.flushes.clear();
    }

    pub(in crate::command::db) fn begin_command(&mut self) {
        self.block_options = BlockOptions::default();
        self.retry_ms = None;
        self.line = None;
        self.changes.begin_call();
    }
}
