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
//! The selection is by garbage, not by age as in RocksDB's default (the oldest quarter). Values that never change are
//! therefore never rewritten. [`Options::separated_value_bytes_min`](crate::Options::separated_value_bytes_min)
//! documents the benefit of separation.

use super::{Live, ValueFiles};
use crate::env::Env;

/// The amount of garbage that makes a file eligible.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::lsm) enum Urgency {
    /// For a compaction in an idle engine: more than half.
    Spare,
    /// For a manual compaction, and for any compaction that encounters the file: more than half, or any amount if the
    /// file's encryption key differs from that of new files.
    Asked { key_id: u32 },
    /// For a separate compaction while there are writes: more than three quarters.
    Due,
    /// More than this percentage, in a file whose number is below `before`.
    Above { percent: u64, before: u64 },
}

/// A file whose values should be moved.
#[derive(Clone, Copy, Debug)]
pub(in crate::lsm) struct WastefulFile {
    pub(in crate::lsm) file_no: u64,
    pub(in crate::lsm) live_bytes: u64,
    pub(in crate::lsm) garbage_bytes: u64,
}

impl<E: Env> Live<E> {
    fn is_collected(&self, urgency: Urgency) -> bool {
        let garbage = self.garbage_bytes();
        let all = self.file.info().record_bytes();
        match urgency {
            Urgency::Spare => garbage > all / 2,
            Urgency::Asked { key_id } => garbage > all / 2 || self.file.key_id() != key_id,
            Urgency::Due => garbage > all / 4 * 3,
            Urgency::Above { percent, before } => garbage * 100 > all * percent && self.used.file_no < before,
        }
    }
}

impl<E: Env> ValueFiles<E> {
    /// Returns the files whose values must be moved, those with the largest share of garbage first.
    pub(in crate::lsm) fn wanted(&self, urgency: Urgency) -> Vec<WastefulFile> {
        let wasteful = |blob: &Live<E>| WastefulFile {
            file_no: blob.used.file_no,
            live_bytes: blob.used.bytes,
            garbage_bytes: blob.garbage_bytes(),
        };
        let mut files: Vec<_> = self.0.values().filter(|blob| blob.is_collected(urgency)).map(wasteful).collect();

        let gain = |file: &WastefulFile| file.garbage_bytes as f64 / file.live_bytes.max(1) as f64;
        files.sort_by(|a, b| gain(b).total_cmp(&gain(a)));
        files
    }

    /// Returns the largest amount of live data in any one file, in bytes.
    pub(in crate::lsm) fn largest_live_bytes(&self) -> u64 {
        self.0.values().map(|blob| blob.used.bytes).max().unwrap_or(0)
    }
}
