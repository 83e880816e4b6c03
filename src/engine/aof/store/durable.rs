//! [`DurableWatch`] follows the durable end of a store, on a thread or in a task.
//!
//! Replicators and consumers that must act only on durable records can use it instead of polling. Any number of watches
//! may exist, and appends and syncs incur no overhead when there are none.

use super::Shared;
use crate::base::{Error, Result};
use crate::log::notifier::WakerKey;
use crate::log::types::Lsn;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

/// Follows the durable end of a store.
pub struct DurableWatch {
    shared: Arc<Shared>,
    seen: Lsn,
    key: WakerKey,
}

impl DurableWatch {
    pub(super) fn new(shared: &Arc<Shared>) -> DurableWatch {
        DurableWatch { shared: Arc::clone(shared), seen: shared.log.durable(), key: WakerKey::default() }
    }

    /// Returns the position up to which the log is durable.
    pub fn lsn(&self) -> Lsn {
        self.shared.log.durable()
    }

    /// Returns the ID after the last durable record.
    pub fn id(&self) -> u64 {
        self.shared.durable_id()
    }

    /// Blocks until the store is durable beyond `lsn` and returns the durable end, or `None` if `timeout` expired
    /// first.
    ///
    /// # Errors
    /// [`Poisoned`](crate::ErrorKind::Poisoned) or [`Closed`](crate::ErrorKind::Closed): the store will not reach
    /// `lsn`.
    pub fn wait_past(&mut self, lsn: Lsn, timeout: Option<Duration>) -> Result<Option<Lsn>> {
        let shared = &*self.shared;
        let is_done = || shared.log.durable() > lsn || shared.ended();
        shared.log.watch().wait(&shared.env, timeout, is_done);
        let durable = shared.log.durable();
        if durable > lsn {
            self.seen = durable;
            return Ok(Some(durable));
        }
        shared.check_running()?;
        Ok(None)
    }

    /// Returns a future that resolves once the durable position passes the last one returned by this watch.
    ///
    /// # Errors
    /// Same as [`wait_past`](Self::wait_past).
    pub fn changed(&mut self) -> Changed<'_> {
        Changed(self)
    }
}

impl Drop for DurableWatch {
    fn drop(&mut self) {
        self.shared.log.watch().leave(&mut self.key);
    }
}

impl std::fmt::Debug for DurableWatch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DurableWatch").field("seen", &self.seen).finish_non_exhaustive()
    }
}

/// The future returned by [`DurableWatch::changed`].
#[must_use = "futures do nothing unless awaited"]
pub struct Changed<'w>(&'w mut DurableWatch);

impl std::fmt::Debug for Changed<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Changed").field(&self.0).finish()
    }
}

impl Future for Changed<'_> {
    type Output = Result<Lsn>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<Lsn>> {
        let watch = &mut *self.get_mut().0;
        watch.shared.log.watch().enter(&mut watch.key, context.waker());
        let durable = watch.shared.log.durable();
        let ready = if durable > watch.seen { Ok(()) } else { watch.shared.check_running() };
        match ready {
            Ok(()) if durable <= watch.seen => Poll::Pending,
            ready => {
                watch.shared.log.watch().leave(&mut watch.key);
                watch.seen = watch.seen.max(durable);
                Poll::Ready(ready.map(|()| durable))
            }
        }
    }
}

impl Shared {
    /// Returns true if no further record will become durable, because the store is poisoned or closed.
    pub(super) fn ended(&self) -> bool {
        self.check_running().is_err()
    }

    /// Fails if no further record will become durable.
    pub(super) fn check_running(&self) -> Result<()> {
        match self.log.poisoned() {
            Some(error) => Err(error),
            None if self.closed.load(std::sync::atomic::Ordering::Acquire) => Err(Error::closed()),
            None => Ok(()),
        }
    }
}
