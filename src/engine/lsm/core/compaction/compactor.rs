//! [`Compactor`]: a thread that picks compactions and runs them.
//!
//! In priority order, it runs:
//!
//! 1. A compaction that the [`picker`] requires.
//! 2. A table rewrite, if unpartitioned indexes take too much of the memory budget.
//! 3. An optional compaction, if the engine is idle.
//! 4. A read-triggered compaction.
//!
//! If a job cannot [go around](super::corruption) corruption in its inputs, compactions in that keyspace stop.

use super::job::CompactionJob;
use super::picker::{self, PickerInput};
use super::plan::Compaction;
use super::slices::SlicePicker;
use super::{RunningCompactions, steps};
use crate::lsm::config::knobs;
use crate::lsm::core::background::{IDLE, RetryBackoff};
use crate::lsm::core::state::{Core, State};
use crate::lsm::data::ttl::ReadPoint;
use crate::lsm::versions::read_debt::Balance;
use crate::lsm::versions::tree::{Tree, TreeState};
use crate::lsm::versions::version::Version;
use aidb_env::planted;
use aidb_env::{MutexGuard, hooks};
use std::sync::Arc;
use std::time::Duration;

/// Maximum sleep while waiting for values to expire. The TTL clock advances during a system suspend, but sleep timers
/// do not.
const EXPIRY_WAIT_MAX: Duration = Duration::from_secs(3600);
/// How often to check whether readers have released the inputs of earlier compactions.
const PINNED_POLL: Duration = Duration::from_millis(1);
/// How often to check while another job holds them.
const JOB_POLL: Duration = Duration::from_millis(20);

/// A keyspace and its tables.
type Candidate = (Arc<Tree>, Arc<Version>);

/// The state of one compaction thread.
pub(in crate::lsm) struct Compactor<'a> {
    core: &'a Core,
    backoff: RetryBackoff,
    /// Whether the last sleep timed out without any new commits.
    is_idle: bool,
    /// How long the thread has slept since the last commit or its last compaction.
    idle_time: Duration,
    /// Timeout for the next sleep. Without one the thread sleeps until it is woken.
    timeout: Option<Duration>,
}

