//! [`CompactionSchedule`] tracks running compactions and whether new ones are suspended. Guarded by the state lock.
//!
//! **Invariant:** one caller at a time holds compactions off. **Asserted in** `hold_off`.

use super::RunningCompactions;
use super::corruption::CorruptRange;
use super::plan::Compaction;
use crate::base::Result;
use crate::env::{Env, EnvCondvar, MutexGuard};
use crate::lsm::core::state::{Core, State};
use std::collections::BTreeMap;

/// The reason for which background compactions do not start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::lsm) enum HeldOffBy {
    /// A caller changes the tables itself.
    Manual,
    /// An ingest places its tables. A compaction that a stopped writer waits for starts all the same.
    Ingest,
}

/// The compactions of an engine.
pub(in crate::lsm) struct CompactionSchedule<E: Env> {
    running: RunningCompactions<E>,
    held_off_by: Option<HeldOffBy>,
    /// The number of live [`CompactionPause`](crate::CompactionPause) guards.
    pauses: usize,
    /// The location of the corruption that has stopped each keyspace, where it is known.
    pub(in crate::lsm) corrupt: BTreeMap<u32, CorruptRange>,
}

impl<E: Env> Default for CompactionSchedule<E> {
    fn default() -> CompactionSchedule<E> {
        CompactionSchedule {
            running: RunningCompactions::default(),
            held_off_by: None,
            pauses: 0,
            corrupt: BTreeMap::new(),
        }
    }
}

impl<E: Env> CompactionSchedule<E> {
    pub(in crate::lsm) fn running(&self) -> &RunningCompactions<E> {
        &self.running
    }

    /// Returns true if a compaction runs.
    pub(in crate::lsm) fn is_running(&self) -> bool {
        self.running.count() > 0
    }

    pub(in crate::lsm) fn is_held_off(&self) -> bool {
        self.held_off_by.is_some()
    }

    pub(in crate::lsm) fn is_paused(&self) -> bool {
        self.pauses > 0
    }

    /// Returns true if a background thread may start a compaction.
    pub(super) fn allows_background(&self, has_stopped_writers: bool) -> bool {
        match self.held_off_by {
            _ if self.is_paused() => false,
            None => true,
            Some(HeldOffBy::Ingest) => has_stopped_writers,
            Some(HeldOffBy::Manual) => false,
        }
    }

    /// Reserves the inputs and the output range of `compaction`.
    pub(super) fn reserve(&mut self, compaction: &Compaction<E>) {
        self.running.take(compaction);
    }

    /// Ends the reservation of `compaction`.
    pub(super) fn release(&mut self, compaction: &Compaction<E>) {
        self.running.free(compaction);
    }

    pub(super) fn hold_off(&mut self, by: HeldOffBy) {
        assert!(!self.is_held_off(), "compactions are already suspended");
        self.held_off_by = Some(by);
    }

    pub(super) fn resume(&mut self) {
        self.held_off_by = None;
    }
}

impl<E: Env> Core<E> {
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

    /// Prevents new compactions, and waits until none runs.
    pub(in crate::lsm) fn hold_off_compactions(&self, by: HeldOffBy) -> Result<()> {
        let mut state = self.state.lock();
        while state.compactions.is_held_off() {
            self.check_open()?;
            self.progress.wait(&mut state);
        }
        self.check_open()?;

        state.compactions.hold_off(by);
        while state.compactions.is_running() {
            self.progress.wait(&mut state);
        }
        Ok(())
    }

    /// Ends [`hold_off_compactions`](Self::hold_off_compactions). Returns the state, still locked.
    pub(in crate::lsm) fn resume_compactions(&self) -> MutexGuard<'_, E, State<E>> {
        let mut state = self.state.lock();
        state.compactions.resume();
        self.work.notify_all();
        self.progress.notify_all();
        state
    }
}
