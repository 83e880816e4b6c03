//! [`EngineHandle`]: shared by all clones of an engine. Dropping the last clone closes the engine, even during a panic.
//! Background threads only hold the core, so they do not keep the engine open.
//!
//! **After a fork**, the child has none of the engine's threads, and any lock that they held stays locked, so it uses
//! nothing from the inherited core except the options. A service can still open its engine and then daemonize: the
//! parent exits right after the fork and the child reopens the directory. As long as the parent is alive it owns the
//! directory, and calls in the child fail with an error that says so.

use super::db::DB;
use crate::base::{Error, ErrorKind, Result, while_dropping};
use crate::lsm::config::declarations::Declarations;
use crate::lsm::config::options::Options;
use crate::lsm::core::scrub::DataFile;
use crate::lsm::core::state::Core;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// How many times the first call in a forked child polls for the parent's exit before failing.
const PARENT_POLLS: usize = 400;
const PARENT_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Shared by all clones of an engine, and closes it on drop.
pub(in crate::lsm) struct EngineHandle {
    pub(in crate::lsm) core: Arc<Core>,
    pub(super) declarations: Declarations,
    /// The engine opened in this process, if it is a forked child.
    child: OnceLock<DB>,
    has_waited: AtomicBool,
}

impl EngineHandle {
    pub(in crate::lsm) fn new(core: Arc<Core>, declarations: Declarations) -> EngineHandle {
        EngineHandle { core, declarations, child: OnceLock::new(), has_waited: AtomicBool::new(false) }
    }

    /// Returns the engine to use in a forked child, reopening the directory on first use. Returns `None` while the
    /// parent still holds the lock.
    #[cold]
    #[inline(never)]
    pub(in crate::lsm) fn in_child(&self) -> Option<&DB> {
        let core = &self.core;
        if core.closing.load(Ordering::Relaxed) {
            return None;
        }

        core.leave_to_parent();
        let mut polls_left = if self.has_waited.swap(true, Ordering::Relaxed) { 1 } else { PARENT_POLLS };
        while self.child.get().is_none() {
            let options = Options { error_if_exists: false, ..core.options.clone() };
            match DB::open_dir(core.env.clone(), &core.dir, options, self.declarations.clone()) {
                Ok(engine) => {
                    let _ = self.child.set(engine);
                }
                Err(error) if *error.kind() == ErrorKind::Locked && polls_left > 1 => {
                    polls_left -= 1;
                    core.env.sleep(PARENT_POLL_INTERVAL);
                }
                Err(_) => return None,
            }
        }
        self.child.get()
    }

    /// Closes the engine; see [`DB::close`].
    #[inline(never)]
    pub(super) fn close(&self) -> Result<()> {
        let core = &*self.core;
        core.check_process()?;
        core.check_caller()?;

        let mut flushed = Ok(());
        if core.options.wal {
            core.shorten_replay();
        } else if !core.closing.load(Ordering::Acquire) {
            // Unflushed data would be lost.
            flushed = core.flush_and_wait(None);
        }
        if core.closing.swap(true, Ordering::AcqRel) {
            return Ok(());
        }

        self.join_workers();
        core.purge_obsolete();
        core.chunks.release();

        // Ignore the result: a lack of space is harmless here, and closing the log reports other failures.
        let _ = core.trim_idle_log();
        let closed = core.log.close();
        let recorded = core.record_close();
        let complete = core.flag_missing(&DataFile::all(core));
        core.dir_locks.lock().clear();
        core.stop_watches(closed.as_ref().map_or_else(Error::poisoned, |()| Error::closed()));
        core.events.close();
        closed.and(recorded).and(complete).and(flushed)
    }

    /// Waits for a closing engine's commits, threads and compactions to finish.
    fn join_workers(&self) {
        let core = &*self.core;
        let threads = {
            // Hold the lock to avoid a lost wakeup between a thread checking its condition and going to sleep.
            let mut state = core.state.lock();
            core.wake_all();
            std::mem::take(&mut state.threads)
        };

        // Wait for the current commit leader. Later leaders will see that the engine is closing.
        core.run_as_leader(|_| ());
        for thread in threads {
            thread.join();
        }

        // A forced compaction runs on its caller's thread, and must not use the directory after its lock is released.
        let mut state = core.state.lock();
        while state.compactions.is_suspended() || state.compactions.is_running() {
            core.progress.wait(&mut state);
        }
    }
}

impl Drop for EngineHandle {
    fn drop(&mut self) {
        // This is safe during a panic too, because any call that holds an engine lock either borrows a handle or runs
        // on a background thread.
        if self.core.check_process().is_err() {
            return;
        }
        // Signal the threads without joining them if the disk is unreachable, which makes waiting pointless, or if this
        // is a background thread, which cannot join itself.
        if self.core.env.disk().free_space(&self.core.dir).is_err() || self.core.check_caller().is_err() {
            self.core.closing.store(true, Ordering::Release);
            self.core.wake_all();
            self.core.stop_watches(Error::closed());
        } else {
            while_dropping(|| {
                // `drop` has no way to report an error.
                let _ = self.close();
            });
        }
    }
}
