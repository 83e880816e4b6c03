//! The threads of an engine: one flushes, [`Options::background_threads`](crate::lsm::Options::background_threads) compact, and one works ahead
//! on the log, so that writes wait neither for its files nor for the disk.
//!
//! They sleep on `Core::work` and end when the engine closes. After a failure that does not poison the engine, a thread pauses, longer each
//! time, and tries again, because a full disk may get space again. If an input table is damaged, the compactions of its keyspace stop.
//!
//! **Invariant:** no thread waits for one that has ended. A thread that panics poisons the engine, and its waiters get an error.

use super::compaction::plan::Compaction;
use super::compaction::{RunningCompactions, picker, steps};
use super::state::{Core, State};
use crate::base::{Error, ErrorKind, Result, report_panic};
use crate::env::{Env, EnvCondvar, MutexGuard};
use crate::lsm::parts::events::Event;
use crate::lsm::versions::read_debt::Balance;
use crate::lsm::versions::tree::{ImmutableMemtable, Tree, TreeState};
use crate::lsm::versions::version::Version;
use crate::planted;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// First and longest pause after a failure.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// After this time without writes, the log gets a mark at its end, files that iterators held are removed if possible, and optional
/// compactions run.
const IDLE: Duration = Duration::from_secs(1);
/// After a pause of this length, level 0 is compacted for the sake of readers.
const LONG_IDLE: Duration = Duration::from_secs(60);
/// After this many idle rounds in a row the flush thread has done all that it can. It then sleeps for [`DORMANT`], or until the next write.
const IDLE_ROUNDS: u32 = 8;
const DORMANT: Duration = Duration::from_secs(3600);
/// Longest wait for values to expire, because their clock also advances while the machine is suspended, and the wait does not.
const EXPIRY_WAIT_MAX: Duration = Duration::from_secs(3600);
/// Unsynced bytes of log at which the log's thread syncs, so that a later roll has little to wait for.
const LOG_UNSYNCED_BYTES: u64 = 2 << 20;

/// A keyspace, and its oldest full memtables, which are flushed to one table.
type NextFlush<E> = (Arc<Tree<E>>, Vec<Arc<ImmutableMemtable>>);

