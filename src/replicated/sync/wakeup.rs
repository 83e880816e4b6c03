//! [`Wakeup`]: lets threads and tasks re-poll a condition after each change until it is ready.

use std::future::poll_fn;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use crate::log::notifier::{Notifier, WakerKey};
use crate::runtime::Platform;

/// A change notifier for both threads and tasks. Conditions are polled without holding a lock.
#[derive(Default)]
pub(crate) struct Wakeup<P: Platform> {
    changes: AtomicU64,
    notifier: Notifier<P>,
}

/// Forgets a task when its future is dropped.
struct EnteredTask<'w, P: Platform> {
    wakeup: &'w Wakeup<P>,
    key: WakerKey,
}

impl<P: Platform> Drop for EnteredTask<'_, P> {
    fn drop(&mut self) {
        self.wakeup.leave(&mut self.key);
    }
}

impl<P: Platform> Wakeup<P> {
    /// Announces a change. Call it after the change.
    pub(crate) fn notify(&self) {
        self.changes.fetch_add(1, Ordering::SeqCst);
        self.notifier.notify();
    }

    /// Blocks until `step` is ready, for at most `time`.
    pub(crate) fn wait<T>(&self, time: Option<Duration>, mut step: impl FnMut() -> Poll<T>) -> Option<T> {
        let env = P::current();
        let until = time.map(|time| env.now().after(time));
        loop {
            // The count is read before the step, so that a change during the step ends the wait.
            let seen = self.changes.load(Ordering::SeqCst);
            if let Poll::Ready(ready) = step() {
                return Some(ready);
            }

            let left = until.map(|until| until.since(env.now()));
            if left == Some(Duration::ZERO) {
                return None;
            }
            self.notifier.wait(&env, left, || self.changes.load(Ordering::SeqCst) != seen);
        }
    }

    /// Completes when `holds` returns true. It is called now, and after each change.
    pub(crate) async fn until(&self, mut holds: impl FnMut() -> bool) {
        let mut entered = EnteredTask { wakeup: self, key: WakerKey::default() };
        let step = |context: &mut Context<'_>| {
            self.enter(&mut entered.key, context);
            if holds() { Poll::Ready(()) } else { Poll::Pending }
        };
        poll_fn(step).await;
    }

    /// Wakes a task at the next change. Call it before the step.
    pub(crate) fn enter(&self, key: &mut WakerKey, context: &Context<'_>) {
        self.notifier.enter(key, context.waker());
    }

    /// Forgets a task.
    pub(crate) fn leave(&self, key: &mut WakerKey) {
        self.notifier.leave(key);
    }
}
