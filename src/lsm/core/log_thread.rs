//! [`LogThread`]: works ahead on the log, so that writes wait neither for its files nor for the disk.
//!
//! The commit leader wakes it as the log grows.

use super::state::Core;
use crate::base::{ErrorKind, Result};
use crate::env::{Condvar, Env, EnvCondvar, Mono, Underway};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Unsynced bytes of log at which the thread syncs, so that a later roll has little to wait for.
const UNSYNCED_BYTES_MAX: u64 = 2 << 20;

/// The state that the log's thread shares.
pub(in crate::lsm) struct LogThread<E: Env> {
    /// The log has grown since the thread last checked it. Changed under the state lock.
    has_grown: AtomicBool,
    /// There may be work. It belongs to the state lock.
    work: Condvar<E>,
    underway: Underway,
}

impl<E: Env> Default for LogThread<E> {
    fn default() -> LogThread<E> {
        LogThread { has_grown: AtomicBool::new(false), work: Condvar::<E>::default(), underway: Underway::default() }
    }
}

impl<E: Env> LogThread<E> {
    /// Returns for how long the present work has been under way.
    pub(in crate::lsm) fn busy_for(&self, now: Mono) -> Duration {
        self.underway.age(now)
    }

    /// Makes the thread check the log.
    pub(super) fn note_growth(&self, core: &Core<E>) {
        let state = core.state.lock();
        self.has_grown.store(true, Ordering::Relaxed);
        drop(state);
        self.wake();
    }

    pub(super) fn wake(&self) {
        self.work.notify_all();
    }

    /// Works until the engine stops.
    pub(super) fn run(&self, core: &Core<E>) {
        while self.wait_for_growth(core) {
            let worked = self.underway.during(core.env.now(), || work_ahead(core));

            // If the disk is full, the write that needs the space reports it.
            if let Err(error) = worked
                && *error.kind() != ErrorKind::NoSpace
            {
                drop(core.background_failed(&error));
            }
        }
    }

    /// Waits until the log has grown; returns false if the thread should end.
    fn wait_for_growth(&self, core: &Core<E>) -> bool {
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

/// Does work early for which a write would otherwise wait: the next file, the sync before it, the roll.
fn work_ahead<E: Env>(core: &Core<E>) -> Result<()> {
    let log = &core.log;
    if log.wants_spare() && !core.room().is_tight {
        log.prepare_spare()?;
    }

    // Read the two positions in this order, because the end may grow meanwhile.
    let durable = log.durable();
    let end = log.end();
    if end.0 - durable.0 >= UNSYNCED_BYTES_MAX {
        core.check_log_result(log.sync_to(end))?;
    }

    core.check_log_result(log.roll_ahead())
}
