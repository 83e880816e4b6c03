//! Blob garbage collection: selects the files whose live values should be relocated.
//!
//! When a compaction encounters a reference to such a file, it writes the value to a new file. The old file is removed
//! with its last reference, and a file without live values is removed directly.
//! [`picker`](crate::lsm::core::compaction::picker) searches for tables that refer to such a file when the engine is
//! idle, or earlier if there is much garbage.
//!
//! **Space bound.** In an idle engine, no blob file below level 0 is more than half garbage, so values take at most
//! twice their size. Under write load a single file may reach three quarters, but `compaction::garbage` enforces a
//! tighter limit on the keyspace as a whole.
//!
//! Files are selected by their garbage ratio, so values that never change are never rewritten. (By default, RocksDB
//! takes the oldest quarter instead.) See
//! [`Options::separated_value_bytes_min`](crate::Options::separated_value_bytes_min) for why values are separated.
//!
//! **Corruption.** An unreadable value keeps its reference, and thereby its file, until the key is deleted or
//! overwritten. The rewritten table remembers this in memory, so that it is not picked for the same file again.

use super::{LiveBlobFile, ValueFiles};
use crate::base::sort::SharedSort;
use crate::lsm::data::table::Table;

/// The threshold at which a blob file is garbage collected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::lsm) enum GcThreshold {
    /// More than half garbage. Used when the engine is idle.
    Idle,
    /// More than half garbage, or not using encryption key `key_id`. Used by manual compactions, and by any compaction
    /// that encounters the file.
    Eager { key_id: u32 },
    /// More than three quarters garbage, which justifies a dedicated compaction even under write load.
    Urgent,
    /// More than `percent` garbage, considering only file numbers below `before`.
    Above { percent: u64, before: u64 },
    /// Flagged as corrupt, however little garbage it has.
    Corrupt,
}

/// A file whose values should be moved.
#[derive(Clone, Copy, Debug)]
pub(in crate::lsm) struct WastefulFile {
    pub(in crate::lsm) file_no: u64,
    pub(in crate::lsm) live_bytes: u64,
    pub(in crate::lsm) garbage_bytes: u64,
}

impl LiveBlobFile {
    fn needs_collection(&self, threshold: GcThreshold) -> bool {
        let garbage = self.garbage_bytes();
        let total = self.file.info().record_bytes();
        match threshold {
            GcThreshold::Idle => garbage > total / 2,
            GcThreshold::Eager { key_id } => garbage > total / 2 || self.file.key_id() != key_id,
            GcThreshold::Urgent => garbage > total / 4 * 3,
            GcThreshold::Above { percent, before } => garbage * 100 > total * percent && self.used.file_no < before,
            GcThreshold::Corrupt => self.file.corruption.get().is_some(),
        }
    }
}

impl ValueFiles {
    /// Returns the files to garbage collect, highest garbage ratio first.
    pub(in crate::lsm) fn wanted(&self, threshold: GcThreshold) -> Vec<WastefulFile> {
        let wasteful = |blob: &LiveBlobFile| WastefulFile {
            file_no: blob.used.file_no,
            live_bytes: blob.used.bytes,
            garbage_bytes: blob.garbage_bytes(),
        };
        let mut files: Vec<_> = self.0.values().filter(|blob| blob.needs_collection(threshold)).map(wasteful).collect();

        let garbage_ratio = |file: &WastefulFile| file.garbage_bytes as f64 / file.live_bytes.max(1) as f64;
        files.order_by(|a, b| garbage_ratio(b).total_cmp(&garbage_ratio(a)));
        files
    }

    /// Returns whether the file is flagged as corrupt.
    pub(in crate::lsm) fn is_corrupt(&self, file_no: u64) -> bool {
        self.file(file_no).is_some_and(|file| file.corruption.get().is_some())
    }

    /// Returns whether rewriting `table` may move any values out of the file.
    pub(in crate::lsm) fn can_relocate(&self, table: &Table, file_no: u64) -> bool {
        let has_failed = table.unreadable_blobs.get().is_some_and(|files| files.contains(&file_no));
        table.info().refers_to(file_no) && !(has_failed && self.is_corrupt(file_no))
    }

    /// Returns the largest amount of live data in any one file, in bytes.
    pub(in crate::lsm) fn largest_live_bytes(&self) -> u64 {
        self.0.values().map(|blob| blob.used.bytes).max().unwrap_or(0)
    }
}
