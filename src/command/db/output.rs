//! [`BatchOutput`]: the results of a batch besides its writes, for its client, other clients and the statistics.

use super::blocked::BlockOptions;
use super::changes::{Called, Changes};
use super::reads::Reads;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct BatchOutput {
    pub(super) changes: Changes,
    pub(super) reads: Reads,
    pub(super) tally: Tally,
    /// The replies since the first change, as start and end in the reply buffer.
    pub(super) replies: Vec<(usize, usize)>,
    /// Commands called by the running one.
    pub(super) called: Vec<Called>,
    /// The options for blocking the client of the running command.
    pub(super) block_options: BlockOptions,
    /// The milliseconds after which the running command may find data, although no key changes.
    pub(super) retry_ms: Option<u64>,
    /// The commit has flushed or swapped a database.
    pub(super) exchanged: bool,
}

/// The events of a batch, added to the shared counters at its end.
#[derive(Debug, Default)]
pub(super) struct Tally {
    pub(super) expired_fields: u64,
    pub(super) hits: u64,
    pub(super) misses: u64,
    /// Keys and elements changed by commands.
    pub(super) changed: u64,
}

impl BatchOutput {
    pub(super) fn reset(&mut self) {
        self.changes.clear();
        self.replies.clear();
        self.called.clear();
        (self.tally, self.exchanged) = Default::default();
    }

    pub(super) fn begin_command(&mut self) {
        (self.block_options, self.retry_ms) = Default::default();
        self.changes.begin_call();
    }
}
