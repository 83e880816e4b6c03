//! [`NextExpiry`]: the earliest time at which maintenance needs to scan for expired keys.
//!
//! **Invariant:** no stored key or field expires before this time, except those that a running scan will find. A writer
//! lowers the time after its write. A scan first raises it, then lowers it to the earliest remaining expiry.
//! **Tripped by** `cmd_due_fields_forgotten` and `cmd_due_swapped_away`. **Checked by**
//! `active_expiry_removes_keys_once_and_idles_until_the_next_is_due`.

use std::sync::atomic::{AtomicU64, Ordering};

/// A lower bound of all expiry times in the store, in milliseconds since 1970. It starts at 0, so the first search
/// begins at once.
#[derive(Debug, Default)]
pub(in crate::command::db) struct NextExpiry(AtomicU64);

impl NextExpiry {
    /// Records that written data expires at `time`.
    #[inline]
    pub(in crate::command::db) fn lower_to(&self, time: u64) {
        if time < self.0.load(Ordering::Acquire) {
            self.0.fetch_min(time, Ordering::AcqRel);
        }
    }

    /// Returns the bound. Only running searches may still find data that expires earlier.
    pub(in crate::command::db) fn bound(&self) -> u64 {
        self.0.load(Ordering::Acquire)
    }

    /// Returns whether something may have expired at `now_ms`.
    pub(in crate::command::db) fn is_due(&self, now_ms: u64) -> bool {
        self.0.load(Ordering::Acquire) <= now_ms
    }

    /// Starts a search if something may have expired at `now_ms`. The caller reports the earliest time that it leaves
    /// with [`lower_to`](Self::lower_to).
    pub(super) fn begin_scan(&self, now_ms: u64) -> Option<u64> {
        if !self.is_due(now_ms) {
            return None;
        }
        Some(self.0.swap(u64::MAX, Ordering::AcqRel))
    }
}
