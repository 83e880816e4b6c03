//! [`NextExpiry`]: the earliest time at which maintenance needs to scan for expired keys.
//!
//! **Invariant:** no stored key or field expires before this time, except those that a running scan will find. A writer
//! lowers the time after its write. A scan first raises it, then lowers it to the earliest remaining expiry.
//! Entries that a scan could not read have a bound of their own, so that they are retried only now and then.
//! **Tripped by** `cmd_due_fields_forgotten` and `cmd_due_swapped_away`. **Checked by**
//! `active_expiry_removes_keys_once_and_idles_until_the_next_is_due`.

use std::sync::atomic::{AtomicU64, Ordering};

/// How long expiry leaves corrupt entries alone. They may have been repaired or overwritten by then.
const RETRY_INTERVAL_MS: u64 = 10_000;

/// A lower bound on all expiry times in the store, in Unix milliseconds. It starts at 0, so that the first scan runs
/// immediately.
#[derive(Debug)]
pub(in crate::command::db) struct NextExpiry {
    readable: AtomicU64,
    /// The bound for the entries that were skipped because of corruption, or `u64::MAX` if there are none.
    skipped: AtomicU64,
    skipped_at_ms: AtomicU64,
}

impl Default for NextExpiry {
    fn default() -> NextExpiry {
        NextExpiry { readable: 0.into(), skipped: u64::MAX.into(), skipped_at_ms: 0.into() }
    }
}

impl NextExpiry {
    /// Lowers the bound after writing data that expires at `time`.
    #[inline]
    pub(in crate::command::db) fn lower_to(&self, time: u64) {
        if time < self.readable.load(Ordering::Acquire) {
            self.readable.fetch_min(time, Ordering::AcqRel);
        }
    }

    /// Returns the bound. Any data that expires earlier is covered by a scan in progress.
    pub(in crate::command::db) fn bound(&self) -> u64 {
        self.readable.load(Ordering::Acquire).min(self.skipped.load(Ordering::Acquire))
    }

    /// Records that a scan from `time` has stepped over corruption.
    pub(super) fn note_skipped(&self, time: u64, now_ms: u64) {
        if self.skipped.fetch_min(time, Ordering::AcqRel) == u64::MAX {
            self.skipped_at_ms.store(now_ms, Ordering::Release);
        }
    }

    fn is_retry_due(&self, now_ms: u64) -> bool {
        self.skipped.load(Ordering::Acquire) != u64::MAX
            && now_ms.abs_diff(self.skipped_at_ms.load(Ordering::Acquire)) >= RETRY_INTERVAL_MS
    }

    /// Returns whether something may have expired at `now_ms`.
    pub(in crate::command::db) fn is_due(&self, now_ms: u64) -> bool {
        self.readable.load(Ordering::Acquire) <= now_ms || self.is_retry_due(now_ms)
    }

    /// If anything may have expired by `now_ms`, resets the bound and returns the time to scan from. The caller must
    /// pass the earliest remaining expiry time to [`lower_to`](Self::lower_to).
    pub(super) fn begin_scan(&self, now_ms: u64) -> Option<u64> {
        if !self.is_due(now_ms) {
            return None;
        }
        if self.is_retry_due(now_ms) {
            self.lower_to(self.skipped.swap(u64::MAX, Ordering::AcqRel));
        }
        Some(self.readable.swap(u64::MAX, Ordering::AcqRel))
    }
}
