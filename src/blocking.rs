//! [`Offloaded`]: a database or a log whose calls wait for the device on tokio's threads for such work, and never on those of tasks.
//!
//! Writes enter one queue. One thread at a time takes all that wait, applies them in order, and then waits for their durability, so one
//! sync serves them all. Other calls run beside each other, on at most [`THREADS_MAX`] threads.
//!
//! **Invariants**
//! - Writes take effect in the order of the first polls of their futures, also if a future is dropped afterwards.
//! - The last handle completes the queued writes when it is dropped. So the directory is free afterwards, unless a read still runs.
//! - An open begins after earlier opens of its path have ended, and after the abandoned ones among them have closed the directory.
//!
//! **Checked by** `an_abandoned_write_never_overtakes_a_later_one` and `an_abandoned_open_does_not_keep_the_next_one_out`.

use crate::base::{Error, Result};
use crate::env::{Disk, Env, Mutex, StdEnv};
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

/// The most calls of one handle that run at once beside its writes: enough to fill the queue of an SSD.
const THREADS_MAX: usize = 32;

/// The paths that are being opened, each with one permit.
static OPENING: Mutex<StdEnv, BTreeMap<PathBuf, Weak<Semaphore>>> = Mutex::<StdEnv, _>::new(BTreeMap::new());

/// Applies a write, and returns the step that waits for its durability and replies.
type Write = Box<dyn FnOnce() -> Box<dyn FnOnce()> + Send>;

/// Runs the calls of a `T` outside the runtime's threads; see the module.
pub(crate) struct Offloaded<T> {
    target: T,
    writes: Arc<WriteQueue>,
    threads: Arc<Semaphore>,
    /// The number of writes whose futures were dropped early, and how many of them are known to be done.
    abandoned: AtomicU64,
    abandoned_done: AtomicU64,
}

#[derive(Default)]
struct WriteQueue {
    /// The waiting writes, and whether a [`Drainer`] is on its way to them.
    waiting: Mutex<StdEnv, (Vec<Write>, bool)>,
    /// Held while writes run.
    running: Mutex<StdEnv, ()>,
}

impl WriteQueue {
    /// Returns once all writes that were queued before the call are done.
    fn run(&self) {
        let _running = self.running.lock();
        let writes = std::mem::take(&mut self.waiting.lock().0);
        let applied: Vec<_> = writes.into_iter().map(|write| write()).collect();
        for finish in applied {
            finish();
        }
    }
}

/// Empties the queue when it is dropped. So it also does if a runtime that shuts down drops its task.
struct Drainer(Arc<WriteQueue>);

impl Drop for Drainer {
    fn drop(&mut self) {
        loop {
            self.0.run();
            let (writes, has_drainer) = &mut *self.0.waiting.lock();
            if writes.is_empty() {
                *has_drainer = false;
                return;
            }
        }
    }
}

/// Counts a write as abandoned when it is dropped.
struct Unanswered<'a>(&'a AtomicU64);

impl Drop for Unanswered<'_> {
    fn drop(&mut self) {
        self.0.fetch_add(1, Ordering::AcqRel);
    }
}

impl<T: Clone + Send + 'static> Offloaded<T> {
    /// Calls `open`, which locks the directory `path`.
    pub(crate) async fn open(path: &Path, open: impl FnOnce() -> Result<T> + Send + 'static) -> Result<Offloaded<T>> {
        let turn = permit(&opening(StdEnv.disk().absolute(path))).await;
        // If this future is dropped, the pair is dropped in order: the directory is closed before the next open has its turn.
        let (target, _turn) = blocking(move || Ok((open()?, turn))).await?;
        let threads = Arc::new(Semaphore::new(THREADS_MAX));
        let abandoned = 0.into();
        let abandoned_done = 0.into();
        Ok(Offloaded { target, writes: Arc::default(), threads, abandoned, abandoned_done })
    }

    /// Returns the target for calls that block, once abandoned writes can no longer overtake them.
    pub(crate) fn target(&self) -> &T {
        let abandoned = self.abandoned.load(Ordering::Acquire);
        if self.abandoned_done.load(Ordering::Acquire) < abandoned {
            self.writes.run();
            self.abandoned_done.fetch_max(abandoned, Ordering::AcqRel);
        }
        &self.target
    }

    /// Returns the target at once, for calls that do not depend on queued writes.
    pub(crate) fn target_now(&self) -> &T {
        &self.target
    }

    /// Runs `call` beside other calls. If the future is dropped before the call has begun, the call does not run.
    pub(crate) async fn call<R: Send + 'static>(
        &self,
        call: impl FnOnce(&T) -> Result<R> + Send + 'static,
    ) -> Result<R> {
        let thread = permit(&self.threads).await;
        let target = self.target.clone();
        blocking(move || {
            let result = call(&target);
            drop(thread);
            result
        })
        .await
    }

    /// Runs `call` after all earlier writes, and before all later ones.
    pub(crate) async fn in_order(&self, call: impl FnOnce(&T) -> Result<()> + Send + 'static) -> Result<()> {
        self.write(call, |_, ()| Ok(())).await
    }

    /// Runs `apply` in order. Then `finish` waits for the durability of its result, while later writes may be applied already.
    pub(crate) async fn write<A: 'static>(
        &self,
        apply: impl FnOnce(&T) -> Result<A> + Send + 'static,
        finish: impl FnOnce(&T, A) -> Result<()> + Send + 'static,
    ) -> Result<()> {
        let target = self.target.clone();
        let (reply, replied) = oneshot::channel();
        self.enqueue(Box::new(move || {
            let applied = catch_unwind(AssertUnwindSafe(|| apply(&target)));
            Box::new(move || {
                let done = applied.and_then(|applied| catch_unwind(AssertUnwindSafe(|| finish(&target, applied?))));
                // The caller may drop the last handle as soon as it has the reply, and expects a closed directory then.
                drop(target);
                let _ = reply.send(done);
            })
        }));

        let unanswered = Unanswered(&self.abandoned);
        let done = replied.await.expect("every queued write is run");
        std::mem::forget(unanswered);
        done.unwrap_or_else(|panic| resume_unwind(panic))
    }

    fn enqueue(&self, write: Write) {
        let runtime = tokio::runtime::Handle::current();
        let had_drainer = {
            let (writes, has_drainer) = &mut *self.writes.waiting.lock();
            writes.push(write);
            std::mem::replace(has_drainer, true)
        };
        if !had_drainer {
            let drainer = Drainer(Arc::clone(&self.writes));
            runtime.spawn_blocking(move || drop(drainer));
        }
    }
}

