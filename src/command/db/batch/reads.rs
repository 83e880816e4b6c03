//! [`Reads`]: tracks the keys that a batch reads, for client-side cache invalidation.
//!
//! Reads by scripts are included. The list is complete before the batch releases its locks, so a caller that registers
//! it by then misses no change.

use crate::command::db::{Batch, Plan};
use crate::command::registry::{REACHES, READONLY, Spec};
use crate::env::Env;

/// The keys that a batch has read, if tracking is enabled.
#[derive(Debug, Default)]
pub(in crate::command::db) struct Reads {
    on: bool,
    keys: Vec<Vec<u8>>,
    /// The number of keys before the last command.
    kept: usize,
}

impl Reads {
    /// Starts an empty list, if `on`.
    pub(in crate::command::db) fn reset(&mut self, on: bool) {
        self.on = on;
        self.keys.clear();
        self.kept = 0;
    }

    /// Records the keys of a command that reads. For a script, the commands that it calls have recorded them.
    #[inline]
    pub(in crate::command::db) fn note(&mut self, spec: &Spec, args: &[&[u8]]) {
        self.kept = self.keys.len();
        if self.on && spec.has(READONLY) && !spec.has(REACHES) {
            spec.key_positions(args, &mut |at| self.keys.push(args[at].to_vec()));
        }
    }
}

impl Plan {
    /// Sets whether the batches of this plan list the keys that they read. Each [`clear`](Self::clear) resets it.
    pub fn note_reads(&mut self, on: bool) {
        self.notes_reads = on;
    }
}

impl<E: Env> Batch<'_, E> {
    /// Takes the keys of the last command, which is about to block and will read them again when its client is served.
    pub fn take_awaited(&mut self) -> Vec<Vec<u8>> {
        let reads = &mut self.plan.work.output.reads;
        reads.keys.split_off(reads.kept)
    }

    /// Takes the keys read so far, in order.
    pub fn take_reads(&mut self) -> Vec<Vec<u8>> {
        std::mem::take(&mut self.plan.work.output.reads.keys)
    }
}
