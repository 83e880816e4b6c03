//! [`DiskLimit`] divides a size limit for the engine's files among live data, garbage and work in progress.
//!
//! | Share | Used for | Enforced by |
//! |---|---|---|
//! | 88% | live data | the application, by deleting or rejecting data |
//! | 9% | garbage | compactions |
//! | 8% | the WAL, the tables that it will be flushed to, and metadata | early flushes and MANIFEST rewrites |
//! | 11% | running compactions, and their inputs until they are deleted | splitting and delaying compactions |
//! | 4% | the writes in flight, and the WAL segment that they may start | the application, by limiting its batches |
//!
//! The total of 120% does not depend on how fast background work runs. The application admits writes only while the
//! first three rows together are within [`stall_bytes`](DiskLimit::stall_bytes), and a compaction starts only if it
//! fits the fourth.

/// Compactions ignore less garbage than this.
pub(in crate::lsm) const GARBAGE_BYTES_MIN: u64 = 1 << 20;
/// From this limit on, the segment files that the WAL keeps for reuse are negligible.
const SPARES_LIMIT_MIN: u64 = 4 << 30;

/// A size limit for an engine's files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskLimit(u64);

impl DiskLimit {
    /// The smallest limit whose shares are large enough to work with.
    pub const BYTES_MIN: u64 = 8 << 20;

    /// Returns a limit of `bytes`, or `None` for 0.
    pub fn new(bytes: u64) -> Option<DiskLimit> {
        (bytes > 0).then_some(DiskLimit(bytes))
    }

    /// Returns the limit in bytes.
    pub fn bytes(self) -> u64 {
        self.0
    }

    /// Returns how much live data fits.
    pub fn live_bytes(self) -> u64 {
        self.0.saturating_sub(self.garbage_bytes() + self.unflushed_bytes())
    }

    /// Returns the usage that eviction, compaction and a flush can always get below.
    pub fn settled_bytes(self) -> u64 {
        self.0.saturating_add(self.0 / 25)
    }

    /// Returns the usage above which writers should wait.
    pub fn stall_bytes(self) -> u64 {
        self.0.saturating_add(self.0 / 20)
    }

    /// Returns the largest suitable WAL segment size.
    pub fn wal_segment_bytes(self) -> u64 {
        (self.0.max(DiskLimit::BYTES_MIN) / 64).next_multiple_of(4096)
    }

    /// Raises a limit that `stored_bytes` far exceed, so that a large database is not rewritten as tiny files.
    pub(in crate::lsm) fn scaled_to(self, stored_bytes: u64) -> DiskLimit {
        DiskLimit(self.0.max(stored_bytes / 5 * 4).max(DiskLimit::BYTES_MIN))
    }

    pub(in crate::lsm) fn garbage_bytes(self) -> u64 {
        (self.0 / 100 * 9).max(GARBAGE_BYTES_MIN)
    }

    pub(in crate::lsm) fn unflushed_bytes(self) -> u64 {
        self.0 / 100 * 3
    }

    /// Returns the largest memtable whose table still fits into a compaction together with one other table.
    pub(in crate::lsm) fn overdue_bytes(self) -> u64 {
        self.0 / 25
    }

    pub(in crate::lsm) fn compaction_bytes(self) -> u64 {
        self.0 / 13
    }

    pub(in crate::lsm) fn file_bytes(self) -> u64 {
        self.0 / 32
    }

    /// Returns how much of their share the inputs of earlier compactions may still use when another one starts. The rest
    /// covers the largest indivisible compaction, which merges an overdue memtable (4%) into a full slice (5%).
    pub(in crate::lsm) fn obsolete_bytes(self) -> u64 {
        self.0 / 50
    }

    pub(in crate::lsm) fn manifest_bytes(self) -> u64 {
        self.0.max(DiskLimit::BYTES_MIN) / 512
    }

    /// Returns the share for the MANIFEST and the ballast file.
    pub(in crate::lsm) fn metadata_bytes(self) -> u64 {
        self.0 / 50
    }

    /// Returns how much may be written between two measurements.
    pub(in crate::lsm) fn check_bytes(self) -> u64 {
        self.0 / 256
    }

    pub(in crate::lsm) fn has_room_for_spares(self) -> bool {
        self.0 >= SPARES_LIMIT_MIN
    }
}
