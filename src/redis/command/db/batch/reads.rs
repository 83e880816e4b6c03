//! [`Reads`]: tracks the keys that a batch reads, for client-side cache invalidation.
//!
//! Reads by scripts are included. The list is complete before the batch releases its locks, so a caller that registers
//! it by then misses no change.

use crate::command::db::{Batch, Plan};
use crate::command::registry::{REACHES, READONLY, Spec};

/// The keys that a batch has read, if tracking is enabled.
#[derive(Debug, Default)]
pub(in crate::command::db) struct Reads {
    enabled: bool,
    keys: Vec<Vec<u8>>,
    /// Index in `keys` of the first key read by the most recent command.
    last_command_start: usize,
}

impl Reads {
    /// Clears the list and turns tracking on or off.
    #[inline]
    pub(in crate::command::db) fn reset(&mut self, enabled: bool) {
        self.enabled = enabled;
        self.keys.clear();
        self.last_command_start = 0;
    }

    /// Records a read-only command's keys. Scripts are skipped because their nested calls are recorded individually.
    #[inline]
    pub(in crate::command::db) fn note(&mut self, spec: &Spec, args: &[&[u8]]) {
        self.last_command_start = self.keys.len();
        if self.enabled && spec.has(READONLY) && !spec.has(REACHES) {
            spec.key_positions(args, &mut |at| self.keys.push(args[at].to_vec()));
        }
    }
}

impl Plan {
    /// Sets whether this plan's batches track the keys they read. [`clear`](Self::clear) resets the setting.
    pub fn note_reads(&mut self, enabled: bool) {
        self.notes_reads = enabled;
    }
}

impl Batch<'_> {
    /// Removes and returns the most recent command's keys. That command is about to block, and will read them again
    /// when it is unblocked.
    pub fn take_awaited(&mut self) -> Vec<Vec<u8>> {
        let reads = &mut self.plan.work.output.reads;
        reads.keys.split_off(reads.last_command_start)
    }

    /// Takes the keys read so far, in order.
    pub fn take_reads(&mut self) -> Vec<Vec<u8>> {
        std::mem::take(&mut self.plan.work.output.reads.keys)
    }
}
