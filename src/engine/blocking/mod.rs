//! [`Offloaded`]: runs the blocking calls of a database or log on worker threads, for tasks of any executor.
//!
//! Writes go through one ordered queue and share syncs. Other calls run in parallel on up to
//! [`knobs::THREADS_MAX`] threads.
//!
//! **Invariants**
//! - Writes take effect in the order in which they were queued, even if their futures are dropped.
//! - Dropping the last handle completes the queued writes, so the directory is then free unless a call is still running.
//! - On the operating system, an open waits until earlier cancelled opens of its path have closed the directory.
//!
//! **Checked by** `an_abandoned_write_never_overtakes_a_later_one` and `an_abandoned_open_does_not_block_the_next`.

mod coop;
mod deferred;
pub(crate) mod knobs;
#[cfg(feature = "async")]
mod paused_clock;
mod queue;
#[cfg(test)]
pub(crate) mod tests;

pub(crate) use coop::{YieldBudget, poll_again, yield_now};
pub(crate) use deferred::Deferred;
pub use queue::JobEvent;
pub(crate) use queue::{JobFuture, JobQueue, OnCancel};

use crate::base::Result;
use crate::base::sorted_map::SortedMap;
use aidb_env::simulation;
use aidb_env::{Env, Mutex, threads};
use coop::LaneBudgets;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

/// The queue of opens for each path. Other environments have their own file systems, so they cannot share it.
static OPENING: Mutex<SortedMap<PathBuf, Weak<JobQueue>>> = Mutex::new(SortedMap::new());

/// A blocking handle `T` with its job queues.
pub(crate) struct Offloaded<T: Send + 'static> {
    target: Deferred<T>,
    pub(crate) writes: Arc<JobQueue>,
    pub(crate) calls: Arc<JobQueue>,
    budgets: LaneBudgets,
}

impl<T: Clone + Send + 'static> Offloaded<T> {
    pub(crate) fn new(env: Env, target: T) -> Offloaded<T> {
        Offloaded {
            target: Deferred::new(&env, target),
            writes: Arc::new(JobQueue::ordered(env.clone())),
            calls: Arc::new(JobQueue::parallel(env.clone(), knobs::THREADS_MAX.get())),
            budgets: LaneBudgets::default(),
        }
    }

    /// Calls `open`, which locks the directory `path`.
    pub(crate) async fn open(
        env: Env,
        path: &Path,
        open: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<Offloaded<T>> {
        // Simulated hosts have the same paths on different disks, so they cannot share a queue.
        let target =
            if simulation::is_running() { blocking(&env, open).await? } else { open_queue(path).call(open).await? };
        Ok(Offloaded::new(env, target))
    }

    /// Returns the target for blocking calls, once cancelled writes can no longer overtake them.
    #[cfg(any(test, feature = "async"))]
    pub(crate) fn target(&self) -> &T {
        self.writes.finish_cancelled();
        &self.target
    }

    /// Returns the target at once, for calls that do not depend on queued writes.
    pub(crate) fn target_now(&self) -> &T {
        &self.target
    }

    /// Returns this thread's budget for calls that complete on their task.
    #[inline]
    pub(crate) fn budget(&self) -> &YieldBudget {
        self.budgets.of(threads::lane())
    }

    /// Runs `call` in parallel with others. It is skipped if the future is dropped before it starts.
    pub(crate) fn call<R: Send + 'static>(&self, call: impl FnOnce(&T) -> Result<R> + Send + 'static) -> JobFuture<R> {
        let target = self.target.clone();
        self.calls.call(move || call(&target))
    }

    /// Runs `call` after all earlier writes and before all later ones, even if the future is dropped.
    pub(crate) fn in_order(&self, call: impl FnOnce(&T) -> Result<()> + Send + 'static) -> JobFuture<()> {
        self.write(0, OnCancel::Run, call, |_, ()| Ok(()))
    }

    /// Runs `apply` in order. `finish` then waits for durability, possibly after later writes have been applied.
    pub(crate) fn write<A: 'static, R: Send + 'static>(
        &self,
        bytes: usize,
        on_cancel: OnCancel,
        apply: impl FnOnce(&T) -> Result<A> + Send + 'static,
        finish: impl FnOnce(&T, A) -> Result<R> + Send + 'static,
    ) -> JobFuture<R> {
        let target = self.target.clone();
        let apply = move || Ok((apply(&target)?, target));
        self.writes.submit(bytes, on_cancel, apply, move |(applied, target)| finish(&target, applied))
    }
}

impl<T: Send + 'static> Drop for Offloaded<T> {
    fn drop(&mut self) {
        // A simulated crash unwinds every thread, so a write that ran here could wait forever for one that is dead.
        let is_crashing = std::thread::panicking() && simulation::is_running();

        // Futures borrow a handle, so every write that is still queued has been cancelled.
        if threads::may_block() && !is_crashing {
            self.writes.finish_cancelled();
        }
    }
}

impl<T: std::fmt::Debug + Send + 'static> std::fmt::Debug for Offloaded<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.target.fmt(f)
    }
}

/// Returns the queue for opens of `path`. Its one worker closes an unclaimed database before it opens the next.
fn open_queue(path: &Path) -> Arc<JobQueue> {
    let path = Env::os().disk().absolute(path);
    let mut opening = OPENING.lock();
    opening.retain(|_, queue| queue.strong_count() > 0);
    let queue =
        opening.get(&path).and_then(Weak::upgrade).unwrap_or_else(|| Arc::new(JobQueue::parallel(Env::os(), 1)));
    opening.insert(path, Arc::downgrade(&queue));
    queue
}

/// Runs a single call on a worker thread.
pub(crate) fn blocking<R: Send + 'static>(
    env: &Env,
    call: impl FnOnce() -> Result<R> + Send + 'static,
) -> JobFuture<R> {
    Arc::new(JobQueue::parallel(env.clone(), 1)).call(call)
}
