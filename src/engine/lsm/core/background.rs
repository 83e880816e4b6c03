//! The engine's background threads: one flush thread,
//! [`Options::background_threads`](crate::lsm::Options::background_threads) compaction threads, and one that prepares
//! and syncs WAL files ahead of writers.
//!
//! They run a [`Flusher`], [`Compactor`]s and the [`LogThread`](super::log_thread::LogThread), and exit when the engine
//! closes. The first two wait on `Core::work`. Failures that do not poison the engine, such as a full disk, are retried
//! with exponential backoff.
//!
//! **Invariant:** no thread waits for one that has exited. A thread that panics poisons the engine, and its waiters get
//! an error. **Checked by** `write_errors_identify_panicked_thread` and `sim/workloads/src/check/quiescence.rs`.

use super::compaction::Compactor;
use super::flusher::Flusher;
use super::state::{Core, State};
use crate::base::logging;
use crate::base::{Error, Result, report_panic};
use crate::lsm::config::events::Event;
use crate::lsm::versions::tree::Tree;
use crate::lsm::versions::version::Version;
use aidb_env::MutexGuard;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Initial and maximum backoff after a failure.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(2);
/// After this long without writes, the engine marks the end of the WAL, tries to delete files that iterators had
/// pinned, and runs optional compactions.
pub(super) const IDLE: Duration = Duration::from_secs(1);

impl Core {
    /// Spawns the background threads.
    pub(in crate::lsm) fn start_threads(self: &Arc<Self>) -> Result<()> {
        self.start_thread("aidb-flush", |core| Flusher::new(core).run())?;
        self.start_thread("aidb-log", |core| core.log_thread.run(core))?;
        for _ in 0..self.options.background_threads {
            self.start_thread("aidb-compact", |core| Compactor::new(core).run())?;
        }
        Ok(())
    }

    fn start_thread(self: &Arc<Self>, name: &'static str, body: fn(&Core)) -> Result<()> {
        let core = Arc::clone(self);
        let run_guarded = move || {
            let on_panic = |panic: &str| core.poison_after_panic(&format!("thread {name}"), panic);
            report_panic(|| body(&core), on_panic);
        };

        let thread =
            self.env.spawn(name, run_guarded).map_err(|error| Error::io("start a thread for", &self.dir, error))?;
        self.state.lock().threads.push(thread);
        Ok(())
    }

    /// Returns true if the background threads should exit.
    pub(super) fn stopping(&self) -> bool {
        self.closing.load(Ordering::Acquire) || self.halted.load(Ordering::Acquire)
    }

    /// Wakes the flush thread if it is dormant. Called whenever a commit becomes visible or a sync is requested.
    #[inline]
    pub(in crate::lsm) fn wake_flusher(&self) {
        if self.is_dormant.load(Ordering::Relaxed) {
            let _state = self.state.lock();
            self.is_dormant.store(false, Ordering::Relaxed);
            self.work.notify_all();
        }
    }

    /// Wakes the compaction threads if `version` has accumulated enough read debt. Called for each read of `tree`.
    #[inline]
    pub(in crate::lsm) fn report_debt(&self, tree: &Tree, version: &Version) {
        if version.debt().take_alarm() {
            self.state.lock().index.with_read_debt.insert(tree.id);
            self.work.notify_all();
        }
    }

    /// Reports a background error and returns the locked state.
    pub(super) fn background_failed(&self, error: &Error) -> MutexGuard<'_, State> {
        self.space.note::<()>(&Err(error.clone()));
        if !self.stopping() {
            self.counters.background_errors.add(1);
            self.events.notify(|| Event::BackgroundError { error: error.clone() });
            logging::warn!(dir = %Path::display(&self.dir), %error, "background work failed");
        }
        // Retrying is pointless if the files are gone.
        self.check_files();
        self.state.lock()
    }
}

/// Exponential backoff for a background thread.
pub(super) struct RetryBackoff(Duration);

impl RetryBackoff {
    pub(super) const FIRST: RetryBackoff = RetryBackoff(BACKOFF_MIN);

    /// Sleeps for the current backoff or until `should_wake` returns true, then doubles the backoff.
    pub(super) fn sleep(
        &mut self,
        core: &Core,
        mut state: MutexGuard<'_, State>,
        should_wake: impl Fn(&State) -> bool,
    ) {
        let deadline = core.env.now().after(self.0);
        self.0 = (self.0 * 2).min(BACKOFF_MAX);

        loop {
            let remaining = deadline.since(core.env.now());
            if remaining.is_zero() || core.stopping() || should_wake(&state) {
                return;
            }
            core.work.wait_for(&mut state, remaining);
        }
    }
}
