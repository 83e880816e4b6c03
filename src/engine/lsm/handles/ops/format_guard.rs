//! [`FormatGuard`]: stops a read-only map from decoding values that another process has since migrated.

use crate::base::key::SeqNum;
use crate::base::{Error, Result};
use crate::lsm::reads::value::Value;
use std::sync::atomic::{AtomicU64, Ordering};

pub(crate) type AcceptsRecord = Box<dyn Fn(&[u8]) -> bool + Send + Sync>;

/// A condition on a catalog record, which is checked once after each refresh.
pub(super) struct FormatGuard {
    key: Vec<u8>,
    accepts: AcceptsRecord,
    checked_seq: AtomicU64,
}

impl FormatGuard {
    pub(super) fn new(key: &[u8], accepts: AcceptsRecord) -> FormatGuard {
        FormatGuard { key: key.to_vec(), accepts, checked_seq: AtomicU64::new(u64::MAX) }
    }

    /// `read` looks a key up in the catalog as of `seq`.
    pub(super) fn check(&self, map: &str, seq: SeqNum, read: &dyn Fn(&[u8]) -> Result<Option<Value>>) -> Result<()> {
        if self.checked_seq.load(Ordering::Relaxed) == seq.0 {
            return Ok(());
        }
        if read(&self.key)?.is_some_and(|record| !(self.accepts)(&record)) {
            return Err(Error::invalid_argument(format_args!(
                "map {map:?} was migrated or moved after this handle was opened; open it with its new definition"
            )));
        }
        self.checked_seq.store(seq.0, Ordering::Relaxed);
        Ok(())
    }
}
