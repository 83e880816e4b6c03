//! Selects the files of values with so much garbage that their live values are moved.
//!
//! When a compaction encounters a reference to such a file, it writes the value to a new file. The old file is removed with its last
//! reference, and a file without live values is removed directly. [`picker`](crate::lsm::core::compaction::picker) searches for tables that
//! refer to such a file when the engine is idle, or earlier if there is much garbage.
//!
//! **Bound.** In an idle engine, no file below level 0 is more than half garbage, so values take at most twice their own size. Under writes
//! the limits are three quarters and four times, as far as compactions keep up.
//!
//! The selection is by garbage, not by age as in RocksDB's default (the oldest quarter). Values that never change are therefore never
//! rewritten. [`Options::separated_value_bytes_min`](crate::Options::separated_value_bytes_min) documents the benefit of separation.

use super::{Live, ValueFiles};
use crate::env::Env;
use std::collections::BTreeSet;

/// The amount of garbage that makes a file eligible.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::lsm) enum Urgency {
    /// For a compaction in an idle engine: more than half.
    Spare,
    /// For a manual compaction, and for any compaction that encounters the file: more than half, or any amount if the file's encryption key
    /// differs from that of new files.
    Asked { key_id: u32 },
    /// For a separate compaction while there are writes: more than three quarters.
    Due,
}

impl<E: Env> Live<E> {
    fn is_collected(&self, urgency: Urgency) -> bool {
        let (garbage, all) = (self.garbage_bytes(), self.file.info().record_bytes());
        match urgency {
            Urgency::Spare => garbage > all / 2,
            Urgency::Asked { key_id } => garbage > all / 2 || self.file.key_id() != key_id,
            Urgency::Due => garbage > all / 4 * 3,
        }
    }
}

impl<E: Env> ValueFiles<E> {
    /// Returns the files whose values must be moved.
    pub(in crate::lsm) fn wanted(&self, urgency: Urgency) -> BTreeSet<u64> {
        let files = self.0.iter().filter(|(_, of)| of.is_collected(urgency));
        files.map(|(file_no, _)| *file_no).collect()
    }
}
