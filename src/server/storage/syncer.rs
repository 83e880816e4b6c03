//! Group commit: a dedicated thread syncs writes for many sessions at once, without blocking their threads.
//!
//! Under `appendfsync always`, a session that has committed writes awaits [`Syncer::synced`] before it sends the
//! replies. Its thread is not blocked. The syncer takes all waiting sessions, runs one sync for them, and wakes them.
//! During a sync the next group gathers. Under `everysec` the housekeeping task calls [`Syncer::tick`] each second.
//! When those syncs are [overdue](Syncer::is_overdue), sessions wait as under `always`.
//!
//! **Invariants:** the sync that answers a session *began* after its request, so it covers the session's commits. After
//! a failed sync every waiting session gets the error, and no reply claims success. [`Syncer::stop`] answers all
//! waiting sessions first. **Tripped by** `server_sync_answers_late_write`. **Checked by**
//! `one_sync_serves_a_group_and_failures_reach_everybody`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::oneshot;

use aidb_engine::base::{Error, Result};
use aidb_env::planted;
use aidb_env::{Condvar, Env, Underway};
use aidb_env::{JoinHandle, Mutex, hooks};

/// How long `everysec` keeps acknowledging writes while older ones remain unsynced.
const UNSYNCED_MAX: Duration = Duration::from_secs(2);

/// A handle to the group commit thread.
pub(crate) struct Syncer {
    state: Mutex<State>,
    changed: Condvar,
    thread: Mutex<Option<JoinHandle>>,
    syncs: AtomicU64,
    failures: AtomicU64,
    /// Whether the last sync failed.
    is_failing: AtomicBool,
    underway: Underway,
    /// When the current sync becomes overdue, in monotonic nanoseconds, or 0 if none is running or pending.
    deadline: AtomicU64,
}

#[derive(Default)]
struct State {
    waiting: Vec<oneshot::Sender<Result<()>>>,
    tick: bool,
    stop: bool,
}

impl Syncer {
    /// Starts the thread; `sync` makes everything committed so far durable.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub(crate) fn start(env: &Env, sync: impl Fn() -> Result<()> + Send + 'static) -> std::io::Result<Arc<Syncer>> {
        let syncer = Arc::new(Syncer {
            state: Mutex::new(State::default()),
            changed: Condvar::default(),
            thread: Mutex::new(None),
            syncs: AtomicU64::new(0),
            failures: AtomicU64::new(0),
            is_failing: AtomicBool::new(false),
            underway: Underway::default(),
            deadline: AtomicU64::new(0),
        });
        let worker = syncer.clone();
        let thread = env.spawn("aikv-syncer", move || worker.run(&sync))?;
        *syncer.thread.lock() = Some(thread);
        Ok(syncer)
    }

    /// Waits until everything committed before this call is durable.
    ///
    /// # Errors
    /// Fails if the sync fails, in which case the on-disk state is unknown.
    pub(crate) async fn synced(&self) -> Result<()> {
        let (sender, receiver) = oneshot::channel();
        {
            let mut state = self.state.lock();
            if state.stop {
                return Err(Error::closed());
            }
            state.waiting.push(sender);
        }
        self.changed.notify_one();
        receiver.await.unwrap_or_else(|_| Err(Error::closed()))
    }

    /// Requests a sync without waiting for it.
    pub(crate) fn tick(&self) {
        self.state.lock().tick = true;
        self.changed.notify_one();
    }

    /// Returns the number of syncs, and how many of them failed.
    pub(crate) fn counts(&self) -> (u64, u64) {
        (self.syncs.load(Ordering::Relaxed), self.failures.load(Ordering::Relaxed))
    }

    /// Returns whether the last sync failed.
    pub(crate) fn is_failing(&self) -> bool {
        self.is_failing.load(Ordering::Relaxed)
    }

    /// Returns how long the current sync has been running.
    pub(crate) fn age(&self) -> Duration {
        self.underway.age(Env::current().now())
    }

    /// Returns whether any write may have remained unsynced for longer than [`UNSYNCED_MAX`].
    #[inline]
    pub(crate) fn is_overdue(&self) -> bool {
        planted!("server_everysec_unbounded" => return false);
        let deadline = self.deadline.load(Ordering::Relaxed);
        deadline != 0 && Env::current().now().0 > deadline
    }

    /// Completes all pending syncs, then stops the thread.
    pub(crate) fn stop(&self) {
        self.state.lock().stop = true;
        self.changed.notify_one();
        let thread = self.thread.lock().take();
        if let Some(thread) = thread {
            assert!(thread.join(), "the syncer thread panicked");
        }
    }

    fn run(&self, sync: &dyn Fn() -> Result<()>) {
        let mut started = Env::current().now();
        let mut state = self.state.lock();
        loop {
            if !state.waiting.is_empty() || state.tick {
                let group = std::mem::take(&mut state.waiting);
                state.tick = false;
                drop(state);
                // The oldest unsynced write can date back to the start of the previous sync.
                self.deadline.store(started.after(UNSYNCED_MAX).0, Ordering::Relaxed);
                started = Env::current().now();
                hooks::reached("server.syncing");
                let outcome = self.underway.during(started, sync);
                planted!("server_sync_answers_late_write" => let group = group.into_iter().chain(self.state.lock().waiting.drain(..)).collect());
                self.syncs.fetch_add(1, Ordering::Relaxed);
                let was_failing = self.is_failing.swap(outcome.is_err(), Ordering::Relaxed);

                match &outcome {
                    Ok(()) if was_failing => tracing::warn!("writes are durable again"),
                    Ok(()) => {}
                    Err(error) => {
                        self.failures.fetch_add(1, Ordering::Relaxed);
                        // Log only the first of consecutive failures.
                        if !was_failing {
                            tracing::error!(%error, "cannot make writes durable");
                        }
                    }
                }

                for waiter in group {
                    // The session may have ended meanwhile.
                    let _ = waiter.send(outcome.clone());
                }
                state = self.state.lock();
            } else if state.stop {
                return;
            } else {
                self.deadline.store(0, Ordering::Relaxed);
                self.changed.wait(&mut state);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn on_runtime<R>(future: impl Future<Output = R>) -> R {
        tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(future)
    }

    #[test]
    fn one_sync_serves_a_group_and_failures_reach_everybody() {
        let failing = Arc::new(AtomicU64::new(0));
        let should_fail = failing.clone();
        let syncer = Syncer::start(&Env::current(), move || match should_fail.load(Ordering::SeqCst) {
            0 => Ok(()),
            _ => Err(Error::closed()),
        })
        .unwrap();
        on_runtime(async {
            for _ in 0..3 {
                assert!(syncer.synced().await.is_ok());
            }
            failing.store(1, Ordering::SeqCst);
            let (a, b) = tokio::join!(syncer.synced(), syncer.synced());
            assert!(a.is_err() && b.is_err());
        });

        syncer.stop();
        assert!(on_runtime(syncer.synced()).is_err());
        assert_eq!(syncer.counts().0 - syncer.counts().1, 3);
    }
}
