//! [`LeadPin`]: a guard that delays a leadership transfer until in-flight work completes.
//!
//! A write can commit before its caller requests confirmation. If leadership moved in between, the caller would see an
//! unknown outcome for a committed write even though nothing failed. Callers therefore pin leadership before they
//! start, and unpin it once they have the answer.
//!
//! **Invariant:** either the caller sees that a transfer has started, or the transfer sees the pin. Each writes its own
//! flag before reading the other's, with sequentially consistent ordering. **No checker:** the simulator does not
//! switch threads between bare atomics. `a_transfer_waits_for_pinned_work` covers one order.

use crate::raft::knobs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

/// A group's pin count.
#[derive(Debug, Default)]
pub(super) struct Pins {
    count: Arc<AtomicUsize>,
    is_wait_limited: AtomicBool,
}

impl Pins {
    pub(super) fn pin(&self) -> LeadPin {
        self.count.fetch_add(1, Ordering::SeqCst);
        LeadPin(self.count.clone())
    }

    pub(super) fn limit_wait(&self) {
        self.is_wait_limited.store(true, Ordering::Relaxed);
    }

    /// Returns whether a transfer that has waited for `ticks` may proceed.
    pub(super) fn allow_transfer(&self, ticks: u32) -> bool {
        self.is_empty() || self.is_wait_limited.load(Ordering::Relaxed) && knobs::PIN_WAIT_TICKS_MAX.is_reached(ticks)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.count.load(Ordering::SeqCst) == 0
    }
}

/// Delays transfers of a group's leadership until it is dropped. It does not prevent elections.
#[derive(Debug)]
pub struct LeadPin(Arc<AtomicUsize>);

impl Clone for LeadPin {
    fn clone(&self) -> LeadPin {
        self.0.fetch_add(1, Ordering::SeqCst);
        LeadPin(self.0.clone())
    }
}

impl Drop for LeadPin {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}