impl<T> Drop for Offloaded<T> {
    fn drop(&mut self) {
        self.writes.run();
    }
}

impl<T: std::fmt::Debug> std::fmt::Debug for Offloaded<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.target.fmt(f)
    }
}

/// Returns the semaphore that the opens of `path` share.
fn opening(path: PathBuf) -> Arc<Semaphore> {
    let mut opening = OPENING.lock();
    opening.retain(|_, turns| turns.strong_count() > 0);
    let turns = opening.get(&path).and_then(Weak::upgrade).unwrap_or_else(|| Arc::new(Semaphore::new(1)));
    opening.insert(path, Arc::downgrade(&turns));
    turns
}

async fn permit(semaphore: &Arc<Semaphore>) -> OwnedSemaphorePermit {
    Arc::clone(semaphore).acquire_owned().await.expect("the semaphore is never closed")
}

/// Runs `call` on a thread for blocking work. If the future is dropped, the call is still completed.
///
/// # Panics
/// Outside of a tokio runtime, or if `call` does.
pub(crate) async fn blocking<T: Send + 'static>(call: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    match tokio::task::spawn_blocking(call).await {
        Ok(done) => done,
        Err(error) if error.is_panic() => resume_unwind(error.into_panic()),
        // The runtime is shutting down.
        Err(_) => Err(Error::closed()),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use std::task::{Context, Waker};

    /// Polls `future` once and drops it, as a timeout does.
    pub(crate) fn abandon(future: impl Future) {
        let _ = std::pin::pin!(future).poll(&mut Context::from_waker(Waker::noop()));
    }

    type Steps = Arc<Mutex<StdEnv, Vec<i32>>>;

    async fn open(path: &str) -> Offloaded<Steps> {
        Offloaded::open(path.as_ref(), || Ok(Steps::default())).await.unwrap()
    }

    /// Records `number` when the write is applied, and its negative when it is finished.
    async fn write(steps: &Offloaded<Steps>, number: i32) {
        let record = |steps: &Steps, step| {
            steps.lock().push(step);
            Ok(())
        };
        steps.write(move |steps| record(steps, number), move |steps, ()| record(steps, -number)).await.unwrap();
    }

    #[tokio::test]
    async fn waiting_writes_are_applied_in_order_and_finished_together() {
        let steps = open("order").await;
        let running = steps.writes.running.lock();
        for number in 1..=3 {
            abandon(write(&steps, number));
        }
        drop(running);
        assert_eq!(*steps.target().lock(), [1, 2, 3, -1, -2, -3]);
    }

    #[tokio::test]
    async fn a_write_that_panics_holds_up_no_other() {
        let steps = Arc::new(open("panic").await);
        let doomed = Arc::clone(&steps);
        let ended = tokio::spawn(async move { doomed.in_order(|_| panic!("a bug")).await }).await;
        assert!(ended.unwrap_err().is_panic());
        write(&steps, 1).await;
    }

    #[tokio::test]
    async fn calls_beyond_the_limit_wait_without_a_thread() {
        let steps = open("threads").await;
        let target = steps.target().clone();
        let held = target.lock();
        let call = |steps: &Steps| {
            steps.lock().push(0);
            Ok(())
        };
        for _ in 0..10 * THREADS_MAX {
            abandon(tokio::task::unconstrained(steps.call(call)));
        }

        drop(held);
        drop(steps.threads.acquire_many(THREADS_MAX as u32).await);
        assert_eq!(target.lock().len(), THREADS_MAX);
    }
}
