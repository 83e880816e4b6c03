//! [`LeadPin`]: a guard that delays a leadership transfer until in-flight work completes.
//!
//! A write can commit before its caller requests confirmation. If leadership moved in between, the caller would see an
//! unknown outcome for a committed write even though nothing failed. Callers therefore pin leadership before they
//! start, and unpin it once they have the answer.
//!
//! **Invariant:** either the caller sees that a transfer has started, or the transfer sees the pin. Each writes its own
//! flag before reading the other's, with sequentially consistent ordering. **No checker:** the simulator does not
//! switch threads between bare atomics. `a_transfer_waits_for_pinned_work` covers one order.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// A group's pin count.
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
