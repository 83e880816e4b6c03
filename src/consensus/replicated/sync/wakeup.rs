//! [`Wakeup`]: lets threads and tasks re-poll a condition after each change until it is ready.

use std::future::poll_fn;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use aidb_engine::log::notifier::{Notifier, WakerKey};
use aidb_env::Env;

/// A change notifier for both threads and tasks. Conditions are polled without holding a lock.
#[derive(Default)]
pub(crate) struct Wakeup {
    changes: AtomicU64,
    notifier: Notifier,
}

/// Deregisters a task's waker when its future is dropped.
pub(crate) struct Registration<'w> {
    wakeup: &'w Wakeup,
    key: WakerKey,
}

impl<'w> Registration<'w> {
    pub(crate) fn new(wakeup: &'w Wakeup) -> Self {
        Registration { wakeup, key: WakerKey::default() }
    }

    /// See [`Wakeup::enter`].
    pub(crate) fn enter(&mut self, context: &Context<'_>) {
        self.wakeup.enter(&mut self.key, context);
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.wakeup.leave(&mut self.key);
    }
}

impl Wakeup {
    /// Wakes all waiters. Must be called after the change is visible.
    pub(crate) fn notify(&self) {
        self.changes.fetch_add(1, Ordering::SeqCst);
        self.notifier.notify();
    }

    /// Blocks until `poll` returns `Ready`, or returns `None` if `timeout` elapses first.
    pub(crate) fn wait<T>(&self, timeout: Option<Duration>, mut poll: impl FnMut() -> Poll<T>) -> Option<T> {
        let env = Env::current();
        let deadline = timeout.map(|timeout| env.now().after(timeout));
        loop {
            // Read the counter before polling, so that a concurrent change is not missed.
            let seen = self.changes.load(Ordering::SeqCst);
            if let Poll::Ready(ready) = poll() {
                return Some(ready);
            }

            let remaining = deadline.map(|deadline| deadline.since(env.now()));
            if remaining == Some(Duration::ZERO) {
                return None;
            }
            self.notifier.wait(&env, remaining, || self.changes.load(Ordering::SeqCst) != seen);
        }
    }

    /// Waits until `condition` returns true, checking immediately and after each change.
    pub(crate) async fn until(&self, mut condition: impl FnMut() -> bool) {
        let mut registration = Registration::new(self);
        let poll = |context: &mut Context<'_>| {
            registration.enter(context);
            if condition() { Poll::Ready(()) } else { Poll::Pending }
        };
        poll_fn(poll).await;
    }

    /// Registers a task to be woken by the next change. Call this before checking the condition.
    pub(crate) fn enter(&self, key: &mut WakerKey, context: &Context<'_>) {
        self.notifier.enter(key, context.waker());
    }

    /// Deregisters a task.
    pub(crate) fn leave(&self, key: &mut WakerKey) {
        self.notifier.leave(key);
    }
}
