//! [`RecoveryReport`]: what opening a database replayed from its WAL, and what it discarded.

use crate::base::logging;
use std::path::Path;

/// What opening the database found in its write-ahead log (WAL); see
/// [`DB::recovery_report`](crate::DB::recovery_report).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecoveryReport {
    /// Number of puts, deletes and merges that were replayed. A clean close leaves few.
    pub replayed_operations: u64,
    /// Size of the replayed records.
    pub replayed_bytes: u64,
    /// Size of the records that were discarded, from the first torn or corrupt one on. None of them was known to have
    /// been synced, or the open would have failed.
    pub discarded_bytes: u64,
}

impl RecoveryReport {
    /// Logs the report for the database in `dir`, unless it is empty.
    pub(super) fn log(self, dir: &Path) {
        let RecoveryReport { replayed_operations, replayed_bytes, discarded_bytes } = self;
        if self != RecoveryReport::default() {
            logging::info!(dir = %dir.display(), replayed_operations, replayed_bytes, discarded_bytes, "replayed the WAL");
        }
    }
}