impl<'a> Compactor<'a> {
    pub(in crate::lsm) fn new(core: &'a Core) -> Compactor<'a> {
        Compactor { core, backoff: RetryBackoff::FIRST, is_idle: false, idle_time: Duration::ZERO, timeout: None }
    }

    /// Compacts until the engine stops.
    pub(in crate::lsm) fn run(mut self) {
        let core = self.core;
        while let Some(compaction) = self.next_compaction() {
            let (mut state, result) = CompactionJob::run_reserved(core, &compaction);
            match result {
                Ok(()) => {
                    self.backoff = RetryBackoff::FIRST;
                    state.compaction_error = None;
                    drop(state);

                    // Drop our references first, because input files are not deleted while they are in use.
                    drop(compaction);
                    core.purge_obsolete();
                }
                Err(error) => {
                    // Record the error before unlocking, because a repair may then immediately drop the corrupt input
                    // and clear the error.
                    if !error.is_corruption() {
                        state.compaction_error = Some(error.clone());
                    } else if let Some(keyspace) = state.trees.get_mut(&compaction.tree.id) {
                        keyspace.damage = Some(error.clone());
                        core.update_write_limits(&state);
                    }
                    drop(compaction);
                    drop(state);

                    hooks::reached("lsm.compaction_failed");
                    let state = core.background_failed(&error);
                    core.progress.notify_all();
                    self.backoff.sleep(core, state, |state| state.compaction_error.is_none());
                }
            }
        }
    }

    /// Waits for a compaction to become due and reserves its inputs. Returns `None` if the thread should exit.
    fn next_compaction(&mut self) -> Option<Compaction> {
        let core = self.core;
        self.is_idle = false;
        self.idle_time = Duration::ZERO;

        let mut polls = 0;
        let mut state = core.state.lock();
        while !core.stopping() {
            if !knobs::PINNED_POLLS_MAX.is_reached(polls) && self.has_pinned_inputs(&state) {
                if self.has_other_jobs(&state) {
                    core.work.wait_for(&mut state, JOB_POLL);
                } else {
                    polls += 1;
                }
                drop(state);
                core.env.sleep(PINNED_POLL);
                core.purge_obsolete();
                state = core.state.lock();
                continue;
            }

            self.timeout = None;
            if state.compactions.allows_background(core.stall.has_stopped_writers())
                && let Some(compaction) = self.pick(&mut state)
            {
                state.compactions.reserve(&compaction);
                return Some(compaction);
            }
            self.sleep(&mut state);
        }
        None
    }

    /// Returns whether the inputs of earlier compactions still take up the space that the next one needs under a disk
    /// limit. Files that are in use do not count while a snapshot is open, because it may hold them for hours.
    fn has_pinned_inputs(&self, state: &State) -> bool {
        let Some(limit) = self.core.gauge.limit() else { return false };
        let held_bytes = if self.core.snapshots.len() == 0 { state.obsolete_bytes() } else { 0 };
        let bytes_max = knobs::PINNED_BYTES_MAX.lower(limit.obsolete_bytes());
        knobs::PINNED_BYTES_MAX.record(held_bytes + self.core.footprint.deleting_bytes() > bytes_max)
    }

    /// Returns whether the engine itself may be holding or deleting obsolete files. Unlike an iterator, such a job is
    /// certain to end, so waiting for it needs no timeout.
    fn has_other_jobs(&self, state: &State) -> bool {
        let is_flushing = state.index.flushes() > 0 && state.flush_error.is_none();
        is_flushing || state.compactions.is_running() || self.core.footprint.deleting_bytes() > 0
    }

    /// Sleeps until there may be work, and keeps track of the idle time.
    fn sleep(&mut self, state: &mut MutexGuard<'_, State>) {
        let core = self.core;
        let seq_before = core.visible();
        let has_timed_out = match self.timeout {
            Some(timeout) => core.work.wait_for(state, timeout),
            None => {
                core.work.wait(state);
                false
            }
        };

        let has_commits = core.visible() != seq_before;
        self.is_idle = has_timed_out && !has_commits;
        if has_commits {
            self.idle_time = Duration::ZERO;
        } else if has_timed_out {
            self.idle_time += self.timeout.unwrap_or_default();
        }
    }

    /// Picks the next compaction, and sets `timeout` to when it is worth checking again.
    fn pick(&mut self, state: &mut State) -> Option<Compaction> {
        let core = self.core;
        self.timeout = Some(IDLE);
        // Read this before `oldest`, so that we still check again if a snapshot is dropped in between.
        let has_snapshots = self.is_idle && core.snapshots.len() > 0;
        let oldest = core.oldest_reader();
        let candidates = self.candidates(state);
        let trees: Vec<_> = candidates.iter().map(|(tree, version)| PickerInput::new(tree, version)).collect();

        let busy = state.compactions.running();
        planted!("compactions_share_inputs" => let busy = &RunningCompactions::default());
        let room = core.room();
        let fit = |picked: Option<Compaction>, busy: &RunningCompactions| steps::fit(picked?, busy, room);

        let mut sliced = Vec::new();
        let mut unsliced = Vec::new();
        for keyspace in &trees {
            match SlicePicker::new(keyspace, busy, oldest, room) {
                Some(slices) => sliced.push(slices),
                None => unsliced.push(keyspace.clone()),
            }
        }
        let pick_idle = |is_long_idle| {
            let slice = sliced.iter().find_map(|slices| slices.pick_idle(is_long_idle));
            slice.or_else(|| picker::pick_idle(&unsliced, busy, oldest, is_long_idle))
        };

        let urgent = picker::pick_deleted(&trees, busy, oldest)
            .or_else(|| sliced.iter().find_map(SlicePicker::pick))
            .or_else(|| picker::pick(&unsliced, busy, oldest, room));
        if let Some(due) = fit(urgent, busy) {
            return Some(due);
        }
        if let Some(due) = fit(self.pick_for_memory(state), busy) {
            return Some(due);
        }

        if self.is_idle {
            let is_long_idle = knobs::LONG_IDLE.is_reached(self.idle_time);
            let due = fit(pick_idle(is_long_idle), busy);
            if due.is_some() {
                hooks::reached("lsm.compaction_idle");
            }

            self.timeout = self.time_to_expiry(&trees);
            if due.is_some() {
                return due;
            }
            if !is_long_idle && pick_idle(true).is_some() {
                self.timeout = Some(self.capped_timeout(knobs::LONG_IDLE.get()));
            }
            if has_snapshots {
                // Dropping a snapshot takes no lock and wakes nobody, so poll for it with a backoff.
                let backoff = (self.idle_time / 8).clamp(IDLE, knobs::LONG_IDLE.get());
                self.timeout = Some(self.capped_timeout(backoff));
            }
        }

        let picked = self.pick_for_readers(state, oldest);
        fit(picked, state.compactions.running())
    }

    /// Returns the keyspaces that may need compacting, except corrupt ones.
    fn candidates(&self, state: &State) -> Vec<Candidate> {
        let is_healthy = |keyspace: &&TreeState| keyspace.damage.is_none();
        let candidate = |keyspace: &TreeState| (Arc::clone(&keyspace.tree), Arc::clone(&keyspace.version));
        // The index knows neither the idle rules nor those for slices.
        if self.is_idle || self.core.gauge.limit().is_some() {
            state.trees.values().filter(is_healthy).map(candidate).collect()
        } else {
            let unsettled = state.index.to_compact.iter().map(|id| &state.trees[id]);
            unsettled.filter(is_healthy).map(candidate).collect()
        }
    }

    /// Picks an unpartitioned table to rewrite if pinned indexes use too much of the memory budget.
    fn pick_for_memory(&self, state: &State) -> Option<Compaction> {
        let core = self.core;
        if !core.memory.wants_rewrite(core, state.index.sizes) {
            return None;
        }

        let busy = state.compactions.running();
        let mut healthy = state.trees.values().filter(|keyspace| keyspace.damage.is_none());
        healthy.find_map(|keyspace| picker::pick_for_memory(&PickerInput::new(&keyspace.tree, &keyspace.version), busy))
    }

    /// Picks a read-triggered compaction. If none is due yet, shortens the timeout to when the debt threshold next
    /// drops.
    fn pick_for_readers(&mut self, state: &mut State, oldest: ReadPoint) -> Option<Compaction> {
        let core = self.core;
        let State { trees, index, compactions, .. } = state;

        let mut due = None;
        index.with_read_debt.retain(|id| {
            let Some(keyspace) = trees.get(id).filter(|keyspace| keyspace.damage.is_none()) else { return false };
            match keyspace.version.debt().balance(core.env.now()) {
                Balance::Low => return false,
                Balance::CheaperIn(delay) => self.timeout = Some(self.capped_timeout(delay).max(IDLE)),
                Balance::Due if due.is_some() => {}
                Balance::Due => {
                    let tree = PickerInput::new(&keyspace.tree, &keyspace.version);
                    due = match SlicePicker::new(&tree, compactions.running(), oldest, core.room()) {
                        Some(slices) => slices.pick_for_readers(),
                        None => picker::pick_for_readers(&tree, compactions.running()),
                    };
                }
            }
            true
        });

        if due.is_some() {
            hooks::reached("lsm.compaction_reads");
        }
        due
    }

    /// Returns how long to sleep until more values in `trees` expire, or `None` if none will.
    fn time_to_expiry(&self, trees: &[PickerInput<'_>]) -> Option<Duration> {
        let clock = &self.core.clock;
        let now = clock.now(&self.core.env).saturating_sub(clock.leap());
        if !clock.is_used() {
            return None;
        }

        let next = picker::next_expiry(trees, now)?;
        Some(Duration::from_micros(next - now).clamp(IDLE, EXPIRY_WAIT_MAX))
    }

    /// Returns the current timeout, capped at `limit`.
    fn capped_timeout(&self, limit: Duration) -> Duration {
        self.timeout.map_or(limit, |timeout| timeout.min(limit))
    }
}
