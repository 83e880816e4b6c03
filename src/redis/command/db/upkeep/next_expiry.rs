//! [`NextExpiry`]: the earliest time at which maintenance needs to scan for expired keys.
//!
//! **Invariant:** no stored key or field expires before this time, except those that a running scan will find. A writer
//! lowers the time after its write. A scan first raises it, then lowers it to the earliest remaining expiry.
//! **Tripped by** `cmd_due_fields_forgotten` and `cmd_due_swapped_away`. **Checked by**
//! `active_expiry_removes_keys_once_and_idles_until_the_next_is_due`.

use std::sync::atomic::{AtomicU64, Ordering};

/// A lower bound on all expiry times in the store, in Unix milliseconds. It starts at 0, so that the first scan runs
/// immediately.
#[derive(Debug, Default)]
pub(in crate::command::db) struct NextExpiry(AtomicU64);

impl NextExpiry {
    /// Lowers the bound after writing data that expires at `time`.
    #[inline]
    pub(in crate::command::db) fn lower_to(&self, time: u64) {
        if time < self.0.load(Ordering::Acquire) {
            self.0.fetch_min(time, Ordering::AcqRel);
        }
    }

    /// Returns the bound. Any data that expires earlier is covered by a scan in progress.
    pub(in crate::command::db) fn bound(&self) -> u64 {
        self.0.load(Ordering::Acquire)
    }

    /// Returns whether something may have expired at `now_ms`.
    pub(in crate::command::db) fn is_due(&self, now_ms: u64) -> bool {
        self.0.load(Ordering::Acquire) <= now_ms
    }

    /// If anything may have expired by `now_ms`, resets the bound and returns the time to scan from. The caller must
    /// pass the earliest remaining expiry time to [`lower_to`](Self::lower_to).
    pub(super) fn begin_scan(&self, now_ms: u64) -> Option<u64> {
        if !self.is_due(now_ms) {
            return None;
        }
        Some(self.0.swap(u64::MAX, Ordering::AcqRel))
    }
}
