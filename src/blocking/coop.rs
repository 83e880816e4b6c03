//! [`YieldBudget`]: keeps a loop of calls that complete at once from starving the other tasks on its thread.

use std::sync::atomic::{AtomicU32, Ordering};
use std::task::Poll;

/// About a quarter of a millisecond of cached reads.
const CALLS_PER_YIELD: u32 = 1024;
const STRIPES: usize = 16;

#[derive(Default)]
#[repr(align(64))]
struct Stripe(AtomicU32);

/// Counts calls per [thread lane](crate::env::Env::lane), so that threads do not contend.
#[derive(Default)]
pub(super) struct YieldBudget([Stripe; STRIPES]);

impl YieldBudget {
    /// Counts a call, and returns true if the task should yield. A count lost to a race is harmless.
    #[inline]
    pub(super) fn spend(&self, lane: usize) -> bool {
        let Stripe(calls) = &self.0[lane % STRIPES];
        let count = calls.load(Ordering::Relaxed).wrapping_add(1);
        calls.store(count, Ordering::Relaxed);
        count.is_multiple_of(CALLS_PER_YIELD)
    }
}

/// Lets the executor run other tasks.
pub(crate) async fn yield_now() {
    let mut has_yielded = false;
    std::future::poll_fn(|context| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}
