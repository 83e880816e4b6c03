//! [`Call`]: the pending result of a call, which can be awaited or blocked on.

use std::fmt;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};

use crate::replicated::client::backlog::Interest;
use crate::replicated::client::call_queue::CallQueue;
use aidb_engine::base::{Error, Result};
use aidb_env::{Condvar, Mutex};

struct Slot<T> {
    state: Mutex<SlotState<T>>,
    filled: Condvar,
}

struct SlotState<T> {
    outcome: Option<Result<T>>,
    /// The task that awaits the outcome.
    waker: Option<Waker>,
}

/// An in-flight call. Await it on any runtime, or block with [`wait`](Self::wait).
///
/// Dropping it discards the result but does not stop the call. Use [`cancel`](Self::cancel) for that.
/// Dropped calls count towards [`Cluster::waiting_bytes_max`](crate::replicated::Cluster::waiting_bytes_max) until they
/// end.
#[must_use = "the call runs anyway, and may fail"]
pub struct Call<T> {
    slot: Arc<Slot<T>>,
    /// The call's queue and ticket, used to cancel it.
    pub(crate) place: Option<(Weak<CallQueue>, u64)>,
    pub(crate) interest: Interest,
}

/// The sending half of a [`Call`], which supplies its result.
pub(crate) struct Promise<T> {
    slot: Option<Arc<Slot<T>>>,
    /// Builds the error that the call receives if this promise is dropped unfulfilled.
    drop_error: fn() -> Error,
}

impl<T> Call<T> {
    /// Creates a call that fails with an unknown outcome if its promise is dropped.
    pub(crate) fn new() -> (Promise<T>, Call<T>) {
        Call::or_else(|| Error::unknown("the node has stopped"))
    }

    /// Creates a call that fails with `drop_error()` if its promise is dropped.
    pub(crate) fn or_else(drop_error: fn() -> Error) -> (Promise<T>, Call<T>) {
        let state = Mutex::new(SlotState { outcome: None, waker: None });
        let slot = Arc::new(Slot { state, filled: Condvar::default() });
        (Promise { slot: Some(slot.clone()), drop_error }, Call { slot, place: None, interest: Interest::default() })
    }

    /// Creates a call that has already failed with `error`.
    pub(crate) fn failed(error: Error) -> Call<T> {
        let (promise, call) = Call::new();
        promise.keep(Err(error));
        call
    }

    /// Cancels the call unless it has completed or may have reached the leader. If this returns true, the call never
    /// takes effect and fails with [`TimedOut`](aidb_engine::ErrorKind::TimedOut). Otherwise it continues.
    pub fn cancel(&self) -> bool {
        let Some((queue, ticket)) = &self.place else { return false };
        let Some(queue) = queue.upgrade() else { return false };
        queue.withdraw(*ticket, Error::timed_out("the call was cancelled"), false)
    }

    /// Blocks until the call completes.
    ///
    /// # Errors
    /// Returns the call's error if it failed.
    pub fn wait(self) -> Result<T> {
        let mut state = self.slot.state.lock();
        loop {
            match state.outcome.take() {
                Some(outcome) => return outcome,
                None => self.slot.filled.wait(&mut state),
            }
        }
    }
}

impl<T> Future for Call<T> {
    type Output = Result<T>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<T>> {
        let mut state = self.slot.state.lock();
        state.waker = Some(context.waker().clone());
        state.outcome.take().map_or(Poll::Pending, Poll::Ready)
    }
}

impl<T> Promise<T> {
    pub(crate) fn keep(mut self, outcome: Result<T>) {
        self.fill(|| outcome);
    }

    fn fill(&mut self, outcome: impl FnOnce() -> Result<T>) {
        let Some(slot) = self.slot.take() else { return };
        let mut state = slot.state.lock();
        state.outcome = Some(outcome());
        let waker = state.waker.take();
        drop(state);

        slot.filled.notify_one();
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

impl<T> Drop for Promise<T> {
    fn drop(&mut self) {
        let drop_error = self.drop_error;
        self.fill(|| Err(drop_error()));
    }
}

impl<T> fmt::Debug for Call<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Call").finish_non_exhaustive()
    }
}
