//! [`LogThread`] prepares, syncs and rolls WAL segments in the background, so that writers need not wait for that.
//!
//! It also prepares memtable memory. The commit leader wakes it as the log grows.

use super::state::Core;
use crate::base::{ErrorKind, Result};
use crate::lsm::config::knobs;
use aidb_env::{Condvar, Mono, Underway};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// State shared with the WAL thread.
pub(in crate::lsm) struct LogThread {
    /// Whether the WAL has grown since the thread last checked. Only changed under the state lock.
    has_grown: AtomicBool,
    /// Signaled when there may be work. Used with the state lock.
    work: Condvar,
    underway: Underway,
}

impl Default for LogThread {
    fn default() -> LogThread {
        LogThread { has_grown: AtomicBool::new(false), work: Condvar::default(), underway: Underway::default() }
    }
}

impl LogThread {
    /// Returns how long the current operation has been in flight.
    pub(in crate::lsm) fn busy_for(&self, now: Mono) -> Duration {
        self.underway.age(now)
    }

    /// Tells the thread that the WAL has grown.
    pub(super) fn note_growth(&self, core: &Core) {
        let state = core.state.lock();
        self.has_grown.store(true, Ordering::Relaxed);
        drop(state);
        self.wake();
    }

    pub(super) fn wake(&self) {
        self.work.notify_all();
    }

    /// Runs the WAL thread until the engine stops.
    pub(super) fn run(&self, core: &Core) {
        while self.wait_for_growth(core) {
            let share_bytes = core.budget().map_or(usize::MAX, |budget| budget.active_memtable_bytes() as usize);
            core.chunks.prepare(core.options.memtable_bytes.min(share_bytes));
            let result = self.underway.during(core.env.now(), || work_ahead(core));

            // If the disk is full, the write that needs the space reports it.
            if let Err(error) = result
                && *error.kind() != ErrorKind::NoSpace
            {
                drop(core.background_failed(&error));
            }
        }
    }

    /// Waits for the WAL to grow. Returns false if the thread should exit.
    fn wait_for_growth(&self, core: &Core) -> bool {
        let mut state = core.state.lock();
        while !core.stopping() {
            if self.has_grown.swap(false, Ordering::Relaxed) {
                return true;
            }
            self.work.wait(&mut state);
        }
        false
    }
}

/// Prepares the next segment, syncs the current one and rolls over before a writer has to.
fn work_ahead(core: &Core) -> Result<()> {
    let log = &core.log;
    core.enable_compact_wal()?;
    if log.wants_spare() && core.room().keeps_spare_segments() {
        log.prepare_spare()?;
    }

    // Read `durable` first, so that it cannot be ahead of `end`.
    let durable = log.durable();
    let end = log.end();
    if knobs::UNSYNCED_BYTES_MAX.is_reached(end.0 - durable.0) {
        core.check_log_result(log.sync_to(end))?;
    }

    core.check_log_result(log.roll_ahead())
}
