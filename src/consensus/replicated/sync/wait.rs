//! [`Wait`]: a future that a thread can also block on, and [`Alarms`], which provides its timers.
//!
//! These futures run on the application's executor or thread, which may have no timers, so a task on the node drives
//! their timeouts.
//!
//! **Invariant:** they do not use tokio channels, which would call a blocked thread's waker while holding their own
//! lock. **No checker:** this is a rule about which types to use. A violation would show up as a hung simulation.

use std::collections::BTreeMap;
use std::fmt;
use std::marker::PhantomData;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use super::clock::ClockReading;
use super::promise::{Call, Promise};
use crate::runtime::tasks::{Changes, timeout_at};
use aidb_env::{Condvar, Env, Mono, Mutex};

/// A future that waits for a lease, a lock or a change. Await it on any runtime, or block with [`wait`](Self::wait).
///
/// Unlike a [`Call`], it is cancelled when dropped, so a lock waiter leaves the queue.
#[must_use = "await it, or call `wait`"]
pub struct Wait<'a, T> {
    future: Pin<Box<dyn Future<Output = T> + Send + 'a>>,
    platform: PhantomData<fn() -> Env>,
}

impl<'a, T> Wait<'a, T> {
    pub(crate) fn new(future: impl Future<Output = T> + Send + 'a) -> Wait<'a, T> {
        Wait { future: Box::pin(future), platform: PhantomData }
    }

    /// Blocks until the future completes.
    pub fn wait(self) -> T {
        block_on(None, self).expect("the wait has no timeout")
    }

    /// Blocks for at most `time`. On timeout, cancels the future and returns `None`.
    pub fn wait_timeout(self, time: Duration) -> Option<T> {
        block_on(Some(time), self)
    }
}

impl<T> Future for Wait<'_, T> {
    type Output = T;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        self.get_mut().future.as_mut().poll(context)
    }
}

impl<T> fmt::Debug for Wait<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Wait").finish_non_exhaustive()
    }
}

/// Wakes a blocked thread.
#[derive(Default)]
struct Parker {
    is_woken: Mutex<bool>,
    woken: Condvar,
}

impl Wake for Parker {
    fn wake(self: Arc<Self>) {
        *self.is_woken.lock() = true;
        self.woken.notify_one();
    }
}

/// Blocks the calling thread until `future` completes. Returns `None` if `time` elapses first.
pub(crate) fn block_on<F: Future>(time: Option<Duration>, future: F) -> Option<F::Output> {
    let deadline = time.map(|time| Env::current().now().after(time));
    let parker = Arc::new(Parker::default());
    let waker = Waker::from(parker.clone());
    let mut future = pin!(future);

    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return Some(output);
        }

        let mut is_woken = parker.is_woken.lock();
        while !std::mem::take(&mut *is_woken) {
            match deadline.map(|deadline| deadline.since(Env::current().now())) {
                None => parker.woken.wait(&mut is_woken),
                Some(Duration::ZERO) => return None,
                Some(remaining) => {
                    parker.woken.wait_for(&mut is_woken, remaining);
                }
            }
        }
    }
}

#[derive(Default)]
struct AlarmSet {
    /// Keyed by deadline and sequence number. An alarm fires when its promise is dropped.
    promises: BTreeMap<(Mono, u64), Promise<()>>,
    last_id: u64,
    is_closed: bool,
}

impl AlarmSet {
    fn first(&self) -> Option<Mono> {
        self.promises.keys().next().map(|(at, _)| *at)
    }
}

/// Timers driven by a node task, for futures whose executor may have none.
#[derive(Default)]
pub(crate) struct Alarms {
    set: Mutex<AlarmSet>,
    /// Signaled when a new alarm becomes the earliest.
    rearmed: Changes,
}

/// Removes an alarm when its future is dropped.
struct AlarmGuard<'a> {
    alarms: &'a Alarms,
    key: (Mono, u64),
}

impl Drop for AlarmGuard<'_> {
    fn drop(&mut self) {
        // Dropping a promise wakes its task, so release the lock first.
        let promise = self.alarms.set.lock().promises.remove(&self.key);
        drop(promise);
    }
}

impl Alarms {
    /// Sleeps until `time` has elapsed or the node stops.
    pub(crate) async fn sleep(&self, time: Duration) {
        let (promise, fired) = Call::new();
        let Some(_guard) = self.arm(Env::current().now().after(time), promise) else { return };
        // Ignore the result: the promise is only ever dropped.
        let _ = fired.await;
    }

    fn arm(&self, at: Mono, promise: Promise<()>) -> Option<AlarmGuard<'_>> {
        let mut set = self.set.lock();
        if set.is_closed {
            return None;
        }

        let is_earliest = set.first().is_none_or(|first| at < first);
        set.last_id += 1;
        let key = (at, set.last_id);
        set.promises.insert(key, promise);
        drop(set);

        if is_earliest {
            self.rearmed.notify();
        }
        Some(AlarmGuard { alarms: self, key })
    }

    /// Fires all current and future alarms.
    pub(crate) fn close(&self) {
        let set = std::mem::replace(&mut *self.set.lock(), AlarmSet { is_closed: true, ..AlarmSet::default() });
        // Fire the alarms outside the lock.
        drop(set);
    }

    /// Fires each alarm when it is due. Never completes.
    pub(crate) async fn run(&self) {
        loop {
            self.rearmed.until(|| self.set.lock().first().is_some()).await;
            let clock = ClockReading::take();
            let due: Vec<_> = self.set.lock().promises.extract_if(..=(clock.now, u64::MAX), |_, _| true).collect();
            // Fire the alarms outside the lock.
            drop(due);

            let Some(next) = self.set.lock().first() else { continue };
            let rearmed = self.rearmed.until(|| self.set.lock().first().is_some_and(|first| first < next));
            // Whether the timer fires or is rearmed, the next iteration rechecks the alarms.
            let _ = timeout_at(clock.instant_of(next), rearmed).await;
        }
    }
}
