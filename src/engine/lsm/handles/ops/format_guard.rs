//! [`FormatGuard`]: stops a read-only map from decoding values that another process has since migrated.

use crate::base::key::SeqNum;
use crate::base::{Error, Result};
use crate::lsm::reads::value::Value;
use std::sync::atomic::{AtomicU64, Ordering};

/// The key of a catalog record, and what it has to satisfy.
pub(crate) type RecordCondition = (Vec<u8>, Box<dyn Fn(&[u8]) -> bool + Send + Sync>);

/// Conditions that are checked once after each refresh.
pub(super) struct FormatGuard {
    conditions: Vec<RecordCondition>,
    checked_seq: AtomicU64,
}

impl FormatGuard {
    pub(super) fn new(conditions: Vec<RecordCondition>) -> FormatGuard {
        FormatGuard { conditions, checked_seq: AtomicU64::new(u64::MAX) }
    }

    /// `read` looks a key up in the catalog as of `seq`.
    pub(super) fn check(&self, map: &str, seq: SeqNum, read: &dyn Fn(&[u8]) -> Result<Option<Value>>) -> Result<()> {
        if self.checked_seq.load(Ordering::Relaxed) == seq.0 {
            return Ok(());
        }
        for (key, accepts) in &self.conditions {
            if read(key)?.is_some_and(|record| !accepts(&record)) {
                return Err(Error::invalid_argument(format_args!(
                    "map {map:?} has changed its type or name since this handle was opened; open it with its new definition"
                )));
            }
        }
        self.checked_seq.store(seq.0, Ordering::Relaxed);
        Ok(())
    }
}
