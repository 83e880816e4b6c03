//! [`Counters`]: lock-free event counts since the engine was opened, updated by writers, readers and background
//! threads.

use super::striped::StripedCounter;
use crate::lsm::config::options::LEVELS_MAX;
use std::sync::atomic::{AtomicU64, Ordering};

/// A counter shared between threads.
#[derive(Debug, Default)]
pub(in crate::lsm) struct Counter(AtomicU64);

impl Counter {
    #[inline]
    pub(in crate::lsm) fn add(&self, count: u64) {
        self.0.fetch_add(count, Ordering::Relaxed);
    }

    /// Like [`add`](Self::add), but avoids an atomic read-modify-write. Only for counters that the commit leader alone
    /// updates.
    #[inline]
    pub(in crate::lsm) fn add_exclusive(&self, count: u64) {
        self.0.store(self.get() + count, Ordering::Relaxed);
    }

    #[inline]
    pub(in crate::lsm) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Counters for the flushes and compactions that write to one level.
#[derive(Debug, Default)]
pub(in crate::lsm) struct LevelCounters {
    pub(in crate::lsm) rewrites: Counter,
    pub(in crate::lsm) bytes_in: Counter,
    pub(in crate::lsm) bytes_read: Counter,
    pub(in crate::lsm) bytes_written: Counter,
}

impl LevelCounters {
    /// Records a flush or compaction. `bytes_in` is the part of `read` that came from memtables or higher levels.
    pub(in crate::lsm) fn rewritten(&self, bytes_in: u64, read: u64, written: u64) {
        self.rewrites.add(1);
        self.bytes_in.add(bytes_in);
        self.bytes_read.add(read);
        self.bytes_written.add(written);
    }
}

/// An engine's counters.
#[derive(Debug, Default)]
pub(in crate::lsm) struct Counters {
    pub(in crate::lsm) write_groups: Counter,
    pub(in crate::lsm) write_batches: Counter,
    pub(in crate::lsm) write_operations: Counter,
    pub(in crate::lsm) write_bytes: Counter,
    pub(in crate::lsm) transaction_conflicts: Counter,
    pub(in crate::lsm) transaction_reservations: Counter,
    pub(in crate::lsm) stall_delays: Counter,
    pub(in crate::lsm) stall_delay_nanos: Counter,
    pub(in crate::lsm) stall_stops: Counter,
    pub(in crate::lsm) stall_stop_nanos: Counter,
    pub(in crate::lsm) flushes: Counter,
    pub(in crate::lsm) flush_bytes: Counter,
    pub(in crate::lsm) compactions: Counter,
    pub(in crate::lsm) compaction_moves: Counter,
    pub(in crate::lsm) compaction_drops: Counter,
    pub(in crate::lsm) compaction_bytes_read: Counter,
    pub(in crate::lsm) compaction_bytes_written: Counter,
    pub(in crate::lsm) compaction_entries_dropped: Counter,
    pub(in crate::lsm) background_errors: Counter,
    /// Lookups avoided by a filter, in level 0 and in the lower levels.
    pub(in crate::lsm) filter_hits_l0: StripedCounter,
    pub(in crate::lsm) filter_hits_below: StripedCounter,
    pub(in crate::lsm) filter_misses: Counter,
    pub(in crate::lsm) files_deleted: Counter,
    /// Indexed by output level.
    pub(in crate::lsm) levels: [LevelCounters; LEVELS_MAX],
}

impl Counters {
    pub(in crate::lsm) fn filter_hits(&self) -> u64 {
        self.filter_hits_l0.get() + self.filter_hits_below.get()
    }
}

/// Statistics for one level of the LSM tree.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LevelStatistics {
    /// Number of tables.
    pub files: u64,
    /// Total table size in bytes.
    pub bytes: u64,
    /// Total size of the tables in the [cold directory](crate::ColdStorage), in bytes.
    pub cold_bytes: u64,
    /// Number of entries, including tombstones and shadowed versions.
    pub entries: u64,
    /// Number of tombstones.
    pub tombstones: u64,
    /// Number of range tombstone fragments, counted once per sequence number.
    pub range_tombstones: u64,
    /// Flushes (for level 0) or compactions that rewrote tables into this level, since the engine was opened.
    pub rewrites: u64,
    /// Input bytes that those jobs took from higher levels or from memtables (measured as tables).
    pub bytes_in: u64,
    /// Bytes read by those jobs, including input from this level.
    pub bytes_read: u64,
    /// Bytes written by those jobs.
    pub bytes_written: u64,
}

impl LevelStatistics {
    /// Returns the bytes written to this level per byte received from above, or 0 if it has received none.
    pub fn write_amplification(&self) -> f64 {
        ratio(self.bytes_written, self.bytes_in)
    }
}

/// Returns `part` over `whole`, or 0 if `whole` is 0.
pub(in crate::lsm) fn ratio(part: u64, whole: u64) -> f64 {
    if whole == 0 { 0.0 } else { part as f64 / whole as f64 }
}
