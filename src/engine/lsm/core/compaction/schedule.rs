//! [`CompactionSchedule`] tracks running compactions and whether new ones are suspended. Guarded by the state lock.
//!
//! **Invariant:** only one caller at a time suspends compactions. **Asserted in** `suspend`.

use super::RunningCompactions;
use super::plan::Compaction;
use crate::base::Result;
use crate::lsm::core::state::{Core, State};
use aidb_env::MutexGuard;

/// Why background compactions are suspended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::lsm) enum SuspendedBy {
    /// A manual operation is changing the tables.
    Manual,
    /// An ingest is assigning its tables to levels. Compactions may still start if writers are stalled.
    Ingest,
}

/// An engine's compaction scheduling state.
#[derive(Default)]
pub(in crate::lsm) struct CompactionSchedule {
    running: RunningCompactions,
    suspended_by: Option<SuspendedBy>,
    /// The number of live [`CompactionPause`](crate::CompactionPause) guards.
    pauses: usize,
}

impl CompactionSchedule {
    pub(in crate::lsm) fn running(&self) -> &RunningCompactions {
        &self.running
    }

    /// Returns true if any compaction is running.
    pub(in crate::lsm) fn is_running(&self) -> bool {
        self.running.count() > 0
    }

    pub(in crate::lsm) fn is_suspended(&self) -> bool {
        self.suspended_by.is_some()
    }

    pub(in crate::lsm) fn is_paused(&self) -> bool {
        self.pauses > 0
    }

    /// Returns true if a background thread may start a compaction.
    pub(super) fn allows_background(&self, has_stopped_writers: bool) -> bool {
        match self.suspended_by {
            _ if self.is_paused() => false,
            None => true,
            Some(SuspendedBy::Ingest) => has_stopped_writers,
            Some(SuspendedBy::Manual) => false,
        }
    }

    /// Reserves the inputs and the output range of `compaction`.
    pub(super) fn reserve(&mut self, compaction: &Compaction) {
        self.running.take(compaction);
    }

    /// Releases the inputs and output range reserved for `compaction`.
    pub(super) fn release(&mut self, compaction: &Compaction) {
        self.running.free(compaction);
    }

    pub(super) fn suspend(&mut self, by: SuspendedBy) {
        assert!(!self.is_suspended(), "compactions are already suspended");
        self.suspended_by = Some(by);
    }

    pub(super) fn resume(&mut self) {
        self.suspended_by = None;
    }
}

impl Core {
    /// Keeps background compactions from starting, and releases the writers that are waiting for one.
    pub(in crate::lsm) fn begin_pause(&self) {
        let mut state = self.state.lock();
        state.compactions.pauses += 1;
        self.update_write_limits(&state);
        self.progress.notify_all();
    }

    /// Undoes one [`begin_pause`](Self::begin_pause).
    pub(in crate::lsm) fn end_pause(&self) {
        let mut state = self.state.lock();
        state.compactions.pauses -= 1;
        self.update_write_limits(&state);
        self.work.notify_all();
    }

    /// Waits until no compaction is running, or the engine stops.
    pub(in crate::lsm) fn wait_for_running_compactions(&self) {
        let mut state = self.state.lock();
        while state.compactions.is_running() && !self.stopping() {
            self.progress.wait(&mut state);
        }
    }

    /// Prevents new compactions from starting, and waits for running ones to finish.
    pub(in crate::lsm) fn suspend_compactions(&self, by: SuspendedBy) -> Result<()> {
        let mut state = self.state.lock();
        while state.compactions.is_suspended() {
            self.check_open()?;
            self.progress.wait(&mut state);
        }
        self.check_open()?;

        state.compactions.suspend(by);
        while state.compactions.is_running() {
            self.progress.wait(&mut state);
        }
        Ok(())
    }

    /// Undoes [`suspend_compactions`](Self::suspend_compactions), and returns with the state lock held.
    pub(in crate::lsm) fn resume_compactions(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        state.compactions.resume();
        self.work.notify_all();
        self.progress.notify_all();
        state
    }
}
