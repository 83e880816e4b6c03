//! A [`Ticket`] identifies an appended batch and lets the caller wait until it is durable.
//!
//! Every append returns a ticket, which the caller may drop at once. A waiting thread joins the group commit itself,
//! without passing the work to another thread. A task that awaits a ticket wakes the flusher, which syncs for all tasks
//! at once.

use super::Shared;
use crate::base::Result;
use crate::log::notifier::WakerKey;
use crate::log::types::{Appended, Lsn};
use std::future::Future;
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

/// A handle to an appended batch. Dropping it does not affect the append.
///
/// # Durability
/// The batch survives a power loss once [`wait`](Ticket::wait) has returned, or once the awaited ticket is ready.
#[must_use = "wait on the ticket to make the append durable; otherwise the flush strategy decides when it is \
             synced"]
pub struct Ticket {
    shared: Arc<Shared>,
    appended: Appended,
    ids_end: u64,
    key: WakerKey,
}

impl Ticket {
    pub(super) fn new(shared: &Arc<Shared>, appended: Appended, records: u64) -> Ticket {
        Ticket { shared: Arc::clone(shared), appended, ids_end: appended.first_id + records, key: WakerKey::default() }
    }

    /// Returns the IDs of the batch's records.
    pub fn ids(&self) -> Range<u64> {
        self.appended.first_id..self.ids_end
    }

    /// Returns where the batch begins in the log.
    pub fn lsn(&self) -> Lsn {
        self.appended.lsn
    }

    /// Returns where the next batch begins.
    pub fn end(&self) -> Lsn {
        self.appended.end
    }

    /// Returns the batch's timestamp, in microseconds since 1970. Timestamps never decrease.
    pub fn ts(&self) -> u64 {
        self.appended.ts
    }

    /// Returns true if the batch is durable.
    pub fn is_durable(&self) -> bool {
        self.shared.log.durable() >= self.appended.end
    }

    /// Blocks until the batch is durable. Concurrent waiters share a single sync.
    ///
    /// # Errors
    /// A write or sync error, or [`Poisoned`](crate::ErrorKind::Poisoned). It is then unknown until the next open
    /// whether the batch survived.
    pub fn wait(&self) -> Result<()> {
        self.shared.log.sync_for(self.appended.end, self.shared.wait_cause)
    }
}

impl Future for Ticket {
    type Output = Result<()>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<()>> {
        let ticket = self.get_mut();
        if ticket.is_durable() {
            return Poll::Ready(Ok(()));
        }

        let shared = &*ticket.shared;
        shared.log.watch().enter(&mut ticket.key, context.waker());
        shared.flusher.request(ticket.appended.end);
        let check_stalled = || shared.log.stall_reason().map_or(Ok(()), Err);
        let status = shared.check_running().and_then(|()| check_stalled());
        match status {
            _ if ticket.is_durable() => Poll::Ready(Ok(())),
            Ok(()) => Poll::Pending,
            Err(error) => Poll::Ready(Err(error)),
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        if self.key.is_entered() {
            self.shared.log.watch().leave(&mut self.key);
        }
    }
}

impl std::fmt::Debug for Ticket {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Ticket").field("ids", &self.ids()).field("lsn", &self.lsn()).finish_non_exhaustive()
    }
}
