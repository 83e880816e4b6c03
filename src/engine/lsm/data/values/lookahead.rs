//! [`Lookahead`] finds the blob records that a scan will load next, so that their reads can start early.
//!
//! It takes their references from the rest of a table cursor's current block, which needs no I/O. Some of those
//! entries may turn out to be shadowed by newer ones.

use super::format::Reference;
use crate::lsm::reads::early_reads::ScanWindow;

/// A blob file is sorted by key, so a long forward scan reads each one in order. After this many values it leaves them
/// to the kernel's read-ahead, which makes larger requests.
const FORWARD_LOADS_MAX: usize = 1024;

/// How far a scan has looked ahead in one sorted run.
#[derive(Debug, Default)]
pub struct Lookahead {
    window: ScanWindow,
    /// The number of values loaded since the last seek.
    loads: usize,
    /// The cursor's block and entry at the previous load.
    block_at: usize,
    entry_at: usize,
    /// The references whose reads have yet to be started.
    pub(in crate::lsm) references: Vec<Reference>,
}

impl Lookahead {
    /// Returns whether the references are to consecutive records of one file. The kernel's own read-ahead fetches those
    /// in larger requests, but only if it sees the cache misses.
    pub(in crate::lsm) fn is_sequential(&self) -> bool {
        let follows = |previous: &Reference, next: &Reference| {
            previous.file_no == next.file_no && previous.offset.checked_add(previous.bytes) == Some(next.offset)
        };
        self.references.is_sorted_by(follows)
    }

    /// Moves to entry `entry_at` of block `block_at`, which has `entries` entries. Returns those to read ahead now.
    pub(in crate::lsm) fn advance(
        &mut self,
        (block_at, entry_at): (usize, usize),
        entries: usize,
    ) -> impl Iterator<Item = usize> + use<> {
        let moved = match block_at.abs_diff(self.block_at) {
            0 => entry_at.abs_diff(self.entry_at),
            // The window ended with the previous block.
            1 => usize::MAX,
            _ => {
                self.window = ScanWindow::default();
                self.loads = 0;
                0
            }
        };
        let is_backward = (block_at, entry_at) < (self.block_at, self.entry_at);
        self.block_at = block_at;
        self.entry_at = entry_at;
        self.loads = self.loads.saturating_add(1);

        let entry = move |ahead| if is_backward { entry_at.checked_sub(ahead) } else { Some(entry_at + ahead) };
        let distances = if is_backward || self.loads <= FORWARD_LOADS_MAX { self.window.advance(moved) } else { 0..0 };
        distances.map_while(entry).take_while(move |at| *at < entries)
    }
}
