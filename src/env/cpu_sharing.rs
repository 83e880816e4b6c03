//! Keeps CPU-bound background work from delaying short requests on the same core.
//!
//! Linux often lets a running thread continue until the next scheduler tick, up to 4 ms, when another thread wakes up.
//! A flush or compaction therefore yields at short intervals. Yielding to another CPU-bound thread would starve the
//! job, so a yield that takes long suspends yielding for a multiple of that time.

use crate::os::Os;
use crate::thread_locals::NEXT_YIELD;
use crate::{Clock, threads};
use std::time::Duration;

/// How long a job runs between yields.
const INTERVAL: Duration = Duration::from_micros(200);
/// A yield that takes this long went to a thread that used up its time slice.
const LONG_YIELD: Duration = Duration::from_millis(2);
const BACKOFF_FACTOR: u32 = 16;
const BACKOFF_MAX: Duration = Duration::from_millis(200);

/// Yields the CPU if that is due.
pub(super) fn share_cpu() {
    let before = Os.now();
    if before.0 >= NEXT_YIELD.get() {
        threads::relax();
        let after = Os.now();
        NEXT_YIELD.set(after.after(interval_after(after.since(before))).0);
    }
}

/// Returns how long to run after a yield that gave up the CPU for `yielded`.
fn interval_after(yielded: Duration) -> Duration {
    if yielded < LONG_YIELD { INTERVAL.max(yielded) } else { BACKOFF_MAX.min(yielded * BACKOFF_FACTOR) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_yields_to_short_requests_but_is_not_starved() {
        assert_eq!(interval_after(Duration::from_micros(150)), INTERVAL);
        assert!(interval_after(LONG_YIELD / 2) >= LONG_YIELD / 2);
        let time_slice = Duration::from_millis(4);
        assert!(interval_after(time_slice) > 10 * time_slice);
    }
}
