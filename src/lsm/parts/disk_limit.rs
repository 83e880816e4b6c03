//! [`DiskLimit`] divides a size limit for the engine's files among live data, garbage and work in progress.
//!
//! | Share | Used for | Enforced by |
//! |---|---|---|
//! | 88% | live data | the application, by deleting or rejecting data |
//! | 9% | garbage | compactions |
//! | 3% | the WAL | early flushes |
//! | 1% more | slack, so that writers wait only while one of those is behind | the application |
//! | 11% more | running compactions, and earlier inputs that a reader still holds | splitting them into steps |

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

    /// Returns the usage above which writers should wait.
    pub fn stall_bytes(self) -> u64 {
        self.0.saturating_add(self.0 / 100)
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

    pub(in crate::lsm) fn compaction_bytes(self) -> u64 {
        self.0 / 13
    }

    pub(in crate::lsm) fn file_bytes(self) -> u64 {
        self.0 / 32
    }

    /// Returns how much may be written between two measurements.
    pub(in crate::lsm) fn check_bytes(self) -> u64 {
        self.0 / 256
    }

    pub(in crate::lsm) fn has_room_for_spares(self) -> bool {
        self.0 >= SPARES_LIMIT_MIN
    }
}
