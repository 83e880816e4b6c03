//! [`Backlog`]: accounts for the memory of unfinished calls, and refuses new ones when there are too many.
//!
//! A bulk load may exceed the limit, because its caller holds the calls and will wait for them. The limit applies when
//! nothing else would stop the backlog from growing:
//!
//! - The leader has stalled.
//! - The node cannot reach a quorum, or *abandoned* calls, whose `Call` was dropped, fill the limit by themselves. Both
//!   can happen briefly in a healthy cluster, so a burst may exceed the limit by a quarter.
//!
//! **Invariant:** calls that nobody waits for take bounded memory, even while the leader makes progress. **Checked by**
//! `abandoned_calls_are_bounded_while_awaited_calls_are_not`.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use crate::runtime::tasks::Changes;
use aidb_engine::base::{Error, ErrorKind, Result};

/// Memory overhead of a call, in addition to its request.
const CALL_OVERHEAD_BYTES: u64 = 400;

/// Tracks how many calls are pending and how much memory they use.
#[derive(Default)]
pub(crate) struct Backlog {
    pub(crate) calls: AtomicU64,
    pub(crate) bytes: AtomicU64,
    abandoned_bytes: AtomicU64,
    emptied: Changes,
}

/// Whether the cluster is draining a backlog.
pub(crate) enum Drain {
    Progressing,
    NoQuorum,
    Stalled,
}

/// One call's reservation in a [`Backlog`], released on drop.
pub(crate) struct Charge {
    backlog: Arc<Backlog>,
    bytes: u64,
    is_abandoned: AtomicBool,
}

/// The caller's interest in a call. Dropping it before the call ends marks the call as abandoned.
#[derive(Default)]
pub(crate) struct Interest(Weak<Charge>);

impl Backlog {
    /// Admits a call, or fails with `WouldBlock`. Calls `drain` only if the backlog exceeds `bytes_max`.
    pub(crate) fn charge(
        self: &Arc<Self>,
        request_bytes: usize,
        bytes_max: u64,
        drain: impl FnOnce() -> Drain,
    ) -> Result<(Arc<Charge>, Interest)> {
        // Count the call up front. If it is rejected, dropping the charge undoes this.
        let call_bytes = request_bytes as u64 + CALL_OVERHEAD_BYTES;
        let charge =
            Arc::new(Charge { backlog: self.clone(), bytes: call_bytes, is_abandoned: AtomicBool::new(false) });
        let calls = self.calls.fetch_add(1, Ordering::Relaxed);
        let bytes = self.bytes.fetch_add(call_bytes, Ordering::Relaxed);

        let excess_bytes = (bytes + call_bytes).saturating_sub(bytes_max);
        if bytes > 0
            && excess_bytes > 0
            && let Some(reason) = self.rejection_reason(excess_bytes, bytes_max, drain())
        {
            let remedy = "await some, or raise Cluster::waiting_bytes_max";
            let message = format!("{calls} calls with {bytes} bytes are already waiting, and {reason}: {remedy}");
            return Err(Error::new(ErrorKind::WouldBlock, message));
        }

        let interest = Interest(Arc::downgrade(&charge));
        Ok((charge, interest))
    }

    /// Returns the reason to reject a call that puts the backlog `excess_bytes` over its limit, or `None` to admit it.
    fn rejection_reason(&self, excess_bytes: u64, bytes_max: u64, drain: Drain) -> Option<&'static str> {
        match drain {
            Drain::Stalled => Some("the leader is making no progress"),
            _ if excess_bytes <= bytes_max / 4 => None,
            Drain::NoQuorum => Some("this node cannot reach a quorum"),
            Drain::Progressing => {
                (self.abandoned_bytes.load(Ordering::Relaxed) > bytes_max).then_some("too many of them were dropped")
            }
        }
    }

    /// Waits until all calls have completed, including views and queries, which keep running after they are dequeued.
    pub(crate) async fn drained(&self) {
        self.emptied.until(|| self.calls.load(Ordering::SeqCst) == 0).await;
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        if *self.is_abandoned.get_mut() {
            self.backlog.abandoned_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        }
        self.backlog.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        let was_last = self.backlog.calls.fetch_sub(1, Ordering::SeqCst) == 1;
        if was_last {
            self.backlog.emptied.notify();
        }
    }
}

impl Drop for Interest {
    fn drop(&mut self) {
        if let Some(charge) = self.0.upgrade() {
            charge.is_abandoned.store(true, Ordering::Relaxed);
            charge.backlog.abandoned_bytes.fetch_add(charge.bytes, Ordering::Relaxed);
        }
    }
}