impl<E: Env> Core<E> {
    /// Starts the threads.
    pub(in crate::lsm) fn start_threads(self: &Arc<Self>) -> Result<()> {
        let spawn = |name: &'static str, body: fn(&Core<E>)| {
            let core = Arc::clone(self);
            let watched =
                move || report_panic(|| body(&core), |panic| core.poison_after_panic(&format!("thread {name}"), panic));
            self.env.spawn(name, watched).map_err(|error| Error::io("start a thread for", &self.dir, error))
        };
        let flusher = spawn("aidb-flush", |core| core.run_flushes())?;
        self.state.lock().threads.push(flusher);
        let log_thread = spawn("aidb-log", |core| core.run_log())?;
        self.state.lock().threads.push(log_thread);
        for _ in 0..self.options.background_threads {
            let compactor = spawn("aidb-compact", |core| core.run_compactions())?;
            self.state.lock().threads.push(compactor);
        }
        Ok(())
    }

    pub(super) fn stopping(&self) -> bool {
        self.closing.load(Ordering::Acquire) || self.halted.load(Ordering::Acquire)
    }

    fn run_flushes(&self) {
        let mut pause = PAUSE_MIN;
        while let Some((tree, full)) = self.next_flush() {
            match self.run_job("a flush", || self.flush_memtables(&tree, &full)) {
                Ok(()) => {
                    pause = PAUSE_MIN;
                    self.state.lock().flush_error = None;
                    drop(full);
                    self.purge_obsolete();
                    self.catch_up_mark();
                }
                Err(error) => {
                    drop(full);
                    self.env.reached("lsm.flush_failed");
                    let mut state = self.background_failed(&error);
                    state.flush_error = Some(error);
                    self.progress.notify_all();
                    drop(state);
                    self.flush_for_space();
                    self.pause(self.state.lock(), &mut pause, |state| state.flush_error.is_none());
                }
            }
        }
    }

    /// Waits for full memtables to flush; `None` ends the thread.
    fn next_flush(&self) -> Option<NextFlush<E>> {
        let mut state = self.state.lock();
        let mut seen = self.visible();
        let mut rounds = 0;
        loop {
            if self.stopping() {
                return None;
            }
            if let Some((_, id)) = state.index.next_flush() {
                let of = &state.trees[&id];
                let together = of.immutables.iter().take(self.space.count_together(of));
                return Some((Arc::clone(&of.tree), together.cloned().collect()));
            }

            // The flag is set one round before the long sleep. So a commit sees the flag, or this thread sees the commit.
            let is_stirred = rounds >= IDLE_ROUNDS && !self.is_dormant.load(Ordering::Relaxed);
            let has_work = self.space.is_full() || !state.obsolete.is_empty() || !state.obsolete_values.is_empty();
            let has_commits = std::mem::replace(&mut seen, self.visible()) != seen;
            rounds = if is_stirred || has_work || has_commits { 0 } else { rounds + 1 };
            self.is_dormant.store(rounds >= IDLE_ROUNDS, Ordering::Relaxed);
            if self.work.wait_for(&mut state, if rounds > IDLE_ROUNDS { DORMANT } else { IDLE }) {
                drop(state);
                self.when_idle();
                state = self.state.lock();
            } else {
                rounds = 0;
            }
        }
    }

    /// Ends the long sleep of the flush thread. Called after each commit is visible, and for each requested sync.
    #[inline]
    pub(in crate::lsm) fn stir(&self) {
        if self.is_dormant.load(Ordering::Relaxed) {
            let _state = self.state.lock();
            self.is_dormant.store(false, Ordering::Relaxed);
            self.work.notify_all();
        }
    }

    fn when_idle(&self) {
        self.chunks.trim();
        if !self.options.wal {
            // The caller frees its own log some time after the flush that took the reserve.
            self.space.reserve.fill();
        }

        self.flush_for_space();
        self.switch_laggards();
        self.catch_up_mark();
        // A failure poisons the log, and the next write returns it.
        let _ = self.check_log_result(self.log.mark());

        // Ignore the result: a full disk is harmless here, and other failures poison the engine.
        let _ = self.trim_idle_log();
        self.purge_obsolete();
    }

    fn run_log(&self) {
        while self.next_log_work() {
            if let Err(error) = self.log_underway.during(self.env.now(), || self.keep_log_ahead()) {
                // If the disk is full, the write that needs the space reports it.
                if *error.kind() != ErrorKind::NoSpace {
                    drop(self.background_failed(&error));
                }
            }
        }
    }

    /// Waits until the log has grown; returns false if the thread should end.
    fn next_log_work(&self) -> bool {
        let mut state = self.state.lock();
        while !self.stopping() {
            if std::mem::take(&mut state.log_grown) {
                return true;
            }
            self.log_work.wait(&mut state);
        }
        false
    }

    /// Does work early for which a write would otherwise wait: the next file, the sync before it, the roll.
    fn keep_log_ahead(&self) -> Result<()> {
        if self.log.wants_spare() && !self.room().is_tight {
            self.log.prepare_spare()?;
        }
        // Read the two positions in this order, because the end may grow meanwhile.
        let durable = self.log.durable();
        let end = self.log.end();
        if end.0 - durable.0 >= LOG_UNSYNCED_BYTES {
            self.check_log_result(self.log.sync_to(end))?;
        }
        self.check_log_result(self.log.roll_ahead())
    }

    fn run_compactions(&self) {
        let mut pause = PAUSE_MIN;
        while let Some(compaction) = self.next_compaction() {
            let (mut state, result) = self.compact_reserved(&compaction);
            match result {
                Ok(()) => {
                    pause = PAUSE_MIN;
                    state.compaction_error = None;
                    drop(state);
                    drop(compaction);
                    self.purge_obsolete();
                }
                Err(error) => {
                    // Set it under this lock: a repair may drop the damaged input at once, and clear the error.
                    match state.trees.get_mut(&compaction.tree.id) {
                        Some(of) if error.is_corruption() => of.damage = Some(error.clone()),
                        None if error.is_corruption() => {}
                        _ => state.compaction_error = Some(error.clone()),
                    }
                    drop(compaction);
                    drop(state);
                    self.env.reached("lsm.compaction_failed");
                    let state = self.background_failed(&error);
                    self.progress.notify_all();
                    self.pause(state, &mut pause, |state| state.compaction_error.is_none());
                }
            }
        }
    }

    /// Waits for a compaction and marks its inputs; `None` ends the thread.
    fn next_compaction(&self) -> Option<Compaction<E>> {
        let mut state = self.state.lock();
        let mut idle = false;
        let mut rested = Duration::ZERO;
        loop {
            if self.stopping() {
                return None;
            }

            // Without a due time the thread sleeps until it is woken.
            let mut due = None;
            let mut wait = None;
            if !state.manual && (!state.ingesting || state.stopped > 0) {
                wait = Some(IDLE);
                let oldest = self.oldest_reader();
                let sound =
                    |of: &'_ TreeState<E>| of.damage.is_none().then(|| (Arc::clone(&of.tree), Arc::clone(&of.version)));
                let looked_at: Vec<_> = match idle {
                    true => state.trees.values().filter_map(sound).collect(),
                    false => state.index.to_compact.iter().filter_map(|id| sound(&state.trees[id])).collect(),
                };
                let trees: Vec<_> = looked_at
                    .iter()
                    .map(|(tree, version)| picker::PickerInput::new(&self.env, tree, version))
                    .collect();
                let busy = &state.busy;
                planted!(self.env, "compactions_share_inputs" => let busy = &RunningCompactions::default());
                let room = self.room();
                let fit = |compaction, busy: &_| steps::fit(&self.env, compaction, busy, room.compaction_bytes);
                due = picker::pick(&trees, busy, oldest, room).and_then(|picked| fit(picked, busy));
                due = due.or_else(|| fit(self.pick_for_memory(&state)?, busy));

                if due.is_none() && idle {
                    due = picker::pick_idle(&trees, busy, oldest, rested >= LONG_IDLE)
                        .and_then(|picked| fit(picked, busy));
                    if due.is_some() {
                        self.env.reached("lsm.compaction_idle");
                    }
                    let now = self.clock.now(&self.env).saturating_sub(self.clock.leap());
                    let next = self.clock.is_used().then(|| picker::next_expiry(&trees, now)).flatten();
                    wait = next.map(|next| Duration::from_micros(next - now).clamp(IDLE, EXPIRY_WAIT_MAX));
                    if rested < LONG_IDLE && due.is_none() && picker::pick_idle(&trees, busy, oldest, true).is_some() {
                        wait = Some(wait.map_or(LONG_IDLE, |wait| wait.min(LONG_IDLE)));
                    }
                }
                due = due.or_else(|| fit(self.pick_for_readers(&mut state, &mut wait)?, &state.busy));
            }

            if let Some(compaction) = due {
                self.reserve_inputs(&mut state, &compaction);
                return Some(compaction);
            }

            let seen = self.visible();
            idle = match wait {
                Some(wait) => self.work.wait_for(&mut state, wait) && self.visible() == seen,
                None => {
                    self.work.wait(&mut state);
                    false
                }
            };

            rested = match wait.filter(|_| idle) {
                Some(wait) => rested + wait,
                None if self.visible() == seen => rested,
                None => Duration::ZERO,
            };
        }
    }

    /// Picks a compaction that a read debt pays for. Shortens `wait` to the time at which a price falls.
    fn pick_for_readers(&self, state: &mut State<E>, wait: &mut Option<Duration>) -> Option<Compaction<E>> {
        let State { trees, index, busy, .. } = state;
        let mut due = None;
        index.indebted.retain(|id| {
            let Some(of) = trees.get(id).filter(|of| of.damage.is_none()) else { return false };
            let pick = || picker::pick_for_readers(&picker::PickerInput::new(&self.env, &of.tree, &of.version), busy);
            match of.version.debt().balance(self.env.now()) {
                Balance::Due => due = due.take().or_else(pick),
                Balance::CheaperIn(left) => *wait = Some(wait.map_or(left, |wait| wait.min(left)).max(IDLE)),
                Balance::Low => return false,
            }
            true
        });
        due.inspect(|_| self.env.reached("lsm.compaction_reads"))
    }

    /// Wakes the compactions if the debt of `version` needs them. Called for each read of `tree`.
    #[inline]
    pub(in crate::lsm) fn report_debt(&self, tree: &Tree<E>, version: &Version<E>) {
        if version.debt().take_alarm() {
            self.state.lock().index.indebted.insert(tree.id);
            self.work.notify_all();
        }
    }

    /// Marks the inputs of `compaction`.
    pub(super) fn reserve_inputs(&self, state: &mut State<E>, compaction: &Compaction<E>) {
        state.busy.take(compaction);
        state.compacting += 1;
    }

    /// Runs `compaction`, whose inputs are marked, and releases them in every case.
    pub(super) fn compact_reserved(&self, compaction: &Compaction<E>) -> (MutexGuard<'_, E, State<E>>, Result<()>) {
        let compact = || self.run_job("a compaction", || self.compact(compaction));
        let result = report_panic(compact, |_| drop(self.release(compaction)));
        (self.release(compaction), result)
    }

    /// Releases the inputs of `compaction`.
    fn release(&self, compaction: &Compaction<E>) -> MutexGuard<'_, E, State<E>> {
        let mut state = self.state.lock();
        state.busy.free(compaction);
        state.compacting -= 1;
        self.work.notify_all();
        self.progress.notify_all();
        state
    }

    fn background_failed(&self, error: &Error) -> MutexGuard<'_, E, State<E>> {
        self.space.note::<()>(&Err(error.clone()));
        if !self.stopping() {
            self.counters.background_errors.add(1);
            self.events.tell(|| Event::BackgroundError { error: error.clone() });
            tracing::warn!(dir = %Path::display(&self.dir), %error, "background work failed");
        }
        self.state.lock()
    }

    /// Sleeps for `pause`, or until `over` returns true, and doubles the pause.
    fn pause(&self, mut state: MutexGuard<'_, E, State<E>>, pause: &mut Duration, over: impl Fn(&State<E>) -> bool) {
        let end = self.env.now().after(*pause);
        *pause = (*pause * 2).min(PAUSE_MAX);
        loop {
            let left = end.since(self.env.now());
            if left.is_zero() || self.stopping() || over(&state) {
                return;
            }
            self.work.wait_for(&mut state, left);
        }
    }
}
