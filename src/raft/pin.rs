//! [`LeadPin`]: work in progress under a leadership, for which a transfer of that leadership waits.
//!
//! A write may commit before its caller asks for confirmation. If the leadership moved in between, the caller would learn that the outcome
//! is unknown, and a committed reply would be lost without any fault. So callers pin the leadership before they start, and unpin it once they
//! have the answer.
//!
//! **Invariant:** either a caller sees that a transfer has begun, or the transfer sees the pin. Both write their own flag before they read
//! the other one, in sequential consistency. **No checker:** the simulator does not switch threads between bare atomics.
//! `a_transfer_waits_for_pinned_work` covers one order.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Counts the pins of a group.
#[derive(Debug, Default)]
pub(super) struct Pins(Arc<AtomicUsize>);

impl Pins {
    pub(super) fn pin(&self) -> LeadPin {
        self.0.fetch_add(1, Ordering::SeqCst);
        LeadPin(self.0.clone())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.load(Ordering::SeqCst) == 0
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
