//! [`YieldBudget`]: keeps a loop of calls that complete at once from starving the other tasks on its thread.
//!
//! A task yields by waking itself, which works on any executor. tokio's own budget is not an option, because it defers
//! the wakeup to its scheduler, which never runs while another executor's `block_on` is nested in a task.

use crate::blocking::knobs;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};

/// Copying or decoding this many bytes counts as one more read.
const BYTES_PER_READ: usize = 512;
const STRIPES: usize = 16;

/// The reads since the last yield. A count lost to a race is harmless.
#[derive(Default)]
pub(crate) struct YieldBudget(AtomicUsize);

impl YieldBudget {
    /// Counts a read that returned `bytes` bytes.
    #[inline]
    pub(crate) fn spend(&self, bytes: usize) {
        self.0.store(self.0.load(Ordering::Relaxed) + 1 + bytes / BYTES_PER_READ, Ordering::Relaxed);
    }

    /// Returns true if the task should yield before its next read, and then starts a new count.
    #[inline]
    pub(crate) fn should_yield(&self) -> bool {
        let is_spent = knobs::READS_PER_YIELD.is_reached(self.0.load(Ordering::Relaxed));
        if is_spent {
            self.0.store(0, Ordering::Relaxed);
        }
        is_spent
    }
}

#[derive(Default)]
#[repr(align(64))]
struct Stripe(YieldBudget);

/// One budget per [thread lane](aidb_env::threads::lane), so that threads do not contend.
#[derive(Default)]
pub(super) struct LaneBudgets([Stripe; STRIPES]);

impl LaneBudgets {
    #[inline]
    pub(super) fn of(&self, lane: usize) -> &YieldBudget {
        &self.0[lane % STRIPES].0
    }
}

/// Like [`yield_now`], for a `poll` function.
pub(crate) fn poll_again<T>(context: &Context<'_>) -> Poll<T> {
    context.waker().wake_by_ref();
    Poll::Pending
}

/// Lets the executor run other tasks.
pub(crate) async fn yield_now() {
    let mut has_yielded = false;
    std::future::poll_fn(|context| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        poll_again(context)
    })
    .await;
}
